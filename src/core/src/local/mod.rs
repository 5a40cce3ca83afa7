//! The local node: its tasks, their node ports and run permits, and its own description.

mod description;
mod node_ports;
mod permits;
mod tasks;

pub use description::LocalDescription;
pub use node_ports::{NodePortAllocator, Target, targets};
pub use permits::{PermitClient, PermitGrant};
pub use tasks::LocalTasks;
