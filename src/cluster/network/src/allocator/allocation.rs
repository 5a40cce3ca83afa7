//! The second half of an allocator run: it hands out the missing virtual IPs, task addresses and
//! blocks, and records shortages.
//!
//! A network has a *shortage* while a task waits for an address on it.

use super::pool::AddressPool;
use super::{AllocatorInput, AllocatorRun, PlannedTask, shortage_reason};
use peer_model::ids::{NodeId, ObjectId, ServiceId};
use peer_model::injected_bugs::{Bug, is_injected};
use peer_model::networks::Addresses;
use peer_model::tasks::Task;
use peer_model::tasks::TaskReason;
use std::collections::{BTreeMap, BTreeSet};
use std::net::Ipv4Addr;

impl AllocatorRun<'_> {
    /// Adds the missing virtual IPs. On a full network, a service gets none, and its name resolves
    /// to its tasks.
    pub(super) fn allocate_virtual_ips(
        &mut self,
        virtual_ips: &mut BTreeMap<ServiceId, Addresses>,
    ) {
        for (service, needs) in self.services {
            let Some(needs) = needs else { continue };

            for network in self.virtual_ip_networks(needs) {
                let addresses = virtual_ips.entry(*service).or_default();

                // The service may request a fixed address, one that the network has reserved. While
                // another service has that address, this one keeps an ordinary one.
                if let Some(fixed) = self.usage.fixed_address(needs, network)
                    && addresses.get(&network) != Some(&fixed)
                {
                    self.usage.take_fixed_address(addresses, network, fixed);
                }

                if addresses.contains_key(&network) {
                    continue;
                }
                if let Some(address) = self.allocate_address(network) {
                    addresses.insert(network, address);
                }
            }
        }
    }

    /// Gives addresses to the newly assigned tasks, and an ingress address to each task that lacks
    /// one.
    pub(super) fn allocate_task_addresses(&mut self, tasks: &mut [PlannedTask<'_>]) {
        for planned in tasks {
            if !self.needs_addresses(planned) {
                continue;
            }

            // `new_networks` is set only if the task has just been assigned to a node.
            if let Some(networks) = &planned.new_networks {
                match self.allocate_all(networks) {
                    Ok(addresses) => planned.task.to_mut().addresses = addresses,
                    Err(network) => {
                        self.unassign(planned.task.to_mut(), network);
                        continue;
                    }
                }
            }

            self.allocate_ingress_address(planned);
        }
    }

    /// Returns true if the task should run on a node that takes part in the cluster network.
    fn needs_addresses(&self, planned: &PlannedTask<'_>) -> bool {
        if planned.is_finished || !planned.task.desired.is_live() {
            return false;
        }

        let node = planned.task.node;
        node.is_some_and(|node| self.usage.routers.contains(&node))
    }

    /// Makes a task pending again, because `network` has no address for it.
    fn unassign(&mut self, task: &mut Task, network: ObjectId) {
        let reason = self.pending_reason(network);
        task.node = None;
        task.reason = TaskReason::NoAddress(network);
        task.message = reason.clone();
        self.allocator.shortages.insert(network, reason);
    }

    /// Gives the task an ingress address if its service publishes a port.
    fn allocate_ingress_address(&mut self, planned: &mut PlannedTask<'_>) {
        // The outer `None` is a removed service, and the inner one a service whose spec is missing.
        let Some(Some(needs)) = self.services.get(&planned.task.service) else {
            return;
        };
        let ingress = self.usage.ingress;
        if !needs.publishes || planned.task.addresses.contains_key(&ingress) {
            return;
        }

        // Without an ingress address, other nodes reach the task through its agent.
        if let Some(address) = self.allocate_address(ingress) {
            planned.task.to_mut().addresses.insert(ingress, address);
        }
    }

    /// Allocates an address on each network or on none. The error is the network that has none.
    fn allocate_all(&mut self, networks: &[ObjectId]) -> Result<Addresses, ObjectId> {
        let mut addresses = Addresses::new();
        for network in networks {
            let Some(address) = self.allocate_address(*network) else {
                self.usage.release(&addresses);
                return Err(*network);
            };
            addresses.insert(*network, address);
        }
        Ok(addresses)
    }

    fn allocate_address(&mut self, network: ObjectId) -> Option<Ipv4Addr> {
        let cursor = self
            .allocator
            .cursors
            .entry(network)
            .or_insert(self.allocator.start);

        self.usage.with_pool(network, |pool| {
            let address = pool.allocate(cursor)?;
            if is_injected(Bug::DuplicateAddress) {
                pool.release(address);
                *cursor -= 1;
            }
            Some(address)
        })
    }

    /// Ends the shortages of networks that have a free address, and all of them once no task waits.
    pub(super) fn update_shortages(&mut self, tasks: &[PlannedTask<'_>]) {
        for network in std::mem::take(&mut self.allocator.shortages).into_keys() {
            let pool = self.usage.pools.get(&network);
            if pool.is_some_and(AddressPool::has_free_address) {
                continue;
            }
            if !tasks.iter().any(PlannedTask::is_waiting) {
                continue;
            }

            let reason = self.pending_reason(network);
            self.allocator.shortages.insert(network, reason);
            self.usage.constrained.insert(network);
        }
    }

    /// Explains why a task cannot get an address on `network`.
    fn pending_reason(&self, network: ObjectId) -> String {
        if let Some(subnet) = self.usage.subnets.get(&network) {
            return shortage_reason(subnet);
        }

        match self.usage.errors.get(&network) {
            Some(error) => error.clone(),
            None => format!("network {network} does not exist"),
        }
    }

    /// Gives each node a block on the ingress network and on the attachable networks that it uses.
    /// A network is *attachable* if containers that are not tasks may join it.
    pub(super) fn allocate_blocks(
        &mut self,
        input: &AllocatorInput<'_>,
        tasks: &[PlannedTask<'_>],
    ) {
        for (node, network) in self.needed_blocks(input, tasks) {
            let Some(pool) = self.usage.pools.get_mut(&network) else {
                continue;
            };
            let node_blocks = self.usage.blocks.entry(node).or_default();
            let block = node_blocks.entry(network).or_default();
            if block.is_some() {
                continue;
            }

            // An ingress block has 2^1 addresses: one for the node and one for its router, the
            // network namespace that forwards its containers' traffic.
            *block = if network == input.ingress {
                pool.allocate_block(1)
            } else {
                pool.allocate_container_block()
            };
            // On a constrained network, the next change causes a full run, which tries again.
            if block.is_none() {
                self.usage.constrained.insert(network);
            }
        }
    }

    /// Returns the nodes and networks that need a block, including those that have one.
    fn needed_blocks(
        &self,
        input: &AllocatorInput<'_>,
        tasks: &[PlannedTask<'_>],
    ) -> BTreeSet<(NodeId, ObjectId)> {
        let mut needed = self.usage.blocks_for(tasks);
        needed.retain(|(node, _)| input.nodes.contains_key(node));

        for (&id, node) in &input.nodes {
            if node.network.is_none() {
                continue;
            }

            needed.insert((id, input.ingress));
            for &network in node.attachments.iter().flat_map(|all| &all.networks) {
                if self.usage.is_attachable(network) {
                    needed.insert((id, network));
                }
            }
        }

        needed
    }
}
