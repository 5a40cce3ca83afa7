//! Streaming of a response back to the client, including upgraded connections.

use super::body::Body;
use super::{EngineResponse, Request, Response, body};
use crate::OperationError;
use futures_util::{FutureExt, StreamExt, TryStreamExt, future, stream};
use http_body_util::{BodyExt, StreamBody};
use hyper::body::Frame;
use hyper::http::{StatusCode, Uri};
use hyper::upgrade::OnUpgrade;
use hyper_util::rt::TokioIo;
use peer_io_util::task;
use std::io;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use tokio::sync::mpsc;
use tokio_util::sync::CancellationToken;

const INPUT_BUFFER_BYTES: usize = 32 * 1024;

/// Passes a request to `send` and streams the response back. After a protocol upgrade, relays data
/// in both directions. Open streams end when `stop` is cancelled.
pub async fn proxy<F>(
    mut request: Request,
    stop: &CancellationToken,
    send: impl FnOnce(Request) -> F,
) -> Result<Response, OperationError>
where
    F: Future<Output = Result<EngineResponse, OperationError>>,
{
    let client = request.extensions_mut().remove::<OnUpgrade>();
    let upgrades = request.extensions_mut().remove::<UpgradeTracker>();
    *request.uri_mut() = origin_form(request.uri());
    let mut response = send(request).await?;

    if response.status() == StatusCode::SWITCHING_PROTOCOLS {
        let engine = response.extensions_mut().remove::<OnUpgrade>();
        if let Some((client, engine)) = client.zip(engine) {
            task::spawn(relay(client, engine, stop.clone(), upgrades));
        }
        return Ok(response.map(|_| Body::default()));
    }

    Ok(response.map(|body| abort_on_stop(body::boxed(body), stop.clone())))
}

/// Tracks the upgraded streams of one client connection. Each stream holds a clone until it ends.
#[derive(Clone)]
pub struct UpgradeTracker {
    /// Closes all of the streams when cancelled.
    pub cancel: CancellationToken,
    _open: mpsc::Sender<()>,
}

impl UpgradeTracker {
    /// Returns a tracker and a receiver that closes when the last clone of the tracker is dropped.
    pub fn new() -> (Self, mpsc::Receiver<()>) {
        let (open, all_closed) = mpsc::channel(1);
        let tracker = Self {
            cancel: CancellationToken::new(),
            _open: open,
        };
        (tracker, all_closed)
    }
}

/// Returns `body`, but ends it with an error when `stop` is cancelled.
///
/// Log and event streams are endless and must not block shutdown. The error keeps the client from
/// mistaking a truncated body for a complete one.
fn abort_on_stop(body: Body, stop: CancellationToken) -> Body {
    let stop_error = stop
        .cancelled_owned()
        .map(|()| Some(Err(io::Error::other("the agent is stopping"))));

    // `None` marks the end of the body. Without it, the merged stream would wait for the stop.
    let chunks = body
        .into_data_stream()
        .map(Some)
        .chain(stream::once(async { None }));

    let merged = stream::select(chunks, stop_error.into_stream());
    let parts = merged
        .take_while(|part| future::ready(part.is_some()))
        .filter_map(future::ready);
    StreamBody::new(parts.map_ok(Frame::data)).boxed_unsync()
}

/// Returns only the path and query of `uri`, which is the form that a server expects.
fn origin_form(uri: &Uri) -> Uri {
    uri.path_and_query()
        .and_then(|path| path.as_str().parse().ok())
        .unwrap_or(Uri::from_static("/"))
}

/// Copies data between two upgraded connections until both directions have ended, the agent stops
/// or the client's certificate is revoked. The directions end independently: a client that has
/// closed its input can still read the output.
async fn relay(
    client: OnUpgrade,
    engine: OnUpgrade,
    stop: CancellationToken,
    upgrades: Option<UpgradeTracker>,
) {
    let cancel = upgrades
        .as_ref()
        .map(|upgrades| upgrades.cancel.clone())
        .unwrap_or_default();

    let copying = async {
        let (client, engine) = tokio::try_join!(client, engine).map_err(io::Error::other)?;
        let (from_client, mut to_client) = tokio::io::split(TokioIo::new(client));
        let (mut from_engine, to_engine) = tokio::io::split(TokioIo::new(engine));
        let output = async {
            tokio::io::copy(&mut from_engine, &mut to_client).await?;
            to_client.shutdown().await
        };
        tokio::try_join!(copy_input(from_client, to_engine), output)
    };

    tokio::select! {
        result = copying => if let Err(error) = result {
            tracing::debug!(%error, "upgraded connection failed");
        },
        () = stop.cancelled() => {}
        () = cancel.cancelled() => {}
    }
}

/// Copies a client's input until it ends. Input that the engine no longer accepts is discarded,
/// because the output of a process that has exited may still be in transit.
async fn copy_input(
    mut client: impl AsyncRead + Unpin,
    mut engine: impl AsyncWrite + Unpin,
) -> io::Result<()> {
    let mut buffer = Vec::with_capacity(INPUT_BUFFER_BYTES);
    while client.read_buf(&mut buffer).await? > 0 {
        let writing = async {
            engine.write_all(&buffer).await?;
            engine.flush().await
        };
        if writing.await.is_err() {
            tokio::io::copy(&mut client, &mut tokio::io::sink()).await?;
            return Ok(());
        }
        buffer.clear();
    }

    // This fails if the engine has already closed the connection.
    let _ = engine.shutdown().await;
    Ok(())
}
