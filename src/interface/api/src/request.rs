//! Request parsing: the path, the query and a body of limited size.

use super::consistency;
use super::http_server::BODY_TIMEOUT;
use super::response::ApiError;
use axum::body::Body;
use axum::extract::Request;
use axum::http::{HeaderMap, StatusCode, Uri};
use futures_util::StreamExt;
use http_body_util::{BodyExt, Limited};
use peer_api_types::from_any_case;
use peer_model::limits::MAX_API_BODY_BYTES;
use peer_model::record::Hlc;
use peer_operations::engine_proxy::ApiVersion;
use peer_operations::{Upload, engine_proxy};
use serde::de::{DeserializeOwned, IgnoredAny};
use std::collections::BTreeMap;

pub use peer_operations::engine_proxy::path::{is_plain, segments, version_prefix};

/// Maximum size of `X-Registry-Auth`, which is base64-encoded JSON with a user name and a token.
/// Real tokens have up to a few kilobytes.
const MAX_REGISTRY_AUTH_BYTES: usize = 64 * 1024;

/// A request whose body has been read completely.
pub struct ParsedRequest {
    /// The query parameters.
    pub query: Query,
    /// The body.
    pub body: String,
    /// The API version prefix of the path, if it has one.
    pub version: Option<ApiVersion>,
    headers: HeaderMap,
}

impl ParsedRequest {
    /// Reads a request. Fails if the query is invalid, or the body is too large, too slow or not
    /// UTF-8.
    pub async fn read(request: Request) -> Result<Self, ApiError> {
        Self::read_up_to(request, MAX_API_BODY_BYTES, "MAX_API_BODY_BYTES").await
    }

    /// Like [`Self::read`], for a body of at most `max_bytes`. `limit` names that limit in the error.
    pub async fn read_up_to(
        request: Request,
        max_bytes: usize,
        limit: &str,
    ) -> Result<Self, ApiError> {
        let (parts, body) = request.into_parts();
        let body = read_body_up_to(body, max_bytes, limit).await?;

        let query = Query::from_uri(&parts.uri)?;
        // A retry with the same request id must have the same content, so record it for that check.
        consistency::record_content(&query.0, &body);

        let version = version_prefix(&parts.uri);
        Ok(Self {
            query,
            body,
            version,
            headers: parts.headers,
        })
    }

    /// Returns the body after checking that it is a JSON object.
    pub fn json_object(&self) -> Result<String, ApiError> {
        parse::<BTreeMap<String, IgnoredAny>>(&self.body)?;
        Ok(self.body.clone())
    }

    /// Returns whether the request has the header `TE: trailers`.
    pub fn accepts_trailers(&self) -> bool {
        self.headers
            .get("te")
            .is_some_and(|value| value == "trailers")
    }

    /// Returns the `X-Registry-Auth` header unmodified. It contains credentials and must not be
    /// logged.
    pub fn registry_auth(&self) -> Result<Option<String>, ApiError> {
        let Some(value) = self
            .headers
            .get("x-registry-auth")
            .filter(|value| !value.is_empty())
        else {
            return Ok(None);
        };

        match value.to_str() {
            Ok(text) if text.len() <= MAX_REGISTRY_AUTH_BYTES => Ok(Some(text.to_owned())),
            Ok(_) => Err(ApiError::invalid(format!(
                "X-Registry-Auth is longer than {MAX_REGISTRY_AUTH_BYTES} bytes \
                 (MAX_REGISTRY_AUTH_BYTES)"
            ))),
            Err(_) => Err(ApiError::invalid("X-Registry-Auth is not valid base64")),
        }
    }
}

/// Query parameters. If a key is repeated, the last value wins.
#[derive(Debug, Default)]
pub struct Query(BTreeMap<String, String>);

impl Query {
    /// Parses the query of `uri`.
    pub fn from_uri(uri: &Uri) -> Result<Self, ApiError> {
        axum::extract::Query::<Vec<(String, String)>>::try_from_uri(uri)
            .map(|pairs| Self(pairs.0.into_iter().collect()))
            .map_err(|error| ApiError::invalid(format!("invalid query: {error}")))
    }

    /// Returns the value of `key`, or `None` if it is absent or empty.
    pub fn text(&self, key: &str) -> Option<&str> {
        self.0
            .get(key)
            .map(String::as_str)
            .filter(|value| !value.is_empty())
    }

    /// Parses a boolean as Docker does. Every value is true except "", "0", "no", "false" and
    /// "none".
    pub fn flag(&self, key: &str) -> bool {
        let value = self
            .0
            .get(key)
            .map(|value| value.trim().to_ascii_lowercase())
            .unwrap_or_default();
        !matches!(value.as_str(), "" | "0" | "no" | "false" | "none")
    }

    /// Parses the required `version` parameter: the version of the object that the client last
    /// read. `current` is the object's actual version, and `kind` names the object type in errors.
    pub fn version(&self, kind: &str, current: Hlc) -> Result<Hlc, ApiError> {
        let text = self.0.get("version").map_or("", String::as_str);
        let version = text.parse().map_err(|_| {
            ApiError::invalid(format!(
                "invalid {kind} version '{text}': expected the object's Version.Index"
            ))
        })?;

        if rounded_by_javascript(text, version, current.0) {
            return Ok(current);
        }
        Ok(Hlc(version))
    }

    /// Like [`Self::version`], but returns `None` if the parameter is absent. The write is then
    /// unconditional.
    pub fn optional_version(&self, kind: &str, current: Hlc) -> Result<Option<Hlc>, ApiError> {
        self.text("version")
            .map(|_| self.version(kind, current))
            .transpose()
    }
}

/// Returns whether `version` is `current` after rounding by a JavaScript client.
///
/// A version is a 57-bit hybrid logical clock value, but JavaScript numbers have 53 bits of
/// precision, so a browser sends back the nearest double. It is accepted if it rounds to the same
/// double as `current` and `text` is how JavaScript prints that double. That does not match an
/// earlier version, because the leader keeps versions further apart than adjacent doubles. A leader
/// of 1.0.0-rc.2 does not do so while its clock is behind.
fn rounded_by_javascript(text: &str, version: u64, current: u64) -> bool {
    if version == current {
        return false;
    }

    let sent = version as f64;
    let real = current as f64;
    sent.to_bits() == real.to_bits() && format!("{sent}") == text
}

/// Reads the whole body, up to [`MAX_API_BODY_BYTES`].
pub async fn read_body(body: Body) -> Result<String, ApiError> {
    read_body_up_to(body, MAX_API_BODY_BYTES, "MAX_API_BODY_BYTES").await
}

async fn read_body_up_to(body: Body, max_bytes: usize, limit: &str) -> Result<String, ApiError> {
    let reading = axum::body::to_bytes(body, max_bytes);
    let Ok(result) = tokio::time::timeout(BODY_TIMEOUT, reading).await else {
        let reason = "timed out reading the request body";
        return Err(ApiError::new(StatusCode::REQUEST_TIMEOUT, reason));
    };
    let bytes = result.map_err(|error| body_error(error, max_bytes, limit))?;

    String::from_utf8(bytes.into())
        .map_err(|error| ApiError::invalid(format!("the request body is not valid UTF-8: {error}")))
}

/// Converts a failure to read a body. One that is too large has its own status.
fn body_error(error: axum::Error, max_bytes: usize, limit: &str) -> ApiError {
    let source = std::error::Error::source(&error);
    if source.is_some_and(|source| source.is::<http_body_util::LengthLimitError>()) {
        let reason = format!("the request body is larger than {max_bytes} bytes ({limit})");
        return ApiError::new(StatusCode::PAYLOAD_TOO_LARGE, reason);
    }

    ApiError::invalid(format!("cannot read the request body: {error}"))
}

/// Parses a request body. As in Docker, its keys match in any case.
pub fn json<T: DeserializeOwned>(text: &str) -> Result<T, ApiError> {
    from_any_case(&parse(text)?)
        .map_err(|error| ApiError::invalid(format!("invalid JSON: {error}")))
}

/// Returns the error for a field `key` whose value has the wrong JSON type.
pub fn wrong_type(key: &str) -> ApiError {
    ApiError::invalid_field(key, "the value has the wrong JSON type")
}

/// Parses JSON. The error includes the line and column.
fn parse<T: DeserializeOwned>(text: &str) -> Result<T, ApiError> {
    if text.trim().is_empty() {
        return Err(ApiError::invalid("invalid JSON: the request has no body"));
    }
    serde_json::from_str(text).map_err(|error| ApiError::invalid(format!("invalid JSON: {error}")))
}

/// Reads and discards a body, within the usual limits, so that the client can receive the response.
pub async fn discard(body: Body) {
    // The client may have no permissions, so nothing is buffered.
    let mut body = Limited::new(body, MAX_API_BODY_BYTES);
    let reading = async { while let Some(Ok(_)) = body.frame().await {} };

    // A read error does not change the response.
    let _ = tokio::time::timeout(BODY_TIMEOUT, reading).await;
}

/// Returns the parts of a body as they arrive.
pub fn upload(body: Body) -> Upload {
    StreamExt::boxed(engine_proxy::body::boxed(body).into_data_stream())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn segments_strip_only_leading_version() {
        let parse = |text: &str| segments(&text.parse().unwrap());
        assert_eq!(parse("/v1.41/services/web"), ["services", "web"]);
        assert_eq!(parse("/services/v1.41"), ["services", "v1.41"]);
        assert_eq!(parse("/volumes"), ["volumes"]);
        assert_eq!(parse("/nodes/a%2Fb%20%"), ["nodes", "a/b %"]);
    }

    #[test]
    fn flags_are_parsed_like_docker() {
        let query = Query::from_uri(&"/x?a=1&b=0&c=False&d=&e=yes".parse().unwrap()).unwrap();
        assert_eq!(
            ["a", "b", "c", "d", "e", "f"].map(|key| query.flag(key)),
            [true, false, false, false, true, false]
        );
    }

    #[test]
    fn version_rounded_by_javascript_is_accepted() {
        let current = Hlc(1_780_000_000_123 << 16 | 5);
        let version = |text: &str| {
            Query::from_uri(&format!("/x?version={text}").parse().unwrap())
                .unwrap()
                .version("service", current)
        };
        let rounded = format!("{}", current.0 as f64);
        assert_ne!(rounded, current.0.to_string());
        assert_eq!(version(&rounded).unwrap(), current);
        // A client with 64-bit integers must send the exact version.
        assert_eq!(
            version(&(current.0 - 1).to_string()).unwrap(),
            Hlc(current.0 - 1)
        );
        assert_eq!(version(&current.0.to_string()).unwrap(), current);
        assert!(
            version("")
                .unwrap_err()
                .body
                .message
                .contains("invalid service version")
        );
    }

    #[test]
    fn json_error_reports_line_and_column() {
        let failure = json::<IgnoredAny>("{\n \"a\": tru }").unwrap_err();
        assert_eq!(failure.status, StatusCode::BAD_REQUEST);
        assert!(
            failure.body.message.contains("line 2 column"),
            "{}",
            failure.body.message
        );
        assert!(
            json::<IgnoredAny>("  ")
                .unwrap_err()
                .body
                .message
                .contains("no body")
        );
    }
}
