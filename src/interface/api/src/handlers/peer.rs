//! Handlers for `/peer`: operations that Docker's API does not have.

use crate::render::raw_object::RawObject;
use crate::render::spec::spec;
use crate::request::ParsedRequest;
use crate::response::{self, ApiError, ApiResult};
use crate::{Api, lookup, render};
use peer_api_types::{DashboardResponse, Revision, RotateTokenResponse, TokenResponse, Warnings};
use peer_core::cluster_events::change_id;
use peer_core::io::Request as CoreRequest;
use peer_core::view::RevisionView;
use peer_model::record::RevisionId;
use peer_operations::doctor::diagnose;
use peer_operations::{Selection, SnapshotScope};

/// Handles `GET /peer/status`.
pub async fn status(api: &Api) -> ApiResult {
    let snapshot = api.agent.snapshot(SnapshotScope::STATUS).await?;
    let mut status =
        render::cluster::status(&snapshot, &api.agent_version, &api.deps.mesh_description);
    let router = api.deps.routers.local_stats().await;
    status.network.tunnel = router.map(|stats| stats.tunnel).unwrap_or_default();

    response::ok(&status)
}

/// Handles `GET /peer/metrics/token`: returns the token for `/metrics`.
pub async fn metrics_token(api: &Api) -> ApiResult {
    response::ok(&TokenResponse {
        token: api
            .agent
            .query(|core| core.query().metrics_token())
            .await??,
    })
}

/// Handles `POST /peer/metrics/token/rotate`: returns the new token for `/metrics`.
pub async fn rotate_metrics_token(api: &Api) -> ApiResult {
    let receipt = api.agent.request(CoreRequest::RotateMetricsToken).await?;
    let token = api
        .agent
        .query(|core| core.query().metrics_token())
        .await??;
    response::ok(&RotateTokenResponse {
        token,
        warnings: Warnings::never_null(receipt.warnings),
    })
}

/// Handles `GET /peer/mesh`: returns the published ports as this node's data plane reports them.
pub async fn mesh(api: &Api) -> ApiResult {
    let snapshot = api.agent.snapshot(SnapshotScope::ALL).await?;
    response::ok(&render::ports::mesh(&api.deps.mesh.view(), &snapshot))
}

/// Returns the retained revisions of a service, oldest first.
pub async fn history(api: &Api, service: &str) -> ApiResult {
    let snapshot = api
        .agent
        .select(SnapshotScope::SERVICES, Selection::service(service))
        .await?;
    let id = lookup::service(&snapshot, service)?.service.id;

    let revisions = api
        .agent
        .query(move |core| core.query().revisions(id))
        .await?;
    response::ok(&revisions.iter().map(render_revision).collect::<Vec<_>>())
}

fn render_revision(view: &RevisionView) -> Revision<RawObject> {
    let author = view.revision.author.as_ref();
    Revision {
        number: view.revision.id.number(),
        current: view.current,
        rolled_back_from: view.rolled_back_from,
        fallback: view.fallback,
        replaced: view.replaced,
        change: change_id(view.revision.id),
        author: view.revision.id.author.to_string(),
        client: author.map(|actor| actor.client.clone()).unwrap_or_default(),
        source: author.map(|actor| actor.source.clone()).unwrap_or_default(),
        created_at: view.revision.created.rfc3339(),
        spec: spec(&view.revision.spec_json, false),
        verdict: view.verdict.to_api(),
        canary: view.canary.clone(),
    }
}

/// Rolls a service back. `?to=` is a revision number or a change id; the default is the previous
/// revision.
pub async fn rollback(api: &Api, service: &str, call: &ParsedRequest) -> ApiResult {
    let query = &call.query;
    let snapshot = api
        .agent
        .select(SnapshotScope::SERVICES, Selection::service(service))
        .await?;
    let view = lookup::service(&snapshot, service)?;
    let id = view.service.id;

    let to = match query.text("to") {
        Some(reference) => {
            let revisions = api
                .agent
                .query(move |core| core.query().revisions(id))
                .await?;
            Some(find_revision(&revisions, &view.service.name, reference)?)
        }
        None => None,
    };
    let version = query.optional_version("service", view.index)?;

    let request = CoreRequest::RollbackService { id, version, to };
    response::updated(api.agent.request(request).await?)
}

/// Looks up a revision by its number or its change id.
fn find_revision(
    revisions: &[RevisionView],
    service: &str,
    reference: &str,
) -> Result<RevisionId, ApiError> {
    let change = |view: &RevisionView| change_id(view.revision.id);
    let number = |view: &RevisionView| view.revision.id.number().to_string();
    let is_match = |view: &&RevisionView| number(view) == reference || change(view) == reference;

    if let Some(view) = revisions.iter().find(is_match) {
        return Ok(view.revision.id);
    }

    let retained: Vec<String> = revisions.iter().map(number).collect();
    Err(ApiError::not_found(format!(
        "service {service} has no revision {reference} (available revisions: {})",
        retained.join(", ")
    )))
}

/// Handles `GET /peer/dashboard`: returns the dashboard link, including its token.
pub fn dashboard(api: &Api) -> ApiResult {
    match &api.deps.dashboard_link {
        Some(link) => response::ok(&DashboardResponse { link: link() }),
        None => Err(ApiError::not_found(
            "the dashboard is not running on this node: start the agent with --dashboard IP:PORT; \
             if that flag is already set, check the agent's log",
        )),
    }
}

/// Handles `POST /peer/recover`: makes this node the only voter, unless there is a quorum. The
/// client is responsible for warning the operator first.
pub async fn recover(api: &Api) -> ApiResult {
    response::updated(api.agent.request(CoreRequest::Recover).await?)
}

/// Handles `POST /peer/stop`: stops the agent.
pub async fn stop(api: &Api) -> ApiResult {
    response::updated(api.agent.request(CoreRequest::Stop).await?)
}

/// Handles `GET /peer/doctor`.
pub async fn doctor(api: &Api) -> ApiResult {
    let deps = &api.deps;
    response::ok(&diagnose(&*deps.doctor, &*deps.routers, &deps.volumes).await?)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::tests::views;

    #[test]
    fn revision_is_found_by_number_or_change_id() {
        let revisions = views::revisions(&views::service("web", 2));
        let first = revisions[0].revision.id;

        assert_eq!(find_revision(&revisions, "web", "1"), Ok(first));
        assert_eq!(
            find_revision(&revisions, "web", &change_id(first)),
            Ok(first)
        );
        assert!(find_revision(&revisions, "web", "99").is_err());
    }
}
