//! The steps of loading a stack, from the files to the checked and ordered services.
//!
//! [`Rule`] lists the differences between a project and a stack.
//!
//! `env_name` names an [environment](crate::selection), such as `staging`. The type `Environment`
//! is unrelated, and holds the variables.

use crate::build::{self, Build};
use crate::context::{Context, LoadReport};
use crate::convert::{convert, deployed_part, section, unknown_key_error, warnings};
use crate::dialect::{Dialect, Rule};
use crate::document::ComposeFile;
use crate::error::{ComposeError, LoadError};
use crate::field::Field;
use crate::files::Files;
use crate::resources::{FileObject, Network};
use crate::selection::Selection;
use crate::service::Service;
use crate::source::Source;
use crate::variables::{Environment, Variables};
use crate::{environment, extends, include, merge, project, resolved, unset};
use peer_model::images::ImageRef;
use serde_json::{Value, json};
use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;

/// A stack loaded from Compose files.
#[derive(Debug)]
pub struct Stack {
    /// The command whose rules apply.
    pub dialect: Dialect,
    /// Stack name.
    pub name: String,
    /// The images to build, by name and tag. Only [`load_project`] returns any.
    pub builds: BTreeMap<String, Build>,
    /// The paths that a built image declares as volumes, by its pinned name. A deploy adds them.
    pub image_volumes: BTreeMap<String, BTreeSet<String>>,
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
    /// The values of the cluster's variables that it would store in plain text.
    pub exposures: BTreeSet<crate::Exposure>,
    /// The limits that are not applied, by key path, each with the reason.
    pub unenforced: BTreeMap<String, &'static str>,
    /// The folder of the first Compose file.
    pub dir: PathBuf,
    /// The names of the selected Compose files and variable files, relative to `dir`.
    pub file_names: Vec<String>,
    /// The files that the command has selected.
    pub selection: Selection,
    /// The files that an `env_file` or a secret names.
    pub private_files: BTreeSet<PathBuf>,
    /// The inputs of this load as JSON: the texts of the files, and the variables that were used.
    /// It can contain passwords.
    pub source: String,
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
        self.builds.contains_key(name) || self.builds.keys().any(|it| self.own_name(it) == name)
    }

    /// Returns the name under which a client that is no administrator pushes `image`. It starts
    /// with the stack's name, so that it replaces no image of another stack.
    pub fn own_name(&self, image: &str) -> String {
        let prefix = format!("{}_", self.name.to_ascii_lowercase());
        let reference = ImageRef::parse(image);
        if reference.name.starts_with(&prefix) && !reference.name.contains('/') {
            return image.to_owned();
        }

        let name = reference.name.to_ascii_lowercase().replace(['/', ':'], ".");
        format!("{prefix}{name}:{}", reference.version())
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
    /// Stack name. If it is empty, it comes from the files or their folder.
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
    // This selects no environment, and uses no variables of the cluster.
    Loader::open(Dialect::Stack, options, None)?.load(&Variables::new())
}

/// Like [`load`], but reads `name` and `build`. A bind mount of a relative path keeps that path,
/// which the caller must replace.
pub fn load_project(options: &LoadOptions<'_>) -> Result<Stack, LoadError> {
    Loader::open(Dialect::Project, options, None)?.load(&Variables::new())
}

/// The files of a stack whose name is known. A caller needs that name to read the variables that
/// the cluster holds for the stack.
pub struct Loader {
    pub(crate) dialect: Dialect,
    pub(crate) stack: String,
    pub(crate) profiles: Vec<String>,
    pub(crate) selection: Selection,
    pub(crate) process: Variables,
    pub(crate) files: Files,
}

impl Loader {
    /// Selects the files, also those of the environment `env_name`, and determines the stack's name.
    pub fn open(
        dialect: Dialect,
        options: &LoadOptions<'_>,
        env_name: Option<&str>,
    ) -> Result<Self, LoadError> {
        if options.files.is_empty() {
            return Err(ComposeError::NoFile.into());
        }

        let files = Files::on_disk();
        let selection = Selection::new(dialect, options, env_name, &files);
        for path in &selection.compose_files {
            files.text(path).map_err(ComposeError::ReadComposeFile)?;
        }

        let mut loader = Self {
            dialect,
            stack: options.stack.to_owned(),
            profiles: options.profiles.to_vec(),
            selection,
            process: options.environment.clone(),
            files,
        };
        if loader.stack.is_empty() {
            loader.stack = loader.find_name()?;
        }
        Ok(loader)
    }

    /// Returns the stack's name.
    pub fn stack_name(&self) -> &str {
        &self.stack
    }

    /// Returns the names of the environment's own files, if none of them exists.
    pub fn missing_environment_files(&self) -> Option<Vec<String>> {
        let selection = &self.selection;
        selection.env_name.as_ref()?;

        let mut own = Vec::from_iter(selection.own_compose_file());
        own.push(selection.dotenv_in(&selection.dir()));
        if own.iter().any(|file| self.files.exists(file)) {
            return None;
        }
        Some(own.iter().map(|file| selection.name_of(file)).collect())
    }

    /// Returns true if the command names its stack like a service of the files, and the project
    /// itself has another name.
    pub fn is_named_like_service(&self, stack: &Stack) -> bool {
        let mut services = stack.services.iter();
        let is_service = services.any(|service| service.short_name == self.stack);

        is_service && !self.find_name().is_ok_and(|name| name == self.stack)
    }

    fn find_name(&self) -> Result<String, ComposeError> {
        let mut report = LoadReport::default();
        let variables = self.read_variables(&Variables::new(), &mut report)?;
        let files = self.read_compose_files(&mut report)?;

        let name = project::stack_name(&files, &self.selection, &variables)?;
        variables.check_used()?;
        Ok(name)
    }

    /// Loads the stack with the variables that the `cluster` holds for it. Fails if a file is
    /// unreadable, has unknown keys or has invalid values.
    pub fn load(&self, cluster: &Variables) -> Result<Stack, LoadError> {
        let dialect = self.dialect;
        let mut report = LoadReport::default();
        let mut variables = self.read_variables(cluster, &mut report)?;
        let files = self.read_compose_files(&mut report)?;

        let mut profiles = self.profiles.clone();
        if dialect.has(Rule::ReadsProjectSettings) {
            project::check_file_variable(&self.selection.compose_files, &variables)?;
            if profiles.is_empty() {
                profiles = project::profiles(&variables);
            }
            variables.set(project::NAME_VARIABLE, &self.stack);
        }

        let context = Context {
            dialect,
            stack: &self.stack,
            dir: &self.selection.dir(),
            variables: &variables,
            selection: &self.selection,
            files: &self.files,
        };
        // `0` is the depth of `include`: these are the command's own files.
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
        report_variables(&context, &mut report);

        stack.source = json!(self.source(&variables)).to_string();
        stack.files = std::mem::take(&mut report.files);
        stack.variable_files = std::mem::take(&mut report.variable_files);
        stack.unenforced = std::mem::take(&mut report.unenforced);
        stack.notes = std::mem::take(&mut report.notes);
        stack.warnings = warnings(report);
        Ok(stack)
    }

    /// Returns the variables of the process, of the `cluster` and of the selected files.
    fn read_variables(
        &self,
        cluster: &Variables,
        report: &mut LoadReport,
    ) -> Result<Environment, ComposeError> {
        let mut variables = Environment::new(self.process.clone(), cluster.clone());

        // Some shells and most pipelines do not export this variable.
        if self.dialect.has(Rule::ReadsProjectSettings) && variables.of_process("PWD").is_none() {
            variables.set("PWD", &self.selection.current_dir.display().to_string());
        }

        report.variable_files = self.selection.variable_files(&self.files);
        variables.read_files(&report.variable_files, &self.files)?;
        Ok(variables)
    }

    fn read_compose_files(
        &self,
        report: &mut LoadReport,
    ) -> Result<Vec<ComposeFile>, ComposeError> {
        let paths = &self.selection.compose_files;

        let mut files = Vec::new();
        for path in paths {
            let text = self
                .files
                .text(path)
                .map_err(ComposeError::ReadComposeFile)?;
            files.push(ComposeFile::parse(path, &text, self.dialect, report)?);
        }

        if files.iter().all(|file| file.documents.is_empty()) {
            return Err(ComposeError::NotAMapping(paths[0].clone()));
        }
        Ok(files)
    }

    /// Returns the record of a load that has ended with these `variables`.
    fn source(&self, variables: &Environment) -> Source {
        Source {
            dialect: self.dialect,
            stack: self.stack.clone(),
            profiles: self.profiles.clone(),
            selection: self.selection.in_unicode(),
            texts: self.files.record(),
            process: variables.used_from_process(),
            cluster: variables.used_from_cluster(),
        }
    }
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

    // `extract_builds` changes `merged`, but `resolved` must show the `build` keys as written.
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

/// Names the source of each variable that the stack uses.
fn report_variables(context: &Context<'_>, report: &mut LoadReport) {
    let Context {
        variables,
        selection,
        ..
    } = context;
    let process = variables.used_from_process();
    let cluster = variables.used_from_cluster();

    // These two only locate the paths of the files.
    let is_reported = |name: &&String| !matches!(name.as_str(), "HOME" | "PWD");
    let from_process = process.keys().filter(is_reported).cloned();
    let (overriding, from_process): (Vec<String>, Vec<String>) =
        from_process.partition(|name| cluster.contains_key(name));
    let from_cluster = cluster.keys().filter(|name| !process.contains_key(*name));

    let mut from_files = variables.used_from_files();
    let is_dotenv = selection.env_files.is_none() && selection.env_name.is_none();
    if is_dotenv && context.dialect.has(Rule::WarnsAboutDockerStack) && !from_files.is_empty() {
        let message = format!(
            "using variables that docker stack deploy does not read, so changing tools can \
             replace tasks: {}",
            std::mem::take(&mut from_files).join(", ")
        );
        report.warn(".env", message);
    }

    let file_names = selection.variable_file_names().join(" and ");
    for (source, names) in [
        ("the shell, which override those of the cluster", overriding),
        ("the shell", from_process),
        ("the cluster", from_cluster.cloned().collect()),
        (file_names.as_str(), from_files),
    ] {
        if !names.is_empty() {
            let names = names.join(", ");
            report
                .notes
                .push(format!("variables from {source}: {names}"));
        }
    }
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
