//! The response of an export, which can fail after its status was sent.
//!
//! By default, a failure aborts the connection, so that no client mistakes a part for the whole. A
//! client that also wants the reason requests a trailer, and must then check it.

use crate::request::ParsedRequest;
use crate::response::{ApiError, ApiResult};
use axum::body::{Body, Bytes};
use axum::http::header::{CONTENT_TYPE, HeaderMap, HeaderValue, InvalidHeaderValue, TRAILER};
use axum::response::IntoResponse;
use futures_util::{Stream, StreamExt, stream};
use http_body_util::StreamBody;
use hyper::body::Frame;
use peer_api_types::{EXPORT_COMPLETE, EXPORT_RESULT_TRAILER};
use percent_encoding::{AsciiSet, CONTROLS, utf8_percent_encode};

const ENCODED: &AsciiSet = &CONTROLS.add(b'%');
/// Clients limit the size of trailers.
const MAX_REASON_CHARS: usize = 1_000;

/// Responds with `parts`. An error before the first part becomes an error response.
pub async fn respond<E>(
    call: &ParsedRequest,
    content_type: &'static str,
    parts: impl Stream<Item = Result<Bytes, E>> + Send + 'static,
) -> ApiResult
where
    E: std::error::Error + Into<ApiError> + Send + Sync + 'static,
{
    let mut rest = parts.fuse().boxed();
    let first = rest.next().await.transpose().map_err(Into::into)?;
    let parts = stream::iter(first.map(Ok)).chain(rest);

    // The server drops a trailer that the client does not accept, which would hide a failure.
    if !call.query.flag("trailer") || !call.accepts_trailers() {
        return Ok(([(CONTENT_TYPE, content_type)], Body::from_stream(parts)).into_response());
    }

    let frames = stream::unfold(Some(parts), |parts| async move {
        let mut parts = parts?;
        Some(match parts.next().await {
            Some(Ok(part)) => (Ok(Frame::data(part)), Some(parts)),
            Some(Err(error)) => (trailer(&error.to_string()), None),
            None => (trailer(EXPORT_COMPLETE), None),
        })
    });
    let headers = [
        (CONTENT_TYPE, content_type),
        (TRAILER, EXPORT_RESULT_TRAILER),
    ];
    Ok((headers, Body::new(StreamBody::new(frames))).into_response())
}

fn trailer(result: &str) -> Result<Frame<Bytes>, InvalidHeaderValue> {
    let shortened = format!("{result:.MAX_REASON_CHARS$}");
    let encoded = utf8_percent_encode(&shortened, ENCODED).to_string();

    let mut fields = HeaderMap::new();
    fields.insert(EXPORT_RESULT_TRAILER, HeaderValue::try_from(encoded)?);
    Ok(Frame::trailers(fields))
}

#[cfg(test)]
mod tests {
    use super::*;
    use axum::http::Request;
    use http_body_util::BodyExt;
    use peer_operations::volumes::VolumeError;

    #[tokio::test]
    async fn late_failure_aborts_body_unless_client_accepts_trailers() {
        for (accepted, is_aborted) in [("trailers", false), ("", true)] {
            let request = Request::get("/?trailer=1").header("te", accepted);
            let call = ParsedRequest::read(request.body(Body::empty()).unwrap())
                .await
                .unwrap();
            let parts = stream::iter([Ok(Bytes::from("data")), Err(VolumeError::Checksum)]);

            let response = respond(&call, "application/x-tar", parts).await.unwrap();

            assert_eq!(response.into_body().collect().await.is_err(), is_aborted);
        }
    }
}
