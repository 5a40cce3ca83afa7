//! Tests of the prober between two network namespaces. They need root and the `ip` program.

use super::*;
use std::os::fd::{AsFd, AsRawFd};
use std::process::Command;

fn sh(namespace: &Namespace, script: &str) -> io::Result<()> {
    let output = namespace.run(|| Command::new("sh").args(["-ec", script]).output())?;
    if output.status.success() {
        Ok(())
    } else {
        Err(io::Error::other(String::from_utf8_lossy(&output.stderr)))
    }
}

/// Returns two namespaces, with the addresses 10.0.0.1 and 10.0.0.2 on their interfaces `eth0`.
fn connected_namespaces() -> io::Result<(Namespace, Namespace)> {
    let local = Namespace::create()?;
    let remote = Namespace::create()?;
    let path = format!(
        "/proc/{}/fd/{}",
        std::process::id(),
        remote.as_fd().as_raw_fd()
    );
    sh(
        &local,
        &format!("ip link add eth0 type veth peer name eth0 netns {path}"),
    )?;
    sh(
        &local,
        "ip addr add 10.0.0.1/24 dev eth0; ip link set eth0 up",
    )?;
    sh(
        &remote,
        "ip addr add 10.0.0.2/24 dev eth0; ip link set eth0 up",
    )?;
    Ok((local, remote))
}

#[tokio::test]
async fn prober_reports_a_reduced_mtu_an_outage_and_the_recovery() {
    let (local, remote) = connected_namespaces().expect("this test needs root and `ip`");
    // A veth interface drops packets that exceed its MTU by more than the size of a VLAN tag.
    sh(&remote, "ip link set eth0 mtu 1246").unwrap();
    let node = NodeId::from_u128(2);
    let peers = BTreeMap::from([(node, Ipv4Addr::new(10, 0, 0, 2))]);
    let (_sender, targets) = watch::channel(Targets {
        source: Some(Ipv4Addr::new(10, 0, 0, 1)),
        peers,
    });
    let prober = Prober::start(&local, targets).unwrap();
    let wait_for = async |condition: &dyn Fn(&Report) -> bool| {
        let mut reports = prober.reports();
        timeout(Duration::from_secs(60), reports.wait_for(condition))
            .await
            .unwrap()
            .unwrap()
            .clone()
    };
    assert_eq!(
        wait_for(&|report| !report.reduced_mtus.is_empty())
            .await
            .reduced_mtus[&node],
        1_250
    );
    let result = &prober.probe_all().await[&node];
    assert_eq!(
        (result.round_trip.is_some(), result.mtu),
        (true, Some(1_250))
    );

    sh(&remote, "ip addr del 10.0.0.2/24 dev eth0").unwrap();
    assert_eq!(
        prober.probe_all().await[&node],
        ProbeResult {
            round_trip: None,
            mtu: None
        }
    );
    wait_for(&|report| report.unreachable.contains(&node)).await;

    // The increase is found although the route still has the reduced MTU.
    sh(&local, "ip route add 10.0.0.2 dev eth0 mtu 1250").unwrap();
    sh(
        &remote,
        "ip link set eth0 mtu 1500; ip addr add 10.0.0.2/24 dev eth0",
    )
    .unwrap();
    wait_for(&|report| *report == Report::default()).await;
}

#[test]
fn only_forwarded_packets_count_as_traffic() {
    let (router, container) = connected_namespaces().expect("this test needs root and `ip`");
    sh(
        &router,
        "echo 1 >/proc/sys/net/ipv4/ip_forward; ip route add 10.1.0.1 via 10.0.0.2",
    )
    .unwrap();
    sh(&container, "ip route add default via 10.0.0.1").unwrap();
    let connect = |address: &str| {
        let address = address.parse().unwrap();
        let attempt = || std::net::TcpStream::connect_timeout(&address, Duration::from_millis(500));
        container.run(attempt).unwrap_err();
    };
    let mut traffic = TrafficCounter::open(&router).unwrap();
    traffic.check_for_traffic();

    connect("10.0.0.1:9");
    assert!(!traffic.check_for_traffic());

    connect("10.1.0.1:9");
    assert!(traffic.check_for_traffic());
}
