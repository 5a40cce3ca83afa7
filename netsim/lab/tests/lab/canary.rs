//! Canary releases of an HTTP service on real engines, at 200 requests per second.
//!
//! The test prints the measured shares, times and failure counts. Run it with `--no-capture` to see
//! them. It asserts no duration, but a busy machine can make the good release slower than the old
//! one.

use crate::support::{Cluster, get};
use netsim_lab::{address, http, image};
use serde_json::Value;
use std::net::{SocketAddr, TcpStream};
use std::process::Output;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

const NODES: usize = 3;
const REPLICAS: usize = 3;
const PORT: u16 = 9000;
const PREVIEW_PORT: u16 = 9001;
const CLIENTS: u32 = 40;
const REQUESTS_PER_SECOND: u32 = 200;
/// A request to a killed agent is retried only when its node is declared down.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(60);
const UPDATE_TIMEOUT_SECONDS: u64 = 180;
/// The number of consecutive requests over which a share is measured.
const SHARE_SAMPLE: usize = 600;

#[test]
fn timed_bad_releases_are_rolled_back_and_good_release_fails_no_request() {
    let cluster = Cluster::shared(NODES);
    let publish = format!("published={PORT},target=5000,protocol=http");
    let create = format!(
        "service create -q --name web --replicas {REPLICAS} --publish {publish} --env DELAY_MS=20"
    );
    cluster.peer(
        1,
        &words(&format!(
            "{create} --update-monitor 500ms --rollback-monitor 500ms {}",
            image("1")
        )),
    );

    cluster.wait_voters(1, NODES);
    assert_rolled_back(&cluster, "FAIL_PERCENT=20", "more_errors", true);
    assert_rolled_back(&cluster, "DELAY_MS=100", "slower", false);
    assert_good_release_completes(&cluster);
    cluster.tear_down();
}

/// Releases a greeter with the environment variable `defect`.
fn assert_rolled_back(cluster: &Cluster, defect: &str, verdict: &str, kills_leader: bool) {
    let (leader, followers) = wait_for_stable_service(cluster);
    let node = followers[0];
    let load = Load::start(&followers);
    let started_at = Instant::now();

    let (output, killed_at) = std::thread::scope(|scope| {
        let update =
            scope.spawn(|| update(cluster, node, &format!("--canary 10,50 --env-add {defect}")));
        let mut killed_at = None;
        if kills_leader {
            cluster.wait_until(node, "the canary has responded", || {
                load.results().iter().any(|r| r.is_canary)
            });
            cluster.lab.kill_agent(leader).unwrap();
            killed_at = Some(Instant::now());
        }
        (update.join().unwrap(), killed_at)
    });
    assert_eq!(
        output.status.code(),
        Some(1),
        "{output:?}\n{}",
        cluster.log_tails()
    );

    let status = canary_status(cluster, node);
    assert_eq!(status["Verdict"], verdict, "{status}\n{output:?}");
    cluster.wait_running(node, "web", "1", REPLICAS);

    let results = load.stop();
    let unexpected: Vec<_> = results
        .iter()
        .filter(|r| !r.is_canary)
        .filter_map(|r| r.error.as_ref())
        .collect();
    assert!(
        unexpected.is_empty(),
        "only the canary may fail requests: {unexpected:?}"
    );

    let canary: Vec<Instant> = results
        .iter()
        .filter(|r| r.is_canary)
        .map(|r| r.sent_at)
        .collect();
    let first = *canary.iter().min().unwrap();
    let last = *canary.iter().max().unwrap();
    assert!(
        killed_at.is_none_or(|killed_at| killed_at < last),
        "the release ended before the leader was killed"
    );
    assert!(
        canary.len() * 100 <= results.len() * 12,
        "the canary served {} of {}",
        canary.len(),
        results.len()
    );

    let failed = results.iter().filter(|r| r.error.is_some()).count();
    let per_minute = REQUESTS_PER_SECOND * 60;
    eprintln!(
        "{defect}, leader {}: no traffic {:.1?} after its first request and {:.1?} after the \
         command; {failed} failed requests, {:.2} % of a minute's {per_minute}; {:.0} requests/s; \
         {}",
        if kills_leader { "killed" } else { "running" },
        last - first,
        last - started_at,
        100.0 * failed as f64 / f64::from(per_minute),
        results.len() as f64 / started_at.elapsed().as_secs_f64(),
        status["Summary"],
    );

    if kills_leader {
        cluster.lab.start_agent(leader, None).unwrap();
    }
}

/// Takes a good release through a preview, two measured shares and a timed step.
fn assert_good_release_completes(cluster: &Cluster) {
    let (_, nodes) = wait_for_stable_service(cluster);
    let node = nodes[0];
    let load = Load::start(&nodes);
    let output = std::thread::scope(|scope| {
        let options =
            format!("--canary 0:manual,10:manual,50:manual,100:1s --preview-port {PREVIEW_PORT}");
        let update = scope.spawn(move || update(cluster, node, &options));
        let is_previewed = || get(node, PREVIEW_PORT).is_ok_and(|body| is_canary(&body));
        cluster.wait_until(node, "the preview port leads to the canary", is_previewed);

        for (step, percent) in [0, 10, 50].into_iter().enumerate() {
            let applies = |node: &usize| {
                let status = canary_status(cluster, *node);
                status["Step"] == step && status["Percent"] == percent
            };
            cluster.wait_until(node, &format!("the share is {percent} %"), || {
                nodes.iter().all(applies)
            });
            let share = measure_share(cluster, &load);
            eprintln!("weight {percent} %: measured share {share:.1} % of {SHARE_SAMPLE} requests");
            assert!(
                (share - f64::from(percent)).abs() <= if percent == 0 { 0.0 } else { 2.0 },
                "{share} %"
            );
            cluster.peer(node, &["service", "promote", "-d", "web"]);
        }
        update.join().unwrap()
    });

    assert!(
        output.status.success(),
        "{output:?}\n{}",
        cluster.log_tails()
    );
    cluster.wait_running(node, "web", "2", REPLICAS);

    let results = load.stop();
    let errors: Vec<_> = results.iter().filter_map(|r| r.error.as_ref()).collect();
    assert!(
        errors.is_empty(),
        "{} of {} requests failed: {errors:?}",
        errors.len(),
        results.len()
    );
    eprintln!("good release: none of {} requests failed", results.len());
}

/// Returns the canary's percentage of the next [`SHARE_SAMPLE`] requests.
fn measure_share(cluster: &Cluster, load: &Load) -> f64 {
    let since = Instant::now();
    let mut sample = Vec::new();
    cluster.wait_until(1, "enough requests were sent", || {
        sample = load
            .results()
            .iter()
            .filter(|r| r.sent_at >= since)
            .map(|r| r.is_canary)
            .take(SHARE_SAMPLE)
            .collect();
        sample.len() == SHARE_SAMPLE
    });
    100.0 * sample.iter().filter(|is_canary| **is_canary).count() as f64 / SHARE_SAMPLE as f64
}

/// Waits until every node serves the first revision. Returns the leader and the other nodes.
fn wait_for_stable_service(cluster: &Cluster) -> (usize, Vec<usize>) {
    for node in 1..=NODES {
        cluster.wait_ready(node, NODES);
        cluster.wait_running(node, "web", "1", REPLICAS);
        cluster.wait_response(node, PORT);
    }

    let mut leader = None;
    cluster.wait_until(1, "all nodes report one leader", || {
        leader = cluster.leader(1);
        leader.is_some() && (2..=NODES).all(|node| cluster.leader(node) == leader)
    });
    (
        leader.unwrap(),
        (1..=NODES).filter(|node| Some(*node) != leader).collect(),
    )
}

fn words(command: &str) -> Vec<&str> {
    command.split(' ').collect()
}

/// Updates the service to the second image, and waits for the result.
fn update(cluster: &Cluster, node: usize, options: &str) -> Output {
    let command = format!("service update {options} --image {} web", image("2"));
    cluster
        .lab
        .peer_with_timeout(node, UPDATE_TIMEOUT_SECONDS, &words(&command))
        .unwrap()
}

fn canary_status(cluster: &Cluster, node: usize) -> Value {
    http::request_json(
        &cluster.lab.socket(node),
        "GET",
        "/peer/services/web/canary",
        None,
    )
    .unwrap()
}

fn is_canary(body: &str) -> bool {
    body.starts_with("Hello from greeter 2 ")
}

struct RequestResult {
    sent_at: Instant,
    /// True if the second image responded, with any status.
    is_canary: bool,
    error: Option<http::RequestError>,
}

/// Keep-alive clients that send requests at a fixed rate, and record which revision responded.
struct Load {
    results: Arc<Mutex<Vec<RequestResult>>>,
    is_stopped: Arc<AtomicBool>,
    clients: Vec<JoinHandle<()>>,
}

impl Load {
    fn start(nodes: &[usize]) -> Self {
        let mut load = Self {
            results: Arc::default(),
            is_stopped: Arc::default(),
            clients: Vec::new(),
        };

        let spacing = Duration::from_secs(1) / REQUESTS_PER_SECOND;
        for (client, node) in (0..CLIENTS).zip(nodes.iter().cycle()) {
            let target = SocketAddr::new(address(*node).parse().unwrap(), PORT);
            let results = load.results.clone();
            let is_stopped = load.is_stopped.clone();
            let mut due = Instant::now() + spacing * client;
            load.clients.push(std::thread::spawn(move || {
                let mut connection = http::connect(target, REQUEST_TIMEOUT).unwrap();
                while !is_stopped.load(Ordering::Relaxed) {
                    std::thread::sleep(due.saturating_duration_since(Instant::now()));
                    let result = send_request(&mut connection);
                    due = (due + spacing * CLIENTS).max(Instant::now());
                    results.lock().unwrap().push(result);
                }
            }));
        }
        load
    }

    fn results(&self) -> std::sync::MutexGuard<'_, Vec<RequestResult>> {
        self.results.lock().unwrap()
    }

    fn stop(mut self) -> Vec<RequestResult> {
        self.is_stopped.store(true, Ordering::Relaxed);
        for client in self.clients.drain(..) {
            client.join().unwrap();
        }
        std::mem::take(&mut self.results())
    }
}

impl Drop for Load {
    fn drop(&mut self) {
        self.is_stopped.store(true, Ordering::Relaxed);
    }
}

fn send_request(connection: &mut TcpStream) -> RequestResult {
    let sent_at = Instant::now();
    let response = http::get_on(connection, "/", true, REQUEST_TIMEOUT);
    let is_canary = response
        .as_ref()
        .is_ok_and(|response| is_canary(&response.body));
    let error = match response {
        Ok(response) if response.status == 200 => None,
        Ok(response) => Some(response.into_error()),
        Err(error) => Some(error),
    };
    RequestResult {
        sent_at,
        is_canary,
        error,
    }
}
