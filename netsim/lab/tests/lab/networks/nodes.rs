//! Checks of faults and of nodes that leave. The last two checks remove nodes 3 and 2.

use super::{FRONT, Fixture, NODES};
use crate::support::{TIMEOUT, output_text};
use netsim_lab::{address, wait_until};

pub fn killed_network_daemon_is_replaced(fixture: &Fixture) {
    let containers = fixture.containers(2, "web");
    let old = fixture
        .lab
        .network_daemon_pid(2)
        .expect("the daemon should run");

    fixture.lab.kill_network_daemon(2).unwrap();
    fixture.wait_until(2, "a new daemon runs", || {
        fixture
            .lab
            .network_daemon_pid(2)
            .is_some_and(|new| new != old)
    });

    fixture.wait_connected();
    assert_eq!(fixture.containers(2, "web"), containers);
}

pub fn crashed_container_keeps_address_without_leader(fixture: &Fixture) {
    fixture.wait_voters(1, 3);
    let crashing = fixture.container(1, "web");
    let client = fixture.container(2, "web");
    let address = crashing.address(FRONT);
    let daemon = fixture.lab.network_daemon_pid(2);

    for node in [2, 3] {
        fixture.lab.kill_agent(node).unwrap();
    }
    fixture.wait_until(1, "the cluster has no leader", || {
        fixture.leader(1).is_none()
    });

    fixture.docker(1, &["kill", &crashing.id]);
    assert_eq!(fixture.container(1, "web").address(FRONT), address);

    // The client's node forwards packets and resolves names without its agent.
    client.wait_reaches(address);
    assert!(client.resolve("tasks.web").contains(&address));

    for node in [2, 3] {
        fixture.lab.start_agent(node, None).unwrap();
    }
    assert_eq!(
        fixture.lab.network_daemon_pid(2),
        daemon,
        "the daemon should outlive its agent"
    );
    wait_recovered(fixture);
}

pub fn power_cut_ends_daemon_and_node_reconnects(fixture: &Fixture) {
    fixture.lab.power_off(3).unwrap();
    assert_eq!(fixture.lab.network_daemon_pid(3), None);
    fixture.lab.power_on(3).unwrap();
    wait_recovered(fixture);
}

/// Waits until all nodes are ready and their tasks of `web` reach each other. Tasks may still be
/// replaced in the meantime.
pub fn wait_recovered(fixture: &Fixture) {
    let script = "set -- $(nslookup -type=a tasks.web | sed -n 's/^Address: //p'); test $# = 3 || \
                  exit 1; for task; do timeout 2 wget -qO- http://$task:5000/ || exit 1; done";
    fixture.wait_ready(1, 3);
    fixture.wait_until(1, "all tasks of web reach each other", || {
        NODES.iter().all(|node| {
            let running = Vec::from_iter(fixture.containers(*node, "web"));
            matches!(&running[..], [id] if fixture.try_exec(*node, id, script).status.success())
        })
    });
}

pub fn network_check_names_blocked_node(fixture: &Fixture) {
    let check = || fixture.try_peer(1, &["network", "check"]);
    fixture.wait_until(1, "the network check passes", || check().status.success());

    // Drop WireGuard's four message types. The agents' own packets on the same port still pass.
    let rule = "udp dport 7373 @th,64,32 { 0x01000000, 0x02000000, 0x03000000, 0x04000000 } drop";
    fixture.run(
        3,
        &format!(
            "nft 'table ip lab_block {{ chain c {{ type filter hook prerouting priority -350; \
             {rule}; }}; }}'"
        ),
    );

    let output = check();
    let report = output_text(&output);

    let client = fixture.container(1, "web");
    let blocked = fixture.container(3, "web").address(FRONT);
    fixture.wait_until(1, "the blocked node is out of routing", || {
        let tasks = client.resolve("tasks.web");
        tasks.len() == 2 && !tasks.contains(&blocked)
    });
    let status = String::from_utf8_lossy(&fixture.try_peer(1, &["status"]).stdout).into_owned();

    fixture.run(3, "nft delete table ip lab_block");
    assert!(
        !output.status.success() && report.contains("node3") && report.contains("7373"),
        "{report}"
    );
    assert!(status.contains("cannot reach node3"), "{status}");

    fixture.wait_until(1, "the network check passes again", || {
        check().status.success()
    });
    wait_recovered(fixture);
}

pub fn large_responses_cross_path_that_drops_large_frames(fixture: &Fixture) {
    fixture.lab.set_path_mtu(2, 1_300).unwrap();
    let ping = |size: u16| format!("busybox ping -c1 -W1 -s {size} {}", address(2));
    fixture.run(1, &format!("{} && ! {}", ping(1_200), ping(1_400)));

    for (from, to) in [(1, 2), (2, 1)] {
        let client = fixture.container(from, "web");
        let server = fixture.container(to, "web").address(FRONT);
        let download =
            format!("test $(timeout 3 wget -qO- http://{server}:5000/large | wc -c) = 1000000");
        fixture.wait_until(1, &format!("a large response reaches node {from}"), || {
            client.succeeds(&download)
        });
    }

    fixture.lab.set_path_mtu(2, 1_500).unwrap();
}

pub fn removed_node_loses_access(fixture: &Fixture) {
    let [server, member, removed] = NODES.map(|node| fixture.container(node, "web"));
    let target = server.address(FRONT);
    let source = removed.address(FRONT);
    removed.wait_reaches(target);

    // Without its agent, the node does not learn of its removal and keeps its keys and routes.
    fixture.lab.kill_agent(3).unwrap();
    fixture.wait_until(1, "node 3 is removed", || {
        fixture
            .try_peer(1, &["node", "rm", "--force", "node3"])
            .status
            .success()
    });

    fixture.wait_until(1, "the removed node gets no response", || {
        !removed.reaches(target)
    });
    let other_target = member.address(FRONT);
    fixture.wait_until(1, "the removed node gets no response from node 2", || {
        !removed.reaches(other_target)
    });

    assert!(
        fixture.lab.network_daemon_pid(3).is_some(),
        "the removed node's daemon should still run"
    );
    assert!(
        removed.reaches(source),
        "the removed node's container should still run"
    );

    removed.send_logged(source, other_target, "from a removed node");
    server.send_logged(target, other_target, "from a member");
    member.wait_logged("from a member");
    assert!(!member.log().contains("from a removed node"));

    removed.send_logged(source, target, "from a removed node");
    member.send_logged(member.address(FRONT), target, "from a member");
    server.wait_logged("from a member");
    assert!(!server.log().contains("from a removed node"));
}

pub fn leave_removes_devices_routes_rules_and_daemon(fixture: &Fixture) {
    let remains = || {
        let state = "ip -o link; ip route show table all; ip rule; nft list tables; iptables-save";
        fixture.run(
            2,
            &format!("({state}) | grep -E 'peer[^l]|peer$|pb-|veth|10\\.(19|20)[0-9]\\.' || true"),
        )
    };
    assert!(remains().contains("pb-") && fixture.lab.network_daemon_pid(2).is_some());

    fixture.run(2, "timeout 90 peer leave");
    fixture.wait_until(1, "the daemon has exited", || {
        fixture.lab.network_daemon_pid(2).is_none()
    });
    let removed = wait_until("nothing remains", TIMEOUT, || remains().is_empty());
    assert!(removed.is_ok(), "{}", remains());
}
