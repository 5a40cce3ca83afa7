//! Test harness for chaos runs and fault scenarios.
//!
//! It runs clients, operators and the engine monitor while faults are injected. At the end, it
//! checks the agents' traces against the invariants.

use super::clients::{self, Clients};
use super::engines::{self, Watch};
use super::faults::Field;
use super::operators::{self, Answer, Operators, SERVICES};
use super::convergence;
use super::event_log::{Story, locked, wall_ms};
use super::traces::Trace;
use crate::lab::agent::AgentSize;
use crate::lab::{Lab, http, image, wait_until};
use crate::invariants::Breach;
use crate::invariants::replay::Replay;
use crate::sim::rng::Rng;
use anyhow::{Context, Result, ensure};
use peer_model::ids::TaskId;
use std::collections::BTreeSet;
use std::fs;
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::sync::Mutex;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;
use std::time::Duration;

/// Timeout for any condition that a scenario waits for.
pub const PATIENCE: Duration = Duration::from_secs(90);
/// If a 100 ms sleep takes longer than this, the whole machine was stalled. This happens on virtual
/// machines.
const STOOD_STILL_MS: u64 = 2_000;
/// Number of lines of an agent's log to include in an error.
const LAST_WORDS: usize = 5;
/// Name of a container that peer does not manage. It must still exist at the end.
const BYSTANDER: &str = "bystander";

/// The workload, observers and results of one test run.
pub struct Trial<'a> {
    /// The lab under test.
    pub lab: &'a Lab,
    /// The event log, which also collects violations.
    pub story: &'a Story,
    /// Injects faults and tracks unavailable nodes.
    pub field: Field<'a>,
    /// Runs operator commands.
    pub operators: Operators,
    /// Results of client requests. Empty during [`Harness::with_load`].
    pub clients: Clients,
    /// Monitors the engines. Empty during [`Harness::with_load`].
    pub watch: Watch,
    /// Duration of each successful convergence.
    pub settled: Vec<Duration>,
    /// Resource use of every agent after each convergence.
    pub sizes: Vec<Vec<AgentSize>>,
    /// Nodes that clients send requests to.
    pub asked: Vec<usize>,
    /// Periods with only planned changes and no effects of earlier faults, in Unix milliseconds.
    calm: Vec<Range<u64>>,
    /// Further periods in which no request may fail. The other invariants of fault-free periods do
    /// not apply to them.
    spared: Vec<Range<u64>>,
    /// Periods in which the whole machine was stalled. Requests that overlap them may fail.
    stalls: Vec<Range<u64>>,
    /// Nodes (numbered from 1) whose disks were restored from a snapshot.
    put_back: BTreeSet<usize>,
    traces: Vec<Trace>,
    /// Nodes (numbered from 1) whose engines hung without an injected fault, with the path of each
    /// stack dump.
    pub hung: Vec<(usize, PathBuf)>,
}

impl<'a> Trial<'a> {
    /// Creates a harness for a lab whose agents write traces.
    pub fn new(lab: &'a Lab, story: &'a Story) -> Self {
        Self {
            lab,
            story,
            field: Field::new(lab, story),
            operators: Operators::default(),
            clients: Clients::default(),
            watch: Watch::default(),
            settled: Vec::new(),
            sizes: Vec::new(),
            asked: (1..=lab.config.nodes).collect(),
            calm: Vec::new(),
            spared: Vec::new(),
            stalls: Vec::new(),
            put_back: BTreeSet::new(),
            traces: (1..=lab.config.nodes).map(|n| Trace::of(lab, n)).collect(),
            hung: Vec::new(),
        }
    }

    /// Creates the permanent services and waits until they respond on every node. Also starts an
    /// unmanaged container on every engine.
    pub fn prepare(&self) -> Result<()> {
        let (lab, nodes) = (self.lab, self.lab.config.nodes);
        self.until_ready()?;
        for ((name, port), order) in SERVICES.into_iter().zip(["stop-first", "start-first"]) {
            let args = operators::create(name, port, order);
            lab.peer_ok(1, &args.iter().map(String::as_str).collect::<Vec<_>>())?;
        }
        for node in 1..=nodes {
            let run = ["docker", "run", "-d", "--restart", "always", "--name", BYSTANDER, &image("1")];
            let output = lab.exec(node, &run.map(str::to_owned))?;
            ensure!(output.status.success(), "n{node}: {output:?}");
        }
        for node in 1..=nodes {
            for (name, port) in SERVICES {
                let answers = || clients::request(node, port, name).is_ok();
                wait_until(&format!("n{node} responds on port {port}"), PATIENCE, answers)?;
            }
        }
        let running = |name: &str| {
            lab.peer_ok(1, &["service", "ls", "--format", "{{.Name}} {{.Replicas}}"])
                .is_ok_and(|table| table.contains(&format!("{name} 3/3")))
        };
        wait_until("all replicas run", PATIENCE, || SERVICES.iter().all(|(name, _)| running(name)))
    }

    /// Waits until every node sees every node as ready. On timeout, the error includes each node's
    /// log tail and node list.
    pub fn until_ready(&self) -> Result<()> {
        let nodes = self.lab.config.nodes;
        let table = |n| self.lab.peer_within(n, 10, &["node", "ls"]);
        wait_until("all nodes are ready", PATIENCE, || {
            (1..=nodes)
                .all(|n| table(n).is_ok_and(|o| String::from_utf8_lossy(&o.stdout).matches(" Ready ").count() == nodes))
        })
        .with_context(|| {
            let seen = (1..=nodes).map(|n| match table(n) {
                Ok(o) => [&o.stdout, &o.stderr].map(|text| String::from_utf8_lossy(text).into_owned()).concat(),
                Err(error) => format!("{error:#}\n"),
            });
            (1..=nodes).zip(seen).map(|(n, seen)| format!("{}\n{seen}", self.last_words(n))).collect::<String>()
        })
    }

    /// Returns the last lines of an agent's log.
    pub fn last_words(&self, node: usize) -> String {
        let log = fs::read_to_string(self.lab.log_file(node)).unwrap_or_default();
        let lines: Vec<&str> = log.lines().collect();
        let last = lines[lines.len().saturating_sub(LAST_WORDS)..].join("\n");
        format!("n{node}: {}", if last.is_empty() { "(empty log)" } else { &last })
    }

    /// Waits until `node` sees exactly `count` nodes as down.
    pub fn until_down(&self, node: usize, count: usize) -> Result<()> {
        wait_until(&format!("n{node} sees {count} others down"), PATIENCE, || {
            self.lab.peer_ok(node, &["node", "ls"]).is_ok_and(|table| table.matches(" Down ").count() == count)
        })
    }

    /// Waits until `node` reports `count` voters. A new node becomes a voter only after a delay.
    pub fn until_voters(&self, node: usize, count: usize) -> Result<()> {
        wait_until(&format!("{count} nodes vote"), PATIENCE, || {
            let status = http::json(&self.lab.socket(node), "GET", "/peer/status", None);
            status.is_ok_and(|status| status["Voters"].as_array().is_some_and(|voters| voters.len() == count))
        })
    }

    /// Returns the tasks whose containers run on a node's engine.
    pub fn running(&self, node: usize) -> Result<BTreeSet<TaskId>> {
        Ok(engines::running(self.lab, node)?.into_iter().collect())
    }

    /// Returns how many seconds the agent's wall clock is ahead, based on its latest trace entry.
    pub fn clock_of(&mut self, node: usize) -> Result<i64> {
        let trace = self.traces.get_mut(node - 1).with_context(|| format!("there is no n{node}"))?;
        trace.read_on()?;
        let last = trace.looks.last().with_context(|| format!("the trace of n{node} is empty"))?;
        Ok((last.wall.0 as i64 - wall_ms() as i64) / 1_000)
    }

    /// Runs `action` while the clients, the engine monitor and the stall detector run in the
    /// background.
    pub fn watched<T>(&mut self, act: impl FnOnce(&mut Self) -> Result<T>) -> Result<T> {
        let (lab, story, end) = (self.lab, self.story, AtomicBool::new(false));
        let (watch, clients) = (std::mem::take(&mut self.watch), std::mem::take(&mut self.clients));
        let stalls = Mutex::default();
        let done = thread::scope(|scope| {
            scope.spawn(|| watch.run(lab, story, &end));
            scope.spawn(|| notice_stalls(&stalls, story, &end));
            for node in self.asked.clone() {
                let (clients, end) = (&clients, &end);
                scope.spawn(move || clients.run(node, &SERVICES, end));
            }
            let done = act(self);
            end.store(true, Ordering::Relaxed);
            done
        });
        (self.watch, self.clients) = (watch, clients);
        self.stalls.extend(locked(&stalls).drain(..));
        done
    }

    /// Makes planned changes for `duration`. No client request may fail during that time.
    pub fn calm(&mut self, rng: &mut Rng, lasts: Duration) {
        self.story.say("all", &format!("fault-free phase of {} s starts", lasts.as_secs()));
        let began = wall_ms();
        self.busy(rng, false, |_| thread::sleep(lasts));
        self.calm.push(began..wall_ms());
    }

    /// Runs `action` while operators run commands in the background: any command if `disruptive`,
    /// and otherwise only planned changes.
    pub fn busy<T>(&self, rng: &mut Rng, storm: bool, during: impl FnOnce(&Self) -> T) -> T {
        let end = AtomicBool::new(false);
        thread::scope(|scope| {
            scope.spawn(|| self.operators.run(self.lab, self.story, &self.field, rng, storm, &end));
            let done = during(self);
            end.store(true, Ordering::Relaxed);
            done
        })
    }

    /// Runs `action` and records that no client request may fail during it.
    pub fn spared<T>(&mut self, act: impl FnOnce(&mut Self) -> Result<T>) -> Result<T> {
        let began = wall_ms();
        let done = act(self);
        self.spared.push(began..wall_ms());
        done
    }

    /// Records that the disk of `node` (numbered from 1) was restored from a snapshot. The checker
    /// then allows for promises that the node has lost.
    pub fn put_back(&mut self, node: usize) {
        self.put_back.insert(node);
    }

    /// Heals the network, restores a working configuration and waits for convergence. Failure to
    /// converge is recorded as a violation.
    pub fn settle(&mut self) -> Result<()> {
        self.lab.heal()?;
        self.story.say("all", "faults healed; restoring node availability and service specs");
        for args in self.operators.put_right(self.lab.config.nodes) {
            wait_until(&format!("{args:?} is acknowledged"), PATIENCE, || {
                self.operators.ask(self.lab, self.story, 1, &args) == Answer::Accepted
            })?;
        }
        let mut settled = convergence::settle(self.lab, &mut self.traces);
        if settled.is_err() && self.restart_hung_engines()? {
            settled = convergence::settle(self.lab, &mut self.traces);
        }
        match settled {
            Ok(took) => {
                self.story.say("all", &format!("converged after {:.1} s", took.as_secs_f64()));
                self.settled.push(took);
                let sizes: Vec<AgentSize> =
                    (1..=self.lab.config.nodes).map(|node| self.lab.agent_size(node)).collect::<Result<_>>()?;
                let told = sizes.iter().zip(1..).map(|(size, node)| format!("n{node}'s agent: {size}"));
                self.story.say("all", &told.collect::<Vec<_>>().join("\n"));
                self.sizes.push(sizes);
            }
            Err(error) => self.story.broken(&Breach::of("convergence", format!("{error:#}"))),
        }
        Ok(())
    }

    /// Restarts engines that hung on their own, and returns true if there were any. Such a hang
    /// counts as one more fault, not as a violation. The saved stack dump shows whether one of the
    /// agent's requests caused it.
    fn restart_hung_engines(&mut self) -> Result<bool> {
        let before = self.hung.len();
        for node in 1..=self.lab.config.nodes {
            let Some(stacks) = self.lab.engine_stacks(node)? else { continue };
            self.story.say(&format!("n{node}"), "engine is hung; saved its stack dump and restarting it");
            self.hung.push((node, stacks));
            self.lab.kill_engine(node)?;
            self.lab.start_engine(node)?;
        }
        Ok(self.hung.len() > before)
    }

    /// Runs the final checks and records violations in the event log. Returns the replay of all
    /// traces.
    pub fn judge(&mut self) -> Result<Replay> {
        for trace in &mut self.traces {
            trace.read_on()?;
        }
        let looks: Vec<_> = self.traces.iter_mut().map(|trace| std::mem::take(&mut trace.looks)).collect();
        let put_back = self.put_back.iter().map(|node| node - 1).collect();
        let replay = Replay::of_put_back(&looks, self.calm.clone(), put_back);
        for (wall, Breach { law, text }) in &replay.breaches {
            self.story.broken(&Breach::of(law, format!("{text} (at {} ms)", wall % 10_000_000)));
        }
        for breach in replay.at_the_end() {
            self.story.broken(&breach);
        }
        for f in self.failed_for_nothing().iter().take(10) {
            let text =
                format!("a request to n{} on port {} failed although no fault was active: {}", f.node, f.port, f.why);
            self.story.broken(&Breach::of("E1", format!("{text} (at {} ms)", f.began % 10_000_000)));
        }
        self.judge_notes()?;
        self.judge_bystanders();
        Ok(replay)
    }

    /// Returns the requests that failed when no failure was allowed.
    fn failed_for_nothing(&self) -> Vec<clients::Failure> {
        let mut failed = self.clients.failed_within(&[&self.calm[..], &self.spared].concat());
        failed.retain(|f| !self.stalls.iter().any(|stall| f.began < stall.end && stall.start < f.ended));
        failed
    }

    /// Counts the requests that failed during a fault or a machine stall.
    pub fn failed_in_storms(&self) -> usize {
        self.clients.failed() - self.failed_for_nothing().len()
    }

    /// Returns the start of the first fault-free phase in Unix milliseconds, or 0 if there was
    /// none.
    pub fn began(&self) -> u64 {
        self.calm.first().map_or(0, |calm| calm.start)
    }

    /// Checks S3 through the CLI: every node lists every marker service that was accepted.
    fn judge_notes(&self) -> Result<()> {
        for node in 1..=self.lab.config.nodes {
            let table = self.lab.peer_ok(node, &["service", "ls", "--format", "{{.Name}}"])?;
            let lost = |note: &&String| !table.lines().any(|name| name == note.as_str());
            for note in locked(&self.operators.notes).iter().filter(lost) {
                self.story.broken(&Breach::of(
                    "S3",
                    format!("n{node} is missing service {note}, whose creation was accepted"),
                ));
            }
        }
        Ok(())
    }

    /// Checks that the agents did not remove the unmanaged containers.
    fn judge_bystanders(&self) {
        for node in 1..=self.lab.config.nodes {
            let path = format!("/containers/{BYSTANDER}/json");
            if let Err(error) = http::json(&self.lab.engine_socket(node), "GET", &path, None) {
                self.story.broken(&Breach::of("unmanaged container", format!("n{node}: {error:#}")));
            }
        }
    }

    /// Copies the traces, logs and stack dumps of all nodes to `out`.
    pub fn keep(&self, out: &Path) -> Result<()> {
        fs::create_dir_all(out)?;
        let lab = self.lab;
        let files = |node| [lab.trace_file(node), lab.log_file(node), lab.engine_log(node)].map(|file| (node, file));
        for (node, file) in (1..=lab.config.nodes).flat_map(files).chain(self.hung.iter().cloned()) {
            let name = file.file_name().context("a file without a name")?.to_string_lossy();
            fs::copy(&file, out.join(format!("n{node}-{name}"))).with_context(|| file.display().to_string())?;
        }
        println!("The traces and logs of agents and engines are in {}", out.display());
        Ok(())
    }
}

/// Records the periods in which the whole machine was stalled, until `stop` is set.
fn notice_stalls(stalls: &Mutex<Vec<Range<u64>>>, story: &Story, end: &AtomicBool) {
    let mut last = wall_ms();
    while !end.load(Ordering::Relaxed) {
        thread::sleep(Duration::from_millis(100));
        let now = wall_ms();
        if now.saturating_sub(last) > STOOD_STILL_MS {
            story.say("all", &format!("the machine stalled for {:.1} s", (now - last) as f64 / 1e3));
            locked(stalls).push(last..now);
        }
        last = now;
    }
}
