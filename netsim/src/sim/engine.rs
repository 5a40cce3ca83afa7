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

use super::rng::Rng;
use super::trace::TimelineEvent;
use super::world::{MS, SECOND, SimEvent, World};
use peer_core::io::Event;
use peer_model::engine::*;
use peer_model::ids::TaskId;
use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv4Addr};
use std::time::Duration;

const LIST_INTERVAL_US: u64 = 10 * SECOND;
const CHANGE_DEBOUNCE_US: u64 = 25 * MS;
/// The driver reports a hung engine as unreachable after this time.
const HANG_TIMEOUT_US: u64 = 8 * SECOND;
/// A port on which no simulated image listens.
const CLOSED_PORT: u16 = 1;

/// The behaviour of a simulated image. The suffix of the image name selects it, as in `app:3-sick`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ImageBehavior {
    /// Starts quickly and serves requests. Any other suffix selects this.
    Healthy,
    /// `-bad`: exits soon after it starts.
    Crashing,
    /// `-sick`: runs, but never becomes healthy or accepts connections.
    NeverReady,
    /// `-slow`: takes seconds to accept connections.
    SlowStart,
    /// `-stubborn`: ignores SIGTERM.
    IgnoresSigterm,
    /// `-missing`: cannot be pulled.
    Missing,
}

impl ImageBehavior {
    /// Returns the behaviour that an image name selects.
    pub fn from_name(image: &str) -> Self {
        match image.rsplit_once('-').map(|(_, suffix)| suffix) {
            Some("bad") => ImageBehavior::Crashing,
            Some("sick") => ImageBehavior::NeverReady,
            Some("slow") => ImageBehavior::SlowStart,
            Some("stubborn") => ImageBehavior::IgnoresSigterm,
            Some("missing") => ImageBehavior::Missing,
            _ => ImageBehavior::Healthy,
        }
    }
}

/// A simulated container.
#[derive(Debug, Clone)]
pub struct Container {
    id: String,
    /// The configuration from which the container was created.
    pub plan: ContainerPlan,
    /// The behaviour of its image.
    pub behavior: ImageBehavior,
    /// The state that the engine reports.
    pub state: ContainerState,
    /// True time from which it accepts connections, or `u64::MAX` for never.
    pub accepts_at: u64,
    /// Whether it has received a stop signal.
    pub stopping: bool,
    /// Whether a fault ended it, as opposed to a stop operation or its own exit.
    pub killed: bool,
    /// Number of times it was started. Events scheduled for an earlier start are ignored.
    pub start_count: u32,
    /// Number of client requests in progress.
    pub requests: u32,
    /// Whether its service publishes a port, which must accept connections before the task is
    /// ready.
    pub published: bool,
    address: Option<IpAddr>,
}

impl Container {
    /// Returns whether the container is running.
    pub fn is_running(&self) -> bool {
        matches!(self.state, ContainerState::Running { .. })
    }

    /// Returns whether the container would serve a request at `now`.
    pub fn serves(&self, now: u64) -> bool {
        self.is_running()
            && !self.stopping
            && self.accepts_at <= now
            && !matches!(self.state, ContainerState::Running { health: Health::Unhealthy | Health::Starting })
    }
}

struct PendingOp {
    op: OpId,
    operation: EngineOp,
    submitted_at: u64,
    /// The generation of the agent that submitted the operation. 0 if it already got an error
    /// response.
    generation: u32,
}

/// One node's engine and driver. All times are true time in microseconds.
pub struct Engine {
    /// Whether the engine is running.
    pub up: bool,
    /// The engine processes no operations until this time.
    pub hung_until: u64,
    /// The containers by name.
    pub containers: BTreeMap<String, Container>,
    pending: BTreeMap<u64, PendingOp>,
    /// Completion time of the last operation on each container. Operations on one container run in
    /// order, even across agent restarts.
    busy_until: BTreeMap<String, u64>,
    last_op_number: u64,
    /// Whether the driver last reported the engine as reachable.
    reported_up: bool,
    snapshot_at: Option<u64>,
    images: BTreeSet<String>,
    addresses: u16,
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
    /// Number of operations submitted, excluding lists.
    pub operations: u64,
}

/// A scheduled event of the simulated engine.
#[derive(Debug)]
pub enum EngineSimEvent {
    /// Processes the pending operation with this number.
    Process(u64),
    /// Delivers a driver event to the agent, if it is still in this generation.
    Notify(u32, Box<EngineEvent>),
    /// Delivers the container list to the agent, if it is still in this generation.
    Snapshot(u32),
    /// Triggers the periodic container list for this generation of the agent.
    PeriodicList(u32),
    /// A container exits.
    Exits {
        /// The container's name.
        name: String,
        /// The container's start count when the event was scheduled.
        start_count: u32,
        /// The exit code.
        code: i64,
    },
    /// A container's health check produces a result.
    Health {
        /// The container's name.
        name: String,
        /// The container's start count when the event was scheduled.
        start_count: u32,
        /// Whether the check passed.
        healthy: bool,
    },
    /// The driver tries to connect to the engine.
    Connect,
    /// The driver's timeout for a hung engine expires.
    HangTimeout,
}

impl Engine {
    /// Creates a running engine without images or containers.
    pub fn new(seed: u64, node: usize) -> Self {
        Self {
            up: true,
            hung_until: 0,
            containers: BTreeMap::new(),
            pending: BTreeMap::new(),
            busy_until: BTreeMap::new(),
            last_op_number: 0,
            reported_up: false,
            snapshot_at: None,
            images: BTreeSet::new(),
            addresses: 0,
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
        self.images.clear();
        self.pending.clear();
        self.busy_until.clear();
    }

    fn snapshot(&self) -> EngineEvent {
        let observed = |(name, c): (&String, &Container)| ObservedContainer {
            name: name.clone(),
            id: c.id.clone(),
            task: c.plan.task,
            attempt: c.plan.attempt,
            state: c.state.clone(),
            pid: c.is_running().then(|| 1_000 + i64::from(c.start_count)),
            address: c.address.filter(|_| c.is_running()),
            named_resources: String::new(),
        };
        EngineEvent::Observed(self.containers.iter().map(observed).collect())
    }

    /// Returns the running containers of a task.
    pub fn running(&self, task: TaskId) -> impl Iterator<Item = &Container> {
        self.containers.values().filter(move |c| c.plan.task == task && c.is_running())
    }
}

fn info() -> EngineInfo {
    EngineInfo {
        version: "28.2".into(),
        os: "linux".into(),
        arch: "x86_64".into(),
        nano_cpus: 4_000_000_000,
        memory_bytes: 8 << 30,
        labels: BTreeMap::new(),
    }
}

impl World {
    fn schedule_engine_event(&mut self, node: usize, after: u64, ev: EngineSimEvent) {
        self.schedule_in(after, SimEvent::Engine { node, event: ev });
    }

    fn engine_notify(&mut self, node: usize, event: EngineEvent) {
        let generation = self.nodes[node].generation;
        self.schedule_engine_event(node, 0, EngineSimEvent::Notify(generation, Box::new(event)));
    }

    /// Starts the driver for a new generation of the agent.
    pub(super) fn engine_attach(&mut self, node: usize) {
        let generation = self.nodes[node].generation;
        let engine = &mut self.nodes[node].engine;
        engine.reported_up = false;
        engine.snapshot_at = None;
        let after = 2 * MS + engine.rng.exponential(10 * MS);
        self.schedule_engine_event(node, after, EngineSimEvent::Connect);
        self.schedule_engine_event(node, LIST_INTERVAL_US, EngineSimEvent::PeriodicList(generation));
    }

    pub(super) fn engine_submit(&mut self, node: usize, op: OpId, operation: EngineOp) {
        let (now, generation, mean) = (self.now, self.nodes[node].generation, self.plan.conditions.engine_latency_us);
        self.check_op_id(node, op);
        self.check_engine_op(node, &operation);
        let engine = &mut self.nodes[node].engine;
        engine.operations += u64::from(!matches!(operation, EngineOp::List));
        if !engine.reported_up {
            let result = Err(OpError::Unreachable("no such engine".to_owned()));
            self.engine_notify(node, EngineEvent::Done { op, result });
            return;
        }
        let duration = match &operation {
            EngineOp::Pull { image, .. } if !engine.images.contains(image) => engine.rng.exponential(mean * 30),
            EngineOp::Start { .. } => engine.rng.exponential(mean * 3),
            EngineOp::List => 2 * MS,
            _ => engine.rng.exponential(mean),
        };
        engine.last_op_number += 1;
        let number = engine.last_op_number;
        let mut at = (now + MS + duration).max(engine.hung_until);
        if let EngineOp::Start { name } | EngineOp::Stop { name, .. } | EngineOp::Remove { name } = &operation {
            let busy_until = engine.busy_until.entry(name.clone()).or_default();
            at = at.max(*busy_until + 1);
            *busy_until = at;
        }
        engine.pending.insert(number, PendingOp { op, operation, submitted_at: now, generation });
        self.schedule_at(at, SimEvent::Engine { node, event: EngineSimEvent::Process(number) });
    }

    pub(super) fn engine_event(&mut self, node: usize, ev: EngineSimEvent) {
        match ev {
            EngineSimEvent::Process(number) => self.engine_process(node, number),
            EngineSimEvent::Notify(generation, event) => {
                if self.nodes[node].generation == generation {
                    self.dispatch(node, Event::Engine(*event));
                }
            }
            EngineSimEvent::Snapshot(generation) => {
                let engine = &mut self.nodes[node].engine;
                engine.snapshot_at = None;
                if engine.reported_up
                    && engine.up
                    && engine.hung_until <= self.now
                    && self.nodes[node].generation == generation
                {
                    let snapshot = self.nodes[node].engine.snapshot();
                    self.dispatch(node, Event::Engine(snapshot));
                }
            }
            EngineSimEvent::PeriodicList(generation) => {
                if self.nodes[node].generation == generation && self.nodes[node].core.is_some() {
                    self.engine_schedule_snapshot(node, true);
                    self.schedule_engine_event(node, LIST_INTERVAL_US, EngineSimEvent::PeriodicList(generation));
                }
            }
            EngineSimEvent::Exits { name, start_count, code } => {
                self.engine_exit(node, &name, start_count, code, false)
            }
            EngineSimEvent::Health { name, start_count, healthy } => {
                let now = self.now;
                let engine = &mut self.nodes[node].engine;
                if let Some(c) =
                    engine.containers.get_mut(&name).filter(|c| c.start_count == start_count && c.is_running())
                {
                    let health = if healthy { Health::Healthy } else { Health::Unhealthy };
                    c.state = ContainerState::Running { health };
                    c.accepts_at = c.accepts_at.min(now);
                    self.engine_schedule_snapshot(node, false);
                }
            }
            EngineSimEvent::Connect => self.engine_connect(node),
            EngineSimEvent::HangTimeout => {
                if self.nodes[node].engine.hung_until > self.now {
                    self.engine_disconnect(node, "no answer within 6 s", false);
                }
            }
        }
    }

    /// Schedules a container list because something may have changed. If `force` is false, a fault
    /// can suppress it.
    fn engine_schedule_snapshot(&mut self, node: usize, force: bool) {
        let now = self.now;
        let generation = self.nodes[node].generation;
        let engine = &mut self.nodes[node].engine;
        if !engine.reported_up || engine.snapshot_at.is_some() || (!force && engine.events_lost_until > now) {
            return;
        }
        let at = now + CHANGE_DEBOUNCE_US + engine.rng.exponential(3 * MS);
        engine.snapshot_at = Some(at);
        self.schedule_at(at, SimEvent::Engine { node, event: EngineSimEvent::Snapshot(generation) });
    }

    fn engine_connect(&mut self, node: usize) {
        let (agent_down, generation) = (self.nodes[node].core.is_none(), self.nodes[node].generation);
        let engine = &mut self.nodes[node].engine;
        if !engine.up || engine.reported_up || engine.hung_until > self.now || agent_down {
            return;
        }
        engine.reported_up = true;
        let outlived = generation > 1 && engine.containers.values().any(Container::is_running);
        let snapshot = engine.snapshot();
        if outlived {
            self.coverage.hit("containers outlived an agent restart or an engine outage");
        }
        self.engine_notify(node, EngineEvent::Reachable(info()));
        self.engine_notify(node, snapshot);
    }

    /// Disconnects the driver and fails all pending operations. If `abort_pending` is true, each
    /// one takes effect now or never. Otherwise they take effect later.
    fn engine_disconnect(&mut self, node: usize, reason: &str, abort_pending: bool) {
        let pending =
            if abort_pending { std::mem::take(&mut self.nodes[node].engine.pending) } else { BTreeMap::new() };
        for (_, pending) in pending {
            if self.nodes[node].engine.rng.permille(500) {
                // The driver never receives the real result.
                let _ = self.engine_execute(node, &pending.operation);
            }
            self.engine_respond(node, &pending, Err(OpError::Unreachable(reason.to_owned())));
        }
        let late: Vec<(OpId, u32)> = self.nodes[node].engine.pending.values().map(|a| (a.op, a.generation)).collect();
        for (op, generation) in late {
            if generation == self.nodes[node].generation {
                self.engine_notify(
                    node,
                    EngineEvent::Done { op, result: Err(OpError::Unreachable(reason.to_owned())) },
                );
            }
        }
        // These operations already got their error response. Suppress the response when they run
        // later.
        self.nodes[node].engine.pending.values_mut().for_each(|a| a.generation = 0);
        if std::mem::take(&mut self.nodes[node].engine.reported_up) {
            self.engine_notify(node, EngineEvent::Unreachable(reason.to_owned()));
        }
    }

    pub(super) fn engine_down(&mut self, node: usize, duration_us: u64, kills_containers: bool) {
        self.nodes[node].engine.up = false;
        self.engine_disconnect(node, "connection refused", true);
        if kills_containers {
            let running: Vec<(String, u32)> = self.nodes[node]
                .engine
                .containers
                .iter()
                .filter(|(_, c)| c.is_running())
                .map(|(name, c)| (name.clone(), c.start_count))
                .collect();
            for (name, start_count) in running {
                self.engine_exit(node, &name, start_count, 137, true);
            }
        }
        self.nodes[node].engine_back_at = self.now + duration_us;
        self.schedule_in(duration_us, SimEvent::EngineRecovered { node });
    }

    /// Simulates a power loss: drops the pending operations and kills all containers.
    pub(super) fn engine_power_cut(&mut self, node: usize) {
        self.nodes[node].engine.pending.clear();
        self.nodes[node].engine.busy_until.clear();
        let running = self.nodes[node].engine.containers.iter().filter(|(_, c)| c.is_running());
        let running: Vec<(String, u32)> = running.map(|(name, c)| (name.clone(), c.start_count)).collect();
        for (name, start_count) in running {
            self.engine_exit(node, &name, start_count, 137, true);
        }
    }

    pub(super) fn engine_recover(&mut self, node: usize) {
        if self.nodes[node].engine_back_at > self.now {
            return;
        }
        self.nodes[node].engine.up = true;
        let after = self.nodes[node].engine.rng.exponential(300 * MS);
        self.schedule_engine_event(node, after, EngineSimEvent::Connect);
    }

    pub(super) fn engine_hang(&mut self, node: usize, duration_us: u64) {
        let until = self.nodes[node].engine.hung_until.max(self.now + duration_us);
        self.nodes[node].engine.hung_until = until;
        self.schedule_engine_event(node, HANG_TIMEOUT_US, EngineSimEvent::HangTimeout);
        self.schedule_at(until + MS, SimEvent::Engine { node, event: EngineSimEvent::Connect });
    }

    fn engine_respond(&mut self, node: usize, pending: &PendingOp, result: Result<(), OpError>) {
        if pending.generation == self.nodes[node].generation {
            self.engine_notify(node, EngineEvent::Done { op: pending.op, result });
        }
    }

    fn engine_process(&mut self, node: usize, number: u64) {
        let now = self.now;
        let engine = &mut self.nodes[node].engine;
        if engine.hung_until > now {
            let until = engine.hung_until;
            self.schedule_at(until, SimEvent::Engine { node, event: EngineSimEvent::Process(number) });
            return;
        }
        let Some(pending) = engine.pending.remove(&number) else { return };
        if let Some(wait) = self.engine_remaining_wait(node, &pending) {
            // The stop or the probe has not finished yet.
            self.nodes[node].engine.pending.insert(number, pending);
            self.schedule_engine_event(node, wait, EngineSimEvent::Process(number));
            return;
        }
        let result = self.engine_execute(node, &pending.operation);
        let lost = self.nodes[node].engine.replies_lost_until > now && !matches!(pending.operation, EngineOp::List);
        if lost && self.nodes[node].engine.rng.permille(500) {
            self.coverage.hit("an engine response was lost");
            self.engine_respond(node, &pending, Err(OpError::Unreachable("broken pipe".to_owned())));
            return;
        }
        self.engine_respond(node, &pending, result);
    }

    /// Starts or continues a stop or a probe. Returns the time until it should be polled again, or
    /// `None` if the operation can complete now.
    fn engine_remaining_wait(&mut self, node: usize, pending: &PendingOp) -> Option<u64> {
        let now = self.now;
        match &pending.operation {
            EngineOp::Stop { name, grace, signal } => {
                let engine = &mut self.nodes[node].engine;
                let container = engine.containers.get_mut(name).filter(|c| c.is_running())?;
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
                    (false, false) => engine.rng.exponential(60 * MS).min(grace),
                };
                let code = if ignores_sigterm || killed { 137 } else { 0 };
                self.check_stop(node, name);
                self.schedule_engine_event(
                    node,
                    duration,
                    EngineSimEvent::Exits { name: name.clone(), start_count, code },
                );
                Some(duration + MS)
            }
            EngineOp::Probe { name, port, timeout: within } => {
                let container = self.nodes[node].engine.containers.get(name)?;
                let opens = match container.state {
                    ContainerState::Exited { .. } => return None,
                    ContainerState::Running { .. } if *port != CLOSED_PORT => container.accepts_at,
                    ContainerState::Running { .. } | ContainerState::Created => u64::MAX,
                };
                let until = opens.min(pending.submitted_at + within.as_micros() as u64);
                (until > now).then(|| until - now)
            }
            _ => None,
        }
    }

    /// Applies an operation to the engine. The caller decides whether the agent receives the
    /// result.
    fn engine_execute(&mut self, node: usize, operation: &EngineOp) -> Result<(), OpError> {
        let refused = |text: String| Err(OpError::Refused(text));
        let now = self.now;
        let generation = self.nodes[node].generation;
        let engine = &mut self.nodes[node].engine;
        match operation {
            EngineOp::Pull { image, .. } => {
                if ImageBehavior::from_name(image) == ImageBehavior::Missing {
                    return refused(format!("manifest for {image} not found"));
                }
                if engine.pulls_fail_until > now && !engine.images.contains(image) {
                    return refused(format!("pulling {image}: registry unreachable"));
                }
                engine.images.insert(image.clone());
                Ok(())
            }
            EngineOp::Create(plan) => {
                let core = self.nodes[node].core.as_ref();
                let published =
                    core.and_then(|c| c.inspect().store().service(plan.service)).is_none_or(|s| !s.ports.is_empty());
                let engine = &mut self.nodes[node].engine;
                if let Some(existing) = engine.containers.get(&plan.name) {
                    let same = existing.plan.task == plan.task && existing.plan.attempt == plan.attempt;
                    return if same { Ok(()) } else { refused(format!("{} is already in use", plan.name)) };
                }
                let image = &plan.spec.container.image;
                if !engine.images.contains(image) {
                    return refused(format!("No such image: {image}"));
                }
                engine.addresses = engine.addresses.wrapping_add(1);
                let [high, low] = engine.addresses.to_be_bytes();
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
                engine.containers.insert(plan.name.clone(), container);
                self.engine_schedule_snapshot(node, false);
                Ok(())
            }
            EngineOp::Start { name } => self.engine_start(node, name),
            EngineOp::Stop { .. } => Ok(()),
            EngineOp::Remove { name } => {
                if let Some(c) = engine.containers.get(name)
                    && c.is_running()
                {
                    let start_count = c.start_count;
                    self.check_stop(node, name);
                    self.engine_exit(node, name, start_count, 137, false);
                }
                if self.nodes[node].engine.containers.remove(name).is_some() {
                    self.engine_schedule_snapshot(node, false);
                    self.end_probes(node, name);
                }
                Ok(())
            }
            EngineOp::Probe { name, port, .. } => match engine.containers.get(name).map(|c| (&c.state, c.accepts_at)) {
                None => refused(format!("No such container: {name}")),
                Some((ContainerState::Exited { code, .. }, _)) => refused(format!("the container exited with {code}")),
                Some((ContainerState::Running { .. }, opened)) if opened <= now && *port != CLOSED_PORT => Ok(()),
                Some(_) => Err(OpError::TimedOut(format!("port {port} accepted no connection"))),
            },
            EngineOp::List => {
                let snapshot = engine.snapshot();
                self.schedule_engine_event(node, 0, EngineSimEvent::Notify(generation, Box::new(snapshot)));
                Ok(())
            }
        }
    }

    fn engine_start(&mut self, node: usize, name: &str) -> Result<(), OpError> {
        let now = self.now;
        let engine = &mut self.nodes[node].engine;
        let fails = engine.starts_fail_until > now && engine.rng.permille(600);
        let (quick, slow) = (engine.rng.exponential(150 * MS), engine.rng.between(SECOND, 6 * SECOND));
        let (crash_after, exits_cleanly) = (engine.rng.exponential(300 * MS), engine.rng.permille(200));
        let Some(c) = engine.containers.get_mut(name) else {
            return Err(OpError::Refused(format!("No such container: {name}")));
        };
        if c.is_running() {
            return Ok(());
        }
        let ports: Vec<u16> = c.plan.host_ports.iter().map(|p| p.published).filter(|p| *p != 0).collect();
        let binds = |c: &Container| c.is_running() && c.plan.host_ports.iter().any(|p| ports.contains(&p.published));
        if engine.containers.values().any(binds) {
            return Err(OpError::Refused(
                "driver failed programming external connectivity: port is already allocated".to_owned(),
            ));
        }
        let Some(c) = engine.containers.get_mut(name) else { return Ok(()) };
        if fails {
            return Err(OpError::Refused("OCI runtime create failed".to_owned()));
        }
        let published = c.published;
        c.start_count += 1;
        c.stopping = false;
        c.killed = false;
        c.requests = 0;
        let health_check = c.plan.spec.container.healthcheck.as_ref().filter(|h| !h.test.is_empty()).cloned();
        let health = if health_check.is_some() { Health::Starting } else { Health::None };
        c.state = ContainerState::Running { health };
        c.accepts_at = match c.behavior {
            // Without a port or a health check, nothing tests readiness.
            _ if !published && health_check.is_none() => now,
            ImageBehavior::Crashing | ImageBehavior::NeverReady => u64::MAX,
            ImageBehavior::SlowStart => now + slow,
            _ => now + quick,
        };
        let (start_count, behavior, ready) = (c.start_count, c.behavior, c.accepts_at);
        let task = c.plan.task;
        let (at, image) = (self.now, &c.plan.spec.container.image);
        self.trace.mark(at, || TimelineEvent::Container {
            node,
            task: c.plan.name.clone(),
            image: image.clone(),
            running: true,
        });
        if behavior == ImageBehavior::Crashing {
            let code = i64::from(!exits_cleanly);
            self.schedule_engine_event(
                node,
                crash_after,
                EngineSimEvent::Exits { name: name.to_owned(), start_count, code },
            );
        } else if let Some(check) = health_check {
            let interval = check.interval.max(Duration::from_millis(200)).as_micros() as u64;
            let healthy = behavior != ImageBehavior::NeverReady;
            let at = if healthy { ready.max(now + interval) } else { now + interval * u64::from(check.retries.max(1)) };
            self.schedule_at(
                at,
                SimEvent::Engine {
                    node,
                    event: EngineSimEvent::Health { name: name.to_owned(), start_count, healthy },
                },
            );
        }
        self.engine_schedule_snapshot(node, false);
        self.check_started(node, task);
        Ok(())
    }

    pub(super) fn engine_exit(&mut self, node: usize, name: &str, start_count: u32, code: i64, killed: bool) {
        let wall = self.nodes[node].clock.now(self.now).wall;
        let engine = &mut self.nodes[node].engine;
        let Some(c) = engine.containers.get_mut(name).filter(|c| c.start_count == start_count && c.is_running()) else {
            return;
        };
        c.state = ContainerState::Exited { code, error: String::new(), at: wall };
        c.accepts_at = u64::MAX;
        c.killed = killed;
        let (at, image) = (self.now, &c.plan.spec.container.image);
        self.trace.mark(at, || TimelineEvent::Container {
            node,
            task: c.plan.name.clone(),
            image: image.clone(),
            running: false,
        });
        self.engine_schedule_snapshot(node, false);
        self.end_probes(node, name);
    }

    /// Wakes the pending readiness probes of a container that has exited or was removed, so that
    /// they fail immediately.
    fn end_probes(&mut self, node: usize, name: &str) {
        let is_probe = |a: &PendingOp| matches!(&a.operation, EngineOp::Probe { name: probed, .. } if probed == name);
        let pending = self.nodes[node].engine.pending.iter();
        let numbers: Vec<u64> = pending.filter(|(_, a)| is_probe(a)).map(|(number, _)| *number).collect();
        for number in numbers {
            self.schedule_engine_event(node, MS, EngineSimEvent::Process(number));
        }
    }
}
