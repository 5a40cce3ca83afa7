//! Docker API client for a cluster under benchmark.
//!
//! Both orchestrators use this client, so the same code times both.

use super::orchestrator::{MANAGERS, Orchestrator};
use crate::lab::bench::containers_running;
use crate::lab::http::{ask, json, json_within};
use crate::lab::{Lab, image};
use anyhow::{Context, Result, bail, ensure};
use serde_json::{Value, json};
use std::path::Path;
use std::sync::mpsc;
use std::time::{Duration, Instant};

/// Minimum polling interval. The interval grows to 1% of the elapsed time, because polling competes
/// for CPU with the operation that is being timed.
const LOOK_AGAIN: Duration = Duration::from_millis(20);
/// Interval between write attempts on nodes that may never respond.
const NEXT_ATTEMPT: Duration = Duration::from_millis(250);
/// Timeout for each of the two requests (read, then write) of a write attempt.
const ATTEMPT: Duration = Duration::from_secs(20);
/// Timeout for any operation on a healthy cluster.
pub const PATIENCE: Duration = Duration::from_secs(180);

/// A formed cluster, accessed through the API socket of one node.
pub struct Cluster<'l> {
    /// The lab that hosts the nodes.
    pub lab: &'l Lab,
    /// The orchestrator that manages the cluster.
    pub side: Orchestrator,
    /// Cluster size. The members are nodes 1 to `nodes`.
    pub nodes: usize,
    /// The node that receives API requests. Must be a healthy manager.
    pub asked: usize,
    image: String,
}

impl<'l> Cluster<'l> {
    /// Creates a client that sends its requests to node 1.
    pub fn new(lab: &'l Lab, side: Orchestrator, nodes: usize, image: &str) -> Self {
        Self { lab, side, nodes, asked: 1, image: image.to_owned() }
    }

    /// Returns a client for the same cluster that sends its requests to `node`.
    pub fn at(&self, node: usize) -> Self {
        Self { asked: node, ..Self::new(self.lab, self.side, self.nodes, &self.image) }
    }

    /// Returns the image that the benchmark's services run.
    pub fn image(&self) -> &str {
        &self.image
    }

    /// Sends a GET request and parses the JSON response.
    pub fn get(&self, path: &str) -> Result<Value> {
        json(&self.side.socket(self.lab, self.asked), "GET", path, None)
    }

    /// Sends a POST request and parses the JSON response.
    pub fn post(&self, path: &str, body: &Value) -> Result<Value> {
        json(&self.side.socket(self.lab, self.asked), "POST", path, Some(body))
    }

    /// Polls until `condition` holds and returns the time waited. An error from `condition` counts
    /// as false. Fails after `timeout`.
    pub fn until(&self, what: &str, limit: Duration, is_so: impl FnMut(&Self) -> Result<bool>) -> Result<Duration> {
        let waited = self.until_or_never(limit, is_so)?;
        waited.with_context(|| {
            format!("{}: timed out after {} s waiting until {what}", self.side.name(), limit.as_secs())
        })
    }

    /// Like [`Cluster::wait_until`], but returns `None` on timeout.
    pub fn until_or_never(
        &self,
        limit: Duration,
        mut is_so: impl FnMut(&Self) -> Result<bool>,
    ) -> Result<Option<Duration>> {
        let began = Instant::now();
        loop {
            if is_so(self).unwrap_or(false) {
                return Ok(Some(began.elapsed()));
            }
            if began.elapsed() > limit {
                return Ok(None);
            }
            std::thread::sleep(LOOK_AGAIN.max(began.elapsed() / 100));
        }
    }

    /// Returns the numbers of the nodes that are ready.
    pub fn ready(&self) -> Result<Vec<usize>> {
        let nodes = self.get("/nodes")?;
        let ready = nodes.as_array().into_iter().flatten().filter(|node| node["Status"]["State"] == "ready");
        Ok(ready.filter_map(number).collect())
    }

    /// Returns the number of the leader.
    pub fn leader(&self) -> Result<usize> {
        let nodes = self.get("/nodes")?;
        let leader = nodes.as_array().into_iter().flatten().find(|node| node["ManagerStatus"]["Leader"] == true);
        leader.and_then(number).context("the cluster has no leader")
    }

    /// Returns the number of a worker that is not the leader.
    pub fn worker(&self) -> Result<usize> {
        let leader = self.leader()?;
        (MANAGERS + 1..=self.nodes).rev().find(|node| *node != leader).context("no worker")
    }

    /// Returns all managers except `node`.
    pub fn managers_but(&self, node: usize) -> impl Iterator<Item = usize> + Clone {
        (1..=MANAGERS.min(self.nodes)).filter(move |manager| *manager != node)
    }

    /// Returns the cluster's id for the node with this number.
    pub fn id(&self, node: usize) -> Result<String> {
        let nodes = self.get("/nodes")?;
        let ours = nodes.as_array().into_iter().flatten().find(|listed| number(listed) == Some(node));
        let id = ours.and_then(|node| node["ID"].as_str()).with_context(|| format!("node {node} isn't listed"))?;
        Ok(id.to_owned())
    }

    /// Sets a node's availability to `active`, `pause` or `drain`.
    pub fn set_availability(&self, node: usize, availability: &str) -> Result<()> {
        let node = self.get(&format!("/nodes/{}", self.id(node)?))?;
        let mut spec = node["Spec"].clone();
        spec["Availability"] = json!(availability);
        let id = node["ID"].as_str().context("a node without an id")?;
        self.post(&format!("/nodes/{id}/update?version={}", node["Version"]["Index"]), &spec).map(drop)
    }

    /// Creates a service, waits until all replicas run, and returns the total time.
    pub fn create(&self, spec: &Value) -> Result<Duration> {
        let name = spec["Name"].as_str().context("a service without a name")?;
        let replicas = spec["Mode"]["Replicated"]["Replicas"].as_u64().context("a service without replicas")?;
        let began = Instant::now();
        self.post("/services/create", spec)?;
        self.until_running(name, replicas as usize)?;
        Ok(began.elapsed())
    }

    /// Waits until exactly `replicas` tasks of the service run, and returns the time waited.
    pub fn until_running(&self, name: &str, replicas: usize) -> Result<Duration> {
        self.until(&format!("{replicas} replicas of {name} run"), PATIENCE, |cluster| {
            Ok(cluster.running(name)?.len() == replicas)
        })
    }

    /// Returns the node id of each task of the service whose desired and actual states are both
    /// running.
    pub fn running(&self, name: &str) -> Result<Vec<String>> {
        self.running_if(&json!({"service": {name: true}, "desired-state": {"running": true}}))
    }

    /// Like [`Cluster::running`], but only for tasks that match the current spec.
    pub fn running_new(&self, name: &str) -> Result<Vec<String>> {
        let up_to_date = json!({"true": true});
        self.running_if(
            &json!({"service": {name: true}, "desired-state": {"running": true}, "_up-to-date": up_to_date}),
        )
    }

    fn running_if(&self, filters: &Value) -> Result<Vec<String>> {
        let tasks = self.get(&format!("/tasks?filters={}", encoded(&filters.to_string())))?;
        let running = tasks.as_array().context("no list of tasks")?.iter();
        let running = running.filter(|task| task["Status"]["State"] == "running" && task["DesiredState"] == "running");
        Ok(running.filter_map(|task| task["NodeID"].as_str().map(str::to_owned)).collect())
    }

    /// Counts the service's running tasks that are not on any of `nodes`.
    pub fn running_off(&self, name: &str, nodes: &[String]) -> Result<usize> {
        Ok(self.running(name)?.iter().filter(|on| !nodes.contains(on)).count())
    }

    /// Updates a service's spec with one read request and one write request.
    pub fn change(&self, name: &str, change: impl Fn(&mut Value)) -> Result<()> {
        change_at(&self.side.socket(self.lab, self.asked), PATIENCE, name, change)
    }

    /// Tries to scale a service until one of `nodes` accepts the write. Returns the time that took,
    /// or `None` on timeout.
    ///
    /// Attempts rotate over the nodes, each on its own thread. An early attempt may hang for a long
    /// time while a later one succeeds immediately.
    pub fn until_taken(
        &self,
        nodes: impl Iterator<Item = usize> + Clone,
        limit: Duration,
        name: &str,
        replicas: usize,
    ) -> Result<Option<Duration>> {
        let began = Instant::now();
        let (taken, first) = mpsc::channel();
        for node in nodes.cycle() {
            let (socket, name, taken) = (self.side.socket(self.lab, node), name.to_owned(), taken.clone());
            // Not joined: attempts that still hang after a success end when they time out.
            std::thread::spawn(move || {
                if scale_at(&socket, &name, replicas).is_ok() {
                    // The receiver is gone if another attempt succeeded first.
                    let _ = taken.send(began.elapsed());
                }
            });
            match first.recv_timeout(NEXT_ATTEMPT) {
                Ok(took) => return Ok(Some(took)),
                Err(_) if began.elapsed() > limit => return Ok(None),
                Err(_) => {}
            }
        }
        bail!("no node to send the write to")
    }

    /// Scales a service, waits until `replicas` tasks run, and returns the total time.
    pub fn scale(&self, name: &str, replicas: usize) -> Result<Duration> {
        let began = Instant::now();
        scale_at(&self.side.socket(self.lab, self.asked), name, replicas)?;
        self.until_running(name, replicas)?;
        Ok(began.elapsed())
    }

    /// Waits until the service's update reaches `state`, and returns the time waited.
    pub fn until_update(&self, name: &str, state: &str) -> Result<Duration> {
        self.until(&format!("the update of {name} is {state}"), PATIENCE, |cluster| {
            let status = cluster.get(&format!("/services/{name}"))?["UpdateStatus"]["State"].take();
            Ok(status == state)
        })
    }

    /// Removes a service and returns the time until no container runs on any engine.
    pub fn remove(&self, name: &str) -> Result<Duration> {
        let began = Instant::now();
        let socket = self.side.socket(self.lab, self.asked);
        ask(&socket, "DELETE", &format!("/services/{name}"), None)?;
        self.until_containers(0)?;
        Ok(began.elapsed())
    }

    /// Waits until exactly `count` containers run across all engines, and returns the time waited.
    pub fn until_containers(&self, count: usize) -> Result<Duration> {
        self.until(&format!("{count} containers run"), PATIENCE, |cluster| {
            let mut running = 0;
            for node in 1..=cluster.nodes {
                running += containers_running(cluster.lab, node)?.len();
            }
            Ok(running == count)
        })
    }

    /// Runs the `docker` CLI against the cluster and returns its run time.
    pub fn docker(&self, args: &[&str]) -> Result<Duration> {
        let host = format!("unix://{}", self.side.socket(self.lab, self.asked).display());
        self.timed("docker", &["--host", &host], args)
    }

    /// Runs the orchestrator's own CLI (`docker` or `peer`) and returns its run time.
    pub fn own_cli(&self, args: &[&str]) -> Result<Duration> {
        if self.side == Orchestrator::Swarm {
            return self.docker(args);
        }
        let peer = self.lab.config.peer.as_ref().context("this lab has no agents")?;
        let host = format!("unix://{}", self.side.socket(self.lab, self.asked).display());
        self.timed(&peer.display().to_string(), &["-H", &host], args)
    }

    fn timed(&self, program: &str, to: &[&str], args: &[&str]) -> Result<Duration> {
        let mut command = self.lab.marked(program);
        // Ignore the Docker configuration of the user who runs the benchmark.
        command.env("DOCKER_CONFIG", self.lab.config.dir.join("cli")).env_remove("DOCKER_CONTEXT");
        let began = Instant::now();
        let output = command.args(to).args(args).output().with_context(|| format!("starting {program}"))?;
        let took = began.elapsed();
        let text = String::from_utf8_lossy(&output.stderr);
        ensure!(output.status.success(), "{}: {program} {}: {}", self.side.name(), args.join(" "), text.trim());
        Ok(took)
    }

    /// Returns the CPU seconds used by all nodes, or `None` without CPU accounting.
    pub fn cpu_s(&self) -> Option<f64> {
        (1..=self.nodes).map(|node| self.lab.cpu_s(node)).sum()
    }
}

fn change_at(socket: &Path, limit: Duration, name: &str, change: impl Fn(&mut Value)) -> Result<()> {
    let service = json_within(limit, socket, "GET", &format!("/services/{name}"), None)?;
    let mut spec = service["Spec"].clone();
    change(&mut spec);
    let path = format!("/services/{name}/update?version={}", service["Version"]["Index"]);
    json_within(limit, socket, "POST", &path, Some(&spec)).map(drop)
}

fn scale_at(socket: &Path, name: &str, replicas: usize) -> Result<()> {
    change_at(socket, ATTEMPT, name, |spec| spec["Mode"]["Replicated"]["Replicas"] = json!(replicas))
}

/// Pulls the image on every node, so that no measurement includes a pull. Returns the image name
/// pinned by digest, as the `docker` CLI sends it.
pub fn preload(lab: &Lab, tag: &str) -> Result<String> {
    let name = image(tag);
    let mut pinned = String::new();
    for node in 1..=lab.config.nodes {
        let engine = lab.engine_socket(node);
        ask(&engine, "POST", &format!("/images/create?fromImage={name}"), None)?;
        let inspected = json(&engine, "GET", &format!("/images/{name}/json"), None)?;
        let digest = inspected["RepoDigests"][0].as_str().and_then(|digest| digest.split_once('@'));
        let Some((_, digest)) = digest else { bail!("{name} on node {node} has no digest: {inspected}") };
        pinned = format!("{name}@{digest}");
    }
    Ok(pinned)
}

/// Returns a minimal spec of a replicated service that both orchestrators accept.
pub fn service(name: &str, image: &str, replicas: usize) -> Value {
    json!({
        "Name": name,
        "TaskTemplate": {"ContainerSpec": {"Image": image, "Env": ["EDITION=0"]}},
        "Mode": {"Replicated": {"Replicas": replicas}},
    })
}

/// Parses N from the hostname `nodeN` of a node object.
fn number(node: &Value) -> Option<usize> {
    node["Description"]["Hostname"].as_str()?.strip_prefix("node")?.parse().ok()
}

/// Percent-encodes `text` for a query string.
fn encoded(text: &str) -> String {
    let byte = |byte: u8| {
        if byte.is_ascii_alphanumeric() { char::from(byte).to_string() } else { format!("%{byte:02X}") }
    };
    text.bytes().map(byte).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_filter_survives_the_query() {
        assert_eq!(encoded("{\"a\":true}"), "%7B%22a%22%3Atrue%7D");
    }

    #[test]
    fn a_node_is_told_by_its_hostname() {
        let node = |name: &str| json!({"Description": {"Hostname": name}});
        assert_eq!(number(&node("node12")), Some(12));
        assert_eq!((number(&node("12")), number(&json!({}))), (None, None));
    }
}
