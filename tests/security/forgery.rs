//! Tests with a malicious member that forges certificates, records and messages of other nodes.
//! Each test covers one forgery from the threat model.

use crate::harness::{Running, pair, without_a_core};
use crate::net_support::{DEADLINE, Node, Rogue, closed};
use peer_core::io::Request;
use peer_identity::{Identity, NodeName, certs};
use peer_model::ids::{NodeId, TaskId};
use peer_model::limits::MAX_MESSAGE_BYTES;
use peer_model::node::{Availability, Liveness, NodePolicy};
use peer_model::record::{Hlc, Key, Log, Record, Stamp, Term, Value};
use peer_model::task::{Desired, TaskPhase, TaskStatus};
use peer_model::wire::codec;
use peer_model::wire::message::{Digest, LeaseMessage, MemberEntry, MemberState, Message, Scope};
use peer_transport::NetEvent;
use quinn::ConnectionError;
use std::collections::BTreeMap;
use std::path::Path;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;
use tokio::time::{Instant, timeout};

/// A member with a valid identity and transport but no core, so it can violate the protocol.
struct Liar {
    node: Node,
    /// The generation of the log that this member writes to.
    life: u32,
    /// The number of records written to that log.
    wrote: u32,
}

async fn a_pair_and_a_liar(dir: &Path) -> (Running, Running, Liar) {
    let (one, two) = pair(dir).await;
    let identity = one.joined_with(&one.token().await).await.unwrap().identity;
    (one, two, Liar { node: without_a_core(identity), life: 1, wrote: 0 })
}

impl Liar {
    fn id(&self) -> NodeId {
        self.node.id()
    }

    fn tell(&self, to: &Running, message: &Message) {
        self.node.net.send(to.id(), to.agent.addr, codec::encode(message), false);
    }

    /// Builds a record that this member authors, with the next sequence number of its log.
    fn own(&mut self, key: Key, value: Value, term: Term, hlc: Hlc) -> Record {
        self.wrote += 1;
        let log = Log { author: self.id(), life: self.life };
        Record { key, value: Some(value), stamp: Stamp { term, hlc, author: self.id() }, seq: log.seq(self.wrote) }
    }

    /// Fetches the version vector of `from`, which any member may request. The attacker first
    /// announces itself as a member, so that the node has an address for the response.
    async fn learn(&mut self, from: &Running) -> Digest {
        let (node, addr) = (self.id(), self.node.addr);
        let me = MemberEntry { node, addr, bump: 1, incarnation: 0, state: MemberState::Alive };
        let deadline = Instant::now() + DEADLINE;
        while Instant::now() < deadline {
            self.tell(from, &Message::Members { members: vec![me.clone()], reply: false });
            self.tell(from, &Message::Ask { nonce: 7, scope: Scope::All, digest: Digest::new(), in_return: true });
            // The request may arrive before the announcement, so the outer loop retries.
            while let Ok(Some(event)) = timeout(Duration::from_millis(300), self.node.events.recv()).await {
                let NetEvent::Message { bytes, .. } = event else { continue };
                if let Ok(Message::Delta { nonce: 7, upto, more: false, .. }) = codec::decode(&bytes, MAX_MESSAGE_BYTES)
                {
                    return upto;
                }
            }
        }
        panic!("timed out waiting for the anti-entropy response");
    }

    /// Pushes `forged_records` and a valid marker record in one message, then waits until the
    /// marker is applied. At that point the node has processed all records of the message.
    async fn is_heard(&mut self, by: &Running, lies: Vec<Record>) {
        let (id, label) = (self.id(), format!("{}", self.life));
        let labels = BTreeMap::from([("marker".to_owned(), label.clone())]);
        let policy = NodePolicy { labels, ..NodePolicy::new(id) };
        let harmless = self.own(Key::NodePolicy(id), Value::NodePolicy(policy), Term::ZERO, later());
        let records = lies.into_iter().chain([harmless]).collect();
        self.tell(by, &Message::Push { records });
        by.until("the marker record is applied", move |core| {
            core.node(id).is_some_and(|node| node.policy.labels.get("marker") == Some(&label))
        })
        .await;
        (self.life, self.wrote) = (self.life + 1, 0);
    }
}

/// Returns a timestamp that is later than all earlier writes in these tests, but within the allowed
/// clock skew.
fn later() -> Hlc {
    static TOLD: AtomicU64 = AtomicU64::new(0);
    let now = peer_runtime::clock::wall();
    let minutes = TOLD.fetch_add(1, Ordering::Relaxed);
    Hlc::new(peer_model::time::Wall(now.0 + (60 + minutes) * 60 * 1_000), 0)
}

async fn service(on: &Running, replicas: u32) {
    let spec = serde_json::json!({
        "Name": "web",
        "TaskTemplate": {"ContainerSpec": {"Image": "demo/greeter:1"}},
        "Mode": {"Replicated": {"Replicas": replicas}},
    });
    on.request(Request::CreateService { spec_json: spec.to_string(), auth: None }).await.unwrap();
    on.until("all tasks run", move |core| {
        let running = |t: &peer_core::view::TaskView| t.status.as_ref().is_some_and(|s| s.phase == TaskPhase::Running);
        core.tasks().iter().filter(|t| running(t)).count() == replicas as usize
    })
    .await;
}

async fn task_of(node: &Running) -> (TaskId, TaskStatus) {
    let id = node.id();
    node.ask(move |core| {
        let task = core.tasks().into_iter().find(|t| t.task.node == Some(id)).expect("the node has a task");
        (task.task.id, task.status.expect("the task has a status"))
    })
    .await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_certificate_made_with_the_cas_key_under_anothers_id_is_refused() {
    let dir = tempfile::tempdir().unwrap();
    let (one, two, liar) = a_pair_and_a_liar(dir.path()).await;
    // Like every member, the attacker has the CA key.
    let identity: &Identity = &liar.node.identity;
    let ca_key = rcgen::KeyPair::from_pem(&identity.pem().ca_key).unwrap();
    let issuer = rcgen::Issuer::from_ca_cert_pem(&identity.pem().ca, ca_key).unwrap();
    let key = certs::new_key().unwrap();
    let mint = |node| {
        let name = NodeName { node, cluster: identity.cluster() };
        let cert = certs::issue(name, &key, &issuer, peer_runtime::clock::wall()).unwrap();
        let pem = |text: &str| rustls_pki_types::pem::PemObject::from_pem_slice(text.as_bytes()).unwrap();
        let chain = vec![pem(&cert), identity.ca().clone()];
        let key = rustls_pki_types::PrivateKeyDer::try_from(key.serialize_der()).unwrap();
        Rogue::showing(Some((chain, key)), b"peer/1")
    };
    let error = match mint(two.id()).call(one.id(), one.agent.addr).await {
        Ok(conn) => closed(&conn).await,
        Err(error) => error,
    };
    match error {
        ConnectionError::ConnectionClosed(close) => {
            let why = String::from_utf8_lossy(&close.reason).into_owned();
            assert!(why.contains("does not match its key"), "{why}");
        }
        other => panic!("{other:?}"),
    }
    // Issuing a certificate is not the problem: it is accepted if its node id is derived from its
    // own key.
    let own = certs::node_of_key(&rcgen::PublicKeyData::subject_public_key_info(&key));
    let conn = mint(own).call(one.id(), one.agent.addr).await.unwrap();
    timeout(DEADLINE, conn.accept_uni()).await.expect("timed out waiting for the hello stream").unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn under_ones_own_name_nothing_can_be_said_that_is_anothers_to_say() {
    let dir = tempfile::tempdir().unwrap();
    let (one, two, mut liar) = a_pair_and_a_liar(dir.path()).await;
    service(&one, 4).await;
    let id = two.id();
    let fact = one.ask(move |core| core.node(id).unwrap().fact.unwrap()).await;
    let (task, status) = task_of(&two).await;
    let record = one.ask(move |core| core.tasks().into_iter().find(|t| t.task.id == task).unwrap().task).await;
    let term = one.ask(|core| core.cluster().holder.unwrap().1).await;
    let refused = one.ask(|core| core.cluster().refused_records).await;

    let false_fact = peer_model::node::NodeFact { hostname: "elsewhere".into(), nano_cpus: 1, ..fact.clone() };
    let failed = TaskStatus { phase: TaskPhase::Failed, error: "forged".into(), ..status.clone() };
    let stopped = peer_model::task::Task { desired: Desired::Shutdown, ..record.clone() };
    let lies = vec![
        liar.own(Key::NodeFact(id), Value::NodeFact(false_fact), Term::ZERO, later()),
        liar.own(Key::TaskStatus(task), Value::TaskStatus(failed), Term::ZERO, later()),
        // Forge the assignment once with the leader's term and once without a term.
        liar.own(Key::Task(task), Value::Task(stopped.clone()), term, later()),
        liar.own(Key::Task(task), Value::Task(stopped), Term::ZERO, later()),
    ];
    liar.is_heard(&one, lies).await;
    let after = one.ask(|core| core.cluster().refused_records).await;
    assert_eq!(after - refused, 4, "every forged record must be counted as rejected");
    assert_eq!(one.ask(move |core| core.node(id).unwrap().fact).await, Some(fact));
    let now = one.ask(move |core| core.tasks().into_iter().find(|t| t.task.id == task).unwrap()).await;
    assert_eq!((now.task, now.status), (record, Some(status)));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_word_about_anothers_task_is_corrected_by_the_node_that_has_it() {
    let dir = tempfile::tempdir().unwrap();
    let (one, two, mut liar) = a_pair_and_a_liar(dir.path()).await;
    service(&one, 4).await;
    let (task, status) = task_of(&two).await;
    // The status claims that the task runs on the attacker's node.
    let own = TaskStatus { node: liar.id(), phase: TaskPhase::Failed, error: "forged".into(), ..status.clone() };
    let lie = liar.own(Key::TaskStatus(task), Value::TaskStatus(own), Term::ZERO, later());
    liar.tell(&two, &Message::Push { records: vec![lie.clone()] });
    liar.is_heard(&one, vec![lie]).await;
    let here = two.id();
    for node in [&one, &two] {
        node.until("the assigned node's status wins", move |core| {
            let task = core.tasks().into_iter().find(|t| t.task.id == task).expect("the task is still assigned");
            task.status.is_some_and(|status| status.node == here && status.phase == TaskPhase::Running)
        })
        .await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn what_is_made_up_in_a_nodes_name_it_refuses_itself_or_outdoes() {
    let dir = tempfile::tempdir().unwrap();
    let (one, two, mut liar) = a_pair_and_a_liar(dir.path()).await;
    let id = two.id();
    let fact = two.ask(move |core| core.node(id).unwrap().fact.unwrap()).await;
    let false_fact = peer_model::node::NodeFact { hostname: "elsewhere".into(), ..fact.clone() };
    let forged = |log: Log, number: u32| Record {
        key: Key::NodeFact(id),
        value: Some(Value::NodeFact(false_fact.clone())),
        stamp: Stamp { term: Term::ZERO, hlc: later(), author: id },
        seq: log.seq(number),
    };
    // Forge a record in the log of the node's current generation. The node is the only writer of
    // that log, so it rejects the record.
    let held = liar.learn(&two).await;
    let (log, last) = held.into_iter().find(|(log, _)| log.author == id).expect("the node has a log");
    liar.tell(&two, &Message::Push { records: vec![forged(log, last + 1)] });
    let (base, upto) = (Digest::from([(log, last)]), Digest::from([(log, u32::MAX)]));
    let records = vec![forged(log, last + 1)];
    liar.tell(&two, &Message::Delta { nonce: 0, scope: Scope::All, base, records, upto, more: false });
    liar.is_heard(&two, Vec::new()).await;
    assert_eq!(two.ask(move |core| core.node(id).unwrap().fact).await, Some(fact.clone()));
    // The forged record must not affect the sequence numbers of the node's own writes.
    let update = Request::UpdateNode { id, version: None, availability: Some(Availability::Pause), labels: None };
    let warnings = two.request(update).await.unwrap().warnings;
    assert!(warnings.is_empty(), "{warnings:?}");
    one.until("the other node has the write", move |core| {
        core.node(id).unwrap().policy.availability == Availability::Pause
    })
    .await;
    // Forge a record in the log of another generation. The node cannot rule out that this
    // generation existed, so it overwrites the record with its real description.
    let earlier = Log { author: id, life: log.life.wrapping_add(1) };
    for node in [&one, &two] {
        liar.tell(node, &Message::Push { records: vec![forged(earlier, 1)] });
    }
    liar.is_heard(&one, Vec::new()).await;
    for node in [&one, &two] {
        let fact = fact.clone();
        node.until("the node's real description wins", move |core| core.node(id).unwrap().fact.as_ref() == Some(&fact))
            .await;
    }
}

/// The attacker claims that the receiver has another node's log up to the maximum sequence number.
/// This known attack makes the receiver ignore that node's writes. It must have no other effect,
/// and it must end when that node restarts and begins a new log.
#[tokio::test(flavor = "multi_thread")]
async fn a_claim_beyond_all_bounds_ends_with_the_life_that_it_is_about() {
    let dir = tempfile::tempdir().unwrap();
    let (one, two, mut liar) = a_pair_and_a_liar(dir.path()).await;
    let id = two.id();
    let held = liar.learn(&one).await;
    let (log, last) = held.into_iter().find(|(log, _)| log.author == id).expect("the node has a log");
    for base in [last, u32::MAX, u32::MAX] {
        let (base, upto) = (Digest::from([(log, base)]), Digest::from([(log, u32::MAX)]));
        let claim = Message::Delta { nonce: 0, scope: Scope::All, base, records: Vec::new(), upto, more: false };
        liar.tell(&one, &claim);
        liar.is_heard(&one, Vec::new()).await;
    }
    let two = two.again().await;
    let update = Request::UpdateNode { id, version: None, availability: Some(Availability::Pause), labels: None };
    two.request(update).await.unwrap();
    one.until("the other node has the write", move |core| {
        core.node(id).unwrap().policy.availability == Availability::Pause
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn who_is_said_to_be_dead_says_that_he_lives() {
    let dir = tempfile::tempdir().unwrap();
    let (one, two, mut liar) = a_pair_and_a_liar(dir.path()).await;
    service(&one, 4).await;
    let (task, _) = task_of(&two).await;
    let id = two.id();
    let entry = one.ask(move |core| core.member_table().into_iter().find(|m| m.node == id).unwrap()).await;
    for bump in 0..20 {
        let dead = MemberEntry { state: MemberState::Down, incarnation: entry.incarnation + bump, ..entry.clone() };
        liar.tell(&one, &Message::Members { members: vec![dead], reply: false });
    }
    liar.is_heard(&one, Vec::new()).await;
    one.until("the node that was reported down is alive", move |core| {
        core.node(id).is_some_and(|node| node.liveness == Liveness::Alive)
    })
    .await;
    one.until("the task is still assigned to the same node", move |core| {
        core.tasks().into_iter().any(|t| t.task.id == task && t.task.node == Some(id) && t.task.desired.is_live())
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_ballot_in_anothers_name_is_no_ballot() {
    let dir = tempfile::tempdir().unwrap();
    let (one, two, mut liar) = a_pair_and_a_liar(dir.path()).await;
    let holder = one.ask(|core| core.cluster().holder).await;
    let electorate = one.ask(|core| core.electorate().clone()).await;
    for node in [&one, &two] {
        let ballot = Term { round: 1 << 40, node: two.id() };
        for message in [
            LeaseMessage::Prepare { ballot, electorate: electorate.clone() },
            LeaseMessage::Propose { ballot, seq: 1, electorate: electorate.clone() },
            LeaseMessage::Release { ballot: holder.unwrap().1 },
        ] {
            liar.tell(node, &Message::Lease(message));
        }
    }
    liar.is_heard(&one, Vec::new()).await;
    liar.is_heard(&two, Vec::new()).await;
    assert_eq!(one.ask(|core| core.cluster().holder).await, holder);
    assert_eq!(one.ask(|core| core.electorate().clone()).await, electorate);
}
