//! Tests of the endpoints under `/peer/tls`.

use super::http::TestResponse;
use super::{Server, views};
use axum::http::StatusCode;
use peer_core::io::Request;
use peer_identity::certs::issue_server;
use peer_model::https::edge::EdgeSettingsChange;
use peer_model::https::{AcmeSettingsChange, SecretText, UnsealedExternalAccount};
use serde_json::{Value, json};

async fn change_settings(server: &Server, body: &Value) -> TestResponse {
    let body = body.to_string();
    server.call("POST", "/peer/tls/settings", body).await
}

#[tokio::test]
async fn settings_of_edge_and_acme_change_in_one_batch() {
    let server = Server::start(None).await;
    let body = json!({
        "HttpsPort": 8443,
        "TrustedProxies": ["10.0.0.1", "fd00::/8"],
        "AcmeEabKeyId": "kid",
        "AcmeEabHmacKey": "a2V5cw==",
    });

    change_settings(&server, &body).await;

    let Request::Batch(batch) = server.last_request() else {
        panic!("the request is not a batch");
    };
    let parts: Vec<Request> = batch.parts().flatten().collect();
    let [
        Request::UpdateEdgeSettings(edge),
        Request::UpdateAcmeSettings(acme),
    ] = parts.as_slice()
    else {
        panic!("{parts:?}");
    };

    let proxies = ["10.0.0.1/32", "fd00::/8"].map(|text| text.parse().unwrap());
    let expected = EdgeSettingsChange {
        https_port: Some(8443),
        trusted_proxies: Some(proxies.to_vec()),
        ..EdgeSettingsChange::default()
    };
    assert_eq!(*edge, expected);

    let eab = UnsealedExternalAccount {
        key_id: "kid".to_owned(),
        key: SecretText("a2V5cw".to_owned()),
    };
    let expected = AcmeSettingsChange {
        eab: Some(Some(eab)),
        ..AcmeSettingsChange::default()
    };
    assert_eq!(*acme, expected);
    server.stop().await;
}

#[tokio::test]
async fn trusting_all_addresses_is_refused() {
    let server = Server::start(None).await;

    for everyone in ["0.0.0.0/0", "::/0"] {
        let body = json!({ "TrustedProxies": ["10.0.0.1", everyone] });
        let message = change_settings(&server, &body).await.message();
        assert!(message.contains("forge its address"), "{message}");
    }
    server.stop().await;
}

#[tokio::test]
async fn empty_key_id_removes_external_account() {
    let server = Server::start(None).await;

    change_settings(&server, &json!({ "AcmeEabKeyId": "" })).await;

    let request = server.last_request();
    assert!(matches!(request, Request::UpdateAcmeSettings(change) if change.eab == Some(None)));
    server.stop().await;
}

#[tokio::test]
async fn invalid_setting_names_its_field_and_changes_nothing() {
    let server = Server::start(None).await;

    for (mut body, field) in [
        (json!({ "TrustedProxies": ["proxy"] }), "TrustedProxies"),
        (
            json!({ "TrustedProxies": ["10.0.0.1/8"] }),
            "TrustedProxies",
        ),
        (
            json!({ "TrustedProxies": ["::ffff:10.0.0.0/104"] }),
            "TrustedProxies",
        ),
        (json!({ "AcmeCa": "hunter2" }), "AcmeCa"),
        (json!({ "AcmeEabHmacKey": "hunter2" }), "AcmeEabKeyId"),
        (json!({ "AcmeEabKeyId": "kid" }), "AcmeEabHmacKey"),
        (
            json!({ "AcmeEabKeyId": "kid", "AcmeEabHmacKey": "hunter2!" }),
            "AcmeEabHmacKey",
        ),
    ] {
        body["AccessLog"] = json!(true);
        let response = change_settings(&server, &body).await;

        assert_eq!(response.status, StatusCode::BAD_REQUEST, "{body}");
        assert_eq!(response.json()["PeerField"], field);
        assert!(!response.message().contains("hunter2"));
    }

    let misspelled = change_settings(&server, &json!({ "Email": "a@b" })).await;
    assert_eq!(misspelled.status, StatusCode::BAD_REQUEST);
    assert!(server.cluster().requests.is_empty());
    server.stop().await;
}

#[tokio::test]
async fn certificate_is_submitted_only_with_its_own_key() {
    let server = Server::start(None).await;
    let issue = || issue_server(None, vec!["app.example.com".to_owned()], views::NOW).unwrap();
    let site = issue();
    let path = "/peer/tls/certificates/own";

    let body = json!({ "Chain": site.chain_pem, "Key": issue().key_pem });
    let response = server.call("PUT", path, body.to_string()).await;
    assert_eq!(response.json()["PeerField"], "Key");
    assert!(server.cluster().requests.is_empty());

    let body = json!({ "Chain": site.chain_pem, "Key": site.key_pem });
    let response = server.call("PUT", path, body.to_string()).await;
    assert_eq!(response.status, StatusCode::OK);

    let Request::AddCertificate { name, certificate } = server.last_request() else {
        panic!("the request adds no certificate");
    };
    assert_eq!(name, "own");
    assert!(certificate.chain.hosts.contains("app.example.com"));
    server.stop().await;
}

#[tokio::test]
async fn removal_of_unknown_certificate_is_not_found() {
    let server = Server::start(None).await;
    let path = "/peer/tls/certificates/%2A.example.com";
    let response = server.call("DELETE", path, "").await;

    assert_eq!(response.status, StatusCode::NOT_FOUND);
    let request = server.last_request();
    assert!(matches!(request, Request::RemoveCertificate(name) if name == "*.example.com"));
    server.stop().await;
}

#[tokio::test]
async fn renewal_requires_a_host_name() {
    let server = Server::start(None).await;

    let response = server.call("POST", "/peer/tls/renew", "").await;
    assert_eq!(response.status, StatusCode::BAD_REQUEST);

    let path = "/peer/tls/renew?host=App.Example.com";
    server.call("POST", path, "").await;
    let Request::RenewCertificate(host) = server.last_request() else {
        panic!("the request renews no certificate");
    };
    assert_eq!(host.as_str(), "app.example.com");
    server.stop().await;
}
