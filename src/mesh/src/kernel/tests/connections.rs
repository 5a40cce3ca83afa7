//! Tests of what a connection keeps on its way through the kernel.

use super::*;

#[test]
fn half_closed_connection_outlives_the_default_conntrack_timeout() {
    let [node, one, _, _, _, client] = create_namespaces();
    let listener = one.run(|| TcpListener::bind((Ipv4Addr::UNSPECIFIED, 80)).unwrap());

    // This stands for the kernel's default of 60 s.
    node.sh("echo 1 > /proc/sys/net/netfilter/nf_conntrack_tcp_timeout_close_wait");
    let mut agent = node.run(Node::start);
    agent.apply(1, &[ONE]);

    let mut stream = client.run(|| TcpStream::connect((NODE, WEB.1)).unwrap());
    stream.shutdown(std::net::Shutdown::Write).unwrap();
    let (mut server, _) = listener.accept().unwrap();
    assert_eq!(server.read(&mut [0]).unwrap(), 0);

    stream
        .set_read_timeout(Some(Duration::from_secs(3)))
        .unwrap();
    assert!(stream.read(&mut [0]).is_err(), "the replica is silent");

    server.write_all(b"x").unwrap();
    assert_eq!(stream.read(&mut [0]).unwrap(), 1);
    agent.exit();
}
