//! Merges the files of a project, and the other projects that they `include`.
//!
//! An included project has its own folder and its own `.env`. The file that includes it can override
//! its definitions.

use crate::build::is_url;
use crate::context::{Context, LoadReport, clean};
use crate::document::ComposeFile;
use crate::error::{ComposeError, IncludeError};
use crate::field::Field;
use crate::overrides::merge;
use crate::shape::normalize;
use crate::{extends, paths, unset};
use serde_json::{Value, json};
use std::path::{Path, PathBuf};

/// Maximum length of a chain of includes. This also stops cycles.
const MAX_DEPTH: usize = 32;

/// The key under which a secret or config of an included project keeps the value of its
/// `environment`, because the including project does not have that variable.
const INCLUDED_VALUE_KEY: &str = "x-included value";

/// Returns the value of the variable `name` in the project that defines the secret or config `object`.
pub fn value_of_variable<'a>(
    object: &Field<'a>,
    name: &str,
    context: &Context<'a>,
) -> Option<&'a str> {
    let included = object.value[INCLUDED_VALUE_KEY][name].as_str();
    // `get_private` keeps the value out of the record that the cluster receives.
    included.or_else(|| context.variables.get_private(name))
}

/// Returns the normalized result of merging `files`. `depth` is the number of includes that led to
/// them.
pub fn merge_files(
    files: Vec<ComposeFile>,
    depth: usize,
    context: &Context<'_>,
    report: &mut LoadReport,
) -> Result<Value, ComposeError> {
    let dialect = context.dialect;
    let mut merged = json!({});

    for file in files {
        let path = file.path.clone();

        for mut document in file.interpolate(context, report)? {
            let entries = document
                .value
                .as_object_mut()
                .and_then(|keys| keys.remove("include"));
            let entries = entries
                .filter(|entries| !entries.is_null())
                .unwrap_or(json!([]));
            // This gives each key the one syntax in which it is merged. `&[]` is the key path of
            // the top of the file.
            normalize(&mut document.value, &[], dialect);

            // Includes come first, because a service can extend an included one.
            for entry in Field::new(format!("{}: include", path.display()), &entries).items()? {
                let mut included = load(&entry, depth, context, report)?;
                merge(&mut included, document.value, &[], &document.tags, dialect);
                document.value = included;
            }
            extends::resolve(&mut document, &path, context, report)?;

            merge(&mut merged, document.value, &[], &document.tags, dialect);
        }
    }

    Ok(merged)
}

/// One entry of `include`. Its paths are relative to the including project's folder.
struct Include {
    /// The Compose files. There is at least one.
    files: Vec<PathBuf>,
    /// The folder at which the relative paths in those files start.
    dir: PathBuf,
    /// The files with variables, if the entry names any.
    env_files: Vec<PathBuf>,
}

impl Include {
    /// Parses a path, or a mapping with `path`.
    fn parse(entry: &Field<'_>, context: &Context<'_>) -> Result<Self, ComposeError> {
        let fail = |error| ComposeError::Include(entry.path.clone(), error);

        let known = ["path", "env_file", "project_directory"];
        for (key, _) in entry.value.as_object().into_iter().flatten() {
            if !known.contains(&key.as_str()) {
                return Err(fail(IncludeError::UnknownKey(key.clone())));
            }
        }

        let names = match entry.value {
            Value::Object(_) => entry.optional("path", Field::texts)?.unwrap_or_default(),
            _ => vec![entry.text()?],
        };
        if names.iter().any(|name| is_url(name)) {
            return Err(fail(IncludeError::Remote));
        }

        let to_paths =
            |names: &[String]| Vec::from_iter(names.iter().map(|name| context.expand_home(name)));
        let files = to_paths(&names);
        let first = files
            .first()
            .ok_or_else(|| fail(IncludeError::MissingPath))?;
        let dir = match entry.non_empty("project_directory")? {
            Some(dir) => PathBuf::from(dir),
            None => first.parent().unwrap_or(Path::new(".")).to_owned(),
        };

        let env_files = to_paths(
            &entry
                .optional("env_file", Field::texts)?
                .unwrap_or_default(),
        );
        Ok(Self {
            files,
            dir,
            env_files,
        })
    }
}

/// Returns the sections of the project that `entry` names.
fn load(
    entry: &Field<'_>,
    depth: usize,
    context: &Context<'_>,
    report: &mut LoadReport,
) -> Result<Value, ComposeError> {
    let fail = |error| ComposeError::Include(entry.path.clone(), error);
    if depth >= MAX_DEPTH {
        return Err(fail(IncludeError::TooDeep(MAX_DEPTH)));
    }

    // This fails if the entry uses a variable that is not set.
    unset::check(entry)?;
    let include = Include::parse(entry, context)?;
    let absolute = |path: &PathBuf| clean(&context.dir.join(path));
    let dir = absolute(&include.dir);

    let mut files = Vec::new();
    for path in &include.files {
        let unreadable = |error| fail(IncludeError::Read(error));
        let path = absolute(path);
        let text = context.files.text(&path).map_err(unreadable)?;
        files.push(ComposeFile::parse(&path, &text, context.dialect, report)?);
    }

    let mut env_files = Vec::new();
    for path in &include.env_files {
        let own = context.selection.own_file(&absolute(path));
        env_files.push(own.map_err(|error| entry.error(error))?);
    }
    let dotenv = context.selection.dotenv_in(&dir);
    if env_files.is_empty() && context.files.exists(&dotenv) {
        env_files.push(dotenv);
    }
    let mut variables = context.variables.clone();
    variables.read_files(&env_files, context.files)?;
    report.variable_files.extend(env_files);

    let inner = Context {
        dir: &dir,
        variables: &variables,
        ..*context
    };
    let mut project = merge_files(files, depth + 1, &inner, report)?;
    apply_own_variables(&mut project, &inner);
    variables.check_used()?;

    // A build without a context gets the folder of its own project.
    for service in entries_mut(&mut project, "services") {
        if let Some(Value::Object(build)) = service.get_mut("build") {
            build.entry("context").or_insert(json!("."));
        }
    }
    // Makes the relative paths start at the including project. `&[]` is the top of the file.
    paths::rebase(&mut project, &[], &include.dir);

    let mut sections = json!({});
    for (key, value) in project.as_object_mut().into_iter().flatten() {
        if !is_about_the_file(key) {
            sections[key] = value.take();
        }
    }

    // Repeated includes multiply the size, so each copy counts against a limit.
    report.count_copy(&sections)?;
    Ok(sections)
}

fn is_about_the_file(key: &str) -> bool {
    key == "name" || key == "version" || key.starts_with("x-")
}

/// Completes the values that name a variable, which the including project may not have.
fn apply_own_variables(project: &mut Value, context: &Context<'_>) {
    for service in entries_mut(project, "services") {
        let environment = service
            .get_mut("environment")
            .and_then(Value::as_object_mut);

        for (name, value) in environment.into_iter().flatten() {
            if value.is_null() {
                *value = json!(context.variables.get(name));
            }
        }
    }

    for section in ["secrets", "configs"] {
        for object in entries_mut(project, section) {
            if let Some(name) = object["environment"].as_str()
                && let Some(value) = context.variables.get_private(name)
            {
                object[INCLUDED_VALUE_KEY] = json!({ name: value });
            }
        }
    }
}

/// Returns the definitions in a top-level section.
fn entries_mut<'a>(project: &'a mut Value, section: &str) -> impl Iterator<Item = &'a mut Value> {
    let section = project.get_mut(section).and_then(Value::as_object_mut);
    section.into_iter().flat_map(|entries| entries.values_mut())
}
