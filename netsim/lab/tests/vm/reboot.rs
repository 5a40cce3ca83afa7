//! Orderly reboots.

use crate::cluster::{self, next_node};
use crate::database::Writer;
use crate::load::{Load, assert_no_failure};
use crate::machines::{Machines, NODES, on_all_nodes};
use std::collections::BTreeMap;

/// Creates a global service whose tasks need 5 s to stop. Each then resolves the name of a service,
/// and records the result in its node's `/var/log/stopped`.
const CREATE_SLOW_SERVICE: &str = r#"
    peer service create --name slow --mode global --network shop_default --stop-grace-period 2m \
        --mount type=bind,source=/var/log,target=/log --entrypoint sh nginx:1 -c '
            trap "sleep 5; nslookup -type=a web >/dev/null; echo \$? >/log/stopped; exit" TERM
            sleep 100000 & wait'"#;

/// Shortens the time for which the boot waits for the network.
const LIMIT_WAIT_FOR_NETWORK: &str = r#"
    mkdir /etc/systemd/system/systemd-networkd-wait-online.service.d
    printf '[Service]\nTimeoutStartSec=1\n' \
        >/etc/systemd/system/systemd-networkd-wait-online.service.d/short.conf"#;

/// Patches a machine, once the test has taken it out of the load as a load balancer would.
const REBOOT_CLUSTER: &str = "nohup peer cluster reboot --yes --exec '
    touch /run/drained
    until test -e /run/without-load; do sleep 1; done
    echo patching
    cat /proc/sys/kernel/random/boot_id >>/root/patched' >reboot.log 2>&1 </dev/null &";

fn shut_down(machines: &Machines, node: usize) {
    // The connection may end before the command has returned.
    machines.try_run(node, "systemctl reboot");
    machines.wait_until_off(node);
}

#[track_caller]
fn assert_task_stopped_gracefully(machines: &Machines, node: usize) {
    assert_eq!(machines.run(node, "cat /var/log/stopped"), "0");
}

#[test]
fn reboot_of_leader_fails_no_request() {
    let machines = cluster::start();
    machines.run(1, CREATE_SLOW_SERVICE);

    let node = cluster::leader(&machines);
    let others = [next_node(node), next_node(next_node(node))];
    let loads = others.map(Load::on_stack);
    let writer = Writer::start(others[0]);

    shut_down(&machines, node);
    machines.power_on(node, &[]);
    cluster::wait_until_healthy(&machines);

    assert_no_failure(loads.into_iter().flatten());
    writer.assert_nothing_lost();
    assert_task_stopped_gracefully(&machines, node);
}

#[test]
fn cluster_returns_after_reboot_of_all_nodes_with_late_network() {
    let machines = cluster::start();
    machines.run(1, CREATE_SLOW_SERVICE);
    machines.run(3, LIMIT_WAIT_FOR_NETWORK);
    let writer = Writer::start(1);

    on_all_nodes(|node| shut_down(&machines, node));

    // Node 3 starts its agent without a link, node 2 without a quorum, and node 1 comes last.
    machines.power_on(3, &["-S"]);
    machines.monitor(3, "set_link lan off");
    machines.monitor(3, "cont");
    for node in [2, 1] {
        machines.power_on(node, &[]);
        machines.wait_for_success(node, "test -S /run/peer/peer.sock");
    }
    machines.monitor(3, "set_link lan on");

    cluster::wait_until_healthy(&machines);
    writer.assert_nothing_lost();
    for node in NODES {
        assert_task_stopped_gracefully(&machines, node);
    }

    let first_event = "journalctl -b -o cat | grep -m 1 -oE 'Started peer|en.*: Gained carrier'";
    assert_eq!(machines.run(3, first_event), "Started peer");
}

/// Returns the node on which the command of [`REBOOT_CLUSTER`] runs.
fn wait_for_drained_node(machines: &Machines) -> usize {
    let mut drained = None;
    machines.wait_until("a node is drained", || {
        let log = machines.run(1, "cat reboot.log");
        assert!(!log.contains("error: "), "{log}");

        let is_drained = |node: &usize| {
            machines
                .try_run(*node, "test -e /run/drained")
                .status
                .success()
        };
        drained = NODES.into_iter().find(is_drained);
        drained.is_some()
    });
    drained.unwrap()
}

#[test]
fn cluster_reboot_patches_all_nodes_and_fails_no_request() {
    let machines = cluster::start();
    let mut loads = BTreeMap::from(NODES.map(|node| (node, Load::on_stack(node))));
    let writer = Writer::start(2);
    machines.run(1, REBOOT_CLUSTER);

    for _ in NODES {
        let node = wait_for_drained_node(&machines);
        assert_no_failure(loads.remove(&node).unwrap());
        machines.run(node, "touch /run/without-load");

        machines.wait_until_off(node);
        machines.power_on(node, &[]);
        machines.wait_for_success(node, "peer status | grep '3 ready'");
        cluster::wait_until_stack_responds(&machines);
        loads.insert(node, Load::on_stack(node));
    }

    // The command ran on node 1, which finishes the work after its own boot.
    machines.wait_for_success(
        1,
        "! test -e /etc/systemd/system/peer-reboot-finish.service",
    );
    cluster::wait_until_healthy(&machines);
    assert_no_failure(loads.into_values().flatten());
    writer.assert_nothing_lost();

    let log = machines.run(
        1,
        "cat reboot.log; journalctl -b -o cat -u peer-reboot-finish",
    );
    machines.log(&log);
    for node in NODES {
        assert!(log.contains(&format!("node{node} | patching")), "{log}");
        assert!(log.contains(&format!("node{node} was rebooted")), "{log}");
        assert_eq!(machines.run(node, "wc -l <patched"), "1");
        machines.run(node, "! cmp -s patched /proc/sys/kernel/random/boot_id");
        machines.run(node, "docker ps | grep shop_web");
    }
    assert!(
        log.contains("shop_db") && !log.contains("shop_web  "),
        "{log}"
    );
    assert!(!machines.run(1, "peer node ls").contains("Drain"));
}
