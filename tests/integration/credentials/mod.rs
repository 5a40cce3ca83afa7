//! Tests of roles, and of credentials that are limited to stacks.

mod clients;
mod commands;
mod guards;
mod routes;
mod sealed_fields;

use crate::support::cli::{CliCommand, CliHarness, Output, PEER, peer};
use crate::support::{free_port, http, wait_until};
use serde_json::json;
use std::net::SocketAddr;
use tokio::net::TcpStream;
use tokio::process::Command;

/// A project with one object of each kind. Its stack's name is `STACK`.
const PROJECT: &str = "\
services:
  web:
    image: demo/greeter:${TAG:-1}
    environment: ['MESSAGE=hello ${STACK}']
    secrets: [key]
    configs: [settings]
    volumes: ['data:/data']
    deploy:
      labels: {peer.route.web: 'host=${STACK}.example.com,target=5000,tls=off'}
      update_config: {monitor: 100ms}
secrets:
  key: {environment: STACK}
configs:
  settings: {content: 'settings of ${STACK}'}
volumes:
  data:
";

/// The limits of the usual client.
const STAGING: &str = "--stack staging --stack pr-* --route-host staging.example.com";

/// A node with the TCP API, and with the stacks `staging` and `production` of an administrator.
struct Company {
    cli: CliHarness,
    api: SocketAddr,
}

/// The holder of a credential.
struct Client<'a> {
    company: &'a Company,
    credential: String,
}

impl Company {
    async fn start() -> Self {
        let cli = CliHarness::start(PEER, 1).await;
        let api = SocketAddr::from(([127, 0, 0, 1], free_port()));
        cli.run(0, &format!("cluster settings --api {}", api.port()))
            .await;

        let ports = json!({ "HttpPort": free_port(), "HttpsPort": free_port() });
        let settings = http::post("/peer/tls/settings", &ports);
        settings.send(&cli.demo.socket(0)).await.expect_json(200);

        cli.write_file("compose.yaml", PROJECT);
        for stack in ["staging", "production"] {
            let mut deploy = cli.command(0, &format!("deploy --timeout 20s {stack}"));
            deploy.env("STACK", stack).run().await.expect_success();
        }

        wait_until("the API listens", async || TcpStream::connect(api).await).await;
        Self { cli, api }
    }

    /// Runs a command of the administrator, which must succeed.
    async fn admin(&self, args: &str) -> String {
        self.cli.run(0, args).await
    }

    /// Issues a credential with the flags of `peer cert issue`.
    async fn issue(&self, name: &str, flags: &str) -> Client<'_> {
        let issue = format!("cert issue --client {name} {flags} --out -");
        Client {
            company: self,
            credential: self.admin(&issue).await,
        }
    }

    /// Issues the credential of the pipeline for `staging`.
    async fn pipeline(&self) -> Client<'_> {
        self.issue("ci", &format!("--role deploy {STAGING}")).await
    }

    /// Returns what an administrator sees of the objects of `production`.
    async fn production(&self) -> String {
        let mut state = String::new();
        for args in [
            "service inspect production_web",
            "secret inspect production_key",
            "config inspect production_settings",
            "network ls -q --filter name=production_default",
            "stack history --format {{.Release}}:{{.State}} production",
            "env ls --stack production",
        ] {
            state += &self.admin(args).await;
        }
        state
    }
}

impl Client<'_> {
    fn command(&self, args: &str) -> Command {
        let mut command = peer(self.company.cli.dir.path());
        command
            .env("PEER_HOST", format!("tcp://{}", self.company.api))
            .env("PEER_CREDENTIAL", &self.credential)
            .env("STACK", "staging")
            .words(args);
        command
    }

    async fn try_run(&self, args: &str) -> Output {
        self.command(args).run().await
    }

    async fn run(&self, args: &str) -> String {
        self.try_run(args).await.expect_success()
    }

    /// Deploys a Compose file as `stack`.
    async fn deploy(&self, stack: &str, file: &str) -> Output {
        self.company.cli.write_file("other.yaml", file);
        self.try_run(&format!("deploy --force -f other.yaml {stack}"))
            .await
    }
}
