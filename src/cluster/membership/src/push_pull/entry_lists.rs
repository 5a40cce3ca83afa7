//! The message that carries a list of entries, each with one member's id, address and state.
//!
//! The shape of the list identifies the purpose of the message:
//!
//! - The recipient's entry, then the sender's: a direct check of whether the recipient responds.
//! - One entry of a third member: a request to check that suspect, or the result of the check.
//! - One down entry of a third member, in a request: a query whether that member has failed.
//! - Anything else: the sender's table, or only its own entry.

use crate::{Membership, Reply};
use peer_model::ids::NodeId;
use peer_model::limits::MAX_MEMBERS;
use peer_model::nodes::Liveness;
use peer_model::time::MonoTime;
use peer_model::wire::message::{MemberEntry, MemberState};

/// The maximum number of queries per push-pull about missing members: those that have not been seen
/// since this node restarted.
const MAX_MISSING_QUERIES: usize = 8;

impl Membership {
    /// Handles a list of member entries: a whole table, a direct check, or a request or response
    /// about a third member. `reply` is true if the sender requests a response.
    pub fn handle_members(
        &mut self,
        from: NodeId,
        members: Vec<MemberEntry>,
        reply: bool,
        now: MonoTime,
    ) {
        if !self.begin_input(now) || !self.is_valid_peer(from) {
            return;
        }
        if members.len() > MAX_MEMBERS {
            return self.reject();
        }

        self.on_direct_message(from);

        // A request with a single down entry of a third member comes from `query_missing_members`.
        // It is not a report that the member is down, so it is not merged.
        if reply
            && let [entry] = members.as_slice()
            && entry.state == MemberState::Down
            && entry.node != from
        {
            return self.answer_missing_query(entry.node, from);
        }

        self.merge_members(from, &members);

        if reply {
            self.handle_members_request(from, &members);
        } else {
            self.handle_members_notification(from, &members);
        }
    }

    /// Responds to a list of entries. The shape of the list identifies the kind of request.
    fn handle_members_request(&mut self, from: NodeId, members: &[MemberEntry]) {
        match members {
            // A direct check, or the notification of a suspicion.
            [recipient, sender] if recipient.node == self.me.node && sender.node == from => {
                self.send_entries(from, vec![self.own_entry()], Reply::NotRequested);
            }
            // A request to confirm the suspicion of a third member.
            [suspect] if suspect.node != from && self.is_valid_peer(suspect.node) => {
                self.handle_confirm_request(from, suspect.node);
            }
            // The sender's whole table.
            _ => self.send_entries(from, self.shared_entries(), Reply::NotRequested),
        }
    }

    /// Handles a list of entries that requests no response.
    fn handle_members_notification(&mut self, from: NodeId, members: &[MemberEntry]) {
        match members {
            // The sender could not reach a third member either.
            [suspect] if suspect.node != from && suspect.state != MemberState::Alive => {
                self.record_confirmation(suspect.node, from);
            }
            _ => self.notify_if_marked_down(from),
        }
    }

    /// Queries `to` about members that were alive before this node restarted and have not been seen
    /// since.
    ///
    /// `to` may have detected that those members failed. A normal push-pull may not reveal the
    /// failures, because a node that was left alone rejoins and drops its down entries.
    pub(crate) fn query_missing_members(&mut self, to: NodeId) {
        let missing: Vec<MemberEntry> = self
            .table
            .iter()
            .filter(|(_, info)| info.presumed_alive && info.liveness == Liveness::Away)
            .map(|(node, info)| info.as_entry(node, MemberState::Down))
            .take(MAX_MISSING_QUERIES)
            .collect();

        for entry in missing {
            self.send_entries(to, vec![entry], Reply::Requested);
        }
    }

    /// Responds to a query about the missing member `node`, if `node` is down and has been seen
    /// since this agent started. A node that has just restarted has no better information than the
    /// requester.
    fn answer_missing_query(&mut self, node: NodeId, to: NodeId) {
        let Some(info) = self.table.get(node) else {
            return;
        };

        let was_seen_failing = info.liveness == Liveness::Down && info.last_seen.is_some();
        if was_seen_failing {
            let entry = info.as_entry(node, MemberState::Down);
            self.send_entries(to, vec![entry], Reply::NotRequested);
        }
    }

    /// Notifies `node` if the local table lists `node` as down or as away (temporarily absent).
    /// Only `node` can correct that state, by rejoining.
    pub(crate) fn notify_if_marked_down(&mut self, node: NodeId) {
        if let Some(Liveness::Away | Liveness::Down) = self.table.liveness(node) {
            self.send_member_its_entry(node, Reply::NotRequested);
        }
    }
}
