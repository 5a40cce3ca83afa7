//! Tests of releases that do not open a port which the old tasks served.

use super::*;
use peer_model::limits::PORT_WAIT;

/// Returns a spec that publishes each pair of a published port and its target.
fn with_ports(spec: ServiceSpec, ports: &[(u16, u16)]) -> ServiceSpec {
    let ports: Vec<_> = ports
        .iter()
        .map(|(published, target)| json!({"PublishedPort": published, "TargetPort": target}))
        .collect();
    let text = json!({
        "Name": "web",
        "TaskTemplate": {"ContainerSpec": {"Image": "web"}},
        "EndpointSpec": {"Ports": ports},
    });

    ServiceSpec {
        ports: parse(&text.to_string()).unwrap().ports,
        ..spec
    }
}

/// Returns a spec with the target 80. Its containers listen on the numbers in `tag`.
fn web(tag: &'static str, deployment: Deployment) -> ServiceSpec {
    with_ports(Deployment { tag, ..deployment }.spec(), &[(8000, 80)])
}

fn one_replica() -> Deployment {
    Deployment {
        replicas: 1,
        ..Deployment::default()
    }
}

impl Harness {
    /// Runs the cluster, whose tasks listen on the numbers in their tag, as in `80-81`. With the
    /// word `healthy`, they have a health check.
    fn run_with_probes(&mut self, duration: Duration) {
        for _ in 0..duration.as_millis() / TICK.as_millis() {
            self.reconcile_and_apply();
            self.step_workers();
            self.probe_ports();

            let placement = &mut self.placement;
            placement.volumes.append(&mut placement.uncommitted);
            self.mono = self.mono + TICK;
        }
    }

    fn probe_ports(&mut self) {
        for (id, status) in &mut self.status {
            if status.phase != TaskPhase::Running {
                continue;
            }

            let spec = &self.specs[&self.tasks[id].revision];
            let image = &spec.task.container.image;
            let words = image.split([':', '-']);
            let listening: BTreeSet<u16> = words.filter_map(|word| word.parse().ok()).collect();
            let probed: BTreeSet<u16> = spec.ports.iter().map(|port| port.target).collect();

            status.closed_ports = &probed - &listening;
            if image.contains("healthy") {
                status.open_route_targets = &probed & &listening;
            } else {
                status.open_ports = Some(&probed & &listening);
            }
        }
    }

    /// Deploys `spec`, and runs until a closed port has failed the update.
    fn release(&mut self, spec: ServiceSpec) -> RevisionId {
        let revision = self.deploy_spec(spec);
        self.run_with_probes(PORT_WAIT + 5 * MONITOR);
        revision
    }

    #[track_caller]
    fn assert_fails_for_port(&self, port: u16) {
        let verdict = self.verdict();
        let (RolloutVerdict::Paused(cause)
        | RolloutVerdict::RolledBack(cause)
        | RolloutVerdict::Failed(cause)) = &verdict
        else {
            panic!("{verdict:?}");
        };
        assert!(cause.contains(&format!("port {port} is closed")), "{cause}");
    }
}

fn start(spec: ServiceSpec) -> Harness {
    let mut harness = Harness::with_spec(3, spec);
    harness.run_with_probes(2 * MONITOR);
    assert_eq!(harness.verdict(), RolloutVerdict::Converged);
    harness
}

#[test]
fn update_with_lost_port_fails_and_old_revision_serves() {
    for (replicas, order, failure_action, old_tag, new_tag) in [
        (1, "stop-first", "pause", "80", "deaf"),
        (1, "stop-first", "rollback", "80", "deaf"),
        (1, "start-first", "pause", "healthy-80", "healthy"),
        (3, "stop-first", "pause", "healthy-80", "deaf"),
        (3, "start-first", "rollback", "80", "healthy"),
    ] {
        let deployment = Deployment {
            replicas,
            order,
            failure_action,
            ..Deployment::default()
        };
        let mut harness = start(web(old_tag, deployment));
        let old = harness.service.current;

        harness.deploy_spec(web(new_tag, deployment));
        harness.run_with_probes(PORT_WAIT - MONITOR);
        let stopped = usize::from(order == "stop-first");
        assert_eq!(harness.verdict(), RolloutVerdict::InProgress);
        assert_eq!(harness.serving_count(old), replicas as usize - stopped);

        harness.run_with_probes(5 * MONITOR);
        harness.assert_fails_for_port(80);
        assert_eq!(harness.serving_count(old), replicas as usize);
        assert_eq!(harness.serving().len(), replicas as usize);
    }
}

#[test]
fn tolerated_lost_port_ends_the_update_as_failed() {
    for order in ["stop-first", "start-first"] {
        let deployment = Deployment {
            replicas: 2,
            order,
            failure_action: "continue",
            ..Deployment::default()
        };
        let mut harness = start(web("80", deployment));

        harness.release(web("deaf", deployment));
        harness.run_with_probes(PORT_WAIT);

        harness.assert_fails_for_port(80);
    }
}

#[test]
fn port_is_lost_only_if_its_clients_were_served() {
    let spec = |tag, ports| with_ports(web(tag, one_replica()), ports);
    let both = &[(8000, 80), (8001, 81)][..];

    for (old, new, lost) in [
        (spec("deaf", both), spec("still-deaf", both), None),
        (spec("80", both), spec("new-80", both), None),
        (spec("80-81", both), spec("80", both), Some(81)),
        (spec("80-81", both), spec("80", &[(8000, 80)]), None),
        (spec("80", both), spec("worker", &[(8001, 81)]), None),
        (spec("80", both), spec("90", &[(8000, 90)]), None),
        (
            spec("80", both),
            spec("81", &[(8000, 90), (8001, 81)]),
            Some(90),
        ),
        (spec("80", both), spec("deaf", &[(9000, 90)]), Some(90)),
    ] {
        let mut harness = start(old);
        harness.release(new);

        match lost {
            Some(port) => harness.assert_fails_for_port(port),
            None => assert_eq!(harness.verdict(), RolloutVerdict::Converged),
        }
    }
}

#[test]
fn rollback_does_not_wait_for_a_port() {
    let mut harness = start(web("deaf", one_replica()));
    let old = harness.service.current;
    let new = harness.release(web("80", one_replica()));

    harness.service.current = old;
    harness.service.previous = Some(new);
    harness.service.rolled_back = true;
    harness.service.rejection = None;
    harness.run_with_probes(3 * MONITOR);

    assert_eq!(harness.verdict(), RolloutVerdict::Converged);
}

#[test]
fn new_image_with_closed_port_keeps_its_volume_and_fails_each_retry() {
    let database = |tag| {
        let spec = spec_with(1, with_volume("data", tag), json!({}));
        with_ports(spec, &[(8000, 80)])
    };
    let mut harness = Harness::with_spec(3, database("80"));
    harness.run_with_probes(5 * MONITOR);

    for tag in ["converting", "converting", "deaf"] {
        harness.release(database(tag));

        harness.assert_fails_for_port(80);
        let running = &harness.specs[&harness.serving()[0].revision];
        assert_eq!(running.task.container.image, format!("web:{tag}"));
    }
}
