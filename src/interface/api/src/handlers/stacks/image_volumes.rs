//! Finds the volumes that the images of a manifest declare, for the notes of its plan.
//!
//! The result decides nothing. It lacks an image that this node's engine does not have, because an
//! engine reads an image's configuration from a registry only in a pull.

use crate::Api;
use futures_util::future::join_all;
use peer_api_types::{Manifest, ManifestService};
use peer_model::images::ImageRef;
use serde::Deserialize;
use serde::de::IgnoredAny;
use std::collections::{BTreeMap, BTreeSet};

/// The response of `GET /images/{name}/json`.
#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct Image {
    config: ImageConfig,
}

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct ImageConfig {
    volumes: Option<BTreeMap<String, IgnoredAny>>,
}

/// Fills `image_volumes` of the services whose image the client has not built.
pub(super) async fn add(api: &Api, manifest: &mut Manifest) {
    let mut lookups = Vec::new();
    for service in &mut manifest.services {
        if !service.is_built {
            lookups.push(add_to_service(api, service));
        }
    }
    join_all(lookups).await;
}

async fn add_to_service(api: &Api, service: &mut ManifestService) {
    let paths = declared_by(api, service.spec.image()).await;
    service.image_volumes.extend(paths);
}

async fn declared_by(api: &Api, image: &str) -> BTreeSet<String> {
    let Some(engine) = &api.engine else {
        return peer_engine::demo::image_volumes(image);
    };

    let reference = ImageRef::parse(image);
    if reference.validate().is_err() {
        return BTreeSet::new();
    }

    // A copy from another node has only its local tag. An older version of the tag is a good
    // enough source for a note.
    let tagged = ImageRef {
        digest: None,
        ..reference
    };
    let mut names = vec![image.to_owned()];
    names.extend(reference.local_tag());
    names.push(tagged.to_string());

    for name in names {
        let path = format!("/images/{name}/json");
        if let Ok(found) = engine.get_json::<Image>(&path).await {
            let volumes = found.config.volumes.unwrap_or_default();
            return volumes.into_keys().collect();
        }
    }
    BTreeSet::new()
}
