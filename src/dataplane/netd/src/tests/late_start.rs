//! The forwarding probes send ARP requests for an address before its container has started. If it
//! starts after the last request, the kernel fails the packets that wait for that attempt.

use super::add_server;
use super::fixture::*;
use peer_linux::conntrack::MARK;
use peer_network::table::{Target, Transport};
use std::net::Ipv4Addr;

const LATE: Ipv4Addr = Ipv4Addr::new(10, 1, 0, 11);

/// Starts a server on `node` that misses all three ARP requests of the first attempt of `sender`.
fn start_late_server(node: &mut Node, sender: Ipv4Addr) -> Container {
    let server = node.start_container(LATE).serve();
    let rules = format!(
        "table arp deaf {{ chain input {{
            type filter hook input priority 0
            arp saddr ip {sender} arp daddr ip {LATE} counter
            drop
        }}; }}"
    );
    sh(&server.namespace, &format!("nft '{rules}'"));
    node.route_to_container(LATE);

    wait_until("the probes have sent the last request", || {
        let table = sh(&server.namespace, "nft list table arp deaf");
        let mut words = table.split_whitespace();
        words.find(|word| *word == "packets");
        words.next().unwrap().parse::<u32>().unwrap() >= 3
    });
    sh(&server.namespace, "nft delete table arp deaf");
    server
}

#[test]
fn late_container_fails_no_connection_through_the_router() {
    require_router_support();
    let [mut a, mut b] = Node::pair(Transport::Vxlan);
    let service = ip(1, 100);
    let local = add_server(&mut a, &mut b, ip(1, 10));
    let remote = add_server(&mut b, &mut a, ip(1, 20));
    a.apply([address(service, Target::Virtual(vec![LATE]))]);
    b.apply([address(service, Target::Virtual(vec![LATE]))]);
    b.apply([address(LATE, Target::Node(a.id))]);

    let _server = start_late_server(&mut a, subnet(1).router);

    std::thread::scope(|scope| {
        for (client, to) in [(&local, service), (&remote, service), (&remote, LATE)] {
            scope.spawn(move || client.get(to));
        }
    });
}

#[test]
fn late_container_fails_no_connection_to_a_published_port() {
    require_router_support();
    let [mut a, b] = Node::pair(Transport::Vxlan);
    let node_address = Ipv4Addr::new(192, 168, 0, 1);
    let publish = format!(
        "table ip mesh {{ chain prerouting {{
            type nat hook prerouting priority dstnat
            ip daddr {node_address} tcp dport {PORT} ct mark set {MARK} dnat to {LATE}
        }}; chain postrouting {{
            type nat hook postrouting priority srcnat
            ct mark {MARK} masquerade
        }}; }}"
    );
    sh(&a.namespace, &format!("nft '{publish}'"));
    let client = Container {
        namespace: b.namespace.clone(),
        ip: Ipv4Addr::new(192, 168, 0, 2),
    };

    let _server = start_late_server(&mut a, subnet(1).gateway);

    client.get(node_address);
}
