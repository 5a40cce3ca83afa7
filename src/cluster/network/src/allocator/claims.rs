//! The first half of an allocator run: it *claims* (marks as used) the addresses that records
//! already have.
//!
//! Two records can have the same address after a change of the leader. The first claim wins, so the
//! order sets the precedence: nodes' address blocks, services' virtual IPs, tasks, and then
//! standalone containers. A virtual IP or block that loses is allocated again. A live task is
//! replaced if it loses, unless the address is on the ingress network.

use super::{AllocatorInput, AllocatorRun, PlannedTask, ServiceNeeds};
use peer_model::ids::{ObjectId, ServiceId, TaskId};
use peer_model::injected_bugs::{Bug, is_injected};
use peer_model::networks::{Addresses, VirtualIps};
use peer_model::tasks::TaskReason;
use peer_model::tasks::{DesiredState, Task};
use peer_model::time::WallTime;
use std::collections::BTreeMap;
use std::net::Ipv4Addr;

impl AllocatorRun<'_> {
    /// Claims the existing blocks that are still valid.
    pub(super) fn claim_blocks(&mut self, input: &AllocatorInput<'_>) {
        for (node, record) in &input.blocks {
            if !input.nodes.contains_key(node) {
                continue;
            }

            let mut kept = BTreeMap::new();
            for (&network, &block) in &record.blocks {
                let has_blocks = network == input.ingress || self.usage.is_attachable(network);
                if !has_blocks {
                    continue;
                }
                let Some(pool) = self.usage.pools.get_mut(&network) else {
                    continue;
                };

                let is_valid = match block {
                    Some(block) => pool.claim_block(block),
                    // The network had no room for a block. The second half of the run tries again.
                    None => true,
                };
                if is_valid {
                    kept.insert(network, block);
                }
            }
            self.usage.blocks.insert(*node, kept);
        }
    }

    /// Claims and returns the existing virtual IPs that are still needed.
    pub(super) fn claim_virtual_ips(
        &mut self,
        stored: &BTreeMap<ServiceId, &VirtualIps>,
        tasks: &[PlannedTask<'_>],
    ) -> BTreeMap<ServiceId, Addresses> {
        self.usage.index_tasks(tasks);

        let mut kept = BTreeMap::new();
        for (&service, record) in stored {
            // The service was removed.
            let Some(needs) = self.services.get(&service) else {
                continue;
            };

            let mut addresses = Addresses::new();
            for (&network, &address) in &record.addresses {
                if !self.keeps_virtual_ip(service, needs.as_ref(), network) {
                    continue;
                }

                let is_claimed = if self.is_fixed_address(needs.as_ref(), network, address) {
                    self.usage.claim_reserved(network, address)
                } else {
                    self.usage.claim(network, address)
                };
                if is_claimed {
                    addresses.insert(network, address);
                }
            }
            kept.insert(service, addresses);
        }

        kept
    }

    /// Returns true if `address` is one that `network` excludes from allocation (reserves), and
    /// that the service requests as its virtual IP. While the service's spec is missing, every
    /// reserved address counts as requested.
    fn is_fixed_address(
        &self,
        needs: Option<&ServiceNeeds>,
        network: ObjectId,
        address: Ipv4Addr,
    ) -> bool {
        let fixed = match needs {
            Some(needs) => self.usage.fixed_address(needs, network),
            None => {
                let pool = self.usage.pools.get(&network);
                pool.and_then(|pool| pool.find_reserved(&[address]))
            }
        };
        fixed == Some(address)
    }

    /// Returns true if a service still needs its virtual IP on `network`.
    fn keeps_virtual_ip(
        &self,
        service: ServiceId,
        needs: Option<&ServiceNeeds>,
        network: ObjectId,
    ) -> bool {
        // The service's spec is missing, so its needs are unknown.
        let Some(needs) = needs else {
            return true;
        };

        // A service keeps its virtual IP on a network that it is leaving until its last task there
        // has been replaced.
        if needs.needs_virtual_ips && self.usage.has_live_task(service, network) {
            return true;
        }

        self.virtual_ip_networks(needs).contains(&network)
    }

    /// Returns the networks on which a service's current spec needs a virtual IP.
    pub(super) fn virtual_ip_networks(&self, needs: &ServiceNeeds) -> Vec<ObjectId> {
        if !needs.needs_virtual_ips {
            return Vec::new();
        }

        let mut networks = needs.networks.clone();
        if needs.publishes {
            networks.push(self.usage.ingress);
        }
        networks
    }

    /// Claims the addresses of the existing tasks, and repairs the live tasks that cannot keep one.
    pub(super) fn claim_tasks(&mut self, tasks: &mut [PlannedTask<'_>], now: WallTime) {
        let mut addressed: Vec<_> = tasks
            .iter_mut()
            .filter(|planned| !planned.task.addresses.is_empty())
            .collect();
        addressed.sort_by_key(|planned| Precedence::of(&planned.task));

        for planned in addressed {
            if planned.is_finished {
                // A finished task's addresses are free, but are reused last.
                self.usage.retire(&planned.task.addresses);
                continue;
            }

            let mut lost = Vec::new();
            for (&network, &address) in &planned.task.addresses {
                let is_claimed = self.usage.claim(network, address);
                if !is_claimed && planned.task.desired.is_live() {
                    lost.push((network, address));
                }
            }

            for (network, address) in lost {
                if !is_injected(Bug::DuplicateAddress) {
                    self.repair_task(planned.task.to_mut(), network, address, now);
                }
            }
        }
    }

    /// Repairs a live task that has lost `address` on `network`.
    fn repair_task(&self, task: &mut Task, network: ObjectId, address: Ipv4Addr, now: WallTime) {
        // The container does not have its ingress address itself, so it can get a new one.
        if network == self.usage.ingress {
            task.addresses.remove(&network);
            return;
        }

        // A container's address cannot change, so the orchestrator must replace it.
        let name = self.usage.names.get(&network);
        let name = name.map_or_else(|| network.to_string(), String::clone);
        task.desired = DesiredState::Shutdown;
        task.updated = now;
        task.reason = TaskReason::AddressLost;
        task.message = format!("address {address} is no longer available on network {name}");
    }

    /// Keeps the addresses of standalone containers, which are not tasks, from being allocated.
    pub(super) fn claim_standalone_containers(&mut self, input: &AllocatorInput<'_>) {
        let containers = input
            .nodes
            .values()
            .filter_map(|node| node.attachments)
            .flat_map(|attachments| &attachments.containers);

        for (network, (address, _)) in containers.flat_map(|container| &container.networks) {
            if let Some(pool) = self.usage.pools.get_mut(network) {
                pool.claim(*address);
            }
        }
    }
}

/// Orders the tasks that claim one address, field by field. The first task keeps the address.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct Precedence {
    is_stopping: bool,
    /// True if a node started the task by itself while there was no leader.
    is_provisional: bool,
    created: WallTime,
    id: TaskId,
}

impl Precedence {
    fn of(task: &Task) -> Self {
        Self {
            is_stopping: !task.desired.is_live(),
            is_provisional: task.is_provisional,
            created: task.created,
            id: task.id,
        }
    }
}
