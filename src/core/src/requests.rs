//! Handling of operator requests.
//!
//! A request is fully validated before anything is written, and its records are written atomically.
//! The reply is sent once a majority of the voters has the write on disk. If that does not happen
//! soon, the reply carries a "pending" warning.

use super::io::{Accepted, Refused, Reply, Request, RequestId};
use super::objects::object_exists;
use super::quorum_probe::LEAST_SILENCE;
use super::*;
use peer_model::ids::{ObjectId, ServiceId};
use peer_model::node::Availability;
use peer_model::object::Object;
use peer_model::record::{ClusterSettings, Hlc, Record};
use peer_model::rollout::RolloutState;
use peer_model::service::{Revision, Service};
use peer_model::spec::{self, PublishedPort};
use peer_model::time::Wall;

/// The range from which published ports are assigned automatically. It is the same as Swarm's.
const DYNAMIC_PORTS: std::ops::RangeInclusive<u16> = 30_000..=32_767;
/// How long a write waits for the voters when a majority of them is known to be down.
const NO_QUORUM_WAIT: Duration = Duration::from_millis(60);
/// If a ping timeout is handled later than this, the local machine was probably stalled, so the
/// voters get more time.
const LATE: Duration = Duration::from_millis(25);
/// The delay before the agent exits, so that the lease release and the leave message are still
/// sent.
const STOP_LINGER: Duration = Duration::from_millis(200);

/// A write that is applied locally and whose client is still waiting for the reply.
pub(super) struct PendingWrite {
    request: RequestId,
    accepted: Accepted,
    /// The key of the affected object. `receipt.index` is the version that this write gave it.
    key: Key,
    /// How the write affects that key, if at all.
    does: Option<Does>,
    /// The new current revision, if the write changes a service.
    revision: Option<RevisionId>,
    /// The sequence number of the write's last record.
    seq: u64,
    persist: PersistId,
    began: Mono,
    /// When a majority of the voters must have responded to the ping. `None` if no ping is
    /// outstanding.
    silent_until: Option<Mono>,
    /// When the write became durable on this node. It is sent to the voters only after that.
    kept: Option<Mono>,
    /// How long to wait for the voters after `durable_at`.
    patience: Duration,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Does {
    Make,
    Change,
    Remove,
}

impl PendingWrite {
    /// Returns when to stop waiting for the voters or the local disk. The timeout is shorter for a
    /// disk that has reported an error.
    fn deadline(&self, disk_in_trouble: bool) -> Mono {
        match self.kept {
            Some(kept) => kept + self.patience,
            None if disk_in_trouble => self.began + limits::WRITE_TIMEOUT,
            None => self.began + limits::DISK_TIMEOUT,
        }
    }

    /// Returns the latest time of the next check. The write is also checked after every event.
    pub(super) fn next_look(&self, disk_in_trouble: bool) -> Mono {
        let next = self.deadline(disk_in_trouble);
        self.silent_until.map_or(next, |until| until.min(next))
    }
}

pub(super) type Changes = Vec<(Key, Option<Value>)>;

/// The result of validating a request: the records to write and the contents of the reply.
pub(super) struct Decision {
    /// The id of the affected object.
    object: String,
    /// The key whose version is returned to the client.
    key: Key,
    changes: Changes,
    warnings: Vec<String>,
}

impl Decision {
    /// Adds further changes to the same write, and their warnings.
    pub(super) fn with(mut self, changes: Changes, warnings: Vec<String>) -> Self {
        self.changes.extend(changes);
        self.warnings.extend(warnings);
        self
    }

    pub(super) fn new(object: impl ToString, key: Key, changes: Changes) -> Self {
        Self { object: object.to_string(), key, changes, warnings: Vec::new() }
    }
}

impl Core {
    pub(super) fn handle_request(&mut self, id: RequestId, request: Request, now: Now) {
        if self.removed.contains(&self.me) {
            let gone = "this node was removed from the cluster: start it with a fresh data directory and --join";
            self.reply(id, Err(Refused::Unavailable(gone.to_owned())));
            return;
        }
        // Reject the request before writing. Otherwise it would take effect when the disk recovers,
        // although the client received an error.
        if let Some(why) = self.outbox.trouble().filter(|_| !matches!(request, Request::Recover | Request::Stop)) {
            let refused = format!("this node cannot write to its disk ({why}): fix the disk or use another node");
            self.reply(id, Err(Refused::Unavailable(refused)));
            return;
        }
        let outcome = match request {
            Request::CreateService { spec_json, auth } => self.create_service(spec_json, auth, now),
            Request::UpdateService { id, version, spec_json, auth } => {
                self.update_service(id, version, spec_json, auth, now)
            }
            Request::RollbackService { id, version, to } => self.roll_back(id, version, to, now),
            Request::RemoveService { id } => self.remove_service(id),
            Request::CreateObject { kind, spec_json, data } => self.create_object(kind, spec_json, data, now),
            Request::UpdateObject { kind, id, version, spec_json } => {
                self.update_object(kind, id, version, spec_json, now)
            }
            Request::RenewObject { kind, old, spec_json, data } => self.renew_object(kind, &old, spec_json, data, now),
            Request::RemoveObject { kind, id } => self.remove_object(kind, id),
            Request::UpdateNode { id, version, availability, labels } => {
                self.update_node(id, version, availability, labels)
            }
            Request::RemoveNode { id, force } => self.remove_node(id, force),
            Request::RotateToken { secret } => self.rotate_token(secret),
            Request::KeepHistory { tasks } => self.keep_history(tasks),
            Request::Recover => self.recover(now),
            Request::Stop => self.stop(now),
        };
        match outcome {
            Ok(decision) => self.accept(id, decision, now),
            Err(refused) => self.reply(id, Err(refused)),
        }
    }

    fn accept(&mut self, request: RequestId, decision: Decision, now: Now) {
        let Decision { object, key, changes, warnings } = decision;
        let sizes = changes.iter().filter_map(|(_, value)| value.as_ref()).map(|value| codec::encode(value).len());
        if let Some(bytes) = sizes.max().filter(|bytes| *bytes > limits::MAX_RECORD_BYTES) {
            let most = limits::MAX_RECORD_BYTES;
            let refused =
                format!("the object is too large: it takes {bytes} bytes including labels, and the limit is {most}");
            return self.reply(request, Err(Refused::Invalid(refused)));
        }
        let does = changes.iter().find(|(changed, _)| *changed == key).map(|(_, value)| match value {
            None => Does::Remove,
            Some(_) if self.store.get(&key).is_some() => Does::Change,
            Some(_) => Does::Make,
        });
        let revision = changes.iter().find_map(|(_, value)| match value {
            Some(Value::Service(service)) => Some(service.current),
            _ => None,
        });
        self.store.write(changes, Term::ZERO, now);
        // The disk write is among the store's outputs. Process them now, so that `last_persist`
        // below includes it.
        while let Some(output) = self.store.poll_output() {
            self.on_store(output, now);
        }
        let quorum = self.has_quorum();
        let patience = if quorum { limits::WRITE_TIMEOUT } else { NO_QUORUM_WAIT };
        let index = self.store.record(&key).map_or(Hlc(0), |r| r.stamp.hlc);
        let silent_until = quorum.then(|| self.ask_voters_for_a_word(now)).flatten();
        self.pending.push(PendingWrite {
            request,
            accepted: Accepted { id: object, index, warnings },
            key,
            does,
            revision,
            seq: self.store.own_seq(),
            persist: self.outbox.last_persist(),
            began: now.mono,
            silent_until,
            kept: None,
            patience,
        });
    }

    fn reply(&mut self, id: RequestId, reply: Reply) {
        self.outbox.push_now(Effect::Reply { id, reply });
    }

    /// Ends a write's wait early if a majority of the voters does not respond to the ping.
    fn listen_for_a_word(&mut self, at: usize, now: Now) {
        let asked = |write: &PendingWrite| Some((write.began, write.silent_until?));
        let Some((began, until)) = self.pending.get(at).and_then(asked) else { return };
        let have_spoken = self.voters_have_spoken(began, now);
        let write = &mut self.pending[at];
        if have_spoken {
            write.silent_until = None;
        } else if now.mono.since(until) > LATE {
            write.silent_until = Some(now.mono + LEAST_SILENCE);
        } else if now.mono >= until {
            write.silent_until = None;
            write.patience = Duration::ZERO;
        }
    }

    /// Replies to the writes that a majority has stored or that have timed out.
    pub(super) fn check_pending(&mut self, now: Now) {
        let mut at = 0;
        while at < self.pending.len() {
            self.listen_for_a_word(at, now);
            let write = &mut self.pending[at];
            let durable = self.outbox.is_durable(write.persist);
            if durable {
                write.kept.get_or_insert(now.mono);
            }
            let waits = now.mono < write.deadline(self.outbox.trouble().is_some());
            let write = &self.pending[at];
            let holders = self.holders(write.seq, durable);
            let electorate = self.lease.electorate();
            let safe = durable && electorate.is_majority(&holders);
            if !safe && waits {
                at += 1;
                continue;
            }
            let mut write = self.pending.swap_remove(at);
            let reply = if !safe && !durable {
                let why = self.outbox.trouble().unwrap_or("timed out");
                Err(Refused::Unavailable(format!(
                    "change accepted but not saved: disk write failed ({why}); it will be applied when the disk is writable"
                )))
            } else if let Some(refused) = self.overtaken(&write) {
                Err(refused)
            } else {
                write.accepted.warnings.extend((!safe).then(|| self.held_by(write.seq)));
                if let Key::Service(service) = write.key {
                    write.accepted.warnings.extend(self.contests_of(service).into_values());
                }
                Ok(write.accepted)
            };
            self.reply(write.request, reply);
        }
    }

    /// Returns an error if a concurrent write from another node has replaced this one before the
    /// reply. The later write wins completely. The losing client gets the error that it would have
    /// received if the other write had come first.
    fn overtaken(&self, write: &PendingWrite) -> Option<Refused> {
        let does = write.does?;
        let now = self.store.record(&write.key)?;
        if now.stamp.hlc == write.accepted.index || now.stamp.author == self.me {
            return None;
        }
        match &now.value {
            None if does == Does::Remove => None,
            // The other write was based on this one, so there is no conflict.
            Some(Value::Service(service)) if service.previous.is_some() && service.previous == write.revision => None,
            Some(Value::Service(service)) if does == Does::Make => Some(service_exists(&service.name)),
            Some(Value::Object(object)) if does == Does::Make => Some(object_exists(object.kind, &object.name)),
            _ => Some(Refused::OutOfSequence),
        }
    }

    /// Returns true if `node` has stored this node's writes up to `seq`. A member that rejects this
    /// node as removed has stored the removal record. If this node wrote that record, it was its
    /// last write, so the rejection acts as an acknowledgement.
    pub(super) fn is_held_by(&self, node: NodeId, seq: u64) -> bool {
        let removal = || self.store.record(&Key::NodePolicy(self.me)).filter(|_| self.policy(self.me).removed);
        let is_in_it = |removal: &Record| removal.stamp.author == self.me && removal.seq <= seq;
        let heard_of_it = self.turned_away_by.contains(&node) && removal().is_some_and(is_in_it);
        heard_of_it || self.store.peer_holds(node, self.me, seq)
    }

    /// Returns the voters that have stored this node's writes up to `seq`, plus this node if the
    /// writes are durable here.
    fn holders(&self, seq: u64, durable_here: bool) -> BTreeSet<NodeId> {
        let voters = self.lease.electorate().voters.iter().copied();
        let mut holders: BTreeSet<NodeId> = voters.filter(|v| *v != self.me && self.is_held_by(*v, seq)).collect();
        if durable_here {
            holders.insert(self.me);
        }
        holders
    }

    pub(super) fn held_by(&self, seq: u64) -> String {
        let nodes = self.liveness().len();
        let others = self.membership.members().filter(|m| self.is_held_by(m.node, seq)).count();
        format!("pending: held by {} of {nodes} nodes; spreads when they return", others + 1)
    }

    /// Returns the voters that have not yet acknowledged all pending writes.
    pub(super) fn voters_owing(&self) -> impl Iterator<Item = NodeId> {
        let seq = self.pending.iter().map(|p| p.seq).max();
        let voters = self.lease.electorate().voters.iter().copied();
        voters.filter(move |v| *v != self.me && seq.is_some_and(|seq| !self.store.peer_holds(*v, self.me, seq)))
    }

    /// Starts anti-entropy with a node that is alive again, if a pending write waits for it.
    pub(super) fn resend_unacknowledged(&mut self, node: NodeId, _now: Now) {
        if self.voters_owing().any(|v| v == node) {
            self.store.compare(node);
        }
    }

    pub(super) fn has_quorum(&self) -> bool {
        let is_up = |node: &NodeId| {
            let live = || self.membership.member(*node).is_some_and(|member| member.liveness <= Liveness::Suspect);
            *node == self.me || (!self.removed.contains(node) && live())
        };
        let electorate = self.lease.electorate();
        electorate.is_majority(electorate.voters.iter().filter(|voter| is_up(voter)))
    }

    // Services.

    fn create_service(&mut self, spec_json: String, auth: Option<String>, now: Now) -> Result<Decision, Refused> {
        let (spec, warnings) = parse(&spec_json)?;
        let id = ServiceId::of_name(self.cluster, &spec.name);
        if self.store.service(id).is_some() {
            return Err(service_exists(&spec.name));
        }
        self.check_references(&spec, None)?;
        let ports = self.assign_ports(id, &spec.ports, &[])?;
        // A removed service of the same name had the same id, and its last tasks may still need its
        // revisions. Those are recognized by their timestamps, so the new service must be newer
        // than all of them.
        let last = self.store.revisions(id).map(|r| r.id.hlc.wall()).max();
        let created = last.map_or(now.wall, |last| now.wall.max(Wall(last.0 + 1)));
        let revision = self.new_revision(id, Now { wall: created, ..now });
        let service = Service {
            id,
            name: spec.name,
            created,
            updated: now.wall,
            current: revision,
            previous: None,
            rolled_back: false,
            ports,
        };
        let record = Revision { service: id, id: revision, spec_json, registry_auth: auth, created: now.wall };
        Ok(Decision { warnings, ..Decision::new(id, Key::Service(id), revision_and_service(record, service)) })
    }

    fn update_service(
        &mut self,
        id: ServiceId,
        version: Option<Hlc>,
        spec_json: String,
        auth: Option<String>,
        now: Now,
    ) -> Result<Decision, Refused> {
        self.change_service(id, version, spec_json, auth, None, now)
    }

    /// Validates a service update. `created` is an object that is part of the same write.
    fn change_service(
        &mut self,
        id: ServiceId,
        version: Option<Hlc>,
        spec_json: String,
        auth: Option<String>,
        made: Option<ObjectId>,
        now: Now,
    ) -> Result<Decision, Refused> {
        let mut service = self.service_at(id, version)?;
        let (spec, mut warnings) = parse(&spec_json)?;
        if spec.name != service.name {
            return Err(Refused::Invalid(format!(
                "Name: renaming services is not supported ({} -> {})",
                service.name, spec.name
            )));
        }
        let effective = self.effective_revision(&service);
        if let Some(current) = self.spec(id, effective)
            && std::mem::discriminant(&current.mode) != std::mem::discriminant(&spec.mode)
        {
            return Err(Refused::Invalid("Mode: service mode change is not allowed".to_owned()));
        }
        self.check_references(&spec, made)?;
        service.ports = self.assign_ports(id, &spec.ports, &service.ports)?;
        service.updated = now.wall;
        let old = self.store.revision(id, effective);
        // Do not repeat warnings that were already reported for the previous spec.
        let told = old.and_then(|r| spec::parse_with_warnings(&r.spec_json).ok()).map(|(_, warnings)| warnings);
        warnings.retain(|warning| !told.iter().flatten().any(|old_warning| old_warning == warning));
        let auth = auth.or_else(|| old.and_then(|r| r.registry_auth.clone()));
        let rollout = self.store.rollout(id).filter(|r| r.to == service.current);
        let paused = rollout.is_some_and(|r| r.state.is_paused() || r.state.is_rollback());
        // A paused update never completed, so the rollback target is the revision that ran before
        // it.
        let served = rollout.filter(|r| r.state == RolloutState::Paused).and_then(|r| r.from);
        let served = served.filter(|from| self.store.revision(id, *from).is_some());
        // Unlike in Swarm, an update that changes nothing keeps the rollback target.
        if !paused && old.is_some_and(|r| r.spec_json == spec_json && r.registry_auth == auth) {
            return Ok(Decision { warnings, ..Decision::new(id, Key::Service(id), self.kept_revision(service)) });
        }
        // New credentials alone create no revision, because they affect only future pulls. Compare
        // parsed specs, because the docker CLI re-encodes the JSON that it read.
        let old = old.cloned();
        if let Some(old) = old.filter(|old| !paused && effective == service.current && old.registry_auth != auth)
            && self.spec(id, effective).as_deref() == Some(&spec)
        {
            let record = Revision { registry_auth: auth, ..old };
            return Ok(Decision {
                warnings,
                ..Decision::new(id, Key::Service(id), revision_and_service(record, service))
            });
        }
        // Retrying a paused update with the same spec also keeps the rollback target, so a rollback
        // skips both attempts.
        let again = self.spec(id, effective).as_deref() == Some(&spec);
        let revision = self.new_revision(id, now);
        service.previous = served.or(service.previous.filter(|_| again)).or(Some(effective));
        service.current = revision;
        service.rolled_back = false;
        let record = Revision { service: id, id: revision, spec_json, registry_auth: auth, created: now.wall };
        Ok(Decision { warnings, ..Decision::new(id, Key::Service(id), revision_and_service(record, service)) })
    }

    /// Updates every service that uses one of the `old` objects to use `object`, which is created
    /// in the same write.
    pub(super) fn move_services(
        &mut self,
        old: &BTreeSet<ObjectId>,
        object: &Object,
        now: Now,
    ) -> Result<(Changes, Vec<String>), Refused> {
        let (mut changes, mut warnings) = (Vec::new(), Vec::new());
        let services: Vec<Service> = self.store.services().cloned().collect();
        for service in services {
            let effective = self.effective_revision(&service);
            let Some(spec) = self.spec(service.id, effective) else { continue };
            let Some(revision) = self.store.revision(service.id, effective) else { continue };
            if !spec.task.container.files.iter().any(|f| f.kind == object.kind && old.contains(&f.object)) {
                continue;
            }
            if spec.mode.is_job() {
                // A new revision would run the job again.
                let (job, name) = (&service.name, &object.name);
                warnings.push(format!("job {job} was not changed: update it to run it again with {name}"));
                continue;
            }
            let spec_json = spec::with_files_of(&revision.spec_json, object.kind, old, (object.id, &object.name));
            let decision = self.change_service(service.id, None, spec_json, None, Some(object.id), now)?;
            changes.extend(decision.changes);
            warnings.extend(decision.warnings);
        }
        warnings.sort();
        warnings.dedup();
        Ok((changes, warnings))
    }

    fn roll_back(
        &mut self,
        id: ServiceId,
        version: Option<Hlc>,
        to: Option<RevisionId>,
        now: Now,
    ) -> Result<Decision, Refused> {
        let mut service = self.service_at(id, version)?;
        let effective = self.effective_revision(&service);
        let target = match to {
            Some(to) => to,
            None => service.previous.filter(|p| *p != effective).ok_or_else(|| no_previous(&service.name))?,
        };
        // The spec may still be cached although its record was deleted.
        let kept = self.store.revision(id, target).is_some() && !service.is_of_earlier(target);
        let Some(spec) = self.spec(id, target).filter(|_| kept) else { return Err(no_previous(&service.name)) };
        self.check_references(&spec, None)?;
        service.ports = self.assign_ports(id, &spec.ports, &service.ports)?;
        service.previous = Some(effective);
        service.rolled_back = true;
        service.updated = now.wall;
        // Two cases need a new revision. For a job, each revision is one run. And after an
        // automatic rollback the failed revision is still `current`, so returning to it starts a
        // rollout, with its own failure count, only under a new id.
        let is_anew = spec.mode.is_job() || target == service.current && target != effective;
        if let Some(old) = self.store.revision(id, target).filter(|_| is_anew).cloned() {
            let revision = Revision { id: self.new_revision(id, now), created: now.wall, ..old };
            service.current = revision.id;
            return Ok(Decision::new(id, Key::Service(id), revision_and_service(revision, service)));
        }
        service.current = target;
        Ok(Decision::new(id, Key::Service(id), self.kept_revision(service)))
    }

    /// Returns a write of the service together with its existing revision. If this write overrides
    /// a concurrent removal of the service, the revision must survive too.
    fn kept_revision(&self, service: Service) -> Changes {
        match self.store.revision(service.id, service.current).cloned() {
            Some(record) => revision_and_service(record, service),
            None => vec![(Key::Service(service.id), Some(Value::Service(service)))],
        }
    }

    fn remove_service(&mut self, id: ServiceId) -> Result<Decision, Refused> {
        self.service_at(id, None)?;
        Ok(Decision::new(id, Key::Service(id), vec![(Key::Service(id), None)]))
    }

    fn service_at(&self, id: ServiceId, version: Option<Hlc>) -> Result<Service, Refused> {
        let service = self.store.service(id).ok_or_else(|| Refused::NotFound(format!("service {id} not found")))?;
        if version.is_some() && version != self.store.index(&Key::Service(id)) {
            return Err(Refused::OutOfSequence);
        }
        Ok(service.clone())
    }

    /// Returns the revision that the service should run: the target of an automatic rollback, or
    /// else the operator's choice.
    pub(super) fn effective_revision(&self, service: &Service) -> RevisionId {
        let rollout = self.store.rollout(service.id).filter(|r| r.to == service.current);
        let target = rollout.map(|r| r.target(service.rolled_back));
        // Another node may have deleted the rollback target. See
        // `ServicePlan::pause_if_rollback_target_missing`.
        target.filter(|target| self.store.revision(service.id, *target).is_some()).unwrap_or(service.current)
    }

    fn new_revision(&mut self, service: ServiceId, now: Now) -> RevisionId {
        // A new service does not continue the numbering of a removed service of the same name.
        let own = |r: &&Revision| self.store.service(service).is_some_and(|s| !s.is_of_earlier(r.id));
        let kept: Vec<u16> = self.store.revisions(service).filter(own).map(|r| r.id.number()).collect();
        let mut number = kept.last().copied().unwrap_or_default().wrapping_add(1);
        while number == 0 || kept.contains(&number) {
            number = number.wrapping_add(1);
        }
        RevisionId { hlc: self.store.tick_to(number, now), author: self.me }
    }

    /// Assigns a number to each ingress port published as 0, reusing its previous number if
    /// possible. Rejects ports that another service uses.
    fn assign_ports(
        &self,
        id: ServiceId,
        wanted: &[PublishedPort],
        had: &[PublishedPort],
    ) -> Result<Vec<PublishedPort>, Refused> {
        let others = || self.store.services().filter(|s| s.id != id);
        let mut ports = wanted.to_vec();
        let agents = |port: &&PublishedPort| {
            let of_agent = |node: &NodeId| self.address(*node).is_some_and(|at| at.port() == port.published);
            port.protocol == spec::Protocol::Udp && self.liveness().keys().any(of_agent)
        };
        if let Some(port) = ports.iter().find(agents) {
            return Err(Refused::Invalid(format!(
                "EndpointSpec.Ports: port {}/udp can't be published: the agents use it for cluster traffic",
                port.published
            )));
        }
        // Skip ports that the service already has. If another node assigned the same port
        // concurrently, the service must remain updatable.
        let kept = |port: &&PublishedPort| {
            had.iter().any(|had| (had.protocol, had.published, had.mode) == (port.protocol, port.published, port.mode))
        };
        for port in ports.iter().filter(|p| p.published != 0 && !kept(p)) {
            let same = |p: &&PublishedPort| (p.protocol, p.published) == (port.protocol, port.published);
            // Two services may both use a port in host mode. The scheduler keeps them on different
            // nodes.
            let meets = |p: &&PublishedPort| p.mode == PublishMode::Ingress || port.mode == PublishMode::Ingress;
            let of = |s: &Service| s.ports.iter().filter(same).find(meets).map(|p| p.mode);
            if let Some((other, mode)) = others().find_map(|s| Some((s, of(s)?))) {
                let how = match mode {
                    PublishMode::Ingress => "an ingress port",
                    PublishMode::Host => "a host-published port",
                };
                return Err(Refused::Invalid(format!(
                    "EndpointSpec.Ports: port '{}' is already in use by service '{}' ({}) as {how}",
                    port.published, other.name, other.id
                )));
            }
        }
        let taken: BTreeSet<(spec::Protocol, u16)> =
            others().flat_map(|s| &s.ports).map(|p| (p.protocol, p.published)).collect();
        let fixed: Vec<(spec::Protocol, u16)> = ports.iter().map(|p| (p.protocol, p.published)).collect();
        let mut chosen: BTreeSet<(spec::Protocol, u16)> = fixed.into_iter().collect();
        for port in ports.iter_mut().filter(|p| p.mode == PublishMode::Ingress && p.published == 0) {
            let same =
                |p: &&PublishedPort| p.mode == port.mode && p.protocol == port.protocol && p.target == port.target;
            let before = had.iter().find(same).map(|p| p.published);
            let free = |n: &u16| !taken.contains(&(port.protocol, *n)) && !chosen.contains(&(port.protocol, *n));
            let number = before.into_iter().chain(DYNAMIC_PORTS).find(free);
            port.published = number.ok_or_else(|| Refused::Conflict("no free port left in 30000-32767".to_owned()))?;
            chosen.insert((port.protocol, port.published));
        }
        Ok(ports)
    }

    // Nodes and the cluster.

    fn update_node(
        &mut self,
        id: NodeId,
        version: Option<Hlc>,
        availability: Option<Availability>,
        labels: Option<BTreeMap<String, String>>,
    ) -> Result<Decision, Refused> {
        self.known_node(id)?;
        let key = Key::NodePolicy(id);
        if version.is_some() && version != Some(self.store.index(&key).unwrap_or_default()) {
            return Err(Refused::OutOfSequence);
        }
        let old = self.policy(id);
        let policy = NodePolicy {
            availability: availability.unwrap_or(old.availability),
            labels: labels.unwrap_or_else(|| old.labels.clone()),
            ..old
        };
        Ok(Decision::new(id, key.clone(), vec![(key, Some(Value::NodePolicy(policy)))]))
    }

    fn remove_node(&mut self, id: NodeId, force: bool) -> Result<Decision, Refused> {
        self.known_node(id)?;
        let down = id != self.me && self.membership.member(id).is_none_or(|m| m.liveness == Liveness::Down);
        if !down && !force {
            let name = self.hostname(id);
            return Err(Refused::Invalid(format!(
                "node {name} is not down and can't be removed: run `peer leave` on it, stop its agent first, or use --force"
            )));
        }
        self.may_spare_voter(id)?;
        let policy = NodePolicy { removed: true, ..self.policy(id) };
        let key = Key::NodePolicy(id);
        Ok(Decision::new(id, key.clone(), vec![(key, Some(Value::NodePolicy(policy)))]))
    }

    /// Returns a node's hostname, or its id if the hostname is unknown.
    pub(super) fn hostname(&self, id: NodeId) -> String {
        match self.store.get(&Key::NodeFact(id)) {
            Some(Value::NodeFact(fact)) if !fact.hostname.is_empty() => fact.hostname.clone(),
            _ => id.to_string(),
        }
    }

    /// Checks that a live majority of the voters remains if the node is removed. `--force` does not
    /// skip this check.
    ///
    /// A removed node never votes again, so removing a voter without such a majority could leave
    /// the cluster permanently without a leader. This also applies to a voter that is down, because
    /// it may be the one that returns.
    ///
    /// With two voters, neither can be removed: the leader is about to drop one of them and could
    /// stall at that moment. A sole voter can be removed, because another node inherits its vote.
    pub(super) fn may_spare_voter(&self, id: NodeId) -> Result<(), Refused> {
        let electorate = self.lease.electorate();
        let voters = electorate.voters.len();
        if voters < 2 || !electorate.voters.contains(&id) {
            return Ok(());
        }
        let lives = |n: &NodeId| self.liveness().get(n).is_some_and(|l| *l <= Liveness::Suspect);
        let left: Vec<NodeId> = electorate.voters.iter().copied().filter(|n| *n != id && lives(n)).collect();
        if electorate.is_majority(&left) {
            return Ok(());
        }
        Err(Refused::Unavailable(format!(
            "removing this node would leave only {} of {voters} voters alive, which is not a majority: restart the voters that are down, or wait until the cluster has replaced them; if they are permanently lost, run `peer cluster recover` first",
            left.len()
        )))
    }

    fn known_node(&self, id: NodeId) -> Result<(), Refused> {
        let known = self.store.nodes().contains(&id) && !self.removed.contains(&id);
        if known { Ok(()) } else { Err(Refused::NotFound(format!("node {id} not found"))) }
    }

    fn rotate_token(&mut self, secret: String) -> Result<Decision, Refused> {
        let Some(Value::Cluster(settings)) = self.store.get(&Key::Cluster) else {
            return Err(Refused::Unavailable(
                "the cluster's settings have not reached this node yet: try again".to_owned(),
            ));
        };
        let settings = ClusterSettings { join_secret: secret, ..settings.clone() };
        Ok(Decision::new(self.cluster, Key::Cluster, vec![(Key::Cluster, Some(Value::Cluster(settings)))]))
    }

    fn keep_history(&self, tasks: usize) -> Result<Decision, Refused> {
        let kept = u32::try_from(tasks).ok().filter(|_| tasks <= limits::MAX_TASK_HISTORY);
        let Some(kept) = kept else {
            // Docker's limit includes the running task.
            let most = limits::MAX_TASK_HISTORY + 1;
            return Err(Refused::Invalid(format!("the task history limit cannot exceed {most} tasks per replica")));
        };
        Ok(Decision::new(self.cluster, Key::History, vec![(Key::History, Some(Value::History(kept)))]))
    }

    fn recover(&mut self, now: Now) -> Result<Decision, Refused> {
        if self.has_quorum() {
            let text = "a majority of the voters is alive: there is nothing to recover";
            return Err(Refused::Invalid(text.to_owned()));
        }
        let live: Vec<NodeId> =
            self.liveness().into_iter().filter(|(_, l)| *l <= Liveness::Suspect).map(|(node, _)| node).collect();
        // Use this node and enough other live nodes for a voter set of odd size.
        let size = match live.len() {
            0..=2 => 1,
            3 | 4 => 3,
            _ => 5,
        };
        let others = live.into_iter().filter(|n| *n != self.me).take(size - 1);
        let voters: BTreeSet<NodeId> = others.chain([self.me]).collect();
        self.lease.recover(voters, now.mono);
        Ok(Decision::new(self.cluster, Key::Electorate, Vec::new()))
    }

    fn stop(&mut self, now: Now) -> Result<Decision, Refused> {
        self.lease.release(now.mono);
        self.membership.leave(false, now.mono);
        self.stopping.get_or_insert(now.mono + STOP_LINGER);
        Ok(Decision::new(self.me, Key::NodeFact(self.me), Vec::new()))
    }
}

fn parse(spec_json: &str) -> Result<(ServiceSpec, Vec<String>), Refused> {
    let (spec, warnings) = spec::parse_with_warnings(spec_json).map_err(|error| Refused::Invalid(error.to_string()))?;
    check_ports(&spec)?;
    check_image(&spec.task.container.image)?;
    Ok((spec, warnings))
}

/// Rejects an image whose repository name contains uppercase letters. No engine can pull it, and
/// the error would otherwise appear only when a task starts.
pub(super) fn check_image(image: &str) -> Result<(), Refused> {
    let name = image.split('@').next().unwrap_or_default();
    let is_host = |host: &str| host == "localhost" || host.contains(['.', ':']);
    let path = name.split_once('/').filter(|(host, _)| is_host(host)).map_or(name, |(_, path)| path);
    let repository = path.rsplit_once(':').map_or(path, |(repository, _)| repository);
    if repository.chars().any(char::is_uppercase) {
        return Err(Refused::Invalid(format!(
            "TaskTemplate.ContainerSpec.Image: invalid reference format: repository name ({repository}) must be lowercase"
        )));
    }
    Ok(())
}

/// Rejects ports that the data plane cannot serve. The spec parser does not check this, because
/// existing records with such ports must still load.
fn check_ports(spec: &ServiceSpec) -> Result<(), Refused> {
    let (first, last) = (limits::DELIVERY_PORTS.start(), limits::DELIVERY_PORTS.end());
    if let Some(port) = spec.ports.iter().find(|p| limits::DELIVERY_PORTS.contains(&p.published)) {
        return Err(Refused::Invalid(format!(
            "EndpointSpec.Ports: port {} can't be published: {first}-{last} is reserved for traffic between nodes",
            port.published
        )));
    }
    let unserved = |p: &&PublishedPort| p.mode == PublishMode::Ingress && p.protocol == spec::Protocol::Sctp;
    let Some(port) = spec.ports.iter().find(unserved) else { return Ok(()) };
    let protocol = port.protocol.as_str();
    Err(Refused::Invalid(format!(
        "EndpointSpec.Ports: {protocol} ports in ingress mode are not supported yet ({}/{protocol}): publish it with mode=host",
        port.target
    )))
}

fn service_exists(name: &str) -> Refused {
    Refused::Conflict(format!("name conflicts with an existing object: service {name} already exists"))
}

fn no_previous(name: &str) -> Refused {
    Refused::Invalid(format!("service {name} does not have a previous spec"))
}

fn revision_and_service(revision: Revision, service: Service) -> Changes {
    let key = Key::Revision(revision.service, revision.id);
    vec![(key, Some(Value::Revision(revision))), (Key::Service(service.id), Some(Value::Service(service)))]
}
