//! Simulated operators that run random `peer` commands through random available nodes.
//!
//! The outcomes are recorded, so that the final check can verify that no accepted write was lost.

use super::event_log::{EventLog, locked};
use super::faults::FaultInjector;
use crate::{Lab, image};
use netsim::rng::Rng;
use std::collections::BTreeSet;
use std::sync::Mutex;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::thread;
use std::time::{Duration, Instant};

/// A command is killed after this many seconds.
const COMMAND_TIMEOUT_SECS: u64 = 30;
const POLL_INTERVAL: Duration = Duration::from_millis(50);
/// Number of a command's arguments that appear in the event log.
const LOGGED_ARGS: usize = 8;

/// Name and published port of the services that always exist. Clients send their requests to these
/// services.
pub const SERVICES: [(&str, u16); 2] = [("steady", 9_000), ("web", 9_001)];
/// A service that operators create and remove during fault phases.
const TRANSIENT_SERVICE: (&str, u16) = ("extra", 9_002);
const MAX_REPLICAS: u64 = 5;

/// Generates operator commands and records their outcomes.
#[derive(Default)]
pub struct Operators {
    /// Number of acknowledged commands.
    pub accepted: AtomicU64,
    /// Number of commands that were accepted as pending.
    pub pending: AtomicU64,
    /// Number of commands that failed.
    pub rejected: AtomicU64,
    /// Names of zero-replica services that exist only to detect lost writes. Includes acknowledged
    /// writes and pending writes, which are on the disk of the node that received them.
    pub marker_services: Mutex<BTreeSet<String>>,
    /// The number in the name of the next marker service.
    counter: AtomicU64,
    drained: Mutex<BTreeSet<usize>>,
}

/// The outcome of an operator's command.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum CommandOutcome {
    /// The write was acknowledged.
    Accepted,
    /// The command succeeded, with a warning that the write has not reached a quorum.
    Pending,
    /// The command failed or timed out.
    Rejected,
}

/// Returns the `peer` arguments that create a three-replica service with this update and rollback
/// `order`.
pub fn create_args(name: &str, port: u16, order: &str) -> Vec<String> {
    let publish = format!("{port}:5000");
    let (image, env) = (image("1"), format!("SERVICE={name}"));
    let args = [
        "service",
        "create",
        "-d",
        "-q",
        "--name",
        name,
        "--publish",
        &publish,
        "--replicas",
        "3",
        "--update-monitor",
        "500ms",
        "--update-order",
        order,
        "--rollback-order",
        order,
        "--restart-delay",
        "500ms",
        "--stop-grace-period",
        "5s",
        "--env",
        &env,
        &image,
    ];
    args.map(str::to_owned).to_vec()
}

impl Operators {
    /// Runs commands until `stop` is set. `rng` selects the commands, times and nodes. With
    /// `disruptive`, the commands are not limited to planned changes.
    pub fn run(
        &self,
        lab: &Lab,
        events: &EventLog,
        injector: &FaultInjector<'_>,
        rng: &mut Rng,
        disruptive: bool,
        stop: &AtomicBool,
    ) {
        loop {
            let (low, high) = if disruptive {
                (300, 3_000)
            } else {
                (800, 3_000)
            };
            let next = Instant::now() + Duration::from_millis(rng.between(low, high));
            while Instant::now() < next {
                if stop.load(Ordering::Relaxed) {
                    return;
                }
                thread::sleep(POLL_INTERVAL);
            }
            let available = injector.available_nodes();
            let Some(node) = rng.pick(&available).copied() else {
                continue;
            };
            let args = if disruptive {
                self.any_command(rng, lab.config.nodes)
            } else {
                self.planned_command(rng, lab.config.nodes)
            };
            let outcome = self.execute(lab, events, node, &args);
            if outcome != CommandOutcome::Rejected && args.iter().any(|arg| arg.starts_with("note"))
            {
                locked(&self.marker_services)
                    .extend(args.into_iter().filter(|arg| arg.starts_with("note")));
            }
        }
    }

    /// Runs one command on `node`, then counts and logs its outcome.
    pub fn execute(
        &self,
        lab: &Lab,
        events: &EventLog,
        node: usize,
        args: &[String],
    ) -> CommandOutcome {
        let argv: Vec<&str> = args.iter().map(String::as_str).collect();
        let output = lab.peer_with_timeout(node, COMMAND_TIMEOUT_SECS, &argv);
        let (outcome, stderr) = match output {
            Ok(output) => {
                let stderr = String::from_utf8_lossy(&output.stderr).trim().to_owned();
                match (output.status.success(), stderr.contains("pending")) {
                    (true, false) => (CommandOutcome::Accepted, stderr),
                    (true, true) => (CommandOutcome::Pending, stderr),
                    (false, _) => (CommandOutcome::Rejected, stderr),
                }
            }
            Err(error) => (CommandOutcome::Rejected, format!("{error:#}")),
        };
        let (count, label) = match outcome {
            CommandOutcome::Accepted => (&self.accepted, "ok"),
            CommandOutcome::Pending => (&self.pending, "pending"),
            CommandOutcome::Rejected => (&self.rejected, "rejected"),
        };
        count.fetch_add(1, Ordering::Relaxed);
        let reason = stderr
            .lines()
            .next()
            .filter(|_| outcome != CommandOutcome::Accepted)
            .unwrap_or_default();
        let is_relevant = |arg: &&str| !matches!(*arg, "-d" | "-q");
        let argv = argv
            .into_iter()
            .filter(is_relevant)
            .map(|arg| arg.rsplit('/').next().unwrap_or(arg));
        let short: Vec<&str> = argv.take(LOGGED_ARGS).collect();
        events.log(
            "operator",
            format!("via n{node}: {}: {label} {reason}", short.join(" ")).trim_end(),
        );
        outcome
    }

    /// Returns a random planned change, which must not cause a client request to fail.
    fn planned_command(&self, rng: &mut Rng, nodes: usize) -> Vec<String> {
        let (name, _) = SERVICES[rng.index(SERVICES.len())];
        let update = |extra_args: &[&str]| {
            to_args(&[&["service", "update", "-d", "-q"], extra_args, &[name]].concat())
        };
        match rng.below(100) {
            0..=29 => update(&["--image", &image(if rng.permille(500) { "1" } else { "2" })]),
            30..=39 => update(&["--force"]),
            40..=49 => update(&[
                "--image",
                &image(if rng.permille(500) { "crash" } else { "sick" }),
            ]),
            50..=59 => to_args(&["service", "rollback", "-d", "-q", name]),
            60..=79 => to_args(&[
                "service",
                "scale",
                "-d",
                &format!("{name}={}", rng.between(2, MAX_REPLICAS)),
            ]),
            _ => self.availability_command(rng, nodes, false),
        }
    }

    /// Returns any random command, including ones that may disrupt clients.
    fn any_command(&self, rng: &mut Rng, nodes: usize) -> Vec<String> {
        match rng.below(100) {
            0..=39 => self.planned_command(rng, nodes),
            40..=59 => {
                let number = self.counter.fetch_add(1, Ordering::Relaxed);
                let name = format!("note{number}");
                to_args(&[
                    "service",
                    "create",
                    "-d",
                    "-q",
                    "--replicas",
                    "0",
                    "--name",
                    &name,
                    &image("1"),
                ])
            }
            60..=69 => create_args(TRANSIENT_SERVICE.0, TRANSIENT_SERVICE.1, "start-first"),
            70..=76 => to_args(&["service", "rm", TRANSIENT_SERVICE.0]),
            77..=84 => to_args(&[
                "service",
                "scale",
                "-d",
                &format!("{}={}", TRANSIENT_SERVICE.0, rng.between(0, 4)),
            ]),
            _ => self.availability_command(rng, nodes, true),
        }
    }

    fn availability_command(&self, rng: &mut Rng, nodes: usize, disruptive: bool) -> Vec<String> {
        let mut drained = locked(&self.drained);
        let node = 1 + rng.index(nodes);
        let max_drained = if disruptive { nodes - 1 } else { 1 };
        let change = match rng.below(2) {
            0 if !drained.contains(&node) && drained.len() < max_drained => {
                drained.insert(node);
                (node, if rng.permille(800) { "drain" } else { "pause" })
            }
            // Nodes are reactivated more often than they are drained.
            _ => {
                let reactivated = drained.pop_first().unwrap_or(node);
                (reactivated, "active")
            }
        };
        to_args(&[
            "node",
            "update",
            "--availability",
            change.1,
            &format!("node{}", change.0),
        ])
    }

    /// Returns the commands that restore a state that can converge: all nodes are active, and the
    /// permanent services use a working image.
    pub fn restore_commands(&self, nodes: usize) -> Vec<Vec<String>> {
        locked(&self.drained).clear();
        let active = |n| {
            to_args(&[
                "node",
                "update",
                "--availability",
                "active",
                &format!("node{n}"),
            ])
        };
        let restore_service = |(name, _): (&str, u16)| {
            to_args(&[
                "service",
                "update",
                "-d",
                "-q",
                "--replicas",
                "3",
                "--image",
                &image("2"),
                name,
            ])
        };
        let mut all: Vec<Vec<String>> = (1..=nodes).map(active).collect();
        all.extend(SERVICES.map(restore_service));
        all
    }
}

fn to_args(argv: &[&str]) -> Vec<String> {
    argv.iter().map(|arg| (*arg).to_owned()).collect()
}
