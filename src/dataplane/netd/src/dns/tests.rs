//! Tests of the DNS server on loopback addresses, which need no privileges.

use super::message::Request;
use super::resolver::RecentAnswers;
use super::*;
use hickory_proto::op::{Edns, Message, OpCode, Query, ResponseCode};
use hickory_proto::rr::rdata::A;
use hickory_proto::rr::{RData, Record, RecordType};
use peer_model::ids::ObjectId;
use peer_model::networks::Subnet;
use peer_model::time::WallTime;
use peer_network::table::{Address, DnsClient, Name, Target};
use proptest::prelude::*;
use std::collections::BTreeSet;

const CLIENT: Ipv4Addr = Ipv4Addr::new(127, 9, 0, 10);
const VIRTUAL_IP: Ipv4Addr = Ipv4Addr::new(127, 9, 0, 5);
const DEADLINE: Duration = Duration::from_secs(20);

fn table() -> Arc<RwLock<NetworkTable>> {
    let network = ObjectId::from_u128(1);
    let prefix = "127.9.0.0/16".parse().unwrap();
    let mut table = NetworkTable::default();
    let subnet = Subnet {
        network,
        name: "front".into(),
        network_created: WallTime::default(),
        prefix,
        range: prefix,
        gateway: Ipv4Addr::new(127, 9, 0, 1),
        router: Ipv4Addr::new(127, 9, 0, 2),
        reserved: BTreeSet::new(),
        internal: false,
        attachable: true,
    };
    table.networks.insert(network, subnet);
    table
        .names
        .insert(Name::new(network, "app_web"), vec![VIRTUAL_IP]);
    table.names.insert(
        Name::new(network, "tasks.app_web"),
        (0..200).map(|n| Ipv4Addr::new(127, 9, 1, n)).collect(),
    );
    let address = Address {
        network,
        name: Some("app_web.front".into()),
        target: Target::Virtual(Vec::new()),
    };
    table.addresses.insert(VIRTUAL_IP.into(), address);
    table.addresses.insert(CLIENT.into(), container(Vec::new()));
    Arc::new(RwLock::new(table))
}

/// Returns the entry of a local container with these DNS servers of its own.
fn container(servers: Vec<std::net::IpAddr>) -> Address {
    let network = ObjectId::from_u128(1);
    Address {
        network,
        name: None,
        target: Target::Container(DnsClient {
            networks: vec![network],
            forwards: true,
            servers,
            ..DnsClient::default()
        }),
    }
}

fn query(name: &str, record_type: RecordType) -> Message {
    let mut message = Message::query();
    message.add_query(Query::query(
        hickory_proto::rr::Name::from_ascii(name).unwrap(),
        record_type,
    ));
    message
}

fn records(response: &Message) -> Vec<String> {
    response
        .answers
        .iter()
        .map(|record| record.data.to_string())
        .collect()
}

/// A server whose upstream servers are on 127.8.0.0/24.
struct Fixture {
    server: Server,
    sockets: Sockets,
    resolv_conf: tempfile::NamedTempFile,
    /// The upstream server 127.8.0.1, which never responds.
    silent: UdpSocket,
}

impl Fixture {
    async fn new(upstream_hosts: &[u8]) -> Self {
        let udp = std::net::UdpSocket::bind("127.0.0.1:0").unwrap();
        let sockets = Sockets {
            udp,
            tcp: std::net::TcpListener::bind("127.0.0.1:0").unwrap(),
        };
        let silent = UdpSocket::bind("127.8.0.1:0").await.unwrap();
        let resolv_conf = tempfile::NamedTempFile::new().unwrap();
        let upstream = Upstream::new(
            EngineDns::default,
            resolv_conf.path().into(),
            silent.local_addr().unwrap().port(),
        );
        let server = Server::with_upstream(&sockets, table(), upstream).unwrap();
        let fixture = Self {
            server,
            sockets,
            resolv_conf,
            silent,
        };
        fixture.set_upstream(upstream_hosts);
        fixture
    }

    fn set_upstream(&self, hosts: &[u8]) {
        let text: String = hosts
            .iter()
            .map(|host| format!("nameserver 127.8.0.{host}\n"))
            .collect();
        std::fs::write(self.resolv_conf.path(), text).unwrap();
    }

    fn upstream_address(&self, host: u8) -> SocketAddr {
        (
            Ipv4Addr::new(127, 8, 0, host),
            self.silent.local_addr().unwrap().port(),
        )
            .into()
    }

    /// Starts an upstream server that sends the messages that `respond` returns.
    async fn start_upstream(&self, host: u8, respond: fn(Message) -> Vec<Message>) {
        let socket = UdpSocket::bind(self.upstream_address(host)).await.unwrap();
        tokio::spawn(async move {
            let mut buffer = [0; 512];
            while let Ok((length, client)) = socket.recv_from(&mut buffer).await {
                for response in respond(Message::from_vec(&buffer[..length]).unwrap()) {
                    socket
                        .send_to(&response.to_vec().unwrap(), client)
                        .await
                        .unwrap();
                }
            }
        });
    }

    async fn client(&self, source: Ipv4Addr) -> UdpSocket {
        let socket = UdpSocket::bind((source, 0)).await.unwrap();
        socket
            .connect(self.sockets.udp.local_addr().unwrap())
            .await
            .unwrap();
        socket
    }

    async fn udp_from(&self, source: Ipv4Addr, query: &Message) -> Message {
        let socket = self.client(source).await;
        socket.send(&query.to_vec().unwrap()).await.unwrap();
        let mut buffer = vec![0; 65_535];
        let length = timeout(DEADLINE, socket.recv(&mut buffer))
            .await
            .unwrap()
            .unwrap();
        assert!(
            length <= query.max_payload().into(),
            "the response has {length} bytes"
        );
        let response = Message::from_vec(&buffer[..length]).unwrap();
        assert_eq!((response.id, &response.queries), (query.id, &query.queries));
        response
    }

    async fn udp(&self, name: &str, record_type: RecordType) -> Message {
        self.udp_from(CLIENT, &query(name, record_type)).await
    }

    async fn tcp(&self, name: &str) -> Message {
        let socket = tokio::net::TcpSocket::new_v4().unwrap();
        socket.bind((CLIENT, 0).into()).unwrap();
        let mut stream = socket
            .connect(self.sockets.tcp.local_addr().unwrap())
            .await
            .unwrap();
        write_frame(&mut stream, &query(name, RecordType::A).to_vec().unwrap())
            .await
            .unwrap();
        Message::from_vec(
            &timeout(DEADLINE, read_frame(&mut stream, usize::MAX))
                .await
                .unwrap()
                .unwrap(),
        )
        .unwrap()
    }
}

/// Returns a response to `query` with the address 192.0.2.`host`.
fn outside_response(query: Message, host: u8) -> Message {
    let mut response = query.into_response();
    let name = response.queries[0].name.clone();
    response.add_answer(Record::from_rdata(
        name,
        60,
        RData::A(A::new(192, 0, 2, host)),
    ));
    response
}

#[tokio::test]
async fn cluster_names_are_answered_from_the_table() {
    let fixture = Fixture::new(&[1]).await;
    assert_eq!(fixture.server.answers_expire_at(VIRTUAL_IP), None);
    let before = Instant::now();
    let response = fixture.udp("App_Web.", RecordType::A).await;
    assert_eq!(records(&response), ["127.9.0.5"]);
    assert_eq!(response.answers[0].ttl, 1);
    assert!(
        fixture.server.answers_expire_at(VIRTUAL_IP).unwrap() >= before + Duration::from_secs(2)
    );

    let empty = fixture.udp("app_web.", RecordType::AAAA).await;
    assert_eq!(
        (
            empty.response_code,
            empty.answers.len(),
            empty.recursion_available
        ),
        (ResponseCode::NoError, 0, true)
    );
    assert_eq!(
        records(
            &fixture
                .udp("5.0.9.127.in-addr.arpa.", RecordType::PTR)
                .await
        ),
        ["app_web.front."]
    );
    assert_eq!(
        fixture
            .udp("6.0.9.127.in-addr.arpa.", RecordType::PTR)
            .await
            .response_code,
        ResponseCode::NXDomain
    );
    let refused = fixture
        .udp_from(Ipv4Addr::LOCALHOST, &query("app_web.", RecordType::A))
        .await;
    assert_eq!(refused.response_code, ResponseCode::Refused);
    let counters = fixture.server.counters();
    assert_eq!(
        (
            counters["answered"],
            counters["refused"],
            counters["forwarded"]
        ),
        (4, 1, 0)
    );
}

#[tokio::test]
async fn large_answer_is_truncated_over_udp_and_complete_over_tcp() {
    let fixture = Fixture::new(&[1]).await;
    let plain = fixture.udp("tasks.app_web.", RecordType::A).await;
    assert_eq!((plain.truncation, plain.answers.len()), (true, 30));
    let mut with_edns = query("tasks.app_web.", RecordType::A);
    with_edns.edns.insert(Edns::new()).set_max_payload(1_232);
    let larger = fixture.udp_from(CLIENT, &with_edns).await;
    assert_eq!(
        (
            larger.truncation,
            larger.answers.len(),
            larger.edns.is_some()
        ),
        (true, 74, true)
    );

    let first = fixture.tcp("tasks.app_web.").await;
    let second = fixture.tcp("tasks.app_web.").await;
    assert_eq!(
        (first.truncation, BTreeSet::from_iter(records(&first)).len()),
        (false, 200)
    );
    assert_ne!(records(&first), records(&second), "records are shuffled");
}

#[tokio::test]
async fn forwarding_skips_silent_and_failing_servers_and_forged_responses() {
    let fixture = Fixture::new(&[1, 2, 3]).await;
    fixture
        .start_upstream(2, |query| {
            vec![Message::error_msg(
                query.id,
                OpCode::Query,
                ResponseCode::ServFail,
            )]
        })
        .await;
    let respond = |request: Message| {
        let mut wrong_id = outside_response(request.clone(), 66);
        wrong_id.metadata.id ^= 1;
        let mut wrong_name = outside_response(query("other.example.", RecordType::A), 66);
        wrong_name.metadata.id = request.id;
        vec![
            wrong_id,
            wrong_name,
            request.clone(),
            outside_response(request, 3),
        ]
    };
    fixture.start_upstream(3, respond).await;
    assert_eq!(
        records(&fixture.udp("example.org.", RecordType::A).await),
        ["192.0.2.3"]
    );
    assert_eq!(fixture.server.counters()["forwarded"], 1);
}

#[tokio::test]
async fn forwarding_without_a_response_fails_and_then_uses_the_changed_file() {
    let fixture = Fixture::new(&[1]).await;
    assert_eq!(
        fixture
            .udp("example.org.", RecordType::A)
            .await
            .response_code,
        ResponseCode::ServFail
    );
    assert_eq!(fixture.server.counters()["failed"], 1);
    fixture
        .start_upstream(2, |query| vec![outside_response(query, 2)])
        .await;
    fixture.set_upstream(&[2]);
    assert_eq!(
        records(&fixture.udp("example.org.", RecordType::A).await),
        ["192.0.2.2"]
    );
}

#[tokio::test]
async fn oversized_outside_response_is_truncated_and_retried_over_tcp() {
    let fixture = Fixture::new(&[2]).await;
    fixture
        .start_upstream(2, |query| vec![(0..100).fold(query, outside_response)])
        .await;
    assert!(fixture.udp("example.org.", RecordType::A).await.truncation);
    let listener = TcpListener::bind(fixture.upstream_address(2))
        .await
        .unwrap();
    tokio::spawn(async move {
        let (mut stream, _) = listener.accept().await.unwrap();
        let query = Message::from_vec(&read_frame(&mut stream, 512).await.unwrap()).unwrap();
        write_frame(
            &mut stream,
            &(0..100).fold(query, outside_response).to_vec().unwrap(),
        )
        .await
        .unwrap();
    });
    assert_eq!(fixture.tcp("example.org.").await.answers.len(), 100);
}

#[tokio::test]
async fn flood_from_one_container_displaces_only_its_own_queries() {
    let fixture = Fixture::new(&[2]).await;
    let respond = |query: Message| match query.queries[0].query_type {
        RecordType::A => vec![outside_response(query, 2)],
        _ => Vec::new(),
    };
    fixture.start_upstream(2, respond).await;
    let flooder = fixture.client(Ipv4Addr::new(127, 9, 0, 66)).await;
    let mut idle_connections = Vec::new();
    for _ in 0..MAX_TCP_CONNECTIONS + 8 {
        idle_connections.push(
            TcpStream::connect(fixture.sockets.tcp.local_addr().unwrap())
                .await
                .unwrap(),
        );
    }
    for _ in 0..MAX_FORWARDED_QUERIES + 8 {
        flooder
            .send(&query("slow.example.", RecordType::TXT).to_vec().unwrap())
            .await
            .unwrap();
        assert_eq!(
            records(&fixture.udp("app_web.", RecordType::A).await),
            ["127.9.0.5"]
        );
    }
    assert_eq!(
        records(&fixture.udp("example.org.", RecordType::A).await),
        ["192.0.2.2"]
    );
    assert_eq!(records(&fixture.tcp("app_web.").await), ["127.9.0.5"]);
    assert!(fixture.server.counters()["failed"] >= 8);
}

#[test]
fn resolv_conf_gives_three_servers_or_the_fallback() {
    let parse = |text| {
        upstream::parse_servers(text, 53)
            .iter()
            .map(ToString::to_string)
            .collect::<Vec<_>>()
    };
    let text = "# nameserver 1.1.1.1\nsearch lan\nnameserver x\n nameserver\t127.0.0.53# stub\n\
                nameserver fe80::1%7\nnameserver ::1\nnameserver 9.9.9.9\n";
    assert_eq!(parse(text), ["127.0.0.53:53", "[fe80::1%7]:53", "[::1]:53"]);
    assert_eq!(parse("search lan\n"), ["8.8.8.8:53", "8.8.4.4:53"]);
}

#[test]
fn recent_answers_forget_expired_addresses() {
    let mut recent = RecentAnswers::default();
    let start = Instant::now();
    let at = |second: u32| start + Duration::from_secs(second.into());
    (0..100).for_each(|second| recent.record(&[Ipv4Addr::from_bits(second)], at(second)));
    assert!(recent.expiries.len() <= 4);
    assert_eq!(
        recent.expiry(Ipv4Addr::from_bits(98), at(99)),
        Some(at(100))
    );
    assert_eq!(recent.expiry(Ipv4Addr::from_bits(98), at(100)), None);
}

proptest! {
    #[test]
    fn damaged_query_gets_a_valid_response_or_none(
        name in prop::sample::select(vec!["tasks.app_web.", "5.0.9.127.in-addr.arpa.", "example.org."]),
        edits in prop::collection::vec((any::<prop::sample::Index>(), any::<u8>()), 0..6),
        cut in prop::option::weighted(0.2, 0..50_usize),
        noise in prop::collection::vec(any::<u8>(), 0..64),
    ) {
        let mut message = query(name, if name.ends_with("arpa.") { RecordType::PTR } else { RecordType::A });
        message.set_edns(Edns::new());
        let mut bytes = message.to_vec().unwrap();
        for (index, value) in edits {
            *index.get_mut(&mut bytes) = value;
        }
        bytes.truncate(cut.unwrap_or(usize::MAX));
        bytes.extend(&noise);
        let upstream = Upstream::new(EngineDns::default, "/dev/null".into(), PORT);
        let resolver = Resolver::new(table(), upstream);
        match resolver.resolve(&bytes, CLIENT, Protocol::Udp) {
            Action::Ignore => prop_assert!(bytes.len() < 12 || bytes[2] & 0x80 != 0),
            Action::Respond(response) => {
                prop_assert!(response.len() <= 4_096 && response[..2] == bytes[..2]);
                prop_assert!(Message::from_vec(&response).is_ok());
            }
            Action::Defer(request, _) => prop_assert!(request.relay(7, &request.with_id(7)).is_none()),
        }
    }
}

#[tokio::test]
async fn engine_dns_setting_replaces_resolv_conf() {
    let fixture = Fixture::new(&[2]).await;
    fixture
        .start_upstream(2, |query| vec![outside_response(query, 2)])
        .await;
    fixture
        .start_upstream(3, |query| vec![outside_response(query, 3)])
        .await;

    let engine_dns = || EngineDns {
        servers: vec!["127.8.0.3".to_owned()],
        ..EngineDns::default()
    };
    let port = fixture.upstream_address(3).port();
    let upstream = Upstream::new(engine_dns, fixture.resolv_conf.path().into(), port);

    let bytes = query("example.org.", RecordType::A).to_vec().unwrap();
    let request = Request::parse(&bytes, Protocol::Udp).unwrap();
    let response = upstream.forward(&request, &[]).await.unwrap();
    assert_eq!(
        records(&Message::from_vec(&response).unwrap()),
        ["192.0.2.3"]
    );
}

#[tokio::test]
async fn own_servers_replace_the_nodes_from_their_clients_first_query() {
    let fixture = Fixture::new(&[2]).await;
    fixture
        .start_upstream(2, |query| vec![outside_response(query, 2)])
        .await;
    fixture
        .start_upstream(3, |query| vec![outside_response(query, 3)])
        .await;

    // The first query of a new container arrives before the container's entry.
    let source = Ipv4Addr::new(127, 9, 0, 11);
    let outside = query("example.org.", RecordType::A);
    let socket = fixture.client(source).await;
    socket.send(&outside.to_vec().unwrap()).await.unwrap();

    let response = fixture.udp_from(CLIENT, &outside).await;
    assert_eq!(records(&response), ["192.0.2.2"]);

    let entry = container(vec![fixture.upstream_address(3).ip()]);
    let table = &fixture.server.resolver.table;
    table.write().addresses.insert(source.into(), entry);

    let mut buffer = [0; 512];
    let received = timeout(DEADLINE, socket.recv(&mut buffer)).await.unwrap();
    let response = Message::from_vec(&buffer[..received.unwrap()]).unwrap();
    assert_eq!(records(&response), ["192.0.2.3"]);

    // A client that never gets an entry uses the node's servers.
    let response = fixture
        .udp_from(Ipv4Addr::new(127, 9, 0, 12), &outside)
        .await;
    assert_eq!(records(&response), ["192.0.2.2"]);
}
