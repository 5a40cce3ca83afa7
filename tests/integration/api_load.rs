//! Load test of the API.
//!
//! It runs 200 concurrent clients: readers, writers with stale versions, log followers,
//! and clients that abort their connections. Every response must be correct, and no file
//! descriptors, runtime tasks or memory may leak.

use crate::support::agent_process::{descriptors, resident_kib};
use crate::support::cluster::start_cluster;
use crate::support::{http, wait_until};
use serde_json::{Value, json};
use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::UnixStream;
use tokio::runtime::Handle;
use tokio::task::JoinSet;
use tokio::time::{Instant, timeout};

const LOAD_DURATION: Duration = Duration::from_secs(10);
const SERVICES: usize = 20;
/// The number of clients of each kind, 200 in total.
const READERS: usize = 120;
const WRITERS: usize = 40;
const FOLLOWERS: usize = 20;
const ABORTERS: usize = 20;
/// Tolerance for descriptor and task counts, which also fluctuate in idle agents.
const LEAK_TOLERANCE: usize = 12;
/// Allows for the records that the updates write and for memory that the allocator retains.
const MAX_GROWTH_BYTES: usize = 384 * 1024 * 1024;

async fn get(socket: &Path, path: &str) -> Value {
    http::get(path).send(socket).await.expect_json(200)
}

fn spec(name: &str, replicas: usize) -> Value {
    json!({
        "Name": name,
        "Labels": { "tier": "load" },
        "Mode": { "Replicated": { "Replicas": replicas } },
        "TaskTemplate": {
            "ContainerSpec": { "Image": "demo/greeter:1", "Env": ["GREETING=hello"] },
        },
    })
}

async fn create(socket: &Path, name: &str, replicas: usize) -> String {
    let response = http::post("/services/create", &spec(name, replicas))
        .send(socket)
        .await
        .expect_json(201);
    response["ID"].as_str().unwrap().to_owned()
}

#[derive(Default)]
struct Counts {
    reads: AtomicU64,
    accepted: AtomicU64,
    stale: AtomicU64,
    followed: AtomicU64,
    aborted: AtomicU64,
}

struct Load {
    sockets: Vec<PathBuf>,
    ids: Vec<String>,
    deadline: Instant,
    counts: Counts,
    /// The (service index, version) pairs for which an update was accepted.
    accepted: Mutex<BTreeSet<(usize, u64)>>,
}

impl Load {
    fn is_running(&self) -> bool {
        Instant::now() < self.deadline
    }

    /// Returns the socket that receives all updates of `service`. Concurrent updates on different
    /// nodes are outside the scope of this test.
    fn socket_for_updates(&self, service: usize) -> &Path {
        &self.sockets[service % self.sockets.len()]
    }

    async fn read(&self, n: usize) {
        let socket = &self.sockets[n % self.sockets.len()];
        let mut versions: BTreeMap<String, u64> = BTreeMap::new();
        let mut round = n;
        while self.is_running() {
            round += 1;
            match round % 5 {
                0 => {
                    let listed = get(socket, "/v1.47/services?status=true").await;
                    let services = listed.as_array().unwrap();
                    let names: BTreeSet<&str> = services
                        .iter()
                        .map(|s| s["Spec"]["Name"].as_str().unwrap())
                        .collect();
                    assert_eq!(
                        (names.len(), services.len()),
                        (SERVICES, SERVICES),
                        "each service must be listed once: {names:?}"
                    );
                    for service in services {
                        let version = service["Version"]["Index"].as_u64().unwrap();
                        let id = service["ID"].as_str().unwrap().to_owned();
                        let before = versions.insert(id, version).unwrap_or_default();
                        assert!(
                            version >= before,
                            "the version decreased from {before} to {version}"
                        );
                    }
                }
                1 => {
                    let service = round % SERVICES;
                    let service_json =
                        get(socket, &format!("/services/{}", self.ids[service])).await;
                    assert_eq!(service_json["Spec"]["Name"], format!("s{service}"));
                }
                2 => {
                    let service = round % SERVICES;
                    let filters =
                        format!("/tasks?filters=%7B%22service%22%3A%5B%22s{service}%22%5D%7D");
                    for task in get(socket, &filters).await.as_array().unwrap() {
                        assert_eq!(task["ServiceID"], self.ids[service]);
                    }
                }
                3 => assert_eq!(
                    get(socket, "/nodes").await.as_array().unwrap().len(),
                    self.sockets.len()
                ),
                _ => {
                    let response = http::get("/services/none")
                        .send(socket)
                        .await
                        .expect_json(404);
                    assert_eq!(response["message"], "service none not found");
                }
            }
            self.counts.reads.fetch_add(1, Ordering::Relaxed);
        }
    }

    /// Updates a service in a loop. At most one update per version may succeed. All others must
    /// fail with "out of sequence".
    async fn write(&self, n: usize) {
        let service = n % SERVICES;
        let socket = self.socket_for_updates(service);
        let id = &self.ids[service];
        let mut round = 0;
        while self.is_running() {
            round += 1;
            let service_json = get(socket, &format!("/services/{id}")).await;
            let version = service_json["Version"]["Index"].as_u64().unwrap();
            let mut spec = service_json["Spec"].clone();
            spec["Labels"]["written"] = json!(format!("{n}.{round}"));
            let path = format!("/services/{id}/update?version={version}");

            // The second attempt reuses the version, so it is always stale.
            for (attempt, may_succeed) in [(spec.clone(), true), (spec, false)] {
                let response = http::post(&path, &attempt).send(socket).await;
                if response.status == 200 {
                    assert!(
                        may_succeed,
                        "{id}: an update with a stale version was accepted"
                    );
                    let is_first = self.accepted.lock().unwrap().insert((service, version));
                    assert!(
                        is_first,
                        "{id}: two updates of version {version} were accepted"
                    );
                    self.counts.accepted.fetch_add(1, Ordering::Relaxed);

                    let new_version =
                        get(socket, &format!("/services/{id}")).await["Version"]["Index"]
                            .as_u64()
                            .unwrap();
                    assert!(
                        new_version > version,
                        "a read after an accepted update must return a newer version"
                    );
                } else {
                    let error = response.json();
                    let message = error["message"].as_str().unwrap_or_default();
                    assert!(message.contains("out of sequence"), "{response:?}");
                    self.counts.stale.fetch_add(1, Ordering::Relaxed);
                }
            }
        }
    }

    async fn follow(&self, n: usize) {
        while self.is_running() {
            let path = format!(
                "/services/s{}/logs?follow=1&stdout=1&stderr=1&tail=5",
                n % SERVICES
            );
            let mut response = http::get(&path)
                .stream(&self.sockets[n % self.sockets.len()])
                .await;
            assert_eq!(response.status, 200);

            let bytes = response
                .next_chunk()
                .await
                .expect("the response should contain a log line");
            assert!(
                bytes[0] <= 3 && bytes[1..4] == [0, 0, 0],
                "expected a Docker stream frame: {bytes:?}"
            );

            // Follow briefly, then drop the connection without a clean shutdown, as real clients
            // do.
            let _ = timeout(Duration::from_millis(200), response.next_chunk()).await;
            self.counts.followed.fetch_add(1, Ordering::Relaxed);
        }
    }

    async fn abort_connections(&self, n: usize) {
        let payloads: [&[u8]; 6] = [
            b"GET /serv",
            b"POST /services/create HTTP/1.1\r\nHost: docker\r\nContent-Length: 1000\r\n\r\n\
             {\"Name\":",
            b"\x16\x03\x01\x00garbage\r\n\r\n",
            b"GET /services HTTP/1.1\r\nHost: docker\r\n\r\n",
            b"GET /events HTTP/1.1\r\nHost: docker\r\n\r\n",
            b"",
        ];

        let mut round = n;
        while self.is_running() {
            round += 1;
            let mut stream = UnixStream::connect(&self.sockets[round % self.sockets.len()])
                .await
                .unwrap();
            let _ = stream.write_all(payloads[round % payloads.len()]).await;
            // Some clients wait briefly for a response. The others disconnect immediately.
            if round.is_multiple_of(3) {
                let _ = timeout(Duration::from_millis(50), stream.read_u8()).await;
            }
            drop(stream);
            self.counts.aborted.fetch_add(1, Ordering::Relaxed);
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
    Usage {
        descriptors: descriptors(std::process::id()),
        tasks: Handle::current().metrics().num_alive_tasks(),
        bytes: resident_kib(std::process::id()) as usize * 1024,
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn api_with_200_clients_responds_correctly_and_leaks_nothing() {
    let demo = start_cluster(2).await;
    let sockets: Vec<PathBuf> = (0..2).map(|n| demo.socket(n)).collect();
    let mut ids = Vec::new();
    for n in 0..SERVICES {
        ids.push(create(&sockets[0], &format!("s{n}"), 1).await);
    }

    for socket in &sockets {
        wait_until("the node reports all services as running", async || {
            get(socket, "/services?status=true")
                .await
                .as_array()
                .is_some_and(|all| {
                    all.len() == SERVICES
                        && all
                            .iter()
                            .all(|service| service["ServiceStatus"]["RunningTasks"] == 1)
                })
        })
        .await;
    }

    let before = usage();

    let load = Arc::new(Load {
        sockets,
        ids,
        deadline: Instant::now() + LOAD_DURATION,
        counts: Counts::default(),
        accepted: Mutex::default(),
    });

    let mut clients = JoinSet::new();
    for n in 0..READERS + WRITERS + FOLLOWERS + ABORTERS {
        let load = load.clone();
        clients.spawn(async move {
            match n {
                n if n < READERS => load.read(n).await,
                n if n < READERS + WRITERS => load.write(n).await,
                n if n < READERS + WRITERS + FOLLOWERS => load.follow(n).await,
                n => load.abort_connections(n).await,
            }
        });
    }

    let mut peak_bytes = before.bytes;
    while let Some(result) = clients.join_next().await {
        result.unwrap();
        peak_bytes = peak_bytes.max(usage().bytes);
    }

    let Counts {
        reads,
        accepted,
        stale,
        followed,
        aborted,
    } = &load.counts;
    let count = |counter: &AtomicU64| counter.load(Ordering::Relaxed);
    println!(
        "in {LOAD_DURATION:?}: {} reads, {} updates accepted and {} rejected as stale, \
         {} logs followed, {} connections aborted",
        count(reads),
        count(accepted),
        count(stale),
        count(followed),
        count(aborted)
    );

    for (kind, counter) in [
        ("reads", reads),
        ("updates", accepted),
        ("rejections", stale),
        ("logs", followed),
    ] {
        assert!(count(counter) > 0, "the run produced no {kind}");
    }

    // Aborted requests end when their timeouts expire, so poll until the resources are released.
    let after = wait_until("the resources are released", async || {
        let current = usage();
        let is_released = current.descriptors <= before.descriptors + LEAK_TOLERANCE
            && current.tasks <= before.tasks + LEAK_TOLERANCE;
        if is_released {
            Ok(current)
        } else {
            Err(format!("{before:?} before the load, {current:?} after it"))
        }
    })
    .await;
    println!(
        "before {before:?}, peak {} MiB, after {after:?}",
        peak_bytes >> 20
    );

    let growth = peak_bytes.max(after.bytes).saturating_sub(before.bytes);
    assert!(
        growth < MAX_GROWTH_BYTES,
        "memory grew by {} MiB",
        growth >> 20
    );
    demo.shutdown().await;
}
