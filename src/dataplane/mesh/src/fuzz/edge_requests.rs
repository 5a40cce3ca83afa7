//! Fuzz entry points for the edge's handling of a request's host, path and forwarding headers.

use crate::http::{FORWARDED_FOR, remove_forged, validate_request};
use crate::https::forwarded;
use crate::https::request::{Action, EdgeClient, EdgeRequest};
use crate::routing::RoutingState;
use bytes::Bytes;
use http_body_util::Empty;
use hyper::header::{HOST, HeaderMap, HeaderName, HeaderValue};
use hyper::http::request::Parts;
use hyper::http::uri::Authority;
use hyper::{Request, Uri};
use peer_model::https::CertificateTable;
use peer_model::https::edge::EdgeSettings;
use peer_model::https::host::HostName;
use peer_model::ids::{NodeId, ServiceId};
use peer_model::spec::Route;
use peer_routing::{Router, ServicePorts};
use std::net::{IpAddr, Ipv4Addr};
use std::sync::{Arc, LazyLock};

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
            // Target port 1 identifies the route for `/api` in `edge_routing`.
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

/// Returns the host that a replica would read from a request, or `None` if the proxy refuses it.
fn host_for_replica(parts: &Parts) -> Option<String> {
    validate_request(parts).ok()?;

    let header = Authority::try_from(parts.headers[HOST].as_bytes()).expect("the host is valid");
    let host = parts.uri.host().unwrap_or(header.host());
    Some(host.strip_suffix('.').unwrap_or(host).to_ascii_lowercase())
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

    // `false`: the sender is not a trusted proxy.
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
