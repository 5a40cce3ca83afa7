//! Image pulls.
//!
//! A pinned reference is immutable, so a local image is enough. A tag may have moved, so the
//! registry is queried first. The local image is the fallback if the registry is slow or lacks the
//! image. Concurrent pulls of one image share a single request.
//!
//! An image that was pushed to the cluster comes from another node. So does any image that its
//! registry fails to deliver. The engine cannot look up such a [copy](super::images) by digest, so
//! it is stored under a local tag.

use super::{DockerEngine, lock, status, to_op_error};
use crate::images::ImageError;
use crate::refused;
use bollard::query_parameters::{
    CreateImageOptions, CreateImageOptionsBuilder, InspectImageOptions,
};
use futures_util::StreamExt;
use hyper::header::{HeaderName, HeaderValue};
use parking_lot::{Mutex as StdMutex, MutexGuard};
use peer_model::engine::OpError;
use peer_model::images::ImageRef;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::{Mutex, Semaphore};
use tokio::time::{Instant, timeout};

/// Timeout for the registry's first response, if a local image is available.
const FIRST_RESPONSE_TIMEOUT: Duration = Duration::from_secs(5);
/// Timeout between later progress messages, if a local image is available.
const PROGRESS_TIMEOUT: Duration = Duration::from_secs(60);
/// Replaces both timeouts if there is no local image. Processing a large layer can take minutes
/// without a progress message.
const STALL_TIMEOUT: Duration = Duration::from_secs(5 * 60);
/// Maximum number of concurrent downloads.
const MAX_CONCURRENT_FETCHES: usize = 4;
/// How long the result of a pull is reused for other tasks.
const CACHE_TTL: Duration = Duration::from_secs(10);
const REGISTRY_AUTH: HeaderName = HeaderName::from_static("x-registry-auth");

/// The time at which each image was last pulled or found locally. A pull holds the image's lock
/// while it runs.
pub(super) struct PullCache {
    /// The key is the image and the credentials.
    images: StdMutex<BTreeMap<(String, Option<String>), ResolvedAt>>,
    /// Limits the concurrent downloads, from registries and from other nodes.
    fetches: Semaphore,
    /// The time of the last progress message of any pull. The engine limits concurrent layer
    /// downloads and sends no messages for queued ones.
    last_progress: StdMutex<Option<Instant>>,
}

impl Default for PullCache {
    fn default() -> Self {
        Self {
            images: StdMutex::default(),
            fetches: Semaphore::new(MAX_CONCURRENT_FETCHES),
            last_progress: StdMutex::default(),
        }
    }
}

/// When an image was last pulled or found in the engine. `None` before that.
type ResolvedAt = Arc<Mutex<Option<Instant>>>;

/// The time limits of a pull from a registry.
#[derive(Clone, Copy)]
struct PullTimeouts {
    first_response: Duration,
    /// The limit for the wait between later messages.
    progress: Duration,
}

impl PullTimeouts {
    const WITH_LOCAL_IMAGE: Self = Self {
        first_response: FIRST_RESPONSE_TIMEOUT,
        progress: PROGRESS_TIMEOUT,
    };
    const WITHOUT_LOCAL_IMAGE: Self = Self {
        first_response: STALL_TIMEOUT,
        progress: STALL_TIMEOUT,
    };
}

impl PullCache {
    fn last_progress(&self) -> MutexGuard<'_, Option<Instant>> {
        lock(&self.last_progress)
    }

    /// Returns the entry of an image, and drops the entries that are no longer needed.
    fn entry(&self, image: &str, auth: Option<&str>) -> ResolvedAt {
        let mut images = lock(&self.images);
        images.retain(|_, resolved_at| is_needed(resolved_at));

        images
            .entry((image.to_owned(), auth.map(str::to_owned)))
            .or_default()
            .clone()
    }

    /// Discards the cached result, so that the next pull checks again whether the image is present.
    pub(super) fn invalidate(&self, image: &str) {
        lock(&self.images).retain(|(name, _), _| name != image);
    }
}

/// Returns true if a pull is using the entry, or if its result has not expired.
fn is_needed(resolved_at: &ResolvedAt) -> bool {
    let is_in_use = Arc::strong_count(resolved_at) > 1;
    is_in_use
        || resolved_at
            .try_lock()
            .is_ok_and(|at| at.is_some_and(is_fresh))
}

fn is_fresh(at: Instant) -> bool {
    at.elapsed() < CACHE_TTL
}

impl DockerEngine {
    /// Ensures that the image is present. `auth` is the client's `X-Registry-Auth` header.
    pub(super) async fn pull(&self, spec_image: &str, auth: Option<String>) -> Result<(), OpError> {
        // `image` is `spec_image`, except that the name of a pushed image is pinned to its latest
        // push.
        let image = &*self.resolve_image(spec_image).await;
        // The cleanup of unused images depends on this, and on `begin_download` and
        // `finish_download` below.
        self.mark_image_used(image).await;
        let reference = ImageRef::parse(image);

        let resolved_at = self.inner.pulls.entry(image, auth.as_deref());
        // A concurrent pull of the same image waits here, and can then reuse the result.
        let mut resolved_at = resolved_at.lock().await;

        // If the image was deleted since, creating the container fails and calls `invalidate`.
        let is_pinned = reference.digest.is_some();
        if is_pinned && resolved_at.is_some_and(is_fresh) {
            return Ok(());
        }

        let present = self.has_image(&local_name(reference)).await?;
        if present && is_pinned {
            *resolved_at = Some(Instant::now());
            return Ok(());
        }
        if present && resolved_at.is_some_and(is_fresh) {
            return Ok(());
        }

        // Only an image with a SHA-256 digest has a local tag and can be copied. If the engine
        // already has the copy, it needs at most that tag, which `tag_if_present` adds.
        //
        // A copy never sets `resolved_at`, so each pull checks again that it exists. A task would
        // otherwise be rejected if a user has just deleted the copy.
        let can_copy = reference.local_tag().is_some();
        if can_copy && self.tag_if_present(image).await? {
            return Ok(());
        }

        // Cannot fail, because the semaphore is never closed.
        let _permit = self.inner.pulls.fetches.acquire().await;
        // `pin_pushed` returns a reference only for an image that was pushed to the cluster.
        if can_copy && self.pin_pushed(image).await.is_some() {
            return self
                .fetch_from_peers(spec_image, image)
                .await
                .map_err(pushed_image_error);
        }

        let timeouts = if present {
            PullTimeouts::WITH_LOCAL_IMAGE
        } else {
            PullTimeouts::WITHOUT_LOCAL_IMAGE
        };
        let download = self.begin_download().await;
        match self.pull_from_registry(reference, auth, timeouts).await {
            Ok(()) => {
                self.finish_download(download, &local_name(reference), image)
                    .await;
            }
            Err(error) if present => {
                tracing::warn!(image, %error, "pull failed; using the local image");
            }
            Err(error) => return self.fall_back_to_peers(spec_image, image, error).await,
        }

        *resolved_at = Some(Instant::now());
        Ok(())
    }

    /// Gets `image` from another node, after its registry has failed with `error`.
    ///
    /// The transfer logs its own failures, so this returns the registry's error, which is the one
    /// to fix.
    async fn fall_back_to_peers(
        &self,
        spec_image: &str,
        image: &str,
        error: OpError,
    ) -> Result<(), OpError> {
        let reference = ImageRef::parse(image);

        let fetched = if reference.local_tag().is_some() {
            tracing::warn!(image, %error, "pull failed; looking for the image on other nodes");
            self.fetch_from_peers(spec_image, image).await
        } else if reference.digest.is_none() {
            // The image may have been built or loaded on another node.
            self.fetch_tag_from_peers(image).await
        } else {
            return Err(error);
        };
        fetched.map_err(|_| error)
    }

    pub(super) async fn has_image(&self, image: &str) -> Result<bool, OpError> {
        match self
            .client(super::CALL_TIMEOUT)?
            .inspect_image(image, None::<InspectImageOptions>)
            .await
        {
            Ok(_) => Ok(true),
            // 400 means an invalid reference. The pull then reports the engine's own error.
            Err(error) if matches!(status(&error), Some(400 | 404)) => Ok(false),
            Err(error) => Err(to_op_error(&error)),
        }
    }

    /// Pulls until the engine reports the end, or makes no progress within `timeouts`.
    async fn pull_from_registry(
        &self,
        reference: ImageRef<'_>,
        auth: Option<String>,
        timeouts: PullTimeouts,
    ) -> Result<(), OpError> {
        let mut client = self.client(peer_model::limits::PULL_TIMEOUT)?;
        if let Some(auth) = auth.and_then(|auth| HeaderValue::try_from(auth).ok()) {
            // Forward the header unchanged. bollard would re-encode it with the wrong base64
            // alphabet.
            client = client.with_request_modifier(move |mut request| {
                request.headers_mut().insert(REGISTRY_AUTH, auth.clone());
                request
            });
        }

        // The two `None`s are a root file system to import and bollard's own credentials.
        let mut progress = client
            .create_image(Some(pull_options(reference)), None, None)
            .boxed();
        let mut current_timeout = timeouts.first_response;

        loop {
            let Ok(line) = timeout(current_timeout, progress.next()).await else {
                // The engine may have queued this pull behind others, so keep waiting while any
                // pull makes progress. The exception is the wait for a first response when a local
                // image exists. That is the only timeout shorter than `timeouts.progress`.
                let is_short_first_wait = current_timeout < timeouts.progress;
                let last_progress = *self.inner.pulls.last_progress();
                let has_any_progress =
                    last_progress.is_some_and(|at| at.elapsed() < current_timeout);
                if has_any_progress && !is_short_first_wait {
                    continue;
                }

                return Err(OpError::TimedOut(format!(
                    "no response from the registry within {} s",
                    current_timeout.as_secs()
                )));
            };

            match line {
                Some(Ok(_)) => {
                    current_timeout = timeouts.progress;
                    *self.inner.pulls.last_progress() = Some(Instant::now());
                }
                Some(Err(error)) => return Err(to_op_error(&error)),
                None => return Ok(()),
            }
        }
    }
}

/// Converts the failure to fetch an image that was pushed to the cluster.
fn pushed_image_error(error: ImageError) -> OpError {
    match error {
        ImageError::Engine(error @ OpError::Unreachable(_)) => error,
        ImageError::NoSource => refused(format!("{error}; push it again with: peer image push")),
        error => refused(format!("cannot fetch the pushed image: {error}")),
    }
}

/// Returns the name for a local lookup. A digest takes precedence over the tag.
pub(super) fn local_name(image: ImageRef<'_>) -> String {
    ImageRef {
        tag: image.tag.filter(|_| image.digest.is_none()),
        ..image
    }
    .with_default_tag()
    .to_string()
}

/// Returns the pull options. They always include a tag, because the engine would otherwise pull all
/// tags.
fn pull_options(image: ImageRef<'_>) -> CreateImageOptions {
    CreateImageOptionsBuilder::default()
        .from_image(image.name)
        .tag(image.version())
        .build()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn tag_defaults_to_latest_and_digest_takes_precedence() {
        assert_eq!(local_name(ImageRef::parse("nginx")), "nginx:latest");
        assert_eq!(
            local_name(ImageRef::parse("app:v2@sha256:ab")),
            "app@sha256:ab"
        );
        let options = pull_options(ImageRef::parse("h:1/app:v2@sha256:ab"));
        assert_eq!(
            (options.from_image.as_deref(), options.tag.as_deref()),
            (Some("h:1/app"), Some("sha256:ab"))
        );
        assert_eq!(
            pull_options(ImageRef::parse("app")).tag.as_deref(),
            Some("latest")
        );
    }

    type RequestHeads = Arc<StdMutex<Vec<String>>>;

    /// Starts a fake engine that handles image inspections and pulls, and records the request
    /// heads.
    fn fake_engine(
        dir: &std::path::Path,
        present: bool,
        pull_response: &'static str,
    ) -> (DockerEngine, RequestHeads) {
        let heads = RequestHeads::default();
        let recorded = heads.clone();
        let engine = super::super::fake::start(dir, move |head| {
            recorded.lock().push(head.to_owned());
            let (status, body) = match (head.starts_with("GET"), present) {
                (true, true) => (200, "{}"),
                (true, false) => (404, r#"{"message":"No such image"}"#),
                (false, _) => (200, pull_response),
            };
            (status, body.to_owned())
        });
        (engine, heads)
    }

    async fn pull_from(
        image: &str,
        auth: Option<&str>,
        present: bool,
        pull_response: &'static str,
    ) -> (Result<(), OpError>, Vec<String>) {
        let dir = tempfile::tempdir().unwrap();
        let (engine, heads) = fake_engine(dir.path(), present, pull_response);
        let result = engine.pull(image, auth.map(str::to_owned)).await;
        let heads = heads.lock().clone();
        (result, heads)
    }

    #[tokio::test]
    async fn cached_image_is_rechecked_only_for_tag_or_after_invalidation() {
        for (image, expect_request) in [("app:v1@sha256:ab", false), ("app:v1", true)] {
            let dir = tempfile::tempdir().unwrap();
            let (engine, heads) = fake_engine(dir.path(), true, PULLED);
            let request_count = || heads.lock().len();
            engine.pull(image, None).await.unwrap();
            let first = request_count();
            engine.pull(image, None).await.unwrap();
            let second = request_count();
            assert_eq!(second > first, expect_request, "{image}");
            engine.inner.pulls.invalidate(image);
            engine.pull(image, None).await.unwrap();
            assert!(request_count() > second, "{image}");
        }
    }

    const PULLED: &str =
        "{\"status\":\"Pulling from app\"}\r\n{\"status\":\"Status: Image is up to date\"}\r\n";
    const UNKNOWN: &str =
        "{\"errorDetail\":{\"message\":\"manifest unknown\"},\"error\":\"manifest unknown\"}\r\n";

    #[tokio::test]
    async fn credentials_are_forwarded_unchanged() {
        let auth = "eyJ1c2VybmFtZSI6Ij8_In0-_=";
        let (result, heads) = pull_from("h:5000/app:v1", Some(auth), false, PULLED).await;
        assert_eq!(result, Ok(()));
        assert!(
            heads[0].starts_with("GET /images/h:5000/app:v1/json"),
            "{}",
            heads[0]
        );
        assert!(
            heads[1].starts_with("POST /images/create?fromImage=h%3A5000%2Fapp&tag=v1"),
            "{}",
            heads[1]
        );
        assert!(
            heads[1].contains(&format!("x-registry-auth: {auth}\r\n")),
            "{}",
            heads[1]
        );
    }

    #[tokio::test]
    async fn local_image_with_digest_is_not_pulled() {
        let (result, heads) = pull_from("app:v1@sha256:ab", None, true, PULLED).await;
        assert_eq!((result, heads.len()), (Ok(()), 1));
        assert!(
            heads[0].starts_with("GET /images/app@sha256:ab/json"),
            "{}",
            heads[0]
        );
    }

    #[tokio::test]
    async fn image_missing_from_registry_fails_unless_present_locally() {
        let (result, _) = pull_from("app:v1", None, false, UNKNOWN).await;
        assert_eq!(result, Err(OpError::Refused("manifest unknown".to_owned())));
        let (result, heads) = pull_from("app:v1", None, true, UNKNOWN).await;
        assert_eq!(
            (result, heads.len()),
            (Ok(()), 2),
            "the registry must be queried, because the tag may have moved"
        );
    }

    #[test]
    fn unused_cache_entries_are_evicted() {
        let pulls = PullCache::default();
        let in_use = pulls.entry("a:1", None);
        drop(pulls.entry("b:1", None));
        drop(pulls.entry("c:1", None));
        let names: Vec<String> = pulls
            .images
            .lock()
            .keys()
            .map(|(image, _)| image.clone())
            .collect();
        assert_eq!(names, ["a:1", "c:1"]);
        drop(in_use);
    }
}
