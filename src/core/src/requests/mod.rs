//! Handling of operator requests.
//!
//! A request is fully validated before anything is written, and its records are written atomically.
//! The reply is sent once a majority of the voters has the write on disk. If that does not happen
//! soon, the reply carries a "pending" warning.

use super::io::{Reply, Request, RequestError, RequestId, ResourceKind, Warning, WarningCode, WriteReceipt};
use super::quorum_probe::MIN_PING_TIMEOUT;
use super::*;
use peer_model::ids::{ObjectId, ServiceId};
use peer_model::node::Availability;
use peer_model::object::Object;
use peer_model::record::{ClusterSettings, Hlc, Record};
use peer_model::rollout::RolloutState;
use peer_model::service::{Revision, Service};
use peer_model::spec::{self, PublishedPort};
use peer_model::time::WallTime;

/// The range from which published ports are assigned automatically. It is the same as Swarm's.
const DYNAMIC_PORTS: std::ops::RangeInclusive<u16> = 30_000..=32_767;
/// How long a write waits for the voters when a majority of them is known to be down.
const NO_QUORUM_WAIT: Duration = Duration::from_millis(60);
/// If a ping timeout is handled later than this, the local machine was probably stalled, so the
/// voters get more time.
const MAX_TIMER_DELAY: Duration = Duration::from_millis(25);
/// The delay before the agent exits, so that the lease release and the leave message are still
/// sent.
const STOP_LINGER: Duration = Duration::from_millis(200);

/// A write that is applied locally and whose client is still waiting for the reply.
pub(super) struct PendingWrite {
    request: RequestId,
    receipt: WriteReceipt,
    /// The key of the affected object. `receipt.index` is the version that this write gave it.
    key: Key,
    /// How the write affects that key, if at all.
    kind: Option<WriteKind>,
    /// The new current revision, if the write changes a service.
    revision: Option<RevisionId>,
    /// The sequence number of the write's last record.
    seq: u64,
    persist: PersistId,
    started_at: MonoTime,
    /// When a majority of the voters must have responded to the ping. `None` if no ping is
    /// outstanding.
    ping_deadline: Option<MonoTime>,
    /// When the write became durable on this node. It is sent to the voters only after that.
    durable_at: Option<MonoTime>,
    /// How long to wait for the voters after `durable_at`.
    quorum_timeout: Duration,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum WriteKind {
    Create,
    Update,
    Remove,
}

impl PendingWrite {
    /// Returns when to stop waiting for the voters or the local disk. The timeout is shorter for a
    /// disk that has reported an error.
    fn deadline(&self, disk_failing: bool) -> MonoTime {
        match self.durable_at {
            Some(kept) => kept + self.quorum_timeout,
            None if disk_failing => self.started_at + limits::WRITE_TIMEOUT,
            None => self.started_at + limits::DISK_TIMEOUT,
        }
    }

    /// Returns the latest time of the next check. The write is also checked after every event.
    pub(super) fn next_check(&self, disk_failing: bool) -> MonoTime {
        let next = self.deadline(disk_failing);
        self.ping_deadline.map_or(next, |until| until.min(next))
    }
}

pub(super) type Changes = Vec<(Key, Option<Value>)>;

/// The result of validating a request: the records to write and the contents of the reply.
pub(super) struct ValidatedWrite {
    /// The id of the affected object.
    object: String,
    /// The key whose version is returned to the client.
    key: Key,
    changes: Changes,
    warnings: Vec<Warning>,
}

impl ValidatedWrite {
    /// Adds further changes to the same write, and their warnings.
    pub(super) fn with(mut self, changes: Changes, warnings: Vec<Warning>) -> Self {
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
            self.reply(id, Err(RequestError::NodeRemoved));
            return;
        }
        // Reject the request before writing. Otherwise it would take effect when the disk recovers,
        // although the client received an error.
        if let Some(reason) = self.outbox.disk_error().filter(|_| !matches!(request, Request::Recover | Request::Stop))
        {
            self.reply(id, Err(RequestError::DiskFailing { reason: reason.to_owned() }));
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
            Request::RotateObject { kind, old, spec_json, data } => {
                self.rotate_object(kind, &old, spec_json, data, now)
            }
            Request::RemoveObject { kind, id } => self.remove_object(kind, id),
            Request::UpdateNode { id, version, availability, labels } => {
                self.update_node(id, version, availability, labels)
            }
            Request::RemoveNode { id, force } => self.remove_node(id, force),
            Request::RotateToken { secret } => self.rotate_token(secret),
            Request::SetTaskHistoryLimit { tasks } => self.set_task_history_limit(tasks),
            Request::Recover => self.recover(now),
            Request::Stop => self.stop(now),
        };
        match outcome {
            Ok(write) => self.accept(id, write, now),
            Err(error) => self.reply(id, Err(error)),
        }
    }

    fn accept(&mut self, request: RequestId, write: ValidatedWrite, now: Now) {
        let ValidatedWrite { object, key, changes, warnings } = write;
        let sizes = changes.iter().filter_map(|(_, value)| value.as_ref()).map(|value| codec::encode(value).len());
        if let Some(bytes) = sizes.max().filter(|bytes| *bytes > limits::MAX_RECORD_BYTES) {
            return self.reply(request, Err(RequestError::RecordTooLarge { bytes }));
        }
        let kind = changes.iter().find(|(changed, _)| *changed == key).map(|(_, value)| match value {
            None => WriteKind::Remove,
            Some(_) if self.store.get(&key).is_some() => WriteKind::Update,
            Some(_) => WriteKind::Create,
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
        let quorum_timeout = if quorum { limits::WRITE_TIMEOUT } else { NO_QUORUM_WAIT };
        let index = self.store.record(&key).map_or(Hlc(0), |r| r.stamp.hlc);
        let ping_deadline = quorum.then(|| self.ping_voters(now)).flatten();
        self.pending_writes.push(PendingWrite {
            request,
            receipt: WriteReceipt { id: object, index, warnings },
            key,
            kind,
            revision,
            seq: self.store.own_seq(),
            persist: self.outbox.last_persist(),
            started_at: now.mono,
            ping_deadline,
            durable_at: None,
            quorum_timeout,
        });
    }

    fn reply(&mut self, id: RequestId, reply: Reply) {
        self.outbox.push_now(Effect::Reply { id, reply });
    }

    /// Ends a write's wait early if a majority of the voters does not respond to the ping.
    fn check_ping(&mut self, index: usize, now: Now) {
        let ping_window = |write: &PendingWrite| Some((write.started_at, write.ping_deadline?));
        let Some((started_at, until)) = self.pending_writes.get(index).and_then(ping_window) else { return };
        let responded = self.check_ping_responses(started_at, now);
        let write = &mut self.pending_writes[index];
        if responded {
            write.ping_deadline = None;
        } else if now.mono.since(until) > MAX_TIMER_DELAY {
            write.ping_deadline = Some(now.mono + MIN_PING_TIMEOUT);
        } else if now.mono >= until {
            write.ping_deadline = None;
            write.quorum_timeout = Duration::ZERO;
        }
    }

    /// Replies to the writes that a majority has stored or that have timed out.
    pub(super) fn check_pending_writes(&mut self, now: Now) {
        let mut index = 0;
        while index < self.pending_writes.len() {
            self.check_ping(index, now);
            let write = &mut self.pending_writes[index];
            let durable = self.outbox.is_durable(write.persist);
            if durable {
                write.durable_at.get_or_insert(now.mono);
            }
            let can_wait = now.mono < write.deadline(self.outbox.disk_error().is_some());
            let write = &self.pending_writes[index];
            let stored_on = self.voters_with_write(write.seq, durable);
            let voter_set = self.lease.voter_set();
            let committed = durable && voter_set.is_majority(&stored_on);
            if !committed && can_wait {
                index += 1;
                continue;
            }
            let mut write = self.pending_writes.swap_remove(index);
            let reply = if !committed && !durable {
                let reason = self.outbox.disk_error().unwrap_or("timed out");
                Err(RequestError::NotSaved { reason: reason.to_owned() })
            } else if let Some(error) = self.concurrent_write_error(&write) {
                Err(error)
            } else {
                write.receipt.warnings.extend((!committed).then(|| self.pending_warning(write.seq)));
                if let Key::Service(service) = write.key {
                    let conflicts = self.port_conflicts_of(service).into_values();
                    write.receipt.warnings.extend(conflicts.map(|text| Warning::new(WarningCode::PortConflict, text)));
                }
                Ok(write.receipt)
            };
            self.reply(write.request, reply);
        }
    }

    /// Returns an error if a concurrent write from another node has replaced this one before the
    /// reply. The later write wins completely. The losing client gets the error that it would have
    /// received if the other write had come first.
    fn concurrent_write_error(&self, write: &PendingWrite) -> Option<RequestError> {
        let kind = write.kind?;
        let latest = self.store.record(&write.key)?;
        if latest.stamp.hlc == write.receipt.index || latest.stamp.author == self.me {
            return None;
        }
        match &latest.value {
            None if kind == WriteKind::Remove => None,
            // The other write was based on this one, so there is no conflict.
            Some(Value::Service(service)) if service.previous.is_some() && service.previous == write.revision => None,
            Some(Value::Service(service)) if kind == WriteKind::Create => {
                Some(RequestError::already_exists(ResourceKind::Service, &service.name))
            }
            Some(Value::Object(object)) if kind == WriteKind::Create => {
                Some(RequestError::already_exists(object.kind, &object.name))
            }
            _ => Some(RequestError::OutOfSequence),
        }
    }

    /// Returns true if `node` has stored this node's writes up to `seq`. A member that rejects this
    /// node as removed has stored the removal record. If this node wrote that record, it was its
    /// last write, so the rejection acts as an acknowledgement.
    pub(super) fn is_stored_on(&self, node: NodeId, seq: u64) -> bool {
        let removal = || self.store.record(&Key::NodeSpec(self.me)).filter(|_| self.node_spec(self.me).removed);
        let is_covered = |removal: &Record| removal.stamp.author == self.me && removal.seq <= seq;
        let acked_by_rejection = self.rejected_by.contains(&node) && removal().is_some_and(is_covered);
        acked_by_rejection || self.store.peer_has_writes(node, self.me, seq)
    }

    /// Returns the voters that have stored this node's writes up to `seq`, plus this node if the
    /// writes are durable here.
    fn voters_with_write(&self, seq: u64, durable_here: bool) -> BTreeSet<NodeId> {
        let voters = self.lease.voter_set().voters.iter().copied();
        let mut stored_on: BTreeSet<NodeId> = voters.filter(|v| *v != self.me && self.is_stored_on(*v, seq)).collect();
        if durable_here {
            stored_on.insert(self.me);
        }
        stored_on
    }

    pub(super) fn pending_warning(&self, seq: u64) -> Warning {
        let nodes = self.liveness().len();
        let others = self.membership.members().filter(|m| self.is_stored_on(m.node, seq)).count();
        let note = view::PendingNote { stored_on: others + 1, nodes };
        Warning::new(WarningCode::Pending, format!("{note}; spreads when they return"))
    }

    /// Returns the voters that have not yet acknowledged all pending writes.
    pub(super) fn awaited_voters(&self) -> impl Iterator<Item = NodeId> {
        let seq = self.pending_writes.iter().map(|p| p.seq).max();
        let voters = self.lease.voter_set().voters.iter().copied();
        voters.filter(move |v| *v != self.me && seq.is_some_and(|seq| !self.store.peer_has_writes(*v, self.me, seq)))
    }

    /// Starts anti-entropy with a node that is alive again, if a pending write waits for it.
    pub(super) fn resend_unacknowledged(&mut self, node: NodeId, _now: Now) {
        if self.awaited_voters().any(|v| v == node) {
            self.store.start_anti_entropy(node);
        }
    }

    pub(super) fn has_quorum(&self) -> bool {
        let is_up = |node: &NodeId| {
            let live = || self.membership.member(*node).is_some_and(|member| member.liveness <= Liveness::Suspect);
            *node == self.me || (!self.removed.contains(node) && live())
        };
        let voter_set = self.lease.voter_set();
        voter_set.is_majority(voter_set.voters.iter().filter(|voter| is_up(voter)))
    }

    // Services.

    fn create_service(
        &mut self,
        spec_json: String,
        auth: Option<String>,
        now: Now,
    ) -> Result<ValidatedWrite, RequestError> {
        let (spec, warnings) = parse(&spec_json)?;
        let id = ServiceId::from_name(self.cluster, &spec.name);
        if self.store.service(id).is_some() {
            return Err(RequestError::already_exists(ResourceKind::Service, &spec.name));
        }
        self.check_references(&spec, None)?;
        let ports = self.assign_ports(id, &spec.ports, &[])?;
        // A removed service of the same name had the same id, and its last tasks may still need its
        // revisions. Those are recognized by their timestamps, so the new service must be newer
        // than all of them.
        let last = self.store.revisions(id).map(|r| r.id.hlc.wall()).max();
        let created = last.map_or(now.wall, |last| now.wall.max(WallTime(last.0 + 1)));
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
        Ok(ValidatedWrite {
            warnings,
            ..ValidatedWrite::new(id, Key::Service(id), revision_and_service(record, service))
        })
    }

    fn update_service(
        &mut self,
        id: ServiceId,
        version: Option<Hlc>,
        spec_json: String,
        auth: Option<String>,
        now: Now,
    ) -> Result<ValidatedWrite, RequestError> {
        self.change_service(id, version, spec_json, auth, None, now)
    }

    /// Validates a service update. `created` is an object that is part of the same write.
    fn change_service(
        &mut self,
        id: ServiceId,
        version: Option<Hlc>,
        spec_json: String,
        auth: Option<String>,
        created: Option<ObjectId>,
        now: Now,
    ) -> Result<ValidatedWrite, RequestError> {
        let mut service = self.find_service(id, version)?;
        let (spec, mut warnings) = parse(&spec_json)?;
        if spec.name != service.name {
            let reason = format!("renaming services is not supported ({} -> {})", service.name, spec.name);
            return Err(RequestError::invalid_field("Name", reason));
        }
        let effective = self.effective_revision(&service);
        if let Some(current) = self.spec(id, effective)
            && std::mem::discriminant(&current.mode) != std::mem::discriminant(&spec.mode)
        {
            return Err(RequestError::invalid_field("Mode", "service mode change is not allowed"));
        }
        self.check_references(&spec, created)?;
        service.ports = self.assign_ports(id, &spec.ports, &service.ports)?;
        service.updated = now.wall;
        let old = self.store.revision(id, effective);
        // Do not repeat warnings that were already reported for the previous spec.
        let old_warnings = old.and_then(|r| spec::parse_with_warnings(&r.spec_json).ok()).map(|(_, warnings)| warnings);
        warnings.retain(|warning| !old_warnings.iter().flatten().any(|old_warning| old_warning == warning));
        let auth = auth.or_else(|| old.and_then(|r| r.registry_auth.clone()));
        let rollout = self.store.rollout(id).filter(|r| r.to == service.current);
        let paused = rollout.is_some_and(|r| r.state.is_paused() || r.state.is_rollback());
        // A paused update never completed, so the rollback target is the revision that ran before
        // it.
        let last_working = rollout.filter(|r| r.state == RolloutState::Paused).and_then(|r| r.from);
        let last_working = last_working.filter(|from| self.store.revision(id, *from).is_some());
        // Unlike in Swarm, an update that changes nothing keeps the rollback target.
        if !paused && old.is_some_and(|r| r.spec_json == spec_json && r.registry_auth == auth) {
            return Ok(ValidatedWrite {
                warnings,
                ..ValidatedWrite::new(id, Key::Service(id), self.rewrite_with_revision(service))
            });
        }
        // New credentials alone create no revision, because they affect only future pulls. Compare
        // parsed specs, because the docker CLI re-encodes the JSON that it read.
        let old = old.cloned();
        if let Some(old) = old.filter(|old| !paused && effective == service.current && old.registry_auth != auth)
            && self.spec(id, effective).as_deref() == Some(&spec)
        {
            let record = Revision { registry_auth: auth, ..old };
            return Ok(ValidatedWrite {
                warnings,
                ..ValidatedWrite::new(id, Key::Service(id), revision_and_service(record, service))
            });
        }
        // Retrying a paused update with the same spec also keeps the rollback target, so a rollback
        // skips both attempts.
        let is_retry = self.spec(id, effective).as_deref() == Some(&spec);
        let revision = self.new_revision(id, now);
        service.previous = last_working.or(service.previous.filter(|_| is_retry)).or(Some(effective));
        service.current = revision;
        service.rolled_back = false;
        let record = Revision { service: id, id: revision, spec_json, registry_auth: auth, created: now.wall };
        Ok(ValidatedWrite {
            warnings,
            ..ValidatedWrite::new(id, Key::Service(id), revision_and_service(record, service))
        })
    }

    /// Updates every service that uses one of the `old` objects to use `object`, which is created
    /// in the same write.
    pub(super) fn switch_services_to_object(
        &mut self,
        old: &BTreeSet<ObjectId>,
        object: &Object,
        now: Now,
    ) -> Result<(Changes, Vec<Warning>), RequestError> {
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
                let message = format!("job {job} was not changed: update it to run it again with {name}");
                warnings.push(Warning::new(WarningCode::JobNotUpdated, message));
                continue;
            }
            let spec_json =
                spec::with_replaced_file_refs(&revision.spec_json, object.kind, old, (object.id, &object.name));
            let write = self.change_service(service.id, None, spec_json, None, Some(object.id), now)?;
            changes.extend(write.changes);
            warnings.extend(write.warnings);
        }
        warnings.sort_by(|a, b| a.message.cmp(&b.message));
        warnings.dedup();
        Ok((changes, warnings))
    }

    fn roll_back(
        &mut self,
        id: ServiceId,
        version: Option<Hlc>,
        to: Option<RevisionId>,
        now: Now,
    ) -> Result<ValidatedWrite, RequestError> {
        let mut service = self.find_service(id, version)?;
        let effective = self.effective_revision(&service);
        let target = match to {
            Some(to) => to,
            None => service.previous.filter(|p| *p != effective).ok_or_else(|| no_previous_spec(&service.name))?,
        };
        // The spec may still be cached although its record was deleted.
        let is_available = self.store.revision(id, target).is_some() && !service.is_revision_of_predecessor(target);
        let Some(spec) = self.spec(id, target).filter(|_| is_available) else {
            return Err(no_previous_spec(&service.name));
        };
        self.check_references(&spec, None)?;
        service.ports = self.assign_ports(id, &spec.ports, &service.ports)?;
        service.previous = Some(effective);
        service.rolled_back = true;
        service.updated = now.wall;
        // Two cases need a new revision. For a job, each revision is one run. And after an
        // automatic rollback the failed revision is still `current`, so returning to it starts a
        // rollout, with its own failure count, only under a new id.
        let needs_new_revision = spec.mode.is_job() || target == service.current && target != effective;
        if let Some(old) = self.store.revision(id, target).filter(|_| needs_new_revision).cloned() {
            let revision = Revision { id: self.new_revision(id, now), created: now.wall, ..old };
            service.current = revision.id;
            return Ok(ValidatedWrite::new(id, Key::Service(id), revision_and_service(revision, service)));
        }
        service.current = target;
        Ok(ValidatedWrite::new(id, Key::Service(id), self.rewrite_with_revision(service)))
    }

    /// Returns a write of the service together with its existing revision. If this write overrides
    /// a concurrent removal of the service, the revision must survive too.
    fn rewrite_with_revision(&self, service: Service) -> Changes {
        match self.store.revision(service.id, service.current).cloned() {
            Some(record) => revision_and_service(record, service),
            None => vec![(Key::Service(service.id), Some(Value::Service(service)))],
        }
    }

    fn remove_service(&mut self, id: ServiceId) -> Result<ValidatedWrite, RequestError> {
        self.find_service(id, None)?;
        Ok(ValidatedWrite::new(id, Key::Service(id), vec![(Key::Service(id), None)]))
    }

    fn find_service(&self, id: ServiceId, version: Option<Hlc>) -> Result<Service, RequestError> {
        let service = self.store.service(id).ok_or_else(|| RequestError::not_found(ResourceKind::Service, id))?;
        if version.is_some() && version != self.store.index(&Key::Service(id)) {
            return Err(RequestError::OutOfSequence);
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
        let is_own = |r: &&Revision| self.store.service(service).is_some_and(|s| !s.is_revision_of_predecessor(r.id));
        let used_numbers: Vec<u16> = self.store.revisions(service).filter(is_own).map(|r| r.id.number()).collect();
        let mut number = used_numbers.last().copied().unwrap_or_default().wrapping_add(1);
        while number == 0 || used_numbers.contains(&number) {
            number = number.wrapping_add(1);
        }
        RevisionId { hlc: self.store.next_timestamp_with_counter(number, now), author: self.me }
    }

    /// Assigns a number to each ingress port published as 0, reusing its previous number if
    /// possible. Rejects ports that another service uses.
    fn assign_ports(
        &self,
        id: ServiceId,
        requested: &[PublishedPort],
        previous: &[PublishedPort],
    ) -> Result<Vec<PublishedPort>, RequestError> {
        let others = || self.store.services().filter(|s| s.id != id);
        let mut ports = requested.to_vec();
        let is_agent_port = |port: &&PublishedPort| {
            let listens_on_port = |node: &NodeId| self.address(*node).is_some_and(|addr| addr.port() == port.published);
            port.protocol == spec::Protocol::Udp && self.liveness().keys().any(listens_on_port)
        };
        if let Some(port) = ports.iter().find(is_agent_port) {
            return Err(RequestError::invalid_port(format!(
                "port {}/udp can't be published: the agents use it for cluster traffic",
                port.published
            )));
        }
        // Skip ports that the service already has. If another node assigned the same port
        // concurrently, the service must remain updatable.
        let already_published = |port: &&PublishedPort| {
            previous.iter().any(|previous| {
                (previous.protocol, previous.published, previous.mode) == (port.protocol, port.published, port.mode)
            })
        };
        for port in ports.iter().filter(|p| p.published != 0 && !already_published(p)) {
            let same = |p: &&PublishedPort| (p.protocol, p.published) == (port.protocol, port.published);
            // Two services may both use a port in host mode. The scheduler keeps them on different
            // nodes.
            let conflicts = |p: &&PublishedPort| p.mode == PublishMode::Ingress || port.mode == PublishMode::Ingress;
            let conflicting_mode = |s: &Service| s.ports.iter().filter(same).find(conflicts).map(|p| p.mode);
            if let Some((other, mode)) = others().find_map(|s| Some((s, conflicting_mode(s)?))) {
                return Err(RequestError::PortInUse {
                    port: port.published,
                    service: other.name.clone(),
                    id: other.id,
                    mode,
                });
            }
        }
        let taken: BTreeSet<(spec::Protocol, u16)> =
            others().flat_map(|s| &s.ports).map(|p| (p.protocol, p.published)).collect();
        let fixed: Vec<(spec::Protocol, u16)> = ports.iter().map(|p| (p.protocol, p.published)).collect();
        let mut chosen: BTreeSet<(spec::Protocol, u16)> = fixed.into_iter().collect();
        for port in ports.iter_mut().filter(|p| p.mode == PublishMode::Ingress && p.published == 0) {
            let same =
                |p: &&PublishedPort| p.mode == port.mode && p.protocol == port.protocol && p.target == port.target;
            let before = previous.iter().find(same).map(|p| p.published);
            let free = |n: &u16| !taken.contains(&(port.protocol, *n)) && !chosen.contains(&(port.protocol, *n));
            let number = before.into_iter().chain(DYNAMIC_PORTS).find(free);
            port.published = number.ok_or(RequestError::NoFreePort)?;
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
    ) -> Result<ValidatedWrite, RequestError> {
        self.check_node_exists(id)?;
        let key = Key::NodeSpec(id);
        if version.is_some() && version != Some(self.store.index(&key).unwrap_or_default()) {
            return Err(RequestError::OutOfSequence);
        }
        let old = self.node_spec(id);
        let node_spec = NodeSpec {
            availability: availability.unwrap_or(old.availability),
            labels: labels.unwrap_or_else(|| old.labels.clone()),
            ..old
        };
        Ok(ValidatedWrite::new(id, key.clone(), vec![(key, Some(Value::NodeSpec(node_spec)))]))
    }

    fn remove_node(&mut self, id: NodeId, force: bool) -> Result<ValidatedWrite, RequestError> {
        self.check_node_exists(id)?;
        let down = id != self.me && self.membership.member(id).is_none_or(|m| m.liveness == Liveness::Down);
        if !down && !force {
            return Err(RequestError::NodeNotDown { hostname: self.hostname(id) });
        }
        self.check_voter_removal(id)?;
        let node_spec = NodeSpec { removed: true, ..self.node_spec(id) };
        let key = Key::NodeSpec(id);
        Ok(ValidatedWrite::new(id, key.clone(), vec![(key, Some(Value::NodeSpec(node_spec)))]))
    }

    /// Returns a node's hostname, or its id if the hostname is unknown.
    pub(super) fn hostname(&self, id: NodeId) -> String {
        match self.store.get(&Key::NodeDescription(id)) {
            Some(Value::NodeDescription(fact)) if !fact.hostname.is_empty() => fact.hostname.clone(),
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
    pub(super) fn check_voter_removal(&self, id: NodeId) -> Result<(), RequestError> {
        let voter_set = self.lease.voter_set();
        let voters = voter_set.voters.len();
        if voters < 2 || !voter_set.voters.contains(&id) {
            return Ok(());
        }
        let is_live = |n: &NodeId| self.liveness().get(n).is_some_and(|l| *l <= Liveness::Suspect);
        let remaining: Vec<NodeId> = voter_set.voters.iter().copied().filter(|n| *n != id && is_live(n)).collect();
        if voter_set.is_majority(&remaining) {
            return Ok(());
        }
        Err(RequestError::QuorumAtRisk { alive: remaining.len(), voters })
    }

    fn check_node_exists(&self, id: NodeId) -> Result<(), RequestError> {
        let known = self.store.nodes().contains(&id) && !self.removed.contains(&id);
        if known { Ok(()) } else { Err(RequestError::not_found(ResourceKind::Node, id)) }
    }

    fn rotate_token(&mut self, secret: String) -> Result<ValidatedWrite, RequestError> {
        let Some(Value::Cluster(settings)) = self.store.get(&Key::Cluster) else {
            return Err(RequestError::SettingsMissing);
        };
        let settings = ClusterSettings { join_secret: secret, ..settings.clone() };
        Ok(ValidatedWrite::new(self.cluster, Key::Cluster, vec![(Key::Cluster, Some(Value::Cluster(settings)))]))
    }

    fn set_task_history_limit(&self, tasks: usize) -> Result<ValidatedWrite, RequestError> {
        let limit = u32::try_from(tasks).ok().filter(|_| tasks <= limits::MAX_TASK_HISTORY);
        let limit = limit.ok_or(RequestError::TaskHistoryTooLong)?;
        Ok(ValidatedWrite::new(
            self.cluster,
            Key::TaskHistoryLimit,
            vec![(Key::TaskHistoryLimit, Some(Value::TaskHistoryLimit(limit)))],
        ))
    }

    fn recover(&mut self, now: Now) -> Result<ValidatedWrite, RequestError> {
        if self.has_quorum() {
            return Err(RequestError::NothingToRecover);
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
        self.lease.force_recover(voters, now.mono);
        Ok(ValidatedWrite::new(self.cluster, Key::VoterSet, Vec::new()))
    }

    fn stop(&mut self, now: Now) -> Result<ValidatedWrite, RequestError> {
        self.lease.release(now.mono);
        self.membership.leave(false, now.mono);
        self.stop_deadline.get_or_insert(now.mono + STOP_LINGER);
        Ok(ValidatedWrite::new(self.me, Key::NodeDescription(self.me), Vec::new()))
    }
}

fn parse(spec_json: &str) -> Result<(ServiceSpec, Vec<Warning>), RequestError> {
    let (spec, warnings) = spec::parse_with_warnings(spec_json)?;
    check_ports(&spec)?;
    check_image(&spec.task.container.image)?;
    Ok((spec, warnings))
}

/// Rejects an image whose repository name contains uppercase letters. No engine can pull it, and
/// the error would otherwise appear only when a task starts.
pub(super) fn check_image(image: &str) -> Result<(), RequestError> {
    let name = image.split('@').next().unwrap_or_default();
    let is_host = |host: &str| host == "localhost" || host.contains(['.', ':']);
    let path = name.split_once('/').filter(|(host, _)| is_host(host)).map_or(name, |(_, path)| path);
    let repository = path.rsplit_once(':').map_or(path, |(repository, _)| repository);
    if repository.chars().any(char::is_uppercase) {
        let reason = format!("invalid reference format: repository name ({repository}) must be lowercase");
        return Err(RequestError::invalid_field("TaskTemplate.ContainerSpec.Image", reason));
    }
    Ok(())
}

/// Rejects ports that the data plane cannot serve. The spec parser does not check this, because
/// existing records with such ports must still load.
fn check_ports(spec: &ServiceSpec) -> Result<(), RequestError> {
    let (first, last) = (limits::NODE_PORT_RANGE.start(), limits::NODE_PORT_RANGE.end());
    if let Some(port) = spec.ports.iter().find(|p| limits::NODE_PORT_RANGE.contains(&p.published)) {
        return Err(RequestError::invalid_port(format!(
            "port {} can't be published: {first}-{last} is reserved for traffic between nodes",
            port.published
        )));
    }
    let is_unsupported = |p: &&PublishedPort| p.mode == PublishMode::Ingress && p.protocol == spec::Protocol::Sctp;
    let Some(port) = spec.ports.iter().find(is_unsupported) else { return Ok(()) };
    let protocol = port.protocol.as_str();
    Err(RequestError::invalid_port(format!(
        "{protocol} ports in ingress mode are not supported yet ({}/{protocol}): publish it with mode=host",
        port.target
    )))
}

fn no_previous_spec(name: &str) -> RequestError {
    RequestError::NoPreviousSpec { service: name.to_owned() }
}

fn revision_and_service(revision: Revision, service: Service) -> Changes {
    let key = Key::Revision(revision.service, revision.id);
    vec![(key, Some(Value::Revision(revision))), (Key::Service(service.id), Some(Value::Service(service)))]
}
