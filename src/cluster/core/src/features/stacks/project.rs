//! The refusal of a deploy from another project than the stack's own.
//!
//! Without a `name`, a stack is named after its folder, so two unrelated projects can get the same
//! stack and its volumes. Git tells them apart.

use super::data::last_left_volume;
use super::history::History;
use super::storage::open_manifest;
use crate::machinery::command::audit::printable;
use crate::state::cluster::ClusterState;
use crate::state::io::StackError;
use peer_api_types::Project;
use peer_model::stacks::Release;

/// Fails if `stack` has services or volumes of another project than `given`.
pub fn check_same(stack: &str, given: &Project, cluster: &ClusterState) -> Result<(), StackError> {
    if *given == Project::default() {
        return Ok(());
    }

    let known = of_stack(stack, cluster);
    if !is_other(&known, given) {
        return Ok(());
    }

    Err(StackError::Refused(format!(
        "stack {stack} belongs to another project, {}, and not to {}: choose another `name` in the \
         Compose file, or add --force if this project should take over the stack and its data",
        describe(&known),
        describe(given)
    )))
}

/// Returns the project of the last release that has named one, or else that of the stack's volumes.
pub fn of_stack(stack: &str, cluster: &ClusterState) -> Project {
    let history = History::of(stack, &cluster.store);
    let has_effect = |release: &&Release| {
        release.is_active() || release.has_succeeded() || release.has_changed_services()
    };

    let manifests = history
        .newest_first()
        .filter(has_effect)
        .flat_map(|it| open_manifest(it.id, cluster));
    let left = last_left_volume(stack, &cluster.store).map(|volume| volume.project.clone());

    let mut projects = manifests.map(|manifest| manifest.project).chain(left);
    let named = projects.find(|project| *project != Project::default());
    named.unwrap_or_default()
}

/// Returns true if Git shows that the projects differ. The remotes come first, because the projects
/// that start from one template share their first commit.
fn is_other(known: &Project, given: &Project) -> bool {
    let remotes = (&known.remotes, &given.remotes);
    let first_commits = (&known.first_commits, &given.first_commits);

    for (own, other) in [remotes, first_commits] {
        if !own.is_empty() && !other.is_empty() {
            return own.is_disjoint(other) || known.folder != given.folder;
        }
    }
    false
}

fn describe(project: &Project) -> String {
    let repository = match (project.remotes.first(), project.first_commits.first()) {
        (Some(remote), _) => remote.clone(),
        (None, commit) => format!(
            "the one with the first commit {:.12}",
            commit.map_or("", |it| it)
        ),
    };

    match project.folder.as_str() {
        "" => printable(&repository),
        folder => printable(&format!("{repository} (folder {folder})")),
    }
}
