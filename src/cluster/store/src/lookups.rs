//! Typed lookups of records. A value that this build cannot read counts as absent.
//!
//! The [model's documentation](peer_model#terms) defines the kinds of records, such as *revision*,
//! *rollout*, *binding* and *admission*.

use super::records::KeyKind;
use super::{MigratedService, Store};
use peer_model::alerts::{Incident, Receiver};
use peer_model::audit::AuditEntry;
use peer_model::backups::{BackupStatus, Repository, RepositoryWork, Target};
use peer_model::canary::{CanaryCommand, CanaryReport};
use peer_model::cluster_backup::FormerNode;
use peer_model::https::host::HostName;
use peer_model::https::{
    AcmeAccount, AcmeRegistration, AcmeSettings, AcmeState, Certificate, CertificateId,
    CertificateOrder, KeyGenerations,
};
use peer_model::ids::{NodeId, ObjectId, ServiceId, TaskId};
use peer_model::images::pushed::PushedImage;
use peer_model::jobs::{JobRuns, PreStartRun, PreStartState};
use peer_model::networks::{NodeBlocks, Subnet};
use peer_model::record::WriteId;
use peer_model::record::{Hlc, Key, RevisionId, Value};
use peer_model::secrets::{Object, ObjectKind};
use peer_model::services::progress::Progress;
use peer_model::services::rebalance::Rebalance;
use peer_model::services::rollout::Rollout;
use peer_model::services::{BlockedRevision, Revision, Service};
use peer_model::spec::{Protocol, PublishMode};
use peer_model::tasks::{Slot, Task, TaskStatus};
use peer_model::trust::access::{ApiCa, ApiClient};
use peer_model::trust::sealed::{ClusterKey, KeyId};
use peer_model::trust::{Admission, JoinToken};
use peer_model::volumes::names::anonymous_prefix;
use peer_model::volumes::{Bindings, VolumeBinding};
use std::collections::BTreeSet;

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

    /// Returns the leader's verdicts on `service`. They may be about an earlier change.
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

    fn job_runs_at(&self, key: &Key) -> Option<&JobRuns> {
        match self.get(key)? {
            Value::JobRuns(runs) => Some(runs),
            _ => None,
        }
    }

    /// Iterates over the runs of the jobs that `owner` owns, and over its own if it is scheduled.
    pub fn runs_owned_by(&self, owner: ServiceId) -> impl Iterator<Item = &JobRuns> {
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

    /// Returns the state of [`Service::requested_hook`].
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

    /// Iterates over all tasks in id order.
    pub fn tasks(&self) -> impl Iterator<Item = &Task> {
        let values = self.records.values(KeyKind::Task);
        values.filter_map(|value| match value {
            Value::Task(task) => Some(task),
            _ => None,
        })
    }

    /// Iterates over the tasks of a service, ordered by slot and then by id.
    pub fn tasks_of(&self, service: ServiceId) -> impl Iterator<Item = &Task> {
        let all_slots = Slot::Replica(0)..=Slot::Node(NodeId::from_u128(u128::MAX));
        self.records.tasks_in(service, all_slots)
    }

    /// Iterates over the tasks of one slot in id order.
    pub fn tasks_in(&self, service: ServiceId, slot: Slot) -> impl Iterator<Item = &Task> {
        self.records.tasks_in(service, slot..=slot)
    }

    /// Iterates over the tasks that are assigned to a node, in id order.
    pub fn tasks_on(&self, node: NodeId) -> impl Iterator<Item = &Task> {
        self.records.tasks_on(node)
    }

    /// Returns the task with this id.
    pub fn task(&self, id: TaskId) -> Option<&Task> {
        match self.get(&Key::Task(id))? {
            Value::Task(task) => Some(task),
            _ => None,
        }
    }

    /// Returns the status stored for this task id, regardless of which node wrote it.
    pub fn status(&self, id: TaskId) -> Option<&TaskStatus> {
        match self.get(&Key::TaskStatus(id))? {
            Value::TaskStatus(status) => Some(status),
            _ => None,
        }
    }

    /// Returns the task's status if the assigned node wrote it. A status from another node is
    /// ignored.
    pub fn status_of(&self, task: &Task) -> Option<&TaskStatus> {
        self.status(task.id)
            .filter(|status| task.node == Some(status.node))
    }

    /// Iterates over all task statuses in task id order.
    pub fn statuses(&self) -> impl Iterator<Item = &TaskStatus> {
        let values = self.records.values(KeyKind::Status);
        values.filter_map(|value| match value {
            Value::TaskStatus(status) => Some(status),
            _ => None,
        })
    }

    /// Iterates over all objects of one kind in id order.
    pub fn objects(&self, kind: ObjectKind) -> impl Iterator<Item = &Object> {
        let all = Key::Object(kind, ObjectId::from_u128(0))
            ..=Key::Object(kind, ObjectId::from_u128(u128::MAX));
        let values = self.records.values_in(all);
        values.filter_map(|value| match value {
            Value::Object(object) => Some(object),
            _ => None,
        })
    }

    /// Iterates over the subnets of all networks.
    pub fn subnets(&self) -> impl Iterator<Item = &Subnet> {
        let values = self.records.values(KeyKind::Subnet);
        values.filter_map(|value| match value {
            Value::Subnet(subnet) => Some(subnet),
            _ => None,
        })
    }

    /// Iterates over all [`Value::VirtualIps`], [`Value::NodeBlocks`] and [`Value::Attachments`].
    pub fn address_values(&self) -> impl Iterator<Item = &Value> {
        self.records.values(KeyKind::Addresses)
    }

    /// Iterates over the address blocks of all nodes.
    pub fn all_node_blocks(&self) -> impl Iterator<Item = &NodeBlocks> {
        let all =
            Key::NodeBlocks(NodeId::from_u128(0))..=Key::NodeBlocks(NodeId::from_u128(u128::MAX));
        let values = self.records.values_in(all);
        values.filter_map(|value| match value {
            Value::NodeBlocks(blocks) => Some(blocks),
            _ => None,
        })
    }

    /// Iterates over the bindings of all volumes, sorted by name.
    pub fn volumes(&self) -> impl Iterator<Item = &VolumeBinding> {
        let values = self.records.values(KeyKind::Remaining);
        values.filter_map(|value| match value {
            Value::Volume(binding) => Some(binding),
            _ => None,
        })
    }

    /// Returns the binding of the volume with this name.
    pub fn volume(&self, name: &str) -> Option<&VolumeBinding> {
        match self.get(&Key::Volume(name.to_owned()))? {
            Value::Volume(binding) => Some(binding),
            _ => None,
        }
    }

    /// Iterates over the bindings whose name starts with `prefix`, sorted by name.
    fn volumes_with_prefix(&self, prefix: &str) -> impl Iterator<Item = &VolumeBinding> {
        let keys = Key::Volume(prefix.to_owned())..=Key::Volume(format!("{prefix}{}", char::MAX));
        let values = self.records.values_in(keys);
        values.filter_map(|value| match value {
            Value::Volume(binding) => Some(binding),
            _ => None,
        })
    }

    /// Iterates over the repositories, sorted by name.
    pub fn repositories(&self) -> impl Iterator<Item = &Repository> {
        let values = self.records.values(KeyKind::Repository);
        values.filter_map(|value| match value {
            Value::Repository(value) => Some(value.as_ref()),
            _ => None,
        })
    }

    /// Returns the repository with this name.
    pub fn repository(&self, name: &str) -> Option<&Repository> {
        match self.get(&Key::Repository(name.to_owned()))? {
            Value::Repository(value) => Some(value.as_ref()),
            _ => None,
        }
    }

    /// Returns the operations of the repository with this name.
    pub fn repository_work(&self, name: &str) -> Option<&RepositoryWork> {
        match self.get(&Key::RepositoryWork(name.to_owned()))? {
            Value::RepositoryWork(value) => Some(value.as_ref()),
            _ => None,
        }
    }

    /// Iterates over the states of the backups, sorted by target.
    pub fn backup_statuses(&self) -> impl Iterator<Item = &BackupStatus> {
        let values = self.records.values(KeyKind::BackupStatus);
        values.filter_map(|value| match value {
            Value::BackupStatus(value) => Some(value.as_ref()),
            _ => None,
        })
    }

    /// Returns the state of a target's backups.
    pub fn backup_status(&self, target: &Target) -> Option<&BackupStatus> {
        match self.get(&Key::BackupStatus(target.clone()))? {
            Value::BackupStatus(value) => Some(value.as_ref()),
            _ => None,
        }
    }

    /// Iterates over the receivers of alerts, sorted by name.
    pub fn receivers(&self) -> impl Iterator<Item = &Receiver> {
        let values = self.records.values(KeyKind::Receiver);
        values.filter_map(|value| match value {
            Value::Receiver(value) => Some(value.as_ref()),
            _ => None,
        })
    }

    /// Returns the incidents of the receiver with this name, oldest first.
    pub fn incidents(&self, receiver: &str) -> &[Incident] {
        match self.get(&Key::Incidents(receiver.to_owned())) {
            Some(Value::Incidents(incidents)) => incidents,
            _ => &[],
        }
    }

    /// Iterates over the clients of the TCP API, sorted by name.
    pub fn api_clients(&self) -> impl Iterator<Item = &ApiClient> {
        let values = self.records.values(KeyKind::Remaining);
        values.filter_map(|value| match value {
            Value::ApiClient(client) => Some(client),
            _ => None,
        })
    }

    /// Returns the client of the TCP API with this name.
    pub fn api_client(&self, name: &str) -> Option<&ApiClient> {
        match self.get(&Key::ApiClient(name.to_owned()))? {
            Value::ApiClient(client) => Some(client),
            _ => None,
        }
    }

    /// Iterates over the pushed images, sorted by name.
    pub fn pushed_images(&self) -> impl Iterator<Item = &PushedImage> {
        let values = self.records.values(KeyKind::PushedImage);
        values.filter_map(|value| match value {
            Value::PushedImage(image) => Some(image),
            _ => None,
        })
    }

    /// Returns the pushed image with this name and tag.
    pub fn pushed_image(&self, name: &str) -> Option<&PushedImage> {
        match self.get(&Key::PushedImage(name.to_owned()))? {
            Value::PushedImage(image) => Some(image),
            _ => None,
        }
    }

    /// Returns the certificate authority of the TCP API.
    pub fn api_ca(&self) -> Option<&ApiCa> {
        match self.get(&Key::ApiCa)? {
            Value::ApiCa(ca) => Some(ca),
            _ => None,
        }
    }

    /// Returns the ACME settings, if an operator has changed them.
    pub fn acme_settings(&self) -> Option<&AcmeSettings> {
        match self.get(&Key::AcmeSettings)? {
            Value::AcmeSettings(value) => Some(value.as_ref()),
            _ => None,
        }
    }

    /// Returns the leader's ACME state, once it has started an attempt.
    pub fn acme_state(&self) -> Option<&AcmeState> {
        match self.get(&Key::AcmeState)? {
            Value::AcmeState(value) => Some(value.as_ref()),
            _ => None,
        }
    }

    /// Returns the current generations of the TLS keys.
    pub fn key_generations(&self) -> KeyGenerations {
        match self.get(&Key::KeyGenerations) {
            Some(Value::KeyGenerations(generations)) => *generations,
            _ => KeyGenerations::default(),
        }
    }

    /// Returns the account at the CA with this directory URL.
    pub fn acme_account(&self, directory: &str) -> Option<&AcmeAccount> {
        match self.get(&Key::AcmeAccount(directory.to_owned()))? {
            Value::AcmeAccount(value) => Some(value.as_ref()),
            _ => None,
        }
    }

    /// Returns the account that the CA with this directory URL has accepted.
    pub fn acme_registration(&self, directory: &str) -> Option<&AcmeRegistration> {
        self.acme_account(directory)?.registration.as_ref()
    }

    /// Iterates over the accounts at all CAs.
    pub fn acme_accounts(&self) -> impl Iterator<Item = &AcmeAccount> {
        let values = self.records.values(KeyKind::Acme);
        values.filter_map(|value| match value {
            Value::AcmeAccount(value) => Some(value.as_ref()),
            _ => None,
        })
    }

    /// Returns a certificate for routes.
    pub fn certificate(&self, id: &CertificateId) -> Option<&Certificate> {
        match self.get(&Key::Certificate(id.clone()))? {
            Value::Certificate(value) => Some(value.as_ref()),
            _ => None,
        }
    }

    /// Iterates over the certificates for routes, sorted by id.
    pub fn certificates(&self) -> impl Iterator<Item = &Certificate> {
        let values = self.records.values(KeyKind::Certificate);
        values.filter_map(|value| match value {
            Value::Certificate(value) => Some(value.as_ref()),
            _ => None,
        })
    }

    /// Returns the state of a host's order.
    pub fn certificate_order(&self, host: &HostName) -> Option<&CertificateOrder> {
        match self.get(&Key::CertificateOrder(host.clone()))? {
            Value::CertificateOrder(value) => Some(value.as_ref()),
            _ => None,
        }
    }

    /// Iterates over the states of all orders, sorted by host.
    pub fn certificate_orders(&self) -> impl Iterator<Item = &CertificateOrder> {
        let values = self.records.values(KeyKind::CertificateOrder);
        values.filter_map(|value| match value {
            Value::CertificateOrder(value) => Some(value.as_ref()),
            _ => None,
        })
    }

    /// Iterates over the latest rebalancing of each service.
    pub fn rebalances(&self) -> impl Iterator<Item = &Rebalance> {
        let values = self.records.values(KeyKind::Remaining);
        values.filter_map(|value| match value {
            Value::Rebalance(rebalance) => Some(rebalance),
            _ => None,
        })
    }

    /// Iterates over the records of the cluster keys.
    pub fn cluster_keys(&self) -> impl Iterator<Item = &ClusterKey> {
        let values = self.records.values(KeyKind::ClusterKey);
        values.filter_map(|value| match value {
            Value::ClusterKey(key) => Some(key),
            _ => None,
        })
    }

    /// Returns the record of one cluster key.
    pub fn cluster_key(&self, id: KeyId) -> Option<&ClusterKey> {
        match self.get(&Key::ClusterKey(id))? {
            Value::ClusterKey(key) => Some(key),
            _ => None,
        }
    }

    /// Iterates over the key and the recipient of each [`Key::KeyGrant`].
    pub fn key_grants(&self) -> impl Iterator<Item = (KeyId, NodeId)> {
        let keys = self.records.keys(KeyKind::KeyGrant);
        keys.filter_map(|key| match key {
            Key::KeyGrant(id, node) => Some((*id, *node)),
            _ => None,
        })
    }

    /// Iterates over the lists of removed nodes, each with the id in its key.
    pub fn removed_nodes(&self) -> impl Iterator<Item = (WriteId, &BTreeSet<NodeId>)> {
        self.records
            .keys(KeyKind::RemovedNodes)
            .filter_map(|key| match (key, self.get(key)?) {
                (Key::RemovedNodes(id), Value::RemovedNodes(nodes)) => Some((*id, nodes)),
                _ => None,
            })
    }

    /// Returns a node's admission, if its record has arrived.
    pub fn admission(&self, node: NodeId) -> Option<&Admission> {
        match self.get(&Key::Admission(node))? {
            Value::Admission(admission) => Some(admission),
            _ => None,
        }
    }

    /// Iterates over all admissions in id order, including those of recently removed nodes.
    pub fn admissions(&self) -> impl Iterator<Item = &Admission> {
        let values = self.records.values(KeyKind::Admission);
        values.filter_map(|value| match value {
            Value::Admission(admission) => Some(admission),
            _ => None,
        })
    }

    /// Iterates over the issued join tokens in id order.
    pub fn join_tokens(&self) -> impl Iterator<Item = &JoinToken> {
        let values = self.records.values(KeyKind::JoinToken);
        values.filter_map(|value| match value {
            Value::JoinToken(token) => Some(token),
            _ => None,
        })
    }

    /// Iterates over the audit entries of changes and of accesses, oldest first.
    pub fn audit_entries(&self) -> impl Iterator<Item = &AuditEntry> {
        let mut changes = self.audit_entries_of(KeyKind::Audit).peekable();
        let mut accesses = self.audit_entries_of(KeyKind::AccessAudit).peekable();

        // Merge the two sorted sequences.
        std::iter::from_fn(move || match (changes.peek(), accesses.peek()) {
            (Some(change), Some(access)) if access.id < change.id => accesses.next(),
            (Some(_), _) => changes.next(),
            (None, _) => accesses.next(),
        })
    }

    /// Iterates over the audit entries of changes, oldest first.
    pub fn audited_changes(&self) -> impl Iterator<Item = &AuditEntry> {
        self.audit_entries_of(KeyKind::Audit)
    }

    fn audit_entries_of(&self, kind: KeyKind) -> impl Iterator<Item = &AuditEntry> {
        self.records.values(kind).filter_map(|value| match value {
            Value::Audit(entry) | Value::AccessAudit(entry) => Some(entry),
            _ => None,
        })
    }

    /// Returns the number of entries in the audit log.
    pub fn audit_count(&self) -> usize {
        self.records.count(KeyKind::Audit) + self.records.count(KeyKind::AccessAudit)
    }

    /// Iterates over the nodes from a restored backup, each with its former id.
    pub fn former_nodes(&self) -> impl Iterator<Item = (NodeId, &FormerNode)> {
        self.records
            .keys(KeyKind::FormerNode)
            .filter_map(|key| match (key, self.get(key)?) {
                (Key::FormerNode(id), Value::FormerNode(node)) => Some((*id, node)),
                _ => None,
            })
    }

    /// Returns the object with this kind and id.
    pub fn object(&self, kind: ObjectKind, id: ObjectId) -> Option<&Object> {
        match self.get(&Key::Object(kind, id))? {
            Value::Object(object) => Some(object),
            _ => None,
        }
    }

    /// Returns the sorted ids of all nodes that have an admission, a description or a spec.
    pub fn nodes(&self) -> Vec<NodeId> {
        let mut nodes = Vec::new();
        for key in self.records.keys(KeyKind::Node) {
            if let Key::NodeDescription(id) | Key::NodeSpec(id) = key {
                nodes.push(*id);
            }
        }
        nodes.extend(self.admissions().map(|admission| admission.node));

        nodes.sort_unstable();
        nodes.dedup();
        nodes
    }
}

impl Bindings for Store {
    fn is_bound(&self, volume: &str) -> bool {
        self.volume(volume).is_some()
    }

    fn anonymous_volumes(&self, service: &str) -> BTreeSet<String> {
        let prefix = anonymous_prefix(service);
        let bindings = self.volumes_with_prefix(&prefix);
        bindings.map(|binding| binding.name.clone()).collect()
    }
}
