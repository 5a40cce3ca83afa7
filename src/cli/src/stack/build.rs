//! Builds and pushes the images of `peer deploy`, and pins the services to them.
//!
//! Invariant: after its build, an image is used only by its id. Another deploy on the same machine
//! can give its name to another image at any time.

use super::folder::Project;
use super::platform::{check_platform_exists, parse_platform, platform_for};
use crate::client::Client;
use crate::console::Console;
use crate::error::CliError;
use crate::{local_engine, pushed_image};
use clap::Args;
use clap::builder::NonEmptyStringValueParser;
use peer_api_types::{Node, Platform};
use peer_compose::{Build, Stack};
use peer_model::image::ImageRef;
use serde::Deserialize;
use std::collections::BTreeMap;
use std::process::Stdio;

/// The flags of `peer deploy` that concern the images.
#[derive(Debug, Args)]
pub struct BuildArgs {
    /// Set a build argument for all images
    #[arg(long, value_name = "KEY=VALUE", value_parser = NonEmptyStringValueParser::new())]
    build_arg: Vec<String>,
    /// Build for this platform, such as linux/amd64 [default: that of the nodes]
    #[arg(long, value_name = "PLATFORM", value_parser = parse_platform)]
    platform: Option<String>,
    /// Push the images that the local engine already has, without building them
    #[arg(long, conflicts_with_all = ["build_arg", "no_cache"])]
    pub no_build: bool,
    /// Do not use the build cache
    #[arg(long)]
    no_cache: bool,
    /// Build the images and show what would change, but push and deploy nothing
    #[arg(long)]
    pub dry_run: bool,
}

/// One run of `docker build`.
struct BuildJob {
    build: Build,
    platform: String,
    /// The names of the result.
    images: Vec<String>,
}

/// The fields of `docker image inspect` that a deploy needs.
#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct BuiltImage {
    id: String,
    os: String,
    architecture: String,
}

/// Builds all images, then pushes them, and makes the services of `stack` use exactly these.
/// Returns the local id of each image, by its name.
pub async fn provide_images(
    stack: &mut Stack,
    project: &Project,
    args: &BuildArgs,
    is_quiet: bool,
    client: &Client,
    console: &mut Console,
) -> Result<BTreeMap<String, String>, CliError> {
    if stack.builds.is_empty() {
        return Ok(BTreeMap::new());
    }

    let nodes: Vec<Node> = client.get("/nodes").await?;
    if let Some(platform) = &args.platform {
        check_platform_exists(platform, &nodes)?;
    }

    let jobs = build_jobs(stack, args, &nodes)?;
    let local_platform = local_engine::select(console).await?;

    let mut built = BTreeMap::new();
    for job in &jobs {
        let mut id = None;
        if !args.no_build {
            id = Some(build(job, args, &local_platform, is_quiet, console).await?);
            check_bases(job, project, &built).await?;
        }

        for name in &job.images {
            let source = id.as_ref().unwrap_or(name);
            built.insert(name.clone(), inspect(name, source, &job.platform).await?);
        }
    }

    let mut ids = BTreeMap::new();
    for (name, image) in built {
        let digest = if args.dry_run {
            let id = pushed_image::id_in_cluster(&image.id).await;
            id.map_err(|error| {
                CliError::new(format!("cannot read the local image {name}: {error}"))
            })?
        } else {
            push(&name, &image.id, is_quiet, client, console).await?
        };
        pin(stack, &name, &digest, &image);
        ids.insert(name, image.id);
    }

    Ok(ids)
}

/// Fails if `job` starts `FROM` an image that this deploy has `built`, and that name has moved.
async fn check_bases(
    job: &BuildJob,
    project: &Project,
    built: &BTreeMap<String, BuiltImage>,
) -> Result<(), CliError> {
    let contexts = job
        .images
        .iter()
        .filter_map(|name| project.contexts.get(name));

    for base in contexts.flat_map(|context| &context.dockerfile.bases) {
        let name = ImageRef::parse(base).with_default_tag().to_string();
        let Some(own) = built.get(&name) else {
            continue;
        };

        if inspect(&name, &name, &job.platform).await?.id != own.id {
            let message = format!("another build has replaced the base image {name}");
            return Err(CliError::new(message).hint("deploy again; no service was changed"));
        }
    }

    Ok(())
}

/// Groups the images that have the same build and platform.
fn build_jobs(stack: &Stack, args: &BuildArgs, nodes: &[Node]) -> Result<Vec<BuildJob>, CliError> {
    let mut jobs: Vec<BuildJob> = Vec::new();

    for (image, build) in stack.builds_in_order() {
        let platform = match &args.platform {
            Some(platform) => platform.clone(),
            None => platform_for(image, stack, nodes)?,
        };

        let same = jobs
            .iter_mut()
            .find(|job| job.build == *build && job.platform == platform);
        match same {
            Some(job) => job.images.push(image.clone()),
            None => jobs.push(BuildJob {
                build: build.clone(),
                platform,
                images: vec![image.clone()],
            }),
        }
    }

    Ok(jobs)
}

/// Runs a build, and returns the id of its image.
async fn build(
    job: &BuildJob,
    args: &BuildArgs,
    local_platform: &str,
    is_quiet: bool,
    console: &mut Console,
) -> Result<String, CliError> {
    let names = job.images.join(", ");
    console.note(&format!("Building {names} for {}", job.platform));

    let id_error = |error| CliError::new(format!("cannot get the id of {names}: {error}"));
    let dir = tempfile::tempdir().map_err(id_error)?;
    let id_file = dir.path().join("id");

    let mut command = local_engine::docker();
    command.arg("build").stdin(Stdio::null()).kill_on_drop(true);
    command.arg("--iidfile").arg(&id_file);

    // An attestation has a timestamp, so it would give an unchanged image a new ID.
    command.env("BUILDX_NO_DEFAULT_ATTESTATIONS", "1");
    command.env_remove("DOCKER_DEFAULT_PLATFORM");

    // Standard output is for the result of the deploy.
    if is_quiet {
        command.arg("--quiet").stdout(Stdio::null());
    } else {
        command.stdout(std::io::stderr());
    }

    // Old builders refuse this flag, even for their own platform.
    if job.platform != local_platform {
        command.arg("--platform").arg(&job.platform);
    }
    if args.no_cache {
        command.arg("--no-cache");
    }
    if job.build.is_offline {
        command.arg("--network=none");
    }
    if let Some(dockerfile) = &job.build.dockerfile {
        command.arg("--file").arg(dockerfile);
    }
    if let Some(target) = &job.build.target {
        command.arg("--target").arg(target);
    }

    // The last value of an argument wins, so those of the command line follow those of the file.
    for (name, value) in &job.build.args {
        command.arg("--build-arg").arg(format!("{name}={value}"));
    }
    for argument in &args.build_arg {
        command.arg("--build-arg").arg(argument);
    }

    for image in &job.images {
        command.arg("--tag").arg(image);
    }
    command.arg("--").arg(&job.build.context);

    let status = command
        .status()
        .await
        .map_err(|error| CliError::new(format!("cannot run docker build: {error}")))?;
    if !status.success() {
        let message = format!("cannot build {names}: docker build ended with {status}");
        return Err(CliError::new(message).hint("see its output above; no service was changed"));
    }

    let id = std::fs::read_to_string(&id_file).map_err(id_error)?;
    Ok(id.trim().to_owned())
}

/// Reads the local image `name` by `source`, which is that name or an id. Fails if it cannot run on
/// `platform`.
async fn inspect(name: &str, source: &str, platform: &str) -> Result<BuiltImage, CliError> {
    let image: BuiltImage =
        local_engine::query(&["image", "inspect", "--format", "{{json .}}", source])
            .await
            .map_err(|error| error.hint("list the local images with: docker image ls"))?;

    // A variant, such as the v7 of linux/arm/v7, is not compared.
    let actual = [image.os.as_str(), image.architecture.as_str()];
    if !platform.split('/').take(2).eq(actual) {
        let actual = actual.join("/");
        let message = format!("the local image {name} is for {actual}, but must be for {platform}");
        let hint = format!("build it with BuildKit and --platform {platform}");
        return Err(CliError::new(message).hint(hint));
    }

    Ok(image)
}

/// Pushes an image, and returns the digest by which the cluster identifies it.
async fn push(
    name: &str,
    id: &str,
    is_quiet: bool,
    client: &Client,
    console: &mut Console,
) -> Result<String, CliError> {
    let reference = pushed_image::push(name, id, is_quiet, client, console).await?;

    match ImageRef::parse(&reference).digest {
        Some(digest) => Ok(digest.to_owned()),
        None => Err(CliError::new(format!(
            "cannot deploy {name}: the agent has returned no digest for it"
        ))),
    }
}

/// Pins the users of the image `name` to `digest`, and its services to nodes of its platform.
fn pin(stack: &mut Stack, name: &str, digest: &str, image: &BuiltImage) {
    for service in &mut stack.services {
        if service.spec.image() == name {
            let placement = service.spec.task_mut().placement.get_or_insert_default();
            placement.platforms = Some(vec![Platform {
                architecture: Some(image.architecture.clone()),
                os: Some(image.os.clone()),
                ..Platform::default()
            }]);
        }

        service.replace_image(name, &format!("{name}@{digest}"));
    }
}
