//! Selection of the image that a deploy gives a service.
//!
//! A new version of a database may upgrade its files, after which the old version cannot read them.
//! The image of a service with a *bound* volume, one that is tied to the node with its data,
//! therefore changes only on request: a moved tag does not upgrade it, and the rollback of a stack
//! does not downgrade it. An image that `peer deploy` builds is the user's own application, and is
//! exempt.
//!
//! A failed lookup changes no service that already has the image.

use super::ResolveImage;
use crate::client::{ApiError, Client, service_path, with_query};
use crate::console::Console;
use crate::images::reference;
use crate::images::reference::Registries;
use crate::spec_diff::BUILT_LABEL;
use peer_api_types::{Service, ServiceSpec, VerdictState, VolumeList, VolumeState};
use peer_compose::IMAGE_LABEL;
use std::collections::BTreeSet;

/// The services that have a bound volume. A spec does not show this, because an image can declare
/// a volume. The list is read at its first use, which queries every node.
#[derive(Default)]
pub struct BoundServices(Option<BTreeSet<String>>);

impl BoundServices {
    async fn contains(&mut self, service: &Service, client: &Client) -> Result<bool, ApiError> {
        if self.0.is_none() {
            let list: VolumeList = client.get("/peer/volumes").await?;
            let names = list
                .volumes
                .into_iter()
                .filter(|volume| volume.state != VolumeState::Unbound)
                .flat_map(|volume| volume.services);
            self.0 = Some(names.collect());
        }

        Ok(self
            .0
            .as_ref()
            .is_some_and(|names| names.contains(service.name())))
    }
}

/// Pins the image to a digest according to `--resolve-image`. Returns a note for the plan if the
/// service does not follow a tag that has moved.
pub async fn pin(
    spec: &mut ServiceSpec,
    old: Option<&Service>,
    resolve: ResolveImage,
    registries: &mut Registries,
    bound: &mut BoundServices,
    client: &Client,
    console: &mut Console,
) -> Result<Option<String>, ApiError> {
    let tag = spec.image().to_owned();

    // The label has the image as the Compose file names it, without a resolved digest.
    let old_with_same_name = old.filter(|old| {
        old.spec.label(IMAGE_LABEL) == spec.label(IMAGE_LABEL) && !old.spec.image().is_empty()
    });

    match (resolve, old_with_same_name) {
        (ResolveImage::Changed | ResolveImage::Never, Some(old)) => {
            keep_image(spec, old);
            return Ok(None);
        }
        (ResolveImage::Never, None) => return Ok(None),
        _ => {}
    }

    // The remaining cases query the registry.
    let old_with_same_tag = old.filter(|old| reference::is_same_or_pinned(old.spec.image(), &tag));
    if let Err(error) = registries.pin(spec, client).await {
        if let Some(old) = old_with_same_tag {
            keep_image(spec, old);
            console.warn_once(&format!(
                "{error}; services that have it stay on their version"
            ));
        } else {
            console.note_once(&error.unpinned_warning());
        }
        return Ok(None);
    }

    // Only a tag that now has another digest can upgrade the data of a bound volume.
    let Some(old) = old_with_same_tag else {
        return Ok(None);
    };
    let has_tag_moved = old.spec.image() != spec.image();
    if !has_tag_moved {
        return Ok(None);
    }
    if resolve == ResolveImage::Always || !bound.contains(old, client).await? {
        return Ok(None);
    }

    keep_image(spec, old);
    Ok(Some(format!(
        "service {} keeps its image, although {tag} may have changed, because it has a volume; to \
         update it, add --resolve-image always",
        old.name()
    )))
}

/// Gives `spec` the image of `old`, and the platforms of that image.
fn keep_image(spec: &mut ServiceSpec, old: &Service) {
    spec.container_mut().image = Some(old.spec.image().to_owned());

    let placement = spec.task_mut().placement.get_or_insert_default();
    placement.platforms = old.spec.placement().and_then(|old| old.platforms.clone());
}

/// Returns true if a rollback would start an earlier image on data that the current image may have
/// upgraded. An image whose update has failed counts as not having done so: that is how a database
/// refuses files that it cannot upgrade.
pub async fn may_have_upgraded_data(
    service: &Service,
    bound: &mut BoundServices,
    client: &Client,
) -> Result<bool, ApiError> {
    let has_new_image = service
        .rollback_spec()
        .is_some_and(|previous| previous.image() != service.spec.image());
    if !has_new_image || service.spec.label(BUILT_LABEL).is_some() {
        return Ok(false);
    }
    if !bound.contains(service, client).await? {
        return Ok(false);
    }

    let path = with_query(&service_path(&service.id), &[("status", "true")]);
    let current: Service = client.get(&path).await?;
    let progress = current.peer_progress.unwrap_or_default();

    Ok(match progress.rollout.state {
        VerdictState::Converged => true,
        VerdictState::InProgress => progress.has_started,
        _ => false,
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::{FakeAgent, from_json};
    use serde_json::json;

    #[tokio::test]
    async fn only_started_image_that_was_not_built_may_have_upgraded_data() {
        for (label, state, has_started, expected) in [
            ("other", "converged", true, true),
            ("other", "in_progress", true, true),
            ("other", "in_progress", false, false),
            ("other", "paused", true, false),
            (BUILT_LABEL, "converged", true, false),
        ] {
            let agent = FakeAgent::start(move |request| {
                if request.path == "/peer/volumes" {
                    return (
                        200,
                        json!({ "Volumes": [{ "State": "bound", "Services": ["db"] }] }),
                    );
                }

                let progress = json!({ "Rollout": { "State": state }, "HasStarted": has_started });
                (200, json!({ "PeerProgress": progress }))
            });
            let spec = |image: &str| {
                let task = json!({ "ContainerSpec": { "Image": image } });
                json!({ "Name": "db", "Labels": { label: "true" }, "TaskTemplate": task })
            };
            let service = from_json(json!({ "Spec": spec("db:2"), "PreviousSpec": spec("db:1") }));

            let mut bound = BoundServices::default();
            let result = may_have_upgraded_data(&service, &mut bound, &agent.client()).await;

            assert_eq!(result.unwrap(), expected, "{label} {state} {has_started}");
        }
    }
}
