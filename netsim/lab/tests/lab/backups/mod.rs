//! Tests of backups and restores, with the real restic and `rclone serve restic`.

mod commands;
mod dumps;
mod faults;
mod images;
mod postgres;
mod repositories;
mod restores;
mod standby;

use crate::support::{Cluster, KillOnDrop, output_text};
use crate::volumes::volume_dir;
use netsim_lab::{busybox_image, host_address};
use std::net::TcpStream;
use std::path::PathBuf;
use std::process::Stdio;

const SERVER_PORT: u16 = 18_321;
/// Both the repository's password and that of the server contain this text.
const CREDENTIAL_MARKER: &str = "hunter2";

/// A cluster with the repository `offsite`, whose server is outside the nodes.
struct Site {
    server: Option<KillOnDrop>,
    cluster: Cluster,
}

impl Site {
    fn up(nodes: usize) -> Self {
        let mut site = Self {
            server: None,
            cluster: Cluster::own(nodes),
        };
        site.start_server();

        let password = site.password_file();
        std::fs::write(&password, format!("repo-{CREDENTIAL_MARKER}\n")).unwrap();
        site.run(&format!(
            "peer volume repo add offsite --init --url {} --password-file {}",
            url(),
            password.display()
        ));

        // The tests count the snapshots.
        site.run("peer cluster backup --repo offsite --schedule off");
        site
    }

    fn password_file(&self) -> PathBuf {
        self.cluster.lab.config.dir.join("password")
    }

    fn start_server(&mut self) {
        let lab = &self.cluster.lab;
        let address = format!("{}:{SERVER_PORT}", host_address());

        let mut command = lab.marked_command("rclone");
        command
            .args(["serve", "restic", "--addr", &address, "--user", "ann"])
            .env("RCLONE_PASS", format!("http-{CREDENTIAL_MARKER}"))
            .arg(lab.config.dir.join("repository"))
            .stderr(Stdio::null());
        self.server = Some(KillOnDrop(command.spawn().unwrap()));

        self.wait_until("the server listens", || {
            TcpStream::connect(&address).is_ok()
        });
    }

    /// Runs a script on node 1, and returns its output. In the script, `restic` uses the repository.
    #[track_caller]
    fn run(&self, script: &str) -> String {
        let script = format!(
            "set -eo pipefail
             export RESTIC_REPOSITORY={} RESTIC_PASSWORD_FILE={} RESTIC_CACHE_DIR={}/cache
             {script}",
            url(),
            self.password_file().display(),
            self.cluster.lab.config.dir.display()
        );
        self.cluster.run(1, &script).trim().to_owned()
    }

    /// Checks that `peer ARGUMENTS` fails with a message that contains `expected`.
    #[track_caller]
    fn expect_error(&self, arguments: &str, expected: &str) {
        let output = self
            .cluster
            .try_peer(1, &Vec::from_iter(arguments.split(' ')));

        let text = output_text(&output);
        assert!(
            !output.status.success() && text.contains(expected),
            "{text}"
        );
    }

    fn wait_until(&self, description: &str, condition: impl FnMut() -> bool) {
        self.cluster.wait_until(1, description, condition);
    }

    /// Starts the idle service `db`, whose empty `volumes` are on `node`.
    fn create_service(&self, node: usize, volumes: &[&str]) {
        let mut mounts = String::new();
        for name in volumes {
            self.run(&format!(
                "head -c 1024 /dev/zero | peer volume import --node node{node} {name} -"
            ));
            mounts.push_str(&format!(" --mount src={name},dst=/{name}"));
        }

        self.run(&format!(
            "peer service create -d --name db --stop-signal KILL --restart-delay 500ms{mounts} {} \
             sleep 9999",
            busybox_image()
        ));
        self.wait_for_task(node);
    }

    /// Waits until the task of `db` runs on `node`.
    fn wait_for_task(&self, node: usize) {
        self.cluster.wait_container(node, "db");
        self.wait_until("the task runs", || self.cluster.running(1, "db").len() == 1);
    }

    /// Sets labels of `db`, each given without the prefix `peer.backup.`.
    fn set_labels(&self, labels: &[&str]) {
        let flags = Vec::from_iter(
            labels
                .iter()
                .map(|label| format!("--label-add=peer.backup.{label}")),
        );

        let mut arguments = vec!["service", "update", "-d", "db"];
        arguments.extend(flags.iter().map(String::as_str));
        self.cluster.peer(1, &arguments);
    }

    /// Runs a script in the directory of a node's volume, and returns its output.
    #[track_caller]
    fn in_volume(&self, node: usize, volume: &str, script: &str) -> String {
        self.run(&format!(
            "cd {}; {script}",
            volume_dir(&self.cluster, node, volume)
        ))
    }

    /// Counts the repository's snapshots without peer and without the server.
    fn snapshot_count(&self) -> usize {
        let dir = self.cluster.lab.config.dir.join("repository/snapshots");
        std::fs::read_dir(dir).map_or(0, Iterator::count)
    }

    /// Checks that no log and no data directory has a credential, and ends the lab.
    fn tear_down(self) {
        let lab = &self.cluster.lab;
        for node in 1..=lab.config.nodes {
            self.run(&format!(
                "grep -rl {CREDENTIAL_MARKER} {} {} && exit 1; [ $? = 1 ]",
                lab.log_file(node).display(),
                lab.agent_data_dir(node).display()
            ));
        }

        drop(self.server);
        self.cluster.tear_down();
    }
}

fn url() -> String {
    format!(
        "rest:http://ann:http-{CREDENTIAL_MARKER}@{}:{SERVER_PORT}/",
        host_address()
    )
}
