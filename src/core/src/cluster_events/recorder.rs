//! Event recorder: turns changes of records, membership and the lease into cluster events for
//! operators.
//!
//! Each event describes how an object differs from its state in the previous event. Records written
//! before this generation started update that state but produce no event, so a node that joins or
//! restarts does not replay history.

use super::builder::EventBuilder;
use super::canary::{self, ReportedOutcomes};
use super::{ClusterEvent, ClusterEventKind, StartTime, change_id};
use crate::cluster::{ClusterState, StoreExt};
use peer_model::ids::{NodeId, ObjectId, PublicId, ServiceId, TaskId};
use peer_model::node::{Availability, EngineState, Liveness, NodeDescription};
use peer_model::object::ObjectKind;
use peer_model::record::{Hlc, Key, RevisionId, Term};
use peer_model::rollout::Rollout;
use peer_model::spec::Mode;
use peer_model::task::{DesiredState, Slot, TaskPhase};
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
    /// Keys of the records that changed since events were last taken.
    changed_keys: BTreeSet<Key>,
    /// Nodes whose liveness changed since events were last taken.
    changed_nodes: BTreeSet<NodeId>,
    nodes: BTreeMap<NodeId, NodeSnapshot>,
    services: BTreeMap<ServiceId, ServiceSnapshot>,
    rollouts: BTreeMap<ServiceId, Rollout>,
    canary_outcomes: ReportedOutcomes,
    tasks: BTreeMap<TaskId, TaskSnapshot>,
    objects: BTreeMap<(ObjectKind, ObjectId), (PublicId, String, Hlc)>,
    /// The term of the voter set record that the previous generation persisted.
    boot_term: Term,
    /// True once another node has been seen as the leader in a term other than `boot_term`. Every
    /// later change of leader produces an event.
    leader_known: bool,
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

impl EventRecorder {
    /// Creates a recorder that treats all existing records as changed.
    pub fn new(cluster: &ClusterState, now: Now) -> Self {
        let started_at = cluster
            .store
            .record(&Key::NodeDescription(cluster.me()))
            .map_or(Hlc(u64::MAX), |record| record.stamp.hlc);
        Self {
            started_at,
            changed_keys: cluster
                .store
                .records()
                .map(|record| record.key.clone())
                .collect(),
            changed_nodes: BTreeSet::new(),
            nodes: BTreeMap::new(),
            services: BTreeMap::new(),
            rollouts: BTreeMap::new(),
            canary_outcomes: ReportedOutcomes::default(),
            tasks: BTreeMap::new(),
            objects: BTreeMap::new(),
            boot_term: cluster
                .store
                .record(&Key::VoterSet)
                .map_or(Term::ZERO, |record| record.stamp.term),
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
        let changed_keys = std::mem::take(&mut self.changed_keys);
        // Key order puts nodes before services and services before tasks, so an event refers only
        // to objects that were already reported. A rollout advances, pauses or ends because of its
        // tasks, so rollout events come last.
        let is_reported_first = |key: &Key| match key {
            Key::Rollout(id) => cluster.store.rollout(*id).is_some_and(|rollout| {
                self.rollouts
                    .get(id)
                    .is_none_or(|old| old.started != rollout.started)
            }),
            _ => true,
        };
        let (first, later): (Vec<Key>, Vec<Key>) =
            changed_keys.into_iter().partition(is_reported_first);
        let mut events = Vec::new();
        for key in first.into_iter().chain(later) {
            let is_new = cluster
                .store
                .record(&key)
                .is_none_or(|record| record.latest_timestamp() > self.started_at);
            let mut of_key = match key {
                Key::NodeDescription(id) | Key::NodeSpec(id) | Key::Admission(id) => {
                    self.node_events(cluster, id)
                }
                Key::DiskPressure(id) => self.node_events(cluster, id),
                Key::Service(id) | Key::Revision(id, _) => self.service_events(cluster, id),
                Key::Rollout(id) => self.rollout_events(cluster, id),
                Key::Task(id) | Key::TaskStatus(id) => self.task_events(cluster, id),
                Key::Object(kind, id) => self.object_events(cluster, kind, id),
                Key::CanaryReport(service, id) => self.canary_outcomes.events(cluster, service, id),
                Key::PushedImage(_) | Key::CanaryCommand(_) => Vec::new(),
                Key::ApiClient(name) => client_events(cluster, &name),
                Key::KeyRotation | Key::CurrentKey | Key::ClusterKey(_) | Key::KeyGrant(..) => {
                    Vec::new()
                }
                Key::ApiCa | Key::JoinToken(_) => Vec::new(),
                Key::VoterSet
                | Key::Cluster
                | Key::TaskHistoryLimit
                | Key::NetworkSettings
                | Key::MetricsToken => Vec::new(),
                Key::Subnet(_) | Key::VirtualIps(_) | Key::NodeBlocks(_) | Key::Attachments(_) => {
                    Vec::new()
                }
                Key::Audit(_) | Key::FormerNode(_) => Vec::new(),
                Key::UnlockKey | Key::MinProtocol(_) => Vec::new(),
                Key::Volume(_) | Key::Rebalance(_) | Key::RebalancePolicy | Key::Unknown(_) => {
                    Vec::new()
                }
                Key::SwarmSettings
                | Key::NodeName(_)
                | Key::IngressNetwork
                | Key::RemovedNodes(_) => Vec::new(),
            };
            if is_new {
                events.append(&mut of_key);
            }
        }
        for node in std::mem::take(&mut self.changed_nodes) {
            events.append(&mut self.node_events(cluster, node));
        }
        events.append(&mut self.lease_events(cluster, leader, now));
        let excess = events.len().saturating_sub(MAX_EVENTS);
        events
            .into_iter()
            .skip(excess)
            .map(|event| event.build(now.wall))
            .collect()
    }

    fn node_events(&mut self, cluster: &ClusterState, id: NodeId) -> Vec<EventBuilder> {
        let node_spec = cluster.store.node_spec(id);
        let is_removed = cluster.members.is_removed(id) || node_spec.removed;
        let Some(description) = cluster.store.description(id).filter(|_| !is_removed) else {
            let removal = |old: NodeSnapshot| {
                EventBuilder::new(ClusterEventKind::Node, "remove", id).with("name", old.name)
            };
            return self.nodes.remove(&id).map(removal).into_iter().collect();
        };
        let state = Some(node_state(cluster, description));
        let current = |state| NodeSnapshot {
            name: description.hostname.clone(),
            availability: node_spec.availability,
            role: if cluster.is_worker(id) {
                "worker"
            } else {
                "manager"
            },
            state,
            has_disk_pressure: cluster.disk_pressure(id).is_some(),
            labels: node_spec.labels.clone(),
        };
        // After this agent starts, existing nodes first appear as down or unknown. Their first
        // change to a known state is not an event.
        let known_state = |state: Option<&'static str>| {
            state.filter(|state| !matches!(*state, "down" | "unknown"))
        };
        // A restarted agent that has not yet queried its engine produces no event either.
        let engine_unknown = description.engine == EngineState::Unknown;
        let state = match self.nodes.get(&id).and_then(|old| old.state) {
            Some(before) if engine_unknown && state == Some("unknown") => Some(before),
            _ => state,
        };
        let Some(old) = self.nodes.get(&id).cloned() else {
            self.nodes.insert(id, current(known_state(state)));
            return vec![
                EventBuilder::new(ClusterEventKind::Node, "create", id)
                    .with("name", &description.hostname),
            ];
        };
        let current = current(if old.state.is_none() {
            known_state(state)
        } else {
            state
        });
        let old = NodeSnapshot {
            state: old.state.or(current.state),
            ..old
        };
        let event = (current != old).then(|| {
            EventBuilder::new(ClusterEventKind::Node, "update", id)
                .with("name", &description.hostname)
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
                )
        });
        self.nodes.insert(id, current);
        event.into_iter().collect()
    }

    fn service_events(&mut self, cluster: &ClusterState, id: ServiceId) -> Vec<EventBuilder> {
        let removal = |old: ServiceSnapshot| {
            EventBuilder::new(ClusterEventKind::Service, "remove", old.id).with("name", old.name)
        };
        let Some(service) = cluster.store.service(id) else {
            self.rollouts.remove(&id);
            return self.services.remove(&id).map(removal).into_iter().collect();
        };
        // If the revision has not arrived yet, its arrival triggers this function again.
        let Some(spec) = cluster.specs.get(service.current) else {
            return Vec::new();
        };
        let replicas = match spec.mode {
            Mode::Replicated(count) => Some(count),
            Mode::ReplicatedJob { total, .. } => Some(total),
            Mode::Global | Mode::GlobalJob => None,
        };
        let image = spec.task.container.image.clone();
        let current = ServiceSnapshot {
            id: service.public_id(),
            name: service.name.clone(),
            current: service.current,
            replicas,
            image,
        };
        let old = self.services.insert(id, current.clone());
        if old.as_ref() == Some(&current) {
            return Vec::new();
        }
        // This node may not have seen the removal that came before a new creation.
        let is_update = old.as_ref().is_some_and(|old| old.id == current.id);
        let action = if is_update { "update" } else { "create" };
        let event = EventBuilder::new(ClusterEventKind::Service, action, current.id)
            .with("name", &current.name)
            .with("change", change_id(current.current))
            .with("by", hostname_or_empty(cluster, current.current.author));
        let old = match old {
            Some(old) if is_update => old,
            removed => return removed.map(removal).into_iter().chain([event]).collect(),
        };
        vec![
            event
                .with_change(REPLICAS, old.replicas, current.replicas)
                .with_change(IMAGE, Some(old.image), Some(current.image)),
        ]
    }

    /// Returns Docker's service `update` event and the more detailed `rollout` events.
    fn rollout_events(&mut self, cluster: &ClusterState, id: ServiceId) -> Vec<EventBuilder> {
        let Some(rollout) = cluster.store.rollout(id) else {
            self.rollouts.remove(&id);
            return Vec::new();
        };
        let old = self.rollouts.insert(id, rollout.clone());
        let Some(service) = cluster.store.service(id) else {
            return Vec::new();
        };
        let (id, name) = (service.public_id(), &service.name);
        // Only a finished rollout has a duration.
        let seconds = rollout
            .completed
            .map(|end| end.since(rollout.started).as_secs_f64());
        let rollout_event = |action| {
            EventBuilder::new(ClusterEventKind::Rollout, action, id)
                .with(
                    "seconds",
                    seconds
                        .map(|seconds| format!("{seconds:.3}"))
                        .unwrap_or_default(),
                )
                .with("name", name)
                .with("change", change_id(rollout.to))
                .with("message", &rollout.message)
                .with("total", rollout.total)
                .with("failed", rollout.failed.len())
        };
        // The failure that triggers a rollback is not in the rollback's own failure set, so the
        // change of state must count as a failure.
        let has_new_failure = old.as_ref().filter(|old| old.to == rollout.to).map_or(
            !rollout.failed.is_empty(),
            |old| {
                let rollback_started = rollout.state.is_rollback() && !old.state.is_rollback();
                // A verdict or an abort rolls a canary release back although no task has failed.
                let is_due_to_task =
                    old.active_canary().is_none() || rollout.failed_task().is_some();
                (rollback_started && is_due_to_task) || old.failed.len() < rollout.failed.len()
            },
        );
        let failures: Vec<EventBuilder> = has_new_failure
            .then(|| rollout_event("failure"))
            .into_iter()
            .collect();
        let step = canary::step_event(cluster, old.as_ref(), rollout);
        let mut events = match old {
            Some(old) if old.to == rollout.to && old.state == rollout.state => failures,
            old => {
                let update = EventBuilder::new(ClusterEventKind::Service, "update", id)
                    .with("name", name)
                    .with_change(
                        UPDATE,
                        old.map(|old| old.state.as_str()),
                        Some(rollout.state.as_str()),
                    );
                failures
                    .into_iter()
                    .chain([update, rollout_event(rollout.state.as_str())])
                    .collect()
            }
        };
        events.extend(step);
        events
    }

    fn task_events(&mut self, cluster: &ClusterState, id: TaskId) -> Vec<EventBuilder> {
        let Some(task) = cluster.store.task(id) else {
            let removed = self.tasks.remove(&id);
            return removed
                .map(|old| task_event(cluster, "remove", id, &old))
                .into_iter()
                .collect();
        };
        let status = cluster.store.status(id);
        let current = TaskSnapshot {
            service: task.service,
            // The id must not change when the revision of a removed service is deleted.
            service_public_id: self
                .tasks
                .get(&id)
                .filter(|_| {
                    cluster
                        .store
                        .revision(task.service, task.revision)
                        .is_none()
                })
                .map_or_else(
                    || cluster.store.public_service_id(task),
                    |old| old.service_public_id,
                ),
            revision: task.revision,
            slot: task.slot,
            node: task.node,
            desired: task.desired,
            phase: status.map_or(TaskPhase::Pending, |status| status.phase),
            attempt: status.map_or(0, |status| status.attempt),
        };
        let old = self.tasks.insert(id, current.clone());
        if old.as_ref() == Some(&current) {
            return Vec::new();
        }
        let event = task_event(
            cluster,
            if old.is_some() { "update" } else { "create" },
            id,
            &current,
        );
        let mut event = event
            .with_change(
                DESIRED,
                old.as_ref().map(|old| old.desired.as_str()),
                Some(current.desired.as_str()),
            )
            .with_change(
                STATE,
                old.as_ref().map(|old| old.phase.as_str()),
                Some(current.phase.as_str()),
            )
            .with("message", &task.message);
        if let Some(status) = status {
            event = event.with("error", &status.error);
            if let Some(code) = status
                .exit_code
                .filter(|_| status.phase >= TaskPhase::Complete)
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
        let event = |action, (id, name, _): &(PublicId, String, Hlc)| {
            EventBuilder::new(kind.into(), action, id).with("name", name)
        };
        let Some(object) = cluster.store.object(kind, id) else {
            return self
                .objects
                .remove(&(kind, id))
                .map(|old| event("remove", &old))
                .into_iter()
                .collect();
        };
        let index = cluster
            .store
            .index(&Key::Object(kind, id))
            .unwrap_or_default();
        let current = (object.public_id(), object.name.clone(), index);
        match self.objects.insert((kind, id), current.clone()) {
            None => vec![event("create", &current)],
            Some(old) if old.0 != current.0 => {
                vec![event("remove", &old), event("create", &current)]
            }
            Some(old) if old != current => vec![event("update", &current)],
            Some(_) => Vec::new(),
        }
    }

    fn lease_events(
        &mut self,
        cluster: &ClusterState,
        leader: Option<(NodeId, Term)>,
        now: Now,
    ) -> Vec<EventBuilder> {
        let mut events = Vec::new();
        let voter_set = cluster.lease.voter_set();
        if voter_set.voters != self.voters {
            let names: Vec<String> = voter_set
                .voters
                .iter()
                .map(|voter| hostname_or_empty(cluster, *voter))
                .collect();
            self.voters.clone_from(&voter_set.voters);
            events.push(
                EventBuilder::new(ClusterEventKind::Lease, "reconfigure", cluster.id)
                    .with("voters", names.join(" "))
                    .with("epoch", voter_set.id.epoch),
            );
        }
        if leader == self.leader {
            return events;
        }
        let mut is_new = true;
        if let Some((_, term)) =
            leader.filter(|(node, _)| !self.leader_known && *node != cluster.me())
        {
            // The voter set record shows whether the lease was acquired after this generation
            // started. Report nothing until that record arrives.
            let Some(record) = cluster
                .store
                .record(&Key::VoterSet)
                .filter(|record| record.stamp.term == term)
            else {
                return events;
            };
            is_new = cluster.store.lease_acquired_at(term).is_some()
                && record.stamp.hlc > self.started_at;
            self.leader_known = term != self.boot_term;
        }
        match (self.leader.take(), leader) {
            (_, Some(_)) if !is_new => {}
            (_, Some((node, term))) => events.push(
                EventBuilder::new(ClusterEventKind::Lease, "acquire", node)
                    .with("name", hostname_or_empty(cluster, node))
                    .with("term", term.round),
            ),
            (Some((node, term)), None) => events.push(
                EventBuilder::new(ClusterEventKind::Lease, "lose", node)
                    .with("name", hostname_or_empty(cluster, node))
                    .with("term", term.round),
            ),
            (None, None) => {}
        }
        (self.leader, self.leader_since) = (
            leader,
            StartTime {
                at: now.wall,
                is_exact: is_new,
            },
        );
        events
    }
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
    match (
        cluster.members.liveness(description.id),
        &description.engine,
    ) {
        (Liveness::Down, _) => "down",
        (Liveness::Away, _) => "disconnected",
        (Liveness::Alive | Liveness::Suspect, EngineState::Ready) => "ready",
        (
            Liveness::Alive | Liveness::Suspect,
            EngineState::Unknown | EngineState::Unreachable(_),
        ) => "unknown",
    }
}

fn task_event(
    cluster: &ClusterState,
    action: &'static str,
    id: TaskId,
    task: &TaskSnapshot,
) -> EventBuilder {
    let spec = cluster.specs.get(task.revision);
    let service = cluster
        .specs
        .service_name(task.service, task.revision, &cluster.store)
        .unwrap_or_default();
    let node = task
        .node
        .map(|node| hostname_or_empty(cluster, node))
        .unwrap_or_default();
    let name = match task.slot {
        Slot::Replica(slot) => format!("{service}.{slot}"),
        Slot::Node(_) => format!("{service}.{node}"),
    };
    EventBuilder::new(ClusterEventKind::Task, action, id)
        .with("name", name)
        .with("com.docker.swarm.service.id", task.service_public_id)
        .with("com.docker.swarm.service.name", service)
        .with(
            "com.docker.swarm.node.id",
            task.node.map(|node| node.to_string()).unwrap_or_default(),
        )
        .with("node.name", node)
        .with(
            "image",
            spec.map(|spec| spec.task.container.image.clone())
                .unwrap_or_default(),
        )
        .with("attempt", task.attempt)
        .with("change", change_id(task.revision))
}

/// Returns the event for the latest change of an API client's certificates.
fn client_events(cluster: &ClusterState, name: &str) -> Vec<EventBuilder> {
    // The leader's confirmation changes the record again. Only that version is reported.
    let is_confirmed = cluster
        .store
        .record(&Key::ApiClient(name.to_owned()))
        .is_some_and(|r| r.is_confirmed());
    let Some(client) = cluster.store.api_client(name).filter(|_| is_confirmed) else {
        return Vec::new();
    };
    let action = if client.certificates.is_empty() {
        "revoke"
    } else {
        "issue"
    };
    vec![EventBuilder::new(ClusterEventKind::Client, action, name).with("name", name)]
}
