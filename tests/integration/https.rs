//! Tests of routes and added certificates, with real agents on the built-in engine.

use crate::cluster_backup::{new_key, run_all};
use crate::support::agent_process::AgentProcess;
use crate::support::cli::{CliCommand, Output};
use crate::support::http::{self, Connection, Response};
use crate::support::tls::Credentials;
use crate::support::{address, free_port, wait_until};
use peer_identity::certs::{issue_server, new_ca};
use peer_io_util::clock::Clock;
use peer_model::ids::CommandId;
use serde_json::{Value, json};
use std::net::SocketAddr;
use std::path::Path;
use std::time::Duration;
use tokio::net::TcpStream;

const HOST: &str = "app.example.com";
const REQUEST_INTERVAL: Duration = Duration::from_millis(5);

/// A site with a certificate from a CA of its own.
struct Site {
    http_port: u16,
    https_port: u16,
    /// The CA, and the site's certificate. The edge requests no certificate from a client.
    credentials: Credentials,
}

impl Site {
    fn new() -> Self {
        let now = Clock::new().now().wall;
        let ca = new_ca(None, now).unwrap();
        let issued = issue_server(Some(&ca), vec![HOST.to_owned()], now).unwrap();

        let http_port = free_port();
        let mut other_ports = std::iter::repeat_with(free_port);
        Self {
            http_port,
            https_port: other_ports.find(|port| *port != http_port).unwrap(),
            credentials: Credentials {
                ca: ca.cert_pem,
                cert: issued.chain_pem,
                key: issued.key_pem,
            },
        }
    }

    async fn get_over_http(&self, node: usize) -> anyhow::Result<Response> {
        let stream = TcpStream::connect((address(node), self.http_port)).await?;
        let mut connection = Connection::over(stream, HOST).await?;
        connection.send(http::get("/")).await
    }

    async fn get_over_https(&self, node: usize) -> anyhow::Result<Response> {
        let addr = SocketAddr::new(address(node), self.https_port);
        let stream = self.credentials.connect(addr, HOST).await?;
        let mut connection = Connection::over(stream, HOST).await?;
        connection.send(http::get("/")).await
    }

    /// Waits until node 1 serves this greeting over plain HTTP.
    async fn wait_for_greeting(&self, greeting: &str) {
        wait_until(&format!("the site says {greeting}"), async || {
            let response = self.get_over_http(1).await?;
            anyhow::ensure!(response.body.contains(greeting), "{response:?}");
            anyhow::Ok(())
        })
        .await;
    }

    async fn wait_until_served_by(&self, node: usize) {
        wait_until(&format!("node{node} serves the site"), async || {
            let plain = self.get_over_http(node).await?;
            let secure = self.get_over_https(node).await?;

            for response in [plain, secure] {
                let is_greeting = response.status == 200 && response.body.contains("Routed");
                anyhow::ensure!(is_greeting, "{response:?}");
            }
            anyhow::Ok(())
        })
        .await;
    }
}

async fn wait_for_route_state(agent: &AgentProcess, state: &str) -> Value {
    wait_until(&format!("the route is {state}"), async || {
        let routes = agent.get("/peer/routes").await;
        if routes[0]["State"] == state {
            Ok(routes[0].clone())
        } else {
            Err(routes)
        }
    })
    .await
}

/// Creates the service with the route, and returns the response.
async fn create_service(agent: &AgentProcess) -> Value {
    let spec = json!({
        "Name": "web",
        "Labels": {"peer.route.web": format!("host={HOST},target=5000,tls=custom,http=allow")},
        "TaskTemplate": {"ContainerSpec": {"Image": "demo/greeter:1", "Env": ["GREETING=Routed"]}},
    });

    let response = http::post("/services/create", &spec).send(&agent.socket);
    response.await.expect_json(201)
}

#[tokio::test(flavor = "multi_thread")]
async fn route_with_added_certificate_is_served_by_every_node_and_restored_from_backup() {
    let old = tempfile::tempdir().unwrap();
    let new = tempfile::tempdir().unwrap();
    let first = AgentProcess::start(old.path(), 1, "").await;

    let join = format!("--join {} --token", first.join_addr().await);
    let args = format!("{join} {}", first.join_token().await);
    let second = AgentProcess::start(old.path(), 2, &args).await;
    let args = format!("{join} {}", first.worker_token().await);
    let worker = AgentProcess::start(old.path(), 3, &args).await;
    first.wait_for_ready_nodes(3).await;

    let site = Site::new();
    let ports = json!({ "HttpPort": site.http_port, "HttpsPort": site.https_port });
    let response = http::post("/peer/tls/settings", &ports).send(&first.socket);
    response.await.expect_json(200);

    // Both the write and the list name the missing step.
    let created = create_service(&first).await;
    assert!(created["Warnings"].to_string().contains("peer tls add"));
    let route = wait_for_route_state(&first, "no-certificate").await;
    assert!(route["Error"].to_string().contains("peer tls add"));

    // A request id applies once, so the same id with another name is refused.
    let body = json!({ "Chain": site.credentials.cert, "Key": site.credentials.key });
    let id = CommandId::from_u128(1).to_string();
    for (name, status) in [("own", 200), ("own", 200), ("other", 409)] {
        let path = format!("/peer/tls/certificates/{name}");
        let request = http::request("PUT", &path, Some(&body)).header("peer-request-id", &id);
        request.send(&first.socket).await.expect_json(status);
    }

    let route = wait_for_route_state(&second, "ready").await;
    assert_eq!(route["Replicas"], 1);
    for node in 1..=3 {
        site.wait_until_served_by(node).await;
    }

    let certificates = first.get("/peer/tls/certificates").await;
    assert_eq!(certificates[0]["Hosts"], json!([HOST]));
    assert_eq!(certificates[0]["State"], "valid");
    let settings = first.get("/peer/tls/settings").await;

    let recipient = new_key(new.path(), "key").to_public();
    let file = new.path().join("backup.age");
    let backup = format!(
        "cluster backup -o {} --recipient {recipient}",
        file.display()
    );
    run_all(&first, &[&backup]).await;
    drop((first, second, worker));

    // The new node has another address, so no process of the old cluster can respond for it.
    let restore = "--restore backup.age --restore-identity key";
    let restored = AgentProcess::start(new.path(), 4, restore).await;
    site.wait_until_served_by(4).await;
    assert_eq!(restored.get("/peer/tls/certificates").await, certificates);
    assert_eq!(restored.get("/peer/tls/settings").await, settings);
}

/// Starts a cluster of one node that serves its routes on the ports of `site`.
async fn start_single_node(dir: &Path, site: &Site) -> AgentProcess {
    let agent = AgentProcess::start(dir, 1, "").await;
    agent.wait_for_ready_nodes(1).await;

    let ports = json!({ "HttpPort": site.http_port, "HttpsPort": site.https_port });
    let response = http::post("/peer/tls/settings", &ports).send(&agent.socket);
    response.await.expect_json(200);
    agent
}

/// Returns a service of a Compose file that runs the greeter with this tag.
fn stack_service(tag: &str, greeting: &str, has_route: bool) -> Value {
    // A broken image must fail within the monitor period, also on a busy machine.
    let monitor = if tag == "bad" { "30s" } else { "100ms" };
    let mut service = json!({
        "image": format!("demo/greeter:{tag}"),
        "environment": {"GREETING": greeting},
        "deploy": {
            "restart_policy": {"max_attempts": 1, "delay": "10ms"},
            "update_config": {"monitor": monitor},
        },
    });

    if has_route {
        let route = format!("host={HOST},target=5000,tls=off");
        service["deploy"]["labels"] = json!({"peer.route.web": route});
    }
    service
}

async fn deploy_stack(agent: &AgentProcess, dir: &Path, services: Value) -> Output {
    let file = dir.join("stack.yml");
    std::fs::write(&file, json!({ "services": services }).to_string()).unwrap();

    let line = format!("stack deploy --prune -c {} shop", file.display());
    agent.peer(&line).run().await
}

/// Requests the site from node 1 until `deploy` ends. Panics if a request fails.
async fn serve_during(site: &Site, deploy: impl Future<Output = Output>) -> Output {
    let requests = async {
        loop {
            let response = site.get_over_http(1).await.unwrap();
            assert_eq!(response.status, 200, "{response:?}");
            tokio::time::sleep(REQUEST_INTERVAL).await;
        }
    };

    tokio::select! {
        output = deploy => output,
        output = requests => output,
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn route_moves_only_to_a_service_that_works_and_fails_no_request() {
    let dir = tempfile::tempdir().unwrap();
    let site = Site::new();
    let agent = start_single_node(dir.path(), &site).await;

    let services = json!({"blue": stack_service("1", "Blue", true)});
    let output = deploy_stack(&agent, dir.path(), services).await;
    output.expect_success();
    site.wait_for_greeting("Blue").await;

    let services = json!({
        "blue": stack_service("1", "Blue", false),
        "green": stack_service("bad", "Green", true),
    });
    let output = serve_during(&site, deploy_stack(&agent, dir.path(), services)).await;
    output.expect_error("shop_green");
    site.wait_for_greeting("Blue").await;

    // This deploy also prunes the old service.
    let services = json!({"green": stack_service("2", "Green", true)});
    let output = serve_during(&site, deploy_stack(&agent, dir.path(), services)).await;
    assert!(!output.stderr.contains("also has"), "{output:?}");
    output.expect_success();
    site.wait_for_greeting("Green").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn doctor_reports_a_target_that_lacks_the_protocol_of_its_route() {
    let dir = tempfile::tempdir().unwrap();
    let site = Site::new();
    let agent = start_single_node(dir.path(), &site).await;

    for (protocol, is_reported) in [("http", false), ("h2c", true)] {
        let route = format!("host=*.example.com,target=5000,tls=off,protocol={protocol}");
        let mut service = stack_service("1", "Hello", false);
        service["deploy"]["labels"] = json!({"peer.route.web": route});
        let output = deploy_stack(&agent, dir.path(), json!({ "web": service })).await;
        output.expect_success();

        let findings = agent.get("/peer/doctor").await["Findings"].to_string();
        let is_found = findings.contains("leads to port 5000 of service shop_web");
        assert_eq!(is_found, is_reported, "{findings}");
    }
}
