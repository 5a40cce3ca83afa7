//! Conversion of a Compose service to a [`ServiceSpec`].

use crate::context::{Context, LoadReport};
use crate::error::{ComposeError, KeyError};
use crate::field::Field;
use crate::resources::{
    FileKind, FileObject, Network, is_predefined_network, labels_with_namespace,
};
use crate::syntax::{Port, apply_security_option, parse_capability};
use crate::volumes::{Volume, mounts};
use crate::{IMAGE_LABEL, deploy, devices, environment, ports};
use peer_api_types::{
    ConfigReference, ContainerSpec, DnsConfig, Driver, FileTarget, HealthConfig,
    NetworkAttachmentConfig, Privileges, PublishMode, SecretReference, ServiceSpec, Ulimit,
    omit_empty,
};
use peer_model::image::{DOCKER_HUB, ImageRef};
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

impl Service {
    /// Returns the spec with the references to secrets and configs completed. `version` returns the
    /// id and the full name of the current version of a secret or config.
    pub fn spec_with_ids<'a>(
        &self,
        version: impl Fn(FileKind, &str) -> Option<(&'a str, &'a str)>,
    ) -> ServiceSpec {
        let mut spec = self.spec.clone();
        let container = spec.container_mut();
        let secrets = container
            .secrets
            .iter_mut()
            .flatten()
            .map(|entry| (FileKind::Secret, &mut entry.id, &mut entry.name));
        let configs = container
            .configs
            .iter_mut()
            .flatten()
            .map(|entry| (FileKind::Config, &mut entry.id, &mut entry.name));
        for (kind, id, name) in secrets.chain(configs) {
            if let Some((found_id, full_name)) = name.as_ref().and_then(|name| version(kind, name))
            {
                (*id, *name) = (Some(found_id.to_owned()), Some(full_name.to_owned()));
            }
        }
        let credentials = container
            .privileges
            .as_mut()
            .and_then(|all| all.credential_spec.as_mut());
        if let Some(config) = credentials.and_then(|credentials| credentials.get_mut("Config"))
            && let Some((id, _)) = version(FileKind::Config, config)
        {
            id.clone_into(config);
        }
        spec
    }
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
    "isolation",
    "credential_spec",
];
/// Keys that are ignored with a warning. `docker stack` ignores them too, or they only apply to a
/// single host.
const IGNORED_KEYS: &[&str] = &[
    "cgroup_parent",
    "cgroup",
    "cgroupns_mode",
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

fn image(
    short_name: &str,
    field: &Field<'_>,
    report: &mut LoadReport,
) -> Result<String, ComposeError> {
    match (field.get("image"), field.get("build")) {
        (Some(image), build) => {
            if let Some(build) = build {
                report.warn(
                    &build.path,
                    format!(
                        "not supported: nothing is built, and the nodes pull {} from the registry",
                        image.path
                    ),
                );
            }
            image.text()
        }
        (None, Some(build)) => Err(build.error(KeyError::BuildWithoutImage(short_name.to_owned()))),
        (None, None) => Err(field.error(KeyError::MissingImage)),
    }
}

/// Returns an image reference as the docker CLI sends it: with a tag or a digest, and without the
/// prefix of Docker Hub.
fn normalize_image(text: &str) -> String {
    let is_image_id = text.len() == 64 && text.bytes().all(|byte| byte.is_ascii_hexdigit());
    let mut image = ImageRef::parse(text).with_default_tag();
    if is_image_id || image.name.is_empty() {
        return text.to_owned();
    }
    if [DOCKER_HUB, "index.docker.io"].contains(&image.registry()) {
        let path = image.repository();
        image.name = path
            .strip_prefix("library/")
            .filter(|name| !name.contains('/'))
            .unwrap_or(path);
    }
    image.to_string()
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
    let no_deploy = Field::new("", &Value::Null);
    let mut labels = labels_with_namespace(&field.get("deploy").unwrap_or(no_deploy), context)?;
    labels.insert(IMAGE_LABEL.to_owned(), image_name.to_owned());
    labels.extend(devices::labels(field, report)?);
    let mut spec = ServiceSpec {
        name: Some(name.clone()),
        labels: Some(labels),
        ..ServiceSpec::default()
    };
    let task = spec.task_mut();
    task.container_spec = Some(container(
        image_name, field, declared, used, context, report,
    )?);
    task.log_driver = field.optional("logging", |logging| log_driver(logging, report))?;
    let ports = ports::convert(field, report)?;
    task.networks = Some(networks(short_name, field, &ports, declared, used, report)?);
    deploy::convert_deploy(field, &mut spec, report)?;
    spec.endpoint_spec.get_or_insert_default().ports =
        omit_empty(ports.iter().map(Port::to_config).collect());
    // A port without options must not overwrite options that `deploy.labels` sets for it.
    ports
        .iter()
        .filter(|port| port.options != PortOptions::default())
        .for_each(|port| port.store_options(&mut spec));
    let depends_on = depends_on(field, report)?;
    image.map(|_| Service {
        short_name: short_name.to_owned(),
        name,
        spec,
        depends_on,
    })
}

fn container(
    image: &str,
    field: &Field<'_>,
    declared: &DeclaredResources<'_>,
    used: &mut UsedResources,
    context: &Context<'_>,
    report: &mut LoadReport,
) -> Result<ContainerSpec, ComposeError> {
    let secret = |name, file| SecretReference {
        name: Some(name),
        file: Some(file),
        ..Default::default()
    };
    let config = |name, file| ConfigReference {
        name: Some(name),
        file: Some(file),
        ..Default::default()
    };
    let (capability_add, capability_drop) = capabilities(field)?;
    let mut secrets = file_references(
        field,
        FileKind::Secret,
        declared.secrets,
        &mut used.secrets,
        report,
        secret,
    )?;
    let mut configs = file_references(
        field,
        FileKind::Config,
        declared.configs,
        &mut used.configs,
        report,
        config,
    )?;
    let mut privileges = privileges(field, context, report)?;
    if let Some(credentials) = field.get("credential_spec") {
        configs.extend(credential_spec(
            &credentials,
            &mut privileges,
            declared,
            used,
            report,
        )?);
    }
    secrets.sort_by(|a, b| a.name.cmp(&b.name));
    configs.sort_by(|a, b| a.name.cmp(&b.name));
    Ok(ContainerSpec {
        image: Some(normalize_image(image)),
        command: field.optional("entrypoint", Field::words)?,
        args: field.optional("command", Field::words)?,
        dir: field.non_empty("working_dir")?,
        user: field.non_empty("user")?,
        stop_signal: field.non_empty("stop_signal")?,
        hostname: field.non_empty("hostname")?,
        isolation: field.non_empty("isolation")?,
        tty: field.optional("tty", Field::boolean)?,
        open_stdin: field.optional("stdin_open", Field::boolean)?,
        read_only: field.optional("read_only", Field::boolean)?,
        init: field.optional("init", Field::boolean)?,
        groups: field.optional("group_add", Field::texts)?,
        stop_grace_period: field.optional("stop_grace_period", Field::nanos)?,
        env: omit_empty(environment::lines(field, context)?),
        labels: Some(labels_with_namespace(field, context)?),
        hosts: field.optional("extra_hosts", |list| hosts(list, report))?,
        dns_config: dns_config(field)?,
        sysctls: field.optional("sysctls", Field::labels)?,
        capability_add: omit_empty(capability_add),
        capability_drop: omit_empty(capability_drop),
        privileges: Some(privileges),
        ulimits: field.optional("ulimits", ulimits)?,
        oom_score_adj: field
            .optional("oom_score_adj", |score| oom_score_adj(score, report))?
            .flatten(),
        healthcheck: field.optional("healthcheck", |check| healthcheck(check, report))?,
        mounts: omit_empty(mounts(field, declared.volumes, context, report)?),
        secrets: omit_empty(secrets),
        configs: omit_empty(configs),
        ..ContainerSpec::default()
    })
}

/// Converts `security_opt`. The path of a seccomp profile is relative to the Compose file.
fn privileges(
    service: &Field<'_>,
    context: &Context<'_>,
    report: &mut LoadReport,
) -> Result<Privileges, ComposeError> {
    let mut privileges = Privileges::default();
    for item in service.optional_items("security_opt")? {
        let mut changed = privileges.clone();
        let result = apply_security_option(&mut changed, &item.text()?, |name| context.path(name));
        let path = format!("{}.security_opt", service.path);
        if report
            .apply_or_skip(&path, result.map_err(|error| item.error(error)))
            .is_some()
        {
            privileges = changed;
        }
    }
    Ok(privileges)
}

/// Adds `credential_spec` to `privileges`. Returns the reference to its config, if it has one.
fn credential_spec(
    field: &Field<'_>,
    privileges: &mut Privileges,
    declared: &DeclaredResources<'_>,
    used: &mut UsedResources,
    report: &mut LoadReport,
) -> Result<Option<ConfigReference>, ComposeError> {
    field.check_keys(&["config", "file", "registry"], &[], report)?;
    let mut reference = None;
    let (key, source) = match (
        field.non_empty("config")?,
        field.non_empty("file")?,
        field.non_empty("registry")?,
    ) {
        (None, None, None) => return Ok(None),
        (None, Some(file), None) => ("File", file),
        (None, None, Some(key)) => ("Registry", key),
        (Some(source), None, None) => {
            let name = use_file(
                field,
                FileKind::Config,
                &source,
                declared.configs,
                &mut used.configs,
            )?;
            let runtime = Some(BTreeMap::new());
            reference = Some(ConfigReference {
                name: Some(name.clone()),
                runtime,
                ..Default::default()
            });
            ("Config", name)
        }
        _ => return Err(field.error(KeyError::SeveralCredentialSpecs)),
    };
    privileges.credential_spec = Some([(key.to_owned(), source)].into());
    Ok(reference)
}

fn oom_score_adj(field: &Field<'_>, report: &mut LoadReport) -> Result<Option<i64>, ComposeError> {
    Ok(match field.parsed()? {
        0 => None,
        score @ -1000..=1000 => report.apply_or_skip(&field.path, Ok::<_, ComposeError>(score)),
        score => report.apply_or_skip(
            &field.path,
            Err(field.error(KeyError::OomScoreOutOfRange(score))),
        ),
    })
}

/// Returns the entries of `extra_hosts` in the list syntax, in Docker's order.
pub fn host_entries(field: &Field<'_>) -> Result<Vec<String>, ComposeError> {
    if !field.value.is_object() {
        return field.texts();
    }
    let mut entries: Vec<String> = field
        .pairs()?
        .into_iter()
        .filter_map(|(name, ip)| Some(format!("{name}:{}", ip?)))
        .collect();
    entries.sort();
    Ok(entries)
}

/// Converts `extra_hosts` to lines of `/etc/hosts`.
fn hosts(field: &Field<'_>, report: &mut LoadReport) -> Result<Vec<String>, ComposeError> {
    let mut lines = Vec::new();
    for entry in host_entries(field)? {
        match entry.replacen('=', ":", 1).split_once(':') {
            Some((name, ip)) => {
                let ip = ip
                    .strip_prefix('[')
                    .and_then(|ip| ip.strip_suffix(']'))
                    .unwrap_or(ip);
                lines.push(format!("{ip} {name}"));
            }
            None => report.warn(&field.path, format!("ignoring {entry:?}: expected NAME:IP")),
        }
    }
    Ok(lines)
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

/// Returns the capabilities to add and to drop, sorted. As in Docker, `ALL` replaces the rest of
/// its list, and adding takes precedence over dropping.
fn capabilities(service: &Field<'_>) -> Result<(Vec<String>, Vec<String>), ComposeError> {
    let read = |key| -> Result<BTreeSet<String>, ComposeError> {
        let names = service.optional(key, Field::texts)?.unwrap_or_default();
        let normalize =
            |name: &String| parse_capability(name).unwrap_or_else(|_| "CAP_".to_owned());
        let mut names: BTreeSet<String> = names.iter().map(normalize).collect();
        let has_all = names.contains("ALL");
        names.retain(|name| {
            if has_all {
                name == "ALL"
            } else {
                name != "RESET"
            }
        });
        Ok(names)
    };
    let (added, dropped) = (read("cap_add")?, read("cap_drop")?);
    let dropped = dropped.difference(&added).cloned().collect();
    Ok((added.into_iter().collect(), dropped))
}

fn ulimits(field: &Field<'_>) -> Result<Vec<Ulimit>, ComposeError> {
    let number = |field: &Field<'_>| {
        if field.value == "unlimited" {
            Ok(-1)
        } else {
            field.parsed::<i64>()
        }
    };
    let mut ulimits = Vec::new();
    for (name, limit) in field.entries()? {
        let (soft, hard) = match (limit.get("soft"), limit.get("hard")) {
            (Some(soft), Some(hard)) => (number(&soft)?, number(&hard)?),
            _ => (number(&limit)?, number(&limit)?),
        };
        ulimits.push(Ulimit {
            name: Some(name.to_owned()),
            soft: Some(soft),
            hard: Some(hard),
            ..Ulimit::default()
        });
    }
    Ok(ulimits)
}

fn healthcheck(check: &Field<'_>, report: &mut LoadReport) -> Result<HealthConfig, ComposeError> {
    let known = [
        "test",
        "interval",
        "timeout",
        "retries",
        "start_period",
        "start_interval",
        "disable",
    ];
    check.check_keys(&known, &[], report)?;
    if check.optional("disable", Field::boolean)? == Some(true) {
        return Ok(HealthConfig {
            test: Some(vec!["NONE".to_owned()]),
            ..HealthConfig::default()
        });
    }
    let test = check.optional("test", |test| match test.value {
        Value::Array(_) => test.texts(),
        _ => Ok(vec!["CMD-SHELL".to_owned(), test.text()?]),
    })?;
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

/// Records that a service uses the secret or config `source`, and returns its name in the cluster.
fn use_file(
    entry: &Field<'_>,
    kind: FileKind,
    source: &str,
    declared: &[FileObject],
    used: &mut BTreeSet<String>,
) -> Result<String, ComposeError> {
    used.insert(source.to_owned());
    let object = declared.iter().find(|object| object.short_name == source);
    object
        .map(|object| object.name.clone())
        .ok_or_else(|| entry.error(KeyError::UndefinedFile(kind, source.to_owned())))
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
        let value = match entry.value {
            Value::Object(_) => {
                entry.lenient_map(&["source", "target", "uid", "gid", "mode"], report)?
            }
            source => source.clone(),
        };
        let entry = Field::new(entry.path, &value);
        let source = entry.get("source").as_ref().unwrap_or(&entry).text()?;
        let name = use_file(&entry, kind, &source, declared, used)?;
        let file = FileTarget {
            name: Some(entry.non_empty("target")?.unwrap_or(source)),
            uid: Some(entry.non_empty("uid")?.unwrap_or_else(|| "0".to_owned())),
            gid: Some(entry.non_empty("gid")?.unwrap_or_else(|| "0".to_owned())),
            mode: Some(entry.optional("mode", Field::mode)?.unwrap_or(0o444)),
            ..FileTarget::default()
        };
        references.push(reference(name, file));
    }
    Ok(references)
}

fn log_driver(logging: &Field<'_>, report: &mut LoadReport) -> Result<Driver, ComposeError> {
    logging.check_keys(&["driver", "options"], &[], report)?;
    let options = logging.optional("options", Field::labels)?;
    Ok(Driver {
        name: logging.non_empty("driver")?,
        options,
        ..Driver::default()
    })
}

/// Returns true if `network_mode` puts the service on the host network.
fn uses_host_network(
    service: &Field<'_>,
    ports: &[Port],
    report: &mut LoadReport,
) -> Result<bool, ComposeError> {
    let Some(mode) = service.get("network_mode") else {
        return Ok(false);
    };
    let needs_forwarding =
        |port: &Port| port.mode != PublishMode::Host || port.published != port.target;
    let result = match mode.text()?.as_str() {
        HOST_NETWORK if service.get("networks").is_some() => {
            Err(mode.error(KeyError::HostModeWithNetworks))
        }
        HOST_NETWORK if ports.iter().any(needs_forwarding) => {
            Err(mode.error(KeyError::HostModeWithPorts))
        }
        HOST_NETWORK => {
            report.warn(
                &mode.path,
                "the tasks use their node's network, so every port that they listen on is open on that node",
            );
            Ok(())
        }
        "none" => {
            report.warn(
                &mode.path,
                "ignoring none: the tasks have network access, and other services can connect to them",
            );
            return Ok(false);
        }
        _ => {
            report.ignored.push(mode.path);
            return Ok(false);
        }
    };
    Ok(report.apply_or_skip(&mode.path, result).is_some())
}

/// Returns the service's network attachments, ordered by network as in Docker.
fn networks(
    short_name: &str,
    field: &Field<'_>,
    ports: &[Port],
    declared: &DeclaredResources<'_>,
    used: &mut UsedResources,
    report: &mut LoadReport,
) -> Result<Vec<NetworkAttachmentConfig>, ComposeError> {
    if uses_host_network(field, ports, report)? {
        return Ok(vec![NetworkAttachmentConfig {
            target: Some(HOST_NETWORK.to_owned()),
            ..Default::default()
        }]);
    }
    let mut attachments: BTreeMap<String, NetworkAttachmentConfig> = BTreeMap::new();
    match field.get("networks") {
        None => {}
        Some(list) if list.value.is_array() => {
            attachments.extend(
                list.texts()?
                    .into_iter()
                    .map(|name| (name, Default::default())),
            );
        }
        Some(map) => {
            for (name, network) in map.entries()? {
                if network.value.is_object() {
                    let ignored = ["ipv4_address", "ipv6_address", "priority", "link_local_ips"];
                    network.check_keys(&["aliases", "driver_opts"], &ignored, report)?;
                }
                let attachment = attachments.entry(name.to_owned()).or_default();
                attachment.aliases = network.optional("aliases", Field::texts)?;
                attachment.driver_opts = network.optional("driver_opts", Field::labels)?;
            }
        }
    }
    if attachments.is_empty() {
        attachments.insert("default".to_owned(), Default::default());
    }
    let mut networks = Vec::new();
    for (name, mut attachment) in attachments {
        let Some(resource) = declared
            .networks
            .iter()
            .find(|network| network.short_name == name)
        else {
            return Err(field.error(KeyError::UndefinedNetwork(name)));
        };
        used.networks.insert(name);
        if !is_predefined_network(&resource.name) {
            attachment
                .aliases
                .get_or_insert_default()
                .push(short_name.to_owned());
        }
        attachment.target = Some(resource.name.clone());
        networks.push(attachment);
    }
    networks.sort_by(|a, b| a.target.cmp(&b.target));
    Ok(networks)
}

const CONDITIONS: [&str; 3] = [
    "service_started",
    "service_healthy",
    "service_completed_successfully",
];

fn depends_on(
    field: &Field<'_>,
    report: &mut LoadReport,
) -> Result<BTreeSet<String>, ComposeError> {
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
