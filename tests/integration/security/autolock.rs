//! Tests of autolock: what a stolen disk reveals, and how a locked node starts.

use crate::support::agent_process::AgentProcess;
use crate::support::cli::{CliCommand, Output, docker, wait_for_output};
use crate::support::{http, require_program, wait_until};
use base64::Engine;
use base64::engine::general_purpose::{STANDARD_NO_PAD, URL_SAFE};
use peer_crypto::UnlockKey;
use peer_identity::DataDir;
use peer_identity::data_dir::NODE_KEYS;
use serde_json::json;
use std::fs::{self, File};
use std::path::{Path, PathBuf};

const SECRET: &str = "content-of-the-secret-7d1f";
const CONFIG: &str = "content-of-the-config-90ab";
const ENV_VALUE: &str = "value-of-the-variable-33c2";
const PASSWORD: &str = "password-of-the-registry-5e08";
/// A name is not encrypted, so finding it shows that the search reads the stored records.
const SERVICE: &str = "service-with-a-visible-name";

fn data_dir(dir: &Path, number: usize) -> PathBuf {
    dir.join(format!("data{number}"))
}

/// Stops the agent and starts it again with its saved options and `extra_args`.
async fn restart(
    mut agent: AgentProcess,
    dir: &Path,
    number: usize,
    extra_args: &[&str],
) -> AgentProcess {
    agent.stop().await;
    start_again(dir, number, extra_args).await
}

async fn start_again(dir: &Path, number: usize, extra_args: &[&str]) -> AgentProcess {
    let mut command = crate::support::cli::peer(dir);
    command
        .arg("start")
        .arg("--data-dir")
        .arg(data_dir(dir, number))
        .args(extra_args);
    AgentProcess::spawn(command.stdout(std::process::Stdio::null()), dir, number).await
}

async fn state(agent: &AgentProcess) -> String {
    agent.get("/info").await["Swarm"]["LocalNodeState"]
        .as_str()
        .unwrap()
        .to_owned()
}

async fn unlock_key(agent: &AgentProcess) -> String {
    agent.run("unlock-key -q").await.trim().to_owned()
}

/// Returns a file that contains `key`, to use as standard input.
fn key_input(dir: &Path, key: &str) -> File {
    fs::write(dir.join("input"), format!("{key}\n")).unwrap();
    File::open(dir.join("input")).unwrap()
}

async fn unlock(agent: &AgentProcess, key: &str) -> Output {
    agent
        .peer("unlock")
        .stdin(key_input(agent.socket.parent().unwrap(), key))
        .run()
        .await
}

async fn join(dir: &Path, number: usize, member: &AgentProcess, token: &str) -> AgentProcess {
    AgentProcess::start(
        dir,
        number,
        &format!("--join {} --token {token}", member.join_addr().await),
    )
    .await
}

/// Opens a copy of a node's identity, which a thief would have.
fn copy_identity(dir: &Path, number: usize) -> (tempfile::TempDir, DataDir) {
    let copy = tempfile::tempdir().unwrap();
    for name in ["identity.json", NODE_KEYS] {
        fs::copy(data_dir(dir, number).join(name), copy.path().join(name)).unwrap();
    }
    let opened = DataDir::open(copy.path()).unwrap();
    (copy, opened)
}

fn opens_with(dir: &Path, number: usize, key: &str) -> bool {
    let (_copy, stolen) = copy_identity(dir, number);
    stolen.is_locked().unwrap() && stolen.unlock(UnlockKey::parse(key).unwrap()).is_ok()
}

/// Returns the contents of all files below `path`, except for the lock file. A starting agent is
/// still writing its pid there when its socket already accepts connections.
fn read_all(path: &Path) -> Vec<u8> {
    if path.is_dir() {
        return fs::read_dir(path)
            .unwrap()
            .flat_map(|entry| read_all(&entry.unwrap().path()))
            .collect();
    }
    if path.is_file() && !path.ends_with("lock") {
        fs::read(path).unwrap()
    } else {
        Vec::new()
    }
}

/// Returns true if `haystack` has `value` as bytes, in hexadecimal, or in base64 at any offset.
fn reveals(haystack: &[u8], value: &[u8]) -> bool {
    let hex: String = value.iter().map(|byte| format!("{byte:02x}")).collect();
    let base64 =
        |offset: usize| STANDARD_NO_PAD.encode(&value[offset..][..(value.len() - offset) / 3 * 3]);
    let text = String::from_utf8_lossy(haystack);
    let has_text_form = [hex, base64(0), base64(1), base64(2)]
        .iter()
        .any(|form| text.contains(form));
    if has_text_form {
        return true;
    }

    haystack
        .windows(value.len())
        .any(|window| window[0] == value[0] && window == value)
}

#[tokio::test(flavor = "multi_thread")]
async fn locked_disks_reveal_no_known_value() {
    let root = tempfile::tempdir().unwrap();
    let dir = root.path();
    let trace = format!("--autolock --trace-file {}", dir.join("trace").display());
    let mut founder = AgentProcess::start(dir, 1, &trace).await;
    let token = founder.join_token().await;
    let mut joiner = join(dir, 2, &founder, &token).await;
    let key = unlock_key(&founder).await;
    assert!(opens_with(dir, 1, &key) && opens_with(dir, 2, &key));

    for (kind, content) in [("secret", SECRET), ("config", CONFIG)] {
        fs::write(dir.join(kind), content).unwrap();
        founder.run(&format!("{kind} create {kind} {kind}")).await;
    }

    let flags = format!("--mode global --secret secret --config config -e PASSWORD={ENV_VALUE}");
    founder
        .run(&format!(
            "service create --name {SERVICE} --update-monitor 100ms {flags} demo/greeter:1"
        ))
        .await;

    let auth = URL_SAFE.encode(json!({ "username": "user", "password": PASSWORD }).to_string());
    let spec = json!({
        "Name": "private",
        "TaskTemplate": { "ContainerSpec": { "Image": "demo/greeter:1" } },
    });
    let create = http::post("/services/create", &spec).header("X-Registry-Auth", &auth);
    create.send(&founder.socket).await.expect_json(201);
    wait_for_output(&mut joiner.peer("service ls"), |text| {
        text.contains("private") && text.contains("2/2")
    })
    .await;

    // A new signing key must not reach the disk unencrypted either.
    let key_file = |number| fs::read(data_dir(dir, number).join(NODE_KEYS)).unwrap();
    let before = [1, 2].map(key_file);
    founder.run("cluster rotate-keys").await;
    wait_until("both nodes have a new signing key", async || {
        key_file(1) != before[0] && key_file(2) != before[1]
    })
    .await;

    joiner.stop().await;
    founder.stop().await;

    let trace_contents = read_all(&dir.join("trace"));
    assert!(
        !trace_contents.is_empty(),
        "the agent should have written a trace"
    );

    let parsed_key = UnlockKey::parse(&key).unwrap();
    for number in [1, 2] {
        let disk = [read_all(&data_dir(dir, number)), trace_contents.clone()].concat();
        assert!(reveals(
            &read_all(&data_dir(dir, number)),
            SERVICE.as_bytes()
        ));

        for value in [
            SECRET,
            CONFIG,
            ENV_VALUE,
            PASSWORD,
            &auth,
            &token,
            &key,
            "PRIVATE KEY",
        ] {
            assert!(
                !reveals(&disk, value.as_bytes()),
                "the disk of node {number} contains {value}"
            );
        }

        let (_copy, stolen) = copy_identity(dir, number);
        assert!(stolen.load().is_err());
        stolen.unlock(parsed_key.clone()).unwrap();
        let identity = stolen.load().unwrap().unwrap();
        let signing_key = *identity.signing_key().to_pkcs8().last_chunk().unwrap();
        let encryption_key = identity.secrets().unwrap().encryption_key;
        for bytes in [
            signing_key,
            encryption_key,
            identity.wireguard_key(),
            *parsed_key.as_bytes(),
        ] {
            assert!(
                !reveals(&disk, &bytes),
                "the disk of node {number} contains a private key"
            );
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn restarted_node_waits_for_the_right_key() {
    let root = tempfile::tempdir().unwrap();
    let dir = root.path();
    let agent = AgentProcess::start(dir, 1, "--autolock").await;
    agent
        .run(&format!(
            "service create --name web --update-monitor 100ms -e A={ENV_VALUE} demo/greeter:1"
        ))
        .await;
    let key = unlock_key(&agent).await;
    unlock(&agent, &key).await.expect_error("not locked");

    let agent = restart(agent, dir, 1, &[]).await;
    let files = read_all(&data_dir(dir, 1));
    assert_eq!(state(&agent).await, "locked");
    agent
        .peer("service ls")
        .run()
        .await
        .expect_error("peer unlock");
    for request in [
        http::get("/services"),
        http::get("/swarm/unlockkey"),
        http::post("/swarm/leave?force=true", &json!({})),
    ] {
        assert_eq!(
            request.send(&agent.socket).await.expect_json(503)["PeerCode"],
            "locked"
        );
    }

    unlock(&agent, "nonsense")
        .await
        .expect_error("invalid key string");
    unlock(&agent, &UnlockKey::from_bytes([7; 32]).to_text())
        .await
        .expect_error("invalid key provided");
    assert_eq!(state(&agent).await, "locked");
    assert!(
        read_all(&data_dir(dir, 1)) == files,
        "a locked agent must not change its data directory"
    );

    unlock(&agent, &key).await.expect_success();
    assert_eq!(state(&agent).await, "active");
    assert!(agent.run("service inspect web").await.contains(ENV_VALUE));

    // A source that fails leaves the node locked, and is tried again.
    let key_file = dir.join("key");
    let agent = restart(
        agent,
        dir,
        1,
        &["--unlock-key-file", key_file.to_str().unwrap()],
    )
    .await;
    assert_eq!(state(&agent).await, "locked");
    fs::write(&key_file, format!("{key}\n")).unwrap();
    wait_until("the file unlocks the node", async || {
        state(&agent).await == "active"
    })
    .await;

    let agent = restart(
        agent,
        dir,
        1,
        &["--unlock-command", &format!("cat {}", key_file.display())],
    )
    .await;
    wait_until("the command unlocks the node", async || {
        state(&agent).await == "active"
    })
    .await;

    agent.run("cluster settings --autolock off").await;
    agent
        .peer("unlock-key --rotate")
        .run()
        .await
        .expect_error("autolock is not turned on");
    assert_eq!(state(&restart(agent, dir, 1, &[]).await).await, "active");
}

#[tokio::test(flavor = "multi_thread")]
async fn every_full_node_follows_the_unlock_key() {
    let root = tempfile::tempdir().unwrap();
    let dir = root.path();
    let founder = AgentProcess::start(dir, 1, "").await;
    let mut full = join(dir, 2, &founder, &founder.join_token().await).await;
    let _worker = join(dir, 3, &founder, &founder.worker_token().await).await;
    founder.wait_for_ready_nodes(3).await;

    let output = founder.run("cluster settings --autolock on").await;
    let old_key = unlock_key(&founder).await;
    assert!(output.contains(&old_key), "{output}");
    assert!(opens_with(dir, 1, &old_key));
    wait_until("node 2 is locked", async || opens_with(dir, 2, &old_key)).await;

    full.stop().await;
    let new_key = founder
        .run("unlock-key --rotate -q")
        .await
        .trim()
        .to_owned();
    assert!(opens_with(dir, 1, &new_key) && !opens_with(dir, 1, &old_key));

    let full = start_again(dir, 2, &[]).await;
    unlock(&full, &new_key)
        .await
        .expect_error("invalid key provided");
    unlock(&full, &old_key).await.expect_success();
    wait_until("node 2 uses the new key", async || {
        opens_with(dir, 2, &new_key)
    })
    .await;

    assert!(
        !copy_identity(dir, 3).1.is_locked().unwrap(),
        "a worker is not locked"
    );
    founder.run("node promote node3").await;
    wait_until("the promoted node is locked", async || {
        opens_with(dir, 3, &new_key)
    })
    .await;

    // The removal replaces the cluster key, which seals the unlock key. The standing token shows
    // when that has happened.
    let swarm = founder.get("/swarm").await;
    let version = &swarm["Version"]["Index"];
    let path = format!("/swarm/update?version={version}&rotateManagerToken=true");
    let rotation = http::post(&path, &swarm["Spec"]);
    rotation.send(&founder.socket).await.expect_json(200);

    let tokens = async || {
        founder.get("/swarm").await["JoinTokens"]["Manager"]
            .as_str()
            .unwrap()
            .to_owned()
    };
    let old_token = tokens().await;
    full.run("leave").await;
    wait_until("the cluster key is replaced", async || {
        ![old_token.as_str(), peer_identity::Token::PLACEHOLDER].contains(&tokens().await.as_str())
    })
    .await;
    assert_eq!(unlock_key(&founder).await, new_key);
}

#[tokio::test(flavor = "multi_thread")]
async fn docker_cli_locks_and_unlocks_a_node() {
    require_program("docker");
    let root = tempfile::tempdir().unwrap();
    let dir = root.path();
    let agent = AgentProcess::start(dir, 1, "--standby").await;
    let socket = agent.socket.clone();
    let run = async |args: &str, input: &str| {
        docker(dir)
            .socket(&socket)
            .words(args)
            .stdin(key_input(dir, input))
            .run()
            .await
    };

    let output = run("swarm init --autolock", "").await.expect_success();
    let key = output
        .split_whitespace()
        .find(|word| word.starts_with("SWMKEY-1-"))
        .unwrap();
    assert!(
        run("info", "")
            .await
            .expect_success()
            .contains("Autolock Managers: true")
    );

    // An update of another setting keeps the key.
    run("swarm update --task-history-limit 3", "")
        .await
        .expect_success();

    let _agent = restart(agent, dir, 1, &[]).await;
    assert!(
        run("info", "")
            .await
            .expect_success()
            .contains("Swarm: locked")
    );
    run("node ls", "")
        .await
        .expect_error("Swarm is encrypted and needs to be unlocked");
    run("swarm init", "")
        .await
        .expect_error("already part of a swarm");

    run("swarm unlock", key).await.expect_success();
    run("node ls", "").await.expect_success();

    run("swarm leave --force", "").await.expect_success();
    assert!(
        run("info", "")
            .await
            .expect_success()
            .contains("Swarm: inactive")
    );
    run("swarm init", "").await.expect_success();
    assert!(
        !copy_identity(dir, 1).1.is_locked().unwrap(),
        "the new cluster must not inherit the key"
    );
}
