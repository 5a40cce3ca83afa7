//! The files that a command selects, by its arguments and by convention.
//!
//! An *environment* such as `staging` adds `compose.staging.yaml` to `compose.yaml`, and replaces
//! `.env` with `.env.staging`. Those two are the environment's *own files*.

use crate::context::clean;
use crate::dialect::{Dialect, Rule};
use crate::files::Files;
use crate::load::LoadOptions;
use crate::project;
use crate::variables::Variables;
use serde::{Deserialize, Serialize};
use std::path::{Path, PathBuf};

/// The name of a file that is standard input or another stream.
const STREAM: &str = "-";

/// The selected files of a stack.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct Selection {
    /// The working directory of the command.
    pub current_dir: PathBuf,
    /// The Compose files, including that of the environment. There is at least one.
    pub compose_files: Vec<PathBuf>,
    /// The files that replace the conventional file of variables. With `None`, that file applies.
    /// An empty list disables it.
    pub env_files: Option<Vec<PathBuf>>,
    /// The name of the environment.
    pub env_name: Option<String>,
    /// False in the record of an older client, which read each file that a key named. That record
    /// must load as it did.
    #[serde(default)]
    pub separates_environments: bool,
}

impl Selection {
    /// Selects the files. `options` must have a Compose file.
    pub(crate) fn new(
        dialect: Dialect,
        options: &LoadOptions<'_>,
        env_name: Option<&str>,
        files: &Files,
    ) -> Self {
        let mut env_files = Some(options.env_files.to_vec()).filter(|files| !files.is_empty());
        if dialect.has(Rule::ReadsProjectSettings) && env_name.is_none() {
            env_files = env_files.or_else(|| project::selected_env_files(&options.environment));
        }

        let mut selection = Self {
            current_dir: current_dir(&options.environment),
            compose_files: options.files.to_vec(),
            env_files,
            env_name: env_name.map(str::to_owned),
            separates_environments: true,
        };

        if let Some(own) = selection.own_compose_file()
            && selection.position_of(&own).is_none()
            && files.exists(&own)
        {
            // It overrides the first file, and the command's other files override it.
            selection.compose_files.insert(1, own);
        }
        selection
    }

    /// Returns the folder of the first Compose file, at which relative paths start.
    pub fn dir(&self) -> PathBuf {
        self.absolute(&self.compose_files[0].join(".."))
    }

    pub(crate) fn absolute(&self, path: &Path) -> PathBuf {
        clean(&self.current_dir.join(path))
    }

    /// Returns the position of a file in [`Self::compose_files`].
    pub fn position_of(&self, file: &Path) -> Option<usize> {
        let file = self.absolute(file);
        let mut files = self.compose_files.iter();
        files.position(|other| self.absolute(other) == file)
    }

    /// Returns the path of the environment's Compose file, which need not exist.
    pub fn own_compose_file(&self) -> Option<PathBuf> {
        let env_name = self.env_name.as_ref()?;
        let base = &self.compose_files[0];
        if is_stream(base) {
            return None;
        }

        Some(match base.extension() {
            Some(extension) => base.with_extension(format!("{env_name}.{}", extension.display())),
            None => base.with_extension(env_name),
        })
    }

    /// Returns the path of the conventional file of variables in `dir`, which need not exist.
    pub fn dotenv_in(&self, dir: &Path) -> PathBuf {
        match &self.env_name {
            Some(env_name) => dir.join(format!(".env.{env_name}")),
            None => dir.join(".env"),
        }
    }

    /// Returns the files of variables to read.
    pub(crate) fn variable_files(&self, files: &Files) -> Vec<PathBuf> {
        if let Some(named) = &self.env_files {
            return named.clone();
        }

        let dotenv = self.dotenv_in(&self.dir());
        Vec::from_iter(Some(dotenv).filter(|file| files.exists(file)))
    }

    /// Returns the names of the files of variables, whether or not the conventional one exists.
    pub fn variable_file_names(&self) -> Vec<String> {
        match &self.env_files {
            Some(named) => named.iter().map(|file| self.name_of(file)).collect(),
            None => vec![self.name_of(&self.dotenv_in(&self.dir()))],
        }
    }

    /// Returns the names of all selected files. They are equal in every checkout of a project.
    pub fn names(&self) -> Vec<String> {
        let compose_files = self.compose_files.iter().map(|file| self.name_of(file));
        compose_files.chain(self.variable_file_names()).collect()
    }

    /// Returns a path relative to the project. An absolute path outside of it stays as it is.
    pub fn name_of(&self, file: &Path) -> String {
        if is_stream(file) {
            return STREAM.to_owned();
        }

        let dir = self.dir();
        let path = self.absolute(file);
        if file.is_absolute() && !path.starts_with(&dir) {
            return path.display().to_string();
        }

        let mut name = PathBuf::new();
        for ancestor in dir.ancestors() {
            if let Ok(rest) = path.strip_prefix(ancestor) {
                name.push(rest);
                break;
            }
            name.push("..");
        }
        name.display().to_string()
    }

    /// Returns this selection with paths that JSON can hold.
    pub fn in_unicode(&self) -> Self {
        let convert = |path: &PathBuf| PathBuf::from(path.display().to_string());
        let convert_all = |paths: &Vec<PathBuf>| paths.iter().map(convert).collect();

        Self {
            current_dir: convert(&self.current_dir),
            compose_files: convert_all(&self.compose_files),
            env_files: self.env_files.as_ref().map(convert_all),
            env_name: self.env_name.clone(),
            separates_environments: self.separates_environments,
        }
    }
}

/// Returns true for standard input, and for the path that a shell passes for `<(command)`.
fn is_stream(file: &Path) -> bool {
    let streams = [STREAM, "/dev/stdin", "/dev/fd", "/proc/self/fd"];
    streams.iter().any(|stream| file.starts_with(stream))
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
