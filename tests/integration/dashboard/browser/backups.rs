//! Tests of the last backup of a volume, and of its condition.

use super::accessibility::assert_accessible;
use super::{Browser, dashboard_link};
use crate::support::cli::{CliHarness, PEER};
use crate::support::http;

#[tokio::test(flavor = "multi_thread")]
async fn dashboard_and_metrics_show_last_backup_and_active_alert() {
    let cli = CliHarness::start(PEER, 2).await;
    let repository = tempfile::tempdir().unwrap();
    let url = repository.path().display();
    cli.write_file("password", "hunter2");

    for command in [
        &format!("volume repo add nas --init --url {url} --password-file password"),
        "service create --name db --mount src=data,dst=/data demo/greeter:1",
        "volume backup data",
        "cluster backup --repo nas",
        "service create --name web --label peer.backup.repo=nas demo/greeter:1",
    ] {
        cli.run(0, command).await;
    }

    let browser = Browser::start(1280, 900).await;
    let (addr, token) = dashboard_link(&cli.demo, 0);
    browser.open(&format!("http://{addr}/#token={token}")).await;
    browser
        .wait_for_text(".banner a[href='#/service/web']", "Service web")
        .await;
    assert_accessible(&browser, "a condition").await;

    browser.eval("location.hash = '#/volumes'").await;
    browser
        .wait_for_text("[data-part=volumes]", r"\d to nas \(stop\)")
        .await;

    let metrics = http::get("/metrics").send(addr).await.body;
    for series in [
        "peer_alerts_active 1\n",
        "peer_cluster_backup_last_success_timestamp_seconds{repo=\"nas\"}",
        "peer_backup_last_success_timestamp_seconds{volume=\"data\"}",
    ] {
        assert!(metrics.contains(series), "{metrics}");
    }
}
