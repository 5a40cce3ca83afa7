//! Data plane of the routing mesh.
//!
//! A published port accepts connections on this node and forwards them to a replica on any node.
//! The core decides which replicas may receive traffic, and publishes them as the route table. The
//! data plane only applies that table.
//!
//! The rule "stop a task only after every node has stopped routing to it" depends on two
//! invariants:
//!
//! - [`MeshEvent::Applied`] is sent only when no connection that was routed with an older table is
//!   still connecting to its replica.
//! - [`MeshEvent::Drained`] is sent only when every connection through this node to the replica is
//!   closed or idle.
//!
//! There are two implementations of [`DataPlane`]:
//!
//! - [`kernel`] forwards with nftables rules, for the clients that the machine's `firewall` admits.
//! - `userspace` proxies TCP (`tcp`, `copy`, `proxy_protocol`), HTTP (`http`) and UDP (`udp`,
//!   `udp_framing`) on the sockets that `listeners` opens. `routing`, `load_balancer` and `retry`
//!   select a replica, and `connector` reaches it, through a `tunnel` (`tunnel_stream`) if it is on
//!   another node. `traffic` counts the results during a canary release. `https` is the edge: it
//!   serves the routes on the HTTP and HTTPS ports, also beside the kernel data plane. `stack`
//!   lists the layers that an HTTP request passes.
//!
//! Both report their state with the types in `view`.
//!
//! # Terms
//!
//! The glossary in `ARCHITECTURE.md` defines the common terms.
//!
//! - The **route table** lists the **backends** of each published port: the replicas that are
//!   **routable**, so that they may receive new connections.
//! - A **frontend** is a published port, or the destination of HTTP routes. It selects backends.
//! - A **target** is the port inside a container, or the address at which this node reaches that
//!   port.
//! - A deregistered replica **drains** until its open connections are closed or idle, and is
//!   stopped only then.
//! - The kernel reaches a replica on another node at its **ingress address** on the ingress
//!   network. With **direct ports**, it uses the published port on that node's own address, and
//!   that node is a **direct peer**. The userspace data plane opens a **tunnel**, a QUIC stream to
//!   the other agent.
//! - A **range** is a long run of consecutive published ports, which only the kernel forwards.
//! - An **HTTP-aware** port balances each request, and not each connection.
//! - A **private** port has the option `listen` or `allow`. Only the userspace proxy serves it.
//! - A **flow** is the UDP traffic of one client.
//! - A port is **blocked** if this node cannot open it, for example because another program uses
//!   it.
//! - During a canary release, the **canary** replicas run a new revision beside the **stable**
//!   ones. A port then has a **split**, which gives the canary replicas a fixed share of its
//!   traffic.

#![allow(
    clippy::disallowed_methods,
    clippy::disallowed_types,
    reason = "this crate performs I/O"
)]

mod client_end;
mod connection_limits;
mod connector;
mod copy;
#[cfg(target_os = "linux")]
pub mod firewall;
#[cfg(feature = "fuzz")]
pub mod fuzz;
mod http;
mod https;
#[cfg(target_os = "linux")]
pub mod kernel;
#[cfg(not(target_os = "linux"))]
#[path = "no_kernel.rs"]
pub mod kernel;
mod listeners;
mod load_balancer;
mod local_connect;
mod proxy_protocol;
mod retry;
mod routing;
mod stack;
mod stream;
mod swarm_flows;
#[cfg(target_os = "linux")]
mod swarm_rules;
#[cfg(not(target_os = "linux"))]
#[path = "no_swarm_rules.rs"]
mod swarm_rules;
mod tcp;
#[cfg(test)]
mod tests;
mod threads;
mod traffic;
mod traffic_report;
mod tunnel;
mod tunnel_stream;
#[cfg(all(test, target_os = "linux"))]
mod tunnel_tests;
mod udp;
mod udp_framing;
mod upload_watch;
mod userspace;
mod view;

pub use copy::{configure_socket, limit_unsent_bytes};
pub use https::flush_access_log;
pub use tunnel::{TUNNEL_TIMEOUT, TunnelFuture, TunnelKind, TunnelOpener};
pub use userspace::UserspaceDataPlane;
pub use view::{Guard, MeshView, PortTotals, PortView, ReplicaState, ReplicaView, RouteStats};

use futures_util::future::BoxFuture;
use peer_model::https::CertificateTable;
use peer_model::ids::{NodeId, TaskId};
use peer_model::problem::NodeProblem;
use peer_routing::MeshEvent;
use peer_routing::RouteTable;
use std::sync::Arc;

/// The agent's interface to a data plane. Commands do not block; their results arrive as
/// [`MeshEvent`]s.
pub trait DataPlane: Send + Sync {
    /// Switches to `table`, and sends [`MeshEvent::Applied`] when it is active.
    fn apply(&self, version: u64, table: Arc<RouteTable>);

    /// Uses the certificates of `table` from the next handshake on. The first call must precede the
    /// first table with a route, so that no client is refused for lack of a certificate.
    fn set_certificates(&self, table: Arc<CertificateTable>);

    /// Sends [`MeshEvent::Drained`] when all connections through this node to `task` are closed or
    /// idle. `deregistered_everywhere` is true if no node routes new connections to the task.
    fn await_drained(&self, task: TaskId, deregistered_everywhere: bool);

    /// Serves a tunnel that another node opened to a local replica. The caller has already read the
    /// first byte, which encodes `kind`.
    fn accept_tunnel(
        &self,
        kind: TunnelKind,
        send: peer_transport::SendStream,
        recv: peer_transport::RecvStream,
    );

    /// Serves a client's TLS connection that `worker` relays. The caller has authenticated that
    /// node, and has already read the stream's first byte.
    fn accept_edge_relay(
        &self,
        worker: NodeId,
        send: peer_transport::SendStream,
        recv: peer_transport::RecvStream,
    );

    /// Returns the current ports, replicas and counters of this node's data plane.
    fn view(&self) -> MeshView {
        MeshView::default()
    }

    /// Returns the routes of [`Self::view`], without its cost of listing the kernel's connections.
    fn route_stats(&self) -> Vec<RouteStats> {
        Vec::new()
    }

    /// Returns the routes that are not served, because a proxy ends TLS and is not trusted.
    fn redirect_loops(&self) -> Vec<NodeProblem> {
        Vec::new()
    }

    /// Closes all sockets permanently, also the network daemon's copies, so that clients try another
    /// node. HTTP connections close between requests, and a request that waits for a replica gets
    /// an error response. Called as soon as this node is removed.
    fn stop_listening(&self) {}

    /// Shuts down gracefully. Stops accepting connections, closes HTTP connections between
    /// requests, and waits a bounded time for traffic in progress. If the network daemon holds the
    /// sockets, new clients wait for the next agent.
    fn close(&self) -> BoxFuture<'static, ()> {
        Box::pin(std::future::ready(()))
    }

    /// Removes all state that would outlive the process, such as nftables rules. Called when this
    /// node leaves the cluster.
    fn uninstall(&self) -> BoxFuture<'static, ()> {
        Box::pin(std::future::ready(()))
    }
}

/// The channel on which a data plane sends its events.
pub type MeshEventSender = tokio::sync::mpsc::Sender<MeshEvent>;
