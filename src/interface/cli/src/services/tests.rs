//! Tests of `peer service`. Specs are compared with requests recorded from the docker CLI, and
//! whole commands run against a fake agent.

use super::*;
use crate::fixtures;
use crate::testing::{FakeAgent, console, error_response, from_json, not_found};
use peer_api_types::{ErrorBody, ErrorCode, ResourceKind, ServiceSpec};
use serde_json::{Value, json};

fn parse_args(args: &[&str]) -> Result<crate::Command, clap::Error> {
    let words = ["peer", "service"]
        .iter()
        .chain(args)
        .map(std::ffi::OsString::from);
    let crate::AnyCommand::Client(command) =
        crate::parse::<crate::testing::NoLocalCommands>(words)?
            .cli
            .command;
    Ok(*command)
}

fn parse_service_command(args: &[&str]) -> ServiceCommand {
    match parse_args(args).unwrap_or_else(|error| panic!("{error}")) {
        crate::Command::Service(command) => command,
        other => panic!("{other:?}"),
    }
}

fn usage_error(args: &[&str]) -> String {
    parse_args(args).unwrap_err().to_string()
}

fn create_spec(args: &[&str]) -> Result<Value, CliError> {
    match parse_service_command(&[&["create"], args].concat()) {
        ServiceCommand::Create(create) => create.to_spec().map(|spec| json!(spec)),
        other => panic!("{other:?}"),
    }
}

fn updated_spec(spec: Value, args: &[&str]) -> Result<Value, CliError> {
    let ServiceCommand::Update(update) =
        parse_service_command(&[&["update"], args, &["web"]].concat())
    else {
        panic!()
    };
    let mut spec = from_json(spec);
    update.apply(&mut spec)?;
    Ok(json!(spec))
}

const IMAGE: &str = "hub.example:5000/greeter-exit:1";
const DIGEST: &str = "sha256:89bf70a62683777aabfb609f05f83103e0ec999a04dd4c6d596a1e8e77070ec8";

/// Adds the digest and the platforms, as image resolution does.
fn pinned(mut spec: Value) -> Value {
    spec["TaskTemplate"]["ContainerSpec"]["Image"] = json!(format!("{IMAGE}@{DIGEST}"));
    spec["TaskTemplate"]["Placement"]["Platforms"] =
        json!([{ "Architecture": "amd64", "OS": "linux" }]);
    spec
}

#[test]
fn route_flag_becomes_label() {
    let route = "host=a.test,path=/api,target=80";
    let spec = create_spec(&["--route", route, "x"]).unwrap();
    assert_eq!(spec["Labels"], json!({"peer.route.a.test/api": route}));

    let twice = create_spec(&["--route", route, "--route", route, "x"]);
    assert_eq!(twice.unwrap_err().code(), 2);
    assert!(usage_error(&["create", "--route", "host=a.test", "x"]).contains("target is missing"));
}

#[test]
fn route_edits_match_host_and_path_whatever_the_label() {
    let spec = json!({"Labels": {
        "peer.route.web": "host=a.test,target=80",
        "peer.route.b.test": "host=a.test,path=/api,target=80",
    }});

    let args = [
        "--route-add",
        "host=A.test,target=81",
        "--route-rm",
        "a.test/api/",
    ];
    let after = updated_spec(spec.clone(), &args).unwrap();
    assert_eq!(
        after["Labels"],
        json!({"peer.route.web": "host=a.test,target=81"})
    );

    let unknown = updated_spec(spec.clone(), &["--route-rm", "b.test"]).unwrap_err();
    assert_eq!(
        unknown.message(),
        "--route-rm: the service has no route for b.test"
    );

    let taken = updated_spec(spec, &["--route-add", "host=b.test,target=80"]).unwrap_err();
    assert!(taken.message().contains("already holds another route"));
}

#[test]
fn label_rm_with_add_replaces_and_host_rm_matches_address() {
    let spec = json!({"Name": "web", "Labels": {"tier": "front"}, "TaskTemplate": {"ContainerSpec": {"Image": "x",
        "Hosts": ["10.0.0.1 db", "10.0.0.2 db", "10.0.0.3 api"]}}});
    let after = updated_spec(
        spec.clone(),
        &[
            "--label-rm",
            "tier",
            "--label-add",
            "tier=back",
            "--host-rm",
            "db:10.0.0.1",
        ],
    );
    let after = after.unwrap();
    assert_eq!(after["Labels"], json!({"tier": "back"}));
    assert_eq!(
        after["TaskTemplate"]["ContainerSpec"]["Hosts"],
        json!(["10.0.0.2 db", "10.0.0.3 api"])
    );
    let after = updated_spec(spec, &["--host-rm", "db"]).unwrap();
    assert_eq!(
        after["TaskTemplate"]["ContainerSpec"]["Hosts"],
        json!(["10.0.0.3 api"])
    );
}

#[test]
fn minimal_create_spec_matches_docker() {
    let spec = create_spec(&["--publish", "9000:5000", "--name", "greeters", IMAGE]).unwrap();
    assert_eq!(pinned(spec), fixtures::create_publish());
}

#[test]
fn create_spec_with_many_flags_matches_docker() {
    let line = "-d --name rich --replicas 2 --publish mode=host,published=9002,target=5000,protocol=tcp --env GREETING=Rich \
        --mount type=volume,source=data,target=/data --mount type=tmpfs,target=/run --constraint node.role==worker \
        --placement-pref spread=node.labels.zone --limit-cpu 0.5 --limit-memory 64M --reserve-memory 16M \
        --restart-condition on-failure --restart-max-attempts 3 --stop-grace-period 5s --stop-signal SIGTERM --update-delay 2s \
        --update-parallelism 1 --update-failure-action rollback --rollback-parallelism 0 --label tier=front --container-label c=d \
        --host db:10.0.0.9 --hostname h-{{.Task.Slot}} --user 0 --workdir / --no-healthcheck --endpoint-mode dnsrr";
    let args: Vec<&str> = line.split_whitespace().chain([IMAGE, "/greeter"]).collect();
    let mut expected = fixtures::create_rich();
    // Networks, secrets and configs need a lookup and are tested separately.
    expected["TaskTemplate"]
        .as_object_mut()
        .unwrap()
        .remove("Networks");
    for key in ["Secrets", "Configs"] {
        expected["TaskTemplate"]["ContainerSpec"]
            .as_object_mut()
            .unwrap()
            .remove(key);
    }
    assert_eq!(pinned(create_spec(&args).unwrap()), expected);
}

#[test]
fn updated_spec_matches_docker() {
    let before = fixtures::update_before()["Spec"].clone();
    let args = [
        "--env-add",
        "GREETING=Env",
        "--update-parallelism",
        "2",
        "--update-delay",
        "1s",
        "--update-order",
        "start-first",
        "--limit-memory",
        "64M",
        "--label-add",
        "a=b",
        "--detach",
    ];
    assert_eq!(
        updated_spec(before, &args).unwrap(),
        fixtures::update_after()
    );
}

#[test]
fn arguments_after_image_go_to_container() {
    let spec = create_spec(&[
        "--env", "-X=1", "--init", "alpine", "sh", "-c", "--env", "-d",
    ])
    .unwrap();
    assert_eq!(
        spec["TaskTemplate"]["ContainerSpec"]["Args"],
        json!(["sh", "-c", "--env", "-d"])
    );
    assert_eq!(spec["TaskTemplate"]["ContainerSpec"]["Init"], true);
    assert!(usage_error(&["create", "--frobnicate", "alpine"]).contains("--frobnicate"));
    assert!(usage_error(&["create", "--replicas", "2"]).contains("IMAGE"));
}

#[test]
fn unreadable_env_file_error_names_flag_and_file() {
    let error = create_spec(&["--env-file", "/nonexistent/env", "x"]).unwrap_err();
    assert!(
        error.message().starts_with("--env-file /nonexistent/env: "),
        "{error}"
    );
}

#[test]
fn zero_monitor_period_is_sent_as_one_nanosecond() {
    let spec = create_spec(&["--update-monitor", "0", "--rollback-monitor", "0s", "x"]).unwrap();
    assert_eq!(spec["UpdateConfig"]["Monitor"], 1);
    assert_eq!(spec["RollbackConfig"]["Monitor"], 1);
    assert_eq!(create_spec(&["x"]).unwrap().get("UpdateConfig"), None);
}

#[test]
fn boolean_flag_does_not_consume_image_argument() {
    let ServiceCommand::Create(create) = parse_service_command(&[
        "create",
        "-d",
        "-q",
        "--with-registry-auth",
        "--read-only=false",
        "-t",
        "nginx",
    ]) else {
        panic!()
    };
    let wait_args = create.shared.options.wait_args;
    assert_eq!(
        (wait_args.detach, wait_args.quiet),
        (Some(true), Some(true))
    );
    let container = json!(create.to_spec().unwrap())["TaskTemplate"]["ContainerSpec"].clone();
    assert_eq!(
        (
            &container["Image"],
            &container["TTY"],
            container.get("ReadOnly")
        ),
        (&json!("nginx"), &json!(true), None)
    );
    let ServiceCommand::Create(create) =
        parse_service_command(&["create", "--detach=false", "nginx"])
    else {
        panic!()
    };
    assert_eq!(create.shared.options.wait_args.detach, Some(false));
}

#[test]
fn health_flags_set_healthcheck() {
    let check = |args: &[&str]| {
        create_spec(&[args, &["x"]].concat())
            .map(|spec| spec["TaskTemplate"]["ContainerSpec"]["Healthcheck"].clone())
    };
    let all = [
        "--health-cmd",
        "curl -f localhost",
        "--health-interval",
        "5s",
        "--health-timeout",
        "1s",
        "--health-retries",
        "3",
        "--health-start-period",
        "10s",
        "--health-start-interval",
        "500ms",
    ];
    assert_eq!(
        check(&all).unwrap(),
        json!({ "Test": ["CMD-SHELL", "curl -f localhost"], "Interval": 5_000_000_000u64,
        "Timeout": 1_000_000_000, "Retries": 3, "StartPeriod": 10_000_000_000u64, "StartInterval": 500_000_000 })
    );
    assert_eq!(
        check(&["--no-healthcheck", "--health-cmd", "x"])
            .unwrap_err()
            .code(),
        2
    );
    let none =
        json!({ "TaskTemplate": { "ContainerSpec": { "Healthcheck": { "Test": ["NONE"] } } } });
    let spec = updated_spec(none, &["--health-interval", "2s"]).unwrap();
    assert_eq!(
        spec["TaskTemplate"]["ContainerSpec"]["Healthcheck"],
        json!({ "Interval": 2_000_000_000 })
    );
}

#[test]
fn private_port_opens_only_if_it_is_removed_and_added_again() {
    let tcp = "published=53,target=53,listen=127.0.0.1";
    let udp = "published=53,target=53,listen=127.0.0.1,protocol=udp";
    let private = create_spec(&["-p", tcp, "-p", udp, "x"]).unwrap();
    let labels_after = |line: &str| {
        let args: Vec<&str> = line.split(' ').collect();
        updated_spec(private.clone(), &args).map(|spec| spec["Labels"].clone())
    };

    for (line, expected) in [
        ("--publish-add 53:53", "listen=127.0.0.1"),
        ("--publish-rm 53/udp", "listen=127.0.0.1"),
        (
            "--publish-add published=53,target=53,prefer=local",
            "prefer=local,listen=127.0.0.1",
        ),
        (
            "--publish-rm 53/udp --publish-add published=53,target=53,allow=127.0.0.2",
            "listen=127.0.0.1,allow=127.0.0.2",
        ),
    ] {
        assert_eq!(
            labels_after(line).unwrap()["peer.port.53"],
            expected,
            "{line}"
        );
    }

    let preview = labels_after("--preview-port 54").unwrap();
    assert_eq!(preview["peer.port.54"], "preview=true,listen=127.0.0.1");

    // This would also move the UDP port.
    assert!(labels_after("--publish-add published=53,target=53,listen=10.0.0.0/8").is_err());

    let open = labels_after("--publish-rm 53 --publish-rm 53/udp --publish-add 53:53").unwrap();
    assert_eq!(open.get("peer.port.53"), None);
}

#[test]
fn listen_that_contradicts_a_kept_allow_is_refused_with_the_way_to_drop_it() {
    let allow = "published=80,target=8080,allow=10.77.0.254";
    let listen = "published=80,target=8080,listen=127.0.0.1";
    let private = create_spec(&["--name", "web", "-p", allow, "x"]).unwrap();

    let kept = updated_spec(private.clone(), &["--publish-add", listen]).unwrap();
    let error = peer_model::spec::parse(&kept.to_string()).unwrap_err();
    assert!(error.to_string().contains("--publish-rm"), "{error}");

    let args = ["--publish-rm", "8080", "--publish-add", listen];
    let dropped = updated_spec(private, &args).unwrap();
    assert_eq!(dropped["Labels"]["peer.port.80"], "listen=127.0.0.1");
}

#[test]
fn add_and_rm_flags_edit_single_list_entries() {
    let spec = json!({ "Labels": { "a": "1", "b": "2" }, "Unknown": { "kept": [1.5] }, "TaskTemplate": {
        "ForceUpdate": 3,
        "ContainerSpec": { "Image": "x", "Env": ["A=1", "B=2", "C=3"], "Hosts": ["10.0.0.9 db alias", "10.0.0.8 web"],
            "Mounts": [{ "Type": "volume", "Source": "s", "Target": "/data" }, { "Type": "tmpfs", "Target": "/run" }],
            "CapabilityAdd": ["CAP_NET_ADMIN"], "Sysctls": { "k": "v" }, "DNSConfig": { "Nameservers": ["1.1.1.1"], "Options": ["ndots:1"] } },
        "Placement": { "Constraints": ["node.role==worker"], "Preferences": [{ "Spread": { "SpreadDescriptor": "node.labels.rack" } }] } },
        "EndpointSpec": { "Mode": "vip", "Ports": [{ "Protocol": "tcp", "TargetPort": 80, "PublishedPort": 8080, "PublishMode": "ingress" }] } });
    let line = "--env-add B=two --env-add D=4 --env-rm A --label-rm a --label-add c --host-rm db --host-add api:10.0.0.7 --mount-rm /run \
        --mount-add type=bind,source=/srv,target=/data --cap-drop net_admin --sysctl-rm k --dns-add 8.8.8.8 --dns-rm 1.1.1.1 \
        --constraint-rm node.role==worker --constraint-add node.labels.x==1 --placement-pref-rm spread=node.labels.rack \
        --placement-pref-add spread=node.labels.zone --publish-rm 80 --publish-add 443:8443 --publish-add 80:8080 --force --ulimit-add nofile=5";
    let actual = updated_spec(spec, &line.split_whitespace().collect::<Vec<_>>()).unwrap();
    let port = |published: u16, target: u16| json!({ "Protocol": "tcp", "TargetPort": target, "PublishedPort": published, "PublishMode": "ingress" });
    assert_eq!(
        actual,
        json!({ "Labels": { "b": "2", "c": "" }, "Unknown": { "kept": [1.5] }, "TaskTemplate": {
        "ForceUpdate": 4,
        "ContainerSpec": { "Image": "x", "Env": ["B=two", "C=3", "D=4"], "Hosts": ["10.0.0.8 web", "10.0.0.7 api"],
            "Mounts": [{ "Type": "bind", "Source": "/srv", "Target": "/data" }],
            "DNSConfig": { "Nameservers": ["8.8.8.8"], "Options": ["ndots:1"] },
            "Ulimits": [{ "Name": "nofile", "Soft": 5, "Hard": 5 }] },
        "Placement": { "Constraints": ["node.labels.x==1"], "Preferences": [{ "Spread": { "SpreadDescriptor": "node.labels.zone" } }] } },
        "EndpointSpec": { "Mode": "vip", "Ports": [port(443, 8443), port(80, 8080)] } })
    );
}

#[test]
fn security_opt_changes_only_the_named_setting() {
    let updated = |option: &str| {
        let privileges = json!({ "NoNewPrivileges": true, "Seccomp": { "Mode": "unconfined" } });
        let spec = json!({ "TaskTemplate": { "ContainerSpec": { "Privileges": privileges } } });
        updated_spec(spec, &["--security-opt", option])
            .map(|spec| spec["TaskTemplate"]["ContainerSpec"]["Privileges"].clone())
    };
    assert_eq!(
        updated("seccomp=default").unwrap(),
        json!({ "NoNewPrivileges": true })
    );
    assert_eq!(
        updated("no-new-privileges=false").unwrap(),
        json!({ "Seccomp": { "Mode": "unconfined" } })
    );
    assert_eq!(
        updated("label=disable").unwrap()["SELinuxContext"],
        json!({ "Disable": true })
    );
    assert_eq!(updated("label=colour:red").unwrap_err().code(), 2);
}

#[test]
fn cap_add_and_cap_drop_cancel_out() {
    let caps = |add: &[&str], drop: &[&str], line: &str| {
        let spec = json!({ "TaskTemplate": { "ContainerSpec": { "CapabilityAdd": add, "CapabilityDrop": drop } } });
        let mut spec: ServiceSpec =
            from_json(updated_spec(spec, &line.split_whitespace().collect::<Vec<_>>()).unwrap());
        let container = spec.container_mut();
        let joined = |list: &Option<Vec<String>>| list.as_deref().unwrap_or_default().join(" ");
        (
            joined(&container.capability_add),
            joined(&container.capability_drop),
        )
    };
    let expected = |add: &str, drop: &str| (add.to_owned(), drop.to_owned());
    assert_eq!(
        caps(&["CAP_A"], &["CAP_B"], "--cap-add b"),
        expected("CAP_A", "")
    );
    assert_eq!(
        caps(&["CAP_A"], &["CAP_B"], "--cap-drop a --cap-add c"),
        expected("CAP_C", "CAP_B")
    );
    assert_eq!(
        caps(&[], &[], "--cap-drop a --cap-add a"),
        expected("CAP_A", "")
    );
    assert_eq!(caps(&["CAP_A"], &[], "--cap-add all"), expected("ALL", ""));
    assert_eq!(
        caps(&["CAP_A"], &["CAP_B"], "--cap-add RESET"),
        expected("", "CAP_B")
    );
}

#[test]
fn update_without_flags_changes_nothing() {
    let spec = fixtures::update_before()["Spec"].clone();
    assert_eq!(updated_spec(spec.clone(), &[]).unwrap(), spec);
    assert_eq!(
        updated_spec(json!({ "Mode": { "Global": {} } }), &["--replicas", "2"])
            .unwrap_err()
            .code(),
        2
    );
}

#[test]
fn job_mode_counts_match_docker() {
    let mode = |args: &[&str]| {
        create_spec(&[&["--mode", "replicated-job"], args, &["x"]].concat()).unwrap()["Mode"]
            .clone()
    };
    let job = |concurrent, total| json!({ "ReplicatedJob": { "MaxConcurrent": concurrent, "TotalCompletions": total } });
    assert_eq!(mode(&[]), job(1, 1));
    assert_eq!(mode(&["--replicas", "5"]), job(5, 5));
    assert_eq!(
        mode(&["--replicas", "5", "--max-concurrent", "2"]),
        job(2, 5)
    );
    assert_eq!(
        create_spec(&["--mode", "global-job", "x"]).unwrap()["Mode"],
        json!({ "GlobalJob": {} })
    );
    let edit =
        |args: &[&str]| updated_spec(json!({ "Mode": job(2, 5) }), args).unwrap()["Mode"].clone();
    assert_eq!(edit(&["--replicas", "9"]), job(2, 9));
    assert_eq!(edit(&["--max-concurrent", "3"]), job(3, 5));
    let replicated = json!({ "Mode": { "Replicated": { "Replicas": 2 } } });
    assert_eq!(
        updated_spec(replicated, &["--max-concurrent", "3"])
            .unwrap_err()
            .code(),
        2
    );
}

#[test]
fn invalid_value_error_names_flag() {
    for (args, flag) in [
        (
            &["create", "--update-delay", "-1s", "x"][..],
            "--update-delay",
        ),
        (&["create", "--limit-memory", "lots", "x"], "--limit-memory"),
        (&["create", "--publish", "80:80:80", "x"], "--publish"),
        (&["create", "--mode", "job", "x"], "--mode"),
        (
            &["create", "--max-concurrent", "-2", "x"],
            "--max-concurrent",
        ),
        (&["create", "--mount", "type=bind", "x"], "--mount"),
        (
            &["create", "--update-order", "sideways", "x"],
            "--update-order",
        ),
        (&["scale", "web"], "SERVICE=N"),
        (&["scale", "web=-1"], "web=5"),
    ] {
        let error = usage_error(args);
        assert!(error.contains(flag), "{args:?}: {error}");
    }
}

async fn run_command(agent: &FakeAgent, args: &[&str]) -> (Result<(), CliError>, String, String) {
    let (mut console, out, err) = console(false);
    let result = run(parse_service_command(args), &agent.client(), &mut console).await;
    (result, out.text(), err.text())
}

#[tokio::test]
async fn create_resolves_image_sends_spec_and_waits() {
    let agent = FakeAgent::start(|request| match request.path.as_str() {
        "/distribution/hub.example:5000/greeter-exit:1/json" => (
            200,
            json!({ "Descriptor": { "digest": DIGEST }, "Platforms": [{ "architecture": "amd64", "os": "linux" }] }),
        ),
        "/services/create" => {
            assert_eq!(request.body, fixtures::create_publish());
            (201, json!({ "ID": "abc", "Warnings": null }))
        }
        "/services/abc?status=true" => (
            200,
            json!({
                "Spec": { "Mode": { "Replicated": { "Replicas": 0 } } },
                "PeerProgress": { "Rollout": { "State": "converged" } },
            }),
        ),
        _ => (200, json!([])),
    });
    let (result, out, err) = run_command(
        &agent,
        &[
            "create",
            "--publish",
            "9000:5000",
            "--name",
            "greeters",
            IMAGE,
        ],
    )
    .await;
    assert_eq!(result, Ok(()));
    assert_eq!(
        (out.as_str(), err.as_str()),
        (
            "abc\noverall progress: 0 out of 0 tasks\nverify: Service abc converged\n",
            ""
        )
    );
}

#[tokio::test]
async fn scale_retries_after_concurrent_write() {
    let mut writes = 0;
    let agent = FakeAgent::start(move |request| match request.method.as_str() {
        "GET" => (
            200,
            json!({ "ID": "abc", "Version": { "Index": 5 + writes }, "Spec": { "Name": "web", "Mode": { "Replicated": { "Replicas": 1 } } } }),
        ),
        _ => {
            writes += 1;
            assert_eq!(
                request.body,
                json!({ "Name": "web", "Mode": { "Replicated": { "Replicas": 5 } } })
            );
            if writes == 1 {
                return error_response(
                    500,
                    ErrorBody::new(ErrorCode::OutOfSequence, "update out of sequence"),
                );
            }
            (200, json!({ "Warnings": null }))
        }
    });
    let (result, out, _) = run_command(&agent, &["scale", "-d", "web=5"]).await;
    assert_eq!((result, out.as_str()), (Ok(()), "web scaled to 5\n"));
    assert_eq!(
        agent.requests().last().unwrap(),
        "POST /services/abc/update?version=6"
    );
}

#[tokio::test]
async fn scale_waits_for_tasks_when_update_is_paused() {
    let agent = FakeAgent::start(|request| match request.method.as_str() {
        "GET" if request.path.starts_with("/services/") => (
            200,
            json!({ "ID": "abc", "Version": { "Index": 5 }, "UpdateStatus": { "State": "paused" },
                "PeerProgress": { "IsObserved": true, "Rollout": { "State": "paused" },
                    "Tasks": { "State": "failed", "Cause": "no room" } },
                "Spec": { "Name": "web", "Mode": { "Replicated": { "Replicas": 1 } } } }),
        ),
        "GET" => (200, json!([])),
        _ => (200, json!({ "Warnings": null })),
    });
    let (result, _, stderr) = run_command(&agent, &["scale", "web=5"]).await;
    assert_eq!(
        result.unwrap_err().message(),
        "service web did not converge: no room"
    );
    assert!(
        stderr.contains("the update of web stays paused"),
        "{stderr}"
    );
    let (_, _, stderr) = run_command(&agent, &["scale", "-d", "web=1"]).await;
    assert!(
        !stderr.contains("stays paused"),
        "scaling to the current number retries the update: {stderr}"
    );
}

#[tokio::test]
async fn update_queries_registry_only_for_new_image() {
    let agent = FakeAgent::start(|request| match request.method.as_str() {
        "GET" => (200, fixtures::update_before()),
        _ => (200, json!({ "Warnings": null })),
    });
    let (result, out, _) =
        run_command(&agent, &["update", "-d", "--env-add", "A=1", "greeters"]).await;
    assert_eq!((result, out.as_str()), (Ok(()), "greeters\n"));
    let index = fixtures::update_before()["Version"]["Index"].to_string();
    assert_eq!(
        agent.requests(),
        [
            "GET /services/greeters",
            &format!(
                "POST /services/6i7dqo2au2r1cxy823ykljwec/update?registryAuthFrom=spec&version={index}"
            )
        ]
    );
    let (_, _, err) =
        run_command(&agent, &["update", "-d", "--image", "acme/web", "greeters"]).await;
    assert_eq!(
        agent.requests().get(3).unwrap(),
        "GET /distribution/acme/web:latest/json"
    );
    assert!(err.starts_with("image acme/web:latest could not be accessed on a registry"));
}

#[tokio::test]
async fn update_to_the_pinned_tag_changes_nothing_if_the_lookup_fails() {
    let agent = FakeAgent::start(|request| {
        assert_eq!(request.method, "GET");
        if request.path.starts_with("/distribution") {
            return (429, json!({ "message": "toomanyrequests" }));
        }

        let mut service = fixtures::update_before();
        service["Spec"]["TaskTemplate"]["ContainerSpec"]["Image"] = json!("db:1@sha256:1");
        (200, service)
    });

    let (result, ..) = run_command(&agent, &["update", "-d", "--image", "db:1", "db"]).await;

    assert!(result.unwrap_err().message().ends_with("toomanyrequests"));
}

#[tokio::test]
async fn rollback_sends_requested_revision() {
    let agent = FakeAgent::start(|request| match request.method.as_str() {
        "GET" => (
            200,
            json!({ "ID": "abc", "Version": { "Index": 9 }, "Spec": fixtures::update_before()["Spec"] }),
        ),
        _ if request.path.contains("to=7") => (
            404,
            json!({ "message": "service web has no revision 7 (available revisions: 1, 2)" }),
        ),
        _ => (200, json!({})),
    });
    assert_eq!(
        run_command(&agent, &["rollback", "-d", "--to", "2", "web"])
            .await
            .0,
        Ok(())
    );
    assert_eq!(
        agent.requests().last().unwrap(),
        "POST /peer/services/abc/rollback?version=9&to=2"
    );
    assert_eq!(
        run_command(&agent, &["update", "-d", "--rollback", "web"])
            .await
            .0,
        Ok(())
    );
    assert_eq!(
        agent.requests().last().unwrap(),
        "POST /peer/services/abc/rollback?version=9"
    );
    let error = run_command(&agent, &["rollback", "-d", "--to", "7", "web"])
        .await
        .0
        .unwrap_err();
    assert_eq!(
        error.message(),
        "service web has no revision 7 (available revisions: 1, 2)"
    );
    assert_eq!(
        error.hint_text(),
        Some("list the available revisions with: peer service history web")
    );
    let mixed = run_command(&agent, &["update", "--rollback", "--force", "web"])
        .await
        .0
        .unwrap_err();
    assert_eq!(
        mixed.message(),
        "other flags may not be combined with --rollback"
    );
}

#[tokio::test]
async fn rm_continues_when_one_service_is_missing() {
    let agent = FakeAgent::start(|request| match request.path.as_str() {
        "/services/missing" => not_found(ResourceKind::Service, "missing"),
        _ => (200, json!({})),
    });
    let (result, out, _) = run_command(&agent, &["rm", "rich", "missing", "glob"]).await;
    assert_eq!(out, "rich\nglob\n");
    assert_eq!(result.unwrap_err().message(), "no such service: missing");
}

/// Starts an agent that has the secret, config and network of the recorded spec.
fn agent_with_objects() -> FakeAgent {
    FakeAgent::start(|request| match request.path.as_str() {
        r#"/secrets?filters={"name":{"token":true}}"# => {
            let other = json!({ "ID": "other", "Spec": { "Name": "token2" } });
            (
                200,
                json!([other, { "ID": "zdc70b6my1rq90l953qsl6ipg", "Spec": { "Name": "token" } }]),
            )
        }
        r#"/configs?filters={"name":{"motd":true}}"# => (
            200,
            json!([{ "ID": "dbjvnyrzp5iw0t0wepguadkgl", "Spec": { "Name": "motd" } }]),
        ),
        "/networks/mine" => (
            200,
            json!({ "Name": "mine", "Id": "f00", "Scope": "local" }),
        ),
        "/networks/back" => (
            200,
            json!({ "Name": "back", "Id": "h6ep4hweyhmq9vhwvm2kldbkc" }),
        ),
        path if path.starts_with("/networks/") => {
            (404, json!({ "message": "network x not found" }))
        }
        "/services/web" => {
            let mut service =
                json!({ "ID": "abc", "Version": { "Index": 9 }, "Spec": fixtures::create_rich() });
            service["Spec"]["Name"] = "web".into();
            (200, service)
        }
        path if path.starts_with("/services/") => {
            (200, json!({ "ID": "abc", "body": request.body }))
        }
        _ => (200, json!([])),
    })
}

async fn create_spec_with_references(args: &[&str]) -> Result<Value, CliError> {
    let ServiceCommand::Create(create) =
        parse_service_command(&[&["create"], args, &["x"]].concat())
    else {
        panic!()
    };
    let mut spec = create.to_spec()?;
    let agent = agent_with_objects();
    create.references.apply(&mut spec, &agent.client()).await?;
    Ok(json!(spec))
}

#[tokio::test]
async fn resolved_references_match_docker() {
    let expected = fixtures::create_rich();
    let args = [
        "--secret",
        "token",
        "--config",
        "source=motd,target=/etc/motd",
        "--network",
        "back",
    ];
    let spec = create_spec_with_references(&args).await.unwrap();
    for list in [
        "/TaskTemplate/ContainerSpec/Secrets",
        "/TaskTemplate/ContainerSpec/Configs",
        "/TaskTemplate/Networks",
    ] {
        assert_eq!(spec.pointer(list), expected.pointer(list), "{list}");
    }
    let args = [
        "--secret",
        "src=token,target=t,uid=7,gid=8,mode=0400",
        "--network",
        "name=back,alias=a,alias=b",
    ];
    let spec = create_spec_with_references(&args).await.unwrap();
    let secret = json!({ "File": { "Name": "t", "UID": "7", "GID": "8", "Mode": 0o400 },
        "SecretID": "zdc70b6my1rq90l953qsl6ipg", "SecretName": "token" });
    assert_eq!(
        spec["TaskTemplate"]["ContainerSpec"]["Secrets"],
        json!([secret])
    );
    assert_eq!(
        spec["TaskTemplate"]["Networks"],
        json!([{ "Target": "h6ep4hweyhmq9vhwvm2kldbkc", "Aliases": ["a", "b"] }])
    );
    for (args, message) in [
        (["--secret", "missing"], "no such secret: missing"),
        (["--config", "missing"], "no such config: missing"),
        (["--network", "missing"], "no such network: missing"),
    ] {
        let error = create_spec_with_references(&args).await.unwrap_err();
        assert_eq!(error.message(), message);
        assert!(
            error.hint_text().unwrap().starts_with("create it with: "),
            "{error:?}"
        );
    }
    let error = create_spec_with_references(&["--network", "mine"])
        .await
        .unwrap_err();
    assert_eq!(
        error.message(),
        "network mine is local to this node: a service needs a cluster-wide network"
    );
}

#[tokio::test]
async fn update_adds_and_removes_references() {
    let changed = async |args: &[&str]| {
        let agent = agent_with_objects();
        let ServiceCommand::Update(update) =
            parse_service_command(&[&["update"], args, &["web"]].concat())
        else {
            panic!()
        };
        let mut spec = from_json(fixtures::create_rich());
        update
            .references
            .apply(&mut spec, &agent.client())
            .await
            .unwrap();
        json!(spec)
    };
    assert_eq!(changed(&[]).await, fixtures::create_rich());
    let spec = changed(&[
        "--secret-rm",
        "token",
        "--config-rm",
        "motd",
        "--network-rm",
        "back",
    ])
    .await;
    assert!(spec.pointer("/TaskTemplate/Networks").is_none(), "{spec}");
    assert!(
        spec.pointer("/TaskTemplate/ContainerSpec/Secrets")
            .is_none(),
        "{spec}"
    );
    let spec = changed(&[
        "--secret-add",
        "source=token,target=again",
        "--secret-add",
        "source=token,mode=0400",
    ])
    .await;
    let secrets = spec["TaskTemplate"]["ContainerSpec"]["Secrets"]
        .as_array()
        .unwrap();
    let files: Vec<_> = secrets
        .iter()
        .map(|s| {
            (
                s["File"]["Name"].as_str().unwrap(),
                s["File"]["Mode"].as_u64().unwrap(),
            )
        })
        .collect();
    assert_eq!(files, [("again", 0o444), ("token", 0o400)]);
    let agent = agent_with_objects();
    assert_eq!(
        run_command(&agent, &["update", "-d", "--network-rm", "back", "web"])
            .await
            .0,
        Ok(())
    );
    assert_eq!(agent.requests()[1], "GET /networks/back");
}

#[tokio::test]
async fn driver_options_and_windows_flags_reach_spec() {
    let line =
        "--network name=bridge,driver-opt=a=b --isolation process --credential-spec file://c";
    let spec = create_spec_with_references(&line.split(' ').collect::<Vec<_>>())
        .await
        .unwrap();
    let task = &spec["TaskTemplate"];
    assert_eq!(
        task["Networks"],
        json!([{ "Target": "bridge", "DriverOpts": { "a": "b" } }])
    );
    assert_eq!(task["ContainerSpec"]["Isolation"], "process");
    assert_eq!(
        task["ContainerSpec"]["Privileges"],
        json!({ "CredentialSpec": { "File": "c" } })
    );
}

#[test]
fn unsupported_value_error_names_flag() {
    for (args, expected) in [
        (
            &["create", "--credential-spec", "x", "x"][..],
            "expected file://NAME",
        ),
        (
            &["create", "--secret", "target=x", "x"],
            "source is missing",
        ),
        (
            &["create", "--config", "source=x,mode=rw", "x"],
            "for example 0440",
        ),
        (
            &["create", "--network", "name=x,driver-opt=a", "x"],
            "driver-opt=a",
        ),
    ] {
        let error = usage_error(args);
        assert!(
            error.contains(expected) && error.contains(args[1]),
            "{args:?}: {error}"
        );
    }
}

#[tokio::test]
async fn logs_output_matches_docker() {
    let agent = FakeAgent::start(|request| match request.path.as_str() {
        "/services/web" => (200, json!({ "ID": "abc", "Spec": { "Name": "web" } })),
        "/services/abc" => (200, json!({ "ID": "abc", "Spec": { "Name": "web" } })),
        "/nodes" => (
            200,
            json!([{ "ID": "n1", "Description": { "Hostname": "node1" } }]),
        ),
        "/tasks/0123456789abcdef" => (
            200,
            json!({ "ID": "0123456789abcdef", "ServiceID": "abc", "Slot": 2 }),
        ),
        path if path.starts_with("/services/abc/logs?") => {
            assert!(
                path.contains("stdout=1&stderr=1&follow=0&tail=5&timestamps=0&details=1"),
                "{path}"
            );
            let details = "com.docker.swarm.node.id=n1,com.docker.swarm.service.id=abc,com.docker.swarm.task.id=0123456789abcdef";
            let frame = |stream: u8, line: &str| {
                let line = format!("{details} {line}\n");
                let length = u32::try_from(line.len()).unwrap().to_be_bytes();
                [&[stream, 0, 0, 0], &length[..], line.as_bytes()].concat()
            };
            let bytes = [frame(1, "hello there"), frame(2, "oh no")].concat();
            (200, crate::testing::frames_response(&bytes))
        }
        path => (404, json!({ "message": format!("{path} not found") })),
    });
    let (result, out, err) = run_command(&agent, &["logs", "--tail", "5", "web"]).await;
    assert_eq!(result, Ok(()));
    assert_eq!(
        (out.as_str(), err.as_str()),
        (
            "web.2.0123456789ab@node1    | hello there\n",
            "web.2.0123456789ab@node1    | oh no\n"
        )
    );
    let error = run_command(&agent, &["logs", "missing"])
        .await
        .0
        .unwrap_err();
    assert_eq!(error.message(), "no such task or service: missing");
}

#[tokio::test]
async fn noop_update_prints_note_and_sends_unchanged_spec() {
    let agent = FakeAgent::start(|request| {
        match (request.method.as_str(), request.path.as_str()) {
            ("GET", path @ ("/services/web" | "/services/stuck" | "/services/open")) => {
                let mut spec = json!({ "Name": "web", "TaskTemplate": { "ContainerSpec": { "Image": "web:1" } } });
                if path.ends_with("open") {
                    spec["EndpointSpec"] = json!({ "Ports": [{ "Protocol": "tcp", "TargetPort": 5000, "PublishedPort": 9000, "PublishMode": "ingress" }] });
                }
                let update = if path.ends_with("stuck") {
                    "paused"
                } else {
                    "completed"
                };
                let update = json!({ "State": update });
                (
                    200,
                    json!({ "ID": "abc", "Version": { "Index": 4 }, "Spec": spec, "UpdateStatus": update }),
                )
            }
            ("POST", path) => {
                assert_eq!(path, "/services/abc/update?registryAuthFrom=spec&version=4");
                let same = request.body
                    == json!({ "Name": "web", "TaskTemplate": { "ContainerSpec": { "Image": "web:1" } } });
                let limited = request
                    .body
                    .pointer("/TaskTemplate/Placement/MaxReplicas")
                    .is_some();
                let open = request.body.pointer("/EndpointSpec/Ports/0").is_some();
                assert!(same || limited || open, "{}", request.body);
                (200, json!({ "Warnings": [] }))
            }
            other => panic!("{other:?}"),
        }
    });
    for flags in [&[][..], &["--env-rm", "NOPE"], &["--publish-rm", "7"]] {
        let (result, out, err) =
            run_command(&agent, &[&["update", "-d"], flags, &["web"]].concat()).await;
        assert_eq!((result, out.as_str()), (Ok(()), "web\n"));
        assert!(
            err.starts_with("nothing to change: ") && err.lines().count() == 1,
            "{flags:?}: {err}"
        );
    }
    let (_, _, err) = run_command(&agent, &["update", "-d", "--publish-rm", "9000", "open"]).await;
    assert!(
        err.contains("--publish-rm 5000 to remove published port 9000"),
        "{err}"
    );
    // Sending the same spec retries a paused update.
    let (result, out, err) = run_command(&agent, &["update", "-d", "stuck"]).await;
    assert_eq!(
        (result, out.as_str(), err.as_str()),
        (Ok(()), "stuck\n", "")
    );
    let (_, _, err) = run_command(
        &agent,
        &["update", "-d", "--replicas-max-per-node", "2", "web"],
    )
    .await;
    assert_eq!(err, "");
}

#[test]
fn peer_only_flags_use_labels_and_generic_resources_use_spec() {
    let args = "--label a=b --device /dev/fuse --device /dev/a:/dev/b:r --privileged --shm-size 64m --gpus 2 \
        --stop-after-disconnect 1m --generic-resource ssd=1 x";
    let spec = create_spec(&args.split_whitespace().collect::<Vec<_>>()).unwrap();
    assert_eq!(
        spec["Labels"],
        json!({ "a": "b", "peer.devices": "/dev/fuse:/dev/fuse:rwm,/dev/a:/dev/b:r", "peer.privileged": "true",
                "peer.shm-size": "67108864", "peer.gpus": "2", "peer.stop-after-disconnect": "1m" })
    );
    let ssd = |count| json!({ "DiscreteResourceSpec": { "Kind": "ssd", "Value": count } });
    let reserved = |spec: &Value| {
        spec["TaskTemplate"]["Resources"]["Reservations"]["GenericResources"].clone()
    };
    assert_eq!(reserved(&spec), json!([ssd(1)]));
    let args = "--device-rm /dev/b --device-add /dev/c:/dev/fuse --privileged=false --shm-size 0 --gpus none \
        --stop-after-disconnect none --generic-resource-add ssd=2 --generic-resource-rm gpu";
    let spec = updated_spec(spec, &args.split_whitespace().collect::<Vec<_>>()).unwrap();
    assert_eq!(
        spec["Labels"],
        json!({ "a": "b", "peer.devices": "/dev/c:/dev/fuse:rwm" })
    );
    assert_eq!(reserved(&spec), json!([ssd(2)]));
    let spec = updated_spec(
        spec,
        &["--device-rm", "/dev/c", "--generic-resource-rm", "ssd"],
    )
    .unwrap();
    assert_eq!(
        (&spec["Labels"], reserved(&spec)),
        (&json!({ "a": "b" }), Value::Null)
    );
    for (args, expected) in [
        (
            ["create", "--device", "fuse", "x"],
            "expected absolute paths",
        ),
        (["create", "--gpus", "some", "x"], "expected all, a number"),
        (
            ["create", "--generic-resource", "gpu=UUID1", "x"],
            "expected a whole number",
        ),
        (["create", "--shm-size", "much", "x"], "is not a size"),
        (
            ["create", "--stop-after-disconnect", "5s", "x"],
            "expected 10s to 1h",
        ),
    ] {
        assert!(
            usage_error(&args).contains(expected),
            "{args:?}: {}",
            usage_error(&args)
        );
    }
}

#[test]
fn schedule_implies_job_and_none_removes_its_options() {
    let flags = [
        "--schedule",
        "@daily",
        "--schedule-timezone",
        "Asia/Tokyo",
        "-l",
        "a=b",
        IMAGE,
    ];
    let spec = create_spec(&flags).unwrap();
    assert_eq!(spec["Mode"]["ReplicatedJob"]["TotalCompletions"], 1);
    assert_eq!(spec["Labels"]["peer.schedule.timezone"], "Asia/Tokyo");

    let reset = updated_spec(spec.clone(), &["--schedule-timezone", "default"]).unwrap();
    assert_eq!(
        reset["Labels"],
        json!({ "a": "b", "peer.schedule": "@daily" })
    );

    let removed = updated_spec(spec, &["--schedule", "none"]).unwrap();
    assert_eq!(removed["Labels"], json!({ "a": "b" }));
}
