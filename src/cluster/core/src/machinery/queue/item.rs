//! One request in the queue: its stored form, and the states through which it passes.

use crate::machinery::command::Command;
use crate::machinery::command::audit::printable;
use crate::machinery::command::definition::{Definition, QueueSubject};
use crate::state::cluster::ClusterState;
use crate::state::entries;
use crate::state::io::{QueueError, Reply, RequestError};
use crate::state::ticket::Fingerprint;
use peer_api_types::{QueueState, QueuedRequest};
use peer_model::ids::CommandId;
use peer_model::limits::{MAX_ERROR_CHARS, QUEUE_LIFETIME};
use peer_model::record::Key;
use peer_model::time::WallTime;
use peer_model::trust::sealed::Sealed;
use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;

/// One request, as it is stored on disk.
#[derive(Serialize, Deserialize)]
pub struct Item {
    pub(super) command: CommandId,
    pub(super) queued_at: WallTime,
    /// The client that sent the request, or an empty string.
    pub(super) client: String,
    /// The request's name in the audit log, such as `secret.create`.
    pub(super) action: String,
    pub(super) subject: Subject,
    pub(super) state: State,
}

/// The object that a request changes. This is the stored form of a [`QueueSubject`], with a name
/// that is safe to print.
#[derive(Serialize, Deserialize)]
pub(super) struct Subject {
    /// The name that the list shows.
    pub(super) name: String,
    /// The records that the request changes. Two open requests must not share one.
    pub(super) keys: BTreeSet<Key>,
}

#[derive(Serialize, Deserialize)]
pub(super) enum State {
    /// The request has never been sent. `request` is the encoded [`Command`].
    Waiting {
        request: Sealed,
    },
    /// The request may have been sent. No entry up to the index `since` decides it.
    Sent {
        request: Sealed,
        since: u64,
    },
    Applied,
    /// The error's text is sealed, because it may quote a service's environment.
    Refused {
        reason: Option<Sealed>,
    },
    /// The request was not sent within [`QUEUE_LIFETIME`].
    Expired,
    /// The request may have been sent, but this node has no decision for it.
    Unknown,
}

impl Item {
    /// Seals a command for the queue.
    ///
    /// # Errors
    ///
    /// Fails if this kind of request cannot be queued, or if it names no valid object.
    pub fn new(
        command: &Command,
        definition: Definition<'_>,
        id: CommandId,
        cluster: &mut ClusterState,
        now: WallTime,
    ) -> Result<Self, RequestError> {
        let find_subject = definition.queue_subject.ok_or(QueueError::NotQueueable)?;
        let subject = Subject::new(find_subject(cluster)?);
        let request = cluster.keys.seal(&seal_context(id), &command.encode())?;
        let client = command.actor.as_ref().map(|actor| printable(&actor.client));

        Ok(Self {
            command: id,
            queued_at: now,
            client: client.unwrap_or_default(),
            action: definition.action.name(cluster).unwrap_or_default(),
            subject,
            state: State::Waiting { request },
        })
    }

    /// Returns the sealed request while it has no outcome.
    fn sealed_request(&self) -> Option<&Sealed> {
        match &self.state {
            State::Waiting { request } | State::Sent { request, .. } => Some(request),
            _ => None,
        }
    }

    pub(super) fn is_open(&self) -> bool {
        self.sealed_request().is_some()
    }

    /// Returns the fingerprint of the request while it has no outcome. It distinguishes a retry
    /// from another request with the same id.
    pub(super) fn fingerprint(&self, cluster: &ClusterState) -> Option<Fingerprint> {
        let keyring = cluster.keys.keyring();
        let bytes = keyring
            .open(&seal_context(self.command), self.sealed_request()?)
            .ok()?;
        let command = Command::decode(&bytes, bytes.len()).ok()?;
        command.fingerprint
    }

    /// Decodes a reply that the log has for this item's id.
    pub(super) fn decode_reply(&self, bytes: &[u8], cluster: &ClusterState) -> Option<Reply> {
        entries::decode_reply(bytes, self.fingerprint(cluster), &cluster.keys)
    }

    pub(super) fn size(&self) -> usize {
        self.sealed_request().map_or(0, |request| request.0.len())
    }

    /// Returns the new state if the command log has a reply, or if the request is too old. Returns
    /// `None` if the state stays the same.
    pub(super) fn next_state(&self, cluster: &mut ClusterState, now: WallTime) -> Option<State> {
        let is_undecided = self.is_open() || matches!(self.state, State::Unknown);
        if !is_undecided {
            return None;
        }

        // The decision can arrive after this node has stopped waiting for it, or has restarted.
        let stored = cluster.log.reply(self.command);
        if let Some(reply) = stored.and_then(|bytes| self.decode_reply(bytes, cluster)) {
            return Some(State::decided(self.command, reply, cluster));
        }

        if now.since(self.queued_at) < QUEUE_LIFETIME {
            return None;
        }

        match self.state {
            State::Waiting { .. } => Some(State::Expired),
            State::Sent { .. } => Some(State::Unknown),
            _ => None,
        }
    }

    pub(super) fn view(&self, cluster: &ClusterState) -> QueuedRequest {
        let state = match self.state {
            State::Waiting { .. } => QueueState::Waiting,
            State::Sent { .. } => QueueState::Sent,
            State::Applied => QueueState::Applied,
            State::Refused { .. } => QueueState::Refused,
            State::Expired => QueueState::Expired,
            State::Unknown => QueueState::Unknown,
        };
        let reason = match &self.state {
            State::Refused { reason } => reason.as_ref(),
            _ => None,
        };
        let error = reason
            .and_then(|text| {
                cluster
                    .keys
                    .keyring()
                    .open(&seal_context(self.command), text)
                    .ok()
            })
            .and_then(|text| String::from_utf8(text).ok());

        QueuedRequest {
            id: self.command.to_string(),
            created_at: self.queued_at.rfc3339(),
            client: self.client.clone(),
            action: self.action.clone(),
            object: self.subject.name.clone(),
            state,
            error,
        }
    }
}

impl State {
    /// Returns the final state for the leader's `reply`.
    pub(super) fn decided(command: CommandId, reply: Reply, cluster: &mut ClusterState) -> Self {
        let Err(error) = reply else {
            return Self::Applied;
        };

        let text: String = error.to_string().chars().take(MAX_ERROR_CHARS).collect();
        Self::Refused {
            reason: cluster
                .keys
                .seal(&seal_context(command), text.as_bytes())
                .ok(),
        }
    }
}

impl Subject {
    pub(super) fn new(subject: QueueSubject) -> Self {
        Self {
            name: printable(&subject.name),
            keys: subject.keys,
        }
    }
}

/// Returns the associated data that binds a sealed value to one request.
pub(super) fn seal_context(command: CommandId) -> Vec<u8> {
    [&b"queued request"[..], &command.as_u128().to_be_bytes()].concat()
}
