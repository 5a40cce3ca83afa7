//! Tests of node filtering and scoring.
use super::testing::*;
use super::*;
use peer_model::nodes::EngineState;
use peer_model::spec::Mode;
use proptest::prelude::*;
use serde_json::{Value, json};

fn rejection_message(nodes: &BTreeMap<NodeId, NodeInfo>, spec: &ServiceSpec) -> String {
    Scheduler::new(nodes)
        .select_node(&placement_request(service(1), spec))
        .unwrap_err()
        .to_string()
}

fn reserving(gib: u64) -> ServiceSpec {
    spec_with(
        json!({"Resources": {"Reservations": {"MemoryBytes": gib * GIB}}}),
        json!([]),
    )
}

fn with_placement(placement: Value) -> ServiceSpec {
    spec_with(json!({"Placement": placement}), json!([]))
}

fn host_port(number: u16) -> ServiceSpec {
    spec_with(
        json!({}),
        json!([{"TargetPort": 80, "PublishedPort": number, "PublishMode": "host"}]),
    )
}

// ---- Filters and their messages

#[test]
fn each_filter_reports_its_reason() {
    let ready = cluster(2, |_, _| {});
    let cluster_with = |change: &dyn Fn(&mut NodeInfo)| cluster(2, |_, n| change(n));
    let platform = with_placement(json!({"Platforms": [{"OS": "linux", "Architecture": "arm64"}]}));
    let cpus = spec_with(
        json!({"Resources": {"Reservations": {"NanoCPUs": 5_000_000_000u64}}}),
        json!([]),
    );
    let zone =
        with_placement(json!({"Constraints": ["node.role==worker", "node.labels.zone==east"]}));
    for (nodes, spec, reason) in [
        (
            cluster_with(&|n| n.liveness = Liveness::Down),
            spec(),
            "2 nodes down",
        ),
        (
            cluster_with(&|n| n.liveness = Liveness::Suspect),
            spec(),
            "2 nodes suspected down",
        ),
        (
            cluster_with(&|n| n.liveness = Liveness::Away),
            spec(),
            "2 nodes away for a restart",
        ),
        (
            cluster_with(&|n| n.spec.availability = Availability::Drain),
            spec(),
            "2 nodes draining",
        ),
        (
            cluster_with(&|n| n.spec.availability = Availability::Pause),
            spec(),
            "2 nodes paused",
        ),
        (
            cluster_with(&|n| n.description.engine = EngineState::Unreachable("x".into())),
            spec(),
            "engine unreachable on 2 nodes",
        ),
        (
            cluster_with(&|n| n.description.engine = EngineState::Unknown),
            spec(),
            "engine not reached yet on 2 nodes",
        ),
        (
            ready.clone(),
            zone,
            "constraint node.labels.zone==east not met on 2 nodes",
        ),
        (ready.clone(), platform, "unsupported platform on 2 nodes"),
        (ready.clone(), cpus, "insufficient CPUs on 2 nodes"),
        (
            ready.clone(),
            reserving(9),
            "insufficient memory on 2 nodes",
        ),
        (
            cluster_with(&|n| n.spec.removed = true),
            spec(),
            "there are no nodes",
        ),
        (BTreeMap::new(), spec(), "there are no nodes"),
    ] {
        assert_eq!(
            rejection_message(&nodes, &spec),
            format!("no suitable node ({reason})")
        );
    }
}

#[test]
fn rejection_reports_resources_used_by_other_tasks() {
    let nodes = cluster(2, |_, _| {});
    for (spec, reason) in [
        (reserving(5), "insufficient memory on 2 nodes"),
        (host_port(80), "host port 80/tcp in use on 2 nodes"),
        (
            with_placement(json!({"MaxReplicas": 1})),
            "max replicas per node (1) reached on 2 nodes",
        ),
    ] {
        let mut scheduler = Scheduler::new(&nodes);
        let request = placement_request(service(1), &spec);
        assert_eq!(place_tasks(&mut scheduler, &request, 2).len(), 2);
        assert_eq!(
            scheduler.select_node(&request).unwrap_err().to_string(),
            format!("no suitable node ({reason})")
        );
        scheduler.release(id(2), service(1), &spec);
        assert_eq!(scheduler.select_node(&request), Ok(id(2)));
    }
}

#[test]
fn rejection_lists_most_frequent_reason_first() {
    let nodes = cluster(5, |n, node| match n {
        1 => node.liveness = Liveness::Down,
        2 => node.spec.availability = Availability::Drain,
        3 | 4 => drop(node.spec.labels.insert("zone".into(), "east".into())),
        _ => {}
    });
    let both = spec_with(
        json!({"Resources": {"Reservations": {"MemoryBytes": 9 * GIB}}, "Placement": {"Constraints": ["node.labels.zone==east"]}}),
        json!([]),
    );
    let expected = "no suitable node (insufficient memory on 2 nodes; 1 node down; 1 node draining; \
                constraint node.labels.zone==east not met on 1 node)";
    assert_eq!(rejection_message(&nodes, &both), expected);
}

#[test]
fn generic_resources_are_limited_to_what_nodes_advertise() {
    let nodes = cluster(3, |n, node| {
        if n < 3 {
            node.description.engine_labels.insert(
                peer_model::nodes::generic_resources::RESOURCE_COUNTS_LABEL.into(),
                format!("gpu={n},ssd=9"),
            );
        }
    });
    let reserving_gpus = |gpus: u64| {
        let resource = json!([{"DiscreteResourceSpec": {"Kind": "gpu", "Value": gpus}}]);
        spec_with(
            json!({"Resources": {"Reservations": {"GenericResources": resource}}}),
            json!([]),
        )
    };
    let one_gpu = reserving_gpus(1);
    let two_gpus = reserving_gpus(2);
    let mut scheduler = Scheduler::new(&nodes);
    let counts = place_tasks(&mut scheduler, &placement_request(service(1), &one_gpu), 3);
    assert_eq!(
        (counts.get(&id(1)), counts.get(&id(2)), counts.get(&id(3))),
        (Some(&1), Some(&2), None)
    );
    assert_eq!(
        scheduler
            .select_node(&placement_request(service(1), &one_gpu))
            .unwrap_err()
            .to_string(),
        "no suitable node (insufficient gpu on 3 nodes)"
    );
    assert_eq!(
        scheduler.check_running_task(id(2), &one_gpu),
        Ok(()),
        "a running task keeps its resource"
    );
    // A replacement may reuse the units of the task that it replaces. Without those units, two GPUs
    // fit on no node.
    scheduler.release(id(2), service(1), &one_gpu);
    assert!(
        scheduler
            .select_node(&placement_request(service(1), &two_gpus))
            .is_err()
    );
    let replacement = PlacementRequest {
        replaces: Some(ReplacedTask {
            node: id(2),
            released_spec: Some(&one_gpu),
        }),
        ..placement_request(service(1), &two_gpus)
    };
    assert_eq!(scheduler.select_node(&replacement), Ok(id(2)));
    // A task is evicted if its node loses the resource, but not while the engine state is unknown.
    let mut shrunk = nodes.clone();
    let node = shrunk.get_mut(&id(1)).unwrap();
    node.description.engine_labels.clear();
    let mut scheduler = Scheduler::new(&shrunk);
    scheduler.reserve(id(1), service(1), &one_gpu);
    assert_eq!(
        scheduler
            .check_running_task(id(1), &one_gpu)
            .unwrap_err()
            .to_string(),
        "insufficient gpu"
    );
    shrunk.get_mut(&id(1)).unwrap().description.engine = peer_model::nodes::EngineState::Unknown;
    let mut scheduler = Scheduler::new(&shrunk);
    scheduler.reserve(id(1), service(1), &one_gpu);
    assert_eq!(scheduler.check_running_task(id(1), &one_gpu), Ok(()));
}

#[test]
fn unknown_capacity_imposes_no_limit() {
    let nodes = cluster(1, |_, n| {
        (n.description.nano_cpus, n.description.memory_bytes) = (0, 0)
    });
    assert_eq!(
        place_tasks(
            &mut Scheduler::new(&nodes),
            &placement_request(service(1), &reserving(1000)),
            5
        )[&id(1)],
        5
    );
}

#[test]
fn task_without_reservations_fits_overcommitted_node() {
    let nodes = cluster(1, |_, _| {});
    let mut scheduler = Scheduler::new(&nodes);
    scheduler.reserve(id(1), service(1), &reserving(100));
    assert_eq!(
        scheduler.select_node(&placement_request(service(2), &spec())),
        Ok(id(1))
    );
    assert!(
        scheduler
            .select_node(&placement_request(service(2), &reserving(1)))
            .is_err()
    );
}

#[test]
fn engine_assigned_ports_never_collide() {
    let nodes = cluster(1, |_, _| {});
    assert_eq!(
        place_tasks(
            &mut Scheduler::new(&nodes),
            &placement_request(service(1), &host_port(0)),
            3
        )[&id(1)],
        3
    );
    let udp = spec_with(
        json!({}),
        json!([{"TargetPort": 80, "PublishedPort": 80, "Protocol": "udp", "PublishMode": "host"}]),
    );
    let mut scheduler = Scheduler::new(&nodes);
    scheduler.reserve(id(1), service(1), &host_port(80));
    assert_eq!(
        scheduler.select_node(&placement_request(service(2), &udp)),
        Ok(id(1))
    );
}

#[test]
fn release_undoes_reserve() {
    let nodes = cluster(1, |_, _| {});
    let full = spec_with(
        json!({"Resources": {"Reservations": {"MemoryBytes": 8 * GIB}}, "Placement": {"MaxReplicas": 1}}),
        json!([{"TargetPort": 80, "PublishedPort": 80, "PublishMode": "host"}]),
    );
    let mut scheduler = Scheduler::new(&nodes);
    for _ in 0..3 {
        assert_eq!(
            scheduler.select_node(&placement_request(service(1), &full)),
            Ok(id(1))
        );
        scheduler.reserve(id(1), service(1), &full);
        assert!(
            scheduler
                .select_node(&placement_request(service(1), &full))
                .is_err()
        );
        scheduler.release(id(1), service(1), &full);
        // Releasing twice, or on an unknown node, has no effect.
        scheduler.release(id(1), service(1), &full);
        scheduler.release(id(9), service(1), &full);
    }
    assert_eq!(scheduler.task_count(service(1), id(1)), 0);
}

// ---- Reusing the reservation of a replaced task

/// In Swarm, a start-first update hangs if every node is at its maximum number of replicas
/// (moby#40797).
#[test]
fn start_first_proceeds_when_nodes_are_at_max_replicas() {
    let nodes = cluster(3, |_, _| {});
    let old = with_placement(json!({"MaxReplicas": 1}));
    let new = spec_with(
        json!({"Placement": {"MaxReplicas": 1}, "ForceUpdate": 1}),
        json!([]),
    );
    let mut scheduler = Scheduler::new(&nodes);
    place_tasks(&mut scheduler, &placement_request(service(1), &old), 3);
    assert!(
        scheduler
            .select_node(&placement_request(service(1), &new))
            .is_err()
    );

    // Replace all three at once, as with parallelism 0. Each new task fits only on its
    // predecessor's node.
    for n in 1..=3 {
        let successor = replacing(placement_request(service(1), &new), id(n), None);
        assert_eq!(scheduler.select_node(&successor), Ok(id(n)));
        scheduler.reserve(id(n), service(1), &new);
    }
    for n in 1..=3 {
        scheduler.release(id(n), service(1), &old);
        assert_eq!(scheduler.task_count(service(1), id(n)), 1);
    }
    assert!(
        scheduler
            .select_node(&placement_request(service(1), &new))
            .is_err(),
        "the nodes are full again"
    );
}

#[test]
fn replacement_reuses_resources_only_with_stop_first() {
    let nodes = cluster(1, |_, _| {});
    for (spec, reason) in [
        (host_port(80), "host port 80/tcp in use on 1 node"),
        (reserving(5), "insufficient memory on 1 node"),
    ] {
        let mut scheduler = Scheduler::new(&nodes);
        scheduler.reserve(id(1), service(1), &spec);
        let start_first = replacing(placement_request(service(1), &spec), id(1), None);
        assert_eq!(
            scheduler.select_node(&start_first).unwrap_err().reasons(),
            [reason]
        );
        let stop_first = replacing(placement_request(service(1), &spec), id(1), Some(&spec));
        assert_eq!(scheduler.select_node(&stop_first), Ok(id(1)));
        // The port and memory of another service are not released.
        let other_service = replacing(placement_request(service(2), &spec), id(1), Some(&spec));
        assert!(scheduler.select_node(&other_service).is_err());
    }
}

#[test]
fn replaced_task_releases_only_its_own_reservation() {
    let nodes = cluster(1, |_, _| {});
    let mut scheduler = Scheduler::new(&nodes);
    let one_gib = reserving(1);
    let three_gib = reserving(3);
    let six_gib = reserving(6);
    scheduler.reserve(id(1), service(1), &six_gib);
    let fits = |spec: &ServiceSpec| {
        scheduler
            .select_node(&replacing(
                placement_request(service(1), spec),
                id(1),
                Some(&six_gib),
            ))
            .is_ok()
    };
    assert!(fits(&reserving(8)));
    assert!(!fits(&reserving(9)));

    // If the node also runs a task of the new revision, the old task's reservation is the one
    // released.
    scheduler.reserve(id(1), service(1), &one_gib);
    assert!(
        scheduler
            .select_node(&replacing(
                placement_request(service(1), &one_gib),
                id(1),
                Some(&six_gib)
            ))
            .is_ok()
    );
    let mut second_scheduler = Scheduler::new(&nodes);
    let big = reserving(4);
    second_scheduler.reserve(id(1), service(1), &reserving(4));
    second_scheduler.reserve(id(1), service(1), &three_gib);
    assert!(
        second_scheduler
            .select_node(&replacing(
                placement_request(service(1), &big),
                id(1),
                Some(&three_gib)
            ))
            .is_ok(),
        "4 of 8 GiB stay reserved and 3 are released"
    );
    // A replaced task whose spec is unknown or has no matching reservation releases nothing.
    assert!(
        second_scheduler
            .select_node(&replacing(placement_request(service(1), &big), id(1), None))
            .is_err()
    );
    assert!(
        second_scheduler
            .select_node(&replacing(
                placement_request(service(1), &big),
                id(1),
                Some(&one_gib)
            ))
            .is_err()
    );
    second_scheduler.reserve(id(1), service(2), &one_gib);
    assert!(
        second_scheduler
            .select_node(&replacing(
                placement_request(service(1), &big),
                id(1),
                Some(&three_gib)
            ))
            .is_err()
    );
}

#[test]
fn replacement_prefers_original_node_over_busier_nodes() {
    let nodes = cluster(3, |_, _| {});
    let spec = spec();
    let mut scheduler = Scheduler::new(&nodes);
    place_tasks(&mut scheduler, &placement_request(service(1), &spec), 3);
    for n in 1..=3 {
        assert_eq!(
            scheduler.select_node(&replacing(
                placement_request(service(1), &spec),
                id(n),
                Some(&spec)
            )),
            Ok(id(n))
        );
    }
}

// ---- Scoring

#[test]
fn tasks_spread_evenly() {
    let nodes = cluster(7, |_, _| {});
    let spec = spec();
    let counts = place_tasks(
        &mut Scheduler::new(&nodes),
        &placement_request(service(1), &spec),
        7 * 5 + 3,
    );
    assert_eq!(counts.values().filter(|n| **n == 6).count(), 3);
    assert_eq!(counts.values().filter(|n| **n == 5).count(), 4);
}

#[test]
fn new_service_goes_to_node_with_fewest_tasks() {
    let nodes = cluster(3, |_, _| {});
    let spec = spec();
    let mut scheduler = Scheduler::new(&nodes);
    for (node, tasks) in [(1, 3), (2, 1), (3, 2)] {
        (0..tasks).for_each(|_| scheduler.reserve(id(node), service(1), &spec));
    }
    assert_eq!(
        scheduler.select_node(&placement_request(service(2), &spec)),
        Ok(id(2))
    );
    // The service's own task count takes priority over the total count.
    scheduler.reserve(id(2), service(2), &spec);
    assert_eq!(
        scheduler.select_node(&placement_request(service(2), &spec)),
        Ok(id(3))
    );
}

#[test]
fn reservations_count_toward_load() {
    let nodes = cluster(3, |n, node| {
        if n == 3 {
            node.description.memory_bytes = 64 * GIB;
        }
    });
    let mut scheduler = Scheduler::new(&nodes);
    scheduler.reserve(id(1), service(1), &reserving(6));
    scheduler.reserve(id(2), service(1), &reserving(3));
    scheduler.reserve(id(3), service(1), &reserving(6));
    assert_eq!(
        scheduler.select_node(&placement_request(service(2), &spec())),
        Ok(id(3)),
        "6 of 64 is less than 3 of 8"
    );
    // Two more small tasks do not outweigh the difference in reservations, but twelve do.
    (0..2).for_each(|_| scheduler.reserve(id(3), service(3), &spec()));
    assert_eq!(
        scheduler.select_node(&placement_request(service(2), &spec())),
        Ok(id(3))
    );
    (0..10).for_each(|_| scheduler.reserve(id(3), service(3), &spec()));
    assert_eq!(
        scheduler.select_node(&placement_request(service(2), &spec())),
        Ok(id(2))
    );
}

#[test]
fn node_with_recent_failures_is_chosen_last() {
    let nodes = cluster(3, |_, _| {});
    let spec = spec();
    let mut scheduler = Scheduler::new(&nodes);
    (0..5).for_each(|_| scheduler.reserve(id(3), service(1), &spec));
    let recent_failures = BTreeMap::from([(id(1), 2), (id(2), 1)]);
    let request = PlacementRequest {
        recent_failures: &recent_failures,
        ..placement_request(service(1), &spec)
    };
    assert_eq!(
        scheduler.select_node(&request),
        Ok(id(3)),
        "a node without failures wins even if it is the most loaded"
    );
    let without_3 = cluster(3, |n, node| {
        if n == 3 {
            node.liveness = Liveness::Down;
        }
    });
    assert_eq!(
        Scheduler::new(&without_3).select_node(&request),
        Ok(id(2)),
        "otherwise the node with the fewest failures wins"
    );
}

#[test]
fn preferences_spread_over_zones_and_then_over_racks() {
    // Zone a has 6 nodes in racks r1 and r2. Zone b has 2 nodes. One node has no labels.
    let nodes = cluster(9, |n, node| {
        let labels = match n {
            1..=4 => [("zone", "a"), ("rack", "r1")],
            5..=6 => [("zone", "a"), ("rack", "r2")],
            7..=8 => [("zone", "b"), ("rack", "r1")],
            _ => return,
        };
        node.spec.labels = labels.map(|(k, v)| (k.to_owned(), v.to_owned())).into();
    });
    let spec = with_placement(json!({"Preferences": [
        {"Spread": {"SpreadDescriptor": "node.labels.zone"}}, {"Spread": {"SpreadDescriptor": "node.labels.rack"}}]}));
    let counts = place_tasks(
        &mut Scheduler::new(&nodes),
        &placement_request(service(1), &spec),
        24,
    );
    let sum = |ids: std::ops::RangeInclusive<u128>| {
        ids.map(|n| counts.get(&id(n)).copied().unwrap_or(0))
            .sum::<u32>()
    };
    assert_eq!(
        (sum(1..=6), sum(7..=8), sum(9..=9)),
        (8, 8, 8),
        "each zone gets a third; unlabeled nodes form one zone"
    );
    assert_eq!(
        (sum(1..=4), sum(5..=6)),
        (4, 4),
        "each rack gets half of its zone"
    );
    assert_eq!(
        (1..=4).map(|n| counts[&id(n)]).collect::<Vec<_>>(),
        [1, 1, 1, 1]
    );
}

#[test]
fn spread_skips_zone_without_suitable_node() {
    let nodes = cluster(4, |n, node| {
        let zone = if n <= 2 { "a" } else { "b" };
        node.spec.labels.insert("zone".into(), zone.into());
        if n <= 2 {
            node.liveness = Liveness::Down;
        }
    });
    let spec = with_placement(
        json!({"Preferences": [{"Spread": {"SpreadDescriptor": "node.labels.zone"}}]}),
    );
    let counts = place_tasks(
        &mut Scheduler::new(&nodes),
        &placement_request(service(1), &spec),
        4,
    );
    assert_eq!(counts, BTreeMap::from([(id(3), 2), (id(4), 2)]));
}

#[test]
fn single_replica_services_start_on_different_nodes() {
    let nodes = cluster(10, |_, _| {});
    let spec = spec();
    let scheduler = Scheduler::new(&nodes);
    let first: std::collections::BTreeSet<NodeId> = (1..=100)
        .map(|s| {
            scheduler
                .select_node(&placement_request(service(s), &spec))
                .unwrap()
        })
        .collect();
    assert!(first.len() >= 8, "{first:?}");
}

// ---- Running tasks and global services

#[test]
fn running_task_stays_while_node_is_suitable() {
    let mut nodes = cluster(1, |_, n| {
        drop(n.spec.labels.insert("zone".into(), "east".into()))
    });
    let spec = spec_with(
        json!({"Resources": {"Reservations": {"MemoryBytes": 5 * GIB}}, "Placement": {"Constraints": ["node.labels.zone==east"]}}),
        json!([{"TargetPort": 80, "PublishedPort": 80, "PublishMode": "host"}]),
    );
    let check = |nodes: &BTreeMap<NodeId, NodeInfo>| {
        let mut scheduler = Scheduler::new(nodes);
        scheduler.reserve(id(1), service(1), &spec);
        scheduler
            .check_running_task(id(1), &spec)
            .map_err(|error| error.to_string())
    };
    assert_eq!(
        check(&nodes),
        Ok(()),
        "the task's own port and memory are excluded"
    );
    let node = nodes.get_mut(&id(1)).unwrap();
    node.liveness = Liveness::Down;
    node.spec.availability = Availability::Drain;
    node.description.engine = EngineState::Unknown;
    assert_eq!(
        check(&nodes),
        Ok(()),
        "liveness, availability and engine state are not checked"
    );
    nodes.get_mut(&id(1)).unwrap().description.memory_bytes = 4 * GIB;
    assert_eq!(check(&nodes), Err("insufficient memory".into()));
    nodes.get_mut(&id(1)).unwrap().spec.labels.clear();
    assert_eq!(
        check(&nodes),
        Err("constraint node.labels.zone==east not met".into())
    );
    assert_eq!(
        Scheduler::new(&nodes)
            .check_running_task(id(7), &spec)
            .unwrap_err()
            .to_string(),
        "node not known"
    );
}

#[test]
fn shrunk_node_evicts_only_as_many_tasks_as_needed() {
    let nodes = cluster(1, |_, n| n.description.memory_bytes = 4 * GIB);
    let spec = reserving(2);
    let mut scheduler = Scheduler::new(&nodes);
    (0..3).for_each(|_| scheduler.reserve(id(1), service(1), &spec));
    assert!(scheduler.check_running_task(id(1), &spec).is_err());
    assert_eq!(
        scheduler.check_running_task(id(1), &self::spec()),
        Ok(()),
        "a task without reservations stays"
    );
    scheduler.release(id(1), service(1), &spec);
    assert_eq!(scheduler.check_running_task(id(1), &spec), Ok(()));
}

#[test]
fn global_service_is_eligible_on_nodes_that_reject_new_tasks() {
    let nodes = cluster(8, |n, node| match n {
        1 => {}
        2 => node.spec.availability = Availability::Pause,
        3 => node.spec.availability = Availability::Drain,
        4 => node.liveness = Liveness::Down,
        5 => node.liveness = Liveness::Suspect,
        6 => node.description.engine = EngineState::Unreachable("x".into()),
        7 => node.spec.removed = true,
        _ => node.description.arch = "aarch64".into(),
    });
    let global = global_spec(
        json!({"Platforms": [{"OS": "linux", "Architecture": "amd64"}], "MaxReplicas": 1}),
    );
    let mut scheduler = Scheduler::new(&nodes);
    assert_eq!(
        scheduler.eligible_nodes(&global),
        [id(1), id(2), id(5), id(6)]
    );
    let request = placement_request(service(1), &global);
    let check_node = |n| {
        scheduler
            .check_new_task(id(n), &request)
            .map_err(|error| error.to_string())
    };
    assert_eq!(check_node(1), Ok(()));
    assert_eq!(check_node(2), Err("node paused".into()));
    assert_eq!(check_node(6), Err("engine unreachable".into()));
    assert_eq!(check_node(8), Err("unsupported platform".into()));
    assert_eq!(check_node(9), Err("node not known".into()));
    scheduler.reserve(id(1), service(1), &global);
    assert_eq!(
        scheduler.check_new_task(id(1), &request),
        Ok(()),
        "a replacement may start next to the old task"
    );
}

fn global_spec(placement: Value) -> ServiceSpec {
    ServiceSpec {
        mode: Mode::Global,
        ..with_placement(placement)
    }
}

// ---- Property tests

#[derive(Debug, Clone)]
struct Scenario {
    zones: Vec<u8>,
    down: Vec<bool>,
    max_replicas: u64,
    steps: Vec<(u8, u8)>,
}

fn scenario_strategy() -> impl Strategy<Value = Scenario> {
    (1usize..8).prop_flat_map(|nodes| {
        (
            proptest::collection::vec(0u8..3, nodes),
            proptest::collection::vec(proptest::bool::weighted(0.2), nodes),
            0u64..4,
            proptest::collection::vec((0u8..4, 0u8..5), 0..40),
        )
            .prop_map(|(zones, down, max_replicas, steps)| Scenario {
                zones,
                down,
                max_replicas,
                steps,
            })
    })
}

/// Runs the scenario, checks the invariants and returns the result of each placement.
fn run_scenario(scenario: &Scenario) -> Vec<Result<NodeId, NoSuitableNode>> {
    let nodes = cluster(scenario.zones.len() as u128, |n, node| {
        let index = n as usize - 1;
        node.spec
            .labels
            .insert("zone".into(), scenario.zones[index].to_string());
        if scenario.down[index] {
            node.liveness = Liveness::Down;
        }
    });
    let spec = with_placement(
        json!({"MaxReplicas": scenario.max_replicas, "Preferences": [{"Spread": {"SpreadDescriptor": "node.labels.zone"}}]}),
    );
    let mut scheduler = Scheduler::new(&nodes);
    let mut live: Vec<(ServiceId, NodeId)> = Vec::new();
    let mut results = Vec::new();
    for (target, operation) in &scenario.steps {
        if *operation == 0 && !live.is_empty() {
            let (service, node) = live.swap_remove(usize::from(*target) % live.len());
            scheduler.release(node, service, &spec);
            continue;
        }
        let service = service(u128::from(*target));
        let result = scheduler.select_node(&placement_request(service, &spec));
        if let Ok(node) = result {
            assert!(nodes[&node].is_ready());
            assert!(
                scenario.max_replicas == 0
                    || u64::from(scheduler.task_count(service, node)) < scenario.max_replicas
            );
            assert_eq!(
                scheduler.check_new_task(node, &placement_request(service, &spec)),
                Ok(())
            );
            scheduler.reserve(node, service, &spec);
            assert_eq!(scheduler.check_running_task(node, &spec), Ok(()));
            live.push((service, node));
        } else {
            assert!(nodes.keys().all(|n| {
                scheduler
                    .check_new_task(*n, &placement_request(service, &spec))
                    .is_err()
            }));
        }
        results.push(result);
    }
    results
}

proptest! {
    #[test]
    fn placement_is_complete_and_deterministic(scenario in scenario_strategy()) {
        prop_assert_eq!(run_scenario(&scenario), run_scenario(&scenario));
    }
}

/// Regression: an update evicted an unrelated task because the old task and its waiting replacement
/// were both counted.
#[test]
fn deferred_reservation_evicts_no_running_task() {
    let nodes = cluster(1, |_, n| n.description.memory_bytes = 4 * GIB);
    let big = reserving(3);
    let small = reserving(1);
    let mut scheduler = Scheduler::new(&nodes);
    scheduler.reserve(id(1), service(1), &big);
    scheduler.reserve(id(1), service(2), &small);
    scheduler.reserve_deferred(id(1), service(1), &big);
    assert_eq!(
        (
            scheduler.check_running_task(id(1), &small),
            scheduler.check_running_task(id(1), &big)
        ),
        (Ok(()), Ok(()))
    );
    assert!(
        scheduler
            .select_node(&placement_request(service(3), &small))
            .is_err(),
        "the node has no capacity for a new task"
    );
    scheduler.reserve(id(1), service(3), &small);
    assert!(scheduler.check_running_task(id(1), &small).is_err());
}
