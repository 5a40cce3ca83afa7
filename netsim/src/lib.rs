//! Fault-injection tools for `peer`.
//!
//! - [`sim`]: a deterministic simulator. It runs the real cores of a whole cluster in one process,
//!   on virtual time.
//! - [`lab`]: real nodes on one machine. Each node is a network namespace with its own Docker
//!   Engine.
//! - [`invariants`]: the invariant checkers that the simulator and the lab share.
//! - [`model_check`]: a bounded model checker for the lease protocol.
//!
//! `sim`, `lab` and `model_check` do not depend on each other. They share `invariants`, a seeded
//! random number generator (`rng`) and a hash function (`hash`).

mod hash;
pub mod invariants;
pub mod lab;
pub mod model_check;
pub mod rng;
pub mod sim;
