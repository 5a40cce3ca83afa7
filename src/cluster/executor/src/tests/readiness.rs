//! Tests of the readiness of containers without a health check.

use super::*;
use TaskPhase::{Running, Shutdown, Starting};

fn publishing_all(ports: impl IntoIterator<Item = u16>) -> ServiceSpec {
    ServiceSpec {
        ports: ports
            .into_iter()
            .flat_map(|port| publishing(port).ports)
            .collect(),
        ..spec()
    }
}

/// Returns the status of another task of the service.
fn other(phase: TaskPhase, open: &[u16]) -> TaskStatus {
    let open_ports = Some(open.iter().copied().collect());
    TaskStatus {
        phase,
        open_ports,
        ..TaskStatus::new(task_id(2), LOCAL_NODE, WallTime(0))
    }
}

fn assignment_beside(
    others: &[TaskStatus],
    desired: DesiredState,
    spec: ServiceSpec,
) -> Assignment {
    let others: Vec<_> = others.iter().filter_map(ServedPorts::of).collect();
    Assignment {
        readiness: ReadinessPorts::new(&spec.ports, spec.route_targets(), others.iter()),
        ..assignment(1, desired, spec)
    }
}

/// Starts task 1, which publishes the ports 4000 and 5000, and runs it for a second.
fn start(closed: &[u16], others: &[TaskStatus]) -> Harness {
    let mut harness = Harness::new();
    harness.engine.behaviour.closed_ports = closed.iter().copied().collect();
    harness.assign(assignment_beside(
        others,
        DesiredState::Running,
        publishing_all([4000, 5000]),
    ));
    harness.run(secs(1));
    harness
}

/// Returns the phase, the open ports and the closed ports of task 1.
fn state(harness: &Harness) -> (TaskPhase, Vec<u16>, Vec<u16>) {
    let status = harness.status(1);
    assert_eq!(status.attempt, 0);
    (
        status.phase,
        status.open_ports.iter().flatten().copied().collect(),
        status.closed_ports.iter().copied().collect(),
    )
}

#[test]
fn first_task_runs_once_any_port_is_open() {
    for (open, closed) in [(4000, 5000), (5000, 4000)] {
        let mut harness = start(&[4000, 5000], &[]);
        harness.run(secs(20));
        assert_eq!(
            (harness.phase(1), harness.status(1).message.as_str()),
            (Starting, "waiting for port 4000, 5000")
        );
        harness.engine.behaviour.closed_ports.remove(&open);
        harness.run(secs(1));
        assert_eq!(state(&harness), (Running, vec![open], vec![closed]));
    }
}

#[test]
fn task_with_only_closed_ports_runs_after_the_wait_and_never_fails() {
    let mut harness = start(&[4000, 5000], &[]);
    harness.run(secs(58));
    assert_eq!(harness.phase(1), Starting);
    harness.run(secs(2));
    assert_eq!(state(&harness), (Running, vec![], vec![4000, 5000]));
    let statuses = harness.statuses.len();
    let ops = harness.ops.len();
    harness.run(secs(600));
    assert_eq!(
        harness.statuses.len(),
        statuses,
        "probes of closed ports write nothing"
    );
    assert!(
        harness.ops.len() - ops < 130,
        "{} operations",
        harness.ops.len() - ops
    );
}

#[test]
fn port_that_opens_minutes_later_is_reported_also_after_agent_restart() {
    let mut harness = start(&[4000], &[]);
    harness.run(secs(300));
    harness.restart_agent();
    harness.run(secs(300));
    assert_eq!(state(&harness), (Running, vec![5000], vec![4000]));
    harness.engine.behaviour.closed_ports.clear();
    harness.run(secs(6));
    assert_eq!(state(&harness), (Running, vec![4000, 5000], vec![]));
    let ops = harness.ops.len();
    harness.run(secs(60));
    assert_eq!(harness.ops.len(), ops, "open ports are not probed again");
}

#[test]
fn task_waits_for_ports_that_other_tasks_serve() {
    let with_health_check = TaskStatus {
        open_ports: None,
        ..other(Running, &[])
    };
    for old in [
        other(Running, &[4000, 5000]),
        other(Shutdown, &[4000, 5000]),
        with_health_check,
    ] {
        let mut harness = start(&[4000], &[old]);
        harness.run(secs(30));
        assert_eq!(state(&harness), (Starting, vec![5000], vec![4000]));
        assert_eq!(harness.status(1).message, "waiting for port 4000");
        harness.engine.behaviour.closed_ports.clear();
        harness.run(secs(1));
        assert_eq!(state(&harness), (Running, vec![4000, 5000], vec![]));
    }
}

#[test]
fn wait_for_served_port_is_bounded() {
    let mut harness = start(&[4000], &[other(Running, &[4000, 5000])]);
    harness.run(secs(60));
    assert_eq!(state(&harness), (Running, vec![5000], vec![4000]));
}

#[test]
fn ports_that_are_closed_in_running_tasks_cause_no_wait() {
    assert_eq!(
        state(&start(&[4000], &[other(Running, &[5000])])),
        (Running, vec![5000], vec![4000])
    );
    assert_eq!(
        state(&start(&[4000, 5000], &[other(Running, &[])])),
        (Running, vec![], vec![4000, 5000])
    );
    for not_running in [other(Starting, &[]), other(TaskPhase::Failed, &[])] {
        assert_eq!(start(&[4000, 5000], &[not_running]).phase(1), Starting);
    }
}

#[test]
fn task_does_not_wait_for_a_replaced_task_that_has_stopped() {
    for (open_before, closed) in [(&[4000][..], vec![4000]), (&[], vec![4000, 5000])] {
        let mut harness = Harness::new();
        harness.engine.behaviour.closed_ports = closed.into_iter().collect();
        let spec = || publishing_all([4000, 5000]);
        harness.assign(assignment_beside(
            &[other(Running, open_before)],
            DesiredState::Ready,
            spec(),
        ));
        harness.assign(assignment_beside(&[], DesiredState::Running, spec()));
        harness.run(secs(10));
        assert_eq!(state(&harness).0, Running, "{open_before:?}");
    }
}

#[test]
fn starting_task_with_open_port_is_deregistered_before_it_stops() {
    for restarts in [false, true] {
        let mut harness = start(&[4000], &[other(Running, &[4000, 5000])]);
        if restarts {
            harness.restart_agent();
        }
        harness.set_desired(1, DesiredState::Shutdown);
        harness.run(secs(1));
        assert_eq!(
            (harness.phase(1), harness.deregistrations.len()),
            (Shutdown, 1)
        );
    }
}

#[test]
fn ports_published_later_are_probed_at_once() {
    let mut harness = Harness::running(spec());
    harness.engine.behaviour.closed_ports = [4000].into();
    let mut publish = |ports: &[u16]| {
        let readiness = ReadinessPorts::new(
            &publishing_all(ports.iter().copied()).ports,
            BTreeSet::new(),
            std::iter::empty(),
        );
        harness.assign(Assignment {
            readiness,
            ..assignment(1, DesiredState::Running, spec())
        });
        harness.run(Duration::from_millis(50));
        let state = state(&harness);
        harness.run(secs(60));
        state
    };
    assert_eq!(publish(&[4000]), (Running, vec![], vec![4000]));
    assert_eq!(publish(&[4000, 5000]), (Running, vec![5000], vec![4000]));
    assert_eq!(publish(&[5000]), (Running, vec![5000], vec![]));
}

#[test]
fn run_of_ports_is_probed_only_at_its_lowest_ports_and_only_during_the_start() {
    let mut harness = Harness::new();
    harness.engine.behaviour.closed_ports = (100..200).collect();
    harness.assign(assignment(
        1,
        DesiredState::Running,
        publishing_all(100..200),
    ));
    harness.run(secs(30));
    assert_eq!(state(&harness), (Starting, vec![], (100..132).collect()));
    harness.run(secs(31));
    let ops = harness.ops.len();
    harness.run(secs(60));
    assert_eq!(
        (state(&harness), harness.ops.len()),
        ((Running, vec![], vec![]), ops)
    );
}

#[test]
fn paused_container_is_reported_and_keeps_its_attempt() {
    let mut harness = Harness::running(spec());
    let name = harness.container_name(1, 0);

    for (health, is_paused) in [(Health::Paused, true), (Health::Starting, false)] {
        harness.engine.set_health(&name, health, harness.mono);
        harness.run(secs(600));

        let status = harness.status(1);
        assert_eq!((status.attempt, status.phase), (0, Running));
        assert_eq!(status.is_paused, is_paused);
    }
}

#[test]
fn container_paused_while_starting_keeps_its_start_period() {
    let mut harness = Harness::new();
    harness.engine.behaviour.health = Health::Starting;
    harness.assign(assignment(1, DesiredState::Running, spec()));
    harness.run(secs(3));
    let name = harness.container_name(1, 0);

    for (health, phase) in [
        (Health::Paused, Starting),
        (Health::Unhealthy, Starting),
        (Health::Healthy, Running),
    ] {
        harness.engine.set_health(&name, health, harness.mono);
        harness.run(secs(3));

        let status = harness.status(1);
        assert_eq!((status.attempt, status.phase), (0, phase));
    }
}

fn routing_to(target: u16) -> ServiceSpec {
    let route = peer_model::spec::Route::parse(&format!("host=a.com,target={target}")).unwrap();
    ServiceSpec {
        routes: vec![route],
        ..spec()
    }
}

#[test]
fn task_with_only_a_route_waits_for_its_target() {
    let mut harness = Harness::new();
    harness.engine.behaviour.closed_ports = [4000].into();
    harness.assign(assignment(1, DesiredState::Running, routing_to(4000)));
    harness.run(secs(20));
    assert_eq!(state(&harness), (Starting, vec![], vec![4000]));

    harness.engine.behaviour.closed_ports.clear();
    harness.run(secs(1));
    assert_eq!(state(&harness), (Running, vec![4000], vec![]));
}

#[test]
fn closed_route_target_of_healthy_task_is_reported_but_decides_nothing() {
    let mut harness = Harness::new();
    harness.engine.behaviour.health = Health::Healthy;
    harness.engine.behaviour.closed_ports = [4000].into();
    harness.assign(assignment(1, DesiredState::Running, routing_to(4000)));
    harness.run(secs(20));
    assert_eq!(state(&harness), (Running, vec![], vec![4000]));

    harness.engine.behaviour.closed_ports.clear();
    harness.run(secs(6));
    assert!(harness.status(1).closed_ports.is_empty());
    assert_eq!(harness.status(1).open_ports, None);

    let ops = harness.ops.len();
    harness.run(secs(60));
    assert_eq!(harness.ops.len(), ops, "an open target is not probed again");
}

#[test]
fn published_port_of_healthy_task_counts_as_closed_until_it_opens() {
    let mut harness = Harness::new();
    harness.engine.behaviour.health = Health::Healthy;
    harness.engine.behaviour.closed_ports = [4000].into();
    let spec = publishing_all([4000, 5000]);
    harness.assign(assignment(1, DesiredState::Running, spec));
    harness.run(secs(20));

    let mut statuses = harness.statuses.iter();
    let first_running = statuses.find(|status| status.phase == Running).unwrap();
    assert_eq!(first_running.closed_ports, [4000, 5000].into());
    assert_eq!(state(&harness), (Running, vec![], vec![4000]));
    assert!(harness.status(1).has_opened(5000));
}

/// The task's own revision has no route, and its service has just lost the route.
#[test]
fn task_is_deregistered_after_its_later_route_was_removed() {
    let mut harness = Harness::running(spec());
    harness.assign(Assignment {
        ingress: true,
        ..assignment(1, DesiredState::Running, spec())
    });

    harness.assign(assignment(1, DesiredState::Shutdown, spec()));
    harness.run(secs(1));

    assert_eq!(harness.phase(1), Shutdown);
    assert_eq!(harness.deregistrations.len(), 1);
}

/// Starts task 1 with a UDP port, on a node that confirms no routes, and runs it for a second.
fn start_without_routes(health: Health) -> Harness {
    let mut dns = publishing(53);
    dns.ports[0].protocol = Protocol::Udp;

    let mut harness = Harness::new();
    harness.auto_confirm_routing = false;
    harness.engine.behaviour.health = health;
    harness.assign(assignment_beside(&[], DesiredState::Running, dns));
    harness.run(secs(1));
    harness
}

#[test]
fn udp_task_runs_only_once_its_node_forwards_to_it() {
    for health in [Health::None, Health::Healthy] {
        let mut harness = start_without_routes(health);
        assert_eq!(harness.phase(1), Starting);

        harness.confirm_routes(1);
        assert_eq!(harness.phase(1), Running);
    }
}

#[test]
fn udp_task_runs_after_timeout_if_routes_are_never_applied() {
    let mut harness = start_without_routes(Health::None);
    harness.run(crate::route_wait::ROUTE_WAIT_TIMEOUT);

    assert_eq!(harness.phase(1), Running);
}
