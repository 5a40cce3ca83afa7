//! Finds the services of a project that must run on one node, because they share volumes.
//!
//! The cluster binds a volume when it places the first task that writes to it. It does not know the
//! services that a deploy creates later, so it could bind two volumes of one of them to different
//! nodes. A common label prevents that.
//!
//! A *claim* is one service's use of a volume.

use crate::stack::folder::mounts_of;
use peer_compose::Stack;
use peer_model::spec::{Mode, VOLUME_GROUP_LABEL, VolumeClaim, parse_without_files};
use std::collections::BTreeSet;

/// Services that are connected by their volumes.
struct Group {
    /// The indices of the services in the stack.
    services: Vec<usize>,
    volumes: BTreeSet<String>,
    /// The volumes that several of the services mount.
    shared: BTreeSet<String>,
}

/// Labels each service that shares a bound volume with another one.
pub fn label_volume_groups(stack: &mut Stack) {
    for group in find_groups(&claims_by_service(stack)) {
        let Some(name) = group.shared.first() else {
            continue;
        };

        for index in group.services {
            let labels = stack.services[index].spec.labels_mut();
            labels.insert(VOLUME_GROUP_LABEL.to_owned(), name.clone());
        }
    }
}

/// Returns the claims of each service, in the order of the stack's services.
fn claims_by_service(stack: &Stack) -> Vec<Vec<VolumeClaim>> {
    let mut claims = Vec::new();
    for service in &stack.services {
        if mounts_of(&service.spec).is_empty() {
            claims.push(Vec::new());
            continue;
        }

        // `check_project` reports an invalid spec. A global service follows no binding.
        let spec = parse_without_files(service.spec.clone()).ok();
        let spec = spec.filter(|spec| !matches!(spec.mode, Mode::Global | Mode::GlobalJob));
        claims.push(spec.map(|spec| spec.plain_claims()).unwrap_or_default());
    }
    claims
}

/// Returns the connected components of the services. A bound volume connects all that mount it.
fn find_groups(claims: &[Vec<VolumeClaim>]) -> Vec<Group> {
    // A volume that all services only read is not bound.
    let writes = claims.iter().flatten().filter(|claim| claim.binds());
    let bound = BTreeSet::from_iter(writes.map(|claim| &claim.name));

    let mut groups: Vec<Group> = Vec::new();
    for (index, own) in claims.iter().enumerate() {
        if own.is_empty() {
            continue;
        }

        let names = own.iter().map(|claim| &claim.name);
        let mut joined = Group {
            services: vec![index],
            volumes: names.filter(|name| bound.contains(name)).cloned().collect(),
            shared: BTreeSet::new(),
        };

        // The service's group absorbs each earlier group with which it shares a volume.
        for other in std::mem::take(&mut groups) {
            let common = &joined.volumes & &other.volumes;
            if common.is_empty() {
                groups.push(other);
                continue;
            }

            joined.services.extend(other.services);
            joined.volumes.extend(other.volumes);
            joined.shared.extend(other.shared.into_iter().chain(common));
        }
        groups.push(joined);
    }
    groups
}
