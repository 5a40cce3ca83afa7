//! The selection of the volumes that this node must convert, and the reports of failures.
//!
//! A conversion is derived from the bindings, the specs and the ledger alone. After a crash, the
//! same one is therefore selected again, or only its last step.

use super::Work;
use crate::volumes::{Coordinator, VolumeError, VolumeService};
use peer_core::io::{Event, RequestError};
use peer_core::view::{RequestedStorage, StandbyWork};
use peer_engine::volumes::{ConversionTarget, LocalCopy, VolumeUse};
use peer_model::ids::NodeId;
use peer_model::problem::{ConditionKind, NodeProblem, Subject};
use peer_model::record::RevisionId;
use peer_model::time::WallTime;
use peer_model::volumes::standby::CopyId;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep_until};

/// The pause after a failure that may end by itself, such as the loss of the quorum.
const BRIEF_PAUSE: Duration = Duration::from_secs(2);
/// The number of such failures after which a conversion is reported as failed.
const MAX_BRIEF_FAILURES: u32 = 5;
/// The pause after any other failure. The next attempt may stop the task again.
const LONG_PAUSE: Duration = Duration::from_secs(10 * 60);

/// Volumes that are converted together, with one stop of their tasks.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Conversion {
    /// The volumes whose binding changes, each with the time of that binding.
    pub volumes: BTreeMap<String, WallTime>,
    /// Those whose data is not in the target yet.
    pub copied: Vec<String>,
    pub target: ConversionTarget,
    /// The latest revision of the services that request it.
    revision: Option<RevisionId>,
}

impl Conversion {
    /// Returns true if both have the same effect, whichever deploy has requested them.
    pub fn is_same_change(&self, other: &Self) -> bool {
        self.volumes == other.volumes && self.copied == other.copied && self.target == other.target
    }

    fn overlaps(&self, other: &Self) -> bool {
        let mut names = self.volumes.keys();
        names.any(|name| other.volumes.contains_key(name))
    }
}

/// The inputs from which the conversions of one node follow.
pub(super) struct Selection<'a> {
    pub node: NodeId,
    pub work: &'a Work,
    pub copies: &'a BTreeMap<CopyId, LocalCopy>,
}

impl Selection<'_> {
    /// Returns the conversions that are due. No volume is in two of them.
    pub fn conversions(&self) -> Vec<Conversion> {
        let mut conversions = Vec::new();
        let mut leaving: BTreeMap<CopyId, Vec<&StandbyWork>> = BTreeMap::new();

        for item in self.work.values() {
            if item.binding.node != self.node {
                continue;
            }

            if let Some(primary) = self.primary_to_leave(item) {
                leaving.entry(primary).or_default().push(item);
            } else if let RequestedStorage::Standby { group } = &item.storage
                && group.first() == Some(&item.binding.name)
            {
                conversions.extend(self.to_standby(group));
            }
        }

        for items in leaving.into_values() {
            let is_copied = |item: &StandbyWork| self.local_primary(item).is_some();
            conversions.push(conversion(&items, ConversionTarget::Plain, is_copied));
        }
        conversions
    }

    /// Returns the primary from which the volume of `item` must be converted back, if there is one.
    fn primary_to_leave(&self, item: &StandbyWork) -> Option<CopyId> {
        let primary = self.primary(item)?;
        let copy = self.copies.get(&primary);
        let state = copy.and_then(|copy| copy.volumes.get(&item.binding.name));

        // Only the change of the binding is left.
        if state == Some(&VolumeUse::ConvertedBack) {
            return Some(primary);
        }
        // The volume is being promoted, or its data is lost.
        if self.local_primary(item) != Some(primary) {
            return None;
        }

        match &item.storage {
            RequestedStorage::Plain => Some(primary),
            // A task has gained the volume of another set. It joins this one in a second step.
            RequestedStorage::Standby { group } => {
                (self.primary_of_group(group) != Some(primary)).then_some(primary)
            }
            RequestedStorage::Unchanged => None,
        }
    }

    /// Returns the conversion that puts all volumes of a `group` into one primary, if one is due.
    fn to_standby(&self, group: &BTreeSet<String>) -> Option<Conversion> {
        let mut pending = Vec::new();
        for name in group {
            // The task waits until an operator has brought its volumes together.
            let item = self.work.get(name)?;
            if item.binding.node != self.node || self.primary_to_leave(item).is_some() {
                return None;
            }

            if item.binding.replication.is_none() {
                pending.push(item);
            }
        }
        if pending.is_empty() {
            return None;
        }

        let target = match self.primary_of_group(group) {
            Some(primary) => ConversionTarget::Primary(primary),
            None => ConversionTarget::NewPrimary,
        };
        let is_copied = |item: &StandbyWork| self.local_primary(item).is_none();
        Some(conversion(&pending, target, is_copied))
    }

    fn primary_of_group(&self, group: &BTreeSet<String>) -> Option<CopyId> {
        let mut items = group.iter().filter_map(|name| self.work.get(name));
        items.find_map(|item| self.primary(item))
    }

    /// Returns the primary that the binding names, or else the one that has the volume's data.
    fn primary(&self, item: &StandbyWork) -> Option<CopyId> {
        let named = item.binding.replication.map(|state| state.primary);
        named.or_else(|| self.local_primary(item))
    }

    fn local_primary(&self, item: &StandbyWork) -> Option<CopyId> {
        let mut copies = self.copies.iter();
        let (id, _) = copies.find(|(_, copy)| {
            let mut names = copy.volumes_in_use();
            names.any(|name| *name == item.binding.name)
        })?;
        Some(*id)
    }
}

fn conversion(
    items: &[&StandbyWork],
    target: ConversionTarget,
    is_copied: impl Fn(&StandbyWork) -> bool,
) -> Conversion {
    let bindings = items.iter().map(|item| &item.binding);
    let copied = items.iter().filter(|item| is_copied(item));

    Conversion {
        volumes: bindings
            .map(|binding| (binding.name.clone(), binding.since))
            .collect(),
        copied: copied.map(|item| item.binding.name.clone()).collect(),
        target,
        revision: items.iter().filter_map(|item| item.revision).max(),
    }
}

/// A conversion that has been started.
struct Attempt {
    conversion: Conversion,
    state: AttemptState,
    brief_failures: u32,
}

enum AttemptState {
    Running,
    /// It has failed, and is repeated at this time without a report.
    Paused(Instant),
    /// It has failed for this reason, and is repeated at this time.
    Failed(String, Instant),
}

impl AttemptState {
    fn retry_at(&self) -> Option<Instant> {
        match self {
            Self::Running => None,
            Self::Paused(at) | Self::Failed(_, at) => Some(*at),
        }
    }
}

/// Starts the conversions of this node, and repeats those that have failed.
pub(super) struct Conversions {
    service: VolumeService,
    coordinator: Arc<Coordinator>,
    attempts: Vec<Attempt>,
    tasks: JoinSet<(Conversion, Result<(), VolumeError>)>,
    reported: Vec<NodeProblem>,
}

impl Conversions {
    pub fn new(service: VolumeService, coordinator: Arc<Coordinator>) -> Self {
        Self {
            service,
            coordinator,
            attempts: Vec::new(),
            tasks: JoinSet::new(),
            reported: Vec::new(),
        }
    }

    pub async fn run(mut self, mut changes: watch::Receiver<Work>) -> Result<(), RequestError> {
        loop {
            // A promotion changes only the ledger, so a node with copies also polls.
            let copies = self.service.volumes.copies().await;
            let retries = self
                .attempts
                .iter()
                .filter_map(|each| each.state.retry_at());
            let poll_at = (!copies.is_empty()).then(|| Instant::now() + BRIEF_PAUSE);
            let wake_at = retries.chain(poll_at).min();

            tokio::select! {
                Ok(()) = changes.changed() => {}
                Some(Ok((conversion, result))) = self.tasks.join_next() => {
                    self.record_result(&conversion, result);
                }
                () = sleep_until(wake_at.unwrap_or_else(Instant::now)), if wake_at.is_some() => {}
                else => return Ok(()),
            }

            let due = self
                .service
                .due_conversions(&self.service.standby_work().await?)
                .await;
            self.start(due);
            self.report_failures().await?;
        }
    }

    /// Starts those of the `due` conversions that are neither running nor paused.
    fn start(&mut self, due: Vec<Conversion>) {
        // A new deploy or new data ends the pause.
        self.attempts.retain(|attempt| {
            matches!(attempt.state, AttemptState::Running) || due.contains(&attempt.conversion)
        });

        for conversion in due {
            let mut attempts = self.attempts.iter_mut();
            match attempts.find(|attempt| attempt.conversion.overlaps(&conversion)) {
                Some(attempt)
                    if attempt
                        .state
                        .retry_at()
                        .is_some_and(|at| at <= Instant::now()) =>
                {
                    attempt.state = AttemptState::Running;
                }
                Some(_) => continue,
                None => self.attempts.push(Attempt {
                    conversion: conversion.clone(),
                    state: AttemptState::Running,
                    brief_failures: 0,
                }),
            }

            let service = self.service.clone();
            let coordinator = self.coordinator.clone();
            self.tasks.spawn(async move {
                let result = service.convert(&conversion, coordinator).await;
                (conversion, result)
            });
        }
    }

    fn record_result(&mut self, conversion: &Conversion, result: Result<(), VolumeError>) {
        let volumes = Vec::from_iter(conversion.volumes.keys().map(String::as_str)).join(", ");
        let Err(error) = result else {
            tracing::info!(volumes, "the volumes are converted");
            self.attempts
                .retain(|attempt| attempt.conversion != *conversion);
            return;
        };
        tracing::warn!(volumes, %error, "cannot convert the volumes");

        let mut attempts = self.attempts.iter_mut();
        let Some(attempt) = attempts.find(|attempt| attempt.conversion == *conversion) else {
            return;
        };

        // The wait for a quorum or for a job has a condition of its own, and no time limit.
        let is_waiting = matches!(
            error,
            VolumeError::Request(RequestError::NoQuorum { .. }) | VolumeError::JobRunning { .. }
        );
        if !is_waiting {
            attempt.brief_failures += 1;
        }
        attempt.state = if error.may_end_soon() && attempt.brief_failures < MAX_BRIEF_FAILURES {
            AttemptState::Paused(Instant::now() + BRIEF_PAUSE)
        } else {
            AttemptState::Failed(error.to_string(), Instant::now() + LONG_PAUSE)
        };
    }

    /// Reports the failures in order, because the core relies on seeing the end of each.
    async fn report_failures(&mut self) -> Result<(), RequestError> {
        let kind = ConditionKind::StandbyConversionFailed;

        let mut problems = Vec::new();
        for attempt in &self.attempts {
            let AttemptState::Failed(reason, _) = &attempt.state else {
                continue;
            };

            for name in attempt.conversion.volumes.keys() {
                let cause = format!("the conversion failed: {reason}");
                let fix = "its data is unchanged: remove the cause, and run `peer service update \
                           --force` for its service";
                let problem = NodeProblem::error(kind.clone(), cause, fix);
                problems.push(problem.about(Subject::volume(name)));
            }
        }

        if problems != self.reported {
            self.reported.clone_from(&problems);
            let event = Event::Problems { kind, problems };
            self.service.agent.report(event).await?;
        }
        Ok(())
    }
}

impl VolumeService {
    pub(super) async fn due_conversions(&self, work: &Work) -> Vec<Conversion> {
        let selection = Selection {
            node: self.node,
            work,
            copies: &self.volumes.copies().await,
        };
        selection.conversions()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use peer_engine::volumes::CopyRole;
    use peer_model::record::Hlc;
    use peer_model::volumes::VolumeBinding;
    use peer_model::volumes::standby::Replication;

    const NODE: NodeId = NodeId::from_u128(1);

    /// A volume of one task: the primary that its binding names, and its state in a local copy.
    struct Volume(&'static str, Option<u64>, Option<(u64, VolumeUse)>);

    /// Describes the conversions of `volumes` for a service with or without the label.
    fn select(has_label: bool, volumes: &[Volume]) -> Vec<String> {
        let group = volumes.iter().map(|volume| volume.0.to_owned()).collect();
        let storage = if has_label {
            RequestedStorage::Standby { group }
        } else {
            RequestedStorage::Plain
        };

        let mut work = Work::new();
        let mut copies = BTreeMap::new();
        for Volume(name, named, local) in volumes {
            let item = StandbyWork {
                binding: VolumeBinding {
                    name: (*name).into(),
                    node: NODE,
                    hold: None,
                    is_unused: false,
                    since: WallTime(1),
                    separate: Default::default(),
                    replication: named.map(|id| Replication::new(CopyId(id))),
                },
                version: Hlc(1),
                hostname: String::new(),
                addr: None,
                storage: storage.clone(),
                revision: None,
                is_protected: false,
            };
            work.insert((*name).into(), item);

            if let Some((id, state)) = local {
                let copy = copies.entry(CopyId(*id)).or_insert(LocalCopy {
                    role: CopyRole::Writable,
                    volumes: BTreeMap::new(),
                });
                copy.volumes.insert((*name).into(), *state);
            }
        }

        let selection = Selection {
            node: NODE,
            work: &work,
            copies: &copies,
        };
        let describe = |each: Conversion| {
            let names = Vec::from_iter(each.volumes.keys());
            format!("{names:?} to {:?}, copying {:?}", each.target, each.copied)
        };
        selection.conversions().into_iter().map(describe).collect()
    }

    fn converted(name: &'static str, id: u64) -> Volume {
        Volume(name, Some(id), Some((id, VolumeUse::InUse)))
    }

    #[test]
    fn volumes_of_a_task_end_in_one_primary() {
        let plain = |name| Volume(name, None, None);

        assert_eq!(
            select(true, &[plain("a"), plain("b")]),
            [r#"["a", "b"] to NewPrimary, copying ["a", "b"]"#]
        );
        assert_eq!(
            select(true, &[plain("a"), converted("b", 7)]),
            [r#"["a"] to Primary(CopyId(7)), copying ["a"]"#]
        );
        assert_eq!(
            select(true, &[converted("a", 7), converted("b", 8)]),
            [r#"["b"] to Plain, copying ["b"]"#]
        );
        assert!(select(true, &[converted("a", 7), converted("b", 7)]).is_empty());
    }

    #[test]
    fn interrupted_conversion_copies_nothing_twice() {
        let switched = || Volume("a", None, Some((7, VolumeUse::Converted)));
        assert_eq!(
            select(true, &[switched()]),
            [r#"["a"] to Primary(CopyId(7)), copying []"#]
        );
        assert_eq!(
            select(false, &[switched()]),
            [r#"["a"] to Plain, copying ["a"]"#]
        );

        for has_label in [true, false] {
            let switched_back = Volume("a", Some(7), Some((7, VolumeUse::ConvertedBack)));
            assert_eq!(
                select(has_label, &[switched_back]),
                [r#"["a"] to Plain, copying []"#]
            );
        }
    }

    #[test]
    fn lost_primary_is_not_converted_back() {
        let former = Volume("a", Some(8), Some((7, VolumeUse::InUse)));
        assert!(select(false, &[former]).is_empty());
        assert!(select(false, &[Volume("a", Some(8), None)]).is_empty());
    }
}
