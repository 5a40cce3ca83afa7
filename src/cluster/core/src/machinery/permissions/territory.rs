//! The *territory* of a grant: what its stacks have, and what therefore is visible to the client.
//!
//! Everything else is *foreign*, whether it belongs to another stack or to none. A volume has no
//! record of its stack, so the services that mount it decide, and the [`Leftover`] of a removed
//! one. Its name alone shows nothing: `shop_x_db` could belong to the stack `shop` or to `shop_x`.
//!
//! [`Leftover`]: peer_model::deletion::Leftover

mod visibility;

use crate::state::cluster::ClusterState;
use crate::state::cluster::references::Resolver;
use crate::state::cluster::references::split_suffix;
use crate::state::io::{RequestError, ResourceKind};
use peer_model::deletion::Data;
use peer_model::https::host::HostName;
use peer_model::ids::{ObjectId, ServiceId};
use peer_model::images::ImageRef;
use peer_model::images::pushed::content::IMAGE_PREFIX;
use peer_model::record::RevisionId;
use peer_model::secrets::{Object, ObjectKind};
use peer_model::services::Service;
use peer_model::spec::{AuthService, Protocol, RouteFile, ServiceSpec, SpecError};
use peer_model::trust::grant::Grant;
use peer_model::volumes::Bindings;
use peer_model::volumes::names::directory_of;
use std::collections::{BTreeMap, BTreeSet};

/// Something that a service has or uses.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Resource {
    /// The service's own name.
    Service(String),
    Object(ObjectKind, ObjectId),
    /// A network by its name.
    Network(String),
    Volume(String),
    /// An image's name, without a tag.
    Image(String),
    Host(HostName),
    /// A host and a path.
    Route(HostName, String),
    /// A secret or config that a route's rule names, without the suffix of its version.
    RouteFile(ObjectKind, String),
    /// The value of a route's `forward-auth`.
    AuthService(AuthService),
    /// A published port. 0 stands for all that are assigned automatically.
    Port(Protocol, u16),
}

impl Resource {
    pub fn image(reference: &str) -> Self {
        Self::Image(ImageRef::parse(reference).familiar().name.to_owned())
    }

    pub fn route_file(file: &RouteFile) -> Self {
        Self::RouteFile(file.kind, split_suffix(&file.name).0.to_owned())
    }

    /// Returns true for data. It stays with a stack even after its services have stopped using it.
    fn is_data(&self) -> bool {
        matches!(self, Self::Volume(_) | Self::Image(_))
    }
}

/// One stored revision of a service.
struct Stored<'a> {
    service: &'a Service,
    id: RevisionId,
    spec: &'a ServiceSpec,
    /// True if it is the service's current revision, or that of a live task.
    is_running: bool,
}

/// What the stacks of one grant have, at one instant. Building it visits every revision.
#[derive(Debug, Clone)]
pub struct Territory {
    grant: Grant,
    pub(super) own: BTreeSet<Resource>,
    pub(super) foreign: BTreeSet<Resource>,
    /// The names of the foreign stacks, in lower case.
    foreign_stacks: BTreeSet<String>,
    /// The volumes that the files of the own stacks declare, as opposed to external ones.
    declared_volumes: BTreeSet<String>,
    /// The exact image references of the own revisions.
    pub(super) image_references: BTreeSet<String>,
    /// The data that a closed service uses.
    pub(super) closed_data: BTreeSet<Resource>,
    /// The reason why each closed revision is closed.
    closed_revisions: BTreeMap<RevisionId, String>,
    /// The stacks that have a closed service.
    pub(super) closed_stacks: BTreeSet<String>,
}

impl Territory {
    pub(crate) fn new(grant: Grant, cluster: &ClusterState) -> Self {
        let mut territory = Self {
            grant,
            own: BTreeSet::new(),
            foreign: BTreeSet::new(),
            foreign_stacks: BTreeSet::new(),
            declared_volumes: BTreeSet::new(),
            image_references: BTreeSet::new(),
            closed_data: BTreeSet::new(),
            closed_revisions: BTreeMap::new(),
            closed_stacks: BTreeSet::new(),
        };

        let mut revisions = stored_revisions(cluster);
        for stored in &revisions {
            territory.add_revision(stored, cluster);
        }
        territory.add_other_records(cluster);

        revisions.retain(|stored| territory.grant.covers(stored.spec.stack()));
        territory.find_closed(&revisions, cluster);
        territory
    }

    fn add_revision(&mut self, stored: &Stored<'_>, cluster: &ClusterState) {
        let Stored { service, spec, .. } = *stored;

        for resource in resources_of(service, spec, cluster) {
            if stored.is_running || resource.is_data() || self.grant.covers(spec.stack()) {
                self.add(resource, spec.stack());
            }
        }

        if let Some(stack) = spec.stack().filter(|it| self.grant.covers(Some(it))) {
            let declared = spec.volumes_of_stack(stack, service.public_id(), &cluster.store);
            self.declared_volumes.extend(declared);
            self.image_references
                .extend(spec.images().into_iter().map(str::to_owned));
        }
    }

    fn add_other_records(&mut self, cluster: &ClusterState) {
        let store = &cluster.store;

        for leftover in store.leftovers() {
            let resource = match &leftover.data {
                // Only an administrator has rights to a host directory.
                Data::Volume(name) if directory_of(name).is_some() => continue,
                Data::Volume(name) if leftover.is_external => Resource::Volume(name.clone()),
                Data::Volume(name) => {
                    self.declared_volumes.insert(name.clone());
                    Resource::Volume(name.clone())
                }
                Data::Image(name) => Resource::image(name),
            };
            self.add(resource, Some(&leftover.stack));
        }

        for kind in [ObjectKind::Secret, ObjectKind::Config, ObjectKind::Network] {
            for object in store.objects(kind) {
                self.add_stack(object.stack());
                if kind == ObjectKind::Network && self.owns_object(object) {
                    self.own.insert(Resource::Network(object.name.clone()));
                }
            }
        }
        for stack in store.stacks() {
            self.add_stack(Some(&stack.name));
        }
    }

    fn add(&mut self, resource: Resource, stack: Option<&str>) {
        if self.grant.covers(stack) {
            self.own.insert(resource);
        } else {
            self.foreign.insert(resource);
            self.add_stack(stack);
        }
    }

    fn add_stack(&mut self, stack: Option<&str>) {
        if let Some(stack) = stack.filter(|it| !self.grant.covers(Some(it))) {
            self.foreign_stacks.insert(stack.to_ascii_lowercase());
        }
    }

    /// Finds the closed ones among the revisions of the own services.
    fn find_closed(&mut self, revisions: &[Stored<'_>], cluster: &ClusterState) {
        // A closed service may run whatever its volumes and images contain. They are therefore
        // closed too, and with them the other services that mount those volumes.
        let mut closed_data = BTreeSet::new();
        for stored in revisions.iter().filter(|stored| stored.is_running) {
            if self.check_stored(stored, cluster).is_err() {
                let resources = resources_of(stored.service, stored.spec, cluster);
                closed_data.extend(resources.into_iter().filter(Resource::is_data));
            }
        }
        self.closed_data = closed_data;

        for stored in revisions {
            let Err(error) = self.check_stored(stored, cluster) else {
                continue;
            };

            self.closed_revisions.insert(stored.id, error.reason);
            if stored.is_running {
                self.closed_stacks
                    .extend(stored.spec.stack().map(str::to_owned));
            }
        }
    }

    fn check_stored(&self, stored: &Stored<'_>, cluster: &ClusterState) -> Result<(), SpecError> {
        self.check_access(stored.spec, stored.service.owner.is_some(), cluster)?;

        for volume in volumes_of(stored.service, stored.spec, cluster) {
            if !self.owns_volume(&volume) {
                let reason = "a volume that something outside this client's reach uses";
                return Err(SpecError::new("Mounts", reason));
            }
        }
        Ok(())
    }

    /// Returns the client's rights.
    pub fn grant(&self) -> &Grant {
        &self.grant
    }

    /// Returns true if `name` starts with the name of one of the grant's stacks and an underscore,
    /// and no foreign stack with a longer name matches too.
    pub(super) fn has_own_prefix(&self, name: &str) -> bool {
        // The longest prefix comes first.
        for (end, _) in name.rmatch_indices('_') {
            let prefix = &name[..end];
            if self.foreign_stacks.contains(&prefix.to_ascii_lowercase()) {
                return false;
            }
            if self.grant.covers(Some(prefix)) {
                return true;
            }
        }
        false
    }

    /// Fails unless `stack` is one of the grant's.
    pub(crate) fn check_stack(&self, stack: &str) -> Result<(), RequestError> {
        check_stack(&self.grant, stack)
    }

    /// Fails unless the client may change a service, or run a command with its settings.
    pub(super) fn check_service(
        &self,
        id: ServiceId,
        cluster: &ClusterState,
    ) -> Result<(), RequestError> {
        let ClusterState { store, specs, .. } = cluster;
        let spec = specs
            .current(id, store)
            .filter(|it| self.grant.covers(it.stack()));
        let (Some(service), Some(_)) = (store.service(id), spec) else {
            return Err(RequestError::not_found(ResourceKind::Service, id));
        };

        self.check_open(&service.name, service.current)
    }

    /// Fails if a revision of the own service `name` is closed.
    pub fn check_open(&self, name: &str, revision: RevisionId) -> Result<(), RequestError> {
        match self.closed_revisions.get(&revision) {
            Some(reason) => Err(RequestError::forbidden(format!(
                "only an administrator may change or enter service {name}, because it has {reason}; \
                 a deploy passes only if it leaves that service unchanged"
            ))),
            None => Ok(()),
        }
    }

    /// Returns true if a secret, config or network belongs to one of the grant's stacks.
    pub fn owns_object(&self, object: &Object) -> bool {
        self.grant.covers(object.stack())
    }

    /// Returns true if the client's services may use a secret, config or network.
    pub(super) fn may_use_object(&self, object: &Object) -> bool {
        let is_shared =
            object.kind == ObjectKind::Network && self.grant.networks.contains(&object.name);
        is_shared || self.owns_object(object) || self.was_given(object)
    }

    /// Returns true for a secret or config of no stack that an administrator has named after one of
    /// the client's stacks, and has given only to those.
    fn was_given(&self, object: &Object) -> bool {
        if object.kind == ObjectKind::Network || object.stack().is_some() {
            return false;
        }

        let is_shared = self
            .foreign
            .contains(&Resource::Object(object.kind, object.id));
        self.has_own_prefix(&object.name) && self.is_in_use(object) && !is_shared
    }

    /// Returns true if a spec of the client's services refers to `object`.
    pub(super) fn is_in_use(&self, object: &Object) -> bool {
        self.own.contains(&Resource::Object(object.kind, object.id))
    }

    /// Returns true if the client may read and change a volume's data.
    pub fn owns_volume(&self, name: &str) -> bool {
        let volume = Resource::Volume(name.to_owned());
        if !self.own.contains(&volume) || self.foreign.contains(&volume) {
            return false;
        }
        if self.closed_data.contains(&volume) {
            return false;
        }

        // An external volume with another name is something that an administrator has lent.
        !self.grant.is_limited()
            || self.declared_volumes.contains(name)
            || self.has_own_prefix(name)
    }

    /// Returns true if no service has used a volume, and its name is one of the client's stacks.
    pub fn is_unused_name(&self, name: &str) -> bool {
        let volume = Resource::Volume(name.to_owned());
        !self.own.contains(&volume) && !self.foreign.contains(&volume) && self.has_own_prefix(name)
    }

    /// Fails unless the client may read and change a volume's data.
    pub fn check_volume(&self, name: &str) -> Result<(), RequestError> {
        if !self.sees_volume(name) {
            return Err(RequestError::not_found(ResourceKind::Volume, name));
        }
        if !self.owns_volume(name) {
            return Err(RequestError::forbidden(format!(
                "only an administrator may use volume {name}: it belongs to no stack, or to a \
                 service with wider rights than this client's"
            )));
        }
        Ok(())
    }

    /// Returns true if an image's name starts with that of an own stack. No registry has such a
    /// name, so pushing it cannot replace an image such as `postgres` for other stacks.
    fn has_own_image_name(&self, reference: &str) -> bool {
        let name = ImageRef::parse(reference).familiar().name;
        let name = name.strip_prefix(IMAGE_PREFIX).unwrap_or(name);
        if name.contains('/') {
            return false;
        }

        // An image's name is in lower case, unlike a stack's.
        let is_of_stack = |stack: &str| {
            let rest = name.strip_prefix(&stack.to_ascii_lowercase());
            rest.is_some_and(|rest| self.has_own_prefix(&format!("{stack}{rest}")))
        };
        self.has_own_prefix(name) || self.grant.stacks.iter().any(|it| is_of_stack(it.start()))
    }

    /// Fails unless the client may push or remove the image `name`.
    pub fn check_image_name(&self, name: &str) -> Result<(), RequestError> {
        let image = Resource::image(name);
        if !self.has_own_image_name(name) || self.foreign.contains(&image) {
            return Err(RequestError::forbidden(format!(
                "this client may not push or remove the image {name}: use a name that starts with \
                 its stack's name and an underscore, and that no other stack uses"
            )));
        }

        if self.closed_data.contains(&image) {
            return Err(RequestError::forbidden(format!(
                "only an administrator may change the image {name}, because a service with wider \
                 rights than this client's uses it"
            )));
        }
        Ok(())
    }
}

/// Fails unless `stack` is one of those of `grant`.
pub fn check_stack(grant: &Grant, stack: &str) -> Result<(), RequestError> {
    if grant.covers(Some(stack)) {
        return Ok(());
    }

    let stacks = Vec::from_iter(grant.stacks.iter().map(ToString::to_string)).join(", ");
    Err(RequestError::forbidden(format!(
        "this client may not use the stack {stack:.80}: its certificate is limited to {stacks}"
    )))
}

/// Returns the revisions of all services.
fn stored_revisions(cluster: &ClusterState) -> Vec<Stored<'_>> {
    let ClusterState { store, specs, .. } = cluster;
    let mut revisions = Vec::new();

    for service in store.services() {
        let live_tasks = store.tasks_of(service.id).filter(|it| it.desired.is_live());
        let mut running = BTreeSet::from_iter(live_tasks.map(|task| task.revision));
        // The job of a hook or a command never runs a revision again.
        if service.owner.is_none() {
            running.insert(service.current);
        }

        for revision in store.revisions(service.id) {
            if let Some(spec) = specs.get(revision.id) {
                revisions.push(Stored {
                    service,
                    id: revision.id,
                    spec,
                    is_running: running.contains(&revision.id),
                });
            }
        }
    }
    revisions
}

/// Returns the named volumes of a spec, and the service's anonymous ones.
fn volumes_of(service: &Service, spec: &ServiceSpec, cluster: &ClusterState) -> BTreeSet<String> {
    let mut volumes = spec.named_volumes(service.public_id(), &cluster.store);
    volumes.extend(cluster.store.anonymous_volumes(&service.name));
    volumes
}

fn resources_of(service: &Service, spec: &ServiceSpec, cluster: &ClusterState) -> Vec<Resource> {
    let objects = Resolver::new(cluster.id, &cluster.store).objects(spec);
    let ports = spec.ports.iter().chain(&service.ports);

    let mut resources = vec![Resource::Service(service.name.clone())];
    resources.extend(objects.map(|(kind, id)| Resource::Object(kind, id)));
    resources.extend(
        volumes_of(service, spec, cluster)
            .into_iter()
            .map(Resource::Volume),
    );
    resources.extend(spec.images().into_iter().map(Resource::image));
    resources.extend(ports.map(|port| Resource::Port(port.protocol, port.published)));
    for route in &spec.routes {
        resources.push(Resource::Host(route.host.clone()));
        resources.push(Resource::Route(route.host.clone(), route.path.clone()));
        resources.extend(route.rules.files().map(|file| Resource::route_file(&file)));
        resources.extend(route.rules.forward_auth.clone().map(Resource::AuthService));
    }
    resources
}
