//! Benchmark of orchestration overhead: `lab bench`.
//!
//! It compares the creation of a service with the same pulls, creates and starts sent directly to
//! the engines. It also measures one idle agent. Absolute times are noisy on a shared machine, so
//! the rounds are interleaved and the result is a ratio.

use super::http::{request, request_json};
use super::wait::poll;
use super::{Lab, LabConfig, image, wait_until};
use anyhow::{Context, Result, bail, ensure};
use serde_json::{Value, json};
use std::fs;
use std::path::{Path, PathBuf};
use std::thread;
use std::time::{Duration, Instant};

const SERVICE: &str = "bench";
const TIMEOUT: Duration = Duration::from_secs(120);
/// Polling interval while an operation is being timed.
const POLL_INTERVAL: Duration = Duration::from_millis(10);
/// Wait after startup before the idle measurement begins.
const WARM_UP: Duration = Duration::from_secs(10);

/// Settings of the overhead benchmark.
#[derive(Debug, Clone)]
pub struct BenchConfig {
    /// The lab's directory.
    pub dir: PathBuf,
    /// Path of the `peer` binary.
    pub peer: PathBuf,
    /// Cluster size for the creation benchmark.
    pub nodes: usize,
    /// Replicas of the created service. At least 1.
    pub replicas: usize,
    /// Measured rounds, not counting the warm-up round. At least 1.
    pub rounds: usize,
    /// Duration of the idle measurement.
    pub idle: Duration,
}

/// Results of the overhead benchmark.
pub struct Report {
    config: BenchConfig,
    idle: IdleUsage,
    create: Vec<RoundTimes>,
    busy_cores: f64,
}

/// Resource use of an idle single-node cluster.
struct IdleUsage {
    rss_kib: u64,
    pss_kib: u64,
    agent_cpu_s: f64,
    engine_cpu_s: f64,
    /// CPU time of the same engine after the agent was stopped.
    engine_alone_cpu_s: f64,
    wall_s: f64,
}

/// Seconds until all replicas run, without and with peer.
struct RoundTimes {
    alone_s: f64,
    peer_s: f64,
}

/// Runs the idle and creation benchmarks, each in a new lab.
pub fn run(config: BenchConfig) -> Result<Report> {
    ensure!(
        config.rounds > 0 && config.replicas > 0,
        "--rounds and --replicas must be at least 1"
    );
    let stopwatch = CpuStopwatch::start()?;

    eprintln!(
        "Measuring one idle agent for {} s ...",
        config.idle.as_secs()
    );
    let mut single_node = start_lab(&config, 1)?;
    let idle = measure_idle(&single_node, config.idle)?;
    single_node.down()?;

    eprintln!(
        "{} replicas on {} nodes, {} rounds ...",
        config.replicas, config.nodes, config.rounds
    );
    let mut cluster = start_lab(&config, config.nodes)?;
    let create = measure_creation(&cluster, &config)?;
    cluster.down()?;

    Ok(Report {
        config,
        idle,
        create,
        busy_cores: stopwatch.average_busy_cores()?,
    })
}

fn start_lab(config: &BenchConfig, nodes: usize) -> Result<Lab> {
    Lab::up(LabConfig {
        nodes,
        dir: config.dir.clone(),
        peer: Some(config.peer.clone()),
    })
}

/// Times the creation of the replicas with and without peer, once in each round.
fn measure_creation(lab: &Lab, config: &BenchConfig) -> Result<Vec<RoundTimes>> {
    let image = image("1");
    wait_until("all nodes are ready", TIMEOUT, || {
        count_ready(lab).is_ok_and(|count| count == config.nodes)
    })?;

    let mut rounds = Vec::new();
    for round in 0..=config.rounds {
        // The order alternates, so that neither side always runs first.
        let alone_s;
        let peer_s;
        if round % 2 == 0 {
            alone_s = time_baseline(lab, &image, config.replicas)?;
            peer_s = time_peer(lab, &image, config.replicas)?;
        } else {
            peer_s = time_peer(lab, &image, config.replicas)?;
            alone_s = time_baseline(lab, &image, config.replicas)?;
        }
        eprintln!("  round {round}: engines alone {alone_s:.3} s, peer {peer_s:.3} s");

        // Round 0 warms the caches and is discarded.
        if round > 0 {
            rounds.push(RoundTimes { alone_s, peer_s });
        }
    }
    Ok(rounds)
}

fn count_ready(lab: &Lab) -> Result<usize> {
    let nodes = request_json(&lab.socket(1), "GET", "/nodes", None)?;
    Ok(nodes
        .as_array()
        .into_iter()
        .flatten()
        .filter(|node| node["Status"]["State"] == "ready")
        .count())
}

/// Returns the seconds that an ideal orchestrator with no scheduling delay would take. It sends the
/// same requests as the agents, to all engines in parallel: inspect the image, pull it once, then
/// create and start each container.
fn time_baseline(lab: &Lab, image: &str, replicas: usize) -> Result<f64> {
    remove_image(lab, image)?;
    let elapsed = start_on_engines(lab, image, replicas)?;
    remove_containers(lab)?;
    Ok(elapsed)
}

/// Starts `replicas` more containers, spread evenly over the engines. Returns the elapsed seconds.
pub(super) fn start_on_engines(lab: &Lab, image: &str, replicas: usize) -> Result<f64> {
    let started_at = Instant::now();
    let mut threads = Vec::new();
    for node in 1..=lab.config.nodes {
        let socket = lab.engine_socket(node);
        let image = image.to_owned();
        // The first nodes get one more if the replicas cannot be divided evenly.
        let share = (replicas + lab.config.nodes - node) / lab.config.nodes;
        threads.push(thread::spawn(move || {
            start_on_engine(&socket, &image, share)
        }));
    }

    let results: Vec<Result<()>> = threads.into_iter().map(join_thread).collect();
    let elapsed = started_at.elapsed().as_secs_f64();

    for result in results {
        result?;
    }
    Ok(elapsed)
}

pub(super) fn remove_containers(lab: &Lab) -> Result<()> {
    for node in 1..=lab.config.nodes {
        let socket = lab.engine_socket(node);
        for container in containers(lab, node)? {
            request(
                &socket,
                "DELETE",
                &format!("/containers/{container}?force=1"),
                None,
            )?;
        }
    }
    Ok(())
}

/// Pulls the image if it is missing, then creates and starts `share` containers in parallel.
fn start_on_engine(socket: &Path, image: &str, share: usize) -> Result<()> {
    if share == 0 {
        return Ok(());
    }

    if request(socket, "GET", &format!("/images/{image}/json"), None).is_err() {
        request(
            socket,
            "POST",
            &format!("/images/create?fromImage={image}"),
            None,
        )?;
    }

    let mut threads = Vec::new();
    for _ in 0..share {
        let socket = socket.to_owned();
        let image = image.to_owned();
        threads.push(thread::spawn(move || {
            let container = create_container(&socket, &image)?;
            start_container(&socket, &container)
        }));
    }

    for thread in threads {
        join_thread(thread)?;
    }
    Ok(())
}

fn create_container(socket: &Path, image: &str) -> Result<String> {
    let body = json!({"Image": image, "HostConfig": {"RestartPolicy": {"Name": "no"}}});
    let created = request_json(socket, "POST", "/containers/create", Some(&body))?;
    created["Id"].as_str().map(str::to_owned).context("no id")
}

fn start_container(socket: &Path, container: &str) -> Result<()> {
    request(
        socket,
        "POST",
        &format!("/containers/{container}/start"),
        None,
    )
    .map(drop)
}

/// A container of a drained node, and its replacement on another node.
struct ContainerMove {
    old: String,
    new: String,
    /// The socket of the engine that has the replacement.
    new_engine: PathBuf,
}

/// Imitates a drain of the last node and returns the elapsed seconds. Stops its containers one at a
/// time, and after each starts a replacement that was already created on another node.
pub(super) fn move_on_engines(lab: &Lab, image: &str) -> Result<f64> {
    let last = lab.config.nodes;
    let mut moves = Vec::new();
    for (index, old) in containers(lab, last)?.into_iter().enumerate() {
        let new_engine = lab.engine_socket(1 + index % (last - 1));
        let new = create_container(&new_engine, image)?;
        moves.push(ContainerMove {
            old,
            new,
            new_engine,
        });
    }

    let started_at = Instant::now();
    for ContainerMove {
        old,
        new,
        new_engine,
    } in moves
    {
        request(
            &lab.engine_socket(last),
            "POST",
            &format!("/containers/{old}/stop"),
            None,
        )?;
        start_container(&new_engine, &new)?;
    }
    Ok(started_at.elapsed().as_secs_f64())
}

fn join_thread(thread: thread::JoinHandle<Result<()>>) -> Result<()> {
    thread.join().unwrap_or_else(|_| bail!("a thread panicked"))
}

/// Creates the service through the last node, which is normally not the leader. Returns the seconds
/// until that node reports all replicas as running.
fn time_peer(lab: &Lab, image: &str, replicas: usize) -> Result<f64> {
    remove_image(lab, image)?;
    let socket = lab.socket(lab.config.nodes);
    let spec = json!({
        "Name": SERVICE,
        "TaskTemplate": {"ContainerSpec": {"Image": image}},
        "Mode": {"Replicated": {"Replicas": replicas}},
    });

    let started_at = Instant::now();
    request_json(&socket, "POST", "/services/create", Some(&spec))?;
    wait_running(&socket, replicas)?;
    let elapsed = started_at.elapsed().as_secs_f64();

    request(&socket, "DELETE", &format!("/services/{SERVICE}"), None)?;
    wait_until("the service's containers are gone", TIMEOUT, || {
        (1..=lab.config.nodes)
            .all(|node| containers(lab, node).is_ok_and(|remaining| remaining.is_empty()))
    })?;
    Ok(elapsed)
}

/// Polls an agent until it reports `replicas` running tasks. A timeout's error lists the tasks.
fn wait_running(socket: &Path, replicas: usize) -> Result<()> {
    let mut tasks = Value::Null;
    let waited = poll(
        TIMEOUT,
        |_| POLL_INTERVAL,
        || {
            tasks = request_json(socket, "GET", "/tasks", None)?;
            let running = tasks
                .as_array()
                .into_iter()
                .flatten()
                .filter(|task| task["Status"]["State"] == "running");
            Ok(running.count() == replicas)
        },
    )?;

    ensure!(
        waited.is_some(),
        "not running after {} s: {tasks}",
        TIMEOUT.as_secs()
    );
    Ok(())
}

/// Removes the image from every node, so that the next start must pull it.
fn remove_image(lab: &Lab, image: &str) -> Result<()> {
    for node in 1..=lab.config.nodes {
        let socket = lab.engine_socket(node);
        if request(&socket, "GET", &format!("/images/{image}/json"), None).is_ok() {
            request(&socket, "DELETE", &format!("/images/{image}"), None)?;
        }
    }
    Ok(())
}

/// Returns the ids of all containers on a node, including stopped ones.
pub(super) fn containers(lab: &Lab, node: usize) -> Result<Vec<String>> {
    list_containers(lab, node, "/containers/json?all=1")
}

/// Returns the ids of the running containers on a node.
pub(super) fn running_containers(lab: &Lab, node: usize) -> Result<Vec<String>> {
    list_containers(lab, node, "/containers/json")
}

fn list_containers(lab: &Lab, node: usize, path: &str) -> Result<Vec<String>> {
    let response = request_json(&lab.engine_socket(node), "GET", path, None)?;
    let ids = response.as_array().context("no list")?.iter();
    ids.map(|container| container["Id"].as_str().map(str::to_owned).context("no id"))
        .collect()
}

/// Measures node 1 for `wall` with its agent. Then stops the agent, and measures the engine alone
/// for as long.
fn measure_idle(lab: &Lab, wall: Duration) -> Result<IdleUsage> {
    // The figures for the agent include the network daemon.
    let pids = lab.peer_pids(1);
    let engine = dockerd_pid(lab, 1)?;
    thread::sleep(WARM_UP);

    let started_at = Instant::now();
    let agent_before = total_cpu_s(&pids)?;
    let engine_before = cpu_s(engine)?;
    thread::sleep(wall);

    let wall_s = started_at.elapsed().as_secs_f64();
    let agent_cpu_s = total_cpu_s(&pids)? - agent_before;
    let engine_cpu_s = cpu_s(engine)? - engine_before;
    let rss_kib = total_memory_kib(&pids, "Rss")?;
    let pss_kib = total_memory_kib(&pids, "Pss")?;

    lab.stop_agent(1)?;
    let before = cpu_s(engine)?;
    thread::sleep(wall);

    Ok(IdleUsage {
        rss_kib,
        pss_kib,
        agent_cpu_s,
        engine_cpu_s,
        engine_alone_cpu_s: cpu_s(engine)? - before,
        wall_s,
    })
}

fn total_cpu_s(pids: &[u32]) -> Result<f64> {
    pids.iter().map(|pid| cpu_s(*pid)).sum()
}

fn total_memory_kib(pids: &[u32], key: &str) -> Result<u64> {
    pids.iter().map(|pid| memory_kib(*pid, key)).sum()
}

/// Returns the pid of dockerd, which is the child of the engine's init process.
pub(super) fn dockerd_pid(lab: &Lab, node: usize) -> Result<u32> {
    let init = lab.engine_pid(node)?;
    let children = fs::read_to_string(format!("/proc/{init}/task/{init}/children"))?;
    children
        .split_whitespace()
        .next()
        .and_then(|field| field.parse().ok())
        .context("the engine has no process")
}

/// Returns the user and system CPU seconds of a process, including threads that have exited.
pub(super) fn cpu_s(pid: u32) -> Result<f64> {
    let stat = fs::read_to_string(format!("/proc/{pid}/stat"))?;

    // Skip the command name, which may contain any character.
    let fields: Vec<&str> = stat
        .rsplit(") ")
        .next()
        .unwrap_or_default()
        .split_whitespace()
        .collect();

    // `utime` and `stime` are fields 14 and 15 in proc(5), and `fields` starts with field 3.
    let ticks: u64 = fields
        .get(11..13)
        .context("/proc/PID/stat has too few fields")?
        .iter()
        .filter_map(|field| field.parse::<u64>().ok())
        .sum();

    // USER_HZ is 100 on every Linux platform that Docker supports.
    Ok(ticks as f64 / 100.0)
}

/// Returns a field of `/proc/PID/smaps_rollup`, such as `Rss` or `Pss`.
pub(super) fn memory_kib(pid: u32, key: &str) -> Result<u64> {
    let rollup = fs::read_to_string(format!("/proc/{pid}/smaps_rollup"))?;
    let line = rollup
        .lines()
        .find_map(|line| line.strip_prefix(&format!("{key}:")));
    line.and_then(|rest| rest.split_whitespace().next()?.parse().ok())
        .context("cannot parse /proc/PID/smaps_rollup")
}

/// Stopwatch for the CPU time of the whole machine.
pub(super) struct CpuStopwatch {
    started_at: Instant,
    /// The machine's busy time at the start, in hundredths of a second.
    ticks: u64,
}

impl CpuStopwatch {
    pub(super) fn start() -> Result<Self> {
        let stat = fs::read_to_string("/proc/stat")?;
        let line = stat.lines().next().context("/proc/stat is empty")?;
        let ticks: Vec<u64> = line
            .split_whitespace()
            .skip(1)
            .filter_map(|field| field.parse().ok())
            .collect();

        // Count all states except idle and iowait.
        let busy = ticks.iter().take(8).sum::<u64>() - ticks.iter().skip(3).take(2).sum::<u64>();
        Ok(Self {
            started_at: Instant::now(),
            ticks: busy,
        })
    }

    /// Returns the CPU seconds used since the stopwatch started.
    pub(super) fn cpu_seconds(&self) -> Result<f64> {
        Ok((Self::start()?.ticks - self.ticks) as f64 / 100.0)
    }

    fn average_busy_cores(&self) -> Result<f64> {
        Ok(self.cpu_seconds()? / self.elapsed_s())
    }

    pub(super) fn elapsed_s(&self) -> f64 {
        self.started_at.elapsed().as_secs_f64()
    }
}

pub(super) fn median(values: impl Iterator<Item = f64>) -> f64 {
    let mut values: Vec<f64> = values.collect();
    values.sort_by(f64::total_cmp);
    match values.len() {
        0 => f64::NAN,
        n if n % 2 == 1 => values[n / 2],
        n => (values[n / 2 - 1] + values[n / 2]) / 2.0,
    }
}

/// Formats the median of `values`, followed by their range, with `decimals` digits after the point.
pub fn median_and_range(values: impl IntoIterator<Item = f64>, decimals: usize) -> String {
    let values = Vec::from_iter(values);
    let min = values.iter().copied().fold(f64::NAN, f64::min);
    let max = values.iter().copied().fold(f64::NAN, f64::max);

    let median = median(values.into_iter());
    format!("{median:.decimals$} ({min:.decimals$} to {max:.decimals$})")
}

/// One row of the report.
struct Metric {
    name: &'static str,
    value: f64,
    unit: &'static str,
    /// Upper bound that the value should meet, if any.
    goal: Option<f64>,
}

impl Metric {
    fn new(name: &'static str, value: f64, unit: &'static str) -> Self {
        Self {
            name,
            value,
            unit,
            goal: None,
        }
    }

    fn with_goal(self, goal: f64) -> Self {
        Self {
            goal: Some(goal),
            ..self
        }
    }
}

impl Report {
    fn metrics(&self) -> [Metric; 9] {
        let alone = median(self.create.iter().map(|round| round.alone_s));
        let peer = median(self.create.iter().map(|round| round.peer_s));
        let ratio = median(self.create.iter().map(|round| round.peer_s / round.alone_s));

        let idle = &self.idle;
        let idle_cpu =
            |name, cpu_s: f64| Metric::new(name, 100.0 * cpu_s / idle.wall_s, "% of a core");

        [
            Metric::new("create_engines_alone", alone, "s"),
            Metric::new("create_peer", peer, "s"),
            Metric::new("create_ratio", ratio, "x").with_goal(1.2),
            Metric::new("idle_rss", idle.rss_kib as f64 / 1024.0, "MiB").with_goal(30.0),
            Metric::new("idle_pss", idle.pss_kib as f64 / 1024.0, "MiB"),
            idle_cpu("idle_cpu_agent", idle.agent_cpu_s).with_goal(0.5),
            idle_cpu("idle_cpu_engine_with_agent", idle.engine_cpu_s),
            idle_cpu("idle_cpu_engine_alone", idle.engine_alone_cpu_s),
            Metric::new("machine_busy", self.busy_cores, "cores in total"),
        ]
    }

    /// Renders the results as a plain-text table.
    pub fn table(&self) -> String {
        let mut text = format!(
            "{:<28} {:>9} {:<18} {}\n",
            "metric", "median", "unit", "goal"
        );

        for Metric {
            name,
            value,
            unit,
            goal,
        } in self.metrics()
        {
            let goal = match goal {
                Some(goal) if value <= goal => format!("<= {goal} reached"),
                Some(goal) => format!("<= {goal} MISSED"),
                None => String::new(),
            };
            text.push_str(format!("{name:<28} {value:>9.3} {unit:<18} {goal}").trim_end());
            text.push('\n');
        }
        text
    }

    /// Returns the results as JSON, including every round.
    pub fn json(&self) -> Value {
        let metrics: serde_json::Map<String, Value> = self
            .metrics()
            .into_iter()
            .map(|metric| (metric.name.to_owned(), json!([metric.value, metric.unit])))
            .collect();
        let rounds: Vec<Value> = self
            .create
            .iter()
            .map(|round| json!({"alone_s": round.alone_s, "peer_s": round.peer_s}))
            .collect();

        json!({
            "nodes": self.config.nodes,
            "replicas": self.config.replicas,
            "idle_seconds": self.idle.wall_s,
            "rounds": rounds,
            "figures": metrics,
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn median_handles_odd_even_and_empty_input() {
        assert_eq!(median([3.0, 1.0, 2.0].into_iter()), 2.0);
        assert_eq!(median([4.0, 1.0, 2.0, 3.0].into_iter()), 2.5);
        assert!(median(std::iter::empty()).is_nan());
    }

    #[test]
    fn memory_and_cpu_of_own_process_are_readable() {
        let pid = std::process::id();
        // RSS and PSS are not compared, because the process may grow between the two readings.
        assert!(memory_kib(pid, "Rss").unwrap() > 0 && memory_kib(pid, "Pss").unwrap() > 0);
        let before = cpu_s(pid).unwrap();
        assert!((0.0..3600.0).contains(&before));
    }
}
