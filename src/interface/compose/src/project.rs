//! The settings of a project that are not in its services: its files, its name and its profiles.
//! Also adds the dependencies that Docker Compose derives from other keys of a service.
//!
//! `env_name` names an [environment](crate::selection), such as `staging`. The type `Environment`
//! is unrelated, and holds the variables.

use crate::document::ComposeFile;
use crate::error::ComposeError;
use crate::field::Field;
use crate::interpolate::interpolate_like_compose;
use crate::selection::Selection;
use crate::variables::{Environment, Variables};
use peer_model::units::parse_bool;
use serde_json::{Value, json};
use std::path::{Path, PathBuf};

/// The names of a Compose file, in Docker Compose's order of preference.
pub const FILE_NAMES: [&str; 4] = [
    "compose.yaml",
    "compose.yml",
    "docker-compose.yml",
    "docker-compose.yaml",
];

/// The names of the file that Docker Compose adds to one of [`FILE_NAMES`].
const OVERRIDE_FILE_NAMES: [&str; 4] = [
    "compose.override.yml",
    "compose.override.yaml",
    "docker-compose.override.yml",
    "docker-compose.override.yaml",
];

/// The variable that sets the name of a project, and through which its files can use that name.
pub const NAME_VARIABLE: &str = "COMPOSE_PROJECT_NAME";

/// The files of a project for which the command names none.
pub struct DefaultFiles {
    /// The file to read.
    pub file: PathBuf,
    /// The file that Docker Compose would add. It is usually for development.
    pub unread_override: Option<PathBuf>,
}

/// Finds the Compose file in `dir`, or in the closest folder above it.
pub fn find_files(dir: &Path) -> Option<DefaultFiles> {
    let find = |dir: &Path, names: [&str; 4]| {
        let mut files = names.into_iter().map(|name| dir.join(name));
        files.find(|file| file.is_file())
    };

    dir.ancestors().find_map(|dir| {
        Some(DefaultFiles {
            file: find(dir, FILE_NAMES)?,
            unread_override: find(dir, OVERRIDE_FILE_NAMES),
        })
    })
}

/// Returns the files that the process's variables select in place of `.env`. The list is empty if
/// they only disable `.env`, and `None` if `.env` applies.
pub fn selected_env_files(process: &Variables) -> Option<Vec<PathBuf>> {
    let names = process.get("COMPOSE_ENV_FILES").map_or("", String::as_str);
    let files = Vec::from_iter(names.split_terminator(',').map(PathBuf::from));

    let is_disabled = process
        .get("COMPOSE_DISABLE_ENV_FILE")
        .is_some_and(|text| parse_bool(text) == Ok(true));
    (is_disabled || !files.is_empty()).then_some(files)
}

/// Returns the profiles that the variable `COMPOSE_PROFILES` enables.
pub fn profiles(variables: &Environment) -> Vec<String> {
    let names = variables.get("COMPOSE_PROFILES").unwrap_or_default();
    let names = names.split_terminator(',');
    names.map(|name| name.trim().to_owned()).collect()
}

/// Fails if a project has only the default file, while Docker Compose would read other files. They
/// may hold the settings for production.
pub fn check_file_variable(files: &[PathBuf], variables: &Environment) -> Result<(), ComposeError> {
    let [file] = files else {
        return Ok(());
    };
    let stem = file.file_stem().unwrap_or_default();
    if stem != "compose" && stem != "docker-compose" {
        return Ok(());
    }

    let separator = variables
        .get("COMPOSE_PATH_SEPARATOR")
        .filter(|text| !text.is_empty());
    let names = variables.get("COMPOSE_FILE").unwrap_or_default();
    for name in names.split_terminator(separator.unwrap_or(":")) {
        if Path::new(name).file_name() != file.file_name() {
            return Err(ComposeError::UnreadFile(name.to_owned()));
        }
    }
    Ok(())
}

/// Returns the stack's name. That of an environment is the project's name with the environment as
/// a suffix, unless the environment's own files have a name.
pub fn stack_name(
    files: &[ComposeFile],
    selection: &Selection,
    variables: &Environment,
) -> Result<String, ComposeError> {
    let Some(env_name) = &selection.env_name else {
        return project_name(files, &selection.dir(), variables);
    };

    // Without named files, the variables come from the environment's own `.env.NAME`.
    if selection.env_files.is_none()
        && let Some(name) = variables.of_files(NAME_VARIABLE)
        && !name.is_empty()
    {
        return normalize_name(name.to_owned());
    }

    let own = selection.own_compose_file();
    if let Some(position) = own.and_then(|own| selection.position_of(&own))
        && let Some(name) = name_in_files(&files[position..=position], variables)?
    {
        return normalize_name(name);
    }

    let project = project_name(files, &selection.dir(), variables)?;
    normalize_name(format!("{project}-{env_name}"))
}

/// Returns the name from `COMPOSE_PROJECT_NAME`, the last `name` in `files`, or else the project's
/// folder `dir`.
fn project_name(
    files: &[ComposeFile],
    dir: &Path,
    variables: &Environment,
) -> Result<String, ComposeError> {
    normalize_name(match variables.get(NAME_VARIABLE) {
        Some(name) if !name.is_empty() => name.to_owned(),
        _ => match name_in_files(files, variables)? {
            Some(name) => name,
            None => dir.file_name().unwrap_or_default().display().to_string(),
        },
    })
}

/// Returns `text` with only lowercase letters, digits, hyphens and underscores.
fn normalize_name(text: String) -> Result<String, ComposeError> {
    let mut name = text.to_ascii_lowercase();
    name.retain(|c| c.is_ascii_alphanumeric() || c == '-' || c == '_');
    let name = name.trim_matches(['-', '_']);

    if name.is_empty() {
        return Err(ComposeError::NoStackName(text));
    }
    Ok(name.to_owned())
}

/// Returns the last `name` in `files`, with its variables expanded.
fn name_in_files(
    files: &[ComposeFile],
    variables: &Environment,
) -> Result<Option<String>, ComposeError> {
    for file in files.iter().rev() {
        for document in file.documents.iter().rev() {
            let written = Field::new("name", &document.value["name"]);
            if written.value.is_null() || written.value == "" {
                continue;
            }

            let path = written.path.clone();
            let mut lookup = |name: &str| variables.get(name).map(str::to_owned);
            let mut unset = Vec::new();
            let expanded = interpolate_like_compose(&written.text()?, &mut lookup, &mut unset);

            if let Some(name) = unset.pop() {
                return Err(ComposeError::UnsetVariable { path, name });
            }
            let file = file.path.clone();
            return match expanded {
                Ok(name) => Ok(Some(name)),
                Err(error) => Err(ComposeError::Interpolation { file, path, error }),
            };
        }
    }
    Ok(None)
}

/// An entry of `depends_on` that another key implies.
struct ImpliedDependency {
    name: String,
    /// The value of the entry's option `restart`.
    restart: bool,
}

/// Adds the services that a normalized service names in `links`, in `volumes_from` or as the owner of
/// a namespace to its `depends_on`.
pub fn add_implied_dependencies(service: &mut Value) {
    let field = Field::new("", service);
    let texts = |key| {
        field
            .optional(key, Field::texts)
            .ok()
            .flatten()
            .unwrap_or_default()
    };
    let name_of = |entry: &str| entry.split(':').next().unwrap_or_default().to_owned();

    let mut implied = Vec::new();
    for link in texts("links") {
        implied.push(ImpliedDependency {
            name: name_of(&link),
            restart: true,
        });
    }
    for key in ["network_mode", "ipc", "pid", "uts", "cgroup"] {
        for mode in texts(key) {
            if let Some(name) = mode.strip_prefix("service:") {
                implied.push(ImpliedDependency {
                    name: name.to_owned(),
                    restart: true,
                });
            }
        }
    }
    for source in texts("volumes_from") {
        if !source.starts_with("container:") {
            implied.push(ImpliedDependency {
                name: name_of(&source),
                restart: false,
            });
        }
    }

    for ImpliedDependency { name, restart } in implied {
        if service["depends_on"].is_null() {
            service["depends_on"] = json!({});
        }
        if let Value::Object(dependencies) = &mut service["depends_on"] {
            let options =
                json!({ "condition": "service_started", "required": true, "restart": restart });
            dependencies.entry(name).or_insert(options);
        }
    }
}

#[cfg(test)]
pub mod tests {
    use crate::{LoadError, LoadOptions, Stack, Variables, load_project};

    /// Loads `files` from a folder with the name `My Shop`.
    pub fn load(files: &[&str]) -> Result<Stack, LoadError> {
        let root = tempfile::tempdir().unwrap();
        let dir = root.path().join("My Shop");
        std::fs::create_dir(&dir).unwrap();

        let mut paths = Vec::new();
        for (index, content) in files.iter().enumerate() {
            let path = dir.join(format!("{index}.yml"));
            std::fs::write(&path, content).unwrap();
            paths.push(path);
        }

        load_project(&LoadOptions {
            files: &paths,
            stack: "",
            profiles: &[],
            environment: Variables::from([("SET".to_owned(), "1".to_owned())]),
            env_files: &[],
        })
    }

    fn first_container(stack: &Stack) -> serde_json::Value {
        serde_json::to_value(stack.services[0].spec.container()).unwrap()
    }

    #[test]
    fn empty_file_is_accepted_only_beside_another_one() {
        let error = load(&["# nothing\n"]).unwrap_err();
        assert!(error.to_string().contains("not a Compose file"), "{error}");

        assert!(load(&["services: {web: {image: a}}", "# nothing\n"]).is_ok());
    }

    #[test]
    fn unset_variable_in_an_overridden_or_unused_value_is_accepted() {
        let stack = load(&[
            "{services: {web: {image: a, user: $A, environment: [B=$B], volumes: ['$C:/c']}},
              secrets: {unused: {file: $D}}}",
            "services: {web: {user: root, environment: {B: 1}, volumes: ['/c:/c']}}",
        ]);

        assert_eq!(first_container(&stack.unwrap())["User"], "root");
    }

    #[test]
    fn include_that_never_ends_is_refused() {
        let error = load(&["include: [0.yml]"]).unwrap_err();
        assert!(error.to_string().contains("check for a cycle"), "{error}");

        // Each file includes the next one twice.
        let mut files =
            Vec::from_iter((1..20).map(|next| format!("include: [{next}.yml, {next}.yml]")));
        files.push("services: {web: {image: a}}".to_owned());
        let error = load(&Vec::from_iter(files.iter().map(String::as_str))).unwrap_err();
        assert!(
            error.to_string().contains("more than 1000 files"),
            "{error}"
        );
    }

    #[test]
    fn empty_entrypoint_removes_that_of_the_image() {
        let stack = load(&["services: {web: {image: a, entrypoint: []}}"]).unwrap();

        assert_eq!(first_container(&stack)["Command"], serde_json::json!([""]));
    }

    #[test]
    fn braces_and_quotes_are_text() {
        let file = r#"services: {web: {image: a, environment:
            ['A={{x}}', 'B={{.Task.Slot}}', 'C="c"']}}"#;
        let stack = load(&[file]).unwrap();

        let expected = [r#"A={{"{{"}}x}}"#, "B={{.Task.Slot}}", r#"C="c""#];
        assert_eq!(first_container(&stack)["Env"], serde_json::json!(expected));
        assert_eq!(stack.warnings, [""; 0]);
    }
}
