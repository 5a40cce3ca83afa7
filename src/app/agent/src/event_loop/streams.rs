//! Dispatch of the streams that other agents open. They never reach the core.

use super::EventLoop;
use peer_api::tls_listener::TlsServer;
use peer_mesh::TunnelKind;
use peer_model::ids::NodeId;
use peer_model::trust::Role;
use peer_operations::containers::{ContainerService, ForwardService};
use peer_operations::logs::LogService;
use peer_operations::networks::probe::ProbeService;
use peer_operations::node_stats::NodeStats;
use peer_operations::volumes::VolumeService;
use peer_transport::stream::{self, StreamError, StreamKind};
use std::sync::Arc;
use tokio::runtime::Handle;

/// The handlers of the streams that other agents open, except for the mesh's tunnels.
#[derive(Clone)]
pub struct StreamHandlers {
    /// The runtime of all handlers, including the mesh's.
    pub runtime: Handle,
    pub logs: LogService,
    pub crashes: peer_operations::crashes::CrashService,
    pub node_stats: NodeStats,
    pub probes: ProbeService,
    pub doctor: peer_operations::doctor::DoctorService,
    pub refusals: peer_operations::refusals::RefusalService,
    pub volumes: VolumeService,
    pub images: Arc<peer_operations::images::ImageService>,
    pub containers: ContainerService,
    pub forwards: ForwardService,
    pub api: Arc<TlsServer>,
}

impl EventLoop {
    /// Passes an incoming stream to the handler that its first byte selects. A worker may open only
    /// the mesh's tunnels, relay streams and image streams.
    pub(super) fn dispatch_stream(
        &self,
        from: NodeId,
        send: peer_transport::SendStream,
        mut recv: peer_transport::RecvStream,
    ) {
        let StreamHandlers {
            runtime,
            containers,
            forwards,
            logs,
            crashes,
            node_stats,
            probes,
            doctor,
            refusals,
            volumes,
            images,
            api,
        } = self.drivers.streams.clone();
        let mesh = self.drivers.mesh.clone();
        let net = self.drivers.net.clone();
        let is_full = self.core.query().role(from) == Role::Full;

        runtime.spawn(async move {
            let kind = match stream::accept(&send, &mut recv, peer_mesh::TUNNEL_TIMEOUT).await {
                Ok(kind) => kind,
                Err(StreamError::UnknownKind(byte)) => {
                    tracing::debug!(%from, byte, "ignoring a stream of an unknown kind");
                    return;
                }
                // The stream was closed or timed out before its first byte.
                Err(_) => return,
            };
            if !is_full && !kind.is_open_to_workers() {
                tracing::debug!(%from, ?kind, "ignoring a stream that a worker may not open");
                return;
            }

            // The large futures are boxed, so that the tasks of all other streams stay small.
            match kind {
                StreamKind::MeshConnection => {
                    mesh.accept_tunnel(TunnelKind::Connection, send, recv)
                }
                StreamKind::MeshRequests => mesh.accept_tunnel(TunnelKind::Requests, send, recv),
                StreamKind::MeshDatagrams => mesh.accept_tunnel(TunnelKind::Datagrams, send, recv),
                StreamKind::EdgeRelay => mesh.accept_edge_relay(from, send, recv),
                StreamKind::Logs | StreamKind::LogSearch => logs.serve(kind, send, recv).await,
                StreamKind::Crashes => crashes.serve(send, recv).await,
                StreamKind::Stats => node_stats.serve(send, recv).await,
                StreamKind::Probe => probes.serve(send, recv).await,
                StreamKind::Doctor => doctor.serve(send, recv).await,
                StreamKind::Refusals => refusals.serve(send, recv).await,
                StreamKind::Volumes => volumes.serve(send, recv).await,
                StreamKind::Containers => Box::pin(containers.serve(from, send, recv)).await,
                StreamKind::Forward => Box::pin(forwards.serve(from, send, recv)).await,
                StreamKind::Images => Box::pin(images.serve(from, is_full, send, recv)).await,
                StreamKind::Relay => {
                    if let Some(addr) = net.remote_addr(from) {
                        Box::pin(api.serve_relay(from, addr.ip(), send, recv)).await;
                    }
                }
            }
        });
    }
}
