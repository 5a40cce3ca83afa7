//! A registry on the loopback interface, which receives the pushes of one image.
//!
//! It has the part of the [distribution API] that a push uses. Each blob is verified against its
//! digest, and the image's tag is random, so another user of this machine cannot replace the image.
//!
//! [distribution API]: https://github.com/opencontainers/distribution-spec/blob/main/spec.md

use http_body_util::{BodyExt, Empty, Limited};
use hyper::body::{Bytes, Incoming};
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper::{Method, Request, StatusCode};
use hyper_util::rt::TokioIo;
use parking_lot::Mutex;
use ring::digest::{self, Digest, SHA256};
use std::collections::{BTreeMap, BTreeSet};
use std::fs::File;
use std::io;
use std::net::Ipv4Addr;
use std::sync::Arc;
use tokio::io::{AsyncWriteExt, BufWriter};
use tokio::net::TcpListener;
use tokio::sync::Notify;
use tokio::task::JoinSet;

/// The name is constant, because an engine records each repository to which it has pushed a layer.
pub const REPOSITORY: &str = "peer-export";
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

/// A running registry. Dropping it ends it. Its files have no names, so none outlives the process.
pub struct Registry {
    pub port: u16,
    store: Arc<Store>,
    _server: JoinSet<()>,
}

struct Store {
    tag: String,
    state: Mutex<State>,
    contacted: Notify,
}

struct State {
    claim: Claim,
    /// The complete blobs, by their digests.
    blobs: BTreeMap<String, Blob>,
    /// The content of each manifest, by its digest, and also by its tag if it has one.
    manifests: BTreeMap<String, Bytes>,
    /// The blobs that are being uploaded, by their numbers.
    uploads: BTreeMap<String, PartialBlob>,
    upload_count: u64,
    received_bytes: u64,
}

/// A blob that an engine has uploaded.
#[derive(Clone)]
pub struct Blob {
    pub file: Arc<File>,
    pub size: u64,
}

struct PartialBlob {
    file: File,
    hasher: digest::Context,
    size: u64,
}

impl Registry {
    /// Starts a registry on a free port. It claims nothing. The image's tag begins with `now`.
    pub async fn start(now: jiff::Timestamp) -> io::Result<Self> {
        // An engine would repeat its upload for a minute after this failure.
        tempfile::tempfile()?;

        let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).await?;
        let port = listener.local_addr()?.port();

        let random = ring::rand::generate::<[u8; 16]>(&ring::rand::SystemRandom::new());
        let random = random.map_err(|_| io::Error::other("no random numbers"))?;
        let store = Arc::new(Store {
            tag: format!("{}-{}", now.as_second(), hex::encode(random.expose())),
            state: Mutex::new(State {
                claim: Claim::Only(BTreeSet::new()),
                blobs: BTreeMap::new(),
                manifests: BTreeMap::new(),
                uploads: BTreeMap::new(),
                upload_count: 0,
                received_bytes: 0,
            }),
            contacted: Notify::new(),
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

    /// Returns the number of bytes of all blobs so far.
    pub fn received_bytes(&self) -> u64 {
        self.store.state.lock().received_bytes
    }

    /// Returns the manifest with this digest, or without one that of the image's tag.
    pub fn manifest(&self, digest: Option<&str>) -> Option<Bytes> {
        let state = self.store.state.lock();
        state
            .manifests
            .get(digest.unwrap_or(&self.store.tag))
            .cloned()
    }

    pub fn blob(&self, digest: &str) -> Option<Blob> {
        self.store.state.lock().blobs.get(digest).cloned()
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
            self.state.lock().received_bytes += data.len() as u64;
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
            .insert(digest.clone(), Blob { file, size });

        created("blobs", &digest)
    }

    async fn store_manifest(&self, reference: &str, body: Incoming) -> io::Result<Response> {
        let content = Limited::new(body, MAX_MANIFEST_BYTES).collect().await;
        let content = content.map_err(io::Error::other)?.to_bytes();
        let digest = digest_text(digest::digest(&SHA256, &content));

        let mut state = self.state.lock();
        if reference == self.tag {
            state.manifests.insert(self.tag.clone(), content.clone());
        }
        state.manifests.insert(digest.clone(), content);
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
