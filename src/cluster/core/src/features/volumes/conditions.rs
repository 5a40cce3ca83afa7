//! Conditions of volumes.
//!
//! A hold's *coordinator* is the node that has requested it.

use super::owners::undeclared_sharing;
use super::queries::views::VolumeView;
use crate::machinery::query::Query;
use crate::machinery::query::describe::age;
use crate::state::cluster::ClusterState;
use peer_api_types::{Condition, ConditionKind, Subject};
use peer_model::ids::ServiceId;
use peer_model::nodes::Availability;
use peer_model::spec::{OWNER_LABEL, ServiceSpec};
use peer_model::volumes::{
    HoldPurpose, UNSELECTED_CAUSE, UNSELECTED_NODE, drain_advice, recovery_advice, selection_advice,
};
use std::collections::BTreeSet;
use std::time::Duration;

/// A copy that takes longer than this is reported.
const HOLD_GRACE: Duration = Duration::from_secs(60);

/// Adds the conditions of all bound volumes.
pub fn collect(query: &Query<'_>, conditions: &mut Vec<Condition>) {
    let volumes = query.volumes();
    if volumes.is_empty() {
        return;
    }

    let store = &query.cluster.store;
    let mut live_services = BTreeSet::new();
    for service in store.services() {
        let mut tasks = store.tasks_of(service.id);
        if tasks.any(|task| task.desired.is_live() && !task.is_finished(store.status_of(task))) {
            live_services.insert(&service.name);
        }
    }

    for view in &volumes {
        conditions.extend(foreign_writer(query, view));

        let mut users = view.services.iter();
        let is_needed = users.any(|name| live_services.contains(name));

        if view.binding.stopping_hold().is_some() {
            conditions.extend(long_hold(query, view));
        } else if is_needed {
            conditions.extend(unavailability(query, view));
        }
    }
}

/// Reports two stacks that write to a volume without a declaration. The leader refuses such a
/// change, but an earlier version has accepted it.
fn foreign_writer(query: &Query<'_>, view: &VolumeView) -> Option<Condition> {
    let ClusterState { store, specs, .. } = query.cluster;

    let mut earlier: Vec<&ServiceSpec> = Vec::new();
    for name in &view.services {
        let Some(service) = store.service(ServiceId::from_name(query.cluster.id, name)) else {
            continue;
        };
        let Some(spec) = specs.get(service.current) else {
            continue;
        };

        for other in &earlier {
            let Some(data) = undeclared_sharing(spec, other) else {
                continue;
            };

            return Some(Condition::warning(
                ConditionKind::VolumeShared,
                Subject::volume(&data.name),
                format!(
                    "the services {} and {name} of different stacks write to it",
                    other.name
                ),
                format!(
                    "give one stack its own volume, or set the service label {OWNER_LABEL}=STACK \
                     on the guest if that is intended"
                ),
            ));
        }
        earlier.push(spec.as_ref());
    }

    None
}

/// Reports a volume whose node cannot run the volume's task.
fn unavailability(query: &Query<'_>, view: &VolumeView) -> Option<Condition> {
    let name = &view.binding.name;
    let node = view.binding.node;
    let hostname = &view.hostname;
    let kind = ConditionKind::VolumeUnavailable;

    // This placeholder means that an operator must still select the node that has the data.
    if node == UNSELECTED_NODE {
        let cause = format!("a task needs it, but {UNSELECTED_CAUSE}");
        return Some(Condition::error(
            kind,
            Subject::volume(name),
            cause,
            selection_advice(name),
        ));
    }

    if !query.cluster.is_member(node) {
        let fix = advice_after_removal(query, view);
        return Some(blocked_task(view, "was removed", fix));
    }
    if !view.is_available {
        let fix = format!("wait for the node, or {}", recovery_advice(name));
        return Some(blocked_task(view, "is unavailable", fix));
    }
    if query.cluster.store.node_spec(node).availability != Availability::Drain {
        return None;
    }

    // The node is drained. A task that is already there keeps running, but no new one starts.
    let fix = drain_advice(name, hostname);
    if view.tasks.is_empty() {
        return Some(blocked_task(view, "is drained", fix));
    }
    Some(Condition::warning(
        kind,
        Subject::volume(name),
        format!("its data is on {hostname}, which is drained, so its task keeps running there"),
        fix,
    ))
}

/// Returns the error for a volume whose task cannot run. `state` describes the volume's node.
fn blocked_task(view: &VolumeView, state: &str, fix: String) -> Condition {
    let hostname = &view.hostname;
    Condition::error(
        ConditionKind::VolumeUnavailable,
        Subject::volume(&view.binding.name),
        format!("a task needs it, but its data is on {hostname}, which {state}"),
        fix,
    )
}

/// Returns the fix for a volume of a removed node. A machine that joins again is a new node, but it
/// still has the current data.
fn advice_after_removal(query: &Query<'_>, view: &VolumeView) -> String {
    let name = &view.binding.name;
    let hostname = &view.hostname;
    let advice = recovery_advice(name);

    let mut nodes = query.cluster.store.nodes().into_iter();
    if !nodes.any(|node| query.cluster.is_member(node) && query.hostname(node) == *hostname) {
        return advice;
    }

    format!(
        "if the new node {hostname} is the same machine, run `peer volume move --no-copy {name} \
         {hostname}`; otherwise {advice}"
    )
}

/// Reports a hold whose coordinator has stopped, or that has lasted for a long time.
fn long_hold(query: &Query<'_>, view: &VolumeView) -> Option<Condition> {
    let hold = view.binding.hold?;
    let subject = Subject::volume(&view.binding.name);
    let activity = hold.purpose.participle();
    let coordinator = query.hostname(hold.node);

    let description = query.cluster.store.description(hold.node);
    // A new `boot_id` shows that the coordinator has restarted since it requested the hold.
    let is_same_agent = description.is_some_and(|node| node.boot_id == hold.boot_id);
    if !is_same_agent || !query.cluster.members.is_reachable(hold.node) {
        return Some(Condition::error(
            ConditionKind::VolumeHeld,
            subject,
            format!(
                "the agent on {coordinator} stopped or became unreachable while the volume was \
                 being {activity}, and its tasks stay stopped until a leader ends the hold"
            ),
            "wait until `peer status` shows a leader, and then repeat the command",
        ));
    }

    // `index` is the version of the binding's record, so this is the time since its last change.
    if age(query, view.index.wall()) < HOLD_GRACE {
        return None;
    }

    let fix = if hold.purpose == HoldPurpose::Backup {
        "wait for the backup, or end it with `peer volume repo cancel REPO`".to_owned()
    } else {
        format!(
            "wait for the `peer volume` command that runs through {coordinator}, or interrupt it to \
             start the tasks again"
        )
    };
    Some(Condition::warning(
        ConditionKind::VolumeHeld,
        subject,
        format!("it is being {activity}, which has kept its tasks stopped for over a minute"),
        fix,
    ))
}
