//! Handlers that unbind a volume.
//!
//! A binding keeps the volume's tasks on the node that has its data. Once the volume is unbound, a
//! task may start on any node, with an empty volume or with an older copy that the node's engine
//! has.

use super::binding;
use super::list::find_listed;
use super::standby;
use crate::Api;
use crate::request::ParsedRequest;
use crate::response::{self, ApiError, ApiResult};
use axum::http::StatusCode;
use peer_api_types::{VolumeState, Warning, WarningCode};
use peer_core::io::{Request as CoreRequest, VolumeChange};
use peer_core::view::VolumeView;
use peer_model::nodes::Availability;
use peer_operations::volumes::VolumeError;
use peer_operations::{Snapshot, SnapshotScope};

/// Handles `POST /peer/volumes/NAME/release`.
pub async fn unbind(api: &Api, name: &str, call: &ParsedRequest) -> ApiResult {
    let snapshot = api.agent.snapshot(SnapshotScope::ALL).await?;
    let view = binding(api, &snapshot, name).await?;
    if !call.query.flag("force") {
        check_unbind(api, &snapshot, view).await?;
    }

    let mut receipt = api.agent.request(unbind_request(view)).await?;
    let warning = Warning::new(WarningCode::General, unbind_warning(view, &snapshot));
    receipt.warnings.push(warning);
    response::updated(receipt)
}

/// Checks that a release gives up no standby, disturbs no working task, and lets no task start on
/// an old copy.
async fn check_unbind(api: &Api, snapshot: &Snapshot, view: &VolumeView) -> Result<(), ApiError> {
    let volume = view.binding.name.clone();
    let node = view.binding.node;

    if let Some(advice) = standby::failover_advice(view, snapshot) {
        let message = format!("{advice}; to release the volume anyway, add --force");
        return Err(ApiError::new(StatusCode::CONFLICT, message));
    }

    let is_not_drained = snapshot
        .node(node)
        .is_some_and(|node| node.spec.availability != Availability::Drain);
    let listed = find_listed(api, snapshot, &volume).await;
    let is_missing = listed
        .as_ref()
        .is_some_and(|listed| listed.state == VolumeState::Missing);

    // The volume's tasks can still run where its data is.
    if view.is_available && is_not_drained && !is_missing {
        return Err(VolumeError::UnbindOfAvailable {
            volume,
            host: view.hostname.clone(),
        }
        .into());
    }

    // After a release, a task could start on one of these older copies.
    let other_hosts: Vec<String> = listed
        .into_iter()
        .flat_map(|listed| listed.copies)
        .filter(|copy| !copy.incomplete && !copy.kept && copy.node_id != node.to_string())
        .map(|copy| copy.hostname)
        .collect();
    if !other_hosts.is_empty() {
        return Err(VolumeError::UnbindWithCopies {
            volume,
            hosts: other_hosts.join(", "),
        }
        .into());
    }

    Ok(())
}

fn unbind_request(view: &VolumeView) -> CoreRequest {
    CoreRequest::UpdateVolumes {
        volumes: vec![(view.binding.name.clone(), Some(view.index))],
        change: VolumeChange::Unbind,
    }
}

/// Describes the effect of a release, and how to undo it.
fn unbind_warning(view: &VolumeView, snapshot: &Snapshot) -> String {
    let name = &view.binding.name;
    let hostname = &view.hostname;
    let effect = format!(
        "a task may now get an empty volume {name}, and completed migrations do not run again by \
         themselves"
    );
    if view.is_missing || snapshot.node(view.binding.node).is_none() {
        return effect;
    }

    if let Some(replication) = view.binding.replication {
        let copy = replication.primary.engine_name(name);
        return format!("{effect}; the old data stays on {hostname}, in the Docker volume {copy}");
    }

    format!(
        "{effect}; the old data stays on {hostname}, and `peer volume move --no-copy {name} \
         {hostname}` returns to it"
    )
}
