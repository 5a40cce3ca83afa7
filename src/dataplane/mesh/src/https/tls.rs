//! The TLS handshake and the certificates of the edge.
//!
//! The client's first message, the *hello*, names the host. It is read before a configuration is
//! chosen, so that a worker node without the host's key can still relay the whole stream.
//!
//! All certificates share the key of the session tickets. That is safe, because rustls resumes a
//! session only for the server name for which it was created.

mod hello;
mod turns;

use super::Entrance;
use crate::http::{ClientStream, StreamBuffers, TUNNEL_WINDOW_BYTES};
pub use hello::{Alert, Hello, refuse};
use parking_lot::{Mutex, MutexGuard};
use peer_io_util::tls::crypto_provider;
use peer_model::https::host::HostName;
use peer_model::https::{CertificateTable, UnsealedCertificate};
use rustls::ServerConfig;
use rustls::crypto::ring::Ticketer;
use rustls::pki_types::pem::{self, PemObject};
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use rustls::server::{NoServerSessionStorage, ProducesTickets};
use std::collections::BTreeMap;
use std::io;
use std::num::NonZero;
use std::sync::{Arc, OnceLock};
use tokio::sync::Semaphore;
use tokio_rustls::server::StartHandshake;
use turns::take_turns;

/// A browser's hello with a post-quantum key share has about 2 KiB.
const MAX_HELLO_BYTES: usize = 16 * 1024;
/// How many encrypted bytes may wait for a client that does not read.
const MAX_UNSENT_BYTES: usize = 32 * 1024;
/// Estimated memory of a session without traffic: its keys and its smallest read buffer.
const SESSION_BYTES: usize = 8 * 1024;

/// Returns the buffers of a TLS connection that arrives at `entrance`.
pub fn buffers(entrance: Entrance) -> StreamBuffers {
    let unread_bytes = match entrance {
        Entrance::Relay => TUNNEL_WINDOW_BYTES,
        Entrance::Http | Entrance::Https => 0,
    };

    StreamBuffers {
        fixed_bytes: SESSION_BYTES,
        unsent_bytes: MAX_UNSENT_BYTES,
        unread_bytes,
    }
}

/// A parsed certificate.
#[derive(Clone)]
pub struct Site {
    config: Arc<ServerConfig>,
    /// The hosts that the certificate covers.
    pub hosts: Arc<[HostName]>,
}

#[derive(Debug, thiserror::Error)]
enum SiteError {
    #[error("invalid PEM: {0}")]
    Pem(#[from] pem::Error),
    #[error(transparent)]
    Tls(#[from] rustls::Error),
}

/// A certificate is parsed at its first use, so that a large table does not delay the agent's event
/// loop. The value is `None` if it is unusable.
type LazySite = Arc<OnceLock<Option<Site>>>;

#[derive(Default)]
struct Certificates {
    table: Arc<CertificateTable>,
    /// One entry for each certificate in `table`, by its address in memory.
    sites: BTreeMap<usize, LazySite>,
}

fn address_of(certificate: &Arc<UnsealedCertificate>) -> usize {
    Arc::as_ptr(certificate).addr()
}

/// Performs the handshakes of all clients.
pub struct TlsServer {
    certificates: Mutex<Certificates>,
    /// `None` if the system has no random numbers. Sessions are then not resumed.
    ticketer: Option<Arc<dyn ProducesTickets>>,
    /// One permit for each core. See [`take_turns`].
    turns: Semaphore,
}

impl TlsServer {
    /// Creates a server without certificates.
    pub fn new() -> Self {
        let cores = std::thread::available_parallelism().map_or(1, NonZero::get);

        Self {
            certificates: Mutex::default(),
            ticketer: Ticketer::new().ok(),
            turns: Semaphore::new(cores),
        }
    }

    fn lock(&self) -> MutexGuard<'_, Certificates> {
        self.certificates.lock()
    }

    /// Uses `table` for new connections. Certificates that remain are not parsed again.
    pub fn set_certificates(&self, table: Arc<CertificateTable>) {
        let mut current = self.lock();

        let mut sites = BTreeMap::new();
        for address in table.certificates.values().map(address_of) {
            let site = current.sites.get(&address).cloned().unwrap_or_default();
            sites.insert(address, site);
        }

        *current = Certificates { table, sites };
    }

    /// Returns the certificate for `server_name`, or the alert to send if there is no usable one.
    pub fn site(&self, server_name: &str) -> Result<Site, Alert> {
        let current = self.lock();
        let certificate = current.table.certificate(server_name).cloned();
        let certificate = certificate.ok_or(Alert::UnrecognizedName)?;
        let lazy = current.sites[&address_of(&certificate)].clone();
        drop(current);

        let site = lazy.get_or_init(|| match self.parse(&certificate) {
            Ok(site) => Some(site),
            Err(error) => {
                tracing::warn!(host = server_name, %error, "cannot use the host's certificate");
                None
            }
        });
        site.clone().ok_or(Alert::InternalError)
    }

    fn parse(&self, certificate: &UnsealedCertificate) -> Result<Site, SiteError> {
        let chain = CertificateDer::pem_slice_iter(certificate.chain.pem.as_bytes())
            .collect::<Result<Vec<_>, _>>()?;
        let key = PrivateKeyDer::from_pem_slice(certificate.key.0.as_bytes())?;

        // TLS 1.2 and 1.3. Every cipher suite of rustls has forward secrecy and is an AEAD.
        let mut config = ServerConfig::builder_with_provider(crypto_provider())
            .with_safe_default_protocol_versions()?
            .with_no_client_auth()
            .with_single_cert(chain, key)?;
        config.ignore_client_order = true;
        config.alpn_protocols = vec![b"h2".to_vec(), b"http/1.1".to_vec()];

        // With tickets, the clients store their sessions, so a flood costs this node no memory.
        config.session_storage = Arc::new(NoServerSessionStorage {});
        if let Some(ticketer) = &self.ticketer {
            config.ticketer = ticketer.clone();
        }

        Ok(Site {
            config: Arc::new(config),
            hosts: certificate.chain.hosts.iter().cloned().collect(),
        })
    }

    /// Completes the handshake with the certificate of `site`. The caller limits the time.
    pub async fn accept(&self, hello: Hello, site: &Site) -> io::Result<ClientStream> {
        let Hello {
            mut stream,
            accepted,
            received,
            taken,
        } = hello;
        // rustls has consumed only `taken` bytes. The handshake must read the rest again.
        stream.unread(&received[taken..]);
        drop(received);

        let start = StartHandshake::from_parts(accepted, stream);
        let config = site.config.clone();
        let handshake = async move { start.into_stream(config).into_fallible().await };

        match take_turns(&self.turns, handshake).await {
            Ok(mut stream) => {
                let (_, session) = stream.get_mut();
                session.set_buffer_limit(Some(MAX_UNSENT_BYTES));
                Ok(ClientStream::Tls(Box::new(stream)))
            }
            Err((error, mut stream)) => {
                // A reset could destroy the alert that rustls has sent.
                stream.close_gracefully();
                Err(error)
            }
        }
    }
}
