//! Event recorder: turns changes of records, membership and the lease into cluster events for
//! operators.
//!
//! Each event describes how an object differs from its state in the previous event. Records written
//! before this generation started update that state but produce no event, so a node that joins or
//! restarts does not replay history.
//!
//! Recording is off until [`Core::enable_event_recording`] is called, so it costs the simulator
//! nothing.

use super::view::Since;
use super::*;
use peer_model::ids::{ObjectId, ServiceId};
use peer_model::node::Availability;
use peer_model::object::ObjectKind;
use peer_model::record::Hlc;
use peer_model::rollout::Rollout;
use peer_model::spec::Mode;
use peer_model::task::{Desired, Slot, TaskPhase};
use peer_model::time::Wall;
use std::collections::VecDeque;

/// Maximum number of queued events. When the queue is full, the oldest event is dropped.
const MAX_WAITING: usize = 4_096;

/// A change in the cluster, as reported by `docker events` and the dashboard.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Happening {
    /// When this node observed the change, by its own wall clock.
    pub at: Wall,
    /// The type of the object that changed.
    pub kind: Kind,
    /// The kind of change, such as `create`, `update` or `remove`.
    pub action: &'static str,
    /// The id of the object. A rollout uses its service's id. A lease event uses the leader's id,
    /// or the cluster's id if the voter set changed.
    pub id: String,
    /// Details of the change. The keys are Docker's wherever Docker has an equivalent.
    pub attributes: BTreeMap<&'static str, String>,
}

/// The type of object that a [`ClusterEvent`] is about.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Kind {
    /// A cluster member.
    Node,
    /// A service.
    Service,
    /// A task of a service.
    Task,
    /// An update or rollback of a service.
    Rollout,
    /// The leader's lease or the voter set.
    Lease,
    /// A secret.
    Secret,
    /// A config.
    Config,
    /// A network.
    Network,
    /// A client of the remote API.
    Client,
}

impl Kind {
    /// Returns the name used in the event's `Type` field.
    pub fn as_str(self) -> &'static str {
        match self {
            Kind::Node => "node",
            Kind::Service => "service",
            Kind::Task => "task",
            Kind::Rollout => "rollout",
            Kind::Lease => "lease",
            Kind::Secret => "secret",
            Kind::Config => "config",
            Kind::Network => "network",
            Kind::Client => "client",
        }
    }
}

impl From<ObjectKind> for Kind {
    fn from(kind: ObjectKind) -> Self {
        match kind {
            ObjectKind::Secret => Kind::Secret,
            ObjectKind::Config => Kind::Config,
            ObjectKind::Network => Kind::Network,
            ObjectKind::Client => Kind::Client,
        }
    }
}

/// The last reported state of each object, and the changes that are not yet reported.
pub(super) struct Chronicle {
    /// When this generation started. Records stamped at or before this time produce no event.
    began: Hlc,
    /// Keys of the records that changed since events were last taken.
    touched: BTreeSet<Key>,
    /// Nodes whose liveness changed since events were last taken.
    stirred: BTreeSet<NodeId>,
    nodes: BTreeMap<NodeId, Node>,
    services: BTreeMap<ServiceId, Service>,
    rollouts: BTreeMap<ServiceId, Rollout>,
    tasks: BTreeMap<TaskId, Task>,
    objects: BTreeMap<(ObjectKind, ObjectId), (String, Hlc)>,
    /// The term of the voter set record that the previous generation persisted.
    last_term: Term,
    /// True once another node has reported a leader in a term other than `boot_term`. Every later
    /// change of leader produces an event.
    lease_known: bool,
    holder: Option<(NodeId, Term)>,
    /// Since when `leader` has held the lease.
    holder_since: Since,
    voters: BTreeSet<NodeId>,
    out: VecDeque<Happening>,
}

#[derive(Clone, PartialEq, Eq)]
struct Node {
    name: String,
    availability: Availability,
    /// `None` until this generation has seen the node up.
    state: Option<&'static str>,
    labels: BTreeMap<String, String>,
}

#[derive(Clone, PartialEq, Eq)]
struct Service {
    name: String,
    current: RevisionId,
    replicas: Option<u32>,
    image: String,
}

#[derive(Clone, PartialEq, Eq)]
struct Task {
    service: ServiceId,
    revision: RevisionId,
    slot: Slot,
    node: Option<NodeId>,
    desired: Desired,
    phase: TaskPhase,
    attempt: u32,
}

impl Chronicle {
    pub(super) fn touch(&mut self, key: &Key) {
        self.touched.insert(key.clone());
    }

    pub(super) fn stir(&mut self, node: NodeId) {
        self.stirred.insert(node);
    }

    pub(super) fn holder_since(&self, term: Term) -> Option<Since> {
        self.holder.is_some_and(|(_, held)| held == term).then_some(self.holder_since)
    }

    fn tell(&mut self, happening: Happening) {
        if self.out.len() == MAX_WAITING {
            self.out.pop_front();
        }
        self.out.push_back(happening);
    }
}

/// Builder for a [`ClusterEvent`] that has no timestamp yet.
struct Said {
    kind: Kind,
    action: &'static str,
    id: String,
    attributes: BTreeMap<&'static str, String>,
}

impl Said {
    fn new(kind: Kind, action: &'static str, id: impl ToString) -> Self {
        Self { kind, action, id: id.to_string(), attributes: BTreeMap::new() }
    }

    fn with(mut self, name: &'static str, value: impl ToString) -> Self {
        let value = value.to_string();
        if !value.is_empty() {
            self.attributes.insert(name, value);
        }
        self
    }

    /// Adds the old and the new value as attributes if they differ. Omits a value that is `None`.
    fn changed<T: ToString + PartialEq>(self, names: [&'static str; 2], old: Option<T>, new: Option<T>) -> Self {
        let [old_name, new_name] = names;
        match (old, new) {
            (old, new) if old == new => self,
            (Some(old), Some(new)) => self.with(old_name, old).with(new_name, new),
            (None, Some(new)) => self.with(new_name, new),
            (Some(old), None) => self.with(old_name, old),
            (None, None) => self,
        }
    }
}

const AVAILABILITY: [&str; 2] = ["availability.old", "availability.new"];
const STATE: [&str; 2] = ["state.old", "state.new"];
const REPLICAS: [&str; 2] = ["replicas.old", "replicas.new"];
const IMAGE: [&str; 2] = ["image.old", "image.new"];
const UPDATE: [&str; 2] = ["updatestate.old", "updatestate.new"];
const DESIRED: [&str; 2] = ["desiredstate.old", "desiredstate.new"];

impl Core {
    /// Starts recording events for [`Core::take_events`]. Call this directly after [`Core::boot`].
    pub fn keep_chronicle(&mut self, now: Now) {
        let began = self.store.record(&Key::NodeFact(self.me)).map_or(Hlc(u64::MAX), |record| record.stamp.hlc);
        self.chronicle = Some(Chronicle {
            began,
            touched: self.store.records().map(|record| record.key.clone()).collect(),
            stirred: BTreeSet::new(),
            nodes: BTreeMap::new(),
            services: BTreeMap::new(),
            rollouts: BTreeMap::new(),
            tasks: BTreeMap::new(),
            objects: BTreeMap::new(),
            last_term: self.store.record(&Key::Electorate).map_or(Term::ZERO, |record| record.stamp.term),
            lease_known: false,
            holder: None,
            holder_since: Since { at: now.wall, is_exact: false },
            voters: self.lease.electorate().voters.clone(),
            out: VecDeque::new(),
        });
        // Record the existing state as the baseline and discard the resulting events.
        drop(self.take_happenings(now));
    }

    /// Returns the events since the last call, oldest first. Returns nothing if recording is off.
    pub fn take_happenings(&mut self, now: Now) -> Vec<Happening> {
        let Some(mut chronicle) = self.chronicle.take() else { return Vec::new() };
        // Key order puts nodes before services and services before tasks, so an event refers only
        // to objects that were already reported. A rollout advances, pauses or ends because of its
        // tasks, so those events come last.
        let begins = |key: &Key| match key {
            Key::Rollout(id) => self
                .store
                .rollout(*id)
                .is_some_and(|rollout| chronicle.rollouts.get(id).is_none_or(|was| was.started != rollout.started)),
            _ => true,
        };
        let touched = std::mem::take(&mut chronicle.touched);
        let (first, later): (Vec<Key>, Vec<Key>) = touched.into_iter().partition(begins);
        for key in first.into_iter().chain(later) {
            let news = self.store.record(&key).is_none_or(|record| record.stamp.hlc > chronicle.began);
            let said = match key {
                Key::NodeFact(id) | Key::NodePolicy(id) => self.node_said(&mut chronicle, id),
                Key::Service(id) | Key::Revision(id, _) => self.service_said(&mut chronicle, id),
                Key::Rollout(id) => self.rollout_said(&mut chronicle, id),
                Key::Task(id) | Key::TaskStatus(id) => self.task_said(&mut chronicle, id),
                Key::Object(kind, id) => self.object_said(&mut chronicle, kind, id),
                Key::Electorate | Key::Cluster | Key::History => Vec::new(),
            };
            if news {
                said.into_iter().for_each(|said| chronicle.tell(at(said, now)));
            }
        }
        let mut said = Vec::new();
        for node in std::mem::take(&mut chronicle.stirred) {
            said.append(&mut self.node_said(&mut chronicle, node));
        }
        said.append(&mut self.lease_said(&mut chronicle, now));
        said.into_iter().for_each(|said| chronicle.tell(at(said, now)));
        let happened = chronicle.out.drain(..).collect();
        self.chronicle = Some(chronicle);
        happened
    }

    fn host_name(&self, id: NodeId) -> String {
        match self.store.get(&Key::NodeFact(id)) {
            Some(Value::NodeFact(fact)) => fact.hostname.clone(),
            _ => String::new(),
        }
    }

    /// Returns the node's state as Docker's API names it.
    fn node_state(&self, fact: &NodeFact) -> &'static str {
        let liveness = if fact.id == self.me {
            Some(Liveness::Alive)
        } else {
            self.membership.member(fact.id).map(|member| member.liveness)
        };
        match (liveness, &fact.engine) {
            (None | Some(Liveness::Down), _) => "down",
            (Some(Liveness::Away), _) => "disconnected",
            (Some(Liveness::Alive | Liveness::Suspect), EngineState::Ready) => "ready",
            (Some(Liveness::Alive | Liveness::Suspect), EngineState::Unknown | EngineState::Unreachable(_)) => {
                "unknown"
            }
        }
    }

    fn node_said(&self, chronicle: &mut Chronicle, id: NodeId) -> Vec<Said> {
        let policy = self.policy(id);
        let fact = match self.store.get(&Key::NodeFact(id)) {
            Some(Value::NodeFact(fact)) if !policy.removed => fact,
            _ => {
                let gone = chronicle.nodes.remove(&id);
                return gone
                    .map(|was| Said::new(Kind::Node, "remove", id).with("name", was.name))
                    .into_iter()
                    .collect();
            }
        };
        let state = Some(self.node_state(fact));
        let is = |state| Node {
            name: fact.hostname.clone(),
            availability: policy.availability,
            state,
            labels: policy.labels.clone(),
        };
        // After this agent starts, existing nodes first appear as down or unknown. Their first
        // change to a known state is not an event.
        let unseen = |state: Option<&'static str>| state.filter(|state| !matches!(*state, "down" | "unknown"));
        // It is also not an event that a restarted agent has not yet queried its engine.
        let asks = fact.engine == EngineState::Unknown;
        let state = match chronicle.nodes.get(&id).and_then(|was| was.state) {
            Some(before) if asks && state == Some("unknown") => Some(before),
            _ => state,
        };
        let Some(was) = chronicle.nodes.get(&id).cloned() else {
            chronicle.nodes.insert(id, is(unseen(state)));
            return vec![Said::new(Kind::Node, "create", id).with("name", &fact.hostname)];
        };
        let is = is(if was.state.is_none() { unseen(state) } else { state });
        if is == was {
            return Vec::new();
        }
        let old_state = if was.state.is_none() { is.state } else { was.state };
        let said = Said::new(Kind::Node, "update", id)
            .with("name", &fact.hostname)
            .changed(AVAILABILITY, Some(was.availability.as_str()), Some(is.availability.as_str()))
            .changed(STATE, old_state, is.state);
        let silent = said.attributes.len() <= 1 && is.labels == was.labels && is.name == was.name;
        chronicle.nodes.insert(id, is);
        if silent { Vec::new() } else { vec![said] }
    }

    fn service_said(&self, chronicle: &mut Chronicle, id: ServiceId) -> Vec<Said> {
        let Some(service) = self.store.service(id) else {
            let gone = chronicle.services.remove(&id);
            chronicle.rollouts.remove(&id);
            return gone.map(|was| Said::new(Kind::Service, "remove", id).with("name", was.name)).into_iter().collect();
        };
        // If the revision has not arrived yet, this function runs again when it does.
        let Some(spec) = self.specs.get(&service.current) else { return Vec::new() };
        let replicas = match spec.mode {
            Mode::Replicated(count) => Some(count),
            Mode::ReplicatedJob { total, .. } => Some(total),
            Mode::Global | Mode::GlobalJob => None,
        };
        let image = spec.task.container.image.clone();
        let is = Service { name: service.name.clone(), current: service.current, replicas, image };
        let was = chronicle.services.insert(id, is.clone());
        if was.as_ref() == Some(&is) {
            return Vec::new();
        }
        let action = if was.is_some() { "update" } else { "create" };
        let said = Said::new(Kind::Service, action, id)
            .with("name", &is.name)
            .with("change", change_id(is.current))
            .with("by", self.host_name(is.current.author));
        let Some(was) = was else { return vec![said] };
        vec![said.changed(REPLICAS, was.replicas, is.replicas).changed(IMAGE, Some(was.image), Some(is.image))]
    }

    /// Returns Docker's service `update` event and the more detailed `rollout` events.
    fn rollout_said(&self, chronicle: &mut Chronicle, id: ServiceId) -> Vec<Said> {
        let Some(rollout) = self.store.rollout(id) else {
            chronicle.rollouts.remove(&id);
            return Vec::new();
        };
        let was = chronicle.rollouts.insert(id, rollout.clone());
        let name = self.store.service(id).map(|service| service.name.clone()).unwrap_or_default();
        // Only a finished rollout has a duration.
        let took = rollout.completed.map(|end| end.since(rollout.started).as_secs_f64());
        let own = |action| {
            Said::new(Kind::Rollout, action, id)
                .with("seconds", took.map(|took| format!("{took:.3}")).unwrap_or_default())
                .with("name", &name)
                .with("change", change_id(rollout.to))
                .with("message", &rollout.message)
                .with("total", rollout.total)
                .with("failed", rollout.failed.len())
        };
        // The failure that triggers a rollback is not in the rollback's own failure set, so the
        // change of state must count as a failure.
        let more = was.as_ref().filter(|was| was.to == rollout.to).map_or(!rollout.failed.is_empty(), |was| {
            let turned = rollout.state.is_rollback() && !was.state.is_rollback();
            turned || was.failed.len() < rollout.failed.len()
        });
        let failures: Vec<Said> = more.then(|| own("failure")).into_iter().collect();
        match was {
            Some(was) if was.to == rollout.to && was.state == rollout.state => failures,
            was => {
                let update = Said::new(Kind::Service, "update", id).with("name", &name).changed(
                    UPDATE,
                    was.map(|was| was.state.as_str()),
                    Some(rollout.state.as_str()),
                );
                failures.into_iter().chain([update, own(rollout.state.as_str())]).collect()
            }
        }
    }

    fn task_said(&self, chronicle: &mut Chronicle, id: TaskId) -> Vec<Said> {
        let Some(task) = self.store.task(id) else {
            let gone = chronicle.tasks.remove(&id);
            return gone.map(|was| self.task_named("remove", id, &was)).into_iter().collect();
        };
        let status = self.store.status(id);
        let is = Task {
            service: task.service,
            revision: task.revision,
            slot: task.slot,
            node: task.node,
            desired: task.desired,
            phase: status.map_or(TaskPhase::Pending, |status| status.phase),
            attempt: status.map_or(0, |status| status.attempt),
        };
        let was = chronicle.tasks.insert(id, is.clone());
        if was.as_ref() == Some(&is) {
            return Vec::new();
        }
        let said = self.task_named(if was.is_some() { "update" } else { "create" }, id, &is);
        let mut said = said
            .changed(DESIRED, was.as_ref().map(|was| was.desired.as_str()), Some(is.desired.as_str()))
            .changed(STATE, was.as_ref().map(|was| was.phase.as_str()), Some(is.phase.as_str()))
            .with("message", &task.message);
        if let Some(status) = status {
            said = said.with("error", &status.error);
            if let Some(code) = status.exit_code.filter(|_| status.phase >= TaskPhase::Complete) {
                said = said.with("exitCode", code);
            }
        }
        vec![said]
    }

    fn task_named(&self, action: &'static str, id: TaskId, task: &Task) -> Said {
        let spec = self.specs.get(&task.revision);
        let service = self.store.service(task.service).map(|service| service.name.clone());
        let service = service.or_else(|| spec.map(|spec| spec.name.clone())).unwrap_or_default();
        let node = task.node.map(|node| self.host_name(node)).unwrap_or_default();
        let name = match task.slot {
            Slot::Replica(slot) => format!("{service}.{slot}"),
            Slot::Node(_) => format!("{service}.{node}"),
        };
        Said::new(Kind::Task, action, id)
            .with("name", name)
            .with("com.docker.swarm.service.id", task.service)
            .with("com.docker.swarm.service.name", service)
            .with("com.docker.swarm.node.id", task.node.map(|node| node.to_string()).unwrap_or_default())
            .with("node.name", node)
            .with("image", spec.map(|spec| spec.task.container.image.clone()).unwrap_or_default())
            .with("attempt", task.attempt)
            .with("change", change_id(task.revision))
    }

    fn object_said(&self, chronicle: &mut Chronicle, kind: ObjectKind, id: ObjectId) -> Vec<Said> {
        let Some(object) = self.store.object(kind, id) else {
            let gone = chronicle.objects.remove(&(kind, id));
            return gone.map(|(name, _)| Said::new(kind.into(), "remove", id).with("name", name)).into_iter().collect();
        };
        let index = self.store.index(&Key::Object(kind, id)).unwrap_or_default();
        let was = chronicle.objects.insert((kind, id), (object.name.clone(), index));
        let said = |action| vec![Said::new(kind.into(), action, id).with("name", &object.name)];
        match was {
            None => said("create"),
            Some((_, before)) if before != index => said("update"),
            Some(_) => Vec::new(),
        }
    }

    fn lease_said(&self, chronicle: &mut Chronicle, now: Now) -> Vec<Said> {
        let mut said = Vec::new();
        let electorate = self.lease.electorate();
        if electorate.voters != chronicle.voters {
            let names: Vec<String> = electorate.voters.iter().map(|voter| self.host_name(*voter)).collect();
            chronicle.voters.clone_from(&electorate.voters);
            said.push(
                Said::new(Kind::Lease, "reconfigure", self.cluster)
                    .with("voters", names.join(" "))
                    .with("epoch", electorate.id.epoch),
            );
        }
        let holder = self.holder();
        if holder == chronicle.holder {
            return said;
        }
        let mut is_news = true;
        if let Some((_, term)) = holder.filter(|(node, _)| !chronicle.lease_known && *node != self.me) {
            // The voter set record shows whether the lease was acquired after this generation
            // started. Report nothing until that record arrives.
            let Some(record) = self.store.record(&Key::Electorate).filter(|record| record.stamp.term == term) else {
                return said;
            };
            is_news = self.acquired(term).is_some() && record.stamp.hlc > chronicle.began;
            chronicle.lease_known = term != chronicle.last_term;
        }
        match (chronicle.holder.take(), holder) {
            (_, Some(_)) if !is_news => {}
            (_, Some((node, term))) => said.push(
                Said::new(Kind::Lease, "acquire", node).with("name", self.host_name(node)).with("term", term.round),
            ),
            (Some((node, term)), None) => said
                .push(Said::new(Kind::Lease, "lose", node).with("name", self.host_name(node)).with("term", term.round)),
            (None, None) => {}
        }
        (chronicle.holder, chronicle.holder_since) = (holder, Since { at: now.wall, is_exact: is_news });
        said
    }

    /// Returns when the lease was acquired in `term`. A new leader first rewrites the unchanged
    /// voter set, so that record's timestamp gives the time. Returns `None` if a later change of
    /// the voter set has overwritten the record.
    pub(super) fn acquired(&self, term: Term) -> Option<Wall> {
        let record = self.store.record(&Key::Electorate).filter(|record| record.stamp.term == term)?;
        let is_first = matches!(&record.value, Some(Value::Electorate(electorate)) if electorate.id.version == 0);
        is_first.then(|| record.stamp.hlc.wall())
    }
}

/// Returns the id that traces a change of a service from the command to the containers on all
/// nodes. It consists of the hybrid time of the change and the node that accepted it.
pub fn change_id(revision: RevisionId) -> String {
    format!("{:x}-{}", revision.hlc.0, revision.author)
}

fn at(said: Said, now: Now) -> Happening {
    let Said { kind, action, id, attributes } = said;
    Happening { at: now.wall, kind, action, id, attributes }
}
