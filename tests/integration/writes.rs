//! Tests that every reply to a change is true: applied, refused, or of unknown outcome.
//!
//! The agents run in the test process, and killed nodes stand in for a partition. Real partitions
//! and pauses are tested in the `netsim` lab.

use crate::support::cluster::{Cluster, start_cluster};
use crate::support::http::{self, Request, Response};
use crate::support::{TIMEOUT, wait_until};
use peer_agent::ExitReason;
use peer_api_types::{REQUEST_ID_HEADER, STALE_HEADER};
use peer_identity::random;
use serde_json::{Value, json};
use tokio::time::timeout;

/// How often a test repeats a race.
const ROUNDS: usize = 10;

/// Waits until a node's reads are current.
async fn wait_for_quorum(cluster: &Cluster, node: usize) {
    wait_until("the node passes a barrier", async || {
        !is_stale(cluster, node).await
    })
    .await;
}

async fn is_stale(cluster: &Cluster, node: usize) -> bool {
    let response = http::get("/services").stream(&cluster.socket(node)).await;
    assert_eq!(response.status, 200);
    response.headers.contains_key(STALE_HEADER)
}

/// Sends a request with a ticket.
async fn attempt(cluster: &Cluster, node: usize, request: Request, ticket: &str) -> Response {
    cluster
        .send(node, request.header(REQUEST_ID_HEADER, ticket))
        .await
}

/// Returns the request that sets one key of an object's spec, based on its current version.
async fn update_request(
    cluster: &Cluster,
    node: usize,
    path: &str,
    key: &str,
    value: Value,
) -> Request {
    let mut object = cluster.get(node, path).await;
    object["Spec"][key] = value;

    let path = format!("{path}/update?version={}", object["Version"]["Index"]);
    http::post(&path, &object["Spec"])
}

/// Returns the actions in the audit log, oldest first.
async fn audit_actions(cluster: &Cluster, node: usize) -> Vec<String> {
    let log = cluster.get(node, "/peer/audit").await;
    let entries = log.as_array().unwrap().iter();
    entries
        .map(|entry| entry["Action"].as_str().unwrap().to_owned())
        .collect()
}

fn create_service(name: &str) -> Request {
    let spec = json!({
        "Name": name,
        "TaskTemplate": { "ContainerSpec": { "Image": "demo/greeter:1" } },
        "Mode": { "Replicated": { "Replicas": 0 } },
    });
    http::post("/services/create", &spec)
}

/// Returns the request that creates one of the `secrets` or `configs`.
fn create_object(kind: &str, name: &str) -> Request {
    http::post(
        &format!("/{kind}/create"),
        &json!({ "Name": name, "Data": "eA==" }),
    )
}

fn create_network(name: &str) -> Request {
    http::post(
        "/networks/create",
        &json!({ "Name": name, "Driver": "overlay" }),
    )
}

fn delete(path: &str) -> Request {
    http::request("DELETE", path, None)
}

fn post(path: &str) -> Request {
    http::request("POST", path, None)
}

fn new_ticket() -> String {
    random::command_id().unwrap().to_string()
}

#[track_caller]
fn assert_error(response: &Response, status: u16, code: &str) {
    assert_eq!(
        response.expect_json(status)["PeerCode"],
        code,
        "{response:?}"
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn changes_without_quorum_are_refused_and_never_take_effect() {
    let mut cluster = start_cluster(3).await;
    for request in [
        create_service("web"),
        create_object("secrets", "key"),
        create_object("configs", "motd"),
        create_network("back"),
    ] {
        cluster.send(0, request).await.expect_json(201);
    }
    let actions = audit_actions(&cluster, 2).await;
    cluster.isolate(2, &[0, 1]).await;

    let labels = json!({ "a": "b" });
    let requests = [
        update_request(&cluster, 2, "/services/web", "Labels", labels).await,
        update_request(&cluster, 2, "/nodes/node2", "Availability", json!("drain")).await,
        create_service("other"),
        create_object("secrets", "other"),
        create_network("other"),
        delete("/services/web"),
        delete("/secrets/key"),
        delete("/configs/motd"),
        delete("/networks/back"),
        delete("/nodes/node1"),
        delete("/nodes/node2?force=1"),
        post("/networks/prune"),
        post("/peer/tokens/rotate"),
        post("/peer/rotate-keys"),
    ];
    let sending = requests.map(|request| cluster.send(2, request));
    for response in futures_util::future::join_all(sending).await {
        assert_error(&response, 503, "no_quorum");
        for text in ["node1, node2", "peer cluster recover"] {
            assert!(response.body.contains(text), "{response:?}");
        }
    }

    // Reads continue, and are marked.
    assert!(is_stale(&cluster, 2).await);
    cluster.get(2, "/secrets/key").await;
    assert_eq!(cluster.get(2, "/peer/status").await["Quorum"], false);

    for node in [0, 1] {
        cluster.restart(node).await.unwrap();
    }
    for node in 0..3 {
        wait_for_quorum(&cluster, node).await;
        assert_eq!(audit_actions(&cluster, node).await, actions);

        let history = cluster.get(node, "/peer/services/web/history").await;
        assert_eq!(history.as_array().unwrap().len(), 1);
        for path in [
            "/secrets/key",
            "/configs/motd",
            "/networks/back",
            "/nodes/node1",
        ] {
            cluster.get(node, path).await;
        }
    }
    cluster.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn every_node_reads_a_write_as_soon_as_it_is_acknowledged() {
    let cluster = start_cluster(4).await;

    for round in 0..4 * ROUNDS {
        let writer = round % 4;
        let reader = (round + 1 + round / 4 % 3) % 4;
        let name = format!("motd{round}");
        let path = format!("/configs/{name}");

        cluster
            .send(writer, create_object("configs", &name))
            .await
            .expect_json(201);
        cluster.get(reader, &path).await;

        cluster.send(reader, delete(&path)).await.expect_json(204);
        assert_error(
            &cluster.send(writer, http::get(&path)).await,
            404,
            "not_found",
        );
    }
    cluster.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn change_during_failover_waits_for_the_next_leader() {
    let mut cluster = start_cluster(3).await;
    let leader = cluster.leader().await;

    cluster.kill(leader).await;
    let created = cluster.send((leader + 1) % 3, create_service("web")).await;
    created.expect_json(201);

    cluster.get((leader + 2) % 3, "/services/web").await;
    cluster.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn promotion_that_loses_a_race_changes_nothing() {
    let cluster = start_cluster(4).await;
    let path = "/nodes/node4";

    for round in 0..ROUNDS {
        let demote = update_request(&cluster, 0, path, "Role", json!("worker")).await;
        cluster.send(0, demote).await.expect_json(200);

        let labels = json!({ "round": round.to_string() });
        let label = update_request(&cluster, 1, path, "Labels", labels.clone()).await;
        let promote = update_request(&cluster, 2, path, "Role", json!("manager")).await;
        let (labelled, promoted) = tokio::join!(cluster.send(1, label), cluster.send(2, promote));

        let is_promoted = promoted.status == 200;
        let loser = if is_promoted { &labelled } else { &promoted };
        assert_error(loser, 500, "out_of_sequence");

        let node = cluster.get(0, path).await;
        assert_eq!(node["Spec"]["Role"] == "manager", is_promoted, "{node}");
        assert_eq!(node["Spec"]["Labels"] == labels, !is_promoted, "{node}");
    }
    cluster.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn history_has_exactly_the_updates_that_took_effect() {
    let cluster = start_cluster(3).await;
    cluster
        .send(0, create_service("web"))
        .await
        .expect_json(201);

    let mut expected = vec![(json!(1), Value::Null)];
    for round in 0..ROUNDS {
        let names = [1, 2].map(|node| json!(format!("{round}-{node}")));
        let first = update_request(
            &cluster,
            1,
            "/services/web",
            "Labels",
            json!({ "by": names[0] }),
        )
        .await;
        let second = update_request(
            &cluster,
            2,
            "/services/web",
            "Labels",
            json!({ "by": names[1] }),
        )
        .await;

        let responses = <[_; 2]>::from(tokio::join!(
            cluster.send(1, first),
            cluster.send(2, second)
        ));
        let winner = usize::from(responses[1].status == 200);
        responses[winner].expect_json(200);
        assert_error(&responses[1 - winner], 500, "out_of_sequence");
        expected.push((json!(round + 2), names[winner].clone()));
    }

    let history = cluster.get(0, "/peer/services/web/history").await;
    let revisions = history.as_array().unwrap().iter();
    let actual: Vec<_> = revisions
        .map(|entry| {
            (
                entry["Number"].clone(),
                entry["Spec"]["Labels"]["by"].clone(),
            )
        })
        .collect();
    assert_eq!(actual, expected);
    cluster.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn rollback_that_races_with_an_update_keeps_its_revision() {
    let cluster = start_cluster(3).await;
    cluster
        .send(0, create_service("web"))
        .await
        .expect_json(201);

    // The history becomes full, so that an update deletes the target of the rollback.
    for round in 0..4 * ROUNDS {
        let history = cluster.get(2, "/peer/services/web/history").await;
        let rollback = post(&format!(
            "/peer/services/web/rollback?to={}",
            history[0]["Number"]
        ));
        let labels = json!({ "round": round.to_string() });
        let update = update_request(&cluster, 1, "/services/web", "Labels", labels).await;

        if round < 2 * ROUNDS {
            cluster.send(1, update).await.expect_json(200);
            continue;
        }
        let (updated, rolled_back) =
            tokio::join!(cluster.send(1, update), cluster.send(2, rollback));
        assert!(
            updated.status == 200 || rolled_back.status == 200,
            "{updated:?} {rolled_back:?}"
        );

        cluster.get(0, "/services/web").await;
    }

    cluster
        .send(0, delete("/services/web"))
        .await
        .expect_json(200);
    cluster.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn forced_leave_without_quorum_erases_only_this_node() {
    let mut cluster = start_cluster(2).await;
    cluster.isolate(1, &[0]).await;

    let left = cluster.send(1, post("/swarm/leave?force=1")).await;
    left.expect_json(200);
    assert!(left.body.contains("peer node rm"), "{left:?}");
    let agent = cluster.take(1);
    assert_eq!(timeout(TIMEOUT, agent.wait()).await, Ok(ExitReason::Left));
    assert!(cluster.configs[1].data_dir.join("left-cluster").exists());

    cluster.restart(0).await.unwrap();
    wait_for_quorum(&cluster, 0).await;
    cluster.get(0, "/nodes/node2").await;
    cluster.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn survivor_of_the_only_voter_writes_only_after_recovery() {
    let mut cluster = start_cluster(2).await;
    cluster
        .send(0, create_service("before"))
        .await
        .expect_json(201);
    cluster.isolate(1, &[0]).await;

    // Removing the voter is no second way to force a voter set.
    let removal = cluster.send(1, delete("/nodes/node1?force=1")).await;
    assert_error(&removal, 503, "no_quorum");

    let recovered = cluster.send(1, post("/peer/recover")).await;
    assert_eq!(recovered.expect_json(200)["Warnings"], Value::Null);
    cluster.get(1, "/services/before").await;
    cluster
        .send(1, create_service("after"))
        .await
        .expect_json(201);

    // The former voter follows the new epoch when it returns.
    cluster.restart(0).await.unwrap();
    cluster
        .wait_until(0, "the node has the later service", |core| {
            core.query().services().len() == 2
        })
        .await;
    wait_for_quorum(&cluster, 0).await;
    cluster
        .send(0, delete("/services/before"))
        .await
        .expect_json(200);

    let status = cluster.get(0, "/peer/status").await;
    assert_eq!(status["Log"]["Epoch"], 1, "{status}");
    assert_eq!(status["Log"]["Discarded"], json!([]), "{status}");
    cluster.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn only_voter_needs_no_recovery_and_reports_what_one_discards() {
    let mut cluster = start_cluster(2).await;
    cluster.kill(1).await;

    let recovered = cluster
        .send(0, post("/peer/recover"))
        .await
        .expect_json(200);
    assert_eq!(recovered["PeerWarnings"][0]["Code"], "nothing_to_recover");
    cluster
        .send(0, create_service("lost"))
        .await
        .expect_json(201);

    // The other node recovers without that change.
    cluster.kill(0).await;
    cluster.restart(1).await.unwrap();
    cluster
        .send(1, post("/peer/recover"))
        .await
        .expect_json(200);
    cluster.restart(0).await.unwrap();

    cluster
        .wait_until(0, "the change is discarded", |core| {
            !core.query().log_status().discarded.is_empty()
        })
        .await;
    let status = cluster.get(0, "/peer/status").await;
    assert_eq!(status["Log"]["Discarded"][0]["Object"], "lost", "{status}");
    assert!(
        status["Warnings"]
            .to_string()
            .contains("service.create lost"),
        "{status}"
    );
    assert_eq!(cluster.get(0, "/services").await, json!([]));
    cluster.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn retry_on_any_node_gets_the_first_result_and_changes_nothing() {
    let cluster = start_cluster(3).await;
    let content = json!({ "Data": "eQ==" });
    let relabelled = json!({ "Data": "eg==", "Labels": { "a": "b" } });

    let requests: [&dyn Fn() -> Request; 10] = [
        &|| create_service("web"),
        &|| delete("/services/web"),
        &|| create_network("back"),
        &|| delete("/networks/back"),
        &|| create_object("secrets", "key"),
        &|| http::post("/peer/secrets/key/renew", &content),
        &|| http::post("/peer/secrets/key/renew", &relabelled),
        &|| delete("/secrets/key"),
        &|| post("/peer/metrics/token/rotate"),
        &|| post("/peer/rotate-keys"),
    ];
    for request in requests {
        let ticket = new_ticket();
        let first = attempt(&cluster, 0, request(), &ticket).await;
        assert!(first.status < 300, "{first:?}");
        let actions = audit_actions(&cluster, 0).await;

        for (node, ticket) in [(1, ticket.clone()), (2, format!("{ticket}-0"))] {
            let retry = attempt(&cluster, node, request(), &ticket).await;
            assert_eq!((retry.status, &retry.body), (first.status, &first.body));
        }
        assert_eq!(audit_actions(&cluster, 0).await, actions);
    }
    cluster.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn retry_of_an_update_succeeds_although_its_version_is_outdated() {
    let cluster = start_cluster(1).await;
    cluster
        .send(0, create_service("web"))
        .await
        .expect_json(201);
    let update =
        async || update_request(&cluster, 0, "/services/web", "Labels", json!({ "a": "b" })).await;
    let [first, retry, other] = [update().await, update().await, update().await];

    let ticket = new_ticket();
    attempt(&cluster, 0, first, &ticket).await.expect_json(200);
    attempt(&cluster, 0, retry, &format!("{ticket}-0"))
        .await
        .expect_json(200);
    assert_error(
        &attempt(&cluster, 0, other, &new_ticket()).await,
        500,
        "out_of_sequence",
    );

    let malformed = attempt(&cluster, 0, delete("/services/web"), "deploy-1").await;
    assert_error(&malformed, 400, "invalid_argument");
    cluster.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn refused_retry_keeps_a_late_first_attempt_from_taking_effect() {
    let cluster = start_cluster(1).await;
    let ticket = new_ticket();

    let retry = attempt(&cluster, 0, delete("/services/web"), &format!("{ticket}-0")).await;
    assert_error(&retry, 404, "not_found");

    cluster
        .send(0, create_service("web"))
        .await
        .expect_json(201);
    let late = attempt(&cluster, 0, delete("/services/web"), &ticket).await;
    assert_error(&late, 409, "conflict");
    cluster.get(0, "/services/web").await;
    cluster.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn retry_never_returns_a_credential_that_was_not_stored() {
    let cluster = start_cluster(1).await;

    for path in ["/peer/tokens", "/peer/tokens/rotate", "/peer/certs"] {
        let role = if path == "/peer/certs" {
            "read"
        } else {
            "full"
        };
        let request = || http::post(path, &json!({ "Name": "ann", "Role": role }));
        let ticket = new_ticket();
        attempt(&cluster, 0, request(), &ticket)
            .await
            .expect_json(200);

        let retry = attempt(&cluster, 0, request(), &format!("{ticket}-0")).await;
        assert_error(&retry, 409, "already_exists");
    }
    cluster.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn retry_without_quorum_has_an_unknown_outcome_unless_the_node_applied_it() {
    let mut cluster = start_cluster(2).await;
    let applied = format!("{}-0", new_ticket());
    let first = attempt(&cluster, 1, create_service("web"), &applied).await;
    cluster.isolate(1, &[0]).await;

    let retry = attempt(&cluster, 1, create_service("web"), &applied).await;
    assert_eq!(retry.expect_json(201), first.expect_json(201));

    // The node cannot rule out that the voter has decided an earlier attempt.
    let unknown = format!("{}-0", new_ticket());
    let retry = attempt(&cluster, 1, create_service("db"), &unknown).await;
    assert_error(&retry, 503, "outcome_unknown");
    assert_eq!(retry.json()["RequestId"], unknown);

    cluster.restart(0).await.unwrap();
    wait_for_quorum(&cluster, 1).await;
    let retry = attempt(&cluster, 1, create_service("db"), &unknown).await;
    retry.expect_json(201);
    cluster.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn swarm_update_with_several_changes_is_one_entry() {
    let cluster = start_cluster(1).await;
    let applied_index =
        async || cluster.get(0, "/peer/status").await["Log"]["AppliedIndex"].as_u64();
    let before = cluster.get(0, "/swarm").await;
    let issued = cluster.send(0, post("/peer/tokens")).await.expect_json(200);
    let index = applied_index().await.unwrap();

    let mut spec = before["Spec"].clone();
    spec["EncryptionConfig"]["AutoLockManagers"] = json!(true);
    spec["CAConfig"]["ForceRotate"] = json!(1);
    let version = &before["Version"]["Index"];
    let path = format!("/swarm/update?version={version}&rotateManagerToken=1");
    cluster
        .send(0, http::post(&path, &spec))
        .await
        .expect_json(200);
    assert_eq!(applied_index().await, Some(index + 1));

    let after = cluster.get(0, "/swarm").await;
    assert_ne!(
        after["TLSInfo"]["TrustRoot"],
        before["TLSInfo"]["TrustRoot"]
    );
    assert_ne!(cluster.get(0, "/swarm/unlockkey").await["UnlockKey"], "");

    // Both the rotation of the tokens and that of the nodes' keys change the cluster's settings.
    cluster
        .wait_until(0, "the nodes' keys are rotated", |core| {
            core.query().node_key_generation() == 1
        })
        .await;
    let tokens = cluster.get(0, "/peer/tokens").await;
    let mut tokens = tokens.as_array().unwrap().iter();
    assert!(!tokens.any(|token| token["ID"] == issued["ID"] && token["Status"] == "valid"));
    cluster.shutdown().await;
}
