//! Kills of each side during a conversion, the first copy and a planned failover.

use super::{Database, start_cluster};
use crate::support::KillOnDrop;
use netsim_lab::standby::{Program, SERVICE, TIMEOUT, Volume};
use netsim_lab::{address, wait_until};
use std::process::Stdio;

const FILL: &str = "head -c 64m /dev/urandom >/data/large";
const CHECKSUM: &str = "md5sum /data/large";

/// The part of a node that fails.
#[derive(Debug, Clone, Copy)]
enum Failure {
    /// Only the agent. Its containers, mounts and child processes remain.
    Agent,
    Power,
}

const FAILURES: [Failure; 2] = [Failure::Agent, Failure::Power];

impl Database {
    fn kill(&self, node: usize, failure: Failure) {
        println!("Failure of node {node}: {failure:?}");
        let lab = &self.cluster.lab;
        match failure {
            Failure::Agent => lab.kill_agent(node).unwrap(),
            Failure::Power => lab.power_off(node).unwrap(),
        }
    }

    fn revive(&self, node: usize, failure: Failure) {
        let lab = &self.cluster.lab;
        match failure {
            Failure::Agent => lab.start_agent(node, None).unwrap(),
            Failure::Power => lab.power_on(node).unwrap(),
        }
        self.cluster.wait_ready(node, lab.config.nodes);
    }

    /// Lets `receiver` get only 8 MB more of the large packets of `sender`.
    fn limit_transfer(&self, sender: usize, receiver: usize) {
        let script = format!(
            "nft 'add table ip stall; \
             add chain ip stall in {{ type filter hook input priority 0; }}; \
             add rule ip stall in ip saddr {} udp length gt 1000 quota over 8 mbytes counter drop'",
            address(sender)
        );
        self.cluster.run(receiver, &script);
    }

    fn wait_for_stall(&self, receiver: usize) {
        self.wait_until("the transfer has stalled", || {
            let rules = self.cluster.run(receiver, "nft list table ip stall");
            !rules.contains("packets 0 ")
        });
    }

    fn remove_limit(&self, receiver: usize) {
        self.cluster.run(receiver, "nft delete table ip stall");
    }

    /// Starts a command on `node`, without waiting for it.
    fn spawn(&self, node: usize, script: &str) -> KillOnDrop {
        let command = ["sh", "-c", script].map(str::to_owned);
        let mut command = self.cluster.lab.command(node, &command);
        KillOnDrop(command.stdin(Stdio::null()).spawn().unwrap())
    }

    /// Waits until the task on `node` writes to a copy, or to a plain volume.
    fn wait_for_storage(&self, node: usize, is_copy: bool) {
        self.wait_until("the task uses the converted volume", || {
            let args = ["ps", "--no-trunc", "--format", "{{.Mounts}}"];
            let mounts = self.cluster.docker(node, &args);
            mounts.contains("data") && mounts.contains("peer-standby") == is_copy
        });
        self.wait_for_commit_on(node);
    }

    /// Removes the label, and waits until no copy remains.
    fn remove_standby(&self, primary: usize) {
        self.cluster
            .run(1, "peer service update -d --label-rm peer.standby db");
        self.wait_for_storage(primary, false);

        self.wait_until("all images are deleted", || {
            (1..=self.cluster.lab.config.nodes).all(|node| self.image_count(node) == 0)
        });
    }
}

/// Returns the other node of a cluster of two.
fn other(node: usize) -> usize {
    3 - node
}

#[test]
fn conversion_continues_after_kill_in_either_direction() {
    let db = Database::create(start_cluster(2), Program::Files, &[]);
    let node = db.wait_for_writer();
    db.exec(node, &format!("{FILL}; touch /data/slow-stop"));
    let checksum = db.exec(node, CHECKSUM);

    // The first kill comes while the task still runs, and the others when it has just stopped.
    let update = |option: &str| {
        let old = db.cluster.containers(node, SERVICE);
        db.cluster
            .peer(1, &["service", "update", "-d", option, SERVICE]);
        old
    };
    let kill_when = |failure: Failure, condition: &dyn Fn() -> bool| {
        db.expect(wait_until("the conversion has begun", TIMEOUT, condition));
        db.kill(node, failure);
        db.revive(node, failure);
    };

    for failure in FAILURES {
        update("--label-add=peer.standby=manual");
        kill_when(failure, &|| db.image_count(node) > 0);
        db.wait_for_storage(node, true);
        db.check_nothing_lost();

        for (option, is_copy) in [
            ("--label-rm=peer.standby", false),
            ("--label-add=peer.standby=manual", true),
        ] {
            let old = update(option);
            kill_when(failure, &|| db.cluster.containers(node, SERVICE) != old);
            db.wait_for_storage(node, is_copy);
            db.check_nothing_lost();
        }
        db.remove_standby(node);
    }

    assert_eq!(db.exec(node, CHECKSUM), checksum);
    db.tear_down();
}

#[test]
fn first_copy_completes_after_kill_of_either_side() {
    let db = Database::create(start_cluster(2), Program::Files, &[]);
    let primary = db.wait_for_writer();
    let standby = other(primary);
    db.exec(primary, FILL);
    let checksum = db.exec(primary, CHECKSUM);

    db.limit_transfer(primary, standby);
    db.cluster.run(
        1,
        "peer service update -d --label-add peer.standby=manual db",
    );

    // Each attempt is limited again before the killed node can continue it.
    for failure in FAILURES {
        for victim in [standby, primary] {
            db.wait_for_stall(standby);
            let volume = Volume::inspect(&db.cluster.lab, standby).unwrap();
            assert_eq!(volume.standby.unwrap().lag(), None);

            db.kill(victim, failure);
            db.remove_limit(standby);
            db.limit_transfer(primary, standby);
            db.revive(victim, failure);
        }
    }
    db.remove_limit(standby);

    db.wait_for_standby();
    db.cluster.run(1, "peer volume failover data");
    assert_eq!(db.exec(standby, CHECKSUM), checksum);
    db.check_nothing_lost();
    db.tear_down();
}

#[test]
fn planned_failover_loses_nothing_after_kill_of_either_side() {
    let (db, first) = Database::with_standby(3, Program::Files, "manual");
    db.exec(first.primary, "touch /data/slow-stop");

    for failure in FAILURES {
        for kills_primary in [false, true] {
            let pair = db.wait_for_standby();
            let bystander = 6 - pair.primary - pair.standby;
            let victim = if kills_primary {
                pair.primary
            } else {
                pair.standby
            };

            // The task writes more than the limit when it stops, so the last transfer stalls.
            db.limit_transfer(pair.primary, pair.standby);
            let mut command = db.spawn(bystander, "exec peer volume failover data");
            db.wait_for_stall(pair.standby);

            db.kill(victim, failure);
            db.remove_limit(pair.standby);
            db.revive(victim, failure);

            // The command may fail or succeed.
            db.wait_until("the command has ended", || {
                command.0.try_wait().unwrap().is_some()
            });
            db.check_nothing_lost();
        }
    }

    let pair = db.wait_for_standby();
    db.cluster.run(1, "peer volume failover data");
    db.wait_for_commit_on(pair.standby);
    db.check_nothing_lost();
    db.tear_down();
}
