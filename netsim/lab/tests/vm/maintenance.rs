//! Routine changes to a running machine, under load.

use crate::cluster::{self, containers, next_node};
use crate::load::{Load, REQUEST_TIMEOUT, assert_no_failure};
use crate::machines::{Machines, NODES, run_on_host};
use std::time::Duration;

const ENABLE_LIVE_RESTORE: &str = r#"
    echo '{"live-restore": true}' >/etc/docker/daemon.json
    systemctl reload docker"#;

/// Docker stops tasks without notice, so the requests that are on their way to one can fail. Far more
/// fail if the node routes to its dead tasks until the engine's ping times out.
const MAX_FAILURES_IN_FLIGHT: usize = 3;

/// The timeout of a request to each node during an upgrade. The userspace tunnel of node 3 pauses
/// while its daemon is replaced, and an emulated machine starts a new program very slowly.
const UPGRADE_TIMEOUTS: [Duration; 3] = [REQUEST_TIMEOUT, REQUEST_TIMEOUT, Duration::from_secs(60)];

/// Runs `change`, and checks that it replaces no container, and that every request to any node
/// succeeds.
#[track_caller]
fn assert_harmless(machines: &Machines, change: impl FnOnce()) {
    assert_harmless_within(machines, [REQUEST_TIMEOUT; 3], change);
}

/// Like [`assert_harmless`], with a timeout for the requests to each node.
#[track_caller]
fn assert_harmless_within(machines: &Machines, timeouts: [Duration; 3], change: impl FnOnce()) {
    let before = NODES.map(|node| containers(machines, node));
    let loads = NODES.map(|node| Load::on_stack_within(node, timeouts[node - 1]));

    change();
    cluster::wait_until_healthy(machines);

    assert_no_failure(loads.into_iter().flatten());
    assert_eq!(NODES.map(|node| containers(machines, node)), before);
}

#[test]
fn firewall_reload_is_harmless() {
    let machines = cluster::start();

    assert_harmless(&machines, || {
        for node in NODES {
            machines.run(node, "ufw reload");
        }
    });
}

#[test]
fn networkd_restart_is_harmless() {
    let machines = cluster::start();

    assert_harmless(&machines, || {
        for node in NODES {
            machines.run(node, "systemctl restart systemd-networkd");
            machines.wait_for_success(node, "networkctl | grep 'routable *configured'");
        }
    });
}

#[test]
fn upgrade_is_harmless() {
    let machines = cluster::start();

    // An extra section makes this another binary.
    let binary = machines.dir.join("next-peer");
    run_on_host(&format!(
        "objcopy --add-section .next=LICENSE '{}' '{}'",
        cluster::peer_binary().display(),
        binary.display()
    ));
    let release = cluster::package(&machines, &binary, "next-release");
    machines.copy(&release, 1, "next");
    machines.copy(&release, 3, "next");

    assert_harmless_within(&machines, UPGRADE_TIMEOUTS, || {
        machines.run(3, "dpkg --install next/*.deb");
        cluster::wait_until_healthy(&machines);
        machines.run(1, "peer cluster upgrade next/*.tar.gz next/*.deb");
    });

    let checksum = "sha256sum </proc/$(systemctl show --property MainPID --value peer)/exe";
    let expected = machines.run(1, "tar -xOf next/*.tar.gz --wildcards '*/peer' | sha256sum");
    for node in NODES {
        assert_eq!(machines.run(node, checksum), expected);
        machines.run(node, "! journalctl -u peer | grep 'left-over process'");
    }
}

#[test]
fn docker_restart_with_live_restore_is_harmless() {
    let machines = cluster::start();

    assert_harmless(&machines, || {
        machines.run(3, ENABLE_LIVE_RESTORE);
        machines.wait_for_output(3, "docker info -f '{{.LiveRestoreEnabled}}'", "true");
        machines.run(3, "systemctl restart docker");
    });
}

#[test]
fn docker_restart_without_live_restore_replaces_its_tasks() {
    let machines = cluster::start();
    let node = cluster::database_node(&machines);
    let before = containers(&machines, node);
    let loads = Load::on_stack(next_node(node));

    machines.run(node, "systemctl restart docker");
    cluster::wait_until_healthy(&machines);

    for load in loads {
        let failures = load.stop().failures;
        assert!(failures.len() <= MAX_FAILURES_IN_FLIGHT, "{failures:#?}");
    }

    let after = containers(&machines, node);
    assert!(before.lines().all(|id| !after.contains(id)), "{after}");
    assert_eq!(cluster::database_node(&machines), node);
}
