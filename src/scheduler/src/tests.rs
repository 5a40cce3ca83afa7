//! Tests of node filtering and scoring.
use super::testing::*;
use super::*;
use peer_model::node::EngineState;
use peer_model::spec::Mode;
use proptest::prelude::*;
use serde_json::{Value, json};

fn no_fit(nodes: &BTreeMap<NodeId, NodeInfo>, spec: &ServiceSpec) -> String {
    Placer::new(nodes).place(&demand(service(1), spec)).unwrap_err().to_string()
}

fn reserving(gib: u64) -> ServiceSpec {
    spec_with(json!({"Resources": {"Reservations": {"MemoryBytes": gib * GIB}}}), json!([]))
}

fn placed(placement: Value) -> ServiceSpec {
    spec_with(json!({"Placement": placement}), json!([]))
}

fn host_port(number: u16) -> ServiceSpec {
    spec_with(json!({}), json!([{"TargetPort": 80, "PublishedPort": number, "PublishMode": "host"}]))
}

// ---- Filters and their messages

#[test]
fn every_filter_explains_itself() {
    let ready = cluster(2, |_, _| {});
    let of = |change: &dyn Fn(&mut NodeInfo)| cluster(2, |_, n| change(n));
    let platform = placed(json!({"Platforms": [{"OS": "linux", "Architecture": "arm64"}]}));
    let cpus = spec_with(json!({"Resources": {"Reservations": {"NanoCPUs": 5_000_000_000u64}}}), json!([]));
    let zone = placed(json!({"Constraints": ["node.role==worker", "node.labels.zone==east"]}));
    for (nodes, spec, reason) in [
        (of(&|n| n.liveness = Liveness::Down), spec(), "2 nodes down"),
        (of(&|n| n.liveness = Liveness::Suspect), spec(), "2 nodes suspected down"),
        (of(&|n| n.liveness = Liveness::Away), spec(), "2 nodes away for a restart"),
        (of(&|n| n.policy.availability = Availability::Drain), spec(), "2 nodes draining"),
        (of(&|n| n.policy.availability = Availability::Pause), spec(), "2 nodes paused"),
        (of(&|n| n.fact.engine = EngineState::Unreachable("x".into())), spec(), "engine unreachable on 2 nodes"),
        (of(&|n| n.fact.engine = EngineState::Unknown), spec(), "engine not reached yet on 2 nodes"),
        (ready.clone(), zone, "constraint node.labels.zone==east not met on 2 nodes"),
        (ready.clone(), platform, "unsupported platform on 2 nodes"),
        (ready.clone(), cpus, "insufficient CPUs on 2 nodes"),
        (ready.clone(), reserving(9), "insufficient memory on 2 nodes"),
        (of(&|n| n.policy.removed = true), spec(), "there are no nodes"),
        (BTreeMap::new(), spec(), "there are no nodes"),
    ] {
        assert_eq!(no_fit(&nodes, &spec), format!("no suitable node ({reason})"));
    }
}

#[test]
fn what_other_tasks_took_is_explained_too() {
    let nodes = cluster(2, |_, _| {});
    for (spec, reason) in [
        (reserving(5), "insufficient memory on 2 nodes"),
        (host_port(80), "host port 80/tcp in use on 2 nodes"),
        (placed(json!({"MaxReplicas": 1})), "max replicas per node (1) reached on 2 nodes"),
    ] {
        let mut placer = Placer::new(&nodes);
        let demand = demand(service(1), &spec);
        assert_eq!(fill(&mut placer, &demand, 2).len(), 2);
        assert_eq!(placer.place(&demand).unwrap_err().to_string(), format!("no suitable node ({reason})"));
        placer.vacate(id(2), service(1), &spec);
        assert_eq!(placer.place(&demand), Ok(id(2)));
    }
}

#[test]
fn several_reasons_come_with_the_most_frequent_first() {
    let nodes = cluster(5, |n, node| match n {
        1 => node.liveness = Liveness::Down,
        2 => node.policy.availability = Availability::Drain,
        3 | 4 => drop(node.policy.labels.insert("zone".into(), "east".into())),
        _ => {}
    });
    let both = spec_with(
        json!({"Resources": {"Reservations": {"MemoryBytes": 9 * GIB}}, "Placement": {"Constraints": ["node.labels.zone==east"]}}),
        json!([]),
    );
    let want = "no suitable node (insufficient memory on 2 nodes; 1 node down; 1 node draining; \
                constraint node.labels.zone==east not met on 1 node)";
    assert_eq!(no_fit(&nodes, &both), want);
}

#[test]
fn generic_resources_are_counted_where_a_node_names_them() {
    let nodes = cluster(3, |n, node| {
        if n < 3 {
            node.fact.engine_labels.insert(peer_model::generic_resources::LABEL.into(), format!("gpu={n},ssd=9"));
        }
    });
    let wanting = |gpus: u64| {
        let resource = json!([{"DiscreteResourceSpec": {"Kind": "gpu", "Value": gpus}}]);
        spec_with(json!({"Resources": {"Reservations": {"GenericResources": resource}}}), json!([]))
    };
    let (one, two) = (wanting(1), wanting(2));
    let mut placer = Placer::new(&nodes);
    let placed = fill(&mut placer, &demand(service(1), &one), 3);
    assert_eq!((placed.get(&id(1)), placed.get(&id(2)), placed.get(&id(3))), (Some(&1), Some(&2), None));
    assert_eq!(
        placer.place(&demand(service(1), &one)).unwrap_err().to_string(),
        "no suitable node (insufficient gpu on 3 nodes)"
    );
    assert_eq!(placer.check(id(2), &one), Ok(()), "a running task keeps its resource");
    // A replacement may reuse the units of the task that it replaces. Without them, two GPUs fit on
    // no node.
    placer.vacate(id(2), service(1), &one);
    assert!(placer.place(&demand(service(1), &two)).is_err());
    let frees = Demand { instead_of: Some(Vacating { node: id(2), frees: Some(&one) }), ..demand(service(1), &two) };
    assert_eq!(placer.place(&frees), Ok(id(2)));
    // A task is evicted if its node loses the resource, but not while the engine state is unknown.
    let mut shrunk = nodes.clone();
    let node = shrunk.get_mut(&id(1)).unwrap();
    node.fact.engine_labels.clear();
    let mut placer = Placer::new(&shrunk);
    placer.occupy(id(1), service(1), &one);
    assert_eq!(placer.check(id(1), &one).unwrap_err().to_string(), "insufficient gpu");
    shrunk.get_mut(&id(1)).unwrap().fact.engine = peer_model::node::EngineState::Unknown;
    let mut placer = Placer::new(&shrunk);
    placer.occupy(id(1), service(1), &one);
    assert_eq!(placer.check(id(1), &one), Ok(()));
}

#[test]
fn a_size_that_is_not_known_limits_nothing() {
    let nodes = cluster(1, |_, n| (n.fact.nano_cpus, n.fact.memory_bytes) = (0, 0));
    assert_eq!(fill(&mut Placer::new(&nodes), &demand(service(1), &reserving(1000)), 5)[&id(1)], 5);
}

#[test]
fn a_task_that_reserves_nothing_fits_a_node_that_is_overdrawn() {
    let nodes = cluster(1, |_, _| {});
    let mut placer = Placer::new(&nodes);
    placer.occupy(id(1), service(1), &reserving(100));
    assert_eq!(placer.place(&demand(service(2), &spec())), Ok(id(1)));
    assert!(placer.place(&demand(service(2), &reserving(1))).is_err());
}

#[test]
fn ports_the_engine_chooses_never_collide() {
    let nodes = cluster(1, |_, _| {});
    assert_eq!(fill(&mut Placer::new(&nodes), &demand(service(1), &host_port(0)), 3)[&id(1)], 3);
    let udp = spec_with(
        json!({}),
        json!([{"TargetPort": 80, "PublishedPort": 80, "Protocol": "udp", "PublishMode": "host"}]),
    );
    let mut placer = Placer::new(&nodes);
    placer.occupy(id(1), service(1), &host_port(80));
    assert_eq!(placer.place(&demand(service(2), &udp)), Ok(id(1)));
}

#[test]
fn occupying_and_vacating_leaves_nothing_behind() {
    let nodes = cluster(1, |_, _| {});
    let full = spec_with(
        json!({"Resources": {"Reservations": {"MemoryBytes": 8 * GIB}}, "Placement": {"MaxReplicas": 1}}),
        json!([{"TargetPort": 80, "PublishedPort": 80, "PublishMode": "host"}]),
    );
    let mut placer = Placer::new(&nodes);
    for _ in 0..3 {
        assert_eq!(placer.place(&demand(service(1), &full)), Ok(id(1)));
        placer.occupy(id(1), service(1), &full);
        assert!(placer.place(&demand(service(1), &full)).is_err());
        placer.vacate(id(1), service(1), &full);
        // Releasing twice, or on an unknown node, has no effect.
        placer.vacate(id(1), service(1), &full);
        placer.vacate(id(9), service(1), &full);
    }
    assert_eq!(placer.tasks_of(service(1), id(1)), 0);
}

// ---- Reusing the reservation of a replaced task

/// In Swarm, a start-first update hangs if every node is at its maximum number of replicas
/// (moby#40797).
#[test]
fn start_first_on_full_nodes_with_a_maximum_goes_on() {
    let nodes = cluster(3, |_, _| {});
    let old = placed(json!({"MaxReplicas": 1}));
    let new = spec_with(json!({"Placement": {"MaxReplicas": 1}, "ForceUpdate": 1}), json!([]));
    let mut placer = Placer::new(&nodes);
    fill(&mut placer, &demand(service(1), &old), 3);
    assert!(placer.place(&demand(service(1), &new)).is_err());

    // Replace all three at once, as with parallelism 0. Each new task fits only on its
    // predecessor's node.
    for n in 1..=3 {
        let successor = instead_of(demand(service(1), &new), id(n), None);
        assert_eq!(placer.place(&successor), Ok(id(n)));
        placer.occupy(id(n), service(1), &new);
    }
    for n in 1..=3 {
        placer.vacate(id(n), service(1), &old);
        assert_eq!(placer.tasks_of(service(1), id(n)), 1);
    }
    assert!(placer.place(&demand(service(1), &new)).is_err(), "the nodes are full again");
}

#[test]
fn only_stop_first_frees_what_the_old_task_holds() {
    let nodes = cluster(1, |_, _| {});
    for (spec, reason) in
        [(host_port(80), "host port 80/tcp in use on 1 node"), (reserving(5), "insufficient memory on 1 node")]
    {
        let mut placer = Placer::new(&nodes);
        placer.occupy(id(1), service(1), &spec);
        let start_first = instead_of(demand(service(1), &spec), id(1), None);
        assert_eq!(placer.place(&start_first).unwrap_err().reasons(), [reason]);
        let stop_first = instead_of(demand(service(1), &spec), id(1), Some(&spec));
        assert_eq!(placer.place(&stop_first), Ok(id(1)));
        // The port and memory of another service are not released.
        let stranger = instead_of(demand(service(2), &spec), id(1), Some(&spec));
        assert!(placer.place(&stranger).is_err());
    }
}

#[test]
fn the_old_version_frees_what_it_claimed_itself() {
    let nodes = cluster(1, |_, _| {});
    let mut placer = Placer::new(&nodes);
    let (one, three, six) = (reserving(1), reserving(3), reserving(6));
    placer.occupy(id(1), service(1), &six);
    let placed = |spec: &ServiceSpec| placer.place(&instead_of(demand(service(1), spec), id(1), Some(&six))).is_ok();
    assert!(placed(&reserving(8)));
    assert!(!placed(&reserving(9)));

    // If the node also runs a task of the new revision, the old task's reservation is the one
    // released.
    placer.occupy(id(1), service(1), &one);
    assert!(placer.place(&instead_of(demand(service(1), &one), id(1), Some(&six))).is_ok());
    let (mut small, big) = (Placer::new(&nodes), reserving(4));
    small.occupy(id(1), service(1), &reserving(4));
    small.occupy(id(1), service(1), &three);
    assert!(
        small.place(&instead_of(demand(service(1), &big), id(1), Some(&three))).is_ok(),
        "4 of 8 GiB stay reserved and 3 are released"
    );
    // A replaced task whose spec is unknown or has no matching reservation releases nothing.
    assert!(small.place(&instead_of(demand(service(1), &big), id(1), None)).is_err());
    assert!(small.place(&instead_of(demand(service(1), &big), id(1), Some(&one))).is_err());
    small.occupy(id(1), service(2), &one);
    assert!(small.place(&instead_of(demand(service(1), &big), id(1), Some(&three))).is_err());
}

#[test]
fn a_replacement_prefers_the_node_it_comes_from_to_a_fuller_one() {
    let nodes = cluster(3, |_, _| {});
    let spec = spec();
    let mut placer = Placer::new(&nodes);
    fill(&mut placer, &demand(service(1), &spec), 3);
    for n in 1..=3 {
        assert_eq!(placer.place(&instead_of(demand(service(1), &spec), id(n), Some(&spec))), Ok(id(n)));
    }
}

// ---- Scoring

#[test]
fn tasks_spread_evenly() {
    let nodes = cluster(7, |_, _| {});
    let spec = spec();
    let got = fill(&mut Placer::new(&nodes), &demand(service(1), &spec), 7 * 5 + 3);
    assert_eq!(got.values().filter(|n| **n == 6).count(), 3);
    assert_eq!(got.values().filter(|n| **n == 5).count(), 4);
}

#[test]
fn one_service_more_goes_where_the_fewest_tasks_are() {
    let nodes = cluster(3, |_, _| {});
    let spec = spec();
    let mut placer = Placer::new(&nodes);
    for (node, tasks) in [(1, 3), (2, 1), (3, 2)] {
        (0..tasks).for_each(|_| placer.occupy(id(node), service(1), &spec));
    }
    assert_eq!(placer.place(&demand(service(2), &spec)), Ok(id(2)));
    // The service's own task count takes priority over the total count.
    placer.occupy(id(2), service(2), &spec);
    assert_eq!(placer.place(&demand(service(2), &spec)), Ok(id(3)));
}

#[test]
fn reservations_weigh() {
    let nodes = cluster(3, |n, node| {
        if n == 3 {
            node.fact.memory_bytes = 64 * GIB;
        }
    });
    let mut placer = Placer::new(&nodes);
    placer.occupy(id(1), service(1), &reserving(6));
    placer.occupy(id(2), service(1), &reserving(3));
    placer.occupy(id(3), service(1), &reserving(6));
    assert_eq!(placer.place(&demand(service(2), &spec())), Ok(id(3)), "6 of 64 is less than 3 of 8");
    // Two more small tasks do not outweigh the difference in reservations, but twelve do.
    (0..2).for_each(|_| placer.occupy(id(3), service(3), &spec()));
    assert_eq!(placer.place(&demand(service(2), &spec())), Ok(id(3)));
    (0..10).for_each(|_| placer.occupy(id(3), service(3), &spec()));
    assert_eq!(placer.place(&demand(service(2), &spec())), Ok(id(2)));
}

#[test]
fn where_it_just_failed_comes_last() {
    let nodes = cluster(3, |_, _| {});
    let spec = spec();
    let mut placer = Placer::new(&nodes);
    (0..5).for_each(|_| placer.occupy(id(3), service(1), &spec));
    let avoid = BTreeMap::from([(id(1), 2), (id(2), 1)]);
    let demand = Demand { avoid: &avoid, ..demand(service(1), &spec) };
    assert_eq!(placer.place(&demand), Ok(id(3)), "a node without failures wins even if it is the most loaded");
    let without_3 = cluster(3, |n, node| {
        if n == 3 {
            node.liveness = Liveness::Down;
        }
    });
    assert_eq!(Placer::new(&without_3).place(&demand), Ok(id(2)), "otherwise the node with the fewest failures wins");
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
        node.policy.labels = labels.map(|(k, v)| (k.to_owned(), v.to_owned())).into();
    });
    let spec = placed(json!({"Preferences": [
        {"Spread": {"SpreadDescriptor": "node.labels.zone"}}, {"Spread": {"SpreadDescriptor": "node.labels.rack"}}]}));
    let got = fill(&mut Placer::new(&nodes), &demand(service(1), &spec), 24);
    let sum = |ids: std::ops::RangeInclusive<u128>| ids.map(|n| got.get(&id(n)).copied().unwrap_or(0)).sum::<u32>();
    assert_eq!(
        (sum(1..=6), sum(7..=8), sum(9..=9)),
        (8, 8, 8),
        "each zone gets a third; unlabeled nodes form one zone"
    );
    assert_eq!((sum(1..=4), sum(5..=6)), (4, 4), "each rack gets half of its zone");
    assert_eq!((1..=4).map(|n| got[&id(n)]).collect::<Vec<_>>(), [1, 1, 1, 1]);
}

#[test]
fn a_zone_without_a_fitting_node_holds_nobody_up() {
    let nodes = cluster(4, |n, node| {
        let zone = if n <= 2 { "a" } else { "b" };
        node.policy.labels.insert("zone".into(), zone.into());
        if n <= 2 {
            node.liveness = Liveness::Down;
        }
    });
    let spec = placed(json!({"Preferences": [{"Spread": {"SpreadDescriptor": "node.labels.zone"}}]}));
    let got = fill(&mut Placer::new(&nodes), &demand(service(1), &spec), 4);
    assert_eq!(got, BTreeMap::from([(id(3), 2), (id(4), 2)]));
}

#[test]
fn services_of_one_replica_do_not_pile_up_on_the_first_node() {
    let nodes = cluster(10, |_, _| {});
    let spec = spec();
    let placer = Placer::new(&nodes);
    let first: std::collections::BTreeSet<NodeId> =
        (1..=100).map(|s| placer.place(&demand(service(s), &spec)).unwrap()).collect();
    assert!(first.len() >= 8, "{first:?}");
}

// ---- Running tasks and global services

#[test]
fn a_running_task_may_stay_while_its_node_suits_it() {
    let mut nodes = cluster(1, |_, n| drop(n.policy.labels.insert("zone".into(), "east".into())));
    let spec = spec_with(
        json!({"Resources": {"Reservations": {"MemoryBytes": 5 * GIB}}, "Placement": {"Constraints": ["node.labels.zone==east"]}}),
        json!([{"TargetPort": 80, "PublishedPort": 80, "PublishMode": "host"}]),
    );
    let check = |nodes: &BTreeMap<NodeId, NodeInfo>| {
        let mut placer = Placer::new(nodes);
        placer.occupy(id(1), service(1), &spec);
        placer.check(id(1), &spec).map_err(|unfit| unfit.to_string())
    };
    assert_eq!(check(&nodes), Ok(()), "the task's own port and memory are excluded");
    let node = nodes.get_mut(&id(1)).unwrap();
    node.liveness = Liveness::Down;
    node.policy.availability = Availability::Drain;
    node.fact.engine = EngineState::Unknown;
    assert_eq!(check(&nodes), Ok(()), "liveness, availability and engine state are not checked");
    nodes.get_mut(&id(1)).unwrap().fact.memory_bytes = 4 * GIB;
    assert_eq!(check(&nodes), Err("insufficient memory".into()));
    nodes.get_mut(&id(1)).unwrap().policy.labels.clear();
    assert_eq!(check(&nodes), Err("constraint node.labels.zone==east not met".into()));
    assert_eq!(Placer::new(&nodes).check(id(7), &spec).unwrap_err().to_string(), "node not known");
}

#[test]
fn of_a_node_that_shrank_just_enough_tasks_go() {
    let nodes = cluster(1, |_, n| n.fact.memory_bytes = 4 * GIB);
    let spec = reserving(2);
    let mut placer = Placer::new(&nodes);
    (0..3).for_each(|_| placer.occupy(id(1), service(1), &spec));
    assert!(placer.check(id(1), &spec).is_err());
    assert_eq!(placer.check(id(1), &self::spec()), Ok(()), "a task without reservations stays");
    placer.vacate(id(1), service(1), &spec);
    assert_eq!(placer.check(id(1), &spec), Ok(()));
}

#[test]
fn where_a_global_service_belongs_and_where_it_may_go_now() {
    let nodes = cluster(8, |n, node| match n {
        1 => {}
        2 => node.policy.availability = Availability::Pause,
        3 => node.policy.availability = Availability::Drain,
        4 => node.liveness = Liveness::Down,
        5 => node.liveness = Liveness::Suspect,
        6 => node.fact.engine = EngineState::Unreachable("x".into()),
        7 => node.policy.removed = true,
        _ => node.fact.arch = "aarch64".into(),
    });
    let global = parse_global(json!({"Platforms": [{"OS": "linux", "Architecture": "amd64"}], "MaxReplicas": 1}));
    let mut placer = Placer::new(&nodes);
    assert_eq!(placer.eligible(&global), [id(1), id(2), id(5), id(6)]);
    let demand = demand(service(1), &global);
    let why = |n| placer.admit(id(n), &demand).map_err(|unfit| unfit.to_string());
    assert_eq!(why(1), Ok(()));
    assert_eq!(why(2), Err("node paused".into()));
    assert_eq!(why(6), Err("engine unreachable".into()));
    assert_eq!(why(8), Err("unsupported platform".into()));
    assert_eq!(why(9), Err("node not known".into()));
    placer.occupy(id(1), service(1), &global);
    assert_eq!(placer.admit(id(1), &demand), Ok(()), "a replacement may start next to the old task");
}

fn parse_global(placement: Value) -> ServiceSpec {
    ServiceSpec { mode: Mode::Global, ..placed(placement) }
}

// ---- Property tests

#[derive(Debug, Clone)]
struct Story {
    zones: Vec<u8>,
    down: Vec<bool>,
    max: u64,
    steps: Vec<(u8, u8)>,
}

fn story() -> impl Strategy<Value = Story> {
    (1usize..8).prop_flat_map(|nodes| {
        (
            proptest::collection::vec(0u8..3, nodes),
            proptest::collection::vec(proptest::bool::weighted(0.2), nodes),
            0u64..4,
            proptest::collection::vec((0u8..4, 0u8..5), 0..40),
        )
            .prop_map(|(zones, down, max, steps)| Story { zones, down, max, steps })
    })
}

/// Runs the scenario, checks the invariants and returns the result of each placement.
fn play(story: &Story) -> Vec<Result<NodeId, NoFit>> {
    let nodes = cluster(story.zones.len() as u128, |n, node| {
        let at = n as usize - 1;
        node.policy.labels.insert("zone".into(), story.zones[at].to_string());
        if story.down[at] {
            node.liveness = Liveness::Down;
        }
    });
    let spec = placed(
        json!({"MaxReplicas": story.max, "Preferences": [{"Spread": {"SpreadDescriptor": "node.labels.zone"}}]}),
    );
    let mut placer = Placer::new(&nodes);
    let mut live: Vec<(ServiceId, NodeId)> = Vec::new();
    let mut out = Vec::new();
    for (who, what) in &story.steps {
        if *what == 0 && !live.is_empty() {
            let (service, node) = live.swap_remove(usize::from(*who) % live.len());
            placer.vacate(node, service, &spec);
            continue;
        }
        let service = service(u128::from(*who));
        let placed = placer.place(&demand(service, &spec));
        if let Ok(node) = placed {
            assert!(nodes[&node].is_ready());
            assert!(story.max == 0 || u64::from(placer.tasks_of(service, node)) < story.max);
            assert_eq!(placer.admit(node, &demand(service, &spec)), Ok(()));
            placer.occupy(node, service, &spec);
            assert_eq!(placer.check(node, &spec), Ok(()));
            live.push((service, node));
        } else {
            assert!(nodes.keys().all(|n| placer.admit(*n, &demand(service, &spec)).is_err()));
        }
        out.push(placed);
    }
    out
}

proptest! {
    #[test]
    fn a_place_is_found_if_there_is_one_and_always_the_same(story in story()) {
        prop_assert_eq!(play(&story), play(&story));
    }
}

fn thousand() -> BTreeMap<NodeId, NodeInfo> {
    cluster(1_000, |n, node| drop(node.policy.labels.insert("zone".into(), (n % 3).to_string())))
}

fn place_five_thousand(spec: &ServiceSpec) {
    let nodes = thousand();
    let got = fill(&mut Placer::new(&nodes), &demand(service(1), spec), 5_000);
    assert!(got.len() == 1_000 && got.values().all(|n| (4..=6).contains(n)));
}

// Benchmarks at the target cluster size. Run them in release mode with `--run-ignored all`.

#[test]
#[ignore = "large: for timing"]
fn five_thousand_plain_tasks_on_a_thousand_nodes() {
    place_five_thousand(&spec());
}

#[test]
#[ignore = "large: for timing"]
fn five_thousand_choosy_tasks_on_a_thousand_nodes() {
    place_five_thousand(&spec_with(
        json!({"Resources": {"Reservations": {"MemoryBytes": GIB / 4}}, "Placement": {
            "Constraints": ["node.platform.os==linux", "node.labels.zone!=x"],
            "Platforms": [{"OS": "linux", "Architecture": "amd64"}],
            "Preferences": [{"Spread": {"SpreadDescriptor": "node.labels.zone"}}]}}),
        json!([]),
    ));
}

#[test]
#[ignore = "large: for timing"]
fn five_thousand_refusals_of_a_thousand_nodes() {
    let (nodes, spec) = (thousand(), placed(json!({"Constraints": ["node.labels.zone==nowhere"]})));
    let placer = Placer::new(&nodes);
    for _ in 0..5_000 {
        assert!(placer.place(&demand(service(1), &spec)).is_err());
    }
}

/// Regression: an update evicted an unrelated task because the old task and its waiting replacement
/// were both counted.
#[test]
fn who_waits_for_the_end_of_another_crowds_nobody_out() {
    let nodes = cluster(1, |_, n| n.fact.memory_bytes = 4 * GIB);
    let (big, small) = (reserving(3), reserving(1));
    let mut placer = Placer::new(&nodes);
    placer.occupy(id(1), service(1), &big);
    placer.occupy(id(1), service(2), &small);
    placer.occupy_in_turn(id(1), service(1), &big);
    assert_eq!((placer.check(id(1), &small), placer.check(id(1), &big)), (Ok(()), Ok(())));
    assert!(placer.place(&demand(service(3), &small)).is_err(), "the node has no capacity for a new task");
    placer.occupy(id(1), service(3), &small);
    assert!(placer.check(id(1), &small).is_err());
}
