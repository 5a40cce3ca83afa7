//! Tests of agent startup with data directories that are incomplete or belong to another cluster,
//! and of the event loop under load.

use super::*;
use crate::startup::MAX_COMMANDS;
use peer_core::Core;
use peer_engine::DemoEngine;
use peer_model::nodes::{Availability, NodeSpec};
use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv4Addr, UdpSocket};
use std::path::Path;
use tokio::time::Instant;

const LOCALHOST: IpAddr = IpAddr::V4(Ipv4Addr::LOCALHOST);

fn config(dir: &Path) -> AgentConfig {
    let port = UdpSocket::bind((LOCALHOST, 0))
        .unwrap()
        .local_addr()
        .unwrap()
        .port();
    AgentConfig {
        data_dir: dir.join("data"),
        listen: SocketAddr::new(LOCALHOST, port),
        advertise: None,
        join: None,
        seed: None,
        trusts_seed: false,
        standby: false,
        engine: EngineChoice::Demo,
        socket: dir.join("peer.sock"),
        hostname: "one".into(),
        labels: BTreeMap::new(),
        network: Default::default(),
        availability: None,
        publish_on: LOCALHOST,
        mesh: MeshChoice::Userspace,
        dashboard: DashboardChoice::None,
        dashboard_certificate: None,
        api: None,
        autolock: crate::AutolockOptions::default(),
        timing: peer_core::io::Timing::default(),
        restore: None,
        trace_file: None,
    }
}

async fn start(config: &AgentConfig) -> anyhow::Result<Agent> {
    Agent::start(
        config.clone(),
        AnyEngine::Demo(DemoEngine::new().on_host(&config.hostname)),
    )
    .await
}

async fn start_error(config: &AgentConfig) -> anyhow::Error {
    start(config)
        .await
        .err()
        .expect("the agent must fail to start")
}

/// Returns all files in the directory except the lock file.
fn contents(dir: &Path) -> BTreeMap<String, Vec<u8>> {
    let files = std::fs::read_dir(dir).unwrap().map(|entry| entry.unwrap());
    let named = files.map(|file| {
        (
            file.file_name().into_string().unwrap(),
            std::fs::read(file.path()).unwrap(),
        )
    });
    named.filter(|(name, _)| name != "lock").collect()
}

#[tokio::test(flavor = "multi_thread")]
async fn state_in_an_earlier_format_is_refused_with_the_way_out() {
    let dir = tempfile::tempdir().unwrap();
    let config = config(dir.path());
    start(&config).await.unwrap().stop().await;

    // An earlier format has fewer fields.
    let (sink, reports) = std::sync::mpsc::channel();
    let path = config.data_dir.join("state.redb");
    let (disk, stored) = peer_disk::Disk::open(path, move |event| drop(sink.send(event))).unwrap();
    let key = b"lease".to_vec();
    let shorter = stored[&key].split_last().unwrap().1.to_vec();
    disk.persist(peer_core::io::PersistId(1), vec![(key, Some(shorter))]);
    reports.recv().unwrap();
    drop(disk);

    let error = start_error(&config).await;
    let error: &StartError = error.downcast_ref().unwrap();
    assert!(error.reason.contains("was not modified"), "{error}");
    assert!(error.hint.contains("before 1.0.0-rc.2"), "{}", error.hint);
}

#[cfg(target_os = "linux")]
#[test]
fn machine_boot_changes_with_a_restored_state_file_but_not_with_a_write() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("state");
    let copy = dir.path().join("copy");
    std::fs::write(&path, "old").unwrap();
    std::fs::copy(&path, &copy).unwrap();
    let first = startup::machine_boot(&path).unwrap();

    std::fs::write(&path, "new").unwrap();
    assert_eq!(startup::machine_boot(&path).unwrap(), first);

    std::fs::rename(&copy, &path).unwrap();
    assert_ne!(startup::machine_boot(&path).unwrap(), first);
}

/// Regression test: the core's timers did not run while queries were waiting.
#[tokio::test(flavor = "multi_thread")]
async fn lease_is_renewed_while_queries_are_always_waiting() {
    let dir = tempfile::tempdir().unwrap();
    let agent = start(&config(dir.path())).await.unwrap();
    let deadline = Instant::now() + Duration::from_secs(30);
    let client = async || {
        let mut expiry_times = std::collections::BTreeSet::new();
        while expiry_times.len() < 3 {
            assert!(Instant::now() < deadline, "the lease was not renewed");
            let slow_query = |core: &Core| {
                std::thread::sleep(Duration::from_millis(5));
                core.inspect()
                    .lease()
                    .held_until(peer_model::time::MonoTime(0))
                    .map(|(_, expires_at)| expires_at)
            };
            expiry_times.extend(agent.handle.query(slow_query).await.unwrap());
        }
    };
    futures_util::future::join_all((0..MAX_COMMANDS / 4).map(|_| client())).await;
    agent.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn member_rejects_join_flag_only_for_another_cluster() {
    let local_dir = tempfile::tempdir().unwrap();
    let other_dir = tempfile::tempdir().unwrap();
    let local = config(local_dir.path());
    let other = config(other_dir.path());
    let agent = start(&local).await.unwrap();
    let own_cluster = JoinTarget {
        host: "127.0.0.1:1".into(),
        token: agent.token().await.unwrap(),
    };
    agent.stop().await;
    let other_agent = start(&other).await.unwrap();
    let join = Some(JoinTarget {
        host: other_agent.addr.to_string(),
        token: other_agent.token().await.unwrap(),
    });
    let before = contents(&local.data_dir);
    let error = start_error(&AgentConfig {
        join,
        ..local.clone()
    })
    .await;
    assert!(
        error
            .to_string()
            .contains(&local.data_dir.display().to_string()),
        "{error}"
    );
    assert!(
        error
            .downcast_ref::<StartError>()
            .unwrap()
            .hint
            .contains("peer leave")
    );
    assert_eq!(contents(&local.data_dir), before);
    // A systemd unit passes `--join` at every start.
    start(&AgentConfig {
        join: Some(own_cluster),
        ..local
    })
    .await
    .unwrap()
    .stop()
    .await;
    other_agent.stop().await;
}

/// Regression test: a failed start still created a cluster, and the next start did not print the
/// join command.
#[tokio::test(flavor = "multi_thread")]
async fn failed_first_start_leaves_no_files() {
    let dir = tempfile::tempdir().unwrap();
    let config = config(dir.path());
    let port_blocker = UdpSocket::bind(config.listen).unwrap();
    assert!(
        start_error(&config)
            .await
            .to_string()
            .contains(&config.listen.to_string())
    );
    let remaining: Vec<String> = contents(&config.data_dir)
        .into_keys()
        .filter(|name| name != "addr")
        .collect();
    assert_eq!(remaining, [""; 0]);
    drop(port_blocker);
    std::fs::write(&config.socket, "not a socket").unwrap();
    start_error(&config).await;
    std::fs::remove_file(&config.socket).unwrap();
    // The failed agent may not have released the port yet.
    let config = AgentConfig {
        listen: self::config(dir.path()).listen,
        ..config
    };
    let agent = start(&config).await.unwrap();
    assert!(agent.first_start && agent.created_cluster);
    agent.stop().await;
    let restarted = start(&config).await.unwrap();
    assert!(!restarted.first_start && !restarted.created_cluster);
    restarted.stop().await;
}

/// Regression test: the node started as an empty cluster, without its services and lease promises.
#[tokio::test(flavor = "multi_thread")]
async fn start_fails_when_state_file_is_missing() {
    let dir = tempfile::tempdir().unwrap();
    let config = config(dir.path());
    start(&config).await.unwrap().stop().await;
    let state = config.data_dir.join("state.redb");
    let backup = std::fs::read(&state).unwrap();
    std::fs::remove_file(&state).unwrap();
    let error = start_error(&config).await;
    assert!(
        error.to_string().contains("state.redb is missing"),
        "{error}"
    );
    assert!(!state.exists(), "no new state file may be created");
    std::fs::write(&state, backup).unwrap();
    start(&config).await.unwrap().stop().await;
}

/// Simulates a crash after the identity is saved but before the state is written.
#[tokio::test(flavor = "multi_thread")]
async fn interrupted_first_start_is_repeated() {
    let dir = tempfile::tempdir().unwrap();
    let config = config(dir.path());
    let data_dir = DataDir::open(&config.data_dir).unwrap();
    let bootstrapped =
        bootstrap::load_or_create_identity(&data_dir, &config, Clock::new().now().wall)
            .await
            .unwrap();
    drop(data_dir);
    let agent = start(&config).await.unwrap();
    assert!(agent.created_cluster);
    assert_eq!(agent.node, bootstrapped.identity.node());
    agent.stop().await;
}

/// Regression test: a requested leave was logged as an error and reported as a removal.
#[tokio::test(flavor = "multi_thread")]
async fn self_removal_exits_as_left() {
    let dir = tempfile::tempdir().unwrap();
    let mut agent = start(&config(dir.path())).await.unwrap();
    // The agent may exit before it replies.
    let _ = agent.handle.request(Request::Leave).await;
    let exit_reason = tokio::time::timeout(Duration::from_secs(40), agent.wait_for_exit()).await;
    assert_eq!(exit_reason.expect("the agent must exit"), ExitReason::Left);
}

#[test]
fn first_start_flags_on_restart_produce_warning() {
    let agent_config = AgentConfig {
        labels: [("zone", "east"), ("ssd", "")]
            .map(|(k, v)| (k.to_owned(), v.to_owned()))
            .into(),
        availability: Some(Availability::Drain),
        ..config(Path::new("/tmp"))
    };
    let mut node_spec = NodeSpec::new(NodeId::from_u128(1));
    node_spec.labels.insert("ssd".into(), String::new());
    let warning = bootstrap::ignored_flags_warning(&agent_config, &node_spec).unwrap();
    assert!(
        warning.starts_with(
            "--label zone=east --availability drain applies only at a node's first start"
        ),
        "{warning}"
    );
    assert!(
        warning.ends_with("peer node update --label-add zone=east --availability drain one"),
        "{warning}"
    );
    // Flags that match the node's spec cause no warning.
    node_spec.labels.insert("zone".into(), "east".into());
    node_spec.availability = Availability::Drain;
    assert_eq!(
        bootstrap::ignored_flags_warning(&agent_config, &node_spec),
        None
    );
    assert_eq!(
        bootstrap::ignored_flags_warning(&config(Path::new("/tmp")), &node_spec),
        None
    );
}

#[test]
fn network_flags_warn_only_if_the_cluster_may_differ() {
    use peer_model::networks::{NetworkSettings, NetworkSettingsChange};
    let flags = NetworkSettingsChange {
        subnet_prefix_len: Some(20),
        encrypted: Some(false),
        ..Default::default()
    };
    let warning =
        bootstrap::ignored_network_flags_warning(&flags, Some(&NetworkSettings::default()))
            .unwrap();
    assert!(
        warning.starts_with("--network-encryption off applies only"),
        "{warning}"
    );
    assert!(
        warning.ends_with("peer network settings --encryption off"),
        "{warning}"
    );
    let unencrypted = NetworkSettings {
        encrypted: false,
        ..NetworkSettings::default()
    };
    assert_eq!(
        bootstrap::ignored_network_flags_warning(&flags, Some(&unencrypted)),
        None
    );
    assert!(
        bootstrap::ignored_network_flags_warning(&flags, None)
            .unwrap()
            .contains("-mask-length 20")
    );
}
