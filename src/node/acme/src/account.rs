//! The ACME account at the CA: its creation, its contact address and its key.
//!
//! The cluster stores every key before the CA gets it. The next attempt can therefore find an
//! account whose response was lost, and needs no second *external account binding*, the credential
//! that some CAs require for a new account and may accept only once.
//!
//! A key is *exposed* if a node that is no longer trusted may have it. The job then requests a new
//! one with `replaces_key`. The *next key* is one that the cluster has stored for an earlier
//! attempt, and that the CA may or may not have accepted.

use crate::client::CaClient;
use crate::error::{Error, Refusal};
use crate::jws::{Directory, JwsKey};
use crate::key_change::{self, KeyChange};
use crate::new_account;
use crate::report::{Cluster, deliver};
use instant_acme::{Account, Key};
use peer_model::https::{AccountCredentials, AccountJob, AcmeReport, SecretText};
use rcgen::KeyPair;
use rustls_pki_types::pem::PemObject;
use rustls_pki_types::{PrivateKeyDer, PrivatePkcs8KeyDer};
use tokio_util::sync::CancellationToken;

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

        match self.update_contact(existing).await {
            Ok(()) => {
                let has_new_contact = true;
                self.replace_exposed_key(existing, has_new_contact).await
            }
            Err(error) => self.recover(existing, error).await,
        }
    }

    /// Continues after the update of the contact address has failed with `error`. The account may
    /// have a newer key, the CA may no longer accept the account, or it has refused the address.
    async fn recover(
        &self,
        existing: &AccountCredentials,
        error: Error,
    ) -> Result<UpdatedAccount, Error> {
        if error.refusal().is_some_and(Refusal::is_rate_limit) {
            return Err(error);
        }

        // An earlier leader's request to change the key may reach the CA between the next two
        // checks. With the old key checked first, one of them still finds the account. In the other
        // order, both could miss it, and a second account would be created.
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
        let has_new_contact = false;
        self.replace_exposed_key(existing, has_new_contact).await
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

        updated.account.key = match &self.job.next_key {
            Some(key) => key.clone(),
            None => self.store_new_key().await?,
        };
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

    /// Returns a new key, once the cluster has stored it as the account's next key.
    async fn store_new_key(&self) -> Result<SecretText, Error> {
        let key = KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256)
            .map_err(|error| Error::unusable("new key", error))?;
        let key = SecretText(key.serialize_pem());

        let previous = self.job.account.as_ref().map(|old| old.thumbprint.clone());
        let report = AcmeReport::NextKey {
            ticket: self.job.ticket.clone(),
            previous_thumbprint: previous,
            key: key.clone(),
        };
        deliver(self.cluster, report, self.cancel).await?;
        Ok(key)
    }

    async fn create(&self) -> Result<UpdatedAccount, Error> {
        let account = match &self.job.next_key {
            Some(key) => self.resume_creation(key).await?,
            None => self.register(None).await?,
        };

        Ok(UpdatedAccount {
            account,
            has_new_contact: true,
            leaves_old_account: false,
        })
    }

    /// Returns the account that an earlier attempt has created with `key`, or else creates one.
    async fn resume_creation(&self, key: &SecretText) -> Result<AccountCredentials, Error> {
        // A search sends no binding, which the CA could refuse as used.
        let account = match find_by_key(self.client, key).await {
            Ok(account) => credentials(&account, key.clone()),
            // A deactivated account's key is unusable, so `None` creates a new one.
            Err(error) if is_deactivated(&error) => return self.register(None).await,
            // The CA has no account for the key, so the earlier attempt did not get that far.
            Err(error) if error.is_permanent() => return self.register(Some(key)).await,
            Err(error) => return Err(error),
        };

        // The address may have changed since that attempt.
        self.update_contact(&account).await?;
        Ok(account)
    }

    /// Creates an account with a key that the cluster has stored, or else with a new one.
    async fn register(&self, stored: Option<&SecretText>) -> Result<AccountCredentials, Error> {
        // This comes first, so that a mistyped directory leaves no key in the cluster.
        let directory = Directory::fetch(self.client).await?;
        let key = match stored {
            Some(key) => key.clone(),
            None => self.store_new_key().await?,
        };

        let signer = JwsKey::new(&decode_key(&key)?)?;
        let contact = self.contact();
        let binding = self.job.eab.as_ref();
        let url = new_account::run(self.client, &directory, &signer, &contact, binding).await?;

        Ok(AccountCredentials {
            url,
            thumbprint: signer.thumbprint(),
            key,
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

/// Returns true if [`find_by_key`] has found a deactivated account. Its key can get no other one.
fn is_deactivated(error: &Error) -> bool {
    error.refusal().map(Refusal::kind) == Some("unauthorized")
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
