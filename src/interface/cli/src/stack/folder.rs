//! The parts of a project that only its folder can provide: built images, and local paths.
//!
//! - `project` has the local folder, which `git` and `files` examine. `environments` finds the files
//!   with each environment's values.
//! - `paths` replaces the bind mounts of local paths, by the rules in `classify`. `content` sends
//!   their files, and `masks` removes the volumes that only served a mount of sources.
//! - `leaks` keeps private files out of the builds. `build_context`, `dockerfile` and `dockerignore`
//!   show which files a build gets.

mod build_context;
mod classify;
mod content;
mod dockerfile;
mod dockerignore;
mod environments;
mod files;
mod git;
mod identity;
mod leaks;
mod masks;
mod paths;
mod project;
#[cfg(test)]
mod tests;

pub(super) use git::current_commit;
pub(super) use identity::identify;
pub(super) use paths::mounts_of;
pub(super) use project::Project;

use super::DeployedServices;
use super::build::{ImageProvider, ProvidedImages};
use super::validate::{check_architectures, check_project};
use super::volumes::check_external_volumes;
use crate::console::Console;
use crate::error::CliError;
use peer_api_types::Node;
use peer_compose::Stack;

/// Replaces everything in `stack` that refers to this machine, and prints what each path became.
pub async fn provide_local_parts(
    stack: &mut Stack,
    services: &DeployedServices,
    provider: ImageProvider<'_>,
    console: &mut Console,
) -> Result<ProvidedImages, CliError> {
    let ImageProvider { args, client, .. } = provider;
    let project = Project::open(&stack.files, stack).await?;
    let mut deployed = paths::DeployedMounts::new();
    for (name, service) in services {
        deployed.insert(name.clone(), mounts_of(&service.spec).to_vec());
    }

    let mut paths = paths::replace_paths(stack, &project, &deployed)?;
    check_project(stack)?;
    check_architectures(stack, &client.get::<Vec<Node>>("/nodes").await?)?;
    check_external_volumes(stack, client).await?;
    if args.builds() {
        leaks::check_builds(stack, &project, &paths.data)?;
    }

    let mut images = provider.provide(stack, &project, console).await?;
    // A mask is a volume that only hid a part of a mounted source folder. It is needless once the
    // image provides those sources.
    let masks = masks::remove_masks(stack, &paths.sources, &mut images, &deployed).await?;
    content::provide_content(&mut paths.contents, stack, args.dry_run, client, console).await?;

    for line in paths.lines.iter().chain(&masks) {
        console.line(&format!("Path {line}"))?;
    }
    Ok(images)
}
