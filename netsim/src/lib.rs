//! Fault-injection tools for `peer`.
//!
//! - [`sim`]: a deterministic simulator. It runs the real cores of a whole cluster in one process,
//!   on virtual time.
//! - [`invariants`]: the invariant checkers that the simulator and the lab share.
//! - [`model_check`]: a bounded model checker for the lease protocol and the command log.
//!
//! `sim` and `model_check` do not depend on each other. They share `invariants`, a seeded random
//! number generator (`rng`) and a hash function (`hash`). The lab, which runs real nodes, is the
//! crate `netsim-lab`.

mod hash;
pub mod invariants;
pub mod model_check;
pub mod rng;
pub mod sim;
