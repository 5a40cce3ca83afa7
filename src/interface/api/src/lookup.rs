//! Resolution of object references. The order is: full id, full name, unique id prefix.

use super::response::ApiError;
use peer_api_types::ResourceKind;
use peer_core::io::RequestError;
use peer_core::view::{NodeView, ServiceView};
use peer_operations::Snapshot;

/// Maximum number of ids listed in the error for an ambiguous reference.
const MAX_LISTED_IDS: usize = 5;

/// Resolves `reference` among `items`. Returns 404 if nothing matches and 400 if several items do.
/// `kind` names the object type in errors.
pub fn find<'a, T>(
    items: &'a [T],
    kind: ResourceKind,
    reference: &str,
    id: impl Fn(&T) -> String,
    has_name: impl Fn(&T) -> bool,
) -> Result<&'a T, ApiError> {
    if let Some(item) = items.iter().find(|item| id(item) == reference) {
        return Ok(item);
    }

    let mut matches: Vec<&T> = items.iter().filter(|item| has_name(item)).collect();
    if matches.is_empty() && !reference.is_empty() {
        matches = items
            .iter()
            .filter(|item| id(item).starts_with(reference))
            .collect();
    }

    match matches.as_slice() {
        [only] => Ok(only),
        [] => Err(RequestError::not_found(kind, reference).into()),
        many => {
            let ids: Vec<String> = many
                .iter()
                .take(MAX_LISTED_IDS)
                .map(|item| id(item))
                .collect();
            Err(ApiError::invalid(format!(
                "{kind} {reference} is ambiguous ({} matches found): use an id: {}",
                many.len(),
                ids.join(", ")
            )))
        }
    }
}

/// Resolves a service reference.
pub fn service<'a>(snapshot: &'a Snapshot, reference: &str) -> Result<&'a ServiceView, ApiError> {
    find(
        &snapshot.services,
        ResourceKind::Service,
        reference,
        |view| view.service.public_id().to_string(),
        |view| view.service.name == reference,
    )
}

/// Resolves a node reference. A node's name is its host name, and `self` is the local node.
pub fn node<'a>(snapshot: &'a Snapshot, reference: &str) -> Result<&'a NodeView, ApiError> {
    if reference == "self"
        && let Some(node) = snapshot.local_node()
    {
        return Ok(node);
    }

    let has_name = |node: &NodeView| {
        node.description
            .as_ref()
            .is_some_and(|description| description.hostname == reference)
    };
    find(
        &snapshot.nodes,
        ResourceKind::Node,
        reference,
        |node| node.id.to_string(),
        has_name,
    )
}

#[cfg(test)]
mod tests {
    use super::*;
    use axum::http::StatusCode;

    #[test]
    fn lookup_prefers_id_then_name_then_prefix() {
        // The second item's name equals the first item's id. The third item's name is a prefix of
        // two ids.
        let items = [("abc1", "web"), ("abc2", "abc1"), ("xyz3", "abc")];
        let resolve = |reference: &str| {
            find(
                &items,
                ResourceKind::Service,
                reference,
                |i| i.0.to_owned(),
                |i| i.1 == reference,
            )
            .map(|i| i.0)
            .map_err(|f| (f.status, f.body.message))
        };
        assert_eq!(resolve("abc1"), Ok("abc1"));
        assert_eq!(resolve("web"), Ok("abc1"));
        assert_eq!(resolve("abc"), Ok("xyz3"));
        assert_eq!(resolve("x"), Ok("xyz3"));
        assert_eq!(
            resolve("ab"),
            Err((
                StatusCode::BAD_REQUEST,
                "service ab is ambiguous (2 matches found): use an id: abc1, abc2".to_owned()
            ))
        );
        assert_eq!(
            resolve("q"),
            Err((StatusCode::NOT_FOUND, "service q not found".to_owned()))
        );
    }
}
