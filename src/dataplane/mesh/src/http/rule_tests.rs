//! Tests of the rules of routes, with real clients and replicas.

use super::hostile_tests::{read_head, send};
use super::tests::{Client, request, server};
use crate::https::request::tests::table_of;
use crate::tests::{LOCALHOST, Mesh, free_port, table, within};
use crate::{DataPlane, Guard};
use base64::prelude::{BASE64_STANDARD, Engine};
use bytes::Bytes;
use http_body_util::{BodyExt, Full};
use hyper::body::Incoming;
use hyper::header::HeaderMap;
use hyper::service::service_fn;
use hyper::{Request, Response};
use hyper_util::rt::TokioIo;
use peer_model::https::edge::EdgeSettings;
use peer_model::https::host::HostName;
use peer_model::https::maintenance::Maintenance;
use peer_model::secrets::ObjectKind;
use peer_model::spec::{Protocol, RouteFile};
use peer_model::time::WallTime;
use peer_routing::{FileContent, Frontend, RouteTable};
use std::io::Read;
use std::sync::Arc;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};

/// The output of `htpasswd` for each of its hashes. The password is `pässword:1`.
const USERS: &str = "\
uB:$2y$05$DEb.ez77H9rU3XcayQRR5.yWBGWP/LzOxHl6Xro0kmpdQ9KQoxYFW
um:$apr1$y/e0DQ86$OG/r83.8dYv.NNmshY0I./
us:{SHA}PcoIHxhUptvsl48mfbCyv35Tfsw=
u2:$5$t8nTfPR2QNDAaDYj$qOowVw.5ShRgqFB1nAq4SsYkr04c4jewCDq8cz9a8x8
u5:$6$ZPuoAOo5I0Z2bBAa$kJA671Ey9ApgpTCUnOxhqEqndVWxhhShCVlyKUrVp66HMZYqk3U9Hu6GEqJwiuiKv3NKT/800fp2wKIGhcTyJ.
";
/// A user whose password `secret` takes a quarter of a second to check.
const SLOW_USER: &str = "slow:$2y$12$WGuO4Kg8epJscLuhy1j2Xu0l3191p4EYjoZiSFrG696/l55UrttXW";

/// A data plane with routes for the host `shop`.
struct Edge {
    mesh: Mesh,
    table: RouteTable,
    version: u64,
}

struct Reply {
    status: u16,
    headers: HeaderMap,
    text: String,
}

impl Edge {
    /// Serves `routes` from the port `replica`, and their `forward-auth` from the ports `auth`.
    async fn start(routes: &[&str], replica: u16, auth: &[u16]) -> Self {
        let routes = Vec::from_iter(
            routes
                .iter()
                .map(|it| format!("host=shop,tls=off,target=80,{it}")),
        );
        let mut routes = table_of(&Vec::from_iter(routes.iter().map(String::as_str)));
        routes.edge = Arc::new(EdgeSettings {
            http_port: free_port(),
            https_port: free_port(),
            ..EdgeSettings::default()
        });

        let backends = |ports: &[u16]| table(1, ports).ports[&(Protocol::Tcp, 1)].clone();
        for served in routes.hosts.clone().iter() {
            if let Some(Frontend::Route(target)) = served.frontend() {
                routes.route_backends.insert(target, backends(&[replica]));
            }
            routes
                .route_backends
                .extend(served.auth_target.map(|it| (it, backends(auth))));
        }

        let mut edge = Self {
            mesh: Mesh::start(),
            table: routes,
            version: 0,
        };
        edge.change(|_| {}).await;
        edge
    }

    async fn change(&mut self, change: impl FnOnce(&mut RouteTable)) {
        change(&mut self.table);
        self.version += 1;
        self.mesh
            .activate(self.version, Arc::new(self.table.clone()))
            .await;
    }

    async fn set_file(&mut self, kind: ObjectKind, name: &str, content: &str) {
        let file = RouteFile {
            kind,
            name: name.to_owned(),
        };
        let content = FileContent(content.as_bytes().into());
        self.change(|table| drop(Arc::make_mut(&mut table.files).insert(file, content)))
            .await;
    }

    async fn trust_loopback(&mut self) {
        let proxies = vec![LOCALHOST.into()];
        self.change(|table| Arc::make_mut(&mut table.edge).trusted_proxies = proxies)
            .await;
    }

    fn port(&self) -> u16 {
        self.table.edge.http_port
    }

    async fn get(&self, path: &str, headers: &[(&'static str, &str)]) -> Reply {
        let mut request = request("GET", path, "");
        for (name, value) in headers {
            request.headers_mut().append(*name, value.parse().unwrap());
        }

        let (status, headers, text) = Client::connect(self.port()).await.send(request).await;
        let status = status.as_u16();
        Reply {
            status,
            headers,
            text,
        }
    }

    async fn log_in(&self, path: &str, login: &str) -> Reply {
        self.get(path, &[("authorization", &basic(login))]).await
    }

    fn refused(&self) -> Vec<(Guard, u64)> {
        self.mesh.plane.view().routes.remove(0).refused
    }
}

fn basic(login: &str) -> String {
    format!("Basic {}", BASE64_STANDARD.encode(login))
}

/// Starts a replica whose responses come from `respond`.
async fn serve(respond: fn(Request<Incoming>) -> Response<String>) -> u16 {
    let listener = TcpListener::bind((LOCALHOST, 0)).await.unwrap();
    let port = listener.local_addr().unwrap().port();

    tokio::spawn(async move {
        while let Ok((stream, _)) = listener.accept().await {
            let service = service_fn(move |request| async move { Ok::<_, !>(respond(request)) });
            let server = hyper::server::conn::http1::Builder::new();
            tokio::spawn(server.serve_connection(TokioIo::new(stream), service));
        }
    });
    port
}

#[tokio::test]
async fn allow_believes_only_a_trusted_proxy() {
    let app = server("app").await;
    let mut edge = Edge::start(&["allow=192.0.2.0/24,allow=2001:db8::1"], app.port, &[]).await;
    let claimed = [("x-forwarded-for", "192.0.2.7"), ("x-real-ip", "192.0.2.7")];

    assert_eq!(edge.get("/", &claimed).await.status, 403);
    assert_eq!(edge.get("/.peer/health", &[]).await.text, "ok\n");
    assert_eq!(edge.refused(), [(Guard::Allow, 1)]);

    edge.trust_loopback().await;
    for (chain, status) in [
        ("192.0.2.7", 200),
        ("2001:db8::1", 200),
        ("192.0.2.7, 198.51.100.1", 403),
    ] {
        assert_eq!(
            edge.get("/", &[("x-forwarded-for", chain)]).await.status,
            status,
            "{chain}"
        );
    }
}

#[tokio::test]
async fn no_spelling_of_a_guarded_path_takes_another_route() {
    let app = server("app").await;
    let routes = ["path=/admin,allow=192.0.2.1", "path=/admin/open", "path=/"];
    let edge = Edge::start(&routes, app.port, &[]).await;

    for path in
        "/admin //admin /%61dmin /x/../admin /./admin /admin/ /ADMIN /Admin/x /admin;x /;x/admin \
                 /admin%2Fx /%2Fadmin /admin%5Cx /%5Cadmin /admin. /adm%C4%B1n /admin%20 /admin%3F /%2561dmin \
                 /x/%252e%252e/admin /admin/open/..;/x /admin/open/%252e%252e/x /admin/OPEN \
                 http://shop/admin http://SHOP./admin"
            .split_whitespace()
    {
        let mut stream = TcpStream::connect((LOCALHOST, edge.port())).await.unwrap();
        let text = format!("GET {path} HTTP/1.1\r\nhost: shop\r\n\r\n");
        stream.write_all(text.as_bytes()).await.unwrap();

        let head = read_head(&mut stream).await;
        assert!(
            head.starts_with("HTTP/1.1 400") || head.starts_with("HTTP/1.1 403"),
            "{path}: {head}"
        );
    }

    for path in [
        "/",
        "/administration",
        "/admin.css",
        "/x/admin",
        "/a%2Fb;c",
        "/admin/open/X",
    ] {
        assert_eq!(edge.get(path, &[]).await.status, 200, "{path}");
    }
}

#[tokio::test]
async fn basic_auth_accepts_each_hash_and_follows_its_secret() {
    let app = server("app").await;
    let mut edge = Edge::start(&["basic-auth=users"], app.port, &[]).await;
    assert_eq!(edge.log_in("/", "uB:pässword:1").await.status, 503);

    edge.set_file(ObjectKind::Secret, "users", USERS).await;
    let anonymous = edge.get("/", &[]).await;
    assert_eq!(anonymous.status, 401);
    assert!(
        anonymous.headers["www-authenticate"]
            .as_bytes()
            .starts_with(b"Basic realm")
    );

    for user in ["uB", "um", "us", "u2", "u5"] {
        let login = basic(&format!("{user}:pässword:1"));
        let headers = [
            ("authorization", &*login),
            ("connection", "x-forwarded-user"),
        ];
        let text = edge.get("/", &headers).await.text;
        assert!(
            text.contains(&format!("x-forwarded-user: {user}\n")),
            "{text}"
        );
        assert!(!text.contains("authorization"), "{text}");

        assert_eq!(
            edge.log_in("/", &format!("{user}:pässword")).await.status,
            401
        );
    }
    assert_eq!(edge.log_in("/", "nobody:pässword:1").await.status, 401);

    edge.set_file(ObjectKind::Secret, "users", SLOW_USER).await;
    assert_eq!(edge.log_in("/", "uB:pässword:1").await.status, 401);
}

#[tokio::test]
async fn flood_of_wrong_passwords_holds_up_neither_users_nor_other_routes() {
    const FLOOD: u64 = 200;

    let app = server("app").await;
    let routes = [
        "path=/slow,basic-auth=slow",
        "path=/b,basic-auth=users",
        "path=/",
    ];
    let mut edge = Edge::start(&routes, app.port, &[]).await;
    edge.set_file(ObjectKind::Secret, "slow", SLOW_USER).await;
    edge.set_file(ObjectKind::Secret, "users", USERS).await;
    edge.trust_loopback().await;

    let mut flood = Vec::new();
    for number in 0..FLOOD {
        let login = basic(&format!("slow:{number}"));
        let text = format!("GET /slow HTTP/1.1\r\nhost: shop\r\nauthorization: {login}\r\n\r\n");
        flood.push(send(edge.port(), &text).await);
    }

    assert_eq!(edge.get("/", &[]).await.status, 200);
    assert_eq!(edge.log_in("/b", "uB:pässword:1").await.status, 200);

    // One in 64 addresses shares the flood's queue.
    let login = basic("slow:secret");
    let from = async |client| {
        edge.get(
            "/slow",
            &[("authorization", &login), ("x-forwarded-for", client)],
        )
        .await
    };
    let first_login = tokio::select! {
        reply = from("192.0.2.1") => reply,
        reply = from("192.0.2.2") => reply,
        reply = from("192.0.2.3") => reply,
    };
    assert_eq!(first_login.status, 200);
    assert_eq!(edge.log_in("/slow", "slow:secret").await.status, 200);

    assert!(edge.refused()[0].1 < FLOOD, "the flood has ended");
}

/// Approves a request with a session, and describes any other in a redirect.
fn approve_sessions(request: Request<Incoming>) -> Response<String> {
    let response = Response::builder();
    if request
        .headers()
        .get("cookie")
        .is_some_and(|it| it == "session=1")
    {
        let response = response
            .header("remote-user", "ann")
            .header("authorization", "Bearer ann")
            .header("x-other", "private");
        return response
            .header("set-cookie", "session=2")
            .body("approved".into())
            .unwrap();
    }

    let text = format!(
        "{} {} {:?}",
        request.method(),
        request.uri(),
        request.headers()
    );
    response
        .status(302)
        .header("location", "/login")
        .body(text)
        .unwrap()
}

#[tokio::test]
async fn auth_header_comes_only_from_the_approval() {
    let app = server("app").await;
    let sso = serve(approve_sessions).await;
    let rules = "forward-auth=sso:9/,auth-header=Authorization,auth-header=X-Tenant";
    let edge = Edge::start(&[rules], app.port, &[sso]).await;

    let own = [
        "authorization",
        "x-tenant",
        "x_tenant",
        "proxy-authorization",
    ];
    let mut headers = Vec::from_iter(own.map(|name| (name, "of-client")));
    let described = edge.get("/", &headers).await.text;
    assert!(described.contains(r#""proxy-authorization": "of-client""#));

    headers.push(("cookie", "session=1"));
    let received = edge.get("/", &headers).await.text;
    assert!(
        received.contains("authorization: Bearer ann\n"),
        "{received}"
    );
    assert!(!received.contains("of-client"), "{received}");
}

#[tokio::test]
async fn forward_auth_decides_and_alone_names_the_user() {
    let app = server("app").await;
    let sso = serve(approve_sessions).await;
    let guarded = "path=/app,strip-path=true,forward-auth=sso:9/check?x=1";
    let mut edge = Edge::start(&[guarded, "path=/open"], app.port, &[sso]).await;
    edge.trust_loopback().await;

    let forged = [
        "remote-user",
        "remote_groups",
        "x-auth-request-email",
        "x-forwarded-user",
    ];
    let mut headers = Vec::from_iter(forged.map(|name| (name, "forged")));
    assert!(!edge.get("/open", &headers).await.text.contains("forged"));

    let described = [
        "x-forwarded-uri",
        "x-forwarded-host",
        "x-forwarded-method",
        "x-original-url",
        "x-real-ip",
        "forwarded",
    ];
    let all = [&headers[..], &described.map(|name| (name, "forged"))].concat();
    let refused = edge.get("//app/a?b=c", &all).await;
    assert_eq!(
        (refused.status, &refused.headers["location"]),
        (302, &"/login".parse().unwrap())
    );
    assert!(!refused.text.contains("forged"), "{}", refused.text);
    for part in [
        "GET /check?x=1 ",
        r#""x-forwarded-uri": "/app/a?b=c""#,
        r#""x-forwarded-host": "shop""#,
        r#""x-forwarded-method": "GET""#,
        r#""x-forwarded-proto": "http""#,
        r#""x-real-ip": "127.0.0.1""#,
    ] {
        assert!(
            refused.text.contains(part),
            "{part} is missing in {}",
            refused.text
        );
    }

    let mut upload = request("POST", "/app/a", "body");
    headers.extend([("cookie", "session=1"), ("connection", "remote-user")]);
    for (name, value) in headers {
        upload.headers_mut().append(name, value.parse().unwrap());
    }
    let (_, headers, text) = Client::connect(edge.port()).await.send(upload).await;
    assert!(
        text.contains(" POST /a 4\n") && text.contains("remote-user: ann\n"),
        "{text}"
    );
    assert!(
        !text.contains("forged") && !text.contains("private"),
        "{text}"
    );
    assert_eq!(headers["set-cookie"], "session=2");
    assert_eq!(
        edge.mesh.plane.view().routes[1].refused,
        [(Guard::ForwardAuth, 1)]
    );
}

#[tokio::test]
async fn missing_auth_service_fails_the_request_with_the_error_page() {
    let app = server("app").await;
    let route =
        "forward-auth=sso:9/,error-page=sorry,header=X-Site: shop,header=Cache-Control: max-age=9";
    let mut edge = Edge::start(&[route], app.port, &[]).await;
    edge.set_file(ObjectKind::Config, "sorry", "<h1>Sorry</h1>")
        .await;

    let reply = edge.get("/", &[("cookie", "session=1")]).await;
    assert_eq!((reply.status, &*reply.text), (503, "<h1>Sorry</h1>"));
    assert_eq!(reply.headers["content-type"], "text/html; charset=utf-8");
    assert_eq!(reply.headers["x-site"], "shop");
    assert_eq!(reply.headers["cache-control"], "no-store");
}

#[tokio::test]
async fn replicas_own_error_stays_and_gets_the_routes_headers() {
    let app = serve(|_| {
        let response = Response::builder()
            .status(503)
            .header("cache-control", "public");
        response.body("own".into()).unwrap()
    });
    let route =
        r#"error-page=sorry,header="Cache-Control: no-cache, private",header=A: 1,header=A: 2"#;
    let mut edge = Edge::start(&[route], app.await, &[]).await;
    edge.set_file(ObjectKind::Config, "sorry", "<h1>Sorry</h1>")
        .await;

    let reply = edge.get("/", &[]).await;
    let values = |name| Vec::from_iter(reply.headers.get_all(name));
    assert_eq!(reply.text, "own");
    assert_eq!(values("cache-control"), ["no-cache, private"]);
    assert_eq!(values("a"), ["1", "2"]);
}

#[tokio::test]
async fn rate_limit_counts_each_client_and_outlasts_a_new_table() {
    let app = server("app").await;
    let mut edge = Edge::start(&["rate-limit=2/h"], app.port, &[]).await;
    for _ in 0..2 {
        assert_eq!(edge.get("/", &[]).await.status, 200);
    }

    let other = [("x-forwarded-for", "192.0.2.1")];
    assert_eq!(edge.get("/", &other).await.status, 429);
    edge.trust_loopback().await;
    assert_eq!(edge.get("/", &other).await.status, 200);

    let refused = edge.get("/", &[]).await;
    let seconds: u64 = refused.headers["retry-after"]
        .to_str()
        .unwrap()
        .parse()
        .unwrap();
    assert!(
        refused.status == 429 && (1_700..=1_800).contains(&seconds),
        "{seconds}"
    );
}

#[tokio::test]
async fn maintenance_sends_its_message_as_text_except_to_its_clients() {
    let app = server("app").await;
    let mut edge = Edge::start(&["path=/"], app.port, &[]).await;
    let maintenance = Maintenance {
        host: HostName::parse("shop").unwrap(),
        message: "<script>soon</script>".to_owned(),
        allow: vec!["192.0.2.0/24".parse().unwrap()],
        since: WallTime(0),
    };
    let hosts = [(maintenance.host.clone(), Arc::new(maintenance))];
    edge.change(|table| table.maintenance = Arc::new(hosts.into()))
        .await;
    edge.trust_loopback().await;

    let reply = edge.get("/a", &[]).await;
    assert_eq!(
        (reply.status, &*reply.text),
        (503, "<script>soon</script>\n")
    );
    assert_eq!(reply.headers["content-type"], "text/plain; charset=utf-8");
    assert_eq!(reply.headers["x-content-type-options"], "nosniff");

    assert_eq!(edge.get("/.peer/health", &[]).await.status, 200);
    assert_eq!(
        edge.get("/a", &[("x-forwarded-for", "192.0.2.1")])
            .await
            .status,
        200
    );
}

/// Responds with a text of the length in the path, and with the headers that the request names.
fn text_of_length(request: Request<Incoming>) -> Response<String> {
    let mut response = Response::builder().header("etag", "\"1\"");
    for header in request.headers().get_all("send") {
        let (name, value) = header.to_str().unwrap().split_once(": ").unwrap();
        response = response.header(name, value);
    }

    let length = request.uri().path()[1..].parse().unwrap();
    response
        .body("word ".chars().cycle().take(length).collect())
        .unwrap()
}

#[tokio::test]
async fn compress_covers_only_text_that_is_no_stream_and_not_compressed() {
    const HTML: &str = "content-type: text/html; charset=utf-8";
    let edge = Edge::start(&["compress=true"], serve(text_of_length).await, &[]).await;

    for (length, accepted, headers, expected) in [
        (2_000, "gzip, deflate, br, zstd", &[HTML][..], Some("zstd")),
        (
            900_000,
            "zstd",
            &["content-type: application/ld+json"],
            Some("zstd"),
        ),
        (900_000, "GZIP", &[HTML], Some("gzip")),
        (2_000, "zstd;q=0.5, gzip", &[HTML], Some("gzip")),
        (2_000, "gzip;q=0, br", &[HTML], None),
        (100, "gzip", &[HTML], None),
        (2_000, "gzip", &["content-type: image/png"], None),
        (2_000, "gzip", &["content-type: text/event-stream"], None),
        (
            2_000,
            "gzip",
            &["content-type: application/grpc+json"],
            None,
        ),
        (2_000, "gzip", &[HTML, "content-encoding: br"], Some("br")),
        (
            2_000,
            "gzip",
            &[HTML, "content-range: bytes 0-1999/9999"],
            None,
        ),
        (
            2_000,
            "gzip",
            &[HTML, "cache-control: public, no-transform"],
            None,
        ),
    ] {
        let mut request = Request::get(format!("/{length}")).header("host", "shop");
        for header in headers {
            request = request.header("send", *header);
        }
        let request = request.header("accept-encoding", accepted);

        let stream = TcpStream::connect((LOCALHOST, edge.port())).await.unwrap();
        let handshake = hyper::client::conn::http1::handshake(TokioIo::new(stream));
        let (mut sender, connection) = handshake.await.unwrap();
        tokio::spawn(connection);
        let response = sender.send_request(request.body(Full::<Bytes>::default()).unwrap());
        let (head, body) = response.await.unwrap().into_parts();
        let body = body.collect().await.unwrap().to_bytes();

        let coding = head
            .headers
            .get("content-encoding")
            .map(|it| it.to_str().unwrap());
        assert_eq!(coding, expected, "{accepted} {headers:?}");

        let mut text = Vec::new();
        match coding {
            Some("zstd") => text = zstd::decode_all(&body[..]).unwrap(),
            Some("gzip") => drop(
                flate2::read::GzDecoder::new(&body[..])
                    .read_to_end(&mut text)
                    .unwrap(),
            ),
            _ => {
                assert_eq!(body.len(), length);
                continue;
            }
        }
        assert!(text.len() == length && body.len() < length / 10);
        assert_eq!(head.headers["etag"], "W/\"1\"");
        assert_eq!(head.headers["vary"], "Accept-Encoding");
    }
}

#[tokio::test]
async fn compressed_page_arrives_in_parts_and_a_broken_one_does_not_end() {
    let listener = TcpListener::bind((LOCALHOST, 0)).await.unwrap();
    let edge = Edge::start(
        &["compress=true"],
        listener.local_addr().unwrap().port(),
        &[],
    )
    .await;
    let text = "GET / HTTP/1.1\r\nhost: shop\r\naccept-encoding: gzip\r\n\r\n";
    let mut client = send(edge.port(), text).await;

    let (mut replica, _) = listener.accept().await.unwrap();
    read_head(&mut replica).await;
    let start = "HTTP/1.1 200 OK\r\ncontent-type: text/html\r\ntransfer-encoding: chunked\r\n\r\n\
                 5\r\nfirst\r\n";
    replica.write_all(start.as_bytes()).await.unwrap();

    // A flush of gzip ends with these bytes.
    read_head(&mut client).await;
    let mut received = Vec::new();
    while !received.ends_with(b"\0\0\xff\xff\r\n") {
        received.push(within("the first part", client.read_u8()).await.unwrap());
    }

    drop(replica);
    let mut rest = Vec::new();
    let _ = within("the end", client.read_to_end(&mut rest)).await;
    assert_eq!(rest, b"");
}
