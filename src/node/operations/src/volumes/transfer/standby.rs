//! The steps of a transfer that promote a standby. [`peer_model::volumes::standby`] has the terms.
//!
//! A handover is a move whose destination already has nearly all data. It waits for that while the
//! tasks run, and sends only the last snapshot under the hold. A forced failover copies nothing.

use super::{Method, PlannedCopy, PreCopyPlan, Source, Transfer, TransferReport};
use crate::volumes::coordinator::exchange;
use crate::volumes::hold::{Holds, MAX_STOP_TIMEOUT};
use crate::volumes::placement::{check_node, same_set};
use crate::volumes::protocol::{Message, Request, unexpected_message};
use crate::volumes::{Coordinator, VolumeError};
use crate::{Snapshot, SnapshotScope};
use peer_api_types::{StandbyState, TransferStage, VolumeProgress};
use peer_core::io::{Request as CoreRequest, RequestError};
use peer_core::view::{StandbyView, VolumeView};
use peer_model::ids::NodeId;
use peer_model::limits::STANDBY_BEHIND_LAG;
use peer_model::record::Hlc;
use peer_model::units::format_duration;
use peer_model::volumes::standby::{CompleteStandby, CopyId, StandbyChange, StandbyFault};
use std::collections::BTreeMap;
use std::time::Duration;
use tokio::sync::mpsc;
use tokio::time::{Instant, sleep};

/// The pause between two looks at a standby that is catching up.
const POLL_INTERVAL: Duration = Duration::from_millis(250);
/// How long the rounds of the destination's standby may fail before the move does.
const FAULT_TIMEOUT: Duration = Duration::from_secs(20);
/// How long the destination of a forced failover may take to promote its standby.
const PROMOTION_TIMEOUT: Duration = Duration::from_secs(60);

/// A failover that loses the writes since the standby's latest snapshot.
pub(super) struct ForcedFailover {
    /// The volumes of the set, each with the version of its binding.
    volumes: Vec<(String, Hlc)>,
    /// Describes the lost writes.
    loss: String,
}

impl Transfer {
    /// Checks the failover of a volume to the standby on `node`, or else to its current standby. It
    /// is a handover if the primary responds. Otherwise it needs `force`.
    pub async fn plan_failover(
        coordinator: &Coordinator,
        snapshot: &Snapshot,
        name: &str,
        node: Option<NodeId>,
        force: bool,
    ) -> Result<Self, VolumeError> {
        let view = snapshot
            .volume(name)
            .ok_or_else(|| VolumeError::NotBound(name.to_owned()))?;
        let standby = view
            .standby
            .as_ref()
            .ok_or_else(|| VolumeError::NoStandby(name.to_owned()))?;

        if standby.is_primary_lost {
            return Self::plan_forced(snapshot, view, standby, node, force);
        }

        if node == Some(view.binding.node) {
            return Err(VolumeError::AlreadyPrimary {
                volume: name.to_owned(),
                host: view.hostname.clone(),
            });
        }

        // Without a standby, the move selects a node.
        let most_recent = standby.usable.first().map(|usable| usable.node);
        let node = node.or(most_recent);
        let planned = Self::plan_move(coordinator, snapshot, name, node, false).await;
        planned.map_err(VolumeError::for_unfinished_move)
    }

    fn plan_forced(
        snapshot: &Snapshot,
        view: &VolumeView,
        standby: &StandbyView,
        node: Option<NodeId>,
        force: bool,
    ) -> Result<Self, VolumeError> {
        let name = &view.binding.name;
        let host = &view.hostname;

        let mut usable = standby.usable.iter();
        let Some(selected) = usable.find(|usable| node.is_none_or(|node| node == usable.node))
        else {
            let hosts = standby
                .usable
                .iter()
                .map(|each| snapshot.hostname(each.node));
            return Err(VolumeError::no_usable_standby(name, host, hosts.collect()));
        };

        let set = same_set(snapshot, view);
        let destination = check_node(snapshot, &set, name, selected.node)?;

        let seconds = Duration::from_secs(selected.lag.as_secs().max(1));
        let age = format_duration(seconds.as_nanos() as u64);
        if !force {
            return Err(VolumeError::FailoverNeedsForce {
                volume: name.clone(),
                host: host.clone(),
                standby: destination.host,
                age,
            });
        }

        let failover = ForcedFailover {
            volumes: set
                .iter()
                .map(|view| (view.binding.name.clone(), view.index))
                .collect(),
            loss: format!(
                "the copy was {age} old; the writes that {host} took after it are only there"
            ),
        };
        Ok(Self {
            name: name.clone(),
            destination,
            replace: false,
            copies: Vec::new(),
            pre_copy: PreCopyPlan::NotApplicable,
            method: Method::ForcedFailover(failover),
        })
    }

    pub(super) async fn force_failover(
        &self,
        failover: &ForcedFailover,
        coordinator: &Coordinator,
        reports: &mpsc::Sender<TransferReport>,
    ) -> Result<(), VolumeError> {
        let request = CoreRequest::UpdateStandby {
            volumes: failover.volumes.clone(),
            change: StandbyChange::FailOver(self.destination.node),
        };
        match coordinator.agent.request(request).await {
            Err(RequestError::OutOfSequence) => {
                return Err(VolumeError::HoldLost(self.name.clone()));
            }
            result => result?,
        };

        if let Err(error) = self.promote(failover, coordinator).await {
            return Err(VolumeError::NotPromoted {
                volume: self.name.clone(),
                host: self.destination.host.clone(),
                cause: Box::new(error),
            });
        }

        for (name, _) in &failover.volumes {
            let progress = VolumeProgress {
                warning: (*name == self.name).then(|| failover.loss.clone()),
                ..self.report(TransferStage::Promoted, name)
            };
            let _ = reports.try_send(progress.into());
        }
        Ok(())
    }

    /// Makes the destination promote its standby, and fails unless that has all volumes.
    async fn promote(
        &self,
        failover: &ForcedFailover,
        coordinator: &Coordinator,
    ) -> Result<(), VolumeError> {
        let destination = &self.destination;

        // An earlier release promotes its standby during any check, but reports only lost data.
        let request = if coordinator.has_latest_protocol(destination.node).await? {
            Request::Promote(failover.volumes.clone())
        } else {
            Request::Losses
        };
        let response = exchange(coordinator, destination, request, PROMOTION_TIMEOUT).await?;
        let Message::Losses(losses) = response else {
            return Err(unexpected_message().on_node(&destination.host));
        };

        for (name, _) in &failover.volumes {
            if let Some(loss) = losses.get(name) {
                let problem = loss.to_problem(name, &destination.host);
                let condition = problem.to_condition(&destination.host);
                return Err(VolumeError::Lost(Box::new(condition)));
            }
        }
        Ok(())
    }

    /// Returns the volumes that move with their standby, by primary.
    fn sets(&self) -> BTreeMap<CopyId, Vec<&PlannedCopy>> {
        let mut sets: BTreeMap<CopyId, Vec<&PlannedCopy>> = BTreeMap::new();
        for copy in &self.copies {
            if let Source::Standby { primary, .. } = copy.source {
                sets.entry(primary).or_default().push(copy);
            }
        }
        sets
    }

    /// Makes the destination the standby of each set, and waits until it is close behind.
    pub(super) async fn synchronize_standbys(
        &self,
        coordinator: &Coordinator,
        reports: &mpsc::Sender<TransferReport>,
    ) -> Result<(), VolumeError> {
        for copies in self.sets().values() {
            let name = &copies[0].name;
            self.assign_standby(coordinator, name).await?;

            tokio::select! {
                result = self.wait_for_standby(coordinator, name, reports) => result?,
                () = reports.closed() => return Err(VolumeError::Cancelled),
            }
        }
        Ok(())
    }

    async fn assign_standby(
        &self,
        coordinator: &Coordinator,
        name: &str,
    ) -> Result<(), VolumeError> {
        let (version, standby) = standby_of(coordinator, name).await?;
        if standby.node == Some(self.destination.node) {
            return Ok(());
        }

        let request = CoreRequest::UpdateStandby {
            volumes: vec![(name.to_owned(), version)],
            change: StandbyChange::Assign(self.destination.node),
        };
        coordinator.agent.request(request).await?;
        Ok(())
    }

    async fn wait_for_standby(
        &self,
        coordinator: &Coordinator,
        name: &str,
        reports: &mpsc::Sender<TransferReport>,
    ) -> Result<(), VolumeError> {
        let started = Instant::now();
        let mut healthy_at = started;
        let failure = |reason: &str| VolumeError::StandbyFailed {
            volume: name.to_owned(),
            host: self.destination.host.clone(),
            reason: reason.to_owned(),
        };

        loop {
            let (_, standby) = standby_of(coordinator, name).await?;
            if standby.is_primary_lost {
                return Err(failure("the primary no longer responds"));
            }
            if standby.node != Some(self.destination.node) {
                return Err(failure("it lacks disk space, or has become unsuitable"));
            }

            // A standby behind a slow link never becomes current while the tasks write.
            let max_lag = STANDBY_BEHIND_LAG.max(started.elapsed());
            let fault = match (&standby.fault, standby.lag) {
                (Some(StandbyFault::Full), _) => return Err(failure("it lacks disk space")),
                (Some(StandbyFault::Failed(reason)), _) => Some(reason.as_str()),
                _ if standby.state == StandbyState::Missing => Some("it does not respond"),
                (None, Some(lag)) if lag <= max_lag => return Ok(()),
                (None, _) => None,
            };

            match fault {
                Some(reason) if healthy_at.elapsed() > FAULT_TIMEOUT => {
                    return Err(failure(reason));
                }
                Some(_) => {}
                None => healthy_at = Instant::now(),
            }

            // A report is dropped if the client is slow.
            let _ = reports.try_send(self.report(TransferStage::Synchronizing, name).into());
            sleep(POLL_INTERVAL).await;
        }
    }

    /// Makes the destination receive the last snapshot of each set. The tasks must have stopped.
    pub(super) async fn complete_standbys(
        &self,
        coordinator: &Coordinator,
        holds: &Holds,
    ) -> Result<Vec<CompleteStandby>, VolumeError> {
        let mut standbys = Vec::new();

        for (primary, copies) in self.sets() {
            let mut versions = Vec::new();
            for PlannedCopy { name, .. } in copies {
                let version = holds.version(name);
                let version = version.ok_or_else(|| VolumeError::HoldLost(name.clone()))?;
                versions.push((name.clone(), version));
            }

            let request = Request::CatchUp {
                primary,
                holds: versions,
            };
            match exchange(coordinator, &self.destination, request, MAX_STOP_TIMEOUT).await? {
                Message::CaughtUp(copy) => standbys.push(CompleteStandby {
                    copy,
                    source: primary,
                }),
                _ => return Err(unexpected_message().on_node(&self.destination.host)),
            }
        }
        Ok(standbys)
    }

    /// Reports that the standbys have become primaries.
    pub(super) fn report_promotions(&self, reports: &mpsc::Sender<TransferReport>) {
        for copy in self.sets().into_values().flatten() {
            let _ = reports.try_send(self.report(TransferStage::Promoted, &copy.name).into());
        }
    }
}

/// Returns the version of a volume's binding, and its standby.
async fn standby_of(
    coordinator: &Coordinator,
    name: &str,
) -> Result<(Hlc, StandbyView), VolumeError> {
    let snapshot = coordinator.agent.snapshot(SnapshotScope::VOLUMES).await?;

    let view = snapshot.volume(name);
    let found = view.and_then(|view| Some((view.index, view.standby.clone()?)));
    found.ok_or_else(|| VolumeError::HoldLost(name.to_owned()))
}
