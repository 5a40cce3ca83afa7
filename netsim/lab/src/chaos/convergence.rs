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
use peer_model::services::Service;
use peer_model::spec::{self, Mode, ServiceSpec};
use peer_model::tasks::Task;
use std::collections::BTreeSet;
use std::thread;
use std::time::{Duration, Instant};

/// The same limit as in the simulator.
const CONVERGENCE_TIMEOUT: Duration = Duration::from_secs(240);
const QUIET_PERIOD: Duration = Duration::from_secs(5);
const POLL_INTERVAL: Duration = Duration::from_millis(500);

/// A condition of convergence that does not hold yet.
struct UnmetCondition {
    /// The invariant's id in `docs/internals/invariants.md`.
    invariant: &'static str,
    reason: String,
}

impl UnmetCondition {
    fn new(invariant: &'static str, reason: String) -> Self {
        Self { invariant, reason }
    }
}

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

        let unmet = check_converged(lab, traces).err();
        let now = Instant::now();
        if changed || unmet.is_some() {
            quiet_since = now;
        }

        if now - quiet_since >= QUIET_PERIOD {
            return Ok(quiet_since - started_at);
        }

        if now - started_at >= CONVERGENCE_TIMEOUT {
            let UnmetCondition { invariant, reason } = unmet.unwrap_or(UnmetCondition::new(
                "P7",
                "records keep changing".to_owned(),
            ));
            bail!(
                "{invariant}: not converged {} s after the faults: {reason}",
                CONVERGENCE_TIMEOUT.as_secs()
            );
        }

        thread::sleep(POLL_INTERVAL);
    }
}

/// Checks all conditions of convergence, and returns the first that is not met. `traces` has one
/// reader per node, in the order of the nodes.
fn check_converged(lab: &Lab, traces: &[TraceReader]) -> Result<(), UnmetCondition> {
    check_one_leader(traces)?;
    check_all_nodes_ready(lab)?;
    check_equal_stores(traces)?;

    // The stores are equal, so the state of the first node stands for all.
    let state = &traces[0].state;
    let mut desired_tasks = BTreeSet::new();
    for service in state.services() {
        desired_tasks.extend(check_service(state, service, traces.len())?);
    }

    check_containers(lab, traces, state, &desired_tasks)
}

fn check_one_leader(traces: &[TraceReader]) -> Result<(), UnmetCondition> {
    let now = wall_ms();
    let leaders = traces
        .iter()
        .filter_map(|trace| trace.state.lease)
        .filter(|lease| lease.until_wall > now)
        .count();

    if leaders != 1 {
        let reason = format!("{leaders} nodes hold the lease");
        return Err(UnmetCondition::new("L5", reason));
    }
    Ok(())
}

fn check_all_nodes_ready(lab: &Lab) -> Result<(), UnmetCondition> {
    let nodes = lab.config.nodes;
    for node in 1..=nodes {
        let ready = count_ready(lab, node);
        if ready != Some(nodes) {
            let reason = format!("n{node} sees {ready:?} of {nodes} nodes ready");
            return Err(UnmetCondition::new("M5", reason));
        }
    }
    Ok(())
}

/// Returns how many nodes the agent of `node` lists as ready, or `None` if it does not respond.
fn count_ready(lab: &Lab, node: usize) -> Option<usize> {
    let list = http::request_json(&lab.socket(node), "GET", "/nodes", None).ok()?;
    let ready = list
        .as_array()?
        .iter()
        .filter(|listed| listed["Status"]["State"] == "ready");
    Some(ready.count())
}

fn check_equal_stores(traces: &[TraceReader]) -> Result<(), UnmetCondition> {
    let first = &traces[0].state;
    for (node, trace) in (1..).zip(traces) {
        if let Some(key) = first.first_difference(&trace.state) {
            let reason = format!("n1 and n{node} differ in {key:?}");
            return Err(UnmetCondition::new("S1", reason));
        }
    }
    Ok(())
}

/// Checks that the service has the desired number of tasks, and that all of them are up to date and
/// reported as running. Returns those tasks.
fn check_service(
    state: &NodeState,
    service: &Service,
    nodes: usize,
) -> Result<Vec<TaskId>, UnmetCondition> {
    let name = &service.name;
    let desired_spec = settled_spec(state, service)?;
    let replicas = match desired_spec.mode {
        Mode::Replicated(replicas) => replicas as usize,
        Mode::Global => nodes,
        // Chaos runs create no jobs.
        Mode::ReplicatedJob { .. } | Mode::GlobalJob => return Ok(Vec::new()),
    };

    let mut live = Vec::new();
    for task in state.tasks() {
        if task.service != service.id || !task.desired.is_live() {
            continue;
        }

        if !is_up_to_date(state, task, &desired_spec) {
            let reason = format!("service {name}: {:?} runs an outdated spec", task.id);
            return Err(UnmetCondition::new("U4", reason));
        }
        live.push(task.id);
    }

    let running = live
        .iter()
        .filter(|task| state.is_reported_running(**task))
        .count();
    if running != replicas || live.len() != replicas {
        let reason = format!(
            "service {name}: {running} of {replicas} replicas run, {} tasks are live",
            live.len()
        );
        return Err(UnmetCondition::new("P6", reason));
    }

    Ok(live)
}

/// Returns the spec that the service's tasks should run. Fails while a rollout is active or paused.
fn settled_spec(state: &NodeState, service: &Service) -> Result<ServiceSpec, UnmetCondition> {
    let name = &service.name;
    let rollout = state
        .rollout(service.id)
        .filter(|rollout| rollout.to == service.current);

    if let Some(rollout) = rollout
        && (rollout.state.is_active() || rollout.state.is_paused())
    {
        let failure = match rollout.failed_task().and_then(|task| state.status(task)) {
            Some(status) => format!(" ({status:?})"),
            None => String::new(),
        };
        let reason = format!(
            "service {name}: {}: {}{failure}",
            rollout.state.as_str(),
            rollout.message
        );
        return Err(UnmetCondition::new("U4", reason));
    }

    let Some(json) = state.spec_json(service.id, service.current) else {
        let reason = format!("the desired spec of service {name} is missing");
        return Err(UnmetCondition::new("P6", reason));
    };

    spec::parse(json).map_err(|error| UnmetCondition::new("U4", format!("service {name}: {error}")))
}

/// Returns true if the task's spec is known, and `desired_spec` does not require a new task.
fn is_up_to_date(state: &NodeState, task: &Task, desired_spec: &ServiceSpec) -> bool {
    let Some(json) = state.spec_json(task.service, task.revision) else {
        return false;
    };
    spec::parse(json).is_ok_and(|task_spec| !desired_spec.needs_replacement(&task_spec))
}

/// Checks that the engines run one container for each desired task, on its node, and no others.
fn check_containers(
    lab: &Lab,
    traces: &[TraceReader],
    state: &NodeState,
    desired_tasks: &BTreeSet<TaskId>,
) -> Result<(), UnmetCondition> {
    let mut observed_tasks = BTreeSet::new();
    for (node, trace) in (1..).zip(traces) {
        for task in engines::running_tasks(lab, node).unwrap_or_default() {
            let assigned_node = state.task(task).and_then(|record| record.node);
            if assigned_node != trace.state.id || !desired_tasks.contains(&task) {
                let reason = format!(
                    "n{node} runs a container of {task:?}, which is not a live task of that node"
                );
                return Err(UnmetCondition::new("P6", reason));
            }

            let is_first_container = observed_tasks.insert(task);
            if !is_first_container {
                let reason = format!("n{node} runs a second container of {task:?}");
                return Err(UnmetCondition::new("P5", reason));
            }
        }
    }

    if let Some(missing) = desired_tasks.difference(&observed_tasks).next() {
        let reason = format!("no engine runs {missing:?}, but its node reports it as running");
        return Err(UnmetCondition::new("P6", reason));
    }
    Ok(())
}
