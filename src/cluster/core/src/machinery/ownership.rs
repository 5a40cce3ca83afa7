//! The stack that a record belongs to, for the entries of the audit log and for events.
//!
//! A service, secret, config or network has its stack in a label. A volume or a pushed image
//! belongs to a stack if no other uses it.

use crate::machinery::write::ValidatedWrite;
use crate::state::cluster::ClusterState;
use peer_model::deletion::Data;
use peer_model::ids::ServiceId;
use peer_model::images::pushed::normalize_name;
use peer_model::record::{Key, Value};
use peer_model::services::Service;
use peer_model::spec::{self, ServiceSpec};
use std::collections::BTreeSet;

/// Returns the stack of the object that a write changes.
pub fn stack_of_write(write: &ValidatedWrite, cluster: &ClusterState) -> Option<String> {
    if let Some(stack) = stack_of_record(&write.key, cluster) {
        return Some(stack);
    }

    // The write creates the object.
    write.changes.iter().find_map(|change| match change {
        (_, Some(Value::Revision(revision))) if write.key == Key::Service(revision.service) => {
            Some(spec::parse(&revision.spec_json).ok()?.stack()?.to_owned())
        }
        (key, Some(Value::Object(object))) if *key == write.key => Some(object.stack()?.to_owned()),
        _ => None,
    })
}

/// Returns the stack of a stored record.
pub fn stack_of_record(key: &Key, cluster: &ClusterState) -> Option<String> {
    let ClusterState { store, specs, .. } = cluster;

    let stack = match key {
        Key::Stack(name) | Key::Release(name, _) => name,
        Key::Service(id)
        | Key::Revision(id, _)
        | Key::Rollout(id)
        | Key::Rebalance(id)
        | Key::CanaryCommand(id)
        | Key::CanaryReport(id, _)
        | Key::JobRuns(id, _) => specs.current(*id, store)?.stack()?,
        Key::Task(id) | Key::TaskStatus(id) => specs.get(store.task(*id)?.revision)?.stack()?,
        Key::Object(kind, id) => store.object(*kind, *id)?.stack()?,
        Key::Maintenance(host) => {
            let mut routes = specs.all_routes(store);
            let (service, _) = routes.find(|(_, route)| route.host == *host)?;
            specs.get(service.current)?.stack()?
        }
        Key::Volume(name) => return stack_of_volume(name, cluster),
        Key::PushedImage(name) => {
            let uses = |_: &Service, spec: &ServiceSpec| {
                spec.images().iter().any(|it| normalize_name(it) == *name)
            };
            return only_user(&Data::Image(name.clone()), uses, cluster);
        }
        _ => return None,
    };
    Some(stack.to_owned())
}

/// Returns the stack of a volume.
pub fn stack_of_volume(name: &str, cluster: &ClusterState) -> Option<String> {
    let volumes = BTreeSet::from([name.to_owned()]);
    let mounts = |service: &Service, spec: &ServiceSpec| {
        !spec.mounted_among(service.public_id(), &volumes).is_empty()
    };
    only_user(&Data::Volume(name.to_owned()), mounts, cluster)
}

/// Returns the stack of a task's slot, such as `web.1`. The service's name may contain dots too.
pub fn stack_of_slot(slot: &str, cluster: &ClusterState) -> Option<String> {
    let names = slot.rmatch_indices('.').map(|(end, _)| &slot[..end]);
    let mut ids = names.map(|name| ServiceId::from_name(cluster.id, name));

    let id = ids.find(|id| cluster.store.service(*id).is_some())?;
    stack_of_record(&Key::Service(id), cluster)
}

/// Returns the stack of the services that use `data`, or that have left it, if they have only one.
fn only_user(
    data: &Data,
    uses: impl Fn(&Service, &ServiceSpec) -> bool,
    cluster: &ClusterState,
) -> Option<String> {
    let ClusterState { store, specs, .. } = cluster;

    let mut stacks = BTreeSet::from_iter(store.leftover(data).map(|it| Some(it.stack.as_str())));
    for service in store.services() {
        if let Some(spec) = specs.get(service.current)
            && uses(service, spec)
        {
            stacks.insert(spec.stack());
        }
    }

    match Vec::from_iter(stacks)[..] {
        [stack] => stack.map(str::to_owned),
        _ => None,
    }
}

/// Returns the name of the stack that a service belongs to.
pub(crate) fn stack_of<'a>(service: &'a Service, cluster: &'a ClusterState) -> Option<&'a str> {
    cluster.specs.get(service.current)?.stack()
}
