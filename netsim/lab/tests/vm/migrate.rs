//! A migration from a live Swarm with ingress ports, virtual IPs, a secret and a database.

use crate::cluster::{self, containers};
use crate::database::{PASSWORD, Writer};
use crate::load::{Load, assert_no_failure};
use crate::machines::{Machines, NODES, address, on_all_nodes, stdout};

/// The number of replicas of all services in `stack.yml`.
const REPLICAS: usize = 6;
const OPEN_SWARM_PORTS: &str = "ufw allow 2377,7946/tcp; ufw allow 4789,7946/udp";

/// Replaces `shop` with the same stack under the name `old`, on a Swarm whose manager is node 1.
fn deploy_on_swarm(machines: &Machines) {
    machines.run(1, "peer stack rm --detach=false shop");
    on_all_nodes(|node| drop(machines.run(node, OPEN_SWARM_PORTS)));

    let manager = address(1);
    machines.run(1, &format!("docker swarm init --advertise-addr {manager}"));
    let token = machines.run(1, "docker swarm join-token --quiet worker");
    for node in [2, 3] {
        machines.run(
            node,
            &format!("docker swarm join --token {token} {manager}"),
        );
    }

    let deploy = "docker stack deploy --detach=false --resolve-image never -c stack.yml old";
    machines.run(1, deploy);
    cluster::wait_until_stack_responds(machines);
}

/// Runs `peer migrate` under load. The stateless services must fail no request.
#[track_caller]
fn migrate(machines: &Machines, arguments: &str) {
    let loads = [1, 3].map(Load::on_stack);
    let writer = Writer::start(2);

    let output = machines.run(1, &format!("peer migrate {arguments} --yes 2>&1"));
    eprintln!("{output}");
    assert!(!output.contains(PASSWORD));
    cluster::wait_until_stack_responds(machines);

    writer.assert_nothing_lost();
    assert_no_failure(loads.into_iter().flatten());
}

/// Waits until `cluster` runs all replicas of the stack, and the other cluster runs none. Swarm
/// does not have to use every node for that.
#[track_caller]
fn wait_until_stack_runs_on(machines: &Machines, cluster: &str) {
    let script = "docker ps --format '{{if .Label \"peer.task\"}}peer{{else}}swarm{{end}}'";
    let mut previous = None;

    machines.wait_until(&format!("only {cluster} runs the stack"), || {
        let outputs = NODES.map(|node| stdout(&machines.try_run(node, script)));
        if previous.as_ref() != Some(&outputs) {
            eprintln!("the owners of the containers on each node: {outputs:?}");
            previous = Some(outputs.clone());
        }

        let owners: Vec<&str> = outputs.iter().flat_map(|output| output.lines()).collect();
        owners == [cluster; REPLICAS]
    });
}

#[test]
fn migration_and_revert_fail_no_request_to_stateless_services() {
    let machines = cluster::start();
    deploy_on_swarm(&machines);

    migrate(&machines, "old");
    wait_until_stack_runs_on(&machines, "peer");

    migrate(&machines, "revert old");
    wait_until_stack_runs_on(&machines, "swarm");

    // After a revert, Swarm forwards ports that it could not bind.
    migrate(&machines, "old");
    wait_until_stack_runs_on(&machines, "peer");

    let before = NODES.map(|node| containers(&machines, node));
    let loads = [1, 3].map(Load::on_stack);
    machines.run(1, "peer migrate finalize --yes");
    for node in [3, 2, 1] {
        machines.run(node, "docker swarm leave --force");
    }

    cluster::wait_until_healthy(&machines);
    assert_no_failure(loads.into_iter().flatten());
    assert_eq!(NODES.map(|node| containers(&machines, node)), before);
}
