//! Conditions of standbys, and the advice to fail over in those of a lost primary.
//!
//! An agent reports the rest as problems of its node: a failed conversion, a primary without space,
//! and a kept copy.

use super::groups::{Writers, volumes_by_replica};
use super::nodes::describe_obstacles;
use super::queries::StandbyView;
use super::sets::{self, VolumeSet};
use crate::machinery::planning::node_infos;
use crate::machinery::query::Query;
use crate::state::cluster::ClusterState;
use peer_api_types::{Condition, ConditionKind, StandbyState, Subject};
use peer_model::limits::MAX_AUTO_FAILOVER_LAG;
use peer_model::spec::{STANDBY_LABEL, ServiceSpec, StandbyMode};
use peer_model::tasks::TaskStatus;
use peer_model::units::format_duration;
use peer_model::volumes::standby::{EpochOrigin, StandbyFault, failover_advice};
use std::time::Duration;

/// Adds the conditions of all standbys. Those of the nodes and the volumes must already be in the
/// list.
pub fn collect(query: &Query<'_>, conditions: &mut Vec<Condition>) {
    labels_without_volume(query, conditions);

    let ClusterState { store, specs, .. } = query.cluster;
    let sets = sets::all(store);
    if sets.is_empty() {
        return;
    }

    let writers = Writers::new(store, specs);
    for set in sets.values() {
        let view = query.standby_view(set, &writers);
        conditions.extend(failover(query, set));

        if view.is_primary_lost {
            advise_failover(query, set, &view, &writers, conditions);
        } else if view.mode.is_some() {
            conditions.extend(standby_problem(query, set, &view, &writers));
            conditions.extend(unfenced_writer(set, &view, &writers));
        }
    }
}

/// Reports the labelled services that run, although they have no volume to copy.
fn labels_without_volume(query: &Query<'_>, conditions: &mut Vec<Condition>) {
    let ClusterState { store, specs, .. } = query.cluster;

    for service in store.listed_services() {
        let Some(spec) = specs.get(service.current) else {
            continue;
        };
        if spec.standby().is_none() || !volumes_by_replica(service, spec, store).is_empty() {
            continue;
        }

        let mut tasks = store
            .tasks_of(service.id)
            .filter(|task| task.desired.is_live());
        if tasks.any(|task| store.status_of(task).is_some_and(TaskStatus::has_run)) {
            conditions.push(Condition::error(
                ConditionKind::StandbyMissing,
                Subject::service(&service.name),
                format!("it has the label {STANDBY_LABEL}, but writes to no volume, so nothing is copied"),
                "mount a volume where it keeps its data, or remove the label",
            ));
        }
    }
}

/// Reports a standby that does not protect the working primary.
fn standby_problem(
    query: &Query<'_>,
    set: &VolumeSet<'_>,
    view: &StandbyView,
    writers: &Writers<'_>,
) -> Option<Condition> {
    let subject = Subject::volume(set.name());
    let host = &view.hostname;
    let failure = match &view.fault {
        Some(StandbyFault::Failed(reason)) => format!(": {reason}"),
        Some(StandbyFault::Full) | None => String::new(),
    };

    match (&view.state, view.node) {
        (StandbyState::Current | StandbyState::Other(_), _) => None,
        (StandbyState::Copying, _) => Some(Condition::warning(
            ConditionKind::StandbyMissing,
            subject,
            format!("its standby on {host} is still receiving the first copy"),
            "wait until `peer volume ls` shows its lag",
        )),
        (StandbyState::Behind, _) => Some(Condition::error(
            ConditionKind::StandbyBehind,
            subject,
            format!(
                "its standby on {host} is {} behind{failure}",
                whole_seconds(view.lag?)
            ),
            format!(
                "check the disks of both nodes and the network between them, with `peer doctor` on \
                 {host}"
            ),
        )),
        (StandbyState::Full, _) => Some(Condition::error(
            ConditionKind::StandbyFull,
            subject,
            format!("its standby on {host} has no space for further changes"),
            format!("free disk space on {host}; `docker system df` shows its use"),
        )),
        (StandbyState::Missing, Some(_)) => Some(Condition::error(
            ConditionKind::StandbyMissing,
            subject,
            format!("its standby on {host} is unavailable or has no copy{failure}"),
            format!(
                "run `peer doctor` on {host}, or select another node with `peer node update \
                 --availability drain {host}`"
            ),
        )),
        (StandbyState::Missing, None) => unassigned_standby(query, set, writers),
    }
}

/// Reports a set for which the leader has found no node.
fn unassigned_standby(
    query: &Query<'_>,
    set: &VolumeSet<'_>,
    writers: &Writers<'_>,
) -> Option<Condition> {
    let specs: Vec<&ServiceSpec> = set.names().flat_map(|name| writers.specs(name)).collect();
    let nodes = node_infos(query.cluster);

    Some(Condition::error(
        ConditionKind::StandbyMissing,
        Subject::volume(set.name()),
        "it has no standby, because no other suitable node is active and has disk space",
        describe_obstacles(&nodes, Some(set.node), &specs),
    ))
}

/// Reports a service that prevents an automatic failover, because nothing stops its task.
fn unfenced_writer(
    set: &VolumeSet<'_>,
    view: &StandbyView,
    writers: &Writers<'_>,
) -> Option<Condition> {
    let specs = || set.names().flat_map(|name| writers.specs(name));
    specs().find(|spec| spec.standby() == Some(StandbyMode::Auto))?;

    let is_unfenced = |spec: &&ServiceSpec| {
        !spec.mode.is_job() && spec.task.container.stop_after_disconnect.is_none()
    };
    let is_manual = |spec: &&ServiceSpec| spec.standby() == view.mode;
    let writer = match view.mode? {
        StandbyMode::Auto => specs().find(is_unfenced)?,
        StandbyMode::Manual => specs().find(is_manual)?,
    };

    let service = &writer.name;
    Some(Condition::error(
        ConditionKind::StandbyManual,
        Subject::volume(set.name()),
        format!("it cannot fail over automatically, because service {service} writes to it too"),
        format!("set the label {STANDBY_LABEL}=auto on {service}, or mount the volume read-only"),
    ))
}

/// Reports a failover while the previous primary's node is absent. That node then reports its copy.
fn failover(query: &Query<'_>, set: &VolumeSet<'_>) -> Option<Condition> {
    let EpochOrigin::Failover { from, age } = set.replication.origin else {
        return None;
    };
    if !query.cluster.is_member(from) || query.cluster.members.is_reachable(from) {
        return None;
    }

    let old_host = query.hostname(from);
    Some(Condition::warning(
        ConditionKind::StandbyPromoted,
        Subject::volume(set.name()),
        format!(
            "it has failed over from {old_host} to {}, to a copy that was {} old, and later writes \
             are only on {old_host}",
            query.hostname(set.node),
            whole_seconds(age),
        ),
        format!("start {old_host} to recover those writes, or run `peer node rm {old_host}`"),
    ))
}

/// Puts the failover first in the advice for a lost primary and for its node.
fn advise_failover(
    query: &Query<'_>,
    set: &VolumeSet<'_>,
    view: &StandbyView,
    writers: &Writers<'_>,
    conditions: &mut [Condition],
) {
    let Some(standby) = view.usable.first() else {
        return;
    };
    let host = query.hostname(set.node);
    let copy = format!(
        "the standby of volume {} on {} is {} old",
        set.name(),
        query.hostname(standby.node),
        whole_seconds(standby.lag)
    );

    let name = set.name();
    let is_automatic =
        view.mode == Some(StandbyMode::Auto) && unfenced_writer(set, view, writers).is_none();

    // A responding agent renews its task's permit, so there is no automatic failover.
    let advice = if query.cluster.members.is_reachable(set.node) {
        format!("{copy}: repair {host}, or run `peer volume failover --force {name}`")
    } else if is_automatic {
        format!(
            "{copy}: wait half a minute for the automatic failover, which needs a lag below {} and \
             a machine that is really off; after that, {}",
            whole_seconds(MAX_AUTO_FAILOVER_LAG),
            failover_advice(name, &host)
        )
    } else {
        format!("{copy}: {}", failover_advice(name, &host))
    };

    for condition in conditions {
        let is_of_set = set.names().any(|name| condition.subject.name == name);
        match condition.kind {
            ConditionKind::VolumeUnavailable | ConditionKind::VolumeMissing if is_of_set => {
                condition.fix.clone_from(&advice);
            }
            ConditionKind::NodeDown if condition.subject.name == host => {
                condition.fix = format!("{advice}; for the node, {}", condition.fix);
            }
            _ => {}
        }
    }
}

fn whole_seconds(duration: Duration) -> String {
    format_duration(Duration::from_secs(duration.as_secs().max(1)).as_nanos() as u64)
}
