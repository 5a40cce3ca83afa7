//! Startup of the API's TLS: the first CA, and the TCP listener (`--api`).

use super::AgentConfig;
use peer_api::Api;
use peer_api::relay::Relay;
use peer_api::server_tls::ServerNames;
use peer_api::tls_listener::{self, TlsServer};
use peer_core::io::FirstBoot;
use peer_identity::certs;
use peer_io_util::task;
use peer_model::record::{Key, Value};
use peer_model::trust::access::ApiCa;
use peer_model::trust::sealed::Sealed;
use peer_operations::agent_handle::AgentHandle;
use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::sync::Arc;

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
) -> anyhow::Result<Arc<TlsServer>> {
    let server = TlsServer::new(api);

    if let Some(listen_addr) = config.api {
        let listener = tls_listener::bind(listen_addr).await?;
        tracing::info!(
            api = %listen_addr,
            "the API is listening on TCP; clients need a certificate (peer cert issue)"
        );

        let names = ServerNames {
            initial: server_names(config, addr, listen_addr),
            agent,
        };
        task::spawn(server.clone().listen(listener, names, relay));
    }

    Ok(server)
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
