//! Finds the nodes that have a Swarm service's [local data](crate::migrate), and keeps its tasks on
//! them after the move to peer.
//!
//! A local volume that only one replica uses gets a binding. If a service has local data but no
//! such volume, the plan adds a placement constraint instead.

use super::{ServicePlan, running_replicas};
use crate::migrate::cluster_client::may_have_container;
use crate::migrate::journal::add_constraint;
use crate::migrate::nodes::{Machine, NodeMap, is_ready};
use peer_api_types::Task;
use peer_model::ids::PublicId;
use peer_model::spec::{self as model, Mode};
use peer_model::tasks::Slot;
use peer_model::volumes::names::directory_of;
use std::collections::{BTreeMap, BTreeSet};

impl ServicePlan {
    /// Finds the nodes that have the service's data, and keeps its tasks there.
    pub(super) fn locate_data(
        &mut self,
        parsed: &model::ServiceSpec,
        tasks: &[&Task],
        nodes: &NodeMap,
    ) {
        let replicas = match parsed.mode {
            Mode::Replicated(replicas) => Some(replicas),
            _ => None,
        };

        let anonymous_names = self.anonymous_names();
        self.volumes = local_volumes(parsed, replicas);
        self.volumes.extend(anonymous_names.clone());
        self.has_local_data = parsed.has_local_data() || !self.volumes.is_empty();
        if !self.has_local_data {
            return;
        }

        self.check_tasks_can_stop(tasks, nodes);

        // The tasks of a global service stay on their nodes anyway.
        let Some(replicas) = replicas else { return };
        if replicas == 0 {
            self.differences.push(
                "it has no task that shows where its data is: before you scale it up, run peer \
                 volume move --no-copy VOLUME NODE, or add a constraint"
                    .to_owned(),
            );
            return;
        }

        self.bound_volumes = (1..=replicas)
            // With the real replica count, this omits the volumes that replicas share.
            .map(|slot| claimed_volumes(parsed, parsed, slot))
            .collect();
        // Only a single replica has these.
        self.bound_volumes[0].extend(anonymous_names);

        // Once the service is stopped, only its journal entry has the nodes.
        if self.phase.is_none() {
            self.record_data_nodes(replicas, tasks);
        }

        let machines = self.check_data_nodes(nodes);

        // A binding keeps a task on its node. Without any, a constraint must do that.
        if self.has_bound_volumes() || machines.is_empty() {
            return;
        }

        // No replica has a bound volume of its own. If the tasks still write to storage that peer
        // binds, they share it, and peer runs them all on one node.
        if parsed.binds_volumes() && machines.len() > 1 {
            self.problems.push(
                "its replicas have data on several nodes, but peer runs replicas that share data \
                 on one: merge the data and scale it to one replica first"
                    .to_owned(),
            );
        }
        self.constrain_to(machines);
    }

    /// Reports a task on a node that is down. That node cannot confirm that the task has stopped.
    fn check_tasks_can_stop(&mut self, tasks: &[&Task], nodes: &NodeMap) {
        let is_down = |id: &str| {
            nodes
                .swarm_nodes()
                .any(|node| node.id == id && !is_ready(node))
        };
        let unreachable = tasks
            .iter()
            .find(|task| may_have_container(task) && is_down(&task.node_id));

        if let Some(task) = unreachable {
            let host = nodes.hostname(&task.node_id);
            self.problems.push(format!(
                "a task may still run on {host}, which is down: repair or remove that node"
            ));
        }
    }

    /// Stores the node of each running replica in the journal entry.
    fn record_data_nodes(&mut self, replicas: u32, tasks: &[&Task]) {
        let running = running_replicas(tasks.iter().copied());
        let uses_slot = self
            .storage
            .keys()
            .any(|source| source.contains(".Task.Slot"));

        if u32::try_from(running.len()) != Ok(replicas) {
            self.problems.push(
                "not all of its tasks run, so their data cannot be located: see docker service ps \
                 --no-trunc"
                    .to_owned(),
            );
        } else if uses_slot && !running.keys().copied().eq(1..=u64::from(replicas)) {
            self.problems.push(format!(
                "its mounts depend on the slot, but its slots are not 1 to {replicas}"
            ));
        }

        self.journal.data_nodes = running.into_values().collect();
    }

    /// Reports the data nodes that cannot get a task. Returns the others by their hostname in
    /// Swarm.
    fn check_data_nodes<'a>(&mut self, nodes: &'a NodeMap) -> BTreeMap<&'a str, &'a Machine> {
        let mut machines = BTreeMap::new();
        for id in &self.journal.data_nodes {
            let host = nodes.hostname(id);
            let Some(machine) = nodes.by_swarm_id(id) else {
                self.problems
                    .push(format!("{host} has its data, but is not a node of peer"));
                continue;
            };
            if let Some(obstacle) = machine.obstacle() {
                self.problems
                    .push(format!("it has data on {host}, but {obstacle}"));
                continue;
            }

            let status = machine.peer.peer_status.as_ref();
            if status.is_some_and(|status| status.disk_pressure.is_some()) {
                self.problems
                    .push(format!("{host} has its data, but is short of disk space"));
                continue;
            }

            machines.insert(machine.swarm.hostname(), machine);
        }

        machines
    }

    /// Adds a constraint that keeps the tasks on `machines`, whose keys are hostnames.
    fn constrain_to(&mut self, machines: BTreeMap<&str, &Machine>) {
        let constraint = match Vec::from_iter(machines.values())[..] {
            [machine] => format!("node.id=={}", machine.peer.id),
            // A constraint cannot list alternatives, so the nodes get a common label.
            _ => {
                self.differences
                    .push("its replicas may exchange their nodes and data".to_owned());
                let label = self.data_label.insert(format!("data-of.{}", self.name));
                format!("node.labels.{label}==true")
            }
        };

        let hosts = Vec::from_iter(machines.into_keys()).join(", ");
        self.differences.push(format!(
            "the new constraint {constraint} keeps it with its data on {hosts}"
        ));
        add_constraint(&mut self.spec, constraint);
    }
}

/// Returns the names of the local volumes of all replicas. `replicas` is `None` for a global
/// service.
fn local_volumes(parsed: &model::ServiceSpec, replicas: Option<u32>) -> BTreeSet<String> {
    // `claimed_volumes` omits the volumes that replicas share. With a single replica, none is
    // shared, so it returns them all.
    let single = model::ServiceSpec {
        mode: Mode::Replicated(1),
        ..parsed.clone()
    };

    let last_slot = replicas.unwrap_or(1).max(1);
    (1..=last_slot)
        .flat_map(|slot| claimed_volumes(parsed, &single, slot))
        .collect()
}

/// Returns the names of the volumes that peer binds for the replica `slot`.
///
/// The mounts come from `parsed`. The replica count and the labels, which decide whether replicas
/// share a volume, come from `current`. The two specs differ only for `local_volumes`, which passes
/// a copy with one replica.
fn claimed_volumes(
    parsed: &model::ServiceSpec,
    current: &model::ServiceSpec,
    slot: u32,
) -> Vec<String> {
    // The service has no id on peer yet. Any id works, because the plan refuses a mount source that
    // contains it.
    let claims = parsed.volume_claims(current, PublicId::from_u128(0), Slot::Replica(slot));

    // A *claim* is one named volume or host directory of the task. It is *exclusive* if no other
    // task of the service may write to it. Any other claim is bound only if it is a single
    // replica's volume: several replicas can each have their own copy, and a directory that is only
    // read is usually on every node.
    let is_single = current.mode == Mode::Replicated(1);
    claims
        .into_iter()
        .filter(|claim| claim.is_exclusive() || (is_single && directory_of(&claim.name).is_none()))
        .map(|claim| claim.name)
        .collect()
}
