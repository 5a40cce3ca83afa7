//! Validation of the requests that change services.
//!
//! A service's record names its `current` revision, which it should run, and the `previous` one,
//! which is the target of a [rollback](super::rollback).
//!
//! A service's id is derived from its name. A removed service of the same name, its *predecessor*,
//! thus had the same id. Its revisions are recognized by their age.
//!
//! A *revision* is one version of the spec, and a *rollout* replaces the tasks with those of
//! another revision. During a canary release, the *stable* revision keeps running beside the new
//! one. The environment and the registry credentials are *sealed*: encrypted under the cluster key.
//!
//! A *hook* is a pre-start job that must succeed before the tasks of a revision start. Hooks and
//! one-off commands run as internal jobs, which their service *owns*. A *restriction* is a change
//! that removes a published port or changes who may reach a private one. A *dynamic* port has an
//! automatically assigned number. After its removal it is *retired*: the number stays reserved for
//! a rollback until the service has converged.
//!
//! # Invariants
//!
//! - Every revision that a service's record names exists.
//! - The spec of a revision never changes. Only its registry credentials can be replaced.
//! - A service is newer than all revisions of its predecessor.

use crate::backups::conditions::ineffective_backup_labels;
use crate::canary::commands::{check_running_tasks, check_stable_ports};
use crate::cluster::references::Resolver;
use crate::cluster::{Changes, ClusterState, Members, SpecCache};
use crate::command::definition::{Definition, QueueSubject, ReplyKind};
use crate::command::pins::PinTarget;
use crate::command::write::ValidatedWrite;
use crate::https::commands::routes::{
    RouteCheck, certificate_warnings, changed_target_warning, shared_route_warning,
};
use crate::io::{RequestError, ResourceKind, Warning, WarningCode};
use crate::jobs::commands::{check_unowned, schedule_changes, unscheduled_warning};
use crate::jobs::owned::{HookAction, idle_hook_warning};
use crate::planning::node_infos;
use crate::ports::commands::{assign_ports, check_cluster_ports};
use crate::ports::private::{absent_nodes_warning, check_rollback_target, opening_warning};
use crate::ports::published::{dynamic_ports, reserved_ports};
use crate::ports::restrictions::Exposure;
use crate::trust::sealing::{RevisionSealer, open_spec};
use crate::volumes::commands::bind_existing;
use crate::volumes::spec_changes::{check_data, release_disowned};
use crate::volumes::writers::check_writers;
use peer_crypto::Keyring;
use peer_model::ids::{ClusterId, NodeId, ObjectId, PublicId, ServiceId};
use peer_model::images::ImageRef;
use peer_model::injected_bugs::{Bug, is_injected};
use peer_model::limits::MAX_SERVICE_FILE_BYTES;
use peer_model::record::{Hlc, Key, RevisionId, Value};
use peer_model::secrets::{FileRef, NetworkRef, Object, ObjectKind};
use peer_model::services::rollout::{Rollout, RolloutState};
use peer_model::services::{Restriction, Revision, Service};
use peer_model::spec::{self, PublishedPort, ServiceSpec, SpecError, SwarmError};
use peer_model::time::{Now, WallTime};
use peer_model::trust::sealed::Sealed;
use peer_scheduler::NodeInfo;
use peer_store::Store;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

/// Defines the creation of a service, which also binds its `existing_volumes`.
pub fn define_create<'a>(
    spec_json: &'a str,
    auth: Option<&'a str>,
    existing_volumes: &'a [(String, NodeId)],
) -> Definition<'a> {
    Definition::new("service.create", move |context| {
        let auth = auth.map(str::to_owned);
        let mut validator = ServiceValidator::new(context.cluster);
        let write = validator.create(spec_json.to_owned(), auth, context.now)?;
        bind_existing(
            write,
            existing_volumes.to_vec(),
            context.cluster,
            context.now.wall,
        )
    })
    .queueable(move |cluster| {
        let name = spec::parse(spec_json)?.name;
        let id = ServiceId::from_name(cluster.id, &name);
        Ok(QueueSubject::new(name, Key::Service(id)))
    })
    .with_reply(ReplyKind::Service)
    .confidential()
}

/// Defines the replacement of a service's spec.
pub fn define_update<'a>(
    id: ServiceId,
    version: Option<Hlc>,
    spec_json: &'a str,
    auth: Option<&'a str>,
) -> Definition<'a> {
    Definition::new("service.update", move |context| {
        let auth = auth.map(str::to_owned);
        let mut validator = ServiceValidator::new(context.cluster);
        validator.update(id, version, spec_json.to_owned(), auth, None, context.now)
    })
    .pinned_to(PinTarget::Service(id).unless_versioned(version))
    .queueable(move |cluster| Ok(queue_subject(id, &cluster.store)))
    .with_reply(ReplyKind::Service)
    .confidential()
}

/// Defines the removal of a service. If `created` is given, the service must have that creation
/// time, so that the request does not remove a later service of the same name.
pub fn define_remove(id: ServiceId, created: Option<WallTime>) -> Definition<'static> {
    Definition::new("service.remove", move |context| {
        ServiceValidator::new(context.cluster).remove(id, created)
    })
    .queueable(move |cluster| Ok(queue_subject(id, &cluster.store)))
}

/// Returns the subject of a queued command for an existing service.
pub(super) fn queue_subject(id: ServiceId, store: &Store) -> QueueSubject {
    let service = store.service(id);
    let name = service.map_or_else(|| id.to_string(), |service| service.name.clone());
    QueueSubject::new(name, Key::Service(id))
}

/// Turns changes of services into writes.
pub struct ServiceValidator<'a> {
    pub(crate) cluster: ClusterId,
    /// Mutable only to allocate the timestamps of new revisions.
    pub(crate) store: &'a mut Store,
    pub(crate) specs: &'a SpecCache,
    members: &'a Members,
    pub(crate) keyring: &'a Keyring,
    pub(super) nodes: BTreeMap<NodeId, NodeInfo>,
}

/// A requested spec in the form in which it is stored, with a placeholder for the environment.
/// Specs and credentials are compared in this form.
pub(crate) struct StoredSpec {
    parsed: ServiceSpec,
    json: String,
    env: Option<Sealed>,
    registry_auth: Option<Sealed>,
}

impl<'a> ServiceValidator<'a> {
    /// Borrows what is needed to validate one request.
    pub fn new(cluster: &'a mut ClusterState) -> Self {
        let nodes = node_infos(cluster);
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
            nodes,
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
        if let Some(warning) = self.missing_workers_warning(&spec) {
            warnings.push(warning);
        }
        warnings.extend(label_warnings(&spec, None, self.store)?);

        let id = ServiceId::from_name(self.cluster, &spec.name);
        if self.store.service(id).is_some() {
            return Err(RequestError::already_exists(
                ResourceKind::Service,
                &spec.name,
            ));
        }
        self.check_references(&spec, None, None)?;
        warnings.extend(check_writers(
            &spec,
            None,
            self.store,
            self.specs,
            self.keyring,
            &self.nodes,
        )?);
        check_data(&spec, None, self.store, self.specs)?;
        warnings.extend(certificate_warnings(
            id, &spec, self.store, self.specs, now.wall,
        ));
        let ports = self.assign_ports(id, &spec, &[])?;
        let new = self.seal(id, spec, spec_json, auth)?;

        let created = self.creation_time(id, now.wall);
        let private_ports =
            Exposure::default().restricted_ports(&Exposure::new(&new.parsed, &ports));
        let current = self.new_revision(
            id,
            Now {
                wall: created,
                ..now
            },
        );
        let service = Service {
            updated: now.wall,
            restriction: Restriction::after(None, private_ports, created),
            ports,
            ..Service::new(id, new.parsed.name.clone(), current, created)
        };

        let runs = schedule_changes(&service, None, &new.parsed, self.store, now.wall);
        let write = self.write_revision(service, new, HookAction::Run, now)?;
        Ok(write.with(runs, warnings))
    }

    /// Returns the write of `service` with its new current revision, and of the runs of its hook.
    fn write_revision(
        &mut self,
        mut service: Service,
        new: StoredSpec,
        action: HookAction,
        now: Now,
    ) -> Result<ValidatedWrite, RequestError> {
        let mut hook = new.parsed.pre_start.clone();
        for step in hook.iter_mut().flat_map(|hook| &mut hook.steps) {
            *step = step.pinned_like(&new.parsed);
        }
        let revision = current_revision(&service, new);

        let runs = match (action, hook) {
            (HookAction::Run, Some(hook)) => {
                self.queue_pre_start(&mut service, &revision, &hook, now)?
            }
            (HookAction::Keep, _) => Changes::new(),
            _ => self.drop_pre_start(&mut service, now.wall),
        };

        Ok(write_service(service, Some(revision)).with(runs, Vec::new()))
    }

    /// Returns the creation time of a new service. The last tasks of its predecessor may still need
    /// their revisions, so the time is later than all of those.
    pub(crate) fn creation_time(&self, id: ServiceId, now: WallTime) -> WallTime {
        let times = self
            .store
            .revisions(id)
            .map(|revision| revision.id.hlc.wall());
        match times.max() {
            Some(latest) => now.max(WallTime(latest.0 + 1)),
            None => now,
        }
    }

    /// Seals the environment and the credentials of a requested spec.
    pub(crate) fn seal(
        &self,
        service: ServiceId,
        spec: ServiceSpec,
        spec_json: String,
        auth: Option<String>,
    ) -> Result<StoredSpec, RequestError> {
        let sealer = RevisionSealer {
            service,
            store: self.store,
            keyring: self.keyring,
        };
        let (json, env) = sealer.seal_spec(spec_json, &spec.task.container.env)?;

        // Parsing again also checks that the placeholder has not pushed the spec over a limit.
        let parsed = if env.is_some() {
            spec::parse(&json)?
        } else {
            spec
        };

        Ok(StoredSpec {
            parsed,
            json,
            env,
            registry_auth: sealer.seal_auth(auth)?,
        })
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
        let mut service = self.find_unowned(id, version)?;
        let old_spec = self.specs.get(service.current).map(Arc::as_ref);

        let (spec, mut warnings) = spec::parse_with_warnings(&spec_json)?;
        check_immutable_fields(&service, old_spec, &spec)?;
        let about_labels = label_warnings(&spec, old_spec, self.store)?;

        // Check the spec against the other records: objects, volumes, routes and ports.
        self.check_references(&spec, old_spec, new_object)?;
        warnings.extend(check_writers(
            &spec,
            old_spec,
            self.store,
            self.specs,
            self.keyring,
            &self.nodes,
        )?);
        check_data(&spec, Some(&service), self.store, self.specs)?;
        let released = release_disowned(&spec, &service, self.store, self.specs);
        warnings.extend(certificate_warnings(
            id, &spec, self.store, self.specs, now.wall,
        ));
        warnings.extend(shared_route_warning(id, &spec, self.store, self.specs));
        warnings.extend(old_spec.and_then(|old| changed_target_warning(old, &spec)));
        let ports = self.assign_ports(id, &spec, &self.own_ports(&service))?;

        // The remaining checks compare the spec with stored revisions, so it needs their form.
        let new = self.seal(id, spec, spec_json, auth)?;
        let stable = self.stable_revision(&service);
        check_running_tasks(&service, &new.parsed, self.store, self.specs)?;
        check_stable_ports(
            &service,
            stable,
            &new.parsed,
            &ports,
            self.store,
            self.specs,
        )?;
        let is_same_spec = false;
        let target = self.rollback_target(&service, is_same_spec);
        check_rollback_target(
            &service,
            target,
            &new.parsed,
            &ports,
            self.store,
            self.specs,
        )?;

        // Do not repeat the warnings that were already reported for the old spec.
        self.drop_known_warnings(&mut warnings, id, service.current);
        let old_lacked_workers =
            old_spec.is_some_and(|old| self.missing_workers_warning(old).is_some());
        if !old_lacked_workers && let Some(warning) = self.missing_workers_warning(&new.parsed) {
            warnings.push(warning);
        }

        // These are repeated, because `docker stack deploy` prints the warnings of updates only.
        warnings.extend(about_labels);
        warnings.extend(self.change_access(&mut service, &new.parsed, &ports, now));

        service.retired_ports = self.retired_ports(&service, &new.parsed, &ports);
        service.ports = ports;
        service.before_last_write = Some(service.current);
        service.updated = now.wall;

        let action = self.hook_action(&service, old_spec, &new.parsed);
        warnings.extend(idle_hook_warning(old_spec, &new.parsed, action));
        warnings.extend(unscheduled_warning(old_spec, &new.parsed));
        let runs = schedule_changes(&service, old_spec, &new.parsed, self.store, now.wall);

        let write = self.write_update(service, new, action, now)?;
        Ok(write.with(runs, warnings).with(released, Vec::new()))
    }

    /// Returns the write of a valid update. It has a new revision only if the update needs one.
    fn write_update(
        &mut self,
        mut service: Service,
        mut new: StoredSpec,
        action: HookAction,
        now: Now,
    ) -> Result<ValidatedWrite, RequestError> {
        let old = self.store.revision(service.id, service.current);

        // An update without credentials keeps the old ones, but only for the same registry. An
        // engine sends them to whichever registry the image names.
        let old_spec = self.specs.get(service.current);
        let has_other_registry = old_spec.is_some_and(|old| registry(old) != registry(&new.parsed));
        if new.registry_auth.is_none() && !has_other_registry {
            new.registry_auth = old.and_then(|old| old.registry_auth.clone());
        }

        // The parsed specs are compared, because the docker CLI re-encodes the JSON that it read.
        let is_same_spec = self.specs.get(service.current).map(Arc::as_ref) == Some(&new.parsed);

        // A new revision retries a failed update. It also runs a job again, as every update does in
        // Swarm. In all other cases, an update may get by with the existing revision.
        let runs_job = new.parsed.mode.is_job() && new.parsed.schedule.is_none();
        let runs_again = self.has_failed_update(&service) || runs_job || action == HookAction::Run;
        if !runs_again && let Some(old) = old {
            // An update that changes nothing keeps the rollback target.
            let is_same_auth = old.registry_auth == new.registry_auth;
            if is_same_auth && old.spec_json == new.json {
                return Ok(write_service(service, None));
            }

            // New credentials alone create no revision, because they affect only future pulls.
            if !is_same_auth && is_same_spec {
                let revision = Revision {
                    registry_auth: new.registry_auth,
                    ..old.clone()
                };
                return Ok(write_service(service, Some(revision)));
            }
        }

        // A revision whose hook has not succeeded is no rollback target.
        if !self.awaits_pre_start(&service) {
            service.previous = Some(self.rollback_target(&service, is_same_spec));
        }
        service.blocked_revisions = self.store.blocked_revisions(&service);
        if action == HookAction::Keep {
            service.pre_start = service.requested_hook();
        }
        service.current = self.new_revision(service.id, now);
        service.rolled_back = false;
        service.rejection = None;

        self.write_revision(service, new, action, now)
    }

    /// Returns the rollout of the service's current revision, if it has started.
    fn current_rollout(&self, service: &Service) -> Option<&Rollout> {
        let rollout = self.store.rollout(service.id)?;
        (rollout.to == service.current).then_some(rollout)
    }

    /// Returns true if the latest update was paused or rolled back.
    fn has_failed_update(&self, service: &Service) -> bool {
        if service.rejection.is_some() {
            return true;
        }

        self.current_rollout(service)
            .is_some_and(|rollout| rollout.state.is_paused() || rollout.state.is_rollback())
    }

    /// Returns the revision to which a rollback returns after an update of `service`.
    ///
    /// `is_same_spec` is true if the update repeats the current spec.
    pub(crate) fn rollback_target(&self, service: &Service, is_same_spec: bool) -> RevisionId {
        if self.awaits_pre_start(service) {
            return service.previous.unwrap_or(service.current);
        }

        // A paused update or a canary release never completed, so the target is the revision that
        // ran before it.
        let before_pause = self
            .current_rollout(service)
            .filter(|rollout| rollout.state == RolloutState::Paused)
            .and_then(|rollout| rollout.from);
        if let Some(last_working) = before_pause.or_else(|| self.stable_revision(service))
            && self.store.revision(service.id, last_working).is_some()
        {
            return last_working;
        }

        // A retry with the same spec keeps the target, so that a rollback skips both attempts.
        if is_same_spec && let Some(previous) = service.previous {
            return previous;
        }

        service.current
    }

    /// Returns the stable revision of a canary release that is in its steps. It is the rollback
    /// target, even if the service was scaled or updated again since the release began.
    pub(super) fn stable_revision(&self, service: &Service) -> Option<RevisionId> {
        let rollout = self.store.rollout(service.id)?;
        if rollout.active_canary().is_none() || service.rolled_back {
            return None;
        }

        rollout
            .from
            .filter(|from| !service.is_revision_of_predecessor(*from))
    }

    /// Removes those `warnings` that the spec of the revision `old` causes too.
    fn drop_known_warnings(
        &self,
        warnings: &mut Vec<Warning>,
        service: ServiceId,
        old: RevisionId,
    ) {
        if warnings.is_empty() {
            return;
        }

        if let Some(revision) = self.store.revision(service, old)
            && let Ok(json) = open_spec(revision, self.keyring)
            && let Ok((_, known)) = spec::parse_with_warnings(&json)
        {
            let known: BTreeSet<String> =
                known.into_iter().map(|warning| warning.message).collect();
            warnings.retain(|warning| !known.contains(&warning.message));
        }
    }

    /// Sets the restriction of the otherwise unchanged `service` for a change to `new` and its
    /// `ports`. Returns the warnings about ports that the change opens or cannot close everywhere.
    pub(super) fn change_access(
        &self,
        service: &mut Service,
        new: &ServiceSpec,
        ports: &[PublishedPort],
        now: Now,
    ) -> Vec<Warning> {
        let old = service.current;
        let mut warnings = Vec::from_iter(opening_warning(service, old, new, ports, self.specs));

        let before = self.specs.exposure(service, old);
        let restricted = before.restricted_ports(&Exposure::new(new, ports));
        warnings.extend(absent_nodes_warning(&restricted, self.members, self.store));

        let next = Restriction::after(service.restriction.as_ref(), restricted, now.wall);
        if next.is_some() {
            service.restriction = next;
        }

        warnings
    }

    /// Returns a warning if the spec requires a worker, but the cluster has none.
    fn missing_workers_warning(&self, spec: &ServiceSpec) -> Option<Warning> {
        if self.members.detector.worker_count() > 0 {
            return None;
        }

        let constraints = &spec.task.placement.constraints;
        let constraint = constraints
            .iter()
            .find(|constraint| requires_worker(constraint))?;
        let reason = format!(
            "the cluster has no workers, so {constraint} matches all nodes; the tasks move when \
             the first worker joins"
        );
        Some(Warning::for_field(
            WarningCode::NoEffect,
            "TaskTemplate.Placement.Constraints",
            &reason,
        ))
    }

    /// Validates the removal of a service.
    pub fn remove(
        &self,
        id: ServiceId,
        created: Option<WallTime>,
    ) -> Result<ValidatedWrite, RequestError> {
        let service = self.find(id, None)?;
        if created.is_some_and(|created| created != service.created) {
            return Err(RequestError::not_found(
                ResourceKind::Service,
                &service.name,
            ));
        }

        // A later service of the same name must not inherit these.
        let dependents = [Key::Rebalance(id), Key::CanaryCommand(id)];
        let mut deletions: Changes = dependents
            .into_iter()
            .filter(|key| self.store.get(key).is_some())
            .map(|key| (key, None))
            .collect();
        deletions.extend(self.removal_of_runs(&service)?);

        // No record remains to track the removal of the ports, so this warning is the only report.
        let exposure = self.specs.exposure(&service, service.current);
        let removed = exposure.restricted_ports(&Exposure::default());
        let warning = absent_nodes_warning(&removed, self.members, self.store);

        let write = ValidatedWrite::delete(service.public_id(), Key::Service(id));
        Ok(write.with(deletions, Vec::from_iter(warning)))
    }

    /// Updates every service that uses one of the `old` objects to use `object`, which is created
    /// in the same write.
    pub fn switch_to_object(
        &mut self,
        old: &BTreeSet<ObjectId>,
        object: &Object,
        now: Now,
    ) -> Result<(Changes, Vec<Warning>), RequestError> {
        let mut changes = Vec::new();
        let mut warnings = Vec::new();

        let services: Vec<Service> = self.store.services().cloned().collect();
        for service in services {
            // The next run of a hook or a command gets its secrets from the owner.
            if service.owner.is_some() {
                continue;
            }

            let stable_spec = self
                .stable_revision(&service)
                .and_then(|id| self.specs.get(id));
            if stable_spec.is_some_and(|spec| uses_file(spec, object.kind, old)) {
                warnings.push(stable_revision_warning(&service, object));
            }

            let Some(spec) = self.specs.get(service.current) else {
                continue;
            };
            let Some(revision) = self.store.revision(service.id, service.current) else {
                continue;
            };
            if !uses_file(spec, object.kind, old) {
                continue;
            }

            // A new revision would run the job again.
            if spec.mode.is_job() && spec.schedule.is_none() {
                warnings.push(job_warning(&service, object));
                continue;
            }

            let spec_json = spec::with_replaced_file_refs(
                &open_spec(revision, self.keyring)?,
                object.kind,
                old,
                (object.public_id(), &object.name),
            );
            let new_object = Some(object.public_id());
            let write = self.update(service.id, None, spec_json, None, new_object, now)?;
            changes.extend(write.changes);
            warnings.extend(write.warnings);
        }

        warnings.sort_by(|a, b| a.message.cmp(&b.message));
        warnings.dedup();
        Ok((changes, warnings))
    }

    /// Returns the names of the services that use the object.
    pub fn services_using(&self, object: &Object) -> Vec<String> {
        self.store
            .services()
            .filter(|service| self.uses_object(service, object))
            .map(|service| service.name.clone())
            .collect()
    }

    fn uses_object(&self, service: &Service, object: &Object) -> bool {
        let resolver = Resolver::new(self.cluster, self.store);
        self.revisions_in_use(service, object.kind)
            .into_iter()
            .filter_map(|id| self.specs.get(id))
            .flat_map(|spec| resolver.objects(spec))
            .any(|used| used == (object.kind, object.id))
    }

    /// Returns the revisions of a service whose objects of `kind` must not be removed.
    fn revisions_in_use(&self, service: &Service, kind: ObjectKind) -> BTreeSet<RevisionId> {
        let unfinished = self
            .store
            .job_runs(service)
            .into_iter()
            .flat_map(|runs| runs.unfinished());
        let mut revisions: BTreeSet<RevisionId> = unfinished.map(|run| run.revision).collect();

        // An owned job never runs a revision again.
        if service.owner.is_some() {
            return revisions;
        }

        revisions.insert(service.current);

        // Until its hook has succeeded, the service gets new tasks of its previous revision.
        if self.awaits_pre_start(service) {
            revisions.extend(service.previous);
        }

        // The stable revision of a canary release still gets new tasks.
        if let Some(stable) = self.stable_revision(service) {
            revisions.insert(stable);
        }

        // As in Swarm, a secret or config is free as soon as no spec refers to it, but a network is
        // in use while a task may need it.
        if kind != ObjectKind::Network {
            return revisions;
        }

        for task in self.store.tasks_of(service.id) {
            if task.desired.is_live() {
                revisions.insert(task.revision);
            }
        }

        // An unfinished rollout may still return to the revision that it started from.
        if let Some(rollout) = self.current_rollout(service)
            && (rollout.state.is_active() || rollout.state.is_paused())
            && let Some(from) = rollout.from
        {
            revisions.insert(from);
        }
        revisions
    }

    /// Returns the ports that the service publishes, followed by those that are reserved for it.
    pub(super) fn own_ports(&self, service: &Service) -> Vec<PublishedPort> {
        let mut ports = service.ports.clone();
        ports.extend_from_slice(reserved_ports(service, self.store));
        ports
    }

    /// Returns the service's retired ports after a change to the spec `new`, which publishes
    /// `new_ports`.
    pub(super) fn retired_ports(
        &self,
        service: &Service,
        new: &ServiceSpec,
        new_ports: &[PublishedPort],
    ) -> Vec<PublishedPort> {
        let mut candidates = reserved_ports(service, self.store).to_vec();
        if let Some(old) = self.specs.get(service.current) {
            candidates.extend(dynamic_ports(&old.ports, &service.ports));
        }

        // The ports that stay dynamic are not retired, and no port is retired twice.
        let key = |port: &PublishedPort| (port.protocol, port.published, port.target);
        let mut known: BTreeSet<_> = dynamic_ports(&new.ports, new_ports)
            .iter()
            .map(key)
            .collect();
        let mut retired = Vec::new();
        for port in candidates {
            let is_new = known.insert(key(&port));
            if is_new {
                retired.push(port);
            }
        }
        retired
    }

    /// Validates the spec's ports and routes, and returns the ports with their numbers. `previous`
    /// are the ports that the service publishes now.
    pub(super) fn assign_ports(
        &self,
        id: ServiceId,
        spec: &ServiceSpec,
        previous: &[PublishedPort],
    ) -> Result<Vec<PublishedPort>, RequestError> {
        let ports = assign_ports(id, &spec.ports, previous, self.store, self.members)?;
        check_cluster_ports(id, spec, &ports, self.store, self.specs)?;

        let routes = RouteCheck {
            id,
            spec,
            ports: &ports,
            store: self.store,
            specs: self.specs,
        };
        routes.run()?;
        Ok(ports)
    }

    /// Checks that every object in the spec exists, and that the files are not too large together.
    /// `new_object` is an object that the same write creates.
    ///
    /// The id of a removed object does not refer to a new object of the same name. The exception is
    /// an id that the `old` spec already has: see [`super::migration`].
    pub(super) fn check_references(
        &self,
        spec: &ServiceSpec,
        old: Option<&ServiceSpec>,
        new_object: Option<PublicId>,
    ) -> Result<(), RequestError> {
        let container = &spec.task.container;

        for file in &container.files {
            if new_object != Some(file.id) && !self.file_exists(file, old) {
                return Err(RequestError::ReferenceNotFound {
                    kind: file.kind,
                    name: file.name.clone(),
                    id: file.id,
                });
            }
        }
        self.check_total_size(&container.files)?;

        for network in &container.networks {
            if !self.network_exists(network, old) {
                return Err(RequestError::not_found(
                    ObjectKind::Network,
                    &network.target,
                ));
            }
        }
        Ok(())
    }

    fn file_exists(&self, file: &FileRef, old: Option<&ServiceSpec>) -> bool {
        let Some(object) = self.store.object(file.kind, file.id.object()) else {
            return false;
        };

        let mut old_files = old.into_iter().flat_map(|old| &old.task.container.files);
        object.public_id() == file.id || old_files.any(|known| known.id == file.id)
    }

    fn network_exists(&self, network: &NetworkRef, old: Option<&ServiceSpec>) -> bool {
        let resolver = Resolver::new(self.cluster, self.store);
        let Some(object) = resolver.network(network) else {
            return false;
        };

        let target = &network.target;
        if object.name == *target || object.public_id().to_string() == *target {
            return true;
        }

        let mut old_networks = old.into_iter().flat_map(|old| &old.task.container.networks);
        old_networks.any(|known| known.target == *target)
    }

    fn check_total_size(&self, files: &[FileRef]) -> Result<(), RequestError> {
        let bytes: usize = files
            .iter()
            .filter_map(|file| self.store.object(file.kind, file.id.object()))
            .map(Object::content_len)
            .sum();
        if bytes <= MAX_SERVICE_FILE_BYTES {
            return Ok(());
        }

        let reason = format!(
            "the secrets and configs have {bytes} bytes, more than the {MAX_SERVICE_FILE_BYTES} \
             allowed"
        );
        Err(RequestError::invalid_field(
            "TaskTemplate.ContainerSpec",
            reason,
        ))
    }

    /// Returns an existing service. Fails if `version` is given and is not the stored version.
    fn find(&self, id: ServiceId, version: Option<Hlc>) -> Result<Service, RequestError> {
        let Some(service) = self.store.service(id) else {
            return Err(RequestError::not_found(ResourceKind::Service, id));
        };
        let is_stale = version.is_some() && version != self.store.index(&Key::Service(id));
        if is_stale && !is_injected(Bug::LastWriterWins) {
            return Err(RequestError::OutOfSequence);
        }

        Ok(service.clone())
    }

    /// Like [`Self::find`], but also fails for the job of a hook or a command.
    pub(crate) fn find_unowned(
        &self,
        id: ServiceId,
        version: Option<Hlc>,
    ) -> Result<Service, RequestError> {
        let service = self.find(id, version)?;
        check_unowned(&service, self.store)?;
        Ok(service)
    }

    /// Allocates the id of a new revision. The counter of its timestamp is the revision's number.
    pub(super) fn new_revision(&mut self, service: ServiceId, now: Now) -> RevisionId {
        self.new_revision_after(service, &[], now)
    }

    /// Like [`Self::new_revision`], for a write that already has the revisions `unwritten`.
    pub(crate) fn new_revision_after(
        &mut self,
        service: ServiceId,
        unwritten: &[RevisionId],
        now: Now,
    ) -> RevisionId {
        let mut used_numbers = self.revision_numbers(service);
        used_numbers.extend(unwritten.iter().map(|id| id.number()));

        // The numbers wrap around, and start at 1.
        let mut number = used_numbers.last().copied().unwrap_or(0).wrapping_add(1);
        while number == 0 || used_numbers.contains(&number) {
            number = number.wrapping_add(1);
        }

        RevisionId {
            hlc: self.store.next_version_with_counter(number, now),
            author: self.members.me(),
        }
    }

    /// Returns the numbers of a service's revisions, oldest first. A service does not continue the
    /// numbering of its predecessor.
    fn revision_numbers(&self, id: ServiceId) -> Vec<u16> {
        let Some(service) = self.store.service(id) else {
            return Vec::new();
        };

        self.store
            .revisions(id)
            .filter(|revision| !service.is_revision_of_predecessor(revision.id))
            .map(|revision| revision.id.number())
            .collect()
    }
}

/// Checks that an update keeps the service's name and its kind of mode.
fn check_immutable_fields(
    service: &Service,
    old: Option<&ServiceSpec>,
    new: &ServiceSpec,
) -> Result<(), RequestError> {
    if new.name != service.name {
        let reason = format!(
            "expected {}, found {}: create a new service instead",
            service.name, new.name
        );
        return Err(immutable_field(
            "Name",
            "renaming services is not supported",
            &reason,
        ));
    }

    // Only the variant is fixed. The number of replicas may change.
    if let Some(old) = old
        && std::mem::discriminant(&old.mode) != std::mem::discriminant(&new.mode)
    {
        let reason = "the mode cannot be changed: remove the service and create it again";
        return Err(immutable_field(
            "Mode",
            "service mode change is not allowed",
            reason,
        ));
    }

    Ok(())
}

/// Returns the warnings about labels that have no effect. Fails if the change introduces a label
/// that is misspelled or misplaced, or that promises a backup which cannot be made.
fn label_warnings(
    spec: &ServiceSpec,
    old: Option<&ServiceSpec>,
    store: &Store,
) -> Result<Vec<Warning>, SpecError> {
    let warnings = spec.check_label_keys(old)?;

    let known = old.and_then(|old| ineffective_backup_labels(old, store));
    if let Some(fault) = ineffective_backup_labels(spec, store)
        && known.as_ref() != Some(&fault)
    {
        let reason = format!("{}: {}", fault.cause, fault.fix);
        return Err(SpecError::new("Labels", reason));
    }
    Ok(warnings)
}

/// Returns true for `node.role == worker`, and for `node.role != ` any other role.
fn requires_worker(constraint: &spec::Constraint) -> bool {
    let names_worker = constraint.value.eq_ignore_ascii_case("worker");
    constraint.attribute == spec::NodeAttribute::Role && names_worker == constraint.equal
}

/// Returns true if the spec mounts one of the secrets or configs `ids`.
fn uses_file(spec: &ServiceSpec, kind: ObjectKind, ids: &BTreeSet<ObjectId>) -> bool {
    let mut files = spec.task.container.files.iter();
    files.any(|file| file.kind == kind && ids.contains(&file.id.object()))
}

/// Returns the warning that the stable revision of a canary release was not switched to `object`.
fn stable_revision_warning(service: &Service, object: &Object) -> Warning {
    let message = format!(
        "service {} has a canary release in progress, and its stable revision does not use {}: if \
         the release is aborted or rolled back, update the service to that version",
        service.name, object.name
    );
    Warning::new(WarningCode::General, message)
}

/// Returns the warning that a job was not switched to `object`.
fn job_warning(job: &Service, object: &Object) -> Warning {
    let message = format!(
        "job {} was not changed: update it to run it again with {}",
        job.name, object.name
    );
    Warning::new(WarningCode::JobNotUpdated, message)
}

/// Returns the error for a change of a field that is fixed when the service is created.
fn immutable_field(field: &str, swarm_text: &str, reason: &str) -> RequestError {
    SpecError::new(field, reason)
        .in_swarm(SwarmError::Unimplemented, swarm_text)
        .into()
}

fn registry(spec: &ServiceSpec) -> &str {
    ImageRef::parse(&spec.task.container.image).registry()
}

/// Returns the record of a revision that was just made the service's current one.
pub(crate) fn current_revision(service: &Service, spec: StoredSpec) -> Revision {
    Revision {
        service: service.id,
        service_public_id: service.public_id(),
        id: service.current,
        spec_json: spec.json,
        env: spec.env,
        registry_auth: spec.registry_auth,
        created: service.updated,
        author: None,
    }
}

/// Returns the write of a service. The revision comes first in the log, so a node that has the
/// service also has its spec.
pub(super) fn write_service(service: Service, revision: Option<Revision>) -> ValidatedWrite {
    let id = service.public_id();
    let key = Key::Service(service.id);

    let mut changes = Vec::new();
    if let Some(revision) = revision {
        let revision_key = Key::Revision(revision.service, revision.id);
        changes.push((revision_key, Some(Value::Revision(revision))));
    }
    changes.push((key.clone(), Some(Value::Service(service))));

    ValidatedWrite::new(id, key, changes)
}
