//! The *seed*: a member whose address an operator has given to this node with `--join`.
//!
//! A worker accepts the command log only from full nodes. If it was offline while all of them were
//! replaced by promoted workers, it is *stranded*: it cannot distinguish a promoted node from a
//! worker that lies. The operator then *vouches* for the seed, and the worker reads the log from it.
//!
//! Invariant: vouching affects only a worker, and only until that worker reaches a full node.

use super::ClusterState;
use peer_model::ids::NodeId;
use peer_model::probes;
use peer_model::problem::{ConditionKind, NodeProblem};
use peer_model::time::MonoTime;
use std::net::SocketAddr;

impl ClusterState {
    /// Announces this node to the seed, and requests the log from it if this worker needs that.
    pub fn contact_seed(
        &mut self,
        node: NodeId,
        addr: SocketAddr,
        is_vouched: bool,
        now: MonoTime,
    ) {
        self.members.detector.contact_seed(node, addr, now);

        if is_vouched && self.is_worker_without_full_node() {
            probes::hit("an operator vouched for a full node");
            self.vouched_node = Some(node);
            self.log.synchronize_with(node, now);
        }
    }

    /// Returns true if this node accepts the log from `node`, whatever that node's role seems to be.
    pub(super) fn is_vouched(&self, node: NodeId) -> bool {
        self.vouched_node == Some(node) && self.is_worker_without_full_node()
    }

    /// Returns true if this node is a worker, and no full node is alive or suspect.
    pub fn is_worker_without_full_node(&self) -> bool {
        self.is_worker(self.me()) && self.members.reachable_full_nodes().next().is_none()
    }

    /// Ends the vouching once it is unnecessary. Returns the problem of a worker whose full nodes
    /// are all down.
    pub fn check_full_nodes(&mut self) -> Option<NodeProblem> {
        if !self.is_worker_without_full_node() {
            self.vouched_node = None;
            return None;
        }

        // A full node that is restarting is no reason to act.
        let full_nodes = self.full_nodes();
        if full_nodes.iter().any(|node| self.members.is_present(*node)) {
            return None;
        }

        Some(NodeProblem::error(
            ConditionKind::NoFullNode,
            "the worker reaches none of the full nodes that it knows, so it receives no changes",
            "start those nodes; if they have moved or were replaced, restart the worker's agent \
             with `peer start --join ADDRESS`; add `--trust-join` if ADDRESS is a new full node",
        ))
    }
}
