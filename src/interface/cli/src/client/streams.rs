//! Requests whose response has no fixed end: a streamed body, or a connection that is upgraded to a
//! byte stream. They are sent only once, and only their headers have a timeout.

use super::message::{
    RequestBody, build_request, connection_lost, error_from_response, json_body, read_text,
    with_timeout,
};
use super::{ApiResult, Client, TIMEOUT, Upload};
use http_body_util::{BodyExt, Either};
use hyper::body::{Bytes, Incoming};
use hyper::header::{CONNECTION, CONTENT_TYPE, HeaderMap, HeaderValue, TE, UPGRADE};
use hyper::upgrade::Upgraded;
use hyper::{Method, Request, StatusCode};
use hyper_util::rt::TokioIo;
use serde::Serialize;
use serde_json::Value;
use std::time::Duration;
use tokio::task::JoinHandle;

impl Client {
    /// Sends a GET request and returns the body as a stream. Only the response headers have a
    /// timeout.
    pub(crate) async fn stream(&self, path: &str) -> ApiResult<ResponseStream> {
        let request = build_request(Method::GET, path, None, None)?;
        self.open_stream(request, TIMEOUT).await
    }

    /// Like [`Self::stream`], for a POST request that may upload a tar archive.
    pub(crate) async fn post_stream(
        &self,
        path: &str,
        archive: Option<Upload>,
        timeout: Duration,
    ) -> ApiResult<ResponseStream> {
        let mut request = build_request(Method::POST, path, None, None)?;
        request
            .headers_mut()
            .insert(TE, HeaderValue::from_static("trailers"));
        if let Some(archive) = archive {
            *request.body_mut() = Either::Right(archive);
            request
                .headers_mut()
                .insert(CONTENT_TYPE, HeaderValue::from_static("application/x-tar"));
        }

        self.open_stream(request, timeout).await
    }

    /// Like [`Self::stream`], for a POST request with a JSON body.
    pub(crate) async fn post_json_stream(
        &self,
        path: &str,
        body: &impl Serialize,
    ) -> ApiResult<ResponseStream> {
        let body = json_body(path, body)?;
        let request = build_request(Method::POST, path, Some(&body), None)?;
        self.open_stream(request, TIMEOUT).await
    }

    /// Sends a request and returns the body as a stream. `timeout` covers only the headers.
    async fn open_stream(
        &self,
        request: Request<RequestBody>,
        timeout: Duration,
    ) -> ApiResult<ResponseStream> {
        let (response, connection) = with_timeout(timeout, self.open(request)).await?;

        let content_type = response
            .headers()
            .get(CONTENT_TYPE)
            .and_then(|content_type| content_type.to_str().ok());
        let multiplexed = content_type == Some("application/vnd.docker.multiplexed-stream");
        let status = response.status();
        let mut stream = ResponseStream {
            body: response.into_body(),
            multiplexed,
            trailers: HeaderMap::new(),
            connection,
        };
        if status.is_success() {
            return Ok(stream);
        }

        let text = read_text(&mut stream.body).await?;
        Err(error_from_response(status, &text))
    }

    /// Sends a POST request that upgrades the connection to a byte stream, and returns that
    /// stream.
    pub(crate) async fn upgrade(
        &self,
        path: &str,
        body: &impl Serialize,
    ) -> ApiResult<TokioIo<Upgraded>> {
        let body = json_body(path, body)?;
        self.send_upgrade(path, Some(&body)).await
    }

    /// Like [`Self::upgrade`], without a body. The engine would pass a body that it does not expect
    /// to the container as input.
    pub(crate) async fn upgrade_empty(&self, path: &str) -> ApiResult<TokioIo<Upgraded>> {
        self.send_upgrade(path, None).await
    }

    async fn send_upgrade(&self, path: &str, body: Option<&Value>) -> ApiResult<TokioIo<Upgraded>> {
        let mut request = build_request(Method::POST, path, body, None)?;
        let headers = request.headers_mut();
        headers.insert(CONNECTION, HeaderValue::from_static("Upgrade"));
        headers.insert(UPGRADE, HeaderValue::from_static("tcp"));

        with_timeout(TIMEOUT, self.open_upgraded(request)).await
    }

    async fn open_upgraded(&self, request: Request<RequestBody>) -> ApiResult<TokioIo<Upgraded>> {
        let (mut response, _connection) = self.open(request).await?;

        let status = response.status();
        if status != StatusCode::SWITCHING_PROTOCOLS {
            let text = read_text(response.body_mut()).await?;
            return Err(error_from_response(status, &text));
        }

        hyper::upgrade::on(response)
            .await
            .map(TokioIo::new)
            .map_err(|error| connection_lost(&error))
    }
}

/// A streaming response body. Dropping it closes the connection.
pub struct ResponseStream {
    body: Incoming,
    multiplexed: bool,
    trailers: HeaderMap,
    connection: JoinHandle<hyper::Result<()>>,
}

impl ResponseStream {
    /// Returns true if the body uses Docker's multiplexed format, which separates stdout from
    /// stderr.
    pub fn is_multiplexed(&self) -> bool {
        self.multiplexed
    }

    /// Returns the percent-decoded value of a trailer, after the end of the body.
    pub fn trailer(&self, name: &str) -> Option<String> {
        let decoded = percent_encoding::percent_decode(self.trailers.get(name)?.as_bytes());
        Some(decoded.decode_utf8_lossy().into_owned())
    }

    /// Returns the next chunk, or `None` at the end of the body.
    pub async fn next(&mut self) -> ApiResult<Option<Bytes>> {
        while let Some(frame) = self.body.frame().await {
            let frame = frame.map_err(|error| connection_lost(&error))?;

            match frame.into_data() {
                Ok(bytes) => return Ok(Some(bytes)),
                Err(frame) => self.trailers = frame.into_trailers().unwrap_or_default(),
            }
        }

        Ok(None)
    }
}

impl Drop for ResponseStream {
    fn drop(&mut self) {
        self.connection.abort();
    }
}
