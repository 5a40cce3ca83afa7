//! Tests of direct ports between nodes.

use super::*;

#[test]
fn blocked_direct_port_is_reported_and_bypassed_until_it_opens() {
    // The third container's namespace stands for the other node's own address.
    let [node, _, _, peer, other, client] = create_namespaces();
    let _replicas = [peer.replica("direct", WEB.1), other.replica("ingress", 80)];
    let address = BackendAddress::Remote {
        agent: (THREE, 7373).into(),
        ingress_ip: Some(OTHER),
    };
    let mut routes = RouteTable::clone(&table(&[]));
    routes.ports.insert(
        WEB,
        [Backend {
            address,
            ..backend(OTHER, 80)
        }]
        .into(),
    );
    routes.direct_peers = BTreeSet::from([THREE]).into();
    let mut agent = node.run(Node::start);
    agent.apply_table(1, routes.into());
    assert_eq!(client.responders(1, NODE, WEB.1), ["direct"]);

    peer.sh("nft 'table ip firewall { chain c { type filter hook prerouting priority raw; tcp dport 9000 drop; }; }'");
    let waiting = client.spawn(|| TcpStream::connect_timeout(&(NODE, WEB.1).into(), DEADLINE));
    agent.await_event(&MeshEvent::DirectPortsBlocked(
        [(OTHER_NODE, [WEB.1].into())].into(),
    ));
    assert_eq!(client.responders(1, NODE, WEB.1), ["ingress"]);
    waiting
        .join()
        .unwrap()
        .expect("the waiting client should be rerouted");

    peer.sh("nft delete table ip firewall");
    agent.await_event(&MeshEvent::DirectPortsBlocked(BTreeMap::new()));
    assert_eq!(client.responders(1, NODE, WEB.1), ["direct"]);
    agent.exit();
}
