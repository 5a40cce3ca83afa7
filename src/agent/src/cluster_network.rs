//! Startup of this node's part of the cluster network.

use super::options::{AgentConfig, EngineChoice};
use peer_core::io::NetworkEvent;
use peer_model::ids::NodeId;
use peer_model::network::{NetworkSupport, NodeNetwork};
use peer_netd::{RouterConfig, RouterHandle, Unavailable};
use std::net::SocketAddr;
use tokio::sync::mpsc;
use tokio_util::sync::CancellationToken;

/// The reason why this node does not take part in the cluster network.
#[derive(Debug, thiserror::Error)]
enum UnavailableReason {
    #[error("the built-in engine has no networks")]
    DemoEngine,
    #[error("the node advertises a loopback address")]
    Loopback,
    #[error(transparent)]
    Router(#[from] Unavailable),
}

/// Connects to this node's router. If the node cannot have one, logs once what will not work.
pub async fn start(
    config: &AgentConfig,
    (node, advertise): (NodeId, SocketAddr),
    accepts_ingress: bool,
    events: mpsc::Sender<NetworkEvent>,
    stop: CancellationToken,
) -> (Option<RouterHandle>, NetworkSupport) {
    let started = if config.engine == EngineChoice::Demo {
        Err(UnavailableReason::DemoEngine)
    } else if advertise.ip().is_loopback() {
        // Several agents may share this machine and its engine, as in the demo.
        Err(UnavailableReason::Loopback)
    } else {
        let config = RouterConfig { data_dir: config.data_dir.clone(), listen: config.listen, advertise, node };
        RouterHandle::start(config, events, stop).await.map_err(UnavailableReason::from)
    };
    match started {
        Ok(router) => {
            let network = NodeNetwork { public_key: router.public_key(), accepts_ingress, routes: router.routes() };
            (Some(router), NetworkSupport::Available(network))
        }
        Err(reason) => {
            let effect = "containers reach only containers on this node, and services have no virtual IPs";
            tracing::info!(%reason, "the cluster network is unavailable: {effect}; published ports work");
            (None, NetworkSupport::Unavailable(reason.to_string()))
        }
    }
}
