//! The leader's side of fencing for at-most-once tasks.
//!
//! Each node periodically sends permit requests that list its tasks (see `fencing` in
//! `peer-executor`).
//!
//! Invariant: while a task may be running, no other task of its slot receives a permit.
//!
//! A task may be running until its node reports that it is not, or until the *fencing timeout* has
//! passed. That timeout covers the permit's lifetime, clock drift and the stop grace period. It
//! counts from:
//!
//! - the node's last request;
//! - the start of this leader's term, if the node has sent no request since then, because its last
//!   permit came from an earlier leader;
//! - the last time that the node's machine was seen up without its agent, if that is later, because
//!   nothing can stop the container then.
//!
//! A request that was addressed to an earlier leader is ignored, because another task may have
//! received a permit since it was sent. Each message therefore identifies its term. No leader
//! reassigns a slot before its permit expires, so an unexpired permit proves that a task still owns
//! its slot.

use peer_model::ids::{NodeId, TaskId};
use peer_model::injected_bugs::{Bug, is_injected};
use peer_model::limits::FENCING_MARGIN;
use peer_model::spec::ServiceSpec;
use peer_model::tasks::{DesiredState, Task};
use peer_model::time::MonoTime;
use peer_model::wire::message::PermitRequest;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

/// Tracks the permit requests that this leader has received and the permits that it has granted.
#[derive(Debug, Default, Clone)]
pub struct PermitTable {
    /// The start of this leader's term.
    term_start: MonoTime,
    reports: BTreeMap<NodeId, NodeReport>,
    /// The last time at which each node's machine was seen up without an agent to stop its
    /// containers.
    agent_missing_at: BTreeMap<NodeId, MonoTime>,
    /// Tasks that this leader has granted a permit to. There is at most one per slot.
    granted: BTreeSet<TaskId>,
    /// Tasks that get no further permit from this leader, because it has replaced their data.
    revoked: BTreeSet<TaskId>,
}

/// The latest permit request message from a node.
#[derive(Debug, Clone)]
struct NodeReport {
    /// The number of the message. It increases with each message of the node.
    sequence: u64,
    received_at: MonoTime,
    /// Tasks that may be running on the node: those that it reported, and those granted a permit
    /// since.
    active_tasks: BTreeSet<TaskId>,
    /// Requests that have not been granted or denied yet.
    pending: Vec<PermitRequest>,
    /// True once the leader has sent a response to this message.
    responded: bool,
}

/// Returns how long after its node's last request a task has certainly stopped. Allows for 3% clock
/// drift in either direction (see `Timing` in `peer-lease`).
fn fencing_timeout(disconnect_timeout: Duration, spec: &ServiceSpec) -> Duration {
    // A sixteenth covers the drift of both clocks.
    let grace = spec.task.container.fencing_grace();
    disconnect_timeout + disconnect_timeout / 16 + grace + FENCING_MARGIN
}

impl PermitTable {
    /// Creates an empty table for a leader whose term starts at `term_start`.
    pub fn new(term_start: MonoTime) -> Self {
        Self {
            term_start,
            ..Self::default()
        }
    }

    /// Returns the time until which the task may still be running, even if it was shut down or its
    /// node is unreachable.
    ///
    /// Returns `None` if the task is certainly not running or is not an at-most-once task.
    pub fn may_run_until(
        &self,
        task: &Task,
        spec: &ServiceSpec,
        now: MonoTime,
    ) -> Option<MonoTime> {
        let disconnect_timeout = spec.task.container.stop_after_disconnect?;
        let node = task.node?;

        // The task never had a permit. A permit is granted only after a majority of the voters has
        // stored the desired state `Running`.
        if task.desired == DesiredState::Ready || is_injected(Bug::NoFencingWait) {
            return None;
        }

        // The node has reported that the task is not running, and got no permit for it since.
        let report = self.reports.get(&node);
        if report.is_some_and(|report| !report.active_tasks.contains(&task.id)) {
            return None;
        }

        let until = self.last_contact(node) + fencing_timeout(disconnect_timeout, spec);
        (until > now).then_some(until)
    }

    /// Returns the time from which the fencing timeout of a node's tasks counts.
    pub fn last_contact(&self, node: NodeId) -> MonoTime {
        let last_request = match self.reports.get(&node) {
            Some(report) => report.received_at,
            // The node's last permit came from a previous leader, before this term began.
            None => self.term_start,
        };

        // Without an agent, nothing can stop the container, so the timeout restarts.
        match self.agent_missing_at.get(&node) {
            Some(missing_at) => last_request.max(*missing_at),
            None => last_request,
        }
    }

    /// Refuses all further permits for a task that is not running.
    pub fn revoke(&mut self, task: TaskId) {
        self.revoked.insert(task);
    }

    /// Returns whether [`Self::revoke`] was called for the task.
    pub fn is_revoked(&self, task: TaskId) -> bool {
        self.revoked.contains(&task)
    }

    /// Returns whether the node has sent a request in this term.
    pub fn has_report(&self, node: NodeId) -> bool {
        self.reports.contains_key(&node)
    }

    /// Records a node's permit requests and returns the tasks whose reported state has changed.
    ///
    /// Returns `None` and ignores the message if its sequence number is not higher than the last
    /// one.
    pub fn record_requests(
        &mut self,
        from: NodeId,
        sequence: u64,
        requests: Vec<PermitRequest>,
        now: MonoTime,
    ) -> Option<BTreeSet<TaskId>> {
        let previous = self.reports.get(&from);
        if previous.is_some_and(|report| report.sequence >= sequence) {
            return None;
        }

        let active_tasks: BTreeSet<TaskId> = requests
            .iter()
            .filter(|request| request.may_be_running)
            .map(|request| request.task)
            .collect();
        let previously_active = previous
            .map(|report| report.active_tasks.clone())
            .unwrap_or_default();
        let changed = previously_active
            .symmetric_difference(&active_tasks)
            .copied()
            .collect();

        // A node releases a permit by no longer reporting the task as active.
        for released in previously_active.difference(&active_tasks) {
            self.granted.remove(released);
        }

        let report = NodeReport {
            sequence,
            received_at: now,
            active_tasks,
            pending: requests,
            responded: false,
        };
        self.reports.insert(from, report);
        Some(changed)
    }

    /// Records that the node's machine is up without an agent. This restarts the fencing timeout of
    /// its tasks.
    pub fn record_agent_missing(&mut self, node: NodeId, now: MonoTime) {
        self.agent_missing_at.insert(node, now);
    }

    /// Returns each node that awaits a response, with its sequence number and its pending requests.
    pub fn pending_requests(&self) -> Vec<(NodeId, u64, Vec<PermitRequest>)> {
        self.reports
            .iter()
            .filter(|(_, report)| !report.responded || !report.pending.is_empty())
            .map(|(node, report)| (*node, report.sequence, report.pending.clone()))
            .collect()
    }

    /// Returns whether the request renews a permit that this leader granted.
    pub fn is_renewal(&self, request: &PermitRequest) -> bool {
        request.may_be_running && self.granted.contains(&request.task)
    }

    /// Returns whether this leader has granted the task a permit that has not been released or
    /// replaced.
    pub fn is_granted(&self, task: TaskId) -> bool {
        self.granted.contains(&task)
    }

    /// Grants `task` a permit. `others` are the other tasks of its slot, whose permits must have
    /// expired or been released.
    pub fn grant(&mut self, node: NodeId, task: TaskId, others: impl IntoIterator<Item = TaskId>) {
        for other in others {
            self.granted.remove(&other);
        }
        self.granted.insert(task);

        // The task may start as soon as the permit arrives, before the node reports again.
        if let Some(report) = self.reports.get_mut(&node) {
            report.active_tasks.insert(task);
            report.pending.retain(|request| request.task != task);
        }
    }

    /// Marks the node's latest message as responded to. Returns `true` if this is the first
    /// response.
    pub fn mark_responded(&mut self, node: NodeId) -> bool {
        let Some(report) = self.reports.get_mut(&node) else {
            return false;
        };

        let is_first = !report.responded;
        report.responded = true;
        is_first
    }

    /// Denies a pending request. It is not evaluated again until the node repeats it.
    pub fn deny(&mut self, node: NodeId, task: TaskId) {
        if let Some(report) = self.reports.get_mut(&node) {
            report.pending.retain(|request| request.task != task);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use peer_model::ids::ServiceId;
    use peer_model::record::{Hlc, RevisionId};
    use peer_model::tasks::Slot;
    use peer_model::time::WallTime;

    const DAY: u64 = 86_400;

    fn at(secs: u64) -> MonoTime {
        MonoTime((DAY + secs) * 1_000_000)
    }

    /// Returns a spec with a 30 s disconnect timeout and 10 s of stop grace. Its fencing timeout is
    /// 30 + 1.875 + 10 + 5 s.
    fn spec() -> ServiceSpec {
        let json = r#"{"Name":"one","Labels":{"peer.stop-after-disconnect":"30s"},"TaskTemplate":{"ContainerSpec":{"Image":"a"}}}"#;
        peer_model::spec::parse(json).unwrap()
    }

    fn task(id: u128, node: u128, desired: DesiredState) -> Task {
        Task {
            id: TaskId::from_u128(id),
            service: ServiceId::from_u128(1),
            slot: Slot::Replica(1),
            node: Some(NodeId::from_u128(node)),
            revision: RevisionId {
                hlc: Hlc(1),
                author: NodeId::from_u128(1),
            },
            desired,
            created: WallTime(0),
            updated: WallTime(0),
            replaces: None,
            in_rollout: false,
            is_provisional: false,
            is_canary: false,
            is_evicted: false,
            run: None,
            message: String::new(),
            addresses: Default::default(),
            reason: Default::default(),
        }
    }

    fn permit_request(id: u128, is_running: bool) -> PermitRequest {
        PermitRequest {
            task: TaskId::from_u128(id),
            may_be_running: is_running,
            permit_valid: is_running,
        }
    }

    #[test]
    fn task_may_run_until_fencing_timeout_expires() {
        let spec = spec();
        let node = NodeId::from_u128(7);
        let mut permits = PermitTable::new(at(0));
        let first_task = task(1, 7, DesiredState::Running);
        let until =
            |permits: &PermitTable, secs| permits.may_run_until(&first_task, &spec, at(secs));
        assert_eq!(
            until(&permits, 46),
            Some(MonoTime(at(46).0 + 875_000)),
            "a previous leader may have granted a permit"
        );
        assert_eq!(until(&permits, 47), None);
        permits.record_requests(node, 5, vec![permit_request(1, true)], at(40));
        assert!(until(&permits, 86).is_some() && until(&permits, 87).is_none());
        assert_eq!(
            permits.record_requests(node, 4, Vec::new(), at(41)),
            None,
            "an older message is ignored"
        );
        assert!(until(&permits, 50).is_some());
        // The agent has died, so nothing can stop the container.
        permits.record_agent_missing(node, at(45));
        assert!(until(&permits, 91).is_some() && until(&permits, 92).is_none());
        let changed = permits
            .record_requests(node, 6, vec![permit_request(1, false)], at(50))
            .unwrap();
        assert!(changed.contains(&first_task.id) && until(&permits, 50).is_none());
        // After a new permit, the task may be running again.
        permits.grant(node, first_task.id, []);
        assert!(until(&permits, 50).is_some() && permits.pending_requests().len() == 1);
        assert!(
            permits.mark_responded(node)
                && !permits.mark_responded(node)
                && permits.pending_requests().is_empty()
        );
        assert_eq!(
            permits.may_run_until(&task(1, 7, DesiredState::Ready), &spec, at(50)),
            None,
            "a task with desired state Ready never had a permit"
        );
    }

    #[test]
    fn only_latest_permit_of_slot_is_renewed() {
        let mut permits = PermitTable::new(at(0));
        permits.record_requests(
            NodeId::from_u128(7),
            1,
            vec![permit_request(1, false)],
            at(1),
        );
        permits.grant(NodeId::from_u128(7), TaskId::from_u128(1), []);
        assert!(
            permits.is_renewal(&permit_request(1, true))
                && !permits.is_renewal(&permit_request(1, false))
        );
        permits.record_requests(
            NodeId::from_u128(8),
            1,
            vec![permit_request(2, false)],
            at(90),
        );
        permits.grant(
            NodeId::from_u128(8),
            TaskId::from_u128(2),
            [TaskId::from_u128(1)],
        );
        assert!(
            permits.is_renewal(&permit_request(2, true))
                && !permits.is_renewal(&permit_request(1, true)),
            "a delayed request does not renew a replaced permit"
        );
    }
}
