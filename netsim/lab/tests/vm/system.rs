//! The parts of the operating system that peer uses, and its removal from them.

use crate::cluster;
use crate::machines::{NODES, on_all_nodes};

#[test]
fn nodes_run_the_systems_that_the_book_lists() {
    let machines = cluster::start();

    on_all_nodes(|node| {
        machines.run(node, "ufw status | grep -x 'Status: active'");
        machines.run(node, "systemctl is-active systemd-resolved");
        machines.run(node, "test -e /sys/fs/cgroup/cgroup.controllers");
        machines.run(node, "ps -eo label,comm | grep 'docker-default.*greeter'");
        machines.run(node, "! journalctl -k | grep 'apparmor=\"DENIED\"'");
    });

    for node in NODES {
        let status = machines.run(node, "peer status");
        assert!(status.contains("Mesh:       in the kernel"), "{status}");
        assert_eq!(status.contains("in userspace"), node == 3, "{status}");

        let store = machines.run(node, "docker info --format '{{.DriverStatus}}'");
        assert_eq!(store.contains("containerd"), node == 2, "{store}");
    }

    // The output would have a note about any part that the book does not list.
    let diagnosis = machines.run(1, "peer doctor");
    let findings = Vec::from_iter(
        diagnosis
            .lines()
            .filter(|line| !line.is_empty() && !line.starts_with(' ')),
    );
    let expected = [
        "info [backup]: these volumes have no backup: shop_data",
        "Checked 3 nodes: no problems found.",
    ];
    assert_eq!(findings, expected);
}

#[test]
fn memory_limit_is_enforced_and_reported() {
    let machines = cluster::start();

    let create = "peer service create --name hungry --limit-memory 32M --restart-condition none \
                  --constraint node.hostname==node2 --entrypoint sleep nginx:1 1000";
    machines.run(1, create);

    let container = machines.run(2, "docker ps --quiet --no-trunc --filter name=hungry");
    let cgroup = format!("/sys/fs/cgroup/system.slice/docker-{container}.scope");
    let limit = machines.run(2, &format!("cat {cgroup}/memory.max"));
    assert_eq!(limit, (32 << 20).to_string());

    let statistics = machines.run(1, "peer service stats --no-stream hungry");
    assert!(statistics.contains("iB / 32MiB"), "{statistics}");

    // `tail` keeps its endless line in memory.
    machines.run(
        1,
        "peer service update --detach --entrypoint tail --args /dev/zero hungry",
    );
    machines.wait_for_success(
        1,
        "peer service ps --no-trunc hungry | grep 'out of memory'",
    );
}

#[test]
fn removal_leaves_no_device_rule_mount_or_unit() {
    let machines = cluster::start();
    machines.run(1, "peer stack rm --detach=false shop");

    machines.run(3, "peer leave");
    machines.run(2, "peer leave");
    machines.run(1, "peer leave --force");

    on_all_nodes(|node| {
        let uninstall = match node {
            3 => "dpkg --purge peer",
            _ => "sh /usr/local/share/doc/peer/install.sh --uninstall --purge",
        };
        machines.run(node, uninstall);
        machines.run(node, "./describe-system | diff system-before-peer -");
    });
}
