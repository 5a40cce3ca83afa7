//! The part of a simulated agent that keeps the standbys of its node.
//!
//! In a *round*, a standby requests a snapshot from the primary's agent, and receives it. The
//! snapshot counts only when the round has ended, so the end of the process loses a partial one.

use super::conversion::Converter;
use super::storage::{Snapshot, Standby, Volumes};
use super::{Work, work_of};
use crate::rng::Rng;
use crate::sim::clock::{MS, SECOND};
use crate::sim::cluster::Cluster;
use crate::sim::context::Context;
use crate::sim::node::{AgentProcess, Node};
use crate::sim::plan::StandbyConditions;
use peer_core::io::Event;
use peer_core::view::StandbyWork;
use peer_model::engine::EngineOp;
use peer_model::problem::{ConditionKind, NodeProblem, Subject};
use peer_model::volumes::standby::{
    CopyId, Replication, SnapshotReport, StandbyFault, StandbyReport, StandbySupport,
};
use std::collections::BTreeMap;
use std::time::Duration;

/// The pause between two rounds, and the longest time between two reports.
const INTERVAL_US: u64 = 2 * SECOND;
/// The longest duration of a round that is not the first, on healthy disks.
const MAX_ROUND_US: u64 = 1_500 * MS;

/// The state of one run of an agent.
pub struct Agent {
    generation: u32,
    converter: Converter,
    /// The round of each assigned standby.
    rounds: BTreeMap<CopyId, Round>,
    /// When the next report is due, or `None` if the last one was empty.
    report_at: Option<u64>,
    /// The volumes that were last reported as missing.
    missing: Vec<String>,
}

enum Round {
    /// The next round begins at this time.
    Paused(u64),
    Receiving(Transfer),
}

struct Transfer {
    sender: AgentProcess,
    snapshot: Snapshot,
    ends_at: u64,
}

impl Agent {
    /// Creates the state of an agent that has just started.
    pub fn new(generation: u32) -> Self {
        Self {
            generation,
            converter: Converter::default(),
            rounds: BTreeMap::new(),
            report_at: None,
            missing: Vec::new(),
        }
    }

    /// Takes the next step on node `n`, whose agent must be awake.
    pub fn step(
        &mut self,
        ctx: &mut Context,
        cluster: &mut Cluster,
        n: usize,
        conditions: &StandbyConditions,
        rng: &mut Rng,
    ) {
        if self.generation != cluster.nodes[n].generation {
            *self = Self::new(cluster.nodes[n].generation);
            cluster.dispatch(ctx, n, Event::StandbySupport(support(conditions, n)));
        }

        let work = work_of(&cluster.nodes[n]);
        let missing = follow_bindings(&mut cluster.nodes[n], &work);
        self.report_missing(ctx, cluster, n, missing);

        self.converter.step(ctx, cluster, n, &work, conditions, rng);

        if conditions.has_btrfs(n) {
            self.receive_snapshots(ctx, cluster, n, &work, conditions, rng);
        }
        self.delete_unneeded(ctx, &mut cluster.nodes[n], &work);
        self.report_standbys(ctx, cluster, n);
    }

    fn report_missing(
        &mut self,
        ctx: &mut Context,
        cluster: &mut Cluster,
        n: usize,
        missing: Vec<String>,
    ) {
        if missing == self.missing {
            return;
        }

        let kind = ConditionKind::VolumeMissing;
        let problem =
            NodeProblem::error(kind.clone(), "its primary is not on the node", "restore it");
        let problems = missing
            .iter()
            .map(|name| problem.clone().about(Subject::volume(name)))
            .collect();

        self.missing = missing;
        cluster.dispatch(ctx, n, Event::Problems { kind, problems });
    }

    /// Advances the round of each set whose standby is assigned to node `n`.
    fn receive_snapshots(
        &mut self,
        ctx: &mut Context,
        cluster: &mut Cluster,
        n: usize,
        work: &Work,
        conditions: &StandbyConditions,
        rng: &mut Rng,
    ) {
        // A round of a standby that is no longer assigned is dropped with this map.
        let mut rounds = std::mem::take(&mut self.rounds);

        for item in work.values() {
            let Some(replication) = item.binding.replication else {
                continue;
            };
            if replication.standby != Some(cluster.nodes[n].id) {
                continue;
            }

            // The other volumes of a set share the round of its first one.
            let copy = ensure_standby(&mut cluster.nodes[n], item, replication, rng);
            if self.rounds.contains_key(&copy) {
                continue;
            }

            let outcome = match rounds.remove(&copy).unwrap_or(Round::Paused(0)) {
                Round::Paused(until) if until > ctx.now => Ok(Round::Paused(until)),
                Round::Paused(_) => {
                    let duration_us = round_us(ctx, &cluster.nodes[n], copy, conditions, rng);
                    request_snapshot(ctx, cluster, n, item, duration_us).map(Round::Receiving)
                }
                Round::Receiving(transfer) => self.receive(ctx, cluster, n, copy, transfer),
            };

            let round = outcome.unwrap_or_else(|fault| {
                if let Some(standby) = cluster.nodes[n].standby.standbys.get_mut(&copy) {
                    standby.fault = Some(fault);
                }
                Round::Paused(ctx.now + INTERVAL_US)
            });
            self.rounds.insert(copy, round);
            self.report_at.get_or_insert(ctx.now);
        }
    }

    /// Continues a transfer, and stores its snapshot once it is complete.
    fn receive(
        &mut self,
        ctx: &mut Context,
        cluster: &mut Cluster,
        n: usize,
        copy: CopyId,
        transfer: Transfer,
    ) -> Result<Round, StandbyFault> {
        let AgentProcess { node, generation } = transfer.sender;
        let is_sending = cluster.nodes[node].is_running(generation);
        if !is_sending || !can_stream(cluster, node, n, ctx.now) {
            ctx.coverage
                .hit("the transfer of a snapshot was interrupted");
            return Err(StandbyFault::Failed("connection lost".to_owned()));
        }
        if cluster.nodes[n].disk.full_until > ctx.now {
            return Err(StandbyFault::Full);
        }
        if transfer.ends_at > ctx.now {
            return Ok(Round::Receiving(transfer));
        }

        store_snapshot(&mut cluster.nodes[n], copy, transfer.snapshot);
        self.report_at = Some(ctx.now);
        Ok(Round::Paused(ctx.now + INTERVAL_US))
    }

    /// Deletes the standbys that are no longer assigned, once their volumes are safe without them.
    fn delete_unneeded(&mut self, ctx: &mut Context, node: &mut Node, work: &Work) {
        let standbys = &mut node.standby.standbys;
        let unneeded: Vec<CopyId> = standbys
            .iter()
            .filter(|(copy, _)| !self.rounds.contains_key(copy))
            .filter(|(copy, standby)| is_unneeded(**copy, standby, work))
            .map(|(copy, _)| *copy)
            .collect();

        for copy in unneeded {
            ctx.log(Some(node.index), || format!("deletes the standby {copy}"));
            standbys.remove(&copy);
        }
    }

    /// Sends the state of all standbys if that is due. An empty list is sent once.
    fn report_standbys(&mut self, ctx: &mut Context, cluster: &mut Cluster, n: usize) {
        let node = &cluster.nodes[n];
        let has_standbys = !node.standby.standbys.is_empty();
        let is_due = self.report_at.map_or(has_standbys, |at| at <= ctx.now);
        if !is_due {
            return;
        }

        let mut reports = Vec::new();
        for (copy, standby) in &node.standby.standbys {
            let snapshot = standby.snapshot.as_ref().map(|snapshot| SnapshotReport {
                volumes: snapshot.volumes.keys().cloned().collect(),
                age: age_of(snapshot, node, ctx.now),
            });
            reports.push(StandbyReport {
                copy: *copy,
                source: standby.source,
                snapshot,
                fault: standby.fault.clone(),
            });
        }

        self.report_at = has_standbys.then_some(ctx.now + INTERVAL_US);
        cluster.dispatch(ctx, n, Event::Standbys(reports));
    }
}

fn support(conditions: &StandbyConditions, n: usize) -> StandbySupport {
    if conditions.has_btrfs(n) {
        StandbySupport::Available
    } else {
        StandbySupport::Unavailable("its kernel has no btrfs".to_owned())
    }
}

/// Updates the node's ledger from its bindings. Returns the volumes whose primary it lacks.
fn follow_bindings(node: &mut Node, work: &Work) -> Vec<String> {
    let mut missing = Vec::new();
    for (name, item) in work {
        if item.binding.node != node.id {
            continue;
        }

        let has_data = node.standby.follow(item);
        if !has_data {
            missing.push(name.clone());
        }
    }
    missing
}

/// Promotes the standbys that the bindings name, before the engine creates or starts a container.
/// Returns a volume of that container whose primary the node lacks.
pub fn prepare_mounts(node: &mut Node, operation: &EngineOp) -> Option<String> {
    if !node.standby.is_used() {
        return None;
    }

    let volumes = match operation {
        EngineOp::Create(plan) => plan.written_volumes(),
        EngineOp::Start { name } => node.engine.containers.get(name)?.plan.written_volumes(),
        _ => return None,
    };
    if !volumes.iter().any(|name| node.standby.is_simulated(name)) {
        return None;
    }

    let work = work_of(node);
    let mut missing = follow_bindings(node, &work).into_iter();
    missing.find(|name| volumes.contains(name))
}

/// Returns the node's standby of a primary. Creates an empty one if there is none.
fn ensure_standby(
    node: &mut Node,
    item: &StandbyWork,
    replication: Replication,
    rng: &mut Rng,
) -> CopyId {
    let copy = match node.standby.standby_of(replication.primary) {
        Some((copy, _)) => copy,
        None => CopyId(rng.next_u64()),
    };

    let standby = node.standby.standbys.entry(copy).or_insert(Standby {
        source: replication.primary,
        volume: item.binding.name.clone(),
        assigned_in: item.version,
        snapshot: None,
        fault: None,
    });
    if standby.volume == item.binding.name {
        standby.assigned_in = standby.assigned_in.max(item.version);
    }
    copy
}

/// Returns a random duration for the next round of the standby `copy`.
fn round_us(
    ctx: &Context,
    node: &Node,
    copy: CopyId,
    conditions: &StandbyConditions,
    rng: &mut Rng,
) -> u64 {
    let mut duration_us = rng.below(MAX_ROUND_US);
    if node.standby.standbys[&copy].snapshot.is_none() {
        duration_us += conditions.full_copy_ms * MS;
    }
    if node.disk.slow_until > ctx.now {
        duration_us += 10 * node.disk.slow_us;
    }
    duration_us
}

/// Begins a round of node `n` for the set of `item`.
fn request_snapshot(
    ctx: &Context,
    cluster: &Cluster,
    n: usize,
    item: &StandbyWork,
    duration_us: u64,
) -> Result<Transfer, StandbyFault> {
    let failure = |reason: &str| StandbyFault::Failed(reason.to_owned());

    let sender = cluster
        .nodes
        .index_of(item.binding.node)
        .filter(|sender| item.addr.is_some() && can_stream(cluster, *sender, n, ctx.now))
        .map(|sender| &cluster.nodes[sender])
        .ok_or_else(|| failure("the primary is unreachable"))?;
    let volumes = serve(sender, item).ok_or_else(|| failure("the primary has another epoch"))?;

    Ok(Transfer {
        sender: sender.process(),
        snapshot: new_snapshot(&cluster.nodes[n], volumes, ctx.now),
        ends_at: ctx.now + duration_us,
    })
}

/// Returns the content of the primary that `item` names, if the sender's own binding names the same
/// primary and epoch.
pub fn serve(sender: &Node, item: &StandbyWork) -> Option<Volumes> {
    let requested = item.binding.replication?;

    let store = sender.core.as_ref()?.inspect().store();
    let own = store.volume(&item.binding.name)?.replication?;
    if own.primary != requested.primary || own.epoch != requested.epoch {
        return None;
    }

    sender.standby.primary(requested.primary).cloned()
}

/// Returns a snapshot that the standby's `node` has requested at the true time `now`.
pub fn new_snapshot(node: &Node, volumes: Volumes, now: u64) -> Snapshot {
    Snapshot {
        volumes,
        requested_at: now,
        requested_mono: node.clock.now(now).mono,
        reboots: node.reboots,
    }
}

/// Makes `snapshot` the latest one of the standby `copy`, unless that has a later one.
pub fn store_snapshot(node: &mut Node, copy: CopyId, snapshot: Snapshot) {
    let Some(standby) = node.standby.standbys.get_mut(&copy) else {
        return;
    };

    let latest = standby.snapshot.as_ref();
    if latest.is_none_or(|latest| latest.requested_at <= snapshot.requested_at) {
        standby.snapshot = Some(snapshot);
        standby.fault = None;
    }
}

/// Returns true if the agents of two nodes can exchange data now.
pub fn can_stream(cluster: &Cluster, from: usize, to: usize, now: u64) -> bool {
    let sender = &cluster.nodes[from];
    let receiver = &cluster.nodes[to];
    if !sender.is_awake(now) || !receiver.is_awake(now) {
        return false;
    }
    if !sender.accepts(receiver) || !receiver.accepts(sender) {
        return false;
    }

    !cluster.net.is_cut_any(from, to) && cluster.net.stalled_until(from, to, now).is_none()
}

/// Returns the age that `node` reports for a snapshot. Its monotonic clock restarts with the
/// machine, and the simulator assumes that the agent still finds the true age.
fn age_of(snapshot: &Snapshot, node: &Node, now: u64) -> Duration {
    if snapshot.reboots == node.reboots {
        node.clock.now(now).mono.since(snapshot.requested_mono)
    } else {
        Duration::from_micros(now - snapshot.requested_at)
    }
}

/// Returns true if a standby that is not assigned can be deleted.
fn is_unneeded(copy: CopyId, standby: &Standby, work: &Work) -> bool {
    // The node's records may be older than its copies, after a power cut or a restore.
    let item = work.get(&standby.volume);
    let Some(item) = item.filter(|item| item.version > standby.assigned_in) else {
        return false;
    };

    match item.binding.replication {
        Some(replication) => replication.primary != copy && item.is_protected,
        None => true,
    }
}
