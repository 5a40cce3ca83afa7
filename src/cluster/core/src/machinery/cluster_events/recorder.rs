//! Event recorder: turns changes of records, membership and the lease into cluster events for
//! operators.
//!
//! The recorder keeps a *snapshot* of each object: its last reported state. An event describes how
//! the object differs from that snapshot.
//!
//! A task or a rollout can arrive before the change of the service that caused it. Its events are
//! then *early*, and wait for that change, so that the cause is reported before its effects.
//!
//! # Invariants
//!
//! - Records from before this generation update the snapshots but produce no event, so a node that
//!   joins or restarts does not replay history.
//! - A change that leaves the snapshot equal produces no event.

mod lease;
mod nodes;
mod objects;
mod rollouts;
mod services;
mod tasks;

use super::builder::EventBuilder;
use super::canary::ReportedOutcomes;
use super::early::{EarlyEvent, EarlyEvents, is_rollout_early};
use super::jobs::RunSnapshots;
use super::{ClusterEvent, StartTime};
use crate::machinery::ownership::stack_of_record;
use crate::state::cluster::ClusterState;
use nodes::NodeSnapshot;
use objects::{ObjectSnapshot, client_events};
use peer_model::ids::{NodeId, ObjectId, ServiceId, TaskId};
use peer_model::record::{Hlc, Key, Record, Term};
use peer_model::secrets::ObjectKind;
use peer_model::services::rollout::Rollout;
use peer_model::time::Now;
use services::ServiceSnapshot;
use std::collections::{BTreeMap, BTreeSet};
use tasks::{TaskSnapshot, with_service_attributes};

/// Maximum number of events that one call returns. The oldest events are dropped.
const MAX_EVENTS: usize = 4_096;

// The names of the attributes that carry an old and a new value.
const AVAILABILITY: [&str; 2] = ["availability.old", "availability.new"];
const ROLE: [&str; 2] = ["role.old", "role.new"];
const STATE: [&str; 2] = ["state.old", "state.new"];
const DISK_PRESSURE: [&str; 2] = ["diskpressure.old", "diskpressure.new"];
const REPLICAS: [&str; 2] = ["replicas.old", "replicas.new"];
const IMAGE: [&str; 2] = ["image.old", "image.new"];
const UPDATE: [&str; 2] = ["updatestate.old", "updatestate.new"];
const DESIRED: [&str; 2] = ["desiredstate.old", "desiredstate.new"];

/// The last reported state of each object, and the changes that are not yet reported.
pub struct EventRecorder {
    /// When this generation started. Records stamped at or before this time produce no event.
    started_at: Hlc,
    /// The index of the last entry that was applied before this generation started.
    started_index: u64,
    /// Keys of the records that changed since events were last taken.
    changed_keys: BTreeSet<Key>,
    /// Nodes whose liveness changed since events were last taken.
    changed_nodes: BTreeSet<NodeId>,
    early_events: EarlyEvents,

    nodes: BTreeMap<NodeId, NodeSnapshot>,
    services: BTreeMap<ServiceId, ServiceSnapshot>,
    rollouts: BTreeMap<ServiceId, Rollout>,
    canary_outcomes: ReportedOutcomes,
    runs: RunSnapshots,
    tasks: BTreeMap<TaskId, TaskSnapshot>,
    objects: BTreeMap<(ObjectKind, ObjectId), ObjectSnapshot>,
    /// The stack of each record that has events, for the event of its removal.
    stacks: BTreeMap<Key, String>,

    /// The term of the voter set record that the previous generation persisted.
    boot_term: Term,
    /// True once another node has been seen as the leader in a term other than `boot_term`. Every
    /// later change of leader produces an event.
    leader_known: bool,
    /// The leader that was last reported.
    leader: Option<(NodeId, Term)>,
    /// Since when `leader` has held the lease.
    leader_since: StartTime,
    voters: BTreeSet<NodeId>,
}

impl EventRecorder {
    /// Creates a recorder that treats all existing records as changed.
    pub fn new(cluster: &ClusterState, now: Now) -> Self {
        let store = &cluster.store;

        // Every generation starts by writing its description.
        let description = store.record(&Key::NodeDescription(cluster.me()));
        let voter_set = store.record(&Key::VoterSet);

        Self {
            started_at: description.map_or(Hlc(u64::MAX), |record| record.stamp.hlc),
            started_index: cluster.log.applied().index,
            changed_keys: store.records().map(|record| record.key.clone()).collect(),
            changed_nodes: BTreeSet::new(),
            early_events: EarlyEvents::default(),
            nodes: BTreeMap::new(),
            services: BTreeMap::new(),
            rollouts: BTreeMap::new(),
            canary_outcomes: ReportedOutcomes::default(),
            runs: RunSnapshots::default(),
            tasks: BTreeMap::new(),
            objects: BTreeMap::new(),
            stacks: BTreeMap::new(),
            boot_term: voter_set.map_or(Term::ZERO, |record| record.stamp.term),
            leader_known: false,
            leader: None,
            leader_since: StartTime {
                at: now.wall,
                is_exact: false,
            },
            voters: cluster.lease.voter_set().voters.clone(),
        }
    }

    /// Marks a record for the next [`EventRecorder::take_events`].
    pub fn mark_key_changed(&mut self, key: &Key) {
        self.changed_keys.insert(key.clone());
    }

    /// Marks a node's liveness for the next [`EventRecorder::take_events`].
    pub fn mark_node_changed(&mut self, node: NodeId) {
        self.changed_nodes.insert(node);
    }

    /// Returns since when the last reported leader has held the lease, if its term is `term`.
    pub fn leader_since(&self, term: Term) -> Option<StartTime> {
        self.leader
            .is_some_and(|(_, leader_term)| leader_term == term)
            .then_some(self.leader_since)
    }

    /// Returns the events since the last call, oldest first.
    pub fn take_events(
        &mut self,
        cluster: &ClusterState,
        leader: Option<(NodeId, Term)>,
        now: Now,
    ) -> Vec<ClusterEvent> {
        let mut events = Vec::new();
        for key in self.take_changed_keys(cluster) {
            events.extend(self.record_change(cluster, &key, now));

            if let Key::Service(service) = key {
                events.extend(self.release_early_events(cluster, service));
            }
        }
        for service in self.early_events.overdue_services(now.mono) {
            events.extend(self.release_early_events(cluster, service));
        }

        for node in std::mem::take(&mut self.changed_nodes) {
            events.extend(self.node_events(cluster, node));
        }
        if let Some(event) = self.voter_set_event(cluster) {
            events.push(event);
        }
        if let Some(event) = self.leader_event(cluster, leader, now) {
            events.push(event);
        }

        let excess = events.len().saturating_sub(MAX_EVENTS);
        events
            .into_iter()
            .skip(excess)
            .map(|event| event.build(now.wall))
            .collect()
    }

    /// Handles a changed record. Returns its events, unless they are history or must wait.
    fn record_change(&mut self, cluster: &ClusterState, key: &Key, now: Now) -> Vec<EventBuilder> {
        let awaited_service = self.awaited_service(cluster, key);

        // This also updates the snapshot, so it is needed for old records too.
        let events = self.events_of_record(cluster, key);
        let stack = self.update_stack(cluster, key);
        let events = Vec::from_iter(events.into_iter().map(|it| it.in_stack(stack.clone())));

        let record = cluster.store.record(key);
        if record.is_some_and(|record| self.is_history(record)) {
            return Vec::new();
        }
        let Some(service) = awaited_service else {
            return events;
        };

        let task = match *key {
            Key::Task(id) | Key::TaskStatus(id) => Some(id),
            _ => None,
        };
        for event in events {
            let early = EarlyEvent { event, task };
            self.early_events.push(service, early, now.mono);
        }
        Vec::new()
    }

    /// Returns the stack of a changed record, or the one that it had before its removal.
    fn update_stack(&mut self, cluster: &ClusterState, key: &Key) -> Option<String> {
        // The events of these records are those of their task or service.
        let key = match *key {
            Key::Task(id) | Key::TaskStatus(id) => Key::Task(id),
            Key::Object(..) => key.clone(),
            Key::Service(id)
            | Key::Revision(id, _)
            | Key::Rollout(id)
            | Key::CanaryReport(id, _)
            | Key::JobRuns(id, _) => Key::Service(id),
            _ => return None,
        };

        let earlier = self.stacks.remove(&key);
        if cluster.store.get(&key).is_none() {
            return earlier;
        }

        // A task can outlive its revision, which names its stack.
        let is_task = matches!(key, Key::Task(_));
        let stack = stack_of_record(&key, cluster).or(earlier.filter(|_| is_task))?;
        self.stacks.insert(key, stack.clone());
        Some(stack)
    }

    /// Returns the service whose next change must be reported before the events of a record. Call
    /// this before the record's snapshot is updated.
    fn awaited_service(&self, cluster: &ClusterState, key: &Key) -> Option<ServiceId> {
        let store = &cluster.store;
        let (service, is_early) = match *key {
            Key::Rollout(service) => (service, is_rollout_early(store, store.rollout(service)?)),
            // These are never early, but must not overtake the service's waiting events.
            Key::CanaryReport(service, _) | Key::JobRuns(_, service) => (service, false),
            Key::Task(id) | Key::TaskStatus(id) => match self.tasks.get(&id) {
                Some(known) => (known.service, false),
                // A new task is early if its revision has not arrived.
                None => {
                    let task = store.task(id)?;
                    let revision = store.revision(task.service, task.revision);
                    (task.service, revision.is_none())
                }
            },
            _ => return None,
        };

        let must_wait = is_early || self.early_events.contains(service);
        must_wait.then_some(service)
    }

    /// Returns the events that have waited for `service`, with the attributes that they lacked.
    fn release_early_events(
        &mut self,
        cluster: &ClusterState,
        service: ServiceId,
    ) -> Vec<EventBuilder> {
        let mut events = Vec::new();
        for EarlyEvent { mut event, task } in self.early_events.take(service) {
            if let Some(task) = task.and_then(|id| cluster.store.task(id)) {
                let snapshot = TaskSnapshot::of(cluster, task, None);
                let stack = self.update_stack(cluster, &Key::Task(task.id));
                event = with_service_attributes(event, cluster, &snapshot).in_stack(stack);
            }
            events.push(event);
        }
        events
    }

    /// Returns true if the record was written before this generation started.
    fn is_history(&self, record: &Record) -> bool {
        // The leader's clock may have been ahead of this node's.
        let was_applied = record.key.is_ordered() && record.seq <= self.started_index;
        was_applied || record.stamp.hlc <= self.started_at
    }

    /// Returns the changed keys in the order in which their events are reported.
    ///
    /// Key order puts nodes before services and services before tasks, so an event refers only to
    /// objects that were already reported. A rollout advances, pauses or ends because of its tasks,
    /// so such changes come last.
    fn take_changed_keys(&mut self, cluster: &ClusterState) -> Vec<Key> {
        let mut keys = Vec::new();
        let mut rollout_progress = Vec::new();
        for key in std::mem::take(&mut self.changed_keys) {
            match key {
                Key::Rollout(id) if !self.is_new_rollout(cluster, id) => rollout_progress.push(key),
                _ => keys.push(key),
            }
        }

        keys.append(&mut rollout_progress);
        keys
    }

    /// Returns true if the service has a rollout whose start was not reported yet.
    fn is_new_rollout(&self, cluster: &ClusterState, id: ServiceId) -> bool {
        let Some(rollout) = cluster.store.rollout(id) else {
            return false;
        };

        self.rollouts
            .get(&id)
            .is_none_or(|old| old.started != rollout.started)
    }

    /// Updates the snapshot that depends on a record, and returns the resulting events.
    fn events_of_record(&mut self, cluster: &ClusterState, key: &Key) -> Vec<EventBuilder> {
        match *key {
            Key::NodeDescription(id)
            | Key::NodeSpec(id)
            | Key::Admission(id)
            | Key::DiskPressure(id) => self.node_events(cluster, id),
            Key::Service(id) | Key::Revision(id, _) => self.service_events(cluster, id),
            Key::Rollout(id) => self.rollout_events(cluster, id),
            Key::Task(id) | Key::TaskStatus(id) => self.task_events(cluster, id),
            Key::Object(kind, id) => self.object_events(cluster, kind, id),
            Key::CanaryReport(service, id) => self.canary_outcomes.events(cluster, service, id),
            Key::JobRuns(_, job) => self.runs.events(&cluster.store, job),
            Key::ApiClient(ref name) => client_events(cluster, name),

            // These have no events. They are listed so that a new kind must be classified.
            Key::PushedImage(_)
            | Key::CanaryCommand(_)
            | Key::CurrentKey
            | Key::ClusterKey(_)
            | Key::KeyGrant(..)
            | Key::ApiCa
            | Key::ApiPort
            | Key::AcmeSettings
            | Key::AcmeState
            | Key::KeyGenerations
            | Key::AcmeAccount(_)
            | Key::Certificate(_)
            | Key::CertificateOrder(_)
            | Key::Repository(_)
            | Key::RepositoryWork(_)
            | Key::BackupStatus(_)
            | Key::Receiver(_)
            | Key::Incidents(_)
            | Key::Deletion(_)
            | Key::Leftover(_)
            | Key::Stack(_)
            | Key::Release(..)
            | Key::ReleasePart(_)
            | Key::JoinToken(_)
            | Key::VoterSet
            | Key::Cluster
            | Key::TaskHistoryLimit
            | Key::NetworkSettings
            | Key::EdgeSettings
            | Key::Maintenance(_)
            | Key::MetricsToken
            | Key::Subnet(_)
            | Key::VirtualIps(_)
            | Key::NodeBlocks(_)
            | Key::Attachments(_)
            | Key::Audit(_)
            | Key::AccessAudit(_)
            | Key::FormerNode(_)
            | Key::UnlockKey
            | Key::MinProtocol(_)
            | Key::Volume(_)
            | Key::Progress(_)
            | Key::Rebalance(_)
            | Key::RebalancePolicy
            | Key::Unknown(_)
            | Key::SwarmSettings
            | Key::NodeName(_)
            | Key::IngressNetwork
            | Key::RemovedNodes(_) => Vec::new(),
        }
    }
}

fn hostname_or_empty(cluster: &ClusterState, id: NodeId) -> String {
    cluster
        .store
        .description(id)
        .map(|description| description.hostname.clone())
        .unwrap_or_default()
}
