//! Accessibility checks, and a test that applies them to the views.

use super::{Browser, TAB, card_count, dashboard_link};
use crate::support::cluster::{deploy, start_cluster};
use crate::support::{http, require_env_var};
use serde_json::json;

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
        for (const e of document.querySelectorAll("canvas")) if (!e.closest("[role=img][aria-label]")) violations.push("no text alternative: " + snippet(e));
        for (const e of document.querySelectorAll("img")) if (!e.hasAttribute("alt")) violations.push("no alt: " + snippet(e));
        if (!document.documentElement.lang) violations.push("no language");
        if (!document.title) violations.push("no title");
        if (document.querySelectorAll("h1").length !== 1) violations.push("not one h1");
        if (document.querySelectorAll("main").length !== 1) violations.push("not one main");
        for (const e of document.querySelectorAll("nav")) if (!e.getAttribute("aria-label")) violations.push("nav without a name");
        for (const e of document.querySelectorAll("nav")) if (e.querySelectorAll("[aria-current=page]").length > 1) violations.push("two pages are current");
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
    let tree = browser
        .devtools("Accessibility.getFullAXTree", json!({}))
        .await;
    for node in tree["nodes"]
        .as_array()
        .unwrap()
        .iter()
        .filter(|node| node["ignored"] != true)
    {
        let role = node["role"]["value"].as_str().unwrap_or_default();
        let name = node["name"]["value"].as_str().unwrap_or_default();
        let roles_needing_name = [
            "button",
            "link",
            "textbox",
            "searchbox",
            "image",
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

/// Returns the source of axe-core, which `scripts/test` downloads.
fn load_axe() -> String {
    std::fs::read_to_string(require_env_var("PEER_TEST_AXE")).unwrap()
}

/// Returns all violations that axe-core reports, of any impact.
async fn axe_violations(browser: &Browser, axe: &str) -> Vec<String> {
    let script = "return axe.run(document, { resultTypes: ['violations'] }).then((results) => results.violations.map(
        (v) => `${v.impact} ${v.id}: ${v.help}: ` + v.nodes.map((node) => node.html.slice(0, 120)).slice(0, 3).join(' ')))";
    serde_json::from_value(browser.eval(&format!("{axe};\n{script}")).await).unwrap()
}

/// Checks the current view in both themes, and on a phone.
pub async fn assert_accessible(browser: &Browser, name: &str) {
    let axe = load_axe();
    for scheme in ["dark", "light"] {
        emulate_scheme(browser, scheme).await;
        // New cards fade in. Spinners never finish.
        let is_settled = "document.getAnimations().every((a) => a.playState !== 'running' || a.animationName !== 'appear')";
        browser.wait_until("the cards to appear", is_settled).await;
        assert_eq!(
            accessibility_violations(browser).await,
            Vec::<String>::new(),
            "{scheme} {name}"
        );
        assert_eq!(
            axe_violations(browser, &axe).await,
            Vec::<String>::new(),
            "{scheme} {name}"
        );
    }
    // At a width of 320 pixels (a small phone, or 400% zoom), only tables may scroll horizontally.
    let phone = json!({"width": 320, "height": 640, "deviceScaleFactor": 1, "mobile": false});
    browser
        .devtools("Emulation.setDeviceMetricsOverride", phone)
        .await;
    let fits = "innerWidth === 320 && document.documentElement.scrollWidth <= 320";
    browser
        .wait_until(&format!("{name} to fit on a phone"), fits)
        .await;
    browser
        .screenshot(&format!("phone-{}", name.replace(['/', '#'], "-")))
        .await;
    browser
        .devtools("Emulation.clearDeviceMetricsOverride", json!({}))
        .await;
}

async fn emulate_scheme(browser: &Browser, scheme: &str) {
    let feature = json!({"features": [{"name": "prefers-color-scheme", "value": scheme}]});
    browser
        .devtools("Emulation.setEmulatedMedia", feature)
        .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn all_views_are_accessible_in_both_themes_on_phone_and_by_keyboard() {
    let browser = Browser::start(1280, 900).await;
    let demo = start_cluster(2).await;
    deploy(&demo, 2).await;
    let (addr, token) = dashboard_link(&demo, 1);
    browser.open(&format!("http://{addr}/#token={token}")).await;
    browser
        .wait_until(
            "two running cards",
            &format!("{} === 2", card_count("[data-state=running]")),
        )
        .await;
    let container = json!({"Image": "demo/greeter:1", "Mounts": [{"Type": "volume", "Source": "data", "Target": "/data"}]});
    let labels = json!({"com.docker.stack.namespace": "shop"});
    let network = json!({"Name": "back", "Driver": "overlay", "Labels": labels});
    http::post("/networks/create", &network)
        .send(&demo.socket(0))
        .await
        .expect_json(201);
    let template = json!({"ContainerSpec": container, "Networks": [{"Target": "back"}]});
    let spec_json = json!({"Name": "db", "Labels": labels, "TaskTemplate": template}).to_string();
    demo.agent(0)
        .unwrap()
        .handle
        .request(peer_core::io::Request::CreateService {
            spec_json,
            auth: None,
        })
        .await
        .unwrap();
    // Each view, with an element and the text that it shows once its data has arrived.
    let views = [
        ("", ".nodes", r"db\.1\srunning"),
        (
            "services",
            "[data-part=services]",
            r"greeters\s+Healthy\s+2/2",
        ),
        (
            "service/greeters",
            "[data-part=memory]",
            r"Used\s[\d.]+ MiB",
        ),
        ("service/greeters/logs", ".log", "listening"),
        (
            "service/greeters/history",
            "[data-part=history]",
            "Revision 1",
        ),
        (
            "stacks",
            ".stacks",
            "shop[^]*1 service · 1 network · 1 volume",
        ),
        (
            "stack/shop",
            "main",
            r"db\s+Healthy[^]*back\s+10\.[^]*data\s+node\d\s+db\s+bound",
        ),
        (
            "node/node2",
            "main",
            r"Used\s[\d.]+ [MG]iB[^]*node1\s+ready",
        ),
        ("networks", "[data-part=networks]", r"ingress\s+10\."),
        (
            "volumes",
            "[data-part=volumes]",
            r"data\s+node\d\s+db\s+bound",
        ),
        ("voters", "[data-part=voters]", "leader"),
        ("events", "[data-part=events]", "service create"),
    ];
    for (view, selector, text) in views {
        browser.eval(&format!("location.hash = '#/{view}'")).await;
        browser.wait_for_text(selector, text).await;
        assert_accessible(&browser, &format!("#/{view}")).await;
    }
    // Tab must reach every control in document order, with a visible focus outline.
    // Reload first, because switching views moves the focus to the new view's content.
    browser.open("about:blank").await;
    browser
        .open(&format!("http://{addr}/#/service/greeters"))
        .await;
    browser
        .wait_for_text("[data-part=events]", "service create")
        .await;
    browser
        .eval("document.activeElement.blur(); window.reached = []")
        .await;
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
            browser
                .eval("return document.activeElement.outerHTML")
                .await
        );
    }
    let reached = "new Set(window.reached.filter((e) => e.matches('a[href], button, input, [tabindex=\"0\"]'))).size";
    assert!(
        browser
            .eval(&format!("return {reached}"))
            .await
            .as_u64()
            .unwrap()
            + 1
            >= count,
        "Tab should reach all controls, except one that was added or removed meanwhile"
    );
    let ordered = "window.reached.every((e, i) => !i || window.reached[i - 1].compareDocumentPosition(e) & 4 || e.matches('.skip'))";
    assert_eq!(
        browser.eval(&format!("return {ordered}")).await,
        true,
        "the focus should follow document order"
    );

    // The theme follows the system until it is switched, and the choice outlasts a reload.
    let background = async || {
        browser
            .eval("return getComputedStyle(document.body).backgroundColor")
            .await
    };
    let light = background().await;
    emulate_scheme(&browser, "dark").await;
    assert_ne!(background().await, light);
    browser.click("#theme").await;
    browser.open("about:blank").await;
    browser.open(&format!("http://{addr}/")).await;
    browser.wait_for_text("#theme", "Theme: light").await;
    assert_eq!(background().await, light);
    assert_eq!(browser.console_errors(None).await, Vec::<String>::new());
    demo.shutdown().await;
}
