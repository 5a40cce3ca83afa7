//! The step of [`Router::sync`] that updates the nftables rules of the virtual IPs.
//!
//! Only ready tasks are backends. While a virtual IP has none, a
//! [peer route](super::rules::balancer) leads a local container to a task that is still starting.
//! `previous` has the addresses that changed in the network table, each with its old target.

use super::rules::{Balancer, VirtualIpChange};
use super::{PreviousTargets, Router, target};
use crate::connections::{BackendChange, BackendChanges};
use crate::read;
use peer_network::NetworkTable;
use peer_network::table::Target;
use std::collections::BTreeSet;
use std::io;
use std::net::Ipv4Addr;

impl Router {
    /// Updates the rules of the virtual IPs, and collects the changes of their backends.
    pub(super) async fn sync_balancer(&mut self, previous: &PreviousTargets) -> io::Result<()> {
        let (balancer, script) = {
            let table = read(&self.table);
            let changes = virtual_ip_changes(&table, previous);

            let peer_routes = table.peer_routes();
            let old_targets = self.balancer.as_ref().map(Balancer::peer_targets);
            record_backend_changes(
                &mut self.changed_backends,
                &changes,
                &old_targets.unwrap_or_default(),
                &peer_routes.values().copied().collect(),
            );

            // If the script fails, `self.balancer` stays `None`, and the next call replaces all of
            // its rules.
            let (mut balancer, mut script) = match self.balancer.take() {
                Some(mut balancer) => {
                    let script = balancer.update(&changes);
                    (balancer, script)
                }
                None => Balancer::replace(&table),
            };

            script += &balancer.set_peer_routes(peer_routes);
            (balancer, script)
        };

        if !script.is_empty() {
            self.nft(&script).await?;
        }
        self.balancer = Some(balancer);
        Ok(())
    }
}

/// Returns the changes of those addresses in `previous` that are or were virtual IPs.
fn virtual_ip_changes<'a>(
    table: &'a NetworkTable,
    previous: &'a PreviousTargets,
) -> Vec<VirtualIpChange<'a>> {
    previous
        .iter()
        .map(|(prefix, old)| VirtualIpChange {
            address: prefix.addr(),
            old: backends_of(old.as_ref()),
            new: backends_of(target(table, prefix)),
            split: table.splits.get(&prefix.addr()),
            is_waiting: table.waiting.contains_key(&prefix.addr()),
        })
        .filter(|change| change.old.is_some() || change.new.is_some())
        .collect()
}

/// Adds the added and the removed backends to `backends`. `old_targets` and `new_targets` are the
/// starting tasks that peer routes lead to.
fn record_backend_changes(
    backends: &mut BackendChanges,
    changes: &[VirtualIpChange<'_>],
    old_targets: &BTreeSet<Ipv4Addr>,
    new_targets: &BTreeSet<Ipv4Addr>,
) {
    // A starting task that loses its last peer route counts as a removed backend, because
    // connections to it may remain.
    for task in old_targets.difference(new_targets) {
        backends.insert(*task, BackendChange::Removed);
    }
    for backend in changes.iter().flat_map(VirtualIpChange::removed) {
        backends.insert(backend, BackendChange::Removed);
    }

    // Additions come last, so that a backend that moves between virtual IPs counts as added.
    for backend in changes.iter().flat_map(VirtualIpChange::added) {
        backends.insert(backend, BackendChange::Added);
    }
    for task in new_targets.difference(old_targets) {
        backends.insert(*task, BackendChange::Added);
    }
}

/// Returns the backends of a target that is a virtual IP.
fn backends_of(target: Option<&Target>) -> Option<&[Ipv4Addr]> {
    match target? {
        Target::Virtual(backends) => Some(backends),
        _ => None,
    }
}
