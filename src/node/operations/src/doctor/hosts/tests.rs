//! Tests of the checks of hosts, against servers on loopback.

use super::wording::MAX_FINDINGS;
use super::*;
use std::net::Ipv4Addr;
use tokio::io::{AsyncBufReadExt, AsyncWriteExt, BufReader};
use tokio::net::{TcpListener, TcpSocket};

const NODE: IpAddr = IpAddr::V4(Ipv4Addr::LOCALHOST);

fn host(name: &str) -> HostName {
    HostName::parse(name).unwrap()
}

/// Starts a server that answers only the challenges of `good.test` correctly. Returns its port.
async fn start_server() -> u16 {
    let listener = TcpListener::bind((NODE, 0)).await.unwrap();
    let port = listener.local_addr().unwrap().port();

    tokio::spawn(async move {
        while let Ok((mut stream, _)) = listener.accept().await {
            let mut head = String::new();
            let mut reader = BufReader::new(&mut stream);
            while reader.read_line(&mut head).await.unwrap_or(0) > "\r\n".len() {}

            let _ = stream.write_all(respond(&head).as_bytes()).await;
        }
    });
    port
}

fn respond(head: &str) -> String {
    let token = probe::TOKEN;
    let is_challenge = head.starts_with(&format!("GET /.well-known/acme-challenge/{token} "));

    if is_challenge && head.contains("good.test") {
        format!("HTTP/1.0 200 OK\r\n\r\n{token}.ours")
    } else if head.contains("other-cluster.test") {
        format!("HTTP/1.0 200 OK\r\n\r\n{token}.theirs")
    } else if head.contains("mute.test") {
        String::new()
    } else {
        "HTTP/1.0 404 Not Found\r\n\r\n".to_owned()
    }
}

fn edge(http_port: u16, challenge_hosts: &[&str]) -> Edge {
    let thumbprints = challenge_hosts
        .iter()
        .map(|name| (host(name), "ours".to_owned()));

    Edge {
        thumbprints: thumbprints.collect(),
        node_addresses: [NODE].into(),
        http_port,
        ..Edge::default()
    }
}

fn pointing_to_node(names: &[&str]) -> Lookups {
    names
        .iter()
        .map(|name| (host(name), Ok([NODE].into())))
        .collect()
}

#[tokio::test]
async fn challenge_with_wrong_response_is_reported() {
    let names = ["good.test", "other-cluster.test", "nginx.test", "mute.test"];
    let port = start_server().await;

    let problems = find_problems(&edge(port, &names), pointing_to_node(&names)).await;

    let expected = [
        ("other-cluster.test", Fault::OtherServer { status: 200 }),
        ("nginx.test", Fault::OtherServer { status: 404 }),
        ("mute.test", Fault::NoResponse),
    ]
    .map(|(name, fault)| {
        let problem = Problem::Http(SocketAddr::new(NODE, port), fault);
        (problem, BTreeSet::from([host(name)]))
    });
    assert_eq!(problems, Problems::from(expected));
}

#[tokio::test]
async fn host_without_orders_gets_no_challenge() {
    let edge = edge(start_server().await, &[]);

    let problems = find_problems(&edge, pointing_to_node(&["nginx.test"])).await;

    assert_eq!(problems, Problems::new());
}

#[tokio::test]
async fn closed_port_of_many_hosts_is_one_finding() {
    // A socket that does not listen refuses connections, and keeps other tests from the port.
    let socket = TcpSocket::new_v4().unwrap();
    socket.bind(SocketAddr::new(NODE, 0)).unwrap();
    let port = socket.local_addr().unwrap().port();
    let names: Vec<String> = (0..1_000).map(|n| format!("h{n}.test")).collect();
    let names: Vec<&str> = names.iter().map(String::as_str).collect();

    let problems = find_problems(&edge(port, &names), pointing_to_node(&names)).await;

    let found = findings(problems);
    assert_eq!(found.len(), 1);
    let expected =
        format!("and 995 more points to 127.0.0.1, whose port {port} cannot be reached from");
    assert!(found[0].problem.contains(&expected), "{found:?}");
    assert!(found[0].fix.contains("redirect to HTTPS"), "{found:?}");
}

#[tokio::test]
async fn stray_ipv6_address_is_reported_beside_correct_one() {
    let edge = edge(start_server().await, &[]);
    let stray: IpAddr = "2001:db8::1".parse().unwrap();
    let lookups = Lookups::from([
        (host("a.test"), Ok([NODE, stray].into())),
        (host("b.test"), Err(Problem::Unresolved)),
    ]);

    let found = findings(find_problems(&edge, lookups).await);

    let texts: Vec<&str> = found.iter().map(|one| one.problem.as_str()).collect();
    assert_eq!(
        texts,
        [
            "b.test does not resolve",
            "a.test points to 2001:db8::1, which is no node's address"
        ]
    );
    assert!(found[1].fix.contains("stray AAAA record"));
}

#[test]
fn omitted_problems_get_one_further_finding() {
    let problems = (0..100_u8).map(|n| {
        let problem = Problem::Elsewhere(IpAddr::from([192, 0, 2, n]));
        (problem, BTreeSet::from([host(&format!("h{n}.test"))]))
    });

    let found = findings(problems.collect());

    assert_eq!(found.len(), MAX_FINDINGS + 1);
    assert!(found[MAX_FINDINGS].problem.contains("79 more"));
}

#[tokio::test(start_paused = true)]
async fn jobs_that_never_end_leave_the_other_results() {
    let job = |number: u8| async move {
        if number == 1 {
            std::future::pending::<()>().await;
        }
        number
    };

    let mut results = run_bounded(vec![job(0), job(1), job(2)]).await;

    results.sort_unstable();
    assert_eq!(results, [0, 2]);
}

#[tokio::test]
async fn dns_check_compares_with_nodes_and_skips_wildcards() {
    let hosts = vec![host("localhost"), host("*.example.test")];
    let loopback = resolve("localhost".to_owned()).await.unwrap();

    assert!(check_dns(hosts.clone(), loopback).await.is_empty());

    let clauses = check_dns(hosts, BTreeSet::new()).await;
    assert_eq!(clauses.len(), 1);
    assert!(clauses["localhost"].ends_with("no node's address"));
}

#[tokio::test]
async fn hook_must_be_executable_file() {
    let dir = tempfile::tempdir().unwrap();
    let file = dir.path().join("hook");
    let path = file.to_str().unwrap();

    let missing = check_hook(path).await.unwrap();
    assert!(missing.problem.contains("is missing"));

    std::fs::write(path, "#!/bin/sh\n").unwrap();
    let plain = check_hook(path).await.unwrap();
    assert!(plain.problem.contains("not an executable file"));

    std::fs::set_permissions(path, std::fs::Permissions::from_mode(0o700)).unwrap();
    assert_eq!(check_hook(path).await, None);
    assert!(check_hook(dir.path().to_str().unwrap()).await.is_some());
}
