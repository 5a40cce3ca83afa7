//! `peer deploy --images-from`, with credentials that are limited to stacks.

use crate::support::{Cluster, output_text};
use netsim_lab::{address, busybox_image};

/// Node 1 only builds. The services share their build, and a hook uses the image of `tool`.
const PROJECT: &str = r#"
printf 'FROM IMAGE\nARG MODE\nCOPY version /\nCOPY version /app/modules/\n' > Dockerfile
echo '*.credential' > .dockerignore
echo fast > settings
touch compose.staging.yaml compose.production.yaml
cat > compose.yaml <<'END'
name: shop
x-service: &service
  build: {args: {MODE: '${MODE:-fast}'}}
  entrypoint: [sleep, '1000']
  healthcheck: {disable: true}
  stop_grace_period: 0s
  deploy: {update_config: {monitor: 500ms}, rollback_config: {monitor: 500ms}}
services:
  web: {<<: *service, volumes: ['.:/app', /app/modules]}
  worker:
    <<: *service
    volumes: ['./settings:/settings:ro']
    pre_start: [{image: shop_tool, command: [test, -s, /version]}]
  tool: {<<: *service, image: shop_tool}
END

peer cluster settings --api on
issue() { peer cert issue --client $1 --role deploy $2 --out - > $1.credential; }
issue staging '--stack shop-staging'
issue production '--stack shop-production'
issue both '--stack shop-staging --stack shop-production'
"#;

#[test]
fn production_runs_the_images_of_staging_and_outlives_it() {
    check_promotion(Cluster::own(3));
}

pub fn check_promotion(cluster: Cluster) {
    let dir = cluster.lab.config.dir.join("shop");
    std::fs::create_dir_all(&dir).unwrap();

    // `as CLIENT` runs peer with a credential, and `promote` does so without an engine.
    let run = |commands: &str| {
        let script = format!(
            "set -e; exec 2>&1; cd {}
            as() {{ PEER_CREDENTIAL=$(cat $1.credential) peer -H tcp://{}:2376 \"${{@:2}}\"; }}
            promote() {{
                DOCKER_HOST=unix:///none as $1 deploy -e production --images-from shop-staging
            }}
            {}",
            dir.display(),
            address(2),
            commands.replace("IMAGE", &busybox_image())
        );
        let output = cluster.try_run(1, &script);
        (output.status.success(), output_text(&output))
    };
    let expect = |is_success: bool, commands: &str, text: &str| {
        let (has_succeeded, output) = run(commands);
        assert!(
            has_succeeded == is_success && output.contains(text),
            "{commands}: {output}"
        );
    };
    let versions =
        "for it in web worker; do peer service exec shop-production_$it cat /version; done";

    expect(true, PROJECT, "");
    expect(true, "echo one > version; as staging deploy -e staging", "");

    // A release that has failed is not promoted, and neither are the files of the folder.
    let broken =
        "echo bad > version; echo 'services: {web: {entrypoint: [none]}}' > compose.staging.yaml";
    expect(
        false,
        &format!("{broken}; as staging deploy -e staging"),
        "rolled back",
    );

    expect(false, "promote production", "shop-staging");
    expect(false, "MODE=slow promote both", "build.args.MODE");
    expect(true, "promote both", "Path /app/modules of web");
    expect(true, versions, "one\none");
    expect(
        true,
        "peer stack history shop-production",
        "images of shop-staging 1",
    );

    expect(
        true,
        ": > compose.staging.yaml; echo two > version; as staging deploy -e staging",
        "",
    );
    expect(true, "promote both", "release 3 of stack shop-staging");
    expect(true, versions, "two\ntwo");

    expect(
        true,
        "peer stack rm --volumes --yes --detach=false shop-staging",
        "",
    );
    assert!(!cluster.peer(1, &["image", "ls"]).contains("staging"));
    expect(true, "as production stack rollback shop-production", "");
    expect(true, versions, "one\none");

    cluster.tear_down();
}
