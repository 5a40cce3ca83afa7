//! The state of a task's current attempt, apart from its [`Step`](crate::state_machine::Step).
//!
//! A restart begins a new attempt, and replaces this whole state.

use super::container::TrackedContainer;
use super::probe_schedule::ProbeSchedule;
use super::route_wait::RouteWait;
use crate::status::AttemptError;
use peer_model::time::MonoTime;
use std::time::Duration;

/// The state of the current attempt, as known to this generation of the agent.
#[derive(Debug)]
pub(super) struct AttemptState {
    pub origin: Origin,
    pub image: ImageState,
    pub container: TrackedContainer,
    /// The time at which the latest start operation was sent.
    pub started_at: Option<MonoTime>,
    pub route_wait: RouteWait,
    pub probes: ProbeSchedule,
    /// The process that the kernel has reported as exited.
    pub exited_pid: Option<i64>,
    /// The reason for the task's eviction, while the attempt is being stopped for it.
    pub eviction: Option<AttemptError>,
    /// The interruption that ended the attempt. `None` if the attempt has not ended, or has ended
    /// for another reason.
    interruption: Option<Interruption>,
}

/// The generation of the agent in which an attempt was started.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Origin {
    /// This generation starts the container.
    ThisGeneration,
    /// An earlier generation has started the container, or has tried to.
    Adopted,
    /// Like `Adopted`, and the container has exited by itself under that generation's permit. The
    /// attempt keeps its own result, and is not fenced.
    ExitedUnderPermit,
}

/// Whether the engine has the attempt's image.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum ImageState {
    /// The image must be pulled before the container is created.
    MustPull,
    /// An earlier attempt had the image. It is pulled only if the engine refuses to create the
    /// container.
    AssumedPresent,
    /// The image was pulled for this attempt.
    Pulled,
}

/// A cause for the end of an attempt that is no failure of its container.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Interruption {
    /// The attempt ended during an engine or agent outage, or with its machine's shutdown.
    Outage,
    /// The attempt was stopped because its permit expired.
    Fenced,
}

impl AttemptState {
    /// Returns the state of an attempt that has no container yet.
    pub fn new(image: ImageState) -> Self {
        Self {
            origin: Origin::ThisGeneration,
            image,
            container: TrackedContainer::default(),
            started_at: None,
            route_wait: RouteWait::NotStarted,
            probes: ProbeSchedule::default(),
            exited_pid: None,
            eviction: None,
            interruption: None,
        }
    }

    /// Returns the time since the container's start, which is zero if it was never started. Returns
    /// `None` for an adopted attempt, whose start is unknown.
    pub fn run_time(&self, now: MonoTime) -> Option<Duration> {
        match self.origin {
            Origin::ThisGeneration => {
                Some(self.started_at.map_or(Duration::ZERO, |at| now.since(at)))
            }
            Origin::Adopted | Origin::ExitedUnderPermit => None,
        }
    }

    /// Returns the interruption that ended the attempt, if any.
    pub fn interruption(&self) -> Option<Interruption> {
        self.interruption
    }

    /// Records whether the attempt has ended during an outage.
    pub fn record_end(&mut self, during_outage: bool) {
        // A fenced attempt ends a second time if the engine refuses its pending start operation. It
        // still counts as fenced.
        if self.interruption == Some(Interruption::Fenced) {
            return;
        }

        self.interruption = during_outage.then_some(Interruption::Outage);
    }

    /// Records that the attempt has ended because its permit expired.
    pub fn record_fenced(&mut self) {
        self.interruption = Some(Interruption::Fenced);
    }
}
