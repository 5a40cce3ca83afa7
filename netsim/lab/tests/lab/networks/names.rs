//! Checks of service discovery.

use super::{BACK, FRONT, Fixture};
use crate::support::KillOnDrop;
use netsim_lab::{address, busybox_image};
use std::collections::BTreeSet;
use std::io::Write;
use std::net::{Ipv4Addr, UdpSocket};
use std::process::Stdio;
use std::time::Duration;

pub fn every_kind_of_name_resolves(fixture: &Fixture) {
    let client = fixture.container(1, "web");
    let remote = fixture.container(2, "web");
    let tasks = fixture.addresses("web", FRONT);
    let remote_address = remote.address(FRONT);

    let virtual_ip = client.resolve("web");
    assert!(
        virtual_ip.len() == 1 && virtual_ip.is_disjoint(&tasks),
        "{virtual_ip:?}"
    );

    let reported = fixture.peer(
        3,
        &[
            "service",
            "inspect",
            "--format",
            "{{json .Endpoint.VirtualIPs}}",
            "web",
        ],
    );
    assert!(
        reported.contains(&format!("\"{}/24\"", virtual_ip.first().unwrap())),
        "{reported}"
    );

    for name in ["web", "WEB", "www", "web.front"] {
        assert_eq!(remote.resolve(name), virtual_ip, "{name}");
    }
    for name in ["tasks.web", "tasks.www", "tasks.web.front"] {
        assert_eq!(client.resolve(name), tasks, "{name}");
    }

    let label = "{{index .Config.Labels \"com.docker.swarm.task.name\"}}";
    let task_name = fixture
        .docker(2, &["inspect", "--format", label, &remote.id])
        .trim()
        .to_owned();
    for name in [&task_name, &format!("{task_name}.front"), "host-node2"] {
        assert_eq!(client.resolve(name), [remote_address].into(), "{name}");
    }

    let reverse = client.run(&format!("nslookup {remote_address}"));
    assert!(
        reverse.contains(&format!("name = {task_name}.front")),
        "{reverse}"
    );

    // The service `db` has the endpoint mode `dnsrr`.
    fixture
        .container(3, "db")
        .wait_resolves("db", &fixture.addresses("db", BACK));
}

pub fn names_do_not_cross_networks(fixture: &Fixture) {
    fixture.create_service(
        "both",
        "--network front --network back --constraint node.hostname==node1",
    );
    let web = fixture.container(1, "web");
    let db = fixture.container(1, "db");
    let both = fixture.container(1, "both");

    // The router forwards an unknown name, and the lab has no DNS server. Such a query may take
    // until its timeout, so send the queries concurrently.
    std::thread::scope(|scope| {
        let both = &both;
        for (outsider, names) in [
            (&db, ["web", "tasks.web", "web.front"]),
            (&web, ["db", "tasks.db", "db.back"]),
        ] {
            for name in names {
                scope.spawn(move || {
                    assert!(
                        !both.resolve(name).is_empty(),
                        "{name} should resolve on its own network"
                    );
                    assert_eq!(outsider.resolve(name), BTreeSet::new(), "{name}");
                });
            }
        }
    });

    web.wait_resolves("tasks.both", &[both.address(FRONT)].into());
    db.wait_resolves("tasks.both", &[both.address(BACK)].into());

    let reverse = db.run(&format!(
        "nslookup {} || true",
        fixture.container(2, "web").address(FRONT)
    ));
    assert!(!reverse.contains("name ="), "{reverse}");

    both.run("timeout 5 wget -qO- http://web:5000/ && timeout 5 wget -qO- http://db:5000/");
}

pub fn stack_services_resolve_by_short_name(fixture: &Fixture) {
    let service = |node: usize| {
        let placement = format!("{{constraints: [node.hostname == node{node}]}}");
        format!(
            "{{image: '{}', deploy: {{placement: {placement}}}}}",
            busybox_image()
        )
    };

    let file = fixture.lab.config.dir.join("stack.yml");
    std::fs::write(
        &file,
        format!(
            "services:\n  agent: {}\n  app: {}\n",
            service(2),
            service(3)
        ),
    )
    .unwrap();
    fixture.peer(
        1,
        &["stack", "deploy", "-d", "-c", file.to_str().unwrap(), "st"],
    );

    let app = fixture.container(3, "st_app");
    let agent = fixture
        .container(2, "st_agent")
        .run("hostname -i")
        .parse()
        .unwrap();

    app.wait_resolves("tasks.agent", &[agent].into());
    assert_eq!(app.resolve("tasks.st_agent"), [agent].into());
    assert_eq!(app.resolve("agent"), app.resolve("st_agent"));
    app.wait_reaches(agent);
    app.run(
        "timeout 5 wget -qO- http://tasks.agent:5000/ && timeout 5 wget -qO- http://agent:5000/",
    );
    fixture.peer(1, &["stack", "rm", "st"]);
}

pub fn outside_names_resolve_except_on_internal_network(fixture: &Fixture) {
    let from_node = Ipv4Addr::new(192, 0, 2, 1);
    let from_user = Ipv4Addr::new(192, 0, 2, 2);
    let node_server = start_dns_server(from_node);
    let user_server = start_dns_server(from_user);

    // The lab has no DNS server, so the node's queries are redirected from any configured address.
    let rules = format!(
        "table ip lab_dns {{ \
         chain node {{ type nat hook output priority -100; \
             ip daddr 192.0.2.53 udp dport 53 dnat to {user_server}; \
             udp dport 53 dnat to {node_server}; }}; \
         chain source {{ type nat hook postrouting priority 100; \
             oifname eth0 ip saddr 127.0.0.0/8 masquerade; }}; }}"
    );
    fixture.run(
        1,
        &format!("echo 1 > /proc/sys/net/ipv4/conf/eth0/route_localnet && nft '{rules}'"),
    );

    fixture.create_service(
        "custom",
        "--network front --dns 192.0.2.53 --constraint node.hostname==node1",
    );

    let web = fixture.container(1, "web");
    let custom = fixture.container(1, "custom");
    assert_eq!(web.resolve("example.org"), [from_node].into());
    assert_eq!(custom.resolve("example.org"), [from_user].into());
    assert_eq!(custom.resolve("web"), web.resolve("web"));
    assert_eq!(
        fixture.container(1, "db").resolve("example.org"),
        BTreeSet::new()
    );

    fixture.run(1, "nft delete table ip lab_dns");
}

/// Starts a DNS server outside the cluster that responds to every query with one A record. Returns
/// its socket address. The server stops after a minute without queries.
fn start_dns_server(record: Ipv4Addr) -> String {
    const HEADER_LEN: usize = 12;
    let socket = UdpSocket::bind((address(254), 0)).unwrap();
    socket
        .set_read_timeout(Some(Duration::from_secs(60)))
        .unwrap();
    let local = socket.local_addr().unwrap().to_string();

    std::thread::spawn(move || {
        let mut query = [0; 512];
        while let Ok((_, client)) = socket.recv_from(&mut query) {
            // The question is a name that ends with a zero, followed by a type and a class.
            let question_len = query[HEADER_LEN..]
                .iter()
                .position(|byte| *byte == 0)
                .unwrap()
                + 5;
            let flags_and_counts = [0x81, 0x80, 0, 1, 0, 1, 0, 0, 0, 0];
            let answer = [0xc0, 12, 0, 1, 0, 1, 0, 0, 0, 0, 0, 4];
            let question = &query[HEADER_LEN..][..question_len];
            let id = &query[..2];
            let response = [id, &flags_and_counts, question, &answer, &record.octets()].concat();
            socket.send_to(&response, client).unwrap();
        }
    });
    local
}

/// Deploys a stack of `services`, which may refer to the anchor `task`, on the network `front`.
fn deploy(fixture: &Fixture, stack: &str, services: &str) {
    let image = busybox_image();
    let text = format!(
        "x-task: &task\n  image: '{image}'\n  networks: [front]\n  stop_grace_period: 1s\n  \
         deploy: {{placement: {{constraints: [node.hostname == node1]}}}}\n\
         networks: {{front: {{external: true}}}}\nservices:\n{services}"
    );

    let file = fixture.lab.config.dir.join(format!("{stack}.yml"));
    std::fs::write(&file, text).unwrap();
    let file = file.to_str().unwrap();
    fixture.peer(1, &["stack", "deploy", "-d", "-c", file, stack]);
}

/// Waits until the status on another node than the tasks' contains `text`.
pub fn wait_status_contains(fixture: &Fixture, text: &str) {
    fixture.wait_until(3, &format!("the status contains {text}"), || {
        let output = fixture.try_peer(3, &["status"]);
        String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).contains(text)
    });
}

pub fn members_find_each_other_before_they_are_ready(fixture: &Fixture) {
    let check = "interval: 1s, start_period: 60s";
    let reach = "timeout 1 wget -qO- http://$$OTHER:5000/";
    let open_late = format!("/greeter 1 & until {reach}; do sleep 1; done; httpd -f -p 80");
    let count = "[ $$(nslookup -type=a tasks.es | grep -c \"^Address: \") = 2 ]";
    let services = format!(
        "  es: {{<<: *task, deploy: {{replicas: 2}}, healthcheck: {{test: '{count}', {check}}}}}
  z1: {{<<: *task, environment: [OTHER=z2], healthcheck: {{test: '{reach}', {check}}}}}
  z2: {{<<: *task, environment: [OTHER=z1], healthcheck: {{test: '{reach}', {check}}}}}
  p1: {{<<: *task, environment: [OTHER=p2], ports: ['7101:80'], command: [sh, -c, '{open_late}']}}
  p2: {{<<: *task, environment: [OTHER=p1], ports: ['7102:80'], command: [sh, -c, '{open_late}']}}
"
    );
    deploy(fixture, "cl", &services);

    // A task whose port stays closed also counts as running, but only after a minute.
    let started_at = std::time::Instant::now();
    for (service, replicas) in [("es", 2), ("z1", 1), ("z2", 1), ("p1", 1), ("p2", 1)] {
        fixture.wait_until(1, &format!("{service} is running"), || {
            let tasks = fixture.tasks(1, &format!("cl_{service}"));
            tasks.iter().filter(|task| task.state == "Running").count() == replicas
        });
    }
    assert!(started_at.elapsed() < Duration::from_secs(60));

    fixture.peer(1, &["stack", "rm", "cl"]);
}

pub fn names_resolve_with_any_dns_option(fixture: &Fixture) {
    let node = "--constraint node.hostname==node1";
    let options = "--dns 192.0.2.53 --dns-option ndots:2";
    fixture.create_service("ndots", &format!("--network front {node} {options}"));
    let client = fixture.container(1, "ndots");

    let file = client.run("cat /etc/resolv.conf");
    assert_eq!(file.matches("nameserver").count(), 1, "{file}");
    assert!(
        file.contains("127.0.0.11") && file.contains("ndots:2"),
        "{file}"
    );
    let virtual_ip = fixture.container(1, "web").resolve("web");
    assert_eq!(client.resolve("WEB 127.0.0.11"), virtual_ip);

    // An unreachable search domain must not end the lookup.
    let options = "--dns-search corp.test --dns-option ndots:5";
    fixture.create_service("searches", &format!("--network back {node} {options}"));
    let client = fixture.container(1, "searches");
    client.run("timeout 3 wget -qO- http://db:5000/");
    let response = client.run("nslookup -type=a db.corp.test. || true");
    assert!(response.contains("NXDOMAIN"), "{response}");

    fixture.peer(1, &["service", "rm", "ndots", "searches"]);
}

pub fn own_stack_and_service_name_win_over_local_hostname(fixture: &Fixture) {
    // All tasks are on one node, whose engine knows both hostnames.
    for (stack, dns) in [("prod", ""), ("test", ", dns: [192.0.2.53]")] {
        let services = format!("  sql: {{<<: *task, hostname: sql}}\n  app: {{<<: *task{dns}}}\n");
        deploy(fixture, stack, &services);
    }
    let outsider = fixture.container(2, "web");

    for stack in ["prod", "test"] {
        let service = format!("{stack}_sql");
        let task = fixture.container(1, &service).address(FRONT);
        let app = fixture.container(1, &format!("{stack}_app"));
        app.wait_resolves("tasks.sql", &[task].into());
        outsider.wait_resolves(&format!("tasks.{service}"), &[task].into());
        app.wait_resolves("sql", &outsider.resolve(&service));
    }

    assert_eq!(outsider.resolve("sql").len(), 2);
    wait_status_contains(fixture, "resolved the name sql");
    fixture.peer(1, &["stack", "rm", "prod", "test"]);
}

pub fn container_that_joins_later_resolves_names(fixture: &Fixture) {
    let image = busybox_image();
    fixture.run(1, "peer network create --attachable tools");
    fixture.create_service("tool", "--network tools --constraint node.hostname==node1");
    fixture.run(
        1,
        &format!("docker run -d --name late {image} && docker network connect tools late"),
    );

    let late = super::Container {
        cluster: fixture,
        node: 1,
        id: "late".to_owned(),
    };
    late.wait_resolves("tool", &fixture.container(1, "tool").resolve("tool"));

    // The container leaves the router's network, so the next agent must remove the redirect.
    fixture.lab.stop_agent(1).unwrap();
    fixture.run(
        1,
        "docker network create own && docker network connect --alias me own late \
         && docker network disconnect tools late",
    );
    fixture.lab.start_agent(1, None).unwrap();
    fixture.wait_ready(1, 3);
    fixture.wait_until(1, "the local name resolves", || {
        !late.resolve("me").is_empty()
    });

    fixture.run(
        1,
        "docker rm -f late && docker network rm own && peer service rm tool",
    );
}

pub fn task_cannot_send_from_foreign_address(fixture: &Fixture) {
    let attacker = fixture.container(1, "web");
    let own = attacker.address(FRONT);

    let output = attacker.run(&format!("arping -s {own} -c1 -w2 -I eth0 {FRONT}.254"));
    assert!(output.contains("reply from"), "{output}");

    // Duplicate address detection sends the same request with the foreign sender 0.0.0.0.
    let output = attacker.run(&format!(
        "arping -D -c1 -w1 -I eth0 {FRONT}.254 2>&1 || true"
    ));
    assert!(!output.contains("reply from"), "{output}");
}

pub fn restarted_container_resolves_by_name_and_short_id(fixture: &Fixture) {
    let flags = "--network front --hostname own --constraint node.hostname==node1";
    fixture.create_service("again", flags);
    let first = fixture.container(1, "again");
    let expected = BTreeSet::from([first.address(FRONT)]);
    fixture.docker(1, &["kill", &first.id]);
    fixture.wait_until(1, "the task has restarted", || {
        fixture.container(1, "again").id != first.id
    });

    let second = fixture.container(1, "again");
    let name = fixture.docker(1, &["inspect", "--format", "{{.Name}}", &second.id]);
    let client = fixture.container(2, "web");
    client.wait_resolves(name.trim().trim_start_matches('/'), &expected);
    client.wait_resolves(&second.id[..12], &expected);

    fixture.peer(1, &["service", "rm", "again"]);
}

/// Runs a script whose docker CLI uses the agent of `node`, and returns its output.
fn run_with_agent(fixture: &Fixture, node: usize, script: &str) -> String {
    let socket = fixture.lab.socket(node);
    let host = format!("unix://{}", socket.display());
    fixture.run(node, &format!("export DOCKER_HOST={host}; {script}"))
}

/// Builds the programs `/resolve/musl` and `/resolve/glibc`. Returns the flag that mounts them.
fn mount_resolvers(fixture: &Fixture) -> String {
    let dir = fixture.lab.config.dir.join("resolve");
    std::fs::create_dir_all(&dir).unwrap();
    let source = include_str!("../../../images/resolve.c");
    std::fs::write(dir.join("resolve.c"), source).unwrap();

    let dir = dir.display();
    let build = "musl-gcc -static -o musl resolve.c && cc -static -o glibc resolve.c";
    fixture.run(1, &format!("cd {dir} && {build}"));
    format!("--mount type=bind,src={dir},dst=/resolve")
}

pub fn first_lookup_of_task_finds_own_stack_with_any_c_library(fixture: &Fixture) {
    let mount = mount_resolvers(fixture);
    let image = busybox_image();
    let create = |stack: &str, name: &str, flags: &str, command: &str| {
        let common = format!("--mode global --init --label com.docker.stack.namespace={stack}");
        let flags = format!("--name {stack}_{name} {common} {mount} {flags}");
        let script = format!("peer service create -d {flags} {image} {command}");
        fixture.run(1, &script);
    };

    // Every engine has the hostname `kv` in both stacks.
    for stack in ["one", "two"] {
        let networks = "--network name=front,alias=kv --network name=back,alias=kv";
        create(stack, "kv", &format!("--hostname kv {networks}"), "");
    }

    let clients = [
        ("plain", "web", "--network front"),
        ("admin", "web", "--network front --cap-add NET_ADMIN"),
        (
            "dns",
            "web",
            "--network front --dns 192.0.2.53 --dns-option ndots:2 --dns-search .",
        ),
        (
            "search",
            "db",
            "--network back --dns-search corp.test --dns-option ndots:5",
        ),
    ];
    for (name, neighbor, flags) in clients {
        for node in [1, 2] {
            fixture.container(node, "one_kv");
            fixture.container(node, "two_kv");
        }

        let lookups = "sh -c '/resolve/musl kv; /resolve/glibc kv; echo done; exec sleep 600'";
        create("one", name, flags, lookups);

        for node in [1, 2] {
            let client = fixture.container(node, &format!("one_{name}"));
            client.wait_logged("done");

            let virtual_ip = fixture.container(node, neighbor).resolve("one_kv");
            let virtual_ip = virtual_ip.first().unwrap();
            let expected = format!("{virtual_ip}\n{virtual_ip}\ndone");
            assert_eq!(client.log().trim(), expected, "{name} on node {node}");

            let later = "/resolve/musl kv; RES_OPTIONS=use-vc /resolve/glibc kv; echo done";
            assert_eq!(client.run(later), expected, "{name} on node {node}");
        }
    }

    fixture.peer(1, &["stack", "rm", "one", "two"]);
}

pub fn first_lookup_of_standalone_container_uses_all_its_networks(fixture: &Fixture) {
    let mount = mount_resolvers(fixture);
    let image = busybox_image();
    fixture.run(1, "peer network create --attachable outer");
    fixture.run(1, "peer network create --attachable --internal inner");
    fixture.create_service("vault", "--network inner --constraint node.hostname==node1");
    let virtual_ip = fixture.container(1, "vault").resolve("vault");
    let expected = virtual_ip.first().unwrap().to_string();

    let lookup = format!("{mount} {image} /resolve/musl vault");
    let on_two_networks = format!(
        "docker create --rm --name both --network outer {lookup} >/dev/null \
         && docker network connect inner both && docker start -a both"
    );
    let with_search_domain = format!(
        "docker run --rm --network inner --dns-search corp.test --dns-option ndots:5 {lookup}"
    );
    for script in [on_two_networks, with_search_domain] {
        assert_eq!(
            run_with_agent(fixture, 2, &script).trim(),
            expected,
            "{script}"
        );
    }

    fixture.peer(1, &["service", "rm", "vault"]);
}

pub fn failed_redirect_is_reported_until_it_succeeds(fixture: &Fixture) {
    let image = busybox_image();
    let program = format!("sleep 9{}", std::process::id());
    fixture.run(1, "peer network create --attachable guarded");
    fixture.run(1, &format!("docker run -d --name locked {image} {program}"));

    // Only the process that owns a table can replace it. The table ends with that process.
    let enter = format!("nsenter -n -t $(pgrep -xf '{program}')");
    let shell = ["bash", "-c", &format!("exec {enter} nft -i")].map(str::to_owned);
    let mut command = fixture.lab.command(1, &shell);
    command.stdin(Stdio::piped()).stdout(Stdio::null());
    let mut owner = KillOnDrop(command.spawn().unwrap());
    let mut input = owner.0.stdin.take().unwrap();
    writeln!(input, "add table ip peer-dns {{ flags owner; }}").unwrap();
    fixture.wait_until(1, "the table has an owner", || {
        let tables = fixture.run(1, &format!("{enter} nft list tables"));
        tables.contains("peer-dns")
    });

    let cause = "container locked may resolve names wrongly";
    run_with_agent(fixture, 1, "docker network connect guarded locked");
    wait_status_contains(fixture, cause);

    drop(input);
    fixture.wait_until(1, "the condition has ended", || {
        let status = fixture.run(1, "peer status 2>&1 || true");
        !status.contains(cause)
    });
    let rules = fixture.run(1, &format!("{enter} nft list table ip peer-dns"));
    assert!(rules.contains("dnat"), "{rules}");

    fixture.run(1, "docker rm -f locked");
}
