//! Startup of this node's part of the cluster network, and the removal of its bridges when the node
//! leaves.
//!
//! Each network is a bridge of the local engine. The node's router, which a separate daemon
//! manages, connects those bridges to other nodes.

use super::StartError;
use super::options::{AgentConfig, EngineChoice};
use peer_core::io::NetworkEvent;
use peer_engine::Bridges;
use peer_engine::docker::networks::Router;
use peer_identity::Identity;
use peer_model::networks::{Attachments, NetworkSupport, NodeNetwork};
use peer_netd::{RouterConfig, RouterHandle, Unavailable};
use std::net::SocketAddr;
use std::time::Duration;
use tokio::sync::mpsc;
use tokio_util::sync::CancellationToken;

/// The directory, within the data directory, for the `resolv.conf` files of containers.
const RESOLV_CONF_DIR: &str = "resolv-conf";
/// How long a node that leaves the cluster waits for the engine to remove its bridges.
const REMOVE_BRIDGES_TIMEOUT: Duration = Duration::from_secs(120);

/// The reason why this node does not take part in the cluster network.
#[derive(Debug, thiserror::Error)]
enum UnavailableReason {
    #[error("the built-in engine has no networks")]
    DemoEngine,
    #[error("the node advertises a loopback address")]
    Loopback,
    #[error("the engine is rootless or runs in another network namespace than the agent")]
    ForeignEngine,
    #[error(transparent)]
    Router(#[from] Unavailable),
}

/// Connects to this node's router. If the node cannot have one, returns `None` with the reason, and
/// logs once what will not work.
///
/// Fails if the node had a router and cannot start it now.
pub async fn start(
    config: &AgentConfig,
    identity: &Identity,
    advertise: SocketAddr,
    accepts_ingress: bool,
    events: mpsc::Sender<NetworkEvent>,
    stop: CancellationToken,
) -> Result<(Option<RouterHandle>, NetworkSupport), StartError> {
    let started = if config.engine == EngineChoice::Demo {
        Err(UnavailableReason::DemoEngine)
    } else if advertise.ip().is_loopback() {
        // Several agents may share this machine and its engine, as in the demo.
        Err(UnavailableReason::Loopback)
    } else if is_in_another_namespace(&config.engine).await == Some(true) {
        Err(UnavailableReason::ForeignEngine)
    } else {
        let config = RouterConfig {
            data_dir: config.data_dir.clone(),
            listen: config.listen,
            advertise,
            node: identity.node(),
            accepts_ingress,
        };
        RouterHandle::start(config, identity.wireguard_key(), events, stop)
            .await
            .map_err(UnavailableReason::from)
    };

    match started {
        Ok(router) => {
            let network = NodeNetwork {
                public_key: router.public_key(),
                accepts_ingress,
                routes: router.routes(),
            };
            Ok((Some(router), NetworkSupport::Available(network)))
        }
        Err(UnavailableReason::Router(reason @ Unavailable::RestartFailed(_))) => Err(StartError {
            reason: reason.to_string(),
            hint: "start the agent again; to run it without the cluster network, delete \
                   network.sock in its data directory",
        }),
        Err(reason) => {
            // An earlier agent with other options may have started a daemon.
            peer_netd::uninstall(&config.data_dir).await;

            tracing::info!(
                %reason,
                "the cluster network is unavailable: containers reach only containers on this \
                 node, and services have no virtual IPs; published ports work, but those that \
                 the agent proxies refuse connections while it restarts"
            );
            Ok((None, NetworkSupport::Unavailable(reason.to_string())))
        }
    }
}

/// Connects the engine's bridges to the router. Returns the reports of standalone containers.
pub fn start_bridges(
    config: &AgentConfig,
    bridges: Option<&Bridges>,
    router: Option<RouterHandle>,
    stop: CancellationToken,
) -> mpsc::Receiver<Attachments> {
    let router = router.map(|router| Router {
        connect: Box::new(move |network| {
            let router = router.clone();
            Box::pin(async move { Ok(router.connect(network).await?) })
        }),
        resolv_conf_dir: config.data_dir.join(RESOLV_CONF_DIR),
    });

    let (sink, reports) = mpsc::channel(1);
    if let Some(bridges) = bridges {
        bridges.start(router, sink, stop);
    }
    reports
}

/// Removes the cluster's bridges from the engine of a node that leaves. Failures are only logged.
pub async fn remove_bridges(bridges: &Bridges) {
    let reason = match tokio::time::timeout(REMOVE_BRIDGES_TIMEOUT, bridges.remove_all()).await {
        Ok(Ok(())) => return,
        Ok(Err(error)) => error.to_string(),
        Err(elapsed) => elapsed.to_string(),
    };

    tracing::warn!(
        reason,
        "cannot remove the cluster's networks: run docker network prune --filter label=peer.network"
    );
}

/// Returns true if the engine's bridges are in another network namespace, where the router cannot
/// reach them. Returns `None` if the engine is not running or its process is not visible.
async fn is_in_another_namespace(engine: &EngineChoice) -> Option<bool> {
    let EngineChoice::Docker(socket) = engine else {
        return None;
    };

    let connection = peer_io_util::engine_socket::connect(socket).await.ok()?;
    let pid = connection.peer_cred().ok()?.pid()?;

    // Only the engine's own process counts. The socket may belong to a proxy or to systemd.
    let name = std::fs::read_to_string(format!("/proc/{pid}/comm")).ok()?;
    if name.trim() != "dockerd" {
        return Some(false);
    }

    let engine_namespace = std::fs::read_link(format!("/proc/{pid}/ns/net")).ok()?;
    let own_namespace = std::fs::read_link("/proc/thread-self/ns/net").ok()?;
    Some(engine_namespace != own_namespace)
}
