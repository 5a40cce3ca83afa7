//! The queue of requests that wait on this node for a quorum.
//!
//! A client can permit that its request is stored instead of being refused. A queued request has no
//! effect until it is *replayed*: once a barrier has shown that there is a leader with a quorum,
//! this node sends the oldest request as an ordinary command, with its original id and version. It
//! then keeps the outcome for the client.
//!
//! A request *is open* until it has an outcome. That is unrelated to the keyring's `open`, which
//! decrypts a sealed value.
//!
//! # Invariants
//!
//! - A request is sealed under the cluster key, and is on disk before the client's reply.
//! - Before a request is first sent, the disk records that fact, and the index of the last applied
//!   log entry. After a restart, the request is thus neither applied twice nor reported as expired.
//! - At most one request is sent and undecided, so requests take effect in order.

mod item;

pub use item::Item;

use crate::state::cluster::ClusterState;
use crate::state::disk;
use crate::state::io::{PersistId, QueueError, RequestError, Warning, WarningCode};
use crate::state::outbox::Outbox;
use crate::state::ticket;
use crate::state::ticket::Fingerprint;
use item::{State, seal_context};
use peer_api_types::QueuedRequest;
use peer_command_log::Outcome;
use peer_model::ids::CommandId;
use peer_model::limits::{MAX_MESSAGE_BYTES, MAX_QUEUE_BYTES, MAX_QUEUED_REQUESTS};
use peer_model::time::{Now, WallTime};
use peer_model::wire::codec;
use std::collections::BTreeMap;
use std::time::Duration;

/// The id under which the command log reports the queue's barriers and decisions. It cannot collide
/// with the ids of clients' requests, which count up from zero.
pub const TOKEN: u64 = u64::MAX;
/// An item's disk key is this prefix and its number.
const DISK_PREFIX: &[u8] = b"queue/";
/// How long after its arrival the outcome of a request is kept.
const RETENTION: Duration = Duration::from_secs(7 * 24 * 60 * 60);

/// The queued requests of this node, and the outcomes of earlier ones.
#[derive(Default)]
pub struct RequestQueue {
    /// The items by their number, which increases in the order of arrival.
    items: BTreeMap<u64, Item>,
    replay: Replay,
}

/// The progress of sending the oldest open request.
#[derive(Default, Clone, Copy)]
enum Replay {
    #[default]
    Idle,
    /// Waits for a leader with a quorum.
    Barrier,
    /// Waits until the disk records that the item `number` is sent.
    Saving { number: u64, persist: PersistId },
    /// Waits for the leader's decision of the item `number`.
    Submitted { number: u64 },
}

impl RequestQueue {
    /// Reads the queue from the disk's contents.
    ///
    /// # Errors
    ///
    /// Fails if an item cannot be decoded.
    pub fn load(durable: &BTreeMap<Vec<u8>, Vec<u8>>) -> Result<Self, codec::CodecError> {
        let mut queue = Self::default();
        for (key, value) in durable {
            if let Some(suffix) = key.strip_prefix(DISK_PREFIX)
                && let Ok(number) = suffix.try_into()
            {
                let item = codec::decode(value, MAX_MESSAGE_BYTES)?;
                queue.items.insert(u64::from_be_bytes(number), item);
            }
        }

        Ok(queue)
    }

    /// Returns all requests, oldest first.
    pub fn list(&self, cluster: &ClusterState) -> Vec<QueuedRequest> {
        self.items.values().map(|item| item.view(cluster)).collect()
    }

    /// Returns true if a request has no outcome yet.
    pub fn has_open_requests(&self) -> bool {
        self.open_items().next().is_some()
    }

    /// Returns true if the command is in the queue and has no outcome yet.
    pub fn is_open(&self, command: CommandId) -> bool {
        self.open_items().any(|item| item.command == command)
    }

    /// Fails if the id `command` belongs to an open request with another fingerprint.
    pub fn check_retry(
        &self,
        command: CommandId,
        fingerprint: Option<Fingerprint>,
        cluster: &ClusterState,
    ) -> Result<(), RequestError> {
        let item = self.open_items().find(|item| item.command == command);
        let first = item.and_then(|item| item.fingerprint(cluster));

        if ticket::is_other_request(first, fingerprint) {
            return Err(RequestError::RequestIdReused);
        }
        Ok(())
    }

    fn open_items(&self) -> impl Iterator<Item = &Item> {
        self.items.values().filter(|item| item.is_open())
    }

    fn number_of(&self, command: CommandId) -> Option<u64> {
        let mut items = self.items.iter();
        items.find_map(|(number, item)| (item.command == command).then_some(*number))
    }

    /// Adds a request and issues its disk write. Returns the request's id.
    ///
    /// # Errors
    ///
    /// Fails if the queue is full, or has an open request for one of the same objects.
    pub fn add(&mut self, item: Item, outbox: &mut Outbox) -> Result<CommandId, QueueError> {
        let command = item.command;
        if self.is_open(command) {
            return Ok(command);
        }
        self.check_room_for(&item)?;

        // Make room by deleting a finished request: an earlier attempt with this id, or else the
        // oldest one if the queue is full.
        if let Some(number) = self.number_of(command) {
            self.delete(number, outbox);
        }
        if self.items.len() >= MAX_QUEUED_REQUESTS
            && let Some((&number, _)) = self.items.iter().find(|(_, item)| !item.is_open())
        {
            self.delete(number, outbox);
        }

        let number = self.items.last_key_value().map_or(0, |(last, _)| last + 1);
        outbox.persist(vec![disk::put(&disk_key(number), &item)]);
        self.items.insert(number, item);
        Ok(command)
    }

    /// Fails if the queue is full, or if an open request changes one of the same records.
    fn check_room_for(&self, new: &Item) -> Result<(), QueueError> {
        // The client has based the second request on a state without the first one.
        let same_object = self
            .open_items()
            .find(|item| !item.subject.keys.is_disjoint(&new.subject.keys));
        if let Some(earlier) = same_object {
            return Err(QueueError::ObjectQueued {
                name: earlier.subject.name.clone(),
                command: earlier.command,
            });
        }

        let bytes = self.open_items().map(Item::size).sum::<usize>() + new.size();
        if self.open_items().count() >= MAX_QUEUED_REQUESTS || bytes > MAX_QUEUE_BYTES {
            return Err(QueueError::Full);
        }

        Ok(())
    }

    /// Cancels a waiting request or deletes an outcome, and issues the disk write. Returns a
    /// warning if the removal does not mean that the request had no effect.
    ///
    /// # Errors
    ///
    /// Fails if there is no such request, or if it was sent and has no outcome yet.
    pub fn remove(
        &mut self,
        command: CommandId,
        outbox: &mut Outbox,
    ) -> Result<Option<Warning>, QueueError> {
        let Some(number) = self.number_of(command) else {
            return Err(QueueError::NotFound(command));
        };

        let warn =
            |text: &str| Warning::new(WarningCode::General, format!("request {command} {text}"));
        let warning = match self.items.get(&number).map(|item| &item.state) {
            Some(State::Sent { .. }) => return Err(QueueError::AlreadySent(command)),
            Some(State::Applied) => Some(warn("was already applied, and stays in effect")),
            Some(State::Unknown) => Some(warn(
                "was sent and may have taken effect: check `peer audit`",
            )),
            _ => None,
        };

        self.delete(number, outbox);
        Ok(warning)
    }

    fn delete(&mut self, number: u64, outbox: &mut Outbox) {
        self.items.remove(&number);
        outbox.persist(vec![(disk_key(number), None)]);
    }

    fn set_state(&mut self, number: u64, state: State, outbox: &mut Outbox) {
        if let Some(item) = self.items.get_mut(&number) {
            item.state = state;
            outbox.persist(vec![disk::put(&disk_key(number), item)]);
        }
    }

    /// Records outcomes and continues the replay. Returns true if it made progress.
    ///
    /// The queue needs no timer: the core's periodic work runs this often enough for the expiry.
    pub fn step(&mut self, cluster: &mut ClusterState, outbox: &mut Outbox, now: Now) -> bool {
        let has_changed = self.update_states(cluster, outbox, now.wall);

        match self.replay {
            Replay::Idle if self.has_open_requests() => {
                cluster.log.barrier(TOKEN, now.mono);
                self.replay = Replay::Barrier;
            }
            _ if self.is_replay_obsolete() => {
                cluster.log.cancel(TOKEN);
                self.replay = Replay::Idle;
            }
            Replay::Saving { number, persist } if outbox.is_durable(persist) => {
                self.submit(number, cluster, outbox, now);
            }
            _ => return has_changed,
        }
        true
    }

    /// Returns true if the replay waits for a request that has ended in another way.
    fn is_replay_obsolete(&self) -> bool {
        match self.replay {
            Replay::Idle => false,
            Replay::Barrier => !self.has_open_requests(),
            Replay::Saving { number, .. } | Replay::Submitted { number } => {
                !self.items.get(&number).is_some_and(Item::is_open)
            }
        }
    }

    /// Ends the requests that are decided or too old, and deletes old outcomes. Returns true if
    /// there were any.
    fn update_states(
        &mut self,
        cluster: &mut ClusterState,
        outbox: &mut Outbox,
        now: WallTime,
    ) -> bool {
        let mut ended = Vec::new();
        let mut outdated = Vec::new();
        for (number, item) in &self.items {
            if let Some(state) = item.next_state(cluster, now) {
                ended.push((*number, state));
            } else if now.since(item.queued_at) >= RETENTION {
                outdated.push(*number);
            }
        }
        let has_changed = !ended.is_empty() || !outdated.is_empty();

        for (number, state) in ended {
            self.set_state(number, state, outbox);
        }
        for number in outdated {
            self.delete(number, outbox);
        }
        has_changed
    }

    /// Marks the oldest open request as sent, because the cluster has a quorum.
    pub fn handle_barrier_passed(
        &mut self,
        cluster: &mut ClusterState,
        outbox: &mut Outbox,
        now: Now,
    ) {
        if !matches!(self.replay, Replay::Barrier) {
            return;
        }

        // Expire old requests first: the machine may have been suspended until a moment ago.
        self.update_states(cluster, outbox, now.wall);
        let Some((&number, item)) = self.items.iter().find(|(_, item)| item.is_open()) else {
            self.replay = Replay::Idle;
            return;
        };

        // A request that was sent before a restart keeps its index.
        if let State::Waiting { request } = &item.state {
            let state = State::Sent {
                request: request.clone(),
                since: cluster.log.applied().index,
            };
            self.set_state(number, state, outbox);
        }
        self.replay = Replay::Saving {
            number,
            persist: outbox.last_persist(),
        };
    }

    /// Sends the item `number` to the leader. The disk must already record it as sent.
    fn submit(&mut self, number: u64, cluster: &mut ClusterState, outbox: &mut Outbox, now: Now) {
        self.replay = Replay::Idle;
        let Some(Item {
            command,
            state: State::Sent { request, since },
            ..
        }) = self.items.get(&number)
        else {
            return;
        };

        match cluster
            .keys
            .keyring()
            .open(&seal_context(*command), request)
        {
            Ok(bytes) => {
                cluster.log.submit(TOKEN, *command, *since, bytes, now.mono);
                self.replay = Replay::Submitted { number };
            }
            // This node was demoted and has lost the key. It may have sent the request before.
            Err(_) => self.set_state(number, State::Unknown, outbox),
        }
    }

    /// Records the outcome of the request that was sent.
    pub fn handle_outcome(
        &mut self,
        outcome: Outcome,
        cluster: &mut ClusterState,
        outbox: &mut Outbox,
    ) {
        let Replay::Submitted { number } = self.replay else {
            return;
        };
        self.replay = Replay::Idle;

        let Some(item) = self.items.get(&number).filter(|item| item.is_open()) else {
            return;
        };
        let reply = match outcome {
            Outcome::Decided { reply, .. } => item.decode_reply(&reply, cluster),
            Outcome::Forgotten => None,
        };
        let state = match reply {
            Some(reply) => State::decided(item.command, reply, cluster),
            None => State::Unknown,
        };
        self.set_state(number, state, outbox);
    }
}

fn disk_key(number: u64) -> Vec<u8> {
    [DISK_PREFIX, &number.to_be_bytes()].concat()
}

#[cfg(test)]
mod tests {
    use super::item::Subject;
    use super::*;
    use crate::machinery::command::definition::QueueSubject;
    use peer_model::ids::ServiceId;
    use peer_model::record::Key;
    use peer_model::trust::sealed::Sealed;

    #[test]
    fn queued_request_matches_golden_bytes() {
        let sealed = || Sealed(vec![1]);
        let states = [
            ("Waiting", State::Waiting { request: sealed() }),
            (
                "Sent",
                State::Sent {
                    request: sealed(),
                    since: 2,
                },
            ),
            ("Applied", State::Applied),
            (
                "Refused",
                State::Refused {
                    reason: Some(sealed()),
                },
            ),
            ("Expired", State::Expired),
            ("Unknown", State::Unknown),
        ];
        let item = Item {
            command: CommandId::from_u128(3),
            queued_at: WallTime(1_000),
            client: "ann".to_owned(),
            action: "service.create".to_owned(),
            subject: Subject::new(QueueSubject::new(
                "web".to_owned(),
                Key::Service(ServiceId::from_u128(4)),
            )),
            state: State::Applied,
        };

        peer_golden::check("queue-disk.txt", |golden| {
            golden.variants("State", &states);
            golden.round_trip("Item", &item);
        });
    }
}
