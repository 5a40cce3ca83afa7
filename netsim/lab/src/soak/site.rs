//! The cluster of a soak run, with the example application and its stores.

use crate::self_signed::SelfSigned;
use crate::{Lab, example_images};
use anyhow::{Context, Result, ensure};
use std::fs;

/// The numbers of the nodes.
pub const NODES: [usize; 3] = [1, 2, 3];
/// The host name of the application.
pub const HOST: &str = "app.example.com";
/// The programs that need an image.
pub const PROGRAMS: [&str; 4] = ["django", "postgres", "redis", "etcd"];

const EXAMPLE: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../../examples/django");
const COMMAND_TIMEOUT: &str = "5m";

/// A running cluster with the stack `visits`.
pub struct Site<'a> {
    pub lab: &'a Lab,
    pub identity: SelfSigned,
}

impl<'a> Site<'a> {
    /// Deploys the stack, with its certificate and a repository for backups.
    pub fn create(lab: &'a Lab) -> Result<Self> {
        let dir = &lab.config.dir;
        example_images::import(lab, &NODES, &PROGRAMS)?;
        fs::write(dir.join("stores.yaml"), include_str!("compose.yaml"))?;

        let identity = SelfSigned::create(dir, &format!("DNS:{HOST}"))?;
        let script = format!(
            "cp -R '{EXAMPLE}' django
             openssl rand -hex 16 >password
             peer secret create visits_db_password password
             peer secret create visits_secret_key password
             peer tls add site --cert {} --key {}
             peer volume repo add offsite --init --url $PWD/repository --password-file password",
            identity.certificate.display(),
            identity.key.display()
        );

        let site = Self { lab, identity };
        site.run(1, &script)?;
        site.deploy(1)?;
        Ok(site)
    }

    /// Runs a shell script on a node, in the lab's directory, and returns its output.
    pub fn run(&self, node: usize, script: &str) -> Result<String> {
        let words = [
            "timeout",
            COMMAND_TIMEOUT,
            "bash",
            "-eo",
            "pipefail",
            "-c",
            script,
        ];
        let output = self
            .lab
            .command(node, &words.map(str::to_owned))
            .current_dir(&self.lab.config.dir)
            .output()?;

        let stdout = String::from_utf8_lossy(&output.stdout);
        let stderr = String::from_utf8_lossy(&output.stderr);
        ensure!(
            output.status.success(),
            "node{node}: {script}: {}\n{stdout}{stderr}",
            output.status
        );
        Ok(stdout.trim().to_owned())
    }

    /// Builds a new release on `node`, and deploys it.
    pub fn deploy(&self, node: usize) -> Result<()> {
        let [django, postgres, redis, etcd] = PROGRAMS.map(example_images::name);
        let script = format!(
            "date +%s%N >django/release
             export POSTGRES_IMAGE={postgres} REDIS_IMAGE={redis} ETCD_IMAGE={etcd}
             peer deploy -c django/compose.yaml -c stores.yaml --timeout 4m --resolve-image never \
                 --build-arg PYTHON_IMAGE={django}"
        );
        self.run(node, &script).map(drop)
    }

    /// Returns the number of the node that a volume is bound to.
    pub fn node_of(&self, volume: &str) -> Result<usize> {
        let listing = self.run(1, "peer volume ls --format '{{.Name}} {{.Node}}'")?;

        let prefix = format!("{volume} node");
        let number = listing
            .lines()
            .find_map(|line| line.strip_prefix(&prefix)?.parse().ok());
        number.with_context(|| format!("volume {volume} is not bound:\n{listing}"))
    }

    /// Fails unless every node reports a healthy cluster, and the engines run exactly its tasks.
    pub fn check_converged(&self) -> Result<()> {
        // Three web servers, a worker, PostgreSQL, Redis and three members of etcd.
        const TASKS: usize = 9;
        const STATUS: &str = "peer status --format \
            '{{.Quorum}} {{.Nodes.Ready}} {{.TasksRunning}} {{json .Warnings}}'";

        let expected = format!("true {} {TASKS} []", NODES.len());
        let mut containers = 0;
        for node in NODES {
            let status = self.run(node, STATUS)?;
            ensure!(
                status == expected,
                "node{node} reports {status}, not {expected}"
            );

            containers += self.run(node, "docker ps -q")?.lines().count();
        }

        ensure!(
            containers == TASKS,
            "{containers} containers run, not {TASKS}"
        );
        Ok(())
    }
}
