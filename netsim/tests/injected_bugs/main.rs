//! Checks that the simulator and the model checker detect known bugs when they are injected.
//!
//! An injected bug affects the whole process. The `simulator` test therefore runs in child
//! processes, and the `model` test must remain the only one that runs a core in this process.

mod model;
mod simulator;
