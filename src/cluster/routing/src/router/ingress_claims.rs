//! The choice of the container behind each address and port on the ingress network.
//!
//! A task's *ingress address* is its address on that network. Each published port of a local task
//! *claims* that address, together with the port's target, so that it leads to the container.

use crate::RouteTable;
use peer_model::ids::TaskId;
use peer_model::spec::Protocol;
use std::collections::BTreeMap;
use std::net::{SocketAddr, SocketAddrV4};

/// A local replica's address on the ingress network, with its target port.
pub(super) type IngressTarget = (Protocol, SocketAddrV4);

/// The local containers behind each ingress target. There can be several, because a stopping task
/// can have the same ingress address as another task.
#[derive(Debug, Default)]
pub(super) struct IngressClaims {
    claims: BTreeMap<ClaimKey, Claim>,
}

/// Identifies a claim: one published port of one task that uses an ingress target.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct ClaimKey {
    pub(super) target: IngressTarget,
    pub(super) task: TaskId,
    pub(super) published_port: u16,
}

/// The place to which a claim routes its ingress target.
#[derive(Debug, Clone, Copy)]
pub(super) struct Claim {
    /// The container's local address.
    pub(super) address: SocketAddr,
    /// The last port, if the claim is for a range.
    pub(super) last: Option<u16>,
}

impl IngressClaims {
    /// Adds a claim, and updates its target in `table`.
    pub(super) fn insert(&mut self, key: ClaimKey, claim: Claim, table: &mut RouteTable) {
        self.claims.insert(key, claim);
        self.route(key.target, table);
    }

    /// Removes a claim, and updates its target in `table`.
    pub(super) fn remove(&mut self, key: ClaimKey, table: &mut RouteTable) {
        self.claims.remove(&key);
        self.route(key.target, table);
    }

    /// Routes `target` to the address of its last claim in key order, or removes it if it has none.
    fn route(&self, target: IngressTarget, table: &mut RouteTable) {
        table.ingress_targets.remove(&target);
        table.ingress_ranges.remove(&target);

        let first = ClaimKey {
            target,
            task: TaskId::from_u128(0),
            published_port: 0,
        };
        let following = self.claims.range(first..);

        // Each claim overwrites the entries of the claim before it.
        let mut previous_task = None;
        for (key, claim) in following.take_while(|(key, _)| key.target == target) {
            // One task can have several claims, but it must not inherit another task's range.
            if previous_task != Some(key.task) {
                table.ingress_ranges.remove(&target);
            }
            previous_task = Some(key.task);

            table.ingress_targets.insert(target, claim.address);
            if let Some(last) = claim.last {
                table.ingress_ranges.insert(target, last);
            }
        }
    }
}
