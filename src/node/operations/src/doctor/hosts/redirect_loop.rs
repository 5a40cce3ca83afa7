//! The check for a redirect loop behind a load balancer that ends TLS.
//!
//! The edge itself detects a loop only if the load balancer sends `X-Forwarded-Proto`. This request
//! also finds one without that header, and one that the service itself causes.

use super::probe::{TIMEOUT, connect};
use crate::engine_proxy::{empty_request, send_on};
use hyper::http::{HeaderMap, HeaderValue, Method, StatusCode, Uri, header};
use peer_io_util::tls::crypto_provider;
use peer_model::https::host::HostName;
use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use rustls::{ClientConfig, DigitallySignedStruct, SignatureScheme};
use std::net::SocketAddr;
use std::sync::Arc;
use tokio::time::timeout;
use tokio_rustls::TlsConnector;

/// Returns true if `https://HOST/` at `endpoint` loops. A request that fails shows no loop.
pub(super) async fn exists(endpoint: SocketAddr, host: &HostName) -> bool {
    let Ok(Some((status, headers))) = timeout(TIMEOUT, get_root(endpoint, host)).await else {
        return false;
    };

    status == StatusCode::LOOP_DETECTED || (status.is_redirection() && leads_back(&headers, host))
}

async fn get_root(endpoint: SocketAddr, host: &HostName) -> Option<(StatusCode, HeaderMap)> {
    let config = ClientConfig::builder_with_provider(crypto_provider())
        .with_safe_default_protocol_versions()
        .ok()?
        .dangerous()
        .with_custom_certificate_verifier(Arc::new(AnyCertificate))
        .with_no_client_auth();
    let name = ServerName::try_from(host.to_string()).ok()?;

    let stream = connect(endpoint).await.ok()?;
    let connector = TlsConnector::from(Arc::new(config));
    let stream = connector.connect(name, stream).await.ok()?;

    let mut request = empty_request(Method::GET, "/");
    let host = HeaderValue::from_str(host.as_str()).ok()?;
    request.headers_mut().insert(header::HOST, host);

    let (head, _) = send_on(stream, request).await.ok()?.into_parts();
    Some((head.status, head.headers))
}

/// Returns true if a redirect's target is `https://HOST/`.
fn leads_back(headers: &HeaderMap, host: &HostName) -> bool {
    // With a cookie, the repeated request is a different one.
    if headers.contains_key(header::SET_COOKIE) {
        return false;
    }

    let location = headers.get(header::LOCATION);
    let Some(Ok(url)) = location.map(|value| Uri::try_from(value.as_bytes())) else {
        return false;
    };

    let is_root = url.path() == "/" && url.query().is_none();
    url.scheme_str() == Some("https") && url.host() == Some(host.as_str()) && is_root
}

/// Accepts every server, which may have a private CA. The request has no secret, and its response
/// can only cause a warning.
#[derive(Debug)]
struct AnyCertificate;

impl ServerCertVerifier for AnyCertificate {
    fn verify_server_cert(
        &self,
        _: &CertificateDer<'_>,
        _: &[CertificateDer<'_>],
        _: &ServerName<'_>,
        _: &[u8],
        _: UnixTime,
    ) -> Result<ServerCertVerified, rustls::Error> {
        Ok(ServerCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        _: &[u8],
        _: &CertificateDer<'_>,
        _: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        Ok(HandshakeSignatureValid::assertion())
    }

    fn verify_tls13_signature(
        &self,
        _: &[u8],
        _: &CertificateDer<'_>,
        _: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        Ok(HandshakeSignatureValid::assertion())
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        let algorithms = crypto_provider().signature_verification_algorithms;
        algorithms.supported_schemes()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use rustls::ServerConfig;
    use rustls::pki_types::PrivatePkcs8KeyDer;
    use tokio::io::{AsyncBufReadExt, AsyncWriteExt, BufReader};
    use tokio::net::TcpListener;
    use tokio_rustls::TlsAcceptor;

    /// Starts a server that ends TLS, and sends one response with this status and these headers.
    async fn start_server(response: &'static str) -> SocketAddr {
        let site = rcgen::generate_simple_self_signed(["a.test".to_owned()]).unwrap();
        let key = PrivatePkcs8KeyDer::from(site.signing_key.serialize_der());
        let config = ServerConfig::builder_with_provider(crypto_provider())
            .with_safe_default_protocol_versions()
            .unwrap()
            .with_no_client_auth()
            .with_single_cert(vec![site.cert.der().clone()], key.into())
            .unwrap();

        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let endpoint = listener.local_addr().unwrap();
        tokio::spawn(async move {
            let (stream, _) = listener.accept().await.unwrap();
            let acceptor = TlsAcceptor::from(Arc::new(config));
            let mut stream = BufReader::new(acceptor.accept(stream).await.unwrap());
            while stream.read_line(&mut String::new()).await.unwrap() > "\r\n".len() {}

            let response = format!("HTTP/1.0 {response}\r\n\r\n");
            stream.write_all(response.as_bytes()).await.unwrap();
            stream.shutdown().await.unwrap();
        });
        endpoint
    }

    #[tokio::test]
    async fn only_a_redirect_to_the_same_url_is_a_loop() {
        let host = HostName::parse("a.test").unwrap();

        for (response, is_loop) in [
            ("308 X\r\nLocation: https://a.test/", true),
            ("508 X", true),
            ("302 X\r\nLocation: https://a.test/login", false),
            (
                "302 X\r\nLocation: https://a.test/\r\nSet-Cookie: a=b",
                false,
            ),
            ("308 X\r\nLocation: https://www.a.test/", false),
            ("200 OK", false),
        ] {
            let endpoint = start_server(response).await;
            assert_eq!(exists(endpoint, &host).await, is_loop, "{response}");
        }
    }
}
