//! Reads the volumes that an image declares from its registry.
//!
//! An engine reads an image's configuration only in a pull, which is too slow for a plan. This
//! follows the OCI distribution specification. It knows neither the engine's mirrors nor its own
//! certificates, so a failure must not decide anything.

use base64::Engine;
use base64::engine::general_purpose::{STANDARD, URL_SAFE};
use bytes::Bytes;
use http_body_util::{BodyExt, Limited};
use hyper::header::{ACCEPT, AUTHORIZATION, HeaderName, LOCATION, WWW_AUTHENTICATE};
use hyper::{Request, Response, StatusCode};
use hyper_util::client::proxy::matcher::Matcher;
use peer_api_types::{AuthConfig, OciPlatform, percent_encode};
use peer_io_util::https_client::{ClientOptions, HttpsClient, Schemes, machine_roots};
use peer_model::images::{DOCKER_HUB, ImageRef};
use rustls::RootCertStore;
use serde::Deserialize;
use serde::de::{DeserializeOwned, IgnoredAny};
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

/// How long one lookup may take, with all its requests.
const TIMEOUT: Duration = Duration::from_secs(5);
/// The size of a manifest that every registry must accept. A configuration is smaller.
const MAX_RESPONSE_BYTES: usize = 4 * 1024 * 1024;
const MAX_REDIRECTS: usize = 3;
const MANIFEST_TYPES: &str = "application/vnd.oci.image.index.v1+json, \
    application/vnd.oci.image.manifest.v1+json, \
    application/vnd.docker.distribution.manifest.list.v2+json, \
    application/vnd.docker.distribution.manifest.v2+json";

/// An image's configuration. The engine's description of an image has the same field.
#[derive(Deserialize)]
pub struct ImageConfig {
    #[serde(alias = "Config")]
    config: ContainerDefaults,
}

#[derive(Deserialize)]
struct ContainerDefaults {
    #[serde(rename = "Volumes")]
    volumes: Option<BTreeMap<String, IgnoredAny>>,
}

impl ImageConfig {
    /// Returns the paths that the image declares as volumes.
    pub fn volumes(self) -> BTreeSet<String> {
        let volumes = self.config.volumes.unwrap_or_default();
        volumes.into_keys().collect()
    }
}

#[derive(Deserialize)]
#[serde(untagged)]
enum Manifest {
    Image { config: Descriptor },
    Index { manifests: Vec<Descriptor> },
}

#[derive(Deserialize)]
struct Descriptor {
    digest: String,
    platform: Option<OciPlatform>,
}

/// A token server's response. It has one of the fields, or both.
#[derive(Deserialize)]
struct Token {
    token: Option<String>,
    access_token: Option<String>,
}

/// Returns the configuration of `image`. `auth` is the value of `X-Registry-Auth` for its registry.
pub async fn read_config(image: ImageRef<'_>, auth: Option<&str>) -> Option<ImageConfig> {
    let path = match (image.registry(), image.repository()) {
        (DOCKER_HUB, name) if name.contains('/') => format!("registry-1.docker.io/v2/{name}"),
        (DOCKER_HUB, name) => format!("registry-1.docker.io/v2/library/{name}"),
        (registry, name) => format!("{registry}/v2/{name}"),
    };
    let roots = machine_roots().await;

    let reading = async {
        for scheme in ["https", "http"] {
            let mut repository = Repository {
                url: format!("{scheme}://{path}"),
                roots: roots.clone(),
                login: auth.and_then(basic_authorization),
                authorization: None,
            };
            if let Some(config) = repository.config_of(image.version()).await {
                return Some(config);
            }
        }
        None
    };
    tokio::time::timeout(TIMEOUT, reading).await.ok()?
}

/// Converts the value of `X-Registry-Auth` to that of `Authorization`.
fn basic_authorization(auth: &str) -> Option<String> {
    let auth: AuthConfig = serde_json::from_slice(&URL_SAFE.decode(auth).ok()?).ok()?;
    let login = STANDARD.encode(format!("{}:{}", auth.username, auth.password));
    (!auth.password.is_empty()).then(|| format!("Basic {login}"))
}

/// The client of one repository.
struct Repository {
    url: String,
    roots: RootCertStore,
    /// The user's credentials, as a value of `Authorization`. They are sent only with TLS.
    login: Option<String>,
    /// The value of that header that the registry has asked for.
    authorization: Option<String>,
}

impl Repository {
    async fn config_of(&mut self, version: &str) -> Option<ImageConfig> {
        let mut manifest = self.read(&format!("manifests/{version}")).await?;

        // The images for all architectures come from one Dockerfile.
        if let Manifest::Index { manifests } = &manifest {
            let is_for_linux = |it: &&Descriptor| it.platform.iter().any(|it| it.os == "linux");
            let digest = &manifests.iter().find(is_for_linux)?.digest;
            manifest = self.read(&format!("manifests/{digest}")).await?;
        }

        let Manifest::Image { config } = manifest else {
            return None;
        };
        self.read(&format!("blobs/{}", config.digest)).await
    }

    async fn read<T: DeserializeOwned>(&mut self, path: &str) -> Option<T> {
        let url = format!("{}/{path}", self.url);
        let mut response = self.get(&url, self.authorization.as_deref()).await?;

        if response.status() == StatusCode::UNAUTHORIZED {
            let challenge = header(&response, WWW_AUTHENTICATE)?;
            self.authorization = Some(self.answer(&challenge).await?);
            response = self.get(&url, self.authorization.as_deref()).await?;
        }

        // Large registries keep their blobs on other servers, which must not get the token.
        for _ in 0..MAX_REDIRECTS {
            if response.status().is_redirection() {
                response = self.get(&header(&response, LOCATION)?, None).await?;
            }
        }
        parse(&response)
    }

    /// Returns the value of `Authorization` for a value of `WWW-Authenticate`.
    async fn answer(&self, challenge: &str) -> Option<String> {
        let parameter = |name: &str| {
            let (_, rest) = challenge.split_once(&format!("{name}=\""))?;
            rest.split('"').next()
        };
        if !challenge.starts_with("Bearer ") {
            return self.login_for(&self.url).map(str::to_owned);
        }

        let url = format!(
            "{}?service={}&scope={}",
            parameter("realm")?,
            percent_encode(parameter("service").unwrap_or_default()),
            percent_encode(parameter("scope")?)
        );
        let token: Token = parse(&self.get(&url, self.login_for(&url)).await?)?;
        Some(format!("Bearer {}", token.token.or(token.access_token)?))
    }

    /// Returns the credentials for `url`. Without TLS, anyone could have named that server.
    fn login_for(&self, url: &str) -> Option<&str> {
        let has_tls = [&self.url, url].iter().all(|it| it.starts_with("https:"));
        self.login.as_deref().filter(|_| has_tls)
    }

    async fn get(&self, url: &str, authorization: Option<&str>) -> Option<Response<Bytes>> {
        let mut request = Request::get(url).header(ACCEPT, MANIFEST_TYPES);
        if let Some(authorization) = authorization {
            request = request.header(AUTHORIZATION, authorization);
        }
        let request = request.body(String::new()).ok()?;

        let client = HttpsClient::new(ClientOptions {
            roots: self.roots.clone(),
            schemes: Schemes::HttpsOrHttp,
            proxy: Matcher::from_env().intercept(request.uri()),
            connect_timeout: TIMEOUT,
        });
        let (head, body) = client.ok()?.request(request).await.ok()?.into_parts();

        let body = Limited::new(body, MAX_RESPONSE_BYTES).collect().await;
        Some(Response::from_parts(head, body.ok()?.to_bytes()))
    }
}

fn header(response: &Response<Bytes>, name: HeaderName) -> Option<String> {
    Some(response.headers().get(name)?.to_str().ok()?.to_owned())
}

fn parse<T: DeserializeOwned>(response: &Response<Bytes>) -> Option<T> {
    if !response.status().is_success() {
        return None;
    }
    serde_json::from_slice(response.body()).ok()
}

#[cfg(test)]
mod tests {
    use super::*;
    use hyper::body::Incoming;
    use hyper::service::service_fn;
    use hyper_util::rt::TokioIo;
    use serde_json::json;
    use tokio::net::TcpListener;

    /// Responds like a public registry, with a token server, an index and a separate store of blobs.
    fn respond(request: &Request<Incoming>, host: &str) -> Response<String> {
        let authorization = request.headers().get(AUTHORIZATION);
        let authorization = authorization.map(|value| value.to_str().unwrap());
        let platform = |os: &str| json!({"os": os, "architecture": "any"});
        let response = Response::builder();

        let body = match (request.uri().path(), authorization) {
            ("/token", None) => json!({"token": "t"}),
            ("/store", None) => json!({"config": {"Volumes": {"/data": {}}}}),
            (_, None) => {
                let challenge = format!(r#"Bearer realm="http://{host}/token",scope="a:b:pull""#);
                let response = response.status(401).header(WWW_AUTHENTICATE, challenge);
                return response.body(String::new()).unwrap();
            }
            ("/v2/cache/manifests/1", Some("Bearer t")) => json!({"manifests": [
                {"digest": "sha256:aa", "platform": platform("unknown")},
                {"digest": "sha256:bb", "platform": platform("linux")},
            ]}),
            ("/v2/cache/manifests/sha256:bb", Some("Bearer t")) => {
                json!({"config": {"digest": "sha256:cc"}})
            }
            ("/v2/cache/blobs/sha256:cc", Some("Bearer t")) => {
                let location = format!("http://{host}/store");
                let response = response.status(307).header(LOCATION, location);
                return response.body(String::new()).unwrap();
            }
            _ => return response.status(404).body(String::new()).unwrap(),
        };
        response.body(body.to_string()).unwrap()
    }

    #[tokio::test]
    async fn volumes_are_read_without_sending_credentials_in_plain_text() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap();
        peer_io_util::task::spawn(async move {
            while let Ok((stream, _)) = listener.accept().await {
                let service = service_fn(move |request: Request<Incoming>| {
                    std::future::ready(Ok::<_, !>(respond(&request, &address.to_string())))
                });
                let server = hyper::server::conn::http1::Builder::new();
                let _ = server.serve_connection(TokioIo::new(stream), service).await;
            }
        });
        let auth = URL_SAFE.encode(r#"{"username":"a","password":"b"}"#);

        let image = format!("{address}/cache:1");
        let config = read_config(ImageRef::parse(&image), Some(&auth)).await;

        assert_eq!(Vec::from_iter(config.unwrap().volumes()), ["/data"]);
    }
}
