//! Tests of the sources of registry credentials.

use crate::support::cli::{CliCommand, CliHarness, PEER};
use base64::Engine;
use base64::engine::general_purpose::URL_SAFE;
use serde_json::{Value, json};
use std::fs::Permissions;
use std::os::unix::fs::PermissionsExt;

const HELPER: &str = r#"#!/bin/sh
case "$1 $(cat)" in
    'get https://index.docker.io/v1/') echo '{"Username": "hub", "Secret": "a"}';;
    'get token.example') echo '{"Username": "<token>", "Secret": "b"}';;
    'get locked.example') echo 'the keychain is locked'; exit 1;;
    *) echo 'credentials not found in native keychain'; exit 1;;
esac
"#;

/// Returns the credentials that the cluster has for the service `name`, or null.
async fn credentials_of(cli: &CliHarness, name: String) -> Value {
    let header = cli.demo.query(0, move |core| {
        let query = core.query();
        let mut services = query.services().into_iter();
        let view = services.find(|view| view.service.name == name)?;
        query.registry_auth(view.service.id, view.service.current)
    });

    let Some(header) = header.await else {
        return Value::Null;
    };
    serde_json::from_slice(&URL_SAFE.decode(header).unwrap()).unwrap()
}

#[tokio::test(flavor = "multi_thread")]
async fn credentials_come_from_the_variable_and_then_from_the_helper() {
    let cli = CliHarness::start(PEER, 1).await;
    let dir = cli.dir.path();
    cli.write_file("config.json", r#"{"credsStore": "test"}"#);
    cli.write_file("docker-credential-test", HELPER);
    let executable = Permissions::from_mode(0o755);
    std::fs::set_permissions(dir.join("docker-credential-test"), executable).unwrap();

    // The value is `ci:c` in base64.
    let variable = json!({ "auths": { "ci.example": { "auth": "Y2k6Yw==" } } });
    let path = format!("{}:{}", dir.display(), std::env::var("PATH").unwrap());

    for (name, image, field, expected, message) in [
        ("a", "app", "username", Some("hub"), ""),
        ("b", "token.example/app", "identitytoken", Some("b"), ""),
        ("c", "ci.example/app", "password", Some("c"), ""),
        ("d", "other.example/app", "username", None, "no credentials"),
        ("e", "locked.example/app", "username", None, "is locked"),
    ] {
        let service = format!("{{image: {image}, deploy: {{replicas: 0}}}}");
        cli.write_file("c.yml", &format!("services: {{web: {service}}}"));

        let args = format!("stack deploy -d --with-registry-auth -c c.yml {name}");
        let mut command = cli.command(0, &args);
        command.env("DOCKER_AUTH_CONFIG", variable.to_string());
        let output = command.env("PATH", &path).run().await;

        assert_eq!(output.success(), name != "e");
        assert!(output.stderr.contains(message), "{output:?}");
        let credentials = credentials_of(&cli, format!("{name}_web")).await;
        assert_eq!(credentials[field].as_str(), expected, "{image}");
    }
    cli.demo.shutdown().await;
}
