//! The plan of a run: cluster size, baseline conditions, operator requests and faults.
//!
//! A plan is generated from a seed (see [`super::generate`]) or read from a TOML file. It fully
//! determines the run, so a run can be replayed, shrunk and kept as a regression test.

mod fault;
mod op;
mod stack;

pub use fault::{CopyFault, Fault, PlannedFault, Stall};
pub use op::{
    CaParams, Change, JobParams, NetworkAttachment, NetworkParams, Op, PlannedOp, ServiceParams,
    UnknownKind, VolumeKind,
};
pub use stack::{StackCommand, StackFiles, StackService, StackServiceSpec};

use super::exemptions::Exemption;
use serde::{Deserialize, Serialize};

/// Maximum length of the fault phase: one day.
pub const MAX_SECS: u64 = 86_400;
/// Maximum number of initial nodes.
pub const MAX_NODES: usize = 5_000;

/// The complete input of a run.
///
/// Node indexes wrap around. An operation is skipped if its `target` does not exist, and so is any
/// event planned after the fault phase. A plan therefore stays valid when it is shrunk.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Plan {
    /// Seeds the random choices during the run, such as latencies, packet loss and which writes
    /// survive a crash.
    pub seed: u64,
    /// Name of the profile that generated the plan. It does not affect the run.
    pub profile: String,
    /// For a regression plan, the bug that it reproduces.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub description: String,
    /// For a regression plan, the id of the invariant that the bug violated.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub invariant: String,
    /// For a regression plan, the coverage probe on the path that fixes the bug.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub probe: String,
    /// For a regression plan without a probe, the injected bug that makes the plan fail.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub injected_bug: String,
    /// The exemption that does not apply to this run.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub without_exemption: Option<Exemption>,
    /// Number of nodes at the start, from 1 to [`MAX_NODES`].
    pub nodes: usize,
    /// Length of the fault phase in seconds, from 1 to [`MAX_SECS`]. The cluster must converge
    /// afterwards.
    pub secs: u64,
    /// Conditions that apply during the whole run.
    pub conditions: Conditions,
    /// The operator requests.
    #[serde(default)]
    pub ops: Vec<PlannedOp>,
    /// The faults.
    #[serde(default)]
    pub faults: Vec<PlannedFault>,
}

/// Baseline behaviour of the network, disks, engines, clocks and clients.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Conditions {
    /// Minimum one-way network latency.
    pub min_latency_us: u64,
    /// Mean of the random latency added to the minimum.
    pub jitter_us: u64,
    /// Packet loss rate in permille.
    pub loss_permille: u32,
    /// Probability in permille that a datagram is delivered twice.
    pub duplicate_permille: u32,
    /// Mean latency of a disk write.
    pub disk_latency_us: u64,
    /// Mean latency of a simple engine operation. Starts and pulls take a multiple of it.
    pub engine_latency_us: u64,
    /// Maximum clock drift of a node in either direction, in parts per million.
    pub drift_ppm: u32,
    /// Maximum initial offset of a node's wall clock in either direction.
    pub wall_offset_ms: u64,
    /// The time on the nodes' wall clocks at the start, in seconds after 2026-01-01 00:00 UTC. It
    /// does not apply to the clock of the certificate authority.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub wall_start_s: Option<u32>,
    /// Mean time between client requests to published ports, or 0 for no clients.
    pub client_interval_ms: u64,
    /// Whether nodes that are down when the faults end stay down, as long as a majority of the
    /// voters remains.
    pub keep_nodes_down: bool,
    /// How long tombstones are kept. `None` uses the production default.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub tombstone_retention_s: Option<u64>,
    /// How long a node must be ready before automatic rebalancing uses it. `None` uses the
    /// production default.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub rebalance_delay_s: Option<u64>,
    /// Indexes of the nodes that do not take part in the cluster network.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub nodes_without_router: Vec<usize>,
    /// Probability in permille that a router takes seconds to apply an update.
    #[serde(default)]
    pub router_stall_permille: u32,
    /// Indexes of the machines that join as workers, unless a `join` names a token of another role.
    /// Node 0 is always a full node at first.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub workers: Vec<usize>,
    /// The standby volumes. With `None`, no node supports the label `peer.standby`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub standby: Option<StandbyConditions>,
}

/// The volumes that can get a standby, and the behaviour of their copies.
#[derive(Debug, Clone, PartialEq, Default, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct StandbyConditions {
    /// The names of the volumes. Their data is simulated write by write, even without the label.
    pub volumes: Vec<String>,
    /// How long a conversion copies while the task runs, and how long a first snapshot takes.
    pub full_copy_ms: u64,
    /// Probability in permille that a conversion fails during the fault phase.
    pub conversion_failure_permille: u32,
    /// Indexes of the machines that cannot have a copy.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub nodes_without_btrfs: Vec<usize>,
}

impl StandbyConditions {
    /// Returns whether machine `n` can have a copy.
    pub fn has_btrfs(&self, n: usize) -> bool {
        !self.nodes_without_btrfs.contains(&n)
    }
}

/// An error from reading or writing a plan.
#[derive(Debug, thiserror::Error)]
pub enum PlanError {
    /// The text is not valid TOML or does not have the fields of a plan.
    #[error("invalid plan file")]
    Read(#[from] toml::de::Error),
    /// The plan cannot be serialized as TOML.
    #[error("cannot serialize the plan: {0}")]
    Write(#[from] toml::ser::Error),
    /// The number of nodes is out of range.
    #[error("`nodes` must be between 1 and {MAX_NODES}, but is {0}")]
    Nodes(usize),
    /// The length of the fault phase is out of range.
    #[error("`secs` must be between 1 and {MAX_SECS}, but is {0}")]
    Secs(u64),
}

impl Plan {
    /// Adds an operation that `node` receives once, at the time `at_ms`.
    pub(super) fn add_op(&mut self, at_ms: u64, node: usize, op: Op) {
        self.ops.push(PlannedOp {
            at_ms,
            node,
            retry_after_ms: None,
            op,
        });
    }

    /// Returns the number of nodes, including those that join later.
    pub fn total_nodes(&self) -> usize {
        let joins = self.ops.iter().filter(|planned| planned.op.is_join());
        self.nodes + joins.count()
    }

    /// Parses a plan from TOML. Fails if the text is malformed or `nodes` or `secs` is out of
    /// range.
    pub fn parse(text: &str) -> Result<Self, PlanError> {
        let plan: Self = toml::from_str(text)?;

        if !(1..=MAX_NODES).contains(&plan.nodes) {
            return Err(PlanError::Nodes(plan.nodes));
        }
        if !(1..=MAX_SECS).contains(&plan.secs) {
            return Err(PlanError::Secs(plan.secs));
        }

        Ok(plan)
    }

    /// Serializes the plan as TOML.
    pub fn to_toml(&self) -> Result<String, PlanError> {
        Ok(toml::to_string(self)?)
    }
}
