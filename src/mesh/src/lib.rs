//! The data plane: a published port answers on this node and reaches every routable replica. It follows the route
//! table that the core publishes and decides nothing about who is in it.
//!
//! The law, which "stop only what nobody routes to" rests on: [`MeshEvent::Applied`] is said only when no connection
//! picked by an older table is still on its way to its replica, and [`MeshEvent::Drained`] only when no connection
//! through this node to the replica carries anything any more.

#![allow(clippy::disallowed_methods, clippy::disallowed_types)]

mod copy;
mod datagrams;
#[cfg(feature = "fuzz")]
pub mod fuzz;
mod http;
#[cfg(target_os = "linux")]
pub mod kernel;
#[cfg(not(target_os = "linux"))]
#[path = "no_kernel.rs"]
pub mod kernel;
mod pick;
mod proxy;
mod proxy_header;
mod reach;
mod table;
#[cfg(test)]
mod tests;
mod tunnel;
mod udp;
mod view;

pub use copy::tune;
pub use proxy::Userspace;
pub use tunnel::{Kind as TunnelKind, TUNNEL_TIMEOUT, TunnelFuture, Tunnels};
pub use view::{PortView, ReplicaState, ReplicaView, Totals, View};

use futures_util::future::BoxFuture;
use peer_model::ids::{NodeId, TaskId};
use peer_routing::MeshEvent;
use peer_routing::RouteTable;
use std::sync::Arc;

/// What the agent asks of a data plane; none of it blocks. Answers come as [`MeshEvent`]s.
pub trait DataPlane: Send + Sync {
    /// Follow this table from now on; say so when it is in force.
    fn apply(&self, version: u64, table: Arc<RouteTable>);
    /// Say so when the task's connections through this node have ended, or have been quiet for a while. `everywhere`:
    /// no node leads new ones to it any more.
    fn await_drained(&self, task: TaskId, everywhere: bool);
    /// Another node has opened a stream to one of our replicas; its first byte, which told the kind, has been read.
    fn accept(&self, kind: TunnelKind, from: NodeId, send: quinn::SendStream, recv: quinn::RecvStream);
    /// What it does on this node, as it really has it.
    fn view(&self) -> View {
        View::default()
    }
    /// The agent stops: take nothing new, end what can be ended at a boundary, and let what is under way end, for a
    /// bounded time.
    fn close(&self) -> BoxFuture<'static, ()> {
        Box::pin(std::future::ready(()))
    }
    /// This node is no member any more: nothing that would outlive the process is to stay.
    fn retire(&self) -> BoxFuture<'static, ()> {
        Box::pin(std::future::ready(()))
    }
}

/// Where a data plane's events go.
pub type Events = tokio::sync::mpsc::Sender<MeshEvent>;
