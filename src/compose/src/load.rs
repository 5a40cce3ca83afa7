//! The steps of loading a stack, from the files to the checked and ordered services.

use crate::context::{Context, LoadReport};
use crate::document::{merge, read_compose_file, read_text};
use crate::error::{ComposeError, KeyError, LoadError};
use crate::field::{self, Field};
use crate::interpolate::{self, Variables};
use crate::resources::{self, FileKind, FileObject, Network};
use crate::service::{self, Service};
use crate::{extends, volumes};
use serde_json::{Map, Value};
use std::path::{Path, PathBuf};

/// A stack loaded from Compose files.
#[derive(Debug)]
pub struct Stack {
    /// Networks that at least one service uses.
    pub networks: Vec<Network>,
    /// Secrets that at least one service uses.
    pub secrets: Vec<FileObject>,
    /// Configs that at least one service uses.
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
    let current_dir = std::env::current_dir().unwrap_or_default();
    let dir = if first == Path::new("-") { current_dir } else { parent_dir(first) };
    let variables = load_variables(options, &dir)?;
    let mut merged = Value::Object(Map::new());
    for file in options.files {
        let mut value = read_compose_file(file, &variables, &mut report.unset)?;
        extends::resolve(&mut value, file, &variables, &mut report.unset)?;
        merge(&mut merged, value, "");
    }
    let context = Context { stack: options.stack, dir: &dir, variables: &variables };
    let stack = convert(&merged, options.profiles, &context, &mut report);
    // Report unknown keys first, because a misspelled key often causes the other errors.
    reject_unknown_keys(&report.unknown)?;
    Ok(add_warnings(stack?, report))
}

fn parent_dir(file: &Path) -> PathBuf {
    let dir = file.parent().filter(|dir| !dir.as_os_str().is_empty()).unwrap_or(Path::new("."));
    std::path::absolute(dir).unwrap_or_else(|_| dir.to_owned())
}

/// Valid Compose keys that `peer` does not support.
const NOT_SUPPORTED: [&str; 8] = [
    "include",
    "volumes_from",
    "credential_spec",
    "isolation",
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
        None if NOT_SUPPORTED.iter().any(|key| path.rsplit('.').next() == Some(key)) => {
            ComposeError::UnsupportedKey(path)
        }
        None => ComposeError::UnknownKey(path),
    };
    Err(LoadError(keys.iter().cloned().map(error).collect()))
}

fn add_warnings(mut stack: Stack, mut report: LoadReport) -> Stack {
    for path in &report.ignored_builds {
        stack.warnings.push(format!(
            "{path}.build: not supported: nothing is built, and the nodes pull {path}.image from the registry"
        ));
    }
    if !report.ignored.is_empty() {
        stack
            .warnings
            .push(format!("ignoring options that have no effect in a cluster: {}", report.ignored.join(", ")));
    }
    report.unset.sort();
    report.unset.dedup();
    stack
        .warnings
        .extend(report.unset.iter().map(|name| format!("the variable {name} is not set: using an empty string")));
    stack
}

/// Loads the variables for interpolation. The process environment overrides the environment files.
fn load_variables(options: &LoadOptions<'_>, dir: &Path) -> Result<Variables, ComposeError> {
    let mut files: Vec<PathBuf> = options.env_files.to_vec();
    if files.is_empty() && dir.join(".env").is_file() {
        files.push(dir.join(".env"));
    }
    let mut variables = Variables::new();
    for file in files {
        let text = read_text(&file).map_err(ComposeError::ReadEnvFile)?;
        variables.extend(interpolate::parse_env_file(&text, &file, &options.environment)?);
    }
    variables.extend(options.environment.clone());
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
        let known = ["version", "name", "services", "networks", "volumes", "secrets", "configs"];
        if !known.contains(&key.as_str()) && !key.starts_with("x-") {
            report.unknown.push((key.clone(), field::suggest_key(key, &known)));
        }
    }
    let section = |key: &'static str| Field::new(key, merged.get(key).filter(|v| !v.is_null()).unwrap_or(&empty));
    let volumes = volumes::volumes(&section("volumes"), context, report)?;
    let mut secrets = resources::file_objects(&section("secrets"), FileKind::Secret, context, report)?;
    let mut configs = resources::file_objects(&section("configs"), FileKind::Config, context, report)?;
    let mut networks = resources::networks(&section("networks"), context, report)?;
    let declared =
        service::DeclaredResources { volumes: &volumes, secrets: &secrets, configs: &configs, networks: &networks };
    let (mut services, mut errors) = (Vec::new(), Vec::new());
    let mut used = service::UsedResources::default();
    for (name, field) in section("services").entries()? {
        let service_profiles = field.optional("profiles", Field::texts)?.unwrap_or_default();
        if service_profiles.is_empty() || service_profiles.iter().any(|profile| profiles.contains(profile)) {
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
        return Err(ComposeError::NoServices.into());
    }
    // Unused resources are not created.
    networks.retain(|network| used.networks.contains(&network.short_name));
    secrets.retain(|file| used.secrets.contains(&file.short_name));
    configs.retain(|file| used.configs.contains(&file.short_name));
    let is_defined = |name: &str| services.iter().any(|service| service.short_name == name);
    for service in &services {
        if let Some(missing) = service.depends_on.iter().find(|name| !is_defined(name)) {
            let path = format!("services.{}.depends_on", service.short_name);
            return Err(ComposeError::Key(path, KeyError::UndefinedService(missing.clone())).into());
        }
    }
    Ok(Stack { networks, secrets, configs, services: sort_by_dependencies(services)?, warnings: Vec::new() })
}

/// Sorts the services by name, except that each comes after its dependencies. Fails on a cycle.
fn sort_by_dependencies(mut remaining: Vec<Service>) -> Result<Vec<Service>, ComposeError> {
    remaining.sort_by(|a, b| a.short_name.cmp(&b.short_name));
    let mut sorted: Vec<Service> = Vec::new();
    while !remaining.is_empty() {
        let ready =
            remaining.iter().position(|s| s.depends_on.iter().all(|name| sorted.iter().any(|d| d.short_name == *name)));
        let Some(index) = ready else {
            return Err(ComposeError::DependencyCycle(
                remaining.into_iter().map(|service| service.short_name).collect(),
            ));
        };
        sorted.push(remaining.remove(index));
    }
    Ok(sorted)
}
