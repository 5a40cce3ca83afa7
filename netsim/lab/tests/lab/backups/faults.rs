//! Tests that kill each participant in the middle of a backup and of a restore.

use super::{CREDENTIAL_MARKER, Site};
use crate::support::{TIMEOUT, output_text};
use std::process::{Command, Output, Stdio};
use std::time::Instant;

/// The node that has the volume and runs restic.
const NODE: usize = 2;
/// restic is paused once this much data has passed through it.
const PAUSE_AFTER_BYTES: u64 = 8 << 20;

#[derive(Debug, Clone, Copy, PartialEq)]
enum Victim {
    Restic,
    Agent,
    Leader,
    Server,
    /// The server keeps its connections, but does not respond.
    FrozenServer,
}

const VICTIMS: [Victim; 4] = [
    Victim::Restic,
    Victim::Agent,
    Victim::Leader,
    Victim::Server,
];

impl Site {
    fn with_volume() -> Self {
        let site = Self::up(3);
        site.cluster.wait_voters(1, 3);
        site.create_service(NODE, &["data"]);
        site
    }

    /// Replaces the volume's data, and returns its checksum.
    fn write_data(&self) -> String {
        self.in_volume(NODE, "data", "head -c 200M /dev/urandom >file");
        self.checksum()
    }

    fn signal_server(&self, name: &str) {
        assert!(signal(
            &self.server.as_ref().unwrap().0.id().to_string(),
            name
        ));
    }

    fn checksum(&self) -> String {
        self.in_volume(NODE, "data", "cksum <file")
    }

    /// Runs `peer ARGUMENTS`, kills `victim` while restic is in the middle of the data, and starts
    /// it again after the command has ended.
    fn run_and_kill(&mut self, arguments: &str, victim: Victim) -> Output {
        let lab = &self.cluster.lab;
        let leader = self.cluster.leader(NODE).unwrap();
        let words = Vec::from_iter(format!("peer {arguments}").split(' ').map(str::to_owned));
        let mut command = lab.command(NODE, &words);
        let client = command
            .stdout(Stdio::piped())
            .stderr(Stdio::piped())
            .spawn()
            .unwrap();

        let restic = wait_for_busy_restic(lab.agent_pid(NODE).unwrap());
        assert!(signal(&restic, "-STOP"));
        let command_line = std::fs::read_to_string(format!("/proc/{restic}/cmdline")).unwrap();
        assert!(!command_line.contains(CREDENTIAL_MARKER));

        match victim {
            Victim::Restic => assert!(signal(&restic, "-KILL")),
            Victim::Agent => lab.kill_agent(NODE).unwrap(),
            Victim::Leader => lab.kill_agent(leader).unwrap(),
            Victim::Server => self.server = None,
            Victim::FrozenServer => self.signal_server("-STOP"),
        }
        signal(&restic, "-CONT");

        let output = client.wait_with_output().unwrap();
        eprintln!("{victim:?}: {}", output_text(&output));

        match victim {
            Victim::Restic => {}
            Victim::Agent => lab.start_agent(NODE, None).unwrap(),
            Victim::Leader => lab.start_agent(leader, None).unwrap(),
            Victim::Server => self.start_server(),
            Victim::FrozenServer => self.signal_server("-CONT"),
        }
        self.cluster.wait_ready(1, 3);
        self.wait_for_task(NODE);
        output
    }
}

fn signal(pid: &str, signal: &str) -> bool {
    Command::new("kill")
        .args([signal, pid])
        .output()
        .unwrap()
        .status
        .success()
}

/// Returns the pid of an agent's restic, once it has read a part of the data.
fn wait_for_busy_restic(agent: u32) -> String {
    let started = Instant::now();

    loop {
        assert!(started.elapsed() < TIMEOUT, "restic has read no data");

        let mut search = Command::new("pgrep");
        let found = search
            .args(["-x", "restic", "-P", &agent.to_string()])
            .output()
            .unwrap();
        for pid in output_text(&found).lines() {
            let counters = std::fs::read_to_string(format!("/proc/{pid}/io")).unwrap_or_default();
            let read_bytes = counters.split_whitespace().nth(1).unwrap_or("0");
            if read_bytes.parse::<u64>().unwrap() > PAUSE_AFTER_BYTES {
                return pid.to_owned();
            }
        }
    }
}

#[test]
fn killed_backup_leaves_no_snapshot_and_next_one_succeeds() {
    let mut site = Site::with_volume();
    let stored_checksum = "restic dump latest /data.tar | tar -xO | cksum";

    for victim in VICTIMS {
        let checksum = site.write_data();
        let before = site.snapshot_count();

        let output = site.run_and_kill("volume backup data", victim);

        // Another leader takes over, so that backup can still succeed.
        if victim == Victim::Leader && output.status.success() {
            assert_eq!(site.run(stored_checksum), checksum);
        } else {
            assert!(!output.status.success());
            assert_eq!(site.snapshot_count(), before);
            assert!(
                site.run("peer status 2>&1")
                    .contains("the last backup failed")
            );
        }

        site.run("peer volume backup data");
        assert_eq!(site.run(stored_checksum), checksum);
        site.wait_for_task(NODE);
    }

    // This needs an exclusive lock.
    site.run("peer volume repo check --read-data offsite");
    site.tear_down();
}

#[test]
fn killed_restore_keeps_existing_data_and_next_one_succeeds() {
    let mut site = Site::with_volume();
    let saved = site.write_data();
    site.run("peer volume backup data");

    for victim in VICTIMS {
        site.wait_for_task(NODE);
        let current = site.write_data();

        let output = site.run_and_kill("volume restore --replace data", victim);

        if victim == Victim::Leader && output.status.success() {
            assert_eq!(site.checksum(), saved);
        } else {
            assert!(!output.status.success());
            assert_eq!(site.checksum(), current);
        }

        site.run("peer volume restore --replace data");
        assert_eq!(site.checksum(), saved);
    }

    site.tear_down();
}

#[test]
fn full_disk_of_repository_or_node_loses_nothing() {
    let site = Site::up(2);
    let lab = &site.cluster.lab;
    let shrink = |node| {
        lab.stop_engine(node).unwrap();
        let root = lab.shrink_engine_disk(node, 300).unwrap();
        lab.start_engine(node).unwrap();
        root.display().to_string()
    };
    let fill = |disk: &str, free_mib: u32| {
        let available = format!("$(df -m --output=avail {disk} | tail -1)");
        site.run(&format!(
            "fallocate -l $(({available} - {free_mib}))M {disk}/ballast"
        ))
    };

    // The repository's data moves to the small disk of node 1, which runs no task.
    let repository_disk = shrink(1);
    let node_disk = shrink(NODE);

    // An agent sees only the mounts from before its start.
    for node in [1, NODE] {
        site.cluster.restart_agent(node);
    }
    site.run(&format!(
        "peer volume repo add offsite --replace --init --url {repository_disk}/repository \
         --password-file $RESTIC_PASSWORD_FILE"
    ));
    site.cluster.wait_ready(1, 2);
    site.create_service(NODE, &["data"]);
    let saved = site.in_volume(NODE, "data", "head -c 100M /dev/urandom >file; cksum <file");

    // The first upload fails, long before restic has read the whole volume. restic then hangs.
    fill(&repository_disk, 5);
    site.expect_error("volume backup data", "no space left");
    assert_eq!(site.run("peer volume snapshots -q data"), "");
    site.wait_for_task(NODE);
    site.run(&format!(
        "rm {repository_disk}/ballast; peer volume backup data"
    ));

    let current = site.in_volume(NODE, "data", "echo more >>file; cksum <file");
    fill(&node_disk, 40);
    site.expect_error("volume restore --replace data", "disk space");
    assert_eq!(site.checksum(), current);

    site.run(&format!(
        "rm {node_disk}/ballast; peer volume restore --replace data"
    ));
    assert_eq!(site.checksum(), saved);
    site.tear_down();
}

#[test]
fn hanging_storage_does_not_keep_task_stopped() {
    let mut site = Site::with_volume();
    site.write_data();

    let output = site.run_and_kill("volume backup data", Victim::FrozenServer);

    assert!(output_text(&output).contains("no data has moved"));
    assert_eq!(site.snapshot_count(), 0);
    site.tear_down();
}

#[test]
fn hanging_storage_ends_backup_that_fits_into_buffers() {
    let mut site = Site::with_volume();
    site.in_volume(NODE, "data", "head -c 24M /dev/urandom >file");

    let output = site.run_and_kill("volume backup data", Victim::FrozenServer);

    assert!(output_text(&output).contains("no data has moved"));
    site.tear_down();
}

#[test]
fn drain_during_backup_resumes_task_with_its_data() {
    let site = Site::with_volume();
    let checksum = site.write_data();

    std::thread::scope(|scope| {
        scope.spawn(|| site.run("peer volume backup data"));

        let restic = wait_for_busy_restic(site.cluster.lab.agent_pid(NODE).unwrap());
        assert!(signal(&restic, "-STOP"));
        site.run("peer node update --availability drain --force node2");
        assert!(signal(&restic, "-CONT"));
    });

    assert_eq!(
        site.run("restic dump latest /data.tar | tar -xO | cksum"),
        checksum
    );
    site.wait_for_task(NODE);
    site.tear_down();
}

#[test]
fn locked_node_resumes_task_and_backs_up_after_unlock() {
    let site = Site::with_volume();
    let checksum = site.write_data();
    site.run("peer cluster settings --autolock on");
    let key = site.run("peer unlock-key -q");
    let lab = &site.cluster.lab;

    std::thread::scope(|scope| {
        scope.spawn(|| site.expect_error("volume backup data", "interrupted"));

        wait_for_busy_restic(lab.agent_pid(NODE).unwrap());
        lab.kill_agent(NODE).unwrap();
    });
    lab.spawn_agent(NODE).unwrap();
    site.wait_until("the node is locked", || {
        output_text(&site.cluster.try_peer(NODE, &["service", "ls"])).contains("unlock")
    });
    site.cluster.run(NODE, &format!("echo {key} | peer unlock"));

    site.wait_for_task(NODE);
    site.run("peer volume backup data");
    assert_eq!(
        site.run("restic dump latest /data.tar | tar -xO | cksum"),
        checksum
    );
    site.tear_down();
}
