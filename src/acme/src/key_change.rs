//! The request that gives an account another key (RFC 8555, section 7.3.5).
//!
//! instant-acme generates that key itself, and returns it only after the CA has accepted it. The
//! cluster must store it earlier, so this module signs the request.

use crate::client::CaClient;
use crate::error::{Error, Refusal};
use base64::Engine;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use bytes::Bytes;
use hyper::header::CONTENT_TYPE;
use hyper::{Method, Request, Response, StatusCode};
use instant_acme::BodyWrapper;
use ring::rand::SystemRandom;
use ring::signature::{ECDSA_P256_SHA256_FIXED_SIGNING, EcdsaKeyPair, KeyPair};
use rustls_pki_types::PrivatePkcs8KeyDer;
use serde::Deserialize;
use serde_json::{Value, json};

/// How often the request is repeated after the CA has rejected its nonce.
const MAX_NONCE_RETRIES: usize = 3;
/// The size of one coordinate of a P-256 public key.
const COORDINATE_BYTES: usize = 32;

/// The result of a request that has not failed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum KeyChange {
    /// The account has the new key.
    Accepted,
    /// The CA cannot change the key of any account.
    Unsupported,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct Directory {
    new_nonce: String,
    key_change: Option<String>,
}

/// Replaces the key of the account at `account_url`.
pub async fn run(
    client: &CaClient,
    account_url: &str,
    old: &PrivatePkcs8KeyDer<'_>,
    new: &PrivatePkcs8KeyDer<'_>,
) -> Result<KeyChange, Error> {
    let old = JwsKey::new(old)?;
    let new = JwsKey::new(new)?;

    let response = send(client, Method::GET, &client.directory(), None).await?;
    let directory: Directory =
        serde_json::from_slice(response.body()).map_err(instant_acme::Error::Json)?;
    let Some(url) = &directory.key_change else {
        return Ok(KeyChange::Unsupported);
    };

    let header = json!({"alg": "ES256", "jwk": new.jwk(), "url": url});
    let payload = json!({"account": account_url, "oldKey": old.jwk()});
    let inner = new.sign(&header, &payload)?;

    let mut retries = 0;
    loop {
        let nonce = fetch_nonce(client, &directory.new_nonce).await?;
        let header = json!({"alg": "ES256", "kid": account_url, "nonce": nonce, "url": url});
        let outer = old.sign(&header, &inner)?;

        let response = match send(client, Method::POST, url, Some(&outer)).await {
            Ok(response) => response,
            Err(error) if is_not_implemented(&error) => return Ok(KeyChange::Unsupported),
            Err(error) => return Err(error),
        };
        if response.status().is_success() {
            return Ok(KeyChange::Accepted);
        }

        // The client returns every other refusal as an error, so the CA has rejected the nonce.
        if retries == MAX_NONCE_RETRIES {
            let refusal = Refusal::new(response.status(), None, response.body());
            return Err(Error::Refused(refusal));
        }
        retries += 1;
    }
}

/// Returns true if the directory lists `keyChange` although the CA lacks it.
fn is_not_implemented(error: &Error) -> bool {
    let status = error.refusal().map(|refusal| refusal.status);
    status == Some(StatusCode::NOT_IMPLEMENTED)
}

async fn fetch_nonce(client: &CaClient, url: &str) -> Result<String, Error> {
    let response = send(client, Method::HEAD, url, None).await?;
    let header = response.headers().get("replay-nonce");

    match header.and_then(|value| value.to_str().ok()) {
        Some(nonce) => Ok(nonce.to_owned()),
        None => Err(Error::Protocol(instant_acme::Error::Str("no nonce"))),
    }
}

async fn send(
    client: &CaClient,
    method: Method,
    url: &str,
    jws: Option<&Value>,
) -> Result<Response<Bytes>, Error> {
    let builder = Request::builder().method(method).uri(url);
    let request = match jws {
        Some(jws) => builder
            .header(CONTENT_TYPE, "application/jose+json")
            .body(BodyWrapper::from(jws.to_string().into_bytes())),
        None => builder.body(BodyWrapper::default()),
    };

    let request = request.map_err(instant_acme::Error::Http)?;
    client.send(request).await
}

/// A P-256 key that creates JSON web signatures (RFC 7515).
struct JwsKey {
    pair: EcdsaKeyPair,
}

impl JwsKey {
    fn new(key: &PrivatePkcs8KeyDer<'_>) -> Result<Self, Error> {
        let algorithm = &ECDSA_P256_SHA256_FIXED_SIGNING;
        let pair =
            EcdsaKeyPair::from_pkcs8(algorithm, key.secret_pkcs8_der(), &SystemRandom::new())
                .map_err(|error| Error::unusable("account key", error))?;
        Ok(Self { pair })
    }

    /// Returns the public key (RFC 7518, section 6.2).
    fn jwk(&self) -> Value {
        // The first byte marks an uncompressed point.
        let point: &[u8] = self.pair.public_key().as_ref();
        let (x, y) = point[1..].split_at(COORDINATE_BYTES);

        json!({
            "kty": "EC",
            "crv": "P-256",
            "x": URL_SAFE_NO_PAD.encode(x),
            "y": URL_SAFE_NO_PAD.encode(y),
        })
    }

    fn sign(&self, header: &Value, payload: &Value) -> Result<Value, Error> {
        let protected = URL_SAFE_NO_PAD.encode(header.to_string());
        let payload = URL_SAFE_NO_PAD.encode(payload.to_string());

        let input = format!("{protected}.{payload}");
        let signature = self
            .pair
            .sign(&SystemRandom::new(), input.as_bytes())
            .map_err(|error| Error::unusable("account key", error))?;

        Ok(json!({
            "protected": protected,
            "payload": payload,
            "signature": URL_SAFE_NO_PAD.encode(signature.as_ref()),
        }))
    }
}
