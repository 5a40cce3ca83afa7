//! Classification of a service's mounts: which volumes bind a task to a node, and whether the
//! service is stateless.
//!
//! A task *claims* the node-local volumes that belong to its slot alone. A claimed volume is
//! *bound* once a record names the node with its data, and its tasks then run only there. This is
//! unrelated to bind mounts. The cluster may move or duplicate the replicas of a *stateless*
//! service by itself.
//!
//! The [crate's documentation](crate#terms) defines *slot*, *revision* and *at-most-once*.

use super::json_cursor::quoted;
use super::template::{self, TemplateContext};
use super::{Mode, Mount, MountKind, NodeAttribute, Order, ServiceSpec, SpecError};
use crate::ids::{NodeId, PublicId, TaskId};
use crate::image::ImageRef;
use crate::task::Slot;
use crate::volume::is_valid_volume_name;
use peer_api_types::{Warning, WarningCode};
use serde_json::Value;
use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;

/// Volume label or service label. With `true`, the volume, or every volume of the service, may be
/// replaced by an empty one at any time.
pub const DISPOSABLE_LABEL: &str = "peer.volume.disposable";
/// Service label. With `true`, the service writes to its volumes together with other services.
pub const SHARED_LABEL: &str = "peer.volume.shared";
/// Service label, `true` or `false`, that overrides [`ServiceSpec::is_stateless`].
pub const STATELESS_LABEL: &str = "peer.stateless";
/// Label of an owned job whose owner has several slots. The job's single task then binds only the
/// volumes that its owner binds.
pub(super) const UNBOUND_LABEL: &str = "com.peer.owner-has-several-slots";

/// Service label with the name of the service's stack.
pub const STACK_LABEL: &str = "com.docker.stack.namespace";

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

/// Directories of the host whose files belong to the machine, and not to a service.
const SYSTEM_DIRECTORIES: [&str; 12] = [
    "/dev",
    "/etc",
    "/lib",
    "/proc",
    "/run",
    "/sys",
    "/tmp",
    "/usr",
    "/var/lib/docker",
    "/var/log",
    "/var/run",
    "/var/tmp",
];

/// A volume whose binding determines a task's node.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct VolumeClaim {
    /// The volume's name, after template expansion.
    pub name: String,
    /// True if the task may write. A read-only claim follows a binding, but does not create one.
    pub is_writable: bool,
    /// True if the mount names a device or a host path. The engine can then create the volume
    /// again without a loss of data.
    pub has_device: bool,
}

/// A bound volume to which two services write.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SecondWriter {
    /// The volume's name.
    pub volume: String,
    /// True if both run the same program on it: the same image in any version, with the same
    /// command, and with the volume at the same path. That is usually a mistake.
    pub is_same_program: bool,
}

/// Where the content of a mount is kept.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Storage {
    /// The content need not outlive the container.
    Disposable,
    /// An anonymous volume, which is deleted with its container.
    Anonymous,
    /// A named volume or a bind mount, whose data is only on one node.
    Local,
    /// A volume whose data every node can reach.
    Shared,
}

impl Mount {
    /// Returns the string at a JSON pointer within `VolumeOptions`.
    fn volume_option(&self, pointer: &str) -> Option<&str> {
        self.options
            .get("VolumeOptions")?
            .pointer(pointer)
            .and_then(Value::as_str)
    }

    /// Returns the value of the volume's own [`DISPOSABLE_LABEL`].
    fn disposable_label(&self) -> Option<&str> {
        self.volume_option(&format!("/Labels/{DISPOSABLE_LABEL}"))
    }

    /// Returns the file system type in the options of the volume's driver, or an empty string.
    fn file_system(&self) -> &str {
        self.volume_option("/DriverConfig/Options/type")
            .unwrap_or_default()
    }

    fn storage(&self, service: &ServiceSpec) -> Storage {
        match self.kind {
            MountKind::Tmpfs => Storage::Disposable,
            MountKind::Bind => match &self.source {
                Some(path) if !path.ends_with(".sock") => Storage::Local,
                // A socket holds no data.
                _ => Storage::Disposable,
            },
            MountKind::Volume if self.is_disposable_volume(service) => Storage::Disposable,
            MountKind::Volume if self.source.is_none() => Storage::Anonymous,
            MountKind::Volume if self.is_shared_volume() => Storage::Shared,
            MountKind::Volume => Storage::Local,
        }
    }

    fn is_disposable_volume(&self, service: &ServiceSpec) -> bool {
        self.disposable_label() == Some("true")
            || service.flag_label(DISPOSABLE_LABEL) == Some(true)
            || self.file_system() == "tmpfs"
    }

    /// Returns true if the volume uses a plugin or a network file system.
    fn is_shared_volume(&self) -> bool {
        let driver = self.volume_option("/DriverConfig/Name");
        let uses_plugin = driver.is_some_and(|name| !["", "local"].contains(&name));

        let mount_options = self.volume_option("/DriverConfig/Options/o");
        let names_server = mount_options.is_some_and(|options| options.contains("addr="));

        uses_plugin || names_server || SHARED_FILE_SYSTEMS.contains(&self.file_system())
    }

    /// Returns the name of a node-local volume before template expansion, if the volume belongs to
    /// one slot alone. `has_one_slot` is true if the service has no other slot.
    fn claimed_source(&self, service: &ServiceSpec, has_one_slot: bool) -> Option<&str> {
        if self.kind != MountKind::Volume {
            return None;
        }

        let source = self.source.as_deref()?;
        let uses = |field: &str| source.contains("{{") && source.contains(field);

        // Such a name differs for every task or node, so it identifies no lasting data.
        if [".Node", ".Task.ID", ".Task.Name"].into_iter().any(uses) {
            return None;
        }

        // All slots use the same name, so the volume belongs to none of them.
        if !has_one_slot && !uses(".Task.Slot") {
            return None;
        }

        (self.storage(service) == Storage::Local).then_some(source)
    }
}

impl ServiceSpec {
    fn flag_label(&self, key: &str) -> Option<bool> {
        self.labels.get(key)?.parse().ok()
    }

    /// Returns the node-local volumes that belong to one slot alone: all named volumes of a service
    /// with a single replica, and the volumes whose name contains `{{.Task.Slot}}`.
    ///
    /// `self` is the spec of the task's revision. `current` is the spec that the service should run
    /// now, whose mode and labels can change without replacing the task.
    pub fn volume_claims(
        &self,
        current: &ServiceSpec,
        service: PublicId,
        slot: Slot,
    ) -> Vec<VolumeClaim> {
        if matches!(current.mode, Mode::Global | Mode::GlobalJob) {
            return Vec::new();
        }

        let has_one_slot = current.has_one_slot();
        let mut claims = Vec::new();
        for mount in &self.task.container.mounts {
            let Some(source) = mount.claimed_source(current, has_one_slot) else {
                continue;
            };

            if let Some(name) = self.expand_for_slot(source, service, slot)
                && is_valid_volume_name(&name)
            {
                claims.push(VolumeClaim {
                    name,
                    is_writable: !mount.read_only,
                    has_device: mount
                        .volume_option("/DriverConfig/Options/device")
                        .is_some(),
                });
            }
        }

        claims
    }

    /// Returns the [plain volumes](Self::plain_volumes) that are [claimed](Self::volume_claims).
    pub fn plain_claims(&self) -> Vec<&str> {
        if !self.has_one_slot() {
            return Vec::new();
        }
        self.plain_volumes()
    }

    /// Returns the names of the node-local volumes that hold their own data and have no template in
    /// their name. A global service has none, because its data belongs to each node.
    pub fn plain_volumes(&self) -> Vec<&str> {
        if matches!(self.mode, Mode::Global | Mode::GlobalJob) {
            return Vec::new();
        }

        // These are the volumes that a single replica would claim.
        let has_one_slot = true;

        let mounts = self.task.container.mounts.iter();
        mounts
            .filter(|mount| {
                mount
                    .volume_option("/DriverConfig/Options/device")
                    .is_none()
            })
            .filter_map(|mount| mount.claimed_source(self, has_one_slot))
            .filter(|name| is_valid_volume_name(name))
            .collect()
    }

    /// Returns the number of each task's [volume claims](Self::volume_claims).
    pub fn claim_count(&self) -> usize {
        if matches!(self.mode, Mode::Global | Mode::GlobalJob) {
            return 0;
        }

        let mounts = self.task.container.mounts.iter();
        mounts
            .filter_map(|mount| mount.claimed_source(self, self.has_one_slot()))
            .count()
    }

    /// Returns true if no other slot uses the volumes of the first one.
    pub(super) fn has_one_slot(&self) -> bool {
        if self.flag_label(UNBOUND_LABEL) == Some(true) {
            return false;
        }

        match self.mode {
            Mode::Replicated(tasks) | Mode::ReplicatedJob { total: tasks, .. } => tasks <= 1,
            Mode::Global | Mode::GlobalJob => false,
        }
    }

    /// Returns true if the operator allows other writers on the service's volumes.
    pub fn shares_volumes(&self) -> bool {
        self.flag_label(SHARED_LABEL) == Some(true)
    }

    /// Returns the volumes to which only the task in `slot` may write. A one-off task of the
    /// service cannot run beside it.
    pub fn exclusive_volumes(&self, service: PublicId, slot: Slot) -> BTreeSet<String> {
        if self.shares_volumes() {
            return BTreeSet::new();
        }

        let claims = self.volume_claims(self, service, slot).into_iter();
        claims
            .filter(|claim| claim.is_writable)
            .map(|claim| claim.name)
            .collect()
    }

    /// Returns the claims of slot 1 under a placeholder for the service's id. They show whether the
    /// spec claims volumes, but not necessarily their real names.
    pub(super) fn sample_volume_claims(&self) -> Vec<VolumeClaim> {
        self.volume_claims(self, PublicId::from_u128(0), Slot::Replica(1))
    }

    /// Expands templates that use only the service and the slot.
    pub(super) fn expand_for_slot(
        &self,
        text: &str,
        service_id: PublicId,
        slot: Slot,
    ) -> Option<String> {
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
        self.sample_volume_claims()
            .iter()
            .any(|claim| claim.is_writable)
    }

    /// Returns a bound volume that this service and `other` keep writing to at the same time,
    /// unless one of them has [`SHARED_LABEL`].
    pub fn second_writer(&self, other: &ServiceSpec) -> Option<SecondWriter> {
        if self.shares_volumes() || other.shares_volumes() {
            return None;
        }

        let other_targets = other.lasting_writes();
        let mut found = None;
        for (volume, target) in self.lasting_writes() {
            let Some(other_target) = other_targets.get(&volume) else {
                continue;
            };

            let is_same_program = target == *other_target && self.runs_same_command(other);
            found = Some(SecondWriter {
                volume,
                is_same_program,
            });
            if is_same_program {
                break;
            }
        }

        found
    }

    /// Returns a bound volume on which this service must not run beside `other`. Both specs must
    /// have their environment, and not a placeholder.
    ///
    /// A stack may run one program several times on a volume, for example in different roles. Two
    /// of its services that do not differ in such a way are one service before and after a rename.
    pub fn conflicting_volume(&self, other: &ServiceSpec) -> Option<String> {
        let writer = self.second_writer(other)?;
        if !writer.is_same_program {
            return None;
        }

        if self.is_in_stack_of(other) && !self.has_same_role(other) {
            return None;
        }

        Some(writer.volume)
    }

    /// Returns true if both services belong to one stack.
    pub fn is_in_stack_of(&self, other: &ServiceSpec) -> bool {
        let stack = self.labels.get(STACK_LABEL);
        stack.is_some() && stack == other.labels.get(STACK_LABEL)
    }

    /// Returns whether the settings that distinguish two instances of one program are equal.
    fn has_same_role(&self, other: &ServiceSpec) -> bool {
        let first = &self.task.container;
        let second = &other.task.container;

        first.env == second.env
            && first.hostname == second.hostname
            && first.files == second.files
            && self.ports == other.ports
            && self.routes == other.routes
            && self.task.placement.constraints == other.task.placement.constraints
    }

    /// Returns the bound volumes that the first replica writes to, each with its path in the
    /// container. It is empty for a service that has no replicas or that ends by itself.
    fn lasting_writes(&self) -> BTreeMap<String, &str> {
        let mut targets = BTreeMap::new();
        let Mode::Replicated(replicas @ 1..) = self.mode else {
            return targets;
        };
        if self.task.restart.never_restarts() {
            return targets;
        }

        for mount in &self.task.container.mounts {
            let Some(source) = mount.claimed_source(self, replicas == 1) else {
                continue;
            };
            if mount.read_only || source.contains(".Service.ID") {
                continue;
            }

            let name = self.expand_for_slot(source, PublicId::from_u128(0), Slot::Replica(1));
            if let Some(name) = name {
                targets.insert(name, mount.target.as_str());
            }
        }

        targets
    }

    fn runs_same_command(&self, other: &ServiceSpec) -> bool {
        let first = &self.task.container;
        let second = &other.task.container;

        ImageRef::parse(&first.image).name == ImageRef::parse(&second.image).name
            && first.command == second.command
            && first.args == second.args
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

    /// Returns a volume's name or a host path where a replica keeps data that no binding protects.
    pub fn unbound_data(&self) -> Option<&str> {
        let Mode::Replicated(replicas) = self.mode else {
            return None;
        };
        if self.flag_label(STATELESS_LABEL) == Some(true) {
            return None;
        }

        let mounts = self.task.container.mounts.iter();
        mounts
            .filter(|mount| !mount.read_only && mount.storage(self) == Storage::Local)
            .filter(|mount| mount.claimed_source(self, replicas <= 1).is_none())
            .filter_map(|mount| mount.source.as_deref())
            .find(|source| is_data_of_service(source))
    }

    /// Returns true if a constraint names the service's node.
    pub fn is_pinned(&self) -> bool {
        self.task.placement.constraints.iter().any(|constraint| {
            let names_node = matches!(
                constraint.attribute,
                NodeAttribute::Id | NodeAttribute::Hostname
            );
            names_node && constraint.equal
        })
    }

    /// Returns true if the cluster may start an extra replica, or move one, without being asked.
    ///
    /// By default, this requires at least two replicas, no writable mount with data, and no
    /// per-task identity. [`STATELESS_LABEL`] overrides these conditions. It does not apply to a
    /// service that is at-most-once or has bound volumes.
    pub fn is_stateless(&self) -> bool {
        let Mode::Replicated(replicas @ 1..) = self.mode else {
            return false;
        };

        if self.task.container.stop_after_disconnect.is_some() {
            return false;
        }

        let has_data = [Storage::Anonymous, Storage::Local, Storage::Shared]
            .into_iter()
            .any(|storage| self.writes_to(storage));
        let is_stateless = match self.flag_label(STATELESS_LABEL) {
            Some(label) => label,
            None => replicas >= 2 && !has_data && !self.has_task_identity(),
        };

        is_stateless && self.sample_volume_claims().is_empty()
    }
}

/// Returns false for the source of a mount that is meant to differ between nodes or tasks.
fn is_data_of_service(source: &str) -> bool {
    let is_system = source == "/"
        || SYSTEM_DIRECTORIES
            .iter()
            .any(|directory| Path::new(source).starts_with(directory));
    let is_per_task = [".Node", ".Task.ID", ".Task.Name"]
        .iter()
        .any(|field| source.contains(field));

    !is_system && !is_per_task
}

/// Validates the labels of this module, and warns about settings that bound volumes override.
pub(super) fn check_storage(
    spec: &ServiceSpec,
    warnings: &mut Vec<Warning>,
) -> Result<(), SpecError> {
    for key in [DISPOSABLE_LABEL, SHARED_LABEL, STATELESS_LABEL] {
        check_flag(
            format!("Labels.{key}"),
            spec.labels.get(key).map(String::as_str),
        )?;
    }
    for (index, mount) in spec.task.container.mounts.iter().enumerate() {
        let field = format!(
            "TaskTemplate.ContainerSpec.Mounts[{index}].VolumeOptions.Labels.{DISPOSABLE_LABEL}"
        );
        check_flag(field, mount.disposable_label())?;
    }

    // A service without replicas is never stateless, but the label applies when it is scaled up.
    let is_labelled_stateless = spec.flag_label(STATELESS_LABEL) == Some(true);
    if is_labelled_stateless && !spec.is_stateless() && spec.mode != Mode::Replicated(0) {
        warnings.push(Warning::for_field(
            WarningCode::NoEffect,
            &format!("Labels.{STATELESS_LABEL}"),
            "applies only to a replicated service that is not at-most-once and has no bound volume",
        ));
    }

    warn_about_mounts_without_backup(spec, warnings);

    for (field, config) in [
        ("UpdateConfig.Order", &spec.update),
        ("RollbackConfig.Order", &spec.rollback),
    ] {
        if config.order == Some(Order::StartFirst) && spec.binds_volumes() && !spec.mode.is_job() {
            let reason = format!(
                "stop-first is used instead, because two tasks would write to the same volume: \
                 set the label {DISPOSABLE_LABEL}=true if the data may be lost"
            );
            warnings.push(Warning::for_field(WarningCode::NoEffect, field, &reason));
        }
    }

    Ok(())
}

/// Warns about each writable bind mount that the service's backups leave out.
fn warn_about_mounts_without_backup(spec: &ServiceSpec, warnings: &mut Vec<Warning>) {
    // A service without a bound volume has a warning of its own.
    if spec.backup.is_none() || !spec.binds_volumes() {
        return;
    }

    for mount in &spec.task.container.mounts {
        let holds_data = !mount.read_only && mount.storage(spec) == Storage::Local;
        if holds_data && mount.kind == MountKind::Bind {
            let message = format!(
                "the backups of {} leave out the bind mount at {}: use a named volume for it, or \
                 mount it read-only",
                spec.name, mount.target
            );
            warnings.push(Warning::new(WarningCode::General, message));
        }
    }
}

/// Checks that the label at the JSON path `field` is absent, `true` or `false`.
fn check_flag(field: String, value: Option<&str>) -> Result<(), SpecError> {
    match value {
        None | Some("true" | "false") => Ok(()),
        Some(other) => Err(SpecError::new(
            field,
            format!("{}: expected true or false", quoted(other)),
        )),
    }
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
    fn only_writable_data_without_binding_can_be_left_behind() {
        let bind = |path: &str| json!({"Type": "bind", "Source": path, "Target": "/d"});
        let mut read_only = bind("/srv/db");
        read_only["ReadOnly"] = json!(true);

        for (replicas, mount, expected) in [
            (1, bind("/srv/db"), Some("/srv/db")),
            (2, volume("data", json!({})), Some("data")),
            (1, volume("data", json!({})), None),
            (2, volume("data-{{.Task.Slot}}", json!({})), None),
            (2, driver(json!({"type": "nfs"})), None),
            (1, bind("/var/run/docker.sock"), None),
            (1, bind("/etc/localtime"), None),
            (1, read_only, None),
        ] {
            let (spec, _) = parse(replicas, mount, json!({})).unwrap();
            assert_eq!(spec.unbound_data(), expected);
        }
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
