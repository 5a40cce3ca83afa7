//! Validation of what the rules of routes refer to: secrets, configs and other services.

use crate::features::trust::sealing::open_content;
use crate::state::cluster::references::split_suffix;
use crate::state::cluster::references::{Resolver, replaces_file};
use crate::state::cluster::{ClusterState, SpecCache};
use crate::state::io::{RequestError, Warning, WarningCode};
use peer_crypto::Keyring;
use peer_model::https::htpasswd;
use peer_model::https::url_path::strip_path_prefix;
use peer_model::secrets::{Object, ObjectKind};
use peer_model::spec::{Protection, Route, RouteFile, ServiceSpec};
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
    if !files.any(|file| replaces_file(new, &file)) {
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

/// Returns a warning if a change opens to everyone what was, or seems to be, closed.
pub fn unguarded_warning(old: &[Route], new: &[Route]) -> Option<Warning> {
    let old = BTreeMap::from_iter(old.iter().map(|it| (it.address(), it.rules.protection())));
    let closed = Vec::from_iter(
        new.iter()
            .filter(|it| it.rules.protection() == Protection::Access),
    );

    for route in new.iter().filter(|it| it.proxy().is_some()) {
        let address = route.address();
        let protection = route.rules.protection();

        // `--route-add` replaces all options of a route.
        let message = match old.get(&address) {
            Some(before) if *before > protection => {
                format!("the route for {address} has lost a rule that protected it")
            }
            None if protection < Protection::Access
                && let Some(outer) = closed.iter().find(|it| overrides(route, it)) =>
            {
                format!(
                    "the route for {address} is open to everyone, although it takes requests from the \
                     protected route for {}: repeat that route's rules to protect it too",
                    outer.address()
                )
            }
            _ => continue,
        };
        return Some(Warning::new(WarningCode::General, message));
    }
    None
}

/// Returns true if `route` gets some of the requests that `outer` would get without it.
pub fn overrides(route: &Route, outer: &Route) -> bool {
    let is_below = |path: &str, prefix: &str| strip_path_prefix(path, prefix).is_some();
    if route.host == outer.host {
        return is_below(&route.path, &outer.path);
    }

    let shares_paths = is_below(&route.path, &outer.path) || is_below(&outer.path, &route.path);
    shares_paths && outer.host.covers(&route.host)
}
