//! Tests of the Compose file loader.

mod environments;
mod keys;

use crate::{LoadError, LoadOptions, Stack, Variables, load, load_project};
use serde_json::{Value, json};
use std::path::{Path, PathBuf};

struct TestFiles(tempfile::TempDir);

impl TestFiles {
    fn new(files: &[(&str, &str)]) -> Self {
        let dir = tempfile::tempdir().unwrap();
        for (name, content) in files {
            std::fs::write(dir.path().join(name), content).unwrap();
        }
        Self(dir)
    }

    fn load(&self, names: &[&str]) -> Result<Stack, LoadError> {
        self.load_with(names, &[])
    }

    fn load_with(&self, names: &[&str], profiles: &[&str]) -> Result<Stack, LoadError> {
        let files: Vec<PathBuf> = names.iter().map(|name| self.0.path().join(name)).collect();
        let profiles: Vec<String> = profiles.iter().map(|p| (*p).to_owned()).collect();
        let environment = Variables::from([("HOME".to_owned(), "/home/ann".to_owned())]);
        load(&LoadOptions {
            files: &files,
            stack: "st",
            profiles: &profiles,
            environment,
            env_files: &[],
        })
    }
}

/// Loads `files` as `peer deploy` does.
fn project(files: &[(&str, &str)]) -> Result<Stack, LoadError> {
    let dir = TestFiles::new(files);
    let paths: Vec<PathBuf> = files
        .iter()
        .filter(|(name, _)| name.ends_with(".yml"))
        .map(|(name, _)| dir.0.path().join(name))
        .collect();

    load_project(&LoadOptions {
        files: &paths,
        stack: "st",
        profiles: &[],
        environment: Variables::new(),
        env_files: &[],
    })
}

/// Returns a file with the service `a`, which has the further `keys`.
fn service_with(keys: &str) -> String {
    format!("services: {{a: {{image: x, {keys}}}}}")
}

/// Returns the errors of both commands for `c.yml` and the other `files`. A success gives "".
fn errors_of(compose: &str, files: &[(&str, &str)]) -> [String; 2] {
    let files = [&[("c.yml", compose)], files].concat();

    [TestFiles::new(&files).load(&["c.yml"]), project(&files)].map(|result| {
        result
            .err()
            .map(|error| error.to_string())
            .unwrap_or_default()
    })
}

#[track_caller]
fn assert_refused(compose: &str, files: &[(&str, &str)], expected: &str) {
    for error in errors_of(compose, files) {
        assert!(error.contains(expected), "{compose}: {error:?}");
    }
}

fn spec(stack: &Stack, short_name: &str) -> Value {
    json!(
        stack
            .services
            .iter()
            .find(|service| service.short_name == short_name)
            .unwrap()
            .spec
    )
}

#[test]
fn route_in_deploy_labels_is_checked() {
    let load = |keys: &str| {
        let file = format!("services: {{web: {{image: x, {keys}}}}}");
        TestFiles::new(&[("c.yml", file.as_str())]).load(&["c.yml"])
    };

    let stack = load("deploy: {labels: {peer.route.web: 'host=a.test,target=80'}}").unwrap();
    assert_eq!(
        spec(&stack, "web")["Labels"]["peer.route.web"],
        "host=a.test,target=80"
    );
    assert!(stack.warnings.is_empty(), "{:?}", stack.warnings);

    let error = load("deploy: {labels: {peer.route.web: 'host=a.test'}}").unwrap_err();
    let expected = "services.web.deploy.labels.peer.route.web: target is missing";
    assert!(error.to_string().contains(expected), "{error}");
}

const FULL_COMPOSE_FILE: &str = r#"
version: "3.8"
x-common: &common
  logging: {driver: json-file, options: {max-size: 10m}}
services:
  web:
    <<: *common
    image: "nginx:${TAG:-1}"
    command: nginx -g 'daemon off;'
    environment: {A: 1, B: "${FROM_FILE}", C: null, HOME: }
    env_file: [web.env, {path: none.env, required: false}]
    labels: [tier=front]
    extra_hosts: ["db:10.0.0.9"]
    ports: ["8080:80", {target: 443, published: "8443", mode: host}, "53:53/udp"]
    networks: {front: {aliases: [www]}}
    volumes: ["data:/data", "./site:/srv:ro", {type: tmpfs, target: /tmp, tmpfs: {size: 64m}}]
    secrets: [token, {source: token, target: /etc/token, uid: "5", mode: 0400}]
    configs: [{source: motd, target: /etc/motd}]
    healthcheck: {test: curl -f localhost, interval: 5s, retries: 2}
    ulimits: {nofile: {soft: 10, hard: 20}, nproc: 5}
    cap_add: [net_admin]
    stop_grace_period: 1m30s
    restart: on-failure:3
    depends_on: {db: {condition: service_healthy}}
    deploy:
      replicas: ${REPLICAS:-3}
      labels: {a: b}
      placement: {constraints: [node.labels.zone==a], preferences: [{spread: node.labels.zone}], max_replicas_per_node: 2}
      resources: {limits: {cpus: "0.5", memory: 64M}, reservations: {memory: 16M}}
      update_config: {parallelism: 2, order: start-first, monitor: 100ms, max_failure_ratio: 0.1}
  db:
    image: postgres
    build: .
    userns_mode: host
    deploy: {mode: global}
networks: {front: {internal: true, driver_opts: {x: "1"}}, unused: {}}
volumes: {data: {driver: local}}
secrets: {token: {file: ./token}, unused: {file: ./nowhere-needed}}
configs: {motd: {content: "hi $$you"}}
"#;

#[test]
fn full_file_converts_like_docker_stack() {
    let files = TestFiles::new(&[
        ("compose.yml", FULL_COMPOSE_FILE),
        (".env", "TAG=2\nFROM_FILE=x y\n"),
        ("web.env", "C=from-file\nD=4\n"),
        ("token", "hunter2"),
        ("nowhere-needed", "x"),
    ]);
    let stack = files.load(&["compose.yml"]).unwrap();
    let names: Vec<&str> = stack
        .services
        .iter()
        .map(|service| service.name.as_str())
        .collect();
    assert_eq!(names, ["st_db", "st_web"], "dependencies come first");
    assert_eq!(
        stack.warnings,
        [
            "services.db.build: left out, so nothing is built, and the nodes pull the image from its registry",
            "services.db.userns_mode: left out, so an engine with `userns-remap` also remaps these tasks",
            "services.web.depends_on.db: the file defines no health check: unless the image has one, a running task counts as healthy",
            ".env: using variables that docker stack deploy does not read, so changing tools can replace tasks: FROM_FILE, TAG",
        ]
    );
    let web = spec(&stack, "web");
    let container = &web["TaskTemplate"]["ContainerSpec"];
    assert_eq!(container["Image"], "nginx:2");
    assert_eq!(container["Args"], json!(["nginx", "-g", "daemon off;"]));
    assert_eq!(
        container["Env"],
        json!(["A=1", "B=x y", "C", "D=4", "HOME=/home/ann"])
    );
    assert_eq!(container["Hosts"], json!(["10.0.0.9 db"]));
    assert_eq!(
        container["Labels"],
        json!({ "com.docker.stack.namespace": "st", "tier": "front" })
    );
    assert_eq!(container["StopGracePeriod"], 90_000_000_000u64);
    assert_eq!(container["CapabilityAdd"], json!(["CAP_NET_ADMIN"]));
    assert_eq!(
        container["Ulimits"][0],
        json!({ "Name": "nofile", "Soft": 10, "Hard": 20 })
    );
    assert_eq!(
        container["Healthcheck"]["Test"],
        json!(["CMD-SHELL", "curl -f localhost"])
    );
    assert_eq!(
        container["Secrets"][1]["File"],
        json!({ "Name": "/etc/token", "UID": "5", "GID": "0", "Mode": 0o400 })
    );
    assert_eq!(container["Configs"][0]["ConfigName"], "st_motd");
    let site = files.0.path().join("./site").display().to_string();
    assert_eq!(container["Mounts"][0]["Source"], "st_data");
    assert_eq!(
        container["Mounts"][0]["VolumeOptions"]["DriverConfig"]["Name"],
        "local"
    );
    assert_eq!(
        Path::new(container["Mounts"][1]["Source"].as_str().unwrap()),
        std::path::absolute(site).unwrap()
    );
    assert_eq!(
        container["Mounts"][2]["TmpfsOptions"]["SizeBytes"],
        64 << 20
    );
    assert_eq!(
        web["TaskTemplate"]["LogDriver"],
        json!({ "Name": "json-file", "Options": { "max-size": "10m" } })
    );
    assert_eq!(
        web["TaskTemplate"]["Networks"],
        json!([{ "Target": "st_front", "Aliases": ["www", "web"] }])
    );
    assert_eq!(
        web["TaskTemplate"]["RestartPolicy"],
        json!({ "Condition": "on-failure", "MaxAttempts": 3 })
    );
    assert_eq!(
        web["TaskTemplate"]["Resources"]["Limits"],
        json!({ "NanoCPUs": 500_000_000, "MemoryBytes": 64 << 20 })
    );
    assert_eq!(web["TaskTemplate"]["Placement"]["MaxReplicas"], 2);
    assert_eq!(web["Mode"], json!({ "Replicated": { "Replicas": 3 } }));
    assert_eq!(web["EndpointSpec"]["Ports"].as_array().unwrap().len(), 3);
    assert_eq!(web["EndpointSpec"]["Ports"][2]["PublishMode"], "host");
    assert_eq!(web["UpdateConfig"]["Order"], "start-first");
    assert_eq!(
        web["Labels"],
        json!({ "a": "b", "com.docker.stack.namespace": "st", "com.docker.stack.image": "nginx:2" })
    );
    assert_eq!(spec(&stack, "db")["Mode"], json!({ "Global": {} }));
    let networks: Vec<(&str, bool)> = stack
        .networks
        .iter()
        .map(|n| (n.name.as_str(), n.create.is_some()))
        .collect();
    assert_eq!(
        networks,
        [("st_front", true), ("st_default", true)],
        "db uses the default network"
    );
    assert_eq!(stack.secrets.len(), 2, "unused secrets are created too");
    assert_eq!(stack.configs[0].content.as_ref().unwrap().data, b"hi $you");
}

#[test]
fn all_unknown_keys_are_reported_in_one_error() {
    let files = TestFiles::new(&[(
        "c.yml",
        "services: {a: {image: x, imagge: y, colour: red, deploy: {replcas: 2}, healthcheck: {tset: z}}}\nservics: {}\nx-mine: 1\n",
    )]);
    let error = files.load(&["c.yml"]).unwrap_err();
    assert_eq!(
        error.to_string(),
        "services.a.colour: unknown key\n\
         services.a.deploy.replcas: unknown key; did you mean replicas?\n\
         services.a.healthcheck.tset: unknown key; did you mean test?\n\
         services.a.imagge: unknown key; did you mean image?\n\
         servics: unknown key; did you mean services?"
    );
    assert_eq!(
        error.hint().as_deref(),
        Some("correct them, remove them, or prefix them with x-")
    );
}

/// Regression test: both `imag:` and `build:` were reported as a missing image.
#[test]
fn misspelled_key_is_reported_instead_of_missing_value() {
    let load = |file: &str| {
        TestFiles::new(&[("c.yml", file)])
            .load(&["c.yml"])
            .unwrap_err()
    };
    let error = load("services: {web: {imag: nginx}}");
    assert_eq!(
        error.to_string(),
        "services.web.imag: unknown key; did you mean image?"
    );
    assert_eq!(
        error.hint().as_deref(),
        Some("correct it, remove it, or prefix it with x-")
    );
    let error = load("services: {web: {image: nginx, imag: }}");
    assert!(
        error
            .to_string()
            .starts_with("services.web.imag: unknown key"),
        "{error}"
    );
    let error = load("service: {web: {image: nginx}}");
    assert_eq!(
        error.to_string(),
        "service: unknown key; did you mean services?"
    );
    let error = load("services: {web: {build: .}}");
    assert_eq!(
        error.to_string(),
        "services.web.build: peer stack builds no images, and the service has no image key"
    );
    assert!(
        error.hint().unwrap().ends_with("run: peer deploy"),
        "{error:?}"
    );
}

#[test]
fn yaml_error_shows_file_line_and_column() {
    for (file, line) in [
        ("services:\n  web:\n    image: x\n   ports: [1]\n", "4"),
        ("a: 1\na: 2\n", "2"),
        ("services: [", "1"),
    ] {
        let files = TestFiles::new(&[("c.yml", file)]);
        let error = files.load(&["c.yml"]).unwrap_err().to_string();
        let expected = format!("{}:{line}:", files.0.path().join("c.yml").display());
        let rest = error
            .strip_prefix(&expected)
            .unwrap_or_else(|| panic!("{error}"));
        assert!(
            rest.starts_with(|c: char| c.is_ascii_digit()) && rest.len() > 10,
            "{error}"
        );
        for noise in ["<input>", "error:", "\n", "column", "Options"] {
            assert!(!error.contains(noise), "{noise:?} in {error}");
        }
    }
}

#[test]
fn override_files_and_extends_are_merged() {
    let files = TestFiles::new(&[
        (
            "a.yml",
            "services: {web: {image: x:1, command: [a], environment: {A: 1}, ports: ['80:80'], deploy: {replicas: 2}}}",
        ),
        (
            "b.yml",
            "services: {web: {image: x:2, command: [b], environment: [B=2], ports: ['81:81'], extends: {file: base.yml, service: base}}}",
        ),
        (
            "base.yml",
            "services: {base: {image: old, hostname: h, extends: deeper}, deeper: {user: u, depends_on: [gone]}}",
        ),
    ]);
    let stack = files.load(&["a.yml", "b.yml"]);
    let web = spec(&stack.unwrap(), "web");
    let container = &web["TaskTemplate"]["ContainerSpec"];
    assert_eq!(
        (&container["Image"], &container["Args"]),
        (&json!("x:2"), &json!(["b"]))
    );
    assert_eq!(
        (&container["Hostname"], &container["User"]),
        (&json!("h"), &json!("u"))
    );
    assert_eq!(
        container["Env"],
        json!(["A=1", "B=2"]),
        "a list merges with a mapping"
    );
    assert_eq!(web["EndpointSpec"]["Ports"].as_array().unwrap().len(), 2);
    assert_eq!(web["Mode"]["Replicated"]["Replicas"], 2);
}

#[test]
fn null_override_is_ignored_and_file_mode_is_octal() {
    let files = TestFiles::new(&[
        (
            "a.yml",
            "{services: {web: {image: x, environment: {A: 1, B: 2}, volumes: ['data:/d'], secrets: [{source: key, mode: \"0400\"}, {source: other, mode: 0440}]}}, volumes: {data: {external: true}}, secrets: {key: {external: true}, other: {external: true}}}",
        ),
        ("b.yml", "services: {web: {environment: }}\nvolumes:"),
    ]);
    let web = spec(&files.load(&["a.yml", "b.yml"]).unwrap(), "web");
    let container = &web["TaskTemplate"]["ContainerSpec"];
    assert_eq!(container["Env"], json!(["A=1", "B=2"]));
    assert_eq!(container["Mounts"][0]["Source"], "data");
    let modes: Vec<&Value> = container["Secrets"]
        .as_array()
        .unwrap()
        .iter()
        .map(|s| &s["File"]["Mode"])
        .collect();
    assert_eq!(modes, [&json!(0o400), &json!(0o440)]);
}

#[test]
fn extended_service_paths_are_relative_to_its_file() {
    let files = TestFiles::new(&[(
        "a.yml",
        "services: {web: {extends: {file: common/base.yml, service: web}}}",
    )]);
    let common = files.0.path().join("common");
    std::fs::create_dir(&common).unwrap();
    let base = "services: {web: {image: x, env_file: web.env, volumes: ['./conf:/etc/conf:ro']}}";
    std::fs::write(common.join("base.yml"), base).unwrap();
    std::fs::write(common.join("web.env"), "A=1").unwrap();
    let web = spec(&files.load(&["a.yml"]).unwrap(), "web");
    let container = &web["TaskTemplate"]["ContainerSpec"];
    assert_eq!(container["Env"], json!(["A=1"]));
    assert_eq!(
        container["Mounts"][0]["Source"],
        common.join("conf").display().to_string()
    );
}

/// Regression: the colon of a drive letter was taken for the end of the source.
#[test]
fn extended_volumes_with_drive_letters_are_merged_by_target() {
    let files = TestFiles::new(&[(
        "a.yml",
        "services: {base: {image: x, volumes: ['C:/data:/a', 'C:/old:/b']}, \
         web: {extends: base, volumes: ['/new:/b', 'C:/data:/c']}}",
    )]);
    let web = spec(&files.load(&["a.yml"]).unwrap(), "web");

    let mounts = web["TaskTemplate"]["ContainerSpec"]["Mounts"]
        .as_array()
        .unwrap();
    let sources: Vec<&Value> = mounts.iter().map(|mount| &mount["Source"]).collect();
    assert_eq!(
        sources,
        [&json!("C:/data"), &json!("/new"), &json!("C:/data")]
    );
}

#[test]
fn port_options_become_service_labels() {
    let files = TestFiles::new(&[(
        "c.yml",
        "services: {web: {image: x, ports: [{target: 80, published: 8080, protocol: http}, 'published=81,target=82,sticky=source'], deploy: {labels: {a: b}}}}",
    )]);
    let web = spec(&files.load(&["c.yml"]).unwrap(), "web");
    let labels = web["Labels"].as_object().unwrap();
    let options: Vec<&str> = labels
        .iter()
        .filter(|(k, _)| k.contains("port"))
        .filter_map(|(_, v)| v.as_str())
        .collect();
    assert_eq!(
        (options, &labels["a"]),
        (vec!["protocol=http", "sticky=source"], &json!("b"))
    );
}

#[test]
fn port_addresses_become_listen_and_keep_the_rest_of_the_label() {
    let file = "services: {db: {image: x, ports: ['127.0.0.1:80:81', '[::1]:80:81', '0.0.0.0:82:82'], \
                deploy: {labels: {peer.port.80: 'protocol=http,listen=127.0.0.1,allow=::1'}}}}";
    let stack = TestFiles::new(&[("c.yml", file)]).load(&["c.yml"]).unwrap();
    let db = spec(&stack, "db");

    assert_eq!(
        db["Labels"]["peer.port.80"],
        "protocol=http,listen=127.0.0.1,listen=::1,allow=::1"
    );
    assert_eq!(db["Labels"].get("peer.port.82"), None);
    assert_eq!(db["EndpointSpec"]["Ports"].as_array().unwrap().len(), 2);
    assert!(stack.warnings.is_empty(), "{:?}", stack.warnings);
}

#[test]
fn different_addresses_for_tcp_and_udp_are_refused() {
    let load = |ports: &str| {
        let file = format!("services: {{dns: {{image: x, ports: [{ports}]}}}}");
        let result = TestFiles::new(&[("c.yml", &file)]).load(&["c.yml"]);
        result.err().map(|error| error.to_string())
    };

    assert_eq!(load("'[::1]:53:53', '[::1]:53:53/udp'"), None);
    for tcp in ["53:53", "127.0.0.1:53:53"] {
        let error = load(&format!("'{tcp}', '[::1]:53:53/udp'")).unwrap();
        assert!(
            error.contains("would also change port 53:53/tcp"),
            "{error}"
        );
    }
}

#[test]
fn profiles_select_services() {
    let files = TestFiles::new(&[(
        "c.yml",
        "services: {a: {image: x}, b: {image: y, profiles: [debug]}}",
    )]);
    assert_eq!(files.load(&["c.yml"]).unwrap().services.len(), 1);
    assert_eq!(
        files
            .load_with(&["c.yml"], &["debug"])
            .unwrap()
            .services
            .len(),
        2
    );
    let files = TestFiles::new(&[("c.yml", "services: {b: {image: y, profiles: [debug]}}")]);
    assert!(
        files
            .load(&["c.yml"])
            .unwrap_err()
            .to_string()
            .contains("no service")
    );
}

#[test]
fn invalid_value_error_includes_key_path() {
    for (file, expected) in [
        ("services: {a: {}}", "services.a: image is missing"),
        (
            "services: {a: {image: x, deploy: {replicas: many}}}",
            "services.a.deploy.replicas: \"many\"",
        ),
        (
            "services: {a: {image: x, volumes: ['data:/d']}}",
            "services.a.volumes[0]: undefined volume data",
        ),
        (
            "services: {a: {image: x, networks: [n]}}",
            "services.a: undefined network n",
        ),
        (
            "services: {a: {image: x, secrets: [s]}}",
            "services.a.secrets[0]: s is not defined",
        ),
        (
            "services: {a: {image: x, ports: ['here:1:1']}}",
            "services.a.ports[0]: \"here\" is not an IP address",
        ),
        (
            "services: {a: {image: x, depends_on: {b: {condition: service_helthy}}}, b: {image: x}}",
            "services.a.depends_on.b.condition: expected one of service_started, service_healthy",
        ),
        (
            "services: {a: {image: '${V:?set V}'}}",
            "services.a.image: the variable V is missing: set V",
        ),
        (
            "services: {a: {image: x, extends: {service: a}}}",
            "more than 32 deep",
        ),
        (
            "services: {a: {image: x, env_file: nothing.env}}",
            "services.a.env_file",
        ),
        (
            "services: {a: {image: x, ports: ['99999:1']}}",
            "services.a.ports[0]",
        ),
        (
            "secrets: {s: {}}\nservices: {a: {image: x}}",
            "secrets.s: expected file",
        ),
        ("- a\n- b\n", "not a Compose file"),
        ("services: [", "c.yml"),
    ] {
        let error = TestFiles::new(&[("c.yml", file)])
            .load(&["c.yml"])
            .unwrap_err();
        assert!(error.to_string().contains(expected), "{file}: {error}");
    }
}

#[test]
fn devices_host_network_and_templates_are_supported() {
    let files = TestFiles::new(&[(
        "compose.yml",
        r#"
services:
  cam:
    image: x
    devices: [/dev/video0, {source: /dev/a, target: /dev/b, permissions: r}]
    privileged: true
    shm_size: 64m
    gpus: all
    network_mode: host
    configs: [app]
  model:
    image: x
    networks: [node]
    deploy: {resources: {reservations: {devices: [{driver: nvidia, count: 2, capabilities: [gpu]}]}}}
networks: {node: {external: true, name: host}}
configs: {app: {content: "{{.Service.Name}}", template_driver: golang}}
"#,
    )]);
    let stack = files.load(&["compose.yml"]).unwrap();
    let cam = spec(&stack, "cam");
    let model = spec(&stack, "model");
    assert_eq!(
        cam["Labels"]["peer.devices"],
        "/dev/video0:/dev/video0:rwm,/dev/a:/dev/b:r"
    );
    assert_eq!(cam["Labels"]["peer.privileged"], "true");
    assert_eq!(
        (&cam["Labels"]["peer.shm-size"], &cam["Labels"]["peer.gpus"]),
        (&json!("67108864"), &json!("all"))
    );
    assert_eq!(
        cam["TaskTemplate"]["Networks"],
        json!([{ "Target": "host" }])
    );
    assert_eq!(model["Labels"]["peer.gpus"], "2");
    assert_eq!(
        model["TaskTemplate"]["Networks"],
        json!([{ "Target": "host" }])
    );
    assert_eq!(
        stack.configs[0]
            .content
            .as_ref()
            .unwrap()
            .template_driver
            .as_deref(),
        Some("golang")
    );
    for (service, expected) in [
        ("gpus: some", "gpus: GPUs \"some\": expected all"),
        ("gpus: [{count: 1}, {count: 2}]", "more than one request"),
        (
            "deploy: {resources: {reservations: {devices: [{capabilities: [tpu]}]}}}",
            "only [gpu]",
        ),
    ] {
        let file = format!("services: {{ a: {{ image: x, {service} }} }}");
        let error = TestFiles::new(&[("c.yml", &file)])
            .load(&["c.yml"])
            .unwrap_err();
        assert!(error.to_string().contains(expected), "{service}: {error}");
    }
}

#[test]
fn security_opt_becomes_privileges() {
    let load = |options: &str| {
        let file = format!("services: {{web: {{image: nginx, security_opt: {options}}}}}");
        TestFiles::new(&[("a.yml", &file), ("profile.json", "{ }\n")]).load(&["a.yml"])
    };
    let options = r#"["no-new-privileges:true", "seccomp=profile.json", "apparmor:unconfined", "label:level:s0:c1"]"#;
    let expected = json!({
        "NoNewPrivileges": true, "Seccomp": {"Mode": "custom", "Profile": "e30="}, "AppArmor": {"Mode": "disabled"},
        "SELinuxContext": {"Level": "s0:c1"},
    });
    assert_eq!(
        spec(&load(options).unwrap(), "web")["TaskTemplate"]["ContainerSpec"]["Privileges"],
        expected
    );
    for (option, reason) in [
        ("apparmor=mine", "cannot select the AppArmor profile"),
        ("seccomp=missing.json", "cannot read the seccomp profile"),
        ("seccomp=a.yml", "is not valid JSON"),
        ("no-new-privileges=maybe", "not a supported security option"),
        ("systempaths=unconfined", "not a supported security option"),
    ] {
        let error = load(&format!("[{option}]")).unwrap_err().to_string();
        assert!(
            error.contains("services.web.security_opt") && error.contains(reason),
            "{error}"
        );
    }
}

#[test]
fn mistakes_that_docker_accepts_are_warnings() {
    for (service, expected) in [
        (
            "network_mode: host, networks: [default]",
            "host cannot be combined with networks",
        ),
        (
            "network_mode: host, ports: ['80:80']",
            "host cannot be combined with ports",
        ),
        (
            "depends_on: [b]",
            "depends_on: ignoring b: the stack has no such service",
        ),
        (
            "depends_on: [a]",
            "depends_on: ignoring a: the dependencies form a cycle",
        ),
        ("extra_hosts: [stray]", "extra_hosts: ignoring \"stray\""),
        (
            "volumes: ['/a:/a:ro,z']",
            "volumes[0]: the path is not relabelled",
        ),
        ("ipc: 'service:b'", "services.a.ipc: left out, so"),
        ("user: !custom u", "c.yml:1: the tag !custom has no effect"),
        (
            "ports: ['127.0.0.1:80:80']",
            "ports[0]: the port opens only on 127.0.0.1, but docker stack deploy",
        ),
        ("ports: ['[::1]::80']", "peer.port.target.80: listen=::1"),
        (
            "ports: [{target: 80, host_ip: 10.0.0.1, mode: host}]",
            "opens only on 10.0.0.1",
        ),
    ] {
        let file = format!("services: {{ a: {{ image: x, {service} }} }}");
        let warnings = TestFiles::new(&[("c.yml", &file)])
            .load(&["c.yml"])
            .unwrap()
            .warnings;
        assert!(
            matches!(warnings.as_slice(), [warning] if warning.contains(expected)),
            "{service}: {warnings:?}"
        );
    }
}

#[test]
fn dependency_cycle_is_broken_and_other_dependencies_are_kept() {
    let file = "services: {a: {image: x, depends_on: [b]}, b: {image: x, depends_on: [c]}, c: {image: x, depends_on: [b]}}";
    let stack = TestFiles::new(&[("c.yml", file)]).load(&["c.yml"]).unwrap();
    let order: Vec<_> = stack
        .services
        .iter()
        .map(|service| (&*service.short_name, service.depends_on.len()))
        .collect();
    assert_eq!(order, [("b", 0), ("a", 1), ("c", 1)]);
}

/// Loads a stack in which `a` depends on `b` with `options`, and `b` has the further `keys`.
fn load_dependency(options: &str, keys: &str) -> Result<Stack, LoadError> {
    let a = format!("{{image: x, depends_on: {{b: {{{options}}}}}}}");
    let file = format!("services: {{a: {a}, b: {{image: x, {keys}}}}}");
    TestFiles::new(&[("c.yml", &file)]).load(&["c.yml"])
}

#[test]
fn impossible_condition_is_refused_unless_optional() {
    let completed = "service_completed_successfully";
    for (condition, keys, reason) in [
        (completed, "restart: always", "is restarted"),
        (
            completed,
            "deploy: {restart_policy: {delay: 1s}}",
            "is restarted",
        ),
        (
            completed,
            "deploy: {mode: replicated-job, replicas: 0}",
            "0 replicas",
        ),
        (
            "service_healthy",
            "healthcheck: {disable: true}",
            "disabled",
        ),
        ("service_healthy", "healthcheck: {test: [NONE]}", "disabled"),
        ("service_healthy", "deploy: {mode: global-job}", "is a job"),
        ("service_started", "deploy: {replicas: 0}", "0 replicas"),
        ("service_started", "profiles: [debug]", "no such service"),
        (
            "service_started",
            "depends_on: {a: {required: true}}",
            "cycle",
        ),
    ] {
        let required = format!("condition: {condition}");
        let error = load_dependency(&required, keys).unwrap_err().to_string();
        assert!(
            error.contains("can never be met") && error.contains(reason),
            "{keys}: {error}"
        );

        let stack = load_dependency(&format!("{required}, required: false"), keys).unwrap();
        assert!(
            matches!(&stack.warnings[..], [warning] if warning.contains(reason)),
            "{keys}: {:?}",
            stack.warnings
        );
    }
}

#[test]
fn service_without_replicas_may_depend_on_another_one() {
    let file = "services:
          a: {image: x, deploy: {replicas: 0}, depends_on: {b: {condition: service_healthy}}}
          b: {image: x, deploy: {replicas: 0}}";

    let stack = TestFiles::new(&[("c.yml", file)]).load(&["c.yml"]).unwrap();

    assert!(stack.services[0].depends_on.is_empty());
}

#[test]
fn service_that_must_complete_gets_the_restart_policy_of_compose() {
    for (keys, expected) in [
        ("user: u", json!("none")),
        ("restart: on-failure", json!("on-failure")),
        ("deploy: {mode: replicated-job}", Value::Null),
    ] {
        let stack = load_dependency("condition: service_completed_successfully", keys).unwrap();
        let policy = &spec(&stack, "b")["TaskTemplate"]["RestartPolicy"];
        assert_eq!(policy["Condition"], expected, "{keys}");
        assert_eq!(stack.warnings, [""; 0], "{keys}");
    }
}

#[test]
fn unused_dot_env_changes_nothing_and_invalid_one_is_refused() {
    let file = ("c.yml", "services: {a: {image: x, environment: {A: ''}}}");
    let stack = TestFiles::new(&[file, (".env", "A=$2y$10$x")])
        .load(&["c.yml"])
        .unwrap();
    assert_eq!(
        spec(&stack, "a")["TaskTemplate"]["ContainerSpec"]["Env"],
        json!(["A="])
    );
    assert!(stack.warnings.is_empty(), "{:?}", stack.warnings);

    assert_refused(
        file.1,
        &[(".env", "A='open")],
        ".env: line 1: a quote is not closed",
    );
}

#[test]
fn merge_warns_about_each_lost_setting() {
    let earlier = "services: {a: {image: x, read_only: true, privileged: true, ports: ['53:53', '127.0.0.1:53:53/udp'], \
                   healthcheck: {test: a}}}\nvolumes: {data: {external: true}}";
    let later = "services: {a: {read_only: false, privileged: false, healthcheck: {test: b}}}\n\
                 volumes: {data: }";
    let stack = TestFiles::new(&[("a.yml", earlier), ("b.yml", later)])
        .load(&["a.yml", "b.yml"])
        .unwrap();
    let paths: Vec<&str> = stack
        .warnings
        .iter()
        .filter_map(|warning| warning.split(':').next())
        .collect();
    let in_service =
        ["ports", "healthcheck.test", "read_only"].map(|key| format!("services.a.{key}"));
    assert_eq!(paths[..3], in_service);
    assert_eq!(paths[3..], ["volumes.data", "services.a.ports[0]"]);
    assert_eq!(spec(&stack, "a")["Labels"].get("peer.privileged"), None);
}

#[test]
fn utf16_file_is_read() {
    let files = TestFiles::new(&[]);
    let text = "\u{feff}services: {a: {image: x, user: é}}";
    std::fs::write(
        files.0.path().join("c.yml"),
        text.encode_utf16()
            .flat_map(u16::to_le_bytes)
            .collect::<Vec<_>>(),
    )
    .unwrap();
    assert_eq!(
        spec(&files.load(&["c.yml"]).unwrap(), "a")["TaskTemplate"]["ContainerSpec"]["User"],
        "é"
    );
}

#[test]
fn restart_no_is_applied_without_a_dependent() {
    let stack = project(&[("c.yml", &service_with("restart: 'no'"))]).unwrap();

    let policy = &spec(&stack, "a")["TaskTemplate"]["RestartPolicy"];
    assert_eq!(policy["Condition"], "none");
}

#[test]
fn unset_variable_is_refused_if_a_deployed_service_uses_it() {
    let debug = "b: {image: x, profiles: [debug], user: $KEY}";

    for file in [
        service_with("environment: {A: '${KEY}'}"),
        service_with("command: [run, '--key=$KEY']"),
        service_with("profiles: ['${KEY}']"),
        format!("x-a: &a $KEY\n{}", service_with("user: *a")),
        format!(
            "volumes: {{vol: {{name: 'v$KEY'}}}}\n{}",
            service_with("volumes: ['vol:/v']")
        ),
        service_with("labels: ['${KEY}=1']"),
        service_with("extends: {service: a, file: $KEY}"),
    ] {
        assert_refused(&file, &[], "the variable KEY is not set");
    }

    let unset_in_file = [(".env", "URL=db://u:${KEY}@db")];
    assert_refused(
        &service_with("user: $URL"),
        &unset_in_file,
        "line 1: the variable KEY is not set",
    );
    assert_eq!(errors_of(&service_with(""), &unset_in_file), ["", ""]);

    for file in [
        service_with("user: '${KEY:-}'"),
        service_with("x-note: $KEY, develop: {watch: [{path: $KEY}]}"),
        format!("x-unused: $KEY\nservices: {{a: {{image: x}}, {debug}}}"),
    ] {
        assert_eq!(errors_of(&file, &[]), ["", ""], "{file}");
    }
}

#[test]
fn errors_do_not_quote_commands_or_variables() {
    for (keys, dot_env) in [
        ("command: 'run --password ${P}'", "P=\"hunter'2\""),
        ("pre_start: [{command: 'run ${P}'}]", "P=\"hunter'2\""),
        ("", "P=hunter${2"),
        ("", "P=${hunter!}"),
        ("", "hunter 2=="),
    ] {
        for error in errors_of(&service_with(keys), &[(".env", dot_env)]) {
            assert!(
                !error.is_empty() && !error.contains("hunter"),
                "{dot_env}: {error}"
            );
        }
    }
}

#[test]
fn restriction_that_cannot_be_applied_is_refused() {
    for (keys, path) in [
        ("network_mode: none", "network_mode"),
        ("network_mode: 'service:vpn'", "network_mode"),
        ("network_mode: 'container:vpn'", "network_mode"),
        ("cgroup_parent: limited.slice", "cgroup_parent"),
        ("cgroup: private", "cgroup"),
        ("ipc: none", "ipc"),
        ("dns: [filter.internal]", "dns[0]"),
        ("userns_mode: auto", "userns_mode"),
        ("volumes: ['/etc:/a:readonly']", "volumes[0]"),
        ("tmpfs: ['/run:size=small']", "tmpfs[0]"),
        ("tmpfs: [/a], volumes: [/a/]", "tmpfs[0]"),
        ("devices: [fuse]", "devices[0]"),
        (
            "volumes: [{type: tmpfs, target: /a, tmpfs: {sise: 1}}]",
            "volumes[0].tmpfs.sise",
        ),
    ] {
        assert_refused(&service_with(keys), &[], &format!("services.a.{path}: "));
    }

    let option = "com.docker.network.bridge.enable_icc";
    let network = format!("networks: {{default: {{driver_opts: {{{option}: false}}}}}}");
    assert_refused(&format!("{network}\n{}", service_with("")), &[], option);
}

#[test]
fn bridge_mode_keeps_a_project_off_the_default_network() {
    let file = service_with("network_mode: bridge");
    let stack = project(&[("c.yml", &file)]).unwrap();

    let networks = &spec(&stack, "a")["TaskTemplate"]["Networks"];
    assert_eq!(*networks, json!([{ "Target": "bridge" }]));
    assert!(errors_of(&file, &[])[0].contains("cannot apply \"bridge\""));
}

#[test]
fn reset_is_applied_through_extends_or_refused() {
    let file = "services: {base: {image: x, ports: ['80:80']}, a: {extends: mid},
                  mid: {extends: base, ports: !reset []}}";

    let stack = project(&[("c.yml", file)]).unwrap();
    assert_eq!(spec(&stack, "a")["EndpointSpec"]["Ports"], Value::Null);
    assert!(errors_of(file, &[])[0].contains("c.yml:2: cannot apply !reset"));

    assert_refused(
        &service_with("ports: [!reset '80:80']"),
        &[],
        "cannot apply !reset",
    );
}

#[test]
fn unset_variable_in_an_optional_env_file_is_refused_after_a_merge() {
    let first = service_with("env_file: [{path: '${STAGE}.env', required: false}]");
    let files = TestFiles::new(&[("a.yml", &first), ("b.yml", &service_with(""))]);

    let error = files.load(&["a.yml", "b.yml"]).unwrap_err();

    assert!(error.to_string().contains("STAGE is not set"), "{error}");
}

#[test]
fn merge_that_would_open_a_network_or_keep_a_variable_is_refused() {
    let earlier = format!(
        "networks: {{default: {{internal: true}}}}\n{}",
        service_with("environment: [DEBUG=1]")
    );

    for (later, expected) in [
        ("networks: {default: {labels: [a]}}", "would drop internal"),
        (
            "services: {a: {environment: [DEBUG=]}}",
            "does not override",
        ),
    ] {
        let files = TestFiles::new(&[("a.yml", &earlier), ("b.yml", later)]);
        let error = files.load(&["a.yml", "b.yml"]).unwrap_err();
        assert!(error.to_string().contains(expected), "{error}");
    }
}

#[test]
fn mode_from_a_variable_is_octal() {
    let load = |mode: &str| {
        let secrets = format!("secrets: [{{source: s, mode: '${{M:-{mode}}}'}}]");
        let file = format!(
            "secrets: {{s: {{external: true}}}}\n{}",
            service_with(&secrets)
        );
        TestFiles::new(&[("c.yml", &file)]).load(&["c.yml"])
    };

    let container = &spec(&load("0400").unwrap(), "a")["TaskTemplate"]["ContainerSpec"];
    assert_eq!(container["Secrets"][0]["File"]["Mode"], 0o400);
    assert!(load("256").is_err());
}

#[test]
fn database_port_of_a_project_is_private_unless_the_file_decides() {
    let loopback = Some("listen=127.0.0.1");
    let allowed = "ports: ['5432:5432'], deploy: {labels: {peer.port.5432: allow=10.0.0.1}}";
    let on_host = "network_mode: host, ports: [{target: 5432, published: 5432, mode: host}]";

    for (keys, number, expected) in [
        ("ports: ['6379:6379']", "6379", loopback),
        ("ports: ['15432:5432']", "15432", loopback),
        ("ports: ['6379:7000']", "6379", loopback),
        ("ports: [3306]", "target.3306", loopback),
        (
            "ports: [{target: 5672, published: 5672, mode: host}]",
            "5672",
            loopback,
        ),
        ("ports: ['0.0.0.0:5432:5432']", "5432", None),
        (
            "ports: ['10.0.0.1:5432:5432']",
            "5432",
            Some("listen=10.0.0.1"),
        ),
        ("ports: ['8086:80']", "8086", None),
        ("ports: ['5000-6000:5000-6000/udp']", "5432", None),
        (allowed, "5432", Some("allow=10.0.0.1")),
        (on_host, "5432", None),
    ] {
        let stack = project(&[("c.yml", &service_with(keys))]).unwrap();

        let label = stack.services[0].spec.label(&format!("peer.port.{number}"));
        assert_eq!(label, expected, "{keys}");
    }
}

#[test]
fn oversized_input_is_refused_with_its_limit() {
    let doubling = |times: usize| format!("A=xx\n{}", "A=$A$A\n".repeat(times));
    let plain = service_with("");
    assert_refused(&plain, &[(".env", &doubling(22))], "limit of 1048576 bytes");

    let copies = doubling(18) + &"B=$A\n".repeat(200);
    assert_refused(&plain, &[(".env", &copies)], "limit of 67108864 bytes");

    let uses = service_with(&format!("command: [{}]", "$A, ".repeat(200)));
    assert_refused(&uses, &[(".env", &doubling(18))], "limit of 67108864 bytes");

    let large = "x".repeat(2 << 20);
    for (section, limit) in [("secrets", "512000"), ("configs", "1024000")] {
        let service = service_with(&format!("{section}: [s]"));
        let file = format!("{section}: {{s: {{file: large}}}}\n{service}");
        assert_refused(
            &file,
            &[("large", &large)],
            &format!("limit of {limit} bytes"),
        );
    }

    for (ports, expected) in [
        (
            "'1-65535:1-65535'",
            "ports[0]: 65535 ports, more than the 12000",
        ),
        (
            "'1-9000', '1-9000/udp'",
            "ports[1]: 18000 ports, more than the 12000",
        ),
    ] {
        assert_refused(&service_with(&format!("ports: [{ports}]")), &[], expected);
    }
}

#[test]
fn project_without_a_file_of_compose_file_variable_is_refused() {
    let file = service_with("");
    let compose = ("compose.yml", file.as_str());
    let variable = (".env", "COMPOSE_FILE=compose.yml:prod.yml");

    let error = project(&[compose, variable]).unwrap_err();

    assert!(error.to_string().contains("names prod.yml"), "{error}");
    assert!(project(&[compose, ("prod.yml", "{}"), variable]).is_ok());
}
