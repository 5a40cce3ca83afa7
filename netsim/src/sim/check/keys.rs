//! Checks of workers, sealed values and the cluster key.
//!
//! - W1: a worker never votes or leads.
//! - W2: a worker never has a cluster key, and receives only the data keys of tasks that were
//!   assigned to it.
//! - K1: no secret, environment value, manifest or variable reaches a disk as plaintext. The only
//!   message with plaintext forwards a request to a full node. Every container gets the plaintext.
//! - K2: after convergence, every full node can open every sealed value.
//! - K3: after convergence, no removed or demoted node has had the current cluster key or has a
//!   grant of it.
//! - A3: a node receives the data key of a certificate only if it has been a full node, or has had
//!   the label `peer.tls=true`, since that certificate was stored.

use super::certificates::may_hold_keys;
use super::log::LogChecker;
use crate::invariants::Violation;
use crate::sim::context::Context;
use crate::sim::node::{Node, Nodes};
use crate::sim::spec::{PLAINTEXT_MARKER, is_secret_content};
use peer_core::Core;
use peer_core::inspect::{data_keys_in, promise_in};
use peer_core::io::Request;
use peer_crypto::data_key_id;
use peer_model::command_log::LogMessage;
use peer_model::engine::ContainerPlan;
use peer_model::ids::{NodeId, ObjectId};
use peer_model::limits::MAX_MESSAGE_BYTES;
use peer_model::record::{Key, Record, RevisionId, Value};
use peer_model::secrets::FileContent;
use peer_model::spec;
use peer_model::trust::Role;
use peer_model::trust::sealed::{DataKeyId, KeyId};
use peer_model::wire::codec;
use peer_model::wire::message::Message;
use std::collections::{BTreeMap, BTreeSet};

/// The history of the roles and the keys.
#[derive(Debug, Default)]
pub struct KeyChecker {
    /// The nodes that joined as workers, and that no operator has tried to promote.
    always_workers: BTreeSet<NodeId>,
    /// The nodes that an operator has tried to demote or to remove.
    pub departing: BTreeSet<NodeId>,
    /// Whether a worker has joined, or an operator has tried to change a role.
    has_workers: bool,
    /// Whether an operator has sent a value that must be sealed.
    has_plaintext: bool,
    /// The nodes that have had each cluster key in memory.
    holders: BTreeMap<KeyId, BTreeSet<NodeId>>,
    /// The revisions of all tasks that were ever assigned to each node.
    assigned: BTreeMap<NodeId, BTreeSet<RevisionId>>,
    /// The sealed values that each revision needs.
    revisions: BTreeMap<RevisionId, SealedValues>,
    /// The secret that each data key opens.
    secrets: BTreeMap<DataKeyId, ObjectId>,
    /// The index of the entry that stored the certificate which each data key opens.
    certificates: BTreeMap<DataKeyId, u64>,
}

/// The sealed values that the tasks of one revision need.
#[derive(Debug)]
struct SealedValues {
    /// The data key of the environment.
    env: Option<DataKeyId>,
    secrets: Vec<ObjectId>,
}

fn contains_plaintext(bytes: &[u8]) -> bool {
    let marker = PLAINTEXT_MARKER.as_bytes();
    bytes
        .windows(marker.len())
        .any(|window| window[0] == marker[0] && window == marker)
}

impl KeyChecker {
    /// Records the role with which a node joins.
    pub fn record_join(&mut self, node: NodeId, role: Role) {
        if role == Role::Worker {
            self.always_workers.insert(node);
            self.has_workers = true;
        }
    }

    /// Records an operator's request.
    pub fn record_request(&mut self, request: &Request) {
        match request {
            Request::UpdateNode {
                id,
                role: Some(role),
                ..
            } => {
                if *role == Role::Worker {
                    self.departing.insert(*id);
                }
                self.always_workers.remove(id);
                self.has_workers = true;
            }
            Request::RemoveNode { id, .. } => {
                self.departing.insert(*id);
            }
            Request::UpdateService { spec_json, .. } => {
                self.has_plaintext |= spec_json.contains(PLAINTEXT_MARKER)
            }
            Request::CreateObject { data, .. } => self.has_plaintext |= !data.is_empty(),
            Request::ReportAcme(_) | Request::Stack(_) => self.has_plaintext = true,
            _ => {}
        }
    }

    /// Records a new record of node `n`, and checks that it grants no key to a worker.
    pub fn check_record(&mut self, ctx: &mut Context, n: usize, record: &Record) {
        let mut grantees = Vec::new();
        match (&record.key, &record.value) {
            (_, Some(Value::ClusterKey(key))) => grantees.extend(key.grants.keys().copied()),
            (Key::KeyGrant(_, node), Some(_)) => grantees.push(*node),
            (_, Some(Value::CurrentKey(_))) if record.seq > 1 => {
                ctx.coverage.hit("the cluster key was replaced")
            }
            (_, Some(Value::Certificate(certificate))) => {
                if let Ok(id) = data_key_id(&certificate.key.0) {
                    self.certificates.entry(id).or_insert(record.seq);
                }
            }
            (_, Some(value)) if self.has_plaintext => self.record_key_needs(value),
            _ => {}
        }

        if let Some(worker) = grantees
            .iter()
            .find(|node| self.always_workers.contains(node))
        {
            ctx.report_violation("W2", || {
                format!("n{n} granted a cluster key to the worker {worker}")
            });
        }
    }

    /// Records what a new value implies about the data keys that each node needs.
    fn record_key_needs(&mut self, value: &Value) {
        match value {
            Value::Task(task) => {
                if let Some(node) = task.node {
                    self.assigned.entry(node).or_default().insert(task.revision);
                }
            }
            Value::Object(object) => {
                if let Ok(id) = data_key_id(&object.data) {
                    self.secrets.insert(id, object.id);
                }
            }
            Value::Revision(revision) => {
                let secrets = match spec::parse(&revision.spec_json) {
                    Ok(spec) => spec
                        .task
                        .container
                        .files
                        .iter()
                        .map(|file| file.id.object())
                        .collect(),
                    Err(_) => Vec::new(),
                };
                let env = revision
                    .env
                    .as_ref()
                    .and_then(|env| data_key_id(&env.0).ok());
                self.revisions
                    .insert(revision.id, SealedValues { env, secrets });
            }
            _ => {}
        }
    }

    /// Checks W1 and W2 after the records or the lease of a node have changed.
    pub fn check_node(&mut self, ctx: &mut Context, node: &Node, core: &Core) {
        let ids = core.query().keyring().ids();
        for id in &ids {
            self.holders.entry(*id).or_default().insert(node.id);
        }

        if !self.has_workers {
            return;
        }
        if !self.always_workers.contains(&node.id) && !node.is_worker() {
            return;
        }

        let n = node.index;
        if !ids.is_empty() {
            ctx.report_violation("W2", || {
                format!("the worker n{n} has the cluster keys {ids:?}")
            });
        }
        if node.held_term(ctx.now).is_some() {
            ctx.report_violation("W1", || format!("the worker n{n} holds the lease"));
        }
    }

    /// Checks W1 for a committed voter set.
    pub fn check_voters(&self, ctx: &mut Context, nodes: &Nodes, voters: &[NodeId]) {
        if let Some(worker) = voters
            .iter()
            .find(|voter| self.always_workers.contains(voter))
        {
            ctx.report_violation("W1", || {
                format!("the worker {} became a voter", nodes.name(*worker))
            });
        }
    }

    /// Checks K1, W1, W2 and A3 for a message that `sender` sends to `to`.
    pub fn check_message(
        &self,
        ctx: &mut Context,
        nodes: &Nodes,
        log: &LogChecker,
        sender: &Node,
        to: NodeId,
        bytes: &[u8],
    ) {
        let n = sender.index;
        if self.has_plaintext && contains_plaintext(bytes) && !self.is_forwarded_request(to, bytes)
        {
            ctx.report_violation("K1", || {
                format!("n{n} sent plaintext to {}", nodes.name(to))
            });
        }
        if !self.has_workers {
            return;
        }

        if self.always_workers.contains(&sender.id) && promise_in(to, bytes).is_some() {
            ctx.report_violation("W1", || format!("the worker n{n} sent a promise"));
        }

        for id in data_keys_in(bytes) {
            if let Some(stored_at) = self.certificates.get(&id) {
                check_certificate_key(ctx, nodes, log, sender, to, *stored_at);
                continue;
            }

            ctx.coverage.hit("a node received a data key");
            if !self.needs_data_key(to, id) {
                ctx.report_violation("W2", || {
                    format!(
                        "n{n} sent {} a key that none of its tasks needs",
                        nodes.name(to)
                    )
                });
            }
        }
    }

    /// Returns whether a message passes an operator's request to a node that may be the leader.
    fn is_forwarded_request(&self, to: NodeId, bytes: &[u8]) -> bool {
        let message = codec::decode(bytes, MAX_MESSAGE_BYTES);
        matches!(message, Ok(Message::Log(LogMessage::Submit { .. })))
            && !self.always_workers.contains(&to)
    }

    /// Returns whether a data key opens a value of any task that was ever assigned to `node`.
    fn needs_data_key(&self, node: NodeId, key: DataKeyId) -> bool {
        let Some(assigned) = self.assigned.get(&node) else {
            return false;
        };

        let secret = self.secrets.get(&key);
        assigned
            .iter()
            .filter_map(|revision| self.revisions.get(revision))
            .any(|values| {
                values.env == Some(key) || secret.is_some_and(|id| values.secrets.contains(id))
            })
    }

    /// Checks K1 for a batch of node `n`'s disk writes.
    pub fn check_disk_write(
        &self,
        ctx: &mut Context,
        n: usize,
        writes: &[(Vec<u8>, Option<Vec<u8>>)],
    ) {
        if !self.has_plaintext {
            return;
        }

        let leak = writes
            .iter()
            .find(|(_, value)| value.as_deref().is_some_and(contains_plaintext));
        if let Some((key, _)) = leak {
            let key = peer_core::inspect::key_on_disk(key);
            ctx.report_violation("K1", || {
                format!("n{n} wrote plaintext to its disk, under {key:?}")
            });
        }
    }

    /// Describes the first of W1, K2 and K3 that does not hold yet.
    pub fn unmet_condition(&self, nodes: &Nodes, leader: &Core) -> Option<Violation> {
        let is_worker = |node: NodeId| leader.query().role(node) == Role::Worker;

        let voters = &leader.inspect().lease().voter_set().voters;
        if let Some(voter) = voters.iter().find(|voter| is_worker(**voter)) {
            let message = format!("the worker {} is still a voter", nodes.name(*voter));
            return Some(Violation::new("W1", message));
        }

        if let Some(message) = self.exposed_key(nodes, leader) {
            return Some(Violation::new("K3", message));
        }

        for (n, core) in nodes.running_cores() {
            if !is_worker(nodes[n].id)
                && let Some(value) = unreadable_value(core)
            {
                return Some(Violation::new("K2", format!("n{n} cannot open {value}")));
            }
        }

        None
    }

    /// Describes why a removed or demoted node may have the current cluster key (K3).
    fn exposed_key(&self, nodes: &Nodes, leader: &Core) -> Option<String> {
        let query = leader.query();
        let Some(key) = leader.inspect().current_key() else {
            return Some("the cluster has no current key".to_owned());
        };

        let had_in_memory = self.holders.get(&key.id).into_iter().flatten().copied();
        let first_grants = key.grants.keys().copied();
        let later_grants = leader
            .inspect()
            .store()
            .key_grants()
            .filter(|(id, _)| *id == key.id)
            .map(|(_, node)| node);
        let node = had_in_memory
            .chain(first_grants)
            .chain(later_grants)
            .find(|node| query.is_removed(*node) || query.role(*node) == Role::Worker)?;

        Some(format!(
            "{} is no full node, but has had the current key",
            nodes.name(node)
        ))
    }
}

/// Checks A3 for the data key of the certificate that the entry `stored_at` has stored.
///
/// The sender may not know yet that the receiver has lost its right. It then has no later
/// certificate either.
fn check_certificate_key(
    ctx: &mut Context,
    nodes: &Nodes,
    log: &LogChecker,
    sender: &Node,
    to: NodeId,
    stored_at: u64,
) {
    let Some(core) = &sender.core else {
        return;
    };
    ctx.coverage
        .hit("a node received the data key of a certificate");

    let applied = core.inspect().log().applied().index;
    if !(stored_at..=applied).any(|index| may_hold_keys(log, to, index)) {
        ctx.report_violation("A3", || {
            let receiver = nodes.name(to);
            let n = sender.index;
            format!("n{n} sent {receiver} the key of a certificate that it must not hold")
        });
    }
}

/// Describes a sealed value that a full node cannot open.
fn unreadable_value(core: &Core) -> Option<String> {
    if core.query().keyring().derive(b"simulator").is_err() {
        return Some("the current key".to_owned());
    }

    let store = core.inspect().store();
    let unreadable = store.records().find(|record| !can_open(core, record))?;
    Some(format!("{:?}", unreadable.key))
}

/// Returns whether a core can open the sealed parts of a record. Returns true if there are none.
fn can_open(core: &Core, record: &Record) -> bool {
    match &record.value {
        Some(Value::JoinToken(token)) => {
            let keyring = core.query().keyring();
            data_key_id(&token.server_key.0).is_ok_and(|id| keyring.get(id.key).is_some())
        }
        Some(Value::Revision(revision)) if revision.env.is_none() => true,
        Some(
            value @ (Value::Revision(_)
            | Value::Object(_)
            | Value::MetricsToken(_)
            | Value::Stack(_)
            | Value::Release(_)
            | Value::ReleasePart(_)),
        ) => core.inspect().open_value(value.clone()).is_ok(),
        _ => true,
    }
}

/// Checks K1 for a container that `node` creates.
pub fn check_container(ctx: &mut Context, node: &Node, plan: &ContainerPlan) {
    let has_env = plan
        .env
        .iter()
        .all(|entry| entry.contains(PLAINTEXT_MARKER));
    let has_files = plan.files.iter().all(|file| match &file.content {
        FileContent::Plain(content) => is_secret_content(&file.file.name, content),
        // The secret was removed after the service had stopped using it.
        content => *content == FileContent::Removed,
    });
    if !has_env || !has_files {
        ctx.report_violation("K1", || {
            format!(
                "n{} gave {} {:?} and {:?}",
                node.index, plan.name, plan.env, plan.files
            )
        });
    }

    let has_sealed_values = !plan.env.is_empty() || !plan.files.is_empty();
    if has_sealed_values && node.is_worker() {
        ctx.coverage.hit("a worker opened the values of its task");
    }
}
