//! Classification of a service's mounts: which volumes bind a task to a node, and whether the
//! service is stateless.

use super::json_cursor::quoted;
use super::template::{self, TemplateContext};
use super::{Mode, Mount, MountKind, Order, ServiceSpec, SpecError};
use crate::ids::{NodeId, PublicId, TaskId};
use crate::task::Slot;
use crate::volume::is_valid_volume_name;
use peer_api_types::{Warning, WarningCode};
use serde_json::Value;

/// Volume label or service label. With `true`, the volume, or every volume of the service, may be
/// replaced by an empty one at any time.
pub const DISPOSABLE_LABEL: &str = "peer.volume.disposable";
/// Service label, `true` or `false`, that overrides [`ServiceSpec::is_stateless`].
pub const STATELESS_LABEL: &str = "peer.stateless";

/// File system types of the local driver whose data every node can reach.
const SHARED_FILE_SYSTEMS: [&str; 8] = [
    "nfs",
    "nfs4",
    "cifs",
    "smb3",
    "ceph",
    "glusterfs",
    "lustre",
    "9p",
];

/// A volume whose binding determines a task's node.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct VolumeClaim {
    /// The volume's name, after template expansion.
    pub name: String,
    /// True if the task may write. A read-only claim follows a binding, but does not create one.
    pub is_writable: bool,
}

/// Where the content of a mount is kept.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Storage {
    /// The content need not outlive the container.
    Disposable,
    /// An anonymous volume, which is deleted with its container.
    Anonymous,
    Local,
    Shared,
}

impl Mount {
    fn volume_option(&self, pointer: &str) -> Option<&str> {
        self.options
            .get("VolumeOptions")?
            .pointer(pointer)
            .and_then(Value::as_str)
    }

    fn storage(&self, service: &ServiceSpec) -> Storage {
        if self.kind == MountKind::Bind {
            let is_socket = self
                .source
                .as_ref()
                .is_none_or(|source| source.ends_with(".sock"));
            return if is_socket {
                Storage::Disposable
            } else {
                Storage::Local
            };
        }
        let file_system = self
            .volume_option("/DriverConfig/Options/type")
            .unwrap_or_default();
        let is_disposable = self.volume_option(&format!("/Labels/{DISPOSABLE_LABEL}"))
            == Some("true")
            || service.flag_label(DISPOSABLE_LABEL) == Some(true)
            || file_system == "tmpfs"
            || self.kind == MountKind::Tmpfs;
        let is_shared = self
            .volume_option("/DriverConfig/Name")
            .is_some_and(|name| !["", "local"].contains(&name))
            || SHARED_FILE_SYSTEMS.contains(&file_system)
            || self
                .volume_option("/DriverConfig/Options/o")
                .is_some_and(|options| options.contains("addr="));
        match (is_disposable, is_shared) {
            (true, _) => Storage::Disposable,
            _ if self.source.is_none() => Storage::Anonymous,
            (false, true) => Storage::Shared,
            (false, false) => Storage::Local,
        }
    }
}

impl ServiceSpec {
    fn flag_label(&self, key: &str) -> Option<bool> {
        self.labels.get(key)?.parse().ok()
    }

    /// Returns the node-local volumes that belong to one slot alone: all named volumes of a service
    /// with a single replica, and the volumes whose name contains `{{.Task.Slot}}`.
    ///
    /// `self` is the spec of the task's revision. `current` is the service's effective spec, whose
    /// mode and labels can change without replacing the task.
    pub fn volume_claims(
        &self,
        current: &ServiceSpec,
        service: PublicId,
        slot: Slot,
    ) -> Vec<VolumeClaim> {
        let is_single = match current.mode {
            Mode::Replicated(tasks) | Mode::ReplicatedJob { total: tasks, .. } => tasks <= 1,
            Mode::Global | Mode::GlobalJob => return Vec::new(),
        };
        let claim = |mount: &Mount| {
            let source = mount
                .source
                .as_ref()
                .filter(|_| mount.kind == MountKind::Volume)?;
            let uses = |field: &str| source.contains("{{") && source.contains(field);
            // Such a name differs for every task or node, so it identifies no lasting data.
            let is_transient = [".Node", ".Task.ID", ".Task.Name"].into_iter().any(uses);
            if is_transient
                || !(is_single || uses(".Task.Slot"))
                || mount.storage(current) != Storage::Local
            {
                return None;
            }
            let name = self
                .expand_for_slot(source, service, slot)
                .filter(|name| is_valid_volume_name(name))?;
            Some(VolumeClaim {
                name,
                is_writable: !mount.read_only,
            })
        };
        self.task
            .container
            .mounts
            .iter()
            .filter_map(claim)
            .collect()
    }

    fn expand_for_slot(&self, text: &str, service_id: PublicId, slot: Slot) -> Option<String> {
        if !text.contains("{{") {
            return Some(text.to_owned());
        }
        let context = TemplateContext {
            service_id,
            service_name: self.name.clone(),
            service_labels: self.labels.clone(),
            node_id: NodeId::from_u128(0),
            node_hostname: String::new(),
            node_os: String::new(),
            node_arch: String::new(),
            task_id: TaskId::from_u128(0),
            task_name: String::new(),
            slot,
        };
        template::expand(text, &context).ok()
    }

    /// Returns true if the tasks write to a volume that is bound to their node.
    pub fn binds_volumes(&self) -> bool {
        self.volume_claims(self, PublicId::from_u128(0), Slot::Replica(1))
            .iter()
            .any(|claim| claim.is_writable)
    }

    fn writes_to(&self, storage: Storage) -> bool {
        self.task
            .container
            .mounts
            .iter()
            .any(|mount| !mount.read_only && mount.storage(self) == storage)
    }

    /// Returns true if a task would leave data behind on its node, in a volume or a bind mount.
    /// With [`STATELESS_LABEL`], only bound volumes count.
    pub fn has_local_data(&self) -> bool {
        match self.flag_label(STATELESS_LABEL) {
            Some(true) => self.binds_volumes(),
            _ => self.writes_to(Storage::Local),
        }
    }

    /// Returns true if the cluster may start an extra replica, or move one, without being asked.
    ///
    /// By default, this requires at least two replicas, no writable mount with data, and no per-task
    /// identity. [`STATELESS_LABEL`] overrides these conditions. It does not apply to a service that is
    /// at-most-once or has bound volumes.
    pub fn is_stateless(&self) -> bool {
        let Mode::Replicated(replicas @ 1..) = self.mode else {
            return false;
        };
        let has_data = [Storage::Anonymous, Storage::Local, Storage::Shared]
            .into_iter()
            .any(|s| self.writes_to(s));
        let by_default = || replicas >= 2 && !has_data && !self.has_task_identity();
        self.flag_label(STATELESS_LABEL).unwrap_or_else(by_default)
            && self.task.container.stop_after_disconnect.is_none()
            && self
                .volume_claims(self, PublicId::from_u128(0), Slot::Replica(1))
                .is_empty()
    }
}

/// Validates the labels of this module, and warns about settings that bound volumes override.
pub(super) fn check_storage(
    spec: &ServiceSpec,
    warnings: &mut Vec<Warning>,
) -> Result<(), SpecError> {
    let check_flag = |field: String, value: Option<&str>| match value {
        None | Some("true" | "false") => Ok(()),
        Some(other) => Err(SpecError::new(
            field,
            format!("{}: expected true or false", quoted(other)),
        )),
    };
    for key in [DISPOSABLE_LABEL, STATELESS_LABEL] {
        check_flag(
            format!("Labels.{key}"),
            spec.labels.get(key).map(String::as_str),
        )?;
    }
    for (index, mount) in spec.task.container.mounts.iter().enumerate() {
        let field = format!(
            "TaskTemplate.ContainerSpec.Mounts[{index}].VolumeOptions.Labels.{DISPOSABLE_LABEL}"
        );
        check_flag(
            field,
            mount.volume_option(&format!("/Labels/{DISPOSABLE_LABEL}")),
        )?;
    }
    let mut warn = |field: &str, reason: &str| {
        warnings.push(Warning::for_field(WarningCode::NoEffect, field, reason))
    };
    if spec.flag_label(STATELESS_LABEL) == Some(true)
        && !spec.is_stateless()
        && spec.mode != Mode::Replicated(0)
    {
        warn(
            &format!("Labels.{STATELESS_LABEL}"),
            "applies only to a replicated service that is not at-most-once and has no bound volume",
        );
    }
    for (field, config) in [
        ("UpdateConfig.Order", &spec.update),
        ("RollbackConfig.Order", &spec.rollback),
    ] {
        if config.order == Some(Order::StartFirst) && spec.binds_volumes() && !spec.mode.is_job() {
            let reason = format!(
                "stop-first is used instead, because two tasks would write to the same volume: set the label {DISPOSABLE_LABEL}=true if the data may be lost"
            );
            warn(field, &reason);
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::spec::parse_with_warnings;
    use serde_json::json;

    fn parse(
        replicas: u32,
        mount: Value,
        labels: Value,
    ) -> Result<(ServiceSpec, Vec<Warning>), SpecError> {
        let spec = json!({
            "Name": "db", "Labels": labels, "Mode": {"Replicated": {"Replicas": replicas}},
            "TaskTemplate": {"ContainerSpec": {"Image": "db", "Mounts": [mount]}},
            "UpdateConfig": {"Order": "start-first"},
        });
        parse_with_warnings(&spec.to_string())
    }

    fn volume(source: &str, options: Value) -> Value {
        json!({"Type": "volume", "Source": source, "Target": "/d", "VolumeOptions": options})
    }

    fn driver(options: Value) -> Value {
        volume(
            "data",
            json!({"DriverConfig": {"Name": "local", "Options": options}}),
        )
    }

    #[test]
    fn only_local_volumes_of_one_slot_are_claimed() {
        let cases = [
            (1, volume("data", json!({})), Some("data")),
            (
                0,
                volume("{{.Service.Name}}-data", json!({})),
                Some("db-data"),
            ),
            (3, volume("data-{{.Task.Slot}}", json!({})), Some("data-2")),
            (
                1,
                driver(json!({"type": "none", "o": "bind", "device": "/srv"})),
                Some("data"),
            ),
            (3, volume("data", json!({})), None),
            (1, volume("", json!({})), None),
            (1, volume("data-{{.Node.Hostname}}", json!({})), None),
            (1, volume("data-{{.Task.ID}}", json!({})), None),
            (
                1,
                volume("data", json!({"Labels": {DISPOSABLE_LABEL: "true"}})),
                None,
            ),
            (
                1,
                volume("data", json!({"DriverConfig": {"Name": "rexray/ebs"}})),
                None,
            ),
            (
                1,
                driver(json!({"type": "nfs4", "device": "nas:/data"})),
                None,
            ),
            (
                1,
                driver(json!({"type": "other", "o": "addr=10.0.0.1"})),
                None,
            ),
            (1, driver(json!({"type": "tmpfs", "device": "tmpfs"})), None),
            (
                1,
                json!({"Type": "bind", "Source": "/srv", "Target": "/d"}),
                None,
            ),
        ];
        for (replicas, mount, expected) in cases {
            let (spec, warnings) = parse(replicas, mount.clone(), json!({})).unwrap();
            let claims = spec.volume_claims(&spec, PublicId::from_u128(1), Slot::Replica(2));
            assert_eq!(
                claims.first().map(|claim| claim.name.as_str()),
                expected,
                "{mount}"
            );
            assert_eq!(
                warnings.len(),
                usize::from(expected.is_some()),
                "start-first with {mount}"
            );
        }
    }

    #[test]
    fn label_overrides_statelessness_except_with_bound_volume() {
        let bind = |source: &str| json!({"Type": "bind", "Source": source, "Target": "/d"});
        let cases = [
            (2, bind("/var/run/docker.sock"), json!({}), true),
            (
                2,
                bind("/var/run/docker.sock"),
                json!({STATELESS_LABEL: "false"}),
                false,
            ),
            (1, bind("/var/run/docker.sock"), json!({}), false),
            (2, bind("/srv"), json!({}), false),
            (1, bind("/srv"), json!({STATELESS_LABEL: "true"}), true),
            (2, driver(json!({"type": "nfs"})), json!({}), false),
            (
                2,
                volume("cache", json!({})),
                json!({DISPOSABLE_LABEL: "true"}),
                true,
            ),
            (2, volume("", json!({})), json!({}), false),
            (2, json!({"Type": "tmpfs", "Target": "/d"}), json!({}), true),
            (
                1,
                volume("data", json!({})),
                json!({STATELESS_LABEL: "true"}),
                false,
            ),
        ];
        for (replicas, mount, labels, expected) in cases {
            let (spec, _) = parse(replicas, mount.clone(), labels.clone()).unwrap();
            assert_eq!(
                spec.is_stateless(),
                expected,
                "{replicas} replicas, {mount}, {labels}"
            );
        }
    }

    #[test]
    fn label_that_is_not_a_boolean_is_rejected() {
        let error = parse(
            1,
            volume("data", json!({})),
            json!({STATELESS_LABEL: "yes"}),
        )
        .unwrap_err();
        assert_eq!(
            error.to_string(),
            r#"Labels.peer.stateless: "yes": expected true or false"#
        );
        assert!(
            parse(
                1,
                volume("data", json!({"Labels": {DISPOSABLE_LABEL: "1"}})),
                json!({})
            )
            .is_err()
        );
    }
}
