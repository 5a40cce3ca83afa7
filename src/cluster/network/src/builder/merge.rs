//! The merge of the entries of all services, tasks and nodes into the network table.
//!
//! If several [contributors](crate::builder) claim one key, the table gets the claim with the
//! lowest rank. `replace` stores a contributor's claims and marks the changed keys as dirty, and
//! `merge_claims` later updates the table for those keys.

use super::{AddressClaim, Contribution, Contributor, Entries, TableBuilder};
use crate::table::{Address, Change, Target};
use ipnet::Ipv4Net;
use peer_model::ids::ServiceId;

impl TableBuilder {
    /// Replaces all claims of `contributor` with `entries`, and marks what has changed as dirty.
    pub(super) fn replace(&mut self, contributor: Contributor, entries: Entries) {
        let Entries {
            addresses,
            mut names,
        } = entries;
        let old = self.contributions.remove(&contributor).unwrap_or_default();

        for prefix in old.prefixes {
            if !addresses.contains_key(&prefix) {
                self.addresses.remove(&(prefix, contributor));
                self.dirty_addresses.insert(prefix);
            }
        }

        let prefixes: Vec<Ipv4Net> = addresses.keys().copied().collect();
        for (prefix, claim) in addresses {
            if self.addresses.get(&(prefix, contributor)) != Some(&claim) {
                self.addresses.insert((prefix, contributor), claim);
                self.dirty_addresses.insert(prefix);
            }
        }

        if names != old.names {
            // Add the new claims (`true`) before removing the old ones (`false`), so that an
            // unchanged best rank does not disappear in between.
            for claim in &names {
                self.names
                    .update(&claim.name, claim.rank, claim.address, true);
            }
            for claim in &old.names {
                self.names
                    .update(&claim.name, claim.rank, claim.address, false);
            }
        }

        if !prefixes.is_empty() || !names.is_empty() {
            names.shrink_to_fit();
            self.contributions
                .insert(contributor, Contribution { prefixes, names });
        }
    }

    /// Applies the claims that have changed to the table.
    pub(crate) fn merge_claims(&mut self) {
        for prefix in std::mem::take(&mut self.dirty_addresses) {
            self.merge_address(prefix);
        }
        for service in std::mem::take(&mut self.dirty_services) {
            self.merge_backends(service);
        }
        for change in self.names.take_changes(&self.table) {
            self.change(change);
        }
    }

    /// Sets the table's entry for `prefix` to the winning claim, or removes it.
    fn merge_address(&mut self, prefix: Ipv4Net) {
        let (mut address, owner) = self.winner(prefix).unzip();

        // If a service has won the address, it is a virtual IP. Its claim does not contain the
        // backends, so they are filled in here. Two more entries depend on them: `split` is the
        // traffic share of a canary release, and `starting` lists the starting tasks while none is
        // ready. For any other address both stay `None`, which removes those entries.
        let mut split = None;
        let mut starting = None;
        if let Some(address) = &mut address
            && let Some(Contributor::Service(service)) = owner
            && let Some(replicas) = self.services.get_mut(&service)
            && let Some(on_network) = replicas.networks().get(&address.network)
        {
            address.target = Target::Virtual(on_network.backends.addresses());
            split = on_network.backends.split();
            starting = on_network.starting_tasks();
        }

        self.change(Change::Address(prefix, address));
        let is_single_address = prefix.prefix_len() == prefix.max_prefix_len();
        if is_single_address {
            self.change(Change::Split(prefix.addr(), split));
            self.change(Change::Waiting(prefix.addr(), starting));
        }
    }

    /// Applies the changed backends of a service's virtual IPs to the table.
    fn merge_backends(&mut self, service: ServiceId) {
        let Some(mut replicas) = self.services.remove(&service) else {
            return;
        };

        for on_network in replicas.networks().values_mut() {
            let changed = on_network.backends.take_changes();
            let Some(virtual_ip) = on_network.virtual_ip else {
                continue;
            };

            // The service may have lost the address to another claim.
            let owner = self.winner(virtual_ip.into()).map(|(_, owner)| owner);
            if owner != Some(Contributor::Service(service)) {
                continue;
            }

            for (backend, is_present) in changed {
                self.change(Change::Backend {
                    virtual_ip,
                    backend,
                    is_present,
                });
            }
            self.change(Change::Split(virtual_ip, on_network.backends.split()));
            self.change(Change::Waiting(virtual_ip, on_network.starting_tasks()));
        }

        replicas.prune();
        if !replicas.is_empty() {
            self.services.insert(service, replicas);
        }
    }

    /// Returns the entry that wins `prefix`, and its contributor. A virtual IP has no backends yet.
    fn winner(&self, prefix: Ipv4Net) -> Option<(Address, Contributor)> {
        // No contributor sorts before this one, so the range starts at the first claim for
        // `prefix`.
        let lowest_contributor = Contributor::Service(ServiceId::from_u128(0));
        let claims = self
            .addresses
            .range((prefix, lowest_contributor)..)
            .take_while(|((other, _), _)| *other == prefix);

        // Both lines select the same claim: the first one with the lowest rank. The first line
        // finds its contributor. The second builds its entry, in which `contest` may restrict the
        // names that the container can resolve.
        let ((_, owner), _) = claims.clone().min_by_key(|(_, claim)| claim.rank)?;
        let winner = claims.map(|(_, claim)| claim.clone()).reduce(contest)?;
        Some((winner.address, *owner))
    }
}

/// Returns the winner of two claims for one address.
fn contest(first: AddressClaim, second: AddressClaim) -> AddressClaim {
    let (mut winner, loser) = if second.rank < first.rank {
        (second, first)
    } else {
        (first, second)
    };

    // If both are local containers, either may be the one that runs. The address may then resolve
    // only what both may resolve.
    if let Target::Container(client) = &mut winner.address.target
        && let Target::Container(other) = &loser.address.target
    {
        client
            .networks
            .retain(|network| other.networks.contains(network));
        client.forwards &= other.forwards;
    }

    winner
}
