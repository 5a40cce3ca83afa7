//! Lookups of services, and of their revisions, rollouts, job runs and canary releases.
//!
//! A *migrated* service is stored in an earlier format, and lookups return its
//! [converted form](MigratedService). A *hook* is a job that must succeed before the tasks of a
//! revision start.
//!
//! An *owned* job is an internal service that runs a hook or a command for another service, its
//! *owner*.

use crate::records::KeyKind;
use crate::{MigratedService, Store};
use peer_model::canary::{CanaryCommand, CanaryReport};
use peer_model::ids::PublicId;
use peer_model::ids::{NodeId, ServiceId};
use peer_model::jobs::{JobRuns, PreStartRun, PreStartState};
use peer_model::record::{Hlc, Key, RevisionId, Value};
use peer_model::services::progress::Progress;
use peer_model::services::rebalance::Moves;
use peer_model::services::rebalance::Rebalance;
use peer_model::services::rollout::Rollout;
use peer_model::services::{BlockedRevision, Revision, Service};
use peer_model::spec::{Protocol, PublishMode};
use peer_model::tasks::Task;
use peer_model::time::WallTime;

// The lowest and the highest possible id, as the bounds of a key range.
const FIRST_REVISION: RevisionId = RevisionId {
    hlc: Hlc(0),
    author: NodeId::from_u128(0),
};
const LAST_REVISION: RevisionId = RevisionId {
    hlc: Hlc(u64::MAX),
    author: NodeId::from_u128(u128::MAX),
};

impl Store {
    /// Iterates over all services in id order.
    pub fn services(&self) -> impl Iterator<Item = &Service> {
        let values = self.records.values(KeyKind::Service);
        values.filter_map(|value| match value {
            Value::Service(service) => Some(self.migrated(service)),
            _ => None,
        })
    }

    /// Like [`Self::services`], without the internal jobs of hooks and commands.
    pub fn listed_services(&self) -> impl Iterator<Item = &Service> {
        self.services().filter(|service| service.owner.is_none())
    }

    /// Returns the service with this id.
    pub fn service(&self, id: ServiceId) -> Option<&Service> {
        match self.get(&Key::Service(id))? {
            Value::Service(service) => Some(self.migrated(service)),
            _ => None,
        }
    }

    /// Returns the converted form of a stored service, if it has one.
    fn migrated<'a>(&'a self, stored: &'a Service) -> &'a Service {
        match self.migrated_services.get(&stored.id) {
            Some(migrated) => &migrated.service,
            None => stored,
        }
    }

    /// Sets the values that lookups return in place of a service's records. They are neither stored
    /// nor replicated. Returns true if they have changed.
    pub fn set_migrated_service(&mut self, id: ServiceId, values: Option<MigratedService>) -> bool {
        if self.migrated_services.get(&id) == values.as_ref() {
            return false;
        }

        match values {
            Some(values) => self.migrated_services.insert(id, values),
            None => self.migrated_services.remove(&id),
        };
        true
    }

    /// Returns the values of [`Self::set_migrated_service`].
    pub fn migrated_service(&self, id: ServiceId) -> Option<&MigratedService> {
        self.migrated_services.get(&id)
    }

    /// Iterates over the services that publish a port, in id order. A service that publishes it in
    /// both modes is listed with [`PublishMode::Ingress`].
    pub fn services_on_port(
        &self,
        protocol: Protocol,
        port: u16,
    ) -> impl Iterator<Item = (&Service, PublishMode)> {
        // The index has the ports of the stored records.
        let indexed = self.records.services_on_port(protocol, port);
        let mut services: Vec<(&Service, PublishMode)> = indexed
            .filter(|(service, _)| !self.migrated_services.contains_key(&service.id))
            .collect();

        for MigratedService { service, .. } in self.migrated_services.values() {
            let modes = service
                .ports
                .iter()
                .filter(|each| (each.protocol, each.published) == (protocol, port))
                .map(|each| each.mode);
            // `false` sorts first, so this prefers `Ingress`.
            if let Some(mode) = modes.min_by_key(|mode| *mode != PublishMode::Ingress) {
                services.push((service, mode));
            }
        }

        services.sort_by_key(|(service, _)| service.id);
        services.into_iter()
    }

    /// Returns an upper bound of the number of pairs of a port and a service that publishes it.
    pub fn published_port_count(&self) -> usize {
        let migrated = self.migrated_services.values();
        let restored: usize = migrated.map(|values| values.service.ports.len()).sum();
        self.records.port_count() + restored
    }

    /// Iterates over the revisions of `service`, oldest first.
    pub fn revisions(&self, service: ServiceId) -> impl Iterator<Item = &Revision> {
        let all = Key::Revision(service, FIRST_REVISION)..=Key::Revision(service, LAST_REVISION);
        let values = self.records.values_in(all);
        values.filter_map(|value| match value {
            Value::Revision(revision) => Some(revision),
            _ => None,
        })
    }

    /// Iterates over the revision ids of all services, including removed services. The revisions of
    /// each service are ordered oldest first.
    pub fn all_revisions(&self) -> impl Iterator<Item = (ServiceId, RevisionId)> {
        let keys = self.records.keys(KeyKind::Revision);
        keys.filter_map(|key| match key {
            Key::Revision(service, id) => Some((*service, *id)),
            _ => None,
        })
    }

    /// Returns one revision of a service.
    pub fn revision(&self, service: ServiceId, id: RevisionId) -> Option<&Revision> {
        match self.get(&Key::Revision(service, id))? {
            Value::Revision(revision) => Some(revision),
            _ => None,
        }
    }

    /// Returns the latest rollout of `service`.
    pub fn rollout(&self, service: ServiceId) -> Option<&Rollout> {
        if let Some(migrated) = self.migrated_services.get(&service) {
            return Some(&migrated.rollout);
        }

        match self.get(&Key::Rollout(service))? {
            Value::Rollout(rollout) => Some(rollout),
            _ => None,
        }
    }

    /// Iterates over the latest rollout of each service.
    pub fn rollouts(&self) -> impl Iterator<Item = &Rollout> {
        let values = self.records.values(KeyKind::Rollout);
        values.filter_map(|value| match value {
            Value::Rollout(rollout) => Some(rollout),
            _ => None,
        })
    }

    /// Returns the leader's verdicts on `service`: in progress, converged or failed. They may be
    /// about an earlier change.
    pub fn progress(&self, service: ServiceId) -> Option<&Progress> {
        match self.get(&Key::Progress(service))? {
            Value::Progress(progress) => Some(&**progress),
            _ => None,
        }
    }

    /// Iterates over the leader's verdicts on all services.
    pub fn all_progress(&self) -> impl Iterator<Item = &Progress> {
        let values = self.records.values(KeyKind::Progress);
        values.filter_map(|value| match value {
            Value::Progress(progress) => Some(&**progress),
            _ => None,
        })
    }

    /// Returns the recorded runs of a scheduled or owned job.
    pub fn job_runs(&self, job: &Service) -> Option<&JobRuns> {
        self.job_runs_at(&job.runs_key())
    }

    /// Iterates over the recorded runs of all jobs, including removed ones.
    pub fn all_job_runs(&self) -> impl Iterator<Item = &JobRuns> {
        let values = self.records.values(KeyKind::JobRuns);
        values.filter_map(|value| match value {
            Value::JobRuns(runs) => Some(&**runs),
            _ => None,
        })
    }

    fn job_runs_at(&self, key: &Key) -> Option<&JobRuns> {
        match self.get(key)? {
            Value::JobRuns(runs) => Some(runs),
            _ => None,
        }
    }

    /// Iterates over the runs of the jobs that `owner` owns, and over its own if it is scheduled.
    pub fn runs_owned_by(&self, owner: ServiceId) -> impl Iterator<Item = &JobRuns> {
        // The key is the owner and then the job, so this range covers every job id.
        let first = Key::JobRuns(owner, ServiceId::from_u128(0));
        let last = Key::JobRuns(owner, ServiceId::from_u128(u128::MAX));

        let values = self.records.values_in(first..=last);
        values.filter_map(|value| match value {
            Value::JobRuns(runs) => Some(&**runs),
            _ => None,
        })
    }

    /// Returns the state of the hook that the service's current revision waits for.
    pub fn pre_start_state(&self, service: &Service) -> PreStartState {
        match service.pre_start {
            Some(hook) => self.hook_state(service, hook),
            None => PreStartState::Passed,
        }
    }

    /// Returns the state of the hook of the revision that was last requested. It differs from
    /// `pre_start_state` only if that revision was rejected.
    pub fn requested_hook_state(&self, service: &Service) -> PreStartState {
        match service.requested_hook() {
            Some(hook) => self.hook_state(service, hook),
            None => PreStartState::Passed,
        }
    }

    /// Returns the kept revisions whose hooks have not succeeded. The current one can be among them.
    pub fn blocked_revisions(&self, service: &Service) -> Vec<BlockedRevision> {
        let mut blocked = service.blocked_revisions.clone();
        if let Some(hook) = service.pre_start {
            let revision = service.current;
            blocked.push(BlockedRevision { revision, hook });
        }

        blocked.retain(|entry| self.revision(service.id, entry.revision).is_some());
        blocked.retain(|entry| self.hook_state(service, entry.hook) != PreStartState::Passed);
        blocked
    }

    fn hook_state(&self, service: &Service, hook: PreStartRun) -> PreStartState {
        hook.state(self.job_runs_at(&Key::JobRuns(service.id, hook.job)))
    }

    /// Returns the requests of operators for the latest canary release of `service` that had any.
    pub fn canary_command(&self, service: ServiceId) -> Option<&CanaryCommand> {
        match self.get(&Key::CanaryCommand(service))? {
            Value::CanaryCommand(command) => Some(command),
            _ => None,
        }
    }

    /// Iterates over the canary commands of all services.
    pub fn canary_commands(&self) -> impl Iterator<Item = &CanaryCommand> {
        let values = self.records.values(KeyKind::CanaryCommand);
        values.filter_map(|value| match value {
            Value::CanaryCommand(command) => Some(command),
            _ => None,
        })
    }

    /// Returns the report of one canary release.
    pub fn canary_report(&self, service: ServiceId, id: RevisionId) -> Option<&CanaryReport> {
        match self.get(&Key::CanaryReport(service, id))? {
            Value::CanaryReport(report) => Some(report),
            _ => None,
        }
    }

    /// Iterates over the reports of a service's canary releases, oldest first.
    pub fn canary_reports(&self, service: ServiceId) -> impl Iterator<Item = &CanaryReport> {
        let first = Key::CanaryReport(service, FIRST_REVISION);
        let last = Key::CanaryReport(service, LAST_REVISION);
        let values = self.records.values_in(first..=last);
        values.filter_map(|value| match value {
            Value::CanaryReport(report) => Some(&**report),
            _ => None,
        })
    }

    /// Iterates over the canary reports of all services.
    pub fn all_canary_reports(&self) -> impl Iterator<Item = &CanaryReport> {
        let values = self.records.values(KeyKind::CanaryReport);
        values.filter_map(|value| match value {
            Value::CanaryReport(report) => Some(&**report),
            _ => None,
        })
    }

    /// Iterates over the latest rebalancing of each service.
    pub fn rebalances(&self) -> impl Iterator<Item = &Rebalance> {
        // `Remaining` is an index that several unrelated kinds of key share.
        let values = self.records.values(KeyKind::Remaining);
        values.filter_map(|value| match value {
            Value::Rebalance(rebalance) => Some(rebalance),
            _ => None,
        })
    }

    /// Returns the remaining moves of a service's latest rebalancing, if it ever had one.
    pub fn moves(&self, service: ServiceId) -> Option<&Moves> {
        if let Value::Rebalance(rebalance) = self.get(&Key::Rebalance(service))? {
            Some(&rebalance.moves)
        } else {
            None
        }
    }

    /// Returns the public id of a task's service. A task that outlives its service keeps that
    /// service's id, even if a new service has the same name.
    pub fn public_service_id(&self, task: &Task) -> PublicId {
        if let Some(service) = self.service(task.service) {
            // The leader stops the tasks of a removed service, so a live task belongs to this one.
            if task.desired.is_live() || !service.is_revision_of_predecessor(task.revision) {
                return service.public_id();
            }
        }

        match self.revision(task.service, task.revision) {
            Some(revision) => revision.service_public_id,
            // Without the revision, the time of the creation is unknown. 0 is a placeholder.
            None => task.service.public(WallTime(0)),
        }
    }
}
