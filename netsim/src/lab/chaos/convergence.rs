//! Convergence check that runs after the faults are healed.
//!
//! Within a time limit, there must be one leader, every node must see every node as ready, all
//! stores must be equal, and exactly the desired tasks must run. After that, no record may change.

use super::engines;
use super::event_log::wall_ms;
use super::traces::Trace;
use crate::lab::{Lab, http};
use crate::invariants::node_state::Seat;
use anyhow::{Result, bail};
use peer_model::ids::TaskId;
use peer_model::spec::{self, Mode};
use peer_model::task::Task;
use std::collections::BTreeSet;
use std::thread;
use std::time::{Duration, Instant};

/// The same limit as in the simulator.
const LIMIT: Duration = Duration::from_secs(240);
const QUIET: Duration = Duration::from_secs(5);
const LOOK_EVERY: Duration = Duration::from_millis(500);

/// Waits until the cluster has been converged and unchanged for `QUIET_PERIOD`. Returns the time
/// until that period began.
pub fn settle(lab: &Lab, traces: &mut [Trace]) -> Result<Duration> {
    let began = Instant::now();
    let mut rest_since = began;
    loop {
        let mut moved = false;
        for trace in traces.iter_mut() {
            moved |= trace.read_on()?;
        }
        let pending = pending(lab, traces);
        let now = Instant::now();
        if moved || pending.is_some() {
            rest_since = now;
        }
        if now - rest_since >= QUIET {
            return Ok(rest_since - began);
        }
        if now - began >= LIMIT {
            let (law, why) = pending.unwrap_or(("P7", "records keep changing".to_owned()));
            bail!("{law}: not converged {} s after the faults: {why}", LIMIT.as_secs());
        }
        thread::sleep(LOOK_EVERY);
    }
}

/// Returns the invariant id and a description of the first condition that is not met yet.
fn pending(lab: &Lab, traces: &[Trace]) -> Option<(&'static str, String)> {
    let now = wall_ms();
    let holders = traces.iter().filter(|t| t.seat.holds.is_some_and(|h| h.until_wall > now)).count();
    if holders != 1 {
        return Some(("L5", format!("{holders} nodes hold the lease")));
    }
    let nodes = lab.config.nodes;
    for n in 1..=nodes {
        let ready = http::json(&lab.socket(n), "GET", "/nodes", None)
            .ok()
            .and_then(|list| Some(list.as_array()?.iter().filter(|node| node["Status"]["State"] == "ready").count()));
        if ready != Some(nodes) {
            return Some(("M5", format!("n{n} sees {ready:?} of {nodes} nodes ready")));
        }
    }
    let first = &traces.first()?.seat;
    if let Some((n, key)) = traces.iter().enumerate().find_map(|(n, t)| Some((n + 1, first.differs(&t.seat)?))) {
        return Some(("S1", format!("n1 and n{n} differ in {key:?}")));
    }
    pending_services(lab, traces, first)
}

fn pending_services(lab: &Lab, traces: &[Trace], seat: &Seat) -> Option<(&'static str, String)> {
    let mut wanted: BTreeSet<TaskId> = BTreeSet::new();
    for service in seat.services() {
        let name = &service.name;
        let rollout = seat.rollout(service.id).filter(|r| r.to == service.current);
        if let Some(rollout) = rollout.filter(|r| r.state.is_active() || r.state.is_paused()) {
            return Some(("U4", format!("service {name}: {}: {}", rollout.state.as_str(), rollout.message)));
        }
        let effective = rollout.map_or(service.current, |r| r.target(service.rolled_back));
        let spec_of = |revision| seat.spec_json(service.id, revision).map(spec::parse);
        let wants = match spec_of(effective) {
            Some(Ok(spec)) => spec,
            Some(Err(error)) => return Some(("U4", format!("service {name}: {error}"))),
            None => return Some(("P6", format!("the desired spec of service {name} is missing"))),
        };
        let replicas = match wants.mode {
            Mode::Replicated(replicas) => replicas as usize,
            Mode::Global => traces.len(),
            // Chaos runs create no jobs.
            Mode::ReplicatedJob { .. } | Mode::GlobalJob => continue,
        };
        let tasks = || seat.tasks().filter(|t| t.service == service.id && t.desired.is_live());
        let is_old = |t: &&Task| !matches!(spec_of(t.revision), Some(Ok(has)) if !wants.needs_replacement(&has));
        if let Some(old) = tasks().find(is_old) {
            return Some(("U4", format!("service {name}: {:?} runs an outdated spec", old.id)));
        }
        let live: Vec<TaskId> = tasks().map(|t| t.id).collect();
        let running = live.iter().filter(|t| seat.says_running(**t)).count();
        if running != replicas || live.len() != replicas {
            return Some((
                "P6",
                format!("service {name}: {running} of {replicas} replicas run, {} tasks are live", live.len()),
            ));
        }
        wanted.extend(live);
    }
    let mut found = BTreeSet::new();
    for n in 1..=lab.config.nodes {
        for task in engines::running(lab, n).unwrap_or_default() {
            if seat.task(task).and_then(|t| t.node) != traces.get(n - 1)?.seat.id || !wanted.contains(&task) {
                return Some((
                    "P6",
                    format!("n{n} runs a container of {task:?}, which is not a live task of that node"),
                ));
            }
            if !found.insert(task) {
                return Some(("P5", format!("n{n} runs a second container of {task:?}")));
            }
        }
    }
    let lost = wanted.difference(&found).next()?;
    Some(("P6", format!("no engine runs {lost:?}, but its node reports it as running")))
}
