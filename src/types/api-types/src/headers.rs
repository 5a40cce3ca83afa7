//! The HTTP headers that peer adds to the Docker Engine API.
//!
//! Each change of the cluster is an entry in a replicated log. A *log index* is an entry's number.

/// Request header that makes a change safe to retry: it takes effect at most once for each ID.
///
/// - The first attempt sends `<id>`, which is random and has the format of a task's ID.
/// - After the error "outcome unknown", a retry sends the error's [`crate::ErrorBody::request_id`],
///   which is `<id>-<log index>`.
/// - After no response at all, the client builds `<id>-<log index>` itself. It uses the
///   [`LOG_INDEX_HEADER`] of any response from before the first attempt, or 0 if it has none.
///
/// The first attempt can only be in an entry after that index. The cluster keeps the replies of
/// recent entries only. If it has dropped one after the index, and finds no reply for the ID, it
/// does not apply the retry, because that could repeat the change.
pub const REQUEST_ID_HEADER: &str = "peer-request-id";

/// Optional request header with any text that identifies the intended change. The CLI sends a
/// digest of its command line.
///
/// The agent refuses a request that has the [`REQUEST_ID_HEADER`] of an earlier request, but other
/// parameters or another body. With this header, it compares the text instead of those two.
///
/// A client needs this if it reads the object again before a retry. The object's version may have
/// changed, so the retry differs from the first attempt although it means the same change.
pub const INTENT_HEADER: &str = "peer-request-intent";

/// Response header with the index of the latest log entry that the node has applied.
///
/// A change that the client first sends after this response can only be in a later entry. The
/// client can therefore use the index in the [`REQUEST_ID_HEADER`] when it retries that change.
pub const LOG_INDEX_HEADER: &str = "peer-log-index";

/// Request header, with any value. Without a quorum, the node stores the request and responds with
/// [`crate::ErrorCode::Queued`].
pub const QUEUE_HEADER: &str = "peer-queue";

/// Response header, with the value `true`. The node could not confirm that its state is current, so
/// the response may lack recent changes.
pub const STALE_HEADER: &str = "peer-stale";

/// Trailer of an export whose request had `trailer=1`. It is [`EXPORT_COMPLETE`], or else the
/// reason for the failure, percent-encoded. Without the trailer, the data is incomplete.
pub const EXPORT_RESULT_TRAILER: &str = "peer-export-result";

/// The value of [`EXPORT_RESULT_TRAILER`] after all data.
pub const EXPORT_COMPLETE: &str = "complete";
