//! Builds with Docker Buildx.
//!
//! The BuildKit of the host's engine may lack additional contexts, so these tests use the newer one.

use crate::newer_engine;
use crate::support::Cluster;
use netsim_lab::{ImageStore, busybox_image};

/// Runs a script in the folder `shop` on node 1, with the `docker-buildx` in `PATH` as a plugin.
/// Returns both of its outputs.
fn with_buildx(cluster: &Cluster, script: &str) -> String {
    let dir = cluster.lab.config.dir.display();
    let script = script.replace("IMAGE", &busybox_image());

    let set_up = format!(
        "set -e; exec 2>&1; export DOCKER_CONFIG={dir}/buildx
        mkdir -p $DOCKER_CONFIG/cli-plugins {dir}/shop; cd {dir}/shop
        plugin=$(command -v docker-buildx); ln -sf $plugin $DOCKER_CONFIG/cli-plugins/"
    );
    cluster.run(1, &format!("{set_up}\n{script}"))
}

/// `web` starts from `tools`, which is not deployed, and which makes its users copy their context.
const PROJECT: &str = r#"
mkdir ../assets
echo logo > ../assets/logo
echo TOKEN=hunter2 > .env
printf 'in a file' > 'npm,rc'

cat > compose.yaml <<'END'
services:
  web:
    entrypoint: [sleep, '1000']
    healthcheck: {disable: true}
    stop_grace_period: 0s
    deploy: {update_config: {monitor: 1s}}
    build:
      dockerfile_inline: |
        FROM base
        COPY --from=assets logo /logo
        RUN --mount=type=secret,id=token --mount=type=secret,id=npmrc \
            cat /run/secrets/token /run/secrets/npmrc | wc -c > /length
      additional_contexts: {base: 'service:tools', assets: ../assets}
      secrets: [npmrc, {source: api, target: token}]
      pull: true
      provenance: true
      cache_to: ['type=local,dest=../cache']
  tools:
    profiles: [build]
    build:
      dockerfile_inline: |
        FROM IMAGE
        ONBUILD COPY . /context
secrets:
  api: {environment: TOKEN}
  npmrc: {file: './npm,rc'}
END
"#;

#[test]
fn project_builds_with_secrets_additional_contexts_and_inline_dockerfiles() {
    let cluster = newer_engine::cluster(1, ImageStore::Classic);
    with_buildx(&cluster, PROJECT);

    let first = with_buildx(&cluster, "peer deploy --timeout 90s");
    assert!(!first.contains("hunter2"), "{first}");

    let container = cluster.wait_container(1, "shop_web");
    let files = cluster.exec(1, &container, "cat /logo /length; ls -A /context");
    assert_eq!(files.trim(), "logo\n16\ncompose.yaml");

    let repeated = with_buildx(&cluster, "peer deploy --timeout 90s");
    assert!(repeated.contains("Stack shop has no changes"), "{repeated}");
    cluster.tear_down();
}

#[test]
fn push_selects_one_platform_in_the_containerd_store() {
    let cluster = newer_engine::cluster(1, ImageStore::Containerd);

    let platforms = with_buildx(
        &cluster,
        "printf 'FROM scratch\\nCOPY Dockerfile /\\n' > Dockerfile
        docker build -q --platform linux/amd64,linux/arm64 -t both .
        for platform in linux/arm64 linux/amd64; do
            peer image push --platform $platform both
            peer image ls --format 'is {{.Platform}}'
        done",
    );

    let listed = platforms.lines().filter(|line| line.starts_with("is "));
    assert_eq!(Vec::from_iter(listed), ["is linux/arm64", "is linux/amd64"]);
    cluster.tear_down();
}
