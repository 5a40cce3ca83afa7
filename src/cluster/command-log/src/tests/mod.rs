//! Tests of whole clusters of logs.

mod barriers;
mod catch_up;
mod commands;
mod formats;
mod harness;
mod hostile;
mod random_faults;
mod recovery;
mod replication;
