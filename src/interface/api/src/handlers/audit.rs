//! Handler for `/peer/audit`.

use super::logs::parse_timestamp;
use crate::filters::Filters;
use crate::request::ParsedRequest;
use crate::response::{self, ApiResult};
use crate::{Api, render};
use peer_model::audit::AuditEntry;
use peer_model::time::WallTime;
use peer_operations::agent_handle::current_grant;

/// Handles `GET /peer/audit`: returns the entries that match `since` and `filters`, oldest first.
pub async fn list(api: &Api, call: &ParsedRequest) -> ApiResult {
    let since = WallTime(parse_timestamp(&call.query, "since")? / 1_000_000);
    let filters =
        Filters::from_query(&call.query, &["action", "client", "node", "object", "type"])?;

    let mut entries = api
        .agent
        .query(move |core| core.query().audit_log(since))
        .await?;
    if let Some(grant) = current_grant() {
        entries.retain(|entry| grant.covers(entry.stack.as_deref()));
    }
    entries.retain(|entry| matches(&filters, entry));
    response::ok(
        &entries
            .into_iter()
            .map(render::audit::entry)
            .collect::<Vec<_>>(),
    )
}

/// Returns whether an entry passes the filters. Its type is the first part of its action.
fn matches(filters: &Filters, entry: &AuditEntry) -> bool {
    let is_its_node = |node: &str| node == entry.hostname || node == entry.id.author.to_string();
    let is_its_type = |kind: &str| entry.action.split('.').next() == Some(kind);

    filters.equals("action", &entry.action)
        && filters.equals("client", &entry.actor.client)
        && filters.equals("object", &entry.object)
        && filters.any("node", is_its_node)
        && filters.any("type", is_its_type)
}
