//! Tests of the flag validation of `peer start`.
use super::values::interface_name;
use super::values::parse_address;
use super::values::parse_advertise_addr;
use super::values::parse_engine;
use super::*;
use clap::Parser;
use peer_agent::EngineChoice;
use peer_agent::MeshChoice;
use peer_agent::StartOptions;
use peer_model::nodes::Availability;
use std::net::IpAddr;
use std::net::Ipv4Addr;

#[derive(Debug, Parser)]
struct TestCli {
    #[command(flatten)]
    start: StartArgs,
}

const TOKEN: &str =
    "PEERTKN-2-0000000000000000000000000-0000000000000000000000000-0000000000000000000000000";

/// Replaces the placeholder `TOKEN` with a well-formed token.
fn with_token(line: &str) -> String {
    line.replace("TOKEN", TOKEN)
}

fn test_defaults() -> Defaults {
    Defaults {
        data_dir: "/var/lib/peer".into(),
        token: None,
        socket: |dir| dir.join("peer.sock"),
    }
}

fn args(line: &str) -> StartArgs {
    TestCli::try_parse_from(std::iter::once("start").chain(line.split_whitespace()))
        .unwrap()
        .start
}

fn options_with(defaults: &Defaults, line: &str) -> Result<StartOptions, CliError> {
    args(&with_token(line)).options(defaults)
}

fn options(line: &str) -> Result<StartOptions, CliError> {
    options_with(&test_defaults(), line)
}

#[test]
fn all_flags_are_optional() {
    let options = options("").unwrap();
    assert_eq!(
        (
            options.listen,
            options.advertise,
            options.engine,
            options.socket
        ),
        (None, None, None, None)
    );
    assert!(options.join.is_none() && options.hostname.is_none() && options.labels.is_empty());
    assert_eq!(options.data_dir, Path::new("/var/lib/peer"));
    assert_eq!(options.default_socket, Path::new("/var/lib/peer/peer.sock"));
    assert_eq!(options.availability, None);
}

#[test]
fn flags_are_parsed_into_options() {
    let line = "--join 10.0.0.1:7400 --token TOKEN --advertise-addr 10.0.0.2 --listen-addr 10.0.0.2:7401 \
         --data-dir /tmp/p --engine demo --socket /tmp/p.sock --hostname n2 --label zone=east --label ssd \
         --availability drain --publish-addr 127.0.0.1 --mesh kernel";
    let options = options(line).unwrap();
    assert_eq!(options.publish_on, Some(IpAddr::V4(Ipv4Addr::LOCALHOST)));
    let join = options.join.unwrap();
    assert_eq!(
        (join.host.as_str(), join.token.as_str()),
        ("10.0.0.1:7400", TOKEN)
    );
    assert_eq!(options.advertise, Some(("10.0.0.2".parse().unwrap(), None)));
    assert_eq!(options.listen, Some("10.0.0.2:7401".parse().unwrap()));
    assert_eq!(options.engine, Some(EngineChoice::Demo));
    assert_eq!(
        options.labels.into_iter().collect::<Vec<_>>(),
        [("ssd".into(), "".into()), ("zone".into(), "east".into())]
    );
    assert_eq!(options.availability, Some(Availability::Drain));
    assert_eq!(options.mesh, Some(MeshChoice::Kernel));
    assert_eq!(
        parse_advertise_addr("::1").unwrap(),
        ("::1".parse().unwrap(), None)
    );
    assert_eq!(
        parse_address("--listen-addr", "::1", 7373).unwrap(),
        "[::1]:7373".parse().unwrap()
    );
    assert_eq!(
        parse_address("--listen-addr", ":7400", 7373).unwrap(),
        "0.0.0.0:7400".parse().unwrap()
    );
    assert_eq!(
        parse_advertise_addr("10.0.0.2:9").unwrap(),
        ("10.0.0.2".parse().unwrap(), Some(9))
    );
    assert_eq!(
        parse_engine("/run/docker.sock").unwrap(),
        EngineChoice::Docker("/run/docker.sock".into())
    );
}

#[test]
fn exit_code_differs_between_removal_and_leave() {
    assert_eq!(exit_result(ExitReason::Removed).unwrap_err().code(), 3);
    let left = exit_result(ExitReason::Left).unwrap_err();
    assert_eq!(
        (left.code(), left.message()),
        (6, ""),
        "the exit code must prevent a restart by systemd"
    );
    assert!(exit_result(ExitReason::Stopped).is_ok());
    assert_eq!(to_cli_error(anyhow::anyhow!("disk full")).code(), 1);
}

#[test]
fn invalid_value_error_names_flag() {
    for (line, flag) in [
        ("--listen-addr nowhere", "--listen-addr"),
        ("--listen-addr 1.2.3.4:0", "--listen-addr"),
        ("--listen-addr :x", "--listen-addr"),
        ("--advertise-addr 0.0.0.0", "--advertise-addr"),
        ("--advertise-addr ::", "--advertise-addr"),
        ("--engine tcp://10.0.0.1:2375", "--engine"),
        ("--engine podman", "--engine"),
        ("--api 10.0.0.1:2376", "--api"),
        ("--api tcp://nowhere", "--api"),
        ("--hostname my_node!", "--hostname"),
        ("--label =x", "--label"),
        ("--availability sleepy", "--availability"),
        ("--default-addr-pool 10.9.0.0/24", "--default-addr-pool"),
        (
            "--default-addr-pool-mask-length 31",
            "--default-addr-pool-mask-length",
        ),
        ("--publish-addr lo", "--publish-addr"),
        ("--mesh ipvs", "--mesh"),
        ("--socket tcp://x", "--socket"),
        ("--join http://x --token TOKEN", "--join"),
        ("--join host:99999 --token TOKEN", "--join"),
        ("--join host:0 --token TOKEN", "--join"),
        ("--join host", "--join"),
        ("--token TOKEN", "--token"),
        ("--join host --token SWMTKN-1-a-b", "--token"),
        ("--join host --token hunter2", "--token"),
        (
            "--join host --token PEERTKN-2-hunter2",
            "--token: the token is truncated",
        ),
    ] {
        let error = options(line).unwrap_err();
        assert!(error.message().starts_with(flag), "{line}: {error}");
        assert_eq!(error.code(), 2, "{line}");
        assert!(
            !error.message().contains("hunter2"),
            "errors must not contain the token"
        );
    }
}

#[test]
fn token_is_read_from_file_or_environment() {
    let dir = tempfile::tempdir().unwrap();
    let file = dir.path().join("token");
    std::fs::write(&file, format!("{TOKEN}\n")).unwrap();
    let line = format!("--join host --token-file {}", file.display());
    assert_eq!(options(&line).unwrap().join.unwrap().token, TOKEN);
    let defaults = Defaults {
        token: Some(TOKEN.to_owned()),
        ..test_defaults()
    };
    assert_eq!(
        options_with(&defaults, "--join host")
            .unwrap()
            .join
            .unwrap()
            .token,
        TOKEN
    );
    assert!(
        options_with(&defaults, "").unwrap().join.is_none(),
        "PEER_TOKEN without --join is not an error"
    );
}

/// A systemd unit passes `--join` on every start. A malformed token is still an error.
#[test]
fn member_without_token_uses_join_as_seed() {
    let dir = tempfile::tempdir().unwrap();
    let data = dir.path().join("data");
    let missing_file = dir.path().join("none");
    let truncated_file = dir.path().join("cut");
    std::fs::create_dir(&data).unwrap();
    std::fs::write(&truncated_file, &TOKEN[..40]).unwrap();
    let line = |flags: &str| format!("--join host {flags} --data-dir {}", data.display());
    let with_file = |file: &Path| line(&format!("--token-file {}", file.display()));
    let error = options(&with_file(&missing_file)).unwrap_err();
    assert!(
        error.message().ends_with("/none: no such file") && error.hint_text().is_some(),
        "{error}"
    );

    std::fs::write(data.join("identity.json"), "{}").unwrap();
    for line in [line(""), with_file(&missing_file)] {
        let options = options(&line).unwrap();
        assert!(options.join.is_none());
        assert_eq!(options.seed.as_deref(), Some("host"));
    }
    for bad in [
        line("--token hunter2"),
        line("--token SWMTKN-1-a-b"),
        with_file(&truncated_file),
    ] {
        assert_eq!(options(&bad).unwrap_err().code(), 2, "{bad}");
    }
}

#[test]
fn interface_names_are_kept_apart_from_addresses() {
    for text in ["10.0.0.1", "10.0.0.1:80", ":80", "fe80::1", "[::1]:80"] {
        assert_eq!(interface_name(text), None, "{text}");
    }

    let options = options("--listen-addr lo:7400 --advertise-addr auto").unwrap();
    assert_eq!(options.interfaces.listen.as_deref(), Some("lo"));
    assert!(options.detects_advertise && options.advertise.is_none());
}
