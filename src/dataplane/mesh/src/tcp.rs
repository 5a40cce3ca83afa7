//! Userspace proxy for the connections of a plain TCP port.

use super::copy::{
    IDLE_TIMEOUT, close_gracefully, copy_with_timeout, cork_until_close, reset_on_close,
};
use super::http::ProxyContext;
use super::local_connect::CONNECT_TIMEOUT;
use super::proxy_protocol;
use super::retry::Attempts;
use super::routing::{RoutingState, Selection, TrackedConnection};
use super::stream::MeshStream;
use super::traffic::{TaskCounters, WatchedReplica};
use super::tunnel::TunnelKind;
use peer_model::spec::PortOptions;
use peer_routing::{Backend, Port};
use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use tokio::io::AsyncWriteExt;
use tokio::net::TcpStream;
use tokio::time::timeout;
use tokio_util::task::task_tracker::TaskTrackerToken;

/// Proxies the connection of the client at `from` to a replica, and tries others if it is
/// unreachable. `to` is the address to which the client connected.
///
/// `connecting` delays a graceful shutdown until the connection has a replica. From then on, its
/// traffic does.
pub async fn proxy_connection(
    mut client: TcpStream,
    port: Port,
    from: SocketAddr,
    to: SocketAddr,
    context: &ProxyContext,
    connecting: TaskTrackerToken,
) {
    let routing = &context.routing;
    let mut attempts = Attempts::new();

    while let Some(Selection {
        backend,
        options,
        connection,
        connect_guard,
        traffic,
    }) = attempts.next(routing, port, from.ip()).await
    {
        // The futures are boxed because they are large. An idle connection should not keep the
        // memory that connecting needs.
        let connected = Box::pin(connect_replica(context, &backend, &options, &client, from)).await;
        if let Some(traffic) = &traffic {
            traffic.record_connection(connected.as_ref().err());
        }

        match connected {
            Ok(mut replica) => {
                drop(connect_guard);
                drop(attempts);
                drop(connecting);
                Box::pin(transfer(
                    routing,
                    &backend,
                    &connection,
                    &mut client,
                    &mut replica,
                    traffic,
                    routing.wait_until_denied(port, from.ip(), to.ip()),
                ))
                .await;
                return;
            }
            Err(error) => {
                tracing::debug!(
                    port = port.1,
                    task = %backend.task,
                    %error,
                    "a replica could not be reached; trying another"
                );
            }
        }

        routing.record_replica_failure(port, backend.task);
        attempts.record_failure(backend.task);
    }

    // No replica is reachable. A reset makes the client fail immediately.
    routing.record_client_failure(port);
    reset_on_close(&client);
}

/// Connects to `backend` for the client at `from`. Sends a PROXY protocol header if the port uses
/// that protocol.
async fn connect_replica(
    context: &ProxyContext,
    backend: &Backend,
    options: &PortOptions,
    client: &TcpStream,
    from: SocketAddr,
) -> io::Result<MeshStream> {
    let has_data = options.proxy_protocol.is_some() || has_pending_data(client);
    let connector = &context.connector;
    let mut replica =
        Box::pin(connector.connect(backend, TunnelKind::Connection, has_data)).await?;

    if let Some(version) = options.proxy_protocol {
        let header = proxy_protocol::encode(version, from, canonical(client.local_addr()?));
        timeout(CONNECT_TIMEOUT, replica.write_all(&header)).await??;
    }

    Ok(replica)
}

/// Copies in both directions. If that fails, the replica's node goes down or `denied` completes,
/// both sides are reset, so that truncated data does not look complete.
async fn transfer(
    routing: &RoutingState,
    backend: &Backend,
    connection: &TrackedConnection,
    client: &mut TcpStream,
    replica: &mut MeshStream,
    traffic: Option<Arc<TaskCounters>>,
    denied: impl Future<Output = ()>,
) {
    // Reset by default until the copy succeeds, because the agent may exit during the transfer.
    reset_on_close(client);
    replica.reset_on_close();

    let copied = tokio::select! {
        biased;
        () = denied => Err(io::ErrorKind::PermissionDenied.into()),
        // A tunnel is slow to detect a dead node, so also watch the membership state.
        () = routing.wait_for_node_down(backend) => Err(io::ErrorKind::NotConnected.into()),
        copied = copy_with_timeout(
            connection,
            &mut *client,
            WatchedReplica::new(&mut *replica, traffic),
            IDLE_TIMEOUT,
            |client| cork_until_close(client),
        ) => copied,
    };

    if copied.is_err() {
        return;
    }

    close_gracefully(client);
    if let MeshStream::Tcp(stream) = &*replica {
        close_gracefully(stream);
    }
}

/// Returns true if the client has already sent data.
fn has_pending_data(client: &TcpStream) -> bool {
    socket2::SockRef::from(client)
        .peek(&mut [std::mem::MaybeUninit::uninit()])
        .is_ok_and(|count| count > 0)
}

/// Converts an IPv4-mapped IPv6 address, as a dual-stack listener reports it, to the IPv4 address
/// that replicas expect.
pub fn canonical(addr: SocketAddr) -> SocketAddr {
    SocketAddr::new(addr.ip().to_canonical(), addr.port())
}
