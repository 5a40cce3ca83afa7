//! The definition of a command. It has the command's validation, and every property that general
//! code needs.
//!
//! A feature's `commands` module has one `define_*` function for each of its commands.
//! `crate::wiring::requests::dispatch` maps a request to that function.
//!
//! Invariant: the defaults permit the least. Only an administrator may request the command, a
//! worker may not send it, and it can be neither queued nor a part of a batch.

use super::pins::PinTarget;
use crate::machinery::permissions::{Rule, Subject};
use crate::machinery::write::ValidatedWrite;
use crate::state::cluster::{Changes, ClusterState};
use crate::state::io::RequestError;
use peer_model::audit::Actor;
use peer_model::ids::NodeId;
use peer_model::record::Key;
use peer_model::time::Now;
use peer_model::trust::access::ClientRole;
use peer_model::trust::grant::Grant;
use std::collections::BTreeSet;

/// The validation and the properties of one command. It borrows the request's fields.
pub struct Definition<'a> {
    pub(crate) validate: Validator<'a>,
    pub(crate) action: Action<'a>,
    /// Replaces the client in the audit entry.
    pub(crate) actor: Option<Actor>,
    pub(crate) sender: Sender,
    pub(crate) rule: Rule<'a>,
    pub(crate) pins: Vec<PinTarget>,
    /// `None` if the command cannot be queued.
    pub(crate) queue_subject: Option<SubjectFinder<'a>>,
    pub(crate) reply_kind: ReplyKind,
    pub(crate) is_batchable: bool,
    pub(crate) is_confidential: bool,
    pub(crate) skips_feature_gate: bool,
}

type Validator<'a> = Box<dyn FnOnce(&mut Context<'_>) -> Result<ValidatedWrite, RequestError> + 'a>;
type SubjectFinder<'a> = Box<dyn FnOnce(&ClusterState) -> Result<QueueSubject, RequestError> + 'a>;

/// The input of a validation on the leader, apart from the request.
pub struct Context<'a> {
    /// A validation changes no record. The state is mutable only to allocate the timestamps of new
    /// revisions, and to draw random numbers for encryption.
    pub cluster: &'a mut ClusterState,
    /// The changes of the earlier parts of the same batch. Empty outside a batch.
    pub earlier: &'a Changes,
    /// The node that accepted the request.
    pub origin: NodeId,
    /// The client. `None` if the request gets no audit entry.
    pub actor: Option<&'a Actor>,
    /// The client's rights. `None` for an administrator, and for the agent itself.
    pub grant: Option<&'a Grant>,
    pub now: Now,
}

/// The action in a command's audit entry: the type of the object and the operation.
pub enum Action<'a> {
    /// The command gets no entry.
    Unaudited,
    /// A name such as `service.update`. A string converts to this variant.
    Named(String),
    /// The name depends on the state before the command.
    Derived(Box<dyn Fn(&ClusterState) -> &'static str + 'a>),
}

/// The nodes that may send a request.
#[derive(Clone, Copy, PartialEq)]
pub enum Sender {
    FullNode,
    /// A worker too, because the request concerns only the node that sends it.
    AnyMember,
}

/// What a command changes, as far as that matters for its reply.
#[derive(Clone, Copy, PartialEq)]
pub enum ReplyKind {
    /// A service. The reply reports the conflicts of its ports.
    Service,
    /// This node's membership. The cluster refuses a removed node, so the decision may not arrive.
    OwnMembership,
    Other,
}

/// The objects that a queued command changes.
pub struct QueueSubject {
    /// The name that the list of the queue shows.
    pub name: String,
    /// The queue refuses a second command for any of these records.
    pub keys: BTreeSet<Key>,
}

impl<'a> Definition<'a> {
    /// Defines a command with the default properties. `validate` runs only on the leader, and
    /// returns the write that carries out the command.
    pub fn new(
        action: impl Into<Action<'a>>,
        validate: impl FnOnce(&mut Context<'_>) -> Result<ValidatedWrite, RequestError> + 'a,
    ) -> Self {
        Self {
            validate: Box::new(validate),
            action: action.into(),
            actor: None,
            sender: Sender::FullNode,
            rule: Rule {
                role: ClientRole::Admin,
                subjects: Vec::new(),
            },
            pins: Vec::new(),
            queue_subject: None,
            reply_kind: ReplyKind::Other,
            is_batchable: false,
            is_confidential: false,
            skips_feature_gate: false,
        }
    }

    /// Names `actor` in the audit entry instead of the API's client.
    pub fn audited_as(mut self, actor: Actor) -> Self {
        self.actor = Some(actor);
        self
    }

    /// Lets a client with `role` request the command, if all `subjects` are [its own](Rule).
    pub fn open_to(
        mut self,
        role: ClientRole,
        subjects: impl IntoIterator<Item = Subject<'a>>,
    ) -> Self {
        self.rule = Rule {
            role,
            subjects: subjects.into_iter().collect(),
        };
        self
    }

    /// Sets the nodes that may send the command.
    pub fn sent_by(mut self, sender: Sender) -> Self {
        self.sender = sender;
        self
    }

    /// Makes the command fail if one of `targets` is replaced before the leader decides it. A
    /// command needs a [pin](super::pins) for each existing object that it changes without a
    /// version.
    pub fn pinned_to(mut self, targets: impl IntoIterator<Item = PinTarget>) -> Self {
        self.pins.extend(targets);
        self
    }

    /// Lets the command wait in the [queue](crate::machinery::queue) while there is no quorum.
    /// `subject` returns what the command changes, or fails if the request names no valid object.
    ///
    /// A change of nodes, tokens or keys must not be queueable. It decides which machines and
    /// clients are trusted, and an operator must know when that takes effect.
    pub fn queueable(
        mut self,
        subject: impl FnOnce(&ClusterState) -> Result<QueueSubject, RequestError> + 'a,
    ) -> Self {
        self.queue_subject = Some(Box::new(subject));
        self
    }

    /// Sets how the accepting node completes the reply.
    pub fn with_reply(mut self, kind: ReplyKind) -> Self {
        self.reply_kind = kind;
        self
    }

    /// Lets the command be a part of a batch, whose documentation has the
    /// conditions.
    pub fn batchable(mut self) -> Self {
        self.is_batchable = true;
        self
    }

    /// Encrypts the stored reply, because an error or a warning may quote a service's environment.
    pub fn confidential(mut self) -> Self {
        self.is_confidential = true;
        self
    }

    /// Exempts the command's write from the [feature gate](super::versions), which checks that all
    /// agents can read it.
    pub fn without_feature_gate(mut self) -> Self {
        self.skips_feature_gate = true;
        self
    }
}

impl Action<'_> {
    /// Returns the action's name, or `None` if the command gets no entry.
    pub(crate) fn name(&self, cluster: &ClusterState) -> Option<String> {
        match self {
            Self::Unaudited => None,
            Self::Named(name) => Some(name.clone()),
            Self::Derived(derive) => Some(derive(cluster).to_owned()),
        }
    }
}

impl From<&str> for Action<'_> {
    fn from(name: &str) -> Self {
        Self::Named(name.to_owned())
    }
}

impl QueueSubject {
    /// Creates the subject of a command that changes one record.
    pub fn new(name: String, key: Key) -> Self {
        Self {
            name,
            keys: BTreeSet::from([key]),
        }
    }
}
