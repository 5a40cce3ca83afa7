//! The *baseline*: the settings of a service that give its tasks nothing of their node.
//!
//! It follows Kubernetes' pod security standard of that name. Only an administrator may exceed it.
//! The core checks the objects that a spec refers to, because that needs the cluster's records.
//!
//! Invariant: everything is listed by what is *allowed*. Each struct is destructured without `..`,
//! so a new field does not compile until it is classified. Keys of labels and options are refused
//! unless a list has them.

use super::devices::{DEVICES_LABEL, GPUS_LABEL, PRIVILEGED_LABEL, SHM_SIZE_LABEL};
use super::json_cursor::quoted;
use super::volumes::{ANONYMOUS_VOLUMES_LABEL, UNBOUND_LABEL};
use super::{
    CANARY_LABEL, ContainerSpec, HardwareAccess, LogDriver, Mount, MountKind, OWNER_LABEL,
    PRE_START_LABEL, Resources, SCHEDULE_LABEL, SHARED_LABEL, STACK_LABEL, STANDBY_LABEL,
    STATELESS_LABEL, STOP_AFTER_DISCONNECT_LABEL, Seccomp, SecurityOptions, SelinuxLabel,
    ServiceSpec, SpecError, TaskSpec, VOLUME_GROUP_LABEL,
};
use crate::stacks::{BUILT_LABEL, DEPLOY_STAMP_LABEL, START_FIRST_LABEL};
use crate::volumes::names::is_derived;
use serde_json::Value;
use std::collections::BTreeMap;

const CONTAINER: &str = "TaskTemplate.ContainerSpec";

/// The starts of the label keys that peer or Docker reads.
const RESERVED_PREFIXES: [&str; 4] = [
    "peer.",
    "com.peer.",
    "com.docker.swarm.",
    "com.docker.stack.",
];
/// The reserved labels of a service. Each also allows the keys below it, such as `peer.route.web`.
const SERVICE_LABELS: [&str; 20] = [
    "peer.backup",
    "peer.port",
    "peer.route",
    "com.docker.stack.image",
    ANONYMOUS_VOLUMES_LABEL,
    BUILT_LABEL,
    CANARY_LABEL,
    DEPLOY_STAMP_LABEL,
    OWNER_LABEL,
    PRE_START_LABEL,
    SCHEDULE_LABEL,
    SHARED_LABEL,
    SHM_SIZE_LABEL,
    STACK_LABEL,
    STANDBY_LABEL,
    START_FIRST_LABEL,
    STATELESS_LABEL,
    STOP_AFTER_DISCONNECT_LABEL,
    UNBOUND_LABEL,
    VOLUME_GROUP_LABEL,
];
/// The reserved labels of a container or a volume.
const INNER_LABELS: [&str; 3] = [STACK_LABEL, STATELESS_LABEL, "com.peer.stack.path"];

/// The capabilities that every task has, so that they may be added back after dropping all.
const CAPABILITIES: [&str; 13] = [
    "AUDIT_WRITE",
    "CHOWN",
    "DAC_OVERRIDE",
    "FOWNER",
    "FSETID",
    "KILL",
    "MKNOD",
    "NET_BIND_SERVICE",
    "SETFCAP",
    "SETGID",
    "SETPCAP",
    "SETUID",
    "SYS_CHROOT",
];
/// Kernel parameters that affect only the container's own namespaces.
const SYSCTLS: [&str; 11] = [
    "kernel.shm_rmid_forced",
    "net.core.somaxconn",
    "net.ipv4.ip_local_port_range",
    "net.ipv4.ip_local_reserved_ports",
    "net.ipv4.ip_unprivileged_port_start",
    "net.ipv4.ping_group_range",
    "net.ipv4.tcp_fin_timeout",
    "net.ipv4.tcp_keepalive_intvl",
    "net.ipv4.tcp_keepalive_probes",
    "net.ipv4.tcp_keepalive_time",
    "net.ipv4.tcp_syncookies",
];
/// Limits that bound the use of resources. The others would raise a process's priority.
const ULIMITS: [&str; 9] = [
    "as", "core", "cpu", "data", "fsize", "memlock", "nofile", "nproc", "stack",
];
/// The log drivers that open no socket of the node, and use none of its credentials.
const LOG_DRIVERS: [&str; 4] = ["", "json-file", "local", "none"];
const LOG_OPTIONS: [&str; 8] = [
    "compress",
    "env",
    "labels",
    "max-buffer-size",
    "max-file",
    "max-size",
    "mode",
    "tag",
];
/// The only template in a volume's name. Any other could expand to the name of any volume.
const SLOT_TEMPLATE: &str = "{{.Task.Slot}}";

impl ServiceSpec {
    /// Fails for the first setting that exceeds the baseline. Its reason is a noun phrase, such as
    /// "a privileged container".
    pub fn check_baseline(&self) -> Result<(), SpecError> {
        let Self {
            labels,
            task,
            // The core checks these against the client's grant.
            name: _,
            ports: _,
            routes: _,
            pre_start: _,
            // These are allowed.
            mode: _,
            update: _,
            rollback: _,
            endpoint_mode: _,
            canary: _,
            schedule: _,
            backup: _,
        } = self;

        check_task(task, self.stack())?;
        check_label_keys("Labels", labels.keys(), &SERVICE_LABELS)
    }
}

fn check_task(task: &TaskSpec, stack: Option<&str>) -> Result<(), SpecError> {
    let TaskSpec {
        container,
        resources,
        log_driver,
        restart: _,
        placement: _,
        force_update: _,
    } = task;
    let Resources {
        reserve_generic,
        limit_nano_cpus: _,
        limit_memory: _,
        limit_pids: _,
        reserve_nano_cpus: _,
        reserve_memory: _,
    } = resources;

    check_container(container, stack)?;

    if !reserve_generic.is_empty() {
        let field = "TaskTemplate.Resources.Reservations.GenericResources";
        return Err(SpecError::new(field, "a generic resource of a node"));
    }

    if let Some(LogDriver { name, options }) = log_driver {
        let field = "TaskTemplate.LogDriver";
        check_listed(field, "the log driver", [name], &LOG_DRIVERS)?;
        check_listed(field, "the log option", options.keys(), &LOG_OPTIONS)?;
    }
    Ok(())
}

fn check_container(container: &ContainerSpec, stack: Option<&str>) -> Result<(), SpecError> {
    let ContainerSpec {
        labels,
        mounts,
        sysctls,
        cap_add,
        security,
        ulimits,
        oom_score_adj,
        networks,
        host_network,
        hardware,
        rejection,
        // The core checks these against the client's grant.
        image: _,
        files: _,
        hostname: _,
        host_port_addresses: _,
        // This has an effect only on a bind mount.
        docker_socket: _,
        // These are allowed.
        command: _,
        args: _,
        env: _,
        dir: _,
        user: _,
        groups: _,
        tty: _,
        open_stdin: _,
        read_only: _,
        init: _,
        stop_signal: _,
        stop_grace: _,
        healthcheck: _,
        hosts: _,
        dns: _,
        cap_drop: _,
        stop_after_disconnect: _,
        standby: _,
    } = container;
    let field = |key: &str| format!("{CONTAINER}.{key}");

    check_hardware(hardware)?;
    check_security(security)?;
    check_inner_labels(&field("Labels"), labels, stack)?;
    for (index, mount) in mounts.iter().enumerate() {
        check_mount(&field(&format!("Mounts[{index}]")), mount, stack)?;
    }

    if *host_network {
        return Err(SpecError::new("TaskTemplate.Networks", "the host network"));
    }
    if networks.iter().any(|it| !it.driver_options.is_empty()) {
        let reason = "an option for a network's driver";
        return Err(SpecError::new("TaskTemplate.Networks", reason));
    }

    let added = cap_add.iter().map(|name| name.to_ascii_uppercase());
    let added = added.map(|name| name.strip_prefix("CAP_").unwrap_or(&name).to_owned());
    check_listed(
        &field("CapabilityAdd"),
        "the capability",
        added,
        &CAPABILITIES,
    )?;
    check_listed(&field("Sysctls"), "the sysctl", sysctls.keys(), &SYSCTLS)?;
    let limits = ulimits.iter().map(|limit| &limit.name);
    check_listed(&field("Ulimits"), "the ulimit", limits, &ULIMITS)?;

    if *oom_score_adj < 0 {
        let reason = "a negative out-of-memory score";
        return Err(SpecError::new(field("OomScoreAdj"), reason));
    }

    // The parser has dropped what it could not read, so the checks above have not seen it.
    match rejection {
        Some(reason) => Err(SpecError::new(
            "TaskTemplate",
            format!("a spec whose tasks cannot run ({reason})"),
        )),
        None => Ok(()),
    }
}

fn check_hardware(hardware: &HardwareAccess) -> Result<(), SpecError> {
    let HardwareAccess {
        devices,
        privileged,
        gpus,
        shm_bytes: _,
    } = hardware;

    if *privileged {
        return Err(SpecError::in_label(
            PRIVILEGED_LABEL,
            "a privileged container",
        ));
    }
    if !devices.is_empty() {
        return Err(SpecError::in_label(DEVICES_LABEL, "a device of a node"));
    }
    if gpus.is_some() {
        return Err(SpecError::in_label(GPUS_LABEL, "a GPU of a node"));
    }
    Ok(())
}

fn check_security(security: &SecurityOptions) -> Result<(), SpecError> {
    let SecurityOptions {
        seccomp,
        apparmor_disabled,
        selinux,
        no_new_privileges: _,
    } = security;

    let reason = if *seccomp != Seccomp::Default {
        "another seccomp profile"
    } else if *apparmor_disabled {
        "a container without AppArmor"
    } else if *selinux != SelinuxLabel::default() {
        "another SELinux label"
    } else {
        return Ok(());
    };
    Err(SpecError::new(format!("{CONTAINER}.Privileges"), reason))
}

fn check_mount(field: &str, mount: &Mount, stack: Option<&str>) -> Result<(), SpecError> {
    let Mount {
        kind,
        source,
        options,
        target: _,
        read_only: _,
    } = mount;
    let source = source.as_deref().unwrap_or_default();
    let refuse = |what: &str| Err(SpecError::new(field, format!("{what} {}", quoted(source))));

    match kind {
        MountKind::Bind => return refuse("the node's path"),
        // The engine accepts only a size, a mode and `exec` or `noexec`.
        MountKind::Tmpfs => return Ok(()),
        MountKind::Volume => {}
    }

    if source.replace(SLOT_TEMPLATE, "1").contains("{{") {
        return refuse("a template other than {{.Task.Slot}} in the volume's name");
    }
    // Such a name stands for a host directory, or for a service's anonymous volume.
    if is_derived(source) {
        return refuse("the reserved volume name");
    }

    for (key, value) in options.values().filter_map(Value::as_object).flatten() {
        match key.as_str() {
            // The engine resolves a subpath within the volume.
            "NoCopy" | "Subpath" => {}
            "Labels" => {
                let labels = serde_json::from_value(value.clone()).unwrap_or_default();
                check_inner_labels(field, &labels, stack)?;
            }
            "DriverConfig" if mount.content().is_some() || is_plain_driver(value) => {}
            // The local driver's options can mount any path or device of the node.
            _ => return refuse("a driver or its options for the volume"),
        }
    }
    Ok(())
}

/// Returns true for a `DriverConfig` that selects the local driver without options.
fn is_plain_driver(config: &Value) -> bool {
    let name = config["Name"].as_str().unwrap_or_default();
    ["", "local"].contains(&name) && config["Options"].is_null()
}

/// Checks the labels of a container or a volume, which must not name another stack.
fn check_inner_labels(
    field: &str,
    labels: &BTreeMap<String, String>,
    stack: Option<&str>,
) -> Result<(), SpecError> {
    if labels
        .get(STACK_LABEL)
        .is_some_and(|it| Some(it.as_str()) != stack)
    {
        return Err(SpecError::new(field, "the label of another stack"));
    }
    check_label_keys(field, labels.keys(), &INNER_LABELS)
}

/// Returns true if peer or Docker reads the label with this key.
fn is_reserved_label(key: &str) -> bool {
    RESERVED_PREFIXES.iter().any(|it| key.starts_with(it))
}

fn check_label_keys<'a>(
    field: &str,
    keys: impl Iterator<Item = &'a String>,
    allowed: &[&str],
) -> Result<(), SpecError> {
    // Any client may have its own fields sealed.
    for key in keys.filter(|key| *key != super::SEALED_LABEL) {
        let is_reserved = is_reserved_label(key);
        let mut rests = allowed.iter().filter_map(|it| key.strip_prefix(it));

        if is_reserved && !rests.any(|rest| rest.is_empty() || rest.starts_with('.')) {
            return Err(SpecError::new(field, format!("the label {}", quoted(key))));
        }
    }
    Ok(())
}

/// Fails for the first of `names` that is not `allowed`. `noun` describes it in the error.
fn check_listed(
    field: &str,
    noun: &str,
    names: impl IntoIterator<Item: AsRef<str>>,
    allowed: &[&str],
) -> Result<(), SpecError> {
    match names.into_iter().find(|it| !allowed.contains(&it.as_ref())) {
        Some(name) => Err(SpecError::new(
            field,
            format!("{noun} {}", quoted(name.as_ref())),
        )),
        None => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use crate::spec::parse;
    use serde_json::{Value, json};

    /// Returns the reason why a spec with these additions exceeds the baseline.
    fn excess(labels: &Value, task: &Value, container: &Value) -> Option<String> {
        let mut spec = json!({"Name": "shop_web", "Labels": labels, "TaskTemplate": task});
        spec["Labels"]["com.docker.stack.namespace"] = json!("shop");
        spec["TaskTemplate"]["ContainerSpec"] = container.clone();
        spec["TaskTemplate"]["ContainerSpec"]["Image"] = json!("web:1");

        let spec = parse(&spec.to_string()).unwrap();
        spec.check_baseline().err().map(|error| error.reason)
    }

    fn volume(source: &str, options: &Value) -> Value {
        let mount =
            json!({"Type": "volume", "Source": source, "Target": "/v", "VolumeOptions": options});
        json!({"Mounts": [mount]})
    }

    #[test]
    fn ordinary_settings_are_within_the_baseline() {
        let labels = json!({"peer.shm-size": "1g", "team": "a"});
        let task = json!({"LogDriver": {"Name": "json-file", "Options": {"max-size": "1m"}}});
        let mut container = volume(
            "shop_{{.Task.Slot}}",
            &json!({"DriverConfig": {"Name": "local"}}),
        );
        container["CapabilityDrop"] = json!(["ALL"]);
        container["CapabilityAdd"] = json!(["CAP_CHOWN", "net_bind_service"]);
        container["Privileges"] = json!({"NoNewPrivileges": true});
        container["Ulimits"] = json!([{"Name": "nofile", "Soft": 9, "Hard": 9}]);

        assert_eq!(excess(&labels, &task, &container), None);
    }

    #[test]
    fn access_to_the_node_exceeds_the_baseline() {
        let none = json!({});
        let bind = json!({"DriverConfig": {"Options": {"o": "bind", "device": "/etc"}}});

        for (container, expected) in [
            (
                json!({"Mounts": [{"Type": "bind", "Source": "/etc", "Target": "/e"}]}),
                "path",
            ),
            (
                json!({"Mounts": [{"Type": "npipe", "Source": "/e", "Target": "/e"}]}),
                "cannot run",
            ),
            (volume("shop_v", &bind), "driver"),
            (volume("", &bind), "driver"),
            (
                volume("shop_v", &json!({"DriverConfig": {"Name": "peer-content"}})),
                "driver",
            ),
            (
                volume("shop_v", &json!({"Labels": {"peer.volume.copy": "x"}})),
                "label",
            ),
            (volume("host-directory.srv", &none), "reserved"),
            (volume("shop_db.anonymous.data", &none), "reserved"),
            (volume("{{index .Service.Labels \"v\"}}", &none), "template"),
            (json!({"CapabilityAdd": ["NET_RAW"]}), "capability"),
            (json!({"CapabilityAdd": ["all"]}), "capability"),
            (json!({"Sysctls": {"net.ipv4.ip_forward": "1"}}), "sysctl"),
            (
                json!({"Ulimits": [{"Name": "rtprio", "Soft": 9, "Hard": 9}]}),
                "ulimit",
            ),
            (json!({"OomScoreAdj": -1}), "score"),
            (
                json!({"Privileges": {"Seccomp": {"Mode": "unconfined"}}}),
                "seccomp",
            ),
            (
                json!({"Privileges": {"AppArmor": {"Mode": "disabled"}}}),
                "AppArmor",
            ),
            (
                json!({"Privileges": {"SELinuxContext": {"Disable": true}}}),
                "SELinux",
            ),
            (
                json!({"Labels": {"com.docker.stack.namespace": "other"}}),
                "another stack",
            ),
            (
                json!({"Labels": {"com.docker.swarm.task.name": "db.1.x"}}),
                "label",
            ),
        ] {
            let reason = excess(&none, &none, &container).unwrap_or_default();
            assert!(reason.contains(expected), "{container}: {reason}");
        }

        for (task, expected) in [
            (json!({"Networks": [{"Target": "host"}]}), "host network"),
            (
                json!({"Networks": [{"Target": "n", "DriverOpts": {"a": "b"}}]}),
                "option",
            ),
            (json!({"LogDriver": {"Name": "syslog"}}), "log driver"),
            (
                json!({"LogDriver": {"Options": {"syslog-address": "unix:///x"}}}),
                "log option",
            ),
        ] {
            let reason = excess(&none, &task, &none).unwrap_or_default();
            assert!(reason.contains(expected), "{task}: {reason}");
        }

        for (labels, expected) in [
            (json!({"peer.privileged": "true"}), "privileged"),
            (json!({"peer.devices": "/dev/sda"}), "device"),
            (json!({"peer.gpus": "all"}), "GPU"),
            (json!({"peer.added-later": "x"}), "label"),
            (json!({"com.peer.migration.ports": "peer"}), "label"),
        ] {
            let reason = excess(&labels, &none, &none).unwrap_or_default();
            assert!(reason.contains(expected), "{labels}: {reason}");
        }
    }
}
