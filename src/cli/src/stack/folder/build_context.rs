//! The files that a build receives, and the refusal of a build that would publish private ones.

use super::dockerfile::Dockerfile;
use super::dockerignore::DockerIgnore;
use super::files::{find_file, resolve};
use crate::error::CliError;
use crate::local_engine;
use peer_compose::Build;
use peer_model::units::parse_bool;
use std::io::Read;
use std::path::{Path, PathBuf};

/// The most that is read of a Dockerfile or a `.dockerignore` file.
const MAX_TEXT_BYTES: u64 = 4 * 1024 * 1024;

/// The local context of a build. All paths that its methods take have no symbolic links.
pub struct BuildContext {
    pub dir: PathBuf,
    pub dockerfile: Dockerfile,
    ignore: DockerIgnore,
    /// The file that `ignore` comes from. It may not exist.
    ignore_file: PathBuf,
}

impl BuildContext {
    /// Reads the context of `build`. Returns `None` if that is a URL.
    pub async fn read(build: &Build) -> Option<Self> {
        if build.context.is_relative() {
            return None;
        }

        let default = build.context.join("Dockerfile");
        let dockerfile = build.dockerfile.as_ref().unwrap_or(&default);

        // Only BuildKit reads the file that belongs to one Dockerfile.
        let mut ignore_file = dockerfile.with_added_extension("dockerignore");
        if !ignore_file.is_file() || !uses_buildkit().await {
            ignore_file = build.context.join(".dockerignore");
        }

        Some(Self {
            dir: resolve(&build.context),
            dockerfile: Dockerfile::parse(&read_text(dockerfile)),
            ignore: DockerIgnore::parse(&read_text(&ignore_file)),
            ignore_file,
        })
    }

    /// Returns true if the build receives `file`.
    pub fn includes(&self, file: &Path) -> bool {
        let relative = file.strip_prefix(&self.dir);
        relative.is_ok_and(|relative| !self.ignore.excludes(relative))
    }

    /// Returns true if the Dockerfile copies `file` into a stage.
    pub fn copies(&self, file: &Path) -> bool {
        self.includes(file) && !self.destinations(file).is_empty()
    }

    /// Returns true if the Dockerfile copies the files of `path` to `target`.
    pub fn copies_to(&self, path: &Path, target: &Path) -> bool {
        let mut places = self.destinations(path);

        // The destination of a single file can be its directory.
        if let Some(name) = path.file_name().filter(|_| path.is_file()) {
            places.extend(places.clone().iter().map(|place| place.join(name)));
        }

        let is_at_target = |place: &PathBuf| *place != Path::new("") && target.ends_with(place);
        places.iter().any(is_at_target) && find_file(path, &|file| self.includes(file)).is_some()
    }

    fn destinations(&self, path: &Path) -> Vec<PathBuf> {
        match path.strip_prefix(&self.dir) {
            Ok(relative) => self.dockerfile.destinations(relative),
            Err(_) => Vec::new(),
        }
    }

    /// Returns the error for private `paths` that the build of `image` would get.
    pub fn leak_error(&self, image: &str, paths: &[PathBuf]) -> CliError {
        let mut lines = Vec::new();
        for path in paths {
            let relative = path.strip_prefix(&self.dir).unwrap_or(path);
            lines.push(relative.to_string_lossy().escape_debug().to_string());
        }

        let message = format!(
            "not building {image}, because its image could get the secrets or local data in {}",
            lines.join(", ")
        );
        let file = self.ignore_file.display();
        let hint = match lines.as_slice() {
            [line] => format!("add the line {line} to the end of {file}"),
            _ => format!("add each of these paths as a line to the end of {file}"),
        };
        CliError::new(message).hint(hint)
    }
}

/// Reads a file, or returns an empty text. The build itself reports a file that it cannot read.
fn read_text(path: &Path) -> String {
    let mut bytes = Vec::new();
    if let Ok(file) = std::fs::File::open(path) {
        let _ = file.take(MAX_TEXT_BYTES).read_to_end(&mut bytes);
    }

    String::from_utf8_lossy(&bytes).into_owned()
}

/// Returns true if `docker build` uses BuildKit, and false if it may use the classic builder.
async fn uses_buildkit() -> bool {
    let variable = std::env::var("DOCKER_BUILDKIT").unwrap_or_default();
    if let Ok(is_enabled) = parse_bool(&variable) {
        return is_enabled;
    }

    // The classic builder has no such flag.
    let help = local_engine::docker()
        .args(["build", "--help"])
        .output()
        .await;
    help.is_ok_and(|help| String::from_utf8_lossy(&help.stdout).contains("--secret"))
}
