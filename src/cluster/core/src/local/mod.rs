//! The local node: its tasks, their run permits, its description and its disk pressure.

mod binding_check;
mod description;
mod disk_pressure;
mod key_requests;
mod permits;
mod served_ports;
mod task_keys;
mod tasks;

pub use binding_check::{BARRIER_TOKEN, BindingCheck};
pub use description::LocalDescription;
pub use disk_pressure::DiskMonitor;
pub use key_requests::KeyRequests;
pub use permits::{PermitClient, PermitGrant};
pub use tasks::LocalTasks;
