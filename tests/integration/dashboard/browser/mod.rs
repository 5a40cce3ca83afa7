//! Tests of the dashboard in a real browser. They need chromedriver.
//!
//! This module covers a workflow from an empty cluster to a drained node.

mod accessibility;
mod backups;
mod fake_agent;
mod login;
mod operation;
mod rollout;
mod stacks;

use super::client::dashboard_link;
use super::webdriver::Browser;
use crate::support::cluster::{deploy, start_cluster};
use accessibility::assert_accessible;

const TAB: &str = "\u{E004}";
const ENTER: &str = "\u{E007}";

/// Returns a JavaScript expression that counts the task cards matching the CSS suffix.
fn card_count(css_suffix: &str) -> String {
    format!("document.querySelectorAll('.task{css_suffix}').length")
}

/// Makes the page's cluster state available to scripts as `model`.
async fn expose_model(browser: &Browser) {
    browser
        .eval("return import('/js/model.js').then((module) => { window.model = module.model; })")
        .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn dashboard_supports_workflow_from_empty_cluster_to_drain() {
    let browser = Browser::start(1280, 900).await;
    let demo = start_cluster(3).await;
    let (addr, token) = dashboard_link(&demo, 1);
    browser.open(&format!("http://{addr}/#token={token}")).await;

    expose_model(&browser).await;
    browser
        .wait_until(
            "three ready nodes",
            "document.querySelectorAll('.node[data-status=ready]').length === 3",
        )
        .await;
    browser
        .wait_until(
            "the hint for an empty cluster",
            "document.querySelector('.empty')?.innerText.includes('peer service create')",
        )
        .await;
    assert_eq!(
        browser.eval("return location.hash").await,
        "#/",
        "the token must be removed from the address bar"
    );
    browser
        .wait_until(
            "one leader",
            "[...document.querySelectorAll('.node .tag')].filter(m => \
             m.innerText === 'leader').length === 1",
        )
        .await;
    browser.screenshot("1-empty").await;

    deploy(&demo, 3).await;
    browser
        .wait_until(
            "three running cards",
            &format!("{} === 3", card_count("[data-state=running]")),
        )
        .await;
    browser
        .wait_until("no empty state", "!document.querySelector('.empty')")
        .await;
    browser.screenshot("2-running").await;

    // Scale from the service view, which also shows the equivalent command.
    browser.click("nav a[data-view=services]").await;
    browser
        .wait_until(
            "the table",
            "document.querySelector('tbody tr')?.innerText.includes('3/3')",
        )
        .await;

    browser.click("tbody a").await;
    browser
        .wait_until(
            "the service view",
            "document.querySelector('form[aria-label=Scale]')",
        )
        .await;

    browser.type_text("form[aria-label=Scale] input", "5").await;
    browser
        .wait_until(
            "the command",
            "document.querySelector('form[aria-label=Scale] code').innerText === 'peer service \
             scale greeters=5'",
        )
        .await;
    browser.click("form[aria-label=Scale] button").await;
    browser
        .wait_until(
            "five tasks run",
            "[...document.querySelectorAll('[data-part=tasks] .status')].filter(c => \
             c.innerText === 'running').length === 5",
        )
        .await;

    // Update the image using only the keyboard, starting in the image field.
    browser
        .type_text(
            "form[aria-label='Update the image'] input",
            " demo/greeter:2 ",
        )
        .await;
    browser.press(TAB).await;
    browser
        .wait_until(
            "the button has the focus",
            "document.activeElement.innerText === 'Update'",
        )
        .await;
    browser.press(ENTER).await;
    browser
        .wait_until(
            "the service has the new image",
            "model.service.values().next().value.image.endsWith(':2')",
        )
        .await;

    browser.open(&format!("http://{addr}/#/")).await;
    let five_updated = "[...document.querySelectorAll('.task')].filter(t => \
                        t.dataset.state === 'running' && t.innerText.includes('greeter:2')).length \
                        === 5";
    browser
        .wait_until("five updated tasks run", five_updated)
        .await;
    browser.screenshot("3-updated").await;

    // A broken image pauses the rollout, and the dashboard shows the reason.
    browser
        .open(&format!("http://{addr}/#/service/greeters"))
        .await;
    browser
        .wait_until(
            "the form",
            "document.querySelector(\"form[aria-label='Update the image'] input\")",
        )
        .await;
    browser
        .type_text(
            "form[aria-label='Update the image'] input",
            "demo/greeter:bad",
        )
        .await;
    browser
        .click("form[aria-label='Update the image'] button")
        .await;
    browser
        .wait_for_text("[data-part=update]", "Update paused due to failure")
        .await;
    browser
        .wait_until(
            "the task's error message",
            "document.querySelector('[data-part=tasks]').innerText.includes('non-zero exit')",
        )
        .await;
    browser.screenshot("4-paused").await;

    // After a resume, the rollout fails again.
    let resume = "button[title='peer service update greeters']";
    let started = browser
        .eval("return model.service.values().next().value.rollout.started")
        .await;
    browser.click(resume).await;
    let paused_again = format!(
        "(({{ state, started }}) => state === 'paused' && \
         started !== {started})(model.service.values().next().value.rollout || {{}})"
    );
    browser.wait_until("paused once more", &paused_again).await;

    for (view, selector) in [
        ("services", "[data-part=services]"),
        ("service/greeters/rollout", "[data-part=update]"),
    ] {
        browser.open(&format!("http://{addr}/#/{view}")).await;
        browser
            .wait_for_text(selector, r"paused .* of 5 slots done, [1-9]\d* failures?")
            .await;
    }

    // The rollout tab has the rollback, which names its target.
    browser.answer_questions(true).await;
    browser
        .click("button[title='peer service rollback greeters']")
        .await;
    browser
        .wait_until(
            "the question",
            "/back to revision 3 .greeter:2.\\?/.test(question)",
        )
        .await;
    browser.click(".tabs a").await;
    browser
        .wait_for_text(
            "[data-part=about]",
            "demo/greeter:2[^]*(Rolled back|Updated)",
        )
        .await;
    browser
        .wait_until(
            "nothing to resume",
            &format!("!document.querySelector(\"{resume}\")"),
        )
        .await;

    // The field follows the service, and a second rollback does not return to the broken image.
    let image = "document.querySelector(\"form[aria-label='Update the image'] input\").value";
    assert_eq!(
        browser.eval(&format!("return {image}")).await,
        "demo/greeter:2"
    );
    browser
        .wait_for_text(
            "form[aria-label$='has failed'] button:disabled",
            "Roll back",
        )
        .await;

    browser.click(".tabs a[href$=history]").await;
    browser
        .wait_until(
            "the difference between revisions",
            "[...document.querySelectorAll('[data-part=history] pre')].some(p => \
             /Image: .*:1[^]*Image: .*:2/.test(p.innerText))",
        )
        .await;
    browser
        .wait_until(
            "the revision that was rolled back",
            "[...document.querySelectorAll('[data-part=history] .tag')].filter(t => \
             t.innerText === 'rolled back').length === 1",
        )
        .await;

    // Drain a node.
    browser.open(&format!("http://{addr}/#/node/node3")).await;
    browser
        .wait_until(
            "the node view",
            "document.querySelector(\"form[aria-label='Move all tasks to other nodes']\")",
        )
        .await;
    browser
        .click("form[aria-label='Move all tasks to other nodes'] button")
        .await;
    browser
        .wait_until("the question", "question.startsWith('Drain node3?')")
        .await;
    browser.open(&format!("http://{addr}/#/")).await;
    let drained = "[...document.querySelectorAll('.node')].some(n => \
                   n.dataset.availability === 'drain' && n.querySelectorAll('.task').length === 0)";
    browser.wait_until("an empty, drained node", drained).await;
    browser.wait_until("five run elsewhere", five_updated).await;
    browser.screenshot("5-drained").await;

    // The service's events and logs.
    browser
        .open(&format!("http://{addr}/#/service/greeters"))
        .await;
    let shows_event = |text: &str| {
        format!("document.querySelector('[data-part=events]')?.innerText.includes('{text}')")
    };
    browser
        .wait_until("the task events of the drain", &shows_event("task create"))
        .await;
    browser
        .wait_until("the rollback, as an event", &shows_event("rollout"))
        .await;
    browser.screenshot("6-service").await;

    browser.click(".tabs a[href$=logs]").await;
    browser
        .wait_for_text(".log", r"greeters\.\d\.\w{6}\s.*listening")
        .await;

    // One dashboard shows each node's own report of its peers.
    let peer_rows = "[...document.querySelectorAll('[data-part=network] tbody tr')].filter(r => \
                     r.innerText.includes('ms') && r.innerText.includes('none'))";
    for (node, others) in [
        ("node2", ["node1", "node3"]),
        ("node1", ["node2", "node3"]),
        ("node3", ["node1", "node2"]),
    ] {
        browser.open(&format!("http://{addr}/#/node/{node}")).await;
        let names = format!(
            "{peer_rows}.map(r => r.children[0].innerText).sort().join() === '{}'",
            others.join(",")
        );
        browser
            .wait_until("recent contact with both peers", &names)
            .await;
        let shows_source = format!(
            "document.querySelector('[data-part=network]').innerText.includes('Peers as reported \
             by {node}')"
        );
        browser
            .wait_until("the name of the reporting node", &shows_source)
            .await;
    }

    browser
        .wait_until(
            "the last contact with the local node",
            "document.querySelector('[data-part=network]').innerText.includes('node2, \
             which serves this dashboard, last saw it')",
        )
        .await;
    browser.screenshot("7-network").await;

    // CPU and memory usage of each node.
    browser.open(&format!("http://{addr}/#/")).await;
    if cfg!(target_os = "linux") {
        let shows_stats = |pattern: &str| {
            format!(
                "[...document.querySelectorAll('.node .head')].filter(h => \
                 /{pattern}/.test(h.innerText)).length === 3"
            )
        };
        browser
            .wait_until(
                "memory in use",
                &shows_stats(r"Memory\s[\d.]+ [MG]iB of [\d.]+ [GT]iB"),
            )
            .await;
        browser
            .wait_until(
                "processors in use",
                &shows_stats(r"CPU\s[\d.]+ of [\d.]+ cores"),
            )
            .await;
    }

    // The voters, the leader, the start of its lease and the leader changes.
    browser.click("nav a[data-view=voters]").await;
    browser
        .wait_until(
            "the leader",
            "/has been the leader since .*:.*, term \
             \\d+/.test(document.querySelector('main').innerText)",
        )
        .await;
    browser
        .wait_until(
            "the lease events",
            "/lease (acquire|reconfigure)/\
             .test(document.querySelector('[data-part=events]')?.innerText)",
        )
        .await;
    browser.screenshot("8-voters").await;

    // Without the token, the dashboard is read-only.
    let (other, _) = dashboard_link(&demo, 0);
    browser
        .open(&format!("http://{other}/#/service/greeters"))
        .await;
    browser
        .wait_until(
            "the hint on how to get a token",
            "document.querySelector('[data-part=actions]')?.innerText.includes('peer dashboard')",
        )
        .await;
    let buttons = "[...document.querySelectorAll('form button')]";
    assert_eq!(
        browser
            .eval(&format!(
                "return {buttons}.length > 2 && {buttons}.every(b => b.disabled)"
            ))
            .await,
        true
    );

    assert_eq!(browser.console_errors(None).await, Vec::<String>::new());
    assert_accessible(&browser, "read-only").await;
    browser.click(".tabs a[href$=logs]").await;
    browser
        .wait_for_text("main", "To read logs, run peer dashboard")
        .await;
    demo.shutdown().await;
}
