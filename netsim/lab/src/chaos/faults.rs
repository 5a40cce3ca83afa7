//! Executor of fault plans.
//!
//! Each fault runs on its own thread. That thread always reverts the fault, even if injecting it
//! failed.

use super::event_log::{EventLog, locked};
use super::plan::{Fault, PlannedFault, Target};
use crate::{Lab, http};
use anyhow::{Context, Result};
use netsim::invariants::Violation;
use serde_json::Value;
use std::sync::Mutex;
use std::thread;
use std::time::Instant;

/// Injects faults and tracks which nodes they currently affect.
pub struct FaultInjector<'a> {
    lab: &'a Lab,
    events: &'a EventLog,
    has_fault: Mutex<Vec<bool>>,
    unavailable: Mutex<Vec<bool>>,
}

impl<'a> FaultInjector<'a> {
    /// Creates an injector with no active faults.
    pub fn new(lab: &'a Lab, events: &'a EventLog) -> Self {
        let all_false = || Mutex::new(vec![false; lab.config.nodes + 1]);
        Self {
            lab,
            events,
            has_fault: all_false(),
            unavailable: all_false(),
        }
    }

    /// Returns the nodes whose agents can receive requests.
    pub fn available_nodes(&self) -> Vec<usize> {
        let unavailable = locked(&self.unavailable);
        (1..=self.lab.config.nodes)
            .filter(|n| !unavailable[*n])
            .collect()
    }

    /// Excludes a node from [`FaultInjector::available_nodes`] until
    /// [`FaultInjector::mark_available`] is called.
    pub fn mark_unavailable(&self, node: usize) {
        locked(&self.unavailable)[node] = true;
    }

    /// Reverts [`FaultInjector::mark_unavailable`].
    pub fn mark_available(&self, node: usize) {
        locked(&self.unavailable)[node] = false;
    }

    /// Runs the plan and blocks until every fault is reverted. Returns the number of faults
    /// injected.
    pub fn run_plan(&self, plan: &[PlannedFault]) -> usize {
        let started_at = Instant::now();
        thread::scope(|scope| {
            let mut faults = Vec::new();
            for planned in plan {
                thread::sleep(planned.start.saturating_sub(started_at.elapsed()));
                faults.push(scope.spawn(|| self.run_fault(planned)));
            }
            faults
                .into_iter()
                .filter_map(|fault| fault.join().ok())
                .filter(|injected| *injected)
                .count()
        })
    }

    /// Injects one fault, waits, and reverts it. Returns false if the injection failed or was
    /// skipped, because the target already has a fault or there is no leader.
    fn run_fault(&self, planned: &PlannedFault) -> bool {
        let node = match planned.fault.target() {
            Some(Target::Node(node)) => Some(*node),
            Some(Target::Leader) => match self.leader() {
                Some(node) => Some(node),
                None => return false,
            },
            None => None,
        };
        if let Some(node) = node
            && std::mem::replace(&mut locked(&self.has_fault)[node], true)
        {
            return false;
        }
        if let Some(node) = node.filter(|_| planned.fault.disables_agent()) {
            locked(&self.unavailable)[node] = true;
        }
        let source = node.map_or("net".to_owned(), |node| format!("n{node}"));
        let fault = &planned.fault;
        self.events.log(
            &source,
            &format!("{fault}, for {:.1} s", planned.duration.as_secs_f64()),
        );
        let injected = self.inject(fault, node.unwrap_or(0));
        if let Err(error) = &injected {
            self.events
                .log(&source, &format!("(injection failed: {error:#})"));
        }
        thread::sleep(planned.duration);
        match self.revert(fault, node.unwrap_or(0)) {
            Ok(()) if matches!(fault, Fault::KillContainer(_)) => {}
            Ok(()) => self.events.log(&source, &format!("reverted: {fault}")),
            Err(error) => {
                // An agent that cannot restart from its own disk violates the `boot` invariant.
                // Any other failure also fails the run, because the fault may still be active.
                let restarts_agent = matches!(
                    fault,
                    Fault::KillAgent(_) | Fault::StopAgent(_) | Fault::PowerOff(_)
                );
                let invariant = if restarts_agent {
                    "boot"
                } else {
                    "fault-revert"
                };
                self.events.record_violation(&Violation::new(
                    invariant,
                    format!("{source}: after {fault}: {error:#}"),
                ))
            }
        }
        if let Some(node) = node {
            locked(&self.unavailable)[node] = false;
            locked(&self.has_fault)[node] = false;
        }
        injected.is_ok()
    }

    fn inject(&self, fault: &Fault, node: usize) -> Result<()> {
        let lab = self.lab;
        match fault {
            Fault::KillAgent(_) => lab.kill_agent(node),
            Fault::StopAgent(_) => lab.stop_agent(node),
            Fault::PauseAgent(_) => lab.signal_agent(node, "STOP"),
            Fault::LinkDown(_) => lab.set_link(node, false),
            Fault::PowerOff(_) => lab.power_off(node),
            Fault::KillEngine(_) => lab.kill_engine(node),
            Fault::KillContainer(_) => self.kill_container(node),
            Fault::DropPackets { .. } | Fault::Partition(..) => {
                blocked_pairs(fault).try_for_each(|(from, to)| lab.block_from(to, from))
            }
        }
    }

    fn revert(&self, fault: &Fault, node: usize) -> Result<()> {
        let lab = self.lab;
        match fault {
            Fault::KillAgent(_) | Fault::StopAgent(_) => lab.start_agent(node, None),
            Fault::PauseAgent(_) => lab.signal_agent(node, "CONT"),
            Fault::LinkDown(_) => lab.set_link(node, true),
            Fault::PowerOff(_) => lab.power_on(node),
            Fault::KillEngine(_) => lab.start_engine(node),
            Fault::KillContainer(_) => Ok(()),
            Fault::DropPackets { .. } | Fault::Partition(..) => {
                blocked_pairs(fault).try_for_each(|(from, to)| lab.unblock_from(to, from))
            }
        }
    }

    fn kill_container(&self, node: usize) -> Result<()> {
        let socket = self.lab.engine_socket(node);
        let list = http::request_json(&socket, "GET", super::engines::LIST_RUNNING, None)?;
        let first = list
            .as_array()
            .and_then(|all| all.first())
            .context("no container runs on this node")?;
        let id = first["Id"].as_str().context("a container without an id")?;
        http::request(&socket, "POST", &format!("/containers/{id}/kill"), None).map(drop)
    }

    /// Returns the leader, as reported by the first available node that lists a leader.
    pub fn leader(&self) -> Option<usize> {
        let number = |node: &Value| {
            node["Description"]["Hostname"]
                .as_str()?
                .strip_prefix("node")?
                .parse()
                .ok()
        };
        let is_leader = |node: &&Value| node["ManagerStatus"]["Leader"].as_bool() == Some(true);
        self.available_nodes().into_iter().find_map(|node| {
            let nodes = http::request_json(&self.lab.socket(node), "GET", "/nodes", None).ok()?;
            number(nodes.as_array()?.iter().find(is_leader)?)
        })
    }
}

/// Returns the `(sender, receiver)` pairs whose packets the fault drops.
fn blocked_pairs(fault: &Fault) -> Box<dyn Iterator<Item = (usize, usize)> + '_> {
    match fault {
        Fault::DropPackets {
            from,
            to,
            bidirectional,
        } => Box::new(
            [(*from, *to)]
                .into_iter()
                .chain(bidirectional.then_some((*to, *from))),
        ),
        Fault::Partition(left, right) => Box::new(
            left.iter()
                .flat_map(|a| right.iter().flat_map(move |b| [(*a, *b), (*b, *a)])),
        ),
        _ => Box::new(std::iter::empty()),
    }
}
