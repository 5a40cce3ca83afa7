//! Test harness for chaos runs and fault scenarios.
//!
//! It runs clients, operators and the engine monitor while faults are injected. At the end, it
//! checks the agents' traces against the invariants.

use super::clients::{self, Clients};
use super::convergence;
use super::engines::{self, EngineMonitor};
use super::event_log::{EventLog, locked, wall_ms};
use super::faults::FaultInjector;
use super::operators::{self, CommandMix, CommandOutcome, Operators, SERVICES};
use super::traces::TraceReader;
use crate::agent::AgentUsage;
use crate::{Lab, StopOnDrop, http, image, wait_until};
use anyhow::{Context, Result, ensure};
use netsim::invariants::Violation;
use netsim::invariants::replay::Replay;
use netsim::rng::Rng;
use peer_model::ids::TaskId;
use std::collections::BTreeSet;
use std::fs;
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::process::Output;
use std::sync::Mutex;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;
use std::time::Duration;

/// Timeout for any condition that a scenario waits for.
pub const TIMEOUT: Duration = Duration::from_secs(90);
/// If a 100 ms sleep takes longer than this, the whole machine was stalled. This happens on virtual
/// machines.
const STALL_THRESHOLD_MS: u64 = 2_000;
/// Number of lines of an agent's log to include in an error.
const LOG_TAIL_LINES: usize = 5;
/// Name of a container that peer does not manage. It must still exist at the end.
const UNMANAGED_CONTAINER: &str = "bystander";
/// Maximum number of failed requests that are reported as violations.
const MAX_REPORTED_FAILURES: usize = 10;

/// The workload, observers and results of one test run.
pub struct Harness<'a> {
    /// The lab under test.
    pub lab: &'a Lab,
    /// The event log, which also collects violations.
    pub events: &'a EventLog,
    /// Injects faults and tracks unavailable nodes.
    pub injector: FaultInjector<'a>,
    /// Runs operator commands.
    pub operators: Operators,
    /// Results of client requests. Empty during [`Harness::with_load`].
    pub clients: Clients,
    /// Monitors the engines. Empty during [`Harness::with_load`].
    pub monitor: EngineMonitor,
    /// Duration of each successful convergence.
    pub convergence_times: Vec<Duration>,
    /// Resource use of every agent after each convergence.
    pub agent_usage: Vec<Vec<AgentUsage>>,
    /// Nodes that clients send requests to.
    pub client_targets: Vec<usize>,
    /// Periods with only planned changes and no effects of earlier faults, in Unix milliseconds.
    fault_free_periods: Vec<Range<u64>>,
    /// Further periods in which no request may fail. The other invariants of fault-free periods do
    /// not apply to these periods.
    no_failure_periods: Vec<Range<u64>>,
    /// Periods in which the whole machine was stalled. Requests that overlap them may fail.
    stalls: Vec<Range<u64>>,
    /// Nodes (numbered from 1) whose disks were restored from a snapshot.
    restored_nodes: BTreeSet<usize>,
    traces: Vec<TraceReader>,
    /// Nodes (numbered from 1) whose engines hung without an injected fault, with the path of each
    /// stack dump.
    pub hung_engines: Vec<(usize, PathBuf)>,
}

impl<'a> Harness<'a> {
    /// Creates a harness for a lab whose agents write traces.
    pub fn new(lab: &'a Lab, events: &'a EventLog) -> Self {
        Self {
            lab,
            events,
            injector: FaultInjector::new(lab, events),
            operators: Operators::default(),
            clients: Clients::default(),
            monitor: EngineMonitor::default(),
            convergence_times: Vec::new(),
            agent_usage: Vec::new(),
            client_targets: (1..=lab.config.nodes).collect(),
            fault_free_periods: Vec::new(),
            no_failure_periods: Vec::new(),
            stalls: Vec::new(),
            restored_nodes: BTreeSet::new(),
            traces: (1..=lab.config.nodes)
                .map(|node| TraceReader::new(lab, node))
                .collect(),
            hung_engines: Vec::new(),
        }
    }

    /// Creates the permanent services and waits until they respond on every node. Also starts an
    /// unmanaged container on every engine.
    pub fn prepare(&self) -> Result<()> {
        self.wait_ready()?;

        for ((name, port), order) in SERVICES.into_iter().zip(["stop-first", "start-first"]) {
            let args = operators::create_args(name, port, order);
            let args: Vec<&str> = args.iter().map(String::as_str).collect();
            self.lab.peer_ok(1, &args)?;
        }
        for node in 1..=self.lab.config.nodes {
            self.start_unmanaged_container(node)?;
        }

        for node in 1..=self.lab.config.nodes {
            for (name, port) in SERVICES {
                wait_until(&format!("n{node} responds on port {port}"), TIMEOUT, || {
                    clients::request(node, port, name).is_ok()
                })?;
            }
        }
        wait_until("all replicas run", TIMEOUT, || {
            SERVICES
                .iter()
                .all(|(name, _)| self.runs_all_replicas(name))
        })
    }

    fn start_unmanaged_container(&self, node: usize) -> Result<()> {
        let run = [
            "docker",
            "run",
            "-d",
            "--restart",
            "always",
            "--name",
            UNMANAGED_CONTAINER,
            &image("1"),
        ];
        let output = self.lab.exec(node, &run.map(str::to_owned))?;
        ensure!(output.status.success(), "n{node}: {output:?}");
        Ok(())
    }

    /// Returns true if node 1 lists the service with three of three replicas.
    fn runs_all_replicas(&self, name: &str) -> bool {
        let args = ["service", "ls", "--format", "{{.Name}} {{.Replicas}}"];
        let table = self.lab.peer_ok(1, &args);
        table.is_ok_and(|table| table.contains(&format!("{name} 3/3")))
    }

    /// Waits until every node sees every node as ready. On timeout, the error includes each node's
    /// log tail and node list.
    pub fn wait_ready(&self) -> Result<()> {
        let nodes = self.lab.config.nodes;
        wait_until("all nodes are ready", TIMEOUT, || {
            (1..=nodes).all(|node| self.sees_all_ready(node))
        })
        .with_context(|| self.describe_nodes())
    }

    fn sees_all_ready(&self, node: usize) -> bool {
        let Ok(output) = self.list_nodes(node) else {
            return false;
        };
        let table = String::from_utf8_lossy(&output.stdout);
        table.matches(" Ready ").count() == self.lab.config.nodes
    }

    /// Returns each node's log tail and its output of `peer node ls`.
    fn describe_nodes(&self) -> String {
        let mut text = String::new();
        for node in 1..=self.lab.config.nodes {
            let table = match self.list_nodes(node) {
                Ok(output) => {
                    let stdout = String::from_utf8_lossy(&output.stdout);
                    let stderr = String::from_utf8_lossy(&output.stderr);
                    format!("{stdout}{stderr}")
                }
                Err(error) => format!("{error:#}\n"),
            };
            text += &format!("{}\n{table}", self.log_tail(node));
        }
        text
    }

    fn list_nodes(&self, node: usize) -> Result<Output> {
        self.lab.peer_with_timeout(node, 10, &["node", "ls"])
    }

    /// Returns the last lines of an agent's log.
    pub fn log_tail(&self, node: usize) -> String {
        let log = fs::read_to_string(self.lab.log_file(node)).unwrap_or_default();
        let lines: Vec<&str> = log.lines().collect();
        let tail = lines[lines.len().saturating_sub(LOG_TAIL_LINES)..].join("\n");

        if tail.is_empty() {
            format!("n{node}: (empty log)")
        } else {
            format!("n{node}: {tail}")
        }
    }

    /// Waits until `node` sees exactly `count` nodes as down.
    pub fn wait_down(&self, node: usize, count: usize) -> Result<()> {
        wait_until(
            &format!("n{node} sees {count} others down"),
            TIMEOUT,
            || {
                self.lab
                    .peer_ok(node, &["node", "ls"])
                    .is_ok_and(|table| table.matches(" Down ").count() == count)
            },
        )
    }

    /// Waits until `node` reports `count` voters. A new node becomes a voter only after a delay.
    pub fn wait_voters(&self, node: usize, count: usize) -> Result<()> {
        wait_until(&format!("{count} nodes vote"), TIMEOUT, || {
            let status = http::request_json(&self.lab.socket(node), "GET", "/peer/status", None);
            status.is_ok_and(|status| {
                status["Voters"]
                    .as_array()
                    .is_some_and(|voters| voters.len() == count)
            })
        })
    }

    /// Returns the tasks whose containers run on a node's engine.
    pub fn running_tasks(&self, node: usize) -> Result<BTreeSet<TaskId>> {
        Ok(engines::running_tasks(self.lab, node)?
            .into_iter()
            .collect())
    }

    /// Returns how many seconds the agent's wall clock is ahead, based on its latest trace entry.
    pub fn clock_offset_secs(&mut self, node: usize) -> Result<i64> {
        let trace = self
            .traces
            .get_mut(node - 1)
            .with_context(|| format!("there is no n{node}"))?;
        trace.read_new()?;

        let last = trace
            .entries
            .last()
            .with_context(|| format!("the trace of n{node} is empty"))?;

        Ok((last.wall.0 as i64 - wall_ms() as i64) / 1_000)
    }

    /// Runs `action` while the clients, the engine monitor and the stall detector run in the
    /// background.
    pub fn with_load<T>(&mut self, action: impl FnOnce(&mut Self) -> Result<T>) -> Result<T> {
        let lab = self.lab;
        let events = self.events;
        let stop = AtomicBool::new(false);
        let stalls = Mutex::default();

        // `action` borrows the whole harness, so the threads cannot borrow its fields.
        let monitor = std::mem::take(&mut self.monitor);
        let clients = std::mem::take(&mut self.clients);

        let result = thread::scope(|scope| {
            let _stop_threads = StopOnDrop(&stop);
            scope.spawn(|| monitor.run(lab, events, &stop));
            scope.spawn(|| detect_stalls(&stalls, events, &stop));
            for node in self.client_targets.clone() {
                let clients = &clients;
                let stop = &stop;
                scope.spawn(move || clients.run(node, &SERVICES, stop));
            }

            action(self)
        });

        self.monitor = monitor;
        self.clients = clients;
        self.stalls.extend(locked(&stalls).drain(..));
        result
    }

    /// Makes planned changes for `duration`. No client request may fail during that time.
    pub fn run_fault_free_phase(&mut self, rng: &mut Rng, duration: Duration) {
        self.events.log(
            "all",
            &format!("fault-free phase of {} s starts", duration.as_secs()),
        );

        let started_ms = wall_ms();
        self.run_operators_for(rng, CommandMix::Planned, duration);
        self.fault_free_periods.push(started_ms..wall_ms());
    }

    /// Lets the operators run commands for `duration`.
    pub fn run_operators_for(&self, rng: &mut Rng, mix: CommandMix, duration: Duration) {
        self.with_operators(rng, mix, |_| thread::sleep(duration));
    }

    /// Runs `action` while operators run commands in the background.
    pub fn with_operators<T>(
        &self,
        rng: &mut Rng,
        mix: CommandMix,
        action: impl FnOnce(&Self) -> T,
    ) -> T {
        let stop = AtomicBool::new(false);
        thread::scope(|scope| {
            let _stop_operators = StopOnDrop(&stop);
            scope.spawn(|| {
                self.operators
                    .run(self.lab, self.events, &self.injector, rng, mix, &stop)
            });

            action(self)
        })
    }

    /// Runs `action` and records that no client request may fail during it.
    pub fn expect_no_failures<T>(
        &mut self,
        action: impl FnOnce(&mut Self) -> Result<T>,
    ) -> Result<T> {
        let started_ms = wall_ms();
        let result = action(self);
        self.no_failure_periods.push(started_ms..wall_ms());
        result
    }

    /// Records that the disk of `node` (numbered from 1) was restored from a snapshot. The checker
    /// then allows for promises that the node has lost.
    pub fn mark_restored(&mut self, node: usize) {
        self.restored_nodes.insert(node);
    }

    /// Heals the network, restores a working configuration and waits for convergence. Failure to
    /// converge is recorded as a violation.
    pub fn heal_and_converge(&mut self) -> Result<()> {
        self.lab.heal()?;
        self.events.log(
            "all",
            "faults healed; restoring node availability and service specs",
        );

        for args in self.operators.restore_commands(self.lab.config.nodes) {
            self.repeat_until_acknowledged(&args)?;
        }

        let mut converged = convergence::wait_for_convergence(self.lab, &mut self.traces);
        if converged.is_err() {
            let restarted_any = self.restart_hung_engines()?;
            if restarted_any {
                converged = convergence::wait_for_convergence(self.lab, &mut self.traces);
            }
        }

        match converged {
            Ok(elapsed) => self.record_convergence(elapsed)?,
            Err(error) => self.record_violation("convergence", format!("{error:#}")),
        }
        Ok(())
    }

    /// Runs a command through node 1 until it is acknowledged.
    fn repeat_until_acknowledged(&self, args: &[String]) -> Result<()> {
        wait_until(&format!("{args:?} is acknowledged"), TIMEOUT, || {
            let outcome = self.operators.execute(self.lab, self.events, 1, args);
            outcome == CommandOutcome::Accepted
        })
    }

    /// Logs and records how long the cluster took to converge, and each agent's resource use.
    fn record_convergence(&mut self, elapsed: Duration) -> Result<()> {
        let event = format!("converged after {:.1} s", elapsed.as_secs_f64());
        self.events.log("all", &event);
        self.convergence_times.push(elapsed);

        let mut usages = Vec::new();
        let mut lines = Vec::new();
        for node in 1..=self.lab.config.nodes {
            let usage = self.lab.agent_usage(node)?;
            lines.push(format!("n{node}'s agent: {usage}"));
            usages.push(usage);
        }

        self.events.log("all", &lines.join("\n"));
        self.agent_usage.push(usages);
        Ok(())
    }

    /// Returns the longest time that the cluster needed to converge, or zero if it never did.
    pub fn slowest_convergence(&self) -> Duration {
        let slowest = self.convergence_times.iter().max();
        slowest.copied().unwrap_or_default()
    }

    fn record_violation(&self, invariant: &'static str, message: String) {
        self.events
            .record_violation(&Violation::new(invariant, message));
    }

    /// Restarts engines that hung on their own, and returns true if there were any. Such a hang
    /// counts as one more fault, not as a violation. The saved stack dump shows whether one of the
    /// agent's requests caused the hang.
    fn restart_hung_engines(&mut self) -> Result<bool> {
        let before = self.hung_engines.len();
        for node in 1..=self.lab.config.nodes {
            let Some(stacks) = self.lab.dump_stacks_if_hung(node)? else {
                continue;
            };

            let event = "engine is hung; saved its stack dump and restarting it";
            self.events.log_node(node, event);
            self.hung_engines.push((node, stacks));
            self.lab.kill_engine(node)?;
            self.lab.start_engine(node)?;
        }
        Ok(self.hung_engines.len() > before)
    }

    /// Runs the final checks and records violations in the event log. Returns the replay of all
    /// traces.
    pub fn check_invariants(&mut self) -> Result<Replay> {
        let replay = self.replay_traces()?;
        for (wall, violation) in &replay.violations {
            self.record_violation(violation.invariant, with_time(&violation.message, *wall));
        }
        for violation in replay.check_final_state() {
            self.events.record_violation(&violation);
        }

        self.check_requests();
        self.check_marker_services()?;
        self.check_unmanaged_containers();
        Ok(replay)
    }

    /// Reads the traces to their ends, and replays them through the simulator's checker. This
    /// consumes their entries.
    fn replay_traces(&mut self) -> Result<Replay> {
        let mut entries = Vec::new();
        for trace in &mut self.traces {
            trace.read_new()?;
            entries.push(std::mem::take(&mut trace.entries));
        }

        // The checker numbers the nodes from 0.
        let restored_nodes = self.restored_nodes.iter().map(|node| node - 1).collect();
        Ok(Replay::run_with_restored_disks(
            &entries,
            self.fault_free_periods.clone(),
            restored_nodes,
        ))
    }

    /// Checks invariant E1: no request fails unless a fault is active.
    fn check_requests(&self) {
        let failures = self.unexpected_failures();
        for failure in failures.iter().take(MAX_REPORTED_FAILURES) {
            let text = format!(
                "a request to n{} on port {} failed although no fault was active: {}",
                failure.node, failure.port, failure.reason
            );
            self.record_violation("E1", with_time(&text, failure.started_ms));
        }
    }

    /// Returns the requests that failed when no failure was allowed.
    fn unexpected_failures(&self) -> Vec<clients::Failure> {
        let periods = [&self.fault_free_periods[..], &self.no_failure_periods].concat();
        self.clients
            .failures_within(&periods)
            .into_iter()
            .filter(|failure| !self.stalls.iter().any(|stall| failure.overlaps(stall)))
            .collect()
    }

    /// Counts the requests that failed during a fault or a machine stall.
    pub fn failures_during_faults(&self) -> usize {
        self.clients.failure_count() - self.unexpected_failures().len()
    }

    /// Returns the start of the first fault-free phase in Unix milliseconds, or 0 if there was
    /// none.
    pub fn start_ms(&self) -> u64 {
        self.fault_free_periods
            .first()
            .map_or(0, |period| period.start)
    }

    /// Checks invariant S3 through the CLI: every node lists every accepted marker service.
    fn check_marker_services(&self) -> Result<()> {
        for node in 1..=self.lab.config.nodes {
            let table = self
                .lab
                .peer_ok(node, &["service", "ls", "--format", "{{.Name}}"])?;

            for marker in locked(&self.operators.marker_services).iter() {
                let is_listed = table.lines().any(|name| name == marker.as_str());
                if !is_listed {
                    let text =
                        format!("n{node} is missing service {marker}, whose creation was accepted");
                    self.record_violation("S3", text);
                }
            }
        }
        Ok(())
    }

    /// Checks that the agents did not remove the unmanaged containers.
    fn check_unmanaged_containers(&self) {
        for node in 1..=self.lab.config.nodes {
            let path = format!("/containers/{UNMANAGED_CONTAINER}/json");
            let inspected = http::request_json(&self.lab.engine_socket(node), "GET", &path, None);
            if let Err(error) = inspected {
                self.record_violation("unmanaged container", format!("n{node}: {error:#}"));
            }
        }
    }

    /// Copies the traces, logs and stack dumps of all nodes to `out`.
    pub fn save_artifacts(&self, out: &Path) -> Result<()> {
        fs::create_dir_all(out)?;

        let mut files = Vec::new();
        for node in 1..=self.lab.config.nodes {
            files.push((node, self.lab.trace_file(node)));
            files.push((node, self.lab.log_file(node)));
            files.push((node, self.lab.engine_log(node)));
        }
        files.extend(self.hung_engines.iter().cloned());

        for (node, file) in files {
            let name = file
                .file_name()
                .context("a file without a name")?
                .to_string_lossy();
            fs::copy(&file, out.join(format!("n{node}-{name}")))
                .with_context(|| file.display().to_string())?;
        }

        println!(
            "The traces and logs of agents and engines are in {}",
            out.display()
        );
        Ok(())
    }
}

/// Appends the last seven digits of a time in Unix milliseconds to a message.
fn with_time(text: &str, wall_ms: u64) -> String {
    format!("{text} (at {} ms)", wall_ms % 10_000_000)
}

/// Records the periods in which the whole machine was stalled, until `stop` is set.
fn detect_stalls(stalls: &Mutex<Vec<Range<u64>>>, events: &EventLog, stop: &AtomicBool) {
    let mut last = wall_ms();
    while !stop.load(Ordering::Relaxed) {
        thread::sleep(Duration::from_millis(100));
        let now = wall_ms();

        if now.saturating_sub(last) > STALL_THRESHOLD_MS {
            events.log(
                "all",
                &format!("the machine stalled for {:.1} s", (now - last) as f64 / 1e3),
            );
            locked(stalls).push(last..now);
        }
        last = now;
    }
}
