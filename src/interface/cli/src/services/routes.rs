//! The flags `--route`, `--route-add` and `--route-rm`, which edit the labels `peer.route.NAME`.
//!
//! The flags identify a route by its host and path. The name in its label may be any other text,
//! for example from a Compose file.

use crate::error::CliError;
use crate::https::routes::routes_of;
use peer_api_types::ServiceSpec;
use peer_model::spec::{Route, RouteAddress};
use std::collections::BTreeSet;

/// Adds `routes`, which are the values of `flag`. A route that replaces another keeps its label.
pub fn add(flag: &str, routes: &[Route], spec: &mut ServiceSpec) -> Result<(), CliError> {
    let existing = routes_of(spec);
    let mut addresses = BTreeSet::new();

    for route in routes {
        let address = route.address();
        if !addresses.insert(address.clone()) {
            return Err(CliError::usage(format!(
                "{flag}: two routes have the host and path {address}"
            )));
        }

        let replaced = existing.iter().find(|old| old.address() == address);
        let key = replaced.unwrap_or(route).label_key();
        if replaced.is_none() && spec.label(&key).is_some() {
            let message = format!("{flag}: the label {key} already holds another route");
            return Err(CliError::new(message)
                .hint("set this route as a label with another name: peer.route.NAME=OPTIONS"));
        }

        spec.labels_mut().insert(key, route.to_string());
    }

    Ok(())
}

/// Removes the routes with these addresses. Fails if the service lacks one of them.
pub fn remove(addresses: &[RouteAddress], spec: &mut ServiceSpec) -> Result<(), CliError> {
    let existing = routes_of(spec);

    for address in addresses {
        let Some(route) = existing.iter().find(|route| route.address() == *address) else {
            let message = format!("--route-rm: the service has no route for {address}");
            return Err(CliError::new(message).hint("list the routes with: peer route ls"));
        };
        spec.labels_mut().remove(&route.label_key());
    }

    Ok(())
}
