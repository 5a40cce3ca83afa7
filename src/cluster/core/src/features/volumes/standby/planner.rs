//! The leader's decisions about standbys: the node of each, and the automatic failover.
//!
//! The task of a service with `peer.standby=auto` does not run without a run permit.
//!
//! # Invariants
//!
//! - The leader fails over only when no task can write to the primary, and none can get a permit.
//! - It promotes only a snapshot that was at most [`MAX_AUTO_FAILOVER_LAG`] old at the primary's
//!   last contact.

use super::commands::is_primary_lost;
use super::groups::{RequestedStorage, Writers};
use super::nodes::{has_lost_support, obstacle};
use super::sets::{self, UsableStandby, VolumeSet};
use crate::machinery::planning::node_infos;
use crate::state::cluster::{Changes, ClusterState};
use peer_model::ids::NodeId;
use peer_model::injected_bugs::{Bug, is_injected};
use peer_model::limits::{MAX_AUTO_FAILOVER_LAG, STANDBY_REPLACEMENT_DELAY};
use peer_model::nodes::{Availability, Liveness};
use peer_model::probes;
use peer_model::record::Key;
use peer_model::spec::{ServiceSpec, StandbyMode};
use peer_model::tasks::{DesiredState, Task};
use peer_model::time::{MonoTime, Now};
use peer_model::volumes::standby::{CopyId, StandbyFault};
use peer_orchestrator::PermitTable;
use peer_scheduler::NodeInfo;
use std::collections::BTreeMap;
use std::time::Duration;

/// The pause between two plans. Reports and permits change all the time, so the planner polls.
const PLAN_INTERVAL: Duration = Duration::from_secs(2);
/// The pause while a primary is unreachable. It adds to the downtime of an automatic failover.
const URGENT_PLAN_INTERVAL: Duration = Duration::from_millis(250);
/// How long a node that had no space for a standby is not selected for it again.
const FULL_NODE_PAUSE: Duration = Duration::from_secs(10 * 60);

/// Plans the standbys during one term.
#[derive(Default)]
pub struct StandbyPlanner {
    schedule: Schedule,
    /// When each node last had no space for the standby of a primary.
    full_at: BTreeMap<(CopyId, NodeId), MonoTime>,
}

#[derive(Default, Clone, Copy, PartialEq, Eq)]
enum Schedule {
    #[default]
    Due,
    At(MonoTime),
    /// No volume has a standby.
    Idle,
}

/// The input of one plan.
struct Plan<'a> {
    cluster: &'a ClusterState,
    writers: Writers<'a>,
    nodes: BTreeMap<NodeId, NodeInfo>,
    now: Now,
}

impl StandbyPlanner {
    /// Schedules a plan if a binding has changed.
    pub fn record_changed(&mut self, key: &Key) {
        if matches!(key, Key::Volume(_)) {
            self.schedule = Schedule::Due;
        }
    }

    /// Returns when [`Self::step`] must next run.
    pub fn deadline(&self) -> Option<MonoTime> {
        match self.schedule {
            Schedule::At(at) => Some(at),
            Schedule::Due | Schedule::Idle => None,
        }
    }

    /// Makes a plan due if its time has come.
    pub fn step(&mut self, now: MonoTime) {
        if self.deadline().is_some_and(|at| at <= now) {
            self.schedule = Schedule::Due;
        }
    }

    /// Plans if that is due, and returns the changes of bindings. The caller must append them.
    pub fn plan(&mut self, cluster: &ClusterState, permits: &mut PermitTable, now: Now) -> Changes {
        if self.schedule != Schedule::Due {
            return Changes::new();
        }

        let sets = sets::all(&cluster.store);
        self.schedule = next_plan(&sets, cluster, now.mono);
        self.full_at
            .retain(|_, at| now.mono.since(*at) < FULL_NODE_PAUSE);
        if sets.is_empty() {
            return Changes::new();
        }

        let plan = Plan {
            cluster,
            writers: Writers::new(&cluster.store, &cluster.specs),
            nodes: node_infos(cluster),
            now,
        };

        let mut changes = Changes::new();
        for set in sets.values().filter(|set| !set.is_held()) {
            // A lost primary keeps its standby, whose copy no other node could get any more.
            if is_primary_lost(set, cluster) {
                changes.extend(plan.fail_over(set, permits));
                continue;
            }

            let standby = self.select_standby(set, &sets, &plan);
            if standby != set.replication.standby {
                changes.extend(set.assign(standby));
            }
        }
        changes
    }

    /// Returns the node that should have the standby of `set`.
    fn select_standby(
        &mut self,
        set: &VolumeSet<'_>,
        sets: &BTreeMap<CopyId, VolumeSet<'_>>,
        plan: &Plan<'_>,
    ) -> Option<NodeId> {
        let primary = set.replication.primary;
        let specs = plan.specs_of(set);

        let reports = set.reports(plan.cluster, plan.now.mono);
        for (node, report) in &reports {
            if report.fault == Some(StandbyFault::Full) {
                self.full_at.insert((primary, *node), plan.now.mono);
            }
        }
        let is_full = |node: &NodeInfo| self.full_at.contains_key(&(primary, node.id));

        let current = set.replication.standby.and_then(|id| plan.nodes.get(&id));
        let current = current.filter(|node| !node.spec.removed);
        if let Some(node) = current {
            let fault = reports
                .get(&node.id)
                .and_then(|report| report.fault.as_ref());
            if plan.keeps_standby(node, &specs) && fault != Some(&StandbyFault::Full) {
                return Some(node.id);
            }
        }

        let standbys_on = |node: NodeId| {
            let assigned = sets.values().filter_map(|set| set.replication.standby);
            assigned.filter(|standby| *standby == node).count()
        };
        let best = plan
            .nodes
            .values()
            .filter(|node| node.id != set.node && node.is_ready() && !node.has_disk_pressure)
            .filter(|node| !is_full(node) && obstacle(node, specs.iter().copied()).is_none())
            // A node that still has a standby needs only the changes.
            .min_by_key(|node| (!reports.contains_key(&node.id), standbys_on(node.id)));

        // An unsuitable standby is better than none.
        best.or(current).map(|node| node.id)
    }
}

/// Returns the time of the plan that follows one of `sets`.
fn next_plan(
    sets: &BTreeMap<CopyId, VolumeSet<'_>>,
    cluster: &ClusterState,
    now: MonoTime,
) -> Schedule {
    let intervals = sets.values().map(|set| {
        if cluster.members.is_alive(set.node) {
            PLAN_INTERVAL
        } else {
            URGENT_PLAN_INTERVAL
        }
    });

    match intervals.min() {
        Some(interval) => Schedule::At(now + interval),
        None => Schedule::Idle,
    }
}

impl<'a> Plan<'a> {
    /// Returns the specs of the services that write to a volume of `set`.
    fn specs_of(&self, set: &VolumeSet<'_>) -> Vec<&'a ServiceSpec> {
        set.names()
            .flat_map(|name| self.writers.specs(name))
            .collect()
    }

    /// Returns true if `node` stays the standby for the services with these `specs`.
    fn keeps_standby(&self, node: &NodeInfo, specs: &[&ServiceSpec]) -> bool {
        if node.spec.availability == Availability::Drain || has_lost_support(node) {
            return false;
        }
        if specs.iter().any(|spec| !node.meets_placement(spec)) {
            return false;
        }

        // A reboot must not cause a full copy to another node.
        self.absence(node.id)
            .is_none_or(|absence| absence < STANDBY_REPLACEMENT_DELAY)
    }

    /// Returns for how long a member has been away or down, if it is.
    fn absence(&self, node: NodeId) -> Option<Duration> {
        let mut members = self.cluster.members.others();
        members
            .find(|member| member.node == node && member.liveness > Liveness::Suspect)
            .map(|member| self.now.mono.since(member.since))
    }

    /// Returns the changes of an automatic failover of `set`, if it is safe now.
    fn fail_over(&self, set: &VolumeSet<'_>, permits: &mut PermitTable) -> Changes {
        // A node that responds can still send its last writes, once an operator has repaired it.
        if !self.is_automatic(set) || self.cluster.members.is_reachable(set.node) {
            return Changes::new();
        }

        let tasks = self.writing_tasks(set);
        if !tasks.iter().any(|task| task.desired.is_live()) && !self.has_unplaced_writer(set) {
            return Changes::new();
        }
        let may_write = tasks.iter().any(|task| self.may_run(task, permits));
        if may_write && !is_injected(Bug::FailsOverBeforeFencing) {
            return Changes::new();
        }

        let Some(standby) = self.recent_standby(set, permits) else {
            return Changes::new();
        };

        // The primary's node may return before the entry is committed.
        for task in tasks {
            permits.revoke(task.id);
        }
        probes::hit("a standby was promoted automatically");
        set.fail_over(standby, self.now.wall)
    }

    /// Returns true if the labels request an automatic failover, and the set has all volumes that
    /// its tasks need.
    fn is_automatic(&self, set: &VolumeSet<'_>) -> bool {
        let modes = set.names().filter_map(|name| self.writers.mode(name));
        if modes.min() != Some(StandbyMode::Auto) {
            return false;
        }

        set.names().all(|name| match self.writers.storage(name) {
            RequestedStorage::Standby { group } => {
                let mut group = group.iter();
                group.all(|needed| set.names().any(|name| name == needed))
            }
            RequestedStorage::Plain | RequestedStorage::Unchanged => true,
        })
    }

    /// Returns the unfinished tasks on the primary's node that write to a volume of `set`.
    fn writing_tasks(&self, set: &VolumeSet<'_>) -> Vec<&'a Task> {
        let store = &self.cluster.store;
        store
            .tasks_on(set.node)
            .filter(|task| !task.is_finished(store.status_of(task)))
            .filter(|task| self.writes_to(task, set))
            .collect()
    }

    /// Returns true if a task waits for the primary's node. That node may have been lost while a
    /// hold had stopped its tasks.
    fn has_unplaced_writer(&self, set: &VolumeSet<'_>) -> bool {
        let tasks = self.cluster.store.tasks();
        tasks
            .filter(|task| task.node.is_none() && task.desired.is_live())
            .any(|task| self.writes_to(task, set))
    }

    fn writes_to(&self, task: &Task, set: &VolumeSet<'_>) -> bool {
        let ClusterState { store, specs, .. } = self.cluster;
        let mut claims = specs.claims(task, store).into_iter();
        claims.any(|claim| claim.binds() && set.names().any(|name| name == claim.name))
    }

    /// Returns true if an unfinished task on an unreachable node may be running.
    fn may_run(&self, task: &Task, permits: &PermitTable) -> bool {
        let Some(spec) = self.cluster.specs.get(task.revision) else {
            return true;
        };

        // No timeout stops a task that needs no permit.
        if spec.task.container.stop_after_disconnect.is_none() {
            return task.desired != DesiredState::Ready;
        }
        permits.may_run_until(task, spec, self.now.mono).is_some()
    }

    /// Returns the standby to promote, if one was close behind when the primary last had contact.
    fn recent_standby(&self, set: &VolumeSet<'_>, permits: &PermitTable) -> Option<UsableStandby> {
        // A task that needed no permit may have written long after the node's last request for one.
        let silence = self.now.mono.since(permits.last_contact(set.node));
        let silence = silence.min(self.absence(set.node).unwrap_or(Duration::MAX));
        let specs = self.specs_of(set);

        let standbys = set.usable_standbys(self.cluster, self.now.mono);
        standbys.into_iter().find(|standby| {
            let is_recent = standby.lag.saturating_sub(silence) <= MAX_AUTO_FAILOVER_LAG;
            let can_run_tasks = self.nodes.get(&standby.node).is_some_and(|node| {
                node.is_ready() && obstacle(node, specs.iter().copied()).is_none()
            });

            can_run_tasks && (is_recent || is_injected(Bug::PromotesLaggingStandby))
        })
    }
}

/// Returns true if a volume of `task` was promoted on another node, so it must get no permit.
pub fn is_superseded(task: &Task, cluster: &ClusterState) -> bool {
    let claims = cluster.specs.claims(task, &cluster.store);
    claims
        .iter()
        .filter_map(|claim| cluster.store.volume(&claim.name))
        .any(|binding| binding.replication.is_some() && Some(binding.node) != task.node)
}
