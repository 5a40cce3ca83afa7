//! Credentials for one stack, with real engines and Docker's own client.

use crate::support::{Cluster, output_text};
use netsim_lab::{address, busybox_image};

/// A project with a build, content, data and a secret. `IMAGE` stands for the lab's busybox.
const PROJECT: &str = r#"
mkdir -p site uploads
echo page > site/index.html
echo setting > app.conf
printf 'uploads\ncerts\ncredential\n' > .dockerignore
printf 'FROM IMAGE\nCOPY site /built\n' > Dockerfile

cat > compose.yaml <<'END'
services:
  web:
    build: .
    entrypoint: [sleep, '1000']
    healthcheck: {disable: true}
    stop_grace_period: 0s
    environment: ['LEVEL=${LEVEL:-info}']
    secrets: [key]
    volumes: ['./site:/site:ro', './app.conf:/app.conf:ro', './uploads:/uploads']
    deploy:
      update_config: {monitor: 1s}
      placement: {constraints: [node.hostname==node2]}
secrets:
  key: {environment: KEY}
END

peer cluster settings --api on
KEY=production-key peer deploy --timeout 90s production
peer cert issue --client ci --role deploy --stack staging --out - > credential
peer cert issue --client bob --role debug --stack staging --out certs
"#;

struct Company(Cluster);

impl Company {
    /// Returns a script that runs `commands` in the project's folder, with both outputs in one.
    fn script(&self, commands: &str) -> String {
        let dir = self.0.lab.config.dir.join("company");
        std::fs::create_dir_all(&dir).unwrap();

        let commands = commands.replace("IMAGE", &busybox_image());
        format!("set -e; exec 2>&1; cd {}\n{commands}", dir.display())
    }

    fn admin(&self, commands: &str) -> String {
        self.0.run(1, &self.script(commands))
    }

    /// Runs `commands` in which `peer` is the pipeline, and `bob` is Docker's client of a
    /// contractor. Returns their output, as an error if they fail.
    fn client(&self, commands: &str) -> Result<String, String> {
        let api = format!("tcp://{}:2376", address(1));
        let script = self.script(&format!(
            "socket=$PEER_HOST
            export PEER_HOST={api} PEER_CREDENTIAL=$(cat credential) KEY=staging-key
            bob() {{ DOCKER_CERT_PATH=certs docker --tlsverify -H {api} \"$@\"; }}
            {commands}"
        ));

        let output = self.0.try_run(1, &script);
        let text = output_text(&output).trim().to_owned();
        if output.status.success() {
            Ok(text)
        } else {
            Err(text)
        }
    }
}

#[test]
fn core_staging_credential_works_and_reaches_neither_production_nor_a_node() {
    let company = Company(Cluster::own(2));
    company.admin(PROJECT);
    company.client("peer deploy --timeout 90s staging").unwrap();

    let files = "/built/index.html /site/index.html /app.conf /run/secrets/key";
    for (commands, expected) in [
        (
            &*format!("peer service exec staging_web cat {files}"),
            "page\npage\nsetting\nstaging-key",
        ),
        (
            "peer env set --stack staging LEVEL=debug; peer service exec staging_web env",
            "LEVEL=debug",
        ),
        (
            "bob exec staging_web.1 sh -c 'echo photo > /uploads/a; cat /uploads/a'",
            "photo",
        ),
        ("peer volume export $(peer volume ls -q) | tar -xO", "photo"),
        (
            "unset PEER_CREDENTIAL; PEER_CERT_PATH=certs peer run --no-volumes staging_web \
             --entrypoint echo ran",
            "ran",
        ),
        (
            "bob service ls --format '[{{.Name}}]' | tr -d '\\n'; echo .",
            "[staging_web].",
        ),
    ] {
        let output = company.client(commands).unwrap();
        assert!(output.contains(expected), "{commands}: {output}");
    }

    let task = company.0.wait_container(2, "production_web");
    let labelled = "--label com.docker.stack.namespace=staging --network staging_default";
    for (commands, expected) in [
        (
            "peer service exec production_web cat /run/secrets/key",
            "production_web",
        ),
        (
            &*format!("bob exec {task} cat /run/secrets/key"),
            "No such container",
        ),
        (
            "bob cp production_web.1:/run/secrets/key -",
            "No such container",
        ),
        ("bob exec --privileged staging_web.1 true", "administrator"),
        ("bob run -v /:/host IMAGE", "needs the role admin"),
        ("bob service scale staging_web=0", "needs the role deploy"),
        (
            &format!(
                "peer service create --name staging_a {labelled} --secret production_key IMAGE"
            ),
            "production_key",
        ),
        (
            &format!(
                "peer service create --name staging_a {labelled} --mount type=bind,src=/,dst=/h IMAGE"
            ),
            "administrator",
        ),
    ] {
        let error = company.client(commands).unwrap_err();
        assert!(
            error.contains(expected) && !error.contains("production-key"),
            "{commands}: {error}"
        );
    }

    // Without the revocation, `timeout` would end the shell with 124.
    let revocation = "until [ -s shell ]; do sleep 0.1; done
        unset PEER_CREDENTIAL; peer -H $socket cert revoke ci";
    let shell = "timeout 30 peer service exec staging_web sh -c 'echo open; sleep 100' > shell";
    let ended = company
        .client(&format!("({revocation}) & {shell} || echo status $?; wait"))
        .unwrap();
    assert!(
        ended.contains("status") && !ended.contains("status 124"),
        "{ended}"
    );
    let processes = company
        .0
        .run(2, "for id in $(docker ps -q); do docker top $id; done");
    assert!(processes.contains("sleep 1000"), "{processes}");
    assert!(!processes.contains("sleep 100\n"), "{processes}");

    // Nothing shows which client has started this one.
    let unmarked = "docker exec -d $(docker ps -qf name=staging_web) env -i /bin/sleep 100
        peer cert revoke bob";
    let revoked = company.0.try_run(2, unmarked);
    let error = String::from_utf8_lossy(&revoked.stderr);
    assert!(!revoked.status.success(), "{error}");
    assert!(error.contains("has replaced its environment"), "{error}");

    company.0.tear_down();
}
