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
use super::trace::TimelineEvent;
use crate::rng::Rng;
use peer_core::Core;
use peer_model::engine::*;
use peer_model::ids::TaskId;
use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv4Addr};
use std::time::Duration;

const LIST_INTERVAL_US: u64 = 10 * SECOND;
const CHANGE_DEBOUNCE_US: u64 = 25 * MS;
/// The driver reports a hung engine as unreachable after this time.
const HANG_TIMEOUT_US: u64 = 8 * SECOND;
/// How long a `-sick` container without a health check runs. It is shorter than
/// [`peer_model::limits::PORT_WAIT`], so the task fails without having been ready.
const SICK_LIFETIME_US: u64 = 55 * SECOND;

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
        let observed = |(name, c): (&String, &Container)| ObservedContainer {
            name: name.clone(),
            id: c.id.clone(),
            task: c.plan.task,
            attempt: c.plan.attempt,
            state: c.state.clone(),
            pid: c.is_running().then(|| 1_000 + i64::from(c.start_count)),
            address: c.address.filter(|_| c.is_running()),
            named_resources: String::new(),
            bound_ports: Vec::new(),
        };
        self.containers.iter().map(observed).collect()
    }

    /// Returns the container with this name if it is running.
    pub fn running_container(&self, name: &str) -> Option<&Container> {
        self.containers.get(name).filter(|c| c.is_running())
    }

    /// Returns the running containers that mount a volume.
    pub fn users_of(&self, volume: &str) -> impl Iterator<Item = &Container> {
        self.containers
            .values()
            .filter(move |c| c.is_running() && c.volume() == Some(volume))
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
        let (now, generation, mean) = (ctx.now, host.generation, self.mean_latency_us);
        self.operations += u64::from(!matches!(
            operation,
            EngineOp::List | EngineOp::Probe { .. }
        ));
        if !self.reported_up {
            let result = Err(OpError::Unreachable("no such engine".to_owned()));
            host.notify(ctx, EngineEvent::Done { op, result });
            return;
        }
        let duration = match &operation {
            EngineOp::Pull { image, .. } if !self.images.contains(image) => {
                self.rng.exponential(mean * 30)
            }
            EngineOp::Start { .. } => self.rng.exponential(mean * 3),
            EngineOp::List => 2 * MS,
            _ => self.rng.exponential(mean),
        };
        self.last_op_number += 1;
        let number = self.last_op_number;
        let mut at = (now.max(not_before) + MS + duration).max(self.hung_until);
        if let EngineOp::Start { name } | EngineOp::Stop { name, .. } | EngineOp::Remove { name } =
            &operation
        {
            let busy_until = self.busy_until.entry(name.clone()).or_default();
            at = at.max(*busy_until + 1);
            *busy_until = at;
        }
        self.pending.insert(
            number,
            PendingOp {
                op,
                operation,
                submitted_at: now,
                generation,
            },
        );
        host.schedule_at(ctx, at, EngineSimEvent::Process(number));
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
                return (responds && host.generation == generation)
                    .then(|| self.snapshot())
                    .map(|containers| EngineEvent::Changed(self.last_listing.replace(containers)));
            }
            EngineSimEvent::PeriodicList(generation) => {
                if host.generation == generation && host.core.is_some() {
                    self.schedule_snapshot(ctx, host, true);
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
            } => self.exit(ctx, host, &name, start_count, code, false),
            EngineSimEvent::Health {
                name,
                start_count,
                healthy,
            } => {
                let now = ctx.now;
                if let Some(c) = self
                    .containers
                    .get_mut(&name)
                    .filter(|c| c.start_count == start_count && c.is_running())
                {
                    let health = if healthy {
                        Health::Healthy
                    } else {
                        Health::Unhealthy
                    };
                    c.state = ContainerState::Running { health };
                    c.accepts_at = c.accepts_at.min(now);
                    self.schedule_snapshot(ctx, host, false);
                }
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

    /// Schedules a container list because something may have changed. If `force` is false, a fault
    /// can suppress it.
    fn schedule_snapshot(&mut self, ctx: &mut Context, host: Host<'_>, force: bool) {
        let now = ctx.now;
        if !self.reported_up
            || self.snapshot_at.is_some()
            || (!force && self.events_lost_until > now)
        {
            return;
        }
        let at = now + CHANGE_DEBOUNCE_US + self.rng.exponential(3 * MS);
        self.snapshot_at = Some(at);
        host.schedule_at(ctx, at, EngineSimEvent::Snapshot(host.generation));
    }

    fn connect(&mut self, ctx: &mut Context, host: Host<'_>) {
        if !self.up || self.reported_up || self.hung_until > ctx.now || host.core.is_none() {
            return;
        }
        self.reported_up = true;
        let outlived = host.generation > 1 && self.containers.values().any(Container::is_running);
        let snapshot = EngineEvent::Observed(self.snapshot());
        if outlived {
            ctx.coverage
                .hit("containers outlived an agent restart or an engine outage");
        }
        host.notify(ctx, EngineEvent::Reachable(engine_info()));
        host.notify(ctx, snapshot);
    }

    /// Disconnects the driver and fails all pending operations. They still take effect later.
    pub fn disconnect(&mut self, ctx: &mut Context, host: Host<'_>, reason: &str) {
        for pending in self.pending.values_mut() {
            host.respond(ctx, pending, Err(OpError::Unreachable(reason.to_owned())));
            // Suppress a second response when the operation runs.
            pending.generation = 0;
        }
        if std::mem::take(&mut self.reported_up) {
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
            self.exit(ctx, host, &name, start_count, 137, true);
        }
    }

    /// Kills the running container with the index `nth`, which wraps around.
    pub fn kill_nth(&mut self, ctx: &mut Context, host: Host<'_>, nth: usize) {
        let running = self.running_containers();
        if let Some((name, start_count)) = running.get(nth % running.len().max(1)) {
            self.exit(ctx, host, name, *start_count, 137, true);
        }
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
        let now = ctx.now;
        match &pending.operation {
            EngineOp::Stop {
                name,
                grace,
                signal,
            } => {
                let container = self.containers.get_mut(name).filter(|c| c.is_running())?;
                if container.stopping {
                    return Some(20 * MS);
                }
                container.stopping = true;
                let (start_count, ignores_sigterm, has_requests) = (
                    container.start_count,
                    container.behavior == ImageBehavior::IgnoresSigterm,
                    container.requests > 0,
                );
                let grace = grace.as_micros() as u64;
                let killed = signal.as_deref() == Some("SIGKILL");
                let duration = match (ignores_sigterm, has_requests) {
                    _ if killed => MS,
                    (true, _) => grace,
                    (false, true) => grace.min(400 * MS),
                    (false, false) => self.rng.exponential(60 * MS).min(grace),
                };
                let code = if ignores_sigterm || killed { 137 } else { 0 };
                host.schedule_in(
                    ctx,
                    duration,
                    EngineSimEvent::Exits {
                        name: name.clone(),
                        start_count,
                        code,
                    },
                );
                Some(duration + MS)
            }
            EngineOp::Probe {
                name,
                ports,
                timeout,
            } => {
                let container = self.containers.get(name)?;
                let opens = match container.state {
                    ContainerState::Exited { .. } => return None,
                    _ => ports.iter().map(|port| container.opens_at(*port)).min()?,
                };
                let until = opens.min(pending.submitted_at + timeout.as_micros() as u64);
                (until > now).then(|| until - now)
            }
            _ => None,
        }
    }

    /// Applies an operation to the engine. The caller decides whether the agent receives the
    /// result.
    pub fn execute(
        &mut self,
        ctx: &mut Context,
        host: Host<'_>,
        operation: &EngineOp,
    ) -> Result<(), OpError> {
        let refused = |text: String| Err(OpError::Refused(text));
        let now = ctx.now;
        match operation {
            EngineOp::Pull { image, .. } => {
                if ImageBehavior::from_name(image) == ImageBehavior::Missing {
                    return refused(format!("manifest for {image} not found"));
                }
                if self.pulls_fail_until > now && !self.images.contains(image) {
                    return refused(format!("pulling {image}: registry unreachable"));
                }
                self.images.insert(image.clone());
                Ok(())
            }
            EngineOp::Create(plan) => {
                let published = host
                    .core
                    .and_then(|c| {
                        Some(
                            c.inspect()
                                .ports(c.inspect().store().service(plan.service)?),
                        )
                    })
                    .is_none_or(|ports| !ports.is_empty());
                if let Some(existing) = self.containers.get(&plan.name) {
                    let same =
                        existing.plan.task == plan.task && existing.plan.attempt == plan.attempt;
                    return if same {
                        Ok(())
                    } else {
                        refused(format!("{} is already in use", plan.name))
                    };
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
                let container = Container {
                    id: format!("{:x}-{}", plan.task.as_u128(), plan.attempt),
                    behavior: ImageBehavior::from_name(&plan.spec.container.image),
                    plan: (**plan).clone(),
                    state: ContainerState::Created,
                    accepts_at: u64::MAX,
                    stopping: false,
                    killed: false,
                    start_count: 0,
                    requests: 0,
                    published,
                    address: Some(IpAddr::V4(Ipv4Addr::new(172, 17, high, low))),
                };
                self.containers.insert(plan.name.clone(), container);
                self.schedule_snapshot(ctx, host, false);
                Ok(())
            }
            EngineOp::Start { name } => self.start(ctx, host, name),
            EngineOp::Stop { .. } => Ok(()),
            EngineOp::Remove { name } => {
                if let Some(c) = self.containers.get(name)
                    && c.is_running()
                {
                    let start_count = c.start_count;
                    self.exit(ctx, host, name, start_count, 137, false);
                }
                if self.containers.remove(name).is_some() {
                    self.schedule_snapshot(ctx, host, false);
                    self.end_probes(ctx, host, name);
                }
                Ok(())
            }
            EngineOp::Probe { name, ports, .. } => match self.containers.get(name) {
                None => refused(format!("No such container: {name}")),
                Some(Container {
                    state: ContainerState::Exited { code, .. },
                    ..
                }) => refused(format!("the container exited with {code}")),
                Some(c) => {
                    let closed: BTreeSet<u16> = ports
                        .iter()
                        .copied()
                        .filter(|port| c.opens_at(*port) > now)
                        .collect();
                    if closed.is_empty() {
                        Ok(())
                    } else {
                        Err(OpError::PortsClosed(closed))
                    }
                }
            },
            EngineOp::List => {
                let snapshot = EngineEvent::Observed(self.snapshot());
                host.schedule_in(
                    ctx,
                    0,
                    EngineSimEvent::Notify(host.generation, Box::new(snapshot)),
                );
                Ok(())
            }
        }
    }

    fn start(&mut self, ctx: &mut Context, host: Host<'_>, name: &str) -> Result<(), OpError> {
        let now = ctx.now;
        let fails = self.starts_fail_until > now && self.rng.permille(600);
        let (quick, slow) = (
            self.rng.exponential(150 * MS),
            self.rng.between(SECOND, 6 * SECOND),
        );
        let (crash_after, exits_cleanly) = (self.rng.exponential(300 * MS), self.rng.permille(200));
        let Some(c) = self.containers.get_mut(name) else {
            return Err(OpError::Refused(format!("No such container: {name}")));
        };
        if c.is_running() {
            return Ok(());
        }
        let ports: Vec<u16> = c
            .plan
            .host_ports
            .iter()
            .map(|p| p.published)
            .filter(|p| *p != 0)
            .collect();
        let addresses: Vec<_> = overlay_addresses(&c.plan).collect();
        let has_address = |c: &Container| {
            c.is_running() && overlay_addresses(&c.plan).any(|a| addresses.contains(&a))
        };
        if self.containers.values().any(has_address) {
            return Err(OpError::Refused("Address already in use".to_owned()));
        }
        let binds = |c: &Container| {
            c.is_running()
                && c.plan
                    .host_ports
                    .iter()
                    .any(|p| ports.contains(&p.published))
        };
        if self.containers.values().any(binds) {
            return Err(OpError::Refused(
                "driver failed programming external connectivity: port is already allocated"
                    .to_owned(),
            ));
        }
        let Some(c) = self.containers.get_mut(name) else {
            return Ok(());
        };
        if fails {
            return Err(OpError::Refused("OCI runtime create failed".to_owned()));
        }
        let published = c.published;
        c.start_count += 1;
        c.stopping = false;
        c.killed = false;
        c.requests = 0;
        let health_check = c
            .plan
            .spec
            .container
            .healthcheck
            .as_ref()
            .filter(|h| !h.test.is_empty())
            .cloned();
        let health = if health_check.is_some() {
            Health::Starting
        } else {
            Health::None
        };
        c.state = ContainerState::Running { health };
        c.accepts_at = match c.behavior {
            // Without a port or a health check, nothing tests readiness.
            _ if !published && health_check.is_none() => now,
            ImageBehavior::Crashing | ImageBehavior::NeverReady => u64::MAX,
            ImageBehavior::SlowStart => now + slow,
            _ => now + quick,
        };
        let (start_count, behavior, ready) = (c.start_count, c.behavior, c.accepts_at);
        let image = &c.plan.spec.container.image;
        ctx.mark(|| TimelineEvent::Container {
            node: host.node,
            task: c.plan.name.clone(),
            image: image.clone(),
            running: true,
        });
        if behavior == ImageBehavior::Crashing {
            let code = i64::from(!exits_cleanly);
            host.schedule_in(
                ctx,
                crash_after,
                EngineSimEvent::Exits {
                    name: name.to_owned(),
                    start_count,
                    code,
                },
            );
        } else if let Some(check) = health_check {
            let interval = check.interval.max(Duration::from_millis(200)).as_micros() as u64;
            let healthy = behavior != ImageBehavior::NeverReady;
            let at = if healthy {
                ready.max(now + interval)
            } else {
                now + interval * u64::from(check.retries.max(1))
            };
            host.schedule_at(
                ctx,
                at,
                EngineSimEvent::Health {
                    name: name.to_owned(),
                    start_count,
                    healthy,
                },
            );
        } else if behavior == ImageBehavior::NeverReady && published {
            let exit = EngineSimEvent::Exits {
                name: name.to_owned(),
                start_count,
                code: 1,
            };
            host.schedule_in(ctx, SICK_LIFETIME_US, exit);
        }
        self.schedule_snapshot(ctx, host, false);
        Ok(())
    }

    /// Ends a container, unless it has been restarted since `start_count`.
    fn exit(
        &mut self,
        ctx: &mut Context,
        host: Host<'_>,
        name: &str,
        start_count: u32,
        code: i64,
        killed: bool,
    ) {
        let wall = host.clock.now(ctx.now).wall;
        let Some(c) = self
            .containers
            .get_mut(name)
            .filter(|c| c.start_count == start_count && c.is_running())
        else {
            return;
        };
        c.state = ContainerState::Exited {
            code,
            error: String::new(),
            at: wall,
        };
        c.accepts_at = u64::MAX;
        c.killed = killed;
        let image = &c.plan.spec.container.image;
        ctx.mark(|| TimelineEvent::Container {
            node: host.node,
            task: c.plan.name.clone(),
            image: image.clone(),
            running: false,
        });
        self.schedule_snapshot(ctx, host, false);
        self.end_probes(ctx, host, name);
    }

    /// Wakes the pending readiness probes of a container that has exited or was removed, so that
    /// they fail immediately.
    fn end_probes(&self, ctx: &mut Context, host: Host<'_>, name: &str) {
        let is_probe = |op: &PendingOp| matches!(&op.operation, EngineOp::Probe { name: probed, .. } if probed == name);
        let pending = self.pending.iter();
        let numbers: Vec<u64> = pending
            .filter(|(_, op)| is_probe(op))
            .map(|(number, _)| *number)
            .collect();
        for number in numbers {
            host.schedule_in(ctx, MS, EngineSimEvent::Process(number));
        }
    }
}

fn engine_info() -> EngineInfo {
    EngineInfo {
        version: "28.2".into(),
        os: "linux".into(),
        arch: "x86_64".into(),
        nano_cpus: 4_000_000_000,
        memory_bytes: 8 << 30,
        labels: BTreeMap::new(),
    }
}
