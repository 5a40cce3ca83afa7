//! The network table that a node of a converged cluster must have.
//!
//! It is computed from scratch, from the node's records and the state of the simulated machines. It
//! shares no code with the core's incremental construction.

use super::addresses::{network_id, subnet_of};
use crate::sim::node::{Node, Nodes};
use peer_core::Core;
use peer_model::ids::{ClusterId, NodeId, ObjectId};
use peer_model::network::Ipv4Net;
use peer_model::record::{Key, Value};
use peer_model::task::{DesiredState, Task, TaskPhase};
use peer_network::NetworkTable;
use peer_network::table::{Address, DnsClient, Ingress, Name, Peer, Target, Transport};
use std::collections::{BTreeMap, BTreeSet};
use std::net::Ipv4Addr;

/// Returns the table that `node` must have. `core` is that node's core.
pub fn expected_table(nodes: &Nodes, node: &Node, core: &Core) -> NetworkTable {
    let store = core.inspect().store();
    let mut tasks: Vec<&Task> = store
        .tasks()
        .filter(|task| !task.addresses.is_empty())
        .collect();
    tasks.retain(|task| {
        task.desired.is_live()
            || !store
                .status_of(task)
                .is_some_and(|status| status.has_ended())
    });
    // A task that was stopping on a lost node may have lost its address to a live task.
    tasks.sort_by_key(|task| (!task.desired.is_live(), task.service));
    let cluster = core.query().cluster().id;
    let mut expected = Expected {
        nodes,
        me: node.id,
        core,
        cluster,
        tasks,
        table: NetworkTable::default(),
    };
    expected.add_networks(node);
    expected.add_nodes();
    expected.add_services();
    expected.add_tasks();
    expected.add_standalone_containers();
    expected.table
}

struct Expected<'a> {
    nodes: &'a Nodes,
    me: NodeId,
    core: &'a Core,
    cluster: ClusterId,
    /// The tasks that have addresses and may still run.
    tasks: Vec<&'a Task>,
    table: NetworkTable,
}

impl<'a> Expected<'a> {
    fn add_networks(&mut self, node: &Node) {
        let encrypted = self.core.query().network_status().settings.encrypted;
        self.table.transport = Some(if encrypted {
            Transport::WireGuard
        } else {
            Transport::Vxlan
        });
        self.table.ingress = self.ingress_of(self.me);
        let local = self
            .tasks
            .iter()
            .filter(|task| task.node == Some(self.me))
            .flat_map(|task| task.addresses.keys());
        let used = local.chain(
            node.standalone
                .containers
                .values()
                .map(|container| &container.network),
        );
        let used = used.filter(|network| **network != ObjectId::ingress(self.cluster));
        self.table.networks = used
            .filter_map(|id| Some((*id, subnet_of(self.core, *id)?.clone())))
            .collect();
    }

    fn blocks_of(&self, node: NodeId) -> impl Iterator<Item = (ObjectId, Ipv4Net)> + use<'a> {
        let blocks = match self.core.inspect().store().get(&Key::NodeBlocks(node)) {
            Some(Value::NodeBlocks(record)) => Some(&record.blocks),
            _ => None,
        };
        blocks
            .into_iter()
            .flatten()
            .filter_map(|(network, block)| Some((*network, (*block)?)))
    }

    fn ingress_of(&self, node: NodeId) -> Option<Ingress> {
        let subnet = subnet_of(self.core, ObjectId::ingress(self.cluster))?;
        let (_, block) = self
            .blocks_of(node)
            .find(|(network, _)| *network == subnet.network)?;
        Some(Ingress {
            subnet: subnet.prefix,
            host: block.network(),
            router: block.broadcast(),
        })
    }

    fn members(&self) -> Vec<NodeId> {
        let inspector = self.core.inspect();
        inspector
            .store()
            .nodes()
            .into_iter()
            .filter(|node| !self.core.query().is_removed(*node))
            .collect()
    }

    fn is_up(&self, node: NodeId) -> bool {
        self.nodes
            .index_of(node)
            .is_some_and(|n| !self.nodes[n].gone && self.nodes[n].core.is_some())
    }

    fn is_ready(&self, task: &Task) -> bool {
        let status = self.core.inspect().store().status_of(task);
        task.desired.is_live()
            && status.is_some_and(|status| status.phase == TaskPhase::Running)
            && task.node.is_some_and(|node| self.is_up(node))
    }

    /// Returns true if the task waits for its ports, and was not added beside a ready task.
    fn is_first_replica(&self, task: &Task, all: &[&Task]) -> bool {
        let status = self.core.inspect().store().status_of(task);
        let came_after = |other: &&Task| task.replaces.is_some() || other.created < task.created;
        status.is_some_and(|status| !status.has_ended() && status.open_ports.is_some())
            && task.node.is_some_and(|node| self.is_up(node))
            && !all
                .iter()
                .any(|other| self.is_ready(other) && came_after(other))
    }

    fn add_nodes(&mut self) {
        for node in self.members() {
            let Some(Value::NodeDescription(description)) =
                self.core.inspect().store().get(&Key::NodeDescription(node))
            else {
                continue;
            };
            let Some(network) = description.network.available().filter(|_| node != self.me) else {
                continue;
            };
            let router = self.ingress_of(node).map(|ingress| ingress.router);
            let (endpoint, public_key) = (description.addr, network.public_key);
            self.table.peers.insert(
                node,
                Peer {
                    endpoint,
                    public_key,
                    router,
                    is_down: !self.is_up(node),
                },
            );
            for (network, block) in self.blocks_of(node) {
                self.add_address(network, block, None, Target::Node(node));
            }
        }
    }

    fn add_services(&mut self) {
        for service in self.core.query().services() {
            let of_service =
                |task: &&Task| task.service == service.service.id && task.desired.is_live();
            let tasks: Vec<&Task> = self.tasks.iter().copied().filter(of_service).collect();
            let old_specs = tasks
                .iter()
                .filter_map(|task| self.core.inspect().parsed_spec(task.revision));
            let mut names: BTreeMap<ObjectId, BTreeSet<&str>> = BTreeMap::new();
            for reference in old_specs
                .chain([&service.spec])
                .flat_map(|spec| &spec.task.container.networks)
            {
                let all = reference
                    .aliases
                    .iter()
                    .chain([&service.service.name])
                    .map(String::as_str);
                names
                    .entry(network_id(self.cluster, &reference.target))
                    .or_default()
                    .extend(all);
            }
            for (network, names) in names {
                let ready = tasks.iter().filter(|task| self.is_ready(task));
                let mut backends: Vec<Ipv4Addr> = ready
                    .filter_map(|t| t.addresses.get(&network).copied())
                    .collect();
                backends.sort_unstable();
                let listed = tasks
                    .iter()
                    .filter(|task| self.is_ready(task) || self.is_first_replica(task, &tasks));
                let listed: Vec<Ipv4Addr> = listed
                    .filter_map(|t| t.addresses.get(&network).copied())
                    .collect();
                let virtual_ip = service.virtual_ips.get(&network);
                for name in names {
                    self.add_name(
                        network,
                        name,
                        virtual_ip.map_or(&listed, std::slice::from_ref),
                    );
                    self.add_name(network, &format!("tasks.{name}"), &listed);
                }
                if let Some(ip) = virtual_ip {
                    self.add_address(
                        network,
                        (*ip).into(),
                        Some(&service.service.name),
                        Target::Virtual(backends),
                    );
                }
            }
        }
    }

    fn add_tasks(&mut self) {
        let inspector = self.core.inspect();
        for task in self.tasks.clone() {
            let Some(node) = task.node else { continue };
            let spec = inspector.parsed_spec(task.revision);
            let service = inspector
                .store()
                .service(task.service)
                .map(|s| &s.name)
                .or(spec.map(|spec| &spec.name));
            let name = task.name(service.map_or("", String::as_str));
            let references = spec.iter().flat_map(|spec| &spec.task.container.networks);
            let networks: Vec<ObjectId> = references
                .map(|r| network_id(self.cluster, &r.target))
                .collect();
            let forwards = networks
                .iter()
                .filter_map(|id| self.table.networks.get(id))
                .any(|s| !s.internal);
            let container_id = inspector
                .store()
                .status_of(task)
                .and_then(|status| status.container_id.as_deref());
            for (network, ip) in &task.addresses {
                let target = match node == self.me {
                    true if *network == ObjectId::ingress(self.cluster) => Target::Host,
                    true => Target::Container(DnsClient {
                        networks: networks.clone(),
                        forwards,
                    }),
                    false => Target::Node(node),
                };
                self.add_address(*network, (*ip).into(), Some(&name), target);
                if task.desired == DesiredState::Running || self.is_ready(task) {
                    for name in container_id
                        .and_then(|id| id.get(..12))
                        .into_iter()
                        .chain([name.as_str()])
                    {
                        self.add_name(*network, name, &[*ip]);
                    }
                }
            }
        }
    }

    /// Uses the machine's own containers if it is running, and its last report otherwise.
    fn add_standalone_containers(&mut self) {
        for node in self.members() {
            let machine = self
                .nodes
                .index_of(node)
                .filter(|_| self.is_up(node))
                .map(|n| &self.nodes[n]);
            let containers = match (
                machine,
                self.core.inspect().store().get(&Key::Attachments(node)),
            ) {
                (Some(machine), _) => machine.standalone.attachments().containers,
                (None, Some(Value::Attachments(attachments))) => attachments.containers.clone(),
                (None, _) => continue,
            };
            for container in &containers {
                for (network, (ip, _)) in &container.networks {
                    if !self
                        .table
                        .networks
                        .get(network)
                        .is_some_and(|s| s.attachable && s.prefix.contains(ip))
                    {
                        continue;
                    }
                    let dns = DnsClient {
                        networks: vec![*network],
                        forwards: container.forwards_dns,
                    };
                    let target = if node == self.me {
                        Target::Container(dns)
                    } else {
                        Target::Node(node)
                    };
                    self.add_address(*network, (*ip).into(), Some(&container.name), target);
                    self.add_name(*network, &container.name, &[*ip]);
                }
            }
        }
    }

    /// Adds an address if it is on a network of this node and has no entry yet.
    fn add_address(
        &mut self,
        network: ObjectId,
        prefix: Ipv4Net,
        name: Option<&str>,
        target: Target,
    ) {
        let is_ingress = network == ObjectId::ingress(self.cluster);
        let name = match self.table.networks.get(&network) {
            Some(subnet) if subnet.prefix.contains(&prefix) => {
                name.map(|name| format!("{name}.{}", subnet.name))
            }
            None if is_ingress
                && self
                    .table
                    .ingress
                    .is_some_and(|ingress| ingress.subnet.contains(&prefix)) =>
            {
                None
            }
            _ => return,
        };
        self.table.addresses.entry(prefix).or_insert(Address {
            network,
            name,
            target,
        });
    }

    /// Adds addresses to a name if it is on a network of this node.
    fn add_name(&mut self, network: ObjectId, text: &str, addresses: &[Ipv4Addr]) {
        if self.table.networks.contains_key(&network) {
            let all = self
                .table
                .names
                .entry(Name {
                    network,
                    text: text.to_lowercase(),
                })
                .or_default();
            all.extend(addresses);
            all.sort_unstable();
            all.dedup();
        }
    }
}
