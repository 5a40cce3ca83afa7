//! Validation of what the rules of routes refer to: secrets, configs and other services.

use crate::cluster::references::{Resolver, rotated_name};
use crate::cluster::{ClusterState, SpecCache};
use crate::io::{RequestError, Warning, WarningCode};
use crate::stacks::split_suffix;
use crate::trust::sealing::open_content;
use peer_crypto::Keyring;
use peer_model::https::htpasswd;
use peer_model::secrets::{Object, ObjectKind};
use peer_model::spec::{Route, RouteFile, ServiceSpec};
use peer_store::Store;
use std::collections::{BTreeMap, BTreeSet};

/// Fails unless the secrets and configs of the spec's routes exist, and the proxy can use them.
pub fn check_files(
    spec: &ServiceSpec,
    resolver: Resolver<'_>,
    keyring: &Keyring,
) -> Result<(), RequestError> {
    let mut checked = BTreeSet::new();

    for route in &spec.routes {
        for file in route.rules.files() {
            if !checked.insert(file.clone()) {
                continue;
            }

            let fault = match resolver.route_file(&file) {
                Some(object) => content_fault(object, keyring),
                None => Some(missing_file(&file, spec, resolver)),
            };
            if let Some(reason) = fault {
                let field = format!("Labels.{}", route.label_key());
                return Err(RequestError::invalid_field(&field, reason));
            }
        }
    }
    Ok(())
}

/// Fails if `new` would replace a route's secret or config with content that it cannot use.
pub fn check_rotation(new: &Object, cluster: &ClusterState) -> Result<(), RequestError> {
    let routes = cluster.specs.all_routes(&cluster.store);
    let mut files = routes.flat_map(|(_, route)| route.rules.files());
    let is_replaced = |file: RouteFile| {
        file.kind == new.kind && rotated_name(new) == Some(split_suffix(&file.name).0)
    };
    if !files.any(is_replaced) {
        return Ok(());
    }

    match content_fault(new, cluster.keys.keyring()) {
        Some(reason) => Err(RequestError::invalid_field("Data", reason)),
        None => Ok(()),
    }
}

fn missing_file(file: &RouteFile, spec: &ServiceSpec, resolver: Resolver<'_>) -> String {
    let noun = file.kind.as_str();
    let name = &file.name;

    // Docker's own CLI does not add the stack's prefix to a name in a label.
    let scoped = spec.stack().map(|stack| RouteFile {
        kind: file.kind,
        name: format!("{stack}_{name}"),
    });
    match scoped.filter(|scoped| resolver.route_file(scoped).is_some()) {
        Some(scoped) => format!(
            "no such {noun}: {name}: write its full name, {}",
            scoped.name
        ),
        None => format!(
            "no such {noun}: {name}: declare it under `{noun}s` in the Compose file, or run \
             `peer {noun} create {name} FILE`"
        ),
    }
}

/// Returns why a rule cannot use a secret or config.
fn content_fault(object: &Object, keyring: &Keyring) -> Option<String> {
    let noun = object.kind.as_str();
    let name = split_suffix(&object.name).0;

    if object.is_template() {
        return Some(format!(
            "a route cannot use the {noun} {name}, which is a template"
        ));
    }
    if object.kind != ObjectKind::Secret {
        return None;
    }

    let content = open_content(object, keyring).ok()?;
    let error = htpasswd::parse(&content).err()?;
    Some(format!(
        "basic-auth cannot use the secret {name}, because {error}"
    ))
}

/// Fails if a new service has a name that another stack uses for a `forward-auth` service of its
/// own. Either stack could otherwise decide about, or read the responses of, the other.
pub fn check_new_name(
    spec: &ServiceSpec,
    store: &Store,
    specs: &SpecCache,
) -> Result<(), RequestError> {
    for (service, route) in specs.all_routes(store) {
        if route
            .rules
            .forward_auth
            .as_ref()
            .is_none_or(|it| it.service != spec.name)
        {
            continue;
        }
        let Some(stack) = specs.get(service.current).and_then(|it| it.stack()) else {
            continue;
        };

        if spec.stack() != Some(stack) && spec.name.starts_with(&format!("{stack}_")) {
            let reason = "a route of another stack has this name in its forward-auth: choose \
                          another name";
            return Err(RequestError::invalid_field("Name", reason));
        }
    }
    Ok(())
}

/// Returns true if a route of `new` has other guards than it had in `old`. A node that lacks the
/// change may then serve requests that the operator has closed.
pub fn changes_guards(old: &[Route], new: &[Route]) -> bool {
    let old = BTreeMap::from_iter(old.iter().map(|it| (it.address(), it.rules.guards())));
    let mut guarded = new.iter().filter(|route| route.rules.is_guarded());
    guarded.any(|route| old.get(&route.address()) != Some(&route.rules.guards()))
}

/// Returns a warning if a route has guards in `old`, and none in `new`. `--route-add` replaces all
/// options of a route, so that can happen by mistake.
pub fn unguarded_warning(old: &[Route], new: &[Route]) -> Option<Warning> {
    let guarded = old.iter().filter(|route| route.rules.is_guarded());
    let guarded = BTreeSet::from_iter(guarded.map(Route::address));
    let opened = new
        .iter()
        .find(|it| !it.rules.is_guarded() && guarded.contains(&it.address()))?;

    let message = format!(
        "the route for {} has lost its rules, and is now open to everyone",
        opened.address()
    );
    Some(Warning::new(WarningCode::General, message))
}
