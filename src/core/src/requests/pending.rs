//! Writes whose clients are waiting for the reply.
//!
//! A write with proposals is acknowledged when the leader reports all of them as committed. The
//! removal of a node needs no order, so it waits only for a majority of the voters to store it.

use super::proposal::Outcome;
use super::quorum_probe::QuorumProbe;
use super::write::AppliedWrite;
use crate::cluster::{ClusterState, Members};
use crate::io::{Effect, PendingNote, PersistId, Reply, RequestError, Warning, WarningCode};
use crate::outbox::Outbox;
use crate::routing::Routes;
use peer_model::ids::NodeId;
use peer_model::limits;
use peer_model::lineage::WriteId;
use peer_model::record::Key;
use peer_model::time::MonoTime;
use peer_model::voter_set::VoterSet;
use peer_model::wire::message::{CommittedVersion, Message};
use peer_store::Store;
use std::collections::VecDeque;
use std::time::Duration;

/// How long a write waits for the voters when a majority of them is known to be down.
const NO_QUORUM_WAIT: Duration = Duration::from_millis(60);
/// How long a write waits for a local disk that has reported an error. It covers one retry.
const FAILING_DISK_TIMEOUT: Duration = Duration::from_millis(1_500);
/// The interval at which a request to the leader is repeated.
const RETRY_INTERVAL: Duration = Duration::from_millis(400);
/// How many writes are remembered after the leader has decided them.
const MAX_DECIDED_WRITES: usize = 256;

/// The accepted requests that are waiting for their reply.
#[derive(Default)]
pub struct PendingWrites {
    writes: Vec<PendingWrite>,
    /// The latest writes that were decided while their clients were waiting. The leader's response
    /// can arrive before the record that it refers to.
    decided: VecDeque<WriteId>,
}

/// A write that is applied locally and whose client is still waiting for the reply.
struct PendingWrite {
    applied: AppliedWrite,
    /// True if the write had proposals.
    is_ordered: bool,
    /// The error for the client, if a proposal has lost.
    error: Option<RequestError>,
    /// The sequence number of the write's last record.
    seq: u64,
    persist: PersistId,
    /// The disk write with the confirmation, if this node made it as the leader.
    confirmation_persist: PersistId,
    started_at: MonoTime,
    /// `None` if there is no quorum.
    probe: Option<QuorumProbe>,
    /// The leader that received the last request, and when to repeat that request.
    requested: Option<(NodeId, MonoTime)>,
    /// When the write became durable on this node. Only a durable write is sent to the voters.
    durable_at: Option<MonoTime>,
}

impl PendingWrite {
    /// Returns when to stop waiting for the voters or the local disk.
    fn deadline(&self, disk_failing: bool) -> MonoTime {
        match self.durable_at {
            Some(durable_at) if self.probe.is_some() => durable_at + limits::COMMIT_TIMEOUT,
            Some(durable_at) => durable_at + NO_QUORUM_WAIT,
            None if disk_failing => self.started_at + FAILING_DISK_TIMEOUT,
            None => self.started_at + limits::DISK_TIMEOUT,
        }
    }

    /// Returns the latest time of the next check. The write is also checked after every event.
    fn next_check(&self, disk_failing: bool) -> MonoTime {
        let timers = [
            self.probe.as_ref().map(QuorumProbe::deadline),
            self.requested.map(|(_, at)| at),
        ];
        timers
            .into_iter()
            .flatten()
            .fold(self.deadline(disk_failing), MonoTime::min)
    }

    /// Returns true if the write is committed or has lost. It must be durable on this node.
    fn is_decided(&self, cluster: &ClusterState, outbox: &Outbox) -> bool {
        let is_committed = if self.is_ordered {
            self.applied.proposals.is_empty() && outbox.is_durable(self.confirmation_persist)
        } else {
            is_on_majority(self.seq, cluster)
        };
        is_committed
            && (self.error.is_some()
                || !self.applied.has_records
                || !lacks_second_copy(self.seq, cluster))
    }

    fn into_reply(self, is_decided: bool, cluster: &ClusterState, routes: &Routes) -> Reply {
        if let Some(error) = self.error {
            return Err(error);
        }
        let mut receipt = self.applied.receipt;
        receipt
            .warnings
            .extend((!is_decided).then(|| pending_warning(self.seq, cluster)));
        if let Key::Service(service) = self.applied.key {
            let conflicts = routes
                .port_conflicts_of(service, &cluster.store)
                .into_values();
            receipt
                .warnings
                .extend(conflicts.map(|text| Warning::new(WarningCode::PortConflict, text)));
        }
        Ok(receipt)
    }
}

impl PendingWrites {
    /// Returns true if no client is waiting.
    pub fn is_empty(&self) -> bool {
        self.writes.is_empty()
    }

    /// Returns when [`PendingWrites::poll_requests`] and [`PendingWrites::reply_to_finished`] must
    /// next run.
    pub fn deadline(&self, outbox: &Outbox) -> Option<MonoTime> {
        self.writes
            .iter()
            .map(|write| write.next_check(outbox.disk_error().is_some()))
            .min()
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
        self.writes.push(PendingWrite {
            is_ordered: !applied.proposals.is_empty(),
            applied,
            error: None,
            seq: store.own_seq(),
            persist: outbox.last_persist(),
            confirmation_persist: PersistId(0),
            started_at: now,
            probe: members
                .is_majority_reachable(voter_set)
                .then(|| QuorumProbe::start(members, voter_set, now)),
            requested: None,
            durable_at: None,
        });
    }

    /// Returns the requests that are due to the leader, which may be this node. Starts anti-entropy
    /// with a leader that has not responded, because it may lack the proposal.
    pub fn poll_requests(
        &mut self,
        cluster: &mut ClusterState,
        now: MonoTime,
    ) -> Vec<(NodeId, Message)> {
        if self.writes.is_empty() {
            return Vec::new();
        }
        let leader = cluster.leader(now).map(|(node, _)| node);
        let (mut requests, mut is_overdue) = (Vec::new(), false);
        for write in &mut self.writes {
            let Some(leader) = leader.filter(|_| !write.applied.proposals.is_empty()) else {
                write.requested = None;
                continue;
            };
            if write
                .requested
                .is_none_or(|(node, retry_at)| node != leader || retry_at <= now)
            {
                is_overdue |= write.requested.is_some() && write.durable_at.is_some();
                write.requested = Some((leader, now + RETRY_INTERVAL));
                requests.extend(
                    write
                        .applied
                        .proposals
                        .iter()
                        .map(|proposal| (leader, proposal.request())),
                );
            }
        }
        if let Some(leader) = leader.filter(|leader| is_overdue && *leader != cluster.me()) {
            cluster.store.start_anti_entropy(leader);
        }
        requests
    }

    /// Decides the proposals that a committed version affects. If this node is the leader,
    /// `persist` is the disk write that the result must wait for.
    pub fn handle_committed(&mut self, version: &CommittedVersion, persist: Option<PersistId>) {
        for write in &mut self.writes {
            write.applied.proposals.retain_mut(|proposal| {
                match proposal.evaluate(version) {
                    Outcome::Undecided => return true,
                    Outcome::Later => {
                        write.requested = None;
                        return true;
                    }
                    Outcome::Committed => {}
                    Outcome::Lost(error) => _ = write.error.get_or_insert(error),
                }
                self.decided.push_back(proposal.write);
                write.confirmation_persist = persist.unwrap_or(write.confirmation_persist);
                false
            });
        }
        self.decided
            .drain(..self.decided.len().saturating_sub(MAX_DECIDED_WRITES));
    }

    /// Returns true if the client of this write is still waiting, or has received the outcome.
    pub fn informs_client_of(&self, id: WriteId) -> bool {
        let mut proposals = self
            .writes
            .iter()
            .flat_map(|write| &write.applied.proposals);
        self.decided.contains(&id) || proposals.any(|proposal| proposal.write == id)
    }

    /// Replies to the writes that are decided or have timed out. Reports a conflict for a write
    /// that times out after another write has replaced it.
    pub fn reply_to_finished(
        &mut self,
        cluster: &mut ClusterState,
        routes: &Routes,
        outbox: &mut Outbox,
        now: MonoTime,
    ) {
        let mut index = 0;
        while let Some(write) = self.writes.get_mut(index) {
            write.probe.take_if(|probe| {
                !probe.check(&mut cluster.members, cluster.lease.voter_set(), now)
            });
            let durable = outbox.is_durable(write.persist);
            if durable {
                write.durable_at.get_or_insert(now);
            }
            let is_decided = durable && write.is_decided(cluster, outbox);
            if !is_decided && now < write.deadline(outbox.disk_error().is_some()) {
                index += 1;
                continue;
            }
            let write = self.writes.swap_remove(index);
            for proposal in &write.applied.proposals {
                if let Some(record) = cluster
                    .store
                    .record(&proposal.key)
                    .filter(|r| !r.lineage.includes(proposal.write))
                {
                    cluster
                        .conflicts
                        .report(record, proposal.write, &cluster.store, outbox, now);
                }
            }
            let id = write.applied.request;
            let reply = if durable {
                write.into_reply(is_decided, cluster, routes)
            } else {
                Err(RequestError::NotSaved {
                    reason: outbox.disk_error().unwrap_or("timed out").to_owned(),
                })
            };
            outbox.push_now(Effect::Reply { id, reply });
        }
    }

    /// Returns the voters that have not yet acknowledged all pending writes.
    pub fn awaited_voters(&self, cluster: &ClusterState) -> impl Iterator<Item = NodeId> {
        let seq = self.writes.iter().map(|p| p.seq).max();
        let voters = cluster.lease.voter_set().voters.iter().copied();
        voters.filter(move |v| {
            *v != cluster.me()
                && seq.is_some_and(|seq| !cluster.store.peer_has_writes(*v, cluster.me(), seq))
        })
    }
}

/// Returns true if a majority of the voters has stored this node's writes up to `seq`. The writes
/// must be durable on this node.
fn is_on_majority(seq: u64, cluster: &ClusterState) -> bool {
    cluster.is_quorum(|voter| voter == cluster.me() || cluster.is_stored_on(voter, seq))
}

/// Returns true if this node is the only voter and has the only copy of its writes up to `seq`,
/// although another full node is up. A write through any other node is on two disks anyway. A copy
/// on a worker does not count, because no node would accept it from there.
fn lacks_second_copy(seq: u64, cluster: &ClusterState) -> bool {
    let is_sole_voter = cluster.lease.voter_set().voters.len() == 1 && cluster.lease.is_voter();
    is_sole_voter
        && cluster.members.reachable_full_nodes().next().is_some()
        && !cluster
            .members
            .others()
            .any(|member| !cluster.is_worker(member.node) && cluster.is_stored_on(member.node, seq))
}

fn pending_warning(seq: u64, cluster: &ClusterState) -> Warning {
    let nodes = cluster.members.ids().count();
    let others = cluster
        .members
        .detector
        .members()
        .filter(|m| cluster.is_stored_on(m.node, seq))
        .count();
    let note = PendingNote {
        stored_on: others + 1,
        nodes,
    };
    Warning::new(
        WarningCode::Pending,
        format!("{note}; the change will be replicated when more nodes are reachable"),
    )
}
