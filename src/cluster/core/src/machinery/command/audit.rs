//! The entries of requests in the audit log.
//!
//! An entry names the *actor* (the client and where it connected from), the *action* (such as
//! `service.update`) and the object.
//!
//! Invariant: every text that a client can choose is shortened and stripped of control characters
//! before it is stored.

use crate::machinery::command::definition::{Context, Definition};
use crate::machinery::ownership::{stack_of_slot, stack_of_volume, stack_of_write};
use crate::machinery::write::ValidatedWrite;
use crate::state::cluster::ClusterState;
use peer_model::audit::{Actor, AuditEntry};
use peer_model::ids::NodeId;
use peer_model::record::{Key, Term, Value, WriteId};
use peer_model::time::Now;

/// The maximum length of a name in an entry.
const MAX_NAME_CHARS: usize = 256;

/// The object of an access, which changes nothing.
#[derive(Clone, Copy)]
pub enum Accessed<'a> {
    Cluster,
    Volume(&'a str),
    /// The container in a slot such as `web.1`. `detail` is a program, a path or a port, or empty.
    Container {
        slot: &'a str,
        detail: &'a str,
    },
}

impl Accessed<'_> {
    fn name(self) -> String {
        match self {
            Self::Cluster => String::new(),
            Self::Volume(name)
            | Self::Container {
                slot: name,
                detail: "",
            } => name.to_owned(),
            Self::Container { slot, detail } => format!("{slot}:{detail}"),
        }
    }

    fn stack(self, cluster: &ClusterState) -> Option<String> {
        match self {
            Self::Cluster => None,
            Self::Volume(name) => stack_of_volume(name, cluster),
            Self::Container { slot, .. } => stack_of_slot(slot, cluster),
        }
    }
}

/// The part of an audit entry that is known before the request is validated.
pub struct AuditDraft {
    actor: Actor,
    action: String,
}

impl AuditDraft {
    /// Starts the entry of an action by `actor`.
    pub fn new(action: String, actor: &Actor) -> Self {
        let actor = Actor {
            client: printable(&actor.client),
            source: printable(&actor.source),
        };
        Self { actor, action }
    }

    /// Starts the entry of a command. Returns `None` if the command gets no entry.
    pub fn of_command(definition: &Definition<'_>, context: &Context<'_>) -> Option<Self> {
        let client = context.actor?;
        let action = definition.action.name(context.cluster)?;
        Some(Self::new(
            action,
            definition.actor.as_ref().unwrap_or(client),
        ))
    }

    /// Adds the audit entry to `write`, and names the client as the author of its new revisions.
    /// `origin` is the node that accepted the request.
    pub fn attach(
        self,
        write: &mut ValidatedWrite,
        origin: NodeId,
        cluster: &mut ClusterState,
        now: Now,
    ) {
        let mut revision = None;
        for (key, value) in &mut write.changes {
            match value {
                Some(Value::Revision(new)) if cluster.store.get(key).is_none() => {
                    new.author = Some(self.actor.clone())
                }
                Some(Value::Service(service)) if *key == write.key => {
                    revision = Some(service.current.number())
                }
                _ => {}
            }
        }

        let id = WriteId {
            hlc: cluster.store.next_version(now),
            author: origin,
        };
        let entry = AuditEntry {
            revision,
            stack: stack_of_write(write, cluster),
            ..self.into_entry(id, &object_name(write, cluster), cluster, now)
        };
        write
            .changes
            .push((Key::Audit(id), Some(Value::Audit(entry))));
    }

    /// Writes the entry of a request that this node serves without the leader.
    pub fn record_access(self, object: Accessed<'_>, cluster: &mut ClusterState, now: Now) {
        let id = WriteId {
            hlc: cluster.store.next_timestamp(now),
            author: cluster.me(),
        };
        let entry = AuditEntry {
            stack: object.stack(cluster),
            ..self.into_entry(id, &object.name(), cluster, now)
        };

        let change = (Key::AccessAudit(id), Some(Value::AccessAudit(entry)));
        cluster.store.write(vec![change], Term::ZERO, now);
    }

    fn into_entry(self, id: WriteId, object: &str, cluster: &ClusterState, now: Now) -> AuditEntry {
        AuditEntry {
            id,
            time: now.wall,
            hostname: printable(&cluster.store.hostname(id.author)),
            actor: self.actor,
            action: self.action,
            object: printable(object),
            revision: None,
            stack: None,
        }
    }
}

/// Returns the name of the object that `write` changes.
fn object_name(write: &ValidatedWrite, cluster: &ClusterState) -> String {
    let key = &write.key;
    let store = &cluster.store;

    // A removal has no new value, so the name comes from the stored one.
    let new = write
        .changes
        .iter()
        .find(|(changed, _)| changed == key)
        .and_then(|(_, value)| value.as_ref());

    match (key, new.or_else(|| store.get(key))) {
        (_, Some(Value::Service(service))) => service.name.clone(),
        (_, Some(Value::Object(object) | Value::IngressNetwork(Some(object)))) => {
            object.name.clone()
        }
        (_, Some(Value::Admission(admission))) => admission.hostname.clone(),
        (Key::IngressNetwork, _) => peer_model::networks::INGRESS_NETWORK.to_owned(),
        (Key::Volume(name) | Key::RepositoryWork(name) | Key::Release(name, _), _) => name.clone(),
        (Key::NodeSpec(node), _) => store.hostname(*node),
        (Key::Rebalance(id) | Key::CanaryCommand(id) | Key::JobRuns(_, id), _) => store
            .service(*id)
            .map_or_else(|| id.to_string(), |service| service.name.clone()),
        // A change of the cluster itself has no object.
        _ if write.object == cluster.id.to_string() => String::new(),
        _ => write.object.clone(),
    }
}

/// Shortens a name and replaces its control characters, because a client may have chosen it.
pub fn printable(name: &str) -> String {
    name.chars()
        .take(MAX_NAME_CHARS)
        .map(|c| {
            if c.is_control() {
                char::REPLACEMENT_CHARACTER
            } else {
                c
            }
        })
        .collect()
}
