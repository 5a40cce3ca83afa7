//! Moves a group back to Swarm, from any point of a move or of an earlier revert.
//!
//! Swarm has no volume bindings. A service with local data is therefore scaled up one replica at a
//! time, under temporary constraints. Swarm keeps a running task if only the constraints change and
//! its node satisfies the new ones, so restoring the original spec afterwards restarts nothing.
//!
//! The order mirrors a move. The early services start in Swarm, the late services move, and the
//! early services leave peer last. A service keeps its journal entry until its copy is removed, so
//! that a later revert finds the copy.
//!
//! A service's *copy* is the service that the migration has created for it on peer.
//! [`crate::migrate`] defines *group*, *early*, *late*, *journal*, *local data* and *binding*.

use super::cluster_client::{
    ClusterClient, Deadline, Inventory, POLL_INTERVAL, is_running, last_error, may_have_container,
};
use super::cutover::{
    has_stopped, still_stopping, stop_deadline, take_unblocked, volumes_to_wait_for,
    wait_for_volumes,
};
use super::handover::{self, Owner};
use super::journal::{self, Journal, Phase};
use super::nodes::{NodeMap, PAUSED_LABEL, agent_obstacle};
use super::plan::Group;
use super::prepare::{WARM_UP_TIMEOUT, count_running, has_started, remove_pull_services};
use super::service::{SOURCE_LABEL, ServicePlan};
use super::{Migration, secret_reader};
use crate::console::Console;
use crate::error::CliError;
use peer_api_types::{
    Availability, Node, NodeSpec, Placement, ServiceSpec, Task, TaskState, UpdateOrder, VolumeList,
};
use std::collections::BTreeSet;
use std::time::Duration;

/// How long Swarm's new tasks get to open their ports. Without a health check, Swarm reports a task
/// as running before its program listens.
const LISTEN_MARGIN: Duration = Duration::from_secs(3);

/// A service that has a journal entry in Swarm, so that its spec must be restored.
struct JournaledService<'a> {
    plan: &'a ServicePlan,
    entry: Journal,
    /// The Swarm node that has each replica's data now. Empty if the replicas can run anywhere.
    data_nodes: Vec<String>,
}

/// The current state in Swarm of the services that are reverted.
#[derive(Default)]
struct SwarmState<'a> {
    journaled: Vec<JournaledService<'a>>,
    /// The volumes of the services that Swarm still runs. A revert must not wait for these.
    busy_volumes: BTreeSet<&'a str>,
}

impl<'a> SwarmState<'a> {
    /// Returns the journaled services that are early.
    fn early(&self) -> Vec<&JournaledService<'a>> {
        let all = self.journaled.iter();
        all.filter(|service| service.plan.is_early()).collect()
    }

    /// Returns the journaled services that are late.
    fn late(&self) -> Vec<&JournaledService<'a>> {
        let all = self.journaled.iter();
        all.filter(|service| service.plan.is_late()).collect()
    }

    /// Returns the service with this name, if it has a journal entry.
    fn find_journaled(&self, name: &str) -> Option<&JournaledService<'a>> {
        let mut all = self.journaled.iter();
        all.find(|service| service.plan.name == name)
    }
}

/// When Swarm gets the ingress ports of the early services back.
#[derive(Clone, Copy, PartialEq, Eq)]
enum PortReturn {
    /// Before the late services start in Swarm, where only Swarm's tasks can reach them. Swarm
    /// already runs all tasks of the early services.
    BeforeLateServices,
    /// After the wait for all tasks in Swarm. Swarm still lacks some tasks of the early services,
    /// so their copies can serve more requests until then.
    AfterAllTasks,
}

/// Fails if a revert of `group` could not finish. Changes nothing.
pub async fn check(migration: &Migration, group: &Group) -> Result<(), CliError> {
    for service in &group.services {
        check_can_stop(service, &migration.plan.peer)?;
    }

    let services: Vec<&ServicePlan> = group.services.iter().collect();
    check_no_conflicts(&migration.peer, &services).await?;
    read_swarm_state(migration, &services).await?;
    Ok(())
}

/// Fails if a service with local data has a task that its agent cannot stop. A container outlives
/// its agent, so Swarm's task would be a second writer.
fn check_can_stop(service: &ServicePlan, peer: &Inventory) -> Result<(), CliError> {
    if !service.is_on_peer || !service.has_local_data {
        return Ok(());
    }

    let name = &service.name;
    let Some(copy) = peer
        .services
        .iter()
        .find(|copy| copy.name() == name.as_str())
    else {
        return Ok(());
    };

    for task in &peer.tasks {
        if task.service_id != copy.id || !may_have_container(task) {
            continue;
        }

        let node = peer.nodes.iter().find(|node| node.id == task.node_id);
        if let Some(obstacle) = node.and_then(agent_obstacle) {
            return Err(CliError::new(format!(
                "{name} cannot return to Swarm while its container may still use its data, and \
                 {obstacle}"
            )));
        }
    }

    Ok(())
}

/// Removes `services`, which belong to `group`, from peer, and restores their specs in Swarm.
pub async fn revert(
    migration: &Migration,
    group: &Group,
    services: &[&ServicePlan],
    console: &mut Console,
) -> Result<(), CliError> {
    let Migration { swarm, peer, .. } = migration;
    let name = group.name();

    resume_paused_nodes(swarm).await?;
    check_no_conflicts(peer, services).await?;

    // The plan is outdated if this command has moved the group.
    let state = read_swarm_state(migration, services).await?;

    // After this, a concurrent move keeps no new service on peer.
    for service in &state.journaled {
        journal::set_phase(swarm, &service.plan.name, Phase::Reverting).await?;
    }

    let copies = find_copies(peer, services, &state).await?;
    let (early_copies, late_copies): (Vec<&ServicePlan>, Vec<&ServicePlan>) =
        copies.into_iter().partition(|copy| copy.is_early());

    for service in state.early() {
        console.note(&format!("{name}: starting {} in Swarm", service.plan.name));
        start_beside_copy(swarm, service).await?;
    }
    warm_up(migration, &state).await?;

    for copy in &late_copies {
        console.note(&format!("{name}: stopping {} on peer", copy.name));
        peer.edit_service(&copy.name, |spec| {
            stop_all_at_once(spec);
            Ok(())
        })
        .await?;
    }

    // This must be read before the ports return to Swarm.
    let must_drain = may_have_connections(migration, &state, &early_copies).await?;

    let port_return = if has_early_tasks(swarm, &state, is_running).await? {
        PortReturn::BeforeLateServices
    } else {
        PortReturn::AfterAllTasks
    };
    if port_return == PortReturn::BeforeLateServices {
        return_ports(migration, &early_copies).await?;
    }

    start_when_stopped(migration, group, services, &late_copies, &state, console).await?;

    let deadline = Deadline::after(migration.timeout);
    finish_late_services(swarm, &state, &deadline, console).await?;
    wait_for_early_services(swarm, &state, &early_copies, &deadline, console).await?;

    if port_return == PortReturn::AfterAllTasks {
        tokio::time::sleep(LISTEN_MARGIN).await;
        return_ports(migration, &early_copies).await?;
    }
    if must_drain {
        handover::wait_until_drained(migration, &early_copies, Owner::Swarm, console).await?;
    }

    for copy in &early_copies {
        console.note(&format!("{name}: removing {} from peer", copy.name));
        peer.remove_service(&copy.name).await?;
    }
    for service in state.early() {
        restore(swarm, service).await?;
    }

    remove_pull_services(peer).await?;
    secret_reader::remove(swarm).await?;

    if services.len() == group.services.len() {
        console.line(&format!("{name} runs on Swarm"))?;
    }
    Ok(())
}

/// Fails if a service that stays on peer uses a volume or a port of a service that returns.
async fn check_no_conflicts(
    peer: &ClusterClient,
    services: &[&ServicePlan],
) -> Result<(), CliError> {
    let mut others = peer.services().await?;
    others.retain(|other| services.iter().all(|service| service.name != other.name()));

    for service in services.iter().filter(|service| service.phase.is_some()) {
        if let Some(conflict) = others.iter().find_map(|other| service.conflict_with(other)) {
            return Err(CliError::new(format!(
                "{} cannot return to Swarm: {conflict}",
                service.name
            )));
        }
    }

    Ok(())
}

/// Reads the journal entries of `services`, and which of them Swarm still runs.
async fn read_swarm_state<'a>(
    migration: &Migration,
    services: &[&'a ServicePlan],
) -> Result<SwarmState<'a>, CliError> {
    let mut state = SwarmState::default();
    for &service in services {
        let current = migration.swarm.service(&service.name).await?;
        let spec = current.map(|current| current.spec).unwrap_or_default();
        let entry = Journal::read(&spec)?;

        if entry.is_none() || !journal::is_stopped(&spec) {
            state
                .busy_volumes
                .extend(service.volumes.iter().map(String::as_str));
        }

        if let Some(entry) = entry {
            let data_nodes = data_nodes(migration, service, &entry).await?;
            state.journaled.push(JournaledService {
                plan: service,
                entry,
                data_nodes,
            });
        }
    }

    Ok(state)
}

/// Returns those of `services` that the migration has created on peer.
///
/// A service of the same name counts if Swarm's service has a journal entry, or if its
/// [`SOURCE_LABEL`] names Swarm's service. The label alone is not enough: a deploy removes it.
async fn find_copies<'a>(
    peer: &ClusterClient,
    services: &[&'a ServicePlan],
    state: &SwarmState<'_>,
) -> Result<Vec<&'a ServicePlan>, CliError> {
    let mut copies = Vec::new();
    for &service in services {
        let Some(on_peer) = peer.service(&service.name).await? else {
            continue;
        };

        let has_entry = state.find_journaled(&service.name).is_some();
        let has_same_source = on_peer.spec.label(SOURCE_LABEL) == service.spec.label(SOURCE_LABEL);
        if has_entry || has_same_source {
            copies.push(service);
        }
    }

    Ok(copies)
}

/// Gives an early service its original spec in Swarm, but keeps its journal entry.
async fn start_beside_copy(
    swarm: &ClusterClient,
    service: &JournaledService<'_>,
) -> Result<(), CliError> {
    swarm
        .edit_service(&service.plan.name, |spec| {
            service.entry.restart(spec);
            Ok(())
        })
        .await
}

/// Gives the early services time to start in Swarm while peer still serves all requests. A timeout
/// is no failure, because a task may need a late service.
async fn warm_up(migration: &Migration, state: &SwarmState<'_>) -> Result<(), CliError> {
    if state.early().is_empty() {
        return Ok(());
    }

    // A move stops the early services last, so the late ones run on peer. Only an earlier revert
    // may have stopped the late ones, and waiting would then prolong their interruption.
    let late = state.late();
    if late
        .iter()
        .any(|service| service.entry.phase == Phase::Reverting)
    {
        return Ok(());
    }

    // A pull may take long, and does not depend on another service.
    let deadline = Deadline::after(migration.timeout);
    while !has_early_tasks(&migration.swarm, state, has_started).await? && !deadline.has_passed() {
        tokio::time::sleep(POLL_INTERVAL).await;
    }

    // A task that needs a late service cannot become healthy yet, so the wait is short if there
    // are late services.
    let deadline = if late.is_empty() {
        deadline
    } else {
        Deadline::after(WARM_UP_TIMEOUT)
    };
    while !has_early_tasks(&migration.swarm, state, is_running).await? && !deadline.has_passed() {
        tokio::time::sleep(POLL_INTERVAL).await;
    }

    tokio::time::sleep(LISTEN_MARGIN).await;
    Ok(())
}

/// Returns true if each early service has its earlier number of tasks in Swarm. Only the current
/// tasks that satisfy `condition` count.
async fn has_early_tasks(
    swarm: &ClusterClient,
    state: &SwarmState<'_>,
    condition: fn(&Task) -> bool,
) -> Result<bool, CliError> {
    for service in state.early() {
        let tasks = swarm.tasks(&service.plan.name).await?;
        if count_current(&tasks, condition) < service.entry.running {
            return Ok(false);
        }
    }

    Ok(true)
}

/// Counts the tasks that satisfy `condition`, except those that Swarm has stopped or is stopping.
pub fn count_current(tasks: &[Task], condition: fn(&Task) -> bool) -> usize {
    tasks
        .iter()
        .filter(|task| !task.desired_state.is_terminal() && condition(task))
        .count()
}

/// Returns true if clients may be connected to one of the early `copies`. This is the case once a
/// move has stopped a service in Swarm, or has given peer the ports of a copy.
async fn may_have_connections(
    migration: &Migration,
    state: &SwarmState<'_>,
    copies: &[&ServicePlan],
) -> Result<bool, CliError> {
    let mut has_taken_ports = false;
    for copy in copies {
        has_taken_ports |= handover::has_taken_ports(migration, copy).await?;
    }

    Ok(has_taken_ports || !state.journaled.is_empty())
}

/// Makes Swarm serve the ingress ports of `copies`.
async fn return_ports(migration: &Migration, copies: &[&ServicePlan]) -> Result<(), CliError> {
    for copy in copies {
        handover::hand_over(migration, copy, Owner::Swarm).await?;
    }

    Ok(())
}

/// Starts each late service in Swarm as soon as peer has stopped its copy and all `copies` that
/// share its storage.
async fn start_when_stopped(
    migration: &Migration,
    group: &Group,
    services: &[&ServicePlan],
    copies: &[&ServicePlan],
    state: &SwarmState<'_>,
    console: &mut Console,
) -> Result<(), CliError> {
    // The copies whose tasks may still run on peer.
    let mut stopping: Vec<&ServicePlan> = copies.to_vec();
    // A late service is `waiting` until peer has released it. If it has a journal entry, it is then
    // `started` in Swarm.
    let mut waiting: Vec<&ServicePlan> = services.to_vec();
    waiting.retain(|service| service.is_late());
    let mut started: Vec<&ServicePlan> = Vec::new();

    let deadline = stop_deadline(group);
    loop {
        stopping = still_stopping(&migration.peer, &stopping).await?;

        let unblocked = take_unblocked(&mut waiting, &stopping);
        for &service in &unblocked {
            let mut volumes = volumes_to_wait_for(service, &started, &stopping);
            volumes.retain(|volume| !state.busy_volumes.contains(*volume));
            release_from_peer(migration, service, copies, volumes).await?;

            let name = &service.name;
            if let Some(journaled) = state.find_journaled(name) {
                console.note(&format!("{}: starting {name} in Swarm", group.name()));
                start_in_swarm(migration, journaled).await?;
                started.push(service);
            }
        }

        let Some(copy) = stopping.first() else {
            return Ok(());
        };

        // A start can outlast the deadline, so check the tasks again before reporting a timeout.
        if !unblocked.is_empty() {
            continue;
        }

        let message = format!(
            "peer did not confirm that the tasks of {} have stopped",
            copy.name
        );
        deadline.sleep_or_fail(message).await?;
    }
}

/// Waits until no container uses the `volumes` of a late service. Then removes its copy, if it has
/// one among `copies`.
async fn release_from_peer(
    migration: &Migration,
    service: &ServicePlan,
    copies: &[&ServicePlan],
    volumes: BTreeSet<&str>,
) -> Result<(), CliError> {
    // If peer has never run the service, there is nothing to wait for: Swarm already ran it beside
    // any other container that uses its volumes.
    let has_copy = copies.iter().any(|copy| copy.name == service.name);
    if has_copy || service.phase.is_some() {
        wait_for_volumes(migration, service, volumes).await?;
    }

    // peer does not list the tasks of a removed service, so the copy had to stay until now.
    if has_copy {
        migration.peer.remove_service(&service.name).await?;
    }

    Ok(())
}

/// Starts a late service in Swarm, on the nodes that have its data.
async fn start_in_swarm(
    migration: &Migration,
    service: &JournaledService<'_>,
) -> Result<(), CliError> {
    let swarm = &migration.swarm;
    if service.data_nodes.is_empty() {
        return restore(swarm, service).await;
    }

    // The nodes must be resumed even if the placement has failed.
    let placed = place_replicas(migration, service).await;
    resume_paused_nodes(swarm).await?;
    placed
}

/// Waits for the tasks of the late services in Swarm, and restores their original specs.
async fn finish_late_services(
    swarm: &ClusterClient,
    state: &SwarmState<'_>,
    deadline: &Deadline,
    console: &mut Console,
) -> Result<(), CliError> {
    for service in state.late() {
        let started = wait_until_running(swarm, service, deadline).await;
        if !service.data_nodes.is_empty() {
            // The temporary constraints stay until the tasks run. Without them, a task that fails
            // now could restart on another node.
            started?;
            restore(swarm, service).await?;
        } else if let Err(error) = started {
            console.warn(error.message());
        }
    }

    Ok(())
}

/// Waits for the tasks of the early services in Swarm. Fails if one of the `copies` would be removed
/// while Swarm runs no task in its place.
async fn wait_for_early_services(
    swarm: &ClusterClient,
    state: &SwarmState<'_>,
    copies: &[&ServicePlan],
    deadline: &Deadline,
    console: &mut Console,
) -> Result<(), CliError> {
    for service in state.early() {
        let Err(error) = wait_until_running(swarm, service, deadline).await else {
            continue;
        };

        let name = &service.plan.name;
        let has_copy = copies.iter().any(|copy| copy.name == *name);
        let tasks = swarm.tasks(name).await?;
        if has_copy && count_running(&tasks) == 0 {
            return Err(CliError::new(format!(
                "{}; it stays on peer until a task runs in Swarm, or until you remove it from peer",
                error.message()
            )));
        }

        console.warn(error.message());
    }

    Ok(())
}

/// Gives a service its original spec, which also removes its journal entry.
async fn restore(swarm: &ClusterClient, service: &JournaledService<'_>) -> Result<(), CliError> {
    swarm
        .edit_service(&service.plan.name, |spec| {
            service.entry.restore(spec);
            Ok(())
        })
        .await
}

/// Returns the Swarm node that has each replica's data now. A volume may have moved on peer.
async fn data_nodes(
    migration: &Migration,
    service: &ServicePlan,
    entry: &Journal,
) -> Result<Vec<String>, CliError> {
    let mut nodes = entry.data_nodes.clone();
    if !service.has_bound_volumes() {
        return Ok(nodes);
    }

    let list: VolumeList = migration.peer.get("/peer/volumes").await?;
    for (node, names) in nodes.iter_mut().zip(&service.bound_volumes) {
        let Some(volume) = list
            .volumes
            .iter()
            .find(|volume| names.contains(&volume.name) && !volume.node_id.is_empty())
        else {
            continue;
        };

        let name = &volume.name;
        let host = &volume.hostname;
        let Some(machine) = migration.plan.nodes.by_peer_id(&volume.node_id) else {
            return Err(CliError::new(format!(
                "the volume {name} is on {host}, which is not a node of both clusters: move it to \
                 one with peer volume move"
            )));
        };
        if let Some(obstacle) = machine.obstacle() {
            return Err(CliError::new(format!(
                "the volume {name} is on {host}, but {obstacle}"
            )));
        }

        node.clone_from(&machine.swarm.id);
    }

    Ok(nodes)
}

/// Changes a spec on peer so that all its tasks stop, regardless of its update policy.
fn stop_all_at_once(spec: &mut ServiceSpec) {
    journal::stop(spec);

    // A parallelism of 0 means no limit.
    let update = spec.update_config.get_or_insert_default();
    update.parallelism = Some(0);
    update.order = Some(UpdateOrder::StopFirst);
}

/// Scales a service up so that Swarm assigns replica N to the Nth of its data nodes.
async fn place_replicas(
    migration: &Migration,
    service: &JournaledService<'_>,
) -> Result<(), CliError> {
    let swarm = &migration.swarm;
    let name = &service.plan.name;
    let deadline = Deadline::after(migration.timeout.saturating_add(service.plan.stop_grace));

    let current = swarm.service(name).await?;
    let replicas = current
        .and_then(|current| current.spec.replicas())
        .unwrap_or_default();

    // A move that failed early may have left tasks that are still stopping.
    while replicas == 0 && !has_stopped(swarm, service.plan).await? {
        let message = format!("Swarm did not confirm that the old tasks of {name} have stopped");
        deadline.sleep_or_fail(message).await?;
    }

    let mut allowed = BTreeSet::new();
    for (slot, node) in (1..).zip(&service.data_nodes) {
        let is_new_node = allowed.insert(node);

        // An earlier revert has placed this replica. Only its last step may be incomplete.
        if slot < replicas {
            continue;
        }

        // The scheduler prefers the allowed node with the fewest replicas, which is a new one. For
        // a node that already has a replica, the other allowed nodes must refuse new tasks.
        if !is_new_node {
            for other in allowed.iter().filter(|other| **other != node) {
                swarm.edit_node(other, pause).await?;
            }
        }

        swarm
            .edit_service(name, |spec| {
                restrict_to_nodes(spec, &service.entry, &allowed, &migration.plan.nodes);
                journal::set_replicas(spec, Some(slot));
                Ok(())
            })
            .await?;
        wait_until_assigned(migration, name, slot, node, &deadline).await?;

        if !is_new_node {
            resume_paused_nodes(swarm).await?;
        }
    }

    Ok(())
}

/// Sets the original placement without its preferences, and excludes all nodes but the `allowed`
/// ones.
fn restrict_to_nodes(
    spec: &mut ServiceSpec,
    entry: &Journal,
    allowed: &BTreeSet<&String>,
    nodes: &NodeMap,
) {
    let original = entry.placement.clone().unwrap_or_default();
    spec.task_mut().placement = Some(Placement {
        preferences: None,
        ..original
    });

    for node in nodes.swarm_nodes() {
        if !allowed.contains(&node.id) {
            journal::add_constraint(spec, format!("node.id!={}", node.id));
        }
    }
}

/// Waits until Swarm has assigned the replica `slot` of the service `name` to `node`.
async fn wait_until_assigned(
    migration: &Migration,
    name: &str,
    slot: u64,
    node: &str,
    deadline: &Deadline,
) -> Result<(), CliError> {
    let host = migration.plan.nodes.hostname(node);

    loop {
        let tasks = migration.swarm.tasks(name).await?;
        let is_assigned = tasks
            .iter()
            .filter(|task| may_have_container(task) && task.desired_state == TaskState::Running)
            .any(|task| task.slot == Some(slot) && task.node_id == node);
        if is_assigned {
            return Ok(());
        }

        let message = format!(
            "Swarm did not assign {name}.{slot} to {host}{}",
            last_error(&tasks)
        );
        deadline.sleep_or_fail(message).await?;
    }
}

/// Pauses an active node. The label lets a later command resume it if this one is killed.
fn pause(spec: &mut NodeSpec) {
    if spec.availability == Availability::Active {
        spec.availability = Availability::Pause;
        spec.labels
            .insert(PAUSED_LABEL.to_owned(), "true".to_owned());
    }
}

fn resume(spec: &mut NodeSpec) {
    spec.labels.remove(PAUSED_LABEL);
    spec.availability = Availability::Active;
}

/// Activates the nodes that this revert or a killed one has paused.
async fn resume_paused_nodes(swarm: &ClusterClient) -> Result<(), CliError> {
    let nodes: Vec<Node> = swarm.get("/nodes").await?;
    for node in nodes {
        if node.spec.labels.contains_key(PAUSED_LABEL) {
            swarm.edit_node(&node.id, resume).await?;
        }
    }

    Ok(())
}

/// Waits until the service has as many running tasks in Swarm as before the move.
async fn wait_until_running(
    swarm: &ClusterClient,
    service: &JournaledService<'_>,
    deadline: &Deadline,
) -> Result<(), CliError> {
    let name = &service.plan.name;
    let wanted = service.entry.running;

    loop {
        let tasks = swarm.tasks(name).await?;
        let count = count_running(&tasks);
        if count >= wanted {
            return Ok(());
        }

        let message = format!(
            "only {count} of {wanted} tasks of {name} run in Swarm{}",
            last_error(&tasks)
        );
        deadline.sleep_or_fail(message).await?;
    }
}
