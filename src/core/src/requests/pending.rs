//! Writes whose clients are waiting for the voters' acknowledgements.

use super::quorum_probe::{MIN_PING_TIMEOUT, QuorumProbe};
use super::write::{AppliedWrite, WriteKind};
use crate::cluster::{ClusterState, Members};
use crate::io::{Effect, PersistId, RequestError, ResourceKind, Warning, WarningCode};
use crate::outbox::Outbox;
use crate::routing::Routes;
use crate::view::PendingNote;
use peer_model::ids::NodeId;
use peer_model::limits;
use peer_model::record::{Key, Value};
use peer_model::time::MonoTime;
use peer_model::voter_set::VoterSet;
use peer_store::Store;
use std::time::Duration;

/// How long a write waits for the voters when a majority of them is known to be down.
const NO_QUORUM_WAIT: Duration = Duration::from_millis(60);
/// If a ping timeout is handled later than this, the local machine was probably stalled, so the
/// voters get more time.
const MAX_TIMER_DELAY: Duration = Duration::from_millis(25);

/// The accepted requests that are waiting for their reply.
pub struct PendingWrites {
    /// Detects a missing quorum before the failure detector does.
    pub quorum_probe: QuorumProbe,
    writes: Vec<PendingWrite>,
}

/// A write that is applied locally and whose client is still waiting for the reply.
struct PendingWrite {
    applied: AppliedWrite,
    /// The sequence number of the write's last record.
    seq: u64,
    persist: PersistId,
    started_at: MonoTime,
    /// When a majority of the voters must have responded to the ping. `None` if no ping is
    /// outstanding.
    ping_deadline: Option<MonoTime>,
    /// When the write became durable on this node. Only a durable write is sent to the voters.
    durable_at: Option<MonoTime>,
    /// How long to wait for the voters after `durable_at`.
    quorum_timeout: Duration,
}

impl PendingWrite {
    /// Returns when to stop waiting for the voters or the local disk. The timeout is shorter for a
    /// disk that has reported an error.
    fn deadline(&self, disk_failing: bool) -> MonoTime {
        match self.durable_at {
            Some(durable_at) => durable_at + self.quorum_timeout,
            None if disk_failing => self.started_at + limits::WRITE_TIMEOUT,
            None => self.started_at + limits::DISK_TIMEOUT,
        }
    }

    /// Returns the latest time of the next check. The write is also checked after every event.
    fn next_check(&self, disk_failing: bool) -> MonoTime {
        let next = self.deadline(disk_failing);
        self.ping_deadline.map_or(next, |until| until.min(next))
    }

    /// Ends the wait early if a majority of the voters does not respond to the ping.
    fn check_ping(&mut self, probe: &mut QuorumProbe, cluster: &ClusterState, now: MonoTime) {
        let Some(until) = self.ping_deadline else { return };
        if probe.check_responses(self.started_at, &cluster.members, cluster.lease.voter_set(), now) {
            self.ping_deadline = None;
        } else if now.since(until) > MAX_TIMER_DELAY {
            self.ping_deadline = Some(now + MIN_PING_TIMEOUT);
        } else if now >= until {
            self.ping_deadline = None;
            self.quorum_timeout = Duration::ZERO;
        }
    }
}

impl PendingWrites {
    /// Creates an empty list. `rtt` is the ping timeout until a round trip has been measured.
    pub fn new(rtt: Duration) -> Self {
        Self { quorum_probe: QuorumProbe::with_initial_timeout(rtt), writes: Vec::new() }
    }

    /// Returns true if no client is waiting.
    pub fn is_empty(&self) -> bool {
        self.writes.is_empty()
    }

    /// Returns when [`PendingWrites::reply_to_finished`] must next run.
    pub fn deadline(&self, outbox: &Outbox) -> Option<MonoTime> {
        self.writes.iter().map(|write| write.next_check(outbox.disk_error().is_some())).min()
    }

    /// Starts waiting for a write and pings the voters. The write must already have been issued to
    /// the disk through `outbox`.
    pub fn track(
        &mut self,
        applied: AppliedWrite,
        store: &Store,
        members: &mut Members,
        voter_set: &VoterSet,
        outbox: &Outbox,
        now: MonoTime,
    ) {
        let has_quorum = members.has_quorum(voter_set);
        self.writes.push(PendingWrite {
            applied,
            seq: store.own_seq(),
            persist: outbox.last_persist(),
            started_at: now,
            ping_deadline: has_quorum.then(|| self.quorum_probe.ping_voters(members, voter_set, now)).flatten(),
            durable_at: None,
            quorum_timeout: if has_quorum { limits::WRITE_TIMEOUT } else { NO_QUORUM_WAIT },
        });
    }

    /// Replies to the writes that a majority has stored or that have timed out.
    pub fn reply_to_finished(&mut self, cluster: &ClusterState, routes: &Routes, outbox: &mut Outbox, now: MonoTime) {
        let mut index = 0;
        while let Some(write) = self.writes.get_mut(index) {
            write.check_ping(&mut self.quorum_probe, cluster, now);
            let durable = outbox.is_durable(write.persist);
            if durable {
                write.durable_at.get_or_insert(now);
            }
            let committed = durable && is_on_majority(write.seq, cluster);
            if !committed && now < write.deadline(outbox.disk_error().is_some()) {
                index += 1;
                continue;
            }
            let PendingWrite { applied, seq, .. } = self.writes.swap_remove(index);
            let reply = if !durable {
                Err(RequestError::NotSaved { reason: outbox.disk_error().unwrap_or("timed out").to_owned() })
            } else if let Some(error) = concurrent_write_error(&applied, cluster) {
                Err(error)
            } else {
                let mut receipt = applied.receipt;
                receipt.warnings.extend((!committed).then(|| pending_warning(seq, cluster)));
                if let Key::Service(service) = applied.key {
                    let conflicts = routes.port_conflicts_of(service, &cluster.store).into_values();
                    receipt.warnings.extend(conflicts.map(|text| Warning::new(WarningCode::PortConflict, text)));
                }
                Ok(receipt)
            };
            outbox.push_now(Effect::Reply { id: applied.request, reply });
        }
    }

    /// Returns the voters that have not yet acknowledged all pending writes.
    pub fn awaited_voters(&self, cluster: &ClusterState) -> impl Iterator<Item = NodeId> {
        let seq = self.writes.iter().map(|p| p.seq).max();
        let voters = cluster.lease.voter_set().voters.iter().copied();
        voters.filter(move |v| {
            *v != cluster.me() && seq.is_some_and(|seq| !cluster.store.peer_has_writes(*v, cluster.me(), seq))
        })
    }
}

/// Returns true if a majority of the voters has stored this node's writes up to `seq`. The writes
/// must be durable on this node.
fn is_on_majority(seq: u64, cluster: &ClusterState) -> bool {
    let voter_set = cluster.lease.voter_set();
    let has_write = |voter: &&NodeId| **voter == cluster.me() || cluster.is_stored_on(**voter, seq);
    voter_set.is_majority(voter_set.voters.iter().filter(has_write))
}

/// Returns an error if a concurrent write from another node has replaced `write` before the reply.
/// The later write wins completely. The losing client gets the error that it would have received if
/// the other write had come first.
fn concurrent_write_error(write: &AppliedWrite, cluster: &ClusterState) -> Option<RequestError> {
    let kind = write.kind?;
    let latest = cluster.store.record(&write.key)?;
    if latest.stamp.hlc == write.receipt.index || latest.stamp.author == cluster.me() {
        return None;
    }
    match &latest.value {
        None if kind == WriteKind::Remove => None,
        // The other write was based on this write, so there is no conflict.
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

fn pending_warning(seq: u64, cluster: &ClusterState) -> Warning {
    let nodes = cluster.members.liveness().len();
    let others = cluster.members.detector.members().filter(|m| cluster.is_stored_on(m.node, seq)).count();
    let note = PendingNote { stored_on: others + 1, nodes };
    Warning::new(WarningCode::Pending, format!("{note}; the change will be replicated when more nodes are reachable"))
}
