//! The credential as one string, the addresses of the API, and the dashboard of a client.

use super::{Company, STAGING};
use crate::support::cli::{CliCommand, RunningCommand};
use crate::support::http;
use crate::support::{TIMEOUT, free_port, wait_until};
use serde_json::json;
use std::net::SocketAddr;
use std::process::Stdio;
use tokio::net::{TcpListener, TcpStream};
use tokio::time::timeout;

#[tokio::test(flavor = "multi_thread")]
async fn credential_survives_copying_and_names_its_damage() {
    let company = Company::start().await;
    let mut ci = company.pipeline().await;
    let clean = ci.credential.trim().to_owned();

    let (start, end) = clean.split_at(70);
    for copied in [format!("\"{clean}\"\r\n"), format!(" {start}\n{end}")] {
        ci.credential = copied;
        assert_eq!(ci.run("stack ls -q").await, "staging\n");
    }

    for (damaged, expected) in [
        ("", "PEER_CREDENTIAL is empty"),
        (end, "PEER_CREDENTIAL does not start with"),
        (
            &clean[..clean.len() - 9],
            "PEER_CREDENTIAL is incomplete or damaged",
        ),
    ] {
        ci.credential = damaged.to_owned();
        let error = ci.try_run("stack ls").await.expect_failure();
        assert!(
            error.contains(expected) && !error.contains(&end[..20]),
            "{error}"
        );
    }
    company.cli.demo.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn issue_refuses_a_scope_that_means_nothing_and_ls_shows_the_others() {
    let company = Company::start().await;
    for (flags, expected) in [
        ("--stack staging", "--role"),
        ("--role admin --stack staging", "--stack"),
        ("--role read --port 80", "--port"),
        ("--role deploy --stack a/b", "--stack"),
        ("--role deploy --route-host *", "--route-host"),
        ("--role deploy --port 0", "--port"),
        ("--role deploy --expires 0", "--expires"),
    ] {
        let issue = format!("cert issue --client ci --out - {flags}");
        company.cli.try_run(0, &issue).await.expect_error(expected);
    }

    company.pipeline().await;
    assert_eq!(
        company.admin("cert ls --format {{.Role}}:{{.Scope}}").await,
        "deploy:stacks=staging,pr-* hosts=staging.example.com\n"
    );
    company.cli.demo.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn revocation_and_expiry_end_open_streams() {
    let company = Company::start().await;
    let revoked = company.issue("bob", "--role debug --stack staging").await;
    let expiring = company
        .issue("ann", "--role debug --stack staging --expires 5s")
        .await;

    let follow = "service logs --follow staging_web";
    let mut streams = [&revoked, &expiring]
        .map(|it| RunningCommand::spawn(it.command(follow).stderr(Stdio::piped())));
    for stream in &mut streams {
        stream.wait_for_line("a line of the log", |_| true).await;
    }

    company.admin("cert revoke bob").await;
    for (stream, reason) in streams.into_iter().zip(["revoked", "expired"]) {
        let output = timeout(TIMEOUT, stream.child.wait_with_output())
            .await
            .unwrap()
            .unwrap();
        let error = String::from_utf8_lossy(&output.stderr);
        assert!(error.contains(reason), "{error}");
    }
    company.cli.demo.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn client_skips_addresses_that_refuse_or_do_not_respond() {
    let company = Company::start().await;
    let ci = company.pipeline().await;
    let silent = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let dead = format!(
        "tcp://127.0.0.1:{},tcp://{}",
        free_port(),
        silent.local_addr().unwrap()
    );

    let mut deploy = ci.command("deploy staging");
    deploy
        .env("PEER_HOST", format!("{dead}, tcp://{}", company.api))
        .env("TAG", "2");
    deploy.run().await.expect_success();

    company.admin("cluster settings --api off").await;
    wait_until("the API is closed", async || {
        TcpStream::connect(company.api).await.is_err()
    })
    .await;
    ci.try_run("stack ls")
        .await
        .expect_error("peer cluster settings --api on");
    company.cli.demo.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn opened_dashboard_shows_and_allows_what_the_client_may() {
    let company = Company::start().await;
    let id = async |name: &str| {
        let id = company
            .admin(&format!("service inspect --format {{{{.ID}}}} {name}"))
            .await;
        id.trim().to_owned()
    };
    let own = id("staging_web").await;
    let foreign = id("production_web").await;

    for (role, logs_status, action_status) in [("read", 403, 403), ("deploy", 200, 200)] {
        let limits = if role == "deploy" {
            STAGING
        } else {
            "--stack staging"
        };
        let client = company
            .issue(role, &format!("--role {role} {limits}"))
            .await;
        let mut open =
            RunningCommand::spawn(client.command("dashboard --open").env("BROWSER", "true"));
        let link = open.wait_for_line("the link", |_| true).await;
        let (addr, token) = link
            .trim_start_matches("http://")
            .split_once("/#token=")
            .unwrap();
        let addr: SocketAddr = addr.parse().unwrap();

        assert_eq!(http::get("/stream").send(addr).await.status, 401);
        let viewer = http::get("/viewer").token(token).send(addr).await.body;
        assert!(viewer.contains(&format!("\"{role}\"")), "{viewer}");

        let mut stream = http::get("/stream").token(token).stream(addr).await;
        let mut state = String::new();
        while !state.contains("staging_web") {
            state += &stream.next_line().await.unwrap();
        }
        assert!(!state.contains("production"), "{state}");

        let logs = http::get(&format!("/logs/services/{own}?search=a"))
            .token(token)
            .stream(addr)
            .await;
        assert_eq!(logs.status, logs_status, "{role}");

        let scale = |id: &str| {
            http::post(
                "/actions",
                &json!({ "action": "scale", "service": id, "replicas": 0 }),
            )
            .token(token)
        };
        let response = scale(&own).send(addr).await;
        assert_eq!(response.status, action_status, "{role}: {response:?}");
        assert!(scale(&foreign).send(addr).await.status >= 400);
    }

    let audit = company
        .admin("audit --format {{.Client}}:{{.Action}}:{{.Object}}")
        .await;
    assert!(
        audit.contains("deploy:service.update:staging_web"),
        "{audit}"
    );
    company.cli.demo.shutdown().await;
}
