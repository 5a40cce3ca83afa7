//! The measurements of canary releases, from the data plane's counts to the leader's verdict.
//!
//! In a canary release, a new revision (the *canary*) runs beside the *stable* one. Each step of
//! the release sends a given *share* of the traffic to the canary.
//!
//! - On every node, `reporter` adds up the counts of both revisions and sends them to the leader.
//! - On the leader, `monitor` sums the counts of all nodes, runs the analysis, and writes the
//!   release's *report*. `samples` maintains the time series in that report.
//!
//! Invariant: the counts in a message are cumulative, so a lost or repeated message and a change of
//! leader lose nothing.

pub mod commands;
mod monitor;
pub(crate) mod queries;
mod reporter;
mod samples;

pub use monitor::{CanaryMonitor, StepAssessment};
pub use reporter::TrafficReporter;

use peer_model::canary::Canary;
use peer_model::ids::ServiceId;
use peer_store::Store;
use std::time::Duration;

/// The interval between two messages of a node, and between two assessments of the leader.
const INTERVAL: Duration = Duration::from_secs(1);

/// Returns the service's release while it is in its steps.
fn active_canary(service: ServiceId, store: &Store) -> Option<&Canary> {
    store.service(service)?;
    store.rollout(service)?.active_canary()
}
