//! Tests of the login and of the connection to the agent.

use super::{Browser, card_count, dashboard_link};
use crate::support::cluster::{deploy, start_cluster};
use peer_agent::DashboardChoice;

const SCALE_BUTTON: &str = "form[aria-label=Scale] button";

#[tokio::test(flavor = "multi_thread")]
async fn login_lasts_in_new_tab_and_after_agent_restart() {
    let browser = Browser::start(800, 700).await;
    let mut demo = start_cluster(2).await;
    let (addr, token) = dashboard_link(&demo, 1);
    demo.configs[1].dashboard = DashboardChoice::On(addr);
    browser.open(&format!("http://{addr}/#token={token}")).await;
    browser
        .wait_until(
            "two nodes",
            "document.querySelectorAll('.node[data-status=ready]').length === 2",
        )
        .await;

    demo.kill(1).await;
    let shows_disconnected = "/Showing data as of .*:.*; \
        reconnecting/.test(document.getElementById('notices').innerText)";
    browser
        .wait_until(
            "the disconnect notice with its time",
            &format!("document.body.dataset.link === 'lost' && {shows_disconnected}"),
        )
        .await;

    deploy(&demo, 2).await;
    demo.restart(1).await.unwrap();
    browser
        .wait_until(
            "the reconnect",
            "document.getElementById('link').dataset.state === 'live'",
        )
        .await;
    browser
        .wait_until(
            "the changes made while disconnected",
            &format!("{} === 2", card_count("[data-state=running]")),
        )
        .await;

    // The restart has replaced the token, but the login lasts.
    let (new_addr, new_token) = dashboard_link(&demo, 1);
    assert!(new_addr == addr && new_token != token);
    browser
        .open_tab(&format!("http://{addr}/#/service/greeters"))
        .await;
    browser
        .wait_until(
            "the form",
            "document.querySelector('form[aria-label=Scale] button:enabled')",
        )
        .await;
    browser.type_text("form[aria-label=Scale] input", "1").await;
    browser.click("form[aria-label=Scale] button").await;
    browser
        .wait_until(
            "the scale to one replica",
            "document.querySelector('[data-part=about]').innerText.includes('1 running, \
             1 desired')",
        )
        .await;

    assert_eq!(
        browser.console_errors(Some("WebSocket connection")).await,
        Vec::<String>::new()
    );
    demo.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn wrong_token_is_named_and_enables_no_button() {
    let browser = Browser::start(1280, 700).await;
    let demo = start_cluster(1).await;
    deploy(&demo, 1).await;
    let (addr, token) = dashboard_link(&demo, 0);

    browser.open(&format!("http://{addr}/#token=wrong")).await;
    browser
        .open(&format!("http://{addr}/#/service/greeters"))
        .await;
    browser
        .wait_for_text("[data-part=login]", "rejected this login")
        .await;
    browser
        .wait_for_text(&format!("{SCALE_BUTTON}:disabled"), "Scale")
        .await;
    browser.screenshot("rejected-login").await;

    browser.open(&format!("http://{addr}/#token={token}")).await;
    browser
        .open(&format!("http://{addr}/#/service/greeters"))
        .await;
    browser
        .wait_for_text(&format!("{SCALE_BUTTON}:enabled"), "Scale")
        .await;
    browser
        .wait_until("no notice", "!document.querySelector('[data-part=login]')")
        .await;
    demo.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn action_works_beside_many_tabs_that_follow_logs() {
    let browser = Browser::start(800, 700).await;
    let demo = start_cluster(1).await;
    deploy(&demo, 1).await;
    let (addr, token) = dashboard_link(&demo, 0);
    browser.open(&format!("http://{addr}/#token={token}")).await;

    for _ in 0..7 {
        browser
            .open_tab(&format!("http://{addr}/#/service/greeters/logs"))
            .await;
        browser.wait_for_text(".log", "listening").await;
    }

    browser
        .open_tab(&format!("http://{addr}/#/service/greeters"))
        .await;
    browser
        .wait_for_text(&format!("{SCALE_BUTTON}:enabled"), "Scale")
        .await;
    browser.type_text("form[aria-label=Scale] input", "2").await;
    browser.click(SCALE_BUTTON).await;
    browser
        .wait_for_text("[data-part=about]", "2 running, 2 desired")
        .await;
    demo.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn page_of_another_origin_cannot_read_through_a_socket() {
    let browser = Browser::start(800, 700).await;
    let demo = start_cluster(2).await;
    let [own, other] = [0, 1].map(|node| dashboard_link(&demo, node).0);

    // This response has no content security policy, which would already forbid the socket.
    browser.open(&format!("http://{own}/viewer")).await;
    for (addr, expected) in [(own, "200"), (other, "closed")] {
        let first_message = format!(
            "const socket = new WebSocket('ws://{addr}/stream');
            socket.onopen = () => socket.send('');
            return new Promise((resolve) => {{
                socket.onmessage = ({{ data }}) => resolve(data);
                socket.onclose = () => resolve('closed');
            }});"
        );
        assert_eq!(browser.eval(&first_message).await, expected);
    }
    demo.shutdown().await;
}
