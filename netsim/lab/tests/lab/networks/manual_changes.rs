//! Checks of changes that an operator makes directly on a node's engine or network interface.

use super::Fixture;
use super::nodes::wait_recovered;
use crate::support::get;
use netsim_lab::address;
use std::collections::BTreeSet;

/// Waits until consecutive requests to node 1's published port succeed and reach all three tasks.
pub fn wait_all_serve(fixture: &Fixture) {
    fixture.wait_until(1, "the published port reaches all tasks", || {
        let responses: Result<BTreeSet<String>, _> = (0..6).map(|_| get(1, 9000)).collect();
        responses.is_ok_and(|responses| responses.len() == 3)
    });
}

fn warnings(fixture: &Fixture, node: usize) -> String {
    String::from_utf8_lossy(&fixture.try_peer(node, &["status"]).stderr).into_owned()
}

pub fn renamed_and_disconnected_containers_are_repaired(fixture: &Fixture) {
    let [renamed, disconnected] = [1, 3].map(|node| fixture.wait_container(node, "web"));
    let inspect = |node, id: &str, field: &str| {
        fixture.run(node, &format!("docker inspect -f '{{{{{field}}}}}' {id}"))
    };
    let name = inspect(1, &renamed, ".Name");

    fixture.run(1, &format!("docker rename {renamed} mine"));
    fixture.run(
        3,
        &format!("docker network disconnect front {disconnected}"),
    );

    fixture.wait_until(1, "the name is restored", || {
        inspect(1, &renamed, ".Name") == name
    });
    fixture.wait_until(1, "the container is replaced", || {
        !fixture.containers(3, "web").contains(&disconnected)
    });

    wait_recovered(fixture);
    assert_eq!(fixture.wait_container(1, "web"), renamed);
}

pub fn paused_task_leaves_routes_and_survives(fixture: &Fixture) {
    let check = "--health-cmd '[ ! -e /sick ]' --health-interval 2s --health-retries 1";
    let flags = format!("--mode global --network front -p 9010:5000 {check}");
    fixture.create_service("checked", &flags);
    let client = fixture.container(1, "web");

    for (service, port) in [("web", 9000), ("checked", 9010)] {
        let paused = fixture.container(2, service);
        let all = fixture.addresses(service, super::FRONT);
        let mut others = all.clone();
        others.remove(&paused.address(super::FRONT));

        fixture.run(2, &format!("docker pause {}", paused.id));
        client.wait_resolves(&format!("tasks.{service}"), &others);
        super::names::wait_status_contains(fixture, "is paused");
        for node in super::NODES {
            assert!((0..6).all(|_| get(node, port).is_ok()), "node {node}");
        }

        fixture.run(2, &format!("docker unpause {}", paused.id));
        client.wait_resolves(&format!("tasks.{service}"), &all);
        assert_eq!(fixture.wait_container(2, service), paused.id);
    }

    // A check that fails right after a pause still counts.
    let sick = fixture.container(2, "checked").id;
    let script =
        format!("docker pause {sick}; docker unpause {sick}; docker exec {sick} touch /sick");
    fixture.run(2, &script);
    fixture.wait_until(2, "the container is replaced", || {
        !fixture.containers(2, "checked").contains(&sick)
    });
    fixture.peer(1, &["service", "rm", "checked"]);
}

pub fn pruned_container_image_and_network_are_restored(fixture: &Fixture) {
    // Pause the agent, so that it cannot restart the tasks before the prune.
    fixture.lab.signal_agent(2, "STOP").unwrap();
    let pruned = fixture.run(2, "docker kill $(docker ps -q) && docker system prune -af");
    fixture.lab.signal_agent(2, "CONT").unwrap();

    assert!(
        pruned.contains("front") && pruned.contains("deleted: sha256"),
        "{pruned}"
    );

    wait_recovered(fixture);
    wait_all_serve(fixture);
    let tasks = fixture.tasks(1, "web");
    assert!(
        tasks.iter().all(|task| task.state != "Rejected"),
        "{tasks:?}"
    );
}

pub fn engine_swarm_mode_does_not_disturb_tasks(fixture: &Fixture) {
    let container = fixture.wait_container(1, "web");
    fixture.run(
        1,
        &format!("docker swarm init --advertise-addr {}", address(1)),
    );
    wait_all_serve(fixture);

    fixture.run(1, "docker swarm leave --force");
    wait_all_serve(fixture);
    assert_eq!(fixture.wait_container(1, "web"), container);
}

/// Leaves node 3 at another address, so this must be the last check.
pub fn new_address_is_announced_or_reported(fixture: &Fixture) {
    let move_to = |new: &str| {
        let gateway = address(254);
        fixture.run(
            3,
            &format!(
                "ip addr flush dev eth0; ip addr add {new}/24 dev eth0; \
                 ip route add default via {gateway}"
            ),
        );
    };

    // The lab starts its agents with `--advertise-addr`.
    move_to(&address(103));
    let lost = format!("no longer has its advertised address {}", address(3));
    fixture.wait_until(3, "the status reports the lost address", || {
        warnings(fixture, 3).contains(&lost)
    });
    assert!(
        std::fs::read_to_string(fixture.lab.log_file(3))
            .unwrap()
            .contains(&lost)
    );

    fixture.wait_until(1, "node 1 names node 3 and avoids its task", || {
        let check = fixture.try_peer(1, &["network", "check"]);
        let responses: Result<BTreeSet<String>, _> = (0..6).map(|_| get(1, 9000)).collect();
        String::from_utf8_lossy(&check.stdout).contains(&lost)
            && responses.is_ok_and(|responses| responses.len() == 2)
    });

    fixture.lab.stop_agent(3).unwrap();
    fixture.lab.start_agent_with_detected_address(3).unwrap();
    let wait_announced = |new: &str| {
        fixture.wait_until(1, &format!("node 3 has the address {new}"), || {
            fixture
                .peer(
                    1,
                    &["node", "inspect", "--format", "{{.Status.Addr}}", "node3"],
                )
                .trim()
                == new
        });
        wait_recovered(fixture);
        wait_all_serve(fixture);
    };

    wait_announced(&address(103));

    // VXLAN depends on both ends' addresses. WireGuard would follow a moved peer by itself.
    fixture.peer(1, &["network", "settings", "--encryption", "off"]);
    fixture.wait_until(3, "node 3 uses VXLAN", || {
        fixture.peer(3, &["status"]).contains("VXLAN")
    });
    move_to(&address(104));
    wait_announced(&address(104));
    fixture.wait_until(3, "node 3 has no warning", || {
        warnings(fixture, 3).is_empty()
    });
}
