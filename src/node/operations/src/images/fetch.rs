//! Fetches a task's image from another node.
//!
//! The node queries the likely sources, and reads from the first one that has the image and is not
//! busy. A source that fails is not tried again for this fetch.
//!
//! A worker is not trusted, so its archive is verified against the image's id, which is the digest
//! of its config. The id comes from the cluster's record if the image was pushed to the cluster,
//! and otherwise from a full node, which is trusted.
//!
//! Every fetched reference has a digest. An image with only a tag is fetched under its *tag alias*,
//! whose digest is derived from the name and the tag. Such an image can be rebuilt, so
//! `copied_tags` remembers which image each alias meant when this node copied it.

mod read;
mod sources;

use super::protocol::{Peer, Request, Response};
use super::{ImageService, available_peers};
use futures_util::future::{BoxFuture, join_all};
use peer_engine::DockerEngine;
use peer_engine::images::{ImageDetails, ImageError, PeerImages, ReportProgress};
use peer_model::ids::NodeId;
use peer_model::images::ImageRef;
use peer_model::images::pushed::ImageVersion;
use read::ReadOutcome;
use sources::{Source, is_same_image, prefer_full_nodes, recorded_details, select_sources};
use std::collections::BTreeSet;
use std::hash::{BuildHasher, RandomState};
use std::time::Duration;
use tokio::time::{Instant, sleep};

/// The number of nodes that are queried at once. It bounds the connections in a large cluster.
const MAX_CANDIDATES: usize = 16;
/// The number of those that are full nodes, if the id of the image must come from a full node.
const MIN_FULL_CANDIDATES: usize = 4;
/// The number of failed transfers after which a fetch fails. The cause may be this node's engine.
const MAX_FAILURES: usize = 4;
/// The number of copied tags that are remembered. A forgotten one is copied once more.
const MAX_COPIED_TAGS: usize = 1_024;
const RETRY_INTERVAL: Duration = Duration::from_secs(1);
/// How long a worker repeats a denied request. The source may not have received its task yet.
const DENIAL_GRACE: Duration = Duration::from_secs(5);

impl PeerImages for ImageService {
    fn pin_pushed<'a>(&'a self, image: &'a str) -> BoxFuture<'a, Option<String>> {
        Box::pin(async move {
            let id = self.pushed_version(image).await?.id;
            let pinned = ImageRef {
                digest: Some(&id),
                ..ImageRef::parse(image)
            };
            Some(pinned.to_string())
        })
    }

    fn fetch<'a>(
        &'a self,
        pinned: &'a str,
        progress: ReportProgress<'a>,
    ) -> BoxFuture<'a, Result<(), ImageError>> {
        Box::pin(async move {
            // Only a Docker engine can load an image.
            let engine = self.engine.as_ref().ok_or(ImageError::NoSource)?;
            let fetch = Fetch {
                service: self,
                engine,
                image: pinned,
                progress,
            };
            let fetched = fetch.run().await;

            if matches!(fetched, Err(ImageError::NoSource))
                && let Some(version) = self.pushed_version(pinned).await
            {
                return self.restore(pinned, &version, engine, progress).await;
            }
            fetched
        })
    }
}

impl ImageService {
    /// Returns the pushed version that an image reference refers to.
    pub(crate) async fn pushed_version(&self, image: &str) -> Option<ImageVersion> {
        let image = image.to_owned();
        self.agent
            .query(move |core| core.query().pushed_version(&image))
            .await
            .ok()?
    }
}

/// The responses to one round of [`Request::Find`].
#[derive(Default)]
struct SearchResult {
    /// The nodes that have the image, each with its description of the image.
    reports: Vec<(Peer, ImageDetails)>,
    /// Whether a node has refused the request for a reason that may pass.
    should_retry: bool,
}

/// The parameters of one fetch.
struct Fetch<'a> {
    service: &'a ImageService,
    engine: &'a DockerEngine,
    /// The reference, with a digest.
    image: &'a str,
    progress: ReportProgress<'a>,
}

impl Fetch<'_> {
    /// Repeats the search while a source is busy. The timeout of the pull limits this.
    async fn run(&self) -> Result<(), ImageError> {
        let started = Instant::now();
        let platform = self.engine.image_platform().await?;
        let mut failed = BTreeSet::new();
        let mut last_error = ImageError::NoSource;

        loop {
            // This is `None` unless the image was pushed to the cluster.
            let pushed = self.service.pushed_version(self.image).await;
            let candidates = self.candidates(pushed.as_ref(), failed.clone()).await;
            let search = self.search(candidates, started).await;
            let sources = select_sources(search.reports, pushed.map(recorded_details), &platform);

            if self.has_current_copy(&sources).await? {
                return Ok(());
            }

            // While a source was busy or failing, other nodes may have got the image. A busy source
            // is awaited even if it is a worker, because it may have the only copy.
            let should_retry = search.should_retry || !sources.is_empty();

            for source in sources {
                let host = &source.peer.host;
                match self.read_from(&source).await {
                    Ok(ReadOutcome::Loaded) => {
                        self.remember_original(&source);
                        return Ok(());
                    }
                    Ok(ReadOutcome::SourceBusy) => {
                        (self.progress)(format!("waiting to fetch the image from {host}"));
                    }
                    Err(error) => {
                        tracing::warn!(
                            image = self.image,
                            from = host,
                            %error,
                            "cannot fetch an image"
                        );
                        last_error = ImageError::Transfer(format!("from {host}: {error}"));
                        failed.insert(source.peer.node);
                    }
                }

                if failed.len() >= MAX_FAILURES {
                    return Err(last_error);
                }
            }

            if !should_retry {
                return Err(last_error);
            }
            sleep(RETRY_INTERVAL).await;
        }
    }

    /// Returns true if the image is a tag, and this node has already copied what one of the
    /// `sources` has under it.
    async fn has_current_copy(&self, sources: &[Source]) -> Result<bool, ImageError> {
        let copied = self.service.copied_tags().get(self.image).cloned();
        let Some(copied) = copied else {
            return Ok(false);
        };

        let is_current = sources
            .iter()
            .any(|source| is_same_image(&source.expected, &copied));
        if !is_current {
            return Ok(false);
        }

        // A user may have deleted the copy since. The reference without its tag selects the copy.
        let copy = ImageRef::parse(self.image).without_tag().to_string();
        Ok(self.engine.find_image(&copy).await?.is_some())
    }

    /// Records which image a tag meant when it was copied.
    fn remember_original(&self, source: &Source) {
        // A tag alias has a made-up digest that stands for a tag, so its content can change.
        if !ImageRef::parse(self.image).is_tag_alias() {
            return;
        }

        let mut copied = self.service.copied_tags();
        if copied.len() >= MAX_COPIED_TAGS {
            copied.clear();
        }
        copied.insert(self.image.to_owned(), source.expected.clone());
    }

    /// Queries all `candidates` for the image at the same time. The fetch began at `started`.
    async fn search(&self, candidates: Vec<Peer>, started: Instant) -> SearchResult {
        let request = Request::Find(self.image.to_owned());
        let requests = candidates
            .iter()
            .map(|peer| peer.request(&self.service.net, &request));
        let responses = join_all(requests).await;

        let mut result = SearchResult::default();
        for (peer, response) in candidates.into_iter().zip(responses) {
            let Ok((response, _)) = response else {
                continue;
            };

            match response {
                Response::Found(details) => result.reports.push((peer, details)),
                // Only a full node may keep the fetch waiting. A worker could otherwise delay the
                // failure of every pull.
                Response::Busy if peer.is_full => result.should_retry = true,
                // A denial or a busy worker causes a retry only in the first seconds.
                Response::Busy | Response::Denied if started.elapsed() < DENIAL_GRACE => {
                    result.should_retry = true
                }
                _ => {}
            }
        }

        result
    }

    /// Returns the nodes to query: those that have had the image, and then others, in random order.
    async fn candidates(
        &self,
        pushed: Option<&ImageVersion>,
        excluded: BTreeSet<NodeId>,
    ) -> Vec<Peer> {
        let image = self.image.to_owned();
        let copies = pushed
            .map(|version| version.nodes.clone())
            .unwrap_or_default();
        // Without a record, the id of the image must come from a full node.
        let min_full_nodes = if pushed.is_some() {
            0
        } else {
            MIN_FULL_CANDIDATES
        };

        let candidates = self.service.agent.query(move |core| {
            let mut likely = core.query().nodes_that_ran_image(&image);
            likely.extend(copies);

            let random = RandomState::new();
            // The closure returns the sort key. `false` sorts first, so the likely nodes lead.
            let mut peers = available_peers(core.query(), |node| {
                (!likely.contains(&node.id), random.hash_one(node.id))
            });
            peers.retain(|peer| !excluded.contains(&peer.node));

            let mut selected = prefer_full_nodes(peers, min_full_nodes);
            selected.truncate(MAX_CANDIDATES);
            selected
        });
        candidates.await.unwrap_or_default()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn details(id: &str, arch: &str) -> ImageDetails {
        ImageDetails {
            id: (!id.is_empty()).then(|| id.to_owned()),
            size: 1,
            os: "linux".into(),
            arch: arch.into(),
        }
    }

    /// Returns `HOST=EXPECTED_ID` for each source. A report is a host, an id and an architecture.
    fn select(reports: &[(&str, &str, &str)], pushed_id: Option<&str>) -> Vec<String> {
        let report = |(host, id, arch): &(&str, &str, &str)| {
            let node = NodeId::from_u128(1);
            let addr = "192.0.2.1:7001".parse().unwrap();
            (
                Peer {
                    node,
                    addr,
                    host: (*host).to_owned(),
                    is_full: host.starts_with("full"),
                },
                details(id, arch),
            )
        };
        let pushed = pushed_id.map(|id| details(id, "amd64"));
        let sources = select_sources(
            reports.iter().map(report).collect(),
            pushed,
            &("linux".into(), "amd64".into()),
        );
        sources
            .into_iter()
            .map(|s| format!("{}={}", s.peer.host, s.expected.id.unwrap_or_default()))
            .collect()
    }

    #[test]
    fn worker_cannot_define_the_id_of_a_digest() {
        assert!(
            select(
                &[("worker", "evil", "amd64"), ("worker2", "", "amd64")],
                None
            )
            .is_empty()
        );
        let reports = [
            ("worker", "evil", "amd64"),
            ("worker2", "a", "amd64"),
            ("worker3", "", "amd64"),
            ("full", "a", "amd64"),
        ];
        assert_eq!(select(&reports, None), ["full=a", "worker2=a", "worker3=a"]);
        assert_eq!(
            select(&[("worker", "evil", "amd64"), ("full", "", "amd64")], None),
            ["full="]
        );
    }

    #[test]
    fn image_of_another_platform_is_not_a_source() {
        assert!(select(&[("full", "b", "arm64"), ("worker", "b", "amd64")], None).is_empty());
        assert_eq!(
            select(&[("full", "", "arm64"), ("full2", "a", "amd64")], None),
            ["full2=a"]
        );
    }

    #[test]
    fn pushed_image_is_verified_against_its_record() {
        let reports = [
            ("full", "other", "amd64"),
            ("full2", "", "amd64"),
            ("worker", "a", "amd64"),
        ];
        assert_eq!(select(&reports, Some("a")), ["full2=a", "worker=a"]);
    }

    #[test]
    fn equal_descriptions_without_id_are_not_the_same_image() {
        let is_same = |first: &str, second: &str| {
            is_same_image(&details(first, "amd64"), &details(second, "amd64"))
        };

        assert!(is_same("a", "a"));
        assert!(!is_same("a", "b"));
        assert!(!is_same("", ""));
    }
}
