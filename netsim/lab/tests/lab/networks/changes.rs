//! Checks that planned changes fail no request between services.

use super::{Fixture, NODES};

/// The node of each client, and the name that it resolves for every request.
const CLIENTS: [(usize, &str); 4] = [
    (1, "checked"),
    (2, "checked"),
    (1, "unchecked"),
    (2, "tasks.unchecked"),
];

pub fn no_request_between_services_fails(fixture: &Fixture) {
    let health_check = "--health-cmd '/greeter --check' --health-interval 1s";
    fixture.create_service(
        "checked",
        &format!("--replicas 3 --network front {health_check}"),
    );
    fixture.create_service("unchecked", "--replicas 3 --network front");

    let clients = CLIENTS.map(|(node, name)| (fixture.container(node, "web"), name));
    for (client, name) in &clients {
        fixture.wait_until(1, &format!("{name} responds"), || {
            client.succeeds(&format!("/greeter --udp {name} hello"))
        });
        client.run(&format!("/greeter --load {name} > /tmp/{name} 2>&1 &"));
    }

    let assert_no_failure = |change: &str| {
        for (client, name) in &clients {
            let count = || {
                client
                    .run(&format!("wc -l < /tmp/{name}"))
                    .parse::<usize>()
                    .unwrap()
            };
            let before = count();
            fixture.wait_until(1, "the client has sent more requests", || {
                count() > before + 10
            });

            let failures = client.run(&format!(
                "grep -nv '^Hello from greeter' /tmp/{name} || true"
            ));
            assert!(
                failures.is_empty(),
                "{change}: of {before} requests from node {} to {name}:\n{failures}",
                client.node
            );
        }
    };

    let update = "timeout 90 peer service update -q --force";
    fixture.run(
        3,
        &format!("{update} checked & {update} --update-order start-first unchecked && wait $!"),
    );
    assert_no_failure("update");

    fixture.drain(3);
    assert_no_failure("drain");

    for node in NODES {
        fixture.restart_agent(node);
    }
    assert_no_failure("agent restarts");

    // A daemon keeps its WireGuard key for life, so a new key needs a new daemon.
    let old_daemons = NODES.map(|node| fixture.lab.network_daemon_pid(node));
    fixture.peer(1, &["cluster", "rotate-keys"]);
    for (node, old) in NODES.into_iter().zip(old_daemons) {
        fixture.wait_until(node, "the daemon is replaced", || {
            let current = fixture.lab.network_daemon_pid(node);
            current.is_some() && current != old
        });
    }
    assert_no_failure("key rotation");
}
