//! Tests of the fields that a held variable seals, and of those that would expose it.

use crate::{Dialect, LoadOptions, Loader, Stack, Variables};
use peer_model::spec::Sealing;
use serde_json::json;

/// Loads `text` while the cluster holds `PW`. The project's `.env` derives `URL` from it.
fn load(text: &str) -> Stack {
    let dir = tempfile::tempdir().unwrap();
    let file = dir.path().join("compose.yaml");
    std::fs::write(&file, text).unwrap();
    std::fs::write(dir.path().join(".env"), "URL=db://${PW}\n").unwrap();

    let options = LoadOptions {
        files: &[file],
        stack: "st",
        profiles: &[],
        environment: Variables::new(),
        env_files: &[],
    };
    let held = Variables::from([("PW".to_owned(), "hunter2".to_owned())]);
    let loader = Loader::open(Dialect::Project, &options, None).unwrap();
    loader.load(&held).unwrap()
}

/// Returns the sealed fields of the first service, and then the exposed keys.
fn outcome(text: &str) -> String {
    let stack = load(text);
    let Sealing { service, task } = Sealing::of(&stack.services[0].spec);

    let paths = Vec::from_iter(stack.exposures.iter().map(|it| &*it.path));
    format!("{} {} {}", json!(service), json!(task), paths.join(" "))
}

#[test]
fn each_key_of_service_is_sealed_exposed_or_harmless() {
    for (keys, expected) in [
        ("command: run $PW", r#"[] ["Args"] "#),
        ("command: run $URL", r#"[] ["Args"] "#),
        ("entrypoint: [run, '${PW}']", r#"[] ["Command"] "#),
        ("healthcheck: {test: check $PW}", r#"[] ["Healthcheck"] "#),
        ("user: $PW, working_dir: /$PW", r#"[] ["User","Dir"] "#),
        ("labels: [a=$PW, b=x]", "[] [] services.a.labels.a"),
        (
            "deploy: {labels: {a: $PW}}",
            "[] [] services.a.deploy.labels.a",
        ),
        (
            "deploy: {labels: {peer.backup.pre-command: a $PW}}",
            r#"[{"Label":"peer.backup.pre-command"}] [] "#,
        ),
        (
            "logging: {driver: x, options: {t: $PW}}",
            r#"[] [{"LogOption":"t"}] "#,
        ),
        (
            "pre_start: [{command: migrate, environment: [A=$PW]}]",
            r#"[{"Label":"peer.pre-start"}] [] "#,
        ),
        ("hostname: $PW", "[] [] services.a.hostname"),
        ("volumes: ['/srv/${PW}:/d']", "[] [] services.a.volumes"),
        (
            "extra_hosts: ['${PW}:1.2.3.4']",
            "[] [] services.a.extra_hosts",
        ),
        ("labels: ['${PW}=x']", "[] [] services.a.labels"),
        ("environment: [$PW]", "[] [] services.a.environment"),
        ("environment: [A=$PW, PW]", "[] [] "),
        ("command: 'run ${PW:+x}', hostname: hunter2", "[] [] "),
        (
            "deploy: {labels: {peer.route.a: 'host=${PW}.test,target=80'}}",
            "[] [] ",
        ),
    ] {
        let text = format!("services: {{a: {{image: 'x:$PW', {keys}}}}}");

        assert_eq!(outcome(&text), expected, "{keys}");
    }
}

#[test]
fn volume_seals_its_options_and_exposes_its_device() {
    let text = "{services: {a: {image: x, volumes: ['share:/d']}},
        volumes: {share: {driver_opts: {type: cifs, o: password=$PW, device: //s/$PW}}}}";

    let sealed = json!([{"VolumeOption": {"target": "/d", "key": "o"}}]);
    assert_eq!(
        outcome(text),
        format!("[] {sealed} volumes.share.driver_opts.device")
    );
}

#[test]
fn volume_exposes_the_address_of_its_server() {
    let text = "{services: {a: {image: x, volumes: ['share:/d']}},
        volumes: {share: {driver_opts: {type: nfs, o: 'addr=$PW,rw', device: ':/share'}}}}";

    assert_eq!(outcome(text), "[] [] volumes.share.driver_opts.o");
}

#[test]
fn extended_service_is_sealed_and_disabled_one_exposes_nothing() {
    let text = "services: {a: {extends: b, profiles: !reset [], hostname: own},
        b: {image: x, command: run $PW, hostname: $PW, profiles: [other]}}";

    assert_eq!(outcome(text), r#"[] ["Args"] "#);
}

#[test]
fn public_variable_is_neither_sealed_nor_exposed() {
    let text = "{x-peer-public: [PW], services: {a: {image: x, command: $PW, hostname: $PW}}}";

    assert_eq!(outcome(text), "[] [] ");
}
