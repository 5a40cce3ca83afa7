//! The roster, and the end of the links that it no longer permits.
//!
//! The *roster* lists the key and the role of each member, and the banned nodes, which get no link.

use super::NetState;
use crate::NetEvent;
use crate::close_reason;
use peer_identity::{Credential, Roster, Untrusted};
use peer_model::ids::NodeId;
use peer_model::trust::RosterEntry;
use std::collections::BTreeMap;
use std::time::Duration;
use tokio::sync::watch;
use tokio::time::Instant;

/// How long a connection waits for the admission of an unlisted node, which may be in transit.
const ADMISSION_WAIT: Duration = Duration::from_secs(1);

impl NetState {
    /// Returns the members and the removed nodes.
    pub fn roster(&self) -> watch::Ref<'_, Roster> {
        self.roster.borrow()
    }

    /// Checks that a credential belongs to a member. Waits briefly if its node is not listed.
    pub async fn authorize(&self, credential: &Credential) -> Result<(), Untrusted> {
        let mut changes = self.roster.subscribe();
        let deadline = Instant::now() + ADMISSION_WAIT;

        loop {
            let result = changes.borrow_and_update().authorize(credential);
            if result != Err(Untrusted::Unlisted) {
                return result;
            }

            let changed = tokio::time::timeout_at(deadline, changes.changed()).await;
            if changed.is_err() {
                return result;
            }
        }
    }

    /// Adds or replaces entries of the list of members.
    pub fn update_roster(&self, entries: BTreeMap<NodeId, RosterEntry>) {
        self.roster.send_modify(|roster| roster.update(entries));
        self.end_unauthorized_links();
    }

    /// See [`Roster::vouch_for`].
    pub fn vouch_for(&self, credential: &Credential) {
        self.roster
            .send_modify(|roster| roster.vouch_for(credential));
    }

    /// Ends the links whose credentials are no longer accepted. A link with a replaced key only
    /// stops taking new traffic, so that its open streams continue.
    fn end_unauthorized_links(&self) {
        for link in self.all_links() {
            if link.is_key_replaced() {
                continue;
            }

            let result = self.roster().authorize(&link.credential);
            match result {
                Ok(()) => {}
                Err(Untrusted::ReplacedKey) => link.mark_key_replaced(),
                Err(_) => close_reason::close(&link.conn, close_reason::NOT_A_MEMBER),
            }
        }
    }

    /// Bans `nodes` and closes their links.
    ///
    /// The roster is updated before the lock is taken. A concurrent handshake therefore either
    /// sees the ban, or registers its link in time to be closed here.
    pub fn ban(&self, mut nodes: BTreeMap<NodeId, Vec<u8>>) {
        nodes.remove(&self.local_id);
        let others: Vec<NodeId> = nodes.keys().copied().collect();
        self.roster.send_modify(|roster| roster.remove(nodes));

        let mut peer_table = self.peer_table();
        for node in &others {
            let Some(peer) = peer_table.peers.remove(node) else {
                continue;
            };

            for link in &peer.links {
                close_reason::close(&link.conn, close_reason::BANNED);
            }
            peer.changed.send_replace(());
            if !peer.links.is_empty() {
                self.emit(NetEvent::LinkLost { node: *node });
            }
        }
        drop(peer_table);

        self.end_unauthorized_links();
    }

    pub(super) fn is_self_or_banned(&self, node: NodeId) -> bool {
        node == self.local_id || self.roster().removal_record(node).is_some()
    }
}
