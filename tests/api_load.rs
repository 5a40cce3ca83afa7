//! Load and latency tests of the API.
//!
//! The load test runs 200 concurrent clients: readers, writers with stale versions, log followers,
//! and clients that abort their connections. Every response must be correct, and no file
//! descriptors, runtime tasks or memory may leak. It runs for 10 seconds, or for
//! `PEER_LOAD_SECONDS` (use 120 for a soak test).
//!
//! The latency test measures `GET /services` with many services. If `PEER_DOCKER_SOCKET` is set, it
//! also measures how long that Docker Engine takes to list as many containers, created from
//! `PEER_DOCKER_IMAGE`. Use a release build: `cargo test --release --test api_load -- --nocapture`.
#![allow(clippy::disallowed_methods, clippy::disallowed_types)]

use http_body_util::{BodyExt, Full};
use hyper::body::{Bytes, Incoming};
use hyper::{Method, Request, Response};
use hyper_util::rt::TokioIo;
use peer_demo::Demo;
use serde_json::{Value, json};
use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::UnixStream;
use tokio::runtime::Handle;
use tokio::task::{AbortHandle, JoinSet};
use tokio::time::{Instant, sleep, timeout};

const PATIENCE: Duration = Duration::from_secs(60);
const SERVICES: usize = 20;
/// The number of clients of each kind, 200 in total.
const READERS: usize = 120;
const WRITERS: usize = 40;
const FOLLOWERS: usize = 20;
const BREAKERS: usize = 20;
/// Tolerance for descriptor and task counts, which also fluctuate in idle agents.
const SLACK: usize = 12;
/// Allows for the records that the updates write and for memory that the allocator retains.
const MAX_GROWTH_BYTES: usize = 384 * 1024 * 1024;

fn setting(name: &str) -> Option<String> {
    std::env::var(name).ok().filter(|value| !value.is_empty())
}

fn number(name: &str, otherwise: usize) -> usize {
    setting(name).map_or(otherwise, |text| text.parse().unwrap_or_else(|_| panic!("{name} must be a number")))
}

/// Aborts the connection's task on drop, which simulates a client process that exits.
struct Ends(AbortHandle);

impl Drop for Ends {
    fn drop(&mut self) {
        self.0.abort();
    }
}

/// Sends a request on a new connection, as the Docker CLI does.
async fn open(socket: &Path, method: Method, path: &str, body: Option<Value>) -> (Response<Incoming>, Ends) {
    let stream = UnixStream::connect(socket).await.unwrap();
    let (mut sender, connection) = hyper::client::conn::http1::handshake(TokioIo::new(stream)).await.unwrap();
    let ends = Ends(tokio::spawn(connection).abort_handle());
    let request = Request::builder().method(method).uri(path).header("host", "docker");
    let request = request.header("content-type", "application/json");
    let bytes = body.map(|body| Bytes::from(body.to_string())).unwrap_or_default();
    (sender.send_request(request.body(Full::new(bytes)).unwrap()).await.unwrap(), ends)
}

async fn call(socket: &Path, method: Method, path: &str, body: Option<Value>) -> (u16, Value) {
    let asking = async {
        let (response, _ends) = open(socket, method.clone(), path, body).await;
        let status = response.status().as_u16();
        let bytes = response.into_body().collect().await.unwrap().to_bytes();
        let value = if bytes.is_empty() { Value::Null } else { serde_json::from_slice(&bytes).unwrap() };
        (status, value)
    };
    timeout(PATIENCE, asking).await.unwrap_or_else(|_| panic!("{method} {path} timed out"))
}

async fn get(socket: &Path, path: &str) -> Value {
    let (status, value) = call(socket, Method::GET, path, None).await;
    assert_eq!(status, 200, "GET {path}: {value}");
    value
}

fn spec(name: &str, replicas: usize) -> Value {
    json!({
        "Name": name, "Labels": { "tier": "load" }, "Mode": { "Replicated": { "Replicas": replicas } },
        "TaskTemplate": { "ContainerSpec": { "Image": "demo/greeter:1", "Env": ["GREETING=hello"] } },
    })
}

async fn create(socket: &Path, name: &str, replicas: usize) -> String {
    let (status, answer) = call(socket, Method::POST, "/services/create", Some(spec(name, replicas))).await;
    assert_eq!(status, 201, "{answer}");
    answer["ID"].as_str().unwrap().to_owned()
}

#[derive(Default)]
struct Counts {
    reads: AtomicU64,
    taken: AtomicU64,
    stale: AtomicU64,
    followed: AtomicU64,
    broken: AtomicU64,
}

struct Load {
    sockets: Vec<PathBuf>,
    ids: Vec<String>,
    until: Instant,
    counts: Counts,
    /// The (service index, version) pairs for which an update was accepted.
    taken: Mutex<BTreeSet<(usize, u64)>>,
}

impl Load {
    fn goes_on(&self) -> bool {
        Instant::now() < self.until
    }

    /// Returns the socket that receives all updates of `service`. Concurrent updates on different
    /// nodes are outside the scope of this test.
    fn home(&self, service: usize) -> &Path {
        &self.sockets[service % self.sockets.len()]
    }

    async fn read(&self, n: usize) {
        let socket = &self.sockets[n % self.sockets.len()];
        let mut versions: BTreeMap<String, u64> = BTreeMap::new();
        let mut round = n;
        while self.goes_on() {
            round += 1;
            match round % 5 {
                0 => {
                    let listed = get(socket, "/v1.47/services?status=true").await;
                    let services = listed.as_array().unwrap();
                    let names: BTreeSet<&str> = services.iter().map(|s| s["Spec"]["Name"].as_str().unwrap()).collect();
                    assert_eq!(
                        (names.len(), services.len()),
                        (SERVICES, SERVICES),
                        "each service must be listed once: {names:?}"
                    );
                    for service in services {
                        let version = service["Version"]["Index"].as_u64().unwrap();
                        let id = service["ID"].as_str().unwrap().to_owned();
                        let before = versions.insert(id, version).unwrap_or_default();
                        assert!(version >= before, "the version decreased from {before} to {version}");
                    }
                }
                1 => {
                    let service = round % SERVICES;
                    let found = get(socket, &format!("/services/{}", self.ids[service])).await;
                    assert_eq!(found["Spec"]["Name"], format!("s{service}"));
                }
                2 => {
                    let service = round % SERVICES;
                    let filters = format!("/tasks?filters=%7B%22service%22%3A%5B%22s{service}%22%5D%7D");
                    for task in get(socket, &filters).await.as_array().unwrap() {
                        assert_eq!(task["ServiceID"], self.ids[service]);
                    }
                }
                3 => assert_eq!(get(socket, "/nodes").await.as_array().unwrap().len(), self.sockets.len()),
                _ => {
                    let (status, answer) = call(socket, Method::GET, "/services/none", None).await;
                    assert_eq!((status, &answer["message"]), (404, &json!("service none not found")));
                }
            }
            self.counts.reads.fetch_add(1, Ordering::Relaxed);
        }
    }

    /// Updates a service in a loop. At most one update per version may succeed. All others must
    /// fail with "out of sequence".
    async fn write(&self, n: usize) {
        let service = n % SERVICES;
        let (socket, id) = (self.home(service), &self.ids[service]);
        let mut round = 0;
        while self.goes_on() {
            round += 1;
            let found = get(socket, &format!("/services/{id}")).await;
            let version = found["Version"]["Index"].as_u64().unwrap();
            let mut spec = found["Spec"].clone();
            spec["Labels"]["written"] = json!(format!("{n}.{round}"));
            let path = format!("/services/{id}/update?version={version}");
            // The second attempt reuses the version, so it is always stale.
            for (try_, may_pass) in [(spec.clone(), true), (spec, false)] {
                let (status, answer) = call(socket, Method::POST, &path, Some(try_)).await;
                if status == 200 {
                    assert!(may_pass, "{id}: an update with a stale version was accepted");
                    let first = self.taken.lock().unwrap().insert((service, version));
                    assert!(first, "{id}: two updates of version {version} were accepted");
                    self.counts.taken.fetch_add(1, Ordering::Relaxed);
                    let now = get(socket, &format!("/services/{id}")).await["Version"]["Index"].as_u64().unwrap();
                    assert!(now > version, "a read after an accepted update must return a newer version");
                } else {
                    let message = answer["message"].as_str().unwrap_or_default();
                    assert!(message.contains("out of sequence"), "{status}: {answer}");
                    self.counts.stale.fetch_add(1, Ordering::Relaxed);
                }
            }
        }
    }

    async fn follow(&self, n: usize) {
        while self.goes_on() {
            let path = format!("/services/s{}/logs?follow=1&stdout=1&stderr=1&tail=5", n % SERVICES);
            let (response, _ends) = open(&self.sockets[n % self.sockets.len()], Method::GET, &path, None).await;
            assert_eq!(response.status(), 200);
            let mut body = response.into_body();
            let first = timeout(PATIENCE, body.frame()).await.expect("timed out waiting for a log line");
            let bytes = first.unwrap().unwrap().into_data().unwrap();
            assert!(bytes[0] <= 3 && bytes[1..4] == [0, 0, 0], "expected a Docker stream frame: {bytes:?}");
            // Follow briefly, then drop the connection without a clean shutdown, as real clients
            // do.
            let _ = timeout(Duration::from_millis(200), body.frame()).await;
            self.counts.followed.fetch_add(1, Ordering::Relaxed);
        }
    }

    async fn break_off(&self, n: usize) {
        let parts: [&[u8]; 6] = [
            b"GET /serv",
            b"POST /services/create HTTP/1.1\r\nHost: docker\r\nContent-Length: 1000\r\n\r\n{\"Name\":",
            b"\x16\x03\x01\x00garbage\r\n\r\n",
            b"GET /services HTTP/1.1\r\nHost: docker\r\n\r\n",
            b"GET /events HTTP/1.1\r\nHost: docker\r\n\r\n",
            b"",
        ];
        let mut round = n;
        while self.goes_on() {
            round += 1;
            let mut stream = UnixStream::connect(&self.sockets[round % self.sockets.len()]).await.unwrap();
            let _ = stream.write_all(parts[round % parts.len()]).await;
            // Some clients wait briefly for a response. The others disconnect immediately.
            if round.is_multiple_of(3) {
                let _ = timeout(Duration::from_millis(50), stream.read_u8()).await;
            }
            drop(stream);
            self.counts.broken.fetch_add(1, Ordering::Relaxed);
            tokio::task::yield_now().await;
        }
    }
}

#[derive(Debug, Clone, Copy)]
struct Usage {
    descriptors: usize,
    tasks: usize,
    bytes: usize,
}

fn usage() -> Usage {
    let status = std::fs::read_to_string("/proc/self/status").unwrap();
    let line = status.lines().find_map(|line| line.strip_prefix("VmRSS:")).unwrap();
    let kib: usize = line.trim().trim_end_matches(" kB").trim().parse().unwrap();
    Usage {
        descriptors: std::fs::read_dir("/proc/self/fd").unwrap().count(),
        tasks: Handle::current().metrics().num_alive_tasks(),
        bytes: kib * 1024,
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn two_hundred_clients_get_no_wrong_answer_and_leave_nothing_behind() {
    let demo = Demo::start(2).await.unwrap();
    demo.wait_formed(2).await.unwrap();
    let sockets: Vec<PathBuf> = (0..2).map(|n| demo.socket(n)).collect();
    let mut ids = Vec::new();
    for n in 0..SERVICES {
        ids.push(create(&sockets[0], &format!("s{n}"), 1).await);
    }
    let deadline = Instant::now() + PATIENCE;
    for socket in &sockets {
        while !get(socket, "/services?status=true").await.as_array().is_some_and(|all| {
            all.len() == SERVICES && all.iter().all(|service| service["ServiceStatus"]["RunningTasks"] == 1)
        }) {
            assert!(Instant::now() < deadline, "timed out waiting for both nodes to report all services as running");
            sleep(Duration::from_millis(20)).await;
        }
    }
    let before = usage();
    let time = Duration::from_secs(number("PEER_LOAD_SECONDS", 10) as u64);
    let load = Arc::new(Load {
        sockets,
        ids,
        until: Instant::now() + time,
        counts: Counts::default(),
        taken: Mutex::default(),
    });
    let mut clients = JoinSet::new();
    for n in 0..READERS + WRITERS + FOLLOWERS + BREAKERS {
        let load = load.clone();
        clients.spawn(async move {
            match n {
                n if n < READERS => load.read(n).await,
                n if n < READERS + WRITERS => load.write(n).await,
                n if n < READERS + WRITERS + FOLLOWERS => load.follow(n).await,
                n => load.break_off(n).await,
            }
        });
    }
    let mut most = before.bytes;
    while let Some(ended) = clients.join_next().await {
        ended.unwrap();
        most = most.max(usage().bytes);
    }
    let Counts { reads, taken, stale, followed, broken } = &load.counts;
    let count = |counter: &AtomicU64| counter.load(Ordering::Relaxed);
    println!(
        "in {time:?}: {} reads, {} updates accepted and {} rejected as stale, {} logs followed, {} connections aborted",
        count(reads),
        count(taken),
        count(stale),
        count(followed),
        count(broken)
    );
    for (what, counter) in [("reads", reads), ("updates", taken), ("rejections", stale), ("logs", followed)] {
        assert!(count(counter) > 0, "the run produced no {what}");
    }

    // Aborted requests end when their timeouts expire, so poll until the resources are released.
    let deadline = Instant::now() + PATIENCE;
    let after = loop {
        let now = usage();
        if now.descriptors <= before.descriptors + SLACK && now.tasks <= before.tasks + SLACK {
            break now;
        }
        assert!(Instant::now() < deadline, "resources leaked: {before:?} before the load, {now:?} after it");
        sleep(Duration::from_millis(50)).await;
    };
    println!("before {before:?}, peak {} MiB, after {after:?}", most >> 20);
    let grown = most.max(after.bytes).saturating_sub(before.bytes);
    assert!(grown < MAX_GROWTH_BYTES, "memory grew by {} MiB", grown >> 20);
    demo.end().await;
}

/// Sends the same request repeatedly, each time on a new connection, and returns the sorted
/// latencies.
async fn times(socket: &Path, path: &str, entries: usize) -> Vec<Duration> {
    const REQUESTS: usize = 300;
    let mut times = Vec::new();
    for _ in 0..REQUESTS {
        let begun = Instant::now();
        let (response, _ends) = open(socket, Method::GET, path, None).await;
        assert_eq!(response.status(), 200);
        let bytes = response.into_body().collect().await.unwrap().to_bytes();
        times.push(begun.elapsed());
        if times.len() == 1 {
            let list: Vec<Value> = serde_json::from_slice(&bytes).unwrap();
            assert_eq!(list.len(), entries, "GET {path}");
        }
    }
    times.sort();
    times
}

fn percentile(times: &[Duration], percent: usize) -> Duration {
    times[(times.len() * percent / 100).min(times.len() - 1)]
}

#[tokio::test(flavor = "multi_thread")]
async fn many_services_are_listed_quickly() {
    let many = number("PEER_LOAD_SERVICES", if cfg!(debug_assertions) { 100 } else { 1_000 });
    let demo = Demo::start(1).await.unwrap();
    demo.wait_formed(1).await.unwrap();
    let socket = demo.socket(0);
    let mut making = JoinSet::new();
    for n in 0..many {
        let socket = socket.clone();
        making.spawn(async move { create(&socket, &format!("s{n}"), 0).await });
        if making.len() >= 16 {
            making.join_next().await.unwrap().unwrap();
        }
    }
    while let Some(made) = making.join_next().await {
        made.unwrap();
    }
    let ours = times(&socket, "/services", many).await;
    println!("GET /services with {many}: p50 {:?}, p99 {:?}", percentile(&ours, 50), percentile(&ours, 99));
    // The limit is generous because the test machine may be busy. The target on an idle machine is
    // 50 ms.
    assert!(percentile(&ours, 50) < Duration::from_secs(1), "{ours:?}");
    if let Some(docker) = setting("PEER_DOCKER_SOCKET").map(PathBuf::from) {
        let theirs = of_docker(&docker, many).await;
        let (us, them) = (percentile(&ours, 99), percentile(&theirs, 99));
        println!("GET /containers/json of dockerd with {many}: p50 {:?}, p99 {them:?}", percentile(&theirs, 50));
        println!("p99 ratio of peer to dockerd: {:.2}", us.as_secs_f64() / them.as_secs_f64());
    }
    demo.end().await;
}

/// Creates `count` containers without starting them, measures how long the engine takes to list
/// them, and removes them.
async fn of_docker(socket: &Path, many: usize) -> Vec<Duration> {
    let image = setting("PEER_DOCKER_IMAGE").expect("set PEER_DOCKER_IMAGE to an image that exists on the engine");
    let spec = json!({ "Image": image, "Cmd": ["/x"], "Labels": { "peer.load": "1" } });
    let mut made = Vec::new();
    for _ in 0..many {
        let (status, answer) = call(socket, Method::POST, "/containers/create", Some(spec.clone())).await;
        assert_eq!(status, 201, "{answer}");
        made.push(answer["Id"].as_str().unwrap().to_owned());
    }
    let path = "/containers/json?all=1&filters=%7B%22label%22%3A%5B%22peer.load%3D1%22%5D%7D";
    let times = times(socket, path, many).await;
    for id in made {
        call(socket, Method::DELETE, &format!("/containers/{id}"), None).await;
    }
    times
}
