//! Tests of the jobs for the account.

use super::FakeCa;
use super::jobs::{account_job, run, run_sets};
use crate::SubmitError;
use peer_model::https::{
    AccountCredentials, AccountJob, AcmeJob, AcmeReport, SecretText, UnsealedExternalAccount,
};
use rcgen::KeyPair;

const VALID: &str = r#"{"status": "valid"}"#;

async fn run_account(job: AccountJob) -> AccountCredentials {
    match run(AcmeJob::Account(Box::new(job))).await.pop() {
        Some(AcmeReport::Account { account, .. }) => account,
        other => panic!("expected an account: {other:?}"),
    }
}

/// Returns the job that follows an interrupted rollover.
fn resumed_job(ca: &FakeCa) -> AccountJob {
    AccountJob {
        next_key: Some(SecretText(
            KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256)
                .unwrap()
                .serialize_pem(),
        )),
        ..account_job(ca)
    }
}

#[tokio::test]
async fn key_rollover_keeps_account_despite_rejected_nonce() {
    let ca = FakeCa::start().await;
    ca.script_problem("/account", 400, "badNonce");
    ca.script("/account", 200, &[], VALID);
    ca.script_problem("/key-change", 400, "badNonce");
    ca.script("/key-change", 200, &[], "");

    let job = account_job(&ca);
    let old = job.account.clone().unwrap();
    let new = run_account(job).await;

    assert_eq!(new.url, old.url);
    assert_ne!(new.key, old.key);
    assert_eq!(
        ca.paths(),
        ["/account", "/account", "/key-change", "/key-change"]
    );
}

#[tokio::test]
async fn account_is_replaced_when_ca_does_not_know_its_key() {
    let ca = FakeCa::start().await;
    ca.script_problem("/account", 400, "malformed");
    ca.script_problem("/new-account", 400, "accountDoesNotExist");
    ca.script("/new-account", 201, &[("location", "@/second")], "{}");

    let account = run_account(account_job(&ca)).await;
    assert!(account.url.ends_with("/second"));
}

#[tokio::test]
async fn account_is_kept_when_ca_knows_its_key() {
    let ca = FakeCa::start().await;
    ca.script_problem("/account", 400, "malformed");
    ca.script("/new-account", 200, &[("location", "@/account")], "{}");

    let job = AccountJob {
        replaces_key: false,
        ..account_job(&ca)
    };
    let reports = run(AcmeJob::Account(Box::new(job))).await;
    assert!(matches!(reports[..], [AcmeReport::AccountFailed { .. }]));
    assert_eq!(ca.paths(), ["/account", "/new-account"]);
}

#[tokio::test]
async fn key_that_cluster_has_not_stored_is_not_sent() {
    let ca = FakeCa::start().await;
    ca.script("/account", 200, &[], VALID);

    let job = AcmeJob::Account(Box::new(account_job(&ca)));
    let reports = run_sets(vec![vec![job]], Err(SubmitError::Outdated)).await;

    assert!(matches!(reports[..], [AcmeReport::NextKey { .. }]));
    assert_eq!(ca.paths(), ["/account"]);
}

#[tokio::test]
async fn rollover_that_ca_has_accepted_keeps_account() {
    let ca = FakeCa::start().await;
    ca.script_problem("/account", 400, "malformed");
    ca.script_problem("/new-account", 400, "accountDoesNotExist");
    ca.script("/new-account", 200, &[("location", "@/account")], "{}");

    let job = resumed_job(&ca);
    let account = run_account(job.clone()).await;

    assert!(account.url.ends_with("/account"));
    assert_eq!(Some(account.key), job.next_key);
}

#[tokio::test]
async fn rollover_that_ca_has_not_received_uses_stored_key() {
    let ca = FakeCa::start().await;
    ca.script("/account", 200, &[], VALID);
    ca.script("/key-change", 200, &[], "");

    let job = resumed_job(&ca);
    let account = run_account(job.clone()).await;
    assert_eq!(Some(account.key), job.next_key);
}

#[tokio::test]
async fn failed_search_for_next_key_creates_no_account() {
    let ca = FakeCa::start().await;
    ca.script_problem("/account", 400, "accountDoesNotExist");
    ca.script("/new-account", 502, &[], "");

    let reports = run(AcmeJob::Account(Box::new(resumed_job(&ca)))).await;
    assert!(matches!(reports[..], [AcmeReport::AccountFailed { .. }]));
    assert_eq!(ca.paths(), ["/account", "/new-account"]);
}

#[tokio::test]
async fn refused_contact_does_not_prevent_rollover() {
    let ca = FakeCa::start().await;
    ca.script_problem("/account", 400, "invalidContact");
    ca.script("/key-change", 200, &[], "");

    let reports = run(AcmeJob::Account(Box::new(account_job(&ca)))).await;
    let [
        AcmeReport::NextKey { key, .. },
        AcmeReport::Account { account, email, .. },
    ] = &reports[..]
    else {
        panic!("{reports:?}");
    };
    assert_eq!(account.key, *key);
    assert_eq!(*email, None);
}

#[tokio::test]
async fn ca_without_key_change_gets_new_account_and_deactivates_old_one() {
    for is_listed in [false, true] {
        let ca = FakeCa::start().await;
        if is_listed {
            ca.script("/key-change", 501, &[], "");
        } else {
            ca.exchanges.lock().lacks_key_change = true;
        }
        ca.script("/account", 200, &[], VALID);
        ca.script("/new-account", 201, &[("location", "@/second")], "{}");
        ca.script("/account", 200, &[], r#"{"status": "deactivated"}"#);

        let account = run_account(account_job(&ca)).await;
        assert!(account.url.ends_with("/second"));

        let paths = ca.paths();
        assert_eq!(paths[paths.len() - 2..], ["/new-account", "/account"]);
    }
}

fn first_job(ca: &FakeCa, next_key: Option<SecretText>) -> AccountJob {
    AccountJob {
        account: None,
        replaces_key: false,
        next_key,
        ..account_job(ca)
    }
}

#[tokio::test]
async fn key_that_cluster_has_not_stored_gets_no_account() {
    let ca = FakeCa::start().await;

    let job = AcmeJob::Account(Box::new(first_job(&ca, None)));
    let reports = run_sets(vec![vec![job]], Err(SubmitError::Outdated)).await;

    assert!(matches!(reports[..], [AcmeReport::NextKey { .. }]));
    assert!(ca.paths().is_empty());
}

#[tokio::test]
async fn repeated_creation_finds_account_of_stored_key() {
    let ca = FakeCa::start().await;
    ca.script_problem("/new-account", 400, "badNonce");
    ca.script("/new-account", 201, &[("location", "@/account")], "{}");

    let reports = run(AcmeJob::Account(Box::new(first_job(&ca, None)))).await;
    let [
        AcmeReport::NextKey { key, .. },
        AcmeReport::Account { account, .. },
    ] = &reports[..]
    else {
        panic!("{reports:?}");
    };

    // The cluster has stored only the key. The thumbprint is now that of instant-acme.
    ca.script("/new-account", 200, &[("location", "@/account")], "{}");
    ca.script("/account", 200, &[], VALID);
    let found = run_account(first_job(&ca, Some(key.clone()))).await;

    assert_eq!(found, *account);
    assert_eq!(ca.paths()[2..], ["/new-account", "/account"]);
}

#[tokio::test]
async fn stored_key_gets_account_unless_it_has_a_deactivated_one() {
    for (problem, keeps_key) in [("accountDoesNotExist", true), ("unauthorized", false)] {
        let ca = FakeCa::start().await;
        ca.script_problem("/new-account", 400, problem);
        ca.script("/new-account", 201, &[("location", "@/account")], "{}");

        let key = SecretText(
            KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256)
                .unwrap()
                .serialize_pem(),
        );
        let account = run_account(first_job(&ca, Some(key.clone()))).await;
        assert_eq!(account.key == key, keeps_key, "{problem}");
    }
}

#[tokio::test]
async fn rollover_to_key_of_unreported_account_continues_with_that_account() {
    let ca = FakeCa::start().await;
    ca.script("/account", 200, &[], VALID);
    ca.script("/key-change", 409, &[], "");
    ca.script("/new-account", 200, &[("location", "@/second")], "{}");
    ca.script("/second", 200, &[], VALID);

    let job = resumed_job(&ca);
    let account = run_account(job.clone()).await;

    assert!(account.url.ends_with("/second"));
    assert_eq!(Some(account.key), job.next_key);
}

#[tokio::test]
async fn refused_binding_names_its_option() {
    let ca = FakeCa::start().await;
    ca.script_problem("/new-account", 403, "unauthorized");

    let job = AccountJob {
        account: None,
        eab: Some(UnsealedExternalAccount {
            key_id: "kid".to_owned(),
            key: SecretText("AAAA".to_owned()),
        }),
        ..account_job(&ca)
    };
    let reports = run(AcmeJob::Account(Box::new(job))).await;

    let Some(AcmeReport::AccountFailed { failure, .. }) = reports.last() else {
        panic!("{reports:?}");
    };
    assert!(failure.reason.contains("--acme-eab-file"), "{failure:?}");
}
