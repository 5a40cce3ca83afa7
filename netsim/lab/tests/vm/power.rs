//! Power cuts, which lose the page cache, and a machine that stops running for a while.

use crate::cluster::{self, next_node};
use crate::database::Writer;
use crate::machines::{Machines, NODES, address, text};
use std::io::{BufRead, BufReader};
use std::process::Stdio;

/// The number of the cluster's writes that are acknowledged before the power is cut.
const WRITES: usize = 10;

fn cut_and_restore_power(machines: &Machines, nodes: &[usize]) {
    machines.cut_power(nodes);
    for &node in nodes {
        machines.power_on(node, &[]);
    }
}

#[test]
fn power_cut_of_all_nodes_during_writes_loses_no_acknowledged_write() {
    let machines = cluster::start();
    let writer = Writer::start(2);

    let script = "for n in $(seq 1000); do \
                      peer config create write-$n password >/dev/null; echo write-$n; \
                  done";
    let mut command = machines.command(1, script);
    let mut client = command.stdout(Stdio::piped()).spawn().unwrap();
    let mut lines = BufReader::new(client.stdout.take().unwrap()).lines();
    let mut acknowledged: Vec<String> = lines.by_ref().take(WRITES).map(Result::unwrap).collect();
    assert_eq!(acknowledged.len(), WRITES);

    // This file shows that the cut loses what a machine has not flushed.
    machines.run(3, "echo unflushed >canary");
    cut_and_restore_power(&machines, &NODES);
    acknowledged.extend(lines.map(Result::unwrap));
    client.wait().unwrap();

    cluster::wait_until_healthy(&machines);
    machines.run(3, "test ! -s canary");
    writer.assert_nothing_lost();
    for node in NODES {
        let names = acknowledged.join(" ");
        machines.run(node, &format!("peer config inspect {names}"));
    }
}

#[test]
fn rollout_completes_after_power_cut_of_leader_and_another_node() {
    let machines = cluster::start();
    let leader = cluster::leader(&machines);

    let update = "peer service update --detach --update-delay 15s --image greeter:2 shop_web";
    let images = "peer service ps -f desired-state=running --format '{{.Image}} {{.CurrentState}}' \
                  shop_web | grep -c 'greeter:2.* Running'";
    machines.run(leader, update);
    machines.wait_for_output(leader, images, "1");

    cut_and_restore_power(&machines, &[leader, next_node(leader)]);

    let state = "peer service inspect --format '{{.UpdateStatus.State}}' shop_web";
    machines.wait_for_output(leader, state, "completed");
    machines.wait_for_output(leader, images, "3");
    cluster::wait_until_healthy(&machines);
}

#[test]
fn power_cuts_during_and_after_volume_move_lose_no_data() {
    let machines = cluster::start();
    let source = cluster::database_node(&machines);
    let destination = next_node(source);
    let client = next_node(destination);

    let file = "/var/lib/docker/volumes/shop_data/_data/file";
    let checksum = format!("sha256sum {file}");
    let fill = format!("head -c 8M /dev/urandom >{file}; sync; {checksum}");
    let expected = machines.run(source, &fill);
    let writer = Writer::start(client);

    // The destination receives only the first half of the copy.
    let stall = format!(
        "nft 'add table ip stall; \
         add chain ip stall in {{ type filter hook input priority 0; }}; \
         add rule ip stall in ip saddr {} udp length gt 1000 quota over 4 mbytes counter drop'",
        address(source)
    );
    machines.run(destination, &stall);

    let move_volume = format!("peer volume move shop_data node{destination}");
    std::thread::scope(|scope| {
        let moving = scope.spawn(|| machines.try_run(client, &move_volume));
        machines.wait_for_success(
            destination,
            "nft list table ip stall | grep 'packets [1-9]'",
        );
        cut_and_restore_power(&machines, &[destination]);

        let output = moving.join().unwrap();
        assert!(!output.status.success(), "{}", text(&output));
    });

    cluster::wait_until_healthy(&machines);
    assert_eq!(cluster::database_node(&machines), source);

    // A move that has succeeded has flushed the copy.
    machines.run(client, &move_volume);
    cut_and_restore_power(&machines, &[destination]);

    cluster::wait_until_healthy(&machines);
    assert_eq!(cluster::database_node(&machines), destination);
    assert_eq!(machines.run(destination, &checksum), expected);
    writer.assert_nothing_lost();
}

#[test]
fn paused_leader_rejoins_and_removes_its_replaced_tasks() {
    let machines = cluster::start();
    let paused = cluster::leader(&machines);
    let other = next_node(paused);
    let writer = Writer::start(other);

    machines.monitor(paused, "stop");
    let status = format!("peer node ls -f name=node{paused} --format '{{{{.Status}}}}'");
    machines.wait_for_output(other, &status, "Down");
    machines.run(other, "peer service update --image greeter:2 shop_web");

    // The machine's clocks have stopped too, so its own lease has not expired yet.
    machines.monitor(paused, "cont");
    machines.wait_for_success(paused, "peer service update --label-add resumed=1 shop_web");
    machines.wait_for_output(paused, "docker ps --quiet --filter name=shop_web", "");
    cluster::wait_until_stack_responds(&machines);
    writer.assert_nothing_lost();

    let spec = "peer service inspect --format '{{.Spec.Labels.resumed}} \
                {{.Spec.TaskTemplate.ContainerSpec.Image}}' shop_web | cut -d@ -f1";
    for node in NODES {
        machines.wait_for_output(node, spec, "1 greeter:2");
    }
}
