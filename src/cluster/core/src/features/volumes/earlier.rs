//! The search for the data that a task takes over from the earlier tasks of its service.
//!
//! The status of the last task that has run shows its volumes. A scale-down, or a hook that needs the
//! volumes, deletes that task. The bindings then show which volumes have data.

use crate::state::cluster::SpecCache;
use peer_model::services::Service;
use peer_model::spec::{EarlierVolumes, ServiceSpec};
use peer_model::tasks::Task;
use peer_model::volumes::Bindings;
use peer_model::volumes::names::{anonymous_prefix, anonymous_volume};
use peer_store::Store;
use std::collections::BTreeSet;

/// Returns the data of the last task that has run, up to `task` itself. The task of a hook or a
/// command follows those of its owner.
pub fn earlier_volumes(task: &Task, store: &Store, specs: &SpecCache) -> Option<EarlierVolumes> {
    // Without this, the assignments of a large service would visit all of its tasks each.
    let own = specs.get(task.revision)?;
    if !own.keeps_anonymous_volumes() && own.lossless_paths().is_empty() {
        return None;
    }

    let service = store.service(task.service)?;
    let service = store.service(service.owner.unwrap_or(service.id))?;
    let last = store
        .tasks_of(service.id)
        .filter(|other| other.created <= task.created)
        .filter_map(|other| Some((other, store.status_of(other)?)))
        .filter(|(_, status)| status.has_run())
        .max_by_key(|(other, _)| other.created);
    let Some((last, status)) = last else {
        let mut earlier = from_bindings(service, own, store)?;

        // A hook or a command may have another image than its owner.
        if service.id != task.service {
            earlier.unplaced.clear();
        }
        return Some(earlier);
    };

    let spec = specs.get(last.revision)?;
    let paths = &status.anonymous_volumes;
    let names = paths.iter().map(|path| anonymous_volume(&spec.name, path));

    let mut in_use = anonymous_volumes_in_use(spec, store);
    in_use.extend(names.filter(|name| store.is_bound(name)));
    Some(EarlierVolumes::new(spec, paths, in_use))
}

/// Returns the data of a service that has no record of a task, if it has any from before its spec.
fn from_bindings(service: &Service, spec: &ServiceSpec, store: &Store) -> Option<EarlierVolumes> {
    let in_use = anonymous_volumes_in_use(spec, store);
    let mounted = spec.written_data().into_iter().map(|data| data.name);

    // The hook of a new service also uses its volumes, but with the same spec.
    let has_earlier_data = mounted
        .chain(in_use.iter().cloned())
        .filter_map(|name| store.volume(&name))
        .filter(|binding| !binding.is_unused)
        .any(|binding| service.previous.is_some() || binding.since < service.created);
    if !has_earlier_data {
        return None;
    }

    let mut unplaced = &in_use & &spec.bound_anonymous_volumes(store);
    unplaced.retain(|name| path_of(name, spec).is_none());

    let paths = Vec::from_iter(in_use.iter().filter_map(|name| path_of(name, spec)));
    let mut earlier = EarlierVolumes::new(spec, &paths, in_use);
    earlier.unplaced = unplaced;
    Some(earlier)
}

/// Returns the service's anonymous volumes that have data. The leader also binds the volume of a task
/// that is then rejected.
fn anonymous_volumes_in_use(spec: &ServiceSpec, store: &Store) -> BTreeSet<String> {
    let mut names = store.anonymous_volumes(&spec.name);
    names.retain(|name| store.volume(name).is_some_and(|it| !it.is_unused));
    names
}

/// Returns the path of an anonymous volume, unless its name has a hash in place of some characters.
fn path_of(name: &str, spec: &ServiceSpec) -> Option<String> {
    let readable = name.strip_prefix(&anonymous_prefix(&spec.name))?;
    let path = format!("/{}", readable.replace('-', "/"));
    (anonymous_volume(&spec.name, &path) == name).then_some(path)
}
