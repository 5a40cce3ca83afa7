//! Deterministic cluster simulator.
//!
//! It runs one real core per node in a single process, on virtual time. The network, disks, clocks,
//! Docker Engines and clients are simulated. A [`plan::Plan`] fully determines a run.
//!
//! A run has two phases. In the fault phase, the plan's operations and faults occur. In the
//! convergence phase, the faults have ended and the cluster must reach its desired state. "True
//! time" is the simulator's own clock, in microseconds; each node sees a skewed version of it.

mod check;
mod clock;
pub mod conformance;
pub mod coverage;
pub mod detection_rates;
mod disk;
mod engine;
mod event_queue;
mod faults;
pub mod generate;
pub(crate) mod hash;
mod mesh;
mod net;
pub mod plan;
pub(crate) mod rng;
pub mod run;
pub mod scale;
pub mod shrink;
mod spec;
pub mod timeline;
pub mod trace;
mod workload;
mod world;
