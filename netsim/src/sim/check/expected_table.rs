//! The network table that a node of a converged cluster must have.
//!
//! It is computed from scratch, from the node's records and the state of the simulated machines. It
//! shares no code with the core's incremental construction.

use super::addresses::{network_id, subnet_of};
use crate::sim::node::{Node, Nodes};
use peer_core::Core;
use peer_core::view::ServiceView;
use peer_model::ids::{ClusterId, NodeId, ObjectId};
use peer_model::images::ImageRef;
use peer_model::networks::{Ipv4Net, StandaloneContainer};
use peer_model::record::{Key, Value};
use peer_model::spec::{STACK_LABEL, ServiceSpec};
use peer_model::tasks::{DesiredState, Task, TaskPhase};
use peer_model::trust::Role;
use peer_network::NetworkTable;
use peer_network::table::{Address, DnsClient, Ingress, Name, Peer, Scope, Target, Transport};
use peer_network::table::{MAX_STARTING_TASKS, StartingTasks};
use std::collections::{BTreeMap, BTreeSet};
use std::net::Ipv4Addr;

/// Returns the table that `node` must have. `core` is that node's core.
pub fn expected_table(nodes: &Nodes, node: &Node, core: &Core) -> NetworkTable {
    let store = core.inspect().store();
    let mut tasks: Vec<&Task> = store
        .tasks()
        .filter(|task| !task.addresses.is_empty())
        .filter(|task| !task.is_finished(store.status_of(task)))
        .collect();

    // A task that was stopping on a lost node may have lost its address to a live task.
    tasks.sort_by_key(|task| (!task.desired.is_live(), task.service));

    let cluster = core.query().cluster().id;
    let mut expected = ExpectedTable {
        nodes,
        me: node.id,
        core,
        cluster,
        tasks,
        fallbacks: BTreeMap::new(),
        table: NetworkTable::default(),
    };

    expected.add_networks(node);
    expected.add_nodes();
    for service in core.query().services() {
        expected.add_service(&service);
    }
    expected.add_fallbacks();
    for task in expected.tasks.clone() {
        expected.add_task(task);
    }
    for member in expected.members() {
        for container in expected.standalone_containers(member) {
            expected.add_standalone_container(member, &container);
        }
    }

    expected.table
}

fn stack_of(spec: &ServiceSpec) -> Option<String> {
    spec.labels.get(STACK_LABEL).cloned()
}

fn peer_group(spec: &ServiceSpec) -> String {
    let stack = stack_of(spec).unwrap_or_default();
    let image = ImageRef::parse(&spec.task.container.image);
    format!("{stack}/{}", image.repository())
}

/// Returns the names of a service on a network. Its stack, if it has one, has its own copy of each.
fn scoped_names(spec: &ServiceSpec, network: ObjectId, texts: &BTreeSet<String>) -> Vec<Name> {
    let mut names = Vec::new();
    for text in texts {
        let name = Name::new(network, text);
        names.extend(stack_of(spec).map(|stack| name.in_scope(Scope::Stack(stack))));
        names.push(name);
    }
    names
}

/// Returns the name that lists the tasks of the service `name`.
fn tasks_name(name: &Name) -> Name {
    Name::new(name.network, &format!("tasks.{}", name.text)).in_scope(name.scope.clone())
}

/// A table under construction. The first entry for an address wins, so the order of the steps
/// matters.
struct ExpectedTable<'a> {
    nodes: &'a Nodes,
    me: NodeId,
    core: &'a Core,
    cluster: ClusterId,
    /// The tasks that have addresses and may still run.
    tasks: Vec<&'a Task>,
    /// The starting tasks of each name that lists tasks.
    fallbacks: BTreeMap<Name, Vec<Ipv4Addr>>,
    table: NetworkTable,
}

impl<'a> ExpectedTable<'a> {
    /// Adds the transport, the ingress network, and the networks that this node's containers use.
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
        let standalone = node
            .standalone
            .containers
            .values()
            .map(|container| &container.network);
        let used = local
            .chain(standalone)
            .filter(|network| **network != ObjectId::ingress(self.cluster));
        self.table.networks = used
            .filter_map(|id| Some((*id, subnet_of(self.core, *id)?.clone())))
            .collect();
    }

    /// Iterates over the address blocks of a node, each with its network.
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
        !task.must_stop()
            && status.is_some_and(|status| status.phase == TaskPhase::Running)
            && task.node.is_some_and(|node| self.is_up(node))
    }

    /// Returns true if the task's container runs, but the task is not ready.
    fn is_starting(&self, task: &Task) -> bool {
        let Some(status) = self.core.inspect().store().status_of(task) else {
            return false;
        };

        let has_started = status.container_id.is_some() || status.open_ports.is_some();
        status.phase == TaskPhase::Starting
            && has_started
            && task.node.is_some_and(|node| self.is_up(node))
    }

    /// Returns true if the task's ports are probed, which shows that it has no health check.
    fn is_probed(&self, task: &Task) -> bool {
        let status = self.core.inspect().store().status_of(task);
        status.is_some_and(|status| status.open_ports.is_some())
    }

    fn awaits_ports(&self, task: &Task) -> bool {
        self.is_starting(task) && self.is_probed(task)
    }

    /// Returns true if the task is starting, and was not added beside a ready task.
    fn is_first_replica(&self, task: &Task, all: &[&Task]) -> bool {
        if !self.is_starting(task) {
            return false;
        }

        let came_after = |other: &Task| task.replaces.is_some() || other.created < task.created;
        !all.iter()
            .any(|other| self.is_ready(other) && came_after(other))
    }

    /// Adds the other members that have a router, and their address blocks.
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

            let peer = Peer {
                endpoint: description.addr,
                public_key: network.public_key,
                router: self.ingress_of(node).map(|ingress| ingress.router),
                is_down: !self.is_up(node),
            };
            self.table.peers.insert(node, peer);

            for (network, block) in self.blocks_of(node) {
                self.add_address(network, block, None, Target::Node(node));
            }
        }
    }

    /// Adds the names and the virtual IPs of a service.
    fn add_service(&mut self, service: &ServiceView) {
        // The job of a hook or a command has no name and no virtual IP.
        if service.service.owner.is_some() {
            return;
        }

        let tasks: Vec<&Task> = self
            .tasks
            .iter()
            .copied()
            .filter(|task| task.service == service.service.id && task.desired.is_live())
            .collect();

        for (network, names) in self.service_names(service, &tasks) {
            let address = |task: &&Task| task.addresses.get(&network).copied();
            let mut listed = Vec::new();
            let mut first_unhealthy = Vec::new();
            for task in &tasks {
                let is_first = self.is_first_replica(task, &tasks);
                if self.is_ready(task) || (is_first && self.is_probed(task)) {
                    listed.extend(address(task));
                } else if is_first {
                    first_unhealthy.extend(address(task));
                }
            }

            let mut starting: Vec<Ipv4Addr> = tasks
                .iter()
                .filter(|task| self.is_starting(task))
                .filter_map(address)
                .collect();

            // Without a virtual IP, the service's names resolve to its tasks.
            let virtual_ip = service.virtual_ips.get(&network);
            let answer = virtual_ip.map_or(listed.as_slice(), std::slice::from_ref);
            for name in scoped_names(&service.spec, network, &names) {
                self.add_entry(name.clone(), answer);
                self.add_entry(tasks_name(&name), &listed);
                self.add_starting(service, name, &starting, &first_unhealthy);
            }

            if let Some(ip) = virtual_ip {
                let mut backends: Vec<Ipv4Addr> = tasks
                    .iter()
                    .filter(|task| self.is_ready(task))
                    .filter_map(address)
                    .collect();
                if backends.is_empty() && self.table.networks.contains_key(&network) {
                    let waiting = tasks.iter().filter(|task| self.awaits_ports(task));
                    backends.extend(waiting.filter_map(address));

                    starting.sort_unstable();
                    starting.truncate(MAX_STARTING_TASKS);
                    if !starting.is_empty() {
                        let entry = StartingTasks {
                            peer_group: peer_group(&service.spec),
                            addresses: starting,
                        };
                        self.table.waiting.insert(*ip, entry);
                    }
                }

                backends.sort_unstable();
                let target = Target::Virtual(backends);
                self.add_address(network, (*ip).into(), Some(&service.service.name), target);
            }
        }
    }

    /// Adds the entries that lead to the `starting` tasks of a service with this name or alias.
    /// `first_unhealthy` are the first replicas among them that wait for their health check.
    fn add_starting(
        &mut self,
        service: &ServiceView,
        name: Name,
        starting: &[Ipv4Addr],
        first_unhealthy: &[Ipv4Addr],
    ) {
        if starting.is_empty() {
            return;
        }

        let mut lists = vec![tasks_name(&name)];
        if !service.virtual_ips.contains_key(&name.network) {
            lists.push(name);
        }

        let id = service.service.id;
        for list in lists {
            self.add_entry(list.in_scope(Scope::Members(id)), starting);
            if !first_unhealthy.is_empty() {
                self.add_entry(list.in_scope(Scope::ReadyMembers(id)), first_unhealthy);
            }
            self.fallbacks.entry(list).or_default().extend(starting);
        }
    }

    /// Gives each name that lists no task its starting tasks.
    fn add_fallbacks(&mut self) {
        for (name, starting) in std::mem::take(&mut self.fallbacks) {
            if self.table.names.get(&name).is_some_and(Vec::is_empty) {
                self.add_entry(name, &starting);
            }
        }
    }

    /// Returns a service's name and aliases on each network, from its current spec and from the
    /// specs of its `tasks`.
    fn service_names(
        &self,
        service: &ServiceView,
        tasks: &[&Task],
    ) -> BTreeMap<ObjectId, BTreeSet<String>> {
        let task_specs = tasks
            .iter()
            .filter_map(|task| self.core.inspect().parsed_spec(task.revision));

        let mut names: BTreeMap<ObjectId, BTreeSet<String>> = BTreeMap::new();
        for spec in task_specs.chain([&service.spec]) {
            for reference in &spec.task.container.networks {
                let network = network_id(self.cluster, &reference.target);
                let on_network = names.entry(network).or_default();
                on_network.insert(service.service.name.clone());
                on_network.extend(reference.aliases.iter().cloned());
            }
        }

        names
    }

    /// Adds the addresses of a task. If it is running or about to, also adds its name, and the name
    /// and the short id of its container.
    fn add_task(&mut self, task: &Task) {
        let Some(node) = task.node else { return };
        let inspector = self.core.inspect();
        let spec = inspector.parsed_spec(task.revision);

        // The service may have been removed while its task is stopping.
        let service = inspector.store().service(task.service);
        let service_name = service
            .map(|service| &service.name)
            .or(spec.map(|spec| &spec.name));
        let name = task.name(service_name.map_or("", String::as_str));

        let references = spec.iter().flat_map(|spec| &spec.task.container.networks);
        let networks: Vec<ObjectId> = references
            .map(|reference| network_id(self.cluster, &reference.target))
            .collect();
        let forwards = networks
            .iter()
            .filter_map(|id| self.table.networks.get(id))
            .any(|subnet| !subnet.internal);

        let status = inspector.store().status_of(task);
        let container_id = status.and_then(|status| status.container_id.as_deref());
        let short_id = container_id.and_then(|id| id.get(..12));

        for (network, ip) in &task.addresses {
            let target = if node != self.me {
                Target::Node(node)
            } else if *network == ObjectId::ingress(self.cluster) {
                Target::Host
            } else {
                Target::Container(DnsClient {
                    networks: networks.clone(),
                    forwards,
                    servers: Vec::new(),
                    has_own_servers: false,
                    stack: spec.and_then(|spec| stack_of(spec)),
                    service: Some(task.service),
                    is_ready: status.is_some_and(|status| status.phase == TaskPhase::Running),
                    peer_group: spec
                        .filter(|_| !self.is_probed(task))
                        .map(|spec| peer_group(spec)),
                })
            };
            self.add_address(*network, (*ip).into(), Some(&name), target);

            let is_wanted = task.desired == DesiredState::Running && !task.must_stop();
            if is_wanted || self.is_ready(task) {
                self.add_name(*network, &name, &[*ip]);
                if let Some(short_id) = short_id {
                    self.add_name(*network, short_id, &[*ip]);
                }
                if let Some(status) = status.filter(|status| status.attempt > 0) {
                    self.add_name(*network, &format!("{name}.{}", status.attempt), &[*ip]);
                }
            }
        }
    }

    /// Returns the machine's own containers if it is running, and its last report otherwise.
    fn standalone_containers(&self, node: NodeId) -> Vec<StandaloneContainer> {
        if self.is_up(node)
            && let Some(n) = self.nodes.index_of(node)
        {
            return self.nodes[n].standalone.attachments().containers;
        }

        let mut reported = match self.core.inspect().store().get(&Key::Attachments(node)) {
            Some(Value::Attachments(attachments)) => attachments.containers.clone(),
            _ => Vec::new(),
        };

        // A worker must not attract traffic for an address outside its blocks. Its last report has
        // such an address if the network was created again while the worker was down.
        if self.core.query().role(node) == Role::Worker {
            for container in &mut reported {
                container
                    .networks
                    .retain(|network, (ip, _)| self.is_in_block(node, *network, *ip));
            }
        }

        reported
    }

    /// Returns true if `ip` is in the block that `node` has on `network`.
    fn is_in_block(&self, node: NodeId, network: ObjectId, ip: Ipv4Addr) -> bool {
        self.blocks_of(node)
            .any(|(id, block)| id == network && block.contains(&ip))
    }

    /// Adds the addresses that a standalone container of `node` has on attachable networks.
    fn add_standalone_container(&mut self, node: NodeId, container: &StandaloneContainer) {
        for (network, (ip, _)) in &container.networks {
            let subnet = self.table.networks.get(network);
            if !subnet.is_some_and(|subnet| subnet.attachable && subnet.prefix.contains(ip)) {
                continue;
            }

            let target = if node == self.me {
                Target::Container(DnsClient {
                    networks: vec![*network],
                    forwards: container.forwards_dns,
                    has_own_servers: container.has_own_dns,
                    ..DnsClient::default()
                })
            } else {
                Target::Node(node)
            };
            self.add_address(*network, (*ip).into(), Some(&container.name), target);
            self.add_name(*network, &container.name, &[*ip]);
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
        let is_ingress = network == ObjectId::ingress(self.cluster)
            && self
                .table
                .ingress
                .is_some_and(|ingress| ingress.subnet.contains(&prefix));
        let name = match self.table.networks.get(&network) {
            Some(subnet) if subnet.prefix.contains(&prefix) => {
                name.map(|name| format!("{name}.{}", subnet.name))
            }
            // An address on the ingress network has no name.
            None if is_ingress => None,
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
        self.add_entry(Name::new(network, text), addresses);
    }

    fn add_entry(&mut self, name: Name, addresses: &[Ipv4Addr]) {
        if !self.table.networks.contains_key(&name.network) {
            return;
        }

        let all = self.table.names.entry(name).or_default();
        all.extend(addresses);
        all.sort_unstable();
        all.dedup();
    }
}
