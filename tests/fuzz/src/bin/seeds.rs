//! Generator of the seed corpus for the fuzz targets. Usage: `seeds DIR`.
//!
//! The seeds include recorded traffic between two nodes, the disk of one node, and sample specs.

use peer_core::io::{Event, Request};
use peer_fuzz::{Disk, Node, id, push_frame};
use peer_model::wire::codec;
use std::io;
use std::net::{Ipv6Addr, SocketAddr};
use std::path::PathBuf;
use std::time::Duration;

// The frame tags of the `member` target. The `routes` target reads them in the same way.
const TAG_WAIT_MS: u8 = 1;
const TAG_MESSAGE: u8 = 4;

// The frame tags of the `request` target.
const TAG_ROLLBACK_SERVICE: u8 = 0;
const TAG_REMOVE_SERVICE: u8 = 1;
const TAG_UPDATE_SERVICE: u8 = 2;
const TAG_CREATE_NETWORK: u8 = 5;
const TAG_CREATE_SERVICE: u8 = 6;

const SPECS: [&str; 4] = [REPLICATED_SPEC, GLOBAL_SPEC, JOB_SPEC, NETWORK_SPEC];

const REPLICATED_SPEC: &str = r#"{
    "Name": "web",
    "Labels": {"peer.route.web": "host=a.test,path=/api,target=80"},
    "TaskTemplate": {"ContainerSpec": {"Image": "nginx"}},
    "Mode": {"Replicated": {"Replicas": 3}}
}"#;

const GLOBAL_SPEC: &str = r#"{
    "Name": "all",
    "Labels": {"peer.port.8080": "protocol=http,allow=10.0.0.0/8"},
    "TaskTemplate": {
        "ContainerSpec": {
            "Image": "nginx:1",
            "Env": ["A={{.Node.Hostname}}"],
            "Mounts": [{"Type": "tmpfs", "Target": "/t", "TmpfsOptions": {"SizeBytes": 4096}}],
            "Healthcheck": {"Test": ["CMD", "true"], "Interval": 1000000000}
        },
        "Placement": {
            "Constraints": ["node.labels.a!=b"],
            "Preferences": [{"Spread": {"SpreadDescriptor": "node.labels.zone"}}],
            "MaxReplicas": 1
        },
        "Resources": {"Limits": {"NanoCPUs": 500000000}, "Reservations": {"MemoryBytes": 1048576}},
        "RestartPolicy": {"Condition": "on-failure", "Delay": 1, "MaxAttempts": 3, "Window": 5}
    },
    "Mode": {"Global": {}},
    "UpdateConfig": {
        "Parallelism": 2,
        "Order": "start-first",
        "FailureAction": "rollback",
        "MaxFailureRatio": 0.5,
        "Monitor": 100000000
    },
    "EndpointSpec": {"Ports": [
        {"Protocol": "tcp", "TargetPort": 80, "PublishedPort": 8080, "PublishMode": "ingress"}
    ]}
}"#;

const JOB_SPEC: &str = r#"{
    "Name": "job",
    "TaskTemplate": {"ContainerSpec": {"Image": "nginx"}},
    "Mode": {"ReplicatedJob": {"MaxConcurrent": 2, "TotalCompletions": 5}}
}"#;

const NETWORK_SPEC: &str = r#"{
    "Name": "net",
    "Driver": "overlay",
    "Labels": {"a": "b"},
    "IPAM": {"Config": [{"Subnet": "10.1.0.0/24"}]}
}"#;

const COMPOSE: &str = r"
x-common: &common {restart: always}
services:
  web:
    <<: *common
    image: nginx:${TAG:-1}
    ports: ['8080:80/tcp', '127.0.0.1:82:82', {target: 81, published: 8081, mode: host}]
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

const PROXY_V1: &[u8] = b"PROXY TCP4 192.168.0.1 192.168.0.11 56324 443\r\nGET";
const PROXY_V2: &[u8] =
    b"\r\n\r\n\0\r\nQUIT\n\x21\x11\0\x0c\x0a\0\0\x01\x0a\0\0\x02\xdc\x04\x01\xbbGET";

const FORWARDED: &str = "x-forwarded-for: 192.0.2.1, [2001:db8::1]:5000\n\
                         x-forwarded-for: ::ffff:10.0.0.3, 10.0.0.2:80\n\
                         x_forwarded.proto: https\n\
                         x-real-ip: 192.0.2.1\n\
                         forwarded: for=192.0.2.1\n\
                         proxy: a";

const OPTIONS: [&str; 7] = [
    "host=A.test.,path=/a//%62/,target=80,strip-path=true,max-body=1.5m,hsts=8760h,http=allow",
    "host=*.a.test,target=80,protocol=h2c,sticky=source,prefer=local,preview=true,tls=custom",
    "host=www.a.test,redirect=a.test,tls=off",
    "listen=127.0.0.1,listen=::1,allow=10.1.2.3/8,allow=2001:db8::/32,proxy-protocol=v2",
    "*.a.test",
    "a.test/api",
    "/a.b//%2ex%2fc;d\\é",
];

const CERTIFICATES: [&str; 3] = [
    include_str!("../../../../src/system/identity/src/site_certs/testdata/ed25519.txt"),
    include_str!("../../../../src/system/identity/src/site_certs/testdata/p256-sec1.txt"),
    include_str!("../../../../src/system/identity/src/site_certs/testdata/rsa-pkcs1.txt"),
];

fn main() -> io::Result<()> {
    let dir = std::env::args_os()
        .nth(1)
        .ok_or_else(|| io::Error::other("usage: seeds DIR"))?;
    let corpus = Corpus {
        dir: PathBuf::from(dir),
    };

    let (received, disk) = record_traffic();
    write_message_seeds(&corpus, &received)?;
    write_disk_seed(&corpus, disk)?;
    write_request_seeds(&corpus)?;
    corpus.write("compose", "all", COMPOSE.as_bytes())?;
    write_tunnel_seeds(&corpus)?;
    corpus.write("proxy", "v1", PROXY_V1)?;
    corpus.write("proxy", "v2", PROXY_V2)?;
    corpus.write("proxy", "v1-ipv6", b"PROXY TCP6 2001:db8::1 ::1 1 443\r\n")?;
    corpus.write("proxy", "v1-unknown", b"PROXY UNKNOWN a b\r\nGET")?;
    corpus.write("edge", "wildcard", b"x.a.test:443\n/a.b\n\nhttps")?;
    corpus.write("edge", "prefix", b"a.test\n/api/%2e%2e.;a%2F")?;
    corpus.write("edge", "path", b"A.test.:80\n/app//%61?q\n192.0.2.1\nhttps")?;
    corpus.write(
        "edge",
        "url",
        b"x.a.test\nhttp://x.a.test/api\n[::1]:1\nhttp",
    )?;
    let challenge = format!("a.test\n/.well-known/acme-challenge/{}", "a".repeat(22));
    corpus.write("edge", "challenge", challenge.as_bytes())?;
    corpus.write("forwarded", "all", FORWARDED.as_bytes())?;
    write_relay_seed(&corpus)?;
    corpus.write_texts("options", &OPTIONS)?;
    corpus.write_texts("certificate", &CERTIFICATES)?;

    let token = format!("PEERTKN-2-{0}-{0}-{1}", "0".repeat(25), "a".repeat(25));
    corpus.write("token", "good", token.as_bytes())
}

/// The output directory. It has one subdirectory for each fuzz target.
struct Corpus {
    dir: PathBuf,
}

impl Corpus {
    fn write(&self, target: &str, name: &str, bytes: &[u8]) -> io::Result<()> {
        let dir = self.dir.join(target);
        std::fs::create_dir_all(&dir)?;
        std::fs::write(dir.join(name), bytes)
    }

    fn write_texts(&self, target: &str, texts: &[&str]) -> io::Result<()> {
        for (number, text) in texts.iter().enumerate() {
            self.write(target, &number.to_string(), text.as_bytes())?;
        }
        Ok(())
    }
}

/// A message that the founder received.
struct RecordedMessage {
    /// The time since the previous message.
    delay: Duration,
    bytes: Vec<u8>,
}

/// Writes single messages for the `wire` target, and sequences for `member` and `routes`.
fn write_message_seeds(corpus: &Corpus, received: &[RecordedMessage]) -> io::Result<()> {
    for (number, message) in received.iter().enumerate() {
        corpus.write("wire", &number.to_string(), &message.bytes)?;
    }

    // Use the whole recording and two prefixes of it.
    for (name, count) in [
        ("hello", 4),
        ("half", received.len() / 2),
        ("all", received.len()),
    ] {
        let mut input = Vec::new();
        for message in received.iter().take(count) {
            let fits_in_frame = message.bytes.len() < usize::from(u16::MAX);
            if fits_in_frame {
                let delay_ms = message.delay.as_millis() as usize;
                push_frame(&mut input, TAG_WAIT_MS, &vec![0; delay_ms]);
                push_frame(&mut input, TAG_MESSAGE, &message.bytes);
            }
        }

        corpus.write("member", name, &input)?;
        corpus.write("routes", name, &input)?;
    }
    Ok(())
}

/// Writes one frame for each key of `disk`. Its tag is the length of the key.
fn write_disk_seed(corpus: &Corpus, disk: Disk) -> io::Result<()> {
    let mut input = Vec::new();
    for (key, value) in disk {
        let key_length = u8::try_from(key.len()).map_err(io::Error::other)?;
        push_frame(&mut input, key_length, &[key, value].concat());
    }
    corpus.write("disk", "all", &input)
}

/// Writes a creation, an update, a rollback and a removal for each spec.
fn write_request_seeds(corpus: &Corpus) -> io::Result<()> {
    for (number, spec) in SPECS.into_iter().enumerate() {
        let create_tag = if spec == NETWORK_SPEC {
            TAG_CREATE_NETWORK
        } else {
            TAG_CREATE_SERVICE
        };
        let updated_spec = spec.replace("nginx", "caddy");

        let mut input = Vec::new();
        push_frame(&mut input, create_tag, spec.as_bytes());
        push_frame(&mut input, TAG_UPDATE_SERVICE, updated_spec.as_bytes());
        push_frame(&mut input, TAG_ROLLBACK_SERVICE, b"");
        push_frame(&mut input, TAG_REMOVE_SERVICE, b"");
        corpus.write("request", &number.to_string(), &input)?;
    }
    Ok(())
}

/// Writes a header and two datagrams for each kind of tunnel.
fn write_tunnel_seeds(corpus: &Corpus) -> io::Result<()> {
    // The mesh's fuzz harness publishes this task and port.
    let task_id = 0x7065_6572_u128;
    let target_port = 80_u16;

    for kind in [1_u8, 3, 5] {
        let mut input = vec![kind];
        input.extend(task_id.to_be_bytes());
        input.extend(target_port.to_be_bytes());

        // One chunk has two datagrams, of which the second is empty. An empty chunk follows. Chunks
        // and datagrams start with their length in two bytes.
        input.extend_from_slice(b"\0\x07");
        input.extend_from_slice(b"\0\x03one\0\0");
        input.extend_from_slice(b"\0\0");
        corpus.write("tunnel", &kind.to_string(), &input)?;
    }
    Ok(())
}

/// Writes a worker's request, and the first bytes of its client.
fn write_relay_seed(corpus: &Corpus) -> io::Result<()> {
    let from = SocketAddr::from((Ipv6Addr::LOCALHOST, 5_000));
    let to = SocketAddr::from(([192, 0, 2, 1], 443));

    // The request is the first variant of an enum, and has these two fields.
    let request = codec::encode(&(0_u32, from, to));
    let length = u32::try_from(request.len()).map_err(io::Error::other)?;

    let mut input = length.to_be_bytes().to_vec();
    input.extend(request);
    input.extend_from_slice(b"\x16\x03\x01");
    corpus.write("relay", "https", &input)
}

/// Runs two nodes while the second creates services. Returns the messages that the founder
/// received, and the founder's final disk.
fn record_traffic() -> (Vec<RecordedMessage>, Disk) {
    let step = Duration::from_millis(50);
    let mut founder = Node::founder();
    let mut joiner = Node::joined();
    let mut received = Vec::new();
    let mut waited = Duration::ZERO;

    for round in 0..400_usize {
        founder.wait(step);
        joiner.wait(step);
        waited += step;

        // Submit one spec in the middle of every hundred rounds.
        if round % 100 == 50
            && let Some(spec) = SPECS.get(round / 100)
        {
            joiner.request(Request::CreateService {
                spec_json: (*spec).to_owned(),
                auth: None,
                existing_volumes: Vec::new(),
            });
        }

        // Deliver requests and their responses within the same round.
        for _ in 0..8 {
            for (to, bytes) in std::mem::take(&mut joiner.sent) {
                if to == id(1) {
                    received.push(RecordedMessage {
                        delay: std::mem::take(&mut waited),
                        bytes: bytes.clone(),
                    });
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
