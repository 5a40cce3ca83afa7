//! Records for services and their revisions.
//!
//! A *revision* is one immutable version of a service's spec. Its parsed form is
//! [`crate::spec::ServiceSpec`].
//!
//! Every rollback is a write of the [`Service`]. An *automatic rollback* is one that the leader
//! commits after an update has failed. It also stores a [`Rejection`].
//!
//! A *pre-start hook* must succeed before the tasks of a new revision start.

pub mod progress;
pub mod rebalance;
pub mod rollout;

use crate::audit::Actor;
use crate::canary::CanaryOutcome;
use crate::ids::{PublicId, ServiceId};
use crate::jobs::PreStartRun;
use crate::record::{Key, RevisionId};
use crate::spec::{Protocol, PublishedPort};
use crate::time::WallTime;
use crate::trust::sealed::Sealed;
use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;

/// The service label that names the cluster that serves the ingress ports during a migration:
/// `swarm` or `peer`. `peer migrate` sets it, and each agent's routing follows it.
pub const PORT_OWNER_LABEL: &str = "com.peer.migration.ports";

/// A service, and the revision that it should run.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Service {
    /// Id derived from the name.
    pub id: ServiceId,
    /// Name, unique within the cluster.
    pub name: String,
    /// When the service was created.
    pub created: WallTime,
    /// When the service was last changed.
    pub updated: WallTime,
    /// The revision that the service should run.
    pub current: RevisionId,
    /// The target of `peer service rollback` and of automatic rollbacks. It is the revision that
    /// `current` replaced, except that it skips paused updates and updates that change nothing.
    pub previous: Option<RevisionId>,
    /// The revision that was in effect before the last update or rollback, which is Swarm's
    /// `PreviousSpec`. After an update that changes nothing, it can equal `current`. As in Swarm,
    /// there is none after an automatic rollback.
    pub before_last_write: Option<RevisionId>,
    /// True if a rollback set `current`.
    pub rolled_back: bool,
    /// The published ports of `current`. Every port that the spec leaves as 0 has an assigned number
    /// here.
    pub ports: Vec<PublishedPort>,
    /// The ports with an automatically assigned number that were removed or changed since the
    /// service last converged. A rollback restores these numbers. No other service gets them until
    /// `current` has converged.
    pub retired_ports: Vec<PublishedPort>,
    /// After a restore from a backup, the slots that must not run again.
    #[serde(default)]
    pub restored_run: Option<RestoredRun>,
    /// The latest change that removed a published port or restricted access to one.
    #[serde(default)]
    pub restriction: Option<Restriction>,
    /// For the job of a pre-start hook or of a one-off command, the service that it belongs to. Such
    /// a job is internal: it is not listed, has no name in DNS, and is removed with its owner.
    #[serde(default)]
    pub owner: Option<ServiceId>,
    /// The hook that must succeed before a task of `current` starts. Until it has, `previous` is the
    /// revision that may run instead, or `None` if the service has never run.
    #[serde(default)]
    pub pre_start: Option<PreStartRun>,
    /// The earlier revisions whose hooks had not succeeded at the last change of `current`. A
    /// rollback runs no hook, so it must not return to one of them.
    #[serde(default)]
    pub blocked_revisions: Vec<BlockedRevision>,
    /// The failed update, if an automatic rollback set `current`.
    ///
    /// The record's [envelope](crate::wire::envelope) appends it as version 2.
    #[serde(skip)]
    pub rejection: Option<Rejection>,
}

/// The protocol version that added [`Service::rejection`].
pub const REJECTION_SINCE: u16 = 2;

/// An update that has failed and must be rolled back.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Rejection {
    /// The revision of the update.
    pub revision: RevisionId,
    /// The message of the rollback's rollout.
    pub message: String,
    /// The reason of that rollout. The record's [envelope](crate::wire::envelope) appends it.
    #[serde(skip)]
    pub reason: rollout::RolloutReason,
    /// The message with the error of the task that it names. That task is deleted in time.
    pub cause: String,
    /// The hook of the revision, whether or not it has succeeded.
    pub pre_start: Option<PreStartRun>,
    /// How the update's canary release ends, if it was in its steps.
    pub canary_outcome: Option<CanaryOutcome>,
}

/// A revision that must not run unless its pre-start hook succeeds.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct BlockedRevision {
    /// The revision.
    pub revision: RevisionId,
    /// The hook that it has waited for.
    pub hook: PreStartRun,
}

/// A change of a service that removes a published port, makes one private, or changes the `listen`
/// or `allow` of one that stays private.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Restriction {
    /// The id that a node reports once it has applied the change.
    pub id: RestrictionId,
    /// The ports that the change restricts or removes. There is at least one.
    pub ports: Vec<(Protocol, u16)>,
}

impl Restriction {
    /// Returns the restriction of `ports` that follows `previous`, or `None` without ports. The
    /// time keeps its id apart from those of a removed service with the same name.
    pub fn after(
        previous: Option<&Self>,
        ports: Vec<(Protocol, u16)>,
        time: WallTime,
    ) -> Option<Self> {
        if ports.is_empty() {
            return None;
        }

        let lowest = previous.map_or(0, |previous| previous.id.0.saturating_add(1));
        let id = RestrictionId(lowest.max(time.0));
        Some(Self { id, ports })
    }
}

/// Identifies a [`Restriction`].
///
/// The id names the change and not its result. A node that has applied the same options earlier may
/// have opened the port since, and may have failed before it could report that.
///
/// A node's description lists one id for each restricted service. An entry takes 25 bytes, so a
/// worker's description has room for about 10,000.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct RestrictionId(pub u64);

/// The progress of a job, or of a service that completes, at the time of a backup. A backup has no
/// tasks.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct RestoredRun {
    /// The revision of the run. The progress does not apply to any other.
    pub revision: RevisionId,
    /// The slots that have completed.
    pub completed: BTreeSet<JobSlot>,
    /// The slots that have failed permanently, or whose last allowed attempt had begun.
    pub failed: BTreeSet<JobSlot>,
}

/// A slot of a job, in a form that stays valid when the nodes get new ids.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum JobSlot {
    /// The slot of a replicated job or service with this number.
    Replica(u32),
    /// The slot of a global job on the node with this hostname.
    Host(String),
}

impl RestoredRun {
    /// Returns true if the slot needs no further task.
    pub fn has_ended(&self, slot: &JobSlot) -> bool {
        self.completed.contains(slot) || self.failed.contains(slot)
    }
}

impl Service {
    /// Returns a service without ports or history, which is created at `created`.
    pub fn new(id: ServiceId, name: String, current: RevisionId, created: WallTime) -> Self {
        Self {
            id,
            name,
            created,
            updated: created,
            current,
            previous: None,
            before_last_write: None,
            rolled_back: false,
            ports: Vec::new(),
            retired_ports: Vec::new(),
            restored_run: None,
            restriction: None,
            blocked_revisions: Vec::new(),
            owner: None,
            pre_start: None,
            rejection: None,
        }
    }

    /// Returns the revision that an operator selected last, on which clients await a verdict. It is
    /// not `current` if its update was rolled back automatically.
    pub fn requested(&self) -> RevisionId {
        match &self.rejection {
            Some(rejection) => rejection.revision,
            None => self.current,
        }
    }

    /// Returns the pre-start hook of the [requested](Self::requested) revision.
    pub fn requested_hook(&self) -> Option<PreStartRun> {
        match &self.rejection {
            Some(rejection) => rejection.pre_start,
            None => self.pre_start,
        }
    }

    /// Returns true if an operator's rollback set `current`.
    pub fn is_manual_rollback(&self) -> bool {
        self.rolled_back && self.rejection.is_none()
    }

    /// Returns the id that clients see.
    pub fn public_id(&self) -> PublicId {
        self.id.public(self.created)
    }

    /// Returns the key of the record of this job's runs.
    pub fn runs_key(&self) -> Key {
        Key::JobRuns(self.owner.unwrap_or(self.id), self.id)
    }

    /// Returns the progress from a backup, if it belongs to the current revision.
    pub fn restored_progress(&self) -> Option<&RestoredRun> {
        self.restored_run
            .as_ref()
            .filter(|run| run.revision == self.current)
    }

    /// Returns true if `revision` belongs to an earlier, removed service with the same name and
    /// therefore the same id. The remaining tasks of that service may still need the revision.
    pub fn is_revision_of_predecessor(&self, revision: RevisionId) -> bool {
        revision.hlc.wall() < self.created
    }
}

/// One accepted version of a service's spec. It is immutable, except for the registry credentials.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Revision {
    /// The service that the revision belongs to.
    pub service: ServiceId,
    /// That service's public id. The tasks of a removed service continue to report it.
    pub service_public_id: PublicId,
    /// The revision's id.
    pub id: RevisionId,
    /// Docker's `ServiceSpec` as JSON. If `env` is set, the environment is replaced by a
    /// placeholder.
    pub spec_json: String,
    /// The container's environment as an encrypted JSON array, or `None` if it is empty.
    pub env: Option<Sealed>,
    /// The request's `X-Registry-Auth` header (base64 JSON), used to pull the image. It can be
    /// refreshed without a new revision. It is never displayed or logged.
    pub registry_auth: Option<Sealed>,
    /// When the revision was accepted.
    pub created: WallTime,
    /// The client that created the revision.
    pub author: Option<Actor>,
}
