//! The delivery of one message. No error contains the URL, which is a credential.

use crate::destination::{Destination, NTFY_HOST};
use crate::format::Payload;
use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use http_body_util::{BodyExt, Limited};
use hyper::body::Incoming;
use hyper::header::{AUTHORIZATION, USER_AGENT};
use hyper::{Request, Response, StatusCode, Uri};
use hyper_util::client::proxy::matcher::Matcher;
use peer_api_types::{AlertMessage, ReceiverType};
use peer_io_util::https_client::{ClientOptions, HttpsClient, Schemes, machine_roots};
use peer_model::alerts::Webhook;
use peer_model::limits::MAX_WEBHOOK_TEXT_BYTES;
use peer_model::problem::printable;
use percent_encoding::percent_decode_str;
use ring::hmac;
use rustls::RootCertStore;
use serde::Deserialize;
use std::str::FromStr;
use std::time::Duration;

/// How long a request may take until its result.
const TIMEOUT: Duration = Duration::from_secs(10);
/// The maximum size of a response from which an error quotes.
const MAX_QUOTED_BYTES: usize = 512;

/// The reason why a receiver has not accepted a message.
#[derive(Debug, thiserror::Error)]
pub enum DeliveryError {
    /// The URL is invalid.
    #[error("expected an http:// or https:// URL of at most {MAX_WEBHOOK_TEXT_BYTES} bytes")]
    InvalidUrl,
    /// The request failed for this reason.
    #[error("the request failed: {0}")]
    Connection(String),
    /// No response arrived in time.
    #[error("the server did not respond within {} s", TIMEOUT.as_secs())]
    Timeout,
    /// The response is not a success. Redirects are not followed.
    #[error("the server responded with {0}")]
    Status(StatusCode),
    /// The server has named a limit that the sender has reached.
    #[error("the server responded with 429: {0}")]
    Limit(String),
}

/// The body with which ntfy refuses a message.
#[derive(Deserialize)]
struct NtfyError {
    error: String,
}

/// The parsed URL of a webhook.
pub struct WebhookUrl {
    /// The URL without `USER:PASSWORD@`.
    uri: Uri,
    /// That part as the value of the header `Authorization`.
    authorization: Option<String>,
}

impl FromStr for WebhookUrl {
    type Err = DeliveryError;

    fn from_str(text: &str) -> Result<Self, DeliveryError> {
        let parse = |text: &str| text.parse::<Uri>().map_err(|_| DeliveryError::InvalidUrl);

        let uri = parse(text)?;
        let is_http = matches!(uri.scheme_str(), Some("http" | "https"));
        if !is_http || uri.host().is_none_or(str::is_empty) || text.len() > MAX_WEBHOOK_TEXT_BYTES {
            return Err(DeliveryError::InvalidUrl);
        }

        let authority = uri.authority().map_or("", |authority| authority.as_str());
        let Some((user_info, _)) = authority.rsplit_once('@') else {
            return Ok(Self {
                uri,
                authorization: None,
            });
        };

        let credentials: Vec<u8> = percent_decode_str(user_info).collect();
        Ok(Self {
            uri: parse(&text.replacen(&format!("{user_info}@"), "", 1))?,
            authorization: Some(format!("Basic {}", STANDARD.encode(credentials))),
        })
    }
}

impl WebhookUrl {
    /// Returns the format that the URL's host expects, or JSON for an unknown host.
    pub fn default_format(&self) -> ReceiverType {
        match self.host().as_str() {
            // The other two also take the message from the field `text`.
            "hooks.slack.com" | "api.telegram.org" | "chat.googleapis.com" => ReceiverType::Slack,
            "discord.com" | "discordapp.com" => ReceiverType::Discord,
            NTFY_HOST => ReceiverType::Ntfy,
            _ => ReceiverType::Json,
        }
    }

    /// Returns the host in lower case.
    pub(crate) fn host(&self) -> String {
        self.uri.host().unwrap_or_default().to_ascii_lowercase()
    }

    /// Returns the parts of the path.
    pub(crate) fn segments(&self) -> Vec<&str> {
        let segments = self.uri.path().split('/');
        segments.filter(|segment| !segment.is_empty()).collect()
    }

    /// Returns the encoded value of a parameter in the query.
    pub(crate) fn parameter(&self, name: &str) -> Option<&str> {
        self.pairs()
            .find_map(|pair| pair.strip_prefix(name)?.strip_prefix('='))
    }

    fn pairs(&self) -> impl Iterator<Item = &str> {
        self.uri
            .query()
            .into_iter()
            .flat_map(|query| query.split('&'))
    }

    /// Returns the path and the query, in which the encoded `parameters` replace earlier values.
    pub(crate) fn target_with(&self, parameters: &[(&str, &str)]) -> String {
        let mut pairs = Vec::from_iter(self.pairs().map(str::to_owned));
        for (name, value) in parameters {
            pairs.retain(|pair| pair.split('=').next() != Some(*name));
            pairs.push(format!("{name}={value}"));
        }

        if pairs.is_empty() {
            return self.uri.path().to_owned();
        }
        format!("{}?{}", self.uri.path(), pairs.join("&"))
    }

    /// Returns the path with a further segment, and the query.
    pub(crate) fn target_below(&self, segment: &str) -> String {
        let path = self.uri.path().trim_end_matches('/');
        match self.uri.query() {
            Some(query) => format!("{path}/{segment}?{query}"),
            None => format!("{path}/{segment}"),
        }
    }
}

/// Sends `message` once. Its alerts are those of [`Destination::select_alerts`].
///
/// It trusts the machine's root certificates, and uses the proxy in `HTTPS_PROXY` for an `https://`
/// URL.
pub async fn send(
    destination: Destination<'_>,
    message: &AlertMessage,
) -> Result<(), DeliveryError> {
    let url: WebhookUrl = destination.webhook.url.0.parse()?;
    let payload = Payload::new(destination, &url, message);
    let request = build_request(destination.webhook, url, payload)?;

    let delivery = async { check_response(exchange(request).await?).await };
    let result = tokio::time::timeout(TIMEOUT, delivery).await;
    result.unwrap_or(Err(DeliveryError::Timeout))
}

async fn check_response(response: Response<Incoming>) -> Result<(), DeliveryError> {
    let status = response.status();
    if status.is_success() {
        return Ok(());
    }

    // Only the name of a limit is quoted, because other error pages often repeat the URL.
    if status == StatusCode::TOO_MANY_REQUESTS {
        let body = Limited::new(response.into_body(), MAX_QUOTED_BYTES);
        if let Ok(body) = body.collect().await
            && let Ok(NtfyError { error }) = serde_json::from_slice(&body.to_bytes())
        {
            return Err(DeliveryError::Limit(printable(&error)));
        }
    }
    Err(DeliveryError::Status(status))
}

fn build_request(
    webhook: &Webhook,
    url: WebhookUrl,
    payload: Payload,
) -> Result<Request<String>, DeliveryError> {
    let uri = hyper::http::uri::Builder::from(url.uri)
        .path_and_query(payload.target)
        .build()
        .map_err(|_| DeliveryError::InvalidUrl)?;
    let mut request = Request::builder()
        .method(payload.method)
        .uri(uri)
        .header(USER_AGENT, concat!("peer/", env!("CARGO_PKG_VERSION")));

    for (name, value) in payload.headers {
        request = request.header(name, value);
    }
    if let Some(authorization) = url.authorization {
        request = request.header(AUTHORIZATION, authorization);
    }
    if let Some(secret) = &webhook.secret {
        let key = hmac::Key::new(hmac::HMAC_SHA256, secret.0.as_bytes());
        let signature = hex::encode(hmac::sign(&key, payload.body.as_bytes()));
        request = request.header("peer-signature", format!("sha256={signature}"));
    }

    request
        .body(payload.body)
        .map_err(|error| root_cause(&error))
}

async fn exchange(request: Request<String>) -> Result<Response<Incoming>, DeliveryError> {
    let mut options = ClientOptions {
        roots: RootCertStore::empty(),
        schemes: Schemes::HttpsOrHttp,
        proxy: None,
        connect_timeout: TIMEOUT,
    };
    if request.uri().scheme_str() == Some("https") {
        options.roots = machine_roots().await;
        options.proxy = Matcher::from_env().intercept(request.uri());
    }

    let client = HttpsClient::new(options).map_err(|error| root_cause(&error))?;
    let response = client.request(request).await;
    response.map_err(|error| root_cause(&error))
}

/// Converts an error of the client. Its outer layers only name the step that has failed.
fn root_cause(mut error: &dyn std::error::Error) -> DeliveryError {
    while let Some(source) = error.source() {
        error = source;
    }
    DeliveryError::Connection(error.to_string())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::destination::tests::Stored;
    use hyper_util::rt::TokioIo;
    use peer_model::https::SecretText;

    /// Returns the error of a delivery to a server that responds with `status`.
    async fn refusal(status: u16) -> String {
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        let receiver = Stored::new(&format!("http://{}", listener.local_addr().unwrap()));

        tokio::spawn(async move {
            let service =
                hyper::service::service_fn(move |request: Request<Incoming>| async move {
                    request.collect().await.unwrap();
                    let body = r#"{"code": 1, "error": "no messages left today"}"#;
                    Response::builder().status(status).body(body.to_owned())
                });
            let stream = TokioIo::new(listener.accept().await.unwrap().0);
            let server = hyper::server::conn::http1::Builder::new();
            server.serve_connection(stream, service).await
        });

        let result = send(receiver.destination(), &AlertMessage::default()).await;
        result.unwrap_err().to_string()
    }

    #[tokio::test]
    async fn error_quotes_only_the_name_of_a_limit() {
        assert!(refusal(429).await.ends_with("429: no messages left today"));
        assert!(refusal(404).await.ends_with("404 Not Found"));
    }

    #[test]
    fn telegram_gets_the_format_with_a_text_field() {
        let url = "https://api.telegram.org/bot1:a/sendMessage?chat_id=2";

        assert_eq!(
            url.parse::<WebhookUrl>().unwrap().default_format(),
            ReceiverType::Slack
        );
    }

    /// The secret and the body are those of RFC 4231, section 4.3.
    #[test]
    fn request_has_signature_and_basic_authentication() {
        let webhook = Webhook {
            url: SecretText("https://ann:a%40b@example.com/hook".to_owned()),
            secret: Some(SecretText("Jefe".to_owned())),
        };
        let body = "what do ya want for nothing?".to_owned();

        let request = build_request(
            &webhook,
            webhook.url.0.parse().unwrap(),
            Payload {
                method: hyper::Method::POST,
                target: "/hook".to_owned(),
                headers: Vec::new(),
                body,
            },
        )
        .unwrap();

        assert_eq!(request.uri(), "https://example.com/hook");
        assert_eq!(request.headers()[AUTHORIZATION], "Basic YW5uOmFAYg==");
        assert_eq!(
            request.headers()["peer-signature"],
            "sha256=5bdcc146bf60754e6a042426089575c75a003f089d2739839dec58b964ec3843"
        );
    }
}
