//! Builds and pushes the images of `peer deploy`, and pins the services to them.
//!
//! Invariant: after its build, an image is used only by its id. Another deploy on the same machine
//! can give its name to another image at any time.
//!
//! A *base* is an image that a build reads, as in `FROM`.
//!
//! `jobs` orders the builds, `local` gets their images from an engine, and `promotion` takes them
//! from another stack instead. `builder` converts the keys of a build to flags, `run` runs it, and
//! `record` describes its result.

mod builder;
mod jobs;
mod local;
mod promotion;
mod record;
mod run;

pub use builder::Builder;
pub use promotion::Promotion;

use super::folder::Project;
use crate::client::Client;
use crate::console::Console;
use crate::error::CliError;
use crate::images;
use crate::images::LocalImage;
use crate::images::platform::{check_platform_exists, parse_platform};
use crate::local_engine::{self, RemoteBuilder};
use crate::stack::target::parse_stack_name;
use clap::Args;
use clap::builder::NonEmptyStringValueParser;
use jobs::{BuildJob, build_jobs, is_deployed};
use peer_api_types::{ManifestBuild, Node, Platform};
use peer_compose::Stack;
use peer_model::images::ImageRef;
use peer_model::stacks::BUILT_LABEL;
use run::Runner;
use std::collections::BTreeMap;
use std::time::{Duration, Instant};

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
    /// Build on the Docker Engine of another machine, such as ssh://root@node1
    #[arg(long, value_name = "ssh://HOST")]
    builder: Option<RemoteBuilder>,
    /// Run the images of this stack's last successful release, without a build or an upload
    #[arg(
        long,
        value_name = "STACK",
        value_parser = parse_stack_name,
        conflicts_with_all = ["no_build", "no_cache", "builder", "resolve_image"]
    )]
    pub images_from: Option<String>,
    /// Do not use the build cache
    #[arg(long)]
    no_cache: bool,
    /// Build the images and show what would change, but push and deploy nothing
    #[arg(long)]
    pub dry_run: bool,
}

impl BuildArgs {
    /// Returns true if the deploy runs builds.
    pub fn builds(&self) -> bool {
        !self.no_build && self.images_from.is_none()
    }
}

/// The images that a deploy has provided for the builds of its files.
#[derive(Default)]
pub struct ProvidedImages {
    /// The images by their names in the files.
    pub by_name: BTreeMap<String, ProvidedImage>,
    /// How long the builds have taken.
    pub build_time: Duration,
    /// How long the pushes have taken.
    pub push_time: Duration,
}

/// The image for one build.
pub struct ProvidedImage {
    pub record: ManifestBuild,
    pub source: ImageSource,
}

/// The place that has the image of a build.
pub enum ImageSource {
    /// The builder's engine.
    Local(Box<LocalImage>),
    /// The cluster, which has it under a name of the other stack.
    Promoted,
}

/// Provides the images of one deploy.
#[derive(Clone, Copy)]
pub struct ImageProvider<'a> {
    pub args: &'a BuildArgs,
    /// The release that `--images-from` selects.
    pub promotion: Option<&'a Promotion>,
    pub is_quiet: bool,
    pub client: &'a Client,
}

impl ImageProvider<'_> {
    /// Builds or selects all images, then pushes them, and makes the services of `stack` use exactly
    /// these.
    pub async fn provide(
        self,
        stack: &mut Stack,
        project: &Project,
        console: &mut Console,
    ) -> Result<ProvidedImages, CliError> {
        if stack.builds.is_empty() {
            return Ok(ProvidedImages::default());
        }

        let nodes: Vec<Node> = self.client.get("/nodes").await?;
        if let Some(platform) = &self.args.platform {
            check_platform_exists(platform, &nodes)?;
        }
        let jobs = build_jobs(stack, project, self.args.platform.as_deref(), &nodes)?;

        let started = Instant::now();
        let mut by_name = self.obtain(&jobs, stack, project, console).await?;
        let build_time = started.elapsed();

        self.push_all(&mut by_name, stack, console).await?;
        for (name, image) in &by_name {
            pin(stack, name, &image.record);
        }

        Ok(ProvidedImages {
            by_name,
            build_time,
            push_time: started.elapsed() - build_time,
        })
    }

    /// Returns the images that the services use. One that is only the base of another is left out.
    async fn obtain(
        self,
        jobs: &[BuildJob],
        stack: &Stack,
        project: &Project,
        console: &mut Console,
    ) -> Result<BTreeMap<String, ProvidedImage>, CliError> {
        let mut local_images = BTreeMap::new();
        if self.promotion.is_none() {
            let runner = Runner {
                project,
                args: self.args,
                local_platform: local_engine::select(self.args.builder.as_ref(), console).await?,
                is_quiet: self.is_quiet,
            };
            local_images = local::obtain(jobs, stack, &runner, console).await?;
        }

        let mut images = BTreeMap::new();
        for job in jobs {
            for name in job.images.iter().filter(|name| is_deployed(name, stack)) {
                let mut record = record::describe(name, job, jobs, stack, &self.args.build_arg);
                let source = match local_images.remove(name) {
                    Some(local) => {
                        record.volumes = local.volumes();
                        record.bases = record::bases(name, &local, jobs, stack, self.client).await;
                        ImageSource::Local(Box::new(local))
                    }
                    None => ImageSource::Promoted,
                };

                if let Some(promotion) = self.promotion {
                    record = promotion.select(record)?;
                }
                images.insert(name.clone(), ProvidedImage { record, source });
            }
        }
        Ok(images)
    }

    /// Pushes the images under the names of this stack, and writes those into their records.
    async fn push_all(
        self,
        images: &mut BTreeMap<String, ProvidedImage>,
        stack: &Stack,
        console: &mut Console,
    ) -> Result<(), CliError> {
        let is_admin = self.client.is_admin().await?;
        // The results so far, by the local id and the platform. Several names can share a build.
        let mut pushed: BTreeMap<(&str, String), String> = BTreeMap::new();

        for (built_name, ProvidedImage { record, source }) in images {
            let name = if is_admin {
                built_name.clone()
            } else {
                stack.own_name(built_name)
            };

            let ImageSource::Local(local) = source else {
                record.image = self.push_again(&name, &record.image, console).await?;
                continue;
            };

            let key = (local.id.as_str(), record.platform.clone());
            record.image = match pushed.get(&key) {
                Some(earlier) => self.push_again(&name, earlier, console).await?,
                None => self.push(&name, local, console).await?,
            };
            pushed.insert(key, record.image.clone());
        }
        Ok(())
    }

    /// Pushes a local image, and returns `name` with the digest by which the cluster identifies it.
    async fn push(
        self,
        name: &str,
        image: &LocalImage,
        console: &mut Console,
    ) -> Result<String, CliError> {
        if self.args.dry_run {
            let unreadable =
                |error| CliError::new(format!("cannot read the local image {name}: {error}"));
            let digest = image.id_in_cluster().await.map_err(unreadable)?;
            return Ok(format!("{name}@{digest}"));
        }

        let pushed = images::push(name, image, self.is_quiet, self.client, console).await?;
        with_digest_of(name, &pushed)
    }

    /// Like [`Self::push`], for an image that the cluster has under another name.
    async fn push_again(
        self,
        name: &str,
        pushed: &str,
        console: &mut Console,
    ) -> Result<String, CliError> {
        if !self.args.dry_run {
            images::push_again(name, pushed, self.is_quiet, self.client, console).await?;
        }
        with_digest_of(name, pushed)
    }
}

fn with_digest_of(name: &str, pushed: &str) -> Result<String, CliError> {
    match ImageRef::parse(pushed).digest {
        Some(digest) => Ok(format!("{name}@{digest}")),
        None => Err(CliError::new(format!(
            "cannot deploy {name}: the agent has returned no digest for it"
        ))),
    }
}

/// Pins the users of the image `name` to that of `build`, and its services to nodes of its platform.
fn pin(stack: &mut Stack, name: &str, build: &ManifestBuild) {
    let mut parts = build.platform.split('/').map(str::to_owned);
    let platform = Platform {
        os: parts.next(),
        architecture: parts.next(),
        ..Platform::default()
    };

    for service in &mut stack.services {
        if service.spec.image() == name {
            let placement = service.spec.task_mut().placement.get_or_insert_default();
            placement.platforms = Some(vec![platform.clone()]);

            let labels = service.spec.labels_mut();
            labels.insert(BUILT_LABEL.to_owned(), build.bases.clone());
        }

        service.replace_image(name, &build.image);
    }

    let volumes = build.volumes.clone();
    stack.image_volumes.insert(build.image.clone(), volumes);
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
