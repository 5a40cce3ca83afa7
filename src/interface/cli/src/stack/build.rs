//! Builds and pushes the images of `peer deploy`, and pins the services to them.
//!
//! Invariant: after its build, an image is used only by its id. Another deploy on the same machine
//! can give its name to another image at any time.
//!
//! `jobs` orders the builds, `builder` converts their keys to flags, and `run` runs one of them.

mod builder;
mod jobs;
mod run;

pub use builder::Builder;

use super::folder::{Project, mounts_of};
use crate::client::Client;
use crate::console::Console;
use crate::error::CliError;
use crate::images;
use crate::images::LocalImage;
use crate::images::platform::{check_platform_exists, parse_platform};
use crate::local_engine;
use clap::Args;
use clap::builder::NonEmptyStringValueParser;
use jobs::{BuildJob, build_jobs, is_deployed};
use peer_api_types::{Node, Platform};
use peer_compose::Stack;
use peer_model::images::ImageRef;
use peer_model::stacks::BUILT_LABEL;
use run::Runner;
use std::collections::{BTreeMap, BTreeSet};

/// The flags of `peer deploy` that concern the images.
#[derive(Debug, Clone, Args)]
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

    let jobs = build_jobs(stack, project, args.platform.as_deref(), &nodes)?;
    let runner = Runner {
        project,
        args,
        local_platform: local_engine::select(console).await?,
        is_quiet,
    };

    let mut images = if args.no_build {
        find_all(&jobs, stack).await?
    } else {
        build_all(&jobs, &runner, console).await?
    };
    // An image that only serves as the base of another one is not pushed.
    images.retain(|name, _| is_deployed(name, stack));

    let is_admin = client.is_admin().await?;
    let mut ids = BTreeMap::new();
    for (built_name, image) in images {
        let name = if is_admin {
            built_name.clone()
        } else {
            stack.own_name(&built_name)
        };

        let digest = if args.dry_run {
            image.id_in_cluster().await.map_err(|error| {
                CliError::new(format!("cannot read the local image {name}: {error}"))
            })?
        } else {
            push(&name, &image, is_quiet, client, console).await?
        };
        let reference = format!("{name}@{digest}");
        label_bases(stack, &built_name, &image, &jobs, client).await;
        pin(stack, &built_name, &reference, &image);
        stack.image_volumes.insert(reference, image.volumes());
        ids.insert(name, image.id);
    }

    Ok(ids)
}

/// Returns the images that the local engine has under the names that the services use.
async fn find_all(
    jobs: &[BuildJob],
    stack: &Stack,
) -> Result<BTreeMap<String, LocalImage>, CliError> {
    let mut images = BTreeMap::new();

    for job in jobs {
        for name in job.images.iter().filter(|name| is_deployed(name, stack)) {
            images.insert(name.clone(), find(name, name, &job.platform).await?);
        }
    }
    Ok(images)
}

/// Runs the jobs, and returns their images by name.
async fn build_all(
    jobs: &[BuildJob],
    runner: &Runner<'_>,
    console: &mut Console,
) -> Result<BTreeMap<String, LocalImage>, CliError> {
    // A build can take minutes, so the last one is checked before the first one starts.
    let mut builders = Vec::new();
    for job in jobs {
        let builder = Builder::select(&job.build).await;
        builder.check(&job.images[0], &job.build)?;
        builders.push(builder);
    }

    let mut built = BTreeMap::new();
    for (job, builder) in jobs.iter().zip(&builders) {
        let id = runner.build(job, builder, console).await?;
        check_bases(job, &built).await?;

        let image = find(&job.images[0], &id, &job.platform).await?;
        for name in &job.images {
            built.insert(name.clone(), image.clone());
        }
    }
    Ok(built)
}

/// Fails if `job` has read an image that this deploy has `built`, and that name has moved.
async fn check_bases(job: &BuildJob, built: &BTreeMap<String, LocalImage>) -> Result<(), CliError> {
    for name in &job.own_bases {
        let Some(own) = built.get(name) else {
            continue;
        };

        if LocalImage::find(name, &[]).await?.id != own.id {
            let message = format!("another build has replaced the base image {name}");
            return Err(CliError::new(message).hint("deploy again; no service was changed"));
        }
    }

    Ok(())
}

/// Reads the local image `name` by `source`, which is that name or an id. Fails if it cannot run on
/// `platform`.
async fn find(name: &str, source: &str, platform: &str) -> Result<LocalImage, CliError> {
    let image = LocalImage::find(source, &[platform.to_owned()]).await?;
    image.check_platform(name, platform)?;
    Ok(image)
}

/// Pushes an image, and returns the digest by which the cluster identifies it.
async fn push(
    name: &str,
    image: &LocalImage,
    is_quiet: bool,
    client: &Client,
    console: &mut Console,
) -> Result<String, CliError> {
    let reference = images::push(name, image, is_quiet, client, console).await?;

    match ImageRef::parse(&reference).digest {
        Some(digest) => Ok(digest.to_owned()),
        None => Err(CliError::new(format!(
            "cannot deploy {name}: the agent has returned no digest for it"
        ))),
    }
}

/// Records on the services of the image `name` which images its build reads. Another base may
/// upgrade a service's data, so a rollback compares them.
async fn label_bases(
    stack: &mut Stack,
    name: &str,
    image: &LocalImage,
    jobs: &[BuildJob],
    client: &Client,
) {
    let mut own = BTreeSet::from([name]);
    let mut bases = BTreeSet::new();

    // Each job comes after those of its bases.
    for job in jobs.iter().rev() {
        if job.images.iter().any(|image| own.contains(image.as_str())) {
            own.extend(job.own_bases.iter().map(String::as_str));
            bases.extend(job.other_bases.iter().map(String::as_str));
        }
    }

    // A tag can move. That matters only on data, and a lookup takes time.
    let mut users = stack.services.iter().filter(|it| it.spec.image() == name);
    let has_mounts = users.any(|service| !mounts_of(&service.spec).is_empty());
    let has_data = has_mounts || !image.volumes().is_empty();

    let mut versions = Vec::new();
    for base in bases {
        let version = if has_data {
            version_of(base, client).await
        } else {
            None
        };
        versions.push(version.map_or(base.to_owned(), |it| format!("{base}@{it}")));
    }

    let bases = versions.join(",");
    for service in &mut stack.services {
        if service.spec.image() == name {
            let labels = service.spec.labels_mut();
            labels.insert(BUILT_LABEL.to_owned(), bases.clone());
        }
    }
}

/// Identifies the image that a build gets under the name `base`. A builder takes the local engine's
/// image if there is one, and otherwise the registry's.
async fn version_of(base: &str, client: &Client) -> Option<String> {
    if ImageRef::parse(base).digest.is_some() {
        return None;
    }
    if let Ok(local) = LocalImage::find(base, &[]).await {
        return Some(local.id);
    }

    let found = images::reference::request(base, None, client).await;
    Some(found.ok()?.descriptor.digest)
}

/// Pins the users of the image `name` to `reference`, and its services to nodes of its platform.
fn pin(stack: &mut Stack, name: &str, reference: &str, image: &LocalImage) {
    for service in &mut stack.services {
        if service.spec.image() == name {
            let placement = service.spec.task_mut().placement.get_or_insert_default();
            placement.platforms = Some(vec![Platform {
                architecture: Some(image.architecture.clone()),
                os: Some(image.os.clone()),
                ..Platform::default()
            }]);
        }

        service.replace_image(name, reference);
    }
}

#[cfg(test)]
pub mod tests {
    use peer_compose::{LoadOptions, Stack, Variables};

    /// Loads the project `shop` from the `text` of its file. The variable `TOKEN` is set.
    pub fn load(text: &str) -> Stack {
        let dir = tempfile::tempdir().unwrap();
        let file = dir.path().join("compose.yaml");
        std::fs::write(&file, text).unwrap();

        let options = LoadOptions {
            files: &[file],
            stack: "shop",
            profiles: &[],
            environment: Variables::from([("TOKEN".to_owned(), "hunter2".to_owned())]),
            env_files: &[],
        };
        peer_compose::load_project(&options).unwrap()
    }
}
