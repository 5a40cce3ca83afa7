//! Tests of routes and their labels.

use super::*;
use crate::limits::MAX_ROUTE_TARGETS;
use crate::limits::MAX_ROUTES_PER_SERVICE;
use crate::spec::{parse, parse_with_warnings};
use proptest::prelude::*;
use serde_json::{Value, json};
use std::collections::BTreeSet;

fn service(labels: Value) -> Value {
    json!({"Name": "web", "Labels": labels, "TaskTemplate": {"ContainerSpec": {"Image": "shop"}}})
}

fn routed_service() -> Value {
    service(json!({"peer.route.web": "host=a.com,target=80"}))
}

fn error_of(spec: &Value) -> String {
    parse(&spec.to_string()).unwrap_err().to_string()
}

#[test]
fn route_with_only_host_and_target_has_defaults() {
    let expected = Route {
        name: "app.example.com".to_owned(),
        host: HostName::parse("app.example.com").unwrap(),
        path: "/".to_owned(),
        action: RouteAction::Proxy(ProxyRoute {
            target: 8080,
            options: PortOptions::parse("protocol=http").unwrap(),
            strip_path: false,
            max_body: None,
        }),
        tls: TlsMode::Auto,
        http: PlainHttp::Redirect,
        hsts: None,
        rules: Default::default(),
    };

    let route = Route::parse("target=8080, host=App.Example.com").unwrap();
    assert_eq!(route, expected);
    assert_eq!(route.to_string(), "host=app.example.com,target=8080");
}

#[test]
fn route_with_all_options_is_formatted_in_normal_form() {
    let route = Route::parse(
        "hsts=1h,http=allow,tls=custom,max-body=1k,strip-path=true,preview=true,prefer=local,\
         sticky=source,protocol=h2c,target=50051,path=//%61pi/,host=*.a.com",
    );

    assert_eq!(
        route.unwrap().to_string(),
        "host=*.a.com,path=/api,target=50051,protocol=h2c,sticky=source,prefer=local,\
         preview=true,strip-path=true,max-body=1024,tls=custom,http=allow,hsts=1h0m0s"
    );
}

#[test]
fn route_without_tls_allows_plain_http() {
    let route = Route::parse("host=a.com,redirect=b.com,tls=off").unwrap();

    assert_eq!(route.http, PlainHttp::Allow);
    assert_eq!(route.proxy(), None);
}

#[test]
fn host_with_underscore_is_refused_only_if_its_certificate_would_be_ordered() {
    for text in [
        "host=a_b.com,target=1,tls=off",
        "host=*.a_b.com,target=1,tls=custom",
        "host=a.com,redirect=a_b.com",
    ] {
        assert_eq!(Route::parse(text).unwrap().to_string(), text);
    }

    let error = Route::parse("host=a_b.com,target=1").unwrap_err();
    assert!(error.to_string().contains("tls=custom"), "{error}");
}

#[test]
fn invalid_route_reports_specific_error() {
    let long_path = format!("host=a.com,target=1,path=/{}", "a".repeat(256));
    let long_text = "x".repeat(20_000);

    for (text, expected) in [
        ("", "host is missing"),
        ("a.com", "expected key=value"),
        ("host=a.com", "target is missing"),
        ("host=a.com,host=b.com", "host is given twice"),
        ("host=a.com,port=80", "unknown option \"port\""),
        ("host=a.com,target=1,add-prefix=/v2", "route to a proxy"),
        ("host=a.com,target=1,listen=10.0.0.1", "route to a proxy"),
        ("host=a.com,target=1,protocol=https", "publish its TLS port"),
        ("host=https://a.com,target=1", "not a URL"),
        ("host=a.com,target=0", "1 to 65535"),
        ("host=a.com,target=1,path=api", "must start with /"),
        ("host=a.com,target=1,path=/a/..", "segments . and .."),
        ("host=a.com,target=1,path=/a/*", "no wildcards"),
        ("host=a.com,target=1,protocol=tcp", "http or h2c"),
        ("host=a.com,target=1,sticky=cookie", "source or none"),
        ("host=a.com,target=1,strip-path=yes", "true or false"),
        ("host=a.com,target=1,max-body=0", "remove the option"),
        ("host=a.com,target=1,max-body=big", "such as 64m"),
        ("host=a.com,target=1,hsts=365d", "a year is 8760h"),
        ("host=a.com,target=1,hsts=1ms", "whole seconds"),
        ("host=a.com,target=1,tls=on", "auto, custom or off"),
        ("host=a.com,target=1,http=deny", "redirect or allow"),
        ("host=a.com,target=1,tls=off,hsts=1h", "hsts requires"),
        ("host=a.com,target=1,tls=off,http=redirect", "requires"),
        ("host=a.com,target=1,redirect=b.com", "target cannot"),
        ("host=a.com,redirect=A.com", "redirect to itself"),
        ("host=a.com,redirect=*.b.com", "not a wildcard"),
        (long_path.as_str(), "at most 256 bytes"),
        (long_text.as_str(), "more than the 16384"),
    ] {
        let error = Route::parse(text).unwrap_err().to_string();
        assert!(error.contains(expected), "{text}: {error}");
    }
}

#[test]
fn address_selects_route_and_names_its_label() {
    let route = Route::parse("host=a.com,path=/api,target=80").unwrap();

    assert_eq!(route.label_key(), "peer.route.a.com/api");
    assert_eq!("A.com/api/".parse(), Ok(route.address()));
    assert_ne!("a.com".parse(), Ok(route.address()));

    let error = "https://a.com".parse::<RouteAddress>().unwrap_err();
    assert!(error.to_string().contains("not a URL"), "{error}");
}

#[test]
fn spec_has_routes_of_its_labels() {
    let mut json = service(json!({
        "peer.route.web": "host=a.com,target=80",
        "peer.route.api": "host=a.com,path=/api,target=81",
        "peer.route.www": "host=www.a.com,redirect=a.com",
        "peer.router": "not a route",
    }));
    json["EndpointSpec"] = json!({"Mode": "dnsrr"});

    let (spec, warnings) = parse_with_warnings(&json.to_string()).unwrap();
    let names: Vec<&str> = spec.routes.iter().map(|r| r.name.as_str()).collect();
    assert_eq!(names, ["api", "web", "www"]);
    assert_eq!(spec.route_targets(), BTreeSet::from([80, 81]));
    assert!(warnings.is_empty());
}

#[test]
fn route_change_needs_no_replacement() {
    let old = parse(&service(json!({})).to_string()).unwrap();
    let new = parse(&routed_service().to_string()).unwrap();

    assert!(!new.needs_replacement(&old));
}

#[test]
fn spec_with_invalid_or_duplicate_route_is_refused() {
    let unnamed = service(json!({"peer.route.": "host=a.com,target=80"}));
    assert!(error_of(&unnamed).contains("expected peer.route.NAME"));

    let duplicate = service(json!({
        "peer.route.a": "host=a.com,path=/api/,target=80",
        "peer.route.b": "host=A.com,path=/api,redirect=b.com",
    }));
    assert_eq!(
        error_of(&duplicate),
        "Labels.peer.route.b: the label peer.route.a has a route for a.com/api too: \
         remove one of them"
    );
}

#[test]
fn route_on_job_or_host_network_is_refused() {
    let mut job = routed_service();
    job["Mode"] = json!({"GlobalJob": {}});
    assert!(error_of(&job).contains("a job ends"));

    let mut on_host = routed_service();
    on_host["TaskTemplate"]["Networks"] = json!([{"Target": "host"}]);
    assert!(error_of(&on_host).contains("host network"));
}

#[test]
fn routes_and_targets_are_accepted_at_their_limits_and_refused_above() {
    let with_routes = |routes: usize, targets: usize| {
        let label = |n: usize| {
            let route = format!("host=h{n}.com,target={}", n % targets + 1);
            (format!("peer.route.{n}"), route)
        };
        service((0..routes).map(label).collect())
    };

    let largest = with_routes(MAX_ROUTES_PER_SERVICE, MAX_ROUTE_TARGETS);
    assert!(parse(&largest.to_string()).is_ok());

    let many_routes = with_routes(MAX_ROUTES_PER_SERVICE + 1, 1);
    assert!(error_of(&many_routes).contains("routes allowed"));

    let many_targets = with_routes(100, MAX_ROUTE_TARGETS + 1);
    assert!(error_of(&many_targets).contains("targets allowed"));
}

proptest! {
    #[test]
    fn arbitrary_text_never_panics(text in "(host=|path=/|,|.){0,40}") {
        let _ = Route::parse(&text);
        let _ = text.parse::<RouteAddress>();
    }

    #[test]
    fn formatted_route_round_trips(
        address in "host=(\\*\\.)?[aB]\\.com(,path=(/[aé=;]{0,2}){1,3})?",
        proxy in ",target=[1-9](,protocol=h2c)?(,sticky=source)?(,max-body=[1-9]\\.5[kt])?",
        is_redirect: bool,
        tls in ",tls=off|(,tls=custom)?(,http=allow)?(,hsts=[0-9]{1,4}[smh])?",
    ) {
        let action = if is_redirect { ",redirect=c.com" } else { proxy.as_str() };
        let route = Route::parse(&format!("{address}{action}{tls}")).unwrap();

        let parsed = Route::from_label(&route.label_key(), &route.to_string());
        prop_assert_eq!(parsed, Ok(Some(route)));
    }
}

#[test]
fn rules_survive_formatting_in_every_way_of_quoting() {
    let expected = "host=a.test,target=1,allow=10.0.0.0/8,allow=2001:db8::1/128,rate-limit=5/m,\
                    basic-auth=users,forward-auth=sso:9/,auth-header=X-A,auth-header=X-B,\
                    error-page=sorry,compress=true,\
                    header=\"Clear: \"\"a\"\", b=c\",header=Alt-Svc: h3=\":443\"";

    for header in [
        r#"header="Clear: ""a"", b=c""#,
        r#" "header=Clear:""a"", b=c" "#,
    ] {
        let text = format!(
            "host=a.test, target=1, compress=true, {header},header=Alt-Svc: h3=\":443\", \
             allow=10.1.2.3/8,\n allow=2001:db8::1, rate-limit=5/m, basic-auth=users, \
             forward-auth=sso:9, auth-header=X-A, error-page=sorry, auth-header=X-B,"
        );
        let route = Route::parse(&text).unwrap();

        assert_eq!(route.to_string(), expected);
        assert_eq!(Route::parse(expected).unwrap(), route);
        assert_eq!(route.rules.headers[0].value, r#""a", b=c"#);
    }
}

#[test]
fn invalid_rule_names_its_cause() {
    for (option, expected) in [
        ("allow=office", "expected an IP address"),
        ("allow=10.0.0.1,10.0.0.2", "allow=A,allow=B"),
        ("rate-limit=0/m", "such as 5/m"),
        ("rate-limit=5", "such as 5/m"),
        ("basic-auth=ann:hunter2", "takes the name"),
        ("basic-auth=a,basic-auth=b", "basic-auth"),
        ("forward-auth=http://sso:9/", "without a scheme"),
        ("auth-header=X-A", "needs forward-auth"),
        (
            "forward-auth=sso:9,auth-header=X-A: 1",
            "name of one header",
        ),
        ("forward-auth=sso:9,auth-header=Host", "sets this header"),
        ("compress=gzip", "true or false"),
        ("header=A", "NAME: VALUE"),
        ("header=A: 1\r\nB: 2", "on one line"),
        ("header=Content-Length: 1", "sets this header itself"),
        ("header=Cache-Control: public, max-age=1", "header=\"NAME"),
        ("header=\"A: 1, 2", "not closed"),
    ] {
        let error = Route::parse(&format!("host=a.test,target=1,{option}"))
            .unwrap_err()
            .to_string();
        assert!(
            error.contains(expected) && !error.contains("hunter2"),
            "{option}: {error}"
        );
    }
}

#[test]
fn guarded_route_beside_another_way_to_its_target_is_refused() {
    let error_with = |guarded: &str, other: &str, published: u16| {
        let spec = serde_json::json!({
            "Name": "web",
            "Labels": {
                "peer.canary": "10%",
                "peer.route.a": format!("host=a.test,target=80,allow=10.0.0.1,{guarded}"),
                "peer.route.b": other,
            },
            "TaskTemplate": {"ContainerSpec": {"Image": "nginx"}},
            "EndpointSpec": {"Ports": [{"TargetPort": published, "PublishedPort": 8080}]},
        });
        crate::spec::parse(&spec.to_string())
            .err()
            .map(|error| error.reason)
    };

    assert_eq!(error_with("path=/admin", "host=a.test,target=80", 81), None);
    assert_eq!(
        error_with("path=/", "host=a.test,path=/hook,target=80", 81),
        None
    );
    for (guarded, other, published, expected) in [
        ("path=/", "host=b.test,target=81", 80, "also publishes"),
        (
            "path=/",
            "host=b.test,target=80,preview=true,rate-limit=9/s",
            81,
            "b.test reaches",
        ),
        (
            "path=/",
            "host=a.test,path=/x,strip-path=true,target=80",
            81,
            "a.test/x reaches",
        ),
        (
            "path=/x,strip-path=true",
            "host=a.test,target=80",
            81,
            "a.test reaches",
        ),
    ] {
        let error = error_with(guarded, other, published).unwrap_or_default();
        assert!(error.contains(expected), "{guarded} {other}: {error}");
    }
}
