//! Tests of `peer deploy --print`. The crate `peer-compose` compares its values with Docker Compose.

use crate::support::cli::{CliCommand, peer};
use serde_json::{Value, json};

const PROJECT: &str = r#"
name: shop
services:
  web:
    build: {context: "https://ci:${KEY}@git.test/web.git", args: [KEY]}
    command: serve --key ${KEY}
    env_file: .env
    labels: ["key=${KEY}", "mistake: ${KEY}"]
    healthcheck: {test: "check ${KEY}", interval: 90s}
    logging: {options: {key: "${KEY}"}}
    deploy: {labels: {key: "${KEY}"}}
    pre_start: [{command: "migrate ${KEY}", environment: [KEY]}]
    ports: ["8080:80"]
    volumes: ["share:/share"]
    configs: [site]
volumes:
  share: {driver_opts: {o: "password=${KEY}"}}
configs:
  site: {content: "${KEY}"}
"#;

#[tokio::test]
async fn print_needs_no_cluster_and_masks_values_unless_asked() {
    let dir = tempfile::tempdir().unwrap();
    std::fs::write(dir.path().join("compose.yaml"), PROJECT).unwrap();
    std::fs::write(dir.path().join(".env"), "KEY=hunter2").unwrap();

    let print = async |args: &str| {
        let mut command = peer(dir.path());
        let output = command
            .socket(&dir.path().join("none.sock"))
            .words(args)
            .run()
            .await;
        assert_eq!(output.stderr, "");
        output.expect_success()
    };

    let masked = print("deploy --print").await;
    assert!(!masked.contains("hunter2"), "{masked}");

    let web = &serde_json::from_str::<Value>(&masked).unwrap()["services"]["web"];
    assert_eq!(web["environment"], json!({ "KEY": "***" }));
    assert_eq!(web["ports"][0]["published"], "8080");
    assert_eq!(web["healthcheck"]["interval"], "1m30s");

    let key =
        print("deploy --print --show-values --format {{.services.web.environment.KEY}}").await;
    assert_eq!(key, "hunter2\n");
}
