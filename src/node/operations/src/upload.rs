//! An archive that arrives in parts, such as the body of a client's request.

use bytes::Bytes;
use futures_util::StreamExt;
use futures_util::stream::BoxStream;
use std::io;
use std::time::Duration;
use tokio::time::timeout;

/// How long the rest of a failed upload is read. A client that cannot send may miss the response.
const DISCARD_TIMEOUT: Duration = Duration::from_secs(5);

/// The parts of an archive.
pub type Upload = BoxStream<'static, io::Result<Bytes>>;

/// Reads the rest of an upload for a short time.
pub async fn discard_upload(mut upload: Upload) {
    let discarding = async { while let Some(Ok(_)) = upload.next().await {} };
    let _ = timeout(DISCARD_TIMEOUT, discarding).await;
}
