//! Tests of the HTTPS client.

use super::FakeCa;
use crate::client::{
    CaClient, MAX_RESPONSE_BYTES, MAX_RETRY_AFTER, parse_retry_after, trusted_roots,
};
use crate::error::Error;
use hyper::Request;
use hyper::header::HeaderValue;
use hyper_util::client::proxy::matcher::Matcher;
use instant_acme::BodyWrapper;
use peer_model::https::AcmeServer;
use rustls::RootCertStore;
use std::time::{Duration, SystemTime};
use tokio::io::{AsyncBufReadExt, BufReader};
use tokio::net::TcpListener;
use tokio_util::sync::CancellationToken;

async fn get_directory(server: &AcmeServer, proxies: Matcher) -> Result<(), Error> {
    let client = CaClient::new(server, &proxies, CancellationToken::new()).await?;
    let request = Request::get(server.directory.as_str()).body(BodyWrapper::default());
    client.send(request.unwrap()).await.map(drop)
}

fn no_proxy() -> Matcher {
    Matcher::builder().build_lossy()
}

#[tokio::test]
async fn client_trusts_ca_file_and_names_itself() {
    let ca = FakeCa::start().await;
    get_directory(&ca.server(), no_proxy()).await.unwrap();

    let user_agent = ca.exchanges.lock().user_agent.clone().unwrap();
    assert!(user_agent.as_bytes().starts_with(b"peer/"));
}

#[tokio::test]
async fn machine_without_roots_needs_ca_file() {
    let ca = FakeCa::start().await;

    assert!(trusted_roots(RootCertStore::empty(), Some(&ca.root_pem)).is_ok());
    assert!(matches!(
        trusted_roots(RootCertStore::empty(), None),
        Err(Error::NoRoots)
    ));
}

#[tokio::test]
async fn unknown_issuer_is_recognized() {
    let key = rcgen::KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).unwrap();
    let mut other_root = rcgen::CertificateParams::default();
    other_root.distinguished_name = rcgen::DistinguishedName::new();
    let name = &mut other_root.distinguished_name;
    name.push(rcgen::DnType::CommonName, "another root");

    let server = AcmeServer {
        ca_pem: Some(other_root.self_signed(&key).unwrap().pem()),
        ..FakeCa::start().await.server()
    };
    let error = get_directory(&server, no_proxy()).await.unwrap_err();
    assert!(matches!(error, Error::Untrusted { .. }), "{error}");
}

#[tokio::test]
async fn oversized_response_is_an_error() {
    let ca = FakeCa::start().await;
    ca.script("/directory", 200, &[], &"x".repeat(MAX_RESPONSE_BYTES + 1));

    let error = get_directory(&ca.server(), no_proxy()).await.unwrap_err();
    assert!(error.to_string().contains("length limit"), "{error}");
}

#[tokio::test]
async fn cancelled_client_sends_nothing() {
    let ca = FakeCa::start().await;
    let cancel = CancellationToken::new();
    cancel.cancel();
    let client = CaClient::new(&ca.server(), &no_proxy(), cancel).await;

    let request = Request::get(format!("{}/order", ca.base)).body(BodyWrapper::default());
    let result = client.unwrap().send(request.unwrap()).await;
    assert!(matches!(result, Err(Error::Cancelled)));
    assert!(ca.paths().is_empty());
}

#[tokio::test]
async fn proxy_gets_connect_and_its_password_stays_out_of_errors() {
    let server = FakeCa::start().await.server();
    let proxy = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let url = format!("http://user:secret@{}", proxy.local_addr().unwrap());

    let first_line = async {
        let (stream, _) = proxy.accept().await.unwrap();
        BufReader::new(stream).lines().next_line().await.unwrap()
    };
    let request = get_directory(&server, Matcher::builder().https(url).build_lossy());
    let (line, result) = tokio::join!(first_line, request);

    let error = result.unwrap_err().to_string();
    assert!(line.unwrap().starts_with("CONNECT 127.0.0.1:"));
    assert!(error.contains("through the proxy"), "{error}");
    assert!(!error.contains("secret"), "{error}");
}

#[test]
fn retry_after_is_seconds_or_date_and_bounded() {
    let now = SystemTime::UNIX_EPOCH + Duration::from_secs(60);
    let cases = [
        ("120", Some(Duration::from_secs(120))),
        ("18446744073709551615", Some(MAX_RETRY_AFTER)),
        (
            "Thu, 01 Jan 1970 00:01:30 GMT",
            Some(Duration::from_secs(30)),
        ),
        ("Thu, 01 Jan 1970 00:00:30 GMT", Some(Duration::ZERO)),
        ("soon", None),
    ];

    for (text, expected) in cases {
        let value = HeaderValue::from_static(text);
        assert_eq!(parse_retry_after(&value, now), expected, "{text}");
    }
}
