//! The kinds of work that an agent does outside the core, and the changes that concern each.
//!
//! A background task of the agent *subscribes* to one kind. After a change that concerns the kind,
//! the core emits [`Effect::WorkChanged`](crate::state::io::Effect::WorkChanged), and the task reads its
//! current work with a query. The effect carries no data, so a change costs the core no query, and
//! a busy task reads only the latest state.
//!
//! Invariant: when a task's work changes, the effect follows. An effect without a change is
//! harmless. Work that also depends on the time needs a deadline in its task.

use peer_model::record::Key;
use std::time::Duration;

/// The pause between two selections of spare images. A selection visits every task.
const SPARE_IMAGES_PAUSE: Duration = Duration::from_secs(2);
/// The pause between two queries for crashes. It is short, because their containers may be removed.
const CRASHES_PAUSE: Duration = Duration::from_millis(100);

/// The shortest and the longest pause between two evaluations of the alerts.
const MIN_ALERTS_PAUSE: Duration = Duration::from_secs(1);
const MAX_ALERTS_PAUSE: Duration = Duration::from_secs(5);
/// Between those bounds, the pause is this multiple of the time of an evaluation.
const ALERTS_PAUSE_FACTOR: u32 = 100;
/// The pause between two queries for standbys, as a multiple of the time of one. It reads all specs.
const STANDBYS_PAUSE_FACTOR: u32 = 20;
/// The bound of that pause. The time of a query includes its wait for a busy agent.
const MAX_STANDBYS_PAUSE: Duration = Duration::from_secs(1);

/// A kind of work to which a task of the agent can subscribe.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum WorkKind {
    /// The leader's [jobs at the certificate authority](crate::Query::acme_jobs).
    Certificates,
    /// This node's [operations on repositories](crate::Query::assigned_operations), and whether it
    /// [needs restic](crate::Query::needs_restic).
    Backups,
    /// The [receivers](crate::Query::receivers) of alerts. The alerts also depend on the time.
    Alerts,
    /// This node's [spare copies](crate::Query::spare_images) of images, and its
    /// [disk pressure](crate::Query::has_disk_pressure).
    SpareImages,
    /// The [deletions](crate::Query::assigned_deletions) that this node has not confirmed.
    Deletions,
    /// The [conversions and copies](crate::Query::standby_work) of standby volumes.
    Standbys,
    /// The [port](crate::Query::api_port) on which every node serves the TCP API.
    ApiPort,
    /// The [crashes](crate::Query::local_crashes) of this node's tasks.
    Crashes,
}

/// A change of the core's state.
#[derive(Clone, Copy)]
pub(crate) enum Change<'a> {
    /// The record of this key was written or deleted.
    Record(&'a Key),
    /// A member's liveness has changed.
    Liveness,
    /// The cluster keys of this node may have changed, and with them the values that it can
    /// decrypt.
    Keyring,
    /// A report shows that a standby has become current, or no longer is.
    StandbyState,
}

impl WorkKind {
    /// All kinds.
    pub const ALL: [Self; 8] = [
        Self::Certificates,
        Self::Backups,
        Self::Alerts,
        Self::SpareImages,
        Self::Deletions,
        Self::Standbys,
        Self::ApiPort,
        Self::Crashes,
    ];

    /// Returns how long a task waits before it reads its work again, if the last query took
    /// `query_time`. The pause bounds the load of a costly query in a busy cluster.
    pub fn pause_after(self, query_time: Duration) -> Duration {
        match self {
            Self::Certificates | Self::Backups | Self::Deletions | Self::ApiPort => Duration::ZERO,
            Self::Alerts => {
                (query_time * ALERTS_PAUSE_FACTOR).clamp(MIN_ALERTS_PAUSE, MAX_ALERTS_PAUSE)
            }
            Self::SpareImages => SPARE_IMAGES_PAUSE,
            Self::Crashes => CRASHES_PAUSE,
            Self::Standbys => (query_time * STANDBYS_PAUSE_FACTOR).min(MAX_STANDBYS_PAUSE),
        }
    }

    /// Returns true if `change` can change the work of this kind.
    pub(crate) fn depends_on(self, change: Change<'_>) -> bool {
        match self {
            // The leader's controller plans these jobs, and reports their changes itself.
            Self::Certificates => false,
            Self::Backups => matches!(
                change,
                Change::Record(Key::Repository(_) | Key::RepositoryWork(_) | Key::Admission(_))
            ),
            Self::Alerts => matches!(
                change,
                Change::Keyring | Change::Record(Key::Receiver(_) | Key::Incidents(_))
            ),
            Self::SpareImages => match change {
                Change::Record(key) => is_read_for_spare_images(key),
                Change::Liveness | Change::Keyring => true,
                Change::StandbyState => false,
            },
            Self::Deletions => matches!(change, Change::Record(Key::Deletion(_) | Key::VoterSet)),
            Self::ApiPort => matches!(change, Change::Record(Key::ApiPort)),
            Self::Crashes => matches!(
                change,
                Change::Record(
                    Key::TaskStatus(_)
                        | Key::Task(_)
                        | Key::Service(_)
                        | Key::Revision(..)
                        | Key::NodeDescription(_)
                )
            ),
            Self::Standbys => matches!(
                change,
                Change::Liveness
                    | Change::StandbyState
                    | Change::Record(
                        Key::Volume(_)
                            | Key::JobRuns(..)
                            | Key::Service(_)
                            | Key::Revision(..)
                            | Key::NodeDescription(_)
                            | Key::NodeName(_)
                    )
            ),
        }
    }
}

/// Returns true for the records of the images in use, and of the nodes that could hold them.
fn is_read_for_spare_images(key: &Key) -> bool {
    matches!(
        key,
        Key::Service(_)
            | Key::Revision(..)
            | Key::Rollout(_)
            | Key::Task(_)
            | Key::TaskStatus(_)
            | Key::PushedImage(_)
            | Key::NodeDescription(_)
            | Key::NodeSpec(_)
            | Key::Admission(_)
            | Key::RemovedNodes(_)
            | Key::DiskPressure(_)
    )
}
