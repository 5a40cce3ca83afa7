//! Security tests on real engines: the operator's firewall rules, and the containers' security
//! options.

use crate::support::{Cluster, get};
use netsim_lab::{address, busybox_image, http};
use std::net::SocketAddr;
use std::time::Duration;

const PORT: u16 = 9_000;
const MESH_RULE: &str =
    "-m connmark --mark 0x10000000/0x10000000 -m comment --comment 'peer mesh' -j ACCEPT";
const RELOAD: &str = "iptables -w -F DOCKER-USER && iptables -w -A DOCKER-USER -i eth0 -p tcp \
                      -m conntrack --ctorigdstport 9000 -j DROP && \
                      iptables -w -A DOCKER-USER -j RETURN";

/// Waits until the mesh's only iptables rule directly follows the jump to `DOCKER-USER`.
fn wait_rule_in_place(cluster: &Cluster, node: usize) {
    cluster.wait_until(
        node,
        "the mesh's rule follows the jump to DOCKER-USER",
        || {
            let rules = cluster.run(node, "iptables -w -S");
            let after_jump = rules
                .lines()
                .skip_while(|rule| *rule != "-A FORWARD -j DOCKER-USER")
                .nth(1);
            after_jump.is_some_and(|rule| rule.contains("peer mesh"))
                && rules.matches("peer mesh").count() == 1
        },
    );
}

#[track_caller]
fn assert_blocked(node: usize) {
    // There is one request for each replica.
    for _ in 0..2 {
        let response = http::get(
            SocketAddr::new(address(node).parse().unwrap(), PORT),
            Duration::from_millis(500),
        );
        assert!(
            response.is_err(),
            "node {node} ignored the operator's rule: {response:?}"
        );
    }
}

#[test]
fn operator_firewall_rules_come_before_mesh_rule() {
    let cluster = Cluster::with_mesh(2, "kernel");
    cluster.create(1, "web", PORT, &["--mode", "global"]);
    cluster.wait_running(1, "web", "1", 2);

    for node in [1, 2] {
        let wait_forwarded = || {
            cluster.wait_until(
                node,
                "the kernel forwards the port to both replicas",
                || {
                    cluster
                        .run(node, "nft list table ip peer || true")
                        .contains("mod 2")
                },
            );
            wait_rule_in_place(&cluster, node);
        };

        wait_forwarded();
        cluster.run(node, RELOAD);
        assert_blocked(node);

        // The agent removes its rule from any wrong place.
        for chain in ["DOCKER-USER", "FORWARD"] {
            cluster.run(node, &format!("iptables -w -I {chain} {MESH_RULE}"));
            wait_rule_in_place(&cluster, node);
            assert_blocked(node);
        }

        cluster.lab.stop_engine(node).unwrap();
        cluster.lab.start_engine(node).unwrap();
        assert_blocked(node);
        cluster.wait_container(node, "web");
        wait_forwarded();
        assert_blocked(node);

        cluster.run(node, "iptables -w -D DOCKER-USER 1");
        cluster.wait_until(node, "both replicas respond", || {
            (0..4).all(|_| get(node, PORT).is_ok())
        });
    }
    cluster.tear_down();
}

#[test]
fn security_options_restrict_containers() {
    let cluster = Cluster::shared(1);
    let profile = cluster.lab.config.dir.join("seccomp.json");
    let rule = r#"{"names": ["mkdir", "mkdirat"], "action": "SCMP_ACT_ERRNO"}"#;
    std::fs::write(
        &profile,
        format!(r#"{{"defaultAction": "SCMP_ACT_ALLOW", "syscalls": [{rule}]}}"#),
    )
    .unwrap();

    let probe = |name: &str, options: &str| {
        let image = busybox_image();
        cluster.run(
            1,
            &format!("peer service create -d --name {name} {options} {image} sleep 999"),
        );
        let script = "grep NoNewPrivs /proc/self/status; mkdir /made 2>/dev/null && \
                      echo allowed || echo denied";
        cluster.exec(1, &cluster.wait_container(1, name), script)
    };

    assert_eq!(probe("plain", ""), "NoNewPrivs:\t0\nallowed\n");

    let seccomp = format!("seccomp={}", profile.display());
    let options = [
        "no-new-privileges",
        &seccomp,
        "apparmor=unconfined",
        "label=level:s0:c1",
    ];
    let options = options
        .map(|option| format!("--security-opt {option}"))
        .join(" ");
    assert_eq!(probe("confined", &options), "NoNewPrivs:\t1\ndenied\n");
    cluster.tear_down();
}
