//! Simulator tests: determinism, scripted faults, large clusters and the exemptions.

use crate::planned_op;
use netsim::sim::exemptions::Exemption;
use netsim::sim::generate::{Profile, RunSize, generate_plan};
use netsim::sim::plan::{Change, Fault, Op, Plan, PlannedFault, ServiceParams};
use netsim::sim::run::{TraceLevel, run};
use netsim::sim::scale::churn::{self, Churn, StateSize};
use netsim::sim::scale::cluster::BenchCluster;
use netsim::sim::trace::TimelineEvent;
use std::path::Path;

const SIZE: RunSize = RunSize { nodes: 5, secs: 60 };

#[test]
fn same_plan_produces_same_hash() {
    for profile in Profile::ALL {
        let plan = generate_plan(4, profile, SIZE);
        let first = run(&plan, TraceLevel::Off);
        let second = run(&plan, TraceLevel::Events);
        assert_eq!(
            (first.hash, first.events, first.violation),
            (second.hash, second.events, second.violation)
        );
    }
}

#[test]
fn plan_round_trips_through_toml() {
    for profile in Profile::ALL {
        let plan = generate_plan(7, profile, SIZE);
        assert_eq!(Plan::parse(&plan.to_toml().unwrap()).unwrap(), plan);
    }
}

#[test]
fn plan_with_unknown_key_is_rejected() {
    let text = generate_plan(7, Profile::Storm, SIZE).to_toml().unwrap();
    for table in [
        "[conditions]\n",
        "[[ops]]\n",
        "[ops.spec]\n",
        "[[faults]]\n",
    ] {
        assert!(text.contains(table), "{table}");
        assert!(
            Plan::parse(&text.replace(table, &format!("{table}typo = 1\n"))).is_err(),
            "{table}"
        );
    }
}

/// Until the voter set grows, the first node is the only voter. If that node failed permanently,
/// the cluster could not elect a leader.
#[test]
fn new_cluster_has_three_voters_within_one_second() {
    for seed in 1..21 {
        let secs = BenchCluster::time_to_three_voters(3, seed);
        println!("seed {seed}: {secs} s");
        assert!(
            secs <= 1.0,
            "seed {seed}: reaching three voters took {secs} s"
        );
    }
}

#[test]
fn write_reaches_every_node_within_one_second() {
    let (mut cluster, ..) = BenchCluster::join(10, 1);

    let times = cluster.measure_update_propagation(3);

    // A median of zero means that the measurement has watched the previous version.
    assert!(
        times.quantile(0.5) > 0.0 && times.quantile(1.0) < 1.0,
        "{times:?}"
    );
}

/// A node has at most six neighbors, and a voter also has links to the four other voters.
#[test]
fn links_and_traffic_of_idle_node_do_not_grow_with_cluster() {
    let [small, large] = [40, 80].map(|nodes| {
        let (mut cluster, ..) = BenchCluster::join(nodes, 1);
        cluster.run(20_000_000);

        let traffic = cluster.measure_idle_traffic(30);
        assert_eq!(cluster.violation(), None);
        assert!(
            traffic.max_links <= 10 && traffic.dials == 0.0,
            "{nodes} nodes: {traffic:?}"
        );
        traffic
    });
    assert!(large.bytes < 1.3 * small.bytes, "{small:?} and {large:?}");
}

#[test]
fn removed_nodes_and_names_leave_only_node_ids_and_old_keys() {
    const NODES: usize = 200;
    let Churn {
        before,
        after,
        banned_by_new_node,
        violation,
    } = churn::measure(NODES, NODES / 5, 1);
    println!("before: {before:?}\nafter: {after:?}");
    assert_eq!(violation, None);

    // One entry for each request: the global service, two for each node and four for each name.
    let audit_entries = 1 + 2 * NODES + 4 * (NODES / 5);
    let records = before.records + 1;
    let disk_bytes = after.disk_bytes;
    assert_eq!(
        after,
        StateSize {
            records,
            audit_entries,
            key_records: 2,
            disk_bytes,
            ..before
        }
    );

    // Each removal adds at most a node id and a cluster key with its id.
    assert!(after.disk_bytes <= before.disk_bytes + (16 + 41) * NODES + 256);
    assert_eq!(banned_by_new_node, NODES);
}

/// Two nodes create each name again at the same time. The delays cover every step of the
/// collection of the removed service's records.
#[test]
fn invariants_hold_when_names_are_created_again_during_collection() {
    for (seed, profile) in [(1, Profile::Calm), (2, Profile::One), (3, Profile::Swarm)] {
        let mut plan = generate_plan(
            seed,
            profile,
            RunSize {
                nodes: 5,
                secs: 240,
            },
        );
        plan.conditions.tombstone_retention_s = Some(15);

        for n in 0..30 {
            let service = format!("again{n}");
            let create = || Op::Create {
                service: service.clone(),
                spec: ServiceParams::plain(0, 0),
            };
            let again_ms = 50_000 + 6_000 * n as u64;
            let remove = Op::RemoveService {
                service: service.clone(),
            };
            let ops = [
                (8_000, n, create()),
                (10_000, n, remove),
                (again_ms, n, create()),
                (again_ms, n + 1, create()),
            ];
            for (at_ms, node, op) in ops {
                plan.ops.push(planned_op(at_ms, node % 5, op));
            }
        }

        assert_eq!(run(&plan, TraceLevel::Off).violation, None, "seed {seed}");
    }
}

/// Collection needs an acknowledgement from every member, including those that are not neighbors.
#[test]
fn large_cluster_collects_tombstones() {
    let secs = BenchCluster::time_to_collect_tombstones(36, 1);
    assert!(secs.is_some_and(|secs| secs > 10.0), "{secs:?}");
}

/// The first node leads at the start, and the new service gives it tasks to write.
#[test]
fn leader_that_cannot_make_progress_is_replaced() {
    const DAYS_MS: i64 = 3 * 24 * 60 * 60 * 1_000;
    let node = 0;
    let duration_ms = 40_000;
    let jump = |offset_ms| Fault::LargeClockJump {
        node,
        offset_ms,
        duration_ms,
        replace_after_ms: 1_000,
    };
    let stuck_disk = Fault::DiskSlow {
        node,
        extra_ms: duration_ms,
        duration_ms,
    };

    for fault in [
        jump(DAYS_MS),
        jump(-DAYS_MS),
        Fault::DiskFull { node, duration_ms },
        stuck_disk,
    ] {
        let mut plan = generate_plan(1, Profile::Calm, SIZE);
        plan.conditions.workers.clear();
        let op = Op::Create {
            service: "web".to_owned(),
            spec: ServiceParams::plain(3, 0),
        };
        plan.ops = vec![planned_op(16_000, 1, op)];
        plan.faults = vec![PlannedFault {
            at_ms: 15_000,
            fault: fault.clone(),
        }];

        let outcome = run(&plan, TraceLevel::Events);
        assert_eq!(outcome.violation, None, "{fault:?}");

        let elections = outcome
            .trace
            .marks
            .iter()
            .filter_map(|(at_us, event)| match event {
                TimelineEvent::Lease(leader, Some(_)) => Some((at_us / 1_000_000, *leader)),
                _ => None,
            });
        let elections: Vec<_> = elections.collect();
        assert!(
            matches!(elections[..], [(0, 0), (16..26, 1..)]),
            "{fault:?}: {elections:?}"
        );
    }
}

/// Both replicas run on the node that fails, and a client sends requests throughout.
#[test]
fn either_of_two_nodes_serves_within_ten_seconds_of_losing_the_other() {
    const FAILS_AT_S: u64 = 30;
    for (seed, survivor) in (1..11).flat_map(|seed| [(seed, 0), (seed, 1)]) {
        let mut plan = generate_plan(seed, Profile::Calm, RunSize { nodes: 2, secs: 90 });
        plan.conditions.workers.clear();

        let availability = |to: &str| Op::Availability {
            target: survivor,
            to: to.to_owned(),
        };
        let create = Op::Create {
            service: "web".to_owned(),
            spec: ServiceParams::plain(2, 8_000),
        };
        let ops = [
            (3_000, availability("pause")),
            (4_000, create),
            (20_000, availability("active")),
        ];
        plan.ops = ops.map(|(at_ms, op)| planned_op(at_ms, 0, op)).into();

        let fault = Fault::PowerOffOthers {
            survivors: vec![survivor],
            down_ms: 30_000,
        };
        plan.faults = vec![PlannedFault {
            at_ms: FAILS_AT_S * 1_000,
            fault,
        }];
        plan.conditions.engine_latency_us = 10_000;
        plan.conditions.rebalance_delay_s = None;

        let outcome = run(&plan, TraceLevel::Events);
        assert_eq!(outcome.violation, None, "seed {seed}, survivor {survivor}");

        let started_at_us = outcome.trace.marks.iter().find_map(|(at_us, event)| {
            let is_start_on_survivor = matches!(
                event,
                TimelineEvent::Container { node, running: true, .. } if *node == survivor
            );
            is_start_on_survivor.then_some(*at_us)
        });
        let secs = started_at_us.unwrap() as f64 / 1e6 - FAILS_AT_S as f64;
        println!("seed {seed}: n{survivor} started a replica after {secs:.1} s");
        assert!(
            (0.0..9.0).contains(&secs),
            "seed {seed}, survivor {survivor}: {secs} s"
        );
    }
}

/// The other nodes have CPUs to spare, but the service's spec rules them out.
#[test]
fn cluster_converges_when_task_of_lost_node_fits_nowhere_else() {
    let with_host_port = ServiceParams {
        host_port: 9_000,
        ..ServiceParams::plain(3, 0)
    };
    let with_constraint = ServiceParams {
        excluded_node: Some("n0".to_owned()),
        reserve_milli_cpus: 1_500,
        ..ServiceParams::plain(4, 0)
    };

    for spec in [with_host_port, with_constraint] {
        let service = "web".to_owned();
        let mut plan = crate::trust::plan(3, 40, vec![(5, Op::Create { service, spec })]);
        plan.conditions.keep_nodes_down = true;
        plan.faults = vec![PlannedFault {
            at_ms: 30_000,
            fault: Fault::Crash {
                node: 2,
                down_ms: 60_000,
                power_loss: true,
            },
        }];

        let outcome = run(&plan, TraceLevel::Off);

        assert_eq!(outcome.violation, None);
        assert_eq!(outcome.running_images["app:1"], 2);
    }
}

const UPDATE_AT_S: u64 = 90;

/// Returns a plan in which a service with two ports and three replicas is updated under load.
fn two_port_update(seed: u64, profile: Profile, suffix: &str) -> Plan {
    let mut plan = generate_plan(
        seed,
        profile,
        RunSize {
            nodes: 3,
            secs: 150,
        },
    );

    let service = "web".to_owned();
    let image = format!("app:1-{suffix}");
    let spec = ServiceParams {
        image,
        second_port: 8_001,
        start_first: seed > 2,
        ..ServiceParams::plain(3, 8_000)
    };
    let update = Op::Update {
        service: service.clone(),
        change: Change::Image(format!("app:2-{suffix}")),
    };
    let ops = [
        (4_000, Op::Create { service, spec }),
        (UPDATE_AT_S * 1_000, update),
    ];
    plan.ops = ops.map(|(at_ms, op)| planned_op(at_ms, 0, op)).into();

    plan.conditions.engine_latency_us = 10_000;
    plan.conditions.client_interval_ms = 100;
    plan.conditions.rebalance_delay_s = None;
    plan
}

#[test]
fn update_waits_for_late_port_but_not_for_closed_port() {
    for (suffix, expected_secs) in [("late", 16..40), ("half", 0..16), ("deaf", 0..16)] {
        for seed in 1..5 {
            let outcome = run(
                &two_port_update(seed, Profile::Calm, suffix),
                TraceLevel::Events,
            );
            assert_eq!(outcome.violation, None, "{suffix}, seed {seed}");

            let starts = outcome.trace.marks.iter().filter_map(|(at_us, event)| {
                matches!(event, TimelineEvent::Container { running: true, .. })
                    .then_some(at_us / 1_000_000)
            });
            let starts: Vec<u64> = starts.collect();
            assert_eq!(
                starts.len(),
                6,
                "{suffix}, seed {seed}: no task is restarted: {starts:?}"
            );
            assert!(
                expected_secs.contains(&(starts[5] - UPDATE_AT_S)),
                "{suffix}, seed {seed}: {starts:?}"
            );
        }
    }
}

#[test]
fn invariants_hold_with_late_and_closed_ports_and_faults() {
    for (seed, suffix) in
        (1..5).flat_map(|seed| ["late", "half", "deaf"].map(|suffix| (seed, suffix)))
    {
        let outcome = run(
            &two_port_update(seed, Profile::Swarm, suffix),
            TraceLevel::Off,
        );
        assert_eq!(outcome.violation, None, "{suffix}, seed {seed}");
    }
}

/// The service has no port and no network, so only its route requires a deregistration (E1).
#[test]
fn update_of_service_with_only_a_route_fails_no_request() {
    for seed in 1..5 {
        let mut plan = two_port_update(seed, Profile::Calm, "slow");
        let Op::Create { spec, .. } = &mut plan.ops[0].op else {
            panic!("the plan starts with the service");
        };
        spec.port = 0;
        spec.second_port = 0;
        spec.has_route = true;

        let outcome = run(&plan, TraceLevel::Off);
        assert_eq!(outcome.violation, None, "seed {seed}");
        assert!(outcome.requests > 100, "seed {seed}: the route had no use");
    }
}

/// Regression: the majority accepted the minority's old reports about members that were not
/// neighbors.
#[test]
fn healed_partition_marks_no_node_of_majority_down() {
    let (mut cluster, ..) = BenchCluster::join(60, 1);
    cluster.run(20_000_000);
    for cut_ms in [6_000, 6_700, 8_000] {
        assert_eq!(
            cluster.measure_false_positives_in_majority(cut_ms),
            0,
            "after {cut_ms} ms"
        );
    }
}

#[test]
fn overload_of_all_nodes_marks_none_down_and_detection_recovers() {
    for (nodes, cost_ms) in [(5, 400), (25, 100), (25, 400), (40, 100), (40, 400)] {
        let (mut cluster, ..) = BenchCluster::join(nodes, 1);
        cluster.run(20_000_000);
        assert_eq!(
            cluster.measure_overload(cost_ms, 40),
            0,
            "{nodes} nodes, {cost_ms} ms per event"
        );

        let (times, false_positives) = cluster.measure_crash_detection(3);
        assert!(
            times.quantile(0.5) < 3.5 && false_positives == 0,
            "{nodes} nodes: {times:?}"
        );
        assert_eq!(cluster.violation(), None);
    }
}

/// A change to the core shifts the timing of a run, so each plan is tried with several seeds. If no
/// seed fails any more, the limitation may be gone: sweep without the exemption, and remove it.
#[test]
fn every_exemption_has_a_plan_that_fails_without_it() {
    let dir = Path::new(env!("CARGO_MANIFEST_DIR")).join("seeds/limitations");
    for exemption in Exemption::ALL {
        let name = exemption.name();
        let text = std::fs::read_to_string(dir.join(format!("{name}.toml"))).unwrap();
        let plan = Plan::parse(&text).unwrap();
        assert_eq!(plan.without_exemption, Some(*exemption));

        let violation = |plan: &Plan| {
            run(plan, TraceLevel::Off)
                .violation
                .map(|violation| violation.invariant)
        };
        let mut variants = (plan.seed..plan.seed + 200).map(|seed| Plan {
            seed,
            ..plan.clone()
        });
        let failing = variants.find(|variant| violation(variant).as_ref() == Some(&plan.invariant));
        let failing =
            failing.unwrap_or_else(|| panic!("{name} no longer violates {}", plan.invariant));
        if failing.seed != plan.seed {
            println!(
                "{name}: to speed up this test, store the seed {} in its plan",
                failing.seed
            );
        }

        assert_eq!(
            violation(&Plan {
                without_exemption: None,
                ..failing
            }),
            None,
            "{name} with its exemption"
        );
    }
}

/// Returns a plan that restores all three voters which have stored the latest term.
fn majority_restored_at_once() -> Plan {
    let text = include_str!("../../seeds/expected-failures/majority-restored-at-once.toml");
    Plan::parse(text).unwrap()
}

/// This is an expected failure. Recovery reads the voters' disks, and none of them has the term any
/// more. No exemption avoids the situation, so a sweep that reaches it fails.
#[test]
fn terms_decrease_when_every_disk_with_latest_term_is_restored() {
    let plan = majority_restored_at_once();

    let violation = run(&plan, TraceLevel::Off).violation;

    assert_eq!(violation.expect("the plan must fail").invariant, "L2");
}

#[test]
fn terms_increase_when_one_disk_keeps_latest_term() {
    for kept in 0..3 {
        let mut plan = majority_restored_at_once();
        let position = plan.faults.iter().position(
            |planned| matches!(planned.fault, Fault::DiskRollback { node, .. } if node == kept),
        );
        plan.faults.remove(position.unwrap());

        let violation = run(&plan, TraceLevel::Off).violation;

        assert_eq!(violation, None, "n{kept} keeps its disk");
    }
}
