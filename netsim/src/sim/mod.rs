//! Deterministic cluster simulator.
//!
//! It runs one real core per node in a single process, on virtual time. The network, disks, clocks,
//! Docker Engines and clients are simulated. A [`plan::Plan`] fully determines a run.
//!
//! A run has two phases. In the fault phase, the plan's operations and faults occur. In the
//! convergence phase, the faults have ended and the cluster must reach its desired state. "True
//! time" is the simulator's own clock, in microseconds; each node sees a skewed version of it.
//!
//! From the top down:
//!
//! - `world` is the event loop. Start reading there.
//! - `workload`, `joins`, `volumes`, `stacks`, `releases`, `faults`, `recovery`, `clients` and
//!   `traffic` act on the cluster from outside.
//! - `cluster` runs the cores and executes their effects.
//! - `standby` simulates the copies of standby volumes, their agents and their operators.
//! - `acme` simulates a certificate authority and the agents' issuers.
//! - `check` holds the invariant checks.
//! - [`exemptions`] lists the known limitations that the checks allow.
//! - `net` and `node` simulate the network and the machines. A machine has a `clock`, a `disk`, an
//!   `engine`, an `identity`, a `mesh`, a `router` and `standalone` containers.
//! - `context` holds the time, the queue of `event`s and the results of the run.
//!
//! The public modules create plans ([`generate`], [`shrink`]), run them ([`run`], [`scale`]) and
//! present the results ([`trace`], [`timeline`], [`coverage`]).

mod acme;
mod check;
mod clients;
mod clock;
mod cluster;
pub mod conformance;
mod context;
pub mod coverage;
pub mod detection;
mod disk;
mod disk_space;
mod engine;
mod event;
mod event_queue;
pub mod exemptions;
mod faults;
pub mod generate;
mod identity;
mod joins;
mod mesh;
mod metrics;
mod net;
mod node;
mod notices;
pub mod plan;
mod recovery;
mod releases;
mod requests;
mod router;
pub mod run;
pub mod scale;
pub mod shrink;
pub(crate) mod spec;
mod stacks;
mod standalone;
mod standby;
pub mod timeline;
pub mod trace;
mod traffic;
mod volumes;
mod watchdog;
mod workload;
mod world;
