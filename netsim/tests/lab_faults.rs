//! Fault tests on real engines: killed agents, power cuts and failed links.
//!
//! Without root or dockerd, the tests print `SKIPPED` and pass.

#![allow(clippy::disallowed_methods)]

mod common;

use common::{Cluster, start_load};
use netsim::lab::faults::{FaultsConfig, Scenario, run};
use netsim::lab::{Lab, image};
use std::collections::BTreeMap;
use std::path::PathBuf;

#[test]
fn the_lease_holder_is_killed_in_the_middle_of_an_update() {
    let Some(cluster) = Cluster::up(4) else { return };
    let holder = cluster.leader(1).expect("the cluster should have a leader");
    let [a, b, c] = [1, 2, 3, 4].into_iter().filter(|n| *n != holder).collect::<Vec<_>>()[..] else { panic!() };
    // Keep `greeters` off the leader, so that only the update replaces its tasks. `local` runs on
    // every node and must not restart.
    let elsewhere = format!("node.hostname!=node{holder}");
    cluster.create(a, "greeters", 9000, &["--replicas", "6", "--constraint", &elsewhere]);
    cluster.create(a, "local", 9001, &["--mode", "global"]);
    cluster.wait_running(a, "local", "1", 4);
    let kept = cluster.containers(holder, "local");
    assert_eq!(kept.len(), 1);
    for node in [a, b] {
        cluster.wait_response(node, 9000);
    }

    let loads = [start_load(a, 9000), start_load(b, 9000)];
    cluster.peer(b, &["service", "update", "-d", "--update-delay", "300ms", "--image", &image("2"), "greeters"]);
    let new = || cluster.running(a, "greeters").iter().filter(|row| row.tag == "2").count();
    cluster.wait_until(a, "the update has begun", || new() > 0);
    cluster.lab.kill_agent(holder).unwrap();
    assert!(new() < 6, "the leader should have died before the update finished");
    cluster.wait_until(a, "another node is the leader", || cluster.leader(a).is_some_and(|leader| leader != holder));
    cluster.wait_running(c, "greeters", "2", 6);
    for load in loads {
        load.stop();
    }
    // No slot was replaced twice: each has exactly one task with the new image.
    let mut slots: BTreeMap<String, usize> = BTreeMap::new();
    for row in cluster.tasks(c, "greeters").into_iter().filter(|row| row.tag == "2") {
        *slots.entry(row.name).or_default() += 1;
    }
    assert!(slots.len() == 6 && slots.values().all(|tasks| *tasks == 1), "{slots:?}");

    // The restarted agent adopts its existing container.
    assert_eq!(cluster.containers(holder, "local"), kept, "containers outlive their agent");
    cluster.lab.start_agent(holder, None).unwrap();
    cluster.wait_ready(a, 4);
    cluster.wait_running(holder, "local", "1", 4);
    assert_eq!(cluster.containers(holder, "local"), kept);
    assert!(cluster.wait_response(holder, 9000).contains("greeter 2"));
    cluster.tear_down();
}

#[test]
fn a_node_vanishes_and_returns() {
    let Some(cluster) = Cluster::up(3) else { return };
    cluster.create(2, "greeters", 9000, &["--replicas", "5"]);
    cluster.wait_running(1, "greeters", "1", 5);
    let kept: Vec<_> = [1, 2].map(|node| cluster.containers(node, "greeters")).into();
    let lost = cluster.containers(3, "greeters");
    assert!(!lost.is_empty());
    cluster.lab.set_link(3, false).unwrap();
    cluster.wait_until(1, "five replicas run on the other two", || {
        let rows = cluster.running(1, "greeters");
        rows.len() == 5 && rows.iter().all(|row| row.node != "node3")
    });
    assert_eq!(cluster.containers(3, "greeters"), lost, "an isolated node should keep its containers");
    cluster.lab.heal().unwrap();
    cluster.wait_ready(1, 3);
    cluster
        .wait_until(1, "the returned node has stopped its duplicates", || cluster.containers(3, "greeters").is_empty());
    cluster.wait_running(3, "greeters", "1", 5);
    for (node, kept) in [1, 2].into_iter().zip(kept) {
        assert!(cluster.containers(node, "greeters").is_superset(&kept), "nothing else moved on node {node}");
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

/// With `stop-after-disconnect`, a slot never has two containers, even while its node is
/// unreachable.
#[test]
fn what_may_run_at_most_once_stops_where_it_is_cut_off_before_it_runs_elsewhere() {
    let Some(cluster) = Cluster::up(3) else { return };
    cluster.wait_voters(1, 3);
    cluster.create(1, "once", 9000, &["--stop-after-disconnect", "10s"]);
    cluster.wait_running(1, "once", "1", 1);
    let home: usize = cluster.running(1, "once")[0].node.trim_start_matches("node").parse().unwrap();
    let others: Vec<usize> = (1..=3).filter(|node| *node != home).collect();
    let count = |node: usize| cluster.containers(node, "once").len();
    cluster.lab.set_link(home, false).unwrap();
    let (cut, mut stopped) = (std::time::Instant::now(), None);
    cluster.wait_until(others[0], "it runs on another node", || {
        // Count the original node first, then the others.
        let (here, elsewhere) = (count(home), count(others[0]) + count(others[1]));
        assert!(here + elsewhere <= 1, "{here} run on node {home}, {elsewhere} on others");
        if here == 0 {
            stopped.get_or_insert(cut.elapsed());
        }
        elsewhere == 1
    });
    println!(
        "stopped {:.1} s after the cut, ran elsewhere after {:.1} s",
        stopped.unwrap().as_secs_f64(),
        cut.elapsed().as_secs_f64()
    );
    cluster.lab.heal().unwrap();
    cluster.wait_ready(others[0], 3);
    cluster.wait_running(home, "once", "1", 1);
    assert_eq!((1..=3).map(count).sum::<usize>(), 1);
    // An update also leaves exactly one container.
    cluster.peer(1, &["service", "update", "--image", &image("2"), "once"]);
    assert_eq!((1..=3).map(count).sum::<usize>(), 1);
    cluster.tear_down();
}

/// Runs one scenario of `lab faults`, with few repetitions, and checks that it passes.
fn holds(scenario: Scenario, old: Option<PathBuf>) {
    let peer = common::peer_binary();
    let missing = Lab::missing().or_else(|| (!peer.exists()).then(|| format!("{} is not built", peer.display())));
    if let Some(why) = missing {
        eprintln!("SKIPPED: {} did not run on real engines: {why}", scenario.name());
        return;
    }
    let before = common::clean_host_resources();
    let dir = PathBuf::from(format!("/tmp/pl{}", std::process::id()));
    let rows = run(&FaultsConfig { dir, peer, seed: 1, times: 20, old, out: None }, &[scenario]).unwrap();
    assert_eq!(common::host_resources(), before, "the lab left resources behind");
    assert!(rows.iter().all(|row| row.breaches.is_empty()), "{rows:#?}");
}

#[test]
fn two_of_three_nodes_are_dead() {
    holds(Scenario::Quorum, None);
}

#[test]
fn agents_are_killed_at_any_instant() {
    holds(Scenario::Kills, None);
}

/// Requires `PEER_OLD_BIN`, because building an older binary takes longer than all of these tests.
#[test]
fn agents_are_upgraded_under_load() {
    match std::env::var_os("PEER_OLD_BIN") {
        Some(old) => holds(Scenario::Upgrade, Some(old.into())),
        None => eprintln!("SKIPPED: the upgrade test did not run: PEER_OLD_BIN is not set"),
    }
}

#[test]
fn an_acknowledged_write_outlives_who_took_it_and_any_minority() {
    let Some(cluster) = Cluster::up(5) else { return };
    cluster.wait_voters(1, 5);
    let mut written = Vec::new();
    for (round, victims) in [[1, 2], [2, 4], [5, 3], [4, 1]].into_iter().enumerate() {
        let taker = victims[0];
        // The node may have just restarted. Until it reconnects, it can accept a write only as
        // pending.
        cluster.wait_ready(taker, 5);
        cluster.wait_voters(taker, 5);
        let (mut name, mut tries) = (String::new(), 0);
        cluster.wait_until(taker, "a write is acknowledged", || {
            name = format!("written{round}-{tries}");
            tries += 1;
            let create = ["service", "create", "-d", "--replicas", "0", "--name", &name, &image("1")];
            let answer = cluster.try_peer(taker, &create);
            let warned = String::from_utf8_lossy(&answer.stderr).contains("pending");
            assert!(answer.status.success() && (warned || answer.stderr.is_empty()), "{answer:?}");
            !warned
        });
        // Immediately after the acknowledgement, kill the receiving node and one other. All five
        // nodes are voters.
        for victim in victims {
            cluster.lab.kill_agent(victim).unwrap();
        }
        written.push(name.clone());
        let others: Vec<usize> = (1..=5).filter(|node| !victims.contains(node)).collect();
        for node in &others {
            cluster.wait_until(*node, &format!("node {node} has {name}"), || {
                cluster.lab.peer_ok(*node, &["service", "ls"]).is_ok_and(|table| table.contains(&name))
            });
        }
        for victim in victims {
            cluster.lab.start_agent(victim, None).unwrap();
        }
        cluster.wait_ready(others[0], 5);
        cluster.wait_voters(others[0], 5);
    }
    for node in 1..=5 {
        cluster.wait_until(node, "every node has all acknowledged writes", || {
            let table = cluster.lab.peer_ok(node, &["service", "ls"]).unwrap_or_default();
            written.iter().all(|name| table.contains(name))
        });
    }
    cluster.tear_down();
}
