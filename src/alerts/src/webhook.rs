//! The delivery of one message. No error contains the URL, which is a credential.

use crate::format::Payload;
use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use hyper::header::{AUTHORIZATION, USER_AGENT};
use hyper::{Request, StatusCode, Uri};
use hyper_rustls::HttpsConnectorBuilder;
use hyper_util::client::legacy::Client;
use hyper_util::client::legacy::connect::HttpConnector;
use hyper_util::client::legacy::connect::proxy::Tunnel;
use hyper_util::client::proxy::matcher::Matcher;
use hyper_util::rt::TokioExecutor;
use peer_api_types::{AlertMessage, ReceiverType};
use peer_model::alert::Webhook;
use peer_model::limits::MAX_WEBHOOK_TEXT_BYTES;
use percent_encoding::percent_decode_str;
use ring::hmac;
use rustls::{ClientConfig, RootCertStore};
use std::str::FromStr;
use std::sync::Arc;
use std::time::Duration;

/// How long a request may take until the status of its response.
const TIMEOUT: Duration = Duration::from_secs(10);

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
        match self.uri.host() {
            // The other two also take the message from the field `text`.
            Some("hooks.slack.com" | "api.telegram.org" | "chat.googleapis.com") => {
                ReceiverType::Slack
            }
            Some("discord.com" | "discordapp.com") => ReceiverType::Discord,
            Some("ntfy.sh") => ReceiverType::Ntfy,
            _ => ReceiverType::Json,
        }
    }
}

/// Posts `message` once. It trusts the machine's root certificates, and uses the proxy in
/// `HTTPS_PROXY` for an `https://` URL.
pub async fn send(
    webhook: &Webhook,
    format: &ReceiverType,
    message: &AlertMessage,
) -> Result<(), DeliveryError> {
    let request = build_request(webhook, Payload::new(format, message))?;

    match tokio::time::timeout(TIMEOUT, post(request)).await {
        Ok(Ok(status)) if status.is_success() => Ok(()),
        Ok(Ok(status)) => Err(DeliveryError::Status(status)),
        Ok(Err(error)) => Err(error),
        Err(_) => Err(DeliveryError::Timeout),
    }
}

fn build_request(webhook: &Webhook, payload: Payload) -> Result<Request<String>, DeliveryError> {
    let url: WebhookUrl = webhook.url.0.parse()?;
    let mut request =
        Request::post(url.uri).header(USER_AGENT, concat!("peer/", env!("CARGO_PKG_VERSION")));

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

async fn post(request: Request<String>) -> Result<StatusCode, DeliveryError> {
    let is_https = request.uri().scheme_str() == Some("https");
    let https = HttpsConnectorBuilder::new()
        .with_tls_config(tls_config(is_https).await?)
        .https_or_http()
        .enable_http1();

    let mut tcp = HttpConnector::new();
    tcp.enforce_http(false);
    tcp.set_connect_timeout(Some(TIMEOUT));
    let client = Client::builder(TokioExecutor::new());

    let proxy = if is_https {
        Matcher::from_env().intercept(request.uri())
    } else {
        None
    };

    let response = match proxy {
        Some(proxy) => {
            let mut tunnel = Tunnel::new(proxy.uri().clone(), tcp);
            if let Some(credentials) = proxy.basic_auth() {
                tunnel = tunnel.with_auth(credentials.clone());
            }
            client.build(https.wrap_connector(tunnel)).request(request)
        }
        None => client.build(https.wrap_connector(tcp)).request(request),
    };

    let response = response.await.map_err(|error| root_cause(&error))?;
    Ok(response.status())
}

/// Reads the roots for each message, so installing one needs no restart of the agent.
async fn tls_config(needs_roots: bool) -> Result<ClientConfig, DeliveryError> {
    let mut roots = RootCertStore::empty();
    if needs_roots {
        let native = tokio::task::spawn_blocking(rustls_native_certs::load_native_certs).await;
        roots.add_parsable_certificates(native.unwrap_or_default().certs);
    }

    // The operator does not control the server, which may lack TLS 1.3.
    let builder =
        ClientConfig::builder_with_provider(Arc::new(rustls::crypto::ring::default_provider()))
            .with_safe_default_protocol_versions()
            .map_err(|error| root_cause(&error))?;
    Ok(builder.with_root_certificates(roots).with_no_client_auth())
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
    use peer_model::tls::SecretText;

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
            Payload {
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
