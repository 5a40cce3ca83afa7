//! Tests of `peer tls` against a fake agent.

use crate::testing::{FakeAgent, error_response, from_json, run_command};
use parking_lot::Mutex;
use peer_api_types::{ErrorBody, ErrorCode, TlsCertificate, TlsSettings, TlsSettingsUpdate};
use serde_json::{Value, json};
use std::sync::Arc;

/// Starts an agent that has the settings of a cluster with ACME. Also returns the last body sent.
fn settings_agent() -> (FakeAgent, Arc<Mutex<Value>>) {
    let settings = TlsSettings {
        acme_email: "ops@a.test".to_owned(),
        acme_directory: "https://ca.test/dir".to_owned(),
        ..TlsSettings::default()
    };
    let body = Arc::new(Mutex::new(Value::Null));

    let received = body.clone();
    let agent = FakeAgent::start(move |request| {
        if request.method == "GET" {
            return (200, json!(settings));
        }
        *received.lock() = request.body;
        (200, json!({}))
    });
    (agent, body)
}

fn write_file(dir: &tempfile::TempDir, name: &str, content: &str) -> String {
    let path = dir.path().join(name);
    std::fs::write(&path, content).unwrap();
    path.display().to_string()
}

#[tokio::test]
async fn settings_without_flags_only_prints() {
    let (agent, _) = settings_agent();
    let output = run_command("tls settings", &agent).await;

    output.result.unwrap();
    assert!(output.out.starts_with("ACME email:       ops@a.test\n"));
    assert_eq!(output.err, "");
    assert_eq!(agent.requests(), ["GET /peer/tls/settings"]);
}

#[tokio::test]
async fn settings_sends_only_given_flags_and_mentions_terms() {
    let dir = tempfile::tempdir().unwrap();
    let eab = write_file(&dir, "eab.json", r#"{"KeyID": "id", "HMACKey": "a2V5"}"#);
    let (agent, body) = settings_agent();

    let line = format!(
        "tls settings --acme-email ops@a.test --acme-eab-file {eab} --trusted-proxies= \
         --access-log off"
    );
    let output = run_command(&line, &agent).await;

    output.result.unwrap();
    assert!(
        output
            .err
            .contains("terms of service of the CA at https://ca.test/dir")
    );

    let expected = TlsSettingsUpdate {
        acme_email: Some("ops@a.test".to_owned()),
        acme_eab_key_id: Some("id".to_owned()),
        acme_eab_hmac_key: Some("a2V5".to_owned()),
        trusted_proxies: Some(Vec::new()),
        access_log: Some(false),
        ..TlsSettingsUpdate::default()
    };
    let sent: TlsSettingsUpdate = from_json(body.lock().clone());
    assert_eq!(json!(sent), json!(expected));
}

#[tokio::test]
async fn bad_file_is_named_without_its_content_and_nothing_is_sent() {
    let dir = tempfile::tempdir().unwrap();
    let text = write_file(&dir, "text", "\"hunter2\"");
    let empty = write_file(&dir, "empty", "");
    let large = write_file(&dir, "large", &"x".repeat(100_000));
    let missing = format!("{empty}.missing");
    let (agent, _) = settings_agent();

    let add = format!("tls add shop --cert {text}");
    for (command, flag) in [
        ("tls settings", format!("--acme-eab-file {text}")),
        ("tls settings", format!("--acme-ca-file {text}")),
        ("tls settings", format!("--acme-ca-file {empty}")),
        (add.as_str(), format!("--key {large}")),
        (add.as_str(), format!("--key {missing}")),
    ] {
        let output = run_command(&format!("{command} {flag}"), &agent).await;
        let error = output.result.unwrap_err();
        assert!(error.message().starts_with(&flag), "{error}");
        assert!(!error.message().contains("hunter2"), "{error}");
    }
    assert!(agent.requests().is_empty());
}

#[tokio::test]
async fn refused_certificate_error_names_flag_and_file() {
    let dir = tempfile::tempdir().unwrap();
    let cert = write_file(&dir, "chain.pem", "chain");
    let key = write_file(&dir, "key.pem", "key");
    let agent = FakeAgent::start(|_| {
        error_response(
            400,
            ErrorBody::for_field(ErrorCode::from_status(400), "Key", "wrong key"),
        )
    });

    let files = format!("--cert {cert} --key {key}");
    let output = run_command(&format!("tls add shop {files}"), &agent).await;

    assert_eq!(
        output.result.unwrap_err().message(),
        format!("--key {key}: wrong key")
    );
    assert_eq!(agent.requests(), ["PUT /peer/tls/certificates/shop"]);
}

#[test]
fn file_that_is_not_utf8_is_read_only_if_it_has_pem() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("file");
    let read = |content: &[u8]| {
        std::fs::write(&path, content).unwrap();
        super::read_file("--cert", path.to_str().unwrap(), 100)
    };

    let text = read(b"friendlyName: caf\xe9\n-----BEGIN CERTIFICATE-----\n").unwrap();
    assert!(text.ends_with("\n-----BEGIN CERTIFICATE-----\n"));

    let error = read(b"\x30\x82\x01").unwrap_err();
    assert!(error.message().contains("convert DER"), "{error}");
}

/// Starts an agent whose certificate for `a.test` gets a new serial number in its third list.
fn renewing_agent() -> FakeAgent {
    let mut lists = 0;
    FakeAgent::start(move |request| {
        if request.method != "GET" {
            return (200, json!({}));
        }

        lists += 1;
        let serial = if lists < 3 { "01" } else { "02" };
        let certificate = TlsCertificate {
            name: "a.test".to_owned(),
            source: "acme".to_owned(),
            state: "renewing".to_owned(),
            serial: serial.to_owned(),
            not_after: Some("2027-01-01T00:00:00.000000000Z".to_owned()),
            ..TlsCertificate::default()
        };
        (200, json!([certificate]))
    })
}

#[tokio::test]
async fn renew_waits_until_serial_changes() {
    let output = run_command("tls renew A.test", &renewing_agent()).await;

    output.result.unwrap();
    assert_eq!(
        output.out,
        "a.test\ncertificate: ordering\ncertificate: issued, valid until 2027-01-01T00:00:00Z\n"
    );
}

#[tokio::test]
async fn renew_fails_at_timeout_unless_detached() {
    let output = run_command("tls renew --timeout 0s a.test", &renewing_agent()).await;
    assert!(
        output
            .result
            .unwrap_err()
            .message()
            .starts_with("timed out")
    );

    let agent = renewing_agent();
    let output = run_command("tls renew --timeout 0s -d a.test", &agent).await;
    output.result.unwrap();
    assert_eq!(
        agent.requests().last().unwrap(),
        "POST /peer/tls/renew?host=a.test"
    );
}
