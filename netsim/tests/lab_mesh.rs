//! Mesh tests on real engines: planned changes fail no request, and faults fail only unavoidable
//! ones.
//!
//! These are shorter runs of `lab scenarios` and `lab mesh-faults`. Without root or dockerd, the
//! tests print `SKIPPED` and pass.

#![allow(clippy::disallowed_methods)]

mod common;

use common::Cluster;
use netsim::lab::address;
use netsim::lab::load::faults::{self, Fault};
use netsim::lab::load::scenarios::{self, Story, StoryConfig};
use std::collections::BTreeSet;
use std::io;
use std::net::{Ipv4Addr, SocketAddr, UdpSocket};
use std::sync::Mutex;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::{Duration, Instant};

/// Pause between requests. Without it, the load uses all CPUs of a small machine and starves the
/// debug-build agents, so the test would measure their delays.
const REST: Duration = Duration::from_millis(20);
const AT_MOST: Duration = Duration::from_secs(20);
/// A deregistered replica is stopped once its UDP flows have been idle for three seconds.
const FLOWS_REST: Duration = Duration::from_millis(3_200);

fn none_fails(cluster: Option<Cluster>, tag: &str, told: &[Story]) {
    let Some(cluster) = cluster else { return };
    let config = StoryConfig { tag: tag.to_owned(), clients: 2, rest: REST, requests: 20_000, at_most: AT_MOST };
    let rows = scenarios::run(&cluster.lab, told, &config).unwrap();
    let broken: Vec<String> = rows
        .iter()
        .filter(|row| row.is_broken())
        .map(|row| {
            format!("{:?} {} {:?}: {}\n{}", row.story, row.port, row.mode, row.report, row.report.told.join("\n"))
        })
        .collect();
    assert!(broken.is_empty(), "{}", broken.join("\n"));
    assert!(rows.iter().all(|row| row.report.answered > 0), "every load should have successful requests");
    cluster.tear_down();
}

/// Checks that no UDP datagram is lost during changes. Also checks that IPv6 clients reach the
/// IPv4-only containers.
fn every_datagram_is_answered(cluster: Option<Cluster>) {
    let Some(cluster) = cluster else { return };
    let run = |node: usize, command: &str| {
        let words: Vec<String> = command.split(' ').map(str::to_owned).collect();
        assert!(cluster.lab.exec(node, &words).unwrap().status.success(), "{command}");
    };
    let udp = "published=9053,target=5000,protocol=udp";
    cluster.create(1, "web", 9_054, &["--replicas", "3", "--publish", udp]);
    cluster.wait_until(1, "three replicas run", || cluster.running(1, "web").len() == 3);
    let nodes = [1, 2, 3].map(|node| SocketAddr::new(address(node).parse().unwrap(), 9_053));
    for (n, node) in nodes.iter().enumerate() {
        cluster.wait_until(1, &format!("node {} responds", n + 1), || say(*node, 1).is_some());
        let clients: Vec<BTreeSet<String>> =
            (0..12).map(|_| say(*node, 3).expect("every datagram should get a response")).collect();
        assert!(
            clients.iter().all(|answers| answers.len() == 1),
            "each client should stay on one replica: {clients:?}"
        );
        let all: BTreeSet<String> = clients.into_iter().flatten().collect();
        assert_eq!(all.len(), 3, "node {} should reach all replicas: {all:?}", n + 1);
    }
    if std::path::Path::new("/proc/net/if_inet6").exists() {
        run(1, "ip addr add fd77::1/64 dev eth0 nodad");
        run(2, "ip addr add fd77::2/64 dev eth0 nodad");
        let ask = "curl -gsf -m 10 http://[fd77::1]:9054/";
        cluster.wait_until(1, "IPv6 clients get a response", || {
            let words: Vec<String> = ask.split(' ').map(str::to_owned).collect();
            cluster.lab.exec(2, &words).is_ok_and(|out| out.stdout.starts_with(b"Hello from greeter"))
        });
    }
    // Reuse the source ports of earlier clients just when the deregistered replica is stopped
    // because its flows are idle.
    let ask_again = || -> Vec<_> {
        let ask = |port: u16| say_from(port, nodes[usize::from(port) % 3], 1).err().map(|error| (port, error));
        (20_000..20_450).filter_map(ask).collect()
    };
    assert!(ask_again().is_empty());
    cluster.peer(2, &["service", "scale", "-d", "web=2"]);
    std::thread::sleep(FLOWS_REST);
    let lost = ask_again();
    assert!(lost.is_empty(), "{} of 450: {lost:?}", lost.len());

    let (end, asked, lost) = (AtomicBool::new(false), AtomicUsize::new(0), Mutex::new(Vec::new()));
    std::thread::scope(|scope| {
        for node in nodes {
            let (end, asked, lost) = (&end, &asked, &lost);
            scope.spawn(move || {
                let began = Instant::now();
                while !end.load(Ordering::Relaxed) {
                    asked.fetch_add(1, Ordering::Relaxed);
                    let asked_at = began.elapsed();
                    if let Err(error) = say_from(0, node, 1) {
                        lost.lock().unwrap().push((node, asked_at, error));
                    }
                    std::thread::sleep(REST);
                }
            });
        }
        cluster.peer(2, &["service", "update", "-q", "--force", "web"]);
        cluster.peer(2, &["service", "scale", "web=1"]);
        cluster.wait_until(2, "one replica runs", || cluster.running(2, "web").len() == 1);
        end.store(true, Ordering::Relaxed);
    });
    let lost = lost.into_inner().unwrap();
    assert!(lost.is_empty(), "{} of {}: {lost:?}", lost.len(), asked.into_inner());
    cluster.tear_down();
}

/// Sends `times` datagrams from a new socket. Returns the distinct responses, or `None` if one is
/// missing.
fn say(node: SocketAddr, times: usize) -> Option<BTreeSet<String>> {
    say_from(0, node, times).ok()
}

/// Like `udp_responses`, from a given source port. Port 0 selects any free port.
fn say_from(port: u16, node: SocketAddr, times: usize) -> io::Result<BTreeSet<String>> {
    let socket = UdpSocket::bind((Ipv4Addr::UNSPECIFIED, port)).unwrap();
    // Datagrams are not resent. The long timeout distinguishes a lost response from one that is
    // only late.
    socket.set_read_timeout(Some(Duration::from_secs(10))).unwrap();
    socket.connect(node).unwrap();
    let answer = || {
        let mut answer = [0; 256];
        socket.send(b"who is there?")?;
        let count = socket.recv(&mut answer)?;
        Ok(String::from_utf8_lossy(&answer[..count]).into_owned())
    };
    (0..times).map(|_| answer()).collect()
}

#[test]
fn datagrams_reach_every_replica_and_none_is_lost_in_an_update_in_the_kernel() {
    every_datagram_is_answered(Cluster::up_with_mesh(3, "kernel"));
}

#[test]
fn datagrams_reach_every_replica_and_none_is_lost_in_an_update_through_the_agents() {
    every_datagram_is_answered(Cluster::up_with_mesh(3, "userspace"));
}

/// Uses the default data plane, in which the kernel forwards the layer 4 port.
#[test]
fn no_request_fails_while_services_scale_and_update_and_agents_restart() {
    let told = [Story::Scale, Story::StopFirst, Story::StartFirst, Story::Drain, Story::Restart, Story::Lease];
    none_fails(Cluster::up(3), "1", &told);
}

/// Uses the userspace data plane. Only keep-alive requests on the layer 4 port may fail.
#[test]
fn replicas_that_die_at_once_cost_no_request_that_could_be_spared() {
    none_fails(
        Cluster::up_with_mesh(3, "userspace"),
        "exit",
        &[Story::Scale, Story::StopFirst, Story::StartFirst, Story::Drain],
    );
}

/// A layer 4 port cannot save a connection to a failed node, but an HTTP-aware port retries the
/// request on another replica. The kernel keeps forwarding while its agent is dead.
#[test]
fn what_breaks_costs_only_what_was_under_way_on_a_plain_port() {
    let Some(cluster) = Cluster::up(3) else { return };
    let config = StoryConfig { tag: "1".to_owned(), clients: 2, rest: REST, requests: 0, at_most: Duration::ZERO };
    let rows = faults::run(&cluster.lab, &[Fault::Node, Fault::Agent], &config).unwrap();
    for row in &rows {
        let may_fail = row.fault == Fault::Node && row.port == "tcp";
        let failed = row.report.failures();
        assert!(failed == 0 || may_fail, "{:?} {} {:?}: {:?}", row.fault, row.port, row.mode, row.report.told);
        assert!(row.report.answered > 0, "every load should have successful requests");
    }
    cluster.tear_down();
}
