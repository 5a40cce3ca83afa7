//! Simulated containers, and the behaviours of their images.

use crate::sim::clock::SECOND;
use peer_model::engine::{ContainerPlan, ContainerState, Health};
use peer_model::ids::ObjectId;
use std::net::{IpAddr, Ipv4Addr};

/// A port on which no simulated image listens.
const CLOSED_PORT: u16 = 1;
/// The target of a service's second port.
pub const SECOND_PORT: u16 = 81;
/// How long after its first port a `-late` container opens its second.
const LATE_PORT_DELAY_US: u64 = 8 * SECOND;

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

    /// Returns whether a canary release of the image may be rolled back without any fault.
    pub fn has_defect(self) -> bool {
        !matches!(self, Self::Healthy | Self::SlowStart | Self::IgnoresSigterm)
    }
}

/// A simulated container.
#[derive(Debug, Clone)]
pub struct Container {
    pub(super) id: String,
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
    pub(super) address: Option<IpAddr>,
}

impl Container {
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

    /// Returns the name of the container's volume. A simulated container has at most one.
    pub fn volume(&self) -> Option<&str> {
        self.plan.spec.container.mounts.first()?.source.as_deref()
    }

    /// Returns whether the container would serve a request at `now`.
    pub fn serves(&self, now: u64) -> bool {
        self.is_running()
            && !self.stopping
            && self.accepts_at <= now
            && !matches!(
                self.state,
                ContainerState::Running {
                    health: Health::Unhealthy | Health::Starting
                }
            )
    }
}

/// Iterates over a container's cluster networks in order, each with the container's address.
pub fn overlay_addresses(plan: &ContainerPlan) -> impl Iterator<Item = (ObjectId, Ipv4Addr)> {
    plan.networks
        .iter()
        .filter_map(|network| Some((network.id, network.overlay.as_ref()?.address?)))
}
