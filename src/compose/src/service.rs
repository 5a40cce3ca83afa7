//! Conversion of a Compose service to Docker's `ServiceSpec`, with the same names and labels as
//! `docker stack`.

use super::field::Field;
use super::interpolate::parse_env_file;
use super::resources::{FileObject, Network};
use super::volumes::{Volume, mount, tmpfs};
use super::{Context, IMAGE_LABEL, LoadReport, NAMESPACE_LABEL, Service, deploy, devices, read_text};
use crate::error::CliError;
use crate::json::{Object, child_object, put};
use crate::service::ports::{Port, PortJson, Ports};
use crate::units::Nanos;
use peer_compose::syntax::{ShellWords, parse_capability, parse_ulimit};
use peer_model::spec::{HOST_NETWORK, PortOptions};
use serde_json::{Value, json};
use std::collections::{BTreeMap, BTreeSet};

/// The top-level resources that a service can refer to.
pub struct DeclaredResources<'a> {
    /// Named volumes by short name.
    pub volumes: &'a BTreeMap<String, Volume>,
    /// Top-level secrets.
    pub secrets: &'a [FileObject],
    /// Top-level configs.
    pub configs: &'a [FileObject],
    /// Top-level networks, including `default`.
    pub networks: &'a [Network],
}

/// The top-level resources that at least one service refers to.
#[derive(Default)]
pub struct UsedResources {
    /// Short names of the networks.
    pub networks: BTreeSet<String>,
    /// Short names of the secrets.
    pub secrets: BTreeSet<String>,
    /// Short names of the configs.
    pub configs: BTreeSet<String>,
}

const KNOWN_KEYS: &[&str] = &[
    "build",
    "image",
    "command",
    "entrypoint",
    "environment",
    "env_file",
    "labels",
    "hostname",
    "extra_hosts",
    "dns",
    "dns_search",
    "dns_opt",
    "healthcheck",
    "working_dir",
    "user",
    "group_add",
    "volumes",
    "tmpfs",
    "stop_grace_period",
    "stop_signal",
    "tty",
    "stdin_open",
    "secrets",
    "configs",
    "read_only",
    "init",
    "sysctls",
    "cap_add",
    "cap_drop",
    "ulimits",
    "networks",
    "ports",
    "expose",
    "logging",
    "deploy",
    "depends_on",
    "profiles",
    "extends",
    "restart",
    "scale",
    "oom_score_adj",
    "cpus",
    "mem_limit",
    "mem_reservation",
    "pids_limit",
    "devices",
    "privileged",
    "shm_size",
    "gpus",
    "network_mode",
];
/// Keys that are ignored with a warning. `docker stack` ignores them too, or they only apply to a
/// single host.
const IGNORED_KEYS: &[&str] = &[
    "cgroup_parent",
    "cgroup",
    "container_name",
    "domainname",
    "external_links",
    "ipc",
    "links",
    "mac_address",
    "pid",
    "platform",
    "pull_policy",
    "security_opt",
    "userns_mode",
    "develop",
    "attach",
    "annotations",
];

fn image(short_name: &str, field: &Field<'_>, report: &mut LoadReport) -> Result<String, CliError> {
    match (field.get("image"), field.get("build")) {
        (Some(image), build) => {
            report.ignored_builds.extend(build.map(|_| field.path.clone()));
            image.text()
        }
        (None, Some(build)) => Err(build.error("not supported: a cluster runs images from a registry").hint(format!(
            "build and push the image (docker build --push -t REGISTRY/{short_name} ...), then set image: REGISTRY/{short_name}"
        ))),
        (None, None) => Err(field
            .error("image is missing")
            .hint("a cluster runs images from a registry: build and push one, then set the image key")),
    }
}

/// Converts one service, and adds the resources that it refers to to `used`.
pub fn convert_service(
    short_name: &str,
    field: &Field<'_>,
    declared: &DeclaredResources<'_>,
    used: &mut UsedResources,
    context: &Context<'_>,
    report: &mut LoadReport,
) -> Result<Service, CliError> {
    field.check_keys(KNOWN_KEYS, IGNORED_KEYS, report)?;
    let name = context.scoped(short_name);
    // An image error is returned last, so that unknown keys in the rest of the service are still
    // found.
    let image = image(short_name, field, report);
    let image_name = image.as_deref().unwrap_or_default();
    let mut spec = Object::new();
    put(&mut spec, "Name", name.as_str());
    let mut labels = BTreeMap::from([
        (NAMESPACE_LABEL.to_owned(), context.stack.to_owned()),
        (IMAGE_LABEL.to_owned(), image_name.to_owned()),
    ]);
    if let Some(deploy_labels) = field.get("deploy").and_then(|deploy| deploy.get("labels")) {
        labels.extend(deploy_labels.labels()?);
    }
    labels.extend(devices::labels(field, report)?);
    put(&mut spec, "Labels", json!(labels));
    let task = child_object(&mut spec, "TaskTemplate");
    let container = child_object(task, "ContainerSpec");
    put(container, "Image", image_name);
    convert_process_options(field, container)?;
    convert_environment(field, container, context)?;
    let mut labels = field.get("labels").map(|labels| labels.labels()).transpose()?.unwrap_or_default();
    labels.insert(NAMESPACE_LABEL.to_owned(), context.stack.to_owned());
    put(container, "Labels", json!(labels));
    convert_name_resolution(field, container)?;
    convert_kernel_options(field, container)?;
    convert_healthcheck(field, container, report)?;
    let mounts = mounts(field, declared, context, report)?;
    if !mounts.is_empty() {
        put(container, "Mounts", mounts);
    }
    convert_secrets_and_configs(field, declared, used, container, report)?;
    if let Some(logging) = field.get("logging") {
        logging.check_keys(&["driver", "options"], &[], report)?;
        let options = logging.get("options").map(|options| options.labels()).transpose()?;
        let driver = logging.get("driver").map(|driver| driver.text()).transpose()?;
        put(task, "LogDriver", json!({ "Name": driver.unwrap_or_default(), "Options": options }));
    }
    put(task, "Networks", networks(short_name, field, declared, used, report)?);
    let ports = ports(field, report)?;
    deploy::convert_deploy(field, &mut spec, report)?;
    if !ports.is_empty() {
        put(child_object(&mut spec, "EndpointSpec"), "Ports", ports.iter().map(Port::to_json).collect::<Vec<_>>());
    }
    // A port without options must not overwrite options that `deploy.labels` sets for it.
    ports.iter().filter(|port| port.options != PortOptions::default()).for_each(|port| port.put_options(&mut spec));
    let depends_on = depends_on(field, report)?;
    image.map(|_| Service { short_name: short_name.to_owned(), name, spec, depends_on })
}

/// Returns the arguments of a command. A string is split by shell rules, and a list is used
/// unchanged.
fn command_arguments(field: &Field<'_>) -> Result<Vec<String>, CliError> {
    match field.value {
        Value::Array(_) => field.texts(),
        _ => Ok(field.parsed::<ShellWords>()?.0),
    }
}

fn convert_process_options(field: &Field<'_>, container: &mut Object) -> Result<(), CliError> {
    for (key, name) in [("entrypoint", "Command"), ("command", "Args")] {
        if let Some(command) = field.get(key) {
            put(container, name, command_arguments(&command)?);
        }
    }
    for (key, name) in
        [("working_dir", "Dir"), ("user", "User"), ("stop_signal", "StopSignal"), ("hostname", "Hostname")]
    {
        if let Some(text) = field.get(key) {
            put(container, name, text.text()?);
        }
    }
    for (key, name) in [("tty", "TTY"), ("stdin_open", "OpenStdin"), ("read_only", "ReadOnly"), ("init", "Init")] {
        if let Some(flag) = field.get(key) {
            put(container, name, flag.boolean()?);
        }
    }
    if let Some(groups) = field.get("group_add") {
        put(container, "Groups", groups.texts()?);
    }
    if let Some(grace) = field.get("stop_grace_period") {
        put(container, "StopGracePeriod", grace.parsed::<Nanos>()?.0);
    }
    Ok(())
}

/// Sets the container's environment. `environment` overrides `env_file`. A name without a value
/// takes its value from the interpolation variables.
fn convert_environment(field: &Field<'_>, container: &mut Object, context: &Context<'_>) -> Result<(), CliError> {
    let mut environment: BTreeMap<String, Option<String>> = BTreeMap::new();
    let entries = match field.get("env_file") {
        Some(files) if files.value.is_array() => files.items()?,
        Some(file) => vec![file],
        None => Vec::new(),
    };
    for entry in entries {
        let (name, required) = match entry.get("path") {
            Some(path) => (path.text()?, entry.get("required").map(|r| r.boolean()).transpose()?.unwrap_or(true)),
            None => (entry.text()?, true),
        };
        let path = context.path(&name);
        if !required && !path.exists() {
            continue;
        }
        let text = read_text(&path).map_err(|error| entry.error(error.message()))?;
        let variables = parse_env_file(&text, context.variables)
            .map_err(|reason| entry.error(format!("{}: {reason}", path.display())))?;
        environment.extend(variables.into_iter().map(|(name, value)| (name, Some(value))));
    }
    if let Some(inline) = field.get("environment") {
        environment.extend(inline.pairs()?);
    }
    // A name that still has no value unsets the image's variable, as with `docker stack deploy`.
    let lines: Vec<String> = environment
        .into_iter()
        .map(|(name, value)| match value.or_else(|| context.variables.get(&name).cloned()) {
            Some(value) => format!("{name}={value}"),
            None => name,
        })
        .collect();
    if !lines.is_empty() {
        put(container, "Env", lines);
    }
    Ok(())
}

fn convert_name_resolution(field: &Field<'_>, container: &mut Object) -> Result<(), CliError> {
    if let Some(hosts) = field.get("extra_hosts") {
        let entries: Vec<(String, String)> = if hosts.value.is_object() {
            hosts.labels()?.into_iter().collect()
        } else {
            let split = |text: &String| {
                let pair = text.split_once('=').or_else(|| text.split_once(':'));
                pair.map(|(name, ip)| (name.to_owned(), ip.to_owned()))
                    .ok_or_else(|| hosts.error(format!("{text:?}: expected NAME:IP")))
            };
            hosts.texts()?.iter().map(split).collect::<Result<_, _>>()?
        };
        let lines: Vec<String> = entries.iter().map(|(name, ip)| format!("{ip} {name}")).collect();
        put(container, "Hosts", lines);
    }
    for (key, name) in [("dns", "Nameservers"), ("dns_search", "Search"), ("dns_opt", "Options")] {
        if let Some(list) = field.get(key) {
            put(child_object(container, "DNSConfig"), name, list.texts()?);
        }
    }
    Ok(())
}

fn convert_kernel_options(field: &Field<'_>, container: &mut Object) -> Result<(), CliError> {
    if let Some(sysctls) = field.get("sysctls") {
        put(container, "Sysctls", json!(sysctls.labels()?));
    }
    for (key, name) in [("cap_add", "CapabilityAdd"), ("cap_drop", "CapabilityDrop")] {
        if let Some(list) = field.get(key) {
            let parse = |text: &String| parse_capability(text).map_err(|reason| list.error(reason));
            put(container, name, list.texts()?.iter().map(parse).collect::<Result<Vec<_>, _>>()?);
        }
    }
    if let Some(limits) = field.get("ulimits") {
        let mut list = Vec::new();
        for (name, limit) in limits.entries()? {
            let text = match (limit.get("soft"), limit.get("hard")) {
                (Some(soft), Some(hard)) => format!("{name}={}:{}", soft.text()?, hard.text()?),
                _ => format!("{name}={}", limit.text()?),
            };
            list.push(json!(parse_ulimit(&text).map_err(|reason| limit.error(reason))?));
        }
        put(container, "Ulimits", list);
    }
    if let Some(score) = field.get("oom_score_adj") {
        put(container, "OomScoreAdj", score.parsed::<i64>()?);
    }
    Ok(())
}

fn convert_healthcheck(field: &Field<'_>, container: &mut Object, report: &mut LoadReport) -> Result<(), CliError> {
    let Some(check) = field.get("healthcheck") else { return Ok(()) };
    let known = ["test", "interval", "timeout", "retries", "start_period", "start_interval", "disable"];
    check.check_keys(&known, &[], report)?;
    let mut health = Object::new();
    if check.get("disable").map(|disable| disable.boolean()).transpose()? == Some(true) {
        put(&mut health, "Test", json!(["NONE"]));
    } else if let Some(test) = check.get("test") {
        match test.value {
            Value::Array(_) => put(&mut health, "Test", test.texts()?),
            _ => put(&mut health, "Test", json!(["CMD-SHELL", test.text()?])),
        }
    }
    for (key, name) in [
        ("interval", "Interval"),
        ("timeout", "Timeout"),
        ("start_period", "StartPeriod"),
        ("start_interval", "StartInterval"),
    ] {
        if let Some(time) = check.get(key) {
            put(&mut health, name, time.parsed::<Nanos>()?.0);
        }
    }
    if let Some(retries) = check.get("retries") {
        put(&mut health, "Retries", retries.number()?);
    }
    put(container, "Healthcheck", Value::Object(health));
    Ok(())
}

fn mounts(
    field: &Field<'_>,
    declared: &DeclaredResources<'_>,
    context: &Context<'_>,
    report: &mut LoadReport,
) -> Result<Vec<Value>, CliError> {
    let mut mounts = Vec::new();
    for entry in field.get("volumes").map(|volumes| volumes.items()).transpose()?.unwrap_or_default() {
        mounts.push(mount(&entry, declared.volumes, context, report)?);
    }
    let tmpfs_entries = match field.get("tmpfs") {
        Some(list) if list.value.is_array() => list.items()?,
        Some(entry) => vec![entry],
        None => Vec::new(),
    };
    for entry in tmpfs_entries {
        mounts.push(tmpfs(&entry)?);
    }
    Ok(mounts)
}

fn convert_secrets_and_configs(
    field: &Field<'_>,
    declared: &DeclaredResources<'_>,
    used: &mut UsedResources,
    container: &mut Object,
    report: &mut LoadReport,
) -> Result<(), CliError> {
    let kinds = [
        ("secrets", "Secrets", "SecretName", declared.secrets, &mut used.secrets),
        ("configs", "Configs", "ConfigName", declared.configs, &mut used.configs),
    ];
    for (key, list, name_key, known, used) in kinds {
        let mut refs = Vec::new();
        for entry in field.get(key).map(|entries| entries.items()).transpose()?.unwrap_or_default() {
            if entry.value.is_object() {
                entry.check_keys(&["source", "target", "uid", "gid", "mode"], &[], report)?;
            }
            let text = |key: &str| entry.get(key).map(|value| value.text()).transpose();
            let source = match entry.get("source") {
                Some(source) => source.text()?,
                None => entry.text()?,
            };
            let resource = known.iter().find(|object| object.short_name == source).ok_or_else(|| {
                entry
                    .error(format!("{source} is not defined"))
                    .hint(format!("define it in the top-level {key} section"))
            })?;
            used.insert(source.clone());
            let file = json!({
                "Name": text("target")?.unwrap_or(source),
                "UID": text("uid")?.unwrap_or_else(|| "0".to_owned()),
                "GID": text("gid")?.unwrap_or_else(|| "0".to_owned()),
                "Mode": entry.get("mode").map(|mode| mode.mode()).transpose()?.unwrap_or(0o444),
            });
            refs.push(json!({ "File": file, name_key: resource.name }));
        }
        if !refs.is_empty() {
            put(container, list, refs);
        }
    }
    Ok(())
}

fn networks(
    short_name: &str,
    field: &Field<'_>,
    declared: &DeclaredResources<'_>,
    used: &mut UsedResources,
    report: &mut LoadReport,
) -> Result<Vec<Value>, CliError> {
    match field.get("network_mode").map(|mode| mode.text()).transpose()?.as_deref() {
        Some(HOST_NETWORK) if field.get("networks").is_none() => return Ok(vec![json!({ "Target": HOST_NETWORK })]),
        Some(HOST_NETWORK) => return Err(field.error("network_mode: host cannot be combined with networks")),
        Some(_) => report.ignored.push(format!("{}.network_mode", field.path)),
        None => {}
    }
    let mut attachments: Vec<(String, Vec<String>)> = Vec::new();
    match field.get("networks") {
        None => attachments.push(("default".to_owned(), Vec::new())),
        Some(list) if list.value.is_array() => {
            attachments.extend(list.texts()?.into_iter().map(|name| (name, Vec::new())));
        }
        Some(map) => {
            for (name, network) in map.entries()? {
                let mut aliases = Vec::new();
                if network.value.is_object() {
                    network.check_keys(
                        &["aliases"],
                        &["ipv4_address", "ipv6_address", "priority", "link_local_ips"],
                        report,
                    )?;
                    aliases = network.get("aliases").map(|aliases| aliases.texts()).transpose()?.unwrap_or_default();
                }
                attachments.push((name.to_owned(), aliases));
            }
        }
    }
    let mut networks = Vec::new();
    for (name, mut aliases) in attachments {
        let resource = declared.networks.iter().find(|network| network.short_name == name).ok_or_else(|| {
            field
                .error(format!("undefined network {name}"))
                .hint(format!("define it at the top level: networks: {{{name}: {{}}}}"))
        })?;
        used.networks.insert(name);
        if resource.name != HOST_NETWORK {
            aliases.push(short_name.to_owned());
        }
        networks.push((&resource.name, aliases));
    }
    // Use Docker's order, so that `docker stack deploy` and `peer stack deploy` produce the same
    // spec.
    networks.sort();
    Ok(networks.into_iter().map(|(name, aliases)| json!({ "Target": name, "Aliases": aliases })).collect())
}

fn ports(field: &Field<'_>, report: &mut LoadReport) -> Result<Vec<Port>, CliError> {
    let mut ports = Vec::new();
    for entry in field.get("ports").map(|ports| ports.items()).transpose()?.unwrap_or_default() {
        let text = if entry.value.is_object() {
            entry.check_keys(
                &["target", "published", "protocol", "mode"],
                &["name", "app_protocol", "host_ip"],
                report,
            )?;
            let mut parts = Vec::new();
            for key in ["target", "published", "protocol", "mode"] {
                if let Some(value) = entry.get(key) {
                    parts.push(format!("{key}={}", value.text()?));
                }
            }
            parts.join(",")
        } else {
            entry.text()?
        };
        let parsed: Ports = text.parse().map_err(|reason| entry.error(reason))?;
        ports.extend(parsed.0);
    }
    Ok(ports)
}

const CONDITIONS: [&str; 3] = ["service_started", "service_healthy", "service_completed_successfully"];

fn depends_on(field: &Field<'_>, report: &mut LoadReport) -> Result<BTreeSet<String>, CliError> {
    match field.get("depends_on") {
        None => Ok(BTreeSet::new()),
        Some(map) if map.value.is_object() => {
            for (_, dependency) in map.entries()? {
                if dependency.value.is_object() {
                    // All conditions behave the same: the deploy waits until the dependency has
                    // converged, including health checks.
                    dependency.check_keys(&["condition", "restart", "required"], &[], report)?;
                    if let Some(condition) = dependency.get("condition")
                        && !CONDITIONS.contains(&condition.text()?.as_str())
                    {
                        return Err(condition.error(format!("expected one of {}", CONDITIONS.join(", "))));
                    }
                }
            }
            Ok(map.map()?.keys().cloned().collect())
        }
        Some(list) => Ok(list.texts()?.into_iter().collect()),
    }
}
