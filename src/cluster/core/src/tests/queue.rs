//! Tests of the queue of requests that wait for a quorum.

use super::{ME, SPEC, SingleNode, set_voters};
use crate::Core;
use crate::state::io::{
    Boot, Effect, Event, Fingerprint, QueueError, Reply, Request, RequestError, RequestId,
    RequestOptions, Ticket,
};
use peer_api_types::QueueState;
use peer_model::ids::{CommandId, NodeId};
use peer_model::limits::{MAX_QUEUED_REQUESTS, QUEUE_LIFETIME};
use std::collections::BTreeMap;
use std::time::Duration;

type Disk = BTreeMap<Vec<u8>, Vec<u8>>;

const REQUEST: RequestId = RequestId(1);
const TICK: Duration = Duration::from_millis(100);
/// The number of ticks after which a wait fails.
const MAX_TICKS: usize = 600;

fn node_without_quorum() -> SingleNode {
    let mut node = SingleNode::new_leader();
    lose_quorum(&mut node);
    node
}

fn lose_quorum(node: &mut SingleNode) {
    let voters = [ME, NodeId::from_u128(2), NodeId::from_u128(3)];
    set_voters(node, &voters, 1);
    node.advance(Duration::from_secs(5));
}

fn create(name: &str) -> Request {
    Request::CreateService {
        spec_json: SPEC.replace("web", name),
        auth: Some("registry password".to_owned()),
        existing_volumes: Vec::new(),
    }
}

fn command(number: usize) -> CommandId {
    CommandId::from_u128(number as u128)
}

fn queued(number: usize) -> Reply {
    Err(RequestError::Queued {
        command: command(number),
    })
}

fn run_until(node: &mut SingleNode, condition: impl Fn(&SingleNode) -> bool) {
    for _ in 0..MAX_TICKS {
        if condition(node) {
            return;
        }
        node.advance(TICK);
    }
    panic!("timed out: {:?}", node.core.query().queued_requests());
}

fn start(node: &mut SingleNode, request: Request, options: RequestOptions) {
    node.replies.clear();
    node.handle(Event::Request {
        id: REQUEST,
        request,
        options,
    });
}

fn send(node: &mut SingleNode, request: Request, options: RequestOptions) -> Reply {
    start(node, request, options);
    run_until(node, |node| !node.replies.is_empty());
    node.replies.remove(0).1
}

fn queueable(number: usize, since: Option<u64>) -> RequestOptions {
    let command = command(number);
    RequestOptions {
        ticket: Some(Ticket { command, since }),
        queue: true,
        ..RequestOptions::default()
    }
}

fn enqueue(node: &mut SingleNode, number: usize, request: Request) -> Reply {
    send(node, request, queueable(number, None))
}

fn remove(node: &mut SingleNode, number: usize) -> Reply {
    let request = Request::RemoveQueued(command(number));
    send(node, request, RequestOptions::default())
}

/// Restores the quorum, and waits until every queued request has an outcome.
fn recover(node: &mut SingleNode) {
    send(node, Request::Recover, RequestOptions::default()).unwrap();
    run_until(node, |node| !node.core.requests.queue.has_open_requests());
}

/// Boots from `disk` without draining the effects, with which a sole voter would at once continue
/// the replay.
fn restart_from(node: &mut SingleNode, disk: Disk) {
    let boot = Boot {
        boot_id: node.mono.0,
        durable: disk.clone(),
        first_boot: None,
        ..SingleNode::boot_config()
    };
    node.core = Core::boot(boot, node.now()).unwrap();
    node.disk = disk;
}

fn restart(node: &mut SingleNode) {
    let disk = node.disk.clone();
    restart_from(node, disk);
    node.drain();
}

fn states(node: &SingleNode) -> Vec<QueueState> {
    let requests = node.core.query().queued_requests();
    requests.into_iter().map(|request| request.state).collect()
}

fn service_count(node: &SingleNode) -> usize {
    node.core.cluster.store.services().count()
}

/// Restores the quorum, and returns the disk after each write until the queue has no open request.
fn disks_during_replay(node: &mut SingleNode) -> Vec<Disk> {
    start(node, Request::Recover, RequestOptions::default());

    let mut disks = Vec::new();
    for _ in 0..MAX_TICKS {
        node.mono = node.mono + TICK;
        node.core.handle(Event::Wake, node.now());

        while let Some(effect) = node.core.poll_effect() {
            let Effect::Persist { id, writes, .. } = effect else {
                continue;
            };
            for (key, value) in writes {
                match value {
                    Some(value) => node.disk.insert(key, value),
                    None => node.disk.remove(&key),
                };
            }
            disks.push(node.disk.clone());
            node.core.handle(Event::Persisted(id), node.now());
        }

        if !node.core.requests.queue.has_open_requests() {
            return disks;
        }
    }
    panic!("the replay did not end");
}

#[test]
fn queueable_request_with_quorum_is_applied_at_once() {
    let mut node = SingleNode::new_leader();

    enqueue(&mut node, 1, create("web")).unwrap();

    assert_eq!(service_count(&node), 1);
    assert_eq!(states(&node), []);
}

#[test]
fn queued_requests_survive_restart_and_replay_in_order() {
    let mut node = node_without_quorum();
    let publishing = |name: &str| Request::CreateService {
        spec_json: SPEC.replace("web", name).replacen(
            '{',
            r#"{"EndpointSpec": {"Ports": [{"TargetPort": 1, "PublishedPort": 80}]}, "#,
            1,
        ),
        auth: None,
        existing_volumes: Vec::new(),
    };
    assert_eq!(enqueue(&mut node, 2, publishing("first")), queued(2));
    assert_eq!(enqueue(&mut node, 1, publishing("second")), queued(1));
    assert_eq!(service_count(&node), 0);

    restart(&mut node);
    recover(&mut node);
    restart(&mut node);

    assert_eq!(states(&node), [QueueState::Applied, QueueState::Refused]);
    let refused = node.core.query().queued_requests().remove(1);
    assert_eq!(refused.object, "second");
    assert!(refused.error.unwrap().contains("already in use"));
    assert_eq!(service_count(&node), 1);
}

#[test]
fn queued_request_is_sealed_and_durable_before_reply() {
    let mut node = node_without_quorum();
    assert_eq!(enqueue(&mut node, 1, create("a")), queued(1));
    for value in node.disk.values() {
        assert!(!String::from_utf8_lossy(value).contains("registry password"));
    }

    node.auto_persist = false;
    start(&mut node, create("b"), queueable(2, None));
    assert_eq!(node.replies, []);

    node.complete_writes();
    assert_eq!(node.replies, [(REQUEST, queued(2))]);
}

#[test]
fn crash_at_any_write_of_replay_applies_request_once() {
    let mut node = node_without_quorum();
    assert_eq!(enqueue(&mut node, 1, create("web")), queued(1));

    let mut crashes_after_sending = 0;
    for disk in disks_during_replay(&mut node) {
        restart_from(&mut node, disk);
        if states(&node) == [QueueState::Sent] {
            crashes_after_sending += 1;
            let error = QueueError::AlreadySent(command(1));
            assert_eq!(remove(&mut node, 1), Err(error.into()));
        }

        // A second creation would be refused, because the name is taken.
        recover(&mut node);
        assert_eq!(states(&node), [QueueState::Applied]);
        assert_eq!(service_count(&node), 1);
    }

    assert!(crashes_after_sending > 0);
}

#[test]
fn expired_and_cancelled_requests_never_apply() {
    let mut node = node_without_quorum();
    assert_eq!(enqueue(&mut node, 1, create("a")), queued(1));
    assert_eq!(enqueue(&mut node, 2, create("b")), queued(2));
    assert_eq!(remove(&mut node, 2).unwrap().warnings, []);

    node.advance(QUEUE_LIFETIME);
    restart(&mut node);
    recover(&mut node);

    assert_eq!(states(&node), [QueueState::Expired]);
    assert_eq!(service_count(&node), 0);
}

#[test]
fn second_request_for_object_is_refused_but_retry_is_not() {
    let mut node = node_without_quorum();
    assert_eq!(enqueue(&mut node, 1, create("web")), queued(1));

    let retry = send(&mut node, create("web"), queueable(1, Some(0)));
    let second = enqueue(&mut node, 2, create("web"));

    let error = QueueError::ObjectQueued {
        name: "web".to_owned(),
        command: command(1),
    };
    assert_eq!(retry, queued(1));
    assert_eq!(second, Err(error.into()));
    assert_eq!(states(&node), [QueueState::Waiting]);
}

#[test]
fn changes_of_nodes_tokens_and_keys_are_not_queued() {
    let mut node = node_without_quorum();

    for request in [
        Request::Leave,
        Request::RotateTokens,
        Request::RotateClusterKey,
    ] {
        let reply = enqueue(&mut node, 1, request);
        assert_eq!(reply, Err(QueueError::NotQueueable.into()));
    }
}

#[test]
fn full_queue_refuses_requests_until_some_have_an_outcome() {
    let mut node = node_without_quorum();
    for number in 0..MAX_QUEUED_REQUESTS {
        let request = create(&format!("service{number}"));
        assert_eq!(enqueue(&mut node, number, request), queued(number));
    }
    let reply = enqueue(&mut node, 1_000, create("web"));
    assert_eq!(reply, Err(QueueError::Full.into()));

    node.advance(QUEUE_LIFETIME);

    assert_eq!(enqueue(&mut node, 1_000, create("web")), queued(1_000));
    assert_eq!(states(&node).len(), MAX_QUEUED_REQUESTS);
}

/// Returns the options of a request with the id 1 and the given digests.
fn fingerprinted(route: u8, content: Option<u8>) -> RequestOptions {
    let fingerprint = Fingerprint {
        route: [route; 16],
        content: content.map(|byte| [byte; 16]),
    };
    RequestOptions {
        fingerprint: Some(fingerprint),
        ..queueable(1, None)
    }
}

#[test]
fn id_of_applied_or_queued_request_is_refused_for_another_request() {
    for mut node in [SingleNode::new_leader(), node_without_quorum()] {
        let first = send(&mut node, create("web"), fingerprinted(1, Some(1)));
        assert!(first.is_ok() || first == queued(1), "{first:?}");

        for other in [fingerprinted(2, None), fingerprinted(1, Some(2))] {
            let stored = node
                .core
                .query()
                .reply_to_retry(command(1), other.fingerprint);
            assert_eq!(stored, Some(Err(RequestError::RequestIdReused)));
            assert_eq!(Some(send(&mut node, create("api"), other)), stored);
        }
        for retry in [fingerprinted(1, None), fingerprinted(1, Some(1))] {
            assert_eq!(send(&mut node, create("web"), retry), first);
        }

        recover(&mut node);
        assert_eq!(service_count(&node), 1);
    }
}

#[test]
fn retry_of_applied_request_without_quorum_gets_its_result() {
    let mut node = SingleNode::new_leader();
    let receipt = enqueue(&mut node, 1, create("web")).unwrap();
    lose_quorum(&mut node);

    let retry = send(&mut node, create("web"), queueable(1, Some(0)));

    assert_eq!(retry.unwrap().id, receipt.id);
}
