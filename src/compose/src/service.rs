//! Conversion of a Compose service to a [`ServiceSpec`].

use crate::context::{Context, LoadReport};
use crate::document::read_text;
use crate::error::{ComposeError, KeyError};
use crate::field::Field;
use crate::interpolate::parse_env_file;
use crate::resources::{FileKind, FileObject, Network, labels_with_namespace};
use crate::syntax::{Port, Ports, ShellWords, apply_security_option, parse_capability, parse_ulimit};
use crate::volumes::{Volume, mount, tmpfs};
use crate::{IMAGE_LABEL, NAMESPACE_LABEL, deploy, devices};
use peer_api_types::{
    ConfigReference, ContainerSpec, DnsConfig, Driver, FileTarget, HealthConfig, Mount, NetworkAttachmentConfig,
    Privileges, SecretReference, ServiceSpec, Ulimit, omit_empty,
};
use peer_model::spec::{HOST_NETWORK, PortOptions};
use serde_json::Value;
use std::collections::{BTreeMap, BTreeSet};

/// A service of a stack.
#[derive(Debug)]
pub struct Service {
    /// Name in the Compose file.
    pub short_name: String,
    /// Name in the cluster, which includes the stack prefix.
    pub name: String,
    /// The spec. It refers to secrets and configs by name only; the deploy adds their ids.
    pub spec: ServiceSpec,
    /// Short names of the services that must converge first.
    pub depends_on: BTreeSet<String>,
}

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
    "security_opt",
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
    "userns_mode",
    "develop",
    "attach",
    "annotations",
];

fn image(short_name: &str, field: &Field<'_>, report: &mut LoadReport) -> Result<String, ComposeError> {
    match (field.get("image"), field.get("build")) {
        (Some(image), build) => {
            report.ignored_builds.extend(build.map(|_| field.path.clone()));
            image.text()
        }
        (None, Some(build)) => Err(build.error(KeyError::BuildWithoutImage(short_name.to_owned()))),
        (None, None) => Err(field.error(KeyError::MissingImage)),
    }
}

/// Converts one service, and records the resources that it uses in `used`.
pub fn convert_service(
    short_name: &str,
    field: &Field<'_>,
    declared: &DeclaredResources<'_>,
    used: &mut UsedResources,
    context: &Context<'_>,
    report: &mut LoadReport,
) -> Result<Service, ComposeError> {
    field.check_keys(KNOWN_KEYS, IGNORED_KEYS, report)?;
    let name = context.scoped(short_name);
    // An image error is returned last, so that unknown keys in the rest of the service are still
    // found.
    let image = image(short_name, field, report);
    let image_name = image.as_deref().unwrap_or_default();
    let mut labels = BTreeMap::from([
        (NAMESPACE_LABEL.to_owned(), context.stack.to_owned()),
        (IMAGE_LABEL.to_owned(), image_name.to_owned()),
    ]);
    if let Some(deploy_labels) = field.get("deploy").and_then(|deploy| deploy.get("labels")) {
        labels.extend(deploy_labels.labels()?);
    }
    labels.extend(devices::labels(field, report)?);
    let mut spec = ServiceSpec { name: Some(name.clone()), labels: Some(labels), ..ServiceSpec::default() };
    let task = spec.task_mut();
    task.container_spec = Some(container(image_name, field, declared, used, context, report)?);
    task.log_driver = field.optional("logging", |logging| log_driver(logging, report))?;
    task.networks = Some(networks(short_name, field, declared, used, report)?);
    let ports = ports(field, report)?;
    deploy::convert_deploy(field, &mut spec, report)?;
    spec.endpoint_spec.get_or_insert_default().ports = omit_empty(ports.iter().map(Port::to_config).collect());
    // A port without options must not overwrite options that `deploy.labels` sets for it.
    ports.iter().filter(|port| port.options != PortOptions::default()).for_each(|port| port.store_options(&mut spec));
    let depends_on = depends_on(field, report)?;
    image.map(|_| Service { short_name: short_name.to_owned(), name, spec, depends_on })
}

fn container(
    image: &str,
    field: &Field<'_>,
    declared: &DeclaredResources<'_>,
    used: &mut UsedResources,
    context: &Context<'_>,
    report: &mut LoadReport,
) -> Result<ContainerSpec, ComposeError> {
    let secret = |name, file| SecretReference { name: Some(name), file: Some(file), ..Default::default() };
    let config = |name, file| ConfigReference { name: Some(name), file: Some(file), ..Default::default() };
    Ok(ContainerSpec {
        image: Some(image.to_owned()),
        command: field.optional("entrypoint", command_arguments)?,
        args: field.optional("command", command_arguments)?,
        dir: field.optional("working_dir", Field::text)?,
        user: field.optional("user", Field::text)?,
        stop_signal: field.optional("stop_signal", Field::text)?,
        hostname: field.optional("hostname", Field::text)?,
        tty: field.optional("tty", Field::boolean)?,
        open_stdin: field.optional("stdin_open", Field::boolean)?,
        read_only: field.optional("read_only", Field::boolean)?,
        init: field.optional("init", Field::boolean)?,
        groups: field.optional("group_add", Field::texts)?,
        stop_grace_period: field.optional("stop_grace_period", Field::nanos)?,
        env: omit_empty(environment(field, context)?),
        labels: Some(labels_with_namespace(field, context)?),
        hosts: field.optional("extra_hosts", hosts)?,
        dns_config: dns_config(field)?,
        sysctls: field.optional("sysctls", Field::labels)?,
        capability_add: field.optional("cap_add", capabilities)?,
        capability_drop: field.optional("cap_drop", capabilities)?,
        privileges: field.optional("security_opt", |options| privileges(options, context))?.and_then(omit_empty),
        ulimits: field.optional("ulimits", ulimits)?,
        oom_score_adj: field.optional("oom_score_adj", Field::parsed)?,
        healthcheck: field.optional("healthcheck", |check| healthcheck(check, report))?,
        mounts: omit_empty(mounts(field, declared, context, report)?),
        secrets: omit_empty(file_references(
            field,
            FileKind::Secret,
            declared.secrets,
            &mut used.secrets,
            report,
            secret,
        )?),
        configs: omit_empty(file_references(
            field,
            FileKind::Config,
            declared.configs,
            &mut used.configs,
            report,
            config,
        )?),
        ..ContainerSpec::default()
    })
}

/// Converts `security_opt`. The path of a seccomp profile is relative to the Compose file.
fn privileges(field: &Field<'_>, context: &Context<'_>) -> Result<Privileges, ComposeError> {
    let mut privileges = Privileges::default();
    for item in field.items()? {
        apply_security_option(&mut privileges, &item.text()?, |name| context.path(name))
            .map_err(|error| item.error(error))?;
    }
    Ok(privileges)
}

/// Returns the arguments of a command. A string is split by shell rules, and a list is used
/// unchanged.
fn command_arguments(field: &Field<'_>) -> Result<Vec<String>, ComposeError> {
    match field.value {
        Value::Array(_) => field.texts(),
        _ => Ok(field.parsed::<ShellWords>()?.0),
    }
}

/// Returns the container's environment. `environment` overrides `env_file`. A name without a value
/// takes its value from the interpolation variables.
fn environment(field: &Field<'_>, context: &Context<'_>) -> Result<Vec<String>, ComposeError> {
    let mut environment: BTreeMap<String, Option<String>> = BTreeMap::new();
    for entry in field.one_or_many("env_file")? {
        let (name, required) = match entry.get("path") {
            Some(path) => (path.text()?, entry.optional("required", Field::boolean)?.unwrap_or(true)),
            None => (entry.text()?, true),
        };
        let path = context.path(&name);
        if !required && !path.exists() {
            continue;
        }
        let text = read_text(&path).map_err(|error| entry.error(error))?;
        let variables = parse_env_file(&text, &path, context.variables).map_err(|error| entry.error(error))?;
        environment.extend(variables.into_iter().map(|(name, value)| (name, Some(value))));
    }
    if let Some(inline) = field.get("environment") {
        environment.extend(inline.pairs()?);
    }
    // A name that still has no value unsets the image's variable, as with `docker stack deploy`.
    let line = |(name, value): (String, Option<String>)| match value.as_ref().or(context.variables.get(&name)) {
        Some(value) => format!("{name}={value}"),
        None => name,
    };
    Ok(environment.into_iter().map(line).collect())
}

/// Converts `extra_hosts` to lines of `/etc/hosts`.
fn hosts(field: &Field<'_>) -> Result<Vec<String>, ComposeError> {
    if field.value.is_object() {
        return Ok(field.labels()?.iter().map(|(name, ip)| format!("{ip} {name}")).collect());
    }
    let line = |text: String| match text.split_once('=').or_else(|| text.split_once(':')) {
        Some((name, ip)) => Ok(format!("{ip} {name}")),
        None => Err(field.error(KeyError::InvalidHost(text))),
    };
    field.texts()?.into_iter().map(line).collect()
}

fn dns_config(field: &Field<'_>) -> Result<Option<DnsConfig>, ComposeError> {
    let config = DnsConfig {
        nameservers: field.optional("dns", Field::texts)?,
        search: field.optional("dns_search", Field::texts)?,
        options: field.optional("dns_opt", Field::texts)?,
        ..DnsConfig::default()
    };
    Ok(omit_empty(config))
}

fn capabilities(list: &Field<'_>) -> Result<Vec<String>, ComposeError> {
    list.texts()?.iter().map(|text| parse_capability(text).map_err(|reason| list.error(reason))).collect()
}

fn ulimits(field: &Field<'_>) -> Result<Vec<Ulimit>, ComposeError> {
    let mut ulimits = Vec::new();
    for (name, limit) in field.entries()? {
        let text = match (limit.get("soft"), limit.get("hard")) {
            (Some(soft), Some(hard)) => format!("{name}={}:{}", soft.text()?, hard.text()?),
            _ => format!("{name}={}", limit.text()?),
        };
        ulimits.push(parse_ulimit(&text).map_err(|reason| limit.error(reason))?);
    }
    Ok(ulimits)
}

fn healthcheck(check: &Field<'_>, report: &mut LoadReport) -> Result<HealthConfig, ComposeError> {
    let known = ["test", "interval", "timeout", "retries", "start_period", "start_interval", "disable"];
    check.check_keys(&known, &[], report)?;
    let test = if check.optional("disable", Field::boolean)? == Some(true) {
        Some(vec!["NONE".to_owned()])
    } else {
        check.optional("test", |test| match test.value {
            Value::Array(_) => test.texts(),
            _ => Ok(vec!["CMD-SHELL".to_owned(), test.text()?]),
        })?
    };
    Ok(HealthConfig {
        test,
        interval: check.optional("interval", Field::nanos)?,
        timeout: check.optional("timeout", Field::nanos)?,
        start_period: check.optional("start_period", Field::nanos)?,
        start_interval: check.optional("start_interval", Field::nanos)?,
        retries: check.optional("retries", Field::number)?,
        ..HealthConfig::default()
    })
}

fn mounts(
    field: &Field<'_>,
    declared: &DeclaredResources<'_>,
    context: &Context<'_>,
    report: &mut LoadReport,
) -> Result<Vec<Mount>, ComposeError> {
    let mut mounts = Vec::new();
    for entry in field.optional_items("volumes")? {
        mounts.push(mount(&entry, declared.volumes, context, report)?);
    }
    for entry in field.one_or_many("tmpfs")? {
        mounts.push(tmpfs(&entry)?);
    }
    Ok(mounts)
}

/// Converts the service's `secrets` or `configs`. `reference` builds one entry from the object's
/// name in the cluster and its file in the container.
fn file_references<T>(
    field: &Field<'_>,
    kind: FileKind,
    declared: &[FileObject],
    used: &mut BTreeSet<String>,
    report: &mut LoadReport,
    reference: impl Fn(String, FileTarget) -> T,
) -> Result<Vec<T>, ComposeError> {
    let mut references = Vec::new();
    for entry in field.optional_items(kind.plural())? {
        if entry.value.is_object() {
            entry.check_keys(&["source", "target", "uid", "gid", "mode"], &[], report)?;
        }
        let source = match entry.get("source") {
            Some(source) => source.text()?,
            None => entry.text()?,
        };
        let Some(object) = declared.iter().find(|object| object.short_name == source) else {
            return Err(entry.error(KeyError::UndefinedFile(kind, source)));
        };
        used.insert(source.clone());
        let file = FileTarget {
            name: Some(entry.optional("target", Field::text)?.unwrap_or(source)),
            uid: Some(entry.optional("uid", Field::text)?.unwrap_or_else(|| "0".to_owned())),
            gid: Some(entry.optional("gid", Field::text)?.unwrap_or_else(|| "0".to_owned())),
            mode: Some(entry.optional("mode", Field::mode)?.unwrap_or(0o444)),
            ..FileTarget::default()
        };
        references.push(reference(object.name.clone(), file));
    }
    Ok(references)
}

fn log_driver(logging: &Field<'_>, report: &mut LoadReport) -> Result<Driver, ComposeError> {
    logging.check_keys(&["driver", "options"], &[], report)?;
    let mut driver = Driver {
        options: logging.optional("options", Field::labels)?,
        name: Some(logging.optional("driver", Field::text)?.unwrap_or_default()),
        ..Driver::default()
    };
    if driver.options.is_none() {
        // Stored specs have an explicit null here. Omitting it would change the spec's text.
        driver.extra.insert("Options".to_owned(), Value::Null);
    }
    Ok(driver)
}

fn networks(
    short_name: &str,
    field: &Field<'_>,
    declared: &DeclaredResources<'_>,
    used: &mut UsedResources,
    report: &mut LoadReport,
) -> Result<Vec<NetworkAttachmentConfig>, ComposeError> {
    let attachment = |target: &str, aliases| NetworkAttachmentConfig {
        target: Some(target.to_owned()),
        aliases,
        ..Default::default()
    };
    match field.optional("network_mode", Field::text)?.as_deref() {
        Some(HOST_NETWORK) if field.get("networks").is_none() => return Ok(vec![attachment(HOST_NETWORK, None)]),
        Some(HOST_NETWORK) => return Err(field.error(KeyError::HostModeWithNetworks)),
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
                    aliases = network.optional("aliases", Field::texts)?.unwrap_or_default();
                }
                attachments.push((name.to_owned(), aliases));
            }
        }
    }
    let mut networks = Vec::new();
    for (name, mut aliases) in attachments {
        let Some(resource) = declared.networks.iter().find(|network| network.short_name == name) else {
            return Err(field.error(KeyError::UndefinedNetwork(name)));
        };
        used.networks.insert(name);
        if resource.name != HOST_NETWORK {
            aliases.push(short_name.to_owned());
        }
        networks.push((&resource.name, aliases));
    }
    // Use Docker's order, so that `docker stack deploy` and `peer stack deploy` produce the same
    // spec.
    networks.sort();
    Ok(networks.into_iter().map(|(name, aliases)| attachment(name, Some(aliases))).collect())
}

fn ports(field: &Field<'_>, report: &mut LoadReport) -> Result<Vec<Port>, ComposeError> {
    let mut ports = Vec::new();
    for entry in field.optional_items("ports")? {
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
        let parsed = text.parse::<Ports>().map_err(|reason| entry.error(reason))?;
        ports.extend(parsed.0);
    }
    Ok(ports)
}

const CONDITIONS: [&str; 3] = ["service_started", "service_healthy", "service_completed_successfully"];

fn depends_on(field: &Field<'_>, report: &mut LoadReport) -> Result<BTreeSet<String>, ComposeError> {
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
                        return Err(condition.error(KeyError::InvalidCondition));
                    }
                }
            }
            Ok(map.map()?.keys().cloned().collect())
        }
        Some(list) => Ok(list.texts()?.into_iter().collect()),
    }
}
