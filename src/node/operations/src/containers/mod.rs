//! Connections to the container of any task, and to its ports.
//!
//! [`route`] lists the engine's routes that work across nodes, and `stream` carries such a request
//! to the task's node. `forward_stream` does the same for the connections of `peer port-forward`.
//! [`client_processes`] ends what a revoked client has started.

pub mod client_processes;
mod forward_copy;
mod forward_stream;
mod inspect;
pub mod route;
mod stream;

pub use forward_copy::copy_both_ways;
pub use forward_stream::{ForwardError, ForwardService, MAX_FORWARDS, PortFailure, TaskPort};
pub use inspect::{InspectedContainer, RESPONSE_TIMEOUT, inspect};
pub use stream::{
    ConnectError, ContainerNodes, ContainerService, Duplex, EngineConnection, TaskEngine,
};
