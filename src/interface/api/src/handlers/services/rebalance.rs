//! Handler for `/peer/rebalance`.
//!
//! To *rebalance* a service is to move some of its tasks, so that they are spread over the nodes.

use crate::request::{self, ParsedRequest};
use crate::response::{self, ApiError, ApiResult};
use crate::{Api, lookup};
use peer_api_types::{RebalanceRequest, RebalanceResponse, ServiceRebalance, TaskMove, Warnings};
use peer_core::io::Request;
use peer_core::view::ServiceView;
use peer_model::services::rebalance::Moves;
use peer_model::spec::Mode;
use peer_model::tasks::Slot;
use peer_operations::{Snapshot, SnapshotScope};

/// Handles `POST /peer/rebalance`: plans the moves of the selected services and starts them.
pub async fn rebalance(api: &Api, call: &ParsedRequest) -> ApiResult {
    let body: RebalanceRequest = request::json(&call.json_object()?)?;
    let has_list = !body.services.is_empty();
    let has_both_or_neither = body.all == has_list;
    if has_both_or_neither {
        return Err(ApiError::invalid_field(
            "Services",
            "expected either a list of services or All",
        ));
    }

    let snapshot = api.agent.snapshot(SnapshotScope::ALL).await?;
    let services = select_services(&snapshot, &body)?;
    let ids = Vec::from_iter(services.iter().map(|view| view.service.id));
    let plans = api
        .agent
        .query(move |core| core.query().rebalance_plan(&ids))
        .await?;

    let mut results = Vec::new();
    let mut parts = Vec::new();
    for (view, plan) in services.into_iter().zip(plans) {
        let skipped = plan.as_ref().err().map(ToString::to_string);
        let moves = plan.unwrap_or_default();
        results.push(ServiceRebalance {
            id: view.service.public_id().to_string(),
            name: view.service.name.clone(),
            moves: render_moves(&moves, &snapshot),
            skipped,
        });

        let is_in_progress = view.remaining_moves > 0;
        if body.dry_run || moves.is_empty() || is_in_progress {
            continue;
        }

        let id = view.service.id;
        parts.push(Request::Rebalance { id, moves });
    }

    let mut warnings = Vec::new();
    if !parts.is_empty() {
        warnings = api.agent.request(Request::batch(parts)).await?.warnings;
    }

    response::ok(&RebalanceResponse {
        services: results,
        warnings: Warnings::never_null(warnings),
    })
}

/// Returns the named services, or all replicated ones, ordered by name and without duplicates.
fn select_services<'a>(
    snapshot: &'a Snapshot,
    body: &RebalanceRequest,
) -> Result<Vec<&'a ServiceView>, ApiError> {
    let mut services = Vec::new();
    if body.all {
        let is_replicated = |view: &&ServiceView| matches!(view.spec.mode, Mode::Replicated(_));
        services.extend(snapshot.services.iter().filter(is_replicated));
    } else {
        for name in &body.services {
            services.push(lookup::service(snapshot, name)?);
        }
    }

    services.sort_by_key(|view| &view.service.name);
    services.dedup_by_key(|view| view.service.id);
    Ok(services)
}

/// Renders the moves of one service, ordered by slot.
fn render_moves(moves: &Moves, snapshot: &Snapshot) -> Vec<TaskMove> {
    if moves.is_empty() {
        return Vec::new();
    }

    let mut rendered = Vec::new();
    for task in snapshot.tasks.iter().map(|view| &view.task) {
        if let Some(to) = moves.get(&task.id)
            && let Some(from) = task.node
            && let Slot::Replica(slot) = task.slot
        {
            rendered.push(TaskMove {
                task_id: task.id.to_string(),
                slot,
                from: snapshot.hostname(from),
                to: snapshot.hostname(*to),
            });
        }
    }

    rendered.sort_by_key(|task_move| task_move.slot);
    rendered
}
