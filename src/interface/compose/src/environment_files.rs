//! The rules that keep the files of one environment out of the stack of another.
//!
//! A *dotenv file* is `.env`, or `.env.NAME`, in any folder. `.env.NAME` belongs to the environment
//! `NAME`, because `--environment NAME` reads it. `.env` belongs to the deploy without one.

use crate::context::clean;
use crate::selection::Selection;
use crate::text::read_text;
use crate::yaml;
use serde_json::Value;
use std::collections::BTreeSet;
use std::path::{Path, PathBuf};

const DOTENV: &str = ".env";

/// The error for a file with the values of another environment.
#[derive(Debug, thiserror::Error)]
pub enum ForeignFile {
    /// The command selects an environment, and the file is that of another one.
    #[error("{file} has the values of another environment than {env_name}")]
    OfEnvironment {
        /// The file's name in the project.
        file: String,
        /// The selected environment.
        env_name: String,
    },
    /// The file is the project's `.env`, and the command names other files in its place.
    #[error("--env-file replaces .env, which may have the values of another environment")]
    Replaced,
}

impl ForeignFile {
    /// Returns advice on how to fix the error.
    pub fn hint(&self) -> String {
        match self {
            Self::OfEnvironment { file, env_name } => format!(
                "write .env, for which this environment reads .env.{env_name}; if all environments \
                 share {file}, give it a name such as shared.env"
            ),
            Self::Replaced => "name the other file in the Compose file too; to read both, put \
                               --env-file .env before the other --env-file"
                .to_owned(),
        }
    }
}

/// Returns true if `path` has the name of a dotenv file.
pub fn is_dotenv(path: &Path) -> bool {
    path.ends_with(DOTENV) || environment_of(path).is_some()
}

/// Returns `NAME` for `.env.NAME`, and for a variant such as `.env.NAME.local`.
fn environment_of(path: &Path) -> Option<&str> {
    let suffix = path.file_name()?.to_str()?.strip_prefix(".env.")?;
    suffix.split('.').next()
}

impl Selection {
    /// Returns the file to read where a Compose file names the absolute `path`. An environment reads
    /// its own file in place of each `.env`. Fails if `path` belongs to another environment.
    pub fn own_file(&self, path: &Path) -> Result<PathBuf, ForeignFile> {
        if !self.separates_environments {
            return Ok(path.to_owned());
        }

        let named = self.env_files.as_deref().unwrap_or_default();
        if named.iter().any(|file| self.absolute(file) == clean(path)) {
            return Ok(path.to_owned());
        }

        let Some(env_name) = &self.env_name else {
            if !named.is_empty() && clean(path) == self.dir().join(DOTENV) {
                return Err(ForeignFile::Replaced);
            }
            return Ok(path.to_owned());
        };

        if path.ends_with(DOTENV) {
            return Ok(path.with_added_extension(env_name));
        }
        if environment_of(path).is_some_and(|owner| owner != env_name) {
            return Err(ForeignFile::OfEnvironment {
                file: self.name_of(path),
                env_name: env_name.clone(),
            });
        }
        Ok(path.to_owned())
    }

    /// Returns the Compose files of the environments that are not selected, by their names. It reads
    /// the disk.
    pub fn other_environments(&self) -> Vec<(String, PathBuf)> {
        let base = &self.compose_files[0];
        let prefix = format!("{}.", base.file_stem().unwrap_or_default().display());
        let suffix = format!(".{}", base.extension().unwrap_or_default().display());

        let mut found = Vec::new();
        for entry in self.dir().read_dir().into_iter().flatten().flatten() {
            let name = entry.file_name().display().to_string();
            let rest = name.strip_prefix(&prefix);

            if let Some(env_name) = rest.and_then(|rest| rest.strip_suffix(&suffix))
                && self.position_of(&entry.path()).is_none()
            {
                found.push((env_name.to_owned(), entry.path()));
            }
        }
        found
    }

    /// Returns the files that an `env_file` or a secret names in the first Compose file, or in that
    /// of another environment. It reads the disk, so that no record gets those Compose files.
    pub fn files_with_values_of_all_environments(&self) -> BTreeSet<PathBuf> {
        let others = self.other_environments().into_iter();
        let mut compose_files = Vec::from_iter(others.map(|(_, file)| file));
        compose_files.push(self.absolute(&self.compose_files[0]));

        // A pipe cannot be read a second time, and the deploy of an invalid file reports it.
        let mut files = BTreeSet::new();
        for file in compose_files.iter().filter(|file| file.is_file()) {
            let text = read_text(file).unwrap_or_default();

            for document in yaml::parse(&text, usize::MAX).unwrap_or_default() {
                let written = files_with_values(&document.value);
                files.extend(written.iter().map(|path| clean(&self.dir().join(path))));
            }
        }
        files
    }
}

/// Returns the paths in every `env_file` and in the `file` of every secret, as they are written.
pub fn files_with_values(document: &Value) -> Vec<&str> {
    let section = |key: &str| document[key].as_object().into_iter().flatten();

    let mut entries = Vec::from_iter(section("secrets").map(|(_, secret)| &secret["file"]));
    for (_, service) in section("services") {
        match &service["env_file"] {
            Value::Array(files) => entries.extend(files),
            file => entries.push(file),
        }
    }

    entries
        .into_iter()
        .filter_map(|entry| entry.get("path").unwrap_or(entry).as_str())
        .collect()
}
