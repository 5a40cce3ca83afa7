//! A lab on trial: users, operators and a look at every engine through whatever is done to it, and in the end what the
//! agents wrote down, held against the laws.

use super::clients::{self, Clients};
use super::engines::{self, Watch};
use super::faults::Field;
use super::operators::{self, Answer, Operators, SERVICES};
use super::settle;
use super::story::{Story, locked, wall_ms};
use super::traces::Trace;
use crate::lab::agent::AgentSize;
use crate::lab::{Lab, http, image, wait_until};
use crate::law::Breach;
use crate::law::replay::Replay;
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

pub const PATIENCE: Duration = Duration::from_secs(90);
/// Who only slept a tenth of a second and wakes so much later was on a machine that stood still, as virtual ones do.
const STOOD_STILL_MS: u64 = 2_000;
/// Lines of an agent's log that go with a failure.
const LAST_WORDS: usize = 5;
/// Somebody else's, which must be there in the end.
const BYSTANDER: &str = "bystander";

pub struct Trial<'a> {
    pub lab: &'a Lab,
    pub story: &'a Story,
    pub field: Field<'a>,
    pub operators: Operators,
    pub clients: Clients,
    pub watch: Watch,
    pub settled: Vec<Duration>,
    /// What each node's agent took whenever all had come to rest.
    pub sizes: Vec<Vec<AgentSize>>,
    /// Nodes whose ports users ask.
    pub asked: Vec<usize>,
    /// When nothing was broken, nor in the wake of what was: planned changes alone.
    calm: Vec<Range<u64>>,
    /// When something was done that no user may notice either, though not every law holds for it.
    spared: Vec<Range<u64>>,
    /// When the whole machine stood still: what failed then is nobody's fault.
    stalls: Vec<Range<u64>>,
    /// Nodes (from 1) whose disks were put back.
    put_back: BTreeSet<usize>,
    traces: Vec<Trace>,
    /// Engines (from 1) that came to a standstill by themselves, and what they were doing.
    pub hung: Vec<(usize, PathBuf)>,
}

impl<'a> Trial<'a> {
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

    /// Services that answer everywhere, and somebody else's container on every engine.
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
                wait_until(&format!("n{node} answers on port {port}"), PATIENCE, answers)?;
            }
        }
        let running = |name: &str| {
            lab.peer_ok(1, &["service", "ls", "--format", "{{.Name}} {{.Replicas}}"])
                .is_ok_and(|table| table.contains(&format!("{name} 3/3")))
        };
        wait_until("all replicas run", PATIENCE, || SERVICES.iter().all(|(name, _)| running(name)))
    }

    /// Every node sees every node ready. If not, the error has what each sees and said last.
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

    /// The end of a node's log.
    pub fn last_words(&self, node: usize) -> String {
        let log = fs::read_to_string(self.lab.log_file(node)).unwrap_or_default();
        let lines: Vec<&str> = log.lines().collect();
        let last = lines[lines.len().saturating_sub(LAST_WORDS)..].join("\n");
        format!("n{node}: {}", if last.is_empty() { "ended without a word" } else { &last })
    }

    /// That many of the others are down in a node's eyes.
    pub fn until_down(&self, node: usize, count: usize) -> Result<()> {
        wait_until(&format!("n{node} sees {count} others down"), PATIENCE, || {
            self.lab.peer_ok(node, &["node", "ls"]).is_ok_and(|table| table.matches(" Down ").count() == count)
        })
    }

    /// A new node votes only after a while; until then the electorate is smaller than the cluster.
    pub fn until_voters(&self, node: usize, count: usize) -> Result<()> {
        wait_until(&format!("{count} nodes vote"), PATIENCE, || {
            let status = http::json(&self.lab.socket(node), "GET", "/peer/status", None);
            status.is_ok_and(|status| status["Voters"].as_array().is_some_and(|voters| voters.len() == count))
        })
    }

    /// The tasks whose containers a node's engine runs.
    pub fn running(&self, node: usize) -> Result<BTreeSet<TaskId>> {
        Ok(engines::running(self.lab, node)?.into_iter().collect())
    }

    /// How many seconds the clock is ahead by which a node's agent wrote its last word.
    pub fn clock_of(&mut self, node: usize) -> Result<i64> {
        let trace = self.traces.get_mut(node - 1).with_context(|| format!("there is no n{node}"))?;
        trace.read_on()?;
        let last = trace.looks.last().with_context(|| format!("n{node} has written nothing"))?;
        Ok((last.wall.0 as i64 - wall_ms() as i64) / 1_000)
    }

    /// Users ask and engines are looked at for as long as this takes.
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

    /// Planned changes for so long, of which no user may notice anything.
    pub fn calm(&mut self, rng: &mut Rng, lasts: Duration) {
        self.story.say("all", &format!("a calm of {} s begins", lasts.as_secs()));
        let began = wall_ms();
        self.busy(rng, false, |_| thread::sleep(lasts));
        self.calm.push(began..wall_ms());
    }

    /// Operators work for as long as this takes: as they do all day, or in a storm, which is to say anything.
    pub fn busy<T>(&self, rng: &mut Rng, storm: bool, during: impl FnOnce(&Self) -> T) -> T {
        let end = AtomicBool::new(false);
        thread::scope(|scope| {
            scope.spawn(|| self.operators.run(self.lab, self.story, &self.field, rng, storm, &end));
            let done = during(self);
            end.store(true, Ordering::Relaxed);
            done
        })
    }

    /// No user may notice anything of this.
    pub fn spared<T>(&mut self, act: impl FnOnce(&mut Self) -> Result<T>) -> Result<T> {
        let began = wall_ms();
        let done = act(self);
        self.spared.push(began..wall_ms());
        done
    }

    /// The disk of this node (from 1) was put back: it can't know all that it promised.
    pub fn put_back(&mut self, node: usize) {
        self.put_back.insert(node);
    }

    /// Undoes what is left of faults, and waits for all to come to rest.
    pub fn settle(&mut self) -> Result<()> {
        self.lab.heal()?;
        self.story.say("all", "healed; what was left behind is put right");
        for args in self.operators.put_right(self.lab.config.nodes) {
            wait_until(&format!("{args:?} is acknowledged"), PATIENCE, || {
                self.operators.ask(self.lab, self.story, 1, &args) == Answer::Accepted
            })?;
        }
        let mut settled = settle::settle(self.lab, &mut self.traces);
        if settled.is_err() && self.restart_hung_engines()? {
            settled = settle::settle(self.lab, &mut self.traces);
        }
        match settled {
            Ok(took) => {
                self.story.say("all", &format!("settled after {:.1} s", took.as_secs_f64()));
                self.settled.push(took);
                let sizes: Vec<AgentSize> =
                    (1..=self.lab.config.nodes).map(|node| self.lab.agent_size(node)).collect::<Result<_>>()?;
                let told = sizes.iter().zip(1..).map(|(size, node)| format!("n{node}'s agent: {size}"));
                self.story.say("all", &told.collect::<Vec<_>>().join("\n"));
                self.sizes.push(sizes);
            }
            Err(error) => self.story.broken(&Breach::of("settle", format!("{error:#}"))),
        }
        Ok(())
    }

    /// An engine may come to a standstill by itself, which is a fault like those that were drawn. What it was doing tells
    /// whether it was asked for something that it can't bear.
    fn restart_hung_engines(&mut self) -> Result<bool> {
        let before = self.hung.len();
        for node in 1..=self.lab.config.nodes {
            let Some(stacks) = self.lab.engine_stacks(node)? else { continue };
            self.story
                .say(&format!("n{node}"), "its engine hangs by itself; what it was doing is kept, and it starts anew");
            self.hung.push((node, stacks));
            self.lab.kill_engine(node)?;
            self.lab.start_engine(node)?;
        }
        Ok(self.hung.len() > before)
    }

    /// All that can be said in the end; what was broken is in the story.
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
                format!("a request of n{} for port {} failed though nothing was broken: {}", f.node, f.port, f.why);
            self.story.broken(&Breach::of("E1", format!("{text} (at {} ms)", f.began % 10_000_000)));
        }
        self.judge_notes()?;
        self.judge_bystanders();
        Ok(replay)
    }

    fn failed_for_nothing(&self) -> Vec<clients::Failure> {
        let mut failed = self.clients.failed_within(&[&self.calm[..], &self.spared].concat());
        failed.retain(|f| !self.stalls.iter().any(|stall| f.began < stall.end && stall.start < f.ended));
        failed
    }

    /// Requests that failed while something was broken.
    pub fn failed_in_storms(&self) -> usize {
        self.clients.failed() - self.failed_for_nothing().len()
    }

    /// When the first calm began, in milliseconds of the wall clock.
    pub fn began(&self) -> u64 {
        self.calm.first().map_or(0, |calm| calm.start)
    }

    /// S3 as an operator sees it.
    fn judge_notes(&self) -> Result<()> {
        for node in 1..=self.lab.config.nodes {
            let table = self.lab.peer_ok(node, &["service", "ls", "--format", "{{.Name}}"])?;
            let lost = |note: &&String| !table.lines().any(|name| name == note.as_str());
            for note in locked(&self.operators.notes).iter().filter(lost) {
                self.story.broken(&Breach::of("S3", format!("n{node} has no {note}, which was taken")));
            }
        }
        Ok(())
    }

    /// No container is touched that isn't ours.
    fn judge_bystanders(&self) {
        for node in 1..=self.lab.config.nodes {
            let path = format!("/containers/{BYSTANDER}/json");
            if let Err(error) = http::json(&self.lab.engine_socket(node), "GET", &path, None) {
                self.story.broken(&Breach::of("bystander", format!("n{node}: {error:#}")));
            }
        }
    }

    /// Copies the traces and logs of agents and engines.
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

fn notice_stalls(stalls: &Mutex<Vec<Range<u64>>>, story: &Story, end: &AtomicBool) {
    let mut last = wall_ms();
    while !end.load(Ordering::Relaxed) {
        thread::sleep(Duration::from_millis(100));
        let now = wall_ms();
        if now.saturating_sub(last) > STOOD_STILL_MS {
            story.say("all", &format!("the machine stood still for {:.1} s", (now - last) as f64 / 1e3));
            locked(stalls).push(last..now);
        }
        last = now;
    }
}
