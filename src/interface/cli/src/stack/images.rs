//! Selection of the image that a deploy gives a service.
//!
//! A new version of a database may upgrade its files, after which the old version cannot read them.
//! The image of a service with a bound volume therefore changes only on request: a moved tag does
//! not upgrade it, and the rollback of a stack does not downgrade it. An image that `peer deploy`
//! builds is the user's own application, and is exempt.
//!
//! A failed lookup changes no service that already has the image.
//!
//! A tag has *moved* if the registry now has another digest for it.

use super::DeployedServices;
use crate::client::{ApiError, Client};
use crate::console::Console;
use crate::error::CliError;
use crate::images::reference::{self, CredentialPolicy, Registries};
use clap::ValueEnum;
use peer_api_types::{ManifestService, Service, ServiceSpec, VolumeList, VolumeState};
use peer_compose::{Dialect, IMAGE_LABEL, Rule};
use std::collections::{BTreeMap, BTreeSet};

/// The value of `--resolve-image`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub enum ResolveImage {
    Auto,
    Always,
    Changed,
    Never,
}

/// Gives the services of one release their digests and their registry credentials.
pub struct ImagePinner {
    resolve: ResolveImage,
    registries: Registries,
    bound: BoundServices,
    /// The specs of the release whose images are promoted, by their keys.
    promoted: BTreeMap<String, ServiceSpec>,
}

impl ImagePinner {
    pub fn new(resolve: ResolveImage, dialect: Dialect, with_registry_auth: bool) -> Self {
        let policy = if dialect.has(Rule::SendsNeededCredentials) && !with_registry_auth {
            CredentialPolicy::WhenNeeded
        } else {
            CredentialPolicy::of_flag(with_registry_auth)
        };

        Self {
            resolve,
            registries: Registries::new(policy),
            bound: BoundServices::default(),
            promoted: BTreeMap::new(),
        }
    }

    /// Makes a tag stand for the digest that it has among `services`.
    pub fn promote(&mut self, services: &[ManifestService]) {
        let specs = services.iter().map(|it| (it.key.clone(), it.spec.clone()));
        self.promoted = specs.collect();
    }

    /// Completes one service. Returns a note for the plan if it does not follow a moved tag.
    pub async fn complete(
        &mut self,
        service: &mut ManifestService,
        deployed: &DeployedServices,
        client: &Client,
        console: &mut Console,
    ) -> Result<Option<String>, CliError> {
        let image = service.spec.image().to_owned();

        // A built image is already pinned to the result of its push.
        let mut note = None;
        if !service.is_built {
            let old = deployed.get(service.name());
            note = pin(service, old, self, client, console).await?;

            if let Some(warning) = self.registries.missing_credentials(&image) {
                console.warn_once(&warning);
            }
        }

        service.registry_auth = self.registries.auth_to_send(&image)?;
        Ok(note)
    }
}

/// The services that have a bound volume. A spec does not show this, because an image can declare
/// a volume. The list is read at its first use, which queries every node.
#[derive(Default)]
struct BoundServices(Option<BTreeSet<String>>);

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
async fn pin(
    ManifestService { key, spec, .. }: &mut ManifestService,
    old: Option<&Service>,
    pinner: &mut ImagePinner,
    client: &Client,
    console: &mut Console,
) -> Result<Option<String>, ApiError> {
    let resolve = pinner.resolve;
    let tag = spec.image().to_owned();

    // The label has the image as the Compose file names it, without a resolved digest.
    let old_with_same_name = old.filter(|old| {
        old.spec.label(IMAGE_LABEL) == spec.label(IMAGE_LABEL) && !old.spec.image().is_empty()
    });

    match (resolve, old_with_same_name) {
        (ResolveImage::Changed | ResolveImage::Never, Some(old)) => {
            keep_image(spec, &old.spec);
            return Ok(None);
        }
        (ResolveImage::Never, None) => return Ok(None),
        _ => {}
    }

    // The remaining cases query the registry. Unlike `old_with_same_name`, this compares the image
    // that the service runs, and not its label.
    let old_with_same_tag = old.filter(|old| reference::is_same_or_pinned(old.spec.image(), &tag));
    let lookup = pinner.registries.pin(spec, client).await;

    // A promotion replaces the result of the lookup, which still shows if credentials are needed.
    let candidates = pinner.promoted.get(key).into_iter();
    let promoted = candidates
        .chain(pinner.promoted.values())
        .find(|it| it.image() != tag && reference::is_same_or_pinned(it.image(), &tag));
    if let Some(promoted) = promoted {
        keep_image(spec, promoted);
    } else if let Err(error) = lookup {
        if let Some(old) = old_with_same_tag {
            keep_image(spec, &old.spec);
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
    if resolve == ResolveImage::Always || !pinner.bound.contains(old, client).await? {
        return Ok(None);
    }

    keep_image(spec, &old.spec);
    Ok(Some(format!(
        "service {} keeps its image, although {tag} may have changed, because it has a volume; to \
         update it, add --resolve-image always",
        old.name()
    )))
}

/// Gives `spec` the image of `old`, and the platforms of that image.
fn keep_image(spec: &mut ServiceSpec, old: &ServiceSpec) {
    spec.container_mut().image = Some(old.image().to_owned());

    let placement = spec.task_mut().placement.get_or_insert_default();
    placement.platforms = old.placement().and_then(|old| old.platforms.clone());
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::stack::files::tests::load;
    use crate::stack::manifest::manifest_of;
    use crate::testing::{FakeAgent, console};
    use serde_json::json;

    /// Returns the image for a service that runs the digest `1`, if the tag now has `digest`. Its
    /// volume has the state `volume`.
    async fn image_for(
        digest: &'static str,
        resolve: ResolveImage,
        volume: &'static str,
    ) -> String {
        let stack = load("services: {a: {image: 'shop:1'}}").unwrap();
        let mut service = manifest_of(&stack).services.remove(0);

        let mut old = Service {
            spec: service.spec.clone(),
            ..Service::default()
        };
        old.spec.container_mut().image = Some("shop:1@sha256:1".to_owned());
        let deployed = DeployedServices::from([("st_a".to_owned(), old)]);

        let agent = FakeAgent::start(move |request| {
            if request.path.starts_with("/distribution") {
                return (200, json!({ "Descriptor": { "digest": digest } }));
            }
            let volume = json!({ "State": volume, "Services": ["st_a"] });
            (200, json!({ "Volumes": [volume] }))
        });

        ImagePinner::new(resolve, Dialect::Stack, false)
            .complete(
                &mut service,
                &deployed,
                &agent.client(),
                &mut console(false).0,
            )
            .await
            .unwrap();
        service.spec.image().to_owned()
    }

    #[tokio::test]
    async fn moved_tag_is_followed_unless_a_volume_or_the_flag_keeps_the_image() {
        // An empty digest stands for a failed lookup.
        for (digest, resolve, volume, expected) in [
            ("sha256:2", ResolveImage::Always, "bound", 2),
            ("sha256:2", ResolveImage::Auto, "unbound", 2),
            ("sha256:1", ResolveImage::Always, "unbound", 1),
            ("sha256:2", ResolveImage::Changed, "unbound", 1),
            ("sha256:2", ResolveImage::Never, "unbound", 1),
            ("sha256:2", ResolveImage::Auto, "bound", 1),
            ("sha256:2", ResolveImage::Auto, "unavailable", 1),
            ("", ResolveImage::Auto, "bound", 1),
            ("", ResolveImage::Auto, "unbound", 1),
            ("", ResolveImage::Always, "bound", 1),
        ] {
            let image = image_for(digest, resolve, volume).await;

            assert_eq!(
                image,
                format!("shop:1@sha256:{expected}"),
                "{resolve:?} {volume}"
            );
        }
    }
}
