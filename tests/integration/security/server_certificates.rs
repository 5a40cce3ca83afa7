//! The certificates of the dashboard and of the API over TCP.

use super::harness::start_with_config;
use crate::support::http;
use crate::support::tls::Credentials;
use peer_agent::{AgentConfig, DashboardChoice};
use peer_demo::{address, config, free_tcp_addr};
use std::net::SocketAddr;

#[tokio::test(flavor = "multi_thread")]
async fn link_and_certificates_follow_a_new_address() {
    let dir = tempfile::tempdir().unwrap();
    let api = free_tcp_addr(address(1)).unwrap();
    let node = start_with_config(AgentConfig {
        api: Some(api),
        dashboard: DashboardChoice::On("0.0.0.0:0".parse().unwrap()),
        ..config(dir.path(), 1).unwrap()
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

/// Returns the address in a dashboard's link, which must use TLS.
fn dashboard_addr(link: &str) -> SocketAddr {
    let (addr, _) = link
        .strip_prefix("https://")
        .unwrap()
        .split_once('/')
        .unwrap();
    addr.parse().unwrap()
}
