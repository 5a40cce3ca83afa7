//! Simulated containers, and the behaviours of their images.

use crate::rng::Rng;
use crate::sim::clock::{MS, SECOND};
use crate::sim::event::EngineSimEvent;
use crate::sim::trace::TimelineEvent;
use peer_model::engine::{ContainerPlan, ContainerState, Health, ObservedContainer};
use peer_model::ids::ObjectId;
use peer_model::spec::Healthcheck;
use std::net::{IpAddr, Ipv4Addr};
use std::time::Duration;

/// A port on which no simulated image listens.
const CLOSED_PORT: u16 = 1;
/// The target of a service's second port.
pub const SECOND_PORT: u16 = 81;
/// How long after its first port a `-late` container opens its second.
const LATE_PORT_DELAY_US: u64 = 8 * SECOND;
/// How long a `-sick` container without a health check runs. It is shorter than
/// [`peer_model::limits::PORT_WAIT`], so the task fails without having been ready.
const SICK_LIFETIME_US: u64 = 55 * SECOND;

/// The behaviour of a simulated image. The suffix of the image name selects it, as in `app:3-sick`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ImageBehavior {
    /// Starts quickly and serves requests. Any other suffix selects this.
    Healthy,
    /// `-bad`: exits soon after it starts.
    Crashing,
    /// `-sick`: runs, but never becomes healthy or accepts connections. Without a health check, it
    /// exits after almost a minute if it has a published port.
    NeverReady,
    /// `-late`: opens its second port seconds after its first.
    LateSecondPort,
    /// `-half`: never opens its second port.
    ClosedSecondPort,
    /// `-deaf`: runs, but opens no port.
    ClosedPorts,
    /// `-slow`: takes seconds to accept connections.
    SlowStart,
    /// `-stubborn`: ignores SIGTERM.
    IgnoresSigterm,
    /// `-flaky`: runs, but fails a fifth of the requests or connections that are counted.
    Flaky,
    /// `-sluggish`: runs, but responds five times more slowly to the requests that are counted.
    Sluggish,
    /// `-missing`: cannot be pulled.
    Missing,
}

impl ImageBehavior {
    /// Returns the behaviour that an image name selects.
    pub fn from_name(image: &str) -> Self {
        match image.rsplit_once('-').map(|(_, suffix)| suffix) {
            Some("bad") => ImageBehavior::Crashing,
            Some("sick") => ImageBehavior::NeverReady,
            Some("late") => ImageBehavior::LateSecondPort,
            Some("half") => ImageBehavior::ClosedSecondPort,
            Some("deaf") => ImageBehavior::ClosedPorts,
            Some("slow") => ImageBehavior::SlowStart,
            Some("stubborn") => ImageBehavior::IgnoresSigterm,
            Some("flaky") => ImageBehavior::Flaky,
            Some("sluggish") => ImageBehavior::Sluggish,
            Some("missing") => ImageBehavior::Missing,
            _ => ImageBehavior::Healthy,
        }
    }

    /// Returns whether the tasks of the image fail in every attempt.
    pub fn is_broken(self) -> bool {
        matches!(self, Self::Crashing | Self::NeverReady | Self::Missing)
    }

    /// Returns whether a canary release of the image may be rolled back without any fault.
    pub fn has_defect(self) -> bool {
        !matches!(self, Self::Healthy | Self::SlowStart | Self::IgnoresSigterm)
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
    /// Creates a container that has not been started.
    pub(super) fn new(plan: &ContainerPlan, published: bool, address: Ipv4Addr) -> Self {
        Self {
            id: format!("{:x}-{}", plan.task.as_u128(), plan.attempt),
            behavior: ImageBehavior::from_name(&plan.spec.container.image),
            plan: plan.clone(),
            state: ContainerState::Created,
            accepts_at: u64::MAX,
            stopping: false,
            killed: false,
            start_count: 0,
            requests: 0,
            published,
            address: Some(IpAddr::V4(address)),
        }
    }

    /// Returns whether the container is running.
    pub fn is_running(&self) -> bool {
        matches!(self.state, ContainerState::Running { .. })
    }

    /// Returns the true time from which `port` accepts connections, or `u64::MAX` for never.
    pub fn opens_at(&self, port: u16) -> u64 {
        match (self.behavior, port) {
            (_, CLOSED_PORT)
            | (ImageBehavior::ClosedPorts, _)
            | (ImageBehavior::ClosedSecondPort, SECOND_PORT) => u64::MAX,
            (ImageBehavior::LateSecondPort, SECOND_PORT) => {
                self.accepts_at.saturating_add(LATE_PORT_DELAY_US)
            }
            _ => self.accepts_at,
        }
    }

    /// Returns the name of the container's volume. Only a container with standby volumes can have
    /// several.
    pub fn volume(&self) -> Option<String> {
        self.plan.written_volumes().pop()
    }

    /// Returns whether the container would serve a request at `now`.
    pub fn serves(&self, now: u64) -> bool {
        let is_healthy = match self.state {
            ContainerState::Running { health } => {
                !matches!(health, Health::Unhealthy | Health::Starting)
            }
            _ => false,
        };

        is_healthy && !self.stopping && self.accepts_at <= now
    }

    /// Returns the container's entry in a container list.
    pub(super) fn observe(&self, name: &str) -> ObservedContainer {
        ObservedContainer {
            name: name.to_owned(),
            id: self.id.clone(),
            task: self.plan.task,
            attempt: self.plan.attempt,
            state: self.state.clone(),
            pid: self
                .is_running()
                .then(|| 1_000 + i64::from(self.start_count)),
            address: self.address.filter(|_| self.is_running()),
            named_resources: String::new(),
            bound_ports: Vec::new(),
            written_volumes: self.plan.written_volumes(),
            anonymous_volumes: self.plan.anonymous_volumes(),
            failed_check: String::new(),
        }
    }

    /// Returns the timeline event for the start or the exit that has just happened on `node`.
    pub(super) fn timeline_event(&self, node: usize) -> TimelineEvent {
        TimelineEvent::Container {
            node,
            task: self.plan.name.clone(),
            image: self.plan.spec.container.image.clone(),
            running: self.is_running(),
        }
    }

    fn health_check(&self) -> Option<&Healthcheck> {
        let check = self.plan.spec.container.healthcheck.as_ref();
        check.filter(|check| !check.test.is_empty())
    }

    /// Puts the container into the running state, and decides when it accepts connections.
    pub(super) fn start(&mut self, now: u64, fate: &StartFate) {
        self.start_count += 1;
        self.stopping = false;
        self.killed = false;
        self.requests = 0;

        let has_health_check = self.health_check().is_some();
        let health = if has_health_check {
            Health::Starting
        } else {
            Health::None
        };
        self.state = ContainerState::Running { health };

        self.accepts_at = match self.behavior {
            // Without a port or a health check, nothing tests readiness.
            _ if !self.published && !has_health_check => now,
            ImageBehavior::Crashing | ImageBehavior::NeverReady => u64::MAX,
            ImageBehavior::SlowStart => now + fate.slow_start_us,
            _ => now + fate.quick_start_us,
        };
    }

    /// Returns the exit or the health result that follows a start at `now`, with its true time.
    pub(super) fn event_after_start(
        &self,
        now: u64,
        fate: &StartFate,
    ) -> Option<(u64, EngineSimEvent)> {
        if let Some(exit) = self.commanded_exit(now) {
            return Some(exit);
        }

        if self.behavior == ImageBehavior::Crashing {
            let code = i64::from(!fate.exits_cleanly);
            return Some((now + fate.crash_after_us, self.exit_event(code)));
        }

        let healthy = self.behavior != ImageBehavior::NeverReady;
        if let Some(check) = self.health_check() {
            let interval = check.interval.max(Duration::from_millis(200)).as_micros() as u64;
            let at = if healthy {
                self.accepts_at.max(now + interval)
            } else {
                now + interval * u64::from(check.retries.max(1))
            };
            let event = EngineSimEvent::Health {
                name: self.plan.name.clone(),
                start_count: self.start_count,
                healthy,
            };
            return Some((at, event));
        }

        if !healthy && self.published {
            return Some((now + SICK_LIFETIME_US, self.exit_event(1)));
        }

        None
    }

    /// Returns the exit of the command `exit CODE MS` after a start at `now`, with its true time.
    fn commanded_exit(&self, now: u64) -> Option<(u64, EngineSimEvent)> {
        let [program, code, after_ms] = self.plan.spec.container.args.as_slice() else {
            return None;
        };
        if program != "exit" {
            return None;
        }

        let after_ms: u32 = after_ms.parse().ok()?;
        let event = self.exit_event(code.parse().ok()?);
        Some((now + u64::from(after_ms) * MS, event))
    }

    /// Returns the event that ends the container's current run.
    pub(super) fn exit_event(&self, code: i64) -> EngineSimEvent {
        EngineSimEvent::Exits {
            name: self.plan.name.clone(),
            start_count: self.start_count,
            code,
        }
    }
}

/// The random choices for one start of a container. Its image's behaviour selects those that apply.
pub(super) struct StartFate {
    /// The time until a normal container accepts connections.
    quick_start_us: u64,
    /// The time until a `-slow` container accepts connections.
    slow_start_us: u64,
    /// The time until a `-bad` container exits.
    crash_after_us: u64,
    /// Whether a `-bad` container exits with the code 0.
    exits_cleanly: bool,
}

impl StartFate {
    pub(super) fn draw(rng: &mut Rng) -> Self {
        Self {
            quick_start_us: rng.exponential(150 * MS),
            slow_start_us: rng.between(SECOND, 6 * SECOND),
            crash_after_us: rng.exponential(300 * MS),
            exits_cleanly: rng.permille(200),
        }
    }
}

/// Iterates over a container's cluster networks in order, each with the container's address.
pub fn overlay_addresses(plan: &ContainerPlan) -> impl Iterator<Item = (ObjectId, Ipv4Addr)> {
    plan.networks
        .iter()
        .filter_map(|network| Some((network.id, network.overlay.as_ref()?.address?)))
}
