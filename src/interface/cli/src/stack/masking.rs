//! The form in which a plan shows the differences of a service.
//!
//! Plans end up in the logs of pipelines, and a variable can put a password into any free text of a
//! spec. A plan therefore shows values only for the fields in [`SHOWN_FIELDS`].

use peer_api_types::Difference;
use serde::Serialize;
use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

/// The fields that hold only numbers, keywords and the names of objects. The paths omit the indices
/// of lists, and include the fields below them.
const SHOWN_FIELDS: &[&str] = &[
    "EndpointSpec",
    "Labels.com.docker.stack.image",
    "Labels.peer.standby",
    "Mode",
    "RollbackConfig",
    "TaskTemplate.ContainerSpec.CapabilityAdd",
    "TaskTemplate.ContainerSpec.CapabilityDrop",
    "TaskTemplate.ContainerSpec.Configs",
    "TaskTemplate.ContainerSpec.Image",
    "TaskTemplate.ContainerSpec.Mounts.ReadOnly",
    "TaskTemplate.ContainerSpec.Mounts.Source",
    "TaskTemplate.ContainerSpec.Mounts.Target",
    "TaskTemplate.ContainerSpec.Mounts.Type",
    "TaskTemplate.ContainerSpec.ReadOnly",
    "TaskTemplate.ContainerSpec.Secrets",
    "TaskTemplate.Networks.Target",
    "TaskTemplate.Placement",
    "TaskTemplate.Resources",
    "TaskTemplate.RestartPolicy",
    "UpdateConfig",
];

const ENVIRONMENT: &str = "TaskTemplate.ContainerSpec.Env";

/// A difference that is safe to print.
#[derive(Serialize)]
#[serde(rename_all = "PascalCase")]
pub struct MaskedDifference {
    /// The field's path. That of a variable ends with its name.
    path: String,
    change: ValueChange,
    /// The old value as JSON text, if there is one and it may be shown.
    old: Option<String>,
    /// The new value as JSON text, if there is one and it may be shown.
    new: Option<String>,
}

#[derive(Clone, Copy, Serialize)]
#[serde(rename_all = "lowercase")]
enum ValueChange {
    Added,
    Changed,
    Removed,
}

impl MaskedDifference {
    fn without_values<T>(path: String, old: Option<T>, new: Option<T>) -> Self {
        let change = match (old, new) {
            (None, _) => ValueChange::Added,
            (_, None) => ValueChange::Removed,
            _ => ValueChange::Changed,
        };

        Self {
            path,
            change,
            old: None,
            new: None,
        }
    }
}

impl fmt::Display for MaskedDifference {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let path = &self.path;

        match (&self.old, &self.new, self.change) {
            (Some(old), Some(new), _) => write!(f, "{path}: {old} -> {new}"),
            (Some(old), None, _) => write!(f, "{path}: {old} ->"),
            (None, Some(new), _) => write!(f, "{path}: -> {new}"),
            (None, None, ValueChange::Added) => write!(f, "{path}: (added)"),
            (None, None, ValueChange::Changed) => write!(f, "{path}: (changed)"),
            (None, None, ValueChange::Removed) => write!(f, "{path}: (removed)"),
        }
    }
}

/// Removes the values that may be secret, and splits the environment into its variables.
pub fn mask(differences: &[Difference]) -> Vec<MaskedDifference> {
    let mut masked = Vec::new();

    for Difference { path, old, new } in differences {
        let mut whole = MaskedDifference::without_values(path.clone(), old.as_ref(), new.as_ref());
        if is_shown(path) {
            whole.old.clone_from(old);
            whole.new.clone_from(new);
        }

        let variables = match path.as_str() {
            ENVIRONMENT => changed_variables(old.as_deref(), new.as_deref()),
            _ => Vec::new(),
        };

        // The environment can also differ only in its order.
        if variables.is_empty() {
            masked.push(whole);
        } else {
            masked.extend(variables);
        }
    }

    masked
}

/// Returns true if `path`, without its list indices such as `[0]`, is at or below a shown field.
fn is_shown(path: &str) -> bool {
    let keys: Vec<&str> = path
        .split('.')
        .map(|key| key.split_once('[').map_or(key, |(list, _)| list))
        .collect();

    SHOWN_FIELDS
        .iter()
        .any(|field| keys.starts_with(&Vec::from_iter(field.split('.'))))
}

/// Compares two environments, which are JSON lists.
fn changed_variables(old: Option<&str>, new: Option<&str>) -> Vec<MaskedDifference> {
    let old = entries_by_name(old);
    let new = entries_by_name(new);

    let mut changed = Vec::new();
    for name in BTreeSet::from_iter(old.keys().chain(new.keys())) {
        let before = old.get(name);
        let after = new.get(name);
        if before != after {
            let path = format!("{ENVIRONMENT}.{}", peer_compose::masked_name(name));
            changed.push(MaskedDifference::without_values(path, before, after));
        }
    }
    changed
}

/// Parses a JSON list of `NAME=VALUE` entries, and returns each whole entry under its name.
fn entries_by_name(json: Option<&str>) -> BTreeMap<String, String> {
    let entries: Vec<String> = serde_json::from_str(json.unwrap_or("[]")).unwrap_or_default();

    let mut by_name = BTreeMap::new();
    for entry in entries {
        let name = entry.split('=').next().unwrap_or_default().to_owned();
        by_name.insert(name, entry);
    }
    by_name
}
