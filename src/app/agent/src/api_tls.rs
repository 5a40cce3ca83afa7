//! Startup of the API's TLS: the first CA, and the TCP listener.
//!
//! A node listens on the address of its own `--api`. Without that flag, it follows the cluster's
//! setting.

use super::AgentConfig;
use anyhow::Context;
use peer_api::Api;
use peer_api::server_tls::ServerNames;
use peer_api::tls_listener::{self, TlsServer};
use peer_core::io::FirstBoot;
use peer_core::work::WorkKind;
use peer_identity::certs;
use peer_io_util::task;
use peer_model::problem::{ConditionKind, NodeProblem};
use peer_model::record::{Key, Value};
use peer_model::trust::access::ApiCa;
use peer_model::trust::sealed::Sealed;
use peer_operations::agent_handle::AgentHandle;
use peer_operations::relay::Relay;
use std::collections::BTreeSet;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;
use tokio::net::TcpListener;
use tokio_util::sync::CancellationToken;
use tokio_util::task::AbortOnDropHandle;

const BIND_RETRY_INTERVAL: Duration = Duration::from_secs(5);

/// Adds the CA to the first records of a new cluster, unless a backup has provided one.
pub(super) fn add_ca(first_boot: &mut FirstBoot) -> anyhow::Result<()> {
    let values = &mut first_boot.initial_values;
    if values.iter().any(|(key, _)| *key == Key::ApiCa) {
        return Ok(());
    }

    // Initial values are in plaintext. The core seals them before it writes them.
    let ca = certs::new_ca(None, peer_io_util::clock::wall())?;
    let value = Value::ApiCa(ApiCa {
        cert_pem: ca.cert_pem,
        cross_signed_pem: ca.cross_signed_pem,
        key: Sealed(ca.key_pem.into_bytes()),
    });
    values.push((Key::ApiCa, value));
    Ok(())
}

/// Starts the TCP listener if it is configured. The returned server also serves the clients of
/// workers, so a node without a listener needs it too.
pub(super) async fn start(
    config: &AgentConfig,
    addr: SocketAddr,
    api: Arc<Api>,
    relay: Relay,
    agent: AgentHandle,
    stop: CancellationToken,
) -> anyhow::Result<Arc<TlsServer>> {
    let server = TlsServer::new(api);

    let all_addresses = match addr {
        SocketAddr::V4(_) => IpAddr::from(Ipv4Addr::UNSPECIFIED),
        SocketAddr::V6(_) => IpAddr::from(Ipv6Addr::UNSPECIFIED),
    };
    let listen_addr = config.api.unwrap_or(SocketAddr::new(all_addresses, 0));
    let listener = Listener {
        server: server.clone(),
        names: ServerNames {
            initial: server_names(config, addr, listen_addr),
            agent,
        },
        relay,
    };

    if config.api.is_some() {
        let socket = tls_listener::bind(listen_addr)
            .await
            .with_context(|| format!("--api tcp://{listen_addr}: cannot listen on this address"))?;
        task::spawn(listener.serve(socket, listen_addr));
    } else {
        task::spawn(stop.run_until_cancelled_owned(listener.follow_setting(all_addresses)));
    }
    Ok(server)
}

/// What serves the API on a TCP socket.
#[derive(Clone)]
struct Listener {
    server: Arc<TlsServer>,
    names: ServerNames,
    relay: Relay,
}

impl Listener {
    async fn serve(self, socket: TcpListener, addr: SocketAddr) {
        tracing::info!(
            api = %addr,
            "the API is listening on TCP; clients need a certificate (peer cert issue)"
        );
        self.server.listen(socket, self.names, self.relay).await;
    }

    /// Listens on `ip` and on the cluster's port, for as long as the cluster has one.
    async fn follow_setting(self, ip: IpAddr) {
        let agent = self.names.agent.clone();
        let mut setting = agent.subscribe(WorkKind::ApiPort, |query| query.api_port());

        let mut current = None;
        let mut _serving = None;
        while let Ok(port) = setting.next(None).await {
            if port == current {
                continue;
            }

            current = port;
            _serving = port.map(|port| {
                let serving = self.clone().bind_and_serve(SocketAddr::new(ip, port));
                AbortOnDropHandle::new(task::spawn(serving))
            });
            if port.is_none() {
                agent
                    .condition()
                    .problems()
                    .set(ConditionKind::ApiPortBlocked, None);
            }
        }
    }

    /// Waits until `addr` is free, and reports a problem until then.
    async fn bind_and_serve(self, addr: SocketAddr) {
        let problems = self.names.agent.condition().problems().clone();

        loop {
            let error = match tls_listener::bind(addr).await {
                Ok(socket) => {
                    problems.set(ConditionKind::ApiPortBlocked, None);
                    return self.serve(socket, addr).await;
                }
                Err(error) => error,
            };

            let problem = NodeProblem::error(
                ConditionKind::ApiPortBlocked,
                format!("cannot serve the API on port {}: {error}", addr.port()),
                "stop the process that uses the port, or select another with `peer cluster \
                 settings --api PORT`",
            );
            problems.set(ConditionKind::ApiPortBlocked, [problem]);
            tokio::time::sleep(BIND_RETRY_INTERVAL).await;
        }
    }
}

/// Returns the names and addresses for the certificate of a server that listens on `listen_addr`.
pub(super) fn server_names(
    config: &AgentConfig,
    addr: SocketAddr,
    listen_addr: SocketAddr,
) -> Vec<String> {
    let addrs = [addr.ip(), listen_addr.ip(), config.listen.ip()]
        .into_iter()
        .filter(|ip| !ip.is_unspecified());
    let mut names: BTreeSet<String> = addrs.map(|ip| ip.to_string()).collect();
    names.extend(["localhost", "127.0.0.1", "::1"].map(str::to_owned));

    // A certificate can contain only ASCII names.
    if config.hostname.is_ascii() {
        names.insert(config.hostname.clone());
    }

    names.into_iter().collect()
}
