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
use std::collections::BTreeSet;
use std::sync::Mutex;
use std::thread;
use std::time::Instant;

/// Injects faults and tracks which nodes they currently affect.
pub struct FaultInjector<'a> {
    lab: &'a Lab,
    events: &'a EventLog,
    /// The nodes that are the target of an active fault.
    faulty: Mutex<BTreeSet<usize>>,
    /// The nodes whose agents cannot receive requests.
    unavailable: Mutex<BTreeSet<usize>>,
}

impl<'a> FaultInjector<'a> {
    /// Creates an injector with no active faults.
    pub fn new(lab: &'a Lab, events: &'a EventLog) -> Self {
        Self {
            lab,
            events,
            faulty: Mutex::default(),
            unavailable: Mutex::default(),
        }
    }

    /// Returns the nodes whose agents can receive requests.
    pub fn available_nodes(&self) -> Vec<usize> {
        let unavailable = locked(&self.unavailable);
        (1..=self.lab.config.nodes)
            .filter(|node| !unavailable.contains(node))
            .collect()
    }

    /// Excludes a node from [`FaultInjector::available_nodes`] until
    /// [`FaultInjector::mark_available`] is called.
    pub fn mark_unavailable(&self, node: usize) {
        locked(&self.unavailable).insert(node);
    }

    /// Reverts [`FaultInjector::mark_unavailable`].
    pub fn mark_available(&self, node: usize) {
        locked(&self.unavailable).remove(&node);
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

            let mut injected = 0;
            for fault in faults {
                let was_injected = fault.join().expect("the thread of a fault panicked");
                if was_injected {
                    injected += 1;
                }
            }
            injected
        })
    }

    /// Injects one fault, waits, and reverts it. Returns false if the injection failed or was
    /// skipped, because the target already has a fault or there is no leader.
    fn run_fault(&self, planned: &PlannedFault) -> bool {
        let node = match planned.fault.target() {
            Some(Target::Node(node)) => *node,
            Some(Target::Leader) => match self.leader() {
                Some(node) => node,
                None => return false,
            },
            None => return self.inject_and_revert(planned, None),
        };

        let is_only_fault = locked(&self.faulty).insert(node);
        if !is_only_fault {
            return false;
        }
        if planned.fault.disables_agent() {
            self.mark_unavailable(node);
        }

        let injected = self.inject_and_revert(planned, Some(node));

        self.mark_available(node);
        locked(&self.faulty).remove(&node);
        injected
    }

    /// Keeps a fault active for its duration. Returns true if the injection succeeded. `target` is
    /// `None` for a fault between nodes.
    fn inject_and_revert(&self, planned: &PlannedFault, target: Option<usize>) -> bool {
        let fault = &planned.fault;
        let source = target.map_or("net".to_owned(), |node| format!("n{node}"));
        let node = target.unwrap_or(0);

        let event = format!("{fault}, for {:.1} s", planned.duration.as_secs_f64());
        self.events.log(&source, &event);
        let injected = self.inject(fault, node);
        if let Err(error) = &injected {
            self.events
                .log(&source, &format!("(injection failed: {error:#})"));
        }

        thread::sleep(planned.duration);

        match self.revert(fault, node) {
            Ok(()) if matches!(fault, Fault::KillContainer(_)) => {}
            Ok(()) => self.events.log(&source, &format!("reverted: {fault}")),
            Err(error) => {
                let message = format!("{source}: after {fault}: {error:#}");
                let violation = Violation::new(invariant_of_failed_revert(fault), message);
                self.events.record_violation(&violation);
            }
        }
        injected.is_ok()
    }

    /// Injects a fault. A fault between nodes ignores `node`.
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
                for (from, to) in blocked_pairs(fault) {
                    lab.block_from(to, from)?;
                }
                Ok(())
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
                for (from, to) in blocked_pairs(fault) {
                    lab.unblock_from(to, from)?;
                }
                Ok(())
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
        self.available_nodes()
            .into_iter()
            .find_map(|node| self.leader_according_to(node))
    }

    fn leader_according_to(&self, node: usize) -> Option<usize> {
        let list = http::request_json(&self.lab.socket(node), "GET", "/nodes", None).ok()?;
        let is_leader = |listed: &&Value| listed["ManagerStatus"]["Leader"] == true;
        let leader = list.as_array()?.iter().find(is_leader)?;

        let hostname = leader["Description"]["Hostname"].as_str()?;
        hostname.strip_prefix("node")?.parse().ok()
    }
}

/// Returns the invariant that is violated if the fault cannot be reverted.
fn invariant_of_failed_revert(fault: &Fault) -> &'static str {
    match fault {
        // An agent must be able to restart from its own disk.
        Fault::KillAgent(_) | Fault::StopAgent(_) | Fault::PowerOff(_) => "boot",
        // Any other failure also fails the run, because the fault may still be active.
        _ => "fault-revert",
    }
}

/// Returns the `(sender, receiver)` pairs whose packets the fault drops.
fn blocked_pairs(fault: &Fault) -> Vec<(usize, usize)> {
    let mut pairs = Vec::new();
    match fault {
        Fault::DropPackets {
            from,
            to,
            bidirectional,
        } => {
            pairs.push((*from, *to));
            if *bidirectional {
                pairs.push((*to, *from));
            }
        }
        Fault::Partition(left, right) => {
            for &left_node in left {
                for &right_node in right {
                    pairs.push((left_node, right_node));
                    pairs.push((right_node, left_node));
                }
            }
        }
        _ => {}
    }
    pairs
}
