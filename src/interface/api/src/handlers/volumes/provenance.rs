//! The check of the engines' volumes for a client that is no administrator.
//!
//! The leader decides which volumes are a client's, but has no record of two things. An engine may
//! already have a volume with the name that a spec is the first to use. And an engine's volume may
//! be a view of a node's directory or device, whatever the spec that mounts it states.

use super::list::list_nodes;
use crate::Api;
use crate::response::ApiError;
use peer_core::io::RequestError;
use peer_core::permissions::Territory;
use peer_engine::volumes::{LocalVolume, VolumeSettings};
use peer_model::ids::{PublicId, ServiceId};
use peer_model::spec::{self, ServiceSpec};
use peer_operations::{Snapshot, SnapshotScope};
use std::collections::BTreeSet;

/// Checks the volumes of a spec in JSON, unless the current client is an administrator.
pub async fn check_spec_json(api: &Api, spec_json: &str) -> Result<(), ApiError> {
    let Some(territory) = api.agent.territory().await? else {
        return Ok(());
    };

    // The leader reports an invalid spec.
    check_specs(api, &territory, &spec::parse(spec_json).ok()).await
}

/// Checks the volumes of an existing service, unless the current client is an administrator.
pub async fn check_service(api: &Api, id: ServiceId) -> Result<(), ApiError> {
    let Some(territory) = api.agent.territory().await? else {
        return Ok(());
    };

    let spec = api
        .agent
        .query(move |core| Some(core.query().service(id)?.spec));
    check_specs(api, &territory, spec.await?.as_deref()).await
}

/// Checks the named volumes of specs.
pub async fn check_specs(
    api: &Api,
    territory: &Territory,
    specs: impl IntoIterator<Item = &ServiceSpec>,
) -> Result<(), ApiError> {
    let no_bindings = BTreeSet::new();
    let mut names = BTreeSet::new();
    for spec in specs {
        names.extend(spec.named_volumes(PublicId::from_u128(0), &no_bindings));
    }

    // The leader refuses the other volumes, unless their service stays unchanged.
    names.retain(|name| territory.owns_volume(name) || territory.is_unused_name(name));
    check_copies(api, territory, &names).await
}

/// Fails unless the current client may read and change the data of these volumes.
pub async fn check_volumes(api: &Api, names: BTreeSet<String>) -> Result<(), ApiError> {
    let Some(territory) = api.agent.territory().await? else {
        return Ok(());
    };

    for name in &names {
        territory.check_volume(name)?;
    }
    check_copies(api, &territory, &names).await
}

async fn check_copies(
    api: &Api,
    territory: &Territory,
    names: &BTreeSet<String>,
) -> Result<(), ApiError> {
    if names.is_empty() {
        return Ok(());
    }

    let snapshot = api.agent.snapshot(SnapshotScope::VOLUMES).await?;
    let nodes = list_nodes(api, &snapshot).await;
    let copies = nodes
        .iter()
        .flat_map(|(_, listed)| listed)
        .flat_map(|it| &it.volumes);

    for copy in copies.filter(|copy| names.contains(&copy.name)) {
        let name = &copy.name;
        let problem = if !territory.owns_volume(name) {
            "a node has a volume with that name, which belongs to no stack"
        } else if !is_plain(copy, &snapshot) {
            "it has a driver or options on a node"
        } else {
            continue;
        };

        let reason = format!("only an administrator may use volume {name}: {problem}");
        return Err(RequestError::forbidden(reason).into());
    }
    Ok(())
}

/// Returns true if a copy keeps its data where the engine or the agent has chosen to.
fn is_plain(copy: &LocalVolume, snapshot: &Snapshot) -> bool {
    // The agent makes the volume of a standby a view of its own image.
    let view = snapshot.volume(&copy.name);
    if view.is_some_and(|view| view.binding.replication.is_some()) {
        return true;
    }

    copy.settings.driver == VolumeSettings::default().driver && copy.settings.options.is_empty()
}
