//! Records the results that the leader's agent reports from its [jobs](crate::features::https) for
//! the ACME account: a created or updated account, the key to which it is about to switch, or a
//! failure.
//!
//! A key's *thumbprint* identifies that key.

use super::open_attempt;
use crate::features::https::commands::certificates::state_change;
use crate::features::https::schedule;
use crate::machinery::write::ValidatedWrite;
use crate::state::cluster::{Changes, ClusterState};
use crate::state::io::RequestError;
use peer_model::https::{
    AccountCredentials, AcmeAccount, AcmeRegistration, AcmeState, Attempts, Failure, JobTicket,
    NextAccountKey, SecretText, TlsError,
};
use peer_model::record::{Key, Value};
use peer_model::time::WallTime;
use peer_store::Store;

/// Stores the account that a job has created or updated, and closes that job's attempt.
/// `previous_thumbprint` identifies the key from which the job started.
pub(super) fn store_account(
    ticket: &JobTicket,
    previous_thumbprint: Option<String>,
    credentials: AccountCredentials,
    email: Option<String>,
    cluster: &mut ClusterState,
) -> Result<ValidatedWrite, RequestError> {
    AccountCredentials::validate_key(&credentials.key)?;
    let context = AcmeAccount::seal_context(&ticket.directory);
    let key = cluster.keys.seal(&context, credentials.key.0.as_bytes())?;

    let store = &cluster.store;
    let record = store.acme_account(&ticket.directory);
    let old = store.acme_registration(&ticket.directory);
    let generation = store.key_generations().account;
    let old_email = old.map(|old| old.email.clone());
    let mut registration = AcmeRegistration {
        url: credentials.url,
        email: email.or(old_email).ok_or(TlsError::JobOutdated)?,
        thumbprint: credentials.thumbprint,
        key,
        key_generation: generation,
        is_rejected: false,
    };

    // A key that the cluster already had keeps its generation, because a node that was removed
    // since may have it too.
    let mut next_key = record.and_then(|record| record.next_key.clone());
    if let Some(old) = old
        && old.thumbprint == registration.thumbprint
    {
        registration.key_generation = old.key_generation;
    } else if let Some(next) = next_key.take() {
        registration.key_generation = next.key_generation;
    }

    // The account is stored only if the job started from the key that is stored now.
    let is_successor = old.map(|old| &old.thumbprint) == previous_thumbprint.as_ref();
    let wanted_email = store
        .acme_settings()
        .and_then(|settings| settings.email.as_ref());
    let is_up_to_date =
        registration.key_generation == generation && wanted_email == Some(&registration.email);
    let was_rejected = old.is_some_and(|old| old.is_rejected);

    let account = AcmeAccount {
        directory: ticket.directory.clone(),
        registration: Some(registration),
        next_key,
    };
    account.validate()?;

    let mut changes = Changes::new();
    if is_successor {
        changes.push(account_change(account));
    }

    // The backoff stays if another job for the account may be due at once. Otherwise a CA that
    // accepts accounts and then refuses their orders would cause a tight loop.
    let keeps_backoff = !is_successor || !is_up_to_date || was_rejected;
    changes.extend(close_attempt(ticket, keeps_backoff, store));

    if changes.is_empty() {
        return Err(TlsError::JobOutdated.into());
    }
    Ok(ValidatedWrite::new(cluster.id, Key::AcmeState, changes))
}

/// Returns the change that ends the account's attempt as a success, if it is still open.
fn close_attempt(
    ticket: &JobTicket,
    keeps_backoff: bool,
    store: &Store,
) -> Option<(Key, Option<Value>)> {
    let state = store.acme_state()?;
    let attempts = open_attempt(state.account_attempts.as_ref(), ticket)?;

    let closed = Attempts {
        is_open: false,
        error: None,
        ..attempts.clone()
    };
    Some(state_change(AcmeState {
        // The attempts hold the backoff, so `None` ends it.
        account_attempts: keeps_backoff.then_some(closed),
        ..state.clone()
    }))
}

/// Stores the key to which the open attempt will switch the account.
pub(super) fn store_next_key(
    ticket: &JobTicket,
    previous_thumbprint: Option<&str>,
    key: &SecretText,
    cluster: &mut ClusterState,
) -> Result<ValidatedWrite, RequestError> {
    AccountCredentials::validate_key(key)?;
    let context = AcmeAccount::seal_context(&ticket.directory);
    let key = cluster.keys.seal(&context, key.0.as_bytes())?;

    // A replaced attempt must not overwrite the key that its successor has sent to the CA.
    let store = &cluster.store;
    let state = store.acme_state().ok_or(TlsError::JobOutdated)?;
    open_attempt(state.account_attempts.as_ref(), ticket).ok_or(TlsError::JobOutdated)?;

    let registration = store.acme_registration(&ticket.directory);
    if registration.map(|current| current.thumbprint.as_str()) != previous_thumbprint {
        return Err(TlsError::JobOutdated.into());
    }

    let change = account_change(AcmeAccount {
        directory: ticket.directory.clone(),
        registration: registration.cloned(),
        next_key: Some(NextAccountKey {
            key,
            key_generation: store.key_generations().account,
        }),
    });
    Ok(ValidatedWrite::new(
        cluster.id,
        Key::AcmeState,
        vec![change],
    ))
}

/// Ends the open attempt for the account with a failure, which starts its backoff.
pub(super) fn fail_account(
    ticket: &JobTicket,
    failure: &Failure,
    cluster: &mut ClusterState,
    now: WallTime,
) -> Result<ValidatedWrite, RequestError> {
    let random = cluster.keys.random();
    let state = cluster.store.acme_state().ok_or(TlsError::JobOutdated)?;
    let attempts =
        open_attempt(state.account_attempts.as_ref(), ticket).ok_or(TlsError::JobOutdated)?;

    let change = state_change(AcmeState {
        account_attempts: Some(schedule::after_failure(attempts, failure, random, now)),
        ..state.clone()
    });
    Ok(ValidatedWrite::new(
        cluster.id,
        Key::AcmeState,
        vec![change],
    ))
}

pub(super) fn account_change(account: AcmeAccount) -> (Key, Option<Value>) {
    let key = Key::AcmeAccount(account.directory.clone());
    (key, Some(Value::AcmeAccount(Box::new(account))))
}
