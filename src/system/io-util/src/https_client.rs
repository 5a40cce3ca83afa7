//! The HTTPS client for servers outside the cluster, such as a certificate authority or a webhook.
//!
//! It speaks HTTP/1.1 and follows no redirects. The caller limits the time and the size of a
//! response.

use crate::tls::crypto_provider;
use hyper::Request;
use hyper::body::Body;
use hyper_rustls::{HttpsConnector, HttpsConnectorBuilder};
use hyper_util::client::legacy::connect::HttpConnector;
use hyper_util::client::legacy::connect::proxy::Tunnel;
use hyper_util::client::legacy::{Client, ResponseFuture};
use hyper_util::client::proxy::matcher::Intercept;
use hyper_util::rt::TokioExecutor;
use rustls::{ClientConfig, RootCertStore};
use std::error::Error;
use std::time::Duration;

/// An older idle connection is not used again, because the server may be about to close it.
const IDLE_TIMEOUT: Duration = Duration::from_secs(4);

/// How a client connects.
pub struct ClientOptions {
    /// The roots that a server's certificate must lead to.
    pub roots: RootCertStore,
    /// The URLs that the client accepts.
    pub schemes: Schemes,
    /// The HTTP proxy that tunnels all connections.
    pub proxy: Option<Intercept>,
    /// How long a TCP connection may take. The server's addresses share this time.
    pub connect_timeout: Duration,
}

/// The schemes of the URLs that a client accepts.
#[derive(Debug, Clone, Copy)]
pub enum Schemes {
    /// A request to an `http://` URL fails.
    HttpsOnly,
    /// A request to an `http://` URL is sent without encryption.
    HttpsOrHttp,
}

/// A pool of connections that sends requests with the body `B`. Cheap to clone.
pub struct HttpsClient<B>(Pool<B>);

enum Pool<B> {
    Direct(Client<HttpsConnector<HttpConnector>, B>),
    Proxied(Client<HttpsConnector<Tunnel<HttpConnector>>, B>),
}

// A derived implementation would require `B: Clone`.
impl<B> Clone for HttpsClient<B> {
    fn clone(&self) -> Self {
        Self(match &self.0 {
            Pool::Direct(client) => Pool::Direct(client.clone()),
            Pool::Proxied(client) => Pool::Proxied(client.clone()),
        })
    }
}

impl<B> HttpsClient<B>
where
    B: Body + Send + Unpin + 'static,
    B::Data: Send,
    B::Error: Into<Box<dyn Error + Send + Sync>>,
{
    /// Creates a client without connections. Fails only if the TLS library is unusable.
    pub fn new(options: ClientOptions) -> Result<Self, rustls::Error> {
        // The operator does not control the server, which may lack TLS 1.3.
        let tls = ClientConfig::builder_with_provider(crypto_provider())
            .with_safe_default_protocol_versions()?
            .with_root_certificates(options.roots)
            .with_no_client_auth();

        let https = HttpsConnectorBuilder::new().with_tls_config(tls);
        let https = match options.schemes {
            Schemes::HttpsOnly => https.https_only(),
            Schemes::HttpsOrHttp => https.https_or_http(),
        };
        let https = https.enable_http1();

        let mut tcp = HttpConnector::new();
        tcp.set_connect_timeout(Some(options.connect_timeout));
        let mut builder = Client::builder(TokioExecutor::new());
        builder.pool_idle_timeout(IDLE_TIMEOUT);

        let pool = match options.proxy {
            // The connection to the proxy has no TLS, so `tcp` refuses any scheme but `http`.
            Some(proxy) => {
                let mut tunnel = Tunnel::new(proxy.uri().clone(), tcp);
                if let Some(credentials) = proxy.basic_auth() {
                    tunnel = tunnel.with_auth(credentials.clone());
                }
                Pool::Proxied(builder.build(https.wrap_connector(tunnel)))
            }
            None => {
                tcp.enforce_http(false);
                Pool::Direct(builder.build(https.wrap_connector(tcp)))
            }
        };
        Ok(Self(pool))
    }

    /// Sends a request. The future completes with the head of the response.
    pub fn request(&self, request: Request<B>) -> ResponseFuture {
        match &self.0 {
            Pool::Direct(client) => client.request(request),
            Pool::Proxied(client) => client.request(request),
        }
    }
}

/// Returns the machine's root certificates, which may be none. Each call reads them again, so
/// installing one needs no restart of the agent.
pub async fn machine_roots() -> RootCertStore {
    let native = tokio::task::spawn_blocking(rustls_native_certs::load_native_certs).await;

    let mut roots = RootCertStore::empty();
    roots.add_parsable_certificates(native.unwrap_or_default().certs);
    roots
}
