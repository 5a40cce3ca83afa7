//! The check of a service's spec against a client's territory.
//!
//! Secrets, configs, networks and volumes give a task *access* to something, so a spec that has a
//! foreign one is closed. Images, ports and hosts give none. The client may keep those that an
//! administrator gave to its stacks, but needs its grant for new ones.

use super::territory::{Resource, Territory};
use crate::state::cluster::ClusterState;
use crate::state::cluster::references::Resolver;
use crate::state::io::RequestError;
use peer_model::deletion::Data;
use peer_model::ids::{PublicId, ServiceId};
use peer_model::images::pushed::content::is_content_image;
use peer_model::images::{ImageRef, LOCAL_REGISTRY};
use peer_model::secrets::ObjectKind;
use peer_model::spec::{STACK_LABEL, ServiceSpec, SpecError};
use peer_model::volumes::Bindings;

const NETWORKS_FIELD: &str = "TaskTemplate.Networks";
const MOUNTS_FIELD: &str = "TaskTemplate.ContainerSpec.Mounts";

impl Territory {
    /// Fails unless the client may give a service this spec.
    pub(crate) fn check_spec(
        &self,
        spec: &ServiceSpec,
        cluster: &ClusterState,
    ) -> Result<(), RequestError> {
        let id = ServiceId::from_name(cluster.id, &spec.name);
        let existing = cluster.specs.current(id, &cluster.store);

        match existing.filter(|old| self.grant().covers(old.stack())) {
            Some(old) if old.stack() == spec.stack() => self.check_service(id, cluster)?,
            Some(_) => {
                let reason = "only an administrator may move a service to another stack";
                return Err(RequestError::forbidden_field("Labels", reason));
            }
            None => self.check_new_name(&spec.name, spec.stack(), existing.is_some())?,
        }

        let is_owned_job = false;
        self.check_revision(spec, is_owned_job, cluster)
    }

    /// Fails unless a new service, secret, config or network of `stack` may have this name.
    /// `is_foreign` is true if a foreign one has it already.
    pub(super) fn check_new_name(
        &self,
        name: &str,
        stack: Option<&str>,
        is_foreign: bool,
    ) -> Result<(), RequestError> {
        let Some(stack) = stack else {
            return Err(RequestError::forbidden_field(
                "Labels",
                format!(
                    "this client creates only objects of a stack: add the label {STACK_LABEL}=STACK"
                ),
            ));
        };
        self.check_stack(stack)?;

        if is_foreign || !name.starts_with(&format!("{stack}_")) || !self.has_own_prefix(name) {
            return Err(RequestError::forbidden_field(
                "Name",
                format!(
                    "this client may not use the name {name:.80}: it must start with {stack}_, and \
                     must not be taken by an object of another stack or of none"
                ),
            ));
        }
        Ok(())
    }

    /// Fails unless the client may run tasks with this spec. An *owned job* runs a hook or a
    /// command.
    pub(super) fn check_revision(
        &self,
        spec: &ServiceSpec,
        is_owned_job: bool,
        cluster: &ClusterState,
    ) -> Result<(), RequestError> {
        self.check_access(spec, is_owned_job, cluster)
            .map_err(|error| {
                let reason = format!("only an administrator may give a service {}", error.reason);
                RequestError::forbidden_field(&error.field, reason)
            })?;

        let mut volumes = spec.named_volumes(PublicId::from_u128(0), &cluster.store);
        volumes.extend(cluster.store.anonymous_volumes(&spec.name));
        for volume in &volumes {
            self.check_mountable(volume, cluster)?;
        }

        for image in spec.images() {
            self.check_image(image, cluster)?;
        }
        self.check_aliases(spec, cluster)?;
        self.check_ports(spec)?;
        self.check_routes(spec, cluster)
    }

    /// Fails if a spec exceeds the baseline, or has a foreign secret, config or network. The
    /// error's reason is a noun phrase.
    pub(super) fn check_access(
        &self,
        spec: &ServiceSpec,
        is_owned_job: bool,
        cluster: &ClusterState,
    ) -> Result<(), SpecError> {
        spec.check_baseline()?;
        if !self.grant().is_limited() {
            return Ok(());
        }

        let container = &spec.task.container;
        for file in &container.files {
            let object = cluster.store.object(file.kind, file.id.object());
            if !object.is_some_and(|it| self.may_use_object(it)) {
                let field = match file.kind {
                    ObjectKind::Config => "TaskTemplate.ContainerSpec.Configs",
                    _ => "TaskTemplate.ContainerSpec.Secrets",
                };
                let noun = file.kind.as_str();
                let reason = format!("the {noun} {:.80}, which is not its stack's", file.name);
                return Err(SpecError::new(field, reason));
            }
        }

        let resolver = Resolver::new(cluster.id, &cluster.store);
        for network in &container.networks {
            if !resolver
                .network(network)
                .is_some_and(|it| self.may_use_object(it))
            {
                let reason = "a network that is neither its stack's nor in the client's \
                              certificate (peer cert issue --network)";
                return Err(SpecError::new(NETWORKS_FIELD, reason));
            }
        }

        // An owned job has the networks of its owner, except for the one that loads a dump.
        if container.networks.is_empty() && !is_owned_job {
            let reason = "the engine's default network in place of one of its stack's";
            return Err(SpecError::new(NETWORKS_FIELD, reason));
        }
        Ok(())
    }

    /// Fails unless a volume is the client's, or is new and has a name of its stacks.
    pub(super) fn check_mountable(
        &self,
        name: &str,
        cluster: &ClusterState,
    ) -> Result<(), RequestError> {
        if self.owns_volume(name) || self.is_new_volume(name, cluster) {
            return Ok(());
        }
        if self.own.contains(&Resource::Volume(name.to_owned())) && self.sees_volume(name) {
            return self.check_volume(name);
        }

        Err(RequestError::forbidden_field(
            MOUNTS_FIELD,
            format!(
                "this client may not use the volume {name}: it must be the stack's own, or be new \
                 and start with the stack's name and an underscore"
            ),
        ))
    }

    /// Returns true if the cluster has no trace of a volume, and the client may take its name.
    pub(super) fn is_new_volume(&self, name: &str, cluster: &ClusterState) -> bool {
        if !self.is_unused_name(name) {
            return false;
        }

        // One release may bind a new volume for one service, and then write another that mounts it.
        match cluster.store.leftover(&Data::Volume(name.to_owned())) {
            Some(leftover) => self.grant().covers(Some(&leftover.stack)),
            None => cluster.store.volume(name).is_none(),
        }
    }

    /// Fails for a reference that could select a pushed image of another stack.
    fn check_image(&self, reference: &str, cluster: &ClusterState) -> Result<(), RequestError> {
        if self.may_run_image(reference, cluster) {
            return Ok(());
        }

        Err(RequestError::forbidden_field(
            "TaskTemplate.ContainerSpec.Image",
            format!(
                "this client may not use the image {reference:.200}: name an image of a registry, \
                 or one that was built for the stack"
            ),
        ))
    }

    fn may_run_image(&self, reference: &str, cluster: &ClusterState) -> bool {
        let image = ImageRef::parse(reference);
        if selects_local_image(image) {
            return false;
        }
        if !self.grant().is_limited() || self.image_references.contains(reference) {
            return true;
        }

        // A node selects a pushed image by its id, whatever name precedes that digest.
        let pushed = Vec::from_iter(cluster.store.pushed_images());
        if let Some(digest) = image.digest {
            let mut holders = pushed.iter().filter(|it| it.has_id(digest)).peekable();
            if holders.peek().is_some() && !holders.any(|it| self.sees_image(&it.name)) {
                return false;
            }
        }

        let is_pushed = pushed
            .iter()
            .any(|it| Resource::image(&it.name) == Resource::image(reference));
        if is_pushed || is_content_image(reference) {
            return self.sees_image(reference);
        }
        true
    }

    /// Fails if a task would answer to the name of a foreign service on a shared network.
    fn check_aliases(
        &self,
        spec: &ServiceSpec,
        cluster: &ClusterState,
    ) -> Result<(), RequestError> {
        let container = &spec.task.container;
        let resolver = Resolver::new(cluster.id, &cluster.store);

        for network in &container.networks {
            let Some(shared) = resolver.network(network).filter(|it| !self.owns_object(it)) else {
                continue;
            };

            for name in network.aliases.iter().chain(&container.hostname) {
                let id = ServiceId::from_name(cluster.id, name);
                let other = cluster.specs.current(id, &cluster.store);
                let is_taken = other.is_some_and(|other| {
                    let mut joined = resolver.objects(other);
                    !self.grant().covers(other.stack()) && joined.any(|(_, id)| id == shared.id)
                });

                if is_taken || name.contains("{{") {
                    let reason = format!(
                        "this client may not use the name {name:.80} on the shared network {}",
                        shared.name
                    );
                    return Err(RequestError::forbidden_field(NETWORKS_FIELD, reason));
                }
            }
        }
        Ok(())
    }

    fn check_ports(&self, spec: &ServiceSpec) -> Result<(), RequestError> {
        for port in &spec.ports {
            let resource = Resource::Port(port.protocol, port.published);
            if self.own.contains(&resource) {
                continue;
            }

            let reason = match port.published {
                0 => "this client may not publish a port without a number".to_owned(),
                number if !self.grant().has_port(number) => format!(
                    "this client may not publish port {number}: use a route, or have an \
                     administrator issue a certificate with --port {number}"
                ),
                number if self.foreign.contains(&resource) => {
                    format!("port {number} is in use outside this client's stacks")
                }
                _ => continue,
            };
            return Err(RequestError::forbidden_field("EndpointSpec.Ports", reason));
        }
        Ok(())
    }
}

/// Returns true if an engine takes the reference for an image's id, for a prefix of one, or for the
/// tag under which it keeps a pushed image.
fn selects_local_image(image: ImageRef<'_>) -> bool {
    let is_hex = image.name.bytes().all(|byte| byte.is_ascii_hexdigit());
    let is_id = is_hex && image.tag.is_none() && image.digest.is_none();

    is_id || image.name == "sha256" || image.registry() == LOCAL_REGISTRY
}
