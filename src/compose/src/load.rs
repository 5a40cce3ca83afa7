//! The steps of loading a stack, from the files to the checked and ordered services.

use crate::build::{self, Build};
use crate::context::{Context, LoadReport, Reading, UnsetVariable, clean};
use crate::convert::{convert, section, unknown_key_error, warnings};
use crate::document::{read_document, read_text};
use crate::error::{ComposeError, LoadError};
use crate::field::Field;
use crate::interpolate::{self, Environment, Variables};
use crate::project;
use crate::resources::{FileObject, Network};
use crate::service::Service;
use crate::{extends, merge, overrides};
use serde_json::{Map, Value};
use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};

/// A stack loaded from Compose files.
#[derive(Debug)]
pub struct Stack {
    /// Stack name.
    pub name: String,
    /// The images to build, by name and tag. Only [`load_project`] returns any.
    pub builds: BTreeMap<String, Build>,
    /// The short names of the services that have a `build`.
    pub services_with_build: BTreeSet<String>,
    /// Networks that at least one service uses.
    pub networks: Vec<Network>,
    /// The names of the external volumes that a service mounts.
    pub external_volumes: BTreeSet<String>,
    /// Secrets that the files define, and external ones that a service uses.
    pub secrets: Vec<FileObject>,
    /// Configs that the files define, and external ones that a service uses.
    pub configs: Vec<FileObject>,
    /// Services, each after the services that it depends on.
    pub services: Vec<Service>,
    /// Lines for the plan, about decisions that the files do not show.
    pub notes: Vec<String>,
    /// Warnings to show to the user.
    pub warnings: Vec<String>,
}

impl Stack {
    /// Returns true if `image`, with or without a digest, is one of [`Self::builds`].
    pub fn builds_image(&self, image: &str) -> bool {
        let name = image.split_once('@').map_or(image, |(name, _)| name);
        self.builds.contains_key(name)
    }

    /// Returns [`Self::builds`] in the order of `depends_on`, because an image can be the base of
    /// another one.
    pub fn builds_in_order(&self) -> Vec<(&String, &Build)> {
        let mut builds = Vec::from_iter(&self.builds);

        builds.sort_by_key(|(image, _)| {
            self.services.iter().position(|service| {
                self.services_with_build.contains(&service.short_name)
                    && service.spec.image() == image.as_str()
            })
        });
        builds
    }
}

/// Inputs of [`load`].
pub struct LoadOptions<'a> {
    /// Compose files, or `-` for stdin. Later files override earlier ones.
    pub files: &'a [PathBuf],
    /// Stack name. If it is empty, [`load_project`] takes it from the files or their folder.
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
    load_as(Reading::Stack, options)
}

/// Like [`load`], but reads `name` and `build`. A bind mount of a relative path keeps that path,
/// which the caller must replace.
pub fn load_project(options: &LoadOptions<'_>) -> Result<Stack, LoadError> {
    load_as(Reading::Project, options)
}

fn load_as(reading: Reading, options: &LoadOptions<'_>) -> Result<Stack, LoadError> {
    let mut report = LoadReport::default();

    let first = options.files.first().ok_or(ComposeError::NoFile)?;
    let dir = clean(&current_dir(&options.environment).join(first).join(".."));
    let from_files = read_env_files(options, &dir)?;
    let variables = Environment::new(options.environment.clone(), from_files);
    let context = Context {
        reading,
        stack: options.stack,
        dir: &dir,
        variables: &variables,
    };

    let mut merged = Value::Object(Map::new());
    for file in options.files {
        if reading == Reading::Project {
            overrides::merge_file(&mut merged, file, &context, &mut report)?;
        } else {
            let document = read_document(file, &context, &mut report)?;
            let value = extends::resolve(&document, file, &context, &mut report)?;
            merge::merge_file(&mut merged, value, &context, &mut report);
        }
    }

    let profiles = enabled_profiles(options, &context);
    check_variables(&merged, &profiles, &report)?;

    let name = if reading == Reading::Project && options.stack.is_empty() {
        project::stack_name(&merged, &context)?
    } else {
        options.stack.to_owned()
    };
    let context = Context {
        stack: &name,
        ..context
    };

    let services_with_build = build::services_with_build(&merged);
    let mut builds = BTreeMap::new();
    if reading == Reading::Project {
        check_compose_file_variable(options, &context)?;
        builds = build::extract_builds(&mut merged, &profiles, &context, &mut report)?;
    }

    let converted = convert(&merged, &profiles, &context, &mut report);

    // Report unknown keys first, because a misspelled key often causes the other errors.
    if !report.unknown.is_empty() {
        let errors = report.unknown.into_iter().map(unknown_key_error).collect();
        return Err(LoadError(errors));
    }
    if !report.refused.is_empty() {
        return Err(LoadError(report.refused));
    }

    let mut stack = converted?;
    stack.builds = builds;
    stack.services_with_build = services_with_build;

    // A project cannot move to docker stack deploy, so the differences do not matter.
    if reading == Reading::Project {
        report.applied.clear();
    }
    if options.env_files.is_empty() {
        warn_about_dotenv_variables(reading, &variables, &mut report);
    }
    stack.notes = std::mem::take(&mut report.notes);
    stack.warnings = warnings(report);
    Ok(stack)
}

/// Fails with one error for each unset variable that the deployed part of the files uses.
fn check_variables(
    merged: &Value,
    profiles: &[String],
    report: &LoadReport,
) -> Result<(), LoadError> {
    let mut services = report.extended.clone();
    for (name, service) in section(merged, "services").entries()? {
        if is_enabled(&service, profiles)? {
            services.insert(name.to_owned());
        }
    }

    let mut names = BTreeSet::new();
    let mut errors = Vec::new();
    for UnsetVariable { name, path } in &report.unset {
        if is_deployed(path, &services) && !names.contains(name) {
            names.insert(name);
            errors.push(ComposeError::UnsetVariable {
                path: path.clone(),
                name: name.clone(),
            });
        }
    }

    if errors.is_empty() {
        return Ok(());
    }
    Err(LoadError(errors))
}

/// Returns true if the value at `path` can affect a deploy that reads only these `services`.
fn is_deployed(path: &str, services: &BTreeSet<String>) -> bool {
    let Some(in_services) = path.strip_prefix("services.") else {
        // An extension has an effect only through its aliases, which have their own paths.
        return !path.starts_with("x-");
    };

    // The name of a service can contain dots. Its profiles decide whether it is deployed at all.
    in_services.match_indices('.').any(|(end, _)| {
        services.contains(&in_services[..end]) || in_services[end..].starts_with(".profiles")
    })
}

/// Returns the profiles of the command line, or else those that a project's variables name.
fn enabled_profiles(options: &LoadOptions<'_>, context: &Context<'_>) -> Vec<String> {
    if context.reading == Reading::Stack || !options.profiles.is_empty() {
        return options.profiles.to_vec();
    }

    let names = context
        .variables
        .get("COMPOSE_PROFILES")
        .unwrap_or_default();
    names
        .split_terminator(',')
        .map(|name| name.trim().to_owned())
        .collect()
}

/// Fails if a project has only the default file, while Docker Compose would read other files. They
/// may hold the settings for production.
fn check_compose_file_variable(
    options: &LoadOptions<'_>,
    context: &Context<'_>,
) -> Result<(), ComposeError> {
    let [file] = options.files else {
        return Ok(());
    };
    let stem = file.file_stem().unwrap_or_default();
    if stem != "compose" && stem != "docker-compose" {
        return Ok(());
    }

    let names = context.variables.all().get("COMPOSE_FILE");
    for name in names.map_or("", String::as_str).split_terminator(':') {
        if Path::new(name).file_name() != file.file_name() {
            return Err(ComposeError::UnreadFile(name.to_owned()));
        }
    }
    Ok(())
}

/// Warns if the stack uses variables from `.env`, a file that the user did not name.
fn warn_about_dotenv_variables(reading: Reading, variables: &Environment, report: &mut LoadReport) {
    let names = variables.used_from_files();
    if names.is_empty() {
        return;
    }

    if reading == Reading::Project {
        let message = format!(
            "using {}; if these values are for development, name another file with --env-file",
            names.join(", ")
        );
        report.warn(".env", message);
        return;
    }

    report.warn(
        ".env",
        format!(
            "using variables that docker stack deploy does not read, so changing tools can \
             replace tasks: {}",
            names.join(", ")
        ),
    );
}

/// Returns the working directory. Like Docker, it prefers `$PWD`, so that the source of a bind
/// mount keeps the symbolic links through which the user entered the directory.
fn current_dir(environment: &Variables) -> PathBuf {
    let physical = std::env::current_dir().unwrap_or_default();
    let Some(logical) = environment.get("PWD").map(PathBuf::from) else {
        return physical;
    };

    let is_same_dir =
        logical.is_absolute() && logical.canonicalize().is_ok_and(|dir| dir == physical);
    if is_same_dir { logical } else { physical }
}

/// Returns the variables of the files in `options.env_files`, or else those of `.env` in `dir`.
fn read_env_files(options: &LoadOptions<'_>, dir: &Path) -> Result<Variables, ComposeError> {
    let mut variables = Variables::new();
    for file in options.env_files {
        variables.extend(read_env_file(file, &options.environment)?);
    }

    let default_file = dir.join(".env");
    if options.env_files.is_empty() && default_file.is_file() {
        variables.extend(read_env_file(&default_file, &options.environment)?);
    }

    Ok(variables)
}

fn read_env_file(
    file: &Path,
    environment: &Variables,
) -> Result<Vec<(String, String)>, ComposeError> {
    let text = read_text(file).map_err(ComposeError::ReadEnvFile)?;
    Ok(interpolate::parse_env_file(&text, file, environment)?)
}

/// Returns true if `service` belongs to no profile, or to one of the `enabled` profiles.
pub fn is_enabled(service: &Field<'_>, enabled: &[String]) -> Result<bool, ComposeError> {
    let profiles = service
        .optional("profiles", Field::texts)?
        .unwrap_or_default();
    Ok(profiles.is_empty()
        || enabled
            .iter()
            .any(|name| name == "*" || profiles.contains(name)))
}
