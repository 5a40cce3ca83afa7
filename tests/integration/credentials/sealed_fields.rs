//! Tests of the variables of the cluster in other fields than the environment.

use super::Company;
use crate::support::files_contain;

const PROJECT: &str = "\
name: shop
services:
  web:
    image: demo/greeter:1
    entrypoint: [run, '${PW}']
    command: serve --password ${PW}
    user: u${PW}
    working_dir: /${PW}
    healthcheck: {test: 'check ${PW}', interval: 100ms}
    logging: {driver: splunk, options: {token: '${PW}'}}
    volumes: ['data:/data', 'share:/share:ro']
    pre_start:
      - {image: 'demo/job:1', command: 'migrate ${PW}', environment: ['A=${PW}']}
      - {image: 'demo/job:1', command: 'seed ${PW}'}
    deploy:
      labels: {peer.backup.dump-command: 'dump -p${PW}', peer.backup.dump-volume: /data}
      update_config: {monitor: 100ms}
volumes:
  data:
  share:
    driver_opts: {type: cifs, device: //server/share, o: 'addr=server,password=${SHARE:-none}'}
";

async fn tasks(company: &Company) -> String {
    company
        .admin("service ps -q shop_web shop_web.pre-start")
        .await
}

#[tokio::test(flavor = "multi_thread")]
async fn held_value_reaches_tasks_but_no_reader_and_no_disk() {
    let company = Company::start().await;
    company.cli.write_file("compose.yaml", PROJECT);
    company.admin("env set PW=hunter1 SHARE=hunter0").await;
    company.admin("deploy").await;
    company.admin("env set PW=hunter2").await;
    company
        .admin("service update --label-rm com.peer.sealed --container-label-rm com.peer.sealed shop_web")
        .await;

    let spec = company.cli.demo.get(0, "/services/shop_web").await["Spec"].to_string();
    assert_eq!(spec.matches("hunter2").count(), 10, "{spec}");
    assert!(spec.contains("password=hunter0"), "{spec}");
    let hook = company.admin("service inspect shop_web.pre-start").await;
    assert!(
        hook.contains("hunter2") && !hook.contains("PEER_SEALED"),
        "{hook}"
    );

    let reader = company.issue("reader", "--role read").await;
    let mut seen = String::new();
    for args in [
        "service inspect shop_web shop_web.pre-start",
        "service history --format json shop_web",
        "service ps --no-trunc --format json shop_web",
        "stack history --format json shop",
        "events --since 0 --until 0s",
    ] {
        seen += &reader.run(args).await;
    }
    assert!(
        seen.contains("<redacted>") || seen.contains("u003credacted"),
        "{seen}"
    );
    assert!(!seen.contains("hunter"), "{seen}");
    assert!(!files_contain(company.cli.demo.dir(), "hunter"));

    let before = tasks(&company).await;
    company.admin("cluster rotate-keys").await;
    company.admin("deploy").await;
    assert_eq!(tasks(&company).await, before);
    company.cli.demo.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn value_stays_unsealed_until_its_tasks_are_replaced() {
    let company = Company::start().await;
    company.cli.write_file("compose.yaml", PROJECT);
    company.cli.write_file(".env", "PW=earlier");
    company.admin("deploy").await;
    let before = tasks(&company).await;

    company.admin("env set PW=earlier").await;
    let relabelled = PROJECT.replace("labels: {peer", "labels: {a: b, peer");
    company.cli.write_file("compose.yaml", &relabelled);
    company.admin("deploy").await;
    assert_eq!(tasks(&company).await, before);

    company.admin("env set PW=hunter2").await;
    assert!(!files_contain(company.cli.demo.dir(), "hunter"));
    company.cli.demo.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn held_value_in_a_name_is_refused_until_it_is_declared_public() {
    let company = Company::start().await;
    let project = "name: shop\nservices: {web: {image: 'demo/greeter:1', hostname: '${HOST}'}}\n";
    company.cli.write_file("compose.yaml", project);
    company.admin("env set HOST=mail").await;

    let refused = company.cli.try_run(0, "deploy -d").await;
    assert!(
        refused.text().contains("x-peer-public: [HOST]"),
        "{refused:?}"
    );
    refused.expect_error("services.web.hostname: the cluster holds HOST");

    let declared = format!("x-peer-public: [HOST]\n{project}");
    company.cli.write_file("compose.yaml", &declared);
    company.admin("deploy -d").await;
    company.cli.demo.shutdown().await;
}
