//! The fate of the copies that are no longer a primary or an assigned standby.
//!
//! # Invariants
//!
//! - A copy is deleted without an operator only if the current primary has all of its writes, and
//!   has a current standby, needs none, or cannot get one because of that copy.
//! - Every decision is confirmed by a quorum before it changes anything.

use super::Work;
use crate::volumes::{VolumeError, VolumeService};
use peer_core::view::{RequestedStorage, StandbyWork};
use peer_engine::volumes::{CopyRole, LocalCopy, OwnName, VolumeUse};
use peer_io_util::clock::aligned_interval;
use peer_model::ids::NodeId;
use peer_model::problem::{ConditionKind, NodeProblem, Subject};
use peer_model::time::WallTime;
use peer_model::volumes::standby::CopyId;
use std::collections::BTreeMap;
use std::time::Duration;

/// The pause between two visits of all copies.
const CLEANUP_INTERVAL: Duration = Duration::from_secs(2);

/// A change of a standby that has no follower.
#[derive(Debug, PartialEq, Eq)]
enum StandbyStep {
    /// It becomes readable, and stays until an operator deletes it.
    Keep,
    Delete,
}

/// A change of a volume in a writable copy.
#[derive(Debug, PartialEq, Eq)]
enum VolumeStep {
    /// The volume gets this state.
    Retire(VolumeUse),
    Delete,
}

impl VolumeService {
    /// Visits the copies until the agent stops, and reports those that are kept.
    pub(super) async fn clean_up_copies(self) {
        let mut reported = Vec::new();
        let mut ticks = aligned_interval(CLEANUP_INTERVAL);

        while self.volumes.recover_copies().await.is_err() {
            ticks.tick().await;
        }

        loop {
            ticks.tick().await;

            for (id, copy) in self.volumes.copies().await {
                if let Err(error) = self.clean_up_copy(id, &copy).await {
                    tracing::debug!(copy = %id, %error, "cannot clean up a copy; retrying later");
                }
            }

            let problems = self.kept_copies().await;
            if problems != reported {
                let reporter = self.agent.condition().problems();
                reporter.set(ConditionKind::StandbyCopyKept, problems.clone());
                reported = problems;
            }
        }
    }

    async fn clean_up_copy(&self, id: CopyId, copy: &LocalCopy) -> Result<(), VolumeError> {
        if let CopyRole::Standby { source } = copy.role {
            return self.clean_up_standby(id, source).await;
        }

        // Its creation was interrupted.
        if copy.volumes.is_empty() {
            return Ok(self.volumes.delete_unused_copy(id, copy.role).await?);
        }

        let work = self.standby_work().await?;
        for name in copy.volumes.keys() {
            // A running conversion owns the volume's state.
            if let Some(_converting) = self.conversions.lock(name, Duration::ZERO).await {
                let discarded = self.volumes.discard_conversion(name).await;
                self.clean_up_volume(id, name, &work).await?;
                discarded?;
            }
        }

        let mut replications = work.values().filter_map(|item| item.binding.replication);
        if !replications.any(|state| state.primary == id && state.standby.is_some()) {
            self.volumes.delete_sent_snapshots(id).await?;
        }
        Ok(self.volumes.delete_released_snapshots(id).await?)
    }

    async fn clean_up_standby(&self, id: CopyId, source: CopyId) -> Result<(), VolumeError> {
        if is_assigned(id, source, self.node, &self.standby_work().await?) {
            return Ok(());
        }

        // This waits for a round that has not noticed its end yet.
        let mut latest = None;
        if self.volumes.has_image(id).await? {
            latest = self.volumes.expect_snapshot(id).await?.latest;
        }
        let volumes = latest.map(|latest| latest.volumes).unwrap_or_default();

        let work = self.confirmed_standby_work().await?;
        if is_assigned(id, source, self.node, &work) {
            return Ok(());
        }

        match standby_step(source, &volumes, &work, |item| self.is_dispensable(item)) {
            Some(StandbyStep::Keep) => self.volumes.make_writable(id, VolumeUse::Kept).await?,
            Some(StandbyStep::Delete) => {
                let role = CopyRole::Standby { source };
                self.volumes.delete_unused_copy(id, role).await?;
            }
            None => {}
        }
        Ok(())
    }

    async fn clean_up_volume(
        &self,
        id: CopyId,
        name: &str,
        work: &Work,
    ) -> Result<(), VolumeError> {
        if self.volume_step(id, name, work).await?.is_none() {
            return Ok(());
        }

        let work = self.confirmed_standby_work().await?;
        match self.volume_step(id, name, &work).await? {
            Some(VolumeStep::Retire(state)) => self.volumes.retire(id, name, state).await?,
            Some(VolumeStep::Delete) => self.volumes.delete_from_copy(id, name).await?,
            None => {}
        }
        Ok(())
    }

    /// Returns the next change of the volume `name` in the writable copy `id`.
    async fn volume_step(
        &self,
        id: CopyId,
        name: &str,
        work: &Work,
    ) -> Result<Option<VolumeStep>, VolumeError> {
        let copies = self.volumes.copies().await;
        let Some(state) = copies.get(&id).and_then(|copy| copy.volumes.get(name)) else {
            return Ok(None);
        };

        let item = work.get(name);
        let replication = item.and_then(|item| item.binding.replication);
        if replication.is_some_and(|replication| replication.primary == id) {
            return Ok(None);
        }

        let is_deleted = match (state, item) {
            (VolumeUse::Promoted, _) => return Ok(Some(VolumeStep::Retire(VolumeUse::Kept))),
            (VolumeUse::InUse | VolumeUse::Converted, Some(item))
                if item.binding.node != self.node =>
            {
                let is_superseded = replication.is_some_and(|state| state.contains_writes_of(id));
                let state = if is_superseded {
                    VolumeUse::Superseded
                } else {
                    VolumeUse::Kept
                };
                return Ok(Some(VolumeStep::Retire(state)));
            }
            // An operator has released the lost volume, and a task needs a new one.
            (VolumeUse::InUse, Some(item)) => {
                item.binding.is_unused && !self.volumes.has_image(id).await?
            }
            (VolumeUse::ConvertedBack, _) => true,
            (VolumeUse::Superseded, Some(item)) => self.is_dispensable(item),
            (VolumeUse::Superseded, None) => return Ok(Some(VolumeStep::Retire(VolumeUse::Kept))),
            (VolumeUse::Kept, _) => self.volumes.is_given_up(id, name).await?,
            (VolumeUse::InUse, None) | (VolumeUse::Abandoned | VolumeUse::Converted, _) => false,
        };
        Ok(is_deleted.then_some(VolumeStep::Delete))
    }

    /// Returns true if the volume of `item` needs no older copy on this node.
    fn is_dispensable(&self, item: &StandbyWork) -> bool {
        // The primary may be lost, and an older copy is better than none.
        if item.addr.is_none() {
            return false;
        }

        match item.binding.replication {
            Some(state) => item.is_protected || self.standby_progress.is_full(state.primary),
            None => !matches!(item.storage, RequestedStorage::Standby { .. }),
        }
    }

    /// Provides the view of a volume that is in use. Returns true if other data has taken its name.
    async fn is_name_taken(&self, id: CopyId, name: &str) -> bool {
        // A conversion writes under that name.
        let Some(_converting) = self.conversions.lock(name, Duration::ZERO).await else {
            return false;
        };
        // An import replaces the volume.
        let Some(_transferring) = self.locks.lock(name, Duration::ZERO).await else {
            return false;
        };

        self.volumes.primary_of(name).await == Some(id)
            && self.volumes.provide_view(id, name).await == Ok(OwnName::OutdatedVolume)
    }

    /// Returns a problem for each volume that only an operator can delete.
    async fn kept_copies(&self) -> Vec<NodeProblem> {
        let mut problems = Vec::new();

        for (id, copy) in self.volumes.copies().await {
            for (name, state) in &copy.volumes {
                if *state == VolumeUse::Kept && self.volumes.has_image(id).await != Ok(false) {
                    problems.push(kept_copy(id, name));
                }
                if *state == VolumeUse::InUse && self.is_name_taken(id, name).await {
                    problems.push(outdated_volume(name));
                }
            }
        }
        problems
    }
}

/// Returns true if the standby `id` of `source` on `node` is assigned, or is being promoted.
fn is_assigned(id: CopyId, source: CopyId, node: NodeId, work: &Work) -> bool {
    let mut replications = work.values().filter_map(|item| item.binding.replication);
    replications.any(|state| {
        state.primary == id || (state.primary == source && state.standby == Some(node))
    })
}

/// Returns the next change of an unassigned standby of `source`. `volumes` has those of its latest
/// snapshot, each with the time of its binding.
fn standby_step(
    source: CopyId,
    volumes: &BTreeMap<String, WallTime>,
    work: &Work,
    is_dispensable: impl Fn(&StandbyWork) -> bool,
) -> Option<StandbyStep> {
    let mut step = Some(StandbyStep::Delete);

    for (name, since) in volumes {
        let Some(item) = work.get(name) else {
            return Some(StandbyStep::Keep);
        };

        // The conversion of a restored cluster may name the same primary again.
        let binding = &item.binding;
        if binding.replication.is_none() && matches!(item.storage, RequestedStorage::Standby { .. })
        {
            return None;
        }

        // An import, a failover to another standby, or a release has replaced the data.
        let is_continued = binding
            .replication
            .is_some_and(|state| state.contains_writes_of(source));
        if !is_continued && binding.since != *since {
            return Some(StandbyStep::Keep);
        }

        if !is_dispensable(item) {
            step = None;
        }
    }
    step
}

fn kept_copy(id: CopyId, volume: &str) -> NodeProblem {
    let name = id.engine_name(volume);
    NodeProblem::warning(
        ConditionKind::StandbyCopyKept,
        "a former copy of it is kept, which may have writes that the current data lacks",
        format!(
            "on that node, read it as the Docker volume {name}, and then delete it with `docker ps \
             -aq --filter volume={name} | xargs -r docker rm; docker volume rm {name}`"
        ),
    )
    .about(Subject::volume(volume))
}

fn outdated_volume(volume: &str) -> NodeProblem {
    NodeProblem::warning(
        ConditionKind::StandbyCopyKept,
        "the Docker volume of this name has outdated data, which `docker run` would mount",
        format!(
            "on that node, delete it with `docker ps -aq --filter volume={volume} | xargs -r docker \
             rm; docker volume rm {volume}`"
        ),
    )
    .about(Subject::volume(volume))
}

#[cfg(test)]
mod tests {
    use super::*;
    use peer_model::record::Hlc;
    use peer_model::volumes::VolumeBinding;
    use peer_model::volumes::standby::{EpochOrigin, Replication};

    const SOURCE: CopyId = CopyId(1);
    const BOUND: WallTime = WallTime(10);

    /// Returns the step for a standby of [`SOURCE`], whose volume now has this binding.
    fn step(
        replication: Option<Replication>,
        since: WallTime,
        is_safe: bool,
    ) -> Option<StandbyStep> {
        let item = StandbyWork {
            binding: VolumeBinding {
                name: "db".into(),
                node: NodeId::from_u128(1),
                hold: None,
                is_unused: false,
                since,
                separate: Default::default(),
                replication,
            },
            version: Hlc(1),
            hostname: "node1".into(),
            addr: None,
            storage: RequestedStorage::Plain,
            revision: None,
            is_protected: false,
        };
        let volumes = [("db".to_owned(), BOUND)].into();
        standby_step(SOURCE, &volumes, &[("db".into(), item)].into(), |_| is_safe)
    }

    #[test]
    fn standby_is_deleted_only_if_the_current_data_has_its_writes() {
        let later = WallTime(20);
        let first = Replication::new(SOURCE);
        let handed_over = first.promoted(CopyId(2), EpochOrigin::Handover { from: SOURCE });
        let origin = EpochOrigin::Failover {
            from: NodeId::from_u128(2),
            age: Duration::ZERO,
        };
        let failed_over = first.promoted(CopyId(2), origin);

        assert_eq!(step(Some(first), BOUND, false), None);
        assert_eq!(step(Some(first), BOUND, true), Some(StandbyStep::Delete));
        assert_eq!(step(None, BOUND, true), Some(StandbyStep::Delete));
        assert_eq!(
            step(Some(handed_over), later, true),
            Some(StandbyStep::Delete)
        );
        assert_eq!(
            step(Some(failed_over), later, true),
            Some(StandbyStep::Keep)
        );
        assert_eq!(step(None, later, true), Some(StandbyStep::Keep));

        let volumes = [("db".to_owned(), BOUND)].into();
        let released = standby_step(SOURCE, &volumes, &Work::new(), |_| true);
        assert_eq!(released, Some(StandbyStep::Keep));
    }
}
