//! Tests against a scripted CA on loopback. The lab tests the issuer against a real one.

mod account;
mod challenges;
mod client;
mod jobs;

use hyper::body::Incoming;
use hyper::header::HeaderValue;
use hyper::service::service_fn;
use hyper::{Request, Response};
use hyper_util::rt::TokioIo;
use parking_lot::Mutex;
use peer_io_util::tls::crypto_provider;
use peer_model::https::AcmeServer;
use rustls::ServerConfig;
use rustls_pki_types::PrivateKeyDer;
use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use tokio::net::TcpListener;
use tokio_rustls::TlsAcceptor;

/// The responses that a [`FakeCa`] has yet to send, and the requests that it has received.
#[derive(Default)]
struct Exchanges {
    responses: BTreeMap<String, VecDeque<Response<String>>>,
    paths: Vec<String>,
    user_agent: Option<HeaderValue>,
    /// Removes `keyChange` from the directory.
    lacks_key_change: bool,
}

/// An HTTPS server that sends each scripted response once. It checks no signature.
#[derive(Clone)]
struct FakeCa {
    base: String,
    root_pem: String,
    exchanges: Arc<Mutex<Exchanges>>,
}

impl FakeCa {
    async fn start() -> Self {
        let identity = rcgen::generate_simple_self_signed(vec!["127.0.0.1".to_owned()]).unwrap();
        let key = PrivateKeyDer::Pkcs8(identity.signing_key.serialize_der().into());
        let provider = crypto_provider();
        let config = ServerConfig::builder_with_provider(provider)
            .with_safe_default_protocol_versions()
            .unwrap()
            .with_no_client_auth()
            .with_single_cert(vec![identity.cert.der().clone()], key)
            .unwrap();

        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let ca = Self {
            base: format!("https://{}", listener.local_addr().unwrap()),
            root_pem: identity.cert.pem(),
            exchanges: Arc::default(),
        };
        let acceptor = TlsAcceptor::from(Arc::new(config));
        tokio::spawn(ca.clone().serve(listener, acceptor));
        ca
    }

    async fn serve(self, listener: TcpListener, acceptor: TlsAcceptor) {
        while let Ok((stream, _)) = listener.accept().await {
            stream.set_nodelay(true).unwrap();
            let Ok(stream) = acceptor.accept(stream).await else {
                continue;
            };

            let ca = self.clone();
            let service = service_fn(move |request: Request<Incoming>| {
                let ca = ca.clone();
                async move { Ok::<_, !>(ca.respond(request).await) }
            });
            let builder = hyper::server::conn::http1::Builder::new();
            tokio::spawn(builder.serve_connection(TokioIo::new(stream), service));
        }
    }

    async fn respond(&self, request: Request<Incoming>) -> Response<String> {
        // hyper closes a connection whose request was not read.
        let (head, body) = request.into_parts();
        http_body_util::BodyExt::collect(body).await.unwrap();

        let path = head.uri.path();
        let mut exchanges = self.exchanges.lock();
        exchanges.user_agent = head.headers.get("user-agent").cloned();
        if !matches!(path, "/directory" | "/nonce") {
            exchanges.paths.push(path.to_owned());
        }

        let queue = exchanges.responses.get_mut(path);
        if let Some(response) = queue.and_then(VecDeque::pop_front) {
            return response;
        }
        let directory = r#"{"newNonce": "@/nonce", "newAccount": "@/new-account",
            "newOrder": "@/new-order", "keyChange": "@/key-change", "renewalInfo": "@/ari"}"#;
        match path {
            "/directory" if exchanges.lacks_key_change => {
                self.response(200, &[], &directory.replace("keyChange", "unknown"))
            }
            "/directory" => self.response(200, &[], directory),
            "/nonce" => self.response(200, &[], ""),
            _ => self.response(404, &[], ""),
        }
    }

    /// Builds a response. `@` stands for the server's URL.
    fn response(&self, status: u16, headers: &[(&str, &str)], body: &str) -> Response<String> {
        let mut response = Response::builder()
            .status(status)
            .header("replay-nonce", "nonce");
        for (name, value) in headers {
            response = response.header(*name, value.replace('@', &self.base));
        }

        response.body(body.replace('@', &self.base)).unwrap()
    }

    fn script(&self, path: &str, status: u16, headers: &[(&str, &str)], body: &str) {
        let response = self.response(status, headers, body);
        let mut exchanges = self.exchanges.lock();
        let queue = exchanges.responses.entry(path.to_owned()).or_default();
        queue.push_back(response);
    }

    fn script_problem(&self, path: &str, status: u16, kind: &str) {
        let body = format!(r#"{{"type": "urn:ietf:params:acme:error:{kind}"}}"#);
        self.script(path, status, &[], &body);
    }

    /// Returns the paths of the requests so far, except for the directory and nonces.
    fn paths(&self) -> Vec<String> {
        self.exchanges.lock().paths.clone()
    }

    fn server(&self) -> AcmeServer {
        AcmeServer {
            directory: format!("{}/directory", self.base),
            ca_pem: Some(self.root_pem.clone()),
        }
    }
}
