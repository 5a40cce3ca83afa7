//! Tests of the decisions about requests, and of the counters of routes.

use super::*;
use crate::https::challenge::CHALLENGE_PREFIX;
use crate::https::layers::hsts;
use bytes::Bytes;
use http_body_util::Full;
use hyper::header::{HOST, HeaderMap, STRICT_TRANSPORT_SECURITY};
use peer_model::https::CertificateTable;
use peer_model::https::edge::EdgeSettings;
use peer_model::ids::{NodeId, ServiceId};
use peer_model::spec::Route;
use peer_routing::{RouteTable, Router, ServicePorts};

const SENDER: [u8; 4] = [10, 0, 0, 1];
const PLAIN: EdgeClient = EdgeClient {
    certificate_hosts: None,
    is_trusted_proxy: false,
};
const PROXY: EdgeClient = EdgeClient {
    certificate_hosts: None,
    is_trusted_proxy: true,
};
const ROUTES: [&str; 7] = [
    "host=a.test,target=1,hsts=1h",
    "host=a.test,path=/api,target=2,strip-path=true,max-body=4",
    "host=a.test,path=/docs,target=3",
    "host=www.a.test,redirect=a.test",
    "host=*.b.test,target=4,http=allow",
    "host=off.test,target=5,tls=off",
    "host=old.test,redirect=off.test,tls=off",
];

/// Returns a table in which the service `web` has `routes`, and no replica.
pub fn table_of(routes: &[&str]) -> RouteTable {
    let routes: Vec<Route> = routes
        .iter()
        .map(|text| Route::parse(text).unwrap())
        .collect();
    let service = ServicePorts {
        name: "web",
        auth_services: [("sso", ServiceId::from_u128(2))].into(),
        routes: &routes,
        ..ServicePorts::default()
    };

    let mut router = Router::new(NodeId::from_u128(1));
    router.update(ServiceId::from_u128(1), &service, std::iter::empty());
    RouteTable::clone(router.table())
}

fn start_routing() -> Arc<RoutingState> {
    let mut table = table_of(&ROUTES);
    table.edge = Arc::new(EdgeSettings {
        https_port: 8_443,
        trusted_proxies: vec!["10.0.0.0/8".parse().unwrap()],
        ..EdgeSettings::default()
    });

    let routing = RoutingState::new();
    drop(routing.replace_table(Arc::new(table)));
    routing.set_certificates(Arc::new(CertificateTable {
        thumbprint: Some("thumb".to_owned()),
        challenge_hosts: [HostName::parse("www.a.test").unwrap()].into(),
        ..CertificateTable::default()
    }));
    routing
}

fn tls(certificate: &str) -> EdgeClient {
    EdgeClient {
        certificate_hosts: Some([HostName::parse(certificate).unwrap()].into()),
        is_trusted_proxy: false,
    }
}

fn get(host: &str, target: &str, headers: &[(&str, &str)]) -> Request<Full<Bytes>> {
    let mut request = Request::get(target).header(HOST, host);
    for (name, value) in headers {
        request = request.header(*name, *value);
    }
    request.body(Full::default()).unwrap()
}

fn decide(client: &EdgeClient, request: &Request<Full<Bytes>>) -> EdgeRequest {
    EdgeRequest::new(&start_routing(), client, SENDER.into(), request)
}

/// Describes the action in one line.
fn outcome(client: &EdgeClient, request: Request<Full<Bytes>>) -> String {
    let edge = decide(client, &request);
    match &edge.action {
        Action::Forward(forward) => {
            let (mut parts, _) = request.into_parts();
            edge.sanitize(&mut parts).unwrap();
            let target = parts.uri.path_and_query().unwrap();
            format!("port {} {target}", forward.proxy.target)
        }
        Action::Redirect(location) => location.to_str().unwrap().to_owned(),
        Action::Challenge(answer) => answer.clone(),
        Action::ReportHealthy => "healthy".to_owned(),
        Action::Refuse(refusal) => refusal.status().as_str().to_owned(),
    }
}

#[test]
fn https_request_is_routed_by_normalized_host_and_path() {
    for (certificate, host, target, expected) in [
        ("a.test", "A.Test.:8443", "/x//y?q", "port 1 /x//y?q"),
        ("a.test", "a.test", "/apiary", "port 1 /apiary"),
        ("a.test", "a.test", "//%61pi/v1?q=%2f", "port 2 /v1?q=%2f"),
        ("a.test", "a.test", "/api?q", "port 2 /?q"),
        ("a.test", "a.test", "//docs/x", "port 3 /docs/x"),
        ("a.test", "a.test", "https://A.test/api/x", "port 2 /x"),
        ("a.test", "a.test", "/api/%2e%2e/admin", "400"),
        ("a.test", "x.b.test", "https://a.test/", "400"),
        ("a.test", "x.b.test", "/", "421"),
        ("*.b.test", "x.b.test", "/", "port 4 /"),
        ("*.b.test", "x.y.b.test", "/", "421"),
        ("*.test", "unknown.test", "/", "404"),
        ("*.test", "off.test", "/", "404"),
        ("*.a.test", "www.a.test", "/x?q", "https://a.test/x?q"),
        ("*.a.test", "www.a.test:444", "/", "https://a.test:444/"),
    ] {
        let actual = outcome(&tls(certificate), get(host, target, &[]));
        assert_eq!(actual, expected, "{host} {target}");
    }
}

#[test]
fn unusual_path_is_forwarded_unless_it_could_belong_to_another_route() {
    for (host, target, expected) in [
        ("x.b.test", "/50%-off.pdf", "port 4 /50%-off.pdf"),
        ("a.test", "/docs/50%-off.pdf", "port 3 /docs/50%25-off.pdf"),
        ("x.b.test", "/files/.%2Fsrc", "port 4 /files/.%2Fsrc"),
        ("a.test", "/.%2Fdocs", "400"),
        ("a.test", "/%u0064ocs", "400"),
        ("x.b.test", "/files/..%2Fsrc", "400"),
        ("x.b.test", "/a%00b", "400"),
    ] {
        assert_eq!(outcome(&tls(host), get(host, target, &[])), expected);
    }
}

#[test]
fn url_is_refused_only_for_characters_that_browsers_encode() {
    let refused_after = |start: &str| -> String {
        let is_forwarded = |character: &char| {
            let target = format!("{start}{character}z");
            if target.parse::<Uri>().is_err() {
                return false;
            }
            outcome(&tls("a.test"), get("a.test", &target, &[])).starts_with("port 3 ")
        };
        ('!'..='~')
            .filter(|character| !is_forwarded(character))
            .collect()
    };

    assert_eq!(refused_after("/docs/a"), "<>`");
    assert_eq!(refused_after("/docs?a"), "\"<>");
}

#[test]
fn plain_request_is_redirected_unless_its_route_allows_it() {
    for (host, target, expected) in [
        ("a.test:8080", "/api/x?q=1", "https://a.test:8443/api/x?q=1"),
        ("www.a.test", "/x?q", "https://a.test:8443/x?q"),
        ("old.test:8080", "/x", "http://off.test:8080/x"),
        ("x.b.test", "/", "port 4 /"),
        ("off.test", "/", "port 5 /"),
        ("*.b.test", "/", "404"),
        ("[::1]:80", "/", "404"),
    ] {
        assert_eq!(outcome(&PLAIN, get(host, target, &[])), expected, "{host}");
    }
}

#[test]
fn user_in_url_is_not_taken_for_the_host() {
    let request = get("other.test", "http://off.test:secret@other.test/", &[]);
    assert!(decide(&PLAIN, &request).served().is_none());

    assert_eq!(outcome(&PLAIN, get("off.test:", "/", &[])), "port 5 /");
}

#[test]
fn server_wide_options_request_takes_the_route_of_its_host() {
    let options = |host: &str| {
        let mut request = get(host, "*", &[]);
        *request.method_mut() = hyper::Method::OPTIONS;
        outcome(&PLAIN, request)
    };

    assert_eq!(options("off.test"), "port 5 *");
    assert_eq!(options("a.test"), "https://a.test:8443");
    assert_eq!(options("unknown.test"), "404");
    assert_eq!(outcome(&PLAIN, get("off.test", "*", &[])), "400");
}

#[test]
fn forwarded_scheme_counts_only_from_a_trusted_proxy() {
    let request = |scheme: &str| get("a.test", "/", &[("x-forwarded-proto", scheme)]);

    assert_eq!(outcome(&PROXY, request("https")), "port 1 /");
    assert_eq!(outcome(&PROXY, request("http")), "https://a.test/");
    assert_eq!(outcome(&PLAIN, request("http")), "https://a.test:8443/");
    assert_eq!(outcome(&PLAIN, request("https")), "508");
}

#[test]
fn route_behind_untrusted_proxy_that_ends_tls_is_reported() {
    let routing = start_routing();
    let request = get("a.test", "/docs", &[("x-forwarded-proto", "https")]);
    assert_eq!(routing.routes().redirect_loops(), []);

    drop(EdgeRequest::new(
        &routing,
        &PLAIN,
        [192, 0, 2, 1].into(),
        &request,
    ));
    let problems = routing.routes().redirect_loops();
    assert_eq!(problems.len(), 1);
    assert!(
        problems[0].cause.starts_with("a.test/docs "),
        "{problems:?}"
    );
    assert!(problems[0].fix.contains("192.0.2.1"), "{problems:?}");

    drop(EdgeRequest::new(
        &routing,
        &tls("a.test"),
        SENDER.into(),
        &request,
    ));
    assert_eq!(routing.routes().redirect_loops(), []);
}

#[test]
fn unknown_forwarded_scheme_counts_as_absent() {
    for scheme in ["", "on", "h2"] {
        let request = get("a.test", "/", &[("x-forwarded-proto", scheme)]);
        assert_eq!(forwarded::reports_tls(request.headers()), None, "{scheme}");
    }
}

#[test]
fn challenge_is_answered_only_for_an_ordered_host_and_a_valid_token() {
    let fetch = |host: &str, token: &str| {
        let path = format!("{CHALLENGE_PREFIX}{token}");
        outcome(&PLAIN, get(host, &path, &[]))
    };

    for token in ["a-_".repeat(7) + "Z", "0".repeat(128)] {
        assert_eq!(fetch("www.a.test", &token), format!("{token}.thumb"));
        assert!(fetch("a.test", &token).starts_with("port 1 "));
    }
    for token in ["a".repeat(21), "a".repeat(129), "%3Cscript%3E".repeat(3)] {
        assert_eq!(fetch("www.a.test", &token), "404");
    }
}

#[test]
fn declared_body_above_the_limit_is_refused() {
    for (body, expected) in [("1234", "port 2 /"), ("12345", "413")] {
        let request = get("a.test", "/api", &[]).map(|_| Full::from(body));
        assert_eq!(outcome(&tls("a.test"), request), expected);
    }
}

#[test]
fn forwarding_headers_survive_only_from_a_trusted_proxy() {
    let genuine = ["forwarded", "x-forwarded-port", "x-real-ip"];
    let others = [
        "x_real_ip",
        "x-forwarded_for",
        "x.forwarded.for",
        "x-real~ip",
        "proxy",
        "x-real-name",
    ];
    let headers: Vec<(&str, &str)> = genuine
        .into_iter()
        .chain(others)
        .map(|name| (name, "1"))
        .collect();

    let remaining = |client: &EdgeClient| {
        let request = get("off.test", "/", &headers);
        let edge = decide(client, &request);
        let (mut parts, _) = request.into_parts();
        edge.sanitize(&mut parts).unwrap();

        let mut names: Vec<&str> = parts.headers.keys().map(|name| name.as_str()).collect();
        names.sort_unstable();
        names.join(" ")
    };

    assert_eq!(remaining(&PLAIN), "host x-real-name");
    assert_eq!(
        remaining(&PROXY),
        "forwarded host x-forwarded-port x-real-ip x-real-name"
    );
}

#[test]
fn client_is_the_last_forwarded_address_that_is_no_trusted_proxy() {
    for (chain, expected) in [
        ("6.6.6.6, 192.0.2.1, 10.0.0.2", "192.0.2.1"),
        ("[2001:db8::1]:5000", "2001:db8::1"),
        ("6.6.6.6, unknown", "10.0.0.1"),
    ] {
        let request = get("off.test", "/", &[("x-forwarded-for", chain)]);
        assert_eq!(decide(&PROXY, &request).client_ip.to_string(), expected);
        assert_eq!(decide(&PLAIN, &request).client_ip, IpAddr::from(SENDER));
    }
}

#[test]
fn hsts_is_sent_only_over_tls() {
    let hsts = |client: &EdgeClient| {
        let mut headers = HeaderMap::new();
        hsts::add_header(&decide(client, &get("a.test", "/", &[])), &mut headers);
        headers.remove(STRICT_TRANSPORT_SECURITY)
    };

    assert_eq!(hsts(&tls("a.test")).unwrap(), "max-age=3600");
    assert_eq!(hsts(&PLAIN), None);
}

#[test]
fn counters_survive_changes_and_end_with_their_route() {
    let routing = RoutingState::new();
    let activate = |route: &str| drop(routing.replace_table(Arc::new(table_of(&[route]))));
    let start = || EdgeRequest::new(&routing, &PLAIN, SENDER.into(), &get("a.test", "/", &[]));

    activate("host=a.test,target=1");
    let mut in_progress = start();
    activate("host=a.test,target=2,sticky=source");
    in_progress.record_status(StatusCode::OK);
    drop(in_progress);

    // This client leaves before its response.
    drop(start());
    let stats = routing.view().routes;
    assert_eq!(stats[0].responses, [0, 1, 0, 1, 0]);
    assert_eq!(stats[0].latency.count(), 2);

    activate("host=b.test,target=1");
    activate("host=a.test,target=1");
    assert_eq!(routing.view().routes[0].responses, [0; 5]);
}
