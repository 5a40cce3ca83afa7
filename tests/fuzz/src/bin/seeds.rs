//! Generator of the seed corpus for the fuzz targets. Usage: `seeds DIR`.
//!
//! The seeds include recorded traffic between two nodes, the disk of one node, and sample specs.

use peer_core::io::{Event, Request};
use peer_fuzz::{Node, id, push_frame};
use std::io;
use std::path::Path;
use std::time::Duration;

const SPECS: [&str; 4] = [
    r#"{"Name": "web", "TaskTemplate": {"ContainerSpec": {"Image": "nginx"}}, "Mode": {"Replicated": {"Replicas": 3}}}"#,
    r#"{"Name": "all", "Labels": {"peer.port.80": "protocol=http"}, "TaskTemplate": {"ContainerSpec": {"Image": "nginx:1",
        "Env": ["A={{.Node.Hostname}}"], "Mounts": [{"Type": "tmpfs", "Target": "/t", "TmpfsOptions": {"SizeBytes": 4096}}],
        "Healthcheck": {"Test": ["CMD", "true"], "Interval": 1000000000}}, "Placement": {"Constraints": ["node.labels.a!=b"],
        "Preferences": [{"Spread": {"SpreadDescriptor": "node.labels.zone"}}], "MaxReplicas": 1},
        "Resources": {"Limits": {"NanoCPUs": 500000000}, "Reservations": {"MemoryBytes": 1048576}},
        "RestartPolicy": {"Condition": "on-failure", "Delay": 1, "MaxAttempts": 3, "Window": 5}},
        "Mode": {"Global": {}}, "UpdateConfig": {"Parallelism": 2, "Order": "start-first", "FailureAction": "rollback",
        "MaxFailureRatio": 0.5, "Monitor": 100000000}, "EndpointSpec": {"Ports": [{"Protocol": "tcp", "TargetPort": 80,
        "PublishedPort": 80, "PublishMode": "ingress"}]}}"#,
    r#"{"Name": "job", "TaskTemplate": {"ContainerSpec": {"Image": "nginx"}}, "Mode": {"ReplicatedJob": {"MaxConcurrent": 2,
        "TotalCompletions": 5}}}"#,
    r#"{"Name": "net", "Driver": "overlay", "Labels": {"a": "b"}, "IPAM": {"Config": [{"Subnet": "10.1.0.0/24"}]}}"#,
];

const COMPOSE: &str = r"
x-common: &common {restart: always}
services:
  web:
    <<: *common
    image: nginx:${TAG:-1}
    ports: ['8080:80/tcp', {target: 81, published: 8081, mode: host}]
    environment: {A: b, C: null}
    secrets: [token, {source: token, target: /t, mode: 0400}]
    volumes: ['data:/data:ro', {type: tmpfs, target: /x, tmpfs: {size: 1m}}]
    healthcheck: {test: [CMD, 'true'], interval: 1m30s, retries: 3}
    depends_on: [worker]
    deploy:
      replicas: 3
      update_config: {parallelism: 2, order: start-first, delay: 10s, failure_action: rollback}
      placement: {constraints: [node.role==worker], preferences: [{spread: node.labels.zone}]}
      resources: {limits: {cpus: '0.5', memory: 50M}}
  worker: {extends: {service: web}, command: sh -c 'exit 0', deploy: {mode: global}}
networks: {front: {driver: overlay}}
volumes: {data: {}}
secrets: {token: {external: true}}
";

fn main() -> io::Result<()> {
    let dir = std::env::args_os()
        .nth(1)
        .ok_or_else(|| io::Error::other("usage: seeds DIR"))?;
    let write = |target: &str, name: &str, bytes: &[u8]| {
        let dir = Path::new(&dir).join(target);
        std::fs::create_dir_all(&dir)?;
        std::fs::write(dir.join(name), bytes)
    };
    let (received, disk) = record_traffic();
    for (number, (_, bytes)) in received.iter().enumerate() {
        write("wire", &number.to_string(), bytes)?;
    }
    // Use the whole recording and two prefixes of it.
    for (name, count) in [
        ("hello", 4),
        ("half", received.len() / 2),
        ("all", received.len()),
    ] {
        let mut input = Vec::new();
        for (waited, bytes) in received
            .iter()
            .take(count)
            .filter(|(_, bytes)| bytes.len() < usize::from(u16::MAX))
        {
            push_frame(&mut input, 1, &vec![0; waited.as_millis() as usize]);
            push_frame(&mut input, 4, bytes);
        }
        write("member", name, &input)?;
        write("routes", name, &input)?;
    }
    let mut input = Vec::new();
    for (key, value) in disk {
        push_frame(
            &mut input,
            u8::try_from(key.len()).map_err(io::Error::other)?,
            &[key, value].concat(),
        );
    }
    write("disk", "all", &input)?;
    for (number, spec) in SPECS.iter().enumerate() {
        let mut input = Vec::new();
        push_frame(&mut input, if number == 3 { 5 } else { 6 }, spec.as_bytes());
        push_frame(&mut input, 2, spec.replace("nginx", "caddy").as_bytes());
        push_frame(&mut input, 0, b"");
        push_frame(&mut input, 1, b"");
        write("request", &number.to_string(), &input)?;
    }
    write("compose", "all", COMPOSE.as_bytes())?;
    // Each seed has the tunnel kind, task id, target port and two datagrams. The mesh's fuzz
    // harness publishes this task and port.
    for kind in [1_u8, 3, 5] {
        let header = [
            &[kind][..],
            &0x7065_6572_u128.to_be_bytes(),
            &80_u16.to_be_bytes(),
        ]
        .concat();
        write(
            "tunnel",
            &kind.to_string(),
            &[&header[..], &[0, 3], b"one", &[0, 0]].concat(),
        )?;
    }
    write(
        "proxy",
        "v1",
        b"PROXY TCP4 192.168.0.1 192.168.0.11 56324 443\r\nGET",
    )?;
    write(
        "proxy",
        "v2",
        b"\r\n\r\n\0\r\nQUIT\n\x21\x11\0\x0c\x0a\0\0\x01\x0a\0\0\x02\xdc\x04\x01\xbbGET",
    )?;
    let token = format!("PEERTKN-2-{0}-{0}-{1}", "0".repeat(25), "a".repeat(25));
    write("token", "good", token.as_bytes())
}

/// Runs two nodes while the second creates services. Returns the messages that the founder
/// received, each with the delay since the previous one, and the founder's final disk.
fn record_traffic() -> (Vec<(Duration, Vec<u8>)>, peer_fuzz::Disk) {
    let step = Duration::from_millis(50);
    let (mut founder, mut joiner) = (Node::founder(), Node::joined());
    let (mut received, mut waited) = (Vec::new(), Duration::ZERO);
    for round in 0..400 {
        founder.wait(step);
        joiner.wait(step);
        waited += step;
        if let Some(spec) = (round % 100 == 50)
            .then(|| SPECS.get(round / 100))
            .flatten()
        {
            joiner.request(Request::CreateService {
                spec_json: (*spec).to_owned(),
                auth: None,
            });
        }
        // Deliver requests and their responses within the same round.
        for _ in 0..8 {
            for (to, bytes) in std::mem::take(&mut joiner.sent) {
                if to == id(1) {
                    received.push((std::mem::take(&mut waited), bytes.clone()));
                    founder.feed(Event::Message { from: id(2), bytes });
                }
            }
            for (to, bytes) in std::mem::take(&mut founder.sent) {
                if to == id(2) {
                    joiner.feed(Event::Message { from: id(1), bytes });
                }
            }
        }
    }
    (received, founder.disk)
}
