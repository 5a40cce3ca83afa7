//! Tests with a hostile worker, and of promotion and demotion.

use crate::support::agent::{RunningAgent, start, start_members};
use crate::support::agent_process::AgentProcess;
use crate::support::cli::{CliCommand, wait_for_output};
use crate::support::net::Node;
use crate::support::wait_until;
use peer_core::io::Request;
use peer_io_util::clock::wall;
use peer_model::command_log::{LeaderTerm, LogPosition};
use peer_model::ids::{NodeId, TaskId};
use peer_model::nodes::{Liveness, NodeDescription, NodeSpec};
use peer_model::record::{Hlc, Key, LogId, Record, Stamp, Term, Value};
use peer_model::tasks::{Task, TaskPhase, TaskStatus};
use peer_model::trust::{Admission, Role};
use peer_model::voter_set::{Epoch, VoterSet, VoterSetId};
use peer_model::wire::codec;
use peer_model::wire::message::{
    LeaseMessage, MemberEntry, MemberState, Message, Scope, VersionVector,
};
use serde_json::json;
use std::path::Path;

/// A worker with a valid identity and transport but no core, so it can violate the protocol.
struct HostileWorker {
    node: Node,
    /// The last log that it has used.
    generation: u32,
}

/// Starts two full nodes, a correct worker and a hostile one.
async fn start_with_hostile_worker(dir: &Path) -> ([RunningAgent; 3], HostileWorker) {
    let [node1, node2] = start_members(dir).await;
    let worker = start(dir, 3, Some(node1.join_target_as(Role::Worker).await)).await;
    let node = node1.start_hostile(Role::Worker).await;

    let agents = [node1, node2, worker];
    let id = node.id();
    for agent in &agents {
        let is_ready = move |core: &peer_core::Core| {
            let alive = core
                .query()
                .nodes()
                .iter()
                .filter(|node| node.liveness == Liveness::Alive)
                .count();
            core.query().role(id) == Role::Worker && alive == 3
        };
        agent.wait_until("all nodes are known", is_ready).await;
    }

    (
        agents,
        HostileWorker {
            node,
            generation: 0,
        },
    )
}

impl HostileWorker {
    fn send(&self, to: &RunningAgent, message: &Message) {
        self.node
            .net
            .send(to.id(), to.agent.addr, codec::encode(message), false);
    }

    /// Builds the first record of a new log of `author`, so that no other record can block it.
    fn forge(&mut self, author: NodeId, term: Term, key: Key, value: Option<Value>) -> Record {
        self.generation += 1;
        let stamp = Stamp {
            term,
            hlc: Hlc::new(wall(), u16::MAX),
            author,
        };
        let seq = LogId {
            author,
            generation: self.generation,
        }
        .seq(1);
        Record {
            key,
            value,
            stamp,
            seq,
            extension: None,
        }
    }

    /// Builds a description of this worker, which it may write. Its boot id identifies it.
    async fn marker(&mut self, receiver: &RunningAgent) -> Record {
        let id = self.node.id();
        let other = receiver.id();
        let template = receiver
            .query(move |core| core.query().node(other)?.description)
            .await
            .unwrap();
        let signing_key = self.node.identity.roster_entry().key;
        let boot_id = u64::from(self.generation) + 1;
        let hostname = "hostile".to_owned();
        let addr = self.node.addr;
        let description = NodeDescription {
            id,
            hostname,
            addr,
            signing_key,
            boot_id,
            ..template
        };
        self.forge(
            id,
            Term::ZERO,
            Key::NodeDescription(id),
            Some(Value::NodeDescription(description)),
        )
    }

    /// Sends `messages` until the receiver has stored `marker`, which one of them contains.
    async fn deliver(&self, receiver: &RunningAgent, messages: &[Message], marker: &Record) {
        wait_until("the marker is stored", async || {
            for message in messages {
                self.send(receiver, message);
            }

            let marker = marker.clone();
            receiver
                .query(move |core| core.inspect().store().record(&marker.key) == Some(&marker))
                .await
        })
        .await;
    }

    /// Sends `messages` in several rounds. Streams are not ordered, but each round takes a round
    /// trip.
    async fn repeat(&mut self, receiver: &RunningAgent, messages: &[Message]) {
        for _ in 0..3 {
            let marker = self.marker(receiver).await;
            let push = Message::Push {
                records: vec![marker.clone()],
            };
            self.deliver(receiver, &[messages, &[push]].concat(), &marker)
                .await;
        }
    }
}

async fn start_task(agent: &RunningAgent, name: &str, constraint: &str) -> Task {
    let template = json!({
        "ContainerSpec": {"Image": "demo/greeter:1"},
        "Placement": {"Constraints": [constraint]},
    });
    let spec_json = json!({"Name": name, "TaskTemplate": template}).to_string();
    agent
        .commit(Request::CreateService {
            spec_json,
            auth: None,
            existing_volumes: Vec::new(),
        })
        .await;
    wait_until("the task is running", async || {
        let tasks = agent.query(|core| core.query().tasks()).await;
        tasks
            .into_iter()
            .find(|view| view.service_name == name && view.is_running())
            .map(|view| view.task)
            .ok_or("no running task")
    })
    .await
}

#[tokio::test]
async fn forged_and_relayed_records_are_refused() {
    let dir = tempfile::tempdir().unwrap();
    let (agents, mut hostile) = start_with_hostile_worker(dir.path()).await;
    let me = hostile.node.id();
    let leader = agents[0].id();
    let victim = agents[2].id();
    let task = start_task(&agents[0], "web", "node.hostname==node3").await;
    let admission = agents[0]
        .query(move |core| core.query().admission(me))
        .await
        .unwrap();
    let (_, term) = agents[0]
        .query(|core| core.query().cluster().leader)
        .await
        .unwrap();

    let own_term = Term {
        round: term.round + 1,
        node: me,
    };
    let stolen = Task {
        id: TaskId::from_u128(1),
        node: Some(me),
        is_provisional: true,
        is_canary: false,
        ..task.clone()
    };
    let failed = |task, node| {
        Some(Value::TaskStatus(TaskStatus {
            phase: TaskPhase::Failed,
            ..TaskStatus::new(task, node, wall())
        }))
    };
    let removal = |node| {
        Some(Value::NodeSpec(NodeSpec {
            removed: true,
            ..NodeSpec::new(node)
        }))
    };
    let labels = NodeSpec {
        labels: [("trusted".to_owned(), "yes".to_owned())].into(),
        ..NodeSpec::new(me)
    };

    let forged = [
        (me, own_term, Key::Task(task.id), None),
        (
            leader,
            term,
            Key::Task(stolen.id),
            Some(Value::Task(stolen.clone())),
        ),
        (
            me,
            Term::ZERO,
            Key::Task(stolen.id),
            Some(Value::Task(stolen.clone())),
        ),
        (
            me,
            Term::ZERO,
            Key::Admission(me),
            Some(Value::Admission(Admission {
                role: Role::Full,
                ..admission
            })),
        ),
        (
            me,
            Term::ZERO,
            Key::NodeSpec(me),
            Some(Value::NodeSpec(labels)),
        ),
        (me, Term::ZERO, Key::NodeSpec(leader), removal(leader)),
        (leader, Term::ZERO, Key::NodeSpec(victim), removal(victim)),
        (me, Term::ZERO, Key::NodeDescription(victim), None),
        (
            me,
            Term::ZERO,
            Key::TaskStatus(task.id),
            failed(task.id, me),
        ),
        (me, Term::ZERO, Key::TaskStatus(task.id), None),
        (
            me,
            Term::ZERO,
            Key::TaskStatus(stolen.id),
            failed(stolen.id, me),
        ),
        (
            victim,
            Term::ZERO,
            Key::TaskStatus(task.id),
            failed(task.id, victim),
        ),
    ];
    let forged = forged.map(|(author, term, key, value)| hostile.forge(author, term, key, value));

    for agent in &agents {
        let marker = hostile.marker(agent).await;
        let records = [&forged[..], std::slice::from_ref(&marker)].concat();
        hostile
            .deliver(agent, &[Message::Push { records }], &marker)
            .await;

        // A false version vector would make the receiver skip all further writes of the others.
        let marker = hostile.marker(agent).await;
        let records = [&forged[..], std::slice::from_ref(&marker)].concat();
        let known = agent
            .query(|core| core.inspect().store().version_vector().clone())
            .await;
        let mut up_to: VersionVector = known
            .into_keys()
            .filter(|log| log.author != me)
            .map(|log| (log, u32::MAX))
            .collect();
        up_to.extend(records.iter().map(Record::position));
        let base = up_to.keys().map(|log| (*log, 0)).collect();
        let delta = Message::Delta {
            nonce: 0,
            scope: Scope::All,
            base,
            records,
            up_to,
            has_more: false,
        };
        hostile.deliver(agent, &[delta], &marker).await;

        let (versions, refused) = agent
            .query(|core| {
                (
                    core.inspect().store().version_vector().clone(),
                    core.query().cluster().rejected_records,
                )
            })
            .await;
        assert!(
            forged
                .iter()
                .all(|record| !versions.contains_key(&record.position().0)),
            "{versions:?}"
        );
        assert!(versions.values().all(|number| *number < u32::MAX) && refused > 0);
        let (role, nodes) = agent
            .query(move |core| (core.query().role(me), core.query().nodes().len()))
            .await;
        assert_eq!((role, nodes), (Role::Worker, 4));
    }

    start_task(&agents[1], "later", "node.hostname==node3").await;
    let is_unchanged = move |core: &peer_core::Core| {
        core.query()
            .tasks_by_id([task.id])
            .iter()
            .any(|view| view.is_running())
    };
    assert!(agents[0].query(is_unchanged).await);
}

#[tokio::test]
async fn worker_cannot_vote_lead_or_change_members() {
    let dir = tempfile::tempdir().unwrap();
    let (agents, mut hostile) = start_with_hostile_worker(dir.path()).await;
    let me = hostile.node.id();
    let addr = hostile.node.addr;

    let ballot = Term {
        round: 1_000,
        node: me,
    };
    let voter_set = VoterSet {
        id: VoterSetId {
            epoch: Epoch {
                number: 5,
                node: me,
            },
            term: ballot,
            version: 0,
        },
        voters: [me].into(),
    };
    let last = LogPosition {
        term: LeaderTerm {
            epoch: voter_set.id.epoch,
            ballot,
        },
        index: 1_000,
    };
    let lease_messages = [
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
        LeaseMessage::StaleVoterSet { voter_set },
    ];
    let mut messages = Vec::from(lease_messages.map(Message::Lease));

    let invented = NodeId::from_u128(77);
    for state in [MemberState::Down, MemberState::Alive] {
        let lie = |node| MemberEntry {
            node,
            addr,
            generation: 1_000,
            incarnation: 0,
            state,
        };
        let members = agents
            .iter()
            .map(RunningAgent::id)
            .chain([invented])
            .map(lie)
            .collect();
        messages.push(Message::Members {
            members,
            reply_requested: false,
        });
    }

    for agent in &agents {
        hostile.repeat(agent, &messages).await;
    }

    for agent in &agents {
        let (cluster, table) = agent
            .query(|core| (core.query().cluster(), core.query().member_table()))
            .await;
        assert_eq!(
            (cluster.voters, cluster.voter_set_epoch),
            (vec![agents[0].id()], 0)
        );
        assert!(
            agent
                .query(|core| core.inspect().lease().promised().round)
                .await
                < ballot.round
        );
        let is_true = |entry: &MemberEntry| {
            entry.node != invented && entry.generation < 1_000 && entry.addr != addr
        };
        assert!(
            table.iter().filter(|entry| entry.node != me).all(is_true),
            "{table:?}"
        );
    }
    start_task(&agents[1], "web", "node.hostname==node3").await;
}

#[tokio::test]
async fn nodes_are_promoted_and_demoted() {
    let dir = tempfile::tempdir().unwrap();
    let node1 = AgentProcess::start(dir.path(), 1, "").await;
    node1.wait_for_ready_nodes(1).await;
    let join = format!(
        "--join {} --token {}",
        node1.join_addr().await,
        node1.worker_token().await
    );
    let node2 = AgentProcess::start(dir.path(), 2, &join).await;
    let node3 = AgentProcess::start(dir.path(), 3, &join).await;
    node1.wait_for_ready_nodes(3).await;

    let workers = "node ls --filter role=worker --format {{.Hostname}}{{.ManagerStatus}}";
    assert_eq!(node1.run(workers).await, "node2\nnode3\n");
    assert!(
        node1
            .peer("status")
            .run()
            .await
            .text()
            .contains("peer node promote")
    );
    assert_eq!(node1.get("/info").await["Swarm"]["Managers"], 1);
    assert_eq!(node2.get("/info").await["Swarm"]["ControlAvailable"], false);

    node1
        .peer("node demote node1")
        .run()
        .await
        .expect_error("attempting to demote the last manager of the swarm");
    node1
        .peer("leave --force")
        .run()
        .await
        .expect_error("last full node");
    node2
        .peer("node promote node2")
        .run()
        .await
        .expect_failure();

    let create = "service create --name web --replicas 2 --constraint node.role==manager \
                  --update-monitor 100ms --env A=b demo/greeter:1";
    node1.run(create).await;
    let running_on = "service ps web --filter desired-state=running --format {{.Node}}";
    assert_eq!(node1.run(running_on).await, "node1\nnode1\n");

    node1.run("node promote node2").await;
    wait_for_output(&mut node2.peer(workers), |output| output == "node3\n").await;

    node1.run("node demote node1").await;
    let leader = "node ls --filter role=manager --format {{.Hostname}}{{.ManagerStatus}}";
    wait_for_output(&mut node2.peer(leader), |output| output == "node2Leader\n").await;
    wait_for_output(&mut node2.peer(running_on), |output| {
        output == "node2\nnode2\n"
    })
    .await;

    node1.peer("service ls").run().await.expect_failure();
    node2.run("service update --env-add A=c web").await;

    node3.run("leave").await;
    wait_for_output(&mut node2.peer(workers), |output| output == "node1\n").await;
}
