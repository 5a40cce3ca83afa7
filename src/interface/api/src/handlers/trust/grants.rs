//! The conversion between a grant and its form in the API.

use crate::response::ApiError;
use peer_api_types::{CertLimits, CertScope};
use peer_model::secrets::parse_object_meta;
use peer_model::trust::access::ClientRole;
use peer_model::trust::grant::{Grant, MAX_GRANT_ITEMS, Pattern};
use serde_json::json;
use std::fmt::Display;

const ROLES: &str = "use read, debug, deploy or admin";

/// Parses the role and the limits of a new certificate.
pub fn parse(role: Option<&str>, limits: &CertLimits) -> Result<Grant, ApiError> {
    let Some(text) = role else {
        return Err(ApiError::invalid_field(
            "Role",
            format!("required: {ROLES}"),
        ));
    };
    let Some(role) = ClientRole::parse(text) else {
        let reason = format!("{text:?} is not a role: {ROLES}");
        return Err(ApiError::invalid_field("Role", reason));
    };
    check_combination(role, limits)?;

    let parse_network = |name: &str| parse_object_meta(&json!({"Name": name}).to_string());
    let networks = parse_list("Networks", &limits.networks, parse_network)?;
    Ok(Grant {
        role,
        stacks: parse_list("Stacks", &limits.stacks, Pattern::for_stacks)?,
        hosts: parse_list("RouteHosts", &limits.route_hosts, Pattern::for_hosts)?,
        ports: parse_list("Ports", &limits.ports, str::parse)?,
        networks: networks.into_iter().map(|meta| meta.name).collect(),
    })
}

/// Fails for a list that would have no effect with `role`.
fn check_combination(role: ClientRole, limits: &CertLimits) -> Result<(), ApiError> {
    let deploy = [ClientRole::Deploy];
    let limited = [ClientRole::Read, ClientRole::Debug, ClientRole::Deploy];

    for (field, list, roles) in [
        ("Stacks", &limits.stacks, &limited[..]),
        ("RouteHosts", &limits.route_hosts, &deploy),
        ("Ports", &limits.ports, &deploy),
        ("Networks", &limits.networks, &limited[1..]),
    ] {
        if !list.is_empty() && !roles.contains(&role) {
            let names = Vec::from_iter(roles.iter().map(|role| role.as_str())).join(" or ");
            let reason = format!("does not apply to the role {}: use {names}", role.as_str());
            return Err(ApiError::invalid_field(field, reason));
        }
    }
    Ok(())
}

fn parse_list<T, E: Display>(
    field: &str,
    list: &[String],
    parse: impl Fn(&str) -> Result<T, E>,
) -> Result<Vec<T>, ApiError> {
    if list.len() > MAX_GRANT_ITEMS {
        let reason = format!("more than the {MAX_GRANT_ITEMS} allowed (MAX_GRANT_ITEMS)");
        return Err(ApiError::invalid_field(field, reason));
    }

    let items = list.iter().map(|text| parse(text));
    items
        .collect::<Result<_, _>>()
        .map_err(|error| ApiError::invalid_field(field, error))
}

/// Renders a grant, without an expiry.
pub fn render(grant: &Grant) -> CertScope {
    CertScope {
        role: grant.role.as_str().to_owned(),
        limits: CertLimits {
            stacks: texts(&grant.stacks),
            route_hosts: texts(&grant.hosts),
            ports: texts(&grant.ports),
            networks: grant.networks.clone(),
        },
        expires_at: String::new(),
    }
}

fn texts(items: &[impl Display]) -> Vec<String> {
    items.iter().map(ToString::to_string).collect()
}
