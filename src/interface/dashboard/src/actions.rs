//! Handlers for dashboard actions. Each action sends the same request to the agent as the
//! equivalent CLI command.

use super::DashboardState;
use axum::Json;
use axum::extract::{FromRequest, Path, State};
use axum::http::{HeaderMap, StatusCode};
use peer_api::http_server::BODY_TIMEOUT;
use peer_api::{ApiError, ApiResult, ok};
use peer_api_types::ServiceSpec;
use peer_core::io::{BarrierKind, Request};
use peer_core::view::{RevisionView, ServiceView};
use peer_model::ids::{NodeId, ServiceId};
use peer_model::images;
use peer_model::images::ImageRef;
use peer_model::nodes::Availability;
use peer_model::record::RevisionId;
use peer_model::services::Service;
use peer_model::services::progress::RolloutVerdict;
use peer_model::spec::{self, Mode};
use peer_operations::{Selection, SnapshotScope, drain};
use serde::Deserialize;
use serde_json::{Value, json};
use std::sync::Arc;

/// The body of `POST /actions`.
#[derive(Debug, Deserialize)]
#[serde(tag = "action", rename_all = "kebab-case", deny_unknown_fields)]
pub enum Action {
    /// Sets the replica count of a replicated service.
    Scale {
        /// The service to scale.
        service: ServiceId,
        /// The new replica count.
        replicas: u32,
    },
    /// Changes the image of a service.
    UpdateImage {
        /// The service to update.
        service: ServiceId,
        /// The new image reference.
        image: String,
    },
    /// Replaces all tasks of a service, as an update does.
    Restart {
        /// The service to restart.
        service: ServiceId,
    },
    /// Rolls a service back.
    Rollback {
        /// The service to roll back.
        service: ServiceId,
        /// The number of the revision that the operator has chosen.
        revision: u16,
    },
    /// Retries a paused update.
    Resume {
        /// The service whose update is paused.
        service: ServiceId,
    },
    /// Ends a step of a canary release.
    Promote {
        /// The service that is being released.
        service: ServiceId,
        /// The release that the operator saw. By default, the one in progress.
        change: Option<String>,
        /// The index of the step that the operator saw. By default, the current one.
        step: Option<u8>,
        /// If true, all later steps end too.
        #[serde(default)]
        full: bool,
    },
    /// Returns all traffic to the stable revision and rolls a canary release back.
    Abort {
        /// The service that is being released.
        service: ServiceId,
        /// The release that the operator saw. By default, the one in progress.
        change: Option<String>,
    },
    /// Sets the availability of a node.
    Availability {
        /// The node to update.
        node: NodeId,
        /// `active`, `pause` or `drain`.
        availability: String,
    },
}

/// Handles `POST /actions`. Requires the token.
pub async fn perform(
    State(dashboard): State<Arc<DashboardState>>,
    request: axum::extract::Request,
) -> ApiResult {
    // The token is checked first, so that an anonymous client cannot make the agent buffer a body.
    dashboard.authorizer.require_token(request.headers())?;

    let reading = Json::<Action>::from_request(request, &());
    let Ok(body) = tokio::time::timeout(BODY_TIMEOUT, reading).await else {
        let reason = "timed out reading the request body";
        return Err(ApiError::new(StatusCode::REQUEST_TIMEOUT, reason));
    };
    let Json(action) = body.map_err(|error| ApiError::invalid(error.body_text()))?;

    // The barrier waits until this node has every committed change, so that the action is based on
    // the current version of its object.
    let barrier = Request::Barrier(BarrierKind::Write);
    dashboard.agent.request(barrier).await?;

    let mut warnings = Vec::new();
    let request = to_request(&dashboard, action, &mut warnings).await?;
    let receipt = dashboard.agent.request(request).await?;

    for warning in &receipt.warnings {
        warnings.push(warning.message.clone());
    }
    ok(&json!({"id": receipt.id, "warnings": warnings}))
}

/// Converts an action to a request to the core.
async fn to_request(
    dashboard: &DashboardState,
    action: Action,
    warnings: &mut Vec<String>,
) -> Result<Request, ApiError> {
    let request = match action {
        Action::Scale { service, replicas } => {
            let view = find(dashboard, service).await?;
            if !matches!(view.spec.mode, Mode::Replicated(_)) {
                return Err(ApiError::invalid("only a replicated service can be scaled"));
            }
            update_request(&view, spec::with_replicas(&view.spec_json, replicas.into()))
        }
        Action::UpdateImage { service, image } => {
            let view = find(dashboard, service).await?;
            let spec_json = with_pinned_image(dashboard, &view, image.trim(), warnings).await?;
            update_request(&view, spec_json)
        }
        Action::Restart { service } => {
            let view = find(dashboard, service).await?;
            let count = view.spec.task.force_update.wrapping_add(1);
            update_request(&view, spec::with_force_update(&view.spec_json, count))
        }
        Action::Rollback { service, revision } => {
            let view = find(dashboard, service).await?;
            Request::RollbackService {
                id: service,
                version: Some(view.index),
                to: Some(find_revision(dashboard, &view, revision).await?),
            }
        }
        // Submitting the same spec again restarts the rollout.
        Action::Resume { service } => {
            let view = find(dashboard, service).await?;
            let rollout = view.rollout.as_ref();
            if !rollout.is_some_and(|rollout| rollout.state.is_paused()) {
                return Err(ApiError::invalid(format!(
                    "the update of service {} is not paused",
                    view.service.name
                )));
            }
            update_request(&view, view.spec_json.clone())
        }
        Action::Promote {
            service,
            change,
            step,
            full,
        } => Request::PromoteCanary {
            id: service,
            change,
            step,
            full,
        },
        Action::Abort { service, change } => Request::AbortCanary {
            id: service,
            change,
        },
        Action::Availability { node, availability } => {
            let availability: Availability = availability.parse()?;
            if availability == Availability::Drain {
                warnings.extend(remaining_tasks(dashboard, node).await?);
            }

            Request::UpdateNode {
                id: node,
                // The version is not checked, and each other `None` leaves its setting unchanged.
                version: None,
                availability: Some(availability),
                labels: None,
                name: None,
                role: None,
            }
        }
    };

    Ok(request)
}

/// Returns the service's spec with another image, which is pinned to its current digest.
async fn with_pinned_image(
    dashboard: &DashboardState,
    view: &ServiceView,
    name: &str,
    warnings: &mut Vec<String>,
) -> Result<String, ApiError> {
    let tagged = ImageRef::parse(name).with_default_tag().to_string();
    let mut spec: ServiceSpec = serde_json::from_str(&spec::with_image(&view.spec_json, &tagged))
        .map_err(|error| {
        ApiError::invalid(format!("cannot read the service's spec: {error}"))
    })?;

    let auth = stored_credentials(dashboard, view, &tagged).await?;
    let lookup = dashboard.images.lookup(&tagged, auth.as_deref()).await;
    if let Err(unresolved) = images::pin(&mut spec, lookup) {
        // Dropping the digest would replace the tasks only because the registry has failed.
        let deployed = &view.spec.task.container.image;
        if deployed.starts_with(&format!("{tagged}@")) {
            return Err(ApiError::invalid(format!(
                "image {tagged} could not be accessed on a registry, so the service keeps its \
                 version; try again later"
            )));
        }
        warnings.push(unresolved.to_string());
    }

    // The text must be in canonical form, which `with_image` restores.
    Ok(spec::with_image(&json!(spec).to_string(), spec.image()))
}

/// Returns the service's registry credentials, unless `image` is in another registry.
async fn stored_credentials(
    dashboard: &DashboardState,
    view: &ServiceView,
    image: &str,
) -> Result<Option<String>, ApiError> {
    let current = ImageRef::parse(&view.spec.task.container.image);
    if current.registry() != ImageRef::parse(image).registry() {
        return Ok(None);
    }

    let service = view.service.id;
    let revision = view.service.current;
    let auth = dashboard
        .agent
        .query(move |core| core.query().registry_auth(service, revision))
        .await?;
    Ok(auth)
}

async fn find(dashboard: &DashboardState, id: ServiceId) -> Result<ServiceView, ApiError> {
    let snapshot = dashboard
        .agent
        .select(SnapshotScope::SERVICES, Selection::service(id))
        .await?;
    let view = snapshot
        .services
        .into_iter()
        .find(|view| view.service.id == id);
    view.ok_or_else(|| ApiError::not_found(format!("service {id} not found")))
}

/// Returns the id of the revision with this number, unless it is the current one.
async fn find_revision(
    dashboard: &DashboardState,
    view: &ServiceView,
    number: u16,
) -> Result<RevisionId, ApiError> {
    let Service { id, name, .. } = view.service.clone();
    let reading = dashboard
        .agent
        .query(move |core| core.query().revisions(id));
    let revisions = reading.await?;

    match revisions
        .iter()
        .find(|it| it.revision.id.number() == number)
    {
        None => Err(ApiError::not_found(format!(
            "service {name} has no revision {number}"
        ))),
        Some(found) if found.current => Err(ApiError::invalid(format!(
            "service {name} already has revision {number}"
        ))),
        Some(found) => Ok(found.revision.id),
    }
}

/// Describes the tasks that a drain leaves on `node`. Fails if it would end a service.
async fn remaining_tasks(
    dashboard: &DashboardState,
    node: NodeId,
) -> Result<Vec<String>, ApiError> {
    let snapshot = dashboard.agent.snapshot(SnapshotScope::ALL).await?;
    if let Some(reason) = drain::refusal(&snapshot, node) {
        return Err(ApiError::invalid(reason));
    }

    let plan = drain::plan(&snapshot, node);
    let remaining = plan.iter().filter(|tasks| tasks.effect.blocks_drain());
    Ok(remaining
        .map(|tasks| format!("{} stays: {}", tasks.service, tasks.reason))
        .collect())
}

fn update_request(view: &ServiceView, spec_json: String) -> Request {
    Request::UpdateService {
        id: view.service.id,
        version: Some(view.index),
        spec_json,
        // `None` keeps the service's registry credentials.
        auth: None,
    }
}

/// Handles `GET /history/SERVICE`: returns the revisions, oldest first. Requires the token, because
/// specs may contain secrets.
pub async fn history(
    State(dashboard): State<Arc<DashboardState>>,
    headers: HeaderMap,
    Path(service): Path<ServiceId>,
) -> ApiResult {
    dashboard.authorizer.require_token(&headers)?;

    let revisions = dashboard
        .agent
        .query(move |core| core.query().revisions(service))
        .await?;
    if revisions.is_empty() {
        return Err(ApiError::not_found(format!("service {service} not found")));
    }

    ok(&revisions.iter().map(history_row).collect::<Vec<_>>())
}

fn history_row(view: &RevisionView) -> Value {
    let spec = serde_json::from_str::<Value>(&view.revision.spec_json).unwrap_or(Value::Null);
    let canary = view
        .canary
        .as_ref()
        .map(|canary| json!({"state": canary.state, "summary": canary.summary}));

    let was_rejected = matches!(view.verdict, RolloutVerdict::RolledBack(_));
    json!({
        "number": view.revision.id.number(),
        "current": view.current,
        "rolledBack": !view.current && (view.rolled_back_from || was_rejected),
        "replaced": view.replaced,
        "canary": canary,
        "created": view.revision.created.0,
        "spec": spec,
    })
}
