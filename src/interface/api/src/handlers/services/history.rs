//! Handlers for the revisions of a service: `/peer/services/{id}/history` and `rollback`.

use crate::render::raw_object::RawObject;
use crate::render::spec::spec;
use crate::request::ParsedRequest;
use crate::response::{self, ApiError, ApiResult};
use crate::{Api, lookup};
use peer_api_types::Revision;
use peer_core::cluster_events::change_id;
use peer_core::io::Request as CoreRequest;
use peer_core::view::RevisionView;
use peer_model::record::RevisionId;
use peer_operations::{Selection, SnapshotScope};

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
