//! The account at the CA: its creation, its contact address and its key.

use crate::client::CaClient;
use crate::error::Error;
use base64::Engine;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use instant_acme::{Account, ExternalAccountKey, Key, NewAccount};
use peer_model::tls::{AccountCredentials, AccountJob, SecretText, UnsealedExternalAccount};
use rcgen::KeyPair;
use rustls_pki_types::pem::PemObject;
use rustls_pki_types::{PrivateKeyDer, PrivatePkcs8KeyDer};

/// Returns an account that the CA accepts, with the job's contact address.
pub async fn run(client: &CaClient, job: &AccountJob) -> Result<AccountCredentials, Error> {
    let contact = format!("mailto:{}", job.email);
    let contacts = [contact.as_str()];
    let Some(existing) = &job.account else {
        return create(client, job, &contacts).await;
    };

    let mut account = open(client, existing).await?;
    if let Err(error) = account.update_contacts(&contacts).await {
        let error = Error::from(error);
        if !is_rejected(client, existing, &error).await {
            return Err(error);
        }

        tracing::warn!(account = %existing.url, %error, "replacing the ACME account");
        return create(client, job, &contacts).await;
    }

    if !job.replaces_key {
        return Ok(existing.clone());
    }
    let replaced = account.update_key().await?;
    credentials(&account, replaced.private_key())
}

/// Fetches the CA's directory, and returns the account for further requests.
pub async fn open(client: &CaClient, account: &AccountCredentials) -> Result<Account, Error> {
    let key = decode_key(account)?;
    let builder = client.account_builder();
    let opening = builder.from_parts(account.url.clone(), key, client.directory());
    Ok(opening.await?)
}

/// Returns true if a request has failed with `error` because the CA no longer accepts the account.
pub async fn is_rejected(client: &CaClient, account: &AccountCredentials, error: &Error) -> bool {
    match error.refusal().map(|refusal| refusal.kind()) {
        Some("accountDoesNotExist") => return true,
        Some("unauthorized" | "malformed") => {}
        _ => return false,
    }

    // These problems have many causes. One is a key that the CA has replaced, if the new key was
    // lost in a crash. A search by key has no other reason to fail in this way.
    let Err(error) = find_by_key(client, account).await else {
        return false;
    };
    let kind = error.refusal().map(|refusal| refusal.kind());
    matches!(kind, Some("accountDoesNotExist" | "unauthorized"))
}

/// Checks that the CA has an account for the key (RFC 8555, section 7.3.1).
async fn find_by_key(client: &CaClient, account: &AccountCredentials) -> Result<(), Error> {
    let der = decode_key(account)?;
    let key = Key::from_pkcs8_der(der.clone_key())?;

    let builder = client.account_builder();
    let search = builder.from_key((key, PrivateKeyDer::Pkcs8(der)), client.directory());
    let (_account, _credentials) = search.await?;
    Ok(())
}

async fn create(
    client: &CaClient,
    job: &AccountJob,
    contacts: &[&str],
) -> Result<AccountCredentials, Error> {
    let binding = job.eab.as_ref().map(decode_binding).transpose()?;
    let request = NewAccount {
        contact: contacts,
        // The operator accepts the terms by setting an email address.
        terms_of_service_agreed: true,
        only_return_existing: false,
    };

    let (account, created) = client
        .account_builder()
        .create(&request, client.directory(), binding.as_ref())
        .await?;
    credentials(&account, created.private_key())
}

fn decode_binding(binding: &UnsealedExternalAccount) -> Result<ExternalAccountKey, Error> {
    // The decoder's error would quote a part of the key.
    let Ok(key) = URL_SAFE_NO_PAD.decode(binding.key.0.trim_end_matches('=')) else {
        let reason = "expected base64url: run `peer tls settings --acme-eab-file FILE`";
        return Err(Error::unusable("EAB key", reason));
    };

    Ok(ExternalAccountKey::new(binding.key_id.clone(), &key))
}

fn decode_key(account: &AccountCredentials) -> Result<PrivatePkcs8KeyDer<'static>, Error> {
    PrivatePkcs8KeyDer::from_pem_slice(account.key.0.as_bytes())
        .map_err(|_| Error::unusable("account key", "expected PKCS #8 in PEM"))
}

fn credentials(
    account: &Account,
    key: &PrivatePkcs8KeyDer<'_>,
) -> Result<AccountCredentials, Error> {
    let key = KeyPair::try_from(key).map_err(|error| Error::unusable("account key", error))?;

    Ok(AccountCredentials {
        url: account.id().to_owned(),
        thumbprint: account.key_thumbprint().to_owned(),
        key: SecretText(key.serialize_pem()),
    })
}
