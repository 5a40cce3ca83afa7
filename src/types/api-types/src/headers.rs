//! The HTTP headers that peer adds to the Docker Engine API.

/// Request header that makes a change safe to retry: it takes effect at most once for each ID.
///
/// The first attempt sends a random ID, in the format of a task's ID. A retry sends the
/// [`crate::ErrorBody::request_id`] of the error, which is `<id>-<log index>`. A client that
/// received no response appends a [`LOG_INDEX_HEADER`] from before its first attempt, or else 0.
pub const REQUEST_ID_HEADER: &str = "peer-request-id";

/// Request header with any text that identifies the change which the client intends. The agent then
/// compares this text, and not the parameters and the body, with that of the ID's first attempt.
///
/// It serves a client that reads the object again for a retry, and so sends another version.
pub const INTENT_HEADER: &str = "peer-request-intent";

/// Response header with the index of the latest log entry that the node has applied. No entry up to
/// that index has a request that the client first sends after this response.
pub const LOG_INDEX_HEADER: &str = "peer-log-index";

/// Request header, with any value. Without a quorum, the node stores the request and responds with
/// [`crate::ErrorCode::Queued`].
pub const QUEUE_HEADER: &str = "peer-queue";

/// Response header, with the value `true`. The node could not confirm that its state is current, so
/// the response may lack recent changes.
pub const STALE_HEADER: &str = "peer-stale";

/// Trailer of an export whose request had `trailer=1`. It is [`EXPORT_COMPLETE`], or else the reason
/// for the failure, percent-encoded. Without the trailer, the data is incomplete.
pub const EXPORT_RESULT_TRAILER: &str = "peer-export-result";

/// The value of [`EXPORT_RESULT_TRAILER`] after all data.
pub const EXPORT_COMPLETE: &str = "complete";
