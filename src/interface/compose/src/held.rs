//! The uses of *held* variables, whose values the cluster stores encrypted.
//!
//! Each use has one [`Treatment`], which its key decides. A key that this module does not list
//! exposes the value, so a new key cannot leak one.
//!
//! [`record`] finds the uses before the files are interpolated and merged. [`apply`] then looks for
//! each of them in the result, because a later file may override it, and `extends` may copy it.

#[cfg(test)]
mod tests;

use crate::context::{Context, LoadReport};
use crate::interpolate::interpolate_like_compose;
use crate::load::Stack;
use crate::service::Service;
use peer_api_types::StringMap;
use peer_model::spec::{PRE_START_LABEL, SealedField, Sealing};
use serde_json::{Value, json};
use std::collections::BTreeSet;

/// The top-level key that lists the held variables whose values are no secret.
pub const PUBLIC_VARIABLES_KEY: &str = "x-peer-public";

const SECTIONS: [&str; 5] = ["services", "networks", "volumes", "secrets", "configs"];

/// The keys of a service that have only numbers, keywords, images or ports, or that select files.
const HARMLESS_SERVICE_KEYS: &[&str] = &[
    "attach",
    "cap_add",
    "cap_drop",
    "cpu_period",
    "cpu_quota",
    "cpu_shares",
    "cpus",
    "depends_on",
    "develop",
    "env_file",
    "expose",
    "extends",
    "gpus",
    "image",
    "init",
    "label_file",
    "mem_limit",
    "mem_reservation",
    "memswap_limit",
    "oom_score_adj",
    "pids_limit",
    "platform",
    "ports",
    "privileged",
    "profiles",
    "pull_policy",
    "read_only",
    "restart",
    "scale",
    "shm_size",
    "stdin_open",
    "stop_grace_period",
    "stop_signal",
    "tty",
    "ulimits",
];

/// What the cluster does with a held value at one key.
#[derive(Debug, Clone, PartialEq, Eq)]
enum Treatment {
    /// The value is always sealed, reaches no record, or can be no secret, like a port.
    Harmless,
    /// The spec lists this field as sealed.
    Seal(SealedField),
    /// The spec lists this label as sealed, on the service or on its container.
    SealLabel(String),
    /// Each mount of the volume lists the driver's option with this key as sealed.
    SealVolumeOption(String),
    /// The value would become a name or a path, which every node and client can read.
    Expose,
}

/// One string of a file that has the value of a held variable.
#[derive(Debug)]
pub struct HeldUse {
    section: &'static str,
    place: Leaf,
    variable: String,
    value: String,
    treatment: Treatment,
}

/// A held value that the cluster would store in plain text.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct Exposure {
    /// The key path, such as `services.web.hostname`.
    pub path: String,
    /// The name of the variable.
    pub variable: String,
    /// Another value at the same place is another exposure.
    value: String,
}

/// A string below a service, a network or a similar entry.
#[derive(Debug, Clone, PartialEq, Eq)]
struct Leaf {
    /// The keys that lead to it from the entry, also through lists.
    keys: Vec<String>,
    text: String,
}

impl Leaf {
    /// Returns all strings below `value`.
    fn all(value: &Value, keys: &[String]) -> Vec<Self> {
        match value {
            Value::String(text) => vec![Self {
                keys: keys.to_vec(),
                text: text.clone(),
            }],
            Value::Array(items) => Vec::from_iter(items.iter().flat_map(|it| Self::all(it, keys))),
            Value::Object(map) => {
                let mut leaves = Vec::new();
                for (key, child) in map {
                    let keys = [keys, std::slice::from_ref(key)].concat();
                    leaves.extend(Self::all(child, &keys));
                }
                leaves
            }
            _ => Vec::new(),
        }
    }

    /// Returns true for an item `NAME=VALUE` of a list that stands for a mapping.
    fn is_assignment(&self) -> bool {
        matches!(
            keys_of(self)[..],
            ["labels" | "environment"] | ["deploy", "labels"] | ["pre_start", "environment"]
        )
    }

    /// Gives an assignment the form that it has in a mapping.
    fn normalized(mut self) -> Self {
        if self.is_assignment() {
            let (name, value) = self.text.split_once('=').unwrap_or((&self.text, ""));
            let value = value.to_owned();
            self.keys.push(name.to_owned());
            self.text = value;
        }
        self
    }
}

/// Records the uses of held variables in a `document` that is not interpolated yet.
pub fn record(document: &Value, context: &Context<'_>, report: &mut LoadReport) {
    let public = Leaf::all(&document[PUBLIC_VARIABLES_KEY], &[]);
    report
        .public_variables
        .extend(public.into_iter().map(|leaf| leaf.text));

    if !context.variables.has_held_values() {
        return;
    }

    for section in SECTIONS {
        let entries = document[section].as_object().into_iter().flatten();
        for leaf in entries.flat_map(|(_, entry)| Leaf::all(entry, &[])) {
            if leaf.text.contains('$') {
                report.held_uses.extend(uses_in(section, &leaf, context));
            }
        }
    }
}

fn uses_in(section: &'static str, written: &Leaf, context: &Context<'_>) -> Vec<HeldUse> {
    let mut held = BTreeSet::new();
    let mut lookup = |name: &str| {
        held.extend(context.variables.held_values_in(name));
        context.variables.get(name).map(str::to_owned)
    };

    // The interpolation itself reports an error.
    let Ok(text) = interpolate_like_compose(&written.text, &mut lookup, &mut Vec::new()) else {
        return Vec::new();
    };
    let expanded = Leaf {
        keys: written.keys.clone(),
        text,
    };

    let mut uses = Vec::new();
    for (variable, value) in held {
        if value.is_empty() || !expanded.text.contains(value) {
            continue;
        }

        // The names of labels and variables, and the address of a volume's server, are never sealed.
        let is_in_name = section == "services"
            && written.is_assignment()
            && name_of(&written.text).contains('$')
            && name_of(&expanded.text).contains(value);
        let is_in_address = section == "volumes"
            && SealedField::locating_parts(&expanded.text)
                .iter()
                .any(|part| part.contains(value));
        let (place, treatment) = if is_in_name || is_in_address {
            (expanded.clone(), Treatment::Expose)
        } else if section == "services" {
            let place = expanded.clone().normalized();
            let treatment = treatment_in_service(&keys_of(&place));
            (place, treatment)
        } else {
            let treatment = treatment_in_resource(section, &keys_of(&expanded));
            (expanded.clone(), treatment)
        };

        uses.push(HeldUse {
            section,
            place,
            variable: variable.to_owned(),
            value: value.to_owned(),
            treatment,
        });
    }
    uses
}

fn name_of(assignment: &str) -> &str {
    assignment.split('=').next().unwrap_or_default()
}

fn keys_of(leaf: &Leaf) -> Vec<&str> {
    leaf.keys.iter().map(String::as_str).collect()
}

fn treatment_in_service(keys: &[&str]) -> Treatment {
    match *keys {
        ["command"] => Treatment::Seal(SealedField::Args),
        ["entrypoint"] => Treatment::Seal(SealedField::Command),
        ["healthcheck", "test"] => Treatment::Seal(SealedField::Healthcheck),
        ["user"] => Treatment::Seal(SealedField::User),
        ["working_dir"] => Treatment::Seal(SealedField::Dir),
        ["logging", "options", key] => Treatment::Seal(SealedField::LogOption(key.to_owned())),
        ["pre_start", "image"] => Treatment::Harmless,
        ["pre_start", ..] => Treatment::Seal(SealedField::Label(PRE_START_LABEL.to_owned())),

        ["labels", key] | ["deploy", "labels", key] => {
            if SealedField::allows_label(key) {
                Treatment::SealLabel(key.to_owned())
            } else if key.starts_with("peer.") {
                // The other labels of peer have settings, such as the host of a route.
                Treatment::Harmless
            } else {
                // A label exists for programs that read it through the API, such as a proxy.
                Treatment::Expose
            }
        }

        ["build", "labels", ..] | ["deploy", "placement", "constraints" | "preferences", ..] => {
            Treatment::Expose
        }
        ["environment" | "build" | "deploy" | "healthcheck", ..]
        | ["logging", "driver"]
        | ["secrets" | "configs", "uid" | "gid" | "mode"]
        | ["volumes", "type" | "read_only"] => Treatment::Harmless,
        [key, ..] if key.starts_with("x-") || HARMLESS_SERVICE_KEYS.contains(&key) => {
            Treatment::Harmless
        }
        _ => Treatment::Expose,
    }
}

fn treatment_in_resource(section: &str, keys: &[&str]) -> Treatment {
    match (section, keys) {
        ("volumes", ["driver_opts", key]) if SealedField::allows_volume_option(key) => {
            Treatment::SealVolumeOption((*key).to_owned())
        }
        ("volumes", ["driver_opts", "type"])
        | ("secrets" | "configs", ["content" | "environment" | "file"])
        | (_, ["attachable" | "driver" | "external" | "internal"]) => Treatment::Harmless,
        (_, [key, ..]) if key.starts_with("x-") => Treatment::Harmless,
        _ => Treatment::Expose,
    }
}

/// Lists the sealed fields in the specs of `stack`, and sets its exposures. `deployed` is the merged
/// tree, without the parts that a deploy does not read.
pub fn apply(deployed: &Value, stack: &mut Stack, report: &LoadReport) {
    let is_secret = |held: &&HeldUse| !report.public_variables.contains(&held.variable);
    let uses = Vec::from_iter(report.held_uses.iter().filter(is_secret));

    for service in &mut stack.services {
        let leaves = Leaf::all(&deployed["services"][&service.short_name], &[]);
        let leaves = Vec::from_iter(leaves.into_iter().map(Leaf::normalized));

        let mut sealing = Sealing::of(&service.spec);
        for held in &uses {
            held.add_fields(service, &leaves, &mut sealing);
        }
        sealing.write_to(&mut service.spec);
    }

    for held in uses.iter().filter(|it| it.treatment == Treatment::Expose) {
        for (name, entry) in deployed[held.section].as_object().into_iter().flatten() {
            stack.exposures.extend(held.exposure_in(name, entry));
        }
    }
}

impl HeldUse {
    /// Adds the fields of `service` that have this use. `leaves` are the strings of its definition.
    fn add_fields(&self, service: &Service, leaves: &[Leaf], sealing: &mut Sealing) {
        let spec = &service.spec;
        let text = &self.place.text;

        match &self.treatment {
            Treatment::Seal(field) if leaves.contains(&self.place) => {
                let fields = match field {
                    SealedField::Label(_) => &mut sealing.service,
                    _ => &mut sealing.task,
                };
                fields.insert(field.clone());
            }
            Treatment::SealLabel(key) => {
                let has_text = |labels: &StringMap| labels.get(key) == Some(text);
                let of_container = spec.container().and_then(|it| it.labels.as_ref());

                if spec.labels.as_ref().is_some_and(has_text) {
                    sealing.service.insert(SealedField::Label(key.clone()));
                }
                if of_container.is_some_and(has_text) {
                    sealing.task.insert(SealedField::Label(key.clone()));
                }
            }
            Treatment::SealVolumeOption(key) => {
                let mounts = spec.container().and_then(|it| it.mounts.as_ref());
                for mount in mounts.into_iter().flatten() {
                    if json!(mount)["VolumeOptions"]["DriverConfig"]["Options"][key] == **text {
                        sealing.task.insert(SealedField::VolumeOption {
                            target: mount.target.clone().unwrap_or_default(),
                            key: key.clone(),
                        });
                    }
                }
            }
            Treatment::Seal(_) | Treatment::Harmless | Treatment::Expose => {}
        }
    }

    /// Returns the exposure if the `entry` with this `name` has the value at the use's key.
    fn exposure_in(&self, name: &str, entry: &Value) -> Option<Exposure> {
        let mut value = entry.get(self.place.keys.first()?)?;
        let mut path = format!("{}.{name}.{}", self.section, self.place.keys[0]);
        for key in &self.place.keys[1..] {
            if value.is_object() {
                value = value.get(key)?;
                path = format!("{path}.{key}");
            }
        }

        has_part_of(value, &self.value).then(|| Exposure {
            path,
            variable: self.variable.clone(),
            value: self.value.clone(),
        })
    }
}

/// Returns true if a string or a key below `value` has `held`. The merge of files can convert a short
/// syntax to the long one, so a part of `held` counts too.
fn has_part_of(value: &Value, held: &str) -> bool {
    match value {
        Value::String(text) => text.contains(held),
        Value::Array(items) => items.iter().any(|item| has_part_of(item, held)),
        Value::Object(map) => map.iter().any(|(key, child)| {
            let part = child.as_str().filter(|text| !text.is_empty());
            key.contains(held)
                || part.is_some_and(|text| held.contains(text))
                || has_part_of(child, held)
        }),
        _ => false,
    }
}
