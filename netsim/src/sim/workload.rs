//! Simulated operators. Each sends a planned request to one node, as the CLI would. Accepted writes
//! are recorded so that the checks can verify their durability.

use super::plan::Op;
use super::spec;
use super::world::{MS, SimEvent, World};
use peer_core::io::{Event, Reply, Request, RequestId};
use peer_model::ids::{NodeId, ServiceId};
use peer_model::node::{Availability, Liveness};
use peer_model::record::Key;

/// An operator request that has no reply yet.
#[derive(Debug, Clone)]
pub struct PendingRequest {
    /// Index of the node that received the request.
    pub node: usize,
    /// Index of the operation in the plan.
    pub op: usize,
    /// True time at which the request was sent.
    pub sent_at: u64,
    /// The key that the request writes.
    pub key: Key,
}

impl World {
    pub(super) fn run_operation(&mut self, op_index: usize) {
        if self.faults_ended {
            return;
        }
        let planned = self.plan.ops[op_index].clone();
        if planned.op == Op::Join {
            return self.join(op_index);
        }
        let Some(node) = self.first_responsive_node(planned.node) else { return };
        let Some((request, key)) = self.build_request(node, &planned.op) else {
            self.trace.log(self.now, Some(node), || format!("operator: nothing to do for {:?}", planned.op));
            return;
        };
        if matches!(planned.op, Op::RemoveNode { .. }) {
            if self.is_removal_unsafe(node) {
                self.trace.log(self.now, Some(node), || {
                    format!("operator: skips {:?}, because it could lose the quorum", planned.op)
                });
                return;
            }
            // Removing a node loses its replicas, so it counts as a fault.
            self.mark_disturbed(0);
        }
        if let Some(after) = planned.retry_after_ms {
            self.retries.insert(op_index, (request.clone(), key.clone()));
            self.schedule_in(after * MS, SimEvent::RetryOp(op_index));
        }
        self.trace.log(self.now, Some(node), || format!("operator: {:?}", planned.op));
        self.submit_request(node, op_index, request, key);
    }

    /// Sends the same request again, to another node if possible.
    pub(super) fn retry_operation(&mut self, op_index: usize) {
        let Some((request, key)) = self.retries.remove(&op_index).filter(|_| !self.faults_ended) else { return };
        let Some(node) = self.first_responsive_node(self.plan.ops[op_index].node + 1) else { return };
        if matches!(request, Request::RemoveNode { .. }) {
            if self.is_removal_unsafe(node) {
                return;
            }
            self.mark_disturbed(0);
        }
        self.coverage.hit("an operator retried a request");
        self.trace.log(self.now, Some(node), || format!("operator: retries op {op_index}"));
        self.submit_request(node, op_index, request, key);
    }

    /// Returns whether a node removal through `node` could lose the quorum without `node` detecting
    /// that.
    ///
    /// A node refuses to remove a voter that the majority needs, but it can only use its own view.
    /// That view is unreliable in three cases:
    ///
    /// - A voter's machine was just lost and still appears to be up. Losing a second voter before
    ///   the first loss is detected is the same as losing both at once, and only `recover` can fix
    ///   that (seed 20180, profile swarm, 600 s, four voters).
    /// - The voter set has changed and `node` has not received the change. A removed node is banned
    ///   immediately, so it can no longer vote (seed 31185, profile storm, 600 s, two voters).
    /// - A node's writes are rejected because its clock was days ahead, so that node is about to be
    ///   lost too.
    fn is_removal_unsafe(&self, node: usize) -> bool {
        let Some(core) = self.nodes[node].core.as_ref() else { return false };
        let appears_up = |id: &NodeId| {
            core.inspect().member_generation(*id).is_some_and(|(_, liveness)| liveness <= Liveness::Suspect)
        };
        let is_behind =
            self.running_cores().any(|(_, other)| other.inspect().voter_set().id > core.inspect().voter_set().id);
        let replacement_due = self.nodes.iter().any(|node| node.writes_rejected);
        is_behind
            || replacement_due
            || self.replaced.iter().any(|id| core.inspect().voter_set().voters.contains(id) && appears_up(id))
    }

    fn submit_request(&mut self, node: usize, op: usize, request: Request, key: Key) {
        self.next_request += 1;
        let id = RequestId(self.next_request);
        self.pending_requests.insert(id, PendingRequest { node, op, sent_at: self.now, key });
        self.dispatch(node, Event::Request { id, request });
    }

    /// Returns the first node that can respond to a client, starting at index `from` and wrapping
    /// around.
    pub(super) fn first_responsive_node(&self, from: usize) -> Option<usize> {
        let count = self.nodes.len();
        let reachable = |n: &usize| {
            let node = &self.nodes[*n];
            node.core.is_some() && node.paused_until <= self.now && node.restart_at.is_none()
        };
        (0..count).map(|n| (from + n) % count).find(reachable)
    }

    /// Starts the next node that was not part of the initial cluster.
    fn join(&mut self, op_index: usize) {
        let earlier = self
            .plan
            .ops
            .iter()
            .enumerate()
            .filter(|(n, o)| o.op == Op::Join && (o.at_ms, *n) < (self.plan.ops[op_index].at_ms, op_index));
        let node = self.plan.nodes + earlier.count();
        self.trace.log(self.now, Some(node), || "joins".to_owned());
        self.coverage.hit("a node joined a running cluster");
        self.nodes[node].gone = false;
        self.start_soon(node);
    }

    /// Builds the request for an operation from the node's current state, and returns it with the
    /// key that it writes. Returns `None` if the operation does not apply.
    fn build_request(&self, node: usize, op: &Op) -> Option<(Request, Key)> {
        let core = self.nodes[node].core.as_ref()?;
        let id = |name: &str| ServiceId::from_name(self.cluster, name);
        let target = |n: usize| self.nodes.get(n).map(|node| node.id);
        Some(match op {
            Op::Create { service, spec } => {
                let spec_json = spec::spec_json(service, spec);
                (Request::CreateService { spec_json, auth: None }, Key::Service(id(service)))
            }
            Op::Update { service, change } => {
                let view = core.query().service(id(service))?;
                let spec_json = spec::apply_change(&view.spec_json, change)?;
                let version = Some(view.index);
                let id = id(service);
                (Request::UpdateService { id, version, spec_json, auth: None }, Key::Service(id))
            }
            Op::Rollback { service } => {
                let id = id(service);
                (Request::RollbackService { id, version: None, to: None }, Key::Service(id))
            }
            Op::RemoveService { service } => {
                let id = id(service);
                (Request::RemoveService { id }, Key::Service(id))
            }
            Op::Availability { target: n, to } => {
                let id = target(*n)?;
                let availability: Availability = to.parse().ok()?;
                let request = Request::UpdateNode { id, version: None, availability: Some(availability), labels: None };
                (request, Key::NodeSpec(id))
            }
            Op::Join => return None,
            Op::RemoveNode { target: n } => {
                let id = target(*n)?;
                (Request::RemoveNode { id, force: true }, Key::NodeSpec(id))
            }
        })
    }

    pub(super) fn handle_reply(&mut self, node: usize, id: RequestId, reply: Reply) {
        self.check_single_reply(node, id);
        let Some(request) = self.pending_requests.remove(&id) else { return };
        match reply {
            Ok(accepted) => {
                let pending = accepted.pending().is_some();
                self.trace.log(self.now, Some(node), || {
                    let warnings: Vec<_> = accepted.warnings.iter().map(|warning| &warning.message).collect();
                    format!("op {} accepted, warnings: {warnings:?}", request.op)
                });
                if pending {
                    self.coverage.hit("a write was accepted as pending");
                    self.check_pending_write(node, request.key, accepted.index);
                } else {
                    if self.nodes[node].write_failed_at > request.sent_at {
                        self.coverage.hit("a write was acknowledged after a full disk had failed it");
                    }
                    self.check_committed_write(node, request.key, accepted.index);
                }
            }
            Err(error) => {
                self.coverage.hit("a write was rejected");
                let text = error.to_string();
                self.trace.log(self.now, Some(node), || format!("op {} rejected: {text}", request.op));
            }
        }
    }
}
