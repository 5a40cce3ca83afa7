//! TLS setup for the TCP API (`--api`): the server certificate and client authentication.

use super::AgentConfig;
use anyhow::Context;
use peer_api::{Api, tls_listener};
use peer_identity::Identity;
use peer_runtime::clock::Clock;
use rustls::RootCertStore;
use rustls::server::{NoServerSessionStorage, WebPkiClientVerifier};
use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::sync::Arc;
use tokio_util::sync::CancellationToken;

/// Starts the TCP API if it is configured.
pub(super) async fn start(
    config: &AgentConfig,
    addr: SocketAddr,
    identity: &Arc<Identity>,
    clock: Clock,
    api: Arc<Api>,
    stop: CancellationToken,
) -> anyhow::Result<()> {
    let Some(listen_addr) = config.api else { return Ok(()) };
    let listener = tls_listener::bind(listen_addr).await?;
    let (names, identity) = (server_names(config, addr, listen_addr), identity.clone());
    let make_tls_config = move || tls_config(&identity, names.clone(), &clock);
    // Report a configuration error at startup, not when the first client connects.
    make_tls_config().context("--api")?;
    tracing::info!(api = %listen_addr, "the API is listening on TCP; clients need a certificate (peer cert issue)");
    tokio::spawn(tls_listener::serve(api, listener, Box::new(make_tls_config), stop));
    Ok(())
}

/// Returns the names and addresses for the server certificate.
fn server_names(config: &AgentConfig, addr: SocketAddr, listen_addr: SocketAddr) -> Vec<String> {
    let addrs = [addr.ip(), listen_addr.ip(), config.listen.ip()].into_iter().filter(|ip| !ip.is_unspecified());
    let mut names: BTreeSet<String> = addrs.map(|ip| ip.to_string()).collect();
    names.extend(["localhost", "127.0.0.1", "::1"].map(str::to_owned));
    names.insert(config.hostname.clone());
    names.into_iter().collect()
}

/// Builds the TLS configuration. As between nodes, session resumption is disabled because it would
/// skip the client certificate check.
fn tls_config(identity: &Identity, names: Vec<String>, clock: &Clock) -> anyhow::Result<Arc<rustls::ServerConfig>> {
    let provider = Arc::new(rustls::crypto::ring::default_provider());
    let mut roots = RootCertStore::empty();
    roots.add(identity.ca().clone())?;
    let client_verifier = WebPkiClientVerifier::builder_with_provider(Arc::new(roots), provider.clone()).build()?;
    let (chain, key) = identity.issue_api_server(names, clock.now().wall)?;
    let mut tls = rustls::ServerConfig::builder_with_provider(provider)
        .with_protocol_versions(&[&rustls::version::TLS13])?
        .with_client_cert_verifier(client_verifier)
        .with_single_cert(chain, key)?;
    tls.alpn_protocols = vec![b"http/1.1".to_vec()];
    tls.send_tls13_tickets = 0;
    tls.session_storage = Arc::new(NoServerSessionStorage {});
    tls.max_early_data_size = 0;
    Ok(Arc::new(tls))
}
