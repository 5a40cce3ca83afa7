//! Suggests the full name of a stack's service for its name in the Compose file.

use crate::client::{ApiError, Client};
use crate::error::CliError;
use peer_api_types::{ResourceKind, Service};
use peer_compose::NAMESPACE_LABEL;
use std::collections::BTreeSet;

/// Converts the error of a request for `target`, which is `SERVICE` or `SERVICE.SLOT`. If there is
/// no such service, the hint names the services of stacks that have this short name.
pub async fn suggest_full_name(error: ApiError, target: &str, client: &Client) -> CliError {
    let resource = error.body().and_then(|body| body.resource.as_ref());
    let is_about_service = resource.is_some_and(|resource| resource.kind == ResourceKind::Service);
    if !error.is_not_found() || !is_about_service {
        return error.into();
    }

    // Without the list, the hint is only less specific.
    let services: Vec<Service> = client.get("/services").await.unwrap_or_default();
    let names: BTreeSet<String> = services
        .iter()
        .filter_map(|service| full_name(service, target))
        .collect();
    if names.is_empty() {
        return error.into();
    }

    let names = Vec::from_iter(names).join(" or ");
    CliError::from(error).hint(format!("did you mean {names}?"))
}

/// Returns `target` with the name of the service's stack, if that refers to `service`.
fn full_name(service: &Service, target: &str) -> Option<String> {
    let stack = service.spec.label(NAMESPACE_LABEL)?;
    let name = format!("{stack}_{target}");

    let rest = name.strip_prefix(service.name())?;
    let is_match = rest.is_empty() || rest.starts_with('.');
    is_match.then_some(name)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::from_json;
    use serde_json::json;

    #[test]
    fn only_whole_short_name_matches() {
        let service: Service =
            from_json(json!({"Spec": {"Name": "app_web", "Labels": {NAMESPACE_LABEL: "app"}}}));

        assert_eq!(full_name(&service, "web").as_deref(), Some("app_web"));
        assert_eq!(full_name(&service, "web.2").as_deref(), Some("app_web.2"));
        assert_eq!(full_name(&service, "webs"), None);
    }
}
