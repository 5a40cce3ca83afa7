//! Event recorder: turns changes of records, membership and the lease into cluster events for
//! operators.
//!
//! The recorder keeps a *snapshot* of each object. An event describes how the object differs from
//! that snapshot.
//!
//! A *generation* is one run of this agent. A *term* identifies one period of leadership, and a
//! *rollout* is the update or rollback of a service's tasks.
//!
//! A task or a rollout can arrive before the change of the service that caused it. Its events are
//! then *early*, and wait for that change, so that the cause is reported before its effects.
//!
//! # Invariants
//!
//! - Records from before this generation update the snapshots but produce no event, so a node that
//!   joins or restarts does not replay history.
//! - A change that leaves the snapshot equal produces no event.

use super::builder::EventBuilder;
use super::canary::{self, ReportedOutcomes};
use super::early::{EarlyEvent, EarlyEvents, is_rollout_early};
use super::jobs::RunSnapshots;
use super::{ClusterEvent, ClusterEventKind, StartTime, change_id};
use crate::cluster::{ClusterState, StoreExt};
use peer_model::ids::{NodeId, ObjectId, PublicId, ServiceId, TaskId};
use peer_model::nodes::{Availability, EngineState, Liveness, NodeDescription};
use peer_model::record::{Hlc, Key, Record, RevisionId, Term};
use peer_model::secrets::ObjectKind;
use peer_model::services::Service;
use peer_model::services::rollout::Rollout;
use peer_model::spec::Mode;
use peer_model::tasks::{DesiredState, Slot, Task, TaskPhase};
use peer_model::time::Now;
use std::collections::{BTreeMap, BTreeSet};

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

#[derive(Clone, PartialEq, Eq)]
struct NodeSnapshot {
    name: String,
    availability: Availability,
    /// The role, under Docker's name.
    role: &'static str,
    /// `None` until this generation has seen the node up.
    state: Option<&'static str>,
    has_disk_pressure: bool,
    labels: BTreeMap<String, String>,
}

#[derive(Clone, PartialEq, Eq)]
struct ServiceSnapshot {
    id: PublicId,
    name: String,
    current: RevisionId,
    replicas: Option<u32>,
    image: String,
}

#[derive(Clone, PartialEq, Eq)]
struct TaskSnapshot {
    service: ServiceId,
    service_public_id: PublicId,
    revision: RevisionId,
    slot: Slot,
    node: Option<NodeId>,
    desired: DesiredState,
    phase: TaskPhase,
    attempt: u32,
}

#[derive(Clone, PartialEq, Eq)]
struct ObjectSnapshot {
    id: PublicId,
    name: String,
    version: Hlc,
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
                event = with_service_attributes(event, cluster, &snapshot);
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
            | Key::JoinToken(_)
            | Key::VoterSet
            | Key::Cluster
            | Key::TaskHistoryLimit
            | Key::NetworkSettings
            | Key::EdgeSettings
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

    fn node_events(&mut self, cluster: &ClusterState, id: NodeId) -> Vec<EventBuilder> {
        let event = |action, name: &str| {
            EventBuilder::new(ClusterEventKind::Node, action, id).with("name", name)
        };

        let old = self.nodes.remove(&id);
        let old_state = old.as_ref().and_then(|old| old.state);
        let Some(current) = NodeSnapshot::of(cluster, id, old_state) else {
            return match old {
                Some(old) => vec![event("remove", &old.name)],
                None => Vec::new(),
            };
        };
        self.nodes.insert(id, current.clone());

        let Some(mut old) = old else {
            return vec![event("create", &current.name)];
        };

        // The first known state of a node is no change.
        old.state = old.state.or(current.state);
        if current == old {
            return Vec::new();
        }

        let update = event("update", &current.name)
            .with_change(
                AVAILABILITY,
                Some(old.availability.as_str()),
                Some(current.availability.as_str()),
            )
            .with_change(ROLE, Some(old.role), Some(current.role))
            .with_change(STATE, old.state, current.state)
            .with_change(
                DISK_PRESSURE,
                Some(old.has_disk_pressure),
                Some(current.has_disk_pressure),
            );
        vec![update]
    }

    fn service_events(&mut self, cluster: &ClusterState, id: ServiceId) -> Vec<EventBuilder> {
        let Some(service) = cluster.store.service(id) else {
            self.rollouts.remove(&id);
            return match self.services.remove(&id) {
                Some(old) => vec![service_removal(&old)],
                None => Vec::new(),
            };
        };

        // The job of a hook or a command is internal. Only its runs and its tasks have events.
        if service.owner.is_some() {
            return Vec::new();
        }

        // If the revision is not parsed yet, its own change triggers this function again.
        let Some(spec) = cluster.specs.get(service.current) else {
            return Vec::new();
        };
        let current = ServiceSnapshot {
            id: service.public_id(),
            name: service.name.clone(),
            current: service.current,
            replicas: match spec.mode {
                Mode::Replicated(count) => Some(count),
                Mode::ReplicatedJob { total, .. } => Some(total),
                Mode::Global | Mode::GlobalJob => None,
            },
            image: spec.task.container.image.clone(),
        };

        match self.services.insert(id, current.clone()) {
            None => vec![service_event(cluster, "create", &current)],
            Some(old) if old == current => Vec::new(),
            // This node has not seen the removal that came before a new creation.
            Some(old) if old.id != current.id => {
                vec![
                    service_removal(&old),
                    service_event(cluster, "create", &current),
                ]
            }
            Some(old) => {
                let update = service_event(cluster, "update", &current)
                    .with_change(REPLICAS, old.replicas, current.replicas)
                    .with_change(IMAGE, Some(old.image), Some(current.image));
                vec![update]
            }
        }
    }

    /// Returns Docker's service `update` event and the more detailed `rollout` events.
    fn rollout_events(&mut self, cluster: &ClusterState, id: ServiceId) -> Vec<EventBuilder> {
        let Some(rollout) = cluster.store.rollout(id) else {
            self.rollouts.remove(&id);
            return Vec::new();
        };
        let old = self.rollouts.insert(id, rollout.clone());
        let old = old.as_ref();
        let Some(service) = cluster.store.service(id) else {
            return Vec::new();
        };

        let mut events = Vec::new();
        if has_new_failure(old, rollout) {
            events.push(rollout_event("failure", service, rollout));
        }

        let has_same_state =
            old.is_some_and(|old| is_continued_by(old, rollout) && old.state == rollout.state);
        if !has_same_state {
            let state = rollout.state.as_str();
            let update =
                EventBuilder::new(ClusterEventKind::Service, "update", service.public_id())
                    .with("name", &service.name)
                    .with_change(UPDATE, old.map(|old| old.state.as_str()), Some(state));
            events.push(update);
            events.push(rollout_event(state, service, rollout));
        }

        if let Some(step) = canary::step_event(cluster, old, rollout) {
            events.push(step);
        }
        events
    }

    fn task_events(&mut self, cluster: &ClusterState, id: TaskId) -> Vec<EventBuilder> {
        let old = self.tasks.remove(&id);
        let old = old.as_ref();
        let Some(task) = cluster.store.task(id) else {
            return match old {
                Some(old) => vec![task_event(cluster, "remove", id, old)],
                None => Vec::new(),
            };
        };

        let current = TaskSnapshot::of(cluster, task, old);
        self.tasks.insert(id, current.clone());
        if old == Some(&current) {
            return Vec::new();
        }

        let action = if old.is_some() { "update" } else { "create" };
        let mut event = task_event(cluster, action, id, &current)
            .with_change(
                DESIRED,
                old.map(|old| old.desired.as_str()),
                Some(current.desired.as_str()),
            )
            .with_change(
                STATE,
                old.map(|old| old.phase.as_str()),
                Some(current.phase.as_str()),
            )
            .with("message", &task.message);
        if let Some(status) = cluster.store.status(id) {
            event = event.with("error", &status.error);
            if status.phase >= TaskPhase::Complete
                && let Some(code) = status.exit_code
            {
                event = event.with("exitCode", code);
            }
        }
        vec![event]
    }

    fn object_events(
        &mut self,
        cluster: &ClusterState,
        kind: ObjectKind,
        id: ObjectId,
    ) -> Vec<EventBuilder> {
        let event = |action, object: &ObjectSnapshot| {
            EventBuilder::new(kind.into(), action, object.id).with("name", &object.name)
        };

        let Some(object) = cluster.store.object(kind, id) else {
            return match self.objects.remove(&(kind, id)) {
                Some(old) => vec![event("remove", &old)],
                None => Vec::new(),
            };
        };
        let current = ObjectSnapshot {
            id: object.public_id(),
            name: object.name.clone(),
            version: cluster
                .store
                .index(&Key::Object(kind, id))
                .unwrap_or_default(),
        };

        match self.objects.insert((kind, id), current.clone()) {
            None => vec![event("create", &current)],
            Some(old) if old == current => Vec::new(),
            // This node has not seen the removal that came before a new creation.
            Some(old) if old.id != current.id => {
                vec![event("remove", &old), event("create", &current)]
            }
            Some(_) => vec![event("update", &current)],
        }
    }

    /// Returns the event for a change of the voters.
    fn voter_set_event(&mut self, cluster: &ClusterState) -> Option<EventBuilder> {
        let voter_set = cluster.lease.voter_set();
        if voter_set.voters == self.voters {
            return None;
        }
        self.voters.clone_from(&voter_set.voters);

        let names: Vec<String> = voter_set
            .voters
            .iter()
            .map(|voter| hostname_or_empty(cluster, *voter))
            .collect();
        let event = EventBuilder::new(ClusterEventKind::Lease, "reconfigure", cluster.id)
            .with("voters", names.join(" "))
            .with("epoch", voter_set.id.epoch.number);
        Some(event)
    }

    /// Returns the event for a new leader, or for the loss of the leader. `leader` is the current
    /// leader and its term.
    fn leader_event(
        &mut self,
        cluster: &ClusterState,
        leader: Option<(NodeId, Term)>,
        now: Now,
    ) -> Option<EventBuilder> {
        if leader == self.leader {
            return None;
        }

        // The first leader that this generation sees may have been elected long ago. Until the
        // records show when, `?` postpones the decision to a later call.
        let mut is_new = true;
        if let Some((node, term)) = leader
            && !self.leader_known
            && node != cluster.me()
        {
            is_new = self.was_elected_since_start(cluster, term)?;
            self.leader_known = term != self.boot_term;
        }

        let old = std::mem::replace(&mut self.leader, leader);
        self.leader_since = StartTime {
            at: now.wall,
            is_exact: is_new,
        };

        match leader {
            Some(leader) if is_new => Some(lease_event(cluster, "acquire", leader)),
            Some(_) => None,
            None => Some(lease_event(cluster, "lose", old?)),
        }
    }

    /// Returns whether `term` is known to have begun after this generation started. The voter set
    /// record of that term shows this, so the result is `None` until that record has arrived.
    fn was_elected_since_start(&self, cluster: &ClusterState, term: Term) -> Option<bool> {
        let record = cluster.store.record(&Key::VoterSet)?;
        if record.stamp.term != term {
            return None;
        }

        let is_first_of_term = cluster.store.lease_acquired_at(term).is_some();
        Some(is_first_of_term && !self.is_history(record))
    }
}

impl NodeSnapshot {
    /// Returns a node's snapshot, or `None` if the node was removed or has no description.
    fn of(cluster: &ClusterState, id: NodeId, old_state: Option<&'static str>) -> Option<Self> {
        let spec = cluster.store.node_spec(id);
        if cluster.members.is_removed(id) || spec.removed {
            return None;
        }

        let description = cluster.store.description(id)?;
        Some(Self {
            name: description.hostname.clone(),
            availability: spec.availability,
            role: if cluster.is_worker(id) {
                "worker"
            } else {
                "manager"
            },
            state: reported_state(cluster, description, old_state),
            has_disk_pressure: cluster.disk_pressure(id).is_some(),
            labels: spec.labels,
        })
    }
}

impl TaskSnapshot {
    fn of(cluster: &ClusterState, task: &Task, old: Option<&Self>) -> Self {
        let store = &cluster.store;

        // The id must not change when the revision of a removed service is deleted.
        let service_public_id = match old {
            Some(old) if store.revision(task.service, task.revision).is_none() => {
                old.service_public_id
            }
            _ => store.public_service_id(task),
        };

        let status = store.status(task.id);
        Self {
            service: task.service,
            service_public_id,
            revision: task.revision,
            slot: task.slot,
            node: task.node,
            desired: task.desired,
            phase: status.map_or(TaskPhase::Pending, |status| status.phase),
            attempt: status.map_or(0, |status| status.attempt),
        }
    }
}

/// Returns the state for a node's snapshot. It hides the states that only a restart causes.
fn reported_state(
    cluster: &ClusterState,
    description: &NodeDescription,
    old: Option<&'static str>,
) -> Option<&'static str> {
    let state = node_state(cluster, description);
    match (old, state) {
        // After this agent starts, existing nodes first appear as down or unknown.
        (None, "down" | "unknown") => None,
        // The node's agent has restarted, and has not queried its engine yet.
        (Some(old), "unknown") if description.engine == EngineState::Unknown => Some(old),
        _ => Some(state),
    }
}

/// Returns true if `new` is a later version of the rollout `old`, or its automatic rollback.
fn is_continued_by(old: &Rollout, new: &Rollout) -> bool {
    old.to == new.to || (old.started == new.started && is_return_to_origin(new))
}

/// Returns true for a rollback to the revision that the service ran before a failed update.
fn is_return_to_origin(rollout: &Rollout) -> bool {
    rollout.state.is_rollback() && rollout.from == Some(rollout.to)
}

/// Returns true if a task of the rollout has failed since its `old` version.
fn has_new_failure(old: Option<&Rollout>, rollout: &Rollout) -> bool {
    let Some(old) = old.filter(|old| is_continued_by(old, rollout)) else {
        return !rollout.failed.is_empty();
    };
    if old.failed.len() < rollout.failed.len() {
        return true;
    }

    // The failure that triggers a rollback is not in the rollback's own failure set, so the change
    // of state must count as a failure.
    let has_started_rollback = rollout.state.is_rollback() && !old.state.is_rollback();

    // A verdict or an abort rolls a canary release back although no task has failed.
    let is_due_to_task = old.active_canary().is_none() || rollout.failed_task().is_some();
    has_started_rollback && is_due_to_task
}

fn service_event(
    cluster: &ClusterState,
    action: &'static str,
    service: &ServiceSnapshot,
) -> EventBuilder {
    EventBuilder::new(ClusterEventKind::Service, action, service.id)
        .with("name", &service.name)
        .with("change", change_id(service.current))
        .with("by", hostname_or_empty(cluster, service.current.author))
}

fn service_removal(service: &ServiceSnapshot) -> EventBuilder {
    EventBuilder::new(ClusterEventKind::Service, "remove", service.id).with("name", &service.name)
}

fn rollout_event(action: &'static str, service: &Service, rollout: &Rollout) -> EventBuilder {
    // Only a finished rollout has a duration.
    let seconds = match rollout.completed {
        Some(end) => format!("{:.3}", end.since(rollout.started).as_secs_f64()),
        None => String::new(),
    };

    // An automatic rollback belongs to the change that has failed.
    let change = if is_return_to_origin(rollout) {
        service.requested()
    } else {
        rollout.to
    };

    EventBuilder::new(ClusterEventKind::Rollout, action, service.public_id())
        .with("seconds", seconds)
        .with("name", &service.name)
        .with("change", change_id(change))
        .with("message", &rollout.message)
        .with("total", rollout.total)
        .with("failed", rollout.failed.len())
}

fn lease_event(
    cluster: &ClusterState,
    action: &'static str,
    (leader, term): (NodeId, Term),
) -> EventBuilder {
    EventBuilder::new(ClusterEventKind::Lease, action, leader)
        .with("name", hostname_or_empty(cluster, leader))
        .with("term", term.round)
}

fn hostname_or_empty(cluster: &ClusterState, id: NodeId) -> String {
    cluster
        .store
        .description(id)
        .map(|description| description.hostname.clone())
        .unwrap_or_default()
}

/// Returns the node's state as Docker's API names it.
fn node_state(cluster: &ClusterState, description: &NodeDescription) -> &'static str {
    match cluster.members.liveness(description.id) {
        Liveness::Down => "down",
        Liveness::Away => "disconnected",
        Liveness::Alive | Liveness::Suspect => match description.engine {
            EngineState::Ready => "ready",
            EngineState::Unknown | EngineState::Unreachable(_) => "unknown",
        },
    }
}

fn task_event(
    cluster: &ClusterState,
    action: &'static str,
    id: TaskId,
    task: &TaskSnapshot,
) -> EventBuilder {
    let node_id = task.node.map(|node| node.to_string()).unwrap_or_default();
    let node_name = task
        .node
        .map(|node| hostname_or_empty(cluster, node))
        .unwrap_or_default();

    let event = EventBuilder::new(ClusterEventKind::Task, action, id)
        .with("com.docker.swarm.node.id", node_id)
        .with("node.name", node_name)
        .with("attempt", task.attempt)
        .with("change", change_id(task.revision));
    with_service_attributes(event, cluster, task)
}

/// Sets the attributes of a task's event that depend on its service or revision.
fn with_service_attributes(
    event: EventBuilder,
    cluster: &ClusterState,
    task: &TaskSnapshot,
) -> EventBuilder {
    let spec = cluster.specs.get(task.revision);
    let image = spec.map_or("", |spec| &spec.task.container.image);
    let service = cluster
        .specs
        .service_name(task.service, task.revision, &cluster.store)
        .unwrap_or_default();
    let name = match task.slot {
        Slot::Replica(slot) => format!("{service}.{slot}"),
        Slot::Node(node) => format!("{service}.{}", hostname_or_empty(cluster, node)),
    };

    event
        .with("name", name)
        .with("com.docker.swarm.service.id", task.service_public_id)
        .with("com.docker.swarm.service.name", service)
        .with("image", image)
}

/// Returns the event for the latest change of an API client's certificates.
fn client_events(cluster: &ClusterState, name: &str) -> Vec<EventBuilder> {
    let Some(client) = cluster.store.api_client(name) else {
        return Vec::new();
    };

    let action = if client.certificates.is_empty() {
        "revoke"
    } else {
        "issue"
    };
    vec![EventBuilder::new(ClusterEventKind::Client, action, name).with("name", name)]
}
