//! The consistency test (`lab consistency`), in the style of Jepsen.
//!
//! A round starts a `cluster` of real agents. The `workload` sends requests through all nodes while
//! `faults` and `membership` changes disturb them, and each `client` records its operations in the
//! `history`. At the end all nodes must agree, and the `checker` must accept the history.

mod checker;
mod client;
mod cluster;
mod faults;
mod history;
mod membership;
mod workload;

use crate::http;
use crate::{StopOnDrop, wait_until};
use anyhow::{Context, Result, ensure};
use client::{Client, Object, STALE_HEADER, Write, json_body};
use cluster::{Cluster, TIMEOUT};
use history::{Action, History, Key, Kind, Operation, Outcome};
use netsim::invariants::Violation;
use serde_json::{Value, json};
use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::{Path, PathBuf};
use std::sync::Mutex;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::thread;

const CLIENTS_PER_NODE: usize = 2;
/// A round with fewer applied writes has shown too little to pass.
const MIN_APPLIED_WRITES: usize = 20;

/// Settings of the consistency test.
#[derive(Debug, Clone)]
pub struct ConsistencyConfig {
    /// Directory for the agents' files. It must not exist, and its path must be short.
    pub dir: PathBuf,
    /// Absolute path of the `peer` binary.
    pub peer: PathBuf,
    /// Number of faults in a round.
    pub faults: usize,
    /// Directory that receives the history and the logs of each failed round.
    pub artifacts_dir: PathBuf,
}

/// Runs one round, and prints its events and its result. Returns the violations. An error means
/// that the test cannot run on this machine.
pub fn run_round(config: &ConsistencyConfig, seed: u64) -> Result<Vec<Violation>> {
    let size = 3 + (seed % 3) as usize;
    println!("Round with seed {seed} and {size} nodes:");

    let round = Round {
        seed,
        cluster: Cluster::prepare(&config.dir, &config.peer, size)?,
        history: History::start(),
        next_group: AtomicU64::new(0),
        has_safe_retries: AtomicBool::new(false),
        stop: AtomicBool::new(false),
    };

    let mut violations = Vec::new();
    if let Err(error) = round.run(config.faults, &mut violations) {
        violations.push(violation("recovery", &error));
    }
    violations.extend(round.find_panics());

    let operations = round.history.operations();
    violations.extend(checker::check(&operations));
    if count(&operations, |outcome| outcome == Outcome::Applied) < MIN_APPLIED_WRITES {
        violations.push(Violation::new(
            "progress",
            "too few writes were applied".to_owned(),
        ));
    }

    println!("seed {seed}: {}", summarize(&operations));
    if !violations.is_empty() {
        let dir = config.artifacts_dir.join(format!("seed-{seed}"));
        round.save(&dir, &violations)?;
        print_first_of_each_rule(&violations);
        println!("The history and the logs are in {}", dir.display());
    }
    Ok(violations)
}

/// The state that the threads of a round share.
struct Round {
    seed: u64,
    cluster: Cluster,
    history: History,
    next_group: AtomicU64,
    /// False if the agents ignore request ids. Retries would then hide all other violations.
    has_safe_retries: AtomicBool,
    stop: AtomicBool,
}

impl Round {
    /// Forms the cluster, runs the clients under faults, and reads the final state.
    fn run(&self, faults: usize, violations: &mut Vec<Violation>) -> Result<()> {
        self.cluster.form()?;
        self.history.log("the cluster has formed");

        match Client::new(self, "retry").check_retry() {
            Ok(()) => self.has_safe_retries.store(true, Ordering::Relaxed),
            Err(error) => violations.push(violation("retry", &error)),
        }

        let shared_group = Mutex::default();
        thread::scope(|scope| {
            let stop = StopOnDrop(&self.stop);
            for node in self.cluster.nodes() {
                for number in 0..CLIENTS_PER_NODE {
                    let client = Client::new(self, &format!("client {number} of n{node}"));
                    let shared_group = &shared_group;
                    scope.spawn(move || workload::run_random_client(client, node, shared_group));
                }
            }
            scope.spawn(|| workload::run_races(Client::new(self, "races")));
            let membership = scope.spawn(|| membership::run(self));

            if let Err(error) = faults::run(self, faults) {
                violations.push(violation("faults", &error));
            }
            drop(stop);

            match membership.join() {
                Ok(Ok(())) => {}
                Ok(Err(error)) => violations.push(violation("membership", &error)),
                Err(panic) => std::panic::resume_unwind(panic),
            }
        });

        self.history.log("the clients have stopped");
        self.record_final_state()
    }

    /// Waits until all nodes list the same objects, and adds these to the history. Then checks that
    /// every node accepts a write.
    fn record_final_state(&self) -> Result<()> {
        let running = self.cluster.nodes();
        let running: Vec<usize> = running
            .filter(|node| self.cluster.is_running(*node))
            .collect();
        let groups = 0..self.next_group.load(Ordering::Relaxed);

        let called = self.history.now();
        let mut agreed = Ok(BTreeMap::new());
        let _ = wait_until("all nodes agree", TIMEOUT, || {
            agreed = self.list_on_all(&running);
            agreed.is_ok()
        });
        let objects = agreed.context("the nodes do not agree after the faults have ended")?;
        let returned = self.history.now();

        for key in groups.flat_map(|group| Kind::ALL.map(|kind| Key { group, kind })) {
            let json = objects.get(&key.to_string()).cloned();
            let object = json.and_then(|json| Object::parse(key, json));
            self.history.record(Operation {
                id: self.history.next_id(),
                key,
                action: Action::FinalRead,
                outcome: Outcome::Current(object.map(|object| object.version)),
                called,
                returned,
                attempts: Vec::new(),
            });
        }

        let mut client = Client::new(self, "final writes");
        for node in self.cluster.nodes() {
            self.cluster.check_running(node)?;
            wait_until(&format!("n{node} accepts a write"), TIMEOUT, || {
                let write = Write::create(self.history.next_id(), self.new_key(Kind::Config), &[]);
                client.write(node, &write) == Outcome::Applied
            })?;
        }
        Ok(())
    }

    /// Returns the objects by their paths. Fails unless all nodes return the same current objects.
    fn list_on_all(&self, nodes: &[usize]) -> Result<BTreeMap<String, Value>> {
        let (first, others) = nodes.split_first().context("no agent is running")?;
        let expected = self.list(*first)?;

        for node in others {
            let objects = self.list(*node)?;
            for path in expected.keys().chain(objects.keys()) {
                ensure!(
                    expected.get(path) == objects.get(path),
                    "n{first} and n{node} differ in {path}"
                );
            }
        }
        Ok(expected)
    }

    fn list(&self, node: usize) -> Result<BTreeMap<String, Value>> {
        let socket = self.cluster.socket(node);
        let mut objects = BTreeMap::new();

        for kind in Kind::ALL {
            let response = http::send(TIMEOUT, &socket, "GET", kind.path(), "")?;
            ensure!(response.status == 200, "n{node}: {}", response.into_error());
            ensure!(response.header(STALE_HEADER).is_none(), "n{node} is stale");

            let list = json_body(&response);
            for object in list.as_array().context("no list of objects")? {
                let name = object["Spec"]["Name"].as_str().unwrap_or_default();
                let path = format!("{}/{name}", kind.path());
                let fields = ["ID", "Version", "Spec"].map(|field| (field, &object[field]));

                let previous = objects.insert(path, json!(BTreeMap::from(fields)));
                ensure!(previous.is_none(), "n{node} lists {name} twice");
            }
        }
        Ok(objects)
    }

    /// Returns a violation for each node whose log has a panic.
    fn find_panics(&self) -> Vec<Violation> {
        let mut violations = Vec::new();
        for node in self.cluster.nodes() {
            let log = fs::read_to_string(self.cluster.log_file(node)).unwrap_or_default();
            if let Some(line) = log.lines().find(|line| line.contains("panicked")) {
                violations.push(Violation::new("panic", format!("n{node}: {line}")));
            }
        }
        violations
    }

    /// Writes the violations, the history and the agents' logs to `dir`.
    fn save(&self, dir: &Path, violations: &[Violation]) -> Result<()> {
        fs::create_dir_all(dir).with_context(|| format!("cannot create {}", dir.display()))?;

        let mut text = String::new();
        for violation in violations {
            text += &format!("{}: {}\n", violation.invariant, violation.message);
        }
        fs::write(dir.join("violations.txt"), text)?;
        fs::write(dir.join("history.txt"), self.history.render())?;

        for node in self.cluster.nodes() {
            let log = fs::read(self.cluster.log_file(node)).unwrap_or_default();
            fs::write(dir.join(format!("n{node}.log")), log)?;
        }
        Ok(())
    }

    fn is_stopping(&self) -> bool {
        self.stop.load(Ordering::Relaxed)
    }

    /// Returns a group that no client has used.
    fn new_group(&self) -> u64 {
        self.next_group.fetch_add(1, Ordering::Relaxed)
    }

    /// Returns a name in a new group.
    fn new_key(&self, kind: Kind) -> Key {
        Key {
            group: self.new_group(),
            kind,
        }
    }
}

fn violation(rule: &'static str, error: &anyhow::Error) -> Violation {
    Violation::new(rule, format!("{error:#}"))
}

fn count(operations: &[Operation], matches: impl Fn(Outcome) -> bool) -> usize {
    let outcomes = operations.iter().map(|operation| operation.outcome);
    outcomes.filter(|outcome| matches(*outcome)).count()
}

/// Counts the operations by outcome.
fn summarize(operations: &[Operation]) -> String {
    let retried = operations
        .iter()
        .filter(|operation| operation.attempts.len() > 1);

    format!(
        "writes: {} applied, {} refused, {} unknown, {} retried; reads: {} current, {} stale; \
         {} requests failed",
        count(operations, |outcome| outcome == Outcome::Applied),
        count(operations, |outcome| matches!(outcome, Outcome::Refused(_))),
        count(operations, |outcome| outcome == Outcome::Unknown),
        retried.count(),
        count(operations, |outcome| matches!(outcome, Outcome::Current(_))),
        count(operations, |outcome| matches!(outcome, Outcome::Stale(_))),
        count(operations, |outcome| outcome == Outcome::Failed),
    )
}

fn print_first_of_each_rule(violations: &[Violation]) {
    let mut printed = BTreeSet::new();
    for violation in violations {
        let rule = violation.invariant;
        if printed.insert(rule) {
            let total = violations.iter().filter(|other| other.invariant == rule);
            println!(
                "VIOLATION {rule} (1 of {}): {}",
                total.count(),
                violation.message
            );
        }
    }
}
