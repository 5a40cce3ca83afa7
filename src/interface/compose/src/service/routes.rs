//! The routes in a service's `deploy.labels`, whose rules refer to other parts of the files.

use super::{DeclaredResources, UsedResources};
use crate::context::Context;
use crate::error::ComposeError;
use crate::field::Field;
use peer_model::secrets::ObjectKind;
use peer_model::spec::Route;
use serde_json::Value;
use std::collections::BTreeMap;

/// Gives the secrets, configs and services in the rules their names in the cluster, if the files
/// declare them. Fails if a route is invalid, so that a deploy stops before its first change.
pub(super) fn resolve_names(
    service: &Field<'_>,
    labels: &mut BTreeMap<String, String>,
    declared: &DeclaredResources<'_>,
    used: &mut UsedResources,
    context: &Context<'_>,
) -> Result<(), ComposeError> {
    for (key, value) in labels {
        let parsed = Route::from_label(key, value).map_err(|error| {
            ComposeError::Key(
                format!("{}.deploy.labels.{key}", service.path),
                error.into(),
            )
        });
        let Some(written) = parsed? else {
            continue;
        };

        let mut route = written.clone();
        for (kind, name) in route.rules.file_names_mut() {
            let (objects, used) = match kind {
                ObjectKind::Secret => (declared.secrets, &mut used.secrets),
                _ => (declared.configs, &mut used.configs),
            };
            if let Some(object) = objects.iter().find(|it| it.short_name == *name) {
                used.insert(std::mem::replace(name, object.name.clone()));
            }
        }
        if let Some(auth) = &mut route.rules.forward_auth
            && declared.services.get(&auth.service).is_some()
        {
            auth.service = context.scoped(&auth.service);
        }

        if route != written {
            *value = route.to_string();
        }
    }
    Ok(())
}

/// Returns the names of the secrets or configs in the rules of a service's routes.
pub fn file_names(service: &Field<'_>, kind: ObjectKind) -> Vec<String> {
    let labels: Vec<(&str, &str)> = match &service.value["deploy"]["labels"] {
        Value::Object(map) => map
            .iter()
            .filter_map(|(key, it)| Some((&**key, it.as_str()?)))
            .collect(),
        Value::Array(list) => list
            .iter()
            .filter_map(|it| it.as_str()?.split_once('='))
            .collect(),
        _ => Vec::new(),
    };

    let routes = labels
        .into_iter()
        .filter_map(|(key, value)| Route::from_label(key, value).ok()?);
    let files = routes.flat_map(|route| route.rules.files());
    files
        .filter(|file| file.kind == kind)
        .map(|file| file.name)
        .collect()
}
