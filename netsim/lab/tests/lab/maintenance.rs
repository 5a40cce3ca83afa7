//! Reboots, and restarts of a socket-activated engine, under a real systemd.

use crate::machines::Fixture;
use crate::setup_teardown::{assert_lab_fails, lab_ok};
use crate::support::start_load;
use netsim_lab::image;

/// The port of a global service.
const GLOBAL_PORT: u16 = 9_000;
/// The port of a service with one replica.
const SINGLE_PORT: u16 = 9_001;

/// Waits until `script` succeeds on machine 1, and prints `expected`.
#[track_caller]
fn wait_for_output(machines: &Fixture, script: &str, expected: &str) {
    machines.wait_until(&format!("`{script}` prints {expected:?}"), || {
        let output = machines.try_run(1, script);
        String::from_utf8_lossy(&output.stdout).trim() == expected
    });
}

/// Waits until the service `everywhere` has this many replicas that receive traffic.
#[track_caller]
fn wait_for_global_routes(machines: &Fixture, count: usize) {
    let script = "peer mesh ls | grep everywhere | grep -c routable";
    wait_for_output(machines, script, &count.to_string());
}

/// Returns the id of the service's task on a node.
fn task_on(machines: &Fixture, service: &str, node: usize) -> String {
    let filters = format!("-f desired-state=running -f node=node{node}");
    machines.run(
        1,
        &format!("peer service ps -q {filters} {service} | head -n 1"),
    )
}

/// Forms a cluster of three. The services `single` and `pinned` run on node 2.
fn deploy(machines: &Fixture) {
    machines.copy_release(1);
    machines.run(1, "sh release/install.sh release/peer-*-linux-*.tar.gz");
    machines.run(1, "peer node add --init root@node1 root@node2 root@node3");

    let image = image("1");
    let on_node2 = "--constraint node.hostname==node2";

    // With stop-first, the only replica's clients wait for its successor, and fail if a busy
    // machine needs more than 5 s to start it.
    let start_first = "--update-order start-first";
    for options in [
        format!("--name everywhere --mode global -p {GLOBAL_PORT}:5000"),
        format!("--name single {on_node2} {start_first} -p {SINGLE_PORT}:5000"),
        format!("--name pinned {on_node2}"),
    ] {
        machines.run(1, &format!("peer service create -q {options} {image}"));
    }

    // The task stays where it is, but may now move.
    machines.run(
        1,
        "peer service update -q --constraint-rm node.hostname==node2 single",
    );
    assert_ne!(task_on(machines, "single", 2), "");
}

fn reboot_fails_no_request(machines: &Fixture) {
    let pinned = task_on(machines, "pinned", 2);
    let loads = [GLOBAL_PORT, SINGLE_PORT].map(|port| start_load(1, port));

    machines.try_run(2, "systemctl poweroff");
    let stopped = "peer service ps --no-trunc pinned | grep -c 'because the machine shut down'";
    wait_for_output(machines, stopped, "1");
    let is_gone =
        "peer node ls --format '{{.Status}}' -f name=node2 | grep -cE 'Disconnected|Down'";
    wait_for_output(machines, is_gone, "1");
    assert_eq!(
        task_on(machines, "single", 2),
        "",
        "the task has not moved:\n{}\n{}",
        machines.run(1, "peer service ps --no-trunc single"),
        machines.journal(1)
    );

    let dir = &machines.lab().config.dir;
    lab_ok(dir, &["power-off", "2"]);
    assert_lab_fails(dir, &["exec", "2", "true"], "machine 2 is off");
    lab_ok(dir, &["power-on", "2"]);
    wait_for_global_routes(machines, 3);
    for load in loads {
        load.stop();
    }

    wait_for_output(
        machines,
        "peer service ls -f name=pinned --format '{{.Replicas}}'",
        "1/1",
    );
    assert_eq!(task_on(machines, "pinned", 2), pinned);
}

fn stopped_engine_stays_stopped(machines: &Fixture) {
    machines.run(3, "systemctl stop docker");
    wait_for_output(
        machines,
        "peer status 2>&1 | grep -c 'node3.*engine is stopped'",
        "1",
    );

    // Each of these would connect to the engine.
    machines.try_run(
        3,
        "peer doctor; DOCKER_HOST=unix:///run/peer/peer.sock docker ps",
    );
    assert_eq!(
        machines.run(3, "systemctl is-active docker; true"),
        "inactive\n"
    );

    machines.run(3, "systemctl start docker");
    wait_for_global_routes(machines, 3);
}

fn exit_is_noticed_while_engine_hangs(machines: &Fixture) {
    machines.run(
        3,
        "pid=$(docker inspect -f '{{.State.Pid}}' $(docker ps -qf name=everywhere)) &&
         systemctl kill --kill-who=main -s STOP docker && kill -KILL $pid",
    );

    // The task leaves the routes before the engine's timeouts have passed.
    wait_for_global_routes(machines, 2);
    let status = machines.run(1, "peer node ls --format '{{.Status}}' -f name=node3");
    assert_eq!(status, "Ready\n");

    machines.run(3, "systemctl kill --kill-who=main -s CONT docker");
    wait_for_global_routes(machines, 3);
}

#[test]
fn cluster_handles_reboot_and_stopped_or_hung_engine() {
    let machines = Fixture::up(3);
    deploy(&machines);

    reboot_fails_no_request(&machines);
    stopped_engine_stays_stopped(&machines);
    exit_is_noticed_while_engine_hangs(&machines);

    machines.tear_down();
}
