//! The leader's side of fencing for at-most-once tasks.
//!
//! Nodes send periodic permit requests that list their tasks (see `fencing` in `peer-worker`). The
//! leader uses them to track which task of each slot may be running.
//!
//! Invariant: while a task may be running, no other task of its slot receives a permit.
//!
//! A task may be running until its node reports that it is not, or until the fencing timeout has
//! passed since the node's last request. The timeout covers the permit's lifetime, clock drift and
//! the stop grace period. If a node has sent no request in this term, its last permit came from a
//! previous leader before the term began, so the timeout counts from the start of the term. If the
//! node's machine is up but its agent is not running, nothing can stop the container, so the
//! timeout restarts.
//!
//! Requests sent to a previous leader are ignored, even if they arrive late. They may have been
//! sent before another task received a permit. For this reason each message identifies the leader's
//! period of leadership. An unexpired permit proves that a task still owns its slot, because no
//! leader reassigns the slot before the permit expires.

use peer_model::ids::{NodeId, TaskId};
use peer_model::injected_bugs::{Bug, is_planted};
use peer_model::limits::DISCONNECT_SLACK;
use peer_model::spec::ServiceSpec;
use peer_model::task::{Desired, Task};
use peer_model::time::Mono;
use peer_model::wire::message::Wish;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

/// Tracks the permit requests that this leader has received and the permits that it has granted.
#[derive(Debug, Default, Clone)]
pub struct Permits {
    /// The start of this leader's term.
    since: Mono,
    said: BTreeMap<NodeId, Said>,
    /// The last time at which each node's machine was seen up without an agent to stop its
    /// containers.
    unattended: BTreeMap<NodeId, Mono>,
    /// Tasks that this leader has granted a permit to. There is at most one per slot.
    given: BTreeSet<TaskId>,
}

/// The latest permit request message from a node.
#[derive(Debug, Clone)]
struct Said {
    number: u64,
    at: Mono,
    /// Tasks that may be running on the node: those that it reported, and those granted a permit
    /// since.
    holds: BTreeSet<TaskId>,
    /// Requests that have not been granted or denied yet.
    open: Vec<Wish>,
    answered: bool,
}

/// Returns how long after its node's last request a task has certainly stopped. Allows for 3% clock
/// drift in either direction (see `Timing` in `peer-lease`).
fn given_up_after(disconnect: Duration, spec: &ServiceSpec) -> Duration {
    disconnect + disconnect / 16 + spec.task.container.stop_grace() + DISCONNECT_SLACK
}

impl Permits {
    /// Creates an empty table for a leader whose term starts at `term_start`.
    pub fn new(since: Mono) -> Self {
        Self { since, ..Self::default() }
    }

    /// Returns the time until which the task may still be running, even if it was shut down or its
    /// node is unreachable.
    ///
    /// Returns `None` if the task is certainly not running or is not an at-most-once task.
    pub fn may_run(&self, task: &Task, spec: &ServiceSpec, now: Mono) -> Option<Mono> {
        let disconnect = spec.task.container.stop_after_disconnect?;
        let node = task.node?;
        // The task never had a permit. A permit is granted only after a majority of the voters has
        // stored the desired state `Running`.
        if task.desired == Desired::Ready || is_planted(Bug::NoDisconnectWait) {
            return None;
        }
        let heard = match self.said.get(&node) {
            Some(said) if !said.holds.contains(&task.id) => return None,
            Some(said) => said.at,
            None => self.since,
        };
        let heard = self.unattended.get(&node).copied().unwrap_or_default().max(heard);
        Some(heard + given_up_after(disconnect, spec)).filter(|until| *until > now)
    }

    /// Records a node's permit requests and returns the tasks whose reported state has changed.
    ///
    /// Returns `None` and ignores the message if its sequence number is not higher than the last
    /// one.
    pub fn hear(&mut self, from: NodeId, number: u64, wishes: Vec<Wish>, now: Mono) -> Option<BTreeSet<TaskId>> {
        let before = self.said.get(&from);
        if before.is_some_and(|said| said.number >= number) {
            return None;
        }
        let holds: BTreeSet<TaskId> = wishes.iter().filter(|wish| wish.holds).map(|wish| wish.task).collect();
        let held = before.map(|said| said.holds.clone());
        // In a node's first message, every task counts as changed.
        let changed = match &held {
            Some(held) => held.symmetric_difference(&holds).copied().collect(),
            None => wishes.iter().map(|wish| wish.task).collect(),
        };
        for gone in held.iter().flatten().filter(|task| !holds.contains(task)) {
            self.given.remove(gone);
        }
        self.said.insert(from, Said { number, at: now, holds, open: wishes, answered: false });
        Some(changed)
    }

    /// Records that the node's machine is up without an agent. This restarts the fencing timeout of
    /// its tasks.
    pub fn runs_unattended(&mut self, node: NodeId, now: Mono) {
        self.unattended.insert(node, now);
    }

    /// Returns each node that awaits a response, with its sequence number and its pending requests.
    pub fn open(&self) -> Vec<(NodeId, u64, Vec<Wish>)> {
        let open = self.said.iter().filter(|(_, said)| !said.answered || !said.open.is_empty());
        open.map(|(node, said)| (*node, said.number, said.open.clone())).collect()
    }

    /// Returns whether the request renews a permit that this leader granted.
    pub fn goes_on(&self, wish: &Wish) -> bool {
        wish.holds && self.given.contains(&wish.task)
    }

    /// Returns whether this leader has granted the task a permit that has not been released or
    /// replaced.
    pub fn is_given(&self, task: TaskId) -> bool {
        self.given.contains(&task)
    }

    /// Grants `task` a permit. `others` are the other tasks of its slot, whose permits must have
    /// expired or been released.
    pub fn give(&mut self, node: NodeId, task: TaskId, others: impl IntoIterator<Item = TaskId>) {
        for other in others {
            self.given.remove(&other);
        }
        self.given.insert(task);
        if let Some(said) = self.said.get_mut(&node) {
            said.holds.insert(task);
            said.open.retain(|wish| wish.task != task);
        }
    }

    /// Marks the node's latest message as responded to. Returns `true` if this is the first
    /// response.
    pub fn answer(&mut self, node: NodeId) -> bool {
        self.said.get_mut(&node).is_some_and(|said| !std::mem::replace(&mut said.answered, true))
    }

    /// Denies a pending request. It is not evaluated again until the node repeats it.
    pub fn drop_wish(&mut self, node: NodeId, task: TaskId) {
        if let Some(said) = self.said.get_mut(&node) {
            said.open.retain(|wish| wish.task != task);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use peer_model::ids::ServiceId;
    use peer_model::record::{Hlc, RevisionId};
    use peer_model::task::Slot;
    use peer_model::time::Wall;

    const DAY: u64 = 86_400;

    fn at(secs: u64) -> Mono {
        Mono((DAY + secs) * 1_000_000)
    }

    /// Returns a spec with a 30 s disconnect timeout and 10 s of stop grace. Its fencing timeout is
    /// 30 + 1.875 + 10 + 5 s.
    fn spec() -> ServiceSpec {
        let json = r#"{"Name":"one","Labels":{"peer.stop-after-disconnect":"30s"},"TaskTemplate":{"ContainerSpec":{"Image":"a"}}}"#;
        peer_model::spec::parse(json).unwrap()
    }

    fn task(id: u128, node: u128, desired: Desired) -> Task {
        Task {
            id: TaskId::from_u128(id),
            service: ServiceId::from_u128(1),
            slot: Slot::Replica(1),
            node: Some(NodeId::from_u128(node)),
            revision: RevisionId { hlc: Hlc(1), author: NodeId::from_u128(1) },
            desired,
            created: Wall(0),
            updated: Wall(0),
            replaces: None,
            in_rollout: false,
            message: String::new(),
        }
    }

    fn wish(id: u128, holds: bool) -> Wish {
        Wish { task: TaskId::from_u128(id), holds, valid: holds }
    }

    #[test]
    fn nobody_is_believed_gone_before_its_leave_has_run_out_by_any_clock() {
        let (spec, node) = (spec(), NodeId::from_u128(7));
        let mut permits = Permits::new(at(0));
        let one = task(1, 7, Desired::Running);
        let until = |permits: &Permits, secs| permits.may_run(&one, &spec, at(secs));
        assert_eq!(until(&permits, 46), Some(Mono(at(46).0 + 875_000)), "a previous leader may have granted a permit");
        assert_eq!(until(&permits, 47), None);
        permits.hear(node, 5, vec![wish(1, true)], at(40));
        assert!(until(&permits, 86).is_some() && until(&permits, 87).is_none());
        assert_eq!(permits.hear(node, 4, Vec::new(), at(41)), None, "an older message is ignored");
        assert!(until(&permits, 50).is_some());
        // The agent has died, so nothing can stop the container.
        permits.runs_unattended(node, at(45));
        assert!(until(&permits, 91).is_some() && until(&permits, 92).is_none());
        let changed = permits.hear(node, 6, vec![wish(1, false)], at(50)).unwrap();
        assert!(changed.contains(&one.id) && until(&permits, 50).is_none());
        // After a new permit, the task may be running again.
        permits.give(node, one.id, []);
        assert!(until(&permits, 50).is_some() && permits.open().len() == 1);
        assert!(permits.answer(node) && !permits.answer(node) && permits.open().is_empty());
        assert_eq!(
            permits.may_run(&task(1, 7, Desired::Ready), &spec, at(50)),
            None,
            "a task with desired state Ready never had a permit"
        );
    }

    #[test]
    fn only_the_last_of_a_slot_that_was_given_leave_goes_on() {
        let mut permits = Permits::new(at(0));
        permits.hear(NodeId::from_u128(7), 1, vec![wish(1, false)], at(1));
        permits.give(NodeId::from_u128(7), TaskId::from_u128(1), []);
        assert!(permits.goes_on(&wish(1, true)) && !permits.goes_on(&wish(1, false)));
        permits.hear(NodeId::from_u128(8), 1, vec![wish(2, false)], at(90));
        permits.give(NodeId::from_u128(8), TaskId::from_u128(2), [TaskId::from_u128(1)]);
        assert!(
            permits.goes_on(&wish(2, true)) && !permits.goes_on(&wish(1, true)),
            "a delayed request does not renew a replaced permit"
        );
    }
}
