//! Tests of `peer cluster backup` and `peer start --restore`, with real agents.
#![allow(
    deprecated,
    reason = "most installed versions of age-keygen generate only X25519 keys"
)]

use crate::support::agent_process::AgentProcess;
use crate::support::cli::{CliCommand, wait_for_output};
use crate::support::http;
use crate::support::wait_until;
use age::secrecy::ExposeSecret;
use age::x25519::Identity;
use peer_api_types::REQUEST_ID_HEADER;
use peer_model::ids::CommandId;
use serde_json::{Value, json};
use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::path::Path;
use std::process::Stdio;

const SECRET: &str = "content-of-the-secret-41c7";
const CONFIG: &str = "content-of-the-config-88d0";
const ENV_VALUE: &str = "value-of-the-variable-e5a9";

/// Writes a new age key to the file `name`.
pub fn new_key(dir: &Path, name: &str) -> Identity {
    let key = Identity::generate();
    fs::write(
        dir.join(name),
        format!("# a comment\n{}\n", key.to_string().expose_secret()),
    )
    .unwrap();
    key
}

/// Starts a node with the hostname of `node{number}` on a fresh machine, whose files are in `dir`.
async fn join(dir: &Path, number: usize, member: &AgentProcess) -> AgentProcess {
    let args = member.join_flags().await;
    AgentProcess::start(dir, number, &args).await
}

pub async fn run_all(agent: &AgentProcess, commands: &[&str]) {
    for args in commands {
        agent.run(args).await;
    }
}

async fn wait_for_replicas(agent: &AgentProcess, expected: &str) {
    wait_for_output(
        &mut agent.peer("service ls --format {{.Name}}={{.Replicas}}"),
        |text| text.split_whitespace().eq(expected.split(' ')),
    )
    .await;
}

/// Returns the history of `web`, once the leader has judged its latest revision.
async fn settled_history(agent: &AgentProcess) -> Value {
    wait_until("the verdict on web", async || {
        let history = agent.get("/peer/services/web/history").await;
        if history.to_string().contains("in_progress") {
            return Err(history.to_string());
        }
        Ok(history)
    })
    .await
}

/// Returns the ids and the specs of everything that an operator has defined.
async fn definitions(agent: &AgentProcess) -> Value {
    let mut all = json!({ "settings": agent.get("/peer/settings").await });
    all["history"] = settled_history(agent).await;
    for path in ["/services", "/secrets", "/configs", "/networks"] {
        let list = agent.get(path).await;
        let pick = |object: &Value| {
            json!(["ID", "Id", "Name", "Spec", "CreatedAt"].map(|field| object[field].clone()))
        };
        let defined = list
            .as_array()
            .unwrap()
            .iter()
            .filter(|object| object["Ingress"] != true);
        all[path] = defined.map(pick).collect();
    }
    all
}

/// Returns the plaintext of a new backup, without the parts that name nodes or a time.
async fn decrypted_backup(agent: &AgentProcess, key: &Identity, file: &Path) -> Value {
    run_all(
        agent,
        &[&format!(
            "cluster backup -o {} --recipient {}",
            file.display(),
            key.to_public()
        )],
    )
    .await;

    let mut plaintext: Value =
        serde_json::from_slice(&age::decrypt(key, &fs::read(file).unwrap()).unwrap()).unwrap();
    plaintext["backup"]
        .as_object_mut()
        .unwrap()
        .retain(|field, _| !["created", "nodes"].contains(&field.as_str()));
    plaintext
}

#[tokio::test(flavor = "multi_thread")]
async fn restored_cluster_has_same_definitions_and_waits_for_volume_data() {
    let [old, new] = [(); 2].map(|()| tempfile::tempdir().unwrap());
    let old = old.path();
    let new = new.path();
    let first = AgentProcess::start(old, 1, "").await;
    let second = join(old, 2, &first).await;
    first.wait_for_ready_nodes(2).await;

    fs::write(old.join("secret"), SECRET).unwrap();
    fs::write(old.join("config"), CONFIG).unwrap();
    let web = format!(
        "--env KEY={ENV_VALUE} --secret password --config motd --network front demo/greeter:1"
    );
    run_all(
        &first,
        &[
            "secret create password secret",
            "config create motd config",
            "network create -d overlay front",
            "cluster settings --rebalance off",
            "node update --label-add disk=ssd node2",
            &format!("service create -d --name web --update-monitor 1h {web}"),
            "service update -d --update-monitor 100ms --image demo/greeter:2 web",
            "service create -d --name db --constraint node.labels.disk==ssd \
             --mount src=data,dst=/data demo/greeter:1",
        ],
    )
    .await;

    wait_for_replicas(&first, "db=1/1 web=1/1").await;
    wait_for_output(
        &mut first.peer("service inspect -f {{.UpdateStatus.State}} web"),
        |s| s.contains("completed"),
    )
    .await;

    run_all(
        &first,
        &[
            "volume export --live -o data.tar data",
            "node update --availability pause node1",
        ],
    )
    .await;

    let key = new_key(new, "key");
    let file = new.join("backup.age");
    let plaintext = decrypted_backup(&first, &key, &file).await;
    assert!(plaintext.to_string().contains(ENV_VALUE));
    assert_eq!(
        fs::metadata(&file).unwrap().permissions().mode() & 0o777,
        0o600
    );

    let audit = first.run("audit --filter action=cluster.backup -q").await;
    assert_eq!(audit.lines().count(), 1);

    let defined = definitions(&first).await;
    let old_token = first.join_token().await;
    drop((first, second));

    let restore = "--restore backup.age --restore-identity key";
    let mut first = AgentProcess::start(new, 1, restore).await;
    let args = format!("--join {} --token {old_token}", first.join_addr().await);
    AgentProcess::command(new, 3, &args)
        .stderr(Stdio::piped())
        .run()
        .await
        .expect_error("token");

    let second = join(new, 2, &first).await;
    let mut nodes =
        first.peer("node inspect -f {{.Spec.Availability}}{{.Spec.Labels}} node1 node2");
    wait_for_output(&mut nodes, |text| {
        text == "pausemap[]\nactivemap[disk:ssd]\n"
    })
    .await;
    wait_for_replicas(&second, "db=0/1 web=1/1").await;

    // The original cluster may have applied this command.
    let ticket = format!("{}-5", CommandId::from_u128(1));
    let retry = http::request("DELETE", "/services/web", None).header(REQUEST_ID_HEADER, &ticket);
    let refusal = retry.send(&second.socket).await.expect_json(503);
    assert_eq!(refusal["PeerCode"], "outcome_unknown");

    assert_eq!(definitions(&second).await, defined);
    assert_eq!(
        decrypted_backup(&second, &key, &new.join("second.age")).await,
        plaintext
    );

    let state = fs::read(new.join("data1/state.redb")).unwrap();
    let state = String::from_utf8_lossy(&state);
    assert!(
        state.contains("demo/greeter:2")
            && [SECRET, CONFIG, ENV_VALUE]
                .iter()
                .all(|value| !state.contains(value))
    );

    // The new node2 has the label, but not the data.
    wait_for_output(&mut first.peer("service ps --no-trunc db"), |text| {
        text.contains("peer volume import")
    })
    .await;
    assert!(first.run("volume ls").await.contains("former node2"));

    first
        .peer("volume move --no-copy data node2")
        .run()
        .await
        .expect_failure();
    run_all(
        &first,
        &[&format!(
            "volume import --replace --node node2 data {}",
            old.join("data.tar").display()
        )],
    )
    .await;

    run_all(
        &first,
        &["service rollback -d web", "secret create later key"],
    )
    .await;
    wait_for_replicas(&first, "db=1/1 web=1/1").await;

    // A service manager repeats the flags after the files are gone.
    first.stop().await;
    for path in [file, new.join("key")] {
        fs::remove_file(path).unwrap();
    }
    let first = AgentProcess::start(new, 1, restore).await;
    assert!(first.run("secret ls").await.contains("later"));
}

#[tokio::test(flavor = "multi_thread")]
async fn failed_restore_gives_one_error_and_changes_nothing() {
    let root = tempfile::tempdir().unwrap();
    let dir = root.path();
    let mut agent = AgentProcess::start(dir, 1, "").await;
    let key = new_key(dir, "key");
    new_key(dir, "other-key");

    fs::write(dir.join("passphrase"), "correct horse\n").unwrap();
    fs::write(dir.join("other-passphrase"), "wrong horse\n").unwrap();
    run_all(
        &agent,
        &[
            "secret create password passphrase",
            &format!("cluster backup -o key.age -r {}", key.to_public()),
            "cluster backup -o passphrase.age --passphrase-file passphrase",
        ],
    )
    .await;

    let file = fs::read(dir.join("key.age")).unwrap();
    agent
        .peer("cluster backup -o key.age -r age1x")
        .run()
        .await
        .expect_error("--recipient: expected a public key");
    agent
        .peer("cluster backup -o key.age")
        .stdin(Stdio::null())
        .run()
        .await
        .expect_error("--passphrase-file");
    assert_eq!(fs::read(dir.join("key.age")).unwrap(), file);
    agent.stop().await;

    let plaintext = String::from_utf8(age::decrypt(&key, &file).unwrap()).unwrap();
    let changed =
        |from, to| age::encrypt(&key.to_public(), plaintext.replace(from, to).as_bytes()).unwrap();
    fs::write(
        dir.join("later.age"),
        changed(r#""version":1"#, r#""version":99"#),
    )
    .unwrap();
    fs::write(dir.join("invalid.age"), changed("password", "../x")).unwrap();
    fs::write(dir.join("cut.age"), &file[..file.len() - 1]).unwrap();

    let fail = async |number, args: &str| {
        let mut command = AgentProcess::command(dir, number, args);
        command
            .stdin(Stdio::null())
            .stderr(Stdio::piped())
            .run()
            .await
            .expect_failure()
    };

    for (args, expected) in [
        ("cut.age --restore-identity key", "truncated or damaged"),
        ("key --restore-identity key", "not a backup"),
        ("missing.age --restore-identity key", "No such file"),
        ("later.age --restore-identity key", "upgrade peer"),
        ("invalid.age --restore-identity key", "invalid secret"),
        ("key.age --restore-identity other-key", "wrong key"),
        ("key.age --restore-identity passphrase", "AGE-SECRET-KEY"),
        ("key.age", "--restore-identity"),
        (
            "passphrase.age --restore-passphrase-file other-passphrase",
            "wrong key or passphrase",
        ),
        ("passphrase.age", "--restore-passphrase-file"),
    ] {
        let error = fail(2, &format!("--restore {args}")).await;
        assert!(
            error.contains(expected) && error.lines().count() <= 2,
            "{args}: {error}"
        );
        assert!(!dir.join("data2").exists(), "{args}");
    }

    let state = fs::read(dir.join("data1/state.redb")).unwrap();
    assert!(
        fail(1, "--restore key.age --restore-identity key")
            .await
            .contains("already belongs to a node")
    );
    assert!(fs::read(dir.join("data1/state.redb")).unwrap() == state);

    let restored = AgentProcess::start(
        dir,
        2,
        "--restore passphrase.age --restore-passphrase-file passphrase",
    )
    .await;
    assert!(restored.run("secret ls").await.contains("password"));
}

#[tokio::test(flavor = "multi_thread")]
async fn backup_without_quorum_succeeds_with_warning() {
    let root = tempfile::tempdir().unwrap();
    let dir = root.path();
    let first = AgentProcess::start(dir, 1, "").await;
    let second = join(dir, 2, &first).await;
    let command = format!(
        "cluster backup -o backup.age -r {}",
        new_key(dir, "key").to_public()
    );
    wait_for_output(&mut second.peer(&command), |text| text.contains("2 nodes")).await;
    drop(first);
    let output = second.peer(&command).run().await;
    assert!(
        output.success() && output.stderr.contains("no quorum"),
        "{output:?}"
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn completed_jobs_do_not_run_again_after_restore() {
    let [old, new] = [(); 2].map(|()| tempfile::tempdir().unwrap());
    let mut first = AgentProcess::start(old.path(), 1, "").await;
    let jobs = [
        "service create --name each --mode global-job demo/job:1",
        "service create --name twice --mode replicated-job --replicas 2 demo/job:1",
        "service create --name once --restart-condition none demo/job:1",
    ];
    run_all(&first, &jobs).await;
    let key = new_key(new.path(), "key");
    decrypted_backup(&first, &key, &new.path().join("backup")).await;
    first.stop().await;

    let restored =
        AgentProcess::start(new.path(), 1, "--restore backup --restore-identity key").await;

    // Once a later job has completed, the leader has also planned the restored ones.
    let later = "service create --name later --mode replicated-job demo/job:1";
    run_all(&restored, &[later]).await;
    assert_eq!(restored.get("/tasks").await.as_array().unwrap().len(), 1);
    let list = restored.run("service ls").await;
    assert!(list.contains("2/2 completed"), "{list}");

    let once = restored.get("/services/once?status=true").await;
    assert_eq!(once["PeerProgress"]["IsComplete"], true, "{once}");
}
