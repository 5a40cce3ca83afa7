//! Simulated Docker Engine and its driver.
//!
//! Operations take time, can fail, and can succeed while their response is lost. Containers can
//! exit and can outlive the agent. The driver lists the containers periodically and after each
//! change.
//!
//! It gives the same guarantees as the real driver:
//!
//! - A container list that follows a response includes the effect of that operation.
//! - A container list follows every `Reachable` event.
//! - Every operation gets a response while the agent that submitted it is running.
//!
//! Error texts end up in task statuses, so changing one changes the run hash.

mod container;

pub use container::{Container, ImageBehavior, SECOND_PORT, overlay_addresses};

use super::clock::{Clock, MS, SECOND};
use super::context::Context;
use super::event::{EngineSimEvent, SimEvent};
use crate::rng::Rng;
use container::StartFate;
use peer_core::Core;
use peer_model::engine::{
    ContainerPlan, ContainerState, EngineEvent, EngineInfo, EngineOp, Health, LastListing,
    ObservedContainer, OpError, OpId,
};
use peer_model::ids::TaskId;
use std::collections::{BTreeMap, BTreeSet};
use std::net::Ipv4Addr;
use std::time::Duration;

/// The interval of the driver's periodic container list.
const LIST_INTERVAL_US: u64 = 10 * SECOND;
/// The minimum delay between a change and the container list that reports it.
const CHANGE_DEBOUNCE_US: u64 = 25 * MS;
/// The exit code of a process that was ended by SIGKILL.
const SIGKILL_EXIT_CODE: i64 = 137;
/// The driver reports a hung engine as unreachable after this time.
const HANG_TIMEOUT_US: u64 = 8 * SECOND;

/// What an outage of the engine does to its containers.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Outage {
    /// They keep running.
    KeepsContainers,
    /// They are killed, as in a restart of the engine.
    KillsContainers,
}

/// The reason why a container has exited.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum ExitCause {
    /// The container exited by itself, or the agent stopped or removed it.
    Normal,
    /// A fault killed it.
    Fault,
}

/// An operation that the engine has not completed yet.
pub struct PendingOp {
    op: OpId,
    /// What the agent requested.
    pub operation: EngineOp,
    submitted_at: u64,
    /// The generation of the agent that submitted the operation. 0 if it already got an error
    /// response.
    generation: u32,
}

/// The parts of a machine that its engine reads.
#[derive(Clone, Copy)]
pub struct Host<'a> {
    /// The node's index.
    pub node: usize,
    /// The agent's current generation.
    pub generation: u32,
    /// The agent's core, if it is running.
    pub core: Option<&'a Core>,
    /// The machine's clocks.
    pub clock: &'a Clock,
}

impl Host<'_> {
    fn schedule_in(self, ctx: &mut Context, after: u64, event: EngineSimEvent) {
        ctx.schedule_in(
            after,
            SimEvent::Engine {
                node: self.node,
                event,
            },
        );
    }

    fn schedule_at(self, ctx: &mut Context, at: u64, event: EngineSimEvent) {
        ctx.schedule_at(
            at,
            SimEvent::Engine {
                node: self.node,
                event,
            },
        );
    }

    fn notify(self, ctx: &mut Context, event: EngineEvent) {
        self.schedule_in(
            ctx,
            0,
            EngineSimEvent::Notify(self.generation, Box::new(event)),
        );
    }

    /// Returns whether the service of a container publishes a port or has a route. Assumes that it
    /// does if the agent is not running or does not have the service.
    fn publishes_port(self, plan: &ContainerPlan) -> bool {
        let Some(core) = self.core else {
            return true;
        };

        let core = core.inspect();
        let Some(service) = core.store().service(plan.service) else {
            return true;
        };
        !core.ports(service).is_empty() || !core.routes(service).is_empty()
    }

    /// Refuses an operation before it reaches the engine.
    pub fn refuse(self, ctx: &mut Context, op: OpId, reason: String) {
        let result = refused(reason);
        self.notify(ctx, EngineEvent::Done { op, result });
    }

    /// Sends the result of an operation to the agent, unless the agent has restarted since it
    /// submitted the operation.
    pub fn respond(self, ctx: &mut Context, pending: &PendingOp, result: Result<(), OpError>) {
        if pending.generation == self.generation {
            self.notify(
                ctx,
                EngineEvent::Done {
                    op: pending.op,
                    result,
                },
            );
        }
    }
}

/// One node's engine and driver. All times are true time in microseconds.
pub struct Engine {
    /// Whether the engine is running.
    pub up: bool,
    /// When the latest outage ends.
    pub back_at: u64,
    /// Mean latency of a simple operation.
    mean_latency_us: u64,
    /// The engine processes no operations until this time.
    pub hung_until: u64,
    /// The containers by name.
    pub containers: BTreeMap<String, Container>,
    /// The version of the data in each volume. Every start of a container on the volume changes it.
    pub volumes: BTreeMap<String, u64>,
    /// The pending operations by number.
    pending: BTreeMap<u64, PendingOp>,
    /// Completion time of the last operation on each container. Operations on one container run in
    /// order, even across agent restarts.
    busy_until: BTreeMap<String, u64>,
    last_op_number: u64,
    /// Whether the driver last reported the engine as reachable.
    reported_up: bool,
    /// When the next container list is sent, if one is scheduled.
    snapshot_at: Option<u64>,
    last_listing: LastListing,
    images: BTreeSet<String>,
    last_address: u16,
    /// Random stream for this engine's latencies and failures.
    pub rng: Rng,
    /// Pulls of new images fail until this time.
    pub pulls_fail_until: u64,
    /// Most container starts fail until this time.
    pub starts_fail_until: u64,
    /// Half of the responses are lost until this time.
    pub replies_lost_until: u64,
    /// Change events are lost until this time, so only the periodic list shows changes.
    pub events_lost_until: u64,
    /// Number of operations submitted, excluding lists and probes, which change nothing.
    pub operations: u64,
}

impl Engine {
    /// Creates a running engine without images or containers.
    pub fn new(seed: u64, node: usize, mean_latency_us: u64) -> Self {
        Self {
            up: true,
            back_at: 0,
            mean_latency_us,
            hung_until: 0,
            containers: BTreeMap::new(),
            volumes: BTreeMap::new(),
            pending: BTreeMap::new(),
            busy_until: BTreeMap::new(),
            last_op_number: 0,
            reported_up: false,
            snapshot_at: None,
            last_listing: LastListing::default(),
            images: BTreeSet::new(),
            last_address: 0,
            rng: Rng::for_purpose(seed ^ (node as u64) << 32, "engine"),
            pulls_fail_until: 0,
            starts_fail_until: 0,
            replies_lost_until: 0,
            events_lost_until: 0,
            operations: 0,
        }
    }

    /// Removes all containers, images and pending operations, as on a new machine.
    pub fn wipe(&mut self) {
        self.containers.clear();
        self.volumes.clear();
        self.images.clear();
        self.pending.clear();
        self.busy_until.clear();
    }

    fn snapshot(&self) -> Vec<ObservedContainer> {
        self.containers
            .iter()
            .map(|(name, container)| container.observe(name))
            .collect()
    }

    /// Returns the container with this name if it is running.
    pub fn running_container(&self, name: &str) -> Option<&Container> {
        self.containers.get(name).filter(|c| c.is_running())
    }

    /// Returns the running containers that mount a volume.
    pub fn users_of(&self, volume: &str) -> impl Iterator<Item = &Container> {
        self.containers
            .values()
            .filter(move |c| c.is_running() && c.volume().as_deref() == Some(volume))
    }

    /// Returns the running containers of a task.
    pub fn running(&self, task: TaskId) -> impl Iterator<Item = &Container> {
        self.containers
            .values()
            .filter(move |c| c.plan.task == task && c.is_running())
    }

    /// Starts the driver for a new generation of the agent.
    pub fn attach(&mut self, ctx: &mut Context, host: Host<'_>) {
        self.reported_up = false;
        self.snapshot_at = None;

        let after = 2 * MS + self.rng.exponential(10 * MS);
        host.schedule_in(ctx, after, EngineSimEvent::Connect);
        host.schedule_in(
            ctx,
            LIST_INTERVAL_US,
            EngineSimEvent::PeriodicList(host.generation),
        );
    }

    /// Accepts an operation from the agent and schedules its processing, at the true time
    /// `not_before` or later.
    pub fn submit(
        &mut self,
        ctx: &mut Context,
        host: Host<'_>,
        op: OpId,
        operation: EngineOp,
        not_before: u64,
    ) {
        if !matches!(operation, EngineOp::List | EngineOp::Probe { .. }) {
            self.operations += 1;
        }

        if !self.reported_up {
            let result = Err(OpError::Unreachable("no such engine".to_owned()));
            host.notify(ctx, EngineEvent::Done { op, result });
            return;
        }

        let begins_at = ctx.now.max(not_before) + MS;
        let mut at = (begins_at + self.duration_of(&operation)).max(self.hung_until);

        // Keep the order of the operations on one container.
        if let EngineOp::Start { name } | EngineOp::Stop { name, .. } | EngineOp::Remove { name } =
            &operation
        {
            let busy_until = self.busy_until.entry(name.clone()).or_default();
            at = at.max(*busy_until + 1);
            *busy_until = at;
        }

        self.last_op_number += 1;
        let number = self.last_op_number;
        let pending = PendingOp {
            op,
            operation,
            submitted_at: ctx.now,
            generation: host.generation,
        };
        self.pending.insert(number, pending);
        host.schedule_at(ctx, at, EngineSimEvent::Process(number));
    }

    /// Returns a random duration for an operation, in microseconds.
    fn duration_of(&mut self, operation: &EngineOp) -> u64 {
        let mean = self.mean_latency_us;
        match operation {
            EngineOp::Pull { image, .. } if !self.images.contains(image) => {
                self.rng.exponential(mean * 30)
            }
            EngineOp::Start { .. } => self.rng.exponential(mean * 3),
            EngineOp::List => 2 * MS,
            _ => self.rng.exponential(mean),
        }
    }

    /// Handles a scheduled event. Returns the event for the core, if there is one.
    ///
    /// [`EngineSimEvent::Process`] is ignored. The caller runs operations step by step, starting
    /// with [`Engine::take_operation`], so that it can check invariants between the steps.
    pub fn handle(
        &mut self,
        ctx: &mut Context,
        host: Host<'_>,
        event: EngineSimEvent,
    ) -> Option<EngineEvent> {
        match event {
            EngineSimEvent::Process(_) => {}
            EngineSimEvent::Notify(generation, _) if host.generation != generation => {}
            EngineSimEvent::Notify(_, event) => {
                if let EngineEvent::Observed(containers) = &*event {
                    self.last_listing.replace(containers.iter().cloned());
                }
                return Some(*event);
            }
            EngineSimEvent::Snapshot(generation) => {
                self.snapshot_at = None;
                let responds = self.reported_up && self.up && self.hung_until <= ctx.now;
                if responds && host.generation == generation {
                    let changes = self.last_listing.replace(self.snapshot());
                    return Some(EngineEvent::Changed(changes));
                }
            }
            EngineSimEvent::PeriodicList(generation) => {
                if host.generation == generation && host.core.is_some() {
                    self.schedule_snapshot(ctx, host);
                    host.schedule_in(
                        ctx,
                        LIST_INTERVAL_US,
                        EngineSimEvent::PeriodicList(host.generation),
                    );
                }
            }
            EngineSimEvent::Exits {
                name,
                start_count,
                code,
            } => self.exit(ctx, host, &name, start_count, code, ExitCause::Normal),
            EngineSimEvent::Health {
                name,
                start_count,
                healthy,
            } => {
                let health = if healthy {
                    Health::Healthy
                } else {
                    Health::Unhealthy
                };
                self.set_health(ctx, host, &name, start_count, health);
            }
            EngineSimEvent::Connect => self.connect(ctx, host),
            EngineSimEvent::HangTimeout => {
                if self.hung_until > ctx.now {
                    self.disconnect(ctx, host, "no answer within 6 s");
                }
            }
        }

        None
    }

    /// Returns a container if it is running and has not been restarted since `start_count`.
    fn current_run(&mut self, name: &str, start_count: u32) -> Option<&mut Container> {
        let container = self.containers.get_mut(name);
        container.filter(|container| container.start_count == start_count && container.is_running())
    }

    /// Applies the result of a health check.
    fn set_health(
        &mut self,
        ctx: &mut Context,
        host: Host<'_>,
        name: &str,
        start_count: u32,
        health: Health,
    ) {
        let Some(container) = self.current_run(name, start_count) else {
            return;
        };

        container.state = ContainerState::Running { health };
        container.accepts_at = container.accepts_at.min(ctx.now);
        self.report_change(ctx, host);
    }

    /// Schedules a container list because a container has changed, unless a fault loses the event.
    fn report_change(&mut self, ctx: &mut Context, host: Host<'_>) {
        if self.events_lost_until <= ctx.now {
            self.schedule_snapshot(ctx, host);
        }
    }

    /// Schedules a container list, unless the driver is disconnected or one is already scheduled.
    fn schedule_snapshot(&mut self, ctx: &mut Context, host: Host<'_>) {
        if !self.reported_up || self.snapshot_at.is_some() {
            return;
        }

        let at = ctx.now + CHANGE_DEBOUNCE_US + self.rng.exponential(3 * MS);
        self.snapshot_at = Some(at);
        host.schedule_at(ctx, at, EngineSimEvent::Snapshot(host.generation));
    }

    /// Connects the driver if the engine responds, and reports that with a container list.
    fn connect(&mut self, ctx: &mut Context, host: Host<'_>) {
        if self.reported_up || host.core.is_none() {
            return;
        }
        if !self.up || self.hung_until > ctx.now {
            return;
        }

        if host.generation > 1 && self.containers.values().any(Container::is_running) {
            ctx.coverage
                .hit("containers outlived an agent restart or an engine outage");
        }

        self.reported_up = true;
        host.notify(ctx, EngineEvent::Reachable(engine_info()));
        host.notify(ctx, EngineEvent::Observed(self.snapshot()));
    }

    /// Disconnects the driver and fails all pending operations. They still take effect later.
    pub fn disconnect(&mut self, ctx: &mut Context, host: Host<'_>, reason: &str) {
        for pending in self.pending.values_mut() {
            host.respond(ctx, pending, Err(OpError::Unreachable(reason.to_owned())));
            // Suppress a second response when the operation runs.
            pending.generation = 0;
        }

        if self.reported_up {
            self.reported_up = false;
            host.notify(ctx, EngineEvent::Unreachable(reason.to_owned()));
        }
    }

    /// Begins an outage that lasts for `duration_us`. Returns the operations that it aborts.
    pub fn go_down(&mut self, ctx: &Context, duration_us: u64) -> Vec<PendingOp> {
        self.up = false;
        self.back_at = ctx.now + duration_us;
        std::mem::take(&mut self.pending).into_values().collect()
    }

    /// Ends all faults at the end of the fault phase.
    pub fn end_faults(&mut self, ctx: &mut Context, host: Host<'_>) {
        self.back_at = ctx.now;
        self.hung_until = self.hung_until.min(ctx.now);
        self.pulls_fail_until = 0;
        self.starts_fail_until = 0;
        self.replies_lost_until = 0;
        self.events_lost_until = 0;

        if !self.up {
            self.recover(ctx, host);
        }
    }

    /// Simulates a power loss: drops the pending operations and kills all containers.
    pub fn power_cut(&mut self, ctx: &mut Context, host: Host<'_>) {
        self.pending.clear();
        self.busy_until.clear();
        self.kill_all(ctx, host);
    }

    /// Kills all running containers.
    pub fn kill_all(&mut self, ctx: &mut Context, host: Host<'_>) {
        for (name, start_count) in self.running_containers() {
            self.kill_by_fault(ctx, host, &name, start_count);
        }
    }

    /// Kills the running containers of a task.
    pub fn kill_task(&mut self, ctx: &mut Context, host: Host<'_>, task: TaskId) {
        for (name, start_count) in self.running_containers() {
            if self.containers[&name].plan.task == task {
                self.kill_by_fault(ctx, host, &name, start_count);
            }
        }
    }

    /// Kills the running container with the index `nth`, which wraps around.
    pub fn kill_nth(&mut self, ctx: &mut Context, host: Host<'_>, nth: usize) {
        let running = self.running_containers();
        if let Some((name, start_count)) = running.get(nth % running.len().max(1)) {
            self.kill_by_fault(ctx, host, name, *start_count);
        }
    }

    fn kill_by_fault(&mut self, ctx: &mut Context, host: Host<'_>, name: &str, start_count: u32) {
        self.exit(
            ctx,
            host,
            name,
            start_count,
            SIGKILL_EXIT_CODE,
            ExitCause::Fault,
        );
    }

    /// Returns the name and the start count of each running container.
    fn running_containers(&self) -> Vec<(String, u32)> {
        self.containers
            .iter()
            .filter(|(_, c)| c.is_running())
            .map(|(name, c)| (name.clone(), c.start_count))
            .collect()
    }

    /// Ends an outage, unless a later one is still active.
    pub fn recover(&mut self, ctx: &mut Context, host: Host<'_>) {
        if self.back_at > ctx.now {
            return;
        }

        self.up = true;
        let after = self.rng.exponential(300 * MS);
        host.schedule_in(ctx, after, EngineSimEvent::Connect);
    }

    /// Stops processing operations for `duration_us`.
    pub fn hang(&mut self, ctx: &mut Context, host: Host<'_>, duration_us: u64) {
        let until = self.hung_until.max(ctx.now + duration_us);
        self.hung_until = until;
        host.schedule_in(ctx, HANG_TIMEOUT_US, EngineSimEvent::HangTimeout);
        host.schedule_at(ctx, until + MS, EngineSimEvent::Connect);
    }

    /// Removes the pending operation with this number, so that the caller can run it. If the engine
    /// hangs, postpones the operation instead.
    pub fn take_operation(
        &mut self,
        ctx: &mut Context,
        host: Host<'_>,
        number: u64,
    ) -> Option<PendingOp> {
        if self.hung_until > ctx.now {
            host.schedule_at(ctx, self.hung_until, EngineSimEvent::Process(number));
            return None;
        }

        self.pending.remove(&number)
    }

    /// Puts back a stop or a probe that has not finished yet, and polls it again after `wait`.
    pub fn postpone(
        &mut self,
        ctx: &mut Context,
        host: Host<'_>,
        number: u64,
        pending: PendingOp,
        wait: u64,
    ) {
        self.pending.insert(number, pending);
        host.schedule_in(ctx, wait, EngineSimEvent::Process(number));
    }

    /// Sends the result of an operation to the agent, unless a fault loses it.
    pub fn finish(
        &mut self,
        ctx: &mut Context,
        host: Host<'_>,
        pending: &PendingOp,
        mut result: Result<(), OpError>,
    ) {
        let may_be_lost =
            self.replies_lost_until > ctx.now && !matches!(pending.operation, EngineOp::List);
        if may_be_lost && self.rng.permille(500) {
            ctx.coverage.hit("an engine response was lost");
            result = Err(OpError::Unreachable("broken pipe".to_owned()));
        }

        host.respond(ctx, pending, result);
    }

    /// Starts or continues a stop or a probe. Returns the time until it should be polled again, or
    /// `None` if the operation can complete now.
    pub fn remaining_wait(
        &mut self,
        ctx: &mut Context,
        host: Host<'_>,
        pending: &PendingOp,
    ) -> Option<u64> {
        match &pending.operation {
            EngineOp::Stop {
                name,
                grace,
                signal,
            } => self.poll_stop(ctx, host, name, *grace, signal.as_deref()),
            EngineOp::Probe {
                name,
                ports,
                timeout,
            } => {
                let container = self.containers.get(name)?;
                if matches!(container.state, ContainerState::Exited { .. }) {
                    return None;
                }

                // A probe ends when its first port opens, or when it times out.
                let opens_at = ports.iter().map(|port| container.opens_at(*port)).min()?;
                let until = opens_at.min(pending.submitted_at + timeout.as_micros() as u64);
                (until > ctx.now).then(|| until - ctx.now)
            }
            _ => None,
        }
    }

    /// Signals a container and schedules its exit, unless it is already stopping. Returns the time
    /// until the next poll, or `None` if the container is not running.
    fn poll_stop(
        &mut self,
        ctx: &mut Context,
        host: Host<'_>,
        name: &str,
        grace: Duration,
        signal: Option<&str>,
    ) -> Option<u64> {
        let container = self.containers.get_mut(name).filter(|c| c.is_running())?;
        if container.stopping {
            return Some(20 * MS);
        }

        container.stopping = true;
        let grace_us = grace.as_micros() as u64;
        let (exits_after, code) = if signal == Some("SIGKILL") {
            (MS, SIGKILL_EXIT_CODE)
        } else if container.behavior == ImageBehavior::IgnoresSigterm {
            (grace_us, SIGKILL_EXIT_CODE)
        } else if container.requests > 0 {
            (grace_us.min(400 * MS), 0)
        } else {
            (grace_us.min(self.rng.exponential(60 * MS)), 0)
        };
        host.schedule_in(ctx, exits_after, container.exit_event(code));

        Some(exits_after + MS)
    }

    /// Applies an operation to the engine. The caller decides whether the agent receives the
    /// result.
    pub fn execute(
        &mut self,
        ctx: &mut Context,
        host: Host<'_>,
        operation: &EngineOp,
    ) -> Result<(), OpError> {
        match operation {
            EngineOp::Pull { image, .. } => self.pull(image, ctx.now),
            EngineOp::Create(plan) => self.create(ctx, host, plan),
            EngineOp::Start { name } => self.start(ctx, host, name),
            // `remaining_wait` has already waited for the container's exit.
            EngineOp::Stop { .. } => Ok(()),
            EngineOp::Remove { name } => {
                self.remove(ctx, host, name);
                Ok(())
            }
            EngineOp::Probe { name, ports, .. } => self.probe(name, ports.iter().copied(), ctx.now),
            EngineOp::List => {
                host.notify(ctx, EngineEvent::Observed(self.snapshot()));
                Ok(())
            }
        }
    }

    fn pull(&mut self, image: &str, now: u64) -> Result<(), OpError> {
        if ImageBehavior::from_name(image) == ImageBehavior::Missing {
            return refused(format!("manifest for {image} not found"));
        }
        if self.pulls_fail_until > now && !self.images.contains(image) {
            return refused(format!("pulling {image}: registry unreachable"));
        }

        self.images.insert(image.to_owned());
        Ok(())
    }

    fn create(
        &mut self,
        ctx: &mut Context,
        host: Host<'_>,
        plan: &ContainerPlan,
    ) -> Result<(), OpError> {
        // Creating the same container twice succeeds.
        if let Some(existing) = self.containers.get(&plan.name) {
            if existing.plan.task == plan.task && existing.plan.attempt == plan.attempt {
                return Ok(());
            }
            return refused(format!("{} is already in use", plan.name));
        }

        let image = &plan.spec.container.image;
        if !self.images.contains(image) {
            return refused(format!("No such image: {image}"));
        }
        if let Some(network) = plan
            .networks
            .iter()
            .find(|network| network.spec_json.is_none())
        {
            return refused(format!("network {} was removed", network.name));
        }

        self.last_address = self.last_address.wrapping_add(1);
        let [high, low] = self.last_address.to_be_bytes();
        let address = Ipv4Addr::new(172, 17, high, low);

        let mut named = plan.clone();
        let image_volume = plan.labels.get(super::spec::IMAGE_VOLUME_LABEL);
        named.name_anonymous_volumes(&Vec::from_iter(image_volume.cloned()));
        let container = Container::new(&named, host.publishes_port(plan), address);
        self.containers.insert(plan.name.clone(), container);

        self.report_change(ctx, host);
        Ok(())
    }

    fn start(&mut self, ctx: &mut Context, host: Host<'_>, name: &str) -> Result<(), OpError> {
        // Every attempt draws these numbers. Moving the draws would change the run of every seed.
        let fails = if self.starts_fail_until > ctx.now {
            self.rng.permille(600)
        } else {
            false
        };
        let fate = StartFate::draw(&mut self.rng);

        let Some(container) = self.containers.get(name) else {
            return refused(format!("No such container: {name}"));
        };
        if container.state != ContainerState::Created {
            return Ok(());
        }
        self.check_conflicts(&container.plan)?;
        if fails {
            return refused("OCI runtime create failed".to_owned());
        }

        let Some(container) = self.containers.get_mut(name) else {
            return Ok(());
        };
        container.start(ctx.now, &fate);
        ctx.mark(|| container.timeline_event(host.node));
        if let Some((at, event)) = container.event_after_start(ctx.now, &fate) {
            host.schedule_at(ctx, at, event);
        }

        self.report_change(ctx, host);
        Ok(())
    }

    /// Fails if a running container has one of the addresses or host ports in `plan`.
    fn check_conflicts(&self, plan: &ContainerPlan) -> Result<(), OpError> {
        let running = self.containers.values().filter(|c| c.is_running());

        let addresses: Vec<_> = overlay_addresses(plan).collect();
        let mut used_addresses = running.clone().flat_map(|c| overlay_addresses(&c.plan));
        if used_addresses.any(|used| addresses.contains(&used)) {
            return refused("Address already in use".to_owned());
        }

        let ports: Vec<u16> = plan
            .host_ports
            .iter()
            .map(|port| port.published)
            .filter(|port| *port != 0)
            .collect();
        let mut used_ports = running.flat_map(|c| &c.plan.host_ports);
        if used_ports.any(|used| ports.contains(&used.published)) {
            let text = "driver failed programming external connectivity: port is already allocated";
            return refused(text.to_owned());
        }

        Ok(())
    }

    /// Removes a container, and kills it first if it is running.
    fn remove(&mut self, ctx: &mut Context, host: Host<'_>, name: &str) {
        let Some(container) = self.containers.get(name) else {
            return;
        };

        if container.is_running() {
            let start_count = container.start_count;
            self.exit(
                ctx,
                host,
                name,
                start_count,
                SIGKILL_EXIT_CODE,
                ExitCause::Normal,
            );
        }

        self.containers.remove(name);
        self.report_change(ctx, host);
        self.end_probes(ctx, host, name);
    }

    /// Succeeds if all of these ports of a container accept connections.
    fn probe(&self, name: &str, ports: impl Iterator<Item = u16>, now: u64) -> Result<(), OpError> {
        let Some(container) = self.containers.get(name) else {
            return refused(format!("No such container: {name}"));
        };
        if let ContainerState::Exited { code, .. } = &container.state {
            return refused(format!("the container exited with {code}"));
        }

        let closed: BTreeSet<u16> = ports
            .filter(|port| container.opens_at(*port) > now)
            .collect();
        if closed.is_empty() {
            Ok(())
        } else {
            Err(OpError::PortsClosed(closed))
        }
    }

    /// Ends a container, unless it has been restarted since `start_count`.
    fn exit(
        &mut self,
        ctx: &mut Context,
        host: Host<'_>,
        name: &str,
        start_count: u32,
        code: i64,
        cause: ExitCause,
    ) {
        let Some(container) = self.current_run(name, start_count) else {
            return;
        };

        container.state = ContainerState::Exited {
            code,
            error: String::new(),
            at: host.clock.now(ctx.now).wall,
            was_signalled: false,
            is_out_of_memory: false,
        };
        container.accepts_at = u64::MAX;
        container.killed = cause == ExitCause::Fault;
        ctx.mark(|| container.timeline_event(host.node));

        self.report_change(ctx, host);
        self.end_probes(ctx, host, name);
    }

    /// Wakes the pending readiness probes of a container that has exited or was removed, so that
    /// they fail immediately.
    fn end_probes(&self, ctx: &mut Context, host: Host<'_>, name: &str) {
        for (number, pending) in &self.pending {
            if let EngineOp::Probe { name: probed, .. } = &pending.operation
                && probed == name
            {
                host.schedule_in(ctx, MS, EngineSimEvent::Process(*number));
            }
        }
    }
}

fn refused(text: String) -> Result<(), OpError> {
    Err(OpError::Refused(text))
}

fn engine_info() -> EngineInfo {
    EngineInfo {
        version: "28.2".into(),
        os: "linux".into(),
        arch: "x86_64".into(),
        nano_cpus: 4_000_000_000,
        memory_bytes: 8 << 30,
        has_live_restore: false,
        labels: BTreeMap::new(),
    }
}
