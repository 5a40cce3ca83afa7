//! The steps of loading a stack, from the files to the checked and ordered services.
//!
//! A *project* is read by `peer deploy`, with the rules of Docker Compose. A *stack* is read by
//! `peer stack deploy`, with those of `docker stack deploy`. [`Rule`] lists the differences.

use crate::build::{self, Build};
use crate::context::{Context, LoadReport, clean};
use crate::convert::{convert, deployed_part, section, unknown_key_error, warnings};
use crate::dialect::{Dialect, Rule};
use crate::document::ComposeFile;
use crate::error::{ComposeError, LoadError};
use crate::field::Field;
use crate::resources::{FileObject, Network};
use crate::service::Service;
use crate::variables::{Environment, Variables};
use crate::{environment, extends, include, merge, project, resolved, unset};
use serde_json::{Value, json};
use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};

/// A stack loaded from Compose files.
#[derive(Debug)]
pub struct Stack {
    /// The command whose rules apply.
    pub dialect: Dialect,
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
    /// The full names of the services that a deploy leaves alone, because their profiles are not
    /// enabled.
    pub disabled_services: BTreeSet<String>,
    /// The Compose files that were read, starting with those of the command.
    pub files: Vec<PathBuf>,
    /// The files whose variables the Compose files can use, such as `.env`.
    pub variable_files: Vec<PathBuf>,
    /// The project in the form that `docker compose config` prints, with all its values. It is null
    /// unless [`load_project`] has loaded it.
    pub resolved: Value,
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
    load_as(Dialect::Stack, options)
}

/// Like [`load`], but reads `name` and `build`. A bind mount of a relative path keeps that path,
/// which the caller must replace.
pub fn load_project(options: &LoadOptions<'_>) -> Result<Stack, LoadError> {
    load_as(Dialect::Project, options)
}

fn load_as(dialect: Dialect, options: &LoadOptions<'_>) -> Result<Stack, LoadError> {
    let mut report = LoadReport::default();

    // Relative paths start at `dir`, the folder of the first file.
    let first = options.files.first().ok_or(ComposeError::NoFile)?;
    let current_dir = current_dir(&options.environment);
    let dir = clean(&current_dir.join(first).join(".."));
    let mut variables = read_variables(dialect, options, &current_dir, &dir, &mut report)?;

    let mut files = Vec::new();
    for path in options.files {
        let unreadable = ComposeError::ReadComposeFile;
        files.push(ComposeFile::read(path, unreadable, dialect, &mut report)?);
    }

    if files.iter().all(|file| file.documents.is_empty()) {
        return Err(ComposeError::NotAMapping(first.clone()).into());
    }

    // The name comes before all other values, because they can use it.
    let mut name = options.stack.to_owned();
    let mut profiles = options.profiles.to_vec();
    if dialect.has(Rule::ReadsProjectSettings) {
        project::check_file_variable(options.files, &variables)?;
        if name.is_empty() {
            name = project::stack_name(&files, &dir, &variables)?;
        }
        if profiles.is_empty() {
            profiles = project::profiles(&variables);
        }
        variables.set(project::NAME_VARIABLE, &name);
    }

    let context = Context {
        dialect,
        stack: &name,
        dir: &dir,
        variables: &variables,
    };
    let mut merged = if dialect.has(Rule::MergesLikeCompose) {
        include::merge_files(files, 0, &context, &mut report)?
    } else {
        merge_stack_files(files, &context, &mut report)?
    };

    check_variables(&merged, &profiles, &context)?;
    complete_services(&mut merged, &profiles, &context)?;

    // The errors of the next two checks take precedence over that of the conversion.
    let converted = convert_with_builds(merged, &profiles, &context, &mut report);
    variables.check_used().map_err(ComposeError::from)?;

    fail_on_reported_errors(&mut report)?;
    let mut stack = converted?;

    // `applied` lists the keys that `docker stack deploy` would ignore, for a warning.
    if !dialect.has(Rule::WarnsAboutDockerStack) {
        report.applied.clear();
    }
    if options.env_files.is_empty() {
        report_dotenv_variables(dialect, &variables, &mut report);
    }
    stack.files = std::mem::take(&mut report.files);
    stack.variable_files = std::mem::take(&mut report.variable_files);
    stack.notes = std::mem::take(&mut report.notes);
    stack.warnings = warnings(report);
    Ok(stack)
}

/// Fails with the errors that did not stop the conversion. Unknown keys come first, because a
/// misspelled key often causes the other errors.
fn fail_on_reported_errors(report: &mut LoadReport) -> Result<(), LoadError> {
    let unknown = std::mem::take(&mut report.unknown);
    if !unknown.is_empty() {
        return Err(LoadError(
            unknown.into_iter().map(unknown_key_error).collect(),
        ));
    }

    let refused = std::mem::take(&mut report.refused);
    if !refused.is_empty() {
        return Err(LoadError(refused));
    }
    Ok(())
}

/// Returns the variables of the process and of the command's files, or else of the `.env` in `dir`.
fn read_variables(
    dialect: Dialect,
    options: &LoadOptions<'_>,
    current_dir: &Path,
    dir: &Path,
    report: &mut LoadReport,
) -> Result<Environment, ComposeError> {
    let mut variables = Environment::new(options.environment.clone());

    let mut files = Some(options.env_files.to_vec()).filter(|files| !files.is_empty());
    if dialect.has(Rule::ReadsProjectSettings) {
        files = files.or_else(|| project::selected_env_files(&variables));

        // Some shells and most pipelines do not export this variable.
        if variables.of_process("PWD").is_none() {
            variables.set("PWD", &current_dir.display().to_string());
        }
    }

    report.variable_files = files.unwrap_or_else(|| Vec::from_iter(environment::dotenv_in(dir)));
    variables.read_files(&report.variable_files)?;
    Ok(variables)
}

/// Merges the files as `docker stack deploy` does.
fn merge_stack_files(
    files: Vec<ComposeFile>,
    context: &Context<'_>,
    report: &mut LoadReport,
) -> Result<Value, ComposeError> {
    let mut merged = json!({});
    for file in files {
        let path = file.path.clone();

        for mut document in file.interpolate(context, report)? {
            extends::resolve(&mut document, &path, context, report)?;
            merge::merge_file(&mut merged, document.value, context, report);
        }
    }
    Ok(merged)
}

/// Gives each enabled service the content of the files that it names, and the dependencies that its
/// other keys imply. Fails with one error for each invalid service.
fn complete_services(
    merged: &mut Value,
    profiles: &[String],
    context: &Context<'_>,
) -> Result<(), LoadError> {
    let services = merged.get_mut("services").and_then(Value::as_object_mut);

    let mut errors = Vec::new();
    for (name, service) in services.into_iter().flatten() {
        let path = format!("services.{name}");
        if !is_enabled(&Field::new(&path, service), profiles)? {
            continue;
        }

        errors.extend(environment::inline_files(service, &path, context).err());
        if context.dialect.has(Rule::RequiresDependencies) {
            project::add_implied_dependencies(service);
        }
    }

    if errors.is_empty() {
        return Ok(());
    }
    Err(LoadError(errors))
}

/// Converts the merged files to a stack. Its warnings are still in `report`.
fn convert_with_builds(
    mut merged: Value,
    profiles: &[String],
    context: &Context<'_>,
    report: &mut LoadReport,
) -> Result<Stack, LoadError> {
    let services_with_build = build::services_with_build(&merged);
    if !context.dialect.has(Rule::BuildsImages) {
        let mut stack = convert(&merged, profiles, context, report)?;
        stack.services_with_build = services_with_build;
        return Ok(stack);
    }

    let with_builds = merged.clone();
    let builds = build::extract_builds(&mut merged, profiles, context, report)?;

    let mut stack = convert(&merged, profiles, context, report)?;
    stack.builds = builds;
    stack.services_with_build = services_with_build;
    stack.resolved = resolved::project(with_builds, profiles, context);
    Ok(stack)
}

/// Fails with one error for each unset variable that the deployed part of the files uses.
fn check_variables(
    merged: &Value,
    profiles: &[String],
    context: &Context<'_>,
) -> Result<(), LoadError> {
    // The profiles of a service decide whether it is deployed at all.
    for (_, service) in section(merged, "services").entries()? {
        service.optional("profiles", unset::check)?;
    }

    // Only the first use of each variable is reported.
    let mut names = BTreeSet::new();
    let mut errors = Vec::new();
    for error in unset::find(&Field::new("", &deployed_part(merged, profiles, context)?)) {
        if let ComposeError::UnsetVariable { name, .. } = &error
            && names.insert(name.clone())
        {
            errors.push(error);
        }
    }

    if errors.is_empty() {
        return Ok(());
    }
    Err(LoadError(errors))
}

/// Names the variables that the stack uses from `.env`, a file that the user did not name.
fn report_dotenv_variables(dialect: Dialect, variables: &Environment, report: &mut LoadReport) {
    let names = variables.used_from_files().join(", ");
    if names.is_empty() {
        return;
    }

    if dialect.has(Rule::WarnsAboutDockerStack) {
        let message = format!(
            "using variables that docker stack deploy does not read, so changing tools can \
             replace tasks: {names}"
        );
        report.warn(".env", message);
    } else {
        let mut files = report.variable_files.iter();
        let first = files.find_map(|file| file.file_name());
        let file = first.unwrap_or_default().display().to_string();
        report.notes.push(format!("variables from {file}: {names}"));
    }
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
