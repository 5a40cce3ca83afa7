//! Accessibility checks, and a test that applies them to the views.

use super::{Browser, TAB, card_count, dashboard_link};
use crate::support::cluster::{deploy, start_cluster};
use crate::support::{free_port, http, require_env_var};
use serde_json::json;

/// A JavaScript function body that returns the violations in the current document.
const FIND_VIOLATIONS: &str = r#"
    const violations = [];
    const report = (problem, e) => violations.push(`${problem}: ${e.outerHTML.slice(0, 100)}`);
    const all = (selector) => [...document.querySelectorAll(selector)];
    const isVisible = (e) => e.offsetParent !== null && e.getClientRects().length > 0;
    const visible = (selector) => all(selector).filter(isVisible);
    const hasControl = (e) => e.querySelector("a, button, input");

    // Names and text alternatives.
    for (const e of all("a, button, input")) {
        const name = e.innerText || e.getAttribute("aria-label") || e.closest("label")?.innerText;
        if (!(name || "").trim()) report("nameless", e);
    }
    for (const e of all("input")) {
        if (!e.labels.length) report("no label", e);
    }
    for (const e of all("canvas")) {
        if (!e.closest("[role=img][aria-label]")) report("no text alternative", e);
    }
    for (const e of all("img")) {
        if (!e.hasAttribute("alt")) report("no alt", e);
    }

    // The structure of the document.
    if (!document.documentElement.lang) violations.push("no language");
    if (!document.title) violations.push("no title");
    if (all("h1").length !== 1) violations.push("not one h1");
    if (all("main").length !== 1) violations.push("not one main");
    for (const e of all("nav")) {
        if (!e.getAttribute("aria-label")) violations.push("nav without a name");
        const currentPages = e.querySelectorAll("[aria-current=page]");
        if (currentPages.length > 1) violations.push("two pages are current");
    }
    const ids = all("[id]").map((e) => e.id);
    if (new Set(ids).size !== ids.length) violations.push("duplicate id");
    for (const e of all("[tabindex]")) {
        if (e.tabIndex > 0) report("tabindex above 0", e);
    }
    for (const e of all("ul, ol")) {
        if ([...e.children].some((c) => c.tagName !== "LI")) report("list child is not an li", e);
    }

    // Headings and tables.
    let level = 1;
    for (const e of visible("h1, h2, h3, h4")) {
        const next = Number(e.tagName[1]);
        if (next > level + 1 && !e.closest("[aria-label]")) report(`h${next} under h${level}`, e);
        level = next;
    }
    for (const e of visible("table")) {
        if (!e.querySelector("th")) report("a table without headers", e);
        for (const th of e.querySelectorAll("th")) {
            if (!th.scope) report("header without a scope", th);
        }
    }

    // ARIA attributes.
    const roles = ["alert", "status", "region", "img", "list", "group"];
    for (const e of all("[role]")) {
        if (!roles.includes(e.getAttribute("role"))) report("role", e);
    }
    for (const e of all("[aria-labelledby], [aria-describedby]")) {
        const references = e.getAttribute("aria-labelledby") || e.getAttribute("aria-describedby");
        for (const id of references.split(" ")) {
            if (!document.getElementById(id)) report("ARIA reference to a missing id", e);
        }
    }
    for (const e of all("[aria-hidden=true]")) {
        if (hasControl(e)) report("hidden and focusable", e);
    }

    // Controls must be at least 24 by 24 pixels. Links in text are exempt.
    for (const e of visible("button, input")) {
        const box = e.getBoundingClientRect();
        if (box.height < 24 || box.width < 24) report(`${box.width}x${box.height}`, e);
    }

    // A scrollable element must be focusable or contain a focusable element.
    for (const e of visible("main *")) {
        const style = getComputedStyle(e);
        const scrollsX = /auto|scroll/.test(style.overflowX) && e.scrollWidth > e.clientWidth + 1;
        const scrollsY = /auto|scroll/.test(style.overflowY) && e.scrollHeight > e.clientHeight + 1;
        if ((scrollsX || scrollsY) && e.tabIndex < 0 && !hasControl(e)) {
            report("scrollable but not focusable", e);
        }
    }

    // The contrast of text, by WCAG's formula for relative luminance.
    const linear = (v) => (v <= 0.03928 ? v / 12.92 : ((v + 0.055) / 1.055) ** 2.4);
    const luminance = ([r, g, b]) =>
        linear(r / 255) * 0.2126 + linear(g / 255) * 0.7152 + linear(b / 255) * 0.0722;
    const rgb = (text) => text.match(/[\d.]+/g).map(Number);
    const background = (e) => {
        for (; e; e = e.parentElement) {
            const color = rgb(getComputedStyle(e).backgroundColor);
            const isTransparent = color[3] === 0;
            if (!isTransparent) return color;
        }
        return [255, 255, 255];
    };
    for (const e of all("main *, header *")) {
        const hasText = [...e.childNodes].some((n) => n.nodeType === 3 && n.data.trim());
        if (!hasText || !e.offsetParent) continue;

        const text = luminance(rgb(getComputedStyle(e).color));
        const behind = luminance(background(e));
        const ratio = (Math.max(text, behind) + 0.05) / (Math.min(text, behind) + 0.05);
        if (ratio < 4.5) report(`contrast ${ratio.toFixed(1)}`, e);
    }

    return violations;
"#;

/// Returns the WCAG 2.2 AA violations that a script can detect in the current view: names, roles,
/// structure, contrast and target sizes.
async fn accessibility_violations(browser: &Browser) -> Vec<String> {
    let mut violations: Vec<String> =
        serde_json::from_value(browser.eval(FIND_VIOLATIONS).await).unwrap();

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
            "region",
        ];
        if roles_needing_name.contains(&role) && name.trim().is_empty() {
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
    let script = "
        const describeViolation = (v) => {
            const examples = v.nodes.slice(0, 3).map((node) => node.html.slice(0, 120));
            return `${v.impact} ${v.id}: ${v.help}: ${examples.join(' ')}`;
        };
        return axe
            .run(document, { resultTypes: ['violations'] })
            .then((results) => results.violations.map(describeViolation));";
    serde_json::from_value(browser.eval(&format!("{axe};\n{script}")).await).unwrap()
}

/// Checks the current view in both themes, and on a phone.
pub async fn assert_accessible(browser: &Browser, name: &str) {
    let axe = load_axe();
    for scheme in ["dark", "light"] {
        emulate_scheme(browser, scheme).await;
        // New cards fade in. Spinners never finish.
        let is_settled = "document.getAnimations().every((a) => a.playState !== 'running' || \
            a.animationName !== 'appear')";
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

    browser.screenshot(&name.replace(['/', '#'], "-")).await;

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

    let container = json!({
        "Image": "demo/greeter:1",
        "Mounts": [{"Type": "volume", "Source": "data", "Target": "/data"}],
    });
    let mut labels = json!({"com.docker.stack.namespace": "shop"});
    let network = json!({"Name": "back", "Driver": "overlay", "Labels": labels});
    http::post("/networks/create", &network)
        .send(&demo.socket(0))
        .await
        .expect_json(201);

    // The route must not open the machine's ports 80 and 443.
    let http_port = free_port();
    let https_port = std::iter::repeat_with(free_port).find(|port| *port != http_port);
    let change = peer_model::https::edge::EdgeSettingsChange {
        http_port: Some(http_port),
        https_port,
        ..Default::default()
    };
    demo.request(0, peer_core::io::Request::UpdateEdgeSettings(change))
        .await
        .unwrap();
    labels["peer.route.www"] = json!("host=www.shop.test,redirect=shop.test");

    let template = json!({"ContainerSpec": container, "Networks": [{"Target": "back"}]});
    let spec_json = json!({"Name": "db", "Labels": labels, "TaskTemplate": template}).to_string();
    demo.request(
        0,
        peer_core::io::Request::CreateService {
            spec_json,
            auth: None,
            existing_volumes: Vec::new(),
        },
    )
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
        (
            "routes",
            "main",
            r"www\.shop\.test\s+db\s+redirect to shop\.test[^]*acme\s+missing",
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
        .eval(
            "return [...document.querySelectorAll('a[href], button:enabled, input, \
             [tabindex=\"0\"]')].filter((e) => e.getClientRects().length).length",
        )
        .await
        .as_u64()
        .unwrap();
    for _ in 0..count {
        browser.press(TAB).await;
        let has_outline = browser
            .eval(
                "const e = document.activeElement; window.reached.push(e); \
                 return getComputedStyle(e).outlineStyle !== 'none'",
            )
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

    let reached = "new Set(window.reached.filter((e) => \
                   e.matches('a[href], button, input, [tabindex=\"0\"]'))).size";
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

    let ordered = "window.reached.every((e, i) => !i || \
                   window.reached[i - 1].compareDocumentPosition(e) & 4 || e.matches('.skip'))";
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
