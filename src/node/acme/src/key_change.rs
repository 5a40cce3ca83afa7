//! The request that gives an account another key (RFC 8555, section 7.3.5).

use crate::client::CaClient;
use crate::error::Error;
use crate::jws::{self, Directory, JwsKey};
use hyper::StatusCode;
use serde_json::json;

/// The result of a request that has not failed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum KeyChange {
    /// The account has the new key.
    Accepted,
    /// The CA cannot change the key of any account, or the new key already has its own account.
    Impossible,
}

/// Replaces the key of the account at `account_url`.
pub async fn run(
    client: &CaClient,
    account_url: &str,
    old: &JwsKey,
    new: &JwsKey,
) -> Result<KeyChange, Error> {
    let directory = Directory::fetch(client).await?;
    let Some(url) = &directory.key_change else {
        return Ok(KeyChange::Impossible);
    };

    let header = json!({"alg": "ES256", "jwk": new.jwk(), "url": url});
    let payload = json!({"account": account_url, "oldKey": old.jwk()});
    let inner = new.sign(&header, &payload)?;

    let header = json!({"alg": "ES256", "kid": account_url});
    match jws::post(client, &directory, url, old, header, &inner).await {
        Ok(_) => Ok(KeyChange::Accepted),
        Err(error) if is_impossible(&error) => Ok(KeyChange::Impossible),
        Err(error) => Err(error),
    }
}

/// Returns true if the directory lists `keyChange` although the CA lacks it, or if an interrupted
/// attempt has created an account with the new key.
fn is_impossible(error: &Error) -> bool {
    let status = error.refusal().map(|refusal| refusal.status);
    status == Some(StatusCode::NOT_IMPLEMENTED) || status == Some(StatusCode::CONFLICT)
}
