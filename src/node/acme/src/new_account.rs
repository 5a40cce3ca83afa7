//! The request that creates an account (RFC 8555, section 7.3).
//!
//! instant-acme's `create_from_key` sends neither a contact nor an external account binding.

use crate::client::CaClient;
use crate::error::{Error, Refusal};
use crate::jws::{self, Directory, JwsKey};
use base64::Engine;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use hyper::header::LOCATION;
use peer_model::https::UnsealedExternalAccount;
use ring::hmac;
use serde_json::{Value, json};

/// Follows the CA's text if it may have refused the external account binding.
const BINDING_ADVICE: &str = "the EAB key may be wrong or already used: run `peer tls settings \
                              --acme-eab-file FILE`";

/// Creates the account of a key, and returns its URL. If the key already has an account, the CA
/// returns that one.
pub async fn run(
    client: &CaClient,
    directory: &Directory,
    key: &JwsKey,
    contact: &str,
    binding: Option<&UnsealedExternalAccount>,
) -> Result<String, Error> {
    let url = &directory.new_account;

    // The operator accepts the terms by setting an email address.
    let mut payload = json!({"contact": [contact], "termsOfServiceAgreed": true});
    if let Some(binding) = binding {
        payload["externalAccountBinding"] = sign_binding(binding, key, url)?;
    }

    let header = json!({"alg": "ES256", "jwk": key.jwk()});
    let response = match jws::post(client, directory, url, key, header, &payload).await {
        Ok(response) => response,
        Err(Error::Refused(refusal)) if binding.is_some() && may_concern_binding(&refusal) => {
            return Err(Error::Refused(refusal.with_advice(BINDING_ADVICE)));
        }
        Err(error) => return Err(error),
    };

    let location = response.headers().get(LOCATION);
    match location.and_then(|value| value.to_str().ok()) {
        Some(account_url) => Ok(account_url.to_owned()),
        None => Err(Error::Protocol(instant_acme::Error::Str("no account URL"))),
    }
}

/// Returns the JWS that binds `key` to the external account (RFC 8555, section 7.3.4).
fn sign_binding(
    binding: &UnsealedExternalAccount,
    key: &JwsKey,
    url: &str,
) -> Result<Value, Error> {
    // The decoder's error would quote a part of the key.
    let Ok(secret) = URL_SAFE_NO_PAD.decode(binding.key.0.trim_end_matches('=')) else {
        let reason = "expected base64url: run `peer tls settings --acme-eab-file FILE`";
        return Err(Error::unusable("EAB key", reason));
    };
    let secret = hmac::Key::new(hmac::HMAC_SHA256, &secret);

    let header = json!({"alg": "HS256", "kid": binding.key_id, "url": url});
    jws::encode(&header, &key.jwk(), |input| Ok(hmac::sign(&secret, input)))
}

/// ACME has no problem type for a wrong binding, and CAs use these.
fn may_concern_binding(refusal: &Refusal) -> bool {
    matches!(refusal.kind(), "unauthorized" | "malformed")
}
