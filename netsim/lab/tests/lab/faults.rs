//! Fault tests on real engines: killed agents, power cuts and failed links.

use crate::support::{
    Cluster, artifacts_dir, assert_nothing_left, lab_dir, path_from_env, require_peer, start_load,
};
use netsim_lab::faults::{FaultsConfig, Scenario, run};
use netsim_lab::{busybox_image, image};
use std::collections::BTreeMap;
use std::path::PathBuf;

#[test]
fn update_continues_when_leader_is_killed() {
    let cluster = Cluster::own(4);
    let old_leader = cluster.leader(1).expect("the cluster should have a leader");
    let [a, b, c] = [1, 2, 3, 4]
        .into_iter()
        .filter(|n| *n != old_leader)
        .collect::<Vec<_>>()[..]
    else {
        panic!()
    };

    // Keep `greeters` off the leader, so that only the update replaces its tasks. `local` runs on
    // every node and must not restart.
    let elsewhere = format!("node.hostname!=node{old_leader}");
    cluster.create(
        a,
        "greeters",
        9000,
        &["--replicas", "6", "--constraint", &elsewhere],
    );
    cluster.create(a, "local", 9001, &["--mode", "global"]);
    cluster.wait_running(a, "local", "1", 4);
    let original_containers = cluster.containers(old_leader, "local");
    assert_eq!(original_containers.len(), 1);
    for node in [a, b] {
        cluster.wait_response(node, 9000);
    }

    let loads = [start_load(a, 9000), start_load(b, 9000)];
    cluster.peer(
        b,
        &[
            "service",
            "update",
            "-d",
            "--update-delay",
            "300ms",
            "--image",
            &image("2"),
            "greeters",
        ],
    );
    let count_updated = || {
        cluster
            .running(a, "greeters")
            .iter()
            .filter(|row| row.tag == "2")
            .count()
    };

    cluster.wait_until(a, "the update has begun", || count_updated() > 0);
    cluster.lab.kill_agent(old_leader).unwrap();
    assert!(
        count_updated() < 6,
        "the leader should have died before the update finished"
    );

    cluster.wait_until(a, "another node is the leader", || {
        cluster.leader(a).is_some_and(|leader| leader != old_leader)
    });
    cluster.wait_running(c, "greeters", "2", 6);
    for load in loads {
        load.stop();
    }

    // No slot was replaced twice: each has exactly one task with the new image.
    let mut slots: BTreeMap<String, usize> = BTreeMap::new();
    for row in cluster
        .tasks(c, "greeters")
        .into_iter()
        .filter(|row| row.tag == "2")
    {
        *slots.entry(row.name).or_default() += 1;
    }
    assert!(
        slots.len() == 6 && slots.values().all(|tasks| *tasks == 1),
        "{slots:?}"
    );

    // The restarted agent adopts its existing container.
    assert_eq!(
        cluster.containers(old_leader, "local"),
        original_containers,
        "containers outlive their agent"
    );
    cluster.lab.start_agent(old_leader, None).unwrap();
    cluster.wait_ready(a, 4);
    cluster.wait_running(old_leader, "local", "1", 4);
    assert_eq!(cluster.containers(old_leader, "local"), original_containers);
    assert!(
        cluster
            .wait_response(old_leader, 9000)
            .contains("greeter 2")
    );
    cluster.tear_down();
}

#[test]
fn tasks_move_when_node_is_isolated_and_duplicates_stop_on_return() {
    let cluster = Cluster::shared(3);
    cluster.create(2, "greeters", 9000, &["--replicas", "5"]);
    cluster.wait_running(1, "greeters", "1", 5);

    let original_containers: Vec<_> = [1, 2]
        .map(|node| cluster.containers(node, "greeters"))
        .into();
    let isolated_containers = cluster.containers(3, "greeters");
    assert!(!isolated_containers.is_empty());

    cluster.lab.set_link(3, false).unwrap();
    cluster.wait_until(1, "five replicas run on the other two", || {
        let rows = cluster.running(1, "greeters");
        rows.len() == 5 && rows.iter().all(|row| row.node != "node3")
    });
    assert_eq!(
        cluster.containers(3, "greeters"),
        isolated_containers,
        "an isolated node should keep its containers"
    );

    cluster.lab.heal().unwrap();
    cluster.wait_ready(1, 3);
    cluster.wait_until(1, "the returned node has stopped its duplicates", || {
        cluster.containers(3, "greeters").is_empty()
    });
    cluster.wait_running(3, "greeters", "1", 5);
    for (node, original_containers) in [1, 2].into_iter().zip(original_containers) {
        assert!(
            cluster
                .containers(node, "greeters")
                .is_superset(&original_containers),
            "nothing else moved on node {node}"
        );
    }

    // If only the agent is killed, it adopts its containers after the restart.
    let before = cluster.containers(2, "greeters");
    cluster.lab.kill_agent(2).unwrap();
    cluster.lab.start_agent(2, None).unwrap();
    cluster.wait_ready(1, 3);
    cluster.wait_running(2, "greeters", "1", 5);
    assert_eq!(cluster.containers(2, "greeters"), before);
    cluster.tear_down();
}

#[test]
fn timed_tasks_stay_when_engine_stalls_during_agent_restart() {
    let cluster = Cluster::shared(3);
    cluster.create(1, "web", 9000, &["--replicas", "3"]);
    cluster.wait_running(1, "web", "1", 3);
    let containers = || [1, 2, 3].map(|node| cluster.containers(node, "web"));
    let before = containers();
    assert_eq!(before[2].len(), 1);

    // The stall is longer than one ping and the leader's grace period, but shorter than two pings.
    cluster.lab.stop_agent(3).unwrap();
    cluster.lab.signal_engine(3, "STOP").unwrap();
    std::thread::scope(|scope| {
        scope.spawn(|| cluster.lab.start_agent(3, None).unwrap());
        std::thread::sleep(std::time::Duration::from_secs(7));
        cluster.lab.signal_engine(3, "CONT").unwrap();
    });

    cluster.wait_ready(3, 3);
    cluster.wait_running(3, "web", "1", 3);
    assert_eq!(containers(), before);
    cluster.tear_down();
}

#[test]
fn at_most_once_task_outlives_agent_restart_but_not_its_permit() {
    let cluster = Cluster::own(1);
    cluster.create(1, "once", 9000, &["--stop-after-disconnect", "10s"]);
    cluster.wait_running(1, "once", "1", 1);
    let container = cluster.containers(1, "once");

    // A watchdog that keeps crashing is reported, until one has stayed up.
    let is_reported = || {
        let status = cluster.run(1, "peer status --format json || true");
        status.contains("watchdog-failed")
    };
    cluster.wait_until(1, "the crashes are reported", || {
        let pid = r"ss -xap | sed -n 's/.*watchdog.sock.*pid=\([0-9]*\),fd=0.*/\1/p'";
        cluster.run(1, &format!("{pid} | xargs -r kill -KILL || true"));
        is_reported()
    });
    cluster.wait_until(1, "the report ends", || !is_reported());

    // The next agent extends the permit that the watchdog has from the first one.
    cluster.lab.kill_agent(1).unwrap();
    let killed_at = std::time::Instant::now();
    cluster.lab.start_agent(1, None).unwrap();
    cluster.wait_until(1, "the first permit has expired", || {
        assert_eq!(cluster.containers(1, "once"), container);
        killed_at.elapsed().as_secs() > 12
    });

    cluster.lab.kill_agent(1).unwrap();
    cluster.wait_until(1, "the watchdog stops the task", || {
        cluster.containers(1, "once").is_empty()
    });
    cluster.tear_down();
}

/// With `stop-after-disconnect`, a slot never has two containers, even while its node is
/// unreachable.
#[test]
fn at_most_once_task_stops_on_isolated_node_before_replacement_starts() {
    let cluster = Cluster::shared(3);
    cluster.wait_voters(1, 3);
    cluster.create(1, "once", 9000, &["--stop-after-disconnect", "10s"]);
    cluster.wait_running(1, "once", "1", 1);

    let original_node: usize = cluster.running(1, "once")[0]
        .node
        .trim_start_matches("node")
        .parse()
        .unwrap();
    let others: Vec<usize> = (1..=3).filter(|node| *node != original_node).collect();
    let count = |node: usize| cluster.containers(node, "once").len();

    // This task logs each stop signal, and runs until it is killed.
    let script = "trap \"echo signal\" TERM; while true; do sleep 0.1; done";
    cluster.run(
        1,
        &format!(
            "peer service create -d --name slow --stop-after-disconnect 10s --stop-grace-period 4s \
             --constraint node.hostname==node{original_node} {} sh -c '{script}'",
            busybox_image()
        ),
    );
    let slow = cluster.wait_container(original_node, "slow");

    cluster.lab.set_link(original_node, false).unwrap();
    let isolated_at = std::time::Instant::now();
    let mut stopped = None;
    cluster.wait_until(others[0], "it runs on another node", || {
        // Count the original node first, then the others.
        let here = count(original_node);
        let elsewhere = count(others[0]) + count(others[1]);
        assert!(
            here + elsewhere <= 1,
            "{here} run on node {original_node}, {elsewhere} on others"
        );
        if here == 0 {
            stopped.get_or_insert(isolated_at.elapsed());
        }
        elsewhere == 1
    });

    println!(
        "stopped {:.1} s after the cut, ran elsewhere after {:.1} s",
        stopped.unwrap().as_secs_f64(),
        isolated_at.elapsed().as_secs_f64()
    );

    cluster.wait_until(others[0], "the slow task is killed", || {
        cluster.containers(original_node, "slow").is_empty()
    });
    assert_eq!(
        cluster.docker(original_node, &["logs", &slow]).trim(),
        "signal"
    );

    cluster.lab.heal().unwrap();
    cluster.wait_ready(others[0], 3);
    cluster.wait_running(original_node, "once", "1", 1);
    assert_eq!((1..=3).map(count).sum::<usize>(), 1);

    // An update also leaves exactly one container.
    cluster.peer(1, &["service", "update", "--image", &image("2"), "once"]);
    assert_eq!((1..=3).map(count).sum::<usize>(), 1);
    cluster.tear_down();
}

#[test]
fn locked_agent_leaves_containers_and_network_alone() {
    let cluster = Cluster::own(2);
    cluster.create(1, "greeters", 9000, &["--mode", "global"]);
    cluster.wait_running(1, "greeters", "1", 2);
    cluster.peer(2, &["cluster", "settings", "--autolock", "on"]);
    let key = cluster.peer(2, &["unlock-key", "-q"]);
    cluster.wait_response(1, 9000);

    let machine = || {
        let running = cluster.docker(2, &["ps", "--quiet"]);
        (
            running,
            cluster.lab.network_daemon_pid(2),
            cluster.run(2, "nft list tables"),
        )
    };
    let before = machine();

    cluster.lab.stop_agent(2).unwrap();
    cluster.lab.spawn_agent(2).unwrap();
    let is_locked =
        || String::from_utf8_lossy(&cluster.try_peer(2, &["status"]).stderr).contains("is locked");
    cluster.wait_until(1, "node 2 is locked", is_locked);
    assert_eq!(machine(), before);
    let through_agent = cluster.run(2, "DOCKER_HOST=$PEER_HOST docker ps --quiet");
    assert_eq!(through_agent.trim(), before.0.trim());

    let body = serde_json::json!({ "UnlockKey": key.trim() });
    netsim_lab::http::request(&cluster.lab.socket(2), "POST", "/swarm/unlock", Some(&body))
        .unwrap();
    cluster.wait_ready(2, 2);
    cluster.wait_running(2, "greeters", "1", 2);
    assert_eq!(
        machine(),
        before,
        "the agent must adopt the containers and the network daemon"
    );
    cluster.tear_down();
}

/// Runs one scenario of `lab faults`, with few repetitions, and checks that it passes.
fn assert_scenario_passes(scenario: Scenario, old_binary: Option<PathBuf>) {
    let config = FaultsConfig {
        dir: lab_dir(),
        peer: require_peer(),
        seed: 1,
        times: 20,
        old_binary,
        artifacts_dir: artifacts_dir("faults"),
    };
    let results = run(&config, &[scenario]).unwrap();

    assert_nothing_left(&config.dir);
    assert!(
        results.iter().all(|result| result.violations.is_empty()),
        "{results:#?}"
    );
}

#[test]
fn invariants_hold_when_quorum_is_lost() {
    assert_scenario_passes(Scenario::Quorum, None);
}

#[test]
fn invariants_hold_when_agents_are_killed_at_random() {
    assert_scenario_passes(Scenario::Kills, None);
}

#[test]
fn invariants_hold_when_clocks_are_wrong() {
    assert_scenario_passes(Scenario::Clock, None);
}

#[test]
fn invariants_hold_when_disk_is_full() {
    assert_scenario_passes(Scenario::DiskFull, None);
}

#[test]
fn invariants_hold_when_engines_fail() {
    assert_scenario_passes(Scenario::Engine, None);
}

#[test]
fn invariants_hold_when_disks_are_restored() {
    assert_scenario_passes(Scenario::Rewind, None);
}

#[test]
fn invariants_hold_when_packets_are_lost() {
    assert_scenario_passes(Scenario::Loss, None);
}

#[test]
fn invariants_hold_when_node_joins_repeatedly() {
    assert_scenario_passes(Scenario::Joins, None);
}

#[test]
fn invariants_hold_during_upgrade_from_old_release() {
    let old_release = path_from_env("PEER_TEST_OLD_RELEASE");
    assert_scenario_passes(Scenario::Upgrade, Some(old_release));
}

/// Returns the number of bytes that a node has sent on its link.
fn sent_bytes(cluster: &Cluster, node: usize) -> usize {
    let counter = cluster.run(node, "cat /sys/class/net/eth0/statistics/tx_bytes");
    counter.trim().parse().unwrap()
}

#[test]
fn timed_large_config_on_slow_link_is_not_sent_repeatedly() {
    const NODES: usize = 3;
    const CONFIGS: usize = 3;
    const CONFIG_BYTES: usize = 1_000_000;

    let cluster = Cluster::own(NODES);
    cluster.wait_voters(1, NODES);
    let leader = cluster.leader(1).expect("the cluster should have a leader");
    let follower = 1 + leader % NODES;

    // One copy of a config takes 0.8 s, which is four times the delay before the first resend.
    for node in 1..=NODES {
        let limit = "tc qdisc add dev eth0 root tbf rate 10mbit burst 128k latency 20ms";
        cluster.run(node, limit);
    }

    let file = cluster.lab.config.dir.join("large-config");
    std::fs::write(&file, vec![b'x'; CONFIG_BYTES]).unwrap();
    let file = file.display().to_string();

    let sent_before = sent_bytes(&cluster, leader);
    for number in 0..CONFIGS {
        let name = format!("large{number}");
        cluster.peer(follower, &["config", "create", &name, &file]);
    }
    let sent = sent_bytes(&cluster, leader) - sent_before;

    // Each follower receives an entry twice: to store it, and when it is committed. The limit
    // allows as much again for resends while the followers write their disks. The link needs 10 s
    // for that amount.
    let needed = 2 * (NODES - 1) * CONFIGS * CONFIG_BYTES;
    println!("the leader sent {sent} bytes, of which {needed} were needed");
    assert!(sent < 2 * needed, "the leader sent {sent} bytes");

    cluster.tear_down();
}
