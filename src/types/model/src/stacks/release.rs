//! The record of a release. It has all that a new leader needs to continue the release.

use super::ReleaseId;
use crate::audit::Actor;
use crate::ids::{NodeId, TaskId};
use crate::record::{Key, RevisionId, Value};
use crate::secrets::ObjectKind;
use crate::services::progress::RolloutVerdict;
use crate::time::WallTime;
use crate::trust::grant::Grant;
use crate::trust::sealed::Sealed;
use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;
use std::time::Duration;

/// The number of failures that a release records.
const MAX_FAILURES: usize = 16;
/// The number of notes that a release records.
const MAX_NOTES: usize = 200;

/// One deploy, rollback or change of variables. Workers store it too, so it has no password.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Release {
    /// The stack's name.
    pub stack: String,
    /// The number within the stack, from 1.
    pub number: u64,
    /// The id, which the parts of its manifest have too.
    pub id: ReleaseId,
    /// Why the release exists.
    pub cause: Cause,
    /// The client, which the audit entries of the release's changes name.
    pub client: Actor,
    /// The node that accepted the release.
    pub origin: NodeId,
    /// Where its files came from.
    pub provenance: Provenance,
    /// The release whose manifest has those files. That is this one, except for [`Cause::Undo`].
    pub files_of: Option<u64>,
    /// How it is carried out.
    pub options: Options,
    /// The images that the manifest names by their digest.
    pub images: BTreeSet<String>,
    /// For [`Cause::Variables`], the stack's variables before the release, sealed like them.
    pub earlier_variables: Option<Sealed>,
    /// When the leader accepted the release.
    pub submitted: WallTime,
    /// When it ended.
    pub ended: Option<WallTime>,
    /// How far it is.
    pub phase: Phase,
    /// The time of the current phase that counts towards the timeout, as of this record's write.
    pub waited: Duration,
    /// The names of the versions that it has selected for the manifest's first secrets and configs.
    pub versions: Vec<String>,
    /// The services in the order of their writes. Empty until the release starts.
    pub steps: Vec<Step>,
    /// The services that it has yet to remove at its end.
    pub to_prune: Vec<String>,
    /// The changes that have taken effect, in order.
    pub changes: Vec<Change>,
    /// Why it has not succeeded.
    pub failures: Vec<Failure>,
    /// Lines about the decisions that the files do not show.
    pub notes: Vec<String>,
    /// The rights with which its changes are made, unless they are an administrator's.
    ///
    /// The record's [envelope](crate::wire::envelope) appends it as version 5, if it is set.
    #[serde(skip)]
    pub grant: Option<Grant>,
    /// The services that it has removed while they had not completed. Creating one of them again
    /// repeats no finished work.
    ///
    /// The envelope appends it and `images_from` after `grant` as version 7, if one of them is set.
    #[serde(skip)]
    pub interrupted: BTreeSet<String>,
    /// The release of another stack whose images it uses.
    #[serde(skip)]
    pub images_from: Option<peer_api_types::ImageOrigin>,
}

/// The reason for a release.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Cause {
    /// A client has read the files.
    Deploy,
    /// The variables with these names have changed.
    Variables(Vec<String>),
    /// A return to the files of the release with this number.
    RollbackTo(u64),
    /// A return of the services that one deploy has changed to their earlier revisions. Without a
    /// number, that deploy was no release.
    Undo(Option<u64>),
}

impl Cause {
    /// Returns true for a rollback. It runs no hook, and leaves out a service that it would harm.
    pub fn is_rollback(&self) -> bool {
        matches!(self, Self::RollbackTo(_) | Self::Undo(_))
    }
}

/// The origin of a release's files.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Provenance {
    /// The names of the Compose files and the variable files.
    pub files: Vec<String>,
    /// The Git commit, or an empty string.
    pub commit: String,
    /// True if the folder differed from that commit.
    pub has_local_changes: bool,
}

/// The settings of one release.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Options {
    /// Removes the stack's services that the manifest lacks.
    pub prunes: bool,
    /// Ends the release once all services are written.
    pub is_detached: bool,
    /// Rolls back the changed services after a failure.
    pub rolls_back: bool,
    /// Fails if a new service keeps crashing.
    pub limits_crashes: bool,
    /// How long the release may wait for its services, and then again for their rollback.
    pub timeout: Option<Duration>,
}

/// The stage of a release. It only moves forward.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum Phase {
    /// An earlier release is running.
    Waiting,
    /// The leader writes the objects and the services, and waits for them.
    Running,
    /// The leader rolls back the written services. The release then ends with this outcome, or as
    /// [`Outcome::RolledBack`] in place of [`Outcome::Failed`].
    Reverting(Outcome),
    /// The release changes nothing any more.
    Ended(Outcome),
}

/// How a release has ended.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
// The golden schema identifies types by name, and the progress of a service has an `Outcome` too.
#[serde(rename = "ReleaseOutcome")]
pub enum Outcome {
    /// All services have converged.
    Succeeded,
    /// All services were written, and the release was not to wait for them.
    Applied,
    /// It has failed, and its changes remain.
    Failed,
    /// It has failed, and services have returned to their earlier revisions.
    RolledBack,
    /// An operator has cancelled it.
    Cancelled,
    /// A newer release took its place before it started.
    Replaced,
    /// It stopped, because another command changed one of its services.
    Overridden,
}

/// One service of a release. Other services are given by their positions in [`Release::steps`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Step {
    /// The service's name.
    pub name: String,
    /// Where its spec is.
    pub source: SpecSource,
    /// The earlier steps that must be written first, apart from the service's dependencies.
    pub after: Vec<u32>,
    /// The earlier steps that take over a route of this service, and need a ready task for it.
    pub route_takers: Vec<u32>,
    /// The services that must be pruned just before the write, because they are in its way.
    pub displaces: Vec<String>,
    /// What has happened.
    pub state: StepState,
}

impl Step {
    /// Returns a pending step that waits for no other.
    pub fn new(name: String, source: SpecSource) -> Self {
        Self {
            name,
            source,
            after: Vec::new(),
            route_takers: Vec::new(),
            displaces: Vec::new(),
            state: StepState::Pending(String::new()),
        }
    }
}

/// The place of the spec that a [`Step`] gives its service.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum SpecSource {
    /// The service at this position in the manifest.
    Manifest(u32),
    /// This revision of the service. Only a release with [`Cause::Undo`] has such steps.
    Revision(RevisionId),
}

/// The progress of a [`Step`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum StepState {
    /// The service is not written yet. The text names what it waits for, or is empty.
    Pending(String),
    /// The service already had the spec, in this revision.
    Unchanged(RevisionId),
    /// The same spec was written again as this revision, to retry it or to renew its credentials.
    Repeated(RevisionId),
    /// The service was created with this revision.
    Created(RevisionId),
    /// The service was updated.
    Updated {
        /// The new revision.
        revision: RevisionId,
        /// The target of a rollback. A service that has never run has none.
        before: Option<RevisionId>,
    },
    /// The update was rolled back after the release had failed or was cancelled.
    Reverted(RevisionId),
    /// The update remains, although the release has failed or was cancelled.
    NotReverted {
        /// The target of a rollback.
        before: RevisionId,
        /// Why it remains.
        reason: String,
    },
    /// A release that is a rollback has left the service out, for this reason.
    Skipped(String),
}

impl StepState {
    /// Returns the revision that the release has selected, if it waits for the service.
    pub fn revision(&self) -> Option<RevisionId> {
        match self {
            Self::Pending(_) | Self::NotReverted { .. } | Self::Skipped(_) => None,
            Self::Unchanged(revision)
            | Self::Repeated(revision)
            | Self::Created(revision)
            | Self::Updated { revision, .. }
            | Self::Reverted(revision) => Some(*revision),
        }
    }

    /// Returns true if the release has created or updated the service, and has not rolled it back.
    pub fn is_lasting_change(&self) -> bool {
        matches!(
            self,
            Self::Created(_) | Self::Updated { .. } | Self::NotReverted { .. }
        )
    }

    /// Returns true if the release has not reached the service yet.
    pub fn is_pending(&self) -> bool {
        matches!(self, Self::Pending(_))
    }
}

/// A change that a release has made.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Change {
    /// The kind of change.
    pub verb: Verb,
    /// The type of the object, or `None` for a service.
    pub kind: Option<ObjectKind>,
    /// The name of the object or the service.
    pub name: String,
}

/// The kind of a [`Change`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum Verb {
    /// The object was created.
    Create,
    /// The object was changed.
    Update,
    /// The service was pruned.
    Remove,
    /// The service was returned to an earlier spec.
    RollBack,
}

/// A reason why a release has not succeeded.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Failure {
    /// The service that has failed, or an empty string.
    pub service: String,
    /// The reason, as a clause that names the service.
    pub message: String,
    /// What to do, or an empty string.
    pub hint: String,
    /// The verdict on the service, if that is the reason.
    pub verdict: Option<RolloutVerdict>,
    /// The task whose log probably shows the cause.
    pub task: Option<TaskId>,
    /// The run of the service's pre-start hook that has failed.
    pub hook_run: Option<u64>,
}

impl Release {
    /// Returns the key of this record.
    pub fn key(&self) -> Key {
        Key::Release(self.stack.clone(), self.number)
    }

    /// Returns the change that stores this record.
    pub fn into_change(self) -> (Key, Option<Value>) {
        (self.key(), Some(Value::Release(Box::new(self))))
    }

    /// Adds a failure, unless the record has too many.
    pub fn add_failure(&mut self, failure: Failure) {
        if self.failures.len() < MAX_FAILURES {
            self.failures.push(failure);
        }
    }

    /// Adds a note, unless the record has it or has too many.
    pub fn add_note(&mut self, note: String) {
        if self.notes.len() < MAX_NOTES && !self.notes.contains(&note) {
            self.notes.push(note);
        }
    }

    /// Returns true if the release has not ended.
    pub fn is_active(&self) -> bool {
        !matches!(self.phase, Phase::Ended(_))
    }

    /// Returns true if the release has started, and has not ended.
    pub fn is_running(&self) -> bool {
        matches!(self.phase, Phase::Running | Phase::Reverting(_))
    }

    /// Returns true if the release has done all that was requested.
    pub fn has_succeeded(&self) -> bool {
        matches!(
            self.phase,
            Phase::Ended(Outcome::Succeeded | Outcome::Applied)
        )
    }

    /// Returns true for an undo that creates services again. Their specs are in the manifest of the
    /// release [`Self::files_of`].
    pub fn restores_services(&self) -> bool {
        let mut steps = self.steps.iter();
        matches!(self.cause, Cause::Undo(_))
            && steps.any(|step| matches!(step.source, SpecSource::Manifest(_)))
    }

    /// Iterates over the names of the services that the release has removed.
    pub fn removed_services(&self) -> impl Iterator<Item = &str> {
        let removals = self.changes.iter().filter(|it| it.verb == Verb::Remove);
        removals.map(|change| change.name.as_str())
    }

    /// Returns true if the release has created, changed or removed a service.
    pub fn has_changed_services(&self) -> bool {
        if self.removed_services().next().is_some() {
            return true;
        }

        self.steps.iter().any(|step| {
            matches!(
                step.state,
                StepState::Created(_)
                    | StepState::Updated { .. }
                    | StepState::Reverted(_)
                    | StepState::NotReverted { .. }
            )
        })
    }

    /// Returns true if the release has rolled back one of its own updates.
    pub fn has_reverted_services(&self) -> bool {
        let mut steps = self.steps.iter();
        steps.any(|step| matches!(step.state, StepState::Reverted(_)))
    }
}
