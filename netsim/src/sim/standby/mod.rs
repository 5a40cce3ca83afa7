//! Simulated standby volumes: the agents that convert and copy them, and their operators.
//!
//! [`peer_model::volumes::standby`] defines the terms. Only the volumes in
//! [`StandbyConditions::volumes`] are simulated in this way. Their data is the list of all writes,
//! to which each running container adds one in every step.
//!
//! | Module | Simulates |
//! |---|---|
//! | [`storage`] | The copies and the ledger on one machine |
//! | [`agent`] | An agent's reports, and the snapshots that its standbys receive |
//! | [`conversion`] | An agent's conversions |
//! | [`handover`] | A move or a planned failover |
//! | [`operator`] | The choice between a handover and a forced failover, and the final repairs |

mod agent;
mod conversion;
mod handover;
mod operator;
mod request;
pub mod storage;

pub use agent::prepare_mounts;

use super::clock::MS;
use super::cluster::Cluster;
use super::context::Context;
use super::event::SimEvent;
use super::node::Node;
use super::plan::{CopyFault, Fault, Plan, StandbyConditions};
use crate::rng::Rng;
use agent::Agent;
use operator::Operator;
use peer_core::view::StandbyWork;
use std::collections::BTreeMap;

/// The time between two steps of the containers, the agents and the operators.
const STEP_US: u64 = 500 * MS;

/// A node's view of the simulated volumes, by name.
type Work = BTreeMap<String, StandbyWork>;

/// The state of the agents and the operators that is lost with their processes.
pub struct Standbys {
    conditions: StandbyConditions,
    agents: Vec<Agent>,
    /// The operator of the volumes.
    pub operator: Operator,
    /// Random stream for the ids of copies, the durations of transfers and failed conversions.
    rng: Rng,
}

impl Standbys {
    /// Schedules the first step, if the plan has standby volumes.
    pub fn new(ctx: &mut Context, plan: &Plan) -> Self {
        if plan.conditions.standby.is_some() {
            ctx.schedule_in(STEP_US, SimEvent::StandbyStep);
        }

        Self {
            conditions: plan.conditions.standby.clone().unwrap_or_default(),
            agents: (0..plan.total_nodes()).map(|_| Agent::new(0)).collect(),
            operator: Operator::default(),
            rng: Rng::for_purpose(plan.seed, "standby"),
        }
    }

    /// Lets the containers write, and advances the agents and the operator.
    pub fn step(&mut self, ctx: &mut Context, cluster: &mut Cluster) {
        ctx.schedule_in(STEP_US, SimEvent::StandbyStep);

        for (n, agent) in self.agents.iter_mut().enumerate() {
            let node = &mut cluster.nodes[n];
            cluster.check.standby.record_writes(ctx, node);

            if node.is_awake(ctx.now) && !node.gone {
                agent.step(ctx, cluster, n, &self.conditions, &mut self.rng);
            }
        }

        self.operator.advance(ctx, cluster);
    }
}

/// Returns the work for the simulated volumes. It is empty if the node's agent is not running.
fn work_of(node: &Node) -> Work {
    let Some(core) = &node.core else {
        return Work::new();
    };

    let mut work = core.query().standby_work();
    work.retain(|name, _| node.standby.is_simulated(name));
    work
}

/// Returns the fault that has this `effect` on the current copies of `volume`. Returns `None` if
/// the affected copy does not exist.
pub fn aim_fault(
    cluster: &Cluster,
    volume: &str,
    effect: CopyFault,
    duration_ms: u64,
) -> Option<Fault> {
    let binding = cluster.check.standby.committed_binding(volume)?;
    let primary = cluster.nodes.index_of(binding.node)?;
    let standby = binding
        .replication
        .and_then(|replication| cluster.nodes.index_of(replication.standby?));

    let crash = |node, power_loss| Fault::Crash {
        node,
        down_ms: duration_ms,
        power_loss,
    };
    let cut_off_primary = |to| Fault::Partition {
        from: vec![primary],
        to,
        bidirectional: true,
        duration_ms,
    };

    Some(match effect {
        CopyFault::PowerOffPrimary => crash(primary, true),
        CopyFault::KillPrimaryAgent => crash(primary, false),
        CopyFault::IsolatePrimary => cut_off_primary((0..cluster.nodes.len()).collect()),
        CopyFault::SeparateCopies => cut_off_primary(vec![standby?]),
        CopyFault::PowerOffStandby => crash(standby?, true),
        CopyFault::FillStandby => Fault::DiskFull {
            node: standby?,
            duration_ms,
        },
    })
}
