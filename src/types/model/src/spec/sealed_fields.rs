//! The fields of a spec, other than its environment, that are stored sealed.
//!
//! The label [`SEALED_LABEL`] lists them. On the service, it lists service labels. On the container,
//! it lists fields of the task template, so that every copy of that template names its own sealed
//! fields. In a stored spec, each listed field has a *placeholder*: a valid value that contains the
//! ciphertext of the real one.
//!
//! Invariant: the revisions of a service have equal placeholders for equal values, so a node can
//! compare and schedule specs without any key.

use super::backups::COMMAND_LABELS;
use super::{CanonicalSpec, ContainerSpec, PRE_START_LABEL, ServiceSpec, parse};
use base64::Engine;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use peer_api_types as api;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use std::collections::{BTreeMap, BTreeSet};

/// Label with the sealed fields of a service or a container, as a JSON list. It is no change itself.
pub const SEALED_LABEL: &str = "com.peer.sealed";

/// Precedes the ciphertext in a placeholder.
const PREFIX: &str = "PEER_SEALED:";
const CONTAINER: &str = "/TaskTemplate/ContainerSpec";

/// One entry of [`SEALED_LABEL`].
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum SealedField {
    /// The entrypoint.
    Command,
    /// The arguments of the entrypoint.
    Args,
    /// The command of the health check.
    Healthcheck,
    /// The user.
    User,
    /// The working directory.
    Dir,
    /// The label with this key.
    Label(String),
    /// The log driver's option with this key.
    LogOption(String),
    /// An option of a volume's driver.
    VolumeOption {
        /// The mount's path in the container.
        target: String,
        /// The option's key.
        key: String,
    },
}

/// The value of [`SEALED_LABEL`].
pub type SealedFields = BTreeSet<SealedField>;

impl SealedField {
    /// Parses the value of [`SEALED_LABEL`]. An invalid value lists nothing.
    pub fn parse_list(label: Option<&str>) -> SealedFields {
        let fields = label.and_then(|text| serde_json::from_str(text).ok());
        fields.unwrap_or_default()
    }

    /// Returns the fields that [`SEALED_LABEL`] lists among `labels`.
    pub fn listed_in(labels: &BTreeMap<String, String>) -> SealedFields {
        Self::parse_list(labels.get(SEALED_LABEL).map(String::as_str))
    }

    /// Returns true for a label with a command. The cluster, or a program such as a proxy, must read
    /// any other label without a key.
    pub fn allows_label(key: &str) -> bool {
        key == PRE_START_LABEL || COMMAND_LABELS.contains(&key)
    }

    fn label_key(&self) -> Option<&str> {
        match self {
            Self::Label(key) => Some(key),
            _ => None,
        }
    }

    /// Returns false for an option of a volume's driver that identifies the data.
    pub fn allows_volume_option(key: &str) -> bool {
        !["type", "device"].contains(&key)
    }

    /// Returns the parts of a volume's option, such as `addr=10.0.0.5`, from which the cluster learns
    /// where the data is. Its placeholder keeps them.
    pub fn locating_parts(option: &str) -> Vec<&str> {
        let is_locating = |part: &&str| match part.split_once('=') {
            Some((name, _)) => name.ends_with("addr"),
            None => *part == "bind",
        };
        option.split(',').filter(is_locating).collect()
    }

    /// Returns the JSON pointer of a container's field in the canonical `spec`.
    fn pointer_in_task(&self, spec: &Value) -> Option<String> {
        Some(match self {
            Self::Command => format!("{CONTAINER}/Command"),
            Self::Args => format!("{CONTAINER}/Args"),
            Self::Healthcheck => format!("{CONTAINER}/Healthcheck/Test"),
            Self::User => format!("{CONTAINER}/User"),
            Self::Dir => format!("{CONTAINER}/Dir"),
            Self::Label(key) if Self::allows_label(key) => {
                format!("{CONTAINER}/Labels/{}", escape(key))
            }
            Self::LogOption(key) => format!("/TaskTemplate/LogDriver/Options/{}", escape(key)),
            Self::VolumeOption { target, key } if Self::allows_volume_option(key) => {
                let mounts = spec.pointer(&format!("{CONTAINER}/Mounts"))?.as_array()?;
                let index = mounts.iter().position(|it| it["Target"] == **target)?;
                let key = escape(key);
                format!("{CONTAINER}/Mounts/{index}/VolumeOptions/DriverConfig/Options/{key}")
            }
            Self::Label(_) | Self::VolumeOption { .. } => return None,
        })
    }

    /// Returns the placeholder for the `value` of this field, whose sealed form is `ciphertext`.
    pub fn placeholder(&self, value: &Value, ciphertext: &[u8]) -> Value {
        let token = format!("{PREFIX}{}", URL_SAFE_NO_PAD.encode(ciphertext));
        let text = value.as_str().unwrap_or_default();

        match self {
            Self::Command | Self::Args => json!([token]),
            Self::Healthcheck if value[0] == "NONE" => json!(["NONE", token]),
            Self::Healthcheck => json!(["CMD", token]),
            Self::Dir => json!(format!("/{token}")),
            Self::Label(key) if key == PRE_START_LABEL => json!(steps_placeholder(text, token)),
            Self::VolumeOption { .. } => {
                let mut parts = Self::locating_parts(text);
                parts.push(&token);
                json!(parts.join(","))
            }
            Self::User | Self::Label(_) | Self::LogOption(_) => json!(token),
        }
    }
}

fn escape(key: &str) -> String {
    key.replace('~', "~0").replace('/', "~1")
}

/// Returns a hook with as many steps as `label`, and with their images, which the cluster must keep.
fn steps_placeholder(label: &str, token: String) -> String {
    let Ok(steps) = serde_json::from_str::<Vec<Value>>(label) else {
        return token;
    };

    let commands = std::iter::once(token.as_str()).chain(std::iter::repeat("sealed"));
    let hidden = steps
        .iter()
        .zip(commands)
        .map(|(step, command)| json!({"command": [command], "image": step["image"]}));
    Value::from_iter(hidden).to_string()
}

/// Returns true if `text`, which may be a whole spec, has a placeholder.
pub fn has_placeholder(text: &str) -> bool {
    text.contains(PREFIX)
}

/// Returns the ciphertext in the first placeholder of `text`.
pub fn ciphertext_in(text: &str) -> Option<Vec<u8>> {
    let (_, rest) = text.split_once(PREFIX)?;
    let is_base64 = |c: char| c.is_ascii_alphanumeric() || c == '-' || c == '_';

    let end = rest.find(|c| !is_base64(c)).unwrap_or(rest.len());
    URL_SAFE_NO_PAD.decode(&rest[..end]).ok()
}

/// A listed field of one spec.
pub struct ListedField {
    /// The entry of the label.
    pub field: SealedField,
    /// The field's value or its placeholder.
    pub value: Value,
    pointer: String,
}

impl ListedField {
    /// Returns the ciphertext, if the value is a placeholder.
    pub fn ciphertext(&self) -> Option<Vec<u8>> {
        ciphertext_in(&self.value.to_string())
    }

    /// Returns false for a label of the service.
    pub fn is_in_task(&self) -> bool {
        self.pointer.starts_with("/TaskTemplate/")
    }

    /// Returns true if both are the same field of a service.
    pub fn is_same_field(&self, other: &Self) -> bool {
        self.field == other.field && self.is_in_task() == other.is_in_task()
    }
}

/// Returns the fields of a spec that are listed as sealed, and that it has.
pub fn listed_fields(spec_json: &str) -> Vec<ListedField> {
    // Every view of a service calls this, and most specs list nothing.
    if !spec_json.contains(SEALED_LABEL) {
        return Vec::new();
    }
    let Ok(CanonicalSpec(spec)) = CanonicalSpec::parse(spec_json) else {
        return Vec::new();
    };

    let mut pointers = Vec::new();
    for field in SealedField::parse_list(spec["Labels"][SEALED_LABEL].as_str()) {
        if let SealedField::Label(key) = &field
            && SealedField::allows_label(key)
        {
            let pointer = format!("/Labels/{}", escape(key));
            pointers.push((field, pointer));
        }
    }

    let labels = &spec["TaskTemplate"]["ContainerSpec"]["Labels"];
    for field in SealedField::parse_list(labels[SEALED_LABEL].as_str()) {
        if let Some(pointer) = field.pointer_in_task(&spec) {
            pointers.push((field, pointer));
        }
    }

    let found = pointers.into_iter().filter_map(|(field, pointer)| {
        Some(ListedField {
            value: spec.pointer(&pointer)?.clone(),
            field,
            pointer,
        })
    });
    found.collect()
}

/// Gives a spec the values of `fields`, which [`listed_fields`] has returned for it.
pub fn with_fields(spec_json: String, fields: Vec<ListedField>) -> String {
    if fields.is_empty() {
        return spec_json;
    }

    super::edit::edit(&spec_json, |spec| {
        for field in fields {
            if let Some(value) = spec.pointer_mut(&field.pointer) {
                *value = field.value;
            }
        }
    })
}

/// Lists those fields of `new_json` as sealed that have the value of a sealed field of `old_json`.
/// Docker's client replaces all labels, and would otherwise expose them.
pub fn with_kept_sealing(old_json: &str, new_json: &str) -> String {
    super::edit::edit(new_json, |spec| {
        for old in listed_fields(old_json) {
            if spec.pointer(&old.pointer) != Some(&old.value) {
                continue;
            }

            let labels = if old.is_in_task() {
                &mut spec["TaskTemplate"]["ContainerSpec"]["Labels"]
            } else {
                &mut spec["Labels"]
            };
            let mut fields = SealedField::parse_list(labels[SEALED_LABEL].as_str());
            fields.insert(old.field);
            labels[SEALED_LABEL] = json!(fields).to_string().into();
        }
    })
}

impl ContainerSpec {
    /// Returns true if a field of the task is sealed, apart from its environment.
    pub fn has_sealed_fields(&self) -> bool {
        self.labels.contains_key(SEALED_LABEL)
    }
}

impl super::TaskSpec {
    /// Returns the texts in the sealed fields. The spec must have their values.
    pub fn sealed_texts(&self) -> Vec<&str> {
        let container = &self.container;
        let mut texts: Vec<&String> = Vec::new();
        let mut options = Vec::new();

        for field in SealedField::listed_in(&container.labels) {
            match field {
                SealedField::Command => texts.extend(&container.command),
                SealedField::Args => texts.extend(&container.args),
                SealedField::Healthcheck => {
                    texts.extend(container.healthcheck.iter().flat_map(|it| &it.test));
                }
                SealedField::User => texts.extend(&container.user),
                SealedField::Dir => texts.extend(&container.dir),
                SealedField::Label(key) => texts.extend(container.labels.get(&key)),
                SealedField::LogOption(key) => {
                    texts.extend(self.log_driver.as_ref().and_then(|it| it.options.get(&key)));
                }
                SealedField::VolumeOption { target, key } => {
                    let pointer = format!("/DriverConfig/Options/{}", escape(&key));
                    let mount = container.mounts.iter().find(|it| it.target == target);
                    options.extend(mount.and_then(|it| it.volume_option(&pointer)));
                }
            }
        }

        let texts = texts.into_iter().map(String::as_str);
        texts.chain(options).collect()
    }
}

/// The two values of [`SEALED_LABEL`] in one spec.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Sealing {
    /// The service's labels.
    pub service: SealedFields,
    /// The fields of the task template.
    pub task: SealedFields,
}

impl Sealing {
    /// Reads the labels of a parsed spec.
    pub fn of_parsed(spec: &ServiceSpec) -> Self {
        Self {
            service: SealedField::listed_in(&spec.labels),
            task: SealedField::listed_in(&spec.task.container.labels),
        }
    }

    /// Reads the labels of `spec`.
    pub fn of(spec: &api::ServiceSpec) -> Self {
        let labels = spec.container().and_then(|it| it.labels.as_ref());
        Self {
            service: SealedField::parse_list(spec.label(SEALED_LABEL)),
            task: labels.map(SealedField::listed_in).unwrap_or_default(),
        }
    }

    /// Sets or removes the labels of `spec`.
    pub fn write_to(&self, spec: &mut api::ServiceSpec) {
        write_label(&self.service, &mut spec.labels);
        write_label(&self.task, &mut spec.container_mut().labels);
    }

    /// Returns the sealing for an update from `old` to `new`, which both have their values.
    ///
    /// A field that becomes sealed looks changed to a node without a key. It would replace tasks
    /// or run a hook. Unless the update does that anyway, an unchanged field stays as it is.
    pub fn of_update(old: &api::ServiceSpec, new: &api::ServiceSpec) -> Self {
        let requested = Self::of(new);
        let mut kept = Self::of(old);

        let mut unchanged = new.clone();
        kept.write_to(&mut unchanged);
        let parsed = |spec: &api::ServiceSpec| parse(&json!(spec).to_string());
        match (parsed(old), parsed(&unchanged)) {
            (Ok(old), Ok(new)) if !new.needs_replacement(&old) => {}
            _ => return requested,
        }

        let has_changed = |field: &SealedField| {
            let key = field.label_key().unwrap_or_default();
            old.label(key) != new.label(key)
        };
        kept.service.retain(|field| !has_changed(field));
        kept.service
            .extend(requested.service.into_iter().filter(has_changed));
        kept
    }
}

fn write_label(fields: &SealedFields, labels: &mut Option<api::StringMap>) {
    if !fields.is_empty() {
        let labels = labels.get_or_insert_default();
        labels.insert(SEALED_LABEL.to_owned(), json!(fields).to_string());
    } else if let Some(labels) = labels {
        labels.remove(SEALED_LABEL);
    }
}

/// Returns the value of [`SEALED_LABEL`] for the container of a one-off task of `owner`, if it needs
/// one. Such a task may run a step of a sealed hook.
pub(super) fn one_off_label(owner: &ServiceSpec) -> Option<String> {
    let Sealing { service, mut task } = Sealing::of_parsed(owner);
    if service.contains(&SealedField::Label(PRE_START_LABEL.to_owned())) {
        task.extend([SealedField::Args, SealedField::User, SealedField::Dir]);
    }

    (!task.is_empty()).then(|| json!(task).to_string())
}
