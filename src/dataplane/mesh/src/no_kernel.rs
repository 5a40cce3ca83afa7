//! Stub of the kernel data plane for platforms without nftables. [`acquire`] always fails.

use super::{DataPlane, MeshEventSender, TunnelKind, TunnelOpener};
use peer_io_util::held_sockets::SocketHolder;
use peer_model::https::CertificateTable;
use peer_model::ids::{NodeId, TaskId};
use peer_routing::RouteTable;
use std::io;
use std::net::{IpAddr, Ipv4Addr};
use std::sync::Arc;
use tokio_util::sync::CancellationToken;

/// Node-wide settings for the nftables rules. Unused on this platform.
pub struct RuleConfig {
    /// The address on which ports are published, or `None` for all addresses.
    pub publish_on: Option<Ipv4Addr>,
    /// The replica at which this node starts each round robin.
    pub round_robin_offset: usize,
}

/// Exclusive access to the kernel data plane. Cannot be constructed on this platform.
pub enum KernelAccess {}

/// The kernel data plane. Cannot be constructed on this platform.
pub enum KernelDataPlane {}

/// The reason why this host cannot use the kernel data plane.
#[derive(Debug, thiserror::Error)]
pub enum AcquireError {
    /// The platform has no nftables.
    #[error("nftables is only available on Linux")]
    NotLinux,
}

/// Always fails, because nftables requires Linux.
pub async fn acquire(_: RuleConfig) -> Result<KernelAccess, AcquireError> {
    Err(AcquireError::NotLinux)
}

/// Returns false, because this platform has no nftables.
pub async fn docker_uses_nftables() -> bool {
    false
}

/// Does nothing, because no rules can exist on this platform.
pub async fn remove_stale_rules() {}

impl KernelDataPlane {
    /// Cannot be called, because no [`KernelAccess`] exists on this platform.
    pub async fn start(
        access: KernelAccess,
        _: IpAddr,
        _: SocketHolder,
        _: Arc<dyn TunnelOpener>,
        _: MeshEventSender,
        _: CancellationToken,
    ) -> io::Result<Self> {
        match access {}
    }
}

impl DataPlane for KernelDataPlane {
    fn apply(&self, _: u64, _: Arc<RouteTable>) {
        match *self {}
    }

    fn set_certificates(&self, _: Arc<CertificateTable>) {
        match *self {}
    }

    fn accept_edge_relay(
        &self,
        _: NodeId,
        _: peer_transport::SendStream,
        _: peer_transport::RecvStream,
    ) {
        match *self {}
    }

    fn await_drained(&self, _: TaskId, _: bool) {
        match *self {}
    }

    fn accept_tunnel(
        &self,
        _: TunnelKind,
        _: peer_transport::SendStream,
        _: peer_transport::RecvStream,
    ) {
        match *self {}
    }
}
