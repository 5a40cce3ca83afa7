//! Convergence check that runs after the faults are healed.
//!
//! Within a time limit, there must be one leader, every node must see every node as ready, all
//! stores must be equal, and exactly the desired tasks must run. After convergence, no record may
//! change.

use super::engines;
use super::event_log::wall_ms;
use super::traces::TraceReader;
use crate::{Lab, http};
use anyhow::{Result, bail};
use netsim::invariants::node_state::NodeState;
use peer_model::ids::TaskId;
use peer_model::spec::{self, Mode};
use peer_model::task::Task;
use std::collections::BTreeSet;
use std::thread;
use std::time::{Duration, Instant};

/// The same limit as in the simulator.
const CONVERGENCE_TIMEOUT: Duration = Duration::from_secs(240);
const QUIET_PERIOD: Duration = Duration::from_secs(5);
const POLL_INTERVAL: Duration = Duration::from_millis(500);

/// Waits until the cluster has been converged and unchanged for `QUIET_PERIOD`. Returns the time
/// until that period began.
pub fn wait_for_convergence(lab: &Lab, traces: &mut [TraceReader]) -> Result<Duration> {
    let started_at = Instant::now();
    let mut quiet_since = started_at;
    loop {
        let mut changed = false;
        for trace in traces.iter_mut() {
            changed |= trace.read_new()?;
        }
        let unmet = first_unmet_condition(lab, traces);
        let now = Instant::now();
        if changed || unmet.is_some() {
            quiet_since = now;
        }
        if now - quiet_since >= QUIET_PERIOD {
            return Ok(quiet_since - started_at);
        }
        if now - started_at >= CONVERGENCE_TIMEOUT {
            let (invariant, reason) = unmet.unwrap_or(("P7", "records keep changing".to_owned()));
            bail!(
                "{invariant}: not converged {} s after the faults: {reason}",
                CONVERGENCE_TIMEOUT.as_secs()
            );
        }
        thread::sleep(POLL_INTERVAL);
    }
}

/// Returns the invariant id and a description of the first condition that is not met yet.
fn first_unmet_condition(lab: &Lab, traces: &[TraceReader]) -> Option<(&'static str, String)> {
    let now = wall_ms();
    let leaders = traces
        .iter()
        .filter(|t| t.state.lease.is_some_and(|lease| lease.until_wall > now))
        .count();
    if leaders != 1 {
        return Some(("L5", format!("{leaders} nodes hold the lease")));
    }
    let nodes = lab.config.nodes;
    for n in 1..=nodes {
        let ready = http::request_json(&lab.socket(n), "GET", "/nodes", None)
            .ok()
            .and_then(|list| {
                Some(
                    list.as_array()?
                        .iter()
                        .filter(|node| node["Status"]["State"] == "ready")
                        .count(),
                )
            });
        if ready != Some(nodes) {
            return Some(("M5", format!("n{n} sees {ready:?} of {nodes} nodes ready")));
        }
    }
    let first = &traces.first()?.state;
    if let Some((n, key)) = traces
        .iter()
        .enumerate()
        .find_map(|(n, t)| Some((n + 1, first.first_difference(&t.state)?)))
    {
        return Some(("S1", format!("n1 and n{n} differ in {key:?}")));
    }
    first_unmet_service_condition(lab, traces, first)
}

fn first_unmet_service_condition(
    lab: &Lab,
    traces: &[TraceReader],
    state: &NodeState,
) -> Option<(&'static str, String)> {
    let mut desired_tasks: BTreeSet<TaskId> = BTreeSet::new();
    for service in state.services() {
        let name = &service.name;
        let rollout = state
            .rollout(service.id)
            .filter(|r| r.to == service.current);
        if let Some(rollout) = rollout.filter(|r| r.state.is_active() || r.state.is_paused()) {
            let failure = rollout.failed_task().and_then(|task| state.status(task));
            let failure = failure
                .map(|status| format!(" ({status:?})"))
                .unwrap_or_default();
            return Some((
                "U4",
                format!(
                    "service {name}: {}: {}{failure}",
                    rollout.state.as_str(),
                    rollout.message
                ),
            ));
        }
        let effective = rollout.map_or(service.current, |r| r.target(service.rolled_back));
        let spec_of = |revision| state.spec_json(service.id, revision).map(spec::parse);
        let desired_spec = match spec_of(effective) {
            Some(Ok(spec)) => spec,
            Some(Err(error)) => return Some(("U4", format!("service {name}: {error}"))),
            None => {
                return Some((
                    "P6",
                    format!("the desired spec of service {name} is missing"),
                ));
            }
        };
        let replicas = match desired_spec.mode {
            Mode::Replicated(replicas) => replicas as usize,
            Mode::Global => traces.len(),
            // Chaos runs create no jobs.
            Mode::ReplicatedJob { .. } | Mode::GlobalJob => continue,
        };
        let tasks = || {
            state
                .tasks()
                .filter(|t| t.service == service.id && t.desired.is_live())
        };
        let is_old = |t: &&Task| !matches!(spec_of(t.revision), Some(Ok(task_spec)) if !desired_spec.needs_replacement(&task_spec));
        if let Some(old) = tasks().find(is_old) {
            return Some((
                "U4",
                format!("service {name}: {:?} runs an outdated spec", old.id),
            ));
        }
        let live: Vec<TaskId> = tasks().map(|t| t.id).collect();
        let running = live
            .iter()
            .filter(|t| state.is_reported_running(**t))
            .count();
        if running != replicas || live.len() != replicas {
            return Some((
                "P6",
                format!(
                    "service {name}: {running} of {replicas} replicas run, {} tasks are live",
                    live.len()
                ),
            ));
        }
        desired_tasks.extend(live);
    }
    let mut observed_tasks = BTreeSet::new();
    for n in 1..=lab.config.nodes {
        for task in engines::running_tasks(lab, n).unwrap_or_default() {
            if state.task(task).and_then(|t| t.node) != traces.get(n - 1)?.state.id
                || !desired_tasks.contains(&task)
            {
                return Some((
                    "P6",
                    format!(
                        "n{n} runs a container of {task:?}, which is not a live task of that node"
                    ),
                ));
            }
            if !observed_tasks.insert(task) {
                return Some(("P5", format!("n{n} runs a second container of {task:?}")));
            }
        }
    }
    let missing = desired_tasks.difference(&observed_tasks).next()?;
    Some((
        "P6",
        format!("no engine runs {missing:?}, but its node reports it as running"),
    ))
}
