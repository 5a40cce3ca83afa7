//! Signed requests (RFC 8555, section 6.2) that introduce an account key to the CA.
//!
//! instant-acme generates such a key itself, and returns it only after the CA has accepted it. The
//! cluster must store it earlier, so the issuer signs these requests.

use crate::client::CaClient;
use crate::error::{Error, Refusal};
use base64::Engine;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use bytes::Bytes;
use hyper::header::CONTENT_TYPE;
use hyper::{Method, Request, Response};
use instant_acme::BodyWrapper;
use ring::digest::{SHA256, digest};
use ring::rand::SystemRandom;
use ring::signature::{ECDSA_P256_SHA256_FIXED_SIGNING, EcdsaKeyPair, KeyPair};
use rustls_pki_types::PrivatePkcs8KeyDer;
use serde::Deserialize;
use serde_json::{Value, json};

/// How often a request is repeated after the CA has rejected its nonce.
const MAX_NONCE_RETRIES: usize = 3;
/// The size of one coordinate of a P-256 public key.
const COORDINATE_BYTES: usize = 32;

/// The URLs of a CA's operations.
#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Directory {
    new_nonce: String,
    pub new_account: String,
    pub key_change: Option<String>,
}

impl Directory {
    /// Fetches the directory of the client's CA.
    pub async fn fetch(client: &CaClient) -> Result<Self, Error> {
        let response = send(client, Method::GET, &client.directory(), None).await?;
        let directory = serde_json::from_slice(response.body());
        Ok(directory.map_err(instant_acme::Error::Json)?)
    }
}

/// Sends a signed request, and returns the successful response. `header` is the protected header,
/// to which this function adds the URL and a nonce.
pub async fn post(
    client: &CaClient,
    directory: &Directory,
    url: &str,
    key: &JwsKey,
    mut header: Value,
    payload: &Value,
) -> Result<Response<Bytes>, Error> {
    header["url"] = json!(url);

    let mut retries = 0;
    loop {
        let nonce = fetch_nonce(client, &directory.new_nonce).await?;
        header["nonce"] = json!(nonce);

        let jws = key.sign(&header, payload)?;
        let response = send(client, Method::POST, url, Some(&jws)).await?;
        if response.status().is_success() {
            return Ok(response);
        }

        // The client returns every other refusal as an error, so the CA has rejected the nonce.
        if retries == MAX_NONCE_RETRIES {
            let refusal = Refusal::new(response.status(), None, response.body());
            return Err(Error::Refused(refusal));
        }
        retries += 1;
    }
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
pub struct JwsKey {
    pair: EcdsaKeyPair,
}

impl JwsKey {
    /// Parses a private key.
    pub fn new(key: &PrivatePkcs8KeyDer<'_>) -> Result<Self, Error> {
        let algorithm = &ECDSA_P256_SHA256_FIXED_SIGNING;
        let pair =
            EcdsaKeyPair::from_pkcs8(algorithm, key.secret_pkcs8_der(), &SystemRandom::new())
                .map_err(|error| Error::unusable("account key", error))?;
        Ok(Self { pair })
    }

    /// Returns the public key (RFC 7518, section 6.2).
    pub fn jwk(&self) -> Value {
        // The first byte marks an uncompressed point.
        let point: &[u8] = self.pair.public_key().as_ref();
        let (x, y) = point[1..].split_at(COORDINATE_BYTES);

        // A thumbprint needs the members in alphabetical order.
        json!({
            "crv": "P-256",
            "kty": "EC",
            "x": URL_SAFE_NO_PAD.encode(x),
            "y": URL_SAFE_NO_PAD.encode(y),
        })
    }

    /// Returns the thumbprint of the public key (RFC 7638).
    pub fn thumbprint(&self) -> String {
        let jwk = self.jwk().to_string();
        URL_SAFE_NO_PAD.encode(digest(&SHA256, jwk.as_bytes()))
    }

    /// Returns the JWS of a payload.
    pub fn sign(&self, header: &Value, payload: &Value) -> Result<Value, Error> {
        encode(header, payload, |input| {
            let signature = self.pair.sign(&SystemRandom::new(), input);
            signature.map_err(|error| Error::unusable("account key", error))
        })
    }
}

/// Returns a JWS in the flattened JSON format. `sign` computes the signature of its input.
pub fn encode<S: AsRef<[u8]>>(
    header: &Value,
    payload: &Value,
    sign: impl FnOnce(&[u8]) -> Result<S, Error>,
) -> Result<Value, Error> {
    let protected = URL_SAFE_NO_PAD.encode(header.to_string());
    let payload = URL_SAFE_NO_PAD.encode(payload.to_string());

    let input = format!("{protected}.{payload}");
    let signature = URL_SAFE_NO_PAD.encode(sign(input.as_bytes())?);
    Ok(json!({"protected": protected, "payload": payload, "signature": signature}))
}
