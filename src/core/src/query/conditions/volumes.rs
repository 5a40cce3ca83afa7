//! Conditions of bound volumes.

use super::age;
use crate::cluster::StoreExt;
use crate::query::Query;
use crate::query::view::VolumeView;
use peer_api_types::{Condition, ConditionKind, Subject};
use peer_model::node::Availability;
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
        if view.binding.hold.is_some() {
            conditions.extend(long_hold(query, view));
        } else if view
            .services
            .iter()
            .any(|name| live_services.contains(name))
        {
            conditions.extend(unavailability(query, view));
        }
    }
}

/// Reports a volume whose node cannot run the volume's task.
fn unavailability(query: &Query<'_>, view: &VolumeView) -> Option<Condition> {
    let name = &view.binding.name;
    let node = view.binding.node;

    let (state, fix) = if !query.cluster.is_member(node) {
        let fix = "see the other copies with `peer volume ls`";
        ("was removed", fix.to_owned())
    } else if !view.is_available {
        let fix = "restore the node, or see the other copies with `peer volume ls`";
        ("is unavailable", fix.to_owned())
    } else if query.cluster.store.node_spec(node).availability == Availability::Drain {
        let fix = format!("move it with `peer volume move {name} NODE`");
        ("is drained", fix)
    } else {
        return None;
    };

    Some(Condition::error(
        ConditionKind::VolumeUnavailable,
        Subject::volume(name),
        format!(
            "a task needs it, but its data is on {}, which {state}",
            view.hostname
        ),
        fix,
    ))
}

/// Reports a hold whose coordinator has stopped, or that has lasted for a long time.
fn long_hold(query: &Query<'_>, view: &VolumeView) -> Option<Condition> {
    let hold = view.binding.hold?;
    let subject = Subject::volume(&view.binding.name);
    let activity = hold.purpose.participle();
    let coordinator = query.hostname(hold.node);

    let description = query.cluster.store.description(hold.node);
    let is_same_agent = description.is_some_and(|node| node.boot_id == hold.boot_id);
    if !is_same_agent || !query.cluster.members.is_reachable(hold.node) {
        return Some(Condition::error(
            ConditionKind::VolumeHeld,
            subject,
            format!(
                "the agent on {coordinator} stopped while the volume was being {activity}, and its \
                 tasks stay stopped until a leader ends the hold"
            ),
            "wait until `peer status` shows a leader, and then repeat the command",
        ));
    }

    if age(query, view.index.wall()) < HOLD_GRACE {
        return None;
    }
    Some(Condition::warning(
        ConditionKind::VolumeHeld,
        subject,
        format!("it is being {activity}, which has kept its tasks stopped for over a minute"),
        format!(
            "wait for the `peer volume` command that runs through {coordinator}, or interrupt it to \
             start the tasks again"
        ),
    ))
}
