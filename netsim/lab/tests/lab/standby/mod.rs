//! Tests of standby volumes, with a client that logs each commit.
//!
//! A power cut in the lab keeps the page cache. The virtual machines test the flushes.

mod databases;
mod kills;
mod partitions;
mod space;

use crate::examples::build_images;
use crate::support::{Cluster, output_text};
use netsim_lab::standby::{self, Client, Pair, Program, SERVICE, VOLUME, Volume};
use netsim_lab::{busybox_image, wait_patiently};

/// A cluster whose service runs a [`Program`], and the client of that service.
struct Database {
    client: Client,
    program: Program,
    cluster: Cluster,
}

impl Database {
    /// Starts a new cluster, and waits until the standby of its service is current.
    fn with_standby(nodes: usize, program: Program, mode: &str) -> (Self, Pair) {
        build_images(program.example_image().as_slice());
        let label = format!("--label=peer.standby={mode}");

        let db = Self::create(start_cluster(nodes), program, &[&label]);
        let pair = db.wait_for_standby();
        (db, pair)
    }

    /// Creates the service with these further options, and waits for its first row.
    fn create(cluster: Cluster, program: Program, options: &[&str]) -> Self {
        program.import_image(&cluster.lab).unwrap();
        program.create_service(&cluster.lab, options).unwrap();

        let db = Self {
            client: Client::start(&cluster.lab, program),
            program,
            cluster,
        };
        db.wait_for_writer();
        db
    }

    /// Returns the value of `result`, or panics with the state of the cluster.
    #[track_caller]
    fn expect<T>(&self, result: anyhow::Result<T>) -> T {
        match result {
            Ok(value) => value,
            Err(error) => {
                let node = self.running_node();
                let args = ["service", "logs", "--tail", "20", SERVICE];
                let output = output_text(&self.cluster.try_peer(node, &args));

                let state = self.cluster.describe(node);
                panic!("{error:#}\n{state}\n{output}\n{}", self.cluster.log_tails());
            }
        }
    }

    fn running_node(&self) -> usize {
        let lab = &self.cluster.lab;
        let mut nodes = 1..=lab.config.nodes;
        nodes.find(|node| lab.is_agent_running(*node)).unwrap()
    }

    #[track_caller]
    fn wait_until(&self, description: &str, condition: impl FnMut() -> bool) {
        self.expect(wait_patiently(description, standby::TIMEOUT, condition));
    }

    /// Waits for a new commit, and returns its node.
    #[track_caller]
    fn wait_for_writer(&self) -> usize {
        self.expect(self.client.wait_for_commit(|_| true))
    }

    #[track_caller]
    fn wait_for_commit_on(&self, node: usize) {
        self.expect(self.client.wait_for_commit(|writer| writer == node));
    }

    /// Waits until the standby has all rows that were committed so far.
    #[track_caller]
    fn wait_for_standby(&self) -> Pair {
        self.expect(Pair::wait(&self.cluster.lab, self.running_node()))
    }

    /// Returns true if `peer status` on `node` has a condition of this kind.
    fn has_condition(&self, node: usize, kind: &str) -> bool {
        let status = self.cluster.try_peer(node, &["status", "--format", "json"]);
        output_text(&status).contains(&format!("\"{kind}\""))
    }

    #[track_caller]
    fn wait_for_condition(&self, node: usize, kind: &str) {
        self.wait_until(&format!("node {node} reports {kind}"), || {
            self.has_condition(node, kind)
        });
    }

    /// Runs a script in the task on `node`, and returns its trimmed output.
    #[track_caller]
    fn exec(&self, node: usize, script: &str) -> String {
        let container = self.cluster.wait_container(node, SERVICE);
        let script = format!("set -e; {script}");

        let output = self.cluster.exec(node, &container, &script);
        output.trim().to_owned()
    }

    /// Returns how often the task of [`Program::Files`] has started.
    fn starts(&self, node: usize) -> usize {
        self.exec(node, "cat /data/starts").lines().count()
    }

    /// Returns the engine's names of the volumes in a node's copies.
    fn standby_volumes(&self, node: usize) -> Vec<String> {
        let args = ["volume", "ls", "-q", "-f", "name=peer-standby"];
        let names = self.cluster.docker(node, &args);
        names.lines().map(str::to_owned).collect()
    }

    /// Returns the number of btrfs images on a node.
    fn image_count(&self, node: usize) -> usize {
        let dir = self.cluster.lab.engine_data_dir(node).join("peer-standby");
        let entries = std::fs::read_dir(dir).into_iter().flatten().flatten();
        entries
            .filter(|entry| entry.path().extension() == Some("img".as_ref()))
            .count()
    }

    /// Checks that a former primary of [`Program::Files`] has every row that it has acknowledged,
    /// and that it runs no task.
    fn check_kept_copy(&self, node: usize) {
        self.wait_for_condition(node, "standby-copy-kept");
        assert!(self.cluster.containers(node, SERVICE).is_empty());

        let volumes = self.standby_volumes(node);
        let suffix = format!(".{VOLUME}");
        let kept = volumes.iter().find(|name| name.ends_with(&suffix)).unwrap();
        let read = format!(
            "docker run --rm --network none -v {kept}:/data:ro {} tail -n 1 /data/rows",
            busybox_image()
        );
        let stored: u64 = self.cluster.run(node, &read).trim().parse().unwrap();

        let sessions = self.client.history().sessions;
        let session = sessions.iter().rfind(|session| session.node == node);
        assert!(stored >= session.unwrap().last().row);
    }

    /// Checks that the service works, that its data is intact, and that it never had two writers.
    #[track_caller]
    fn check(&self) {
        let node = self.wait_for_writer();
        self.wait_until("the task is reported as running", || {
            self.cluster.running(node, SERVICE).len() == 1
        });

        self.expect(self.program.check_integrity(&self.cluster.lab, node));
        self.expect(self.client.history().check_one_writer());
    }

    /// Like [`Self::check`], and checks that no acknowledged row was ever lost.
    #[track_caller]
    fn check_nothing_lost(&self) {
        self.check();

        let history = self.client.history();
        assert_eq!(history.lost_rows(), 0, "{:?}", history.interruptions());
    }

    fn print_last_failover(&self, name: &str) {
        println!("{name} {}", self.client.history().last_failover().unwrap());
    }

    fn tear_down(self) {
        drop(self.client);
        self.cluster.tear_down();
    }
}

/// Starts a cluster that survives the loss of a node, if it has three.
fn start_cluster(nodes: usize) -> Cluster {
    let cluster = Cluster::own(nodes);
    if nodes == 3 {
        cluster.wait_voters(1, 3);
    }
    cluster
}

const CREATE_FILES: &str = "cd /more; mkdir shared; cd shared; echo text >file; ln file hard
    ln -s ../none soft; mkfifo pipe; chown -hR 3000000:71 /more/shared /more
    chmod 2770 . /more; chmod 4755 file";
const DESCRIBE_FILES: &str = "cd /more; stat -c '%u %g %a' .
    stat -c '%N %F %u %g %a %Y' shared; stat -c '%N %F %u %g %a %h %Y' shared/*; cat shared/file";

#[test]
fn core_data_survives_conversions_and_failovers() {
    let db = Database::create(start_cluster(3), Program::Files, &[]);
    let cluster = &db.cluster;
    let origin = db.wait_for_writer();
    db.exec(origin, CREATE_FILES);
    let files = db.exec(origin, DESCRIBE_FILES);

    // The conversion stops the task once.
    cluster.run(1, "peer service update --label-add peer.standby=auto db");
    let first = db.wait_for_standby();
    assert_eq!((first.primary, first.epoch), (origin, 1));
    assert_eq!(db.starts(origin), 2);
    assert_eq!(db.exec(origin, DESCRIBE_FILES), files);

    // Under the volume's own name, other containers can read the data, but not change it.
    let view = format!(
        "docker run --rm --network none -v {VOLUME}:/data {} \
         sh -c 'wc -l </data/starts; ! touch /data/new'",
        busybox_image()
    );
    db.wait_until("the view exists", || {
        let inspect = "docker volume inspect -f '{{.Options.o}}' data";
        output_text(&cluster.try_run(origin, inspect)).contains("bind,ro")
    });
    assert_eq!(cluster.run(origin, &view).trim(), "2");

    // A planned failover loses nothing, and leaves only the two copies that are in use.
    cluster.run(1, "peer volume failover data");
    db.wait_for_commit_on(first.standby);
    db.print_last_failover("The planned failover");
    db.check_nothing_lost();

    let second = db.wait_for_standby();
    assert_eq!((second.primary, second.epoch), (first.standby, 2));
    db.wait_until("the old copy is deleted", || {
        (1..=3).map(|node| db.image_count(node)).sum::<usize>() == 2
    });

    // After a power cut, the standby takes over.
    cluster.lab.power_off(second.primary).unwrap();
    db.wait_for_commit_on(second.standby);
    db.print_last_failover("The automatic failover");
    db.wait_for_condition(second.standby, "standby-promoted");
    assert_eq!(db.exec(second.standby, DESCRIBE_FILES), files);

    // The old primary returns, starts nothing, and keeps its data until an operator deletes it.
    cluster.lab.power_on(second.primary).unwrap();
    db.wait_for_condition(second.primary, "standby-copy-kept");
    let starts = "docker events --since 1 --until 0s --filter event=start";
    assert_eq!(cluster.run(second.primary, starts), "");
    db.check_kept_copy(second.primary);
    db.expect(standby::delete_kept_copy(&cluster.lab, second.primary));

    // Without the label, the data returns to plain volumes, and no copy remains.
    let lost_rows = db.client.history().lost_rows();
    cluster.run(1, "peer service update --label-rm peer.standby db");
    db.check();
    assert_eq!(db.client.history().lost_rows(), lost_rows);
    assert_eq!(db.exec(second.standby, DESCRIBE_FILES), files);
    db.wait_until("all images are deleted", || {
        (1..=3).all(|node| db.image_count(node) == 0)
    });
    assert!(Volume::inspect(&cluster.lab, 1).unwrap().standby.is_none());

    db.tear_down();
}

#[test]
fn manual_failover_of_lost_primary_needs_force() {
    let (db, pair) = Database::with_standby(3, Program::Files, "manual");
    let cluster = &db.cluster;

    cluster.lab.power_off(pair.primary).unwrap();
    db.wait_until("a condition names the command", || {
        let status = cluster.try_peer(pair.standby, &["status"]);
        output_text(&status).contains("peer volume failover")
    });

    let refusal = cluster.run(pair.standby, "! peer volume failover data 2>&1");
    assert!(refusal.contains("--force"), "{refusal}");
    assert!(cluster.containers(pair.standby, SERVICE).is_empty());

    cluster.run(pair.standby, "peer volume failover --force data");
    db.wait_for_commit_on(pair.standby);
    db.print_last_failover("The forced failover");

    // The third node gets the new standby.
    assert_ne!(db.wait_for_standby().standby, pair.primary);
    cluster.lab.power_on(pair.primary).unwrap();
    db.check_kept_copy(pair.primary);
    db.check();
    db.tear_down();
}

#[test]
fn forced_failover_fails_if_the_standby_cannot_be_promoted() {
    let (db, pair) = Database::with_standby(3, Program::Files, "manual");
    let cluster = &db.cluster;

    cluster.lab.power_off(pair.primary).unwrap();
    db.wait_until("a condition names the command", || {
        let status = cluster.try_peer(pair.standby, &["status"]);
        output_text(&status).contains("peer volume failover")
    });

    // A promotion needs the file that names the latest snapshot.
    let node_dir = cluster.lab.config.dir.join(pair.standby.to_string());
    let in_copy = |command: &str| {
        let engine = format!(
            "$(pgrep -of '^dockerd --data-root {}/')",
            node_dir.display()
        );
        let root = "$(docker info -f '{{.DockerRootDir}}')";
        let script = format!("cd /proc/{engine}/root{root}/peer-standby/*/ && {command}");
        cluster.run(pair.standby, &script);
    };
    in_copy("mv latest.json hidden");

    let error = cluster.run(pair.standby, "! peer volume failover --force data 2>&1");
    assert!(error.contains("has not promoted its standby"), "{error}");

    in_copy("mv hidden latest.json");
    db.wait_for_commit_on(pair.standby);
    db.tear_down();
}

#[test]
fn volume_rm_deletes_the_primary_the_standby_and_a_kept_copy() {
    let (db, pair) = Database::with_standby(3, Program::Files, "auto");
    let cluster = &db.cluster;

    cluster.lab.power_off(pair.primary).unwrap();
    db.wait_for_commit_on(pair.standby);
    db.wait_for_standby();
    cluster.lab.power_on(pair.primary).unwrap();
    db.wait_for_condition(pair.primary, "standby-copy-kept");
    cluster.wait_ready(1, 3);

    // Both volumes are in each copy.
    cluster.run(1, "peer service rm db");
    db.wait_until("the task has stopped", || {
        cluster.containers(pair.standby, SERVICE).is_empty()
    });
    cluster.run(1, "peer volume rm --yes data more");

    db.wait_until("no node has a copy", || {
        (1..=3).all(|node| db.image_count(node) == 0 && db.standby_volumes(node).is_empty())
    });
    db.wait_until("the condition has ended", || {
        !db.has_condition(1, "standby-copy-kept")
    });
    db.tear_down();
}

#[test]
fn copies_are_found_again_after_the_ledgers_are_lost() {
    let (db, pair) = Database::with_standby(2, Program::Files, "manual");
    let cluster = &db.cluster;

    for node in [pair.primary, pair.standby] {
        let ledger = cluster.lab.agent_data_dir(node).join("volumes.json");
        std::fs::remove_file(ledger).unwrap();
        cluster.restart_agent(node);
    }

    db.wait_for_standby();
    cluster.run(1, "peer volume failover data");
    db.wait_for_commit_on(pair.standby);
    db.check_nothing_lost();
    db.wait_until("only the two copies in use remain", || {
        db.image_count(1) + db.image_count(2) == 2
    });
    db.tear_down();
}

#[test]
fn drain_and_move_continue_in_a_standby() {
    const DATA_BYTES: u64 = 64 << 20;

    let (db, pair) = Database::with_standby(3, Program::Files, "manual");
    let cluster = &db.cluster;
    let fill = format!("head -c {DATA_BYTES} /dev/urandom >/data/large");
    db.exec(pair.primary, &fill);
    let checksum = db.exec(pair.primary, "md5sum /data/large");
    db.wait_for_standby();

    // The drain does not send the data again.
    let sent_before = cluster.lab.link_bytes(pair.primary).unwrap();
    let host = format!("node{}", pair.primary);
    let drain = format!("peer node update --availability drain --move-volumes {host}");
    cluster.run(1, &drain);
    db.wait_for_commit_on(pair.standby);
    db.print_last_failover("The drain");
    let sent = cluster.lab.link_bytes(pair.primary).unwrap() - sent_before;
    assert!(sent < DATA_BYTES / 2, "the drain sent {sent} bytes");

    // The destination of a move need not be the standby.
    let next = db.wait_for_standby();
    assert_ne!(next.standby, pair.primary);
    cluster.peer(1, &["node", "update", "--availability", "active", &host]);
    cluster.peer(1, &["volume", "move", VOLUME, &host]);
    db.wait_for_commit_on(pair.primary);
    db.print_last_failover("The move");

    assert_eq!(db.exec(pair.primary, "md5sum /data/large"), checksum);
    db.check_nothing_lost();
    db.wait_for_standby();
    db.tear_down();
}

/// Hides the program `btrfs` in the mount namespace of a node's engine, where the agent runs it.
fn hide_btrfs(cluster: &Cluster, node: usize) {
    let layer = cluster.lab.config.dir.join("without-btrfs");
    let layer = layer.display();
    let engine = cluster.lab.engine_pid(node).unwrap();

    // In an overlay, this device hides the file below it.
    let script = format!(
        r#"set -e
        programs=$(dirname "$(realpath "$(command -v btrfs)")")
        mkdir {layer}
        mknod {layer}/btrfs c 0 0
        nsenter --target {engine} --mount --pid \
            mount -t overlay -o "ro,lowerdir={layer}:$programs" overlay "$programs""#
    );
    cluster.run(node, &script);
    cluster.restart_agent(node);
}

#[test]
fn label_is_refused_with_the_fix_if_a_node_lacks_btrfs() {
    let cluster = start_cluster(2);
    hide_btrfs(&cluster, 2);

    // Until node 1 has the new description of node 2, it accepts the label.
    cluster.wait_until(1, "the label is refused", || {
        let created = Program::Files.create_service(&cluster.lab, &["-l", "peer.standby=manual"]);
        if created.is_ok() {
            cluster.peer(1, &["service", "rm", SERVICE]);
        }
        created.is_err_and(|error| error.to_string().contains("btrfs-progs"))
    });
    cluster.tear_down();
}
