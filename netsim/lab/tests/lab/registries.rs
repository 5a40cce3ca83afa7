//! Deploys from a registry that needs a password, and that later fails.

use crate::support::Cluster;

/// Serves the lab's images with the password `secret` for `ann`, which only a credential helper has.
/// Deploys a project with a private and a public image, and again without the registry.
const DEPLOY: &str = r#"
set -e
exec 2>&1
echo 'ann:$2y$04$abcdefghijklmnopqrstuu2r9OfJnfCsdneAXAGHnS4UpFFP8WIrW' > htpasswd
REGISTRY_HTTP_ADDR=127.0.0.1:5001 REGISTRY_AUTH=htpasswd REGISTRY_AUTH_HTPASSWD_REALM=lab \
    REGISTRY_AUTH_HTPASSWD_PATH=htpasswd docker-registry serve config.yml > private.log 2>&1 &
registry=$!
trap 'kill $registry 2> /dev/null || true' EXIT
curl -sf -o /dev/null --retry 20 --retry-delay 1 --retry-connrefused -u ann:secret \
    http://127.0.0.1:5001/v2/

mkdir shop
cd shop
export DOCKER_CONFIG=$PWD PATH=$PWD:$PATH
echo '{"credsStore": "test"}' > config.json
cat > docker-credential-test <<'END'
#!/bin/sh
echo "helper called for $(cat)" >&2
echo '{"Username": "ann", "Secret": "secret"}'
END
chmod +x docker-credential-test

echo 'services:
  private: &private
    image: 127.0.0.1:5001/greeter:2
    deploy: {update_config: {monitor: 1s}}
  second: *private
  public: {<<: *private, image: PUBLIC}' > compose.yaml
peer deploy --timeout 60s

kill $registry
wait $registry || true
echo REGISTRY IS DOWN
peer deploy --timeout 60s
"#;

#[test]
fn private_image_deploys_without_a_flag_and_survives_its_registry() {
    let cluster = Cluster::own(1);
    let dir = cluster.lab.config.dir.join("registry");
    let script = DEPLOY.replace("PUBLIC", &netsim_lab::image("1"));

    let output = cluster.run(1, &format!("cd {}{script}", dir.display()));

    let (first, second) = output.split_once("REGISTRY IS DOWN").unwrap();
    assert_eq!(first.matches("helper called").count(), 1, "{first}");
    assert!(first.contains("called for 127.0.0.1:5001"), "{first}");
    assert_eq!(second.matches("connection refused").count(), 1, "{second}");
    assert_eq!(second.matches("Unchanged service").count(), 3, "{second}");
    cluster.tear_down();
}
