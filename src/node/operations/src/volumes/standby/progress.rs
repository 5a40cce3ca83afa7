//! The results of the standbys' [rounds](super::follower), from which this node's reports are made.

use crate::volumes::VolumeService;
use parking_lot::Mutex;
use peer_engine::volumes::CopyRole;
use peer_io_util::clock::Clock;
use peer_model::time::{MonoTime, Now, WallTime};
use peer_model::volumes::standby::{CopyId, SnapshotReport, StandbyFault, StandbyReport};
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;
use tokio::sync::Notify;

/// Stands in a report for a standby that could not be created. That report has no snapshot.
const NO_COPY: CopyId = CopyId(0);

/// The results of the rounds, by primary.
pub struct Progress {
    pub(super) clock: Clock,
    standbys: Mutex<BTreeMap<CopyId, StandbyProgress>>,
    /// Signals a change that the other nodes should receive at once.
    pub(super) changed: Notify,
    /// Keeps two rounds from creating a standby each.
    pub(super) creation: tokio::sync::Mutex<()>,
}

#[derive(Default)]
pub(super) struct StandbyProgress {
    pub(super) snapshot: Option<LatestSnapshot>,
    /// The failure of the latest round, while the standby has a follower.
    fault: Option<StandbyFault>,
    pub(super) rejected_streams: u32,
}

pub(super) struct LatestSnapshot {
    pub(super) volumes: BTreeSet<String>,
    pub(super) requested: RequestTime,
}

/// When this node requested a snapshot.
pub(super) enum RequestTime {
    ThisRun(MonoTime),
    /// Only the wall clock spans a reboot. It may still be corrected, so it is read each time.
    EarlierRun(WallTime),
}

impl LatestSnapshot {
    fn report(&self, now: Now) -> SnapshotReport {
        let age = match self.requested {
            RequestTime::ThisRun(at) => now.mono.since(at),
            // A time in the future counts by its distance too, so that it hides no lag.
            RequestTime::EarlierRun(at) => Duration::from_millis(now.wall.0.abs_diff(at.0)),
        };

        SnapshotReport {
            volumes: self.volumes.clone(),
            age,
        }
    }
}

impl Default for Progress {
    fn default() -> Self {
        Self {
            clock: Clock::new(),
            standbys: Mutex::default(),
            changed: Notify::new(),
            creation: tokio::sync::Mutex::default(),
        }
    }
}

impl Progress {
    pub(super) fn update<T>(
        &self,
        source: CopyId,
        change: impl FnOnce(&mut StandbyProgress) -> T,
    ) -> T {
        change(self.standbys.lock().entry(source).or_default())
    }

    pub(super) fn set_fault(&self, source: CopyId, fault: Option<StandbyFault>) {
        self.update(source, |standby| standby.fault = fault);
        self.changed.notify_one();
    }

    /// Returns true if this node has no space for the standby of `source`.
    pub(super) fn is_full(&self, source: CopyId) -> bool {
        let standbys = self.standbys.lock();
        let fault = standbys.get(&source).and_then(|state| state.fault.as_ref());
        fault == Some(&StandbyFault::Full)
    }

    /// Forgets the snapshot of a standby that was deleted.
    pub(super) fn forget_snapshot(&self, source: CopyId) {
        self.update(source, |standby| standby.snapshot = None);
    }
}

impl VolumeService {
    /// Returns the state of all standbys on this node, and of those that it has failed to create.
    pub(super) async fn standby_reports(&self) -> Vec<StandbyReport> {
        let mut copies = BTreeMap::new();
        for (copy, local) in self.volumes.copies().await {
            if let CopyRole::Standby { source } = local.role {
                self.load_snapshot(copy, source).await;
                copies.insert(source, copy);
            }
        }

        let now = self.standby_progress.clock.now();
        let mut standbys = self.standby_progress.standbys.lock();
        standbys.retain(|source, state| copies.contains_key(source) || state.fault.is_some());

        let mut reports = Vec::new();
        for (source, state) in standbys.iter() {
            let copy = copies.get(source).copied();
            let snapshot = state.snapshot.as_ref().filter(|_| copy.is_some());
            reports.push(StandbyReport {
                copy: copy.unwrap_or(NO_COPY),
                source: *source,
                snapshot: snapshot.map(|snapshot| snapshot.report(now)),
                fault: state.fault.clone(),
            });
        }
        reports
    }

    /// Reads the latest snapshot of a standby that has had no round since the agent started.
    async fn load_snapshot(&self, copy: CopyId, source: CopyId) {
        let progress = &self.standby_progress;
        if progress.update(source, |standby| standby.snapshot.is_some()) {
            return;
        }
        let Ok(Some(latest)) = self.volumes.latest_snapshot(copy).await else {
            return;
        };

        let latest = LatestSnapshot {
            volumes: latest.volumes.into_keys().collect(),
            requested: RequestTime::EarlierRun(latest.requested),
        };
        progress.update(source, |standby| {
            standby.snapshot.get_or_insert(latest);
        });
    }
}
