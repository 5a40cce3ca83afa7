//! The certificates of the dashboard and of the API over TCP.

use crate::support::agent::{config, start_with_config};
use crate::support::tls::Credentials;
use crate::support::{free_tcp_addr, http, wait_until};
use peer_agent::{AgentConfig, CertificateFiles, DashboardChoice};
use peer_identity::certs;
use peer_io_util::clock::wall;
use peer_model::problem::ConditionKind;
use std::net::SocketAddr;

#[tokio::test(flavor = "multi_thread")]
async fn link_and_certificates_follow_a_new_address() {
    let dir = tempfile::tempdir().unwrap();
    let api = free_tcp_addr(1);
    let node = start_with_config(AgentConfig {
        api: Some(api),
        dashboard: DashboardChoice::On("0.0.0.0:0".parse().unwrap()),
        ..config(dir.path(), 1)
    })
    .await;
    let client = Credentials::issue(&node.config.socket, "ann", "admin").await;
    let dashboard = dashboard_addr(node.agent.dashboard_url.as_ref().unwrap());
    assert!(client.connect(dashboard, "192.0.2.7").await.is_err());

    let condition = node.agent.handle.condition();
    condition.set_changed_address("192.0.2.7".parse().unwrap());

    client.connect(api, "192.0.2.7").await.unwrap();
    client.connect(dashboard, "192.0.2.7").await.unwrap();
    let response = http::get("/peer/dashboard")
        .send(node.config.socket.as_path())
        .await;
    let link = response.expect_json(200).to_string();
    assert!(link.contains("https://192.0.2.7:"), "{link}");
}

#[tokio::test(flavor = "multi_thread")]
async fn own_certificate_is_served_reloaded_and_kept_while_files_are_invalid() {
    let dir = tempfile::tempdir().unwrap();
    let files = CertificateFiles {
        cert: dir.path().join("cert.pem"),
        key: dir.path().join("key.pem"),
    };
    let ca = certs::new_ca(None, wall()).unwrap();
    let issue = |name: &str| certs::issue_server(Some(&ca), vec![name.to_owned()], wall()).unwrap();
    let first = issue("first.example");
    std::fs::write(&files.cert, &first.chain_pem).unwrap();
    std::fs::write(&files.key, &first.key_pem).unwrap();

    let node = start_with_config(AgentConfig {
        dashboard: DashboardChoice::On("127.0.0.1:0".parse().unwrap()),
        dashboard_certificate: Some(files.clone()),
        ..config(dir.path(), 1)
    })
    .await;
    let addr = dashboard_addr(node.agent.dashboard_url.as_ref().unwrap());
    let client = Credentials {
        ca: ca.cert_pem.clone(),
        cert: first.chain_pem,
        key: first.key_pem,
    };
    client.connect(addr, "first.example").await.unwrap();

    // A renewal replaces one file after the other.
    let second = issue("second.example");
    std::fs::write(&files.cert, &second.chain_pem).unwrap();
    node.wait_until("the mismatch is reported", |core| {
        let conditions = core.query().conditions();
        let mut kinds = conditions.iter().map(|condition| &condition.kind);
        kinds.any(|kind| *kind == ConditionKind::CertificateInvalid)
    })
    .await;
    client.connect(addr, "first.example").await.unwrap();

    std::fs::write(&files.key, &second.key_pem).unwrap();
    wait_until("the new certificate is served", async || {
        client.connect(addr, "second.example").await.is_ok()
    })
    .await;
}

/// Returns the address in a dashboard's link, which must use TLS.
fn dashboard_addr(link: &str) -> SocketAddr {
    let (addr, _) = link
        .strip_prefix("https://")
        .unwrap()
        .split_once('/')
        .unwrap();
    addr.parse().unwrap()
}
