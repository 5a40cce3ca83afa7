//! The return of a service to an earlier spec. It runs no pre-start hook.

use super::Writer;
use super::harm::Harm;
use super::services::{api_spec, canonical_json, open_revision, service_change};
use crate::features::services::commands::ServiceValidator;
use crate::features::services::guards::{kept_guards, routes_with_newer_users};
use crate::state::cluster::ClusterState;
use crate::state::io::RequestError;
use peer_api_types::{ChangeAction, PortConfig, ServiceSpec};
use peer_model::jobs::PreStartState;
use peer_model::probes;
use peer_model::record::RevisionId;
use peer_model::services::Service;
use peer_model::spec::{PortOptions, Protocol, PublishedPort, parse_without_files};
use peer_model::stacks::{Failure, StepState, Verb};

/// The result of an attempt to return a service to an earlier spec.
pub enum Restoration {
    /// The service already has the spec, in this revision.
    Needless(RevisionId),
    /// The service was written.
    Done {
        revision: RevisionId,
        from: RevisionId,
    },
    /// The service was left as it is, because the earlier spec could do damage, such as repeating a
    /// migration.
    Harmful(Harm),
}

impl Writer<'_> {
    /// Rolls back the update of a step, after its release has failed or was cancelled. `before` is
    /// the revision that the update has replaced.
    pub fn revert_step(&mut self, position: usize, before: RevisionId) {
        let name = self.release.steps[position].name.clone();
        let remains = |reason: &str| StepState::NotReverted {
            before,
            reason: reason.to_owned(),
        };

        // The update's pre-start hook may or may not have done its work. After a rollback, the next
        // release would run it again without an operator's decision.
        if self.is_hook_outcome_unknown(&name) {
            let reason = "the outcome of its pre-start hook is unknown";
            self.release.steps[position].state = remains(reason);
            return;
        }

        self.release.steps[position].state = match self.restore_revision(&name, before) {
            Ok(Restoration::Needless(revision) | Restoration::Done { revision, .. }) => {
                StepState::Reverted(revision)
            }
            Ok(Restoration::Harmful(harm)) => remains(harm.reason()),
            Err(error) => {
                self.release.add_failure(Failure {
                    message: format!("the rollback of service {name} failed too: {error}"),
                    service: name,
                    ..Failure::default()
                });
                remains("its rollback was refused")
            }
        };
    }

    fn is_hook_outcome_unknown(&self, name: &str) -> bool {
        self.own_service(name).is_some_and(|deployed| {
            let state = self.cluster().store.pre_start_state(deployed.service);
            matches!(state, PreStartState::Unknown(_))
        })
    }

    /// Returns a service to the spec of one of its revisions, but keeps the *rotations* since then:
    /// the versions that an operator has created with `peer secret update` or `peer config update`.
    pub(super) fn restore_revision(
        &mut self,
        name: &str,
        revision: RevisionId,
    ) -> Result<Restoration, RequestError> {
        let old = self.record_of(name)?;
        let mut spec = api_spec(&open_revision(old.id, revision, self.cluster())?)?;

        // `selected` maps a manifest's name, such as `key`, to this release's version, such as
        // `key.v3`. In a revision, `key` means the first version, so the map must not apply.
        let selected = std::mem::take(&mut self.lookups().selected);
        let resolved = self.resolve(&mut spec);
        self.lookups().selected = selected;

        resolved?;
        self.restore(&old, spec)
    }

    /// Gives the service `old` an earlier `spec`. That is a rollback if a revision still has the
    /// spec, and otherwise an update.
    pub(super) fn restore(
        &mut self,
        old: &Service,
        mut spec: ServiceSpec,
    ) -> Result<Restoration, RequestError> {
        self.keep_guards(Some(old), &mut spec)?;

        let differences = self.differences_from(old.id, old.current, &spec)?;
        if differences.is_empty() {
            return Ok(Restoration::Needless(old.current));
        }

        let target = self.revision_with(old, &spec)?;
        let parsed = parse_without_files(spec.clone())?;
        if let Some(harm) = Harm::of(old, &parsed, target, self.cluster()) {
            return Ok(Restoration::Harmful(harm));
        }

        let (spec_json, _) = canonical_json(&spec)?;
        self.check_permitted(&spec_json)?;

        let mut validator = ServiceValidator::for_release(self.trial.cluster);
        validator.skip_hooks();
        // `None` after the id makes the write unconditional: there is no version to compare.
        let write = match target {
            Some(_) => validator.roll_back(old.id, None, target, self.now)?,
            None => {
                // The update has no new registry credentials, and creates no secret or config.
                validator.update(old.id, None, spec_json, None, None, self.now)?
            }
        };

        let name = &old.name;
        // The empty strings mean that the write concerns no part of the files, and that the plan
        // shows no reason apart from the differences.
        self.apply(write, service_change(Verb::RollBack, name), "")?;
        self.describe_service(ChangeAction::RollBack, name, "", differences);

        Ok(Restoration::Done {
            revision: self.record_of(name)?.current,
            from: old.current,
        })
    }

    /// Adds the restrictions in force to an earlier `spec`, each with a note. `service` is `None` if
    /// the rollback creates it again.
    pub(super) fn keep_guards(
        &mut self,
        service: Option<&Service>,
        spec: &mut ServiceSpec,
    ) -> Result<(), RequestError> {
        let ClusterState { store, specs, .. } = self.cluster();
        let earlier = parse_without_files(spec.clone())?;

        let guards = kept_guards(service, &earlier, &self.displaced, store, specs);
        let newer_users = routes_with_newer_users(&earlier, store, specs);

        for address in newer_users {
            let note = format!("the route for {address} keeps its current users and passwords");
            self.release.add_note(note);
        }

        let targets = Vec::from_iter(guards.iter().filter_map(|guard| guard.route_target));
        for guard in guards {
            self.release.add_note(format!(
                "{} stays restricted, because a rollback never widens access; to change that, deploy",
                guard.subject
            ));
            spec.labels_mut().insert(guard.key, guard.value);
        }

        for port in &earlier.ports {
            if port.protocol == Protocol::Tcp && targets.contains(&port.target) {
                self.release.add_note(format!(
                    "the container's port {} of {} stays unpublished, because it would bypass the \
                     rules of its route",
                    port.target, earlier.name
                ));
                unpublish(port, spec);
            }
        }
        Ok(())
    }

    /// Returns the revision to which an undo returns the service `name`, which a rollback has just
    /// moved away from the revision `from`. Returns `None` if the service had never run.
    ///
    /// An undo runs no hook either. If the hook of `from` has not succeeded, the target is
    /// the revision that the service was running instead.
    pub(super) fn undo_target(&self, name: &str, from: RevisionId) -> Option<RevisionId> {
        let service = self.own_service(name)?.service;

        let blocked = self.cluster().store.blocked_revisions(service);
        if blocked.iter().any(|entry| entry.revision == from) {
            probes::hit("a stack's rollback replaced a revision whose hook had not succeeded");
            return service.previous;
        }

        Some(from)
    }

    /// Returns a revision of `service` that has `spec`, and whose hook, if any, has succeeded.
    fn revision_with(
        &mut self,
        service: &Service,
        spec: &ServiceSpec,
    ) -> Result<Option<RevisionId>, RequestError> {
        let store = &self.cluster().store;
        let blocked = store.blocked_revisions(service);

        let mut candidates = Vec::from_iter(store.revisions(service.id).map(|it| it.id));
        // A predecessor is a removed service that had the same name, and thus the same id.
        candidates.retain(|id| !service.is_revision_of_predecessor(*id));
        candidates.retain(|id| blocked.iter().all(|entry| entry.revision != *id));

        // The usual target of a rollback comes first, and then the newest.
        candidates.sort_by_key(|id| Some(*id) == service.previous);
        for id in candidates.into_iter().rev() {
            if self.differences_from(service.id, id, spec)?.is_empty() {
                return Ok(Some(id));
            }
        }
        Ok(None)
    }
}

/// Removes a TCP port from `spec`, with its label.
fn unpublish(port: &PublishedPort, spec: &mut ServiceSpec) {
    let key = PortOptions::label_key(port.published, port.target);
    spec.labels_mut().remove(&key);

    let is_same = |other: &PortConfig| {
        let is_tcp = matches!(other.protocol, None | Some(peer_api_types::Protocol::Tcp));
        is_tcp && other.target() == port.target
    };
    if let Some(ports) = spec.endpoint_spec.as_mut().and_then(|it| it.ports.as_mut()) {
        ports.retain(|other| !is_same(other));
    }
}
