//! The account at the CA: its creation, its contact address and its key.

use crate::client::CaClient;
use crate::error::{Error, Refusal};
use crate::jws::JwsKey;
use crate::key_change::{self, KeyChange};
use crate::report::{Cluster, deliver};
use base64::Engine;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use instant_acme::{Account, ExternalAccountKey, Key, NewAccount};
use peer_model::tls::{
    AccountCredentials, AccountJob, AcmeReport, SecretText, UnsealedExternalAccount,
};
use rcgen::KeyPair;
use rustls_pki_types::pem::PemObject;
use rustls_pki_types::{PrivateKeyDer, PrivatePkcs8KeyDer};
use tokio_util::sync::CancellationToken;

/// Follows the CA's text if it may have refused the external account binding.
const BINDING_ADVICE: &str = "the EAB key may be wrong or already used: run `peer tls settings \
                              --acme-eab-file FILE`";

/// The result of an [`AccountUpdate`].
pub struct UpdatedAccount {
    /// An account that the CA accepts.
    pub account: AccountCredentials,
    /// True if the CA has accepted the job's contact address.
    pub has_new_contact: bool,
    /// True if the job's account still works with its exposed key, although it has a successor.
    pub leaves_old_account: bool,
}

/// One run of an [`AccountJob`].
pub struct AccountUpdate<'a> {
    pub job: &'a AccountJob,
    pub client: &'a CaClient,
    pub cluster: &'a dyn Cluster,
    pub cancel: &'a CancellationToken,
}

impl AccountUpdate<'_> {
    /// Creates or updates the account.
    pub async fn run(&self) -> Result<UpdatedAccount, Error> {
        let Some(existing) = &self.job.account else {
            return self.create().await;
        };

        let Err(error) = self.update_contact(existing).await else {
            return self.replace_exposed_key(existing, true).await;
        };
        if error.refusal().is_some_and(Refusal::is_rate_limit) {
            return Err(error);
        }

        // The request of an earlier leader may still change the key. The old key is therefore
        // checked first, or both checks could miss the account.
        let is_key_rejected = is_rejected(self.client, existing, &error).await;
        if let Some(account) = self.find_by_next_key(existing).await? {
            return Ok(UpdatedAccount {
                account,
                has_new_contact: false,
                leaves_old_account: false,
            });
        }
        if is_key_rejected {
            tracing::warn!(account = %existing.url, %error, "replacing the ACME account");
            return self.create().await;
        }

        // A refused address must not keep an exposed key in use. The next job reports the refusal.
        if !self.job.replaces_key {
            return Err(error);
        }
        self.replace_exposed_key(existing, false).await
    }

    fn contact(&self) -> String {
        format!("mailto:{}", self.job.email)
    }

    async fn update_contact(&self, existing: &AccountCredentials) -> Result<(), Error> {
        let contact = self.contact();
        let contacts = [contact.as_str()];

        let account = open(self.client, existing).await?;
        Ok(account.update_contacts(&contacts).await?)
    }

    /// Returns the account if the CA has accepted the new key of an earlier attempt.
    async fn find_by_next_key(
        &self,
        existing: &AccountCredentials,
    ) -> Result<Option<AccountCredentials>, Error> {
        let Some(key) = &self.job.next_key else {
            return Ok(None);
        };

        match find_by_key(self.client, key).await {
            Ok(account) if account.id() == existing.url => {
                Ok(Some(credentials(&account, key.clone())))
            }
            Ok(_) => Ok(None),
            Err(error) if error.is_permanent() => Ok(None),
            Err(error) => Err(error),
        }
    }

    /// Gives the account a new key if the job requests that.
    async fn replace_exposed_key(
        &self,
        existing: &AccountCredentials,
        has_new_contact: bool,
    ) -> Result<UpdatedAccount, Error> {
        let mut updated = UpdatedAccount {
            account: existing.clone(),
            has_new_contact,
            leaves_old_account: false,
        };
        if !self.job.replaces_key {
            return Ok(updated);
        }

        updated.account.key = self.next_key(existing).await?;
        let old = JwsKey::new(&decode_key(&existing.key)?)?;
        let new = JwsKey::new(&decode_key(&updated.account.key)?)?;
        updated.account.thumbprint = new.thumbprint();

        if key_change::run(self.client, &existing.url, &old, &new).await? == KeyChange::Accepted {
            return Ok(updated);
        }

        tracing::warn!(
            account = %existing.url,
            "replacing the ACME account, because the CA cannot change its key"
        );
        Ok(UpdatedAccount {
            leaves_old_account: true,
            ..self.create().await?
        })
    }

    /// Returns the account's next key, once the cluster has stored it.
    async fn next_key(&self, existing: &AccountCredentials) -> Result<SecretText, Error> {
        if let Some(key) = &self.job.next_key {
            return Ok(key.clone());
        }

        let key = KeyPair::generate().map_err(|error| Error::unusable("new key", error))?;
        let key = SecretText(key.serialize_pem());
        let report = AcmeReport::NextKey {
            ticket: self.job.ticket.clone(),
            previous_thumbprint: existing.thumbprint.clone(),
            key: key.clone(),
        };
        deliver(self.cluster, report, self.cancel).await?;
        Ok(key)
    }

    async fn create(&self) -> Result<UpdatedAccount, Error> {
        let binding = self.job.eab.as_ref().map(decode_binding).transpose()?;
        let contact = self.contact();
        let contacts = [contact.as_str()];
        let request = NewAccount {
            contact: &contacts,
            // The operator accepts the terms by setting an email address.
            terms_of_service_agreed: true,
            only_return_existing: false,
        };

        let builder = self.client.account_builder();
        let creation = builder.create(&request, self.client.directory(), binding.as_ref());
        let (account, created) = match creation.await.map_err(Error::from) {
            Ok(result) => result,
            Err(Error::Refused(refusal)) if binding.is_some() && may_concern_binding(&refusal) => {
                return Err(Error::Refused(refusal.with_advice(BINDING_ADVICE)));
            }
            Err(error) => return Err(error),
        };

        let key = KeyPair::try_from(created.private_key())
            .map_err(|error| Error::unusable("account key", error))?;
        Ok(UpdatedAccount {
            account: credentials(&account, SecretText(key.serialize_pem())),
            has_new_contact: true,
            leaves_old_account: false,
        })
    }
}

/// Makes an account unusable, also for a former node that has its key (RFC 8555, section 7.3.6).
pub async fn deactivate(client: &CaClient, account: &AccountCredentials) -> Result<(), Error> {
    let account = open(client, account).await?;
    Ok(account.deactivate().await?)
}

/// Fetches the CA's directory, and returns the account for further requests.
pub async fn open(client: &CaClient, account: &AccountCredentials) -> Result<Account, Error> {
    let key = decode_key(&account.key)?;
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

    // These problems have many causes. One is a key that the CA has replaced. A search by key has
    // no other reason to fail in this way.
    let Err(error) = find_by_key(client, &account.key).await else {
        return false;
    };
    let kind = error.refusal().map(|refusal| refusal.kind());
    matches!(kind, Some("accountDoesNotExist" | "unauthorized"))
}

/// Returns the account that has this key (RFC 8555, section 7.3.1).
async fn find_by_key(client: &CaClient, key: &SecretText) -> Result<Account, Error> {
    let der = decode_key(key)?;
    let key = Key::from_pkcs8_der(der.clone_key())?;

    let builder = client.account_builder();
    let search = builder.from_key((key, PrivateKeyDer::Pkcs8(der)), client.directory());
    let (account, _credentials) = search.await?;
    Ok(account)
}

/// ACME has no problem type for a wrong binding, and CAs use these.
fn may_concern_binding(refusal: &Refusal) -> bool {
    matches!(refusal.kind(), "unauthorized" | "malformed")
}

fn decode_binding(binding: &UnsealedExternalAccount) -> Result<ExternalAccountKey, Error> {
    // The decoder's error would quote a part of the key.
    let Ok(key) = URL_SAFE_NO_PAD.decode(binding.key.0.trim_end_matches('=')) else {
        let reason = "expected base64url: run `peer tls settings --acme-eab-file FILE`";
        return Err(Error::unusable("EAB key", reason));
    };

    Ok(ExternalAccountKey::new(binding.key_id.clone(), &key))
}

fn decode_key(key: &SecretText) -> Result<PrivatePkcs8KeyDer<'static>, Error> {
    PrivatePkcs8KeyDer::from_pem_slice(key.0.as_bytes())
        .map_err(|_| Error::unusable("account key", "expected PKCS #8 in PEM"))
}

fn credentials(account: &Account, key: SecretText) -> AccountCredentials {
    AccountCredentials {
        url: account.id().to_owned(),
        thumbprint: account.key_thumbprint().to_owned(),
        key,
    }
}
