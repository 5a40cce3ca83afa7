//! The task of one UDP flow. It selects a replica and relays the datagrams in both directions.
//!
//! A replica on another node is reached through a [tunnel](crate::tunnel). If the replica is
//! deregistered, the flow ends as soon as it is idle.

use super::FlowKey;
use super::limits::{FlowSlot, QueuedDatagram};
use super::listener::Listener;
use crate::http::ProxyContext;
use crate::retry::{MAX_ATTEMPTS, REPLICA_WAIT_TIMEOUT};
use crate::routing::{DRAIN_IDLE_TIME, RoutingState, Selection, TrackedConnection};
use crate::stream::MeshStream;
use crate::tunnel::TunnelKind;
use crate::udp_framing::{self, REPLIED_TIMEOUT, UNREPLIED_TIMEOUT};
use parking_lot::{Mutex, MutexGuard};
use peer_routing::{Backend, BackendAddress, Port};
use std::io;
use std::net::SocketAddr;
use std::sync::atomic::Ordering;
use std::time::Duration;
use tokio::net::UdpSocket;
use tokio::sync::mpsc;
use tokio::time::{Instant, timeout_at};

/// Proxies one client's flow to a replica. Tries another replica if one fails before its first
/// reply.
pub(super) async fn proxy_flow(
    listener: &Listener,
    key: FlowKey,
    mut queue: mpsc::Receiver<QueuedDatagram>,
    port: Port,
    context: &ProxyContext,
    slot: &FlowSlot,
) {
    let routing = &context.routing;
    let deadline = Instant::now() + REPLICA_WAIT_TIMEOUT;
    let flow = Flow {
        listener,
        key,
        slot,
        last_sent: Mutex::default(),
    };
    let mut tried = Vec::new();
    let mut attempts = 0;

    while attempts < MAX_ATTEMPTS {
        // Subscribe before reading the table, so that no update is missed.
        let table_changed = routing.next_table_change();
        let Some(Selection {
            backend,
            connection,
            connect_guard,
            ..
        }) = routing.select(port, key.client.ip(), &tried)
        else {
            // No replica is left. With the next table, try all of them again.
            if timeout_at(deadline, table_changed).await.is_err() {
                break;
            }
            tried.clear();
            continue;
        };

        attempts += 1;
        let result = match Upstream::connect(&backend, context).await {
            Ok(upstream) => {
                // While this flow was connecting, the guard kept newer route tables from being
                // reported as applied, so that its replica was not stopped.
                drop(connect_guard);
                tokio::select! {
                    result = flow.relay(&mut queue, &connection, upstream) => result,
                    result = watch_replica(routing, port, &backend, &connection) => result,
                }
            }
            Err(error) => Err(error),
        };
        let Err(error) = result else {
            return;
        };

        // The client's next datagram starts a new flow, which selects a replica again.
        if slot.replied.load(Ordering::Relaxed) {
            return;
        }

        tracing::debug!(
            port = port.1,
            task = %backend.task,
            %error,
            "a replica could not be reached; trying another"
        );
        routing.record_replica_failure(port, backend.task);
        tried.push(backend.task);
    }

    // No replica could serve the client.
    routing.record_client_failure(port);
}

/// Completes when a flow must leave `backend`. Fails if that is because the replica is gone.
async fn watch_replica(
    routing: &RoutingState,
    port: Port,
    backend: &Backend,
    connection: &TrackedConnection,
) -> io::Result<()> {
    let (protocol, _) = port;
    let target = (protocol, backend.target);
    let is_local = matches!(backend.address, BackendAddress::Local(_));

    tokio::select! {
        // End an idle flow to a deregistered replica, so that the client's next datagram goes to a
        // routable one.
        () = wait_until_deregistered_and_idle(routing, port, backend, connection) => Ok(()),
        () = routing.wait_for_node_down(backend) => Err(io::ErrorKind::NotConnected.into()),
        () = routing.wait_for_local_removal(backend.task, target), if is_local => {
            Err(io::ErrorKind::NotConnected.into())
        }
    }
}

/// Completes when `backend` is deregistered and the flow has been idle for [`DRAIN_IDLE_TIME`].
async fn wait_until_deregistered_and_idle(
    routing: &RoutingState,
    port: Port,
    backend: &Backend,
    connection: &TrackedConnection,
) {
    loop {
        let table_changed = routing.next_table_change();
        if !routing.is_routable(port, backend.task) {
            return udp_framing::wait_until_idle(connection, || DRAIN_IDLE_TIME).await;
        }
        table_changed.await;
    }
}

/// The path from a flow to its replica.
enum Upstream {
    Local(UdpSocket),
    /// A tunnel that carries framed datagrams.
    Remote(MeshStream),
}

impl Upstream {
    async fn connect(backend: &Backend, context: &ProxyContext) -> io::Result<Self> {
        match backend.address {
            BackendAddress::Local(ip) => {
                let socket = udp_framing::connect(SocketAddr::new(ip, backend.target)).await?;
                Ok(Self::Local(socket))
            }
            BackendAddress::Remote { .. } => {
                // `true` is `has_data`: the flow has a datagram to write immediately.
                let connect = context
                    .connector
                    .connect(backend, TunnelKind::Datagrams, true);
                Ok(Self::Remote(connect.await?))
            }
        }
    }
}

/// The state of a flow that is kept when it moves to another replica.
struct Flow<'a> {
    listener: &'a Listener,
    key: FlowKey,
    /// The flow's place within the limit on all flows. It records activity and the first reply.
    slot: &'a FlowSlot,
    /// The last datagram sent, kept until the first reply so that it can be resent to another
    /// replica.
    last_sent: Mutex<Option<Vec<u8>>>,
}

impl Flow<'_> {
    /// Relays datagrams until the flow times out or the port is closed. An error means that the
    /// replica or its tunnel failed.
    async fn relay(
        &self,
        queue: &mut mpsc::Receiver<QueuedDatagram>,
        connection: &TrackedConnection,
        upstream: Upstream,
    ) -> io::Result<()> {
        connection.touch();
        // If an earlier replica failed before it replied, its last datagram is sent again.
        let mut resend = self.last_sent().take();
        let timed_out = udp_framing::wait_until_idle(connection, || self.idle_timeout());

        match upstream {
            Upstream::Local(socket) => {
                let to_replica = async {
                    while let Some(datagram) = next_datagram(&mut resend, queue).await {
                        self.record_sent(connection, &datagram);
                        socket.send(&datagram).await?;
                    }
                    Ok(())
                };
                let to_client = async {
                    loop {
                        udp_framing::receive(&socket, |reply| self.reply(connection, reply))
                            .await?;
                    }
                };

                tokio::select! {
                    result = to_replica => result,
                    result = to_client => result,
                    () = timed_out => Ok(()),
                }
            }
            Upstream::Remote(replica) => {
                let (mut reader, mut writer) = tokio::io::split(replica);
                let to_replica = async {
                    while let Some(datagram) = next_datagram(&mut resend, queue).await {
                        self.record_sent(connection, &datagram);
                        udp_framing::write_frame(&mut writer, &datagram).await?;
                    }
                    Ok(())
                };
                let to_client = async {
                    let mut datagram = Vec::new();
                    while udp_framing::read_frame(&mut reader, &mut datagram).await? {
                        self.reply(connection, &datagram);
                    }
                    Err(io::ErrorKind::UnexpectedEof.into())
                };

                tokio::select! {
                    result = to_replica => result,
                    result = to_client => result,
                    () = timed_out => Ok(()),
                }
            }
        }
    }

    /// Records that `datagram` is about to be sent to the replica.
    fn record_sent(&self, connection: &TrackedConnection, datagram: &[u8]) {
        self.slot.touch();
        connection.touch();
        connection.record_sent(datagram.len());

        let may_be_resent = !self.slot.replied.load(Ordering::Relaxed);
        *self.last_sent() = may_be_resent.then(|| datagram.to_vec());
    }

    /// Records a datagram from the replica, and sends it to the client.
    fn reply(&self, connection: &TrackedConnection, datagram: &[u8]) {
        self.slot.replied.store(true, Ordering::Relaxed);
        self.slot.touch();
        connection.touch();
        connection.record_received(datagram.len());

        self.listener.send_reply(self.key, datagram);
    }

    fn idle_timeout(&self) -> Duration {
        if self.slot.replied.load(Ordering::Relaxed) {
            REPLIED_TIMEOUT
        } else {
            UNREPLIED_TIMEOUT
        }
    }

    fn last_sent(&self) -> MutexGuard<'_, Option<Vec<u8>>> {
        self.last_sent.lock()
    }
}

/// Returns the next datagram to forward. A datagram that another replica refused comes first.
async fn next_datagram(
    resend: &mut Option<Vec<u8>>,
    queue: &mut mpsc::Receiver<QueuedDatagram>,
) -> Option<Vec<u8>> {
    match resend.take() {
        Some(resend) => Some(resend),
        None => queue.recv().await.map(|queued| queued.datagram),
    }
}
