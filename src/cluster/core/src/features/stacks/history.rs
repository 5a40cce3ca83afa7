//! The releases of one stack: which of them are active, and which one the stack runs.

use super::storage::delete_parts;
use crate::state::cluster::Changes;
use peer_model::limits::MAX_RELEASES;
use peer_model::stacks::{Cause, Outcome, Phase, Release, Section};
use peer_model::time::WallTime;
use peer_store::Store;

/// The kept releases of a stack, oldest first.
pub struct History<'a> {
    releases: Vec<&'a Release>,
    store: &'a Store,
}

impl<'a> History<'a> {
    /// Reads the releases of `stack`.
    pub fn of(stack: &str, store: &'a Store) -> Self {
        let releases = store.releases(stack).collect();
        Self { releases, store }
    }

    /// Iterates over the releases.
    pub fn newest_first(&self) -> impl Iterator<Item = &'a Release> {
        self.releases.iter().rev().copied()
    }

    /// Returns the release that has started and has not ended.
    pub fn running(&self) -> Option<&'a Release> {
        self.newest_first().find(|release| release.is_running())
    }

    /// Returns the release that starts next.
    pub fn waiting(&self) -> Option<&'a Release> {
        let mut releases = self.newest_first();
        releases.find(|release| release.phase == Phase::Waiting)
    }

    /// Returns true if a release is running or waiting.
    pub fn is_busy(&self) -> bool {
        self.newest_first().any(Release::is_active)
    }

    /// Returns the latest ended release whose changes remain.
    pub fn in_force(&self) -> Option<&'a Release> {
        self.newest_first().find(|release| is_in_force(release))
    }

    /// Like [`Self::in_force`], as it was before the release with this number.
    pub fn in_force_before(&self, number: u64) -> Option<&'a Release> {
        let mut releases = self.newest_first();
        releases.find(|release| release.number < number && is_in_force(release))
    }

    /// Returns the release whose manifest has the stack's current files.
    pub fn current_files(&self) -> Option<&'a Release> {
        self.files_of(self.in_force()?)
    }

    /// Returns the release whose manifest has the files of `release`, if it is kept.
    pub fn files_of(&self, release: &Release) -> Option<&'a Release> {
        self.store.release(&release.stack, release.files_of?)
    }

    /// Returns the kept release that has written all services of `release`. A release of variables
    /// writes only some, and its success shows nothing about the others.
    pub fn whole_release_of(&self, mut release: &'a Release) -> &'a Release {
        while let Cause::Variables(_) = release.cause
            && let Some(earlier) = self.in_force_before(release.number)
            && let Some(source) = self.files_of(earlier)
        {
            release = source;
        }
        release
    }

    /// Returns true for an active release, the one that the stack runs, and the last successful
    /// one, however many releases have failed since.
    pub fn is_needed(&self, release: &Release) -> bool {
        let last_success = self.newest_first().find(|release| release.has_succeeded());
        let needed = [self.in_force(), self.current_files(), last_success];

        let mut numbers = needed.into_iter().flatten().map(|it| it.number);
        release.is_active() || numbers.any(|number| number == release.number)
    }

    /// Returns the deletions that make room for one more release.
    pub fn trim(&self) -> Changes {
        self.newest_first()
            .skip(MAX_RELEASES - 1)
            .filter(|release| !self.is_needed(release))
            .flat_map(|release| delete(release, self.store))
            .collect()
    }

    /// Returns the deletions of all releases.
    pub fn clear(&self) -> Changes {
        let releases = self.newest_first();
        Changes::from_iter(releases.flat_map(|release| delete(release, self.store)))
    }
}

fn is_in_force(release: &Release) -> bool {
    if release.is_active() || release.has_reverted_services() {
        return false;
    }

    release.has_succeeded() || release.has_changed_services()
}

fn delete(release: &Release, store: &Store) -> Changes {
    let mut changes = delete_parts(release.id, &[Section::Manifest, Section::Contents], store);
    changes.push((release.key(), None));
    changes
}

/// Returns the changes that end a release.
pub fn end(mut release: Release, outcome: Outcome, store: &Store, now: WallTime) -> Changes {
    release.phase = Phase::Ended(outcome);
    release.ended = Some(now);

    let mut changes = delete_parts(release.id, &[Section::Contents], store);
    changes.push(release.into_change());
    changes
}
