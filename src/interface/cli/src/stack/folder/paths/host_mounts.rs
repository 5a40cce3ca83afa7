//! Keeps a deployed bind mount of a host path if the new one differs only in the user's home
//! directory, or in the option that creates the directory.

use super::{DeployedMounts, bind_source, mounts_of};
use crate::stack::folder::project::Project;
use peer_api_types::{Mount, omit_empty};
use peer_compose::Stack;
use std::collections::BTreeMap;

/// A path below `~` that keeps the source with which it was deployed.
pub(super) struct KeptHome {
    /// The path as the Compose file could give it, such as `~/data`.
    pub(super) spelling: String,
    pub(super) deployed_source: String,
}

/// Keeps the deployed path of each mount such as `~/data`. `~` differs between the users and the
/// pipeline that deploy. Returns the paths that were kept.
pub(super) fn keep_deployed_homes(
    stack: &mut Stack,
    project: &Project,
    deployed: &DeployedMounts,
) -> Vec<KeptHome> {
    let kept = find_deployed_homes(stack, project, deployed);

    for service in &mut stack.services {
        for mount in service.spec.container_mut().mounts.iter_mut().flatten() {
            if let Some(home) = bind_source(mount).and_then(|source| kept.get(source)) {
                mount.source = Some(home.deployed_source.clone());
            }
        }
    }

    kept.into_values().collect()
}

/// Returns the paths that were deployed from another home directory, by their source on this
/// machine.
fn find_deployed_homes(
    stack: &Stack,
    project: &Project,
    deployed: &DeployedMounts,
) -> BTreeMap<String, KeptHome> {
    let mut kept = BTreeMap::new();

    for service in &stack.services {
        for old in deployed.get(&service.name).into_iter().flatten() {
            let Some(old_source) = bind_source(old) else {
                continue;
            };
            let mut mounts = mounts_of(&service.spec).iter();
            let mount = mounts.find(|mount| mount.target == old.target);

            if let Some(source) = mount.and_then(bind_source)
                && let Some(rest) = project.path_in_home(source)
                && old_source != source
                && old_source.ends_with(rest)
            {
                let home = KeptHome {
                    spelling: format!("~{rest}"),
                    deployed_source: old_source.to_owned(),
                };
                kept.insert(source.to_owned(), home);
            }
        }
    }

    kept
}

/// Keeps each deployed bind mount that differs only in that it does not create its directory.
/// That directory exists, so the option is no reason to replace the tasks.
pub(super) fn keep_deployed_host_mounts(stack: &mut Stack, deployed: &DeployedMounts) {
    for service in &mut stack.services {
        let Some(deployed) = deployed.get(&service.name) else {
            continue;
        };

        for mount in service.spec.container_mut().mounts.iter_mut().flatten() {
            let plain = without_creation(mount);
            let mut old = deployed.iter().filter(|old| !creates_directory(old));

            if creates_directory(mount)
                && let Some(old) = old.find(|old| without_creation(old) == plain)
            {
                mount.clone_from(old);
            }
        }
    }
}

fn creates_directory(mount: &Mount) -> bool {
    let options = mount.bind_options.as_ref();
    options.is_some_and(|options| options.create_mountpoint == Some(true))
}

/// Returns `mount` without the option that creates its directory.
fn without_creation(mount: &Mount) -> Mount {
    let mut mount = mount.clone();
    let mut options = mount.bind_options.take().unwrap_or_default();

    options.create_mountpoint = None;
    mount.bind_options = omit_empty(options);
    mount
}
