//! Finds the volumes that the images of a manifest declare, for the notes of its plan.
//!
//! The result decides nothing. It lacks an image that neither this node's engine has, nor a registry
//! that the agent can read.

use crate::Api;
use crate::response::ApiError;
use futures_util::future::join_all;
use peer_api_types::{Manifest, ManifestService};
use peer_model::images::ImageRef;
use peer_operations::SnapshotScope;
use peer_operations::engine_proxy::EngineProxy;
use peer_operations::images::registry::{self, ImageConfig};
use std::collections::BTreeSet;

/// Fills `image_volumes` of the services whose image the client has not built.
pub(super) async fn add(api: &Api, manifest: &mut Manifest) -> Result<(), ApiError> {
    let deployed = api.agent.snapshot(SnapshotScope::SERVICES).await?.services;
    let specs = deployed.iter().map(|view| &view.spec);
    let current = BTreeSet::from_iter(specs.map(|it| (&*it.name, &*it.task.container.image)));

    let mut lookups = Vec::new();
    for service in &mut manifest.services {
        // The bindings show the volumes of a deployed image, and registries limit their requests.
        if !service.is_built && !current.contains(&(service.name(), service.spec.image())) {
            lookups.push(add_to_service(api, service));
        }
    }
    join_all(lookups).await;
    Ok(())
}

async fn add_to_service(api: &Api, service: &mut ManifestService) {
    let paths = match &api.engine {
        Some(engine) => {
            let config = read_config(api, engine, service).await;
            config.map(ImageConfig::volumes).unwrap_or_default()
        }
        None => peer_engine::demo::image_volumes(service.spec.image()),
    };
    service.image_volumes.extend(paths);
}

async fn read_config(
    api: &Api,
    engine: &EngineProxy,
    service: &ManifestService,
) -> Option<ImageConfig> {
    let image = service.spec.image();
    let reference = ImageRef::parse(image);
    reference.validate().ok()?;

    // A copy from another node has only its local tag.
    for name in std::iter::once(image.to_owned()).chain(reference.local_tag()) {
        if let Ok(config) = engine.get_json(&format!("/images/{name}/json")).await {
            return Some(config);
        }
    }

    // An image without a digest was not found in a registry, or was not looked up there.
    let images = api.deps.images.as_ref()?;
    if reference.digest.is_none() || images.inspect_pushed(image).await.is_some() {
        return None;
    }
    registry::read_config(reference, service.registry_auth.as_deref()).await
}
