//! The client's part in the delay or the failure of a streamed request body.
//!
//! hyper owns the body while a request is sent. It reports neither that it waits for the body, nor,
//! with HTTP/2, that the body has failed. Both would otherwise look like faults of the replica.

use parking_lot::{Mutex, MutexGuard};
use std::task::Poll;
use tokio::time::Instant;

/// The reason why a client's request body failed.
#[derive(Debug, thiserror::Error)]
pub enum UploadError {
    #[error("cannot read the request body")]
    Read(#[from] hyper::Error),
    #[error("the client reset the stream before the end of the request body")]
    Truncated,
    #[error("the request body exceeds its limit")]
    TooLarge,
}

/// The result of the reads from a client's body so far.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum UploadStatus {
    /// No read has waited for the client.
    #[default]
    Undelayed,
    /// The client has to send more.
    AwaitingClient,
    /// The last wait for the client ended at this time.
    ResumedAt(Instant),
    /// The client has aborted the body, or its framing is invalid.
    Incomplete,
    /// The body exceeds its limit.
    TooLarge,
}

/// Shares an [`UploadStatus`] between a body and the request that waits for its response.
#[derive(Default)]
pub struct UploadWatch(Mutex<UploadStatus>);

impl UploadWatch {
    fn lock(&self) -> MutexGuard<'_, UploadStatus> {
        self.0.lock()
    }

    /// Returns the current status.
    pub fn status(&self) -> UploadStatus {
        *self.lock()
    }

    /// Records the result of one read from the body.
    pub fn record<T>(&self, polled: &Poll<Option<Result<T, UploadError>>>) {
        let mut status = self.lock();
        *status = match polled {
            Poll::Pending => UploadStatus::AwaitingClient,
            Poll::Ready(Some(Err(UploadError::TooLarge))) => UploadStatus::TooLarge,
            Poll::Ready(Some(Err(_))) => UploadStatus::Incomplete,
            Poll::Ready(_) if *status == UploadStatus::AwaitingClient => {
                UploadStatus::ResumedAt(Instant::now())
            }
            Poll::Ready(_) => return,
        };
    }
}
