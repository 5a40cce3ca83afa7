//! Compares the throughput of the userspace tunnel with that of wireguard-go.
//!
//! Install Debian's `iperf3` and `wireguard-go`, and run as root:
//!
//! ```sh
//! cargo test --profile dist -p peer-tunnel --lib -- --ignored --nocapture benchmark
//! ```

use super::testbed::{DEADLINE, Kind, Lan, Node, bind, deliver, sh};
use peer_linux::namespace::Namespace;
use std::io::{BufRead, BufReader, Write};
use std::net::Ipv4Addr;
use std::os::unix::net::UnixStream;
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

const ROUNDS: usize = 5;
const GIGABYTES_PER_ROUND: f64 = 0.25;
/// The unit of the CPU times in `/proc`.
const TICKS_PER_SECOND: f64 = 100.0;

/// A process that is killed when dropped.
struct Process(Child);

impl Process {
    fn spawn(namespace: &Namespace, program: &str, arguments: &[&str]) -> Self {
        let mut command = Command::new(program);
        // wireguard-go otherwise refuses to run on Linux.
        command
            .args(arguments)
            .env("WG_I_PREFER_BUGGY_USERSPACE_TO_POLISHED_KMOD", "1")
            .stdout(Stdio::piped());
        Self(
            namespace
                .run(|| command.spawn())
                .unwrap_or_else(|error| panic!("cannot run {program}: {error}")),
        )
    }
}

impl Drop for Process {
    fn drop(&mut self) {
        let _ = self.0.kill().and_then(|()| self.0.wait());
    }
}

/// Starts wireguard-go in the host's namespace of `node`, with the same addresses as its router.
fn start_wireguard_go(node: &Node, peer: &Node) -> Process {
    let name = format!("wg{}-{}", std::process::id(), node.endpoint.port());
    let process = Process::spawn(&node.host, "wireguard-go", &["-f", &name]);
    let path = format!("/var/run/wireguard/{name}.sock");
    let start = Instant::now();
    let mut control = loop {
        match UnixStream::connect(&path) {
            Ok(control) => break control,
            Err(error) => assert!(start.elapsed() < DEADLINE, "{path}: {error}"),
        }
        std::thread::sleep(Duration::from_millis(20));
    };
    let hex = |key: [u8; 32]| key.map(|byte| format!("{byte:02x}")).concat();
    let private = hex(node.key().0);
    let public = hex(peer.key().public_key());
    let port = node.endpoint.port();
    let peer_settings = format!(
        "public_key={public}\nendpoint={}\nallowed_ip={}",
        peer.endpoint,
        peer.prefix()
    );
    write!(
        control,
        "set=1\nprivate_key={private}\nlisten_port={port}\n{peer_settings}\n\n"
    )
    .unwrap();
    assert_eq!(
        BufReader::new(control).lines().next().unwrap().unwrap(),
        "errno=0"
    );
    let address = node.address();
    sh(
        &node.host,
        &format!("ip addr add {address}/16 dev {name}; ip link set {name} mtu 1400 up"),
    );
    for (chain, direction) in [("input", "iifname"), ("output", "oifname")] {
        sh(
            &node.host,
            &format!("nft insert rule inet firewall {chain} {direction} {name} accept"),
        );
    }
    process
}

fn cpu_seconds(pid: u32) -> f64 {
    let stat = std::fs::read_to_string(format!("/proc/{pid}/stat")).unwrap();
    let user_and_system = stat
        .rsplit(") ")
        .next()
        .unwrap()
        .split(' ')
        .skip(11)
        .take(2);
    user_and_system
        .map(|ticks| ticks.parse::<f64>().unwrap())
        .sum::<f64>()
        / TICKS_PER_SECOND
}

/// Returns the throughput in Gbit/s, and the CPU seconds that `pids` used per gigabyte.
fn measure([client, server]: [(&Namespace, Ipv4Addr); 2], pids: &[u32]) -> [f64; 2] {
    deliver(
        &bind(client.0, (client.1, 0)),
        &bind(server.0, (server.1, 0)),
        b"handshake",
    );
    let mut listener = Process::spawn(
        server.0,
        "iperf3",
        &["--server", "--one-off", "--forceflush"],
    );
    BufReader::new(listener.0.stdout.as_mut().unwrap())
        .read_line(&mut String::new())
        .unwrap();
    let used = || pids.iter().copied().map(cpu_seconds).sum::<f64>();
    let start = Instant::now();
    let used_before = used();
    let arguments = [
        "--client",
        &server.1.to_string(),
        "--bytes",
        &(GIGABYTES_PER_ROUND * 1e9).to_string(),
    ];
    assert!(
        Process::spawn(client.0, "iperf3", &arguments)
            .0
            .wait()
            .unwrap()
            .success()
    );
    [
        8.0 * GIGABYTES_PER_ROUND / start.elapsed().as_secs_f64(),
        (used() - used_before) / GIGABYTES_PER_ROUND,
    ]
}

#[test]
#[ignore = "a benchmark"]
fn userspace_tunnel_is_as_fast_as_wireguard_go() {
    let lan = Lan::create();
    let ours = lan.add_cluster([Kind::Userspace; 2]);
    let theirs = [3, 4].map(|number| lan.add_node(number, Kind::Userspace));
    let processes = [
        start_wireguard_go(&theirs[0], &theirs[1]),
        start_wireguard_go(&theirs[1], &theirs[0]),
    ];
    let mut ratios = Vec::new();
    for _ in 0..ROUNDS {
        let [speed, cpu] = measure(
            ours.each_ref().map(|node| (&node.router, node.address())),
            &[std::process::id()],
        );
        let pids = processes.each_ref().map(|process| process.0.id());
        let [go_speed, go_cpu] = measure(
            theirs.each_ref().map(|node| (&node.host, node.address())),
            &pids,
        );
        println!(
            "peer: {speed:.2} Gbit/s, {cpu:.1} CPU s/GB; wireguard-go: {go_speed:.2} Gbit/s, {go_cpu:.1} CPU s/GB"
        );
        ratios.push(speed / go_speed);
    }
    ratios.sort_by(f64::total_cmp);
    println!("median ratio of the throughputs: {:.2}", ratios[ROUNDS / 2]);
    assert!(ratios[ROUNDS / 2] >= 1.0);
}
