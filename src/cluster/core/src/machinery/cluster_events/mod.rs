//! Cluster events for operators: changes of records, membership and the lease.
//!
//! A *record* is one replicated key and value, such as a service or a task. The *lease* makes one
//! node the leader, which assigns the tasks. A majority of the *voter set* (one, three or five
//! nodes) grants it.
//!
//! Each node derives the events from its own state. [`ClusterEvent`]s are not replicated.
//!
//! - `tracker` counts the changes, and passes them to `recorder`.
//! - `recorder` compares each changed object with its previous state, and returns the events.
//! - `canary` and `jobs` have the events of canary releases and of recorded runs.
//! - `early` delays the events of records that arrive before their cause.
//! - `builder` collects an event's attributes.
//!
//! Recording is off until [`crate::Core::enable_event_recording`] is called. The simulator
//! (`netsim`), which runs many cores in one process, therefore does not pay for it.

mod builder;
mod canary;
mod early;
mod jobs;
mod recorder;
mod tracker;

pub(crate) use tracker::ChangeTracker;

use peer_model::record::RevisionId;
use peer_model::secrets::ObjectKind;
use peer_model::time::WallTime;
use peer_model::trust::grant::Grant;
use std::collections::BTreeMap;

/// A change in the cluster, as reported by `docker events` and the dashboard.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ClusterEvent {
    /// When this node observed the change, by its own wall clock.
    pub at: WallTime,
    /// The type of the object that changed.
    pub kind: ClusterEventKind,
    /// The kind of change, such as `create`, `update` or `remove`.
    pub action: &'static str,
    /// The id of the object. A rollout or a run uses its service's id. A lease event uses the
    /// leader's id, or the cluster's id if the voter set changed.
    pub id: String,
    /// Details of the change. The keys are Docker's wherever Docker has an equivalent.
    pub attributes: BTreeMap<&'static str, String>,
    /// The stack that the object belongs to.
    pub stack: Option<String>,
}

impl ClusterEvent {
    /// Returns true if a client with `grant` may receive the event.
    pub fn is_visible_to(&self, grant: &Grant) -> bool {
        let is_public = matches!(self.kind, ClusterEventKind::Node | ClusterEventKind::Lease);
        is_public || grant.covers(self.stack.as_deref())
    }
}

/// The type of object that a [`ClusterEvent`] is about.
///
/// `docs/reference/events.md` is generated from the comments below.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum ClusterEventKind {
    /// A cluster member. Its state is `ready`, `down`, `disconnected` or `unknown`, and its role is
    /// `manager` or `worker`. Actions: `create`, `update`, `remove`. Attributes: `state.*`,
    /// `availability.*`, `role.*`, `diskpressure.*`.
    Node,
    /// A service, and the node that accepted its change. Actions: `create`, `update`, `remove`.
    /// Attributes: `replicas.*`, `image.*`, `updatestate.*`, `change`, `by`.
    Service,
    /// A task of a service. Actions: `create`, `update`, `remove`. Attributes: `state.*`,
    /// `desiredstate.*`, `node.name`, `image`, `attempt`, `change`, `message`, `error`, `exitCode`,
    /// `com.docker.swarm.node.id`, `com.docker.swarm.service.id`, `com.docker.swarm.service.name`.
    Task,
    /// An update, a rollback or a canary release. Actions: `updating`, `paused`, `completed`,
    /// `rollback_started`, `rollback_paused`, `rollback_completed`, `failure`, `canary_step`,
    /// `canary_promoted`, `canary_rolled_back`, `canary_aborted`, `canary_superseded`. Attributes:
    /// `change`, `message`, `total`, `failed`, `seconds`, `step`, `percent`, `verdict`,
    /// `stable.total`, `stable.failed`, `stable.median_ms`, `stable.p95_ms`, `canary.total`,
    /// `canary.failed`, `canary.median_ms`, `canary.p95_ms`.
    Rollout,
    /// A run of a scheduled job, a pre-start hook or a one-off command. Actions: `pending`,
    /// `running`, `succeeded`, `failed`, `timed_out`, `unknown`, `cancelled`, `skipped`, `missed`.
    /// Attributes: `job`, `run`, `message`, `exitCode`.
    Run,
    /// The leader's lease or the voter set. Actions: `acquire`, `lose`, `reconfigure`. Attributes:
    /// `term`, `voters`, `epoch`.
    Lease,
    /// A secret. Actions: `create`, `update`, `remove`.
    Secret,
    /// A config. Actions: `create`, `update`, `remove`.
    Config,
    /// A network. Actions: `create`, `update`, `remove`.
    Network,
    /// A client of the remote API. Actions: `issue`, `revoke`.
    Client,
}

impl ClusterEventKind {
    /// Returns the name used in the event's `Type` field.
    pub fn as_str(self) -> &'static str {
        match self {
            ClusterEventKind::Node => "node",
            ClusterEventKind::Service => "service",
            ClusterEventKind::Task => "task",
            ClusterEventKind::Rollout => "rollout",
            ClusterEventKind::Run => "run",
            ClusterEventKind::Lease => "lease",
            ClusterEventKind::Secret => "secret",
            ClusterEventKind::Config => "config",
            ClusterEventKind::Network => "network",
            ClusterEventKind::Client => "client",
        }
    }
}

impl From<ObjectKind> for ClusterEventKind {
    fn from(kind: ObjectKind) -> Self {
        match kind {
            ObjectKind::Secret => ClusterEventKind::Secret,
            ObjectKind::Config => ClusterEventKind::Config,
            ObjectKind::Network => ClusterEventKind::Network,
        }
    }
}

/// The time since which the current leader has held the lease.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct StartTime {
    /// The time, by the wall clock.
    pub at: WallTime,
    /// If false, `at` is only when this node first saw the leader, which may have been elected
    /// earlier.
    pub is_exact: bool,
}

/// Returns the id that traces a change of a service from the command to the containers on all
/// nodes. It consists of the hybrid time of the change and the node that accepted it.
pub fn change_id(revision: RevisionId) -> String {
    format!("{:x}-{}", revision.hlc.0, revision.author)
}
