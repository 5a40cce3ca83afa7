//! Conversion of a Compose service to a [`ServiceSpec`].

mod command;
mod networks;
pub mod restrictions;

use crate::context::{Context, LoadReport};
use crate::dependencies::{self, Dependency};
use crate::dialect::Rule;
use crate::error::{ComposeError, KeyError};
use crate::field::Field;
use crate::resources::{FileKind, FileObject, Network, labels_with_namespace};
use crate::syntax::{Port, PortError, apply_security_option, parse_capability, store_restrictions};
use crate::volumes::{Volume, mounts, relabel_labels};
use crate::{IMAGE_LABEL, deploy, devices, environment, ports, pre_start};
use peer_api_types::{
    ConfigReference, ContainerSpec, DnsConfig, Driver, FileTarget, HealthConfig, Privileges,
    SecretReference, ServiceSpec, Ulimit, omit_empty,
};
use peer_model::images::{DOCKER_HUB, ImageRef};
use peer_model::spec::{HOST_NETWORK, PortOptions, Route};
use serde_json::Value;
use std::collections::{BTreeMap, BTreeSet};

/// A service of a stack.
#[derive(Debug, Clone)]
pub struct Service {
    /// Name in the Compose file.
    pub short_name: String,
    /// Name in the cluster, which includes the stack prefix.
    pub name: String,
    /// The spec. It refers to secrets and configs by name only; the deploy adds their ids.
    pub spec: ServiceSpec,
    /// The services that this one waits for, by short name.
    pub depends_on: BTreeMap<String, Dependency>,
}

impl Service {
    /// Returns true if the tasks or a pre-start step use `image`, which is a name and a tag.
    pub fn uses_image(&self, image: &str) -> bool {
        self.spec.image() == image || pre_start::names_image(&self.spec, image)
    }

    /// Makes the tasks and the pre-start steps that use `image` use `reference` instead.
    pub fn replace_image(&mut self, image: &str, reference: &str) {
        if self.spec.image() == image {
            self.spec.container_mut().image = Some(reference.to_owned());
        }
        pre_start::replace_image(&mut self.spec, image, reference);
    }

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
            if let Some(base_name) = name
                && let Some((current_id, full_name)) = version(kind, base_name)
            {
                *id = Some(current_id.to_owned());
                *name = Some(full_name.to_owned());
            }
        }

        // A credential spec refers to its config by id only.
        if let Some(privileges) = &mut container.privileges
            && let Some(credentials) = &mut privileges.credential_spec
            && let Some(config) = credentials.get_mut("Config")
            && let Some((id, _)) = version(FileKind::Config, config)
        {
            id.clone_into(config);
        }

        spec
    }
}

/// The top-level resources that a service can refer to.
pub struct DeclaredResources<'a> {
    /// The definitions of the enabled services.
    pub services: &'a Field<'a>,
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

/// Returns the service's image as written.
fn image(field: &Field<'_>) -> Result<String, ComposeError> {
    match (field.get("image"), field.get("build")) {
        (Some(image), _) => image.text(),
        (None, Some(build)) => Err(build.error(KeyError::BuildWithoutImage)),
        (None, None) => Err(field.error(KeyError::MissingImage)),
    }
}

/// Returns an image reference as the docker CLI sends it: with a tag or a digest, and without the
/// prefix of Docker Hub.
pub fn normalize_image(text: &str) -> String {
    let is_image_id = text.len() == 64 && text.bytes().all(|byte| byte.is_ascii_hexdigit());
    let mut image = ImageRef::parse(text).with_default_tag();
    if is_image_id || image.name.is_empty() {
        return text.to_owned();
    }

    if [DOCKER_HUB, "index.docker.io"].contains(&image.registry()) {
        let path = image.repository();
        image.name = match path.strip_prefix("library/") {
            Some(official_name) if !official_name.contains('/') => official_name,
            _ => path,
        };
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
    field.expect_mapping()?;
    restrictions::check_service(field)?;
    let name = context.scoped(short_name);

    let image = image(field)?;

    let labels = service_labels(&image, field, context, report)?;
    let mut spec = ServiceSpec {
        name: Some(name.clone()),
        labels: Some(labels.clone()),
        ..ServiceSpec::default()
    };

    let task = spec.task_mut();
    task.container_spec = Some(container(&image, field, declared, used, context, report)?);
    task.log_driver = field.optional("logging", log_driver)?;

    let mut ports = ports::convert(field, &labels, context, report)?;
    let attachments = networks::attachments(
        short_name, field, &mut ports, declared, used, context, report,
    )?;

    // A project's databases stay private. On the host network, a container opens its ports itself.
    let is_on_host = attachments
        .iter()
        .any(|network| network.target.as_deref() == Some(HOST_NETWORK));
    if context.dialect.has(Rule::KeepsDatabasesPrivate) && !is_on_host {
        ports.keep_databases_private(&name, report);
    }
    task.networks = Some(attachments);

    deploy::convert_deploy(field, &mut spec, context, report)?;
    pre_start::convert(field, &mut spec, context, report)?;
    publish(&ports.into_joined(), &mut spec).map_err(|reason| field.error(reason))?;
    let depends_on = dependencies::parse(field)?;

    Ok(Service {
        short_name: short_name.to_owned(),
        name,
        spec,
        depends_on,
    })
}

/// Fails if a route in `deploy_labels` is invalid, so that a deploy stops before its first change.
fn check_routes(
    service: &Field<'_>,
    deploy_labels: &BTreeMap<String, String>,
) -> Result<(), ComposeError> {
    for (key, value) in deploy_labels {
        if let Err(error) = Route::from_label(key, value) {
            let path = format!("{}.deploy.labels.{key}", service.path);
            return Err(ComposeError::Key(path, error.into()));
        }
    }

    Ok(())
}

/// Returns the labels of the service itself, as opposed to those of its containers.
fn service_labels(
    image: &str,
    service: &Field<'_>,
    context: &Context<'_>,
    report: &mut LoadReport,
) -> Result<BTreeMap<String, String>, ComposeError> {
    let deploy = service
        .get("deploy")
        .unwrap_or(Field::new("", &Value::Null));

    let mut labels = labels_with_namespace(&deploy, context)?;
    check_routes(service, &labels)?;

    labels.insert(IMAGE_LABEL.to_owned(), image.to_owned());
    labels.extend(devices::labels(service, report)?);
    Ok(labels)
}

/// Writes `ports`, their routing mesh options and their restrictions to `spec`.
fn publish(ports: &[Port], spec: &mut ServiceSpec) -> Result<(), PortError> {
    let configs = ports.iter().map(Port::to_config).collect();
    spec.endpoint_spec.get_or_insert_default().ports = omit_empty(configs);

    // A port without options must not overwrite options that `deploy.labels` sets for it.
    for port in ports {
        if port.options != PortOptions::default() {
            port.store_options(spec);
        }
    }

    store_restrictions(ports, spec)
}

fn container(
    image: &str,
    field: &Field<'_>,
    declared: &DeclaredResources<'_>,
    used: &mut UsedResources,
    context: &Context<'_>,
    report: &mut LoadReport,
) -> Result<ContainerSpec, ComposeError> {
    // As in Docker, adding a capability takes precedence over dropping it.
    let capability_add = capabilities(field, "cap_add")?;
    let capability_drop = &capabilities(field, "cap_drop")? - &capability_add;

    let mut secrets = secret_references(field, declared, used, context)?;
    let mut configs = config_references(field, declared, used, context)?;
    let mut privileges = privileges(field, context, report)?;
    if let Some(credentials) = field.get("credential_spec") {
        let config = apply_credential_spec(&credentials, &mut privileges, declared, used)?;
        if let Some(config) = config {
            configs.push(config);
        }
    }
    secrets.sort_by(|a, b| a.name.cmp(&b.name));
    configs.sort_by(|a, b| a.name.cmp(&b.name));

    // docker stack deploy ignores the SELinux options of mounts.
    let mut labels = labels_with_namespace(field, context)?;
    if context.dialect.has(Rule::MountsLikeCompose) {
        labels.extend(relabel_labels(field)?);
    }

    Ok(ContainerSpec {
        image: Some(normalize_image(image)),
        command: command::entrypoint(field, context, report)?,
        args: field.optional("command", |line| command::words(line, context, report))?,
        dir: field.non_empty("working_dir")?,
        user: field.non_empty("user")?,
        stop_signal: field.non_empty("stop_signal")?,
        hostname: field.non_empty("hostname")?,
        isolation: field.non_empty("isolation")?,
        tty: field.optional("tty", Field::boolean)?.and_then(omit_empty),
        open_stdin: field
            .optional("stdin_open", Field::boolean)?
            .and_then(omit_empty),
        read_only: field
            .optional("read_only", Field::boolean)?
            .and_then(omit_empty),
        init: field.optional("init", Field::boolean)?,
        groups: field.optional("group_add", Field::texts)?,
        stop_grace_period: field.optional("stop_grace_period", Field::nanos)?,
        env: omit_empty(environment::lines(field, context, report)?),
        labels: Some(labels),
        hosts: field.optional("extra_hosts", |list| hosts(list, context, report))?,
        dns_config: dns_config(field)?,
        sysctls: field.optional("sysctls", Field::labels)?,
        capability_add: omit_empty(Vec::from_iter(capability_add)),
        capability_drop: omit_empty(Vec::from_iter(capability_drop)),
        privileges: Some(privileges),
        ulimits: field.optional("ulimits", ulimits)?,
        oom_score_adj: field
            .optional("oom_score_adj", |score| oom_score_adj(score, report))?
            .flatten(),
        healthcheck: field.optional("healthcheck", healthcheck)?,
        mounts: omit_empty(mounts(field, declared, context, report)?),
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
    let path = format!("{}.security_opt", service.path);

    let mut privileges = Privileges::default();
    for item in service.optional_items("security_opt")? {
        apply_security_option(&mut privileges, &item.text()?, |name| context.path(name))
            .map_err(|error| item.error(error))?;
        report.record_applied(&path);
    }
    Ok(privileges)
}

/// Adds `credential_spec` to `privileges`. Returns the reference to its config, if it has one.
fn apply_credential_spec(
    field: &Field<'_>,
    privileges: &mut Privileges,
    declared: &DeclaredResources<'_>,
    used: &mut UsedResources,
) -> Result<Option<ConfigReference>, ComposeError> {
    field.expect_mapping()?;
    let config = field.non_empty("config")?;
    let file = field.non_empty("file")?;
    let registry = field.non_empty("registry")?;

    let mut reference = None;
    let (key, source) = match (config, file, registry) {
        (None, None, None) => return Ok(None),
        (None, Some(file), None) => ("File", file),
        (None, None, Some(registry)) => ("Registry", registry),
        (Some(config), None, None) => {
            let name = use_file(
                field,
                FileKind::Config,
                &config,
                declared.configs,
                &mut used.configs,
            )?;
            reference = Some(ConfigReference {
                name: Some(name.clone()),
                runtime: Some(BTreeMap::new()),
                ..Default::default()
            });
            ("Config", name)
        }
        _ => return Err(field.error(KeyError::SeveralCredentialSpecs)),
    };

    privileges.credential_spec = Some([(key.to_owned(), source)].into());
    Ok(reference)
}

/// Returns the adjustment of the out-of-memory score, unless it is zero or out of range.
fn oom_score_adj(field: &Field<'_>, report: &mut LoadReport) -> Result<Option<i64>, ComposeError> {
    match field.parsed()? {
        0 => Ok(None),
        score @ -1000..=1000 => {
            report.record_applied(&field.path);
            Ok(Some(score))
        }
        score => {
            report.record_skipped(field.error(KeyError::OomScoreOutOfRange(score)));
            Ok(None)
        }
    }
}

/// Returns the entries of `extra_hosts` in the list syntax, in Docker's order.
pub fn host_entries(field: &Field<'_>) -> Result<Vec<String>, ComposeError> {
    if !field.value.is_object() {
        return field.texts();
    }

    let mut entries = Vec::new();
    for name in field.map()?.keys() {
        for ip in field.optional(name, Field::texts)?.unwrap_or_default() {
            entries.push(format!("{name}:{ip}"));
        }
    }

    entries.sort();
    Ok(entries)
}

/// Converts `extra_hosts` to lines of `/etc/hosts`.
fn hosts(
    field: &Field<'_>,
    context: &Context<'_>,
    report: &mut LoadReport,
) -> Result<Vec<String>, ComposeError> {
    let mut entries = host_entries(field)?;

    // Docker Compose sorts the entries of both syntaxes.
    if context.dialect.has(Rule::HasOneSpecForBothSyntaxes) {
        entries.sort_by_cached_key(|entry| entry.replacen('=', ":", 1));
    }

    let mut lines = Vec::new();
    for entry in entries {
        let with_colon = entry.replacen('=', ":", 1);
        let Some((name, ip)) = with_colon.split_once(':') else {
            report.warn(&field.path, format!("ignoring {entry:?}: expected NAME:IP"));
            continue;
        };

        // An IPv6 address may be in brackets.
        let ip = ip
            .strip_prefix('[')
            .and_then(|ip| ip.strip_suffix(']'))
            .unwrap_or(ip);
        lines.push(format!("{ip} {name}"));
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

/// Returns the normalized capabilities under `key`. As in Docker, `ALL` replaces the rest of the
/// list.
fn capabilities(service: &Field<'_>, key: &str) -> Result<BTreeSet<String>, ComposeError> {
    let mut names = BTreeSet::new();
    for name in service.optional(key, Field::texts)?.unwrap_or_default() {
        // Docker accepts an empty name, and adds the prefix to it too.
        names.insert(parse_capability(&name).unwrap_or_else(|_| "CAP_".to_owned()));
    }

    if names.contains("ALL") {
        names.retain(|name| name == "ALL");
    }
    names.remove("RESET");
    Ok(names)
}

/// Converts `ulimits`. Each entry is either `{soft: N, hard: N}` or one number for both limits.
fn ulimits(field: &Field<'_>) -> Result<Vec<Ulimit>, ComposeError> {
    let mut ulimits = Vec::new();
    for (name, limit) in field.entries()? {
        let (soft, hard) = match (limit.get("soft"), limit.get("hard")) {
            (Some(soft), Some(hard)) => (ulimit_value(&soft)?, ulimit_value(&hard)?),
            // `docker compose config` omits a limit of 0.
            (None, hard) if limit.value.is_object() => {
                (0, hard.as_ref().map_or(Ok(0), ulimit_value)?)
            }
            _ => (ulimit_value(&limit)?, ulimit_value(&limit)?),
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

/// Returns a limit, or -1 for `unlimited`.
fn ulimit_value(field: &Field<'_>) -> Result<i64, ComposeError> {
    if field.value == "unlimited" {
        Ok(-1)
    } else {
        field.parsed()
    }
}

fn healthcheck(check: &Field<'_>) -> Result<HealthConfig, ComposeError> {
    check.expect_mapping()?;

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

    match declared.iter().find(|object| object.short_name == source) {
        Some(object) => Ok(object.name.clone()),
        None => Err(entry.error(KeyError::UndefinedFile(kind, source.to_owned()))),
    }
}

fn secret_references(
    service: &Field<'_>,
    declared: &DeclaredResources<'_>,
    used: &mut UsedResources,
    context: &Context<'_>,
) -> Result<Vec<SecretReference>, ComposeError> {
    let kind = FileKind::Secret;
    let files = mounted_files(service, kind, declared.secrets, &mut used.secrets, context)?;

    let references = files.into_iter().map(|file| SecretReference {
        name: Some(file.name),
        file: Some(file.target),
        ..Default::default()
    });
    Ok(references.collect())
}

fn config_references(
    service: &Field<'_>,
    declared: &DeclaredResources<'_>,
    used: &mut UsedResources,
    context: &Context<'_>,
) -> Result<Vec<ConfigReference>, ComposeError> {
    let kind = FileKind::Config;
    let files = mounted_files(service, kind, declared.configs, &mut used.configs, context)?;

    let references = files.into_iter().map(|file| ConfigReference {
        name: Some(file.name),
        file: Some(file.target),
        ..Default::default()
    });
    Ok(references.collect())
}

/// A secret or config that a service mounts.
struct MountedFile {
    /// The object's name in the cluster.
    name: String,
    /// The file in the container.
    target: FileTarget,
}

/// Converts the service's `secrets` or `configs`, and records their short names in `used`.
fn mounted_files(
    service: &Field<'_>,
    kind: FileKind,
    declared: &[FileObject],
    used: &mut BTreeSet<String>,
    context: &Context<'_>,
) -> Result<Vec<MountedFile>, ComposeError> {
    let mut files = Vec::new();
    for entry in service.optional_items(kind.plural())? {
        // The entry is either a mapping or only the source.
        let value = match entry.value {
            Value::Object(_) => entry.lenient_map()?,
            source => source.clone(),
        };
        let entry = Field::new(entry.path, &value);

        let source = entry.get("source").as_ref().unwrap_or(&entry).text()?;
        let name = use_file(&entry, kind, &source, declared, used)?;

        // `docker compose config` spells out the default path, which must give the same spec.
        let mut path = entry.non_empty("target")?;
        if context.dialect.has(Rule::HasOneSpecForBothSyntaxes)
            && path == Some(kind.default_target(&source))
        {
            path = None;
        }

        let target = FileTarget {
            name: Some(path.unwrap_or(source)),
            uid: Some(entry.non_empty("uid")?.unwrap_or_else(|| "0".to_owned())),
            gid: Some(entry.non_empty("gid")?.unwrap_or_else(|| "0".to_owned())),
            mode: Some(entry.optional("mode", Field::mode)?.unwrap_or(0o444)),
            ..FileTarget::default()
        };
        files.push(MountedFile { name, target });
    }
    Ok(files)
}

fn log_driver(logging: &Field<'_>) -> Result<Driver, ComposeError> {
    logging.expect_mapping()?;

    let options = logging.optional("options", Field::labels)?;
    Ok(Driver {
        name: logging.non_empty("driver")?,
        options,
        ..Driver::default()
    })
}
