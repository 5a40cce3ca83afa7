//! Tests against a fake agent, for states and sizes that a real cluster is slow to produce.

use super::{Browser, assert_accessible, card_count, expose_model};
use crate::support::http;
use futures_util::stream::{self, Stream, StreamExt};
use http_body_util::combinators::UnsyncBoxBody;
use http_body_util::{BodyExt, StreamBody};
use hyper::body::{Bytes, Frame};
use hyper::header::CONTENT_TYPE;
use hyper::server::conn::http1;
use hyper::{Response, StatusCode};
use hyper_util::rt::TokioIo;
use peer_io_util::web_socket;
use serde_json::{Map, Value, json};
use std::future::ready;
use std::net::SocketAddr;
use std::time::{Duration, UNIX_EPOCH};
use tokio::net::TcpListener;

const NODES: usize = 200;
const TASKS: usize = 5_000;
/// The number of log lines in one event.
const LOG_BATCH: usize = 500;
type Body = UnsyncBoxBody<Bytes, !>;

/// Returns a snapshot of a cluster that has a quorum, but no entries for nodes or services.
fn empty_snapshot() -> Map<String, Value> {
    let cluster = json!({
        "id": "c",
        "self": "n0",
        "created": 0,
        "leader": {"node": "n0", "term": 1},
        "leaderSince": 0,
        "voters": ["n0"],
        "epoch": 1,
        "quorum": true,
        "conditions": [],
    });
    Map::from_iter([("cluster".to_owned(), cluster)])
}

/// Returns a snapshot with three nodes and an updating service that has a task in each state.
fn small_snapshot() -> Map<String, Value> {
    let mut snapshot = empty_snapshot();

    for (n, status) in ["ready", "suspect", "down"].into_iter().enumerate() {
        let node = json!({
            "id": format!("n{n}"),
            "name": format!("node{n}"),
            "status": status,
            "lastSeen": (n > 0).then_some(1_700_000_000_000u64),
            "availability": if n == 0 { "active" } else { "drain" },
            "addr": "10.0.0.1:7373",
            "engine": "28.0",
            "agent": "0.1.0",
            "cpus": 8_000_000_000u64,
            "memory": 16u64 << 30,
            "labels": {"zone": format!("z{n}")},
            "joined": 0,
            "leader": n == 0,
            "voter": n == 0,
        });
        snapshot.insert(format!("node/n{n}"), node);
    }

    snapshot.insert(
        "usage/n0".to_owned(),
        json!({"cpu": [2_500, 8_000], "memory": [5u64 << 30, 16u64 << 30]}),
    );
    // This engine is limited to a part of its machine, for example in a container.
    snapshot.insert(
        "usage/n1".to_owned(),
        json!({"cpu": null, "memory": [6u64 << 30, 64u64 << 30]}),
    );

    let rollout = json!({
        "state": "updating",
        "message": "update in progress",
        "total": 8,
        "failed": 1,
        "started": 0,
    });
    let service = json!({
        "id": "s0",
        "name": "web",
        "mode": "replicated",
        "replicas": 8,
        "running": 3,
        "desired": 8,
        "image": "shop:2",
        "ports": [],
        "rollout": rollout,
        "state": "updating",
        "parallelism": 1,
        "order": "stop-first",
        "cpu": 500_000_000,
        "memory": 1u64 << 30,
        "updated": 0,
    });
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
        task["state"] = json!(if slot == 3 { "draining" } else { phase });
        task["current"] = json!(slot != 3);
        task["image"] = json!(if slot == 3 { "shop:1" } else { "shop:2" });
        snapshot.insert(format!("task/t{slot}"), task);
    }
    snapshot
}

fn large_snapshot() -> Map<String, Value> {
    let mut snapshot = empty_snapshot();

    for n in 0..NODES {
        snapshot.insert(
            format!("usage/n{n}"),
            json!({"cpu": [100 * (n % 80), 8_000], "memory": [(n as u64 % 16) << 30, 16u64 << 30]}),
        );
        let node = json!({
            "id": format!("n{n}"),
            "name": format!("node{n}"),
            "status": "ready",
            "lastSeen": null,
            "availability": "active",
            "addr": "10.0.0.1:7373",
            "engine": "28.0",
            "agent": "0.1.0",
            "cpus": 8_000_000_000u64,
            "memory": 17_179_869_184u64,
            "labels": {},
            "joined": 0,
            "leader": n == 0,
            "voter": n == 0,
        });
        snapshot.insert(format!("node/n{n}"), node);
    }

    for s in 0..50 {
        let service = json!({
            "id": format!("s{s}"),
            "name": format!("service{s}"),
            "mode": "replicated",
            "replicas": 100,
            "running": 100,
            "desired": 100,
            "image": "demo/greeter:1",
            "ports": [],
            "rollout": null,
            "state": "healthy",
            "parallelism": 1,
            "order": "stop-first",
            "cpu": 100_000_000,
            "memory": 0,
            "updated": 0,
        });
        snapshot.insert(format!("service/s{s}"), service);
    }

    for index in 0..TASKS {
        snapshot.insert(format!("task/t{index}"), fake_task(index, "running"));
    }
    snapshot
}

fn fake_task(index: usize, phase: &str) -> Value {
    json!({
        "id": format!("t{index}"),
        "service": format!("s{}", index % 50),
        "slot": index / 50 + 1,
        "node": format!("n{}", index % NODES),
        "image": "demo/greeter:1",
        "desired": "running",
        "state": phase,
        "phase": phase,
        "attempt": 0,
        "error": null,
        "note": null,
        "since": 0,
        "current": true,
    })
}

fn response(kind: &str, parts: impl Stream<Item = String> + Send + 'static) -> Response<Body> {
    let frames = parts.map(|text| Ok(Frame::data(Bytes::from(text))));
    let response = Response::builder().header(CONTENT_TYPE, kind);
    response
        .body(StreamBody::new(frames).boxed_unsync())
        .unwrap()
}

fn asset_response(path: &str) -> Response<Body> {
    let path = if path == "/" { "/index.html" } else { path };
    let Ok(text) = std::fs::read_to_string(format!(
        "{}/src/interface/dashboard/src/assets{path}",
        env!("CARGO_MANIFEST_DIR")
    )) else {
        let mut response = response("text/plain", stream::empty());
        *response.status_mut() = StatusCode::NOT_FOUND;
        return response;
    };

    let kind = match path.rsplit('.').next() {
        Some("css") => "text/css",
        Some("js") => "text/javascript",
        Some("svg") => "image/svg+xml",
        _ => "text/html",
    };
    response(kind, stream::iter([text]))
}

/// Serves the dashboard's assets, endless logs and a fake update stream. The stream sends
/// `snapshot`. Then the first `changing_tasks` tasks fail and recover in turn.
async fn serve_fake_dashboard(
    listener: TcpListener,
    snapshot: Map<String, Value>,
    changing_tasks: usize,
) {
    loop {
        let (socket, _) = listener.accept().await.unwrap();
        let snapshot = snapshot.clone();
        let respond = move |request: hyper::Request<_>| {
            ready(respond(request.uri().path(), &snapshot, changing_tasks))
        };
        tokio::spawn(async move {
            web_socket::serve(&http1::Builder::new(), TokioIo::new(socket), respond).await
        });
    }
}

fn respond(path: &str, snapshot: &Map<String, Value>, changing_tasks: usize) -> Response<Body> {
    let viewer = json!({"name": "ann", "role": "admin", "stacks": []});
    match path {
        "/viewer" => response("application/json", stream::iter([viewer.to_string()])),
        "/logs/services/s0" => response("text/event-stream", log_events()),
        "/stream" => response("text/event-stream", update_events(snapshot, changing_tasks)),
        path => asset_response(path),
    }
}

fn log_events() -> impl Stream<Item = String> {
    stream::iter((0..).step_by(LOG_BATCH)).then(async |start| {
        tokio::time::sleep(Duration::from_millis(500)).await;
        let lines: Value = (start..start + LOG_BATCH).map(log_line).collect();
        format!("event: lines\ndata: {lines}\n\n")
    })
}

fn log_line(number: usize) -> Value {
    json!({"task": "t2", "at": 0, "stderr": false, "text": format!("<img> line {number}")})
}

fn update_events(
    snapshot: &Map<String, Value>,
    changing_tasks: usize,
) -> impl Stream<Item = String> + use<> {
    let first = format!("event: snapshot\ndata: {}\n\n", json!(snapshot));

    // Each change carries the time at which it was sent.
    let phases = (0..changing_tasks).flat_map(|index| [(index, "failed"), (index, "running")]);
    let changes = stream::iter(phases.cycle()).then(async |(index, phase)| {
        tokio::time::sleep(Duration::from_millis(200)).await;
        let sent = UNIX_EPOCH.elapsed().unwrap().as_millis();
        let mut task = fake_task(index, phase);
        task["error"] = json!(format!("sent at {sent}"));
        let change = json!({format!("task/t{index}"): task});
        format!("event: change\ndata: {change}\n\n")
    });

    let keepalives = stream::repeat(":\n\n").then(async |text| {
        tokio::time::sleep(Duration::from_secs(1)).await;
        text.to_owned()
    });
    stream::iter([first]).chain(changes).chain(keepalives)
}

#[tokio::test(flavor = "multi_thread")]
async fn node_and_task_states_are_distinguishable_without_colour() {
    let browser = Browser::start(1280, 900).await;
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let addr: SocketAddr = listener.local_addr().unwrap();
    tokio::spawn(serve_fake_dashboard(listener, small_snapshot(), 0));

    browser.open(&format!("http://{addr}/")).await;
    browser
        .wait_until("all cards", &format!("{} === 5", card_count("")))
        .await;

    // Each state has its own label and its own icon.
    let mut icons = std::collections::BTreeSet::new();
    for state in ["preparing", "starting", "running", "draining", "failed"] {
        let card = format!("document.querySelector('.task[data-state={state}]')");
        let text = browser.eval(&format!("return {card}.innerText")).await;
        assert!(text.as_str().unwrap().contains(state), "{state}: {text}");
        let icon = browser
            .eval(&format!(
                "return getComputedStyle({card}.querySelector('.status'), '::before').maskImage"
            ))
            .await;
        assert!(
            icon != "none" && icons.insert(icon.to_string()),
            "{state} has no icon of its own: {icon}"
        );
    }

    // Cards distinguish the old version from the new one.
    for (age, tag, count) in [("old", r"shop:1\nold", 1), ("new", r"shop:2\nnew", 4)] {
        let matching_cards = format!(
            "[...document.querySelectorAll('.task[data-age={age}]')].filter(t => \
             t.innerText.includes('{tag}')).length"
        );
        assert_eq!(
            browser.eval(&format!("return {matching_cards}")).await,
            count,
            "{age}"
        );
    }

    let node_header = |n: usize| {
        let browser = &browser;
        async move {
            let text = browser
                .eval(&format!(
                    "return document.querySelectorAll('.node .head')[{n}].innerText"
                ))
                .await;
            text.as_str().unwrap().to_owned()
        }
    };
    let first = node_header(0).await;
    let second = node_header(1).await;
    let third = node_header(2).await;
    for text in [
        "leader",
        "this node",
        "Engine 28.0",
        "zone=z0",
        "CPU\n2.5 of 8 cores\n2.5 reserved",
        "Memory\n5 GiB of 16 GiB\n5 GiB reserved",
    ] {
        assert!(first.contains(text), "{text} is missing in\n{first}");
    }

    // Suspect and down nodes show their last-seen time. Unavailable stats are omitted.
    for (text, status) in [
        (&second, ["suspect", "Not responding, last seen "]),
        (&third, ["down", "Last seen "]),
    ] {
        assert!(
            status.iter().all(|part| text.contains(part))
                && text.contains("2023")
                && text.contains("drain"),
            "{text}"
        );
    }
    assert!(
        second.contains("6 GiB of 64 GiB\nengine has 16 GiB") && second.contains("CPU\n8 cores"),
        "{second}"
    );
    assert!(!third.contains(" of "), "{third}");

    browser.screenshot("states").await;
    assert_eq!(browser.console_errors(None).await, Vec::<String>::new());
    assert_accessible(&browser, "states").await;

    browser.click(".rollouts a").await;
    browser
        .wait_for_text("[data-part=previous]", r"shop:1\s+web\.4\s+draining")
        .await;
    assert_accessible(&browser, "rolling-update").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn followed_logs_are_bounded_and_can_be_paused() {
    let browser = Browser::start(1280, 900).await;
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let addr = listener.local_addr().unwrap();
    tokio::spawn(serve_fake_dashboard(listener, small_snapshot(), 0));
    browser.open(&format!("http://{addr}/#token=any")).await;
    browser
        .open(&format!("http://{addr}/#/service/web/logs"))
        .await;

    let first_number = "Number(document.querySelector('.log-line')?.textContent.split(' ').at(-1))";
    browser
        .wait_until(
            "the oldest lines to be dropped",
            &format!("{first_number} > 0"),
        )
        .await;
    let is_at_end = "const log = document.querySelector('.log'); \
                     return log.scrollHeight - log.scrollTop - log.clientHeight < 2";
    assert_eq!(browser.eval(is_at_end).await, true);
    assert_eq!(
        browser
            .eval("return document.querySelectorAll('.log-line').length")
            .await,
        2_000
    );

    browser.click(".toolbar button").await;
    browser.wait_for_text(".toolbar", "Paused").await;
    let first = browser
        .eval(&format!("return {first_number}"))
        .await
        .as_u64()
        .unwrap();
    browser
        .wait_for_text(".toolbar", r"Paused, [1-9]\S* new lines")
        .await;

    let last = first + 1_999;
    // The markup in the line is shown as text.
    browser
        .wait_for_text(".log", &format!(r"\sweb\.3\.t2\s<img> line {last}$"))
        .await;

    browser.click(".toolbar button").await;
    browser
        .wait_until("newer lines", &format!("{first_number} > {last}"))
        .await;
    assert_eq!(browser.console_errors(None).await, Vec::<String>::new());
}

/// Timings are printed but not asserted, because the machine may be busy.
#[tokio::test(flavor = "multi_thread")]
async fn dashboard_renders_and_updates_200_nodes_with_5000_tasks() {
    let browser = Browser::start(1600, 1200).await;
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let addr: SocketAddr = listener.local_addr().unwrap();
    tokio::spawn(serve_fake_dashboard(listener, large_snapshot(), TASKS));

    assert_eq!(http::get("/nothing").send(addr).await.status, 404);
    browser.open(&format!("http://{addr}/")).await;
    browser
        .wait_until("all cards", &format!("{} === {TASKS}", card_count("")))
        .await;
    assert_eq!(
        browser
            .eval("return document.querySelectorAll('.node').length")
            .await,
        NODES
    );

    let paint = browser
        .eval("return performance.getEntriesByName('first-contentful-paint')[0]?.startTime")
        .await;

    // Measure the latency from sending a change to rendering it, and the render time alone, over 40
    // changes.
    let instrumentation = r#"
        window.latencies = [];
        window.renderTimes = [];
        const requestFrame = requestAnimationFrame;
        window.requestAnimationFrame = (render) => requestFrame(() => {
            const start = performance.now();
            render();
            window.renderTimes.push(performance.now() - start);
        });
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
        }).observe(document.querySelector("main"), {
            childList: true,
            characterData: true,
            subtree: true,
        });
    "#;
    browser.eval(instrumentation).await;
    browser
        .wait_until("forty changes", "window.latencies.length >= 40")
        .await;

    let median_and_max = |name: &'static str| {
        let browser = &browser;
        async move {
            let samples = browser
                .eval(&format!("return window.{name}.sort((a, b) => a - b)"))
                .await;
            let samples: Vec<f64> = serde_json::from_value(samples).unwrap();
            (samples[samples.len() / 2], samples[samples.len() - 1])
        }
    };
    let latency = median_and_max("latencies").await;
    let render_time = median_and_max("renderTimes").await;
    let timer_lag = median_and_max("timerLags").await;
    println!(
        "{NODES} nodes, {TASKS} tasks: first paint {paint} ms; \
         change latency median {} ms, max {} ms; render time median {:.1} ms, max {:.1} ms; \
         timer lag max {:.0} ms",
        latency.0, latency.1, render_time.0, render_time.1, timer_lag.1
    );

    browser.screenshot("9-big").await;
    expose_model(&browser).await;
    // Rendering is incremental, so check that no change was lost: every card must match the
    // client's state.
    browser
        .wait_until(
            "all cards to match the state",
            "[...model.task.values()].every((t) => \
             document.querySelector(`[data-task=\"${t.id}\"]`).dataset.state === t.phase)",
        )
        .await;
    assert_eq!(browser.console_errors(None).await, Vec::<String>::new());
}
