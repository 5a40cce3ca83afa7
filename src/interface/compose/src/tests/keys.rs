//! Tests of what the keys of a project become.

use super::{TestFiles, errors_of, project, service_with, spec};
use crate::Stack;
use serde_json::{Value, json};

fn load(file: &str) -> Stack {
    project(&[("c.yml", file)]).unwrap_or_else(|error| panic!("{file}: {error}"))
}

fn task(stack: &Stack, name: &str) -> Value {
    spec(stack, name)["TaskTemplate"].take()
}

/// A project with the keys that people usually write, each in its short syntax.
const USUAL: &str = r#"
version: "3.9"
name: st
services:
  web:
    image: x
    container_name: shop-web
    hostname: web
    restart: unless-stopped
    platform: linux/x86_64
    pull_policy: always
    command: serve --tag '#1' #2 "a \"b\"" c\ d '' $$(date; id) `a b`
    expose: ["80"]
    ports: ["8080:80", "[::]:8080:80", "81", "9000-9002:90", {target: 1, name: one}]
    links: ["db:database", db]
    external_links: [proxy]
    extra_hosts: {b: ["::1", 10.0.0.2], a: host-gateway}
    networks: [back]
    volumes: ["/srv/a:/a/:z,cached", "data:/data:Z,ro", /scratch, "/old:/b", "/srv/b:/b:rshared"]
    tmpfs: ["/run:rw,noexec,nosuid,size=1m"]
    secrets: [token, {source: token, target: other, mode: 0440}]
    configs: [motd]
    ulimits: {core: {soft: 0, hard: 0}, nofile: 5}
    mem_limit: 1g
    cpu_quota: 50000
    stop_grace_period: 1w1.5d30m
    develop: {watch: [{path: ., action: rebuild}]}
    depends_on:
      db: {condition: service_healthy, restart: true}
      debug: {condition: service_started, required: false}
      spare: {condition: service_started}
  db: {image: y, networks: [back], volumes: ["data:/data"], ipc: private, gpus: all}
  backup: {image: y, volumes_from: ["db:ro"]}
  spare: {image: y, scale: 0}
  agent: {image: y, network_mode: host, ports: ["9100:9100"]}
  debug: {image: y, profiles: [debug], secrets: [absent], use_api_socket: true}
networks:
  back:
    driver: bridge
    driver_opts: {com.docker.network.bridge.name: br0, com.docker.network.driver.mtu: 1450}
    ipam: {config: [{subnet: 10.9.0.0/24}, {subnet: "fd00::/64"}]}
  unused: {enable_ipv4: false}
volumes: {data: }
secrets: {token: {file: c.yml}, absent: {file: absent.txt}}
configs: {motd: {content: hi}}
"#;

#[test]
fn usual_project_loads_without_warnings() {
    let stack = load(USUAL);

    assert_eq!(stack.warnings, [""; 0]);
    assert_eq!(stack.secrets.len(), 1);

    let web = task(&stack, "web");
    let container = &web["ContainerSpec"];
    assert_eq!(container["StopGracePeriod"], 736_200_000_000_000_u64);
    assert_eq!(container["Labels"]["peer.relabel:/a"], "z");
    assert_eq!(container["Mounts"][3]["Source"], "/srv/b");
    assert_eq!(web["Resources"]["Limits"]["NanoCPUs"], 500_000_000);
    assert_eq!(
        web["Placement"]["Constraints"],
        json!(["node.platform.arch==amd64"])
    );

    assert_eq!(task(&stack, "agent")["Networks"][0]["Target"], "host");
    assert_eq!(spec(&stack, "agent")["EndpointSpec"]["Ports"], Value::Null);
}

#[test]
fn bridge_spans_the_cluster_in_a_project_and_warns_in_a_stack() {
    let stack = load(USUAL);
    let request = json!(stack.networks[0].create);
    assert_eq!(request["Driver"], "overlay");
    assert_eq!(request["Options"], Value::Null);
    assert_eq!(
        request["IPAM"]["Config"],
        json!([{"Subnet": "10.9.0.0/24"}])
    );

    let file = "services: {a: {image: x}, b: {image: x}}\nnetworks: {default: {driver: bridge}}";
    let stack = TestFiles::new(&[("c.yml", file)]).load(&["c.yml"]).unwrap();
    assert_eq!(json!(stack.networks[0].create)["Driver"], "bridge");
    assert!(stack.warnings[0].contains("only if they run on the same node"));
}

#[test]
fn container_names_and_aliases_of_links_resolve() {
    let stack = load(USUAL);
    let aliases = |name| task(&stack, name)["Networks"][0]["Aliases"].take();

    assert_eq!(aliases("web"), json!(["web", "shop-web"]));
    assert_eq!(aliases("db"), json!(["db", "st-db-1", "database"]));
}

#[test]
fn linked_services_on_the_bridge_get_a_network_of_their_own() {
    let stack = load(
        "services:
           a: {image: x, network_mode: bridge, links: ['b:db']}
           b: {image: x, network_mode: bridge}",
    );

    let network = &stack.networks[0].name;
    assert_eq!(task(&stack, "a")["Networks"], json!([{"Target": network}]));
    assert_eq!(
        task(&stack, "b")["Networks"],
        json!([{"Target": network, "Aliases": ["db"]}])
    );
}

#[test]
fn volumes_from_follows_a_chain_and_keeps_own_mounts() {
    let stack = load(
        "services:
           a: {image: x, volumes_from: ['b:ro'], volumes: ['/own:/two']}
           b: {image: x, volumes_from: [c], tmpfs: /run}
           c: {image: x, volumes: ['data:/one', '/other:/two']}\nvolumes: {data: }",
    );

    let mounts = task(&stack, "a")["ContainerSpec"]["Mounts"].take();
    let mounts = mounts.as_array().unwrap().iter();
    let mounts = Vec::from_iter(mounts.map(|mount| json!([mount["Source"], mount["ReadOnly"]])));
    assert_eq!(mounts, [json!(["/own", null]), json!(["st_data", true])]);
}

#[test]
fn service_without_restart_may_complete_unless_it_is_a_server() {
    for (keys, expected) in [
        ("command: seed", json!("on-failure")),
        ("command: serve, ports: [80]", Value::Null),
        (
            "command: seed, healthcheck: {disable: true}",
            json!("on-failure"),
        ),
        ("user: seed", json!("on-failure")),
        ("deploy: {replicas: 2}", json!("on-failure")),
        ("expose: [80]", Value::Null),
        ("healthcheck: {test: 'true'}", Value::Null),
        (
            "deploy: {labels: {peer.route.web: 'host=a.example,target=80'}}",
            Value::Null,
        ),
        ("deploy: {mode: replicated-job}", Value::Null),
        ("restart: unless-stopped", json!("any")),
        (
            "deploy: {restart_policy: {condition: always}}",
            json!("any"),
        ),
    ] {
        let policy = &task(&load(&service_with(keys)), "a")["RestartPolicy"];
        assert_eq!(policy["Condition"], expected, "{keys}");
    }
}

#[test]
fn key_with_a_consequence_names_it() {
    for (keys, expected) in [
        (
            "memswap_limit: -1",
            "a.memswap_limit: left out, so the tasks",
        ),
        ("external_links: ['db_1:db']", "the alias does not resolve"),
        ("pull_policy: never", "the nodes pull the image"),
        ("command: a && b", "ends at the first unquoted &"),
    ] {
        let warnings = load(&service_with(keys)).warnings;
        assert!(
            matches!(&warnings[..], [warning] if warning.contains(expected)),
            "{keys}: {warnings:?}"
        );
    }

    let built = load(&service_with("pull_policy: never, build: ., cpu_shares: 0"));
    assert_eq!(built.warnings, [""; 0]);
}

#[test]
fn fixed_address_is_reserved_for_the_service_or_reported() {
    let file = |network: &str, other_keys: &str| {
        format!(
            "{{networks: {{default: {network}}}, services: {{b: {{image: x, {other_keys}}},
               a: {{image: x, networks: {{default: {{ipv4_address: 10.0.0.2}}}}}}}}}}"
        )
    };
    let subnet = "{ipam: {config: [{subnet: 'fd00::/64'}, {subnet: 10.0.0.0/24}]}}";

    let stack = load(&file(subnet, "dns: 10.0.0.2"));
    let reserved = &json!(stack.networks[0].create)["IPAM"]["Config"][0]["AuxiliaryAddresses"];
    assert_eq!(*reserved, json!({ "service:a": "10.0.0.2" }));
    assert_eq!(
        spec(&stack, "a")["Labels"]["com.peer.stack.addresses"],
        "10.0.0.2"
    );
    assert_eq!(stack.warnings, [""; 0]);

    let external = load(&file("{external: true}", "dns: 10.0.0.20"));
    assert!(external.warnings[0].contains("reach it by its name"));

    for (network, keys, expected) in [
        ("{external: true}", "dns: 10.0.0.2", "b uses 10.0.0.2"),
        ("{}", "", "not in the network's subnet"),
        (
            subnet,
            "networks: {default: {ipv4_address: 10.0.0.2}}",
            "another service",
        ),
    ] {
        let [_, error] = errors_of(&file(network, keys), &[]);
        assert!(error.contains(expected), "{network}: {error:?}");
    }
}

#[test]
fn limits_that_are_not_applied_are_listed() {
    let stack = load(
        "services: {a: {image: x, cpuset: '0', memswap_limit: 1g, storage_opt: {size: 1G},
            blkio_config: {weight: 10}}, b: {image: x, memswap_limit: -1}}",
    );

    let keys = ["blkio_config", "cpuset", "memswap_limit", "storage_opt"];
    assert_eq!(
        Vec::from_iter(stack.unenforced.into_keys()),
        keys.map(|key| format!("services.a.{key}"))
    );
}

#[test]
fn project_that_would_not_work_is_refused() {
    for (a, b, expected) in [
        ("pre_stop: [{command: x}]", "", "a.pre_stop: not supported"),
        ("runtime: runsc", "", "a.runtime: not supported"),
        ("platform: wasi/wasm", "", "only images for linux"),
        ("network_mode: 'service:b'", "", "share the network of b"),
        ("links: ['b:a']", "", "a is also a name of a"),
        ("volumes_from: [b]", "volumes: [/a]", "anonymous volumes"),
        ("volumes_from: [b]", "", "anonymous volumes"),
        ("volumes_from: [b]", "volumes_from: [a]", "from each other"),
        ("volumes_from: ['container:c']", "", "is not a service"),
        ("stop_grace_period: 1d1w", "", "stop_grace_period"),
    ] {
        let file = format!("services: {{a: {{image: x, {a}}}, b: {{image: x, {b}}}}}");
        let [_, error] = errors_of(&file, &[]);
        assert!(error.contains(expected), "{a}: {error:?}");
    }
}

mod compose_oracle {
    use super::*;

    /// Returns `file` as Docker Compose prints it, in the long syntax.
    fn canonical(file: &str) -> String {
        let files = TestFiles::new(&[("c.yml", file)]);
        let output = std::process::Command::new("docker-compose")
            .args(["-f", "c.yml", "config", "--no-path-resolution"])
            .current_dir(files.0.path())
            .output()
            .expect("this test needs docker-compose in PATH");

        assert!(output.status.success(), "{output:?}");
        String::from_utf8(output.stdout).unwrap()
    }

    #[test]
    fn long_syntax_gives_the_same_specs_as_the_short_one() {
        let commands = [
            r#"a\tb\nc "d\te\nf" 'g\th'"#,
            "a 2>&1",
            "a b>c",
            "a|b",
            r#"a"b c"d '"' "'" \' """#,
        ];
        let commands = commands.map(|line| service_with(&format!("command: {}", json!(line))));

        for file in commands.iter().map(String::as_str).chain([USUAL]) {
            let short = load(file);
            let long = load(&canonical(
                &file.replace("services: {a", "name: st\nservices: {a"),
            ));

            for service in &short.services {
                let name = &service.short_name;
                assert_eq!(spec(&short, name), spec(&long, name), "{name}");
            }
            assert_eq!(
                format!("{:?}", short.networks),
                format!("{:?}", long.networks)
            );
        }
    }
}
