//! Validation of the requests that change services.
//!
//! This file has the commands, and validates a creation and a removal. `update` validates an
//! update. They share the checks in `references` and `published_ports`, and the rules in
//! `revisions`. `object_users` finds and updates the services that use an object.
//!
//! A service's record names its `current` revision, which it should run, and the `previous` one,
//! which is the target of a [rollback](super::rollback).
//!
//! A service's id is derived from its name. A removed service of the same name, its *predecessor*,
//! thus had the same id. Its revisions are recognized by their age.
//!
//! The environment and the registry credentials are sealed.
//!
//! # Invariants
//!
//! - Every revision that a service's record names exists.
//! - The spec of a revision never changes. Only its registry credentials can be replaced.
//! - A service is newer than all revisions of its predecessor.

mod object_users;
mod published_ports;
mod references;
mod revisions;
mod update;

pub(super) use revisions::stable_revision;

use crate::features::backup_policies::labels::ineffective_backup_labels;
use crate::features::https::commands::routes::certificate_warnings;
use crate::features::https::commands::rules;
use crate::features::jobs::commands::{check_unowned, schedule_changes};
use crate::features::ports::private::absent_nodes_warning;
use crate::features::ports::restrictions::Exposure;
use crate::features::services::owned_jobs::HookAction;
use crate::features::trust::sealing::RevisionSealer;
use crate::features::volumes::commands::existing_bindings;
use crate::features::volumes::owners::Owners;
use crate::features::volumes::spec_changes::check_data;
use crate::features::volumes::standby;
use crate::features::volumes::writers::{Companions, check_writers};
use crate::machinery::command::definition::{Definition, QueueSubject, ReplyKind};
use crate::machinery::command::pins::PinTarget;
use crate::machinery::permissions::Subject;
use crate::machinery::planning::node_infos;
use crate::machinery::trial::Trial;
use crate::machinery::write::ValidatedWrite;
use crate::state::cluster::{Changes, ClusterState, Members, SpecCache};
use crate::state::io::{RequestError, ResourceKind, Warning, WarningCode};
use peer_crypto::Keyring;
use peer_model::ids::{ClusterId, NodeId, ServiceId};
use peer_model::injected_bugs::{Bug, is_injected};
use peer_model::record::{Hlc, Key, Value};
use peer_model::services::{Restriction, Revision, Service};
use peer_model::spec::{self, ServiceSpec, SpecError};
use peer_model::time::{Now, WallTime};
use peer_model::trust::access::ClientRole;
use peer_model::trust::sealed::Sealed;
use peer_scheduler::NodeInfo;
use peer_store::Store;
use std::collections::BTreeMap;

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
        let bindings = existing_bindings(existing_volumes, context.cluster, context.now.wall)?;
        Ok(write.with(bindings, Vec::new()))
    })
    .open_to(ClientRole::Deploy, [Subject::Spec(spec_json)])
    .queueable(move |cluster| {
        let name = spec::parse(spec_json)?.name;
        let id = ServiceId::from_name(cluster.id, &name);
        Ok(QueueSubject::new(name, Key::Service(id)))
    })
    .with_reply(ReplyKind::Service)
    .confidential()
}

/// Defines the replacement of a service's spec, which also binds its `existing_volumes`.
pub fn define_update<'a>(
    id: ServiceId,
    version: Option<Hlc>,
    spec_json: &'a str,
    auth: Option<&'a str>,
    existing_volumes: &'a [(String, NodeId)],
) -> Definition<'a> {
    Definition::new("service.update", move |context| {
        let now = context.now;

        // The checks of the new mounts depend on where their data is.
        let mut trial = Trial::new(context.cluster);
        trial.apply(existing_bindings(
            existing_volumes,
            trial.cluster,
            now.wall,
        )?);

        let auth = auth.map(str::to_owned);
        let mut validator = ServiceValidator::new(trial.cluster);
        let write = validator.update(id, version, spec_json.to_owned(), auth, None, now)?;
        Ok(write.with(trial.into_changes(), Vec::new()))
    })
    .open_to(
        ClientRole::Deploy,
        [Subject::Service(id), Subject::Spec(spec_json)],
    )
    .pinned_to(PinTarget::Service(id).unless_versioned(version))
    .queueable(move |cluster| Ok(queue_subject(id, &cluster.store)))
    .with_reply(ReplyKind::Service)
    .confidential()
}

/// Returns the subject of a queued command for an existing service.
pub(crate) fn queue_subject(id: ServiceId, store: &Store) -> QueueSubject {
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
    /// False after [`Self::skip_hooks`].
    pub(crate) runs_hooks: bool,
    companions: Companions,
}

/// A requested spec in the form in which it is stored, with a placeholder for the environment.
/// Specs and credentials are compared in this form.
pub(crate) struct StoredSpec {
    parsed: ServiceSpec,
    /// The hook with its real steps, which `parsed` may lack.
    hook: Option<spec::PreStart>,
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
            runs_hooks: true,
            companions: Companions::None,
        }
    }

    /// Like [`Self::new`], for a write of a release.
    pub fn for_release(cluster: &'a mut ClusterState) -> Self {
        Self {
            companions: Companions::OwnStack,
            ..Self::new(cluster)
        }
    }

    pub(super) fn owners(&self) -> Owners<'_> {
        Owners {
            store: self.store,
            specs: self.specs,
            nodes: &self.nodes,
        }
    }

    /// Makes new revisions start without their pre-start hooks, because those have run before.
    pub fn skip_hooks(&mut self) {
        self.runs_hooks = false;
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
        rules::check_new_name(&spec, self.store, self.specs)?;
        check_writers(&spec, None, self.companions, self.owners())?;
        check_data(&spec, None, self.store, self.specs)?;
        standby::nodes::check_label(&spec, None, None, self.store, &self.nodes)?;
        warnings.extend(certificate_warnings(
            id, &spec, self.store, self.specs, now.wall,
        ));
        warnings.extend(rules::unguarded_warning(&[], &spec.routes));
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
        let action = self.hook_action(&service, None, &new.parsed);
        let write = self.write_revision(service, new, action, now)?;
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
        let mut hook = new.hook.clone();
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
        let hook = spec.pre_start.clone();
        let (json, env) = sealer.seal_spec(spec_json, &spec.task.container.env)?;

        // Parsing again also checks that the placeholder has not pushed the spec over a limit.
        let parsed = if env.is_some() || spec::has_placeholder(&json) {
            spec::parse(&json)?
        } else {
            spec
        };

        Ok(StoredSpec {
            parsed,
            hook,
            json,
            env,
            registry_auth: sealer.seal_auth(auth)?,
        })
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
