//! The images that a deploy builds or finds on its engine.

use super::builder::Builder;
use super::jobs::{BuildJob, is_deployed};
use super::run::Runner;
use crate::console::Console;
use crate::error::CliError;
use crate::images::LocalImage;
use futures_util::{StreamExt, TryStreamExt, stream};
use peer_compose::Stack;
use std::collections::BTreeMap;

/// The number of builds that run at the same time.
const MAX_CONCURRENT_BUILDS: usize = 8;

type ImagesByName = BTreeMap<String, LocalImage>;

/// Returns the images of `jobs`. With `--no-build`, these are the ones that the engine has under the
/// names that the services use.
pub async fn obtain(
    jobs: &[BuildJob],
    stack: &Stack,
    runner: &Runner<'_>,
    console: &mut Console,
) -> Result<ImagesByName, CliError> {
    if !runner.args.no_build {
        return build_all(jobs, runner, console).await;
    }

    let mut images = BTreeMap::new();
    for job in jobs {
        for name in job.images.iter().filter(|name| is_deployed(name, stack)) {
            images.insert(name.clone(), find(name, name, &job.platform).await?);
        }
    }
    Ok(images)
}

/// Runs the jobs in rounds. Each round has all jobs whose bases the earlier ones have built.
async fn build_all(
    jobs: &[BuildJob],
    runner: &Runner<'_>,
    console: &mut Console,
) -> Result<ImagesByName, CliError> {
    // A build can take minutes, so the last one is checked before the first one starts.
    let mut waiting = Vec::new();
    for job in jobs {
        let builder = Builder::select(&job.build).await;
        builder.check(&job.images[0], &job.build)?;
        waiting.push((job, builder));
    }

    let mut built = ImagesByName::new();
    while let Some((first, _)) = waiting.first() {
        // Each job comes after those of its bases, so the first one can always run.
        let first = first.images[0].clone();
        let can_run = |job: &BuildJob| {
            let has_bases = job.own_bases.iter().all(|base| built.contains_key(base));
            job.images[0] == first || (has_bases && runner.knows_bases(job, jobs))
        };
        let round = Vec::from_iter(waiting.extract_if(.., |(job, _)| can_run(job)));

        let mut builds = Vec::new();
        for (job, builder) in &round {
            builds.push(
                runner
                    .prepare(job, builder, round.len() > 1, console)
                    .await?,
            );
        }
        let running = stream::iter(builds).map(|build| build.run());
        let ids: Vec<String> = running
            .buffered(MAX_CONCURRENT_BUILDS)
            .try_collect()
            .await?;

        for ((job, _), id) in round.iter().zip(ids) {
            check_bases(job, &built).await?;

            let image = find(&job.images[0], &id, &job.platform).await?;
            for name in &job.images {
                built.insert(name.clone(), image.clone());
            }
        }
    }
    Ok(built)
}

/// Fails if `job` has read an image that this deploy has `built`, and that name has moved.
async fn check_bases(job: &BuildJob, built: &ImagesByName) -> Result<(), CliError> {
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
