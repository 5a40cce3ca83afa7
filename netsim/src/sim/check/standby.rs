//! Checks of standby volumes. They compare the copies on the machines with the *history*: the
//! writes that a task must find in a volume.
//!
//! - V5: containers on two nodes never write to one volume at the same time, and the leader
//!   does not fail over while one writes to the primary.
//! - V6: no container starts on the primary of an earlier epoch.
//! - V7: a promoted copy is complete, and is a prefix of the history.
//! - V8: only a failover loses writes.
//! - V9: an automatic failover loses at most the writes of [`MAX_AUTO_LOSS`].
//! - V10: each volume has the storage that its services request, and a current standby.
//! - V11: a lost primary is replaced, or a condition names the command that replaces it.

use super::tasks::{can_stop_containers, may_have_stale_permit};
use crate::invariants::Violation;
use crate::sim::clock::SECOND;
use crate::sim::context::Context;
use crate::sim::engine::Container;
use crate::sim::exemptions::Exemption;
use crate::sim::node::{Node, Nodes};
use crate::sim::standby::storage::{Location, Write};
use peer_core::Core;
use peer_core::io::Request;
use peer_core::view::{RequestedStorage, StandbyWork};
use peer_model::ids::{NodeId, TaskId};
use peer_model::limits::{
    AUTO_FAILOVER_GRACE, FENCING_MARGIN, MAX_AUTO_FAILOVER_LAG, MAX_MESSAGE_DELAY,
    MIN_STOP_AFTER_DISCONNECT, STANDBY_BEHIND_LAG, STANDBY_REPLACEMENT_DELAY,
};
use peer_model::nodes::{Availability, Liveness};
use peer_model::record::{Key, Record, Value};
use peer_model::trust::Role;
use peer_model::volumes::VolumeBinding;
use peer_model::volumes::standby::{CopyId, EpochOrigin, Replication};
use std::collections::BTreeMap;
use std::time::Duration;

/// The longest period whose writes an automatic failover may lose. The standby may lag at the
/// primary's last contact, its report may understate that by its time in transit, and the task
/// writes until it is fenced.
const MAX_AUTO_LOSS: Duration = MAX_AUTO_FAILOVER_LAG
    .saturating_add(MAX_MESSAGE_DELAY)
    .saturating_add(MIN_STOP_AFTER_DISCONNECT)
    .saturating_add(AUTO_FAILOVER_GRACE)
    .saturating_add(FENCING_MARGIN);

/// The histories of the standby volumes.
#[derive(Debug, Default)]
pub struct StandbyChecker {
    volumes: BTreeMap<String, VolumeHistory>,
    /// How each former primary was replaced.
    former_primaries: BTreeMap<CopyId, Replacement>,
    last_serial: u64,
}

#[derive(Debug, Default)]
struct VolumeHistory {
    writes: Vec<Write>,
    /// The latest committed binding.
    binding: Option<VolumeBinding>,
    /// The writes that the next container may lack.
    accepted_loss: Loss,
}

/// The loss that the promotions since the last start of a container permit, from least to most.
#[derive(Debug, Default, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Loss {
    #[default]
    None,
    /// The leader has failed over.
    Bounded,
    /// An operator has failed over, to a copy of any age.
    AnySuffix,
    /// An operator has released the volume.
    Everything,
}

/// How a primary was replaced, from the strongest guarantee to the weakest.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Replacement {
    Handover,
    Failover,
    /// An operator forced the failover while the machine was on, and had a task without a permit.
    FailoverOfRunningMachine,
}

impl StandbyChecker {
    /// Returns the latest committed binding of a standby volume.
    pub fn committed_binding(&self, volume: &str) -> Option<&VolumeBinding> {
        self.volumes.get(volume)?.binding.as_ref()
    }

    /// Lets each running container of `node` write to its volumes.
    pub fn record_writes(&mut self, ctx: &Context, node: &mut Node) {
        if node.clock.is_stopped(ctx.now) {
            return;
        }

        let mut writes = Vec::new();
        for container in running_containers(node) {
            for volume in node.standby.volumes_of(container) {
                writes.push((volume, fencing_limitation(node, container, ctx.now)));
            }
        }

        for (volume, limitation) in writes {
            self.last_serial += 1;
            let write = Write {
                serial: self.last_serial,
                at: ctx.now,
                limitation,
            };

            // A former primary continues the history until its successor has written.
            let history = self.volumes.entry(volume.clone()).or_default();
            if node.standby.data(&volume).last() == history.writes.last() {
                history.writes.push(write);
            }
            node.standby.append(&volume, write);
        }
    }

    /// Follows a committed record, and checks the copy that it promotes. `core` has just applied
    /// it, and `request` is the request that has caused it.
    pub fn check_committed(
        &mut self,
        ctx: &mut Context,
        nodes: &Nodes,
        core: &Core,
        record: &Record,
        request: Option<&Request>,
    ) {
        let Key::Volume(name) = &record.key else {
            return;
        };
        if !nodes[0].standby.is_simulated(name) {
            return;
        }

        let history = self.volumes.entry(name.clone()).or_default();
        let old = history.binding.take();
        let Some(Value::Volume(new)) = &record.value else {
            history.accepted_loss = Loss::Everything;
            return;
        };
        history.binding = Some(new.clone());

        let (Some(old), Some(replication)) = (old, new.replication) else {
            return;
        };
        let Some(former) = old.replication.filter(|old| old.epoch < replication.epoch) else {
            return;
        };

        let (replacement, loss) = match (replication.origin, request) {
            (EpochOrigin::Failover { .. }, None) => {
                ctx.coverage.hit("the leader failed over");
                check_fenced(ctx, nodes, &old);
                (Replacement::Failover, Loss::Bounded)
            }
            (EpochOrigin::Failover { .. }, Some(_)) => {
                ctx.coverage.hit("an operator forced a failover");
                (forced_replacement(nodes, core, &old), Loss::AnySuffix)
            }
            (EpochOrigin::Handover { .. } | EpochOrigin::Conversion, _) => {
                ctx.coverage.hit("a standby took over without a loss");
                (Replacement::Handover, Loss::None)
            }
        };

        // A task may write to only one of the volumes that share the primary.
        let known = self.former_primaries.entry(former.primary);
        let known = known.or_insert(replacement);
        *known = replacement.max(*known);

        history.accepted_loss = history.accepted_loss.max(loss);
        history.check_promotion(ctx, nodes, new, replication);
    }

    /// Checks the volumes of the container of `task` that node `n` has just started.
    pub fn check_started(&mut self, ctx: &mut Context, nodes: &mut Nodes, n: usize, task: TaskId) {
        let node = &nodes[n];
        let Some(container) = node.engine.running(task).next() else {
            return;
        };
        let volumes = node.standby.volumes_of(container);
        if volumes.is_empty() {
            return;
        }

        ctx.coverage.hit("a task started on a standby volume");
        for volume in &volumes {
            self.check_start_on(ctx, nodes, node, container, volume);
        }
        self.record_writes(ctx, &mut nodes[n]);
    }

    fn check_start_on(
        &mut self,
        ctx: &mut Context,
        nodes: &Nodes,
        node: &Node,
        container: &Container,
        volume: &str,
    ) {
        let n = node.index;
        let task = container.plan.task;

        if self.replacement_of(node, volume).is_some() {
            if !self.is_excused(ctx, node, container, volume) {
                ctx.report_violation("V6", || {
                    format!("n{n} started {task:?} on a former primary of volume {volume}")
                });
            }
            return;
        }

        self.check_other_writers(ctx, nodes, node, task, volume);

        // From now on, the history is what this container has found.
        let history = self.volumes.entry(volume.to_owned()).or_default();
        let data = node.standby.data(volume);
        let violation = history.check_data(ctx, nodes, volume, data);
        ctx.report_for_node(n, violation);

        history.writes = data.to_vec();
        history.accepted_loss = Loss::None;
    }

    /// Checks V2 and V5 after `node` has started `task` on `volume`.
    fn check_other_writers(
        &self,
        ctx: &mut Context,
        nodes: &Nodes,
        node: &Node,
        task: TaskId,
        volume: &str,
    ) {
        for other_node in nodes.iter() {
            for other in running_containers(other_node) {
                let is_writer = other.plan.written_volumes().iter().any(|v| v == volume);
                if !is_writer || other.plan.task == task {
                    continue;
                }
                if self.is_excused(ctx, other_node, other, volume) {
                    continue;
                }

                let invariant = if other_node.id == node.id { "V2" } else { "V5" };
                ctx.report_violation(invariant, || {
                    format!(
                        "n{} started {task:?} while {:?} writes to volume {volume} on n{}",
                        node.index, other.plan.task, other_node.index
                    )
                });
            }
        }
    }

    /// Returns how the copy of `volume` on `node` was replaced, if it is a former primary.
    fn replacement_of(&self, node: &Node, volume: &str) -> Option<Replacement> {
        match node.standby.location(volume) {
            Location::Primary(copy) => self.former_primaries.get(&copy).copied(),
            Location::Engine => None,
        }
    }

    /// Returns true if nothing could keep a container from running on a former primary.
    fn is_excused(
        &self,
        ctx: &mut Context,
        node: &Node,
        container: &Container,
        volume: &str,
    ) -> bool {
        let limitation = match self.replacement_of(node, volume) {
            None | Some(Replacement::Handover) => None,
            Some(_) if needs_permit(container) => fencing_limitation(node, container, ctx.now),
            Some(Replacement::Failover) => None,
            Some(Replacement::FailoverOfRunningMachine) => return true,
        };
        limitation.is_some_and(|exemption| ctx.is_exempt(exemption))
    }
}

impl VolumeHistory {
    /// Checks the copy that `binding` has just made the primary.
    fn check_promotion(
        &self,
        ctx: &mut Context,
        nodes: &Nodes,
        binding: &VolumeBinding,
        replication: Replication,
    ) {
        // The machine may have been destroyed since the leader's decision.
        let Some(n) = nodes.index_of(binding.node) else {
            return;
        };

        let name = &binding.name;
        let violation = match nodes[n].standby.data_in_copy(replication.primary, name) {
            Some(data) => self.check_data(ctx, nodes, name, data),
            None => {
                let message = format!("the promoted copy has no snapshot of volume {name}");
                Some(Violation::new("V7", message))
            }
        };
        ctx.report_for_node(n, violation);
    }

    /// Checks V7, V8 and V9 for the `data` with which `volume` continues.
    fn check_data(
        &self,
        ctx: &mut Context,
        nodes: &Nodes,
        volume: &str,
        data: &[Write],
    ) -> Option<Violation> {
        if self.accepted_loss == Loss::Everything {
            return None;
        }

        let Some(lost) = self.writes.strip_prefix(data) else {
            let message = format!("the data of volume {volume} is not a prefix of its writes");
            return Some(Violation::new("V7", message));
        };
        if lost.is_empty() {
            return None;
        }

        let invariant = match self.accepted_loss {
            Loss::None => "V8",
            Loss::Bounded if exceeds_auto_loss(ctx, nodes, lost) => "V9",
            Loss::Bounded | Loss::AnySuffix | Loss::Everything => {
                ctx.coverage.hit("a failover lost the last writes");
                return None;
            }
        };
        let message = format!(
            "volume {volume} has lost the writes from {} s to {} s",
            lost[0].at / SECOND,
            lost[lost.len() - 1].at / SECOND
        );
        Some(Violation::new(invariant, message))
    }
}

/// Returns true if the `lost` writes, of which there is at least one, violate V9.
fn exceeds_auto_loss(ctx: &mut Context, nodes: &Nodes, lost: &[Write]) -> bool {
    let first_at = lost[0].at;
    let limit = first_at + MAX_AUTO_LOSS.as_micros() as u64;

    for write in lost.iter().filter(|write| write.at > limit) {
        // The lag is measured on the clocks of the standby and of the leader.
        let has_stopped_clock = nodes.iter().any(|node| node.clock.is_stopped(first_at));
        let stopped_clocks = has_stopped_clock.then_some(Exemption::StoppedClocks);

        let limitation = write.limitation.or(stopped_clocks);
        if !limitation.is_some_and(|exemption| ctx.is_exempt(exemption)) {
            return true;
        }
    }
    false
}

/// Checks V5 for an automatic failover away from the node of the binding `old`.
fn check_fenced(ctx: &mut Context, nodes: &Nodes, old: &VolumeBinding) {
    let Some(n) = nodes.index_of(old.node) else {
        return;
    };

    let node = &nodes[n];
    for container in running_containers(node) {
        if !container.plan.written_volumes().contains(&old.name) {
            continue;
        }

        let limitation = fencing_limitation(node, container, ctx.now);
        if needs_permit(container) && limitation.is_some_and(|each| ctx.is_exempt(each)) {
            continue;
        }

        ctx.report_violation("V5", || {
            format!(
                "the leader failed over while {:?} writes to volume {} on n{n}",
                container.plan.task, old.name
            )
        });
    }
}

/// Classifies a forced failover away from the node of the binding `old`.
fn forced_replacement(nodes: &Nodes, core: &Core, old: &VolumeBinding) -> Replacement {
    if nodes.is_off(old.node) {
        return Replacement::Failover;
    }

    // The machine has started again, or the label has changed, since the operator checked them.
    let store = core.inspect().store();
    let has_unfenced_task = store
        .tasks_on(old.node)
        .filter(|task| !task.is_finished(store.status_of(task)))
        .filter_map(|task| core.inspect().parsed_spec(task.revision))
        .map(|spec| &spec.task.container)
        .filter(|container| container.stop_after_disconnect.is_none())
        .flat_map(|container| &container.mounts)
        .any(|mount| mount.source.as_ref() == Some(&old.name));

    // The leader may already have ended the task in its records.
    let has_unfenced_container = nodes.index_of(old.node).is_some_and(|n| {
        running_containers(&nodes[n]).any(|container| {
            !needs_permit(container) && container.plan.written_volumes().contains(&old.name)
        })
    });

    if has_unfenced_task || has_unfenced_container {
        Replacement::FailoverOfRunningMachine
    } else {
        Replacement::Failover
    }
}

fn running_containers(node: &Node) -> impl Iterator<Item = &Container> {
    let containers = node.engine.containers.values();
    containers.filter(|container| container.is_running())
}

fn needs_permit(container: &Container) -> bool {
    let spec = &container.plan.spec.container;
    spec.stop_after_disconnect.is_some()
}

/// Returns the known limitation that lets a container outlast its run permit now, as in P8.
fn fencing_limitation(node: &Node, container: &Container, now: u64) -> Option<Exemption> {
    if !can_stop_containers(node, now) {
        return Some(Exemption::FrozenMachine);
    }

    may_have_stale_permit(node, container, now).then_some(Exemption::StoppedClocks)
}

/// Returns true if the records of `core` show that `node` is able to have copies.
pub fn can_have_copy(core: &Core, node: NodeId) -> bool {
    let description = core.query().node(node).and_then(|view| view.description);
    let has_btrfs = description.is_some_and(|own| own.standby_support.obstacle().is_none());
    has_btrfs && core.query().role(node) == Role::Full
}

/// Returns the nodes that could get a new copy now.
pub fn suitable_nodes(core: &Core) -> Vec<NodeId> {
    let views = core.query().nodes();
    views
        .iter()
        .filter(|view| view.liveness == Liveness::Alive && !view.spec.removed)
        .filter(|view| view.spec.availability == Availability::Active)
        .map(|view| view.id)
        .filter(|node| can_have_copy(core, *node))
        .collect()
}

/// Returns the true time of the snapshot in the standby of `binding` on `node`, if it has all
/// volumes that are in the set according to `leader`.
fn snapshot_time(node: &Node, leader: &Core, binding: &VolumeBinding) -> Option<u64> {
    let (_, standby) = node.standby.standby_of(binding.replication?.primary)?;
    let snapshot = standby.snapshot.as_ref()?;

    let bindings = leader.inspect().store().volumes();
    let is_complete = bindings
        .filter(|other| other.replication == binding.replication)
        .all(|other| snapshot.volumes.contains_key(&other.name));
    is_complete.then_some(snapshot.requested_at)
}

/// Describes a volume that is not in its final state (V10, V11).
pub fn unprotected_volume(nodes: &Nodes, leader: &Core, now: u64) -> Option<Violation> {
    if !nodes[0].standby.is_used() {
        return None;
    }

    let work = leader.query().standby_work();
    work.values()
        .filter(|item| nodes[0].standby.is_simulated(&item.binding.name))
        .find_map(|item| unmet_request(nodes, leader, item, now))
}

fn unmet_request(nodes: &Nodes, leader: &Core, item: &StandbyWork, now: u64) -> Option<Violation> {
    let binding = &item.binding;
    let name = &binding.name;
    if nodes.is_lost(binding.node) {
        let message = format!("volume {name} is still on a lost machine");
        return Some(Violation::new("V11", message));
    }

    let wants_standby = match item.storage {
        RequestedStorage::Standby { .. } => true,
        RequestedStorage::Plain => false,
        RequestedStorage::Unchanged => return None,
    };
    if wants_standby != binding.replication.is_some() && can_have_copy(leader, binding.node) {
        let message = format!("volume {name} was not converted");
        return Some(Violation::new("V10", message));
    }

    let replication = binding.replication.filter(|_| wants_standby)?;
    suitable_nodes(leader)
        .into_iter()
        .find(|node| *node != binding.node)?;

    let standby = replication.standby.filter(|node| !nodes.is_lost(*node));
    let taken_at =
        standby.and_then(|node| snapshot_time(&nodes[nodes.index_of(node)?], leader, binding));
    if taken_at.is_some_and(|at| Duration::from_micros(now - at) <= STANDBY_BEHIND_LAG) {
        return None;
    }

    let message = format!("volume {name} has no current standby: {replication:?}");
    Some(Violation::new("V10", message))
}

/// Returns the extra convergence time if a standby's node is lost. The leader first waits for it.
pub fn replacement_allowance_us(nodes: &Nodes, now: u64) -> u64 {
    let Some((_, core)) = nodes.leader_core(now) else {
        return 0;
    };

    let bindings = core.inspect().store().volumes();
    let mut standbys = bindings.filter_map(|binding| binding.replication?.standby);
    if standbys.any(|node| nodes.is_lost(node)) {
        STANDBY_REPLACEMENT_DELAY.as_micros() as u64
    } else {
        0
    }
}

/// Checks V11 for a volume whose machine is lost: if a running member has a complete standby, a
/// condition of the `leader` names the failover.
pub fn missing_advice(nodes: &Nodes, leader: usize, item: &StandbyWork) -> Option<Violation> {
    // No service waits for the volume, so nothing is wrong yet.
    if item.storage == RequestedStorage::Unchanged {
        return None;
    }

    let core = nodes[leader].core.as_ref()?;
    let lost = &item.binding;
    let (n, _) = nodes
        .running_cores()
        .find(|(n, _)| snapshot_time(&nodes[*n], core, lost).is_some())?;

    let conditions = core.query().conditions();
    let command = "peer volume failover --force";
    if conditions.iter().any(|each| each.fix.contains(command)) {
        return None;
    }

    let message = format!(
        "n{n} has a standby of the lost volume {}, but no condition names `{command}`: \
         {conditions:?}",
        lost.name
    );
    Some(Violation::new("V11", message))
}
