//! Compares `peer stack deploy` with `docker stack deploy`.
//!
//! Both programs deploy the same files to a server that records their requests, and the objects
//! must be equal. The reference is version 28 of the docker CLI. With an older CLI in `PATH`, the
//! tests leave out what that version rejects or reads differently.

use super::generate::Generator;
use super::recorder::Recorder;
use crate::support::cli::{CliCommand, CliHarness, Output, PEER, command, docker};
use crate::support::{env_var, require_program};
use serde_json::{Value, json};
use std::collections::BTreeSet;
use std::path::Path;

/// The minimum number of generated stacks. More follow until every value has been compared. Each
/// stack has four services and up to three files.
const GENERATED_STACKS: usize = 80;

/// Parts of the errors for generated files that peer refuses by design, because they are unsafe.
const REFUSALS: [&str; 3] = [
    "replicas would write to",
    "would drop internal",
    "does not override the earlier one",
];

const VARIABLES: [(&str, &str); 6] = [
    ("SET", "value"),
    ("EMPTY", ""),
    ("THREE", "3"),
    ("YES", "yes"),
    ("ODD", "a$b #'"),
    ("HOME", "/home/ann"),
];

const FIRST_ENV: &str = "\u{feff}QUOTED=\"word\"\nSINGLE='open\nHASH=one #two\nDOLLARS=a$$b\n\
                         PATHLIKE=$HOME/x\nBCRYPT=$2y$10$abcdefgh\n  # comment\n\n\
                         \t INDENTED= spaces \nWINDOWS=x\r\nESCAPE=a\\nb\\\nSET\nUNSET\nTHREE=\n\
                         A=file";
const SECOND_ENV: &str = "A=second\nHASH=\nQUOTED\nB=1\nB=2\nodd.name-1==\n";

/// A directory with Compose files, which the programs enter through a symbolic link.
struct Project {
    root: tempfile::TempDir,
    files: Vec<String>,
}

impl Project {
    fn new(files: &[impl AsRef<str>]) -> Self {
        let root = tempfile::tempdir().unwrap();
        std::fs::create_dir(root.path().join("release")).unwrap();
        std::os::unix::fs::symlink("release", root.path().join("current")).unwrap();

        let project = Self {
            root,
            files: files.iter().map(|text| text.as_ref().to_owned()).collect(),
        };
        project.write("first.env", FIRST_ENV);
        project.write("second.env", SECOND_ENV);
        for (index, text) in project.files.iter().enumerate() {
            project.write(&format!("{index}.yml"), text);
        }
        project
    }

    fn write(&self, name: &str, text: &str) {
        std::fs::write(self.root.path().join("release").join(name), text).unwrap();
    }

    /// Runs `stack SUBCOMMAND` with the project's files.
    async fn run(&self, program: &str, socket: &Path, subcommand: &str) -> Output {
        let dir = self.root.path().join("current");
        let mut command = command(program, &dir);
        command
            .env_clear()
            .envs(VARIABLES)
            .env("PWD", &dir)
            .env("DOCKER_CONFIG", &dir);
        command
            .env("PATH", env_var("PATH").unwrap())
            .socket(socket)
            .arg("stack")
            .words(subcommand);

        for index in 0..self.files.len() {
            command.arg("-c").arg(format!("{index}.yml"));
        }
        command.words("--resolve-image never st").run().await
    }

    /// Deploys with both programs. Fails if Docker rejects the files, or peer refuses them.
    async fn compare(&self) -> Result<Comparison, Rejection> {
        let [of_docker, of_peer] =
            ["docker.sock", "peer.sock"].map(|name| Recorder::start(&self.root.path().join(name)));
        let reference = self.run("docker", &of_docker.socket, "deploy").await;
        if !reference.success() {
            return Err(Rejection::ByDocker);
        }

        let deploy = self.run(PEER, &of_peer.socket, "deploy -d").await;
        if REFUSALS.iter().any(|error| deploy.stderr.contains(error)) {
            assert!(is_intended("refused-files") && !deploy.success());
            return Err(Rejection::ByPeer);
        }
        assert!(
            deploy.success(),
            "peer rejects what Docker accepts: {}\n{}",
            deploy.stderr,
            self.files.join("\n# next file\n")
        );

        let mut differences = Vec::new();
        let [expected, actual] =
            [&of_docker, &of_peer].map(|recorder| normalize(recorder.objects(), ""));
        find_differences(&expected, &actual, "", &mut differences);

        let diff = self
            .run(PEER, &of_docker.socket, "diff")
            .await
            .expect_success();
        Ok(Comparison {
            differences,
            warnings: deploy.stderr,
            diff,
        })
    }

    /// Asserts that both programs create the same objects, unless one of them rejects the files.
    async fn assert_same(&self) -> Result<(), Rejection> {
        let Comparison {
            differences, diff, ..
        } = self.compare().await?;

        let files = self.files.join("\n# next file\n");
        assert!(
            differences.is_empty(),
            "{files}\nthe objects differ: {differences:#?}"
        );
        assert!(
            diff.is_empty(),
            "{files}\npeer stack diff reports changes after docker stack deploy:\n{diff}"
        );
        Ok(())
    }
}

#[derive(Debug, PartialEq, Eq)]
enum Rejection {
    ByDocker,
    ByPeer,
}

struct Comparison {
    /// The path of each value that differs, and a description of both values.
    differences: Vec<(String, String)>,
    /// The standard error of `peer stack deploy`.
    warnings: String,
    /// The output of `peer stack diff` after Docker's deploy.
    diff: String,
}

/// Returns true if the list of intended differences has a Compose entry with this id.
fn is_intended(id: &str) -> bool {
    let list: Value = toml::from_str(include_str!("../../differences.toml")).unwrap();
    list["difference"]
        .as_array()
        .unwrap()
        .iter()
        .any(|entry| entry["id"] == id && entry["area"] == "compose")
}

/// The fields that are maps with the user's own keys.
const STRING_MAPS: [&str; 4] = ["Labels", "Options", "DriverOpts", "Sysctls"];

/// The fields in which a Go server distinguishes a zero from a missing value.
const ZERO_IS_A_VALUE: [&str; 9] = [
    "Init",
    "StopGracePeriod",
    "Replicas",
    "MaxConcurrent",
    "TotalCompletions",
    "Delay",
    "Monitor",
    "Window",
    "MaxAttempts",
];

/// Returns whether a Go server distinguishes this field from a missing one.
fn is_present(key: &str, value: &Value) -> bool {
    match value {
        Value::Null => false,
        Value::Object(map) => !map.is_empty() || !STRING_MAPS.contains(&key),
        _ => {
            let zero_values = [json!(false), json!(0), json!(0.0), json!(""), json!([])];
            ZERO_IS_A_VALUE.contains(&key) || !zero_values.contains(value)
        }
    }
}

/// Removes the differences that a Go server cannot see, such as between `false` and a missing
/// field.
fn normalize(value: Value, key: &str) -> Value {
    match value {
        value if STRING_MAPS.contains(&key) => value,
        Value::Object(map) => {
            let mut map: serde_json::Map<_, _> = map
                .into_iter()
                .map(|(key, value)| (key.clone(), normalize(value, &key)))
                .filter(|(key, value)| is_present(key, value))
                .collect();

            // The client library adds this field for old servers.
            map.remove("CheckDuplicate");
            if key == "Ports" {
                map.entry("Protocol").or_insert(json!("tcp"));
                map.entry("PublishMode").or_insert(json!("ingress"));
            }
            Value::Object(map)
        }
        Value::Array(list) => {
            let mut list: Vec<Value> = list.into_iter().map(|item| normalize(item, key)).collect();

            // Docker sorts these lists by one field. The order of equal entries is arbitrary.
            let sorted_by = [
                ("Secrets", "SecretName"),
                ("Configs", "ConfigName"),
                ("Ports", "PublishedPort"),
            ];
            if let Some((_, field)) = sorted_by.iter().find(|(list, _)| *list == key) {
                for ties in list.chunk_by_mut(|a, b| a[field] == b[field]) {
                    ties.sort_by_key(Value::to_string);
                }
            }
            Value::Array(list)
        }
        Value::Number(ratio) if key == "MaxFailureRatio" => json!(ratio.as_f64()),
        other => other,
    }
}

/// Adds the path and a description of each value that differs to `found`.
fn find_differences(docker: &Value, peer: &Value, path: &str, found: &mut Vec<(String, String)>) {
    if let (Some(a), Some(b)) = (docker.as_object(), peer.as_object()) {
        for key in a.keys().chain(b.keys()).collect::<BTreeSet<_>>() {
            find_differences(&docker[key], &peer[key], &format!("{path}.{key}"), found);
        }
    } else if docker != peer {
        found.push((path.to_owned(), format!("docker: {docker}, peer: {peer}")));
    }
}

/// Returns true if the docker CLI has version 28 or later.
async fn is_current_cli() -> bool {
    let dir = tempfile::tempdir().unwrap();
    let text = docker(dir.path())
        .arg("--version")
        .run()
        .await
        .expect_success();
    let major = text
        .split([' ', '.'])
        .find_map(|word| word.parse::<u32>().ok());
    major.unwrap_or_else(|| panic!("no version in {text:?}")) >= 28
}

/// Set `PEER_COMPOSE_SEED` to try other files.
#[tokio::test]
async fn generated_files_give_the_same_objects() {
    require_program("docker");
    let seed = env_var("PEER_COMPOSE_SEED").map_or(1, |seed| seed.parse().unwrap());
    let mut generator = Generator::new(seed, is_current_cli().await);
    let mut rejected = 0;

    for count in 0..4 * GENERATED_STACKS {
        if count >= GENERATED_STACKS && generator.unused.is_empty() {
            break;
        }
        let unused = generator.unused.clone();
        if let Err(rejection) = Project::new(&generator.stack()).assert_same().await {
            rejected += usize::from(rejection == Rejection::ByDocker);
            generator.unused = unused;
        }
    }

    assert!(
        rejected <= GENERATED_STACKS / 5,
        "Docker rejected {rejected} stacks"
    );
    assert!(
        generator.unused.is_empty(),
        "these values were never compared: {:#?}",
        generator.unused
    );
}

#[tokio::test]
async fn handwritten_files_give_the_same_objects() {
    require_program("docker");
    let file = |text: &str| format!("version: '3.9'\n{text}");
    let service = |keys: &str| file(&format!("services:\n  a:\n    image: x\n    {keys}"));
    let aliases: String = (0..300).map(|n| format!("      A{n}: *text\n")).collect();

    let mut stacks = vec![
        vec![include_str!("syntax.yml").to_owned()],
        vec![service("\n---\n")],
        vec![service("command: |\n      no line feed")],
        vec![service("user: |\n      no line feed")],
        vec![format!(
            "\u{feff}{}",
            service("user: >\n      a\n      b\n").replace('\n', "\r\n")
        )],
        vec![service(&format!(
            "user: &text a\n    environment:\n{aliases}"
        ))],
        vec![service(
            "ports: ['9000-9020:8000-8020', '9010:1/udp', '90-110']",
        )],
        vec![service("network_mode: host\n    ports: ['80:80']")],
        vec![service("network_mode: host\n    networks: [default]")],
        vec![service(
            "credential_spec: {config: c}\nconfigs: {c: {file: first.env}}",
        )],
        vec![file("configs: {alone: {file: first.env}}")],
        vec![
            service("ports: ['53:53', '53:53/udp', 80, 81]"),
            service(""),
        ],
        vec![
            service("logging: {driver: syslog}"),
            service("logging: {options: {a: b}}"),
        ],
        vec![
            service("environment: [A=1]"),
            service("env_file: first.env"),
        ],
    ];

    for example in ["prometheus", "traefik", "three-tier"] {
        let path = Path::new(env!("CARGO_MANIFEST_DIR"))
            .join("examples")
            .join(example)
            .join("stack.yml");
        let text = std::fs::read_to_string(path)
            .unwrap()
            .replace("external: true", "file: x");
        let line = |line: &str| {
            if line.starts_with("    file: ") {
                "    file: first.env"
            } else {
                line
            }
            .to_owned()
        };
        stacks.push(vec![text.lines().map(line).collect::<Vec<_>>().join("\n")]);
    }

    if is_current_cli().await {
        stacks.extend([
            vec![
                "services: {a: {image: x, deploy: {mode: replicated-job, replicas: 3}}}".to_owned(),
            ],
            vec![service(
                "volumes: [{type: image, source: nginx, target: /a}]",
            )],
            vec![service(
                "user: own\n    <<: {user: inherited, hostname: inherited}",
            )],
        ]);
    }

    for files in stacks {
        assert_eq!(
            Project::new(&files).assert_same().await,
            Ok(()),
            "{files:#?}"
        );
    }
}

#[tokio::test]
async fn address_of_a_port_adds_only_a_label() {
    require_program("docker");
    assert!(is_intended("port-address"));

    for (port, label) in [
        ("127.0.0.1:8081:80", "Labels.peer.port.8081"),
        ("127.0.0.1::85", "Labels.peer.port.target.85"),
        ("[::1]:8082:80", "Labels.peer.port.8082"),
    ] {
        let file = format!("{{version: '3.9', services: {{a: {{image: x, ports: ['{port}']}}}}}}");
        let comparison = Project::new(&[file]).compare().await.unwrap();

        let differences = comparison.differences;
        assert!(
            matches!(&differences[..], [(path, _)] if path.ends_with(label)),
            "{port}: {differences:#?}"
        );
        assert!(comparison.warnings.contains("deploy.labels"), "{port}");
    }
}

/// This test also shows that the comparison detects differences.
#[tokio::test]
async fn keys_that_only_peer_applies_are_named_in_a_warning() {
    require_program("docker");
    assert!(is_intended("applied-keys") && is_intended("dot-env"));
    let mut cases = vec![
        (
            "privileged: true",
            "services.a.privileged",
            "Labels.peer.privileged",
        ),
        (
            "devices: [/dev/fuse]",
            "services.a.devices",
            "Labels.peer.devices",
        ),
        (
            "shm_size: 1g",
            "services.a.shm_size",
            "Labels.peer.shm-size",
        ),
        (
            "security_opt: [no-new-privileges]",
            "services.a.security_opt",
            "Privileges.NoNewPrivileges",
        ),
        (
            "tmpfs: '/run:noexec,size=1m'",
            "services.a.tmpfs",
            "ContainerSpec.Mounts",
        ),
        (
            "volumes: [{type: tmpfs, target: /a, tmpfs: {mode: 0700}}]",
            "volumes[0].tmpfs.mode",
            "ContainerSpec.Mounts",
        ),
        (
            "volumes: [{type: bind, source: /a, target: /a, bind: {create_host_path: true}}]",
            "volumes[0].bind.create_host_path",
            "ContainerSpec.Mounts",
        ),
        (
            "restart: 'no'",
            "services.a.restart",
            "TaskTemplate.RestartPolicy",
        ),
        (
            "network_mode: host",
            "services.a.network_mode",
            "TaskTemplate.Networks",
        ),
        (
            "user: $FROM_FILE",
            ".env: using variables that docker stack deploy does not read, \
             so changing tools can replace tasks: FROM_FILE",
            "ContainerSpec.User",
        ),
        (
            "environment: [FROM_FILE]",
            "can replace tasks: FROM_FILE",
            "ContainerSpec.Env",
        ),
    ];

    let mut version = "3.9";
    if is_current_cli().await {
        version = "3.13";
        cases.push((
            "oom_score_adj: 100",
            "services.a.oom_score_adj",
            "ContainerSpec.OomScoreAdj",
        ));
    }

    for (keys, named, changed) in cases {
        // The second service keeps the default network in use.
        let project = Project::new(&[format!(
            "{{version: '{version}', services: {{a: {{image: x, {keys}}}, b: {{image: x}}}}}}"
        )]);
        project.write(".env", "FROM_FILE=1\nUNUSED=2\n");
        let Comparison {
            differences,
            warnings,
            diff,
        } = project.compare().await.unwrap();
        assert!(
            matches!(&differences[..], [(path, _)] if path.ends_with(changed)),
            "{keys}: {differences:#?}"
        );
        let is_named = |line: &str| line.contains("docker stack deploy") && line.ends_with(named);
        assert!(warnings.lines().any(is_named), "{keys}: {warnings}");
        assert!(diff.starts_with("~ service st_a\n"), "{keys}: {diff}");
    }
}

const RUNNING_STACK: &str = r#"
version: "3.9"
services:
  web:
    image: docker.io/demo/greeter:1
    env_file: first.env
    environment: {A1: 1.10, A: $SET}
    secrets: [zulu, alpha]
    configs: [zulu, alpha]
    networks: [zulu, alpha]
    cap_add: [net_admin, chown]
    extra_hosts: {db: 10.0.0.1, db1: 10.0.0.2}
    volumes:
      - outside:/outside:ro
      - {type: bind, source: ./site/, target: /site, read_only: true, bind: {}, consistency: cached}
      - {type: tmpfs, target: /tmp, tmpfs: {}}
    deploy:
      update_config: {delay: 0s, monitor: 0s, max_failure_ratio: 1}
      resources: {limits: {}}
  outside:
    image: demo/greeter:1
    networks: [bridge]
    deploy: {replicas: 0}
networks: {zulu: , alpha: , bridge: {external: true}}
volumes: {outside: {external: true}}
secrets: {zulu: {file: first.env}, alpha: {file: second.env}, unused: {file: first.env}}
configs: {zulu: {file: first.env}, alpha: {file: second.env}}
"#;

#[tokio::test(flavor = "multi_thread")]
async fn changing_tools_replaces_no_task() {
    require_program("docker");
    let project = Project::new(&[RUNNING_STACK]);
    for peer_is_first in [false, true] {
        let cli = CliHarness::start(PEER, 1).await;
        let socket = cli.demo.socket(0);
        let (program, deploy) = if peer_is_first {
            (PEER, "deploy -d")
        } else {
            ("docker", "deploy")
        };
        project.run(program, &socket, deploy).await.expect_success();
        let first = cli.demo.wait_for_running("st_web", 1).await.remove(0);

        project
            .run("docker", &socket, "deploy")
            .await
            .expect_success();
        assert_eq!(
            project.run(PEER, &socket, "diff").await.expect_success(),
            ""
        );
        let output = project
            .run(PEER, &socket, "deploy -d")
            .await
            .expect_success();
        assert_eq!(
            output,
            "Unchanged service st_outside\nUnchanged service st_web\n"
        );

        // A new replica has the current spec, so it shows whether the first one would be replaced.
        cli.run(0, "service scale -d st_web=2").await;
        let tasks = cli.demo.wait_for_running("st_web", 2).await;
        assert!(tasks.iter().any(|task| task.task.id == first.task.id));
        assert!(tasks.iter().all(|task| {
            !task
                .spec
                .as_ref()
                .unwrap()
                .needs_replacement(first.spec.as_ref().unwrap())
        }));
        cli.demo.shutdown().await;
    }
}
