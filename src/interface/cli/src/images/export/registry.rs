//! A registry on the loopback interface, which receives the pushes of one image.
//!
//! It has the part of the [distribution API] that a push uses. Each blob is verified against its
//! digest, and the image's tag is random, so another user of this machine cannot replace the image.
//!
//! [distribution API]: https://github.com/opencontainers/distribution-spec/blob/main/spec.md

use super::{Blobs, REPOSITORY};
use http_body_util::{BodyExt, Empty, Limited};
use hyper::body::{Bytes, Incoming};
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper::{Method, Request, StatusCode};
use hyper_util::rt::TokioIo;
use parking_lot::Mutex;
use peer_engine::images::BlobFile;
use ring::digest::{self, Digest, SHA256};
use std::collections::{BTreeMap, BTreeSet};
use std::fs::File;
use std::io;
use std::net::Ipv4Addr;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use tokio::io::{AsyncWriteExt, BufWriter};
use tokio::net::TcpListener;
use tokio::sync::Notify;
use tokio::task::JoinSet;

const MAX_MANIFEST_BYTES: usize = 4 * 1024 * 1024;
const WRITE_BUFFER_BYTES: usize = 1024 * 1024;
const DIGEST_HEADER: &str = "Docker-Content-Digest";

type Response = hyper::Response<Empty<Bytes>>;

/// The blobs that the registry claims to have, so that the engine does not read them.
pub enum Claim {
    /// All except the one with this digest.
    AllExcept(String),
    /// Those with these digests.
    Only(BTreeSet<String>),
}

/// A running registry. Dropping it ends it.
pub struct Registry {
    pub port: u16,
    store: Arc<Store>,
    _server: JoinSet<()>,
}

struct Store {
    tag: String,
    state: Mutex<State>,
    contacted: Notify,
    received_bytes: Arc<AtomicU64>,
}

struct State {
    claim: Claim,
    blobs: Blobs,
    /// The manifest that the engine has pushed under the tag.
    manifest: Option<Bytes>,
    /// The blobs that are being uploaded, by their numbers.
    uploads: BTreeMap<String, PartialBlob>,
    upload_count: u64,
}

struct PartialBlob {
    file: File,
    hasher: digest::Context,
    size: u64,
}

impl Registry {
    /// Starts a registry on a free port. It claims nothing, and accepts an image under `tag`.
    pub async fn start(tag: String, received_bytes: Arc<AtomicU64>) -> io::Result<Self> {
        // An engine would repeat its upload for a minute after this failure.
        tempfile::tempfile()?;

        let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).await?;
        let port = listener.local_addr()?.port();

        let store = Arc::new(Store {
            tag,
            state: Mutex::new(State {
                claim: Claim::Only(BTreeSet::new()),
                blobs: BTreeMap::new(),
                manifest: None,
                uploads: BTreeMap::new(),
                upload_count: 0,
            }),
            contacted: Notify::new(),
            received_bytes,
        });

        let mut server = JoinSet::new();
        server.spawn(serve(listener, store.clone()));
        Ok(Self {
            port,
            store,
            _server: server,
        })
    }

    /// Returns the name under which an engine pushes the image.
    pub fn image_name(&self) -> String {
        format!("127.0.0.1:{}/{REPOSITORY}:{}", self.port, self.store.tag)
    }

    /// Sets the claim for the next push.
    pub fn claim(&self, claim: Claim) {
        self.store.state.lock().claim = claim;
    }

    /// Waits for a request, or returns at once if one has arrived since the last call.
    pub async fn contacted(&self) {
        self.store.contacted.notified().await;
    }

    pub fn manifest(&self) -> Option<Bytes> {
        self.store.state.lock().manifest.clone()
    }

    pub fn blobs(&self) -> Blobs {
        self.store.state.lock().blobs.clone()
    }
}

async fn serve(listener: TcpListener, store: Arc<Store>) {
    let mut connections = JoinSet::new();

    // An engine first tries TLS, which ends that connection with an error.
    while let Ok((stream, _)) = listener.accept().await {
        let store = store.clone();
        let service = service_fn(move |request| store.clone().respond(request));
        connections.spawn(http1::Builder::new().serve_connection(TokioIo::new(stream), service));
    }
}

impl Store {
    async fn respond(self: Arc<Self>, request: Request<Incoming>) -> io::Result<Response> {
        self.contacted.notify_one();

        let (head, body) = request.into_parts();
        let segments = Vec::from_iter(head.uri.path().split('/').filter(|it| !it.is_empty()));

        match (head.method, &segments[..]) {
            (Method::GET, ["v2"]) => response(StatusCode::OK, &[]),
            (Method::HEAD, ["v2", REPOSITORY, "blobs", digest]) => self.describe_blob(digest),
            (Method::POST, ["v2", REPOSITORY, "blobs", "uploads"]) => self.begin_upload(),
            (Method::PATCH, ["v2", REPOSITORY, "blobs", "uploads", number]) => {
                let blob = self.append(number, body).await?;
                let progress = upload_progress(number, blob.size);
                self.state.lock().uploads.insert((*number).to_owned(), blob);
                progress
            }
            (Method::PUT, ["v2", REPOSITORY, "blobs", "uploads", number]) => {
                let blob = self.append(number, body).await?;
                self.finish_upload(blob)
            }
            (Method::PUT, ["v2", REPOSITORY, "manifests", reference]) => {
                self.store_manifest(reference, body).await
            }
            _ => response(StatusCode::NOT_FOUND, &[]),
        }
    }

    fn describe_blob(&self, digest: &str) -> io::Result<Response> {
        let state = self.state.lock();
        let is_claimed = match &state.claim {
            Claim::AllExcept(other) => other != digest,
            Claim::Only(digests) => digests.contains(digest),
        };

        // The engine copies the size into a manifest, where nothing reads it.
        let size = match state.blobs.get(digest) {
            Some(blob) => blob.size,
            None if is_claimed => 1,
            None => return response(StatusCode::NOT_FOUND, &[]),
        };
        let size = size.to_string();
        response(
            StatusCode::OK,
            &[("Content-Length", &size), (DIGEST_HEADER, digest)],
        )
    }

    fn begin_upload(&self) -> io::Result<Response> {
        let mut state = self.state.lock();
        state.upload_count += 1;

        let number = state.upload_count.to_string();
        let blob = PartialBlob {
            file: tempfile::tempfile()?,
            hasher: digest::Context::new(&SHA256),
            size: 0,
        };
        state.uploads.insert(number.clone(), blob);
        upload_progress(&number, 0)
    }

    /// Takes an upload out of the state, and appends `body` to it.
    async fn append(&self, number: &str, mut body: Incoming) -> io::Result<PartialBlob> {
        let blob = self.state.lock().uploads.remove(number);
        let mut blob = blob.ok_or(io::ErrorKind::NotFound)?;

        let file = tokio::fs::File::from_std(blob.file.try_clone()?);
        let mut file = BufWriter::with_capacity(WRITE_BUFFER_BYTES, file);

        while let Some(frame) = body.frame().await {
            let data = frame
                .map_err(io::Error::other)?
                .into_data()
                .unwrap_or_default();
            blob.hasher.update(&data);
            blob.size += data.len() as u64;
            self.received_bytes
                .fetch_add(data.len() as u64, Ordering::Relaxed);
            file.write_all(&data).await?;
        }

        file.flush().await?;
        Ok(blob)
    }

    /// Stores a blob under the digest of its content, whichever one the request states.
    fn finish_upload(
        &self,
        PartialBlob { file, hasher, size }: PartialBlob,
    ) -> io::Result<Response> {
        let digest = digest_text(hasher.finish());
        let file = Arc::new(file);
        self.state
            .lock()
            .blobs
            .insert(digest.clone(), BlobFile { file, size });

        created("blobs", &digest)
    }

    async fn store_manifest(&self, reference: &str, body: Incoming) -> io::Result<Response> {
        let content = Limited::new(body, MAX_MANIFEST_BYTES).collect().await;
        let content = content.map_err(io::Error::other)?.to_bytes();
        let digest = digest_text(digest::digest(&SHA256, &content));

        if reference == self.tag {
            self.state.lock().manifest = Some(content);
        }
        created("manifests", &digest)
    }
}

fn digest_text(sha256: Digest) -> String {
    format!("sha256:{}", hex::encode(sha256))
}

fn upload_progress(number: &str, size: u64) -> io::Result<Response> {
    let location = format!("/v2/{REPOSITORY}/blobs/uploads/{number}");
    let range = format!("0-{}", size.saturating_sub(1));

    let headers = [
        ("Location", location.as_str()),
        ("Docker-Upload-UUID", number),
        ("Range", &range),
    ];
    response(StatusCode::ACCEPTED, &headers)
}

fn created(kind: &str, digest: &str) -> io::Result<Response> {
    let location = format!("/v2/{REPOSITORY}/{kind}/{digest}");
    response(
        StatusCode::CREATED,
        &[("Location", &location), (DIGEST_HEADER, digest)],
    )
}

fn response(status: StatusCode, headers: &[(&str, &str)]) -> io::Result<Response> {
    let mut builder = hyper::Response::builder().status(status);
    for (name, value) in headers {
        builder = builder.header(*name, *value);
    }
    builder.body(Empty::new()).map_err(io::Error::other)
}
