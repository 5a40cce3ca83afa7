//! Image references: default tags, digest resolution and registry credentials.

use crate::client::Client;
use crate::error::CliError;
use base64::Engine;
use base64::engine::general_purpose::{GeneralPurpose, STANDARD, URL_SAFE};
use peer_api_types::{DistributionInspect, ServiceSpec, percent_encode};
use peer_model::image::{DOCKER_HUB, ImageRef, UnresolvedImage};
use serde::{Deserialize, Serialize};
use serde_json::json;
use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::time::Duration;

/// The key for Docker Hub in Docker's `config.json`.
const DOCKER_HUB_CONFIG_KEY: &str = "https://index.docker.io/v1/";
/// A registry that does not respond within this time is treated as unreachable.
const LOOKUP_TIMEOUT: Duration = Duration::from_secs(10);
/// Encoding of the `auth` field in `config.json`: base64 with padding, as `docker login` writes it.
const AUTH_ENCODING: &GeneralPurpose = &STANDARD;

/// Appends `:latest` if the image has neither a tag nor a digest.
pub fn with_default_tag(image: &str) -> String {
    ImageRef::parse(image).with_default_tag().to_string()
}

/// Returns the short form that tables show. It omits the Docker Hub prefix, and the digest if there
/// is a tag.
pub fn familiar_name(image: &str) -> String {
    ImageRef::parse(image).familiar().to_string()
}

/// Returns the image's registry.
pub fn registry(image: &str) -> &str {
    ImageRef::parse(image).registry()
}

/// Resolves the image's tag, and writes the digest and the supported platforms into `spec`. If the
/// lookup fails, `spec` is unchanged.
pub async fn pin_digest(
    client: &Client,
    spec: &mut ServiceSpec,
    auth: Option<&str>,
) -> Result<(), UnresolvedImage> {
    let image = spec.image().to_owned();
    let segments: Vec<String> = image.split('/').map(encode_segment).collect();
    let path = format!("/distribution/{}/json", segments.join("/"));

    let response = client
        .get_with_timeout::<DistributionInspect>(&path, auth, LOOKUP_TIMEOUT)
        .await;
    peer_model::image::pin(spec, response.ok())
}

/// Percent-encodes a path segment, except for `:` and `@`. Both are valid in a path, and proxies
/// expect them unescaped.
fn encode_segment(part: &str) -> String {
    percent_encode(part).replace("%3A", ":").replace("%40", "@")
}

/// The part of Docker's `config.json` that holds registry credentials.
#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct DockerConfig {
    auths: Option<BTreeMap<String, Option<StoredCredentials>>>,
    creds_store: Option<String>,
}

/// The credentials for one registry in `config.json`.
#[derive(Default, Deserialize)]
struct StoredCredentials {
    /// `USER:PASSWORD` in base64. It takes precedence over `username` and `password`.
    auth: Option<String>,
    username: Option<String>,
    password: Option<String>,
    identitytoken: Option<String>,
}

/// The content of the `X-Registry-Auth` header.
#[derive(Serialize)]
struct RegistryAuth {
    #[serde(skip_serializing_if = "String::is_empty")]
    username: String,
    #[serde(skip_serializing_if = "String::is_empty")]
    password: String,
    #[serde(skip_serializing_if = "String::is_empty")]
    identitytoken: String,
    serveraddress: String,
}

/// Returns the `X-Registry-Auth` value for the image's registry, if `docker login` stored
/// credentials for it.
///
/// Fails if `config.json` is unreadable or invalid, or if the credentials are in a credential
/// store.
pub fn stored_auth(image: &str) -> Result<Option<String>, CliError> {
    match crate::read_user_file(config_file()) {
        Ok(text) => auth_from_config(&text, registry(image)),
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => Ok(None),
        Err(error) => Err(CliError::new(format!(
            "cannot read {}: {error}",
            config_file().display()
        ))),
    }
}

fn config_file() -> PathBuf {
    let dir = match std::env::var_os("DOCKER_CONFIG") {
        Some(dir) if !dir.is_empty() => PathBuf::from(dir),
        _ => {
            let home = std::env::var_os("HOME").unwrap_or_else(|| "/".into());
            Path::new(&home).join(".docker")
        }
    };
    dir.join("config.json")
}

/// Returns the `X-Registry-Auth` value for `registry`, given the text of `config.json`.
fn auth_from_config(config: &str, registry: &str) -> Result<Option<String>, CliError> {
    let config: DockerConfig =
        serde_json::from_str(config).map_err(|error| invalid_config(error.to_string()))?;
    let mut entries = config.auths.into_iter().flatten();
    let Some((key, entry)) = entries.find(|(key, _)| registry_of_config_key(key) == registry)
    else {
        return Ok(None);
    };

    let auth = registry_auth(key, entry.unwrap_or_default())?;
    if auth.username.is_empty() && auth.identitytoken.is_empty() {
        let store = config.creds_store.unwrap_or_default();
        return Err(missing_credentials(&auth.serveraddress, &store));
    }

    Ok(Some(URL_SAFE.encode(json!(auth).to_string())))
}

/// Converts the entry that `config.json` has under `key`.
fn registry_auth(key: String, entry: StoredCredentials) -> Result<RegistryAuth, CliError> {
    let mut username = entry.username.unwrap_or_default();
    let mut password = entry.password.unwrap_or_default();

    let encoded = entry
        .auth
        .as_deref()
        .unwrap_or_default()
        .trim_end_matches('\0');
    if !encoded.is_empty() {
        let decoded = AUTH_ENCODING
            .decode(encoded)
            .ok()
            .and_then(|bytes| String::from_utf8(bytes).ok())
            .ok_or_else(|| invalid_config(format!("the entry for {key} is not valid base64")))?;
        let (name, secret) = decoded
            .split_once(':')
            .ok_or_else(|| invalid_config(format!("the entry for {key} has no user name")))?;
        username = name.to_owned();
        password = secret.trim_end_matches('\0').to_owned();
    }

    Ok(RegistryAuth {
        username,
        password,
        identitytoken: entry.identitytoken.unwrap_or_default(),
        serveraddress: key,
    })
}

fn invalid_config(reason: String) -> CliError {
    CliError::new(format!("invalid Docker config.json: {reason}"))
        .hint("log in again with: docker login")
}

/// Returns the error for an entry without credentials. `store` is the `credsStore` setting.
fn missing_credentials(key: &str, store: &str) -> CliError {
    let reason = if store.is_empty() {
        "empty".to_owned()
    } else {
        format!("in the credential store {store:?}, which peer cannot read")
    };

    CliError::new(format!("the credentials for {key} are {reason}")).hint(
        "store them in Docker's config.json: remove the credsStore setting and run docker login \
         again",
    )
}

/// Returns the registry that a key of `auths` stands for. A key is a host or a URL.
fn registry_of_config_key(key: &str) -> &str {
    if key == DOCKER_HUB_CONFIG_KEY {
        return DOCKER_HUB;
    }

    let without_scheme = key.split_once("://").map_or(key, |(_, rest)| rest);
    match without_scheme.split('/').next().unwrap_or(without_scheme) {
        "index.docker.io" | "registry-1.docker.io" => DOCKER_HUB,
        host => host,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::{FakeAgent, from_json};
    use serde_json::Value;

    #[test]
    fn credentials_are_selected_by_registry() {
        let config = json!({ "auths": {
            "https://index.docker.io/v1/": { "auth": STANDARD.encode("me:secret:colon") },
            "registry.example:5000": { "identitytoken": "T" },
            "kept.example": {},
        }, "credsStore": "desktop" });
        let auth = |registry: &str| auth_from_config(&config.to_string(), registry);
        let decoded = |text: String| {
            serde_json::from_slice::<Value>(&URL_SAFE.decode(text).unwrap()).unwrap()
        };
        assert_eq!(
            decoded(auth("docker.io").unwrap().unwrap()),
            json!({ "username": "me", "password": "secret:colon", "serveraddress": "https://index.docker.io/v1/" })
        );
        assert_eq!(
            decoded(auth("registry.example:5000").unwrap().unwrap()),
            json!({ "identitytoken": "T", "serveraddress": "registry.example:5000" })
        );
        assert_eq!(auth("other.example").unwrap(), None);
        assert!(
            auth("kept.example")
                .unwrap_err()
                .message()
                .contains("desktop")
        );
        assert!(auth_from_config("{", "docker.io").is_err());
    }

    fn spec(image: &str) -> ServiceSpec {
        from_json(json!({ "TaskTemplate": { "ContainerSpec": { "Image": image } } }))
    }

    #[tokio::test]
    async fn tag_is_pinned_to_digest() {
        let agent = FakeAgent::start(|request| {
            assert_eq!(
                request.path,
                "/distribution/registry.example:5000/acme/web:1/json"
            );
            assert_eq!(request.auth.as_deref(), Some("abc"));
            (
                200,
                json!({ "Descriptor": { "digest": "sha256:12" },
                "Platforms": [{ "architecture": "amd64", "os": "linux" }, { "architecture": "arm", "os": "linux", "variant": "v7" }] }),
            )
        });
        let mut spec = spec("registry.example:5000/acme/web:1");
        pin_digest(&agent.client(), &mut spec, Some("abc"))
            .await
            .unwrap();
        assert_eq!(
            json!(spec.task_template),
            json!({
            "ContainerSpec": { "Image": "registry.example:5000/acme/web:1@sha256:12" },
            "Placement": { "Platforms": [{ "Architecture": "amd64", "OS": "linux" }, { "OS": "linux" }] } })
        );
    }

    #[tokio::test]
    async fn failed_lookup_keeps_image_and_warns() {
        let agent = FakeAgent::start(|_| (404, json!({ "message": "no such image" })));
        let mut spec = spec("web:1");
        let warning = pin_digest(&agent.client(), &mut spec, None)
            .await
            .unwrap_err()
            .to_string();
        assert!(warning.starts_with("image web:1 could not be accessed on a registry to record"));
        assert_eq!(spec.image(), "web:1");
    }
}
