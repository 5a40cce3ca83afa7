//! Tests of the dashboard in a real browser.
//!
//! They cover a full workflow from an empty cluster to a drained node, accessibility, an agent
//! restart and a large cluster. They need chromedriver.

use super::client::dashboard_link;
use super::webdriver::Browser;
use crate::support::cluster::{deploy, start_cluster};
use crate::support::{http, skip};
use peer_agent::DashboardChoice;
use serde_json::{Map, Value, json};
use std::net::SocketAddr;
use std::path::Path;
use std::time::Duration;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpListener;

const TAB: &str = "\u{E004}";
const ENTER: &str = "\u{E007}";

/// Returns a JavaScript expression that counts the task cards matching the CSS suffix.
fn card_count(css_suffix: &str) -> String {
    format!("document.querySelectorAll('.task{css_suffix}').length")
}

#[tokio::test(flavor = "multi_thread")]
async fn dashboard_supports_workflow_from_empty_cluster_to_drain() {
    let Some(browser) = Browser::start(1280, 900).await else { return };
    let demo = start_cluster(3).await;
    let (addr, token) = dashboard_link(&demo, 1);
    browser.open(&format!("http://{addr}/#token={token}")).await;

    browser.wait_until("three ready nodes", "document.querySelectorAll('.node[data-status=ready]').length === 3").await;
    browser
        .wait_until(
            "the hint for an empty cluster",
            "document.querySelector('.empty').innerText.includes('peer service create')",
        )
        .await;
    assert_eq!(browser.eval("return location.hash").await, "#/", "the token must be removed from the address bar");
    browser
        .wait_until(
            "one leader",
            "[...document.querySelectorAll('.mark')].filter(m => m.innerText === 'leader').length === 1",
        )
        .await;
    browser.screenshot("1-empty").await;

    deploy(&demo, 3).await;
    browser.wait_until("three running cards", &format!("{} === 3", card_count("[data-state=running]"))).await;
    browser.wait_until("no empty state", "document.querySelector('.empty').offsetParent === null").await;
    browser.screenshot("2-running").await;

    // Scale from the service view, which also shows the equivalent command.
    browser.click("nav a[data-view=services]").await;
    browser.wait_until("the table", "document.querySelector('tbody tr')?.innerText.includes('3/3')").await;
    browser.click("tbody a").await;
    browser.wait_until("the service view", "document.querySelector('form[aria-label=Scale]')").await;
    browser.type_text("form[aria-label=Scale] input", "5").await;
    browser
        .wait_until(
            "the command",
            "document.querySelector('form[aria-label=Scale] code').innerText === 'peer service scale greeters=5'",
        )
        .await;
    browser.click("form[aria-label=Scale] button").await;
    browser
        .wait_until(
            "five tasks run",
            "[...document.querySelectorAll('tbody .state-good')].filter(c => c.innerText === 'running').length === 5",
        )
        .await;

    // Update the image using only the keyboard, starting in the image field.
    browser.type_text("form[aria-label='Update the image'] input", "demo/greeter:2").await;
    browser.press(TAB).await;
    browser.wait_until("the button has the focus", "document.activeElement.innerText === 'Update'").await;
    browser.press(ENTER).await;
    browser
        .wait_until("the service has the new image", "model.service.values().next().value.image.endsWith(':2')")
        .await;
    browser.open(&format!("http://{addr}/#/")).await;
    let five_updated = "[...document.querySelectorAll('.task')].filter(t => t.dataset.state === 'running' && t.innerText.includes('greeter:2')).length === 5";
    browser.wait_until("five updated tasks run", five_updated).await;
    browser.screenshot("3-updated").await;

    // A broken image pauses the rollout, and the dashboard shows the reason.
    browser.open(&format!("http://{addr}/#/service/greeters")).await;
    browser.wait_until("the form", "document.querySelector(\"form[aria-label='Update the image'] input\")").await;
    browser.type_text("form[aria-label='Update the image'] input", "demo/greeter:bad").await;
    browser.click("form[aria-label='Update the image'] button").await;
    browser
        .wait_until(
            "paused, with the reason",
            "document.querySelector('[data-part=about]').innerText.includes('paused: update paused due to failure')",
        )
        .await;
    browser
        .wait_until(
            "the task's error message",
            "document.querySelector('[data-part=tasks]').innerText.includes('non-zero exit')",
        )
        .await;
    browser.screenshot("4-paused").await;
    // After a resume, the rollout fails again.
    let resume = "form[aria-label='Resume the update']";
    assert_eq!(
        browser.eval(&format!("return document.querySelector(\"{resume} code\").innerText")).await,
        "peer service update greeters"
    );
    let started = browser.eval("return model.service.values().next().value.rollout.started").await;
    browser.click(&format!("{resume} button")).await;
    let paused_again = format!(
        "(({{ state, started }}) => state === 'paused' && started !== {started})(model.service.values().next().value.rollout || {{}})"
    );
    browser.wait_until("paused once more", &paused_again).await;
    let shows_paused = |selector: &str| {
        format!(
            "/paused: .* of 5 slots done, [1-9]\\d* failures?/.test(document.querySelector('{selector}')?.innerText)"
        )
    };
    browser.open(&format!("http://{addr}/#/services")).await;
    browser.wait_until("the paused state in the table", &shows_paused("tbody .state-bad")).await;
    browser.open(&format!("http://{addr}/#/")).await;
    browser.wait_until("the paused state in the overview", &shows_paused(".rollouts .state-bad")).await;
    browser.open(&format!("http://{addr}/#/service/greeters")).await;
    browser.wait_until("the forms", "document.querySelector(\"form[aria-label='Roll back'] button\")").await;
    browser.click("form[aria-label='Roll back'] button").await;
    browser.wait_until("rolled back", "document.querySelector('[data-part=about]').innerText.includes('demo/greeter:2') && document.querySelector('[data-part=about]').innerText.includes('completed')").await;
    browser
        .wait_until("nothing to resume", &format!("document.querySelector(\"{resume}\").offsetParent === null"))
        .await;
    browser.click("[data-part=history] button").await;
    browser
        .wait_until(
            "the difference between revisions",
            "[...document.querySelectorAll('[data-part=history] pre')].some(p => /Image: .*:1[^]*Image: .*:2/.test(p.innerText))",
        )
        .await;
    browser
        .wait_until(
            "the revision that was rolled back",
            "[...document.querySelectorAll('[data-part=history] h3')].filter(h => h.innerText.includes('(rolled back)')).length === 1",
        )
        .await;

    // Drain a node.
    browser.open(&format!("http://{addr}/#/node/node3")).await;
    browser
        .wait_until("the node view", "document.querySelector(\"form[aria-label='Set availability to drain']\")")
        .await;
    browser.click("form[aria-label='Set availability to drain'] button").await;
    browser.open(&format!("http://{addr}/#/")).await;
    let drained = "[...document.querySelectorAll('.node')].some(n => n.dataset.availability === 'drain' && n.querySelectorAll('.task').length === 0)";
    browser.wait_until("an empty, drained node", drained).await;
    browser.wait_until("five run elsewhere", five_updated).await;
    browser.screenshot("5-drained").await;

    // The service's events and logs.
    browser.open(&format!("http://{addr}/#/service/greeters")).await;
    let shows_event =
        |text: &str| format!("document.querySelector('[data-part=events]')?.innerText.includes('{text}')");
    browser.wait_until("the task events of the drain", &shows_event("task create")).await;
    browser.wait_until("the rollback, as an event", &shows_event("rollout")).await;
    browser.click("[data-part=logs] button").await;
    browser
        .wait_until(
            "the latest log lines",
            r"/greeters\.\d.* \| ./.test(document.querySelector('[data-part=logs] pre')?.innerText)",
        )
        .await;
    browser.screenshot("6-service").await;

    // One dashboard shows each node's own report of its peers.
    let peer_rows = "[...document.querySelectorAll('[data-part=network] tbody tr')].filter(r => r.innerText.includes('ms') && r.innerText.includes('none'))";
    for (node, others) in [("node2", ["node1", "node3"]), ("node1", ["node2", "node3"]), ("node3", ["node1", "node2"])]
    {
        browser.open(&format!("http://{addr}/#/node/{node}")).await;
        let names = format!("{peer_rows}.map(r => r.children[0].innerText).sort().join() === '{}'", others.join(","));
        browser.wait_until("recent contact with both peers", &names).await;
        let shows_source =
            format!("document.querySelector('[data-part=network]').innerText.includes('Peers as reported by {node}')");
        browser.wait_until("the name of the reporting node", &shows_source).await;
    }
    browser
        .wait_until(
            "the last contact with the local node",
            "document.querySelector('[data-part=network]').innerText.includes('node2, which serves this dashboard, last saw it')",
        )
        .await;
    browser.screenshot("7-network").await;

    // CPU and memory usage of each node.
    browser.open(&format!("http://{addr}/#/")).await;
    if cfg!(target_os = "linux") {
        let shows_stats = |pattern: &str| {
            format!(
                "[...document.querySelectorAll('.node .head')].filter(h => /{pattern}/.test(h.innerText)).length === 3"
            )
        };
        browser
            .wait_until("memory in use", &shows_stats(r"memory [\d.]+ [MG]iB used of (the machine's )?[\d.]+ GiB"))
            .await;
        browser.wait_until("processors in use", &shows_stats(r"cpu [\d.]+ used of (the machine's )?[\d.]+")).await;
    }

    // The voters, the leader, the start of its lease and the leader changes.
    browser.click("nav a[data-view=voters]").await;
    browser
        .wait_until(
            "the leader",
            "/has been the leader since .*:.*, term \\d+/.test(document.querySelector('main').innerText)",
        )
        .await;
    browser
        .wait_until(
            "the lease events",
            "/lease (acquire|reconfigure)/.test(document.querySelector('[data-part=events]').innerText)",
        )
        .await;
    browser.screenshot("8-voters").await;

    // Without the token, the dashboard is read-only.
    let (other, _) = dashboard_link(&demo, 0);
    browser.open(&format!("http://{other}/#/service/greeters")).await;
    browser
        .wait_until(
            "the hint on how to get a token",
            "document.querySelector('[data-part=actions]')?.innerText.includes('peer dashboard')",
        )
        .await;
    let buttons = "[...document.querySelectorAll('form button')]";
    assert_eq!(browser.eval(&format!("return {buttons}.length > 2 && {buttons}.every(b => b.disabled)")).await, true);
    assert_eq!(browser.console_errors(None).await, Vec::<String>::new());
    assert_eq!(accessibility_violations(&browser).await, Vec::<String>::new());
    demo.shutdown().await;
}

/// Returns the WCAG 2.2 AA violations that a script can detect in the current view: names, roles,
/// structure, contrast and target sizes.
async fn accessibility_violations(browser: &Browser) -> Vec<String> {
    let script = r#"
        const violations = [];
        const accessibleName = (e) => (e.innerText || e.getAttribute("aria-label") || e.closest("label")?.innerText || "").trim();
        const isVisible = (e) => e.offsetParent !== null && e.getClientRects().length > 0;
        const snippet = (e) => e.outerHTML.slice(0, 100);
        for (const e of document.querySelectorAll("a, button, input")) if (!accessibleName(e)) violations.push("nameless: " + snippet(e));
        for (const e of document.querySelectorAll("input")) if (!e.labels.length) violations.push("no label: " + snippet(e));
        for (const e of document.querySelectorAll("img")) if (!e.hasAttribute("alt")) violations.push("no alt: " + snippet(e));
        if (!document.documentElement.lang) violations.push("no language");
        if (!document.title) violations.push("no title");
        if (document.querySelectorAll("h1").length !== 1) violations.push("not one h1");
        if (document.querySelectorAll("main").length !== 1) violations.push("not one main");
        for (const e of document.querySelectorAll("nav")) if (!e.getAttribute("aria-label")) violations.push("nav without a name");
        if (document.querySelectorAll("nav [aria-current=page]").length > 1) violations.push("two pages are current");
        const ids = [...document.querySelectorAll("[id]")].map((e) => e.id);
        if (new Set(ids).size !== ids.length) violations.push("duplicate id");
        for (const e of document.querySelectorAll("[tabindex]")) if (e.tabIndex > 0) violations.push("tabindex above 0: " + snippet(e));
        for (const e of document.querySelectorAll("ul, ol")) if ([...e.children].some((c) => c.tagName !== "LI")) violations.push("list child is not an li: " + snippet(e));
        let level = 1;
        for (const e of [...document.querySelectorAll("h1, h2, h3, h4")].filter(isVisible)) {
            const next = Number(e.tagName[1]);
            if (next > level + 1 && !e.closest("[aria-label]")) violations.push(`h${next} under h${level}: ` + snippet(e));
            level = next;
        }
        for (const e of [...document.querySelectorAll("table")].filter(isVisible)) {
            if (!e.querySelector("th")) violations.push("a table without headers: " + snippet(e));
            for (const th of e.querySelectorAll("th")) if (!th.scope) violations.push("header without a scope: " + snippet(th));
        }
        const roles = ["alert", "status", "region", "img", "list", "group"];
        for (const e of document.querySelectorAll("[role]")) if (!roles.includes(e.getAttribute("role"))) violations.push("role: " + snippet(e));
        for (const e of document.querySelectorAll("[aria-labelledby], [aria-describedby]"))
            for (const id of (e.getAttribute("aria-labelledby") || e.getAttribute("aria-describedby")).split(" "))
                if (!document.getElementById(id)) violations.push("ARIA reference to a missing id: " + snippet(e));
        for (const e of document.querySelectorAll("[aria-hidden=true]")) if (e.querySelector("a, button, input")) violations.push("hidden and focusable: " + snippet(e));
        // Controls must be at least 24 by 24 pixels. Links in text are exempt.
        for (const e of [...document.querySelectorAll("button, input")].filter(isVisible)) {
            const box = e.getBoundingClientRect();
            if (box.height < 24 || box.width < 24) violations.push(`${box.width}x${box.height}: ` + snippet(e));
        }
        // A scrollable element must be focusable or contain a focusable element.
        for (const e of [...document.querySelectorAll("main *")].filter(isVisible)) {
            const style = getComputedStyle(e);
            const scrolls = (/auto|scroll/.test(style.overflowX) && e.scrollWidth > e.clientWidth + 1) || (/auto|scroll/.test(style.overflowY) && e.scrollHeight > e.clientHeight + 1);
            if (scrolls && e.tabIndex < 0 && !e.querySelector("a, button, input")) violations.push("scrollable but not focusable: " + snippet(e));
        }
        const luminance = (c) => c.map((v) => (v /= 255) <= 0.03928 ? v / 12.92 : ((v + 0.055) / 1.055) ** 2.4)
            .reduce((sum, v, i) => sum + v * [0.2126, 0.7152, 0.0722][i], 0);
        const rgb = (text) => text.match(/[\d.]+/g).map(Number);
        const background = (e) => { for (; e; e = e.parentElement) { const c = rgb(getComputedStyle(e).backgroundColor); if (c.length < 4 || c[3] > 0) return c; } return [255, 255, 255]; };
        for (const e of document.querySelectorAll("main *, header *")) {
            if (![...e.childNodes].some((n) => n.nodeType === 3 && n.data.trim()) || !e.offsetParent) continue;
            const [a, b] = [rgb(getComputedStyle(e).color), background(e)].map((c) => luminance(c.slice(0, 3)));
            const ratio = (Math.max(a, b) + 0.05) / (Math.min(a, b) + 0.05);
            if (ratio < 4.5) violations.push(`contrast ${ratio.toFixed(1)}: ${snippet(e)}`);
        }
        return violations;
    "#;
    let mut violations: Vec<String> = serde_json::from_value(browser.eval(script).await).unwrap();
    // Also check the browser's accessibility tree, which screen readers use.
    browser.devtools("Accessibility.enable", json!({})).await;
    let tree = browser.devtools("Accessibility.getFullAXTree", json!({})).await;
    for node in tree["nodes"].as_array().unwrap().iter().filter(|node| node["ignored"] != true) {
        let role = node["role"]["value"].as_str().unwrap_or_default();
        let name = node["name"]["value"].as_str().unwrap_or_default();
        let roles_needing_name = [
            "button",
            "link",
            "textbox",
            "spinbutton",
            "heading",
            "navigation",
            "progressbar",
            "columnheader",
            "region",
        ];
        if roles_needing_name.contains(&role) && name.trim().is_empty() && role != "columnheader" {
            violations.push(format!("a {role} has no accessible name: {node}"));
        }
    }
    violations
}

/// Returns the source of axe-core, which `scripts/test` downloads. Returns `None` if the file is
/// missing.
fn load_axe() -> Option<String> {
    let path = Path::new(env!("CARGO_TARGET_TMPDIR")).with_file_name("axe").join("package/axe.min.js");
    let source = std::fs::read_to_string(&path).ok();
    if source.is_none() {
        skip(&format!("axe-core is not at {}, so only the built-in rules run", path.display()));
    }
    source
}

/// Returns all violations that axe-core reports, of any impact.
async fn axe_violations(browser: &Browser, axe: &str) -> Vec<String> {
    let script = "return axe.run(document, { resultTypes: ['violations'] }).then((results) => results.violations.map(
        (v) => `${v.impact} ${v.id}: ${v.help}: ` + v.nodes.map((node) => node.html.slice(0, 120)).slice(0, 3).join(' ')))";
    serde_json::from_value(browser.eval(&format!("{axe};\n{script}")).await).unwrap()
}

#[tokio::test(flavor = "multi_thread")]
async fn all_views_are_accessible_in_both_themes_on_phone_and_by_keyboard() {
    let Some(browser) = Browser::start(1280, 900).await else { return };
    let demo = start_cluster(2).await;
    deploy(&demo, 2).await;
    let (addr, token) = dashboard_link(&demo, 1);
    browser.open(&format!("http://{addr}/#token={token}")).await;
    browser.wait_until("two running cards", &format!("{} === 2", card_count("[data-state=running]"))).await;
    let container =
        json!({"Image": "demo/greeter:1", "Mounts": [{"Type": "volume", "Source": "data", "Target": "/data"}]});
    let spec_json = json!({"Name": "db", "TaskTemplate": {"ContainerSpec": container}}).to_string();
    demo.agent(0)
        .unwrap()
        .handle
        .request(peer_core::io::Request::CreateService { spec_json, auth: None })
        .await
        .unwrap();
    let axe = load_axe();
    let views = [
        ("", "document.querySelector('.task')"),
        ("services", "document.querySelector('tbody a')"),
        ("service/greeters", "document.querySelector('[data-part=events] tbody tr')"),
        ("node/node2", "document.querySelector('[data-part=network] tbody tr')"),
        ("networks", "/ingress\\s+10\\./.test(document.querySelector('[data-part=networks] tbody')?.innerText)"),
        (
            "volumes",
            "/data\\s+node\\d\\s+db\\s+bound/.test(document.querySelector('[data-part=volumes] tbody')?.innerText)",
        ),
        ("voters", "document.querySelector('tbody tr')"),
        ("events", "document.querySelector('[data-part=events] tbody tr')"),
    ];
    for scheme in ["light", "dark"] {
        let feature = json!({"features": [{"name": "prefers-color-scheme", "value": scheme}]});
        browser.devtools("Emulation.setEmulatedMedia", feature).await;
        for (view, is_rendered) in views {
            browser.eval(&format!("location.hash = '#/{view}'")).await;
            browser.wait_until(view, is_rendered).await;
            // New cards fade in, so wait for the animations to finish.
            browser
                .wait_until(
                    "all animations to finish",
                    "document.getAnimations().every((a) => a.playState !== 'running')",
                )
                .await;
            assert_eq!(accessibility_violations(&browser).await, Vec::<String>::new(), "{scheme} #/{view}");
            if let Some(axe) = &axe {
                assert_eq!(axe_violations(&browser, axe).await, Vec::<String>::new(), "{scheme} #/{view}");
            }
        }
    }
    // At a width of 320 pixels (a small phone, or 400% zoom), only tables and listings may scroll
    // horizontally.
    let phone = json!({"width": 320, "height": 640, "deviceScaleFactor": 1, "mobile": true});
    browser.devtools("Emulation.setDeviceMetricsOverride", phone).await;
    for (view, is_rendered) in views {
        browser.eval(&format!("location.hash = '#/{view}'")).await;
        browser.wait_until(view, is_rendered).await;
        let overflow = browser.eval("return document.documentElement.scrollWidth - window.innerWidth").await;
        assert!(overflow.as_i64().unwrap() <= 0, "#/{view} is {overflow} pixels too wide for a phone");
        browser.screenshot(&format!("phone-{}", view.replace('/', "-"))).await;
    }
    browser.devtools("Emulation.clearDeviceMetricsOverride", json!({})).await;
    // Tab must reach every control in document order, with a visible focus outline.
    // Reload first, because switching views moves the focus to the new view's content.
    browser.open("about:blank").await;
    browser.open(&format!("http://{addr}/#/service/greeters")).await;
    browser.wait_until("the forms", "document.querySelector('form[aria-label=Scale] button')").await;
    browser.eval("document.activeElement.blur(); window.reached = []").await;
    let count = browser
        .eval("return [...document.querySelectorAll('a[href], button, input, [tabindex=\"0\"]')].filter((e) => e.getClientRects().length).length")
        .await
        .as_u64()
        .unwrap();
    for _ in 0..count {
        browser.press(TAB).await;
        let has_outline = browser
            .eval("const e = document.activeElement; window.reached.push(e); return getComputedStyle(e).outlineStyle !== 'none'")
            .await;
        assert_eq!(
            has_outline,
            true,
            "no focus outline on: {}",
            browser.eval("return document.activeElement.outerHTML").await
        );
    }
    let reached = "new Set(window.reached.filter((e) => e.matches('a[href], button, input, [tabindex=\"0\"]'))).size";
    assert!(
        browser.eval(&format!("return {reached}")).await.as_u64().unwrap() + 1 >= count,
        "Tab should reach all controls, except one that was added or removed meanwhile"
    );
    let ordered = "window.reached.every((e, i) => !i || window.reached[i - 1].compareDocumentPosition(e) & 4 || e.matches('.skip'))";
    assert_eq!(browser.eval(&format!("return {ordered}")).await, true, "the focus should follow document order");
    assert_eq!(browser.console_errors(None).await, Vec::<String>::new());
    demo.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn dashboard_reconnects_after_agent_restart() {
    let Some(browser) = Browser::start(800, 700).await else { return };
    let mut demo = start_cluster(2).await;
    let (addr, token) = dashboard_link(&demo, 1);
    demo.configs[1].dashboard = DashboardChoice::On(addr);
    browser.open(&format!("http://{addr}/#token={token}")).await;
    browser.wait_until("two nodes", "document.querySelectorAll('.node[data-status=ready]').length === 2").await;
    demo.kill(1).await;
    let shows_disconnected = "/showing data as of .*:.*; reconnecting/.test(document.getElementById('link').innerText)";
    browser
        .wait_until(
            "the disconnect notice with its time",
            &format!("document.body.dataset.link === 'lost' && {shows_disconnected}"),
        )
        .await;
    deploy(&demo, 2).await;
    demo.restart(1).await.unwrap();
    browser.wait_until("the reconnect", "document.getElementById('link').dataset.state === 'live'").await;
    browser
        .wait_until("the changes made while disconnected", &format!("{} === 2", card_count("[data-state=running]")))
        .await;
    // The restart invalidated the old token.
    let (new_addr, new_token) = dashboard_link(&demo, 1);
    assert!(new_addr == addr && new_token != token);
    browser.open(&format!("http://{addr}/#/service/greeters")).await;
    browser.wait_until("the hint on how to get a token", "document.body.innerText.includes('peer dashboard')").await;
    browser.open(&format!("http://{addr}/#token={new_token}")).await;
    browser.open(&format!("http://{addr}/#/service/greeters")).await;
    // The form from before the new token may remain briefly, with a disabled button.
    browser.wait_until("the form", "document.querySelector('form[aria-label=Scale] button:enabled')").await;
    browser.type_text("form[aria-label=Scale] input", "1").await;
    browser.click("form[aria-label=Scale] button").await;
    browser
        .wait_until(
            "the scale to one replica",
            "document.querySelector('[data-part=about]').innerText.includes('1 of 1 running')",
        )
        .await;
    assert_eq!(browser.console_errors(Some("/stream")).await, Vec::<String>::new());
    demo.shutdown().await;
}

const NODES: usize = 200;
const TASKS: usize = 5_000;

/// Returns a snapshot with three nodes and an updating service that has a task in each state.
fn small_snapshot() -> Map<String, Value> {
    let mut snapshot = Map::from_iter([(
        "cluster".to_owned(),
        json!({"id": "c", "self": "n0", "created": 0, "leader": {"node": "n0", "term": 1}, "leaderSince": 0, "voters": ["n0"], "epoch": 1, "quorum": true, "diskError": null, "unreachable": []}),
    )]);
    for (n, status) in ["ready", "suspect", "down"].into_iter().enumerate() {
        let node = json!({"id": format!("n{n}"), "name": format!("node{n}"), "status": status, "lastSeen": (n > 0).then_some(1_700_000_000_000u64),
            "availability": if n == 0 { "active" } else { "drain" }, "addr": "10.0.0.1:7373", "engine": "28.0", "agent": "0.1.0", "engineError": null,
            "cpus": 8_000_000_000u64, "memory": 16u64 << 30, "labels": {"zone": format!("z{n}")}, "blockedPorts": {}, "joined": 0, "leader": n == 0, "voter": n == 0});
        snapshot.insert(format!("node/n{n}"), node);
    }
    snapshot.insert("usage/n0".to_owned(), json!({"cpu": [2_500, 8_000], "memory": [5u64 << 30, 16u64 << 30]}));
    // This engine is limited to a part of its machine, for example in a container.
    snapshot.insert("usage/n1".to_owned(), json!({"cpu": null, "memory": [6u64 << 30, 64u64 << 30]}));
    let rollout = json!({"state": "updating", "message": "update in progress", "total": 8, "failed": 1, "started": 0});
    let service = json!({"id": "s0", "name": "web", "mode": "replicated", "replicas": 8, "running": 3, "desired": 8, "image": "shop:2", "ports": [],
        "rollout": rollout, "pending": null, "previous": true, "parallelism": 1, "order": "stop-first", "cpu": 500_000_000, "memory": 1u64 << 30, "updated": 0});
    snapshot.insert("service/s0".to_owned(), service);
    let states = [
        ("running", "preparing"),
        ("running", "starting"),
        ("running", "running"),
        ("shutdown", "running"),
        ("running", "failed"),
    ];
    for (slot, (desired, phase)) in states.into_iter().enumerate() {
        let mut task = fake_task(slot, phase);
        task["service"] = json!("s0");
        task["node"] = json!("n0");
        task["slot"] = json!(slot + 1);
        task["desired"] = json!(desired);
        task["current"] = json!(slot != 3);
        task["image"] = json!(if slot == 3 { "shop:1" } else { "shop:2" });
        snapshot.insert(format!("task/t{slot}"), task);
    }
    snapshot
}

fn large_snapshot() -> Map<String, Value> {
    let mut snapshot = Map::from_iter([(
        "cluster".to_owned(),
        json!({"id": "c", "self": "n0", "created": 0, "leader": {"node": "n0", "term": 1}, "leaderSince": 0, "voters": ["n0"], "epoch": 1, "quorum": true, "diskError": null, "unreachable": []}),
    )]);
    for n in 0..NODES {
        snapshot.insert(
            format!("usage/n{n}"),
            json!({"cpu": [100 * (n % 80), 8_000], "memory": [(n as u64 % 16) << 30, 16u64 << 30]}),
        );
        let node = json!({"id": format!("n{n}"), "name": format!("node{n}"), "status": "ready", "lastSeen": null, "availability": "active", "addr": "10.0.0.1:7373",
            "engine": "28.0", "agent": "0.1.0", "engineError": null, "cpus": 8_000_000_000u64, "memory": 17_179_869_184u64, "labels": {}, "blockedPorts": {},
            "joined": 0, "leader": n == 0, "voter": n == 0});
        snapshot.insert(format!("node/n{n}"), node);
    }
    for s in 0..50 {
        let service = json!({"id": format!("s{s}"), "name": format!("service{s}"), "mode": "replicated", "replicas": 100, "running": 100, "desired": 100,
            "image": "demo/greeter:1", "ports": [], "rollout": null, "pending": null, "previous": false, "parallelism": 1, "order": "stop-first",
            "cpu": 100_000_000, "memory": 0, "updated": 0});
        snapshot.insert(format!("service/s{s}"), service);
    }
    for index in 0..TASKS {
        snapshot.insert(format!("task/t{index}"), fake_task(index, "running"));
    }
    snapshot
}

fn fake_task(index: usize, phase: &str) -> Value {
    json!({"id": format!("t{index}"), "service": format!("s{}", index % 50), "slot": index / 50 + 1, "node": format!("n{}", index % NODES), "image": "demo/greeter:1",
        "desired": "running", "phase": phase, "attempt": 0, "error": null, "note": null, "since": 0, "current": true})
}

/// Serves the dashboard's assets and a fake update stream. The stream sends `snapshot`. Then the
/// first `changing_tasks` tasks fail and recover in turn.
async fn serve_fake_dashboard(listener: TcpListener, snapshot: Map<String, Value>, changing_tasks: usize) {
    loop {
        let (mut socket, _) = listener.accept().await.unwrap();
        let snapshot = snapshot.clone();
        tokio::spawn(async move {
            let mut request = [0u8; 4096];
            let count = socket.read(&mut request).await.unwrap_or(0);
            let line = String::from_utf8_lossy(&request[..count]).lines().next().unwrap_or_default().to_owned();
            let file = |kind: &str, text: &str| {
                format!(
                    "HTTP/1.1 200 OK\r\nContent-Type: {kind}\r\nConnection: close\r\nContent-Length: {}\r\n\r\n{text}",
                    text.len()
                )
            };
            let response = match line.split(' ').nth(1) {
                Some("/") => {
                    file("text/html; charset=utf-8", include_str!("../../../src/dashboard/src/assets/index.html"))
                }
                Some("/dashboard.css") => {
                    file("text/css", include_str!("../../../src/dashboard/src/assets/dashboard.css"))
                }
                Some("/dashboard.js") => {
                    file("text/javascript", include_str!("../../../src/dashboard/src/assets/dashboard.js"))
                }
                Some("/stream") => {
                    let head = "HTTP/1.1 200 OK\r\nContent-Type: text/event-stream\r\nConnection: close\r\n\r\n";
                    let snapshot_event = format!("{head}event: snapshot\ndata: {}\n\n", Value::Object(snapshot));
                    if socket.write_all(snapshot_event.as_bytes()).await.is_err() {
                        return;
                    }
                    // Each change carries the time at which it was sent.
                    for index in (0..changing_tasks).cycle() {
                        for phase in ["failed", "running"] {
                            let sent =
                                std::time::SystemTime::now().duration_since(std::time::UNIX_EPOCH).unwrap().as_millis();
                            let mut task = fake_task(index, phase);
                            task["error"] = json!(format!("sent at {sent}"));
                            let change =
                                format!("event: change\ndata: {}\n\n", json!({format!("task/t{index}"): task}));
                            if socket.write_all(change.as_bytes()).await.is_err() {
                                return;
                            }
                            tokio::time::sleep(Duration::from_millis(200)).await;
                        }
                    }
                    // No task changes. Keep the stream open until the browser disconnects.
                    let _ = socket.read(&mut request).await;
                    return;
                }
                _ => "HTTP/1.1 404 Not Found\r\nConnection: close\r\nContent-Length: 0\r\n\r\n".to_owned(),
            };
            let _ = socket.write_all(response.as_bytes()).await;
        });
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn node_and_task_states_are_distinguishable_without_colour() {
    let Some(browser) = Browser::start(1280, 900).await else { return };
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let addr: SocketAddr = listener.local_addr().unwrap();
    tokio::spawn(serve_fake_dashboard(listener, small_snapshot(), 0));
    browser.open(&format!("http://{addr}/")).await;
    browser.wait_until("all cards", &format!("{} === 5", card_count(""))).await;
    // Each state has its own label and its own animation.
    let mut animations = std::collections::BTreeSet::new();
    for state in ["preparing", "starting", "running", "draining", "failed"] {
        let card = format!("document.querySelector('.task[data-state={state}]')");
        let text = browser.eval(&format!("return {card}.innerText")).await;
        assert!(text.as_str().unwrap().contains(state), "{state}: {text}");
        let style = format!("const s = getComputedStyle({card}); return s.animationName + ' ' + s.animationDuration");
        assert!(
            animations.insert(browser.eval(&style).await.as_str().unwrap().to_owned()),
            "{state} has the same animation as another state: {animations:?}"
        );
    }
    // Cards distinguish the old version from the new one.
    for (age, tag, count) in [("old", "shop:1 (old)", 1), ("new", "shop:2 (new)", 4)] {
        let matching_cards = format!(
            "[...document.querySelectorAll('.task[data-age={age}]')].filter(t => t.innerText.includes('{tag}')).length"
        );
        assert_eq!(browser.eval(&format!("return {matching_cards}")).await, count, "{age}");
    }
    let node_header = |n: usize| {
        let browser = &browser;
        async move {
            let text = browser.eval(&format!("return document.querySelectorAll('.node .head')[{n}].innerText")).await;
            text.as_str().unwrap().to_owned()
        }
    };
    let (first, second, third) = (node_header(0).await, node_header(1).await, node_header(2).await);
    for text in [
        "leader",
        "this node",
        "engine 28.0",
        "zone=z0",
        "cpu 2.5 reserved, 2.5 used of 8.0",
        "memory 5.0 GiB reserved, 5.0 GiB used of 16.0 GiB",
    ] {
        assert!(first.contains(text), "{text} is missing in\n{first}");
    }
    // Suspect and down nodes show their last-seen time. Unavailable stats are omitted.
    for (text, status) in [(&second, "suspect: not responding, last seen "), (&third, "down, last seen ")] {
        assert!(text.contains(status) && text.contains("2023") && text.contains("drain"), "{text}");
    }
    assert!(second.contains("memory 6.0 GiB used of the machine's 64.0 GiB") && !second.contains("cpu "), "{second}");
    assert!(!third.contains("used"), "{third}");
    browser.screenshot("states").await;
    assert_eq!(browser.console_errors(None).await, Vec::<String>::new());
    assert_eq!(accessibility_violations(&browser).await, Vec::<String>::new());
}

/// Timings are printed but not asserted, because the machine may be busy.
#[tokio::test(flavor = "multi_thread")]
async fn dashboard_renders_and_updates_200_nodes_with_5000_tasks() {
    let Some(browser) = Browser::start(1600, 1200).await else { return };
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let addr: SocketAddr = listener.local_addr().unwrap();
    tokio::spawn(serve_fake_dashboard(listener, large_snapshot(), TASKS));
    assert_eq!(http::get("/nothing").send(addr).await.status, 404);
    browser.open(&format!("http://{addr}/")).await;
    browser.wait_until("all cards", &format!("{} === {TASKS}", card_count(""))).await;
    assert_eq!(browser.eval("return document.querySelectorAll('.node').length").await, NODES);
    let paint = browser.eval("return performance.getEntriesByName('first-contentful-paint')[0]?.startTime").await;
    // Measure the latency from sending a change to rendering it, and the render time alone, over 40
    // changes.
    let instrumentation = r#"
        window.latencies = [];
        window.renderTimes = [];
        const originalRender = render;
        render = () => {
            const start = performance.now();
            originalRender();
            window.renderTimes.push(performance.now() - start);
        };
        // Measure timer lag, which shows other delays of the browser's main thread.
        window.timerLags = [];
        let due = performance.now() + 20;
        setInterval(() => {
            window.timerLags.push(performance.now() - due);
            due = performance.now() + 20;
        }, 20);
        new MutationObserver((changes) => {
            const now = Date.now();
            for (const c of changes) {
                const sent = /sent at (\d+)/.exec(c.target.textContent);
                if (sent) window.latencies.push(now - Number(sent[1]));
            }
        }).observe(document.querySelector("main"), { childList: true, characterData: true, subtree: true });
    "#;
    browser.eval(instrumentation).await;
    browser.wait_until("forty changes", "window.latencies.length >= 40").await;
    let median_and_max = |name: &'static str| {
        let browser = &browser;
        async move {
            let samples = browser.eval(&format!("return window.{name}.sort((a, b) => a - b)")).await;
            let samples: Vec<f64> = serde_json::from_value(samples).unwrap();
            (samples[samples.len() / 2], samples[samples.len() - 1])
        }
    };
    let (latency, render_time, timer_lag) =
        (median_and_max("latencies").await, median_and_max("renderTimes").await, median_and_max("timerLags").await);
    println!(
        "{NODES} nodes, {TASKS} tasks: first paint {paint} ms; change latency median {} ms, max {} ms; render time median {:.1} ms, max {:.1} ms; timer lag max {:.0} ms",
        latency.0, latency.1, render_time.0, render_time.1, timer_lag.1
    );
    browser.screenshot("9-big").await;
    // Rendering is incremental, so check that no change was lost: every card must match the
    // client's state.
    browser
        .wait_until(
            "all cards to match the state",
            "[...model.task.values()].every((t) => document.querySelector(`[data-key=\"${t.id}\"]`).dataset.state === t.phase)",
        )
        .await;
    assert_eq!(browser.console_errors(None).await, Vec::<String>::new());
}
