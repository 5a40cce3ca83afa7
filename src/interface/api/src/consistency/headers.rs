//! The headers with which a client identifies a command, so that it can retry it safely.
//!
//! A request's [fingerprint](super) shows whether a request with a known id is the same request. A
//! client whose retries differ in their content sends an *intent*, a text that replaces the content
//! in the fingerprint.

use super::Consistency;
use crate::response::ApiError;
use axum::http::{HeaderMap, HeaderValue};
use peer_api_types::{INTENT_HEADER, QUEUE_HEADER, REQUEST_ID_HEADER};
use peer_core::io::{Fingerprint, Ticket};
use peer_operations::agent_handle::{self, ClientOptions};
use ring::digest::{Context, SHA256};
use std::collections::BTreeMap;

/// Refuses the headers of a single command on a route with several steps, which cannot honour them.
pub(super) fn check_headers(consistency: Consistency, headers: &HeaderMap) -> Result<(), ApiError> {
    if !matches!(consistency, Consistency::Steps | Consistency::ReadOrSteps) {
        return Ok(());
    }

    if headers.contains_key(REQUEST_ID_HEADER) || headers.contains_key(QUEUE_HEADER) {
        return Err(ApiError::invalid(
            "this request has several steps, so it cannot be queued or identified by one id: send \
             it without the headers Peer-Request-Id and Peer-Queue",
        ));
    }
    Ok(())
}

/// Reads the ticket, the intent and the `Peer-Queue` header of a request that is a single command.
pub(super) fn parse_options(
    method: &str,
    segments: &[&str],
    headers: &HeaderMap,
) -> Result<ClientOptions, ApiError> {
    let ticket = match headers.get(REQUEST_ID_HEADER) {
        Some(value) => Some(parse_ticket(value)?),
        None => None,
    };

    // Without an intent, `record_content` adds the content once the body has been read.
    //
    // The digest of an intent never equals that of a request's content. An intent is hashed as two
    // texts. Content is an odd number of texts: a name and a value per parameter, and the body.
    let intent = headers.get(INTENT_HEADER).map(|value| {
        let text = String::from_utf8_lossy(value.as_bytes());
        digest([INTENT_HEADER, &*text].into_iter())
    });
    let fingerprint = Fingerprint {
        route: digest(segments.iter().copied().chain([method])),
        content: intent,
    };

    Ok(ClientOptions {
        ticket,
        fingerprint: Some(fingerprint),
        queue: headers.contains_key(QUEUE_HEADER),
    })
}

fn parse_ticket(value: &HeaderValue) -> Result<Ticket, ApiError> {
    let text = value.to_str().unwrap_or_default();
    text.parse()
        .map_err(|error| ApiError::invalid(format!("Peer-Request-Id: {error}")))
}

/// Adds the parameters and the body of the current request to its fingerprint.
pub fn record_content(parameters: &BTreeMap<String, String>, body: &str) {
    let mut options = agent_handle::client_options();
    let Some(fingerprint) = &mut options.fingerprint else {
        return;
    };

    // The client has sent an intent, which replaces the content.
    if fingerprint.content.is_some() {
        return;
    }

    let texts = parameters
        .iter()
        .flat_map(|(key, value)| [key.as_str(), value.as_str()]);
    fingerprint.content = Some(digest(texts.chain([body])));
    agent_handle::set_client_options(options);
}

/// Returns the truncated SHA-256 digest of a list of texts.
fn digest<'a>(texts: impl Iterator<Item = &'a str>) -> [u8; 16] {
    let mut context = Context::new(&SHA256);
    for text in texts {
        context.update(&(text.len() as u64).to_be_bytes());
        context.update(text.as_bytes());
    }

    let digest = context.finish();
    std::array::from_fn(|i| digest.as_ref()[i])
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the fingerprint of a retry of `POST /services/ID/update`.
    async fn fingerprint(
        service: &str,
        intent: Option<&str>,
        version: &str,
        body: &str,
    ) -> Fingerprint {
        let id = format!("{}-7", "0".repeat(25));
        let mut headers = HeaderMap::new();
        headers.insert(REQUEST_ID_HEADER, id.parse().unwrap());
        if let Some(intent) = intent {
            headers.insert(INTENT_HEADER, intent.parse().unwrap());
        }
        let options = parse_options("POST", &["services", service, "update"], &headers).unwrap();

        let parameters = BTreeMap::from([("version".to_owned(), version.to_owned())]);
        let handler = async {
            record_content(&parameters, body);
            agent_handle::client_options().fingerprint.unwrap()
        };
        agent_handle::with_client_options(options, handler).await
    }

    #[tokio::test]
    async fn fingerprint_of_retry_covers_parameters_and_body() {
        let first = fingerprint("web", None, "1", "a").await;

        assert_eq!(fingerprint("web", None, "1", "a").await, first);
        assert_ne!(fingerprint("api", None, "1", "a").await, first);
        assert_ne!(fingerprint("web", None, "2", "a").await, first);
        assert_ne!(fingerprint("web", None, "1", "b").await, first);
    }

    #[tokio::test]
    async fn fingerprint_with_intent_covers_it_in_place_of_content() {
        let first = fingerprint("web", Some("x"), "1", "a").await;

        assert_eq!(fingerprint("web", Some("x"), "2", "b").await, first);
        assert_ne!(fingerprint("web", Some("y"), "1", "a").await, first);
        assert_ne!(fingerprint("api", Some("x"), "1", "a").await, first);
    }

    #[test]
    fn route_with_several_steps_refuses_headers_of_command() {
        for path in [
            "networks/prune",
            "peer/volumes/data/move",
            "peer/volumes/data/import",
            "peer/volumes/data/export",
            "peer/images/push",
            "peer/images/upload",
        ] {
            let segments: Vec<&str> = path.split('/').collect();
            let consistency = crate::routes::find("POST", &segments).consistency;
            assert_eq!(
                check_headers(consistency, &HeaderMap::new()),
                Ok(()),
                "{path}"
            );

            for name in [REQUEST_ID_HEADER, QUEUE_HEADER] {
                let mut headers = HeaderMap::new();
                headers.insert(name, HeaderValue::from_static("1"));
                assert!(
                    check_headers(consistency, &headers).is_err(),
                    "{path}: {name}"
                );
            }
        }
    }
}
