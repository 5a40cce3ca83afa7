//! One-off tasks, which run a command with the settings of a service: the steps of a pre-start
//! hook, and the commands of `peer run`.
//!
//! Such a task belongs to a job of its own, which the service [owns](crate::jobs). This module
//! derives that job's spec. It keeps the owner's name, so that templates expand as they do in the
//! owner's tasks.

mod dump_load;

pub use dump_load::DumpLoad;

use crate::ids::PublicId;
use crate::images::ImageRef;
use crate::limits::MAX_RUN_TIMEOUT;
use crate::spec::canonical::items_mut;
use crate::spec::devices::{DEVICES_LABEL, GPUS_LABEL, PRIVILEGED_LABEL, SHM_SIZE_LABEL};
use crate::spec::edit::edit;
use crate::spec::json_cursor::quoted;
use crate::spec::sealed_fields::{SEALED_LABEL, one_off_label};
use crate::spec::volumes::{ANONYMOUS_VOLUMES_LABEL, UNBOUND_LABEL};
use crate::spec::{DOCKER_SOCKET_LABEL, SHARED_LABEL, STATELESS_LABEL, ServiceSpec, SpecError};
use crate::tasks::Slot;
use crate::units::Nanos;
use crate::volumes::names::directory_volume;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use std::time::Duration;

/// The slot of a one-off task. It has the volumes of its owner's first replica.
pub const ONE_OFF_SLOT: Slot = Slot::Replica(1);

/// The labels of peer that a one-off task inherits. They describe its container, whereas the others
/// describe how the service is reached, scheduled or updated.
const INHERITED_LABELS: [&str; 7] = [
    DEVICES_LABEL,
    DOCKER_SOCKET_LABEL,
    GPUS_LABEL,
    PRIVILEGED_LABEL,
    SHARED_LABEL,
    SHM_SIZE_LABEL,
    STATELESS_LABEL,
];

/// How a one-off task differs from the tasks of its service.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct OneOff {
    /// The arguments for the entrypoint. If empty, the image's default command runs.
    pub command: Vec<String>,
    /// Replaces the entrypoint.
    pub entrypoint: Option<Vec<String>>,
    /// Replaces the image, and with it the service's entrypoint.
    pub image: Option<String>,
    /// Replaces the user.
    pub user: Option<String>,
    /// Replaces the working directory.
    pub working_dir: Option<String>,
    /// `KEY=value` entries that extend or override the environment.
    pub environment: Vec<String>,
    /// True to allocate a pseudo-terminal.
    pub tty: bool,
    /// True to keep standard input open.
    pub open_stdin: bool,
    /// True to mount none of the service's volumes, and no host directory with its data. Other
    /// bind mounts and tmpfs mounts stay.
    pub without_volumes: bool,
}

impl OneOff {
    /// Returns the spec of the job that runs this task, as JSON. `owner` is the parsed form of
    /// `owner_json`. Both must have the environment, and not its placeholder.
    pub fn job_spec(&self, owner_json: &str, owner: &ServiceSpec, owner_id: PublicId) -> String {
        edit(owner_json, |spec| {
            make_single_task(spec);
            make_unreachable(spec);

            spec["Labels"] = job_labels(owner);
            if self.uses_anonymous_volumes_of(owner) {
                spec["Labels"][ANONYMOUS_VOLUMES_LABEL] = json!("true");
            }

            let container = &mut spec["TaskTemplate"]["ContainerSpec"];
            self.edit_process(container, owner);
            if let Some(fields) = one_off_label(owner) {
                container["Labels"][SEALED_LABEL] = json!(fields);
            }
            self.edit_mounts(container, owner, owner_id);
        })
    }

    /// Returns this task with the owner's digest, if it names the owner's image by the same tag. The
    /// tag may move before the task pulls it, and a database migration must match the owner's code.
    pub fn pinned_like(&self, owner: &ServiceSpec) -> Self {
        let owner_image = &owner.task.container.image;
        let mut pinned = self.clone();

        if let Some(image) = self.image.as_deref().map(ImageRef::parse)
            && image.digest.is_none()
            && image.with_default_tag().familiar() == ImageRef::parse(owner_image).familiar()
        {
            pinned.image = Some(owner_image.clone());
        }

        pinned
    }

    /// Returns true if the owner's registry credentials are meant for this task's image too.
    pub fn uses_registry_of(&self, owner: &ServiceSpec) -> bool {
        let Some(image) = &self.image else {
            return true;
        };

        let owner_image = ImageRef::parse(&owner.task.container.image);
        ImageRef::parse(image).registry() == owner_image.registry()
    }

    /// Returns true if the task gets the anonymous volumes that pass from each of the owner's tasks
    /// to the next.
    fn uses_anonymous_volumes_of(&self, owner: &ServiceSpec) -> bool {
        if self.without_volumes || !owner.keeps_anonymous_volumes() {
            return false;
        }

        // An image of another repository declares other volumes.
        let owner_image = ImageRef::parse(&owner.task.container.image);
        let image = self.image.as_deref().map(ImageRef::parse);
        image.is_none_or(|image| image.name == owner_image.name)
    }

    fn edit_process(&self, container: &mut Value, owner: &ServiceSpec) {
        container["Args"] = json!(self.command);
        container["Env"] = json!(self.merged_environment(&owner.task.container.env));
        container["TTY"] = json!(self.tty);
        container["OpenStdin"] = json!(self.open_stdin);
        container["Healthcheck"] = json!({"Test": ["NONE"]});

        if let Some(image) = &self.image {
            container["Image"] = json!(image);
            remove_field(container, "Command");
        }
        if let Some(entrypoint) = &self.entrypoint {
            container["Command"] = json!(entrypoint);
        }
        if let Some(user) = &self.user {
            container["User"] = json!(user);
        }
        if let Some(dir) = &self.working_dir {
            container["Dir"] = json!(dir);
        }
    }

    fn merged_environment(&self, inherited: &[String]) -> Vec<String> {
        let mut merged = inherited.to_vec();
        for entry in &self.environment {
            merged.retain(|other| variable_name(other) != variable_name(entry));
            merged.push(entry.clone());
        }

        merged
    }

    fn edit_mounts(&self, container: &mut Value, owner: &ServiceSpec, owner_id: PublicId) {
        if self.without_volumes
            && let Some(Value::Array(mounts)) = container.get_mut("Mounts")
        {
            mounts.retain(|mount| !holds_data(mount));
        }

        // The job has its own service id, so a template with that id would select another volume
        // than the owner's. Expand such a template now, with the owner's id.
        for mount in items_mut(container, "/Mounts") {
            let source = mount["Source"].as_str().unwrap_or_default();
            if source.contains(".Service.ID")
                && let Some(name) = owner.expand_for_slot(source, owner_id, ONE_OFF_SLOT)
            {
                mount["Source"] = json!(name);
            }
        }
    }
}

/// Returns true for the JSON of a volume, or of a host directory that the task writes to.
fn holds_data(mount: &Value) -> bool {
    let source = mount["Source"].as_str().unwrap_or_default();
    let is_written_directory = mount["ReadOnly"] != true && directory_volume(source).is_some();
    mount["Type"] == "volume" || is_written_directory
}

/// Makes the spec that of one task, which runs once.
fn make_single_task(spec: &mut Value) {
    spec["Mode"] = json!({"ReplicatedJob": {"MaxConcurrent": 1, "TotalCompletions": 1}});
    remove_field(spec, "UpdateConfig");
    remove_field(spec, "RollbackConfig");

    let task = &mut spec["TaskTemplate"];
    task["RestartPolicy"] = json!({"Condition": "none"});

    // The task runs beside those of the service, which may have reserved all capacity.
    if let Some(resources) = task.get_mut("Resources") {
        remove_field(resources, "Reservations");
    }
}

/// Removes everything through which clients and proxies find the tasks of the service.
fn make_unreachable(spec: &mut Value) {
    spec["EndpointSpec"] = json!({"Mode": "dnsrr"});

    for list in ["/Networks", "/TaskTemplate/Networks"] {
        for network in items_mut(spec, list) {
            remove_field(network, "Aliases");
        }
    }

    let container = &mut spec["TaskTemplate"]["ContainerSpec"];
    remove_field(container, "Hostname");

    if let Some(Value::Object(labels)) = container.get_mut("Labels") {
        labels.retain(|key, _| key == DOCKER_SOCKET_LABEL || key == SEALED_LABEL);
    }
}

/// Returns the labels of the job. It keeps the user's own labels, because templates can read them.
fn job_labels(owner: &ServiceSpec) -> Value {
    let mut labels = owner.labels.clone();
    labels.retain(|key, _| !key.starts_with("peer.") || INHERITED_LABELS.contains(&key.as_str()));

    // A service with a single task *binds* each volume that it writes to: the cluster records the
    // volume's node, and keeps the tasks there. The job has a single task, but its owner has
    // several. This label makes the job bind only the volumes that its owner binds.
    if !owner.has_one_slot() {
        labels.insert(UNBOUND_LABEL.to_owned(), "true".to_owned());
    }

    json!(labels)
}

fn remove_field(object: &mut Value, key: &str) {
    if let Some(fields) = object.as_object_mut() {
        fields.remove(key);
    }
}

fn variable_name(entry: &str) -> &str {
    entry.split_once('=').map_or(entry, |(name, _)| name)
}

/// Returns true if a run may have this timeout.
pub fn is_valid_run_timeout(timeout: Duration) -> bool {
    (Duration::from_secs(1)..=MAX_RUN_TIMEOUT).contains(&timeout)
}

/// Returns the duration in the label `key`, if that is set. It has the range of a run's timeout.
pub(crate) fn timeout_label(spec: &ServiceSpec, key: &str) -> Result<Option<Duration>, SpecError> {
    let Some(text) = spec.labels.get(key) else {
        return Ok(None);
    };

    if let Ok(Nanos(nanos)) = text.parse()
        && is_valid_run_timeout(Duration::from_nanos(nanos))
    {
        return Ok(Some(Duration::from_nanos(nanos)));
    }

    let reason = format!(
        "{}: expected a duration from 1s to {}h, such as 10m",
        quoted(text),
        MAX_RUN_TIMEOUT.as_secs() / 3_600
    );
    Err(SpecError::in_label(key, reason))
}

#[cfg(test)]
mod tests;
