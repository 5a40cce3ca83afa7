//! Tests of the allocator on records that it has written itself, as a leader would run it.

use super::*;
use crate::testing::{node_id, task};
use peer_model::networks::{is_host_address, overlaps};
use peer_model::secrets::ObjectKind;
use peer_model::tasks::DesiredState;
use proptest::prelude::*;
use std::collections::BTreeSet;

const INGRESS: ObjectId = ObjectId::from_u128(1);
const SERVICE: ServiceId = ServiceId::from_u128(1);

#[derive(Clone, Default)]
struct Records {
    settings: NetworkSettings,
    ingress_subnet: Option<Ipv4Net>,
    networks: Vec<Object>,
    nodes: BTreeMap<NodeId, NodeNetwork>,
    values: BTreeMap<Key, Value>,
    /// The networks of the only service.
    attached: Vec<ObjectId>,
    publishes: bool,
    fixed_addresses: Vec<Ipv4Addr>,
    /// A second service without tasks, which requests the same addresses.
    rival: Option<ServiceId>,
    /// Each task with the node that the orchestrator chooses for it.
    tasks: Vec<(Task, NodeId)>,
    finished: BTreeSet<TaskId>,
}

impl Records {
    fn with_nodes(count: u128) -> Self {
        let node = NodeNetwork {
            public_key: [0; 32],
            accepts_ingress: true,
            routes: Vec::new(),
        };
        Self {
            nodes: (1..=count).map(|n| (node_id(n), node.clone())).collect(),
            ..Self::default()
        }
    }

    /// Creates a network and attaches the service to it. `fields` are added to its spec.
    fn add_network(&mut self, name: &str, fields: &str) -> ObjectId {
        let number = self.networks.len() as u64 + 2;
        let id = ObjectId::from_u128(number.into());
        let created = WallTime(number);
        let spec_json = format!(r#"{{"Name": "{name}"{fields}}}"#);
        let kind = ObjectKind::Network;
        let name = name.to_owned();
        let labels = BTreeMap::new();
        let data = Vec::new();
        self.networks.push(Object {
            id,
            kind,
            name,
            labels,
            spec_json,
            data,
            created,
            updated: created,
        });
        self.attached.push(id);
        id
    }

    /// Makes `route` the only route of the first node.
    fn set_route(&mut self, route: &str) {
        self.nodes.get_mut(&node_id(1)).unwrap().routes = vec![route.parse().unwrap()];
    }

    fn add_tasks(&mut self, count: usize) {
        for _ in 0..count {
            let number = self.tasks.len() as u128;
            self.tasks
                .push((task(number), node_id(number % self.nodes.len() as u128 + 1)));
        }
    }

    /// Runs one plan and stores its result. Returns true if a record changed.
    fn plan(&mut self, allocator: &mut Allocator) -> bool {
        self.run(allocator, None).unwrap()
    }

    /// Runs the allocator on all tasks, or only on the task with this index. Returns whether a record
    /// changed, or `None` if the allocator needs all tasks.
    fn run(&mut self, allocator: &mut Allocator, only: Option<usize>) -> Option<bool> {
        let range = only.map_or(0..self.tasks.len(), |index| index..index + 1);
        let mut subnets = BTreeMap::new();
        let mut blocks = BTreeMap::new();
        let mut virtual_ips = BTreeMap::new();
        for value in self.values.values() {
            match value {
                Value::Subnet(record) => _ = subnets.insert(record.network, record),
                Value::NodeBlocks(record) => _ = blocks.insert(record.node, record),
                Value::VirtualIps(record) => _ = virtual_ips.insert(record.service, record),
                other => panic!("unexpected record {other:?}"),
            }
        }
        let address = IpAddr::from([192, 168, 0, 1]);
        let node = |network| NodeInput {
            hostname: "db1",
            address,
            network: Some(network),
            attachments: None,
        };
        let nodes = self
            .nodes
            .iter()
            .map(|(id, network)| (*id, node(network)))
            .collect();
        let settings = self.settings.clone();
        let networks = self.networks.iter().collect();
        let input = AllocatorInput {
            ingress: INGRESS,
            ingress_subnet: self.ingress_subnet,
            settings,
            networks,
            subnets,
            nodes,
            blocks,
            virtual_ips,
        };
        let needs = || ServiceNeeds {
            networks: self.attached.clone(),
            needs_virtual_ips: true,
            publishes: self.publishes,
            fixed_addresses: self.fixed_addresses.clone(),
        };
        let planned = self.tasks[range.clone()]
            .iter()
            .map(|(task, node)| PlannedTask {
                task: Cow::Owned(match task.node {
                    Some(_) => task.clone(),
                    None => Task {
                        node: Some(*node),
                        message: String::new(),
                        ..task.clone()
                    },
                }),
                is_finished: self.finished.contains(&task.id),
                new_networks: task.node.is_none().then(|| self.attached.clone()),
            });
        let mut planned: Vec<_> = planned.collect();
        let mut services = BTreeMap::from([(SERVICE, Some(needs()))]);
        services.extend(self.rival.map(|rival| (rival, Some(needs()))));
        let writes = if only.is_some() {
            let stored = BTreeMap::from([(SERVICE, input.virtual_ips.get(&SERVICE).copied())]);
            let changes = Changes {
                services: stored,
                deleted_tasks: Vec::new(),
            };
            allocator.update(&changes, &services, &mut planned, WallTime(9))?
        } else {
            allocator.allocate(&input, &services, &mut planned, WallTime(9))
        };
        let mut changed = !writes.is_empty();
        for ((task, _), planned) in self.tasks[range].iter_mut().zip(planned) {
            changed |= std::mem::replace(task, planned.task.into_owned()) != *task;
        }
        for (key, value) in writes {
            match value {
                Some(value) => _ = self.values.insert(key, value),
                None => _ = self.values.remove(&key),
            }
        }
        Some(changed)
    }

    /// Runs a plan as a new leader, and checks that a second plan changes nothing.
    fn settle(&mut self, seed: u32) {
        let mut allocator = Allocator::new(seed);
        self.plan(&mut allocator);
        assert!(
            !self.plan(&mut allocator),
            "the second plan changed a record"
        );
    }

    fn subnet(&self, network: ObjectId) -> Option<&Subnet> {
        if let Value::Subnet(subnet) = self.values.get(&Key::Subnet(network))? {
            Some(subnet)
        } else {
            None
        }
    }

    /// Returns every address that a live task, a virtual IP or a block has on `network`.
    fn addresses(&self, network: ObjectId) -> Vec<Ipv4Addr> {
        let live = self.tasks.iter().filter(|(task, _)| task.desired.is_live());
        let mut all: Vec<Ipv4Addr> = live
            .filter_map(|(task, _)| task.addresses.get(&network))
            .copied()
            .collect();
        for value in self.values.values() {
            match value {
                Value::VirtualIps(record) => all.extend(record.addresses.get(&network)),
                Value::NodeBlocks(record) => {
                    let block = record.blocks.get(&network).copied().flatten();
                    all.extend(
                        block
                            .iter()
                            .flat_map(|block| block.network()..=block.broadcast()),
                    );
                }
                _ => {}
            }
        }
        all
    }

    fn pending_reasons(&self) -> Vec<&str> {
        self.tasks
            .iter()
            .filter(|(task, _)| task.node.is_none())
            .map(|(task, _)| task.message.as_str())
            .collect()
    }
}

fn subnet_field(prefix: &str) -> String {
    format!(r#", "IPAM": {{"Config": [{{"Subnet": "{prefix}"}}]}}"#)
}

#[test]
fn task_stays_pending_until_full_subnet_has_a_free_address() {
    let mut records = Records::with_nodes(1);
    let roomy = records.add_network("roomy", "");
    let small = records.add_network("small", &subnet_field("10.9.0.0/29"));
    records.add_tasks(4);
    records.settle(0);
    let reason =
        "network small has no free address in 10.9.0.0/29: use a larger subnet, or fewer tasks";
    assert_eq!(records.pending_reasons(), [reason]);
    assert_eq!(
        records.addresses(roomy).len(),
        4,
        "a pending task has no address on any network"
    );

    records.tasks[0].0.desired = DesiredState::Shutdown;
    records.settle(0);
    assert_eq!(
        records.pending_reasons(),
        [reason],
        "a stopping task keeps its address"
    );

    records.finished.insert(records.tasks[0].0.id);
    records.settle(0);
    assert_eq!(
        records.tasks[3].0.addresses[&small],
        records.tasks[0].0.addresses[&small]
    );
}

#[test]
fn freed_address_is_not_reused_while_another_is_free() {
    let mut records = Records::with_nodes(1);
    let network = records.add_network("front", "");
    records.add_tasks(1);
    records.settle(7);
    records.tasks[0].0.desired = DesiredState::Shutdown;
    records.finished.insert(records.tasks[0].0.id);
    records.add_tasks(1);
    records.settle(7);
    assert_ne!(
        records.tasks[1].0.addresses[&network],
        records.tasks[0].0.addresses[&network]
    );
}

#[test]
fn newer_task_is_replaced_when_two_leaders_allocated_one_address() {
    let mut records = Records {
        publishes: true,
        ..Records::with_nodes(2)
    };
    records.add_network("front", "");
    records.add_tasks(2);
    records.settle(0);
    records.tasks[1].0.addresses = records.tasks[0].0.addresses.clone();
    records.settle(1);
    let older = &records.tasks[0].0;
    let newer = &records.tasks[1].0;
    assert_eq!(
        (older.desired, newer.desired),
        (DesiredState::Running, DesiredState::Shutdown)
    );
    assert!(
        newer
            .message
            .ends_with("is no longer available on network front"),
        "{}",
        newer.message
    );
}

#[test]
fn task_is_stopped_when_its_network_loses_its_subnet() {
    let mut records = Records::with_nodes(1);
    let older = records.add_network("older", &subnet_field("10.9.0.0/24"));
    records.attached.clear();
    let newer = records.add_network("newer", &subnet_field("10.9.0.0/24"));

    // A leader gave the subnet to the newer network, and another leader to the older one.
    let older_network = records.networks.remove(0);
    records.add_tasks(1);
    records.settle(0);
    assert!(records.tasks[0].0.addresses.contains_key(&newer));

    let subnet = Subnet {
        network: older,
        name: older_network.name.clone(),
        network_created: older_network.created,
        ..records.subnet(newer).unwrap().clone()
    };
    records
        .values
        .insert(Key::Subnet(older), Value::Subnet(subnet));
    records.networks.push(older_network);
    records.settle(1);

    assert_eq!(records.subnet(newer), None);
    assert_eq!(records.tasks[0].0.desired, DesiredState::Shutdown);
}

#[test]
fn running_task_gets_ingress_address_when_port_is_published() {
    let mut records = Records::with_nodes(1);
    records.add_tasks(1);
    records.settle(0);
    assert!(records.tasks[0].0.addresses.is_empty());
    records.publishes = true;
    records.settle(0);
    assert!(
        records
            .subnet(INGRESS)
            .unwrap()
            .prefix
            .contains(&records.tasks[0].0.addresses[&INGRESS])
    );
}

#[test]
fn chosen_subnets_avoid_routes_of_nodes() {
    let mut records = Records::with_nodes(1);
    records.set_route("10.0.0.0/8");
    let automatic = records.add_network("automatic", "");
    records.settle(0);

    let second_pool = records.settings.address_pools[1];
    for network in [automatic, INGRESS] {
        assert!(second_pool.contains(&records.subnet(network).unwrap().prefix));
    }
}

#[test]
fn requested_subnet_may_be_inside_a_route_but_not_contain_one() {
    let mut records = Records::with_nodes(1);
    records.set_route("10.9.0.0/24");
    let network = records.add_network("front", &subnet_field("10.9.0.0/24"));
    records.add_tasks(1);
    records.settle(0);

    let reason = "network front has no subnet: subnet 10.9.0.0/24 overlaps 10.9.0.0/24, which node db1 already uses";
    assert!(
        records.pending_reasons()[0].starts_with(reason),
        "{:?}",
        records.pending_reasons()
    );

    records.set_route("10.0.0.0/8");
    records.settle(0);
    assert!(records.subnet(network).is_some());
}

#[test]
fn ingress_network_stays_when_a_route_appears() {
    for requested in [None, Some("10.192.0.0/16".parse().unwrap())] {
        let mut records = Records {
            ingress_subnet: requested,
            ..Records::with_nodes(1)
        };
        records.settle(0);

        for route in ["10.0.0.0/8", "10.192.0.0/16", "10.192.7.0/24"] {
            records.set_route(route);
            records.settle(0);
            let prefix = records.subnet(INGRESS).unwrap().prefix;
            assert_eq!(prefix.to_string(), "10.192.0.0/16", "{route}");
        }
    }
}

#[test]
fn ingress_network_moves_with_the_pools_and_keeps_its_tasks() {
    let mut records = Records {
        publishes: true,
        ..Records::with_nodes(1)
    };
    records.add_tasks(1);
    records.settle(0);

    let pool: Ipv4Net = "10.20.0.0/16".parse().unwrap();
    records.settings.address_pools = vec![pool];
    records.settle(0);
    assert!(pool.contains(&records.tasks[0].0.addresses[&INGRESS]));
    assert_eq!(records.tasks[0].0.desired, DesiredState::Running);
}

#[test]
fn subnet_of_removed_network_is_kept_until_its_tasks_have_finished() {
    let mut records = Records::with_nodes(1);
    let network = records.add_network("front", "");
    records.add_tasks(1);
    records.settle(0);
    (records.networks, records.attached) = (Vec::new(), Vec::new());
    records.tasks[0].0.desired = DesiredState::Remove;
    records.settle(0);
    assert!(records.subnet(network).is_some());
    records.finished.insert(records.tasks[0].0.id);
    records.settle(0);
    assert_eq!(records.subnet(network), None);
}

#[test]
fn two_hundred_networks_get_disjoint_subnets() {
    let mut records = Records::with_nodes(1);
    let networks: Vec<ObjectId> = (0..200)
        .map(|n| records.add_network(&format!("n{n}"), ""))
        .collect();
    records.settle(0);
    let prefixes: Vec<Ipv4Net> = networks
        .iter()
        .chain([&INGRESS])
        .map(|id| records.subnet(*id).unwrap().prefix)
        .collect();
    for (index, prefix) in prefixes.iter().enumerate() {
        assert!(
            !prefixes[..index]
                .iter()
                .any(|other| overlaps(*other, *prefix)),
            "{prefix}"
        );
    }
}

proptest! {
    #[test]
    fn addresses_are_unique_and_usable_across_leaders(
        len in 24u8..=29, attachable: bool, nodes in 1u128..12, rounds in prop::collection::vec((any::<u32>(), 0usize..30), 1..4),
    ) {
        let mut records = Records { publishes: true, ..Records::with_nodes(nodes) };
        let fields = format!(r#"{}, "Attachable": {attachable}"#, subnet_field(&format!("10.9.0.0/{len}")));
        let network = records.add_network("front", &fields);
        for (seed, tasks) in rounds {
            records.add_tasks(tasks);
            records.settle(seed);
        }
        for network in [network, INGRESS] {
            let subnet = records.subnet(network).unwrap();
            let addresses = records.addresses(network);
            prop_assert_eq!(addresses.iter().collect::<BTreeSet<_>>().len(), addresses.len());
            for address in addresses {
                prop_assert!(is_host_address(subnet.prefix, address) && address != subnet.gateway && address != subnet.router);
            }
        }
        prop_assert!(records.tasks.iter().all(|(task, _)| task.desired.is_live()));
    }
}

#[test]
fn update_reuses_freed_addresses_and_declines_full_network() {
    let mut records = Records::with_nodes(2);
    let network = records.add_network("small", &subnet_field("10.9.0.0/29"));
    let mut allocator = Allocator::new(1);
    records.plan(&mut allocator);
    // The network has room for three tasks besides its virtual IP.
    for index in 0..20 {
        records.add_tasks(1);
        assert_eq!(records.run(&mut allocator, Some(index)), Some(true));
        if let Some(old) = index.checked_sub(2) {
            records.tasks[old].0.desired = DesiredState::Shutdown;
            records.finished.insert(records.tasks[old].0.id);
            assert_eq!(records.run(&mut allocator, Some(old)), Some(false));
        }
        assert!(
            !records.clone().plan(&mut allocator.clone()),
            "a complete run changed a record"
        );
    }
    records.add_tasks(2);
    assert_eq!(records.run(&mut allocator, Some(20)), Some(true));
    assert_eq!(records.run(&mut allocator, Some(21)), None);
    records.plan(&mut allocator);
    assert_eq!(records.pending_reasons().len(), 1);
    assert_eq!(
        records
            .addresses(network)
            .into_iter()
            .collect::<BTreeSet<_>>()
            .len(),
        4
    );
}

#[test]
fn reserved_address_goes_to_one_service_that_requests_it() {
    const FIXED: Ipv4Addr = Ipv4Addr::new(10, 9, 0, 254);
    let config = r#"{"Subnet": "10.9.0.0/24", "AuxiliaryAddresses": {"db": "10.9.0.254"}}"#;

    let mut records = Records::with_nodes(1);
    let network = records.add_network("back", &format!(r#", "IPAM": {{"Config": [{config}]}}"#));
    let has_fixed = |records: &Records, service| match &records.values[&Key::VirtualIps(service)] {
        Value::VirtualIps(record) => record.addresses[&network] == FIXED,
        other => panic!("unexpected record {other:?}"),
    };
    records.add_tasks(1);
    records.settle(0);
    assert!(!has_fixed(&records, SERVICE));

    records.fixed_addresses = vec![Ipv4Addr::new(10, 8, 0, 2), FIXED];
    records.settle(0);
    assert!(has_fixed(&records, SERVICE));

    // The rival comes first in the order of ids.
    let rival = ServiceId::from_u128(0);
    records.rival = Some(rival);
    records.settle(0);
    assert!(has_fixed(&records, SERVICE) && !has_fixed(&records, rival));

    records.fixed_addresses.clear();
    records.settle(0);
    assert!(!records.addresses(network).contains(&FIXED));
}
