//! Image references: default tags, and their resolution to digests.
//!
//! To *pin* an image is to look up its digest in the registry and add it to the spec, so that all
//! nodes run the same image. The lookup also determines whether the cluster needs the user's
//! registry credentials.

mod credentials;

pub use credentials::stored_auth;

use crate::client::{ApiError, Client};
use crate::error::CliError;
use peer_api_types::{DistributionInspect, ServiceSpec, percent_encode};
use peer_model::images::ImageRef;
use std::collections::BTreeMap;
use std::time::Duration;

/// A registry that does not respond within this time is treated as unreachable.
const LOOKUP_TIMEOUT: Duration = Duration::from_secs(10);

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

/// Returns true if `deployed` is `image`, or `image` with a digest.
pub fn is_same_or_pinned(deployed: &str, image: &str) -> bool {
    let deployed = ImageRef::parse(deployed).with_default_tag();
    let image = ImageRef::parse(image).with_default_tag();

    deployed.familiar().name == image.familiar().name
        && deployed.tag == image.tag
        && (image.digest.is_none() || deployed.digest == image.digest)
}

/// When the cluster receives the user's registry credentials, which it then stores for its pulls.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum CredentialPolicy {
    /// The cluster never stores them; they serve only for lookups. This is the default of Swarm's
    /// commands.
    Never,
    /// Only if the registry refuses the image without them. This is the default of `peer deploy`.
    WhenNeeded,
    /// For every image, because the command has `--with-registry-auth`.
    Always,
}

impl CredentialPolicy {
    /// Returns the policy of a Swarm command with this value of `--with-registry-auth`.
    pub fn of_flag(with_registry_auth: bool) -> Self {
        if with_registry_auth {
            Self::Always
        } else {
            Self::Never
        }
    }
}

/// A lookup that returned no digest.
#[derive(Debug, Clone, thiserror::Error)]
#[error("image {image} could not be accessed on a registry: {reason}")]
pub struct LookupError {
    image: String,
    reason: String,
}

impl LookupError {
    /// Returns the message for a service that gets the image without a digest.
    pub fn unpinned_warning(&self) -> String {
        format!("{self}\nEach node will pull the tag itself, so they may run different versions.")
    }
}

/// The result of the lookup of one image.
#[derive(Clone)]
struct Lookup {
    found: Result<DistributionInspect, LookupError>,
    /// True if it failed without credentials, and succeeded with them.
    needs_credentials: bool,
}

/// The registries, as one command sees them. It looks each image up once, because a registry may
/// count a lookup as a pull, and it runs each credential helper once.
pub struct Registries {
    policy: CredentialPolicy,
    /// The `X-Registry-Auth` value by registry. `Ok(None)` means that the user has not logged in.
    credentials: BTreeMap<String, Result<Option<String>, CliError>>,
    /// The lookups so far, by image.
    lookups: BTreeMap<String, Lookup>,
}

impl Registries {
    pub fn new(policy: CredentialPolicy) -> Self {
        Self {
            policy,
            credentials: BTreeMap::new(),
            lookups: BTreeMap::new(),
        }
    }

    /// Writes the digest and the platforms of the spec's image into `spec`. If the lookup fails,
    /// `spec` is unchanged.
    pub async fn pin(
        &mut self,
        spec: &mut ServiceSpec,
        client: &Client,
    ) -> Result<(), LookupError> {
        let image = spec.image().to_owned();
        let lookup = match self.lookups.get(&image) {
            Some(lookup) => lookup.clone(),
            None => self.look_up(&image, client).await,
        };
        self.lookups.insert(image.clone(), lookup.clone());

        peer_model::images::pin(spec, Some(lookup.found?)).map_err(|_| LookupError {
            image,
            reason: "the response has no digest".to_owned(),
        })
    }

    /// Returns the digest that the registry has for `image`, if it responds.
    pub async fn digest_of(&mut self, image: &str, client: &Client) -> Option<String> {
        let found = self.look_up(image, client).await.found.ok()?;
        Some(found.descriptor.digest)
    }

    /// Returns the credentials to send with a service that has `image`. Returns `None` if there are
    /// none, or if the policy withholds them. Call [`Self::pin`] first.
    pub fn auth_to_send(&mut self, image: &str) -> Result<Option<String>, CliError> {
        let lookup = self.lookups.get(image);
        let is_needed = lookup.is_some_and(|lookup| lookup.needs_credentials);

        if self.policy == CredentialPolicy::Always || is_needed {
            return self.credentials_for(image);
        }
        Ok(None)
    }

    /// Returns a warning if the user wants to send credentials that `image` may need, but has none.
    pub fn missing_credentials(&mut self, image: &str) -> Option<String> {
        let lookup = self.lookups.get(image);
        let is_found = lookup.is_some_and(|lookup| lookup.found.is_ok());
        if self.policy != CredentialPolicy::Always || is_found {
            return None;
        }

        let host = registry(image);
        matches!(self.credentials_for(image), Ok(None)).then(|| {
            format!("--with-registry-auth: no credentials for {host}; run: docker login {host}")
        })
    }

    fn credentials_for(&mut self, image: &str) -> Result<Option<String>, CliError> {
        let entry = self.credentials.entry(registry(image).to_owned());
        entry.or_insert_with(|| stored_auth(image)).clone()
    }

    async fn look_up(&mut self, image: &str, client: &Client) -> Lookup {
        if self.policy == CredentialPolicy::WhenNeeded {
            return self.look_up_anonymously_first(image, client).await;
        }

        // A public image needs no credentials, so an error in reading them only explains a failure.
        let credentials = self.credentials_for(image);
        let auth = credentials.as_ref().ok().and_then(Option::as_deref);
        let response = request(image, auth, client).await;
        Lookup::new(image, response, credentials.err())
    }

    /// Uses the credentials only if the registry refuses the image without them. This shows whether
    /// the nodes need them.
    async fn look_up_anonymously_first(&mut self, image: &str, client: &Client) -> Lookup {
        let refusal = match request(image, None, client).await {
            Err(error) if is_refusal(&error) => error,
            response => return Lookup::new(image, response, None),
        };

        // Without credentials, a second request would repeat the refused one.
        let auth = match self.credentials_for(image) {
            Ok(Some(auth)) => auth,
            Ok(None) => return Lookup::new(image, Err(refusal), None),
            Err(error) => return Lookup::new(image, Err(refusal), Some(error)),
        };

        let response = request(image, Some(&auth), client).await;
        Lookup {
            needs_credentials: response.is_ok(),
            ..Lookup::new(image, response, None)
        }
    }
}

impl Lookup {
    fn new(
        image: &str,
        response: Result<DistributionInspect, ApiError>,
        credentials_error: Option<CliError>,
    ) -> Self {
        let found = response.map_err(|error| {
            let mut reason = describe(error);
            if let Some(error) = credentials_error {
                reason = format!("{reason} ({})", error.message());
            }

            LookupError {
                image: image.to_owned(),
                reason,
            }
        });

        Self {
            found,
            needs_credentials: false,
        }
    }
}

/// Looks `image` up in its registry, through the agent.
pub async fn request(
    image: &str,
    auth: Option<&str>,
    client: &Client,
) -> Result<DistributionInspect, ApiError> {
    let segments: Vec<String> = image.split('/').map(encode_segment).collect();
    let path = format!("/distribution/{}/json", segments.join("/"));

    client.get_with_timeout(&path, auth, LOOKUP_TIMEOUT).await
}

/// Returns true if credentials could change the registry's response. A registry may report a private
/// image as missing, and the engine reports some refusals with the status 500.
fn is_refusal(error: &ApiError) -> bool {
    const WORDS: [&str; 7] = ["auth", "denied", "toomany", " 401", " 403", " 404", " 429"];

    let ApiError::Rejected { status, body } = error else {
        return false;
    };
    let message = body.plain_message().to_ascii_lowercase();
    matches!(status, 401 | 403 | 404 | 429) || WORDS.iter().any(|word| message.contains(word))
}

/// Returns the reason for a failed lookup.
fn describe(error: ApiError) -> String {
    match error {
        ApiError::Rejected { body, .. } => body.plain_message().trim().to_owned(),
        // The agent waits for the registry, so the client's timeout ends the request.
        ApiError::Unreachable { sent: true, .. } => {
            format!("no response within {} s", LOOKUP_TIMEOUT.as_secs())
        }
        other => CliError::from(other).message().to_owned(),
    }
}

/// Percent-encodes a path segment, except for `:` and `@`. Both are valid in a path, and proxies
/// expect them unescaped.
fn encode_segment(part: &str) -> String {
    percent_encode(part).replace("%3A", ":").replace("%40", "@")
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::{FakeAgent, from_json};
    use serde_json::json;

    /// Returns registries for which the user's credentials are `abc`.
    fn logged_in(policy: CredentialPolicy, registry: &str) -> Registries {
        let mut registries = Registries::new(policy);
        let credentials = Ok(Some("abc".to_owned()));
        registries.credentials = [(registry.to_owned(), credentials)].into();
        registries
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
        let mut registries = logged_in(CredentialPolicy::Never, "registry.example:5000");
        registries.pin(&mut spec, &agent.client()).await.unwrap();
        assert_eq!(
            json!(spec.task_template),
            json!({
            "ContainerSpec": { "Image": "registry.example:5000/acme/web:1@sha256:12" },
            "Placement": { "Platforms": [{ "Architecture": "amd64", "OS": "linux" }, { "OS": "linux" }] } })
        );
    }

    #[tokio::test]
    async fn failed_lookup_is_not_repeated_and_names_the_reason() {
        let agent = FakeAgent::start(|_| (500, json!({ "message": "connection refused" })));
        let mut registries = logged_in(CredentialPolicy::WhenNeeded, "docker.io");

        for _ in 0..2 {
            let mut spec = spec("web:1");
            let error = registries.pin(&mut spec, &agent.client()).await;

            assert!(
                error
                    .unwrap_err()
                    .to_string()
                    .ends_with("connection refused")
            );
            assert_eq!(spec.image(), "web:1");
        }
        assert_eq!(agent.requests().len(), 1);
    }

    #[tokio::test]
    async fn project_sends_credentials_only_for_private_image() {
        let agent = FakeAgent::start(|request| {
            if request.path.contains("private") && request.auth.is_none() {
                return (500, json!({ "message": "no basic auth credentials" }));
            }
            (200, json!({ "Descriptor": { "digest": "sha256:12" } }))
        });

        for (policy, image, is_sent) in [
            (CredentialPolicy::WhenNeeded, "private:1", true),
            (CredentialPolicy::WhenNeeded, "public:1", false),
            (CredentialPolicy::Never, "private:1", false),
            (CredentialPolicy::Always, "public:1", true),
        ] {
            let mut registries = logged_in(policy, "docker.io");
            let pinned = registries.pin(&mut spec(image), &agent.client()).await;
            pinned.unwrap();

            let auth = registries.auth_to_send(image).unwrap();
            assert_eq!(auth.is_some(), is_sent, "{policy:?} {image}");
        }
    }
}
