//! Simulated operators that run random `peer` commands through random available nodes.
//!
//! The outcomes are recorded, so that the final check can verify that no accepted write was lost.

use super::faults::Field;
use super::event_log::{Story, locked};
use crate::lab::{Lab, image};
use crate::sim::rng::Rng;
use std::collections::BTreeSet;
use std::sync::Mutex;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::thread;
use std::time::{Duration, Instant};

/// A command is killed after this many seconds.
const COMMAND_SECS: u64 = 30;
const LOOK_AGAIN: Duration = Duration::from_millis(50);
/// Number of a command's arguments that appear in the event log.
const WORDS_TOLD: usize = 8;

/// Name and published port of the services that always exist. Clients send their requests to these.
pub const SERVICES: [(&str, u16); 2] = [("steady", 9_000), ("web", 9_001)];
/// A service that operators create and remove during fault phases.
const EXTRA: (&str, u16) = ("extra", 9_002);
const MAX_REPLICAS: u64 = 5;

/// Generates operator commands and records their outcomes.
#[derive(Default)]
pub struct Operators {
    /// Number of acknowledged commands.
    pub accepted: AtomicU64,
    /// Number of commands that were accepted as pending.
    pub pending: AtomicU64,
    /// Number of commands that failed.
    pub refused: AtomicU64,
    /// Names of zero-replica services that exist only to detect lost writes. Includes acknowledged
    /// writes and pending ones, which are on the disk of the node that received them.
    pub notes: Mutex<BTreeSet<String>>,
    counter: AtomicU64,
    drained: Mutex<BTreeSet<usize>>,
}

/// The outcome of an operator's command.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Answer {
    /// The write was acknowledged.
    Accepted,
    /// The command succeeded, with a warning that the write has not reached a quorum.
    Pending,
    /// The command failed or timed out.
    Refused,
}

/// Returns the `peer` arguments that create a three-replica service with this update and rollback
/// `order`.
pub fn create(name: &str, port: u16, order: &str) -> Vec<String> {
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
    pub fn run(&self, lab: &Lab, story: &Story, field: &Field<'_>, rng: &mut Rng, storm: bool, end: &AtomicBool) {
        loop {
            let (low, high) = if storm { (300, 3_000) } else { (800, 3_000) };
            let next = Instant::now() + Duration::from_millis(rng.between(low, high));
            while Instant::now() < next {
                if end.load(Ordering::Relaxed) {
                    return;
                }
                thread::sleep(LOOK_AGAIN);
            }
            let answering = field.answering();
            let Some(node) = rng.pick(&answering).copied() else { continue };
            let args = if storm { self.wild(rng, lab.config.nodes) } else { self.planned(rng, lab.config.nodes) };
            let answer = self.ask(lab, story, node, &args);
            if answer != Answer::Refused && args.iter().any(|arg| arg.starts_with("note")) {
                locked(&self.notes).extend(args.into_iter().filter(|arg| arg.starts_with("note")));
            }
        }
    }

    /// Runs one command on `node`, then counts and logs its outcome.
    pub fn ask(&self, lab: &Lab, story: &Story, node: usize, args: &[String]) -> Answer {
        let words: Vec<&str> = args.iter().map(String::as_str).collect();
        let output = lab.peer_within(node, COMMAND_SECS, &words);
        let (answer, said) = match output {
            Ok(output) => {
                let said = String::from_utf8_lossy(&output.stderr).trim().to_owned();
                match (output.status.success(), said.contains("pending")) {
                    (true, false) => (Answer::Accepted, said),
                    (true, true) => (Answer::Pending, said),
                    (false, _) => (Answer::Refused, said),
                }
            }
            Err(error) => (Answer::Refused, format!("{error:#}")),
        };
        let (count, word) = match answer {
            Answer::Accepted => (&self.accepted, "ok"),
            Answer::Pending => (&self.pending, "pending"),
            Answer::Refused => (&self.refused, "rejected"),
        };
        count.fetch_add(1, Ordering::Relaxed);
        let why = said.lines().next().filter(|_| answer != Answer::Accepted).unwrap_or_default();
        let plain = |w: &&str| !matches!(*w, "-d" | "-q");
        let words = words.into_iter().filter(plain).map(|w| w.rsplit('/').next().unwrap_or(w));
        let short: Vec<&str> = words.take(WORDS_TOLD).collect();
        story.say("operator", format!("via n{node}: {}: {word} {why}", short.join(" ")).trim_end());
        answer
    }

    /// Returns a random planned change, which must not cause a client request to fail.
    fn planned(&self, rng: &mut Rng, nodes: usize) -> Vec<String> {
        let (name, _) = SERVICES[rng.index(SERVICES.len())];
        let update = |more: &[&str]| line(&[&["service", "update", "-d", "-q"], more, &[name]].concat());
        match rng.below(100) {
            0..=29 => update(&["--image", &image(if rng.permille(500) { "1" } else { "2" })]),
            30..=39 => update(&["--force"]),
            40..=49 => update(&["--image", &image(if rng.permille(500) { "crash" } else { "sick" })]),
            50..=59 => line(&["service", "rollback", "-d", "-q", name]),
            60..=79 => line(&["service", "scale", "-d", &format!("{name}={}", rng.between(2, MAX_REPLICAS))]),
            _ => self.availability(rng, nodes, false),
        }
    }

    /// Returns any random command, including ones that may disrupt clients.
    fn wild(&self, rng: &mut Rng, nodes: usize) -> Vec<String> {
        match rng.below(100) {
            0..=39 => self.planned(rng, nodes),
            40..=59 => {
                let number = self.counter.fetch_add(1, Ordering::Relaxed);
                let name = format!("note{number}");
                line(&["service", "create", "-d", "-q", "--replicas", "0", "--name", &name, &image("1")])
            }
            60..=69 => create(EXTRA.0, EXTRA.1, "start-first"),
            70..=76 => line(&["service", "rm", EXTRA.0]),
            77..=84 => line(&["service", "scale", "-d", &format!("{}={}", EXTRA.0, rng.between(0, 4))]),
            _ => self.availability(rng, nodes, true),
        }
    }

    fn availability(&self, rng: &mut Rng, nodes: usize, storm: bool) -> Vec<String> {
        let mut drained = locked(&self.drained);
        let node = 1 + rng.index(nodes);
        let most = if storm { nodes - 1 } else { 1 };
        let wanted = match rng.below(2) {
            0 if !drained.contains(&node) && drained.len() < most => {
                drained.insert(node);
                (node, if rng.permille(800) { "drain" } else { "pause" })
            }
            // Nodes are reactivated more often than they are drained.
            _ => {
                let back = drained.pop_first().unwrap_or(node);
                (back, "active")
            }
        };
        line(&["node", "update", "--availability", wanted.1, &format!("node{}", wanted.0)])
    }

    /// Returns the commands that restore a state that can converge: all nodes are active, and the
    /// permanent services use a working image.
    pub fn put_right(&self, nodes: usize) -> Vec<Vec<String>> {
        locked(&self.drained).clear();
        let active = |n| line(&["node", "update", "--availability", "active", &format!("node{n}")]);
        let good = |(name, _): (&str, u16)| {
            line(&["service", "update", "-d", "-q", "--replicas", "3", "--image", &image("2"), name])
        };
        let mut all: Vec<Vec<String>> = (1..=nodes).map(active).collect();
        all.extend(SERVICES.map(good));
        all
    }
}

fn line(words: &[&str]) -> Vec<String> {
    words.iter().map(|word| (*word).to_owned()).collect()
}
