//! The page of metrics, from a scrape of a real agent.

use super::page::{Page, code};
use crate::support::cluster::start_cluster;
use crate::support::http;
use std::collections::BTreeMap;
use std::net::SocketAddr;

async fn scrape() -> String {
    let demo = start_cluster(1).await;
    let url = demo.agent(0).dashboard_url.clone().unwrap();
    let address: SocketAddr = url.split('/').nth(2).unwrap().parse().unwrap();
    let response = http::get("/metrics").send(address).await.body;

    demo.shutdown().await;
    assert!(response.ends_with("# EOF\n"), "{response}");
    response
}

/// Returns the text of the lines with `prefix`, by the name of their metric.
fn descriptors<'a>(response: &'a str, prefix: &str) -> BTreeMap<&'a str, &'a str> {
    let lines = response.lines();
    lines
        .filter_map(|line| line.strip_prefix(prefix)?.split_once(' '))
        .collect()
}

/// Checks that the help of each metric names the labels of the series that follow it.
fn check_labels(response: &str) {
    let mut help = "";
    for line in response.lines() {
        if line.starts_with("# HELP ") {
            help = line;
        }

        let Some((_, labels)) = line.split_once('{') else {
            continue;
        };
        for pair in labels.split("\",") {
            let (name, _) = pair.split_once('=').unwrap();
            assert!(
                name == "le" || help.contains(&code(name)),
                "{help} omits `{name}`"
            );
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn page_is_current() {
    let response = scrape().await;
    check_labels(&response);

    let mut page = Page::default();
    let helps = descriptors(&response, "# HELP ");
    for (name, kind) in descriptors(&response, "# TYPE ") {
        let suffix = if kind == "counter" { "_total" } else { "" };
        page.push_row(
            "metrics",
            &[&code(&format!("{name}{suffix}")), kind, helps[name]],
        );
    }

    page.check(
        "docs/reference/metrics.md",
        "src/interface/dashboard/src/metrics",
    );
}
