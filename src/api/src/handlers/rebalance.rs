//! Handlers for `/peer/rebalance` and `/peer/settings`.

use crate::backend::{Snapshot, SnapshotScope};
use crate::request::{self, ParsedRequest};
use crate::response::{self, ApiError, ApiResult};
use crate::{Api, lookup};
use peer_api_types::{
    ClusterSettings, RebalanceRequest, RebalanceResponse, ServiceRebalance, TaskMove,
    UpdateResponse, Warnings,
};
use peer_core::io::Request;
use peer_core::view::ServiceView;
use peer_model::ids::NodeId;
use peer_model::rebalance::{Moves, RebalancePolicy};
use peer_model::spec::Mode;
use peer_model::task::Slot;

/// Handles `POST /peer/rebalance`: plans the moves of the selected services and starts them.
pub async fn rebalance(api: &Api, call: &ParsedRequest) -> ApiResult {
    let body: RebalanceRequest = request::json(&call.json_object()?)?;
    if body.all != body.services.is_empty() {
        return Err(ApiError::invalid_field(
            "Services",
            "expected either a list of services or All",
        ));
    }
    let snapshot = api.backend.snapshot(SnapshotScope::ALL).await?;
    let mut services: Vec<&ServiceView> = match body.all {
        true => snapshot
            .services
            .iter()
            .filter(|view| matches!(view.spec.mode, Mode::Replicated(_)))
            .collect(),
        false => body
            .services
            .iter()
            .map(|name| lookup::service(&snapshot, name))
            .collect::<Result<_, _>>()?,
    };
    services.sort_by_key(|view| &view.service.name);
    services.dedup_by_key(|view| view.service.id);
    let plans = api
        .backend
        .rebalance_plan(services.iter().map(|view| view.service.id).collect())
        .await?;

    let (mut results, mut warnings) = (Vec::new(), Vec::new());
    for (view, plan) in services.into_iter().zip(plans) {
        let (id, name) = (view.service.id, view.service.name.clone());
        let skipped = plan.as_ref().err().map(ToString::to_string);
        let moves = plan.unwrap_or_default();
        results.push(ServiceRebalance {
            id: view.service.public_id().to_string(),
            name,
            moves: render_moves(&moves, &snapshot),
            skipped,
        });
        if !body.dry_run && !moves.is_empty() && view.remaining_moves == 0 {
            warnings.extend(
                api.backend
                    .request(Request::Rebalance { id, moves })
                    .await?
                    .warnings,
            );
        }
    }
    warnings.dedup();
    response::ok(&RebalanceResponse {
        services: results,
        warnings: Warnings::never_null(warnings),
    })
}

fn render_moves(moves: &Moves, snapshot: &Snapshot) -> Vec<TaskMove> {
    let hostname = |id: NodeId| {
        let description = snapshot.node(id).and_then(|node| node.description.as_ref());
        description.map_or_else(
            || id.to_string(),
            |description| description.hostname.clone(),
        )
    };
    let tasks = snapshot
        .tasks
        .iter()
        .map(|view| &view.task)
        .filter(|_| !moves.is_empty());
    let mut rendered: Vec<TaskMove> = tasks
        .filter_map(|task| {
            let (to, from, Slot::Replica(slot)) = (*moves.get(&task.id)?, task.node?, task.slot)
            else {
                return None;
            };
            Some(TaskMove {
                task_id: task.id.to_string(),
                slot,
                from: hostname(from),
                to: hostname(to),
            })
        })
        .collect();
    rendered.sort_by_key(|task_move| task_move.slot);
    rendered
}

/// Handles `GET /peer/settings`.
pub async fn settings(api: &Api) -> ApiResult {
    let snapshot = api.backend.snapshot(SnapshotScope::CLUSTER).await?;
    let rebalance = Some(snapshot.cluster.rebalance_policy.as_str().to_owned());
    response::ok(&ClusterSettings {
        rebalance,
        autolock: Some(snapshot.cluster.autolock.is_on()),
    })
}

/// Handles `POST /peer/settings`.
pub async fn update_settings(api: &Api, call: &ParsedRequest) -> ApiResult {
    let body: ClusterSettings = request::json(&call.json_object()?)?;
    let policy = body
        .rebalance
        .map(|text| text.parse::<RebalancePolicy>())
        .transpose();
    let mut receipt = None;
    if let Some(policy) = policy.map_err(|error| ApiError::invalid_field("Rebalance", error))? {
        receipt = Some(
            api.backend
                .request(Request::SetRebalancePolicy(policy))
                .await?,
        );
    }
    if let Some(on) = body.autolock {
        let current = api
            .backend
            .snapshot(SnapshotScope::CLUSTER)
            .await?
            .cluster
            .autolock;
        receipt = super::autolock::set(api, &current, on, false)
            .await?
            .or(receipt);
    }
    receipt.map_or_else(
        || response::ok(&UpdateResponse::default()),
        response::updated,
    )
}
