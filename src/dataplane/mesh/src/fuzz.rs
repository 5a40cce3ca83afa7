//! Fuzz entry points for the mesh's parsers. Each asserts a property that must hold for any input.

use super::http::{FORWARDED_FOR, remove_forged, validate_request};
use super::https::proxy_header::{self as edge_header, ClientAddresses, Parsed, ProxyHeader};
use super::https::request::{Action, EdgeClient, EdgeRequest};
use super::https::{forwarded, relay};
use super::routing::RoutingState;
use super::tcp::canonical;
use super::tunnel::{self, TunnelKind};
use super::tunnel_stream::TunnelStream;
use super::{proxy_protocol, udp_framing};
use bytes::Bytes;
use http_body_util::Empty;
use hyper::header::{HOST, HeaderMap, HeaderName, HeaderValue};
use hyper::http::request::Parts;
use hyper::http::uri::Authority;
use hyper::{Request, Uri};
use peer_model::https::CertificateTable;
use peer_model::https::edge::EdgeSettings;
use peer_model::https::host::HostName;
use peer_model::ids::{NodeId, ServiceId, TaskId};
use peer_model::spec::{Protocol, ProxyProtocol, Route};
use peer_routing::{RouteTable, Router, ServicePorts};
use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv4Addr};
use std::sync::{Arc, LazyLock};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, UdpSocket};
use tokio_util::sync::CancellationToken;

/// Id of the only task that [`tunnel()`] publishes.
pub const TASK: u128 = 0x7065_6572;
/// The target port on which [`TASK`] is published, for both TCP and UDP.
pub const TARGET: u16 = 80;

/// Sends `bytes` as a tunnel from a malicious member. Asserts that the tunnel connects only if its
/// header names the published target.
pub async fn tunnel(bytes: &[u8]) {
    let Some((&first, rest)) = bytes.split_first() else {
        return;
    };
    let Some(kind) = TunnelKind::from_byte(first) else {
        return;
    };

    // The replica listens on loopback ports, and the route table publishes it.
    let bind_addr = (Ipv4Addr::LOCALHOST, 0);
    let tcp = TcpListener::bind(bind_addr)
        .await
        .expect("failed to bind a loopback port");
    let udp = UdpSocket::bind(bind_addr)
        .await
        .expect("failed to bind a loopback port");
    let tcp_addr = tcp.local_addr().expect("a bound socket has an address");
    let udp_addr = udp.local_addr().expect("a bound socket has an address");

    let task = TaskId::from_u128(TASK);
    let local_targets = BTreeMap::from([
        ((task, (Protocol::Tcp, TARGET)), tcp_addr),
        ((task, (Protocol::Udp, TARGET)), udp_addr),
    ]);
    let routing = RoutingState::new();
    drop(routing.replace_table(Arc::new(RouteTable {
        local_targets: local_targets.into(),
        ..RouteTable::default()
    })));

    let (mut peer, server_side) = tokio::io::duplex(1 << 17);
    let client = async {
        // The server may reject the tunnel before all bytes are written.
        let _ = peer.write_all(rest).await;
        let _ = peer.shutdown().await;
        peer.read_u8().await.ok()
    };
    let replica_task = async {
        if let Ok((mut replica, _)) = tcp.accept().await {
            let _ = replica.read_to_end(&mut Vec::new()).await;
        }
        std::future::pending::<()>().await;
    };
    let server = tunnel::serve(routing, CancellationToken::new(), kind, server_side);
    let status = tokio::select! {
        (status, ()) = async { tokio::join!(client, server) } => status,
        () = replica_task => None,
    };

    let valid_header = tunnel::encode_header(kind, task, TARGET);
    assert_eq!(
        status == Some(0),
        bytes.starts_with(&valid_header),
        "connected: {status:?}"
    );
}

/// Asserts that a tunnel's stream returns the data of its chunks, and that it ends without an error
/// only at an empty chunk.
pub async fn chunks(bytes: &[u8]) {
    let mut expected = Vec::new();
    let mut has_end = false;
    let mut rest = bytes;
    while !has_end && let Some((header, tail)) = rest.split_first_chunk::<2>() {
        let length = usize::from(u16::from_be_bytes(*header));
        let (data, next) = tail.split_at(length.min(tail.len()));
        expected.extend_from_slice(data);
        has_end = length == 0;
        rest = next;
    }

    let mut received = Vec::new();
    let result = TunnelStream::new(bytes).read_to_end(&mut received).await;
    assert_eq!(received, expected);
    assert_eq!(result.is_ok(), has_end);
}

/// Asserts that decoding framed datagrams and encoding them again reproduces the input.
pub async fn framing(bytes: &[u8]) {
    let mut reader = bytes;
    let mut datagram = Vec::new();
    let mut encoded = Vec::new();
    while let Ok(true) = udp_framing::read_frame(&mut reader, &mut datagram).await {
        udp_framing::write_frame(&mut encoded, &datagram)
            .await
            .expect("writing to a Vec cannot fail");
    }

    assert!(bytes.starts_with(&encoded));
}

/// Asserts that the edge finds the same PROXY protocol header however the bytes are split, and the
/// same addresses as the reference decoder. Asserts that both decode what the mesh encodes.
pub fn proxy_header(bytes: &[u8]) {
    let Parsed::Complete(header) = edge_header::parse(bytes) else {
        return;
    };

    for cut in 0..header.length {
        assert_eq!(edge_header::parse(&bytes[..cut]), Parsed::Incomplete);
    }
    if let Some(reference) = reference_header(bytes) {
        assert_eq!(header, reference);
    }

    let client = header.client;
    let without_payload = edge_header::parse(&bytes[..header.length]);
    assert_eq!(without_payload, Parsed::Complete(header));

    let Some(ClientAddresses { from, to }) = client else {
        return;
    };
    for version in [ProxyProtocol::V1, ProxyProtocol::V2] {
        let encoded = proxy_protocol::encode(version, from, to);
        let length = encoded.len();
        let expected = ProxyHeader { length, client };

        assert_eq!(reference_header(&encoded).as_ref(), Some(&expected));
        assert_eq!(edge_header::parse(&encoded), Parsed::Complete(expected));
    }
}

/// Decodes a header that names a client, without the edge's parser.
fn reference_header(bytes: &[u8]) -> Option<ProxyHeader> {
    let (from, to, length) = proxy_protocol::decode(bytes)?;
    let client = Some(ClientAddresses {
        from: canonical(from),
        to: canonical(to),
    });

    Some(ProxyHeader { length, client })
}

/// Returns the routing state for [`edge()`].
fn edge_routing() -> Arc<RoutingState> {
    let routes = [
        "host=a.test,path=/api,target=1,http=allow",
        "host=a.test,path=/app,target=2,http=allow,strip-path=true",
        "host=*.a.test,target=3",
    ]
    .map(|text| Route::parse(text).expect("the route is valid"));
    let service = ServicePorts {
        routes: &routes,
        ..ServicePorts::default()
    };
    let mut router = Router::new(NodeId::from_u128(1));
    router.update(ServiceId::from_u128(1), &service, std::iter::empty());

    let routing = RoutingState::new();
    drop(routing.replace_table(router.table().clone()));
    routing.set_certificates(Arc::new(CertificateTable {
        thumbprint: Some("key".to_owned()),
        challenge_hosts: [HostName::parse("a.test").expect("the name is valid")].into(),
        ..CertificateTable::default()
    }));
    routing
}

/// Sends a request to the edge, from a trusted proxy and from a client with TLS. The lines of
/// `bytes` are its `Host`, its URL, its `X-Forwarded-For` and its `X-Forwarded-Proto`.
///
/// Asserts that a forwarded request stays within its route's host and path and within the
/// certificate, that a redirect stays within the routed hosts, and that the answer to a challenge
/// echoes only base64url.
pub fn edge(bytes: &[u8]) {
    let mut lines = bytes.split(|byte| *byte == b'\n');
    let mut next_line = || lines.next().unwrap_or_default();
    let request = Request::builder()
        .header("host", next_line())
        .uri(next_line())
        .header("x-forwarded-for", next_line())
        .header("x-forwarded-proto", next_line());
    let Ok(request) = request.body(Empty::<Bytes>::new()) else {
        return;
    };

    let proxy = EdgeClient {
        certificate_hosts: None,
        is_trusted_proxy: true,
    };
    check_request(&proxy, request.clone());

    let host = HostName::parse("a.test").expect("the name is valid");
    let browser = EdgeClient {
        certificate_hosts: Some([host].into()),
        is_trusted_proxy: false,
    };
    check_request(&browser, request);
}

/// Returns the host that a replica would read from a request, or `None` if the proxy refuses it.
fn host_for_replica(parts: &Parts) -> Option<String> {
    validate_request(parts).ok()?;

    let header = Authority::try_from(parts.headers[HOST].as_bytes()).expect("the host is valid");
    let host = parts.uri.host().unwrap_or(header.host());
    Some(host.strip_suffix('.').unwrap_or(host).to_ascii_lowercase())
}

/// Asserts the properties of [`edge()`] for one client.
fn check_request(client: &EdgeClient, request: Request<Empty<Bytes>>) {
    static ROUTING: LazyLock<Arc<RoutingState>> = LazyLock::new(edge_routing);

    let decision = EdgeRequest::new(&ROUTING, client, Ipv4Addr::LOCALHOST.into(), &request);
    let (mut parts, _) = request.into_parts();

    if let Some(served) = decision.served()
        && let Some(host) = host_for_replica(&parts)
    {
        let first_label = host.split('.').next().unwrap_or_default();
        assert_eq!(host, served.route.host.as_str().replace('*', first_label));

        if let Some(names) = &client.certificate_hosts {
            assert!(names.iter().any(|name| name.as_str() == host), "{host}");
        }
    }

    match &decision.action {
        Action::Forward(forward) => {
            decision.sanitize(&mut parts).expect("the path is valid");

            let path = parts.uri.path().to_ascii_lowercase().replace("%2e", ".");
            assert!(path.starts_with('/'), "{path}");
            assert!(path.split(['/', '\\']).all(|part| part != ".."), "{path}");
            if forward.proxy.target == 1 {
                assert_eq!(path.split('/').nth(1), Some("api"));
            }
        }
        Action::Redirect(location) => {
            // A valid URL can become too long for the parser.
            if let Ok(url) = Uri::try_from(location.as_bytes()) {
                assert!(url.host().is_some_and(|host| host.ends_with(".a.test")));
            }
        }
        Action::Challenge(answer) => {
            let token = answer.strip_suffix(".key").expect("the key is appended");
            let is_base64url = |c: char| c.is_ascii_alphanumeric() || c == '-' || c == '_';
            assert!((22..=128).contains(&token.len()));
            assert!(token.chars().all(is_base64url));
        }
        Action::ReportHealthy => assert!(decision.served().is_none()),
        Action::Refuse(refusal) => assert!(refusal.status().is_client_error()),
    }
}

/// Reads each line of `bytes` as a header. Asserts that a client cannot change its address with an
/// earlier entry, and that no spelling of a forwarding header survives from an untrusted sender.
pub fn forwarded(bytes: &[u8]) {
    let mut headers = parse_headers(bytes);
    let sender = IpAddr::from([10, 0, 0, 1]);
    let settings = EdgeSettings {
        trusted_proxies: vec!["10.0.0.0/8".parse().expect("the subnet is valid")],
        ..EdgeSettings::default()
    };

    let client = forwarded::client_address(&headers, sender, &settings);
    if !settings.is_trusted_proxy(client) {
        let mut forged = HeaderMap::new();
        forged.append(FORWARDED_FOR, HeaderValue::from_static("203.0.113.66"));
        for line in headers.get_all(FORWARDED_FOR) {
            forged.append(FORWARDED_FOR, line.clone());
        }
        assert_eq!(
            forwarded::client_address(&forged, sender, &settings),
            client
        );
    }

    remove_forged(&mut headers, false);
    for name in headers.keys() {
        // This is how CGI and PHP derive the name of a variable.
        let variable = name
            .as_str()
            .replace(|c: char| !c.is_ascii_alphanumeric(), "_");
        assert!(!variable.starts_with("x_forwarded_"), "{name}");
        assert!(
            !matches!(&*variable, "forwarded" | "x_real_ip" | "proxy"),
            "{name}"
        );
    }
}

/// Returns the valid headers among the first lines of `bytes`.
fn parse_headers(bytes: &[u8]) -> HeaderMap {
    const MAX_LINES: usize = 128;

    let mut headers = HeaderMap::new();
    for line in bytes.split(|byte| *byte == b'\n').take(MAX_LINES) {
        if let Some(colon) = line.iter().position(|byte| *byte == b':')
            && let Ok(name) = HeaderName::from_bytes(&line[..colon])
            && let Ok(value) = HeaderValue::from_bytes(&line[colon + 1..])
        {
            headers.append(name, value);
        }
    }
    headers
}

/// Sends `bytes` as the stream of a malicious worker. Asserts that the full node responds only to a
/// valid request, leaves the client's bytes unread, and reads the addresses that a worker writes.
pub async fn relay(bytes: &[u8]) {
    let mut stream = tokio::io::join(bytes, Vec::<u8>::new());
    let accepted = relay::accept(&mut stream).await;
    let (unread, response) = stream.into_inner();

    let Ok(message) = accepted else {
        assert!(response.is_empty());
        return;
    };
    let (length, rest) = bytes
        .split_first_chunk::<4>()
        .expect("a frame has a length");
    assert_eq!(unread, &rest[u32::from_be_bytes(*length) as usize..]);

    let mut worker = tokio::io::join(response.as_slice(), Vec::<u8>::new());
    let requested = relay::request(&mut worker, message).await;
    requested.expect("the response is valid");

    let (_, request) = worker.into_inner();
    let mut full_node = tokio::io::join(request.as_slice(), tokio::io::sink());
    assert_eq!(relay::accept(&mut full_node).await.ok(), Some(message));
}
