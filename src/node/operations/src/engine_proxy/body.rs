//! The bodies of the requests to an engine, and of its responses.

use bytes::Bytes;
use http_body_util::combinators::UnsyncBoxBody;
use http_body_util::{BodyExt, Full, Limited};
use std::io;

/// A body from any source. The default is empty.
pub type Body = UnsyncBoxBody<Bytes, io::Error>;

/// Hides the type of a body.
pub fn boxed<B>(body: B) -> Body
where
    B: hyper::body::Body<Data = Bytes> + Send + 'static,
    B::Error: std::error::Error + Send + Sync + 'static,
{
    body.map_err(io::Error::other).boxed_unsync()
}

/// Returns a body with this content.
pub(crate) fn full(content: impl Into<Bytes>) -> Body {
    boxed(Full::new(content.into()))
}

/// Reads a whole body. Fails if it is incomplete or longer than `max_bytes`.
pub(crate) async fn read(body: Body, max_bytes: usize) -> io::Result<Bytes> {
    let collected = Limited::new(body, max_bytes).collect().await;
    Ok(collected.map_err(io::Error::other)?.to_bytes())
}
