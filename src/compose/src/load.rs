//! The steps of loading a stack, from the files to the checked and ordered services.

use crate::context::{Context, LoadReport, clean};
use crate::document::{read_compose_file, read_text};
use crate::error::{ComposeError, LoadError};
use crate::field::{self, Field};
use crate::interpolate::{self, Environment, Variables};
use crate::resources::{self, FileKind, FileObject, Network};
use crate::service::{self, Service};
use crate::{extends, merge, volumes};
use serde_json::{Map, Value};
use std::collections::BTreeSet;
use std::path::{Path, PathBuf};

/// A stack loaded from Compose files.
#[derive(Debug)]
pub struct Stack {
    /// Networks that at least one service uses.
    pub networks: Vec<Network>,
    /// Secrets that the files define, and external ones that a service uses.
    pub secrets: Vec<FileObject>,
    /// Configs that the files define, and external ones that a service uses.
    pub configs: Vec<FileObject>,
    /// Services, each after the services that it depends on.
    pub services: Vec<Service>,
    /// Warnings to show to the user.
    pub warnings: Vec<String>,
}

/// Inputs of [`load`].
pub struct LoadOptions<'a> {
    /// Compose files, or `-` for stdin. Later files override earlier ones.
    pub files: &'a [PathBuf],
    /// Stack name.
    pub stack: &'a str,
    /// Enabled profiles.
    pub profiles: &'a [String],
    /// Environment variables of the process.
    pub environment: Variables,
    /// Files to read instead of the `.env` next to the first Compose file.
    pub env_files: &'a [PathBuf],
}

/// Loads a stack. Fails if a file is unreadable, has unknown keys or has invalid values.
pub fn load(options: &LoadOptions<'_>) -> Result<Stack, LoadError> {
    let mut report = LoadReport::default();
    let first = options.files.first().ok_or(ComposeError::NoFile)?;
    let dir = clean(&current_dir(&options.environment).join(first).join(".."));
    let variables = Environment::new(
        options.environment.clone(),
        read_env_files(options, &dir, &mut report)?,
    );
    let context = Context {
        stack: options.stack,
        dir: &dir,
        variables: &variables,
    };
    let mut merged = Value::Object(Map::new());
    for file in options.files {
        let mut value = read_compose_file(file, &variables, &mut report)?;
        extends::resolve(&mut value, file, &variables, &mut report)?;
        merge::merge_file(&mut merged, value, &context, &mut report);
    }
    let stack = convert(&merged, options.profiles, &context, &mut report);
    // Report unknown keys first, because a misspelled key often causes the other errors.
    reject_unknown_keys(&report.unknown)?;
    let from_files = variables.used_from_files();
    if options.env_files.is_empty() && !from_files.is_empty() {
        report.warn(
            ".env",
            format!(
                "using variables that docker stack deploy does not read, so changing tools can replace tasks: {}",
                from_files.join(", ")
            ),
        );
    }
    Ok(Stack {
        warnings: warnings(report),
        ..stack?
    })
}

/// Returns the working directory. Like Docker, it prefers `$PWD`, so that the source of a bind
/// mount keeps the symbolic links through which the user entered the directory.
fn current_dir(environment: &Variables) -> PathBuf {
    let physical = std::env::current_dir().unwrap_or_default();
    let is_current =
        |dir: &PathBuf| dir.is_absolute() && dir.canonicalize().is_ok_and(|dir| dir == physical);
    environment
        .get("PWD")
        .map(PathBuf::from)
        .filter(is_current)
        .unwrap_or(physical)
}

/// Valid Compose keys that `peer` does not support.
const NOT_SUPPORTED: [&str; 6] = [
    "include",
    "volumes_from",
    "device_cgroup_rules",
    "storage_opt",
    "runtime",
    "blkio_config",
];

/// Returns one error that lists all unknown keys, if there are any.
fn reject_unknown_keys(keys: &[(String, Option<String>)]) -> Result<(), LoadError> {
    if keys.is_empty() {
        return Ok(());
    }
    let error = |(path, suggestion): (String, Option<String>)| match suggestion {
        Some(suggestion) => ComposeError::MisspelledKey(path, suggestion),
        None if NOT_SUPPORTED
            .iter()
            .any(|key| path.rsplit('.').next() == Some(key)) =>
        {
            ComposeError::UnsupportedKey(path)
        }
        None => ComposeError::UnknownKey(path),
    };
    Err(LoadError(keys.iter().cloned().map(error).collect()))
}

fn warnings(mut report: LoadReport) -> Vec<String> {
    report.applied.dedup();
    for (paths, text) in [
        (
            report.applied,
            "applying options that docker stack deploy ignores, so changing tools replaces the tasks",
        ),
        (
            report.ignored,
            "ignoring options that have no effect in a cluster",
        ),
    ] {
        report
            .warnings
            .extend((!paths.is_empty()).then(|| format!("{text}: {}", paths.join(", "))));
    }
    let unset: BTreeSet<String> = report.unset.into_iter().collect();
    report.warnings.extend(
        unset
            .iter()
            .map(|name| format!("the variable {name} is not set: using an empty string")),
    );
    report.warnings.dedup();
    report.warnings
}

/// Returns the variables of the files in `options.env_files`, or else those of `.env` in `dir`.
fn read_env_files(
    options: &LoadOptions<'_>,
    dir: &Path,
    report: &mut LoadReport,
) -> Result<Variables, ComposeError> {
    let read = |file: &Path| -> Result<Vec<(String, String)>, ComposeError> {
        let text = read_text(file).map_err(ComposeError::ReadEnvFile)?;
        Ok(interpolate::parse_env_file(
            &text,
            file,
            &options.environment,
        )?)
    };
    let mut variables = Variables::new();
    for file in options.env_files {
        variables.extend(read(file)?);
    }
    if options.env_files.is_empty() && dir.join(".env").is_file() {
        match read(&dir.join(".env")) {
            Ok(entries) => variables.extend(entries),
            Err(error) => report.warnings.push(format!(
                "{error}; ignoring the file, as docker stack deploy does"
            )),
        }
    }
    Ok(variables)
}

fn convert(
    merged: &Value,
    profiles: &[String],
    context: &Context<'_>,
    report: &mut LoadReport,
) -> Result<Stack, LoadError> {
    let empty = Value::Object(Map::new());
    let root = Field::new("", merged);
    for key in root.map()?.keys() {
        let known = [
            "version", "name", "services", "networks", "volumes", "secrets", "configs",
        ];
        if !known.contains(&key.as_str()) && !key.starts_with("x-") {
            report
                .unknown
                .push((key.clone(), field::suggest_key(key, &known)));
        }
    }
    let section = |key: &'static str| {
        Field::new(
            key,
            merged.get(key).filter(|v| !v.is_null()).unwrap_or(&empty),
        )
    };
    let volumes = volumes::volumes(&section("volumes"), context, report)?;
    let mut secrets =
        resources::file_objects(&section("secrets"), FileKind::Secret, context, report)?;
    let mut configs =
        resources::file_objects(&section("configs"), FileKind::Config, context, report)?;
    let mut networks = resources::networks(&section("networks"), context, report)?;
    let declared = service::DeclaredResources {
        volumes: &volumes,
        secrets: &secrets,
        configs: &configs,
        networks: &networks,
    };
    let (mut services, mut errors) = (Vec::new(), Vec::new());
    let mut used = service::UsedResources::default();
    for (name, field) in section("services").entries()? {
        let service_profiles = field
            .optional("profiles", Field::texts)?
            .unwrap_or_default();
        if service_profiles.is_empty()
            || service_profiles
                .iter()
                .any(|profile| profiles.contains(profile))
        {
            match service::convert_service(name, &field, &declared, &mut used, context, report) {
                Ok(service) => services.push(service),
                Err(error) => errors.push(error),
            }
        }
    }
    if !errors.is_empty() {
        return Err(LoadError(errors));
    }
    if services.is_empty() {
        if !section("services").map()?.is_empty() {
            return Err(ComposeError::NoServices.into());
        }
        report
            .warnings
            .push("the files define no services".to_owned());
    }
    // As in Docker, unused secrets and configs are created, but unused networks are not.
    networks.retain(|network| used.networks.contains(&network.short_name));
    secrets.retain(|file| file.content.is_some() || used.secrets.contains(&file.short_name));
    configs.retain(|file| file.content.is_some() || used.configs.contains(&file.short_name));
    Ok(Stack {
        networks,
        secrets,
        configs,
        services: sort_by_dependencies(services, report),
        warnings: Vec::new(),
    })
}

/// Sorts the services by name, except that each comes after its dependencies. Removes dependencies
/// that are undefined or that close a cycle, because Docker accepts both.
fn sort_by_dependencies(mut remaining: Vec<Service>, report: &mut LoadReport) -> Vec<Service> {
    let mut ignore = |service: &mut Service, dependency: &str, reason: &str| {
        service.depends_on.remove(dependency);
        report.warn(
            &format!("services.{}.depends_on", service.short_name),
            format!("ignoring {dependency}: {reason}"),
        );
    };
    remaining.sort_by(|a, b| a.short_name.cmp(&b.short_name));
    let names: BTreeSet<String> = remaining
        .iter()
        .map(|service| service.short_name.clone())
        .collect();
    for service in &mut remaining {
        for name in &service.depends_on - &names {
            ignore(service, &name, "the stack has no such service");
        }
    }
    let mut sorted = Vec::new();
    while !remaining.is_empty() {
        let blocker = |index: usize| {
            remaining
                .iter()
                .position(|other| remaining[index].depends_on.contains(&other.short_name))
        };
        if let Some(index) = (0..remaining.len()).find(|index| blocker(*index).is_none()) {
            sorted.push(remaining.remove(index));
            continue;
        }
        // Every service is blocked, so a walk of this length along the dependencies ends in a
        // cycle.
        let index = (0..remaining.len()).fold(0, |index, _| blocker(index).unwrap_or(index));
        let dependency = remaining[blocker(index).unwrap_or(index)]
            .short_name
            .clone();
        ignore(
            &mut remaining[index],
            &dependency,
            "the dependencies form a cycle",
        );
    }
    sorted
}
