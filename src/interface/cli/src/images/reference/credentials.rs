//! The registry credentials that `docker` would use.
//!
//! As in the docker CLI, the variable `DOCKER_AUTH_CONFIG` comes first. Then follow the registry's
//! entry in `credHelpers`, or else `credsStore`, and finally `auths` of `config.json`.
//!
//! Invariant: no error contains text of the configuration, or the output of a successful helper.

use crate::error::CliError;
use base64::Engine;
use base64::engine::general_purpose::{STANDARD, URL_SAFE};
use peer_model::images::{DOCKER_HUB, ImageRef};
use serde::{Deserialize, Serialize};
use serde_json::json;
use std::collections::BTreeMap;
use std::io::{self, Write};
use std::path::{Path, PathBuf};
use std::process::{Command, Output, Stdio};

const VARIABLE: &str = "DOCKER_AUTH_CONFIG";
/// The address under which `docker login` stores the credentials for Docker Hub.
const DOCKER_HUB_ADDRESS: &str = "https://index.docker.io/v1/";
/// The output of a helper that has no credentials for a registry.
const HELPER_NOT_FOUND: &str = "credentials not found in native keychain";
/// The user name with which a helper marks its secret as an identity token.
const HELPER_TOKEN_USER: &str = "<token>";

/// The part of Docker's `config.json` that concerns registry credentials.
#[derive(Default, Deserialize)]
#[serde(rename_all = "camelCase")]
struct DockerConfig {
    auths: Option<BTreeMap<String, Option<ConfigEntry>>>,
    creds_store: Option<String>,
    cred_helpers: Option<BTreeMap<String, String>>,
}

/// The credentials for one registry in `auths`.
#[derive(Deserialize)]
struct ConfigEntry {
    /// `USER:PASSWORD` in base64. It takes precedence over `username` and `password`.
    auth: Option<String>,
    username: Option<String>,
    password: Option<String>,
    identitytoken: Option<String>,
    registrytoken: Option<String>,
}

/// The output of `docker-credential-NAME get`.
#[derive(Default, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
struct HelperResponse {
    username: String,
    secret: String,
}

/// The content of the `X-Registry-Auth` header.
#[derive(Default, Serialize)]
struct RegistryAuth {
    #[serde(skip_serializing_if = "String::is_empty")]
    username: String,
    #[serde(skip_serializing_if = "String::is_empty")]
    password: String,
    #[serde(skip_serializing_if = "String::is_empty")]
    identitytoken: String,
    #[serde(skip_serializing_if = "String::is_empty")]
    registrytoken: String,
    serveraddress: String,
}

impl RegistryAuth {
    /// Returns the value of the header, or `None` if there are no credentials.
    fn encode(&self) -> Option<String> {
        let parts = [&self.username, &self.identitytoken, &self.registrytoken];
        let is_empty = parts.iter().all(|part| part.is_empty());

        (!is_empty).then(|| URL_SAFE.encode(json!(self).to_string()))
    }
}

/// Returns the `X-Registry-Auth` value for the image's registry, if the user has logged in to it.
/// Fails if the configuration is invalid or the credential helper fails.
pub fn stored_auth(image: &str) -> Result<Option<String>, CliError> {
    let registry = host_of(ImageRef::parse(image).registry());

    let variable = std::env::var(VARIABLE).unwrap_or_default();
    let from_variable = DockerConfig::parse(&variable, VARIABLE)
        .and_then(|config| config.entry_for(registry, VARIABLE));
    if let Ok(Some(auth)) = from_variable {
        return Ok(Some(auth));
    }

    // The docker CLI skips an invalid variable, so it is an error only if nothing else is found.
    match from_config_file(registry)? {
        Some(auth) => Ok(Some(auth)),
        None => from_variable,
    }
}

fn from_config_file(registry: &str) -> Result<Option<String>, CliError> {
    let file = config_file();
    let origin = file.display().to_string();

    let config = match crate::user_file::read_user_file(&file) {
        Ok(text) => DockerConfig::parse(&text, &origin)?,
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
        Err(error) => return Err(CliError::new(format!("cannot read {origin}: {error}"))),
    };

    if let Some(helper) = config.helper_for(registry)
        && let Some(auth) = from_helper(helper, registry)?
    {
        return Ok(Some(auth));
    }
    config.entry_for(registry, &origin)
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

impl DockerConfig {
    /// Parses the `text` of the file or the variable `origin`.
    fn parse(text: &str, origin: &str) -> Result<Self, CliError> {
        if text.trim().is_empty() {
            return Ok(Self::default());
        }

        // The parser's own message can quote a password.
        serde_json::from_str(text).map_err(|error| {
            let place = format!("line {}, column {}", error.line(), error.column());
            invalid_config(origin, &format!("unexpected JSON at {place}"))
        })
    }

    /// Returns the name of the helper for `registry`. An empty name in `credHelpers` exempts a
    /// registry from `credsStore`.
    fn helper_for(&self, registry: &str) -> Option<&str> {
        let own = find(self.cred_helpers.as_ref(), registry).map(|(_, name)| name);
        let name = own.or(self.creds_store.as_ref())?;

        (!name.is_empty()).then_some(name.as_str())
    }

    /// Returns the header value for the entry of `registry` in `auths`.
    fn entry_for(&self, registry: &str, origin: &str) -> Result<Option<String>, CliError> {
        let Some((address, Some(entry))) = find(self.auths.as_ref(), registry) else {
            return Ok(None);
        };
        let mut auth = RegistryAuth {
            username: entry.username.clone().unwrap_or_default(),
            password: entry.password.clone().unwrap_or_default(),
            identitytoken: entry.identitytoken.clone().unwrap_or_default(),
            registrytoken: entry.registrytoken.clone().unwrap_or_default(),
            serveraddress: address.clone(),
        };

        let encoded = entry.auth.as_deref().unwrap_or_default();
        if !encoded.is_empty() {
            (auth.username, auth.password) = decode_login(encoded).ok_or_else(|| {
                let reason = format!("auth of {registry} is not USER:PASSWORD in base64");
                invalid_config(origin, &reason)
            })?;
        }
        Ok(auth.encode())
    }
}

/// Returns the user name and the password. Go's decoder skips the line breaks that `base64` adds.
fn decode_login(encoded: &str) -> Option<(String, String)> {
    let bytes = STANDARD.decode(encoded.replace(['\r', '\n', '\0'], ""));
    let text = String::from_utf8(bytes.ok()?).ok()?;

    let (name, password) = text.split_once(':')?;
    Some((name.to_owned(), password.trim_matches('\0').to_owned()))
}

fn invalid_config(origin: &str, reason: &str) -> CliError {
    CliError::new(format!("invalid {origin}: {reason}"))
        .hint("correct it, or remove it and run: docker login")
}

/// Returns the entry that `docker login` writes for `registry`, or else one with another spelling.
fn find<'a, T>(
    entries: Option<&'a BTreeMap<String, T>>,
    registry: &str,
) -> Option<(&'a String, &'a T)> {
    let entries = entries?;
    let exact = entries.get_key_value(login_address(registry));

    exact.or_else(|| entries.iter().find(|(key, _)| host_of(key) == registry))
}

fn login_address(registry: &str) -> &str {
    if registry == DOCKER_HUB {
        DOCKER_HUB_ADDRESS
    } else {
        registry
    }
}

/// Returns the registry that a host or a URL stands for.
fn host_of(address: &str) -> &str {
    let without_scheme = address.split_once("://").map_or(address, |(_, rest)| rest);

    match without_scheme.split('/').next().unwrap_or(without_scheme) {
        "index.docker.io" | "registry-1.docker.io" => DOCKER_HUB,
        host => host,
    }
}

/// Returns the header value that the credential helper `name` has for `registry`.
fn from_helper(name: &str, registry: &str) -> Result<Option<String>, CliError> {
    let program = format!("docker-credential-{name}");
    let address = login_address(registry);
    let failure = |reason: &str| {
        let message = format!("{program} cannot provide the credentials for {registry}: {reason}");
        CliError::new(message).hint(format!("check it with: echo {address} | {program} get"))
    };

    let output = run_helper(&program, address).map_err(|error| failure(&error.to_string()))?;
    if !output.status.success() {
        return match String::from_utf8_lossy(&output.stdout).trim() {
            HELPER_NOT_FOUND => Ok(None),
            // JSON may have the credentials in it.
            reason if reason.is_empty() || reason.contains('{') => {
                Err(failure(&output.status.to_string()))
            }
            reason => Err(failure(reason)),
        };
    }

    let response: HelperResponse =
        serde_json::from_slice(&output.stdout).map_err(|_| failure("its output is not valid"))?;
    let mut auth = RegistryAuth {
        serveraddress: address.to_owned(),
        ..RegistryAuth::default()
    };
    if response.username == HELPER_TOKEN_USER {
        auth.identitytoken = response.secret;
    } else {
        auth.username = response.username;
        auth.password = response.secret;
    }
    Ok(auth.encode())
}

/// Runs a helper without a timeout, because it may prompt for a passphrase.
fn run_helper(program: &str, address: &str) -> io::Result<Output> {
    let mut child = Command::new(program)
        .arg("get")
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .spawn()?;

    // A helper may exit without reading its input.
    if let Some(mut input) = child.stdin.take() {
        let _ = input.write_all(address.as_bytes());
    }
    child.wait_with_output()
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::Value;

    fn config(value: &Value) -> DockerConfig {
        DockerConfig::parse(&value.to_string(), "test").unwrap()
    }

    #[test]
    fn credentials_are_selected_by_registry() {
        let config = config(&json!({ "auths": {
            "https://index.docker.io/v1/": { "auth": STANDARD.encode("me:secret:colon") },
            "docker.io": { "auth": STANDARD.encode("other:spelling") },
            "http://registry.example:5000/v2/": { "identitytoken": "T" },
            "empty.example": {},
        } }));
        let auth = |registry: &str| {
            let text = config.entry_for(registry, "test").unwrap()?;
            serde_json::from_slice::<Value>(&URL_SAFE.decode(text).unwrap()).ok()
        };

        let hub = json!({
            "username": "me", "password": "secret:colon", "serveraddress": DOCKER_HUB_ADDRESS,
        });
        assert_eq!(auth("docker.io"), Some(hub));
        assert_eq!(auth("registry.example:5000").unwrap()["identitytoken"], "T");
        assert_eq!(auth("registry.example"), None);
        assert_eq!(auth("empty.example"), None);
    }

    #[test]
    fn helper_of_a_registry_precedes_the_store() {
        let helpers = json!({ "a.example": "own", "b.example": "" });
        let config = config(&json!({ "credsStore": "store", "credHelpers": helpers }));

        assert_eq!(config.helper_for("a.example"), Some("own"));
        assert_eq!(config.helper_for("b.example"), None);
        assert_eq!(config.helper_for("docker.io"), Some("store"));
    }

    #[test]
    fn error_of_invalid_configuration_quotes_no_value() {
        let error = DockerConfig::parse(r#"{"auths": {"a": "hunter2"}}"#, "test").err();

        let message = error.unwrap().message().to_owned();
        assert!(message.contains("line 1") && !message.contains("hunter2"));
    }
}
