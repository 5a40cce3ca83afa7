//! One run of `docker build`.
//!
//! A job's `own_bases` are built by this deploy, and its `other_bases` are not.

use super::BuildArgs;
use super::builder::{Builder, add_each, can_export_cache};
use super::jobs::BuildJob;
use crate::console::Console;
use crate::error::CliError;
use crate::local_engine;
use crate::stack::folder::Project;
use peer_compose::DockerfileSource;
use peer_model::images::ImageRef;
use serde::Deserialize;
use std::io::Write;
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::{fs, io};
use tempfile::TempDir;
use tokio::io::{AsyncBufReadExt, AsyncRead, BufReader};
use tokio::process::Command;

const ID_FILE: &str = "id";
const METADATA_FILE: &str = "metadata";

/// The settings that all builds of a deploy share.
pub struct Runner<'a> {
    pub project: &'a Project,
    pub args: &'a BuildArgs,
    /// The platform of the local engine.
    pub local_platform: String,
    pub is_quiet: bool,
}

/// The part of the file of `--metadata-file` that identifies the image.
#[derive(Deserialize)]
struct Metadata {
    #[serde(rename = "containerimage.digest")]
    manifest_digest: String,
}

impl Runner<'_> {
    /// Returns false if `job` may read an image of the other `jobs` that is not among its bases.
    pub fn knows_bases(&self, job: &BuildJob, jobs: &[BuildJob]) -> bool {
        let images = jobs.iter().flat_map(|other| &other.images);
        let mut names = images.map(|image| ImageRef::parse(image).name);
        let is_named = names.any(|name| self.args.build_arg.iter().any(|it| it.contains(name)));

        !is_named && self.project.contexts.contains_key(&job.images[0])
    }

    /// Returns the build of `job`. With `is_concurrent`, other builds write their output meanwhile.
    pub async fn prepare(
        &self,
        job: &BuildJob,
        builder: &Builder,
        is_concurrent: bool,
        console: &mut Console,
    ) -> Result<PreparedBuild, CliError> {
        let names = job.images.join(", ");
        console.note(&format!("Building {names} for {}", job.platform));

        let file_error = |error| CliError::new(format!("cannot build {names}: {error}"));
        let dir = tempfile::tempdir();
        let dir = dir.map_err(|error| file_error(error).hint("set TMPDIR to a writable folder"))?;

        let mut command = builder.command(&job.build);
        command.arg("--iidfile").arg(dir.path().join(ID_FILE));
        if let Some(dockerfile) = self.dockerfile(job, dir.path()).map_err(file_error)? {
            command.arg("--file").arg(dockerfile);
        }
        if builder.is_buildx() {
            command
                .arg("--metadata-file")
                .arg(dir.path().join(METADATA_FILE));
            add_buildx_flags(&mut command, job, console).await;
        }

        // Old builders refuse this flag, even for their own platform. A builder of buildx can be on
        // another machine.
        if builder.is_buildx() || job.platform != self.local_platform {
            command.arg("--platform").arg(&job.platform);
        }

        // `--pull` would also replace the images of this deploy with those of a registry.
        if job.build.pull && job.own_bases.is_empty() {
            command.arg("--pull");
        } else if job.build.pull {
            self.pull_other_bases(job).await?;
        }

        if self.args.no_cache {
            command.arg("--no-cache");
        }
        if self.is_quiet {
            command.arg("--quiet");
        }

        // The last value of an argument wins, so those of the command line follow those of the file.
        add_each(&mut command, "--build-arg", &self.args.build_arg);
        add_each(
            &mut command,
            "--tag",
            job.images.iter().chain(&job.build.tags),
        );
        command.arg("--").arg(&job.build.context);

        let prefix = is_concurrent.then(|| format!("{} | ", job.images[0]));
        Ok(PreparedBuild {
            step: self.step(command, format!("cannot build {names}"), prefix),
            dir,
        })
    }

    /// Returns the value of `--file`. It is in the temporary `dir` if the Dockerfile is inline, or
    /// needs its own list of ignored files.
    fn dockerfile(&self, job: &BuildJob, dir: &Path) -> io::Result<Option<PathBuf>> {
        let temporary = dir.join("Dockerfile");
        let context = self.project.contexts.get(&job.images[0]);
        // `rules` is a `.dockerignore` that also hides the files with secrets or local data.
        // BuildKit reads it only next to the Dockerfile, which is therefore copied below.
        let rules = context.and_then(|context| context.rules_without(&job.build.private_files));

        if let Some(rules) = &rules {
            fs::write(dir.join("Dockerfile.dockerignore"), rules)?;
        }

        let original = context.and_then(|context| context.dockerfile_path.as_ref());
        match (&job.build.dockerfile, original) {
            (DockerfileSource::Inline(text), _) => fs::write(&temporary, text)?,
            (_, Some(path)) if rules.is_some() => fs::write(&temporary, fs::read(path)?)?,
            (DockerfileSource::File(path), _) => return Ok(Some(path.clone())),
            (DockerfileSource::Default, _) => return Ok(None),
        }
        Ok(Some(temporary))
    }

    async fn pull_other_bases(&self, job: &BuildJob) -> Result<(), CliError> {
        for base in &job.other_bases {
            let mut command = local_engine::docker();
            command.args(["pull", "--platform", &job.platform, "--", base]);
            self.step(command, format!("cannot pull {base}"), None)
                .run()
                .await?;
        }
        Ok(())
    }

    fn step(&self, command: Command, failure: String, prefix: Option<String>) -> Step {
        Step {
            command,
            failure,
            prefix,
            is_quiet: self.is_quiet,
        }
    }
}

/// A build that has not started.
pub struct PreparedBuild {
    step: Step,
    /// Gets the files with the build's result.
    dir: TempDir,
}

impl PreparedBuild {
    /// Runs the build, and returns the id of its image.
    pub async fn run(mut self) -> Result<String, CliError> {
        self.step.run().await?;

        let dir = self.dir.path();
        let id = read_id(&dir.join(ID_FILE), &dir.join(METADATA_FILE)).await;
        id.map_err(|error| CliError::new(format!("{}: {error}", self.step.failure)))
    }
}

/// A run of docker whose output the user sees.
struct Step {
    command: Command,
    /// The start of its error.
    failure: String,
    /// The start of each line of its output, if it does not have the terminal to itself.
    prefix: Option<String>,
    is_quiet: bool,
}

impl Step {
    async fn run(&mut self) -> Result<(), CliError> {
        let command = &mut self.command;
        command.stdin(Stdio::null()).kill_on_drop(true);

        // Standard output is for the result of the deploy.
        command.stdout(io::stderr());
        if self.prefix.is_some() {
            command.stdout(Stdio::piped()).stderr(Stdio::piped());
        }
        if self.is_quiet {
            command.stdout(Stdio::null());
        }

        let cannot_run = |error| CliError::new(format!("cannot run docker: {error}"));
        let mut child = command.spawn().map_err(cannot_run)?;
        let prefix = self.prefix.as_deref().unwrap_or_default();
        tokio::join!(
            show_lines(child.stdout.take(), prefix),
            show_lines(child.stderr.take(), prefix)
        );

        let status = child.wait().await.map_err(cannot_run)?;
        if !status.success() {
            let message = format!("{}: docker ended with {status}", self.failure);
            return Err(CliError::new(message).hint("see its output above; no service was changed"));
        }
        Ok(())
    }
}

/// Copies `output` to stderr, with `prefix` before each line.
async fn show_lines(output: Option<impl AsyncRead + Unpin>, prefix: &str) {
    let Some(output) = output else { return };

    let mut lines = BufReader::new(output).split(b'\n');
    while let Ok(Some(line)) = lines.next_segment().await {
        let _ = io::stderr().write_all(&[prefix.as_bytes(), &line, b"\n"].concat());
    }
}

/// Selects the builder, and adds the caches that it can export.
async fn add_buildx_flags(command: &mut Command, job: &BuildJob, console: &mut Console) {
    // Only the engine's own builder has the images of this deploy. Another one would pull their
    // names. The engine's builder has the name of the context.
    let mut name = None;
    if !job.own_bases.is_empty() {
        let context = local_engine::query(&["context", "inspect", "--format", "{{json .Name}}"]);
        name = Some(context.await.unwrap_or_else(|_| "default".to_owned()));
    }
    add_each(command, "--builder", &name);

    // The Compose specification skips a cache that the builder does not support.
    for cache in &job.build.cache_to {
        let is_inline = cache.split(',').any(|field| field == "type=inline");

        if is_inline || can_export_cache(name.as_deref()).await {
            command.arg(format!("--cache-to={cache}"));
        } else {
            console.note_once("Skipping cache_to, because this builder cannot export a cache");
        }
    }
}

/// Returns the id of a built image. buildx can report the digest of the config even if the engine
/// has the containerd store, which identifies an image by its manifest.
async fn read_id(id_file: &Path, metadata_file: &Path) -> io::Result<String> {
    let id = fs::read_to_string(id_file)?.trim().to_owned();

    let metadata = fs::read(metadata_file).unwrap_or_default();
    let Ok(Metadata { manifest_digest }) = serde_json::from_slice(&metadata) else {
        return Ok(id);
    };

    let inspect = ["image", "inspect", "--format", "{{json .Id}}", &id];
    Ok(local_engine::query(&inspect)
        .await
        .unwrap_or(manifest_digest))
}
