//! Docker API client for a cluster under benchmark.
//!
//! Both orchestrators use this client, so the same code times both.

use super::orchestrator::{MANAGERS, Orchestrator};
use crate::engines::running_containers;
use anyhow::{Context, Result, bail, ensure};
use netsim_lab::http::{request, request_json, request_json_with_timeout};
use netsim_lab::poll;
use netsim_lab::{Lab, image};
use percent_encoding::{NON_ALPHANUMERIC, utf8_percent_encode};
use serde_json::{Value, json};
use std::path::{Path, PathBuf};
use std::sync::mpsc;
use std::time::{Duration, Instant};

/// Minimum polling interval. The interval grows to 1% of the elapsed time, because polling competes
/// for CPU with the operation that is being timed.
const POLL_INTERVAL: Duration = Duration::from_millis(20);
/// Interval between write attempts on nodes that may never respond.
const ATTEMPT_INTERVAL: Duration = Duration::from_millis(250);
/// Timeout for each of the two requests (read, then write) of a write attempt.
const ATTEMPT_TIMEOUT: Duration = Duration::from_secs(20);
/// Timeout for any operation on a healthy cluster.
pub const TIMEOUT: Duration = Duration::from_secs(180);

/// A formed cluster, accessed through the API socket of one node.
pub struct Cluster<'l> {
    /// The lab that hosts the nodes.
    pub lab: &'l Lab,
    /// The orchestrator that manages the cluster.
    pub orchestrator: Orchestrator,
    /// Cluster size. The members are nodes 1 to `nodes`.
    pub nodes: usize,
    /// The node that receives API requests. Must be a healthy manager.
    pub api_node: usize,
    image: String,
}

impl<'l> Cluster<'l> {
    /// Creates a client that sends its requests to node 1.
    pub fn new(lab: &'l Lab, orchestrator: Orchestrator, nodes: usize, image: &str) -> Self {
        Self {
            lab,
            orchestrator,
            nodes,
            api_node: 1,
            image: image.to_owned(),
        }
    }

    /// Returns a client for the same cluster that sends its requests to `node`.
    pub fn via_node(&self, node: usize) -> Self {
        Self {
            api_node: node,
            ..Self::new(self.lab, self.orchestrator, self.nodes, &self.image)
        }
    }

    /// Returns the image that the benchmark's services run.
    pub fn image(&self) -> &str {
        &self.image
    }

    /// Returns the API socket of [`Cluster::api_node`].
    fn socket(&self) -> PathBuf {
        self.orchestrator.socket(self.lab, self.api_node)
    }

    /// Sends a GET request and parses the JSON response.
    pub fn get(&self, path: &str) -> Result<Value> {
        request_json(&self.socket(), "GET", path, None)
    }

    /// Sends a POST request and parses the JSON response.
    pub fn post(&self, path: &str, body: &Value) -> Result<Value> {
        request_json(&self.socket(), "POST", path, Some(body))
    }

    /// Sends a DELETE request.
    pub fn delete(&self, path: &str) -> Result<()> {
        request(&self.socket(), "DELETE", path, None).map(drop)
    }

    /// Polls until `condition` holds and returns the time waited. An error from `condition` counts
    /// as false. Fails after `timeout`.
    pub fn wait_until(
        &self,
        description: &str,
        timeout: Duration,
        condition: impl FnMut(&Self) -> Result<bool>,
    ) -> Result<Duration> {
        let waited = self.try_wait_until(timeout, condition)?;
        waited.with_context(|| {
            format!(
                "{}: timed out after {} s waiting until {description}",
                self.orchestrator.name(),
                timeout.as_secs()
            )
        })
    }

    /// Like [`Cluster::wait_until`], but returns `None` on timeout.
    pub fn try_wait_until(
        &self,
        timeout: Duration,
        mut condition: impl FnMut(&Self) -> Result<bool>,
    ) -> Result<Option<Duration>> {
        poll(
            timeout,
            |waited| POLL_INTERVAL.max(waited / 100),
            || Ok(condition(self).unwrap_or(false)),
        )
    }

    /// Returns the objects of `GET /nodes`.
    pub fn list_nodes(&self) -> Result<Vec<Value>> {
        match self.get("/nodes")? {
            Value::Array(nodes) => Ok(nodes),
            _ => Ok(Vec::new()),
        }
    }

    /// Returns the numbers of the nodes that are ready.
    pub fn ready_nodes(&self) -> Result<Vec<usize>> {
        let nodes = self.list_nodes()?;
        let ready = nodes
            .iter()
            .filter(|node| node["Status"]["State"] == "ready");
        Ok(ready.filter_map(node_number).collect())
    }

    /// Returns the number of the leader.
    pub fn leader(&self) -> Result<usize> {
        let nodes = self.list_nodes()?;
        let leader = nodes
            .iter()
            .find(|node| node["ManagerStatus"]["Leader"] == true);
        leader
            .and_then(node_number)
            .context("the cluster has no leader")
    }

    /// Returns the number of a worker that is not the leader.
    pub fn worker(&self) -> Result<usize> {
        let leader = self.leader()?;
        (MANAGERS + 1..=self.nodes)
            .rev()
            .find(|node| *node != leader)
            .context("no worker")
    }

    /// Returns all managers except `node`.
    pub fn managers_except(&self, node: usize) -> impl Iterator<Item = usize> + Clone {
        (1..=MANAGERS.min(self.nodes)).filter(move |manager| *manager != node)
    }

    /// Returns the cluster's id for the node with this number.
    pub fn node_id(&self, node: usize) -> Result<String> {
        let nodes = self.list_nodes()?;
        let entry = nodes
            .iter()
            .find(|listed| node_number(listed) == Some(node));
        let id = entry
            .and_then(|node| node["ID"].as_str())
            .with_context(|| format!("node {node} is not listed"))?;
        Ok(id.to_owned())
    }

    /// Sets a node's availability to `active`, `pause` or `drain`.
    pub fn set_availability(&self, node: usize, availability: &str) -> Result<()> {
        let node = self.get(&format!("/nodes/{}", self.node_id(node)?))?;
        let mut spec = node["Spec"].clone();
        spec["Availability"] = json!(availability);

        let id = node["ID"].as_str().context("a node without an id")?;
        self.post(
            &format!("/nodes/{id}/update?version={}", node["Version"]["Index"]),
            &spec,
        )
        .map(drop)
    }

    /// Creates a service, waits until all replicas run, and returns the total time.
    pub fn create(&self, spec: &Value) -> Result<Duration> {
        let name = spec["Name"].as_str().context("a service without a name")?;
        let replicas = spec["Mode"]["Replicated"]["Replicas"]
            .as_u64()
            .context("a service without replicas")?;

        let started_at = Instant::now();
        self.post("/services/create", spec)?;
        self.wait_running(name, replicas as usize)?;
        Ok(started_at.elapsed())
    }

    /// Waits until exactly `replicas` tasks of the service run, and returns the time waited.
    pub fn wait_running(&self, name: &str, replicas: usize) -> Result<Duration> {
        self.wait_until(
            &format!("{replicas} replicas of {name} run"),
            TIMEOUT,
            |cluster| Ok(cluster.running(name)?.len() == replicas),
        )
    }

    /// Returns the node id of each task of the service whose desired and actual states are both
    /// running.
    pub fn running(&self, name: &str) -> Result<Vec<String>> {
        self.running_matching(&json!({"service": {name: true}, "desired-state": {"running": true}}))
    }

    /// Like [`Cluster::running`], but only for tasks that match the current spec.
    pub fn running_up_to_date(&self, name: &str) -> Result<Vec<String>> {
        self.running_matching(&json!({
            "service": {name: true},
            "desired-state": {"running": true},
            "_up-to-date": {"true": true},
        }))
    }

    fn running_matching(&self, filters: &Value) -> Result<Vec<String>> {
        let filters = percent_encode(&filters.to_string());
        let tasks = self.get(&format!("/tasks?filters={filters}"))?;

        let running = tasks.as_array().context("no list of tasks")?.iter();
        let running = running.filter(|task| {
            task["Status"]["State"] == "running" && task["DesiredState"] == "running"
        });
        Ok(running
            .filter_map(|task| task["NodeID"].as_str().map(str::to_owned))
            .collect())
    }

    /// Counts the service's running tasks that are not on any of `nodes`.
    pub fn count_running_outside(&self, name: &str, nodes: &[String]) -> Result<usize> {
        Ok(self
            .running(name)?
            .iter()
            .filter(|node_id| !nodes.contains(node_id))
            .count())
    }

    /// Updates a service's spec with one read request and one write request.
    pub fn edit_spec(&self, name: &str, edit: impl Fn(&mut Value)) -> Result<()> {
        update_spec_via(&self.socket(), TIMEOUT, name, edit)
    }

    /// Tries to scale a service until one of `nodes` accepts the write. Returns the elapsed time,
    /// or `None` on timeout.
    ///
    /// Attempts rotate over the nodes, each on its own thread. An early attempt may hang for a long
    /// time while a later one succeeds immediately.
    pub fn wait_write_accepted(
        &self,
        nodes: impl Iterator<Item = usize> + Clone,
        timeout: Duration,
        name: &str,
        replicas: usize,
    ) -> Result<Option<Duration>> {
        let started_at = Instant::now();
        let (sender, receiver) = mpsc::channel();

        for node in nodes.cycle() {
            let socket = self.orchestrator.socket(self.lab, node);
            let name = name.to_owned();
            let sender = sender.clone();

            // Not joined: attempts that still hang after a success end when they time out.
            std::thread::spawn(move || {
                if scale_via(&socket, &name, replicas).is_ok() {
                    // The receiver is gone if another attempt succeeded first.
                    let _ = sender.send(started_at.elapsed());
                }
            });

            match receiver.recv_timeout(ATTEMPT_INTERVAL) {
                Ok(elapsed) => return Ok(Some(elapsed)),
                Err(_) if started_at.elapsed() > timeout => return Ok(None),
                Err(_) => {}
            }
        }

        bail!("no node to send the write to")
    }

    /// Scales a service, waits until `replicas` tasks run, and returns the total time.
    pub fn scale(&self, name: &str, replicas: usize) -> Result<Duration> {
        let started_at = Instant::now();
        scale_via(&self.socket(), name, replicas)?;
        self.wait_running(name, replicas)?;
        Ok(started_at.elapsed())
    }

    /// Waits until the service's update reaches `state`, and returns the time waited.
    pub fn wait_update_state(&self, name: &str, state: &str) -> Result<Duration> {
        self.wait_until(
            &format!("the update of {name} is {state}"),
            TIMEOUT,
            |cluster| {
                let service = cluster.get(&format!("/services/{name}"))?;
                Ok(service["UpdateStatus"]["State"] == state)
            },
        )
    }

    /// Removes a service and returns the time until no container runs on any engine.
    pub fn remove(&self, name: &str) -> Result<Duration> {
        let started_at = Instant::now();
        self.delete(&format!("/services/{name}"))?;
        self.wait_container_count(0)?;
        Ok(started_at.elapsed())
    }

    /// Waits until exactly `count` containers run across all engines, and returns the time waited.
    pub fn wait_container_count(&self, count: usize) -> Result<Duration> {
        self.wait_until(&format!("{count} containers run"), TIMEOUT, |cluster| {
            let mut running = 0;
            for node in 1..=cluster.nodes {
                running += running_containers(cluster.lab, node)?.len();
            }
            Ok(running == count)
        })
    }

    /// Runs the `docker` CLI against the cluster and returns its run time.
    pub fn docker(&self, args: &[&str]) -> Result<Duration> {
        let host = format!("unix://{}", self.socket().display());
        self.time_command("docker", &["--host", &host], args)
    }

    /// Runs the orchestrator's own CLI (`docker` or `peer`) and returns its run time.
    pub fn own_cli(&self, args: &[&str]) -> Result<Duration> {
        if self.orchestrator == Orchestrator::Swarm {
            return self.docker(args);
        }

        let peer = self
            .lab
            .config
            .peer
            .as_ref()
            .context("this lab has no agents")?;
        let host = format!("unix://{}", self.socket().display());
        self.time_command(&peer.display().to_string(), &["-H", &host], args)
    }

    fn time_command(&self, program: &str, host_args: &[&str], args: &[&str]) -> Result<Duration> {
        let mut command = self.lab.marked_command(program);
        // Ignore the Docker configuration of the user who runs the benchmark.
        command
            .env("DOCKER_CONFIG", self.lab.config.dir.join("cli"))
            .env_remove("DOCKER_CONTEXT");

        let started_at = Instant::now();
        let output = command
            .args(host_args)
            .args(args)
            .output()
            .with_context(|| format!("starting {program}"))?;
        let elapsed = started_at.elapsed();

        let text = String::from_utf8_lossy(&output.stderr);
        ensure!(
            output.status.success(),
            "{}: {program} {}: {}",
            self.orchestrator.name(),
            args.join(" "),
            text.trim()
        );
        Ok(elapsed)
    }

    /// Returns the CPU seconds used by all nodes, or `None` without CPU accounting.
    pub fn cpu_s(&self) -> Option<f64> {
        (1..=self.nodes).map(|node| self.lab.cpu_s(node)).sum()
    }
}

fn update_spec_via(
    socket: &Path,
    timeout: Duration,
    name: &str,
    edit: impl Fn(&mut Value),
) -> Result<()> {
    let service =
        request_json_with_timeout(timeout, socket, "GET", &format!("/services/{name}"), None)?;
    let mut spec = service["Spec"].clone();
    edit(&mut spec);

    let path = format!(
        "/services/{name}/update?version={}",
        service["Version"]["Index"]
    );
    request_json_with_timeout(timeout, socket, "POST", &path, Some(&spec)).map(drop)
}

fn scale_via(socket: &Path, name: &str, replicas: usize) -> Result<()> {
    update_spec_via(socket, ATTEMPT_TIMEOUT, name, |spec| {
        spec["Mode"]["Replicated"]["Replicas"] = json!(replicas)
    })
}

/// Pulls the image on every node, so that no measurement includes a pull. Returns the image name
/// pinned by digest, as the `docker` CLI sends it.
pub fn preload(lab: &Lab, tag: &str) -> Result<String> {
    let name = image(tag);
    let mut pinned = String::new();
    for node in 1..=lab.config.nodes {
        let engine = lab.engine_socket(node);
        request(
            &engine,
            "POST",
            &format!("/images/create?fromImage={name}"),
            None,
        )?;

        let inspected = request_json(&engine, "GET", &format!("/images/{name}/json"), None)?;
        let digest = inspected["RepoDigests"][0]
            .as_str()
            .and_then(|digest| digest.split_once('@'));
        let Some((_, digest)) = digest else {
            bail!("{name} on node {node} has no digest: {inspected}")
        };
        pinned = format!("{name}@{digest}");
    }
    Ok(pinned)
}

/// Returns a minimal spec of a replicated service that both orchestrators accept.
pub fn service_spec(name: &str, image: &str, replicas: usize) -> Value {
    json!({
        "Name": name,
        "TaskTemplate": {"ContainerSpec": {"Image": image, "Env": ["EDITION=0"]}},
        "Mode": {"Replicated": {"Replicas": replicas}},
    })
}

/// Parses N from the hostname `nodeN` of a node object.
fn node_number(node: &Value) -> Option<usize> {
    node["Description"]["Hostname"]
        .as_str()?
        .strip_prefix("node")?
        .parse()
        .ok()
}

/// Percent-encodes `text` for a query string.
fn percent_encode(text: &str) -> String {
    utf8_percent_encode(text, NON_ALPHANUMERIC).to_string()
}
