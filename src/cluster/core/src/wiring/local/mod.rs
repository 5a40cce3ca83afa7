//! The state of the local node: its tasks, the permits and keys that they need to run, and the
//! facts that the node reports about itself, such as its resources and its free disk space.

mod description;
mod disk_pressure;
mod permits;
mod served_ports;
mod task_keys;
mod tasks;

pub use description::LocalDescription;
pub use disk_pressure::DiskMonitor;
pub use permits::{PermitClient, PermitGrant};
pub use tasks::LocalTasks;
