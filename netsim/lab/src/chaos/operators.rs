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
const TRANSIENT_SERVICE: &str = "extra";
const TRANSIENT_PORT: u16 = 9_002;
/// The start of the names in [`Operators::marker_services`].
const MARKER_PREFIX: &str = "note";
const MAX_REPLICAS: u64 = 5;

/// Generates operator commands and records their outcomes.
#[derive(Default)]
pub struct Operators {
    /// Number of acknowledged commands.
    accepted: AtomicU64,
    /// Number of commands that failed.
    rejected: AtomicU64,
    /// Names of zero-replica services that exist only to detect lost writes. The creation of each
    /// was acknowledged.
    pub marker_services: Mutex<BTreeSet<String>>,
    /// The number in the name of the next marker service.
    next_marker: AtomicU64,
    /// The nodes that the operators have drained or paused, and not reactivated.
    drained: Mutex<BTreeSet<usize>>,
}

/// The commands that operators choose from.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum CommandMix {
    /// Only planned changes, which must not cause a client request to fail.
    Planned,
    /// Any command, including ones that may disrupt clients.
    Disruptive,
}

/// The number of operator commands with each outcome.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct CommandCounts {
    /// Commands that were acknowledged.
    pub accepted: u64,
    /// Commands that failed or timed out.
    pub rejected: u64,
}

/// The outcome of an operator's command.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum CommandOutcome {
    /// The write was acknowledged.
    Accepted,
    /// The command failed or timed out.
    Rejected,
}

/// Returns the `peer` arguments that create a three-replica service with this update and rollback
/// `order`.
pub fn create_args(name: &str, port: u16, order: &str) -> Vec<String> {
    let publish = format!("{port}:5000");
    let image = image("1");
    let env = format!("SERVICE={name}");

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

/// Returns the `peer` arguments that create a service with no replicas, as a test write.
pub fn marker_service_args(name: &str) -> [String; 9] {
    [
        "service",
        "create",
        "-d",
        "-q",
        "--replicas",
        "0",
        "--name",
        name,
        &image("1"),
    ]
    .map(str::to_owned)
}

impl Operators {
    /// Returns the outcomes of all commands so far.
    pub fn counts(&self) -> CommandCounts {
        CommandCounts {
            accepted: self.accepted.load(Ordering::Relaxed),
            rejected: self.rejected.load(Ordering::Relaxed),
        }
    }

    /// Runs commands until `stop` is set. `rng` selects the commands, times and nodes.
    pub fn run(
        &self,
        lab: &Lab,
        events: &EventLog,
        injector: &FaultInjector<'_>,
        rng: &mut Rng,
        mix: CommandMix,
        stop: &AtomicBool,
    ) {
        loop {
            let pause_ms = match mix {
                CommandMix::Planned => rng.between(800, 3_000),
                CommandMix::Disruptive => rng.between(300, 3_000),
            };
            let next = Instant::now() + Duration::from_millis(pause_ms);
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
            let args = match mix {
                CommandMix::Planned => self.planned_command(rng, lab.config.nodes),
                CommandMix::Disruptive => self.any_command(rng, lab.config.nodes),
            };
            let outcome = self.execute(lab, events, node, &args);

            // A marker service whose creation was acknowledged must never be lost.
            let marker = args.into_iter().find(|arg| arg.starts_with(MARKER_PREFIX));
            if outcome == CommandOutcome::Accepted
                && let Some(marker) = marker
            {
                locked(&self.marker_services).insert(marker);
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
                let outcome = if output.status.success() {
                    CommandOutcome::Accepted
                } else {
                    CommandOutcome::Rejected
                };
                (outcome, stderr)
            }
            Err(error) => (CommandOutcome::Rejected, format!("{error:#}")),
        };

        let (count, label) = match outcome {
            CommandOutcome::Accepted => (&self.accepted, "ok"),
            CommandOutcome::Rejected => (&self.rejected, "rejected"),
        };
        count.fetch_add(1, Ordering::Relaxed);

        let reason = if outcome == CommandOutcome::Accepted {
            ""
        } else {
            stderr.lines().next().unwrap_or_default()
        };
        let event = format!("via n{node}: {}: {label} {reason}", abbreviate(&argv));
        events.log("operator", event.trim_end());
        outcome
    }

    /// Returns a random planned change, which must not cause a client request to fail.
    fn planned_command(&self, rng: &mut Rng, nodes: usize) -> Vec<String> {
        let (name, _) = SERVICES[rng.index(SERVICES.len())];
        match rng.below(100) {
            0..=29 => {
                let tag = if rng.permille(500) { "1" } else { "2" };
                update_args(name, &["--image", &image(tag)])
            }
            30..=39 => update_args(name, &["--force"]),
            40..=49 => {
                let broken_tag = if rng.permille(500) { "crash" } else { "sick" };
                update_args(name, &["--image", &image(broken_tag)])
            }
            50..=59 => to_args(&["service", "rollback", "-d", "-q", name]),
            60..=79 => scale_args(name, rng.between(2, MAX_REPLICAS)),
            _ => self.availability_command(rng, nodes, 1),
        }
    }

    /// Returns any random command, including ones that may disrupt clients.
    fn any_command(&self, rng: &mut Rng, nodes: usize) -> Vec<String> {
        match rng.below(100) {
            0..=39 => self.planned_command(rng, nodes),
            40..=59 => {
                let number = self.next_marker.fetch_add(1, Ordering::Relaxed);
                marker_service_args(&format!("{MARKER_PREFIX}{number}")).to_vec()
            }
            60..=69 => create_args(TRANSIENT_SERVICE, TRANSIENT_PORT, "start-first"),
            70..=76 => to_args(&["service", "rm", TRANSIENT_SERVICE]),
            77..=84 => scale_args(TRANSIENT_SERVICE, rng.between(0, 4)),
            _ => self.availability_command(rng, nodes, nodes - 1),
        }
    }

    /// Returns a command that drains, pauses or reactivates a node. It drains or pauses a node only
    /// while fewer than `max_drained` nodes are in one of these states.
    fn availability_command(&self, rng: &mut Rng, nodes: usize, max_drained: usize) -> Vec<String> {
        let mut drained = locked(&self.drained);
        let node = 1 + rng.index(nodes);

        let tries_to_drain = rng.below(2) == 0;
        let may_drain = !drained.contains(&node) && drained.len() < max_drained;
        if tries_to_drain && may_drain {
            drained.insert(node);
            let availability = if rng.permille(800) { "drain" } else { "pause" };
            return availability_args(node, availability);
        }

        // Nodes are reactivated more often than they are drained.
        let reactivated = drained.pop_first().unwrap_or(node);
        availability_args(reactivated, "active")
    }

    /// Returns the commands that restore a state that can converge: all nodes are active, and the
    /// permanent services use a working image.
    pub fn restore_commands(&self, nodes: usize) -> Vec<Vec<String>> {
        locked(&self.drained).clear();

        let mut commands = Vec::new();
        for node in 1..=nodes {
            commands.push(availability_args(node, "active"));
        }
        for (name, _) in SERVICES {
            commands.push(update_args(
                name,
                &["--replicas", "3", "--image", &image("2")],
            ));
        }
        commands
    }
}

/// Shortens a command for the event log. Omits `-d`, `-q` and the registry in an image's name.
fn abbreviate(argv: &[&str]) -> String {
    let short: Vec<&str> = argv
        .iter()
        .copied()
        .filter(|arg| !matches!(*arg, "-d" | "-q"))
        .map(|arg| arg.rsplit('/').next().unwrap_or(arg))
        .take(LOGGED_ARGS)
        .collect();
    short.join(" ")
}

fn update_args(service: &str, options: &[&str]) -> Vec<String> {
    to_args(&[&["service", "update", "-d", "-q"], options, &[service]].concat())
}

fn scale_args(service: &str, replicas: u64) -> Vec<String> {
    to_args(&["service", "scale", "-d", &format!("{service}={replicas}")])
}

fn availability_args(node: usize, availability: &str) -> Vec<String> {
    let hostname = format!("node{node}");
    let mut args = to_args(&["node", "update", "--availability", availability, &hostname]);

    // The run should also have drains that cannot finish.
    if availability == "drain" {
        args.push("--force".to_owned());
    }
    args
}

fn to_args(argv: &[&str]) -> Vec<String> {
    argv.iter().map(|arg| (*arg).to_owned()).collect()
}
