//! The addresses and names that one service, task or node contributes to the table.
//!
//! Each entry is only a [claim](crate::builder), because several contributors may have the same
//! address or name. `merge` puts the claim with the lowest rank into the table.

use super::names::NameRank;
use super::replicas::{Readiness, Replica, Seniority};
use super::{AddressClaim, AddressRank, Entries, NameClaim, TableBuilder, TaskInput};
use crate::table::{Address, DnsClient, Name, Scope, Target};
use ipnet::Ipv4Net;
use peer_model::ids::{NodeId, ObjectId};
use peer_model::networks::{Attachments, NodeBlocks, Subnet};
use peer_model::tasks::DesiredState;
use std::collections::BTreeSet;
use std::net::Ipv4Addr;

impl TableBuilder {
    /// Adds a task's addresses and its own names on the networks that this node uses.
    pub(super) fn add_task(&self, input: &TaskInput<'_>, entries: &mut Entries) {
        for (&network, &ip) in &input.task.addresses {
            let Some(subnet) = self.subnet_with(network, ip) else {
                // An address on the ingress network has no names.
                if let Some(address) = self.ingress_address(input.node, network, ip) {
                    entries.add_address(ip.into(), input.address_rank(), address);
                }
                continue;
            };

            let address = self.container_address(subnet, input.node, &input.name, &input.dns);
            entries.add_address(ip.into(), input.address_rank(), address);
            if let Some(rank) = input.name_rank() {
                for text in input.container_names.iter().chain([&input.name]) {
                    entries.add_name(Name::new(network, text), rank, ip);
                }
                if let Some(hostname) = &input.hostname {
                    for name in in_stack_too(network, hostname, input.stack.as_deref()) {
                        entries.add_name(name, rank, ip);
                    }
                }
            }
        }
    }

    /// Returns the task as a replica of its service, or `None` if it must not be one.
    pub(super) fn replica_of(&self, input: &TaskInput<'_>) -> Option<Replica> {
        let readiness = input.readiness()?;
        if input.is_withheld() {
            return None;
        }

        let task = input.task;
        let addresses = task
            .addresses
            .iter()
            .map(|(network, ip)| (*network, *ip))
            .filter(|(network, ip)| self.subnet_with(*network, *ip).is_some())
            .collect();

        Some(Replica {
            readiness,
            liveness: input.liveness,
            canary_percent: input.canary_percent,
            seniority: Seniority {
                is_replacement: task.replaces.is_some(),
                created: task.created,
            },
            addresses,
        })
    }

    pub(super) fn add_blocks(&self, node: NodeId, record: &NodeBlocks, entries: &mut Entries) {
        for (&network, &block) in &record.blocks {
            let Some(block) = block else {
                continue;
            };
            let prefix = self.prefix_of(network);
            if !prefix.is_some_and(|prefix| prefix.contains(&block)) {
                continue;
            }

            let address = Address {
                network,
                name: None,
                target: Target::Node(node),
            };
            entries.add_address(block, AddressRank::Block, address);
        }
    }

    pub(super) fn add_standalone_containers(
        &self,
        node: NodeId,
        attachments: &Attachments,
        entries: &mut Entries,
    ) {
        for container in &attachments.containers {
            let dns = DnsClient {
                networks: container.networks.keys().copied().collect(),
                forwards: container.forwards_dns,
                has_own_servers: container.has_own_dns,
                ..DnsClient::default()
            };

            for (network, (ip, aliases)) in &container.networks {
                let subnet = self.subnet_with(*network, *ip);
                let Some(subnet) = subnet.filter(|subnet| subnet.attachable) else {
                    continue;
                };

                let address = self.container_address(subnet, node, &container.name, &dns);
                entries.add_address((*ip).into(), AddressRank::StandaloneContainer, address);
                for name in aliases.iter().chain([&container.name]) {
                    entries.add_name(Name::new(*network, name), NameRank::ReadyContainer, *ip);
                }
            }
        }
    }

    /// Returns the entry for the address of a task on `node`, if `ip` is on the ingress network and
    /// this node uses that network.
    fn ingress_address(&self, node: NodeId, network: ObjectId, ip: Ipv4Addr) -> Option<Address> {
        if network != self.ingress_network || !self.prefix_of(network)?.contains(&ip) {
            return None;
        }

        let target = if node == self.me {
            Target::Host
        } else {
            Target::Node(node)
        };
        Some(Address {
            network,
            name: None,
            target,
        })
    }

    /// Returns the entry for the address of the container `name` on `node`.
    fn container_address(
        &self,
        subnet: &Subnet,
        node: NodeId,
        name: &str,
        dns: &DnsClient,
    ) -> Address {
        let target = if node == self.me {
            Target::Container(dns.clone())
        } else {
            Target::Node(node)
        };
        Address {
            network: subnet.network,
            name: Some(format!("{name}.{}", subnet.name)),
            target,
        }
    }

    /// Returns the subnet of `network` if this node uses that network and `ip` is on it.
    fn subnet_with(&self, network: ObjectId, ip: Ipv4Addr) -> Option<&Subnet> {
        self.table
            .networks
            .get(&network)
            .filter(|subnet| subnet.prefix.contains(&ip))
    }

    /// Returns the prefix of `network` if this node uses it. That includes the ingress network.
    fn prefix_of(&self, network: ObjectId) -> Option<Ipv4Net> {
        if network == self.ingress_network {
            return self.table.ingress.map(|ingress| ingress.subnet);
        }

        self.table
            .networks
            .get(&network)
            .map(|subnet| subnet.prefix)
    }
}

impl TaskInput<'_> {
    /// Returns true for a canary task that must receive no traffic.
    fn is_withheld(&self) -> bool {
        self.canary_percent == Some(0)
    }

    /// Returns what the task still waits for, or `None` if it is neither ready nor starting.
    fn readiness(&self) -> Option<Readiness> {
        if self.is_routable {
            Some(Readiness::Ready)
        } else if self.awaits_ports {
            Some(Readiness::AwaitsPorts)
        } else if self.awaits_health {
            Some(Readiness::AwaitsHealth)
        } else {
            None
        }
    }

    /// Returns the rank of the task's claims for its addresses.
    fn address_rank(&self) -> AddressRank {
        if self.task.desired.is_live() {
            AddressRank::LiveTask {
                created: self.task.created,
            }
        } else {
            AddressRank::StoppingTask
        }
    }

    /// Returns the rank of the task's own names, or `None` if they must not resolve.
    fn name_rank(&self) -> Option<NameRank> {
        if self.is_routable && !self.is_withheld() {
            Some(NameRank::ReadyContainer)
        } else if self.task.desired == DesiredState::Running && !self.task.must_stop() {
            Some(NameRank::StartingTask)
        } else {
            None
        }
    }
}

impl Entries {
    fn add_address(&mut self, prefix: Ipv4Net, rank: AddressRank, address: Address) {
        self.addresses
            .insert(prefix, AddressClaim { rank, address });
    }

    fn add_name(&mut self, name: Name, rank: NameRank, address: Ipv4Addr) {
        self.names.push(NameClaim {
            name,
            rank,
            address: Some(address),
        });
    }

    /// Adds a service's virtual IP and names on one network. Returns the names that list its tasks.
    pub(super) fn add_service(
        &mut self,
        subnet: &Subnet,
        names: &[&str],
        stack: Option<&str>,
        virtual_ip: Option<Ipv4Addr>,
    ) -> BTreeSet<Name> {
        let network = subnet.network;
        let mut list_names: BTreeSet<Name> = names
            .iter()
            .flat_map(|name| in_stack_too(network, &format!("tasks.{name}"), stack))
            .collect();
        let own_names = names
            .iter()
            .flat_map(|name| in_stack_too(network, name, stack));

        if let Some(ip) = virtual_ip {
            let address = Address {
                network,
                name: names.first().map(|name| format!("{name}.{}", subnet.name)),
                // `merge` fills in the backends.
                target: Target::Virtual(Vec::new()),
            };
            self.add_address(ip.into(), AddressRank::VirtualIp, address);
            for name in own_names {
                self.add_name(name, NameRank::Service, ip);
            }
        } else {
            // Without a virtual IP, the service's own names list its tasks too.
            list_names.extend(own_names);
        }

        // These names exist even while they list no task.
        for name in &list_names {
            self.names.push(NameClaim {
                name: name.clone(),
                rank: NameRank::EmptyService,
                address: None,
            });
        }

        list_names
    }
}

/// Returns the name `text` for everyone, and also for `stack` if there is one.
fn in_stack_too(network: ObjectId, text: &str, stack: Option<&str>) -> Vec<Name> {
    let name = Name::new(network, text);
    match stack {
        Some(stack) => vec![name.in_scope(Scope::Stack(stack.to_owned())), name],
        None => vec![name],
    }
}
