//! The protection of a stack from the names that another stack's client has taken before it.
//!
//! A client of the stack `shop` may call a volume `shop_x_db` while there is no stack `shop_x`. If
//! an administrator then deploys `shop_x` with the volume `db`, both would have the same data. The
//! same applies to networks, secrets, configs and pushed images.

use crate::machinery::ownership::{stack_of_record, stack_of_volume};
use crate::machinery::write::ValidatedWrite;
use crate::state::cluster::ClusterState;
use crate::state::cluster::references::Resolver;
use crate::state::io::RequestError;
use peer_model::images::pushed::normalize_name;
use peer_model::record::{Key, Value};
use peer_model::services::Revision;
use peer_model::spec::{self, ServiceSpec};
use peer_model::trust::access::ClientRole;
use peer_model::trust::grant::Grant;

/// Fails if a service of `write` would use something that has the name of its own stack, but
/// belongs to a stack whose client may not change the service.
pub fn check_no_lookalike(
    write: &ValidatedWrite,
    cluster: &ClusterState,
) -> Result<(), RequestError> {
    let credentials = cluster.store.api_clients().flat_map(|it| &it.restricted);
    let mut grants = Vec::from_iter(credentials.map(|it| &it.grant));
    grants.retain(|grant| grant.role == ClientRole::Deploy && grant.is_limited());
    if grants.is_empty() {
        return Ok(());
    }

    for (_, value) in &write.changes {
        if let Some(Value::Revision(revision)) = value {
            check_revision(revision, &grants, cluster)?;
        }
    }
    Ok(())
}

fn check_revision(
    revision: &Revision,
    grants: &[&Grant],
    cluster: &ClusterState,
) -> Result<(), RequestError> {
    let spec = spec::parse(&revision.spec_json)?;
    let Some(stack) = spec.stack() else {
        return Ok(());
    };

    for (name, owner) in names_with_prefix(&format!("{stack}_"), revision, &spec, cluster) {
        let is_exposed = |grant: &&Grant| grant.covers(Some(&owner)) && !grant.covers(Some(stack));
        if grants.iter().any(is_exposed) {
            let reason = format!(
                "{name} belongs to the stack {owner}, whose client may not use the stack {stack}: \
                 remove it from {owner}, or give this stack another name"
            );
            return Err(RequestError::invalid_field("Name", reason));
        }
    }
    Ok(())
}

/// Returns the name and the stack of each thing that a spec uses and whose name starts with
/// `prefix`.
fn names_with_prefix(
    prefix: &str,
    revision: &Revision,
    spec: &ServiceSpec,
    cluster: &ClusterState,
) -> Vec<(String, String)> {
    let store = &cluster.store;
    let mut names = Vec::new();

    // Only a stack whose name is a prefix of this one's, or has it as a prefix, can share a name.
    let is_ambiguous = |name: &str| name.starts_with(prefix) && name.matches('_').count() > 1;

    for (kind, id) in Resolver::new(cluster.id, store).objects(spec) {
        if let Some(object) = store.object(kind, id).filter(|it| is_ambiguous(&it.name)) {
            names.push((object.name.clone(), object.stack().map(str::to_owned)));
        }
    }
    for volume in spec.named_volumes(revision.service_public_id, store) {
        if is_ambiguous(&volume) {
            let owner = stack_of_volume(&volume, cluster);
            names.push((volume, owner));
        }
    }
    for image in spec.images().into_iter().map(normalize_name) {
        if is_ambiguous(&image) {
            let owner = stack_of_record(&Key::PushedImage(image.clone()), cluster);
            names.push((image, owner));
        }
    }

    let owned = names
        .into_iter()
        .filter_map(|(name, owner)| Some((name, owner?)));
    owned.collect()
}
