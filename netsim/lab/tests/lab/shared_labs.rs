//! The pool of running labs that the tests of one run reuse.
//!
//! An idle lab has a token file in its directory. The test that deletes the token has the lab for
//! itself. It writes the token again only if the lab is back in its first state, so the lab of a
//! failed or killed test is never reused. An idle lab removes itself when the test runner exits.

use crate::support::{Cluster, LAB_DIR_PREFIX, output_text};
use netsim_lab::{Lab, wait_patiently};
use std::fs;
use std::os::unix::process::parent_id;
use std::path::{Path, PathBuf};
use std::time::Duration;

/// How long the removal of a test's objects may take.
const CLEANUP_TIMEOUT: Duration = Duration::from_secs(20);
/// How long the nodes may then take to return to their first state.
const SETTLING_TIMEOUT: Duration = Duration::from_secs(5);

const REMOVE_SERVICES: &str = "
    peer stack ls --format '{{.Name}}' | xargs -r peer stack rm
    for kind in service secret config; do peer $kind ls -q | xargs -r peer $kind rm; done";

/// The images of the lab's registry stay, which saves their pulls.
const CLEAN_ENGINE: &str = r"
    docker ps -aq | xargs -r docker rm -f
    docker volume ls -q | xargs -r docker volume rm
    docker images --format '{{.Repository}}:{{.Tag}}' | sed -E '/:5555\/|<none>/d' |
        xargs -r docker rmi";

const CLEAN_CLUSTER: &str = "
    peer network ls --filter scope=swarm --format '{{.Name}}' | sed /^ingress$/d |
        xargs -r peer network rm
    peer volume ls -q | xargs -r peer volume release --force
    peer image ls -q | xargs -r peer image rm
    peer network settings --encryption on --direct-ports off
    peer node ls -q | xargs -n 1 peer node update --availability active";

/// Prints the state that a later test could notice.
const DESCRIBE_NODE: &str = "
    peer node ls --format '{{.Hostname}} {{.Status}} {{.Availability}} {{.ManagerStatus}}'
    peer node inspect -f '{{json .Spec}}' self
    peer status --format '{{.Warnings}}'
    peer volume ls
    peer cluster settings
    docker network ls --format '{{.Name}}'
    ip -brief address show eth0 scope global
    tc qdisc show dev eth0";

/// Takes an idle lab of this size out of the pool.
pub fn take(nodes: usize) -> Option<Lab> {
    let entries = fs::read_dir("/tmp").unwrap().flatten();
    let dirs = entries
        .map(|entry| entry.path())
        .filter(|dir| dir.to_string_lossy().starts_with(LAB_DIR_PREFIX));

    for dir in dirs {
        if fs::remove_file(token(&dir, nodes)).is_ok() {
            println!("Reusing the lab in {}", dir.display());
            return Some(Lab::adopt(dir).unwrap());
        }
    }
    None
}

/// Prepares a new cluster for [`give_back`].
pub fn register(cluster: &Cluster) {
    let lab = &cluster.lab;
    lab.end_with_process(parent_id()).unwrap();

    let dir = lab.config.dir.display();
    fs::write(first_state_file(lab), describe(cluster).unwrap()).unwrap();
    cluster.run(
        1,
        &format!("cd {dir}; touch first-files; ls -A >first-files"),
    );
}

/// Cleans a lab and returns it to the pool. Tears it down if it differs from a new lab.
pub fn give_back(mut cluster: Cluster) {
    if let Err(reason) = clean(&cluster) {
        println!("Discarding the shared lab: {reason}");
        cluster.lab.down().unwrap();
        return;
    }

    let token = token(&cluster.lab.config.dir, cluster.lab.config.nodes);
    cluster.lab.detach();
    fs::write(token, "").unwrap();
}

fn clean(cluster: &Cluster) -> anyhow::Result<()> {
    let lab = &cluster.lab;
    let dir = lab.config.dir.display();
    let clean_files =
        format!("cd {dir}; ls -A | grep -vxFf first-files | xargs -r rm -r; rm -rf [0-9]*/srv/*");

    retry(CLEANUP_TIMEOUT, || {
        run(cluster, 1, REMOVE_SERVICES)?;
        for node in 1..=lab.config.nodes {
            run(cluster, node, CLEAN_ENGINE)?;
        }
        run(cluster, 1, CLEAN_CLUSTER)?;
        run(cluster, 1, &clean_files).map(drop)
    })?;

    let first_state = fs::read_to_string(first_state_file(lab))?;
    retry(SETTLING_TIMEOUT, || {
        let state = describe(cluster)?;
        let change = state.lines().find(|line| !first_state.contains(line));
        anyhow::ensure!(state == first_state, "its state has changed: {change:?}");
        Ok(())
    })
}

fn describe(cluster: &Cluster) -> anyhow::Result<String> {
    (1..=cluster.lab.config.nodes)
        .map(|node| run(cluster, node, DESCRIBE_NODE))
        .collect()
}

fn run(cluster: &Cluster, node: usize, script: &str) -> anyhow::Result<String> {
    let output = cluster.try_run(node, &format!("set -e\n{script}"));
    let text = output_text(&output);
    anyhow::ensure!(output.status.success(), "node {node}: {text}");
    Ok(text)
}

/// Repeats `attempt` until it succeeds. After `timeout`, returns its last error.
fn retry(timeout: Duration, attempt: impl Fn() -> anyhow::Result<()>) -> anyhow::Result<()> {
    let mut result = Ok(());
    let _ = wait_patiently("the lab is clean", timeout, || {
        result = attempt();
        result.is_ok()
    });
    result
}

/// The name has the runner's pid, because another run may test another binary.
fn token(dir: &Path, nodes: usize) -> PathBuf {
    dir.join(format!("idle-{}-{nodes}", parent_id()))
}

fn first_state_file(lab: &Lab) -> PathBuf {
    lab.config.dir.join("first-state")
}
