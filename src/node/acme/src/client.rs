//! The HTTPS client with which one job connects to the CA.
//!
//! It bounds the time and the size of every response, and sends nothing once the job is cancelled.
//! A request in progress still completes, because its response may confirm a new account key.
//!
//! instant-acme is the library that implements the protocol. A *renewal window* is the period in
//! which the CA suggests renewing a certificate.

use crate::error::{Error, Refusal};
use bytes::Bytes;
use futures_util::future::BoxFuture;
use http_body_util::{BodyExt, Limited};
use hyper::header::{HeaderValue, RETRY_AFTER, USER_AGENT};
use hyper::{Method, Request, Response, Uri};
use hyper_util::client::proxy::matcher::Matcher;
use instant_acme::{Account, AccountBuilder, BodyWrapper, BytesResponse, HttpClient};
use peer_io_util::https_client::{ClientOptions, HttpsClient, Schemes, machine_roots};
use peer_model::https::AcmeServer;
use rustls::{CertificateError, RootCertStore};
use rustls_pki_types::CertificateDer;
use rustls_pki_types::pem::PemObject;
use std::error::Error as StdError;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, SystemTime};
use tokio_util::sync::CancellationToken;

/// How long a request may take, from its connection to the end of the response.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(60);
/// How long a TCP connection may take. The CA's addresses share this time.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(20);
/// Maximum size of a response's body.
pub const MAX_RESPONSE_BYTES: usize = 256 * 1024;
/// A longer `Retry-After` is shortened to this.
pub const MAX_RETRY_AFTER: Duration = Duration::from_secs(365 * 24 * 3600);
/// The `Retry-After` of a renewal window that has none (RFC 9773, section 4.3.3).
const DEFAULT_WINDOW_RETRY_AFTER: Duration = Duration::from_secs(6 * 3600);
/// RFC 8555, section 6.1, requires the name and the version of the client.
const CLIENT_NAME: &str = concat!("peer/", env!("CARGO_PKG_VERSION"), " instant-acme");

type Body = BodyWrapper<Bytes>;

/// One job's client of the CA. Cheap to clone.
#[derive(Clone)]
pub struct CaClient {
    https: HttpsClient<Body>,
    directory: String,
    /// The HTTP proxy without its credentials, for error messages.
    proxy: Option<String>,
    /// The `Retry-After` of the latest response in seconds, or 0. instant-acme does not expose it.
    requested_pause_secs: Arc<AtomicU64>,
    cancel: CancellationToken,
}

impl CaClient {
    /// Creates a client that trusts the machine's roots and those in the settings.
    pub async fn new(
        server: &AcmeServer,
        proxies: &Matcher,
        cancel: CancellationToken,
    ) -> Result<Self, Error> {
        let directory = server.directory.parse::<Uri>();
        let directory = directory.map_err(|error| Error::unusable("ACME directory", error))?;

        let proxy = proxies.intercept(&directory);
        let options = ClientOptions {
            roots: trusted_roots(machine_roots().await, server.ca_pem.as_deref())?,
            schemes: Schemes::HttpsOnly,
            proxy: proxy.clone(),
            connect_timeout: CONNECT_TIMEOUT,
        };
        let https =
            HttpsClient::new(options).map_err(|error| Error::unusable("TLS library", error))?;

        Ok(Self {
            https,
            directory: server.directory.clone(),
            proxy: proxy.map(|proxy| proxy.uri().to_string()),
            requested_pause_secs: Arc::default(),
            cancel,
        })
    }

    /// Returns the URL of the CA's directory.
    pub fn directory(&self) -> String {
        self.directory.clone()
    }

    /// Returns the pause that the CA has requested in its latest response. It may be zero.
    pub fn requested_pause(&self) -> Duration {
        Duration::from_secs(self.requested_pause_secs.load(Ordering::Relaxed))
    }

    /// Returns the builder of an account that uses this client.
    pub fn account_builder(&self) -> AccountBuilder {
        Account::builder_with_http(Box::new(self.clone()))
    }

    /// Sends a request. Every status other than success is an error, except for a rejected nonce,
    /// after which instant-acme repeats the request.
    pub async fn send(&self, mut request: Request<Body>) -> Result<Response<Bytes>, Error> {
        if self.cancel.is_cancelled() {
            return Err(Error::Cancelled);
        }

        let is_get = request.method() == Method::GET;
        let server = self.describe_server(request.uri());
        let name = HeaderValue::from_static(CLIENT_NAME);
        request.headers_mut().insert(USER_AGENT, name);

        let exchange = tokio::time::timeout(REQUEST_TIMEOUT, self.exchange(request));
        let mut response = match exchange.await {
            Ok(Ok(response)) => response,
            Ok(Err(error)) => return Err(connection_error(server, &*error)),
            Err(_) => {
                let reason = format!("no response within {} s", REQUEST_TIMEOUT.as_secs());
                return Err(Error::Unreachable { server, reason });
            }
        };

        let header = response.headers_mut().remove(RETRY_AFTER);
        let retry_after = header.and_then(|value| parse_retry_after(&value, SystemTime::now()));
        let pause_secs = retry_after.unwrap_or_default().as_secs();
        self.requested_pause_secs
            .store(pause_secs, Ordering::Relaxed);

        if !response.status().is_success() {
            let refusal = Refusal::new(response.status(), retry_after, response.body());
            if refusal.kind() != "badNonce" {
                return Err(Error::Refused(refusal));
            }
        }

        // instant-acme needs this header for a renewal window, and panics if its value is huge.
        if is_get {
            let seconds = retry_after.unwrap_or(DEFAULT_WINDOW_RETRY_AFTER).as_secs();
            let value = HeaderValue::from(seconds);
            response.headers_mut().insert(RETRY_AFTER, value);
        }
        Ok(response)
    }

    async fn exchange(
        &self,
        request: Request<Body>,
    ) -> Result<Response<Bytes>, Box<dyn StdError + Send + Sync>> {
        let (parts, body) = self.https.request(request).await?.into_parts();

        let body = Limited::new(body, MAX_RESPONSE_BYTES).collect().await?;
        Ok(Response::from_parts(parts, body.to_bytes()))
    }

    fn describe_server(&self, uri: &Uri) -> String {
        let server = uri.authority().map_or("", |authority| authority.as_str());
        match &self.proxy {
            Some(proxy) => format!("{server} (through the proxy {proxy})"),
            None => server.to_owned(),
        }
    }
}

impl HttpClient for CaClient {
    fn request(
        &self,
        request: Request<Body>,
    ) -> BoxFuture<'static, Result<BytesResponse, instant_acme::Error>> {
        let client = self.clone();
        Box::pin(async move {
            let response = match client.send(request).await {
                Ok(response) => response,
                Err(error) => return Err(instant_acme::Error::Other(Box::new(error))),
            };

            let (parts, body) = response.into_parts();
            Ok(BytesResponse {
                parts,
                body: Box::new(body),
            })
        })
    }
}

/// Adds the roots in `ca_pem` to the machine's. Either kind may be missing, but not both.
pub fn trusted_roots(
    mut roots: RootCertStore,
    ca_pem: Option<&str>,
) -> Result<RootCertStore, Error> {
    const SUBJECT: &str = "ACME CA file";

    for root in CertificateDer::pem_slice_iter(ca_pem.unwrap_or_default().as_bytes()) {
        let root = root.map_err(|error| Error::unusable(SUBJECT, error))?;
        roots
            .add(root)
            .map_err(|error| Error::unusable(SUBJECT, error))?;
    }
    if roots.is_empty() {
        return Err(Error::NoRoots);
    }

    Ok(roots)
}

/// Parses a number of seconds or a date (RFC 9110, section 10.2.3).
pub fn parse_retry_after(value: &HeaderValue, now: SystemTime) -> Option<Duration> {
    let text = value.to_str().ok()?.trim();
    let wait = match text.parse::<u64>() {
        Ok(seconds) => Duration::from_secs(seconds),
        Err(_) => {
            let date = httpdate::parse_http_date(text).ok()?;
            date.duration_since(now).unwrap_or_default()
        }
    };

    Some(wait.min(MAX_RETRY_AFTER))
}

fn connection_error(server: String, error: &(dyn StdError + 'static)) -> Error {
    if is_unknown_issuer(error) {
        return Error::Untrusted { server };
    }

    // The outermost text is only "client error (Connect)".
    let first = error.source().unwrap_or(error);
    let causes: Vec<String> = std::iter::successors(Some(first), |cause| (*cause).source())
        .map(ToString::to_string)
        .collect();
    Error::Unreachable {
        server,
        reason: causes.join(": "),
    }
}

fn is_unknown_issuer(error: &(dyn StdError + 'static)) -> bool {
    if let Some(rustls::Error::InvalidCertificate(reason)) = error.downcast_ref::<rustls::Error>() {
        return matches!(reason, CertificateError::UnknownIssuer);
    }

    // The `source` of an I/O error skips the error that it wraps.
    let io_error = error.downcast_ref::<std::io::Error>();
    if let Some(wrapped) = io_error.and_then(std::io::Error::get_ref) {
        return is_unknown_issuer(wrapped);
    }
    error.source().is_some_and(is_unknown_issuer)
}
