//! Hostile clients of a route.

use super::backend::{PYTHON, SCRIPTS, create_backend};
use super::connections::{message_count, open_stream};
use super::programs::{Background, try_run};
use super::site::{HOST, NODES, Setup, Site, WORKER, repeat_during, with_site};
use crate::support::{TIMEOUT, output_text};
use netsim_lab::{address, host_address, namespace};
use serde_json::Value;
use std::fs;
use std::time::Duration;

const FORGED_ADDRESS: &str = "203.0.113.9";
/// The host that `slowhttptest` attacks. It has no TLS, because the program sends no server name.
const PLAIN_HOST: &str = "plain.example.com";
/// The number of connections that `slowhttptest` opens.
const SLOW_CONNECTIONS: usize = 400;
const FLOOD_SECONDS: u64 = 8;
/// The large headers of about 1,100 WebSockets fill the memory budget of a port.
const FLOOD_WEBSOCKETS: u64 = 1_500;
/// Longer than a test may run, so that the stream outlasts the flood on any machine.
const OLDER_STREAM_DURATION: Duration = Duration::from_secs(3_600);
/// The memory budget of a node's ports, and as much again for the rest of its agent.
const MAX_AGENT_MEBIBYTES: u64 = 512;

#[test]
fn forged_requests_do_not_reach_backend() {
    with_site(Setup::default(), |site| {
        create_backend(site);

        for node in NODES {
            assert_forged_headers_are_replaced(site, node);
            assert_dot_segments_are_refused(site, node);
            assert_only_valid_tokens_are_echoed(site, node);
        }

        site.peer(&format!(
            "tls settings --trusted-proxies {}/32",
            host_address()
        ));
        for node in [1, 2] {
            let description = format!("node {node} keeps the header of a trusted proxy");
            site.cluster.wait_until(1, &description, || {
                let headers = send_forged_headers(site, node);
                headers["x-forwarded-for"]
                    .to_string()
                    .contains(FORGED_ADDRESS)
            });
        }

        // A full node never trusts the client of a connection that a worker relays.
        assert_forged_headers_are_replaced(site, WORKER);
    });
}

/// Returns the headers that the backend receives, by lowercase name.
fn send_forged_headers(site: &Site, node: usize) -> Value {
    let args = format!(
        "--fail -H 'X-Forwarded-For: {FORGED_ADDRESS}' -H 'X-Forwarded-Proto: forged' \
         -H 'X-Forwarded-Host: forged' -H 'X-Forwarded-Prefix: /forged' \
         -H 'X-Real-IP: {FORGED_ADDRESS}' -H 'Forwarded: for={FORGED_ADDRESS}' https://{HOST}/"
    );
    let output = site.curl(node, HOST, &args);
    assert!(output.status.success(), "node {node}: {output:?}");

    let request: Value = serde_json::from_slice(&output.stdout).unwrap();
    request["headers"].clone()
}

fn assert_forged_headers_are_replaced(site: &Site, node: usize) {
    let headers = send_forged_headers(site, node);
    assert_eq!(headers["x-forwarded-for"], host_address(), "node {node}");
    assert_eq!(headers["x-forwarded-proto"], "https", "node {node}");
    assert_eq!(headers["x-forwarded-host"], HOST, "node {node}");

    for forged in ["forged", FORGED_ADDRESS] {
        assert!(
            !headers.to_string().contains(forged),
            "node {node}: {headers}"
        );
    }
}

fn assert_dot_segments_are_refused(site: &Site, node: usize) {
    for path in ["/api/../admin", "/api/%2e%2E/admin", "/api/./admin"] {
        for version in ["--http1.1", "--http2"] {
            let args = format!(
                "{version} --path-as-is -o /dev/null -w '%{{http_code}}' https://{HOST}{path}"
            );
            let status = output_text(&site.curl(node, HOST, &args));
            assert_eq!(status, "400", "node {node}: {version} {path}");
        }
    }
}

fn assert_only_valid_tokens_are_echoed(site: &Site, node: usize) {
    let url = format!("http://{HOST}/.well-known/acme-challenge");
    let token = "a".repeat(43);

    let response = output_text(&site.curl(node, HOST, &format!("-i {url}/{token}")));
    let body_start = format!("\r\n\r\n{token}.");
    for expected in [body_start.as_str(), "application/octet-stream", "nosniff"] {
        assert!(response.contains(expected), "node {node}: {response}");
    }

    for script in ["<script>alert(1)<script>", "%3Cscript%3Ealert%281%29"] {
        let output = site.curl(node, HOST, &format!("'{url}/{token}{script}'"));
        assert!(output.status.success(), "node {node}: {output:?}");

        let body = output_text(&output);
        assert!(!body.contains("alert"), "node {node}: {body}");
    }
}

#[test]
fn slow_clients_do_not_starve_normal_client() {
    with_site(Setup::default(), |site| {
        create_backend(site);

        site.peer(&format!(
            "service update -q --route-add host={PLAIN_HOST},target=8001,tls=off backend"
        ));
        let request = format!("--fail http://{PLAIN_HOST}/");
        for node in NODES {
            let description = format!("node {node} serves plain HTTP");
            site.cluster.wait_until(1, &description, || {
                site.curl(node, PLAIN_HOST, &request).status.success()
            });
        }

        // Slow headers, slow bodies and slow reads.
        for mode in ["H", "B", "X"] {
            // Each port has its own budget, so one normal client must use the attacked port. That
            // port may respond with 503 for a second, until it has reset the slow transfers.
            let get_plain = |node| site.curl(node, PLAIN_HOST, &format!("--retry 2 {request}"));
            let attack = || site.under_load(HOST, || attack_slowly(site, mode));

            for output in repeat_during(get_plain, attack) {
                assert!(output.status.success(), "-{mode}: {output:?}");
            }
        }
        assert_memory_is_bounded(site);
    });
}

fn assert_memory_is_bounded(site: &Site) {
    for node in NODES {
        let peak = site.cluster.peak_mebibytes(node);
        assert!(peak < MAX_AGENT_MEBIBYTES, "node {node} used {peak} MiB");
    }
}

/// Runs `slowhttptest` against node 1. It runs on node 2, to have its own source address.
fn attack_slowly(site: &Site, mode: &str) {
    let dir = &site.lab.config.dir;
    let name = format!("slowhttptest-{mode}");
    let statistics = dir.join(&name);

    // The program has no option for the address, so it gets its own hosts file.
    let hosts = dir.join("hosts");
    fs::write(&hosts, format!("{} {PLAIN_HOST}\n", address(1))).unwrap();
    let line = format!(
        "ip netns exec {} unshare --mount sh -c 'mount --bind {} /etc/hosts \
         && exec slowhttptest -{mode} -c {SLOW_CONNECTIONS} -r 50 -l 30 -g -o {} \
         -u http://{PLAIN_HOST}/large'",
        namespace(2),
        hosts.display(),
        statistics.display()
    );
    Background::start(site.lab, &name, &line).finish(TIMEOUT);

    // An attack that did not connect would prove nothing. The budget has room for only about 100
    // unread responses.
    let table = fs::read_to_string(statistics.with_extension("csv")).unwrap();
    let peak = table.lines().filter_map(connected_count).max();
    assert!(peak >= Some(SLOW_CONNECTIONS / 5), "-{mode}:\n{table}");
}

/// Parses a row of `Seconds,Closed,Pending,Connected,Service Available`.
fn connected_count(row: &str) -> Option<usize> {
    row.split(',').nth(3)?.trim().parse().ok()
}

#[test]
fn timed_handshake_and_reset_floods_do_not_starve_normal_client() {
    with_site(Setup::default(), |site| {
        let _dns = site.route_to_greeters();
        site.wait_served(HOST);

        for node in [1, WORKER] {
            for kind in ["handshakes", "resets"] {
                site.under_load(HOST, || flood(site, node, kind, FLOOD_SECONDS));
            }
        }
        assert_memory_is_bounded(site);
    });
}

#[test]
fn timed_websocket_flood_spares_new_clients_and_older_websocket() {
    with_site(Setup::default(), |site| {
        create_backend(site);

        // Each connection of a trusted proxy counts as its own source.
        site.peer(&format!("tls settings --trusted-proxies {}/32", address(2)));
        let older = open_stream(site, 1, "websocket", OLDER_STREAM_DURATION);

        site.under_load(HOST, || flood(site, 1, "websockets", FLOOD_WEBSOCKETS));

        // The next echo may have been on its way during the flood, so wait for two.
        let count = message_count(&older);
        older.wait_until("the older WebSocket carries further messages", || {
            message_count(&older) >= count + 2
        });
        assert_memory_is_bounded(site);
    });
}

/// Runs `flood.py` against a node. It runs on node 2, to have its own source address.
fn flood(site: &Site, node: usize, kind: &str, amount: u64) {
    let line = format!(
        "ip netns exec {} {PYTHON} {SCRIPTS}/flood.py {kind} {} {HOST} {amount}",
        namespace(2),
        address(node)
    );
    Background::start(site.lab, &format!("flood-{kind}{node}"), &line).finish_unless_stalled();
}

#[test]
fn testssl_has_no_finding_above_low() {
    with_site(Setup::default(), |site| {
        create_backend(site);

        let report = site.lab.config.dir.join("testssl.json");
        let line = format!(
            "timeout 480 testssl --quiet --color 0 --warnings off --nodns none \
             --protocols --standard --pfs --server-defaults --server-preference --headers \
             --vulnerable --ip {} --add-ca {} --jsonfile {} {HOST}",
            address(1),
            site.pebble.root.display(),
            report.display()
        );

        // The exit status also counts the checks that this build of OpenSSL cannot run.
        let output = output_text(&try_run(site.lab, &line));
        let findings: Vec<Value> = serde_json::from_slice(&fs::read(report).unwrap_or_default())
            .unwrap_or_else(|error| panic!("{error}\n{output}"));

        // These checks are spread over the scan, so they also show that it has finished.
        for id in ["TLS1_2", "TLS1_3", "cert_chain_of_trust", "RC4"] {
            let finding = findings.iter().find(|finding| finding["id"] == id);
            let has_passed = finding.is_some_and(|finding| finding["severity"] == "OK");
            assert!(has_passed, "{id}: {finding:?}\n{output}");
        }

        let serious: Vec<&Value> = findings.iter().filter(|item| is_serious(item)).collect();
        assert!(serious.is_empty(), "{serious:#?}\n{output}");
    });
}

fn is_serious(finding: &Value) -> bool {
    matches!(
        finding["severity"].as_str(),
        Some("MEDIUM" | "HIGH" | "CRITICAL" | "FATAL")
    )
}
