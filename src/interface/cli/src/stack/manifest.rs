//! Converts a loaded stack to the manifest of a release.

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use peer_api_types::{
    FileKind, Manifest, ManifestNetwork, ManifestObject, ManifestService, ObjectSpec, Scope,
};
use peer_compose::{Content, FileObject, Network, Rule, Stack, is_predefined_network};
use peer_model::networks::OVERLAY;

/// Returns the manifest of `stack`. The images of registries are not pinned yet.
pub fn manifest_of(stack: &Stack) -> Manifest {
    let networks = stack.networks.iter();
    let networks = networks.filter(|network| !is_predefined_network(&network.name));

    let objects = objects_of(stack).map(|(kind, object)| ManifestObject {
        kind,
        key: object.short_name.clone(),
        name: object.name.clone(),
        spec: object.content.as_ref().map(object_spec),
        ..ManifestObject::default()
    });

    let services = stack.services.iter().map(|service| ManifestService {
        key: service.short_name.clone(),
        spec: service.spec.clone(),
        is_built: stack.builds_image(service.spec.image()),
        image_volumes: stack
            .image_volumes
            .get(service.spec.image())
            .cloned()
            .unwrap_or_default(),
        has_implied_restart: service.has_implied_restart,
        prefers_start_first: stack.dialect.has(Rule::PrefersStartFirst),
        depends_on: service.depends_on.clone(),
        ..ManifestService::default()
    });

    Manifest {
        networks: networks.map(network).collect(),
        objects: objects.collect(),
        services: services.collect(),
        source: stack.source.clone(),
        ..Manifest::default()
    }
}

/// Iterates over the secrets and configs, in the order of the manifest.
pub fn objects_of(stack: &Stack) -> impl Iterator<Item = (FileKind, &FileObject)> {
    let secrets = stack.secrets.iter().map(|it| (FileKind::Secret, it));
    let configs = stack.configs.iter().map(|it| (FileKind::Config, it));
    secrets.chain(configs)
}

fn network(network: &Network) -> ManifestNetwork {
    let mut spec = network.create.clone();

    // Without this scope, the network would belong to one engine, and no service could use it.
    if let Some(spec) = &mut spec
        && spec.driver.as_deref() != Some(OVERLAY)
    {
        spec.scope = Some(Scope::Swarm);
    }

    ManifestNetwork {
        key: network.short_name.clone(),
        name: network.name.clone(),
        spec,
        internal: network.internal,
        attachable: network.attachable,
    }
}

fn object_spec(content: &Content) -> ObjectSpec {
    let mut spec = ObjectSpec {
        labels: Some(content.labels.clone()),
        data: Some(STANDARD.encode(&content.data)),
        driver: content.driver.clone(),
        ..ObjectSpec::default()
    };
    spec.set_template_driver(content.template_driver.clone());
    spec
}
