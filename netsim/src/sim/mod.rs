//! Deterministic cluster simulator.
//!
//! It runs one real core per node in a single process, on virtual time. The network, disks, clocks,
//! Docker Engines and clients are simulated. A [`plan::Plan`] fully determines a run.
//!
//! A run has two phases. In the fault phase, the plan's operations and faults occur. In the
//! convergence phase, the faults have ended and the cluster must reach its desired state. "True
//! time" is the simulator's own clock, in microseconds; each node sees a skewed version of it.

mod event_queue;
pub mod generate;
mod check;
mod clock;
mod disk;
mod engine;
mod faults;
pub(crate) mod hash;
mod mesh;
mod net;
mod workload;
pub mod timeline;
pub mod plan;
pub mod coverage;
pub mod detection_rates;
pub mod conformance;
pub(crate) mod rng;
pub mod run;
pub mod scale;
pub mod shrink;
mod spec;
pub mod trace;
mod world;
