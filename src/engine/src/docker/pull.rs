//! Image pulls.
//!
//! A digest reference is immutable, so a local copy is enough. A tag may have moved, so the
//! registry is queried first. The local image is the fallback if the registry is slow or lacks the
//! image. Concurrent pulls of one image share a single request.

use super::{DockerEngine, failed, status};
use bollard::query_parameters::{CreateImageOptions, CreateImageOptionsBuilder};
use futures_util::StreamExt;
use hyper::header::{HeaderName, HeaderValue};
use peer_model::engine::OpError;
use std::collections::BTreeMap;
use std::sync::{Arc, Mutex as StdMutex, MutexGuard, PoisonError};
use std::time::Duration;
use tokio::sync::{Mutex, Semaphore};
use tokio::time::{Instant, timeout};

/// Timeout for the registry's first response, if a local image is available.
const FIRST_WORD: Duration = Duration::from_secs(5);
/// Timeout between later progress messages, if a local image is available.
const SILENCE: Duration = Duration::from_secs(60);
/// Replaces both timeouts if there is no local image. Processing a large layer can take minutes
/// without a progress message.
const STALLED: Duration = Duration::from_secs(5 * 60);
/// Maximum number of concurrent downloads.
const FETCHES: usize = 4;
/// How long the result of a pull is reused for other tasks.
const FRESH: Duration = Duration::from_secs(10);
const REGISTRY_AUTH: HeaderName = HeaderName::from_static("x-registry-auth");

/// The time at which each image was last resolved. A pull holds the image's lock while it runs.
pub(super) struct Pulls {
    images: StdMutex<BTreeMap<(String, Option<String>), Settled>>,
    fetches: Semaphore,
    /// The time of the last progress message of any pull. The engine limits concurrent layer
    /// downloads and sends no messages for queued ones.
    progress: StdMutex<Option<Instant>>,
}

impl Default for Pulls {
    fn default() -> Self {
        Self { images: StdMutex::default(), fetches: Semaphore::new(FETCHES), progress: StdMutex::default() }
    }
}

type Settled = Arc<Mutex<Option<Instant>>>;

impl Pulls {
    fn progress(&self) -> MutexGuard<'_, Option<Instant>> {
        self.progress.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn of(&self, image: &str, auth: Option<&str>) -> Settled {
        let mut images = self.images.lock().unwrap_or_else(PoisonError::into_inner);
        // Drop entries that are unused and expired.
        images.retain(|_, settled| {
            Arc::strong_count(settled) > 1 || settled.try_lock().is_ok_and(|at| at.is_some_and(is_fresh))
        });
        images.entry((image.to_owned(), auth.map(str::to_owned))).or_default().clone()
    }

    /// Discards the cached result, so that the next pull checks again whether the image is present.
    pub(super) fn look_again(&self, image: &str) {
        let mut images = self.images.lock().unwrap_or_else(PoisonError::into_inner);
        images.retain(|(of, _), _| of != image);
    }
}

fn is_fresh(at: Instant) -> bool {
    at.elapsed() < FRESH
}

impl DockerEngine {
    /// Ensures that `image` is present. `auth` is the client's `X-Registry-Auth` header.
    pub(super) async fn pull(&self, image: &str, auth: Option<String>) -> Result<(), OpError> {
        let reference = Reference::of(image);
        let settled = self.inner.pulls.of(image, auth.as_deref());
        let mut settled = settled.lock().await;
        // If the image was deleted since, creating the container fails and calls `invalidate`.
        if reference.digest.is_some() && settled.is_some_and(is_fresh) {
            return Ok(());
        }
        let present = self.has(&reference.local()).await?;
        if present && reference.digest.is_some() {
            *settled = Some(Instant::now());
            return Ok(());
        }
        if present && settled.is_some_and(is_fresh) {
            return Ok(());
        }
        // Cannot fail, because the semaphore is never closed.
        let _place = self.inner.pulls.fetches.acquire().await;
        let (first_word, silence) = if present { (FIRST_WORD, SILENCE) } else { (STALLED, STALLED) };
        match self.fetch(&reference, auth, first_word, silence).await {
            Ok(()) => {}
            Err(why) if present => tracing::warn!(image, %why, "pull failed; using the local image"),
            Err(why) => return Err(why),
        }
        *settled = Some(Instant::now());
        Ok(())
    }

    async fn has(&self, image: &str) -> Result<bool, OpError> {
        match self.client(super::CALL_LIMIT)?.inspect_image(image).await {
            Ok(_) => Ok(true),
            // 400 means an invalid reference. The pull then reports the engine's own error.
            Err(error) if matches!(status(&error), Some(400 | 404)) => Ok(false),
            Err(error) => Err(failed(&error)),
        }
    }

    /// Pulls from the registry. `first_response_timeout` limits the initial wait, and
    /// `progress_timeout` the wait between later messages.
    async fn fetch(
        &self,
        reference: &Reference<'_>,
        auth: Option<String>,
        first_word: Duration,
        silence: Duration,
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
        let mut progress = client.create_image(Some(reference.options()), None, None).boxed();
        let mut patience = first_word;
        loop {
            let Ok(line) = timeout(patience, progress.next()).await else {
                let is_its_turn = self.inner.pulls.progress().is_none_or(|at| at.elapsed() >= patience);
                if is_its_turn || patience < silence {
                    let why = format!("no response from the registry within {} s", patience.as_secs());
                    return Err(OpError::TimedOut(why));
                }
                continue;
            };
            match line {
                Some(Ok(_)) => {
                    patience = silence;
                    *self.inner.pulls.progress() = Some(Instant::now());
                }
                Some(Err(error)) => return Err(failed(&error)),
                None => return Ok(()),
            }
        }
    }
}

/// An image reference, split into the parts that the engine's API takes.
#[derive(Debug, PartialEq, Eq)]
struct Reference<'a> {
    repository: &'a str,
    tag: Option<&'a str>,
    digest: Option<&'a str>,
}

impl<'a> Reference<'a> {
    fn of(text: &'a str) -> Self {
        let (name, digest) = match text.split_once('@') {
            Some((name, digest)) => (name, Some(digest)),
            None => (text, None),
        };
        // A colon before a slash introduces the registry's port, not a tag.
        match name.rsplit_once(':') {
            Some((repository, tag)) if !tag.contains('/') => Self { repository, tag: Some(tag), digest },
            _ => Self { repository: name, tag: None, digest },
        }
    }

    /// Returns the name for a local lookup. A digest takes precedence over the tag.
    fn local(&self) -> String {
        match self.digest {
            Some(digest) => format!("{}@{digest}", self.repository),
            None => format!("{}:{}", self.repository, self.tag_or_latest()),
        }
    }

    /// Returns the pull options. They always include a tag, because the engine would otherwise pull
    /// all tags.
    fn options(&self) -> CreateImageOptions {
        let tag = self.digest.unwrap_or_else(|| self.tag_or_latest());
        CreateImageOptionsBuilder::default().from_image(self.repository).tag(tag).build()
    }

    fn tag_or_latest(&self) -> &'a str {
        self.tag.unwrap_or("latest")
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use tokio::io::{AsyncReadExt, AsyncWriteExt};

    #[test]
    fn references_are_taken_apart() {
        let parts = |text| {
            let r = Reference::of(text);
            (r.repository, r.tag, r.digest)
        };
        assert_eq!(parts("nginx"), ("nginx", None, None));
        assert_eq!(parts("nginx:1.25"), ("nginx", Some("1.25"), None));
        assert_eq!(parts("host:5000/team/app"), ("host:5000/team/app", None, None));
        assert_eq!(parts("host:5000/team/app:v2"), ("host:5000/team/app", Some("v2"), None));
        assert_eq!(parts("app:v2@sha256:ab"), ("app", Some("v2"), Some("sha256:ab")));
    }

    #[test]
    fn no_tag_means_latest_and_a_digest_beats_the_tag() {
        assert_eq!(Reference::of("nginx").local(), "nginx:latest");
        assert_eq!(Reference::of("app:v2@sha256:ab").local(), "app@sha256:ab");
        let options = Reference::of("h:1/app:v2@sha256:ab").options();
        assert_eq!((options.from_image.as_deref(), options.tag.as_deref()), (Some("h:1/app"), Some("sha256:ab")));
        assert_eq!(Reference::of("app").options().tag.as_deref(), Some("latest"));
    }

    type Heads = Arc<StdMutex<Vec<String>>>;

    /// Starts a fake engine that handles image inspections and pulls, and records the request
    /// heads.
    fn engine_in(dir: &std::path::Path, present: bool, answer: &'static str) -> (DockerEngine, Heads) {
        let socket = dir.join("s");
        let listener = tokio::net::UnixListener::bind(&socket).unwrap();
        let heads = Heads::default();
        let got = heads.clone();
        // The task ends with the test's runtime.
        tokio::spawn(async move {
            while let Ok((mut talk, _)) = listener.accept().await {
                let mut head = vec![0; 4096];
                let n = talk.read(&mut head).await.unwrap();
                let head = String::from_utf8_lossy(&head[..n]).into_owned();
                let (status, body) = match (head.starts_with("GET"), present) {
                    (true, true) => (200, "{}"),
                    (true, false) => (404, r#"{"message":"No such image"}"#),
                    (false, _) => (200, answer),
                };
                got.lock().unwrap().push(head);
                let length = body.len();
                let reply = format!(
                    "HTTP/1.1 {status} X\r\nContent-Type: application/json\r\nContent-Length: {length}\r\n\r\n{body}"
                );
                talk.write_all(reply.as_bytes()).await.unwrap();
            }
        });
        (DockerEngine::new(&socket), heads)
    }

    async fn pull_from(
        image: &str,
        auth: Option<&str>,
        present: bool,
        answer: &'static str,
    ) -> (Result<(), OpError>, Vec<String>) {
        let dir = tempfile::tempdir().unwrap();
        let (engine, heads) = engine_in(dir.path(), present, answer);
        let result = engine.pull(image, auth.map(str::to_owned)).await;
        let heads = heads.lock().unwrap().clone();
        (result, heads)
    }

    #[tokio::test]
    async fn what_was_just_found_is_looked_for_again_only_by_its_tag_or_when_something_was_wrong() {
        for (image, asks_again) in [("app:v1@sha256:ab", false), ("app:v1", true)] {
            let dir = tempfile::tempdir().unwrap();
            let (engine, heads) = engine_in(dir.path(), true, PULLED);
            let asked = || heads.lock().unwrap().len();
            engine.pull(image, None).await.unwrap();
            let first = asked();
            engine.pull(image, None).await.unwrap();
            let second = asked();
            assert_eq!(second > first, asks_again, "{image}");
            engine.inner.pulls.look_again(image);
            engine.pull(image, None).await.unwrap();
            assert!(asked() > second, "{image}");
        }
    }

    const PULLED: &str = "{\"status\":\"Pulling from app\"}\r\n{\"status\":\"Status: Image is up to date\"}\r\n";
    const UNKNOWN: &str = "{\"errorDetail\":{\"message\":\"manifest unknown\"},\"error\":\"manifest unknown\"}\r\n";

    #[tokio::test]
    async fn credentials_go_to_the_engine_as_they_came() {
        let auth = "eyJ1c2VybmFtZSI6Ij8_In0-_=";
        let (result, heads) = pull_from("h:5000/app:v1", Some(auth), false, PULLED).await;
        assert_eq!(result, Ok(()));
        assert!(heads[0].starts_with("GET /images/h:5000/app:v1/json"), "{}", heads[0]);
        assert!(heads[1].starts_with("POST /images/create?fromImage=h%3A5000%2Fapp&tag=v1"), "{}", heads[1]);
        assert!(heads[1].contains(&format!("x-registry-auth: {auth}\r\n")), "{}", heads[1]);
    }

    #[tokio::test]
    async fn an_image_that_is_here_by_digest_is_not_asked_for() {
        let (result, heads) = pull_from("app:v1@sha256:ab", None, true, PULLED).await;
        assert_eq!((result, heads.len()), (Ok(()), 1));
        assert!(heads[0].starts_with("GET /images/app@sha256:ab/json"), "{}", heads[0]);
    }

    #[tokio::test]
    async fn what_the_registry_lacks_is_refused_unless_it_is_here() {
        let (result, _) = pull_from("app:v1", None, false, UNKNOWN).await;
        assert_eq!(result, Err(OpError::Refused("manifest unknown".to_owned())));
        let (result, heads) = pull_from("app:v1", None, true, UNKNOWN).await;
        assert_eq!((result, heads.len()), (Ok(()), 2), "the registry must be queried, because the tag may have moved");
    }

    #[test]
    fn settled_images_are_forgotten_when_stale() {
        let pulls = Pulls::default();
        let held = pulls.of("a:1", None);
        drop(pulls.of("b:1", None));
        drop(pulls.of("c:1", None));
        let names: Vec<String> = pulls.images.lock().unwrap().keys().map(|(image, _)| image.clone()).collect();
        assert_eq!(names, ["a:1", "c:1"]);
        drop(held);
    }
}
