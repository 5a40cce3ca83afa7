//! The TLS handshake of the edge, and its certificates.
//!
//! The hello is read before a configuration is chosen, so that a worker can still relay the whole
//! stream if it has no key for the host.
//!
//! All certificates share the key of the session tickets. That is safe, because rustls resumes a
//! session only for the server name for which it was created.
//!
//! The *edge* is this node's proxy on the HTTP and HTTPS ports. The *hello* is the client's first
//! TLS message, which names the host. A *worker* is a node that only runs tasks.

use super::Entrance;
use crate::http::{ClientStream, RawStream, StreamBuffers, TUNNEL_WINDOW_BYTES};
use parking_lot::{Mutex, MutexGuard};
use peer_io_util::tls::crypto_provider;
use peer_model::https::host::HostName;
use peer_model::https::{CertificateTable, UnsealedCertificate};
use rustls::ServerConfig;
use rustls::crypto::ring::Ticketer;
use rustls::pki_types::pem::{self, PemObject};
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use rustls::server::{Accepted, Acceptor, NoServerSessionStorage, ProducesTickets};
use std::collections::BTreeMap;
use std::future::poll_fn;
use std::io;
use std::num::NonZero;
use std::pin::pin;
use std::sync::{Arc, OnceLock};
use std::task::Poll;
use tokio::io::AsyncWriteExt;
use tokio::sync::Semaphore;
use tokio_rustls::server::StartHandshake;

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

/// The reason why the edge refuses a hello. The values are those of RFC 8446, section 6.
#[derive(Debug, Clone, Copy)]
pub enum Alert {
    /// The host's key exists, but cannot be used or reached.
    InternalError = 80,
    /// The hello names no host, or one without a certificate.
    UnrecognizedName = 112,
}

/// Sends a fatal alert in response to a hello, and closes `stream`.
pub async fn refuse(stream: RawStream, alert: Alert) -> io::Result<()> {
    // The record's type, its version, its length, and the level "fatal".
    let record = [21, 3, 3, 0, 2, 2, alert as u8];
    send_and_close(stream, &record).await
}

async fn send_and_close(mut stream: RawStream, bytes: &[u8]) -> io::Result<()> {
    stream.write_all(bytes).await?;
    stream.close_gracefully();
    Ok(())
}

/// A connection whose hello has been read, but not answered.
pub struct Hello {
    stream: RawStream,
    accepted: Accepted,
    /// All bytes that were read from `stream`.
    received: Vec<u8>,
    /// How many of those bytes rustls has taken.
    taken: usize,
}

impl Hello {
    /// Reads the hello. The caller limits the time.
    pub async fn read(mut stream: RawStream) -> io::Result<Self> {
        let mut acceptor = Acceptor::default();
        let mut received = Vec::new();
        let mut taken = 0;

        loop {
            if taken == received.len() {
                stream.read_more(&mut received, MAX_HELLO_BYTES).await?;
            }
            taken += acceptor.read_tls(&mut &received[taken..])?;

            match acceptor.accept() {
                Ok(None) => {}
                Ok(Some(accepted)) => {
                    return Ok(Self {
                        stream,
                        accepted,
                        received,
                        taken,
                    });
                }
                Err((error, mut alert)) => {
                    let mut record: Vec<u8> = Vec::new();
                    alert.write_all(&mut record)?;
                    send_and_close(stream, &record).await?;
                    return Err(io::Error::other(error));
                }
            }
        }
    }

    /// Returns the host that the client requests, in lowercase.
    pub fn server_name(&self) -> Option<String> {
        let hello = self.accepted.client_hello();
        let name = hello.server_name()?;
        Some(name.trim_end_matches('.').to_ascii_lowercase())
    }

    /// Returns the stream as it was before the hello was read.
    pub fn into_raw(mut self) -> RawStream {
        self.stream.cancel_tls();
        self.stream.unread(&self.received);
        self.stream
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

/// Runs `work`, and lets the other ready tasks run before each of its steps.
///
/// A signature takes far longer than a request, and Tokio has no priorities. Without turns, each
/// request would wait behind all handshakes of a flood. A handshake that waits for its client holds
/// no turn.
async fn take_turns<T>(turns: &Semaphore, work: impl Future<Output = T>) -> T {
    let mut work = pin!(work);

    loop {
        let turn = turns.acquire().await;
        tokio::task::yield_now().await;
        let step = poll_fn(|cx| Poll::Ready(work.as_mut().poll(cx))).await;
        drop(turn);

        if let Poll::Ready(result) = step {
            return result;
        }
        next_wake().await;
    }
}

/// Suspends the task once. The caller must have arranged that the task is woken.
async fn next_wake() {
    let mut was_suspended = false;

    poll_fn(|_| {
        if was_suspended {
            return Poll::Ready(());
        }

        was_suspended = true;
        Poll::Pending
    })
    .await;
}
