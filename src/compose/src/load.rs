//! Compose file loader: reads, interpolates and merges the files, and converts them to API specs.
//!
//! Unsupported keys are reported. A key that `docker stack` also ignores causes a warning, and any
//! other causes an error.

mod deploy;
mod devices;
mod extends;
mod field;
mod interpolate;
mod resources;
mod service;
mod volumes;

pub use interpolate::Variables;
pub use resources::{FileObject, Network};

use crate::error::{CliError, combine_errors};
use crate::json::Object;
use field::Field;
use serde_json::Value;
use std::collections::{BTreeMap, BTreeSet};
use std::io::Read;
use std::path::{Path, PathBuf};

/// Maximum size of a Compose file or an environment file.
const MAX_FILE_BYTES: u64 = 4 * 1024 * 1024;

/// Problems collected during loading, which become warnings and errors at the end.
#[derive(Debug, Default)]
pub struct LoadReport {
    /// Paths of keys that are valid but have no effect in a cluster.
    pub ignored: Vec<String>,
    /// Paths of unknown keys, each with a suggested correction if there is one.
    pub unknown: Vec<(String, Option<String>)>,
    /// Paths of services whose `build` section is ignored.
    pub ignored_builds: Vec<String>,
    /// Names of variables that were used but not set.
    pub unset: Vec<String>,
}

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

/// A service of a stack.
#[derive(Debug)]
pub struct Service {
    /// Name in the Compose file.
    pub short_name: String,
    /// Name in the cluster, which includes the stack prefix.
    pub name: String,
    /// Docker's `ServiceSpec`. It refers to secrets and configs by name only; the deploy adds their
    /// ids.
    pub spec: Object,
    /// Short names of the services that must converge first.
    pub depends_on: BTreeSet<String>,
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

/// Settings shared by all conversions of one stack.
pub struct Context<'a> {
    /// Stack name.
    pub stack: &'a str,
    /// Directory of the first Compose file.
    pub dir: &'a Path,
    /// Variables from the process and the environment files.
    pub variables: &'a Variables,
}

impl Context<'_> {
    /// Prefixes a name with the stack name.
    pub fn scoped(&self, name: &str) -> String {
        format!("{}_{name}", self.stack)
    }

    /// Resolves a path relative to the first Compose file. A leading `~/` expands to `$HOME`.
    pub fn path(&self, text: &str) -> PathBuf {
        match text.strip_prefix("~/").zip(self.variables.get("HOME")) {
            Some((rest, home)) => Path::new(home).join(rest),
            None => std::path::absolute(self.dir.join(text)).unwrap_or_else(|_| self.dir.join(text)),
        }
    }
}

/// Label with the name of the stack that owns an object.
pub const NAMESPACE_LABEL: &str = "com.docker.stack.namespace";
/// Service label with the image as written in the Compose file, before it is pinned to a digest.
pub const IMAGE_LABEL: &str = "com.docker.stack.image";

/// Loads a stack. Fails if a file is unreadable, has unknown keys or has invalid values.
pub fn load(options: &LoadOptions<'_>) -> Result<Stack, CliError> {
    let mut report = LoadReport::default();
    let first = options.files.first().ok_or_else(|| CliError::usage("no Compose file"))?;
    let current_dir = std::env::current_dir().unwrap_or_default();
    let dir = if first == Path::new("-") { current_dir } else { parent_dir(first) };
    let variables = load_variables(options, &dir)?;
    let mut merged = Value::Object(Object::new());
    for file in options.files {
        let mut value = read_compose_file(file)?;
        interpolate_all(&mut value, &variables, &mut report, &mut String::new())
            .map_err(|reason| CliError::new(format!("{}: {reason}", file.display())))?;
        extends::resolve(&mut value, file, &variables, &mut report)?;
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
fn reject_unknown_keys(keys: &[(String, Option<String>)]) -> Result<(), CliError> {
    if keys.is_empty() {
        return Ok(());
    }
    let line = |(path, suggestion): &(String, Option<String>)| match suggestion {
        Some(suggestion) => CliError::new(format!("{path}: unknown key; did you mean {suggestion}?")),
        None if NOT_SUPPORTED.iter().any(|key| path.rsplit('.').next() == Some(key)) => {
            CliError::new(format!("{path}: not supported"))
        }
        None => CliError::new(format!("{path}: unknown key")),
    };
    let pronoun = if keys.len() == 1 { "it" } else { "them" };
    combine_errors(keys.iter().map(line).collect())
        .map_err(|error| error.hint(format!("correct {pronoun}, remove {pronoun}, or prefix {pronoun} with x-")))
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
fn load_variables(options: &LoadOptions<'_>, dir: &Path) -> Result<Variables, CliError> {
    let mut files: Vec<PathBuf> = options.env_files.to_vec();
    if files.is_empty() && dir.join(".env").is_file() {
        files.push(dir.join(".env"));
    }
    let mut variables = Variables::new();
    for file in files {
        let text = read_text(&file)?;
        let entries = interpolate::parse_env_file(&text, &options.environment)
            .map_err(|reason| CliError::new(format!("{}: {reason}", file.display())))?;
        variables.extend(entries);
    }
    variables.extend(options.environment.clone());
    Ok(variables)
}

/// Reads a text file, or stdin for `-`. Fails if it is larger than [`MAX_FILE_BYTES`].
pub fn read_text(file: &Path) -> Result<String, CliError> {
    let mut text = String::new();
    let result = if file == Path::new("-") {
        std::io::stdin().lock().take(MAX_FILE_BYTES + 1).read_to_string(&mut text)
    } else {
        std::fs::File::open(file).and_then(|file| file.take(MAX_FILE_BYTES + 1).read_to_string(&mut text))
    };
    result.map_err(|error| CliError::new(format!("{}: {error}", file.display())))?;
    if text.len() as u64 > MAX_FILE_BYTES {
        return Err(CliError::new(format!("{}: exceeds the size limit of {MAX_FILE_BYTES} bytes", file.display())));
    }
    Ok(text)
}

fn read_compose_file(file: &Path) -> Result<Value, CliError> {
    let text = read_text(file).map_err(|error| {
        CliError::new(format!("--compose-file {error}"))
            .hint("specify a Compose file: --compose-file FILE (-c), or - for standard input")
    })?;
    parse(&text, file)
}

/// Parses the YAML of a Compose file. `file` is used in error messages.
///
/// As in Docker, `0400` is octal, and `yes`, `no`, `on`, `off`, `y` and `n` are strings. The parser
/// limits nesting depth and alias expansion.
pub fn parse(text: &str, file: &Path) -> Result<Value, CliError> {
    let options = serde_saphyr::options! { legacy_octal_numbers: true, strict_booleans: true, with_snippet: false };
    let error = match serde_saphyr::from_str_with_options::<Value>(text, options) {
        Ok(value @ Value::Object(_)) => return Ok(value),
        Ok(_) => {
            return Err(CliError::new(format!(
                "{}: not a Compose file: expected a mapping with a services key",
                file.display()
            )));
        }
        Err(error) => error,
    };
    let message = error.render_with_formatter(&serde_saphyr::UserMessageFormatter);
    Err(CliError::new(match error.location() {
        Some(location) => {
            let position_suffix = format!(" at line {}, column {}", location.line(), location.column());
            let reason = message.strip_suffix(&position_suffix).unwrap_or(&message);
            format!("{}:{}:{}: {reason}", file.display(), location.line(), location.column())
        }
        None => format!("{}: {message}", file.display()),
    }))
}

/// Interpolates all strings in `value` recursively. `path` tracks the location for errors.
fn interpolate_all(
    value: &mut Value,
    variables: &Variables,
    report: &mut LoadReport,
    path: &mut String,
) -> Result<(), String> {
    match value {
        Value::String(text) if text.contains('$') => {
            *text = interpolate::interpolate(text, variables, &mut report.unset)
                .map_err(|reason| format!("{path}: {reason}"))?;
        }
        Value::Array(list) => {
            for item in list {
                interpolate_all(item, variables, report, path)?;
            }
        }
        Value::Object(map) => {
            for (key, value) in map {
                let length = path.len();
                if length > 0 {
                    path.push('.');
                }
                path.push_str(key);
                interpolate_all(value, variables, report, path)?;
                path.truncate(length);
            }
        }
        _ => {}
    }
    Ok(())
}

/// Keys that accept either a mapping or the equivalent list: `{A: 1, B: null}` or `[A=1, B]`.
const LIST_OR_MAP_KEYS: [&str; 5] = ["environment", "labels", "sysctls", "networks", "depends_on"];

/// The subset of [`LIST_OR_MAP_KEYS`] whose values are strings or null.
const STRING_MAP_KEYS: [&str; 3] = ["environment", "labels", "sysctls"];

/// Merges an overriding value into `into`. `key` is the key that both values are stored under.
///
/// Mappings are merged by key, and lists are concatenated without duplicates. Commands and all
/// other values are replaced.
pub fn merge(into: &mut Value, mut from: Value, key: &str) {
    if into.is_object() != from.is_object() && LIST_OR_MAP_KEYS.contains(&key) {
        [&mut *into, &mut from].into_iter().for_each(list_to_mapping);
    }
    match (into, from) {
        (Value::Object(into), Value::Object(from)) => {
            for (name, value) in from {
                match into.get_mut(&name) {
                    // A null value changes nothing, except in string maps, where it means a name
                    // without a value.
                    Some(_) if value.is_null() && !STRING_MAP_KEYS.contains(&key) => {}
                    Some(existing) => merge(existing, value, &name),
                    None => drop(into.insert(name, value)),
                }
            }
        }
        // A volume replaces an earlier one with the same target path.
        (Value::Array(into), Value::Array(from)) if key == "volumes" => {
            into.retain(|old| !from.iter().any(|new| mount_target(new) == mount_target(old)));
            into.extend(from);
        }
        (Value::Array(into), Value::Array(from)) if !["command", "entrypoint", "test"].contains(&key) => {
            into.extend(from.into_iter().filter(|new| !into.contains(new)).collect::<Vec<_>>());
        }
        (into, from) => *into = from,
    }
}

fn mount_target(volume: &Value) -> Option<&str> {
    match volume.as_str() {
        Some(text) => text.split(':').nth(1).or(Some(text)),
        None => volume.get("target")?.as_str(),
    }
}

/// Converts a list of `KEY=VALUE` strings to the equivalent mapping.
fn list_to_mapping(value: &mut Value) {
    let Value::Array(list) = value else { return };
    let pair = |item: &Value| match item.as_str()?.split_once('=') {
        Some((key, value)) => Some((key.to_owned(), Value::from(value))),
        None => Some((item.as_str()?.to_owned(), Value::Null)),
    };
    // A list with other items is left unchanged, and is validated when it is converted.
    if let Some(map) = list.iter().map(pair).collect::<Option<Object>>() {
        *value = Value::Object(map);
    }
}

fn convert(
    merged: &Value,
    profiles: &[String],
    context: &Context<'_>,
    report: &mut LoadReport,
) -> Result<Stack, CliError> {
    let empty = Value::Object(Object::new());
    let root = Field::new("", merged);
    for key in root.map()?.keys() {
        let known = ["version", "name", "services", "networks", "volumes", "secrets", "configs"];
        if !known.contains(&key.as_str()) && !key.starts_with("x-") {
            report.unknown.push((key.clone(), field::suggest_key(key, &known)));
        }
    }
    let section = |key: &'static str| Field::new(key, merged.get(key).filter(|v| !v.is_null()).unwrap_or(&empty));
    let volumes = volumes::volumes(&section("volumes"), context, report)?;
    let mut secrets = resources::file_objects(&section("secrets"), resources::FileKind::Secret, context, report)?;
    let mut configs = resources::file_objects(&section("configs"), resources::FileKind::Config, context, report)?;
    let mut networks = resources::networks(&section("networks"), context, report)?;
    let declared =
        service::DeclaredResources { volumes: &volumes, secrets: &secrets, configs: &configs, networks: &networks };
    let (mut services, mut errors) = (Vec::new(), Vec::new());
    let mut used = service::UsedResources::default();
    for (name, field) in section("services").entries()? {
        let service_profiles = field.get("profiles").map(|field| field.texts()).transpose()?.unwrap_or_default();
        if service_profiles.is_empty() || service_profiles.iter().any(|profile| profiles.contains(profile)) {
            match service::convert_service(name, &field, &declared, &mut used, context, report) {
                Ok(service) => services.push(service),
                Err(error) => errors.push(error),
            }
        }
    }
    combine_errors(errors)?;
    if services.is_empty() {
        return Err(CliError::new("no services to deploy")
            .hint("if all services belong to profiles, enable one with --profile NAME"));
    }
    // Unused resources are not created.
    networks.retain(|network| used.networks.contains(&network.short_name));
    secrets.retain(|file| used.secrets.contains(&file.short_name));
    configs.retain(|file| used.configs.contains(&file.short_name));
    let known: BTreeMap<String, BTreeSet<String>> =
        services.iter().map(|s| (s.short_name.clone(), s.depends_on.clone())).collect();
    for service in &services {
        if let Some(missing) = service.depends_on.iter().find(|name| !known.contains_key(*name)) {
            return Err(CliError::new(format!(
                "services.{}.depends_on: undefined service {missing}",
                service.short_name
            )));
        }
    }
    Ok(Stack { networks, secrets, configs, services: sort_by_dependencies(services)?, warnings: Vec::new() })
}

/// Sorts the services by name, except that each comes after its dependencies. Fails on a cycle.
fn sort_by_dependencies(mut remaining: Vec<Service>) -> Result<Vec<Service>, CliError> {
    remaining.sort_by(|a, b| a.short_name.cmp(&b.short_name));
    let mut sorted: Vec<Service> = Vec::new();
    while !remaining.is_empty() {
        let ready =
            remaining.iter().position(|s| s.depends_on.iter().all(|name| sorted.iter().any(|d| d.short_name == *name)));
        let Some(index) = ready else {
            let names: Vec<&str> = remaining.iter().map(|service| service.short_name.as_str()).collect();
            return Err(CliError::new(format!("depends_on contains a cycle: {}", names.join(", "))));
        };
        sorted.push(remaining.remove(index));
    }
    Ok(sorted)
}

#[cfg(test)]
mod tests;
