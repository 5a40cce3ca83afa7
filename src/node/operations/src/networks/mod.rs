//! Checks of the cluster network. [`probe`] tests the paths from one node, and [`check`] combines
//! the results of all nodes.

pub mod check;
pub mod probe;
