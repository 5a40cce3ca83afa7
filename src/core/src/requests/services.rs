//! Validation of the requests that change services.

use super::canary::{check_running_tasks, check_stable_ports, required_feature};
use super::ports::{assign_ports, check_cluster_ports};
use super::write::{Changes, ValidatedWrite};
use crate::cluster::references::Resolver;
use crate::cluster::sealing::{RevisionSealer, open_spec};
use crate::cluster::{ClusterState, Members, SpecCache, StoreExt};
use crate::io::{RequestError, ResourceKind, Warning, WarningCode};
use peer_crypto::Keyring;
use peer_model::ids::{ClusterId, ObjectId, PublicId, ServiceId};
use peer_model::limits::MAX_SERVICE_FILE_BYTES;
use peer_model::object::{Object, ObjectKind};
use peer_model::record::{Hlc, Key, RevisionId, Value};
use peer_model::rollout::RolloutState;
use peer_model::sealed::Sealed;
use peer_model::service::{Revision, Service};
use peer_model::spec::{self, PublishedPort, ServiceSpec, SpecError, SwarmError};
use peer_model::task::Slot;
use peer_model::time::{Now, WallTime};
use peer_store::Store;
use std::collections::BTreeSet;
use std::sync::Arc;

/// Turns changes of services into writes.
pub struct ServiceValidator<'a> {
    cluster: ClusterId,
    /// Mutable only to allocate the timestamps of new revisions.
    store: &'a mut Store,
    specs: &'a SpecCache,
    members: &'a Members,
    keyring: &'a Keyring,
    can_seal: Result<(), RequestError>,
}

impl<'a> ServiceValidator<'a> {
    /// Borrows what is needed to validate one request.
    pub fn new(cluster: &'a mut ClusterState) -> Self {
        let can_seal = cluster.check_can_seal();
        let ClusterState {
            id,
            store,
            specs,
            members,
            keys,
            ..
        } = cluster;
        Self {
            cluster: *id,
            store,
            specs,
            members,
            keyring: keys.keyring(),
            can_seal,
        }
    }

    fn sealer(&self, service: ServiceId) -> RevisionSealer<'_> {
        RevisionSealer {
            service,
            store: self.store,
            keyring: self.keyring,
            can_seal: &self.can_seal,
        }
    }

    /// Validates a new service.
    pub fn create(
        &mut self,
        spec_json: String,
        auth: Option<String>,
        now: Now,
    ) -> Result<ValidatedWrite, RequestError> {
        let (spec, mut warnings) = spec::parse_with_warnings(&spec_json)?;
        warnings.extend(self.warn_of_missing_workers(&spec));
        let feature = required_feature(&spec);
        let id = ServiceId::from_name(self.cluster, &spec.name);
        if self.store.service(id).is_some() {
            return Err(RequestError::already_exists(
                ResourceKind::Service,
                &spec.name,
            ));
        }
        self.check_references(&spec, None, None)?;
        let ports = self.assign_ports(id, &spec, &[])?;
        let (spec_json, env) = self
            .sealer(id)
            .seal_spec(spec_json, &spec.task.container.env)?;
        let auth = self.sealer(id).seal_auth(auth)?;
        if env.is_some() {
            // The placeholder must not push the spec over a limit.
            spec::parse(&spec_json)?;
        }
        // A removed service of the same name had the same id, and its last tasks may still need its
        // revisions. These revisions are recognized by their timestamps, so the new service must be
        // newer than all of them.
        let last = self.store.revisions(id).map(|r| r.id.hlc.wall()).max();
        let created = last.map_or(now.wall, |last| now.wall.max(WallTime(last.0 + 1)));
        let revision = self.new_revision(
            id,
            Now {
                wall: created,
                ..now
            },
        );
        let service = Service {
            id,
            name: spec.name,
            created,
            updated: now.wall,
            current: revision,
            previous: None,
            before_last_write: None,
            rolled_back: false,
            ports,
        };
        let record = current_revision(&service, spec_json, env, auth);
        Ok(write_service(service, Some(record))
            .warn(warnings)
            .requiring(feature))
    }

    /// Validates a service update. `new_object` is an object that the same write creates.
    pub fn update(
        &mut self,
        id: ServiceId,
        version: Option<Hlc>,
        spec_json: String,
        auth: Option<String>,
        new_object: Option<PublicId>,
        now: Now,
    ) -> Result<ValidatedWrite, RequestError> {
        let mut service = self.find(id, version)?;
        let (spec, mut warnings) = spec::parse_with_warnings(&spec_json)?;
        if spec.name != service.name {
            let reason = format!(
                "expected {}, found {}: create a new service instead",
                service.name, spec.name
            );
            return Err(immutable_field(
                "Name",
                "renaming services is not supported",
                &reason,
            ));
        }
        let effective = self.store.effective_revision(&service);
        let current_spec = self.specs.get(effective).map(Arc::as_ref);
        if let Some(current) = current_spec
            && std::mem::discriminant(&current.mode) != std::mem::discriminant(&spec.mode)
        {
            let reason = "the mode cannot be changed: remove the service and create it again";
            return Err(immutable_field(
                "Mode",
                "service mode change is not allowed",
                reason,
            ));
        }
        let unbound = current_spec
            .and_then(|old| self.warn_of_ignored_binding(service.public_id(), old, &spec));
        self.check_references(&spec, current_spec, new_object)?;
        let ports = self.assign_ports(id, &spec, &self.specs.ports_of(&service, effective))?;
        // From here on, specs and credentials are compared in their stored form.
        let (spec_json, env) = self
            .sealer(id)
            .seal_spec(spec_json, &spec.task.container.env)?;
        let spec = if env.is_some() {
            spec::parse(&spec_json)?
        } else {
            spec
        };
        let auth = self.sealer(id).seal_auth(auth)?;
        check_running_tasks(&service, &spec, self.store, self.specs)?;
        check_stable_ports(
            &service,
            self.stable_revision(&service),
            &spec,
            &ports,
            self.store,
            self.specs,
        )?;
        service.ports = ports;
        service.before_last_write = Some(effective);
        service.updated = now.wall;
        let old = self.store.revision(id, effective);
        // Do not repeat warnings that were already reported for the previous spec.
        let old_json = old
            .filter(|_| !warnings.is_empty())
            .and_then(|r| open_spec(r, self.keyring).ok());
        if let Some(Ok((_, known))) = old_json.map(|json| spec::parse_with_warnings(&json)) {
            let known: BTreeSet<String> =
                known.into_iter().map(|warning| warning.message).collect();
            warnings.retain(|warning| !known.contains(&warning.message));
        }
        if current_spec.is_none_or(|current| self.warn_of_missing_workers(current).is_none()) {
            warnings.extend(self.warn_of_missing_workers(&spec));
        }
        warnings.extend(unbound);
        let auth = auth.or_else(|| old.and_then(|r| r.registry_auth.clone()));
        let rollout = self.store.rollout(id).filter(|r| r.to == service.current);
        let paused_or_rolled_back =
            rollout.is_some_and(|r| r.state.is_paused() || r.state.is_rollback());
        // A paused update never completed, so the rollback target is the revision that ran before
        // that update.
        let paused = rollout.filter(|r| r.state == RolloutState::Paused);
        let last_working = paused
            .and_then(|r| r.from)
            .or_else(|| self.stable_revision(&service));
        let last_working = last_working.filter(|from| self.store.revision(id, *from).is_some());
        // A new revision retries a failed update. It also runs a job again, as every update does in Swarm.
        let runs_again = paused_or_rolled_back || spec.mode.is_job();
        // An update that changes nothing keeps the rollback target.
        if !runs_again && old.is_some_and(|r| r.spec_json == spec_json && r.registry_auth == auth) {
            return Ok(self.rewrite_with_revision(service).warn(warnings));
        }
        // New credentials alone create no revision, because they affect only future pulls. Compare
        // parsed specs, because the docker CLI re-encodes the JSON that it read.
        let old = old.cloned();
        if let Some(old) = old
            .filter(|old| !runs_again && effective == service.current && old.registry_auth != auth)
            && current_spec == Some(&spec)
        {
            let record = Revision {
                registry_auth: auth,
                ..old
            };
            return Ok(write_service(service, Some(record)).warn(warnings));
        }
        // Retrying a paused update with the same spec also keeps the rollback target, so a rollback
        // skips both attempts.
        let is_retry = current_spec == Some(&spec);
        let revision = self.new_revision(id, now);
        service.previous = last_working
            .or(service.previous.filter(|_| is_retry))
            .or(Some(effective));
        service.current = revision;
        service.rolled_back = false;
        let record = current_revision(&service, spec_json, env, auth);
        Ok(write_service(service, Some(record))
            .warn(warnings)
            .requiring(required_feature(&spec)))
    }

    /// Returns the stable revision of a canary release that is in its steps. It is the rollback
    /// target, even if the service was scaled or updated again since the release began.
    fn stable_revision(&self, service: &Service) -> Option<RevisionId> {
        let rollout = self
            .store
            .rollout(service.id)
            .filter(|r| r.active_canary().is_some() && !service.rolled_back)?;
        rollout
            .from
            .filter(|from| !service.is_revision_of_predecessor(*from))
    }

    /// Returns a warning if the spec requires a worker, but the cluster has none.
    fn warn_of_missing_workers(&self, spec: &ServiceSpec) -> Option<Warning> {
        let requires_worker = |constraint: &&spec::Constraint| {
            constraint.attribute == spec::NodeAttribute::Role
                && constraint.value.eq_ignore_ascii_case("worker") == constraint.equal
        };
        let constraint = spec
            .task
            .placement
            .constraints
            .iter()
            .find(requires_worker)?;
        let reason = format!(
            "the cluster has no workers, so {constraint} matches all nodes; the tasks move when the first worker joins"
        );
        let warning = Warning::for_field(
            WarningCode::NoEffect,
            "TaskTemplate.Placement.Constraints",
            &reason,
        );
        (self.members.detector.worker_count() == 0).then_some(warning)
    }

    /// Returns a warning if the number of replicas in `new` makes the tasks ignore a binding.
    fn warn_of_ignored_binding(
        &self,
        id: PublicId,
        old: &ServiceSpec,
        new: &ServiceSpec,
    ) -> Option<Warning> {
        let claims = |current| new.volume_claims(current, id, Slot::Replica(1));
        let kept = claims(new);
        let mut dropped = claims(old)
            .into_iter()
            .filter(|claim| !kept.contains(claim));
        let binding = dropped
            .find_map(|claim| self.store.volume(&claim.name))
            .filter(|_| new.mode != old.mode)?;
        let (name, node) = (&binding.name, self.store.hostname(binding.node));
        let reason = format!(
            "volume {name} is on {node}, but several replicas are not bound to it, so a task on another node uses other data: to give each replica its own bound volume, add {{{{.Task.Slot}}}} to the volume's name"
        );
        Some(Warning::for_field(WarningCode::General, "Mode", &reason))
    }

    /// Validates a return to the revision `to`, or to the previous revision.
    pub fn roll_back(
        &mut self,
        id: ServiceId,
        version: Option<Hlc>,
        to: Option<RevisionId>,
        now: Now,
    ) -> Result<ValidatedWrite, RequestError> {
        let mut service = self.find(id, version)?;
        let effective = self.store.effective_revision(&service);
        let target = match to {
            Some(to) => to,
            None => {
                let previous = self.stable_revision(&service).or(service.previous);
                previous
                    .filter(|p| *p != effective)
                    .ok_or_else(|| no_previous_spec(&service.name))?
            }
        };
        // The spec may still be cached although its record was deleted.
        let is_available = self.store.revision(id, target).is_some()
            && !service.is_revision_of_predecessor(target);
        let Some(spec) = self
            .specs
            .get(target)
            .map(Arc::as_ref)
            .filter(|_| is_available)
        else {
            return Err(no_previous_spec(&service.name));
        };
        let current_spec = self.specs.get(effective).map(Arc::as_ref);
        self.check_references(spec, current_spec, None)?;
        service.ports = self.assign_ports(id, spec, &self.specs.ports_of(&service, effective))?;
        service.before_last_write = Some(effective);
        // Docker's rollback after an update that changed nothing also changes nothing.
        if current_spec != Some(spec) {
            service.previous = Some(effective);
        }
        service.rolled_back = true;
        service.updated = now.wall;
        // Two cases need a new revision. The first is a job, because each revision is one run. The
        // second is a return to the revision that an automatic rollback rejected. That revision is
        // still `current`, so it needs a new id to start a rollout with its own failure count.
        let needs_new_revision =
            spec.mode.is_job() || target == service.current && target != effective;
        if let Some(old) = self
            .store
            .revision(id, target)
            .filter(|_| needs_new_revision)
            .cloned()
        {
            let revision = Revision {
                id: self.new_revision(id, now),
                created: now.wall,
                ..old
            };
            service.current = revision.id;
            return Ok(write_service(service, Some(revision)));
        }
        service.current = target;
        Ok(self.rewrite_with_revision(service))
    }

    /// Validates the removal of a service.
    pub fn remove(&self, id: ServiceId) -> Result<ValidatedWrite, RequestError> {
        let service = self.find(id, None)?;
        Ok(ValidatedWrite::new(
            service.public_id(),
            Key::Service(id),
            vec![(Key::Service(id), None)],
        ))
    }

    /// Updates every service that uses one of the `old` objects to use `object`, which is created
    /// in the same write.
    pub fn switch_to_object(
        &mut self,
        old: &BTreeSet<ObjectId>,
        object: &Object,
        now: Now,
    ) -> Result<(Changes, Vec<Warning>), RequestError> {
        let (mut changes, mut warnings) = (Vec::new(), Vec::new());
        let services: Vec<Service> = self.store.services().cloned().collect();
        let uses_old = |spec: &ServiceSpec| {
            spec.task
                .container
                .files
                .iter()
                .any(|f| f.kind == object.kind && old.contains(&f.id.object()))
        };
        for service in services {
            if self
                .stable_revision(&service)
                .and_then(|id| self.specs.get(id))
                .is_some_and(|spec| uses_old(spec))
            {
                let message = format!(
                    "service {} has a canary release in progress, and its stable revision does not use {}: if the release is aborted or rolled back, update the service to that version",
                    service.name, object.name
                );
                warnings.push(Warning::new(WarningCode::General, message));
            }
            let effective = self.store.effective_revision(&service);
            let Some(spec) = self.specs.get(effective) else {
                continue;
            };
            let Some(revision) = self.store.revision(service.id, effective) else {
                continue;
            };
            if !uses_old(spec) {
                continue;
            }
            if spec.mode.is_job() {
                // A new revision would run the job again.
                let (job, name) = (&service.name, &object.name);
                let message =
                    format!("job {job} was not changed: update it to run it again with {name}");
                warnings.push(Warning::new(WarningCode::JobNotUpdated, message));
                continue;
            }
            let spec_json = spec::with_replaced_file_refs(
                &open_spec(revision, self.keyring)?,
                object.kind,
                old,
                (object.public_id(), &object.name),
            );
            let write = self.update(
                service.id,
                None,
                spec_json,
                None,
                Some(object.public_id()),
                now,
            )?;
            changes.extend(write.changes);
            warnings.extend(write.warnings);
        }
        warnings.sort_by(|a, b| a.message.cmp(&b.message));
        warnings.dedup();
        Ok((changes, warnings))
    }

    /// Returns the names of the services that use the object. As in Swarm, a secret or config is
    /// free as soon as no spec refers to it, but a network is in use while a task may need it.
    /// The stable revision of a canary release counts as a spec, because it still gets new tasks.
    pub fn services_using(&self, object: &Object) -> Vec<String> {
        let uses_object = |service: &&Service| {
            let mut revisions = BTreeSet::from([self.store.effective_revision(service)]);
            revisions.extend(self.stable_revision(service));
            if object.kind == ObjectKind::Network {
                let live_tasks = self
                    .store
                    .tasks_of(service.id)
                    .filter(|t| t.desired.is_live());
                revisions.extend(live_tasks.map(|t| t.revision).chain([service.current]));
                // A failing rollout would return to this revision.
                let rollout = self
                    .store
                    .rollout(service.id)
                    .filter(|r| r.to == service.current);
                revisions.extend(
                    rollout
                        .filter(|r| r.state.is_active() || r.state.is_paused())
                        .and_then(|r| r.from),
                );
            }
            let (specs, resolver) = (
                revisions.into_iter().filter_map(|id| self.specs.get(id)),
                Resolver::new(self.cluster, self.store),
            );
            specs
                .flat_map(|spec| resolver.objects(spec))
                .any(|used| used == (object.kind, object.id))
        };
        self.store
            .services()
            .filter(uses_object)
            .map(|service| service.name.clone())
            .collect()
    }

    fn assign_ports(
        &self,
        id: ServiceId,
        spec: &ServiceSpec,
        previous: &[PublishedPort],
    ) -> Result<Vec<PublishedPort>, RequestError> {
        let ports = assign_ports(
            id,
            &spec.ports,
            previous,
            self.store,
            self.specs,
            self.members,
        )?;
        check_cluster_ports(id, spec, &ports, self.store, self.specs)?;
        Ok(ports)
    }

    /// Checks that every object in the spec exists, and that the files are not too large together.
    /// `new_object` is an object that the same write creates.
    ///
    /// The id of a removed object does not refer to a new object of the same name, unless the
    /// `current` spec already has that id. This happens if the object lost to a concurrent creation.
    fn check_references(
        &self,
        spec: &ServiceSpec,
        current: Option<&ServiceSpec>,
        new_object: Option<PublicId>,
    ) -> Result<(), RequestError> {
        let current = current.map(|spec| &spec.task.container);
        for file in &spec.task.container.files {
            let is_known = current
                .is_some_and(|current| current.files.iter().any(|known| known.id == file.id));
            let object = self.store.object(file.kind, file.id.object());
            if new_object != Some(file.id)
                && !object.is_some_and(|object| is_known || object.public_id() == file.id)
            {
                return Err(RequestError::ReferenceNotFound {
                    kind: file.kind,
                    name: file.name.clone(),
                    id: file.id,
                });
            }
        }
        let files = spec
            .task
            .container
            .files
            .iter()
            .filter_map(|file| self.store.object(file.kind, file.id.object()));
        let bytes: usize = files.map(Object::content_len).sum();
        if bytes > MAX_SERVICE_FILE_BYTES {
            let reason = format!(
                "the secrets and configs have {bytes} bytes, more than the {MAX_SERVICE_FILE_BYTES} allowed"
            );
            return Err(RequestError::invalid_field(
                "TaskTemplate.ContainerSpec",
                reason,
            ));
        }
        for network in &spec.task.container.networks {
            let target = &network.target;
            let is_known = current.is_some_and(|current| {
                current.networks.iter().any(|known| known.target == *target)
            });
            let is_meant = |object: &Object| {
                object.name == *target || object.public_id().to_string() == *target
            };
            if !Resolver::new(self.cluster, self.store)
                .network(network)
                .is_some_and(|o| is_known || is_meant(o))
            {
                return Err(RequestError::not_found(
                    ObjectKind::Network,
                    &network.target,
                ));
            }
        }
        Ok(())
    }

    /// Returns a write of the service together with its existing revision. If this write overrides
    /// a concurrent removal of the service, the revision must survive too.
    fn rewrite_with_revision(&self, service: Service) -> ValidatedWrite {
        let revision = self.store.revision(service.id, service.current).cloned();
        write_service(service, revision)
    }

    fn find(&self, id: ServiceId, version: Option<Hlc>) -> Result<Service, RequestError> {
        let service = self
            .store
            .service(id)
            .ok_or_else(|| RequestError::not_found(ResourceKind::Service, id))?;
        if version.is_some() && version != self.store.index(&Key::Service(id)) {
            return Err(RequestError::OutOfSequence);
        }
        Ok(service.clone())
    }

    fn new_revision(&mut self, service: ServiceId, now: Now) -> RevisionId {
        // A new service does not continue the numbering of a removed service of the same name.
        let is_own = |r: &&Revision| {
            self.store
                .service(service)
                .is_some_and(|s| !s.is_revision_of_predecessor(r.id))
        };
        let used_numbers: Vec<u16> = self
            .store
            .revisions(service)
            .filter(is_own)
            .map(|r| r.id.number())
            .collect();
        let mut number = used_numbers
            .last()
            .copied()
            .unwrap_or_default()
            .wrapping_add(1);
        while number == 0 || used_numbers.contains(&number) {
            number = number.wrapping_add(1);
        }
        RevisionId {
            hlc: self.store.next_timestamp_with_counter(number, now),
            author: self.members.me(),
        }
    }
}

/// Returns the error for a change of a field that is fixed when the service is created.
fn immutable_field(field: &str, swarm_text: &str, reason: &str) -> RequestError {
    SpecError::new(field, reason)
        .in_swarm(SwarmError::Unimplemented, swarm_text)
        .into()
}

fn no_previous_spec(name: &str) -> RequestError {
    RequestError::NoPreviousSpec {
        service: name.to_owned(),
    }
}

/// Returns the record of a revision that was just made the service's current one.
fn current_revision(
    service: &Service,
    spec_json: String,
    env: Option<Sealed>,
    registry_auth: Option<Sealed>,
) -> Revision {
    let (id, service_public_id, created) = (service.current, service.public_id(), service.updated);
    Revision {
        service: service.id,
        service_public_id,
        id,
        spec_json,
        env,
        registry_auth,
        created,
        author: None,
    }
}

fn write_service(service: Service, revision: Option<Revision>) -> ValidatedWrite {
    let (id, key) = (service.public_id(), Key::Service(service.id));
    let revision = revision.map(|r| (Key::Revision(r.service, r.id), Some(Value::Revision(r))));
    let changes = revision
        .into_iter()
        .chain([(key.clone(), Some(Value::Service(service)))]);
    ValidatedWrite::new(id, key, changes.collect())
}
