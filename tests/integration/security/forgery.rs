//! Tests with a malicious member that forges certificates, records and messages of other nodes.
//! Each test covers one forgery from the threat model.

use super::hostile::{marker_record, start_transport_only};
use crate::support::TIMEOUT;
use crate::support::agent::{RunningAgent, start_members};
use crate::support::net::{Node, RogueClient, assert_not_a_member, certificate, endorsed_by};
use peer_core::io::Request;
use peer_identity::Identity;
use peer_model::ids::{NodeId, TaskId};
use peer_model::limits::MAX_MESSAGE_BYTES;
use peer_model::nodes::{Availability, Liveness, NodeSpec};
use peer_model::record::{Hlc, Key, LogId, Record, Stamp, Term, Value};
use peer_model::tasks::{DesiredState, TaskPhase, TaskStatus};
use peer_model::trust::Role;
use peer_model::wire::codec;
use peer_model::wire::message::{
    LeaseMessage, MemberEntry, MemberState, Message, Scope, VersionVector,
};
use peer_transport::NetEvent;
use quinn::ConnectionError;
use std::path::Path;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;
use tokio::time::{Instant, timeout};

/// A member with a valid identity and transport but no core, so it can violate the protocol.
struct Attacker {
    node: Node,
    /// The generation of the log that this member writes to.
    generation: u32,
    /// The number of records written to that log.
    records_written: u32,
}

async fn start_pair_and_attacker(dir: &Path) -> (RunningAgent, RunningAgent, Attacker) {
    let [node1, node2] = start_members(dir).await;
    let identity = node1.try_join(&node1.token().await).await.unwrap().identity;
    (
        node1,
        node2,
        Attacker {
            node: start_transport_only(identity),
            generation: 1,
            records_written: 0,
        },
    )
}

impl Attacker {
    fn id(&self) -> NodeId {
        self.node.id()
    }

    fn send(&self, to: &RunningAgent, message: &Message) {
        self.node
            .net
            .send(to.id(), to.agent.addr, codec::encode(message), false);
    }

    /// Builds a record that this member authors, with the next sequence number of its log.
    fn new_record(&mut self, key: Key, value: Value, term: Term, hlc: Hlc) -> Record {
        self.records_written += 1;
        let log = LogId {
            author: self.id(),
            generation: self.generation,
        };
        Record {
            key,
            value: Some(value),
            stamp: Stamp {
                term,
                hlc,
                author: self.id(),
            },
            seq: log.seq(self.records_written),
            extension: None,
        }
    }

    /// Fetches the version vector of `from`, which any member may request. The attacker first
    /// announces itself as a member, so that the node has an address for the response.
    async fn fetch_version_vector(&mut self, from: &RunningAgent) -> VersionVector {
        let node = self.id();
        let addr = self.node.addr;
        let own_entry = MemberEntry {
            node,
            addr,
            generation: 1,
            incarnation: 0,
            state: MemberState::Alive,
        };

        let deadline = Instant::now() + TIMEOUT;
        while Instant::now() < deadline {
            self.send(
                from,
                &Message::Members {
                    members: vec![own_entry.clone()],
                    reply_requested: false,
                },
            );
            self.send(
                from,
                &Message::DeltaRequest {
                    nonce: 7,
                    scope: Scope::All,
                    versions: VersionVector::new(),
                    is_reverse: true,
                },
            );
            // The request may arrive before the announcement, so the outer loop retries.
            while let Ok(Some(event)) =
                timeout(Duration::from_millis(300), self.node.events.recv()).await
            {
                let NetEvent::Message { bytes, .. } = event else {
                    continue;
                };
                if let Ok(Message::Delta {
                    nonce: 7,
                    up_to,
                    has_more: false,
                    ..
                }) = codec::decode(&bytes, MAX_MESSAGE_BYTES)
                {
                    return up_to;
                }
            }
        }
        panic!("timed out waiting for the anti-entropy response");
    }

    /// Pushes `forged_records` and a valid marker record in one message, then waits until the
    /// marker is applied. At that point the node has processed all records of the message.
    async fn push_and_wait(&mut self, receiver: &RunningAgent, forged_records: Vec<Record>) {
        let log = LogId {
            author: self.id(),
            generation: self.generation,
        };
        let marker = marker_record(log, self.records_written + 1, next_timestamp());

        let records = forged_records.into_iter().chain([marker.clone()]).collect();
        self.send(receiver, &Message::Push { records });
        receiver.wait_for_record(&marker).await;

        self.generation += 1;
        self.records_written = 0;
    }
}

/// Returns a timestamp that is later than all earlier writes in these tests, but within the allowed
/// clock skew.
fn next_timestamp() -> Hlc {
    static CALLS: AtomicU64 = AtomicU64::new(0);
    let now = peer_io_util::clock::wall();
    let minutes = CALLS.fetch_add(1, Ordering::Relaxed);
    Hlc::new(
        peer_model::time::WallTime(now.0 + (60 + minutes) * 60 * 1_000),
        0,
    )
}

async fn create_running_service(node: &RunningAgent, replicas: u32) {
    let spec = serde_json::json!({
        "Name": "web",
        "TaskTemplate": {"ContainerSpec": {"Image": "demo/greeter:1"}},
        "Mode": {"Replicated": {"Replicas": replicas}},
    });
    node.request(Request::CreateService {
        spec_json: spec.to_string(),
        auth: None,
        existing_volumes: Vec::new(),
    })
    .await
    .unwrap();
    node.wait_until("all tasks run", move |core| {
        let running = |t: &peer_core::view::TaskView| {
            t.status
                .as_ref()
                .is_some_and(|s| s.phase == TaskPhase::Running)
        };
        core.query().tasks().iter().filter(|t| running(t)).count() == replicas as usize
    })
    .await;
}

/// Makes `author` write a record that spreads by gossip, and waits until `observer` has it.
async fn assert_own_write_replicates(author: &RunningAgent, observer: &RunningAgent) {
    author.commit(Request::RecordBackup).await;
    observer
        .wait_until("the other node has the write", |core| {
            let log = core.query().audit_log(peer_model::time::WallTime(0));
            log.iter().any(|entry| entry.action == "cluster.backup")
        })
        .await;
}

/// Returns the id and status of one task that is assigned to `node`.
async fn task_of(node: &RunningAgent) -> (TaskId, TaskStatus) {
    let id = node.id();
    node.query(move |core| {
        let task = core
            .query()
            .tasks()
            .into_iter()
            .find(|t| t.task.node == Some(id))
            .expect("the node has a task");
        (task.task.id, task.status.expect("the task has a status"))
    })
    .await
}

#[tokio::test(flavor = "multi_thread")]
async fn certificate_with_another_nodes_id_is_rejected() {
    let dir = tempfile::tempdir().unwrap();
    let (node1, node2, attacker) = start_pair_and_attacker(dir.path()).await;
    let identity: &Identity = &attacker.node.identity;

    // As a full node, the attacker can endorse any key. That does not replace a listed node's key.
    assert_not_a_member(
        &endorsed_by(identity, Some(node2.id()), Role::Full),
        node1.id(),
        node1.agent.addr,
    )
    .await;

    // A copy of the other node's credential is useless without its key.
    let copy = certificate(node2.agent.identity.credential(), identity);
    let result = RogueClient::with_certificate(Some(copy), b"peer/1")
        .request_link(node1.id(), node1.agent.addr)
        .await;
    assert!(
        matches!(result, Err(ConnectionError::ConnectionClosed(_))),
        "{result:?}"
    );

    // The same steps succeed with the attacker's own id.
    RogueClient::new(Some(identity), b"peer/1")
        .request_link(node1.id(), node1.agent.addr)
        .await
        .unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn records_owned_by_another_writer_are_rejected() {
    let dir = tempfile::tempdir().unwrap();
    let (node1, node2, mut attacker) = start_pair_and_attacker(dir.path()).await;
    create_running_service(&node1, 4).await;

    let id = node2.id();
    let description = node1
        .query(move |core| core.query().node(id).unwrap().description.unwrap())
        .await;
    let (task, status) = task_of(&node2).await;
    let record = node1
        .query(move |core| {
            core.query()
                .tasks()
                .into_iter()
                .find(|t| t.task.id == task)
                .unwrap()
                .task
        })
        .await;
    let term = node1
        .query(|core| core.query().cluster().leader.unwrap().1)
        .await;
    let rejected_before = node1
        .query(|core| core.query().cluster().rejected_records)
        .await;

    let forged_description = peer_model::nodes::NodeDescription {
        hostname: "elsewhere".into(),
        nano_cpus: 1,
        ..description.clone()
    };
    let failed = TaskStatus {
        phase: TaskPhase::Failed,
        error: "forged".into(),
        ..status.clone()
    };
    let stopped = peer_model::tasks::Task {
        desired: DesiredState::Shutdown,
        ..record.clone()
    };

    let forged_records = vec![
        attacker.new_record(
            Key::NodeDescription(id),
            Value::NodeDescription(forged_description),
            Term::ZERO,
            next_timestamp(),
        ),
        attacker.new_record(
            Key::TaskStatus(task),
            Value::TaskStatus(failed),
            Term::ZERO,
            next_timestamp(),
        ),
        // An operator's record changes only through the command log.
        attacker.new_record(
            Key::NodeSpec(id),
            Value::NodeSpec(NodeSpec {
                availability: Availability::Drain,
                ..NodeSpec::new(id)
            }),
            Term::ZERO,
            next_timestamp(),
        ),
        // Forge the assignment once with the leader's term and once without a term.
        attacker.new_record(
            Key::Task(task),
            Value::Task(stopped.clone()),
            term,
            next_timestamp(),
        ),
        attacker.new_record(
            Key::Task(task),
            Value::Task(stopped),
            Term::ZERO,
            next_timestamp(),
        ),
    ];

    attacker.push_and_wait(&node1, forged_records).await;
    let rejected_after = node1
        .query(|core| core.query().cluster().rejected_records)
        .await;
    assert_eq!(
        rejected_after - rejected_before,
        5,
        "every forged record must be counted as rejected"
    );

    assert_eq!(
        node1
            .query(move |core| core.query().node(id).unwrap().description)
            .await,
        Some(description)
    );
    let current = node1
        .query(move |core| {
            core.query()
                .tasks()
                .into_iter()
                .find(|t| t.task.id == task)
                .unwrap()
        })
        .await;
    assert_eq!((current.task, current.status), (record, Some(status)));
}

#[tokio::test(flavor = "multi_thread")]
async fn forged_task_status_is_corrected_by_assigned_node() {
    let dir = tempfile::tempdir().unwrap();
    let (node1, node2, mut attacker) = start_pair_and_attacker(dir.path()).await;
    create_running_service(&node1, 4).await;
    let (task, status) = task_of(&node2).await;

    // The status claims that the task runs on the attacker's node.
    let forged_status = TaskStatus {
        node: attacker.id(),
        phase: TaskPhase::Failed,
        error: "forged".into(),
        ..status.clone()
    };
    let forged_record = attacker.new_record(
        Key::TaskStatus(task),
        Value::TaskStatus(forged_status),
        Term::ZERO,
        next_timestamp(),
    );

    attacker.send(
        &node2,
        &Message::Push {
            records: vec![forged_record.clone()],
        },
    );
    attacker.push_and_wait(&node1, vec![forged_record]).await;

    let assigned_node = node2.id();
    for node in [&node1, &node2] {
        node.wait_until("the assigned node's status wins", move |core| {
            let task = core
                .query()
                .tasks()
                .into_iter()
                .find(|t| t.task.id == task)
                .expect("the task is still assigned");
            task.status.is_some_and(|status| {
                status.node == assigned_node && status.phase == TaskPhase::Running
            })
        })
        .await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn node_rejects_or_overwrites_records_forged_in_its_name() {
    let dir = tempfile::tempdir().unwrap();
    let (node1, node2, mut attacker) = start_pair_and_attacker(dir.path()).await;
    let id = node2.id();
    let description = node2
        .query(move |core| core.query().node(id).unwrap().description.unwrap())
        .await;
    let forged_description = peer_model::nodes::NodeDescription {
        hostname: "elsewhere".into(),
        ..description.clone()
    };
    let forged = |log: LogId, number: u32| Record {
        key: Key::NodeDescription(id),
        value: Some(Value::NodeDescription(forged_description.clone())),
        stamp: Stamp {
            term: Term::ZERO,
            hlc: next_timestamp(),
            author: id,
        },
        seq: log.seq(number),
        extension: None,
    };

    // Forge a record in the log of the node's current generation. The node is the only writer of
    // that log, so it rejects the record.
    let version_vector = attacker.fetch_version_vector(&node2).await;
    let (log, last) = version_vector
        .into_iter()
        .find(|(log, _)| log.author == id)
        .expect("the node has a log");
    attacker.send(
        &node2,
        &Message::Push {
            records: vec![forged(log, last + 1)],
        },
    );

    let base = VersionVector::from([(log, last)]);
    let up_to = VersionVector::from([(log, u32::MAX)]);
    let records = vec![forged(log, last + 1)];
    attacker.send(
        &node2,
        &Message::Delta {
            nonce: 0,
            scope: Scope::All,
            base,
            records,
            up_to,
            has_more: false,
        },
    );

    attacker.push_and_wait(&node2, Vec::new()).await;
    assert_eq!(
        node2
            .query(move |core| core.query().node(id).unwrap().description)
            .await,
        Some(description.clone())
    );

    // The forged record must not affect the sequence numbers of the node's own writes.
    assert_own_write_replicates(&node2, &node1).await;

    // Forge a record in the log of another generation. The node cannot rule out that this
    // generation existed, so it overwrites the record with its real description.
    let other_log = LogId {
        author: id,
        generation: log.generation.wrapping_add(1),
    };
    for node in [&node1, &node2] {
        attacker.send(
            node,
            &Message::Push {
                records: vec![forged(other_log, 1)],
            },
        );
    }
    attacker.push_and_wait(&node1, Vec::new()).await;
    for node in [&node1, &node2] {
        let description = description.clone();
        node.wait_until("the node's real description wins", move |core| {
            core.query().node(id).unwrap().description.as_ref() == Some(&description)
        })
        .await;
    }
}

/// The attacker claims that the receiver has another node's log up to the maximum sequence number.
/// This known attack makes the receiver ignore that node's writes. It must have no other effect,
/// and it must end when that node restarts and begins a new log.
#[tokio::test(flavor = "multi_thread")]
async fn forged_version_vector_has_no_effect_after_author_restarts() {
    let dir = tempfile::tempdir().unwrap();
    let (node1, node2, mut attacker) = start_pair_and_attacker(dir.path()).await;
    let id = node2.id();
    let version_vector = attacker.fetch_version_vector(&node1).await;
    let (log, last) = version_vector
        .into_iter()
        .find(|(log, _)| log.author == id)
        .expect("the node has a log");

    for base in [last, u32::MAX, u32::MAX] {
        let base = VersionVector::from([(log, base)]);
        let up_to = VersionVector::from([(log, u32::MAX)]);
        let claim = Message::Delta {
            nonce: 0,
            scope: Scope::All,
            base,
            records: Vec::new(),
            up_to,
            has_more: false,
        };
        attacker.send(&node1, &claim);
        attacker.push_and_wait(&node1, Vec::new()).await;
    }

    let node2 = node2.restart().await;
    assert_own_write_replicates(&node2, &node1).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn node_refutes_false_down_report() {
    let dir = tempfile::tempdir().unwrap();
    let (node1, node2, mut attacker) = start_pair_and_attacker(dir.path()).await;
    create_running_service(&node1, 4).await;
    let (task, _) = task_of(&node2).await;
    let id = node2.id();
    let entry = node1
        .query(move |core| {
            core.query()
                .member_table()
                .into_iter()
                .find(|m| m.node == id)
                .unwrap()
        })
        .await;

    for increment in 0..20 {
        let down_entry = MemberEntry {
            state: MemberState::Down,
            incarnation: entry.incarnation + increment,
            ..entry.clone()
        };
        attacker.send(
            &node1,
            &Message::Members {
                members: vec![down_entry],
                reply_requested: false,
            },
        );
    }
    attacker.push_and_wait(&node1, Vec::new()).await;

    node1
        .wait_until("the node that was reported down is alive", move |core| {
            core.query()
                .node(id)
                .is_some_and(|node| node.liveness == Liveness::Alive)
        })
        .await;
    node1
        .wait_until("the task is still assigned to the same node", move |core| {
            core.query()
                .tasks()
                .into_iter()
                .any(|t| t.task.id == task && t.task.node == Some(id) && t.task.desired.is_live())
        })
        .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn ballot_forged_for_another_node_is_ignored() {
    let dir = tempfile::tempdir().unwrap();
    let (node1, node2, mut attacker) = start_pair_and_attacker(dir.path()).await;
    let leader = node1.query(|core| core.query().cluster().leader).await;
    let voter_set = node1
        .query(|core| core.inspect().lease().voter_set().clone())
        .await;

    let last = node1.query(|core| core.inspect().log().last()).await;

    for node in [&node1, &node2] {
        let ballot = Term {
            round: 1 << 40,
            node: node2.id(),
        };
        for message in [
            LeaseMessage::Prepare {
                ballot,
                last,
                voter_set: voter_set.clone(),
            },
            LeaseMessage::Propose {
                ballot,
                seq: 1,
                voter_set: voter_set.clone(),
            },
            LeaseMessage::Release {
                ballot: leader.unwrap().1,
            },
        ] {
            attacker.send(node, &Message::Lease(message));
        }
    }

    attacker.push_and_wait(&node1, Vec::new()).await;
    attacker.push_and_wait(&node2, Vec::new()).await;
    assert_eq!(
        node1.query(|core| core.query().cluster().leader).await,
        leader
    );
    assert_eq!(
        node1
            .query(|core| core.inspect().lease().voter_set().clone())
            .await,
        voter_set
    );
}
