//! The member table: the address and liveness of every other node, by stable id.
//!
//! It combines foca's list with graceful leaves, members restored from disk and removals by an
//! operator. It has at most `MAX_MEMBERS` entries.

use super::identity::{Identity, Member, to_entry};
use peer_model::ids::NodeId;
use peer_model::limits::MAX_MEMBERS;
use peer_model::node::Liveness;
use peer_model::time::Mono;
use peer_model::wire::message::{MemberEntry, MemberState};
use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;

/// The local state of one member.
#[derive(Debug, Clone)]
pub(super) struct Known {
    /// The address of the latest known generation.
    pub addr: SocketAddr,
    /// The latest known generation.
    pub bump: u64,
    /// The member's current state.
    pub liveness: Liveness,
    /// When `liveness` last changed, or when the member was added.
    pub since: Mono,
    /// True if the member was probably alive when this node restarted or lost contact, and has not
    /// been seen since. Announcements prefer such members.
    pub hopeful: bool,
    /// When the member last sent a direct message, in detector time.
    pub heard: Option<Mono>,
    /// True if the member failed a direct check and has sent nothing since.
    pub mute: bool,
    /// The incarnation and state that foca has for this generation, if any.
    held: Option<(u16, MemberState)>,
    away_until: Option<Mono>,
}

impl Known {
    /// Returns an entry to send to other nodes. Its incarnation is zero, because only foca tracks
    /// incarnations.
    pub fn as_entry(&self, node: NodeId, state: MemberState) -> MemberEntry {
        MemberEntry { node, addr: self.addr, bump: self.bump, incarnation: 0, state }
    }
}

/// A change of one member's liveness.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct Change {
    /// The member.
    pub node: NodeId,
    /// The previous state, or `None` for a new member.
    pub from: Option<Liveness>,
    /// The new state.
    pub to: Liveness,
}

/// All other members, with an index of the grace periods of those that are away.
#[derive(Debug, Default)]
pub(super) struct Table {
    known: BTreeMap<NodeId, Known>,
    away: BTreeSet<(Mono, NodeId)>,
    live: usize,
    /// The members added since the last call to `take_added`.
    added: BTreeSet<NodeId>,
    /// The number of members removed so far.
    taken_out: u64,
}

fn is_live(liveness: Liveness) -> bool {
    matches!(liveness, Liveness::Alive | Liveness::Suspect)
}

impl Table {
    /// Returns the state of `node`.
    pub fn get(&self, node: NodeId) -> Option<&Known> {
        self.known.get(&node)
    }

    /// Returns all members in order of id.
    pub fn iter(&self) -> impl Iterator<Item = (NodeId, &Known)> {
        self.known.iter().map(|(node, known)| (*node, known))
    }

    /// Returns the number of members, including those that are down.
    pub fn len(&self) -> usize {
        self.known.len()
    }

    /// Returns the members added since the last call.
    pub fn take_added(&mut self) -> BTreeSet<NodeId> {
        std::mem::take(&mut self.added)
    }

    /// Returns the number of members removed so far.
    pub fn taken_out(&self) -> u64 {
        self.taken_out
    }

    /// Returns the number of members that are alive or suspect.
    pub fn live(&self) -> usize {
        self.live
    }

    /// Returns the liveness of `node`.
    pub fn liveness(&self, node: NodeId) -> Option<Liveness> {
        self.known.get(&node).map(|known| known.liveness)
    }

    /// Adds a member to announce to. It counts as down until it is seen. Returns false if the table
    /// is full.
    pub fn candidate(&mut self, identity: &Identity, hopeful: bool, now: Mono) -> bool {
        if self.known.len() >= MAX_MEMBERS && !self.known.contains_key(&identity.node) {
            return false;
        }
        let added = &mut self.added;
        let known = self.known.entry(identity.node).or_insert_with(|| {
            added.insert(identity.node);
            Known {
                addr: identity.addr,
                bump: identity.bump,
                liveness: Liveness::Down,
                since: now,
                hopeful,
                heard: None,
                mute: false,
                held: None,
                away_until: None,
            }
        });
        if identity.bump > known.bump && !is_live(known.liveness) {
            (known.addr, known.bump, known.held) = (identity.addr, identity.bump, None);
        }
        true
    }

    /// Returns true if foca already has exactly this entry, so that applying it would change
    /// nothing.
    pub fn holds(&self, entry: &MemberEntry) -> bool {
        let Some(known) = self.known.get(&entry.node) else { return false };
        known.bump == entry.bump
            && known.addr == entry.addr
            && known.held.is_some_and(|(incarnation, state)| {
                state == entry.state && (incarnation == entry.incarnation || state == MemberState::Down)
            })
    }

    /// Clears the cached foca state when a new foca instance starts.
    pub fn forget_held(&mut self) {
        self.known.values_mut().for_each(|known| known.held = None);
    }

    /// Records a direct message from `node`. Returns true if it was marked unresponsive.
    pub fn hear(&mut self, node: NodeId, now: Mono) -> bool {
        let Some(known) = self.known.get_mut(&node) else { return false };
        known.heard = Some(now);
        std::mem::take(&mut known.mute)
    }

    /// Marks `node` as unresponsive. Returns true if this is a change.
    pub fn found_mute(&mut self, node: NodeId) -> bool {
        self.known.get_mut(&node).is_some_and(|known| !std::mem::replace(&mut known.mute, true))
    }

    /// Returns the member to evict from a full table: the one that has been down, or unseen, the
    /// longest.
    pub fn longest_down(&self) -> Option<NodeId> {
        let down = self.known.iter().filter(|(_, known)| known.liveness == Liveness::Down || known.hopeful);
        down.min_by_key(|(node, known)| (known.since, **node)).map(|(node, _)| *node)
    }

    /// Updates a member from foca's entry. Returns the liveness change and whether the address
    /// changed.
    pub fn observe(&mut self, member: &Member, now: Mono) -> (Option<Change>, bool) {
        let identity = member.id();
        let before = self.liveness(identity.node);
        if before.is_none() && !self.candidate(identity, false, now) {
            return (None, false);
        }
        let Some(known) = self.known.get_mut(&identity.node) else { return (None, false) };
        let to = match member.state() {
            foca::State::Alive => Liveness::Alive,
            foca::State::Suspect => Liveness::Suspect,
            foca::State::Down if known.away_until.is_some() && !known.hopeful => Liveness::Away,
            foca::State::Down => Liveness::Down,
        };
        let mut moved = false;
        if identity.bump >= known.bump {
            moved = before.is_some() && known.addr != identity.addr;
            (known.addr, known.bump) = (identity.addr, identity.bump);
            let entry = to_entry(member);
            known.held = Some((entry.incarnation, entry.state));
        }
        if before == Some(to) && to != Liveness::Down {
            return (None, moved);
        }
        if to == Liveness::Down {
            known.hopeful = false;
        }
        (self.turn(identity.node, before, to, now), moved)
    }

    fn turn(&mut self, node: NodeId, from: Option<Liveness>, to: Liveness, now: Mono) -> Option<Change> {
        let known = self.known.get_mut(&node)?;
        let was = known.liveness;
        if was == to && from.is_some() {
            return None;
        }
        known.liveness = to;
        if was != to {
            known.since = now;
        }
        if to != Liveness::Away
            && let Some(until) = known.away_until.take()
        {
            self.away.remove(&(until, node));
        }
        if is_live(to) {
            known.hopeful = false;
        }
        self.live = self.live + usize::from(is_live(to)) - usize::from(is_live(was));
        // Do not report a new member that is already down.
        if from.is_none() && to == Liveness::Down { None } else { Some(Change { node, from, to }) }
    }

    /// Marks a member as away and expects it back before `until`.
    ///
    /// The member either left gracefully or was alive before this node restarted. In the second
    /// case, a down report from any node ends the grace period early.
    pub fn set_away(&mut self, node: NodeId, until: Mono, now: Mono) -> Option<Change> {
        let known = self.known.get_mut(&node)?;
        if let Some(old) = known.away_until.replace(until) {
            self.away.remove(&(old, node));
        }
        self.away.insert((until, node));
        let from = Some(known.liveness);
        self.turn(node, from, Liveness::Away, now)
    }

    /// Marks a member as down and ends its grace period.
    pub fn set_down(&mut self, node: NodeId, now: Mono) -> Option<Change> {
        let known = self.known.get_mut(&node)?;
        known.hopeful = false;
        if let Some(until) = known.away_until.take() {
            self.away.remove(&(until, node));
        }
        let from = Some(known.liveness);
        self.turn(node, from, Liveness::Down, now)
    }

    /// Returns when the next grace period ends.
    pub fn next_grace_end(&self) -> Option<Mono> {
        self.away.first().map(|(until, _)| *until)
    }

    /// Returns a member whose grace period has ended, if any.
    pub fn overdue(&self, now: Mono) -> Option<NodeId> {
        self.away.first().filter(|(until, _)| *until <= now).map(|(_, node)| *node)
    }

    /// Marks all down members as presumed alive, after this node concludes that it was partitioned.
    pub fn hope(&mut self) {
        for known in self.known.values_mut().filter(|known| known.liveness == Liveness::Down) {
            known.hopeful = true;
        }
    }

    /// Removes a member and returns its state.
    pub fn remove(&mut self, node: NodeId) -> Option<Known> {
        let known = self.known.remove(&node)?;
        self.taken_out += 1;
        self.added.remove(&node);
        if let Some(until) = known.away_until {
            self.away.remove(&(until, node));
        }
        self.live -= usize::from(is_live(known.liveness));
        Some(known)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::time::Duration;

    fn member(n: u128, bump: u64, state: foca::State) -> Member {
        Member::new(Identity::new(NodeId::from_u128(n), ([10, 0, 0, 1], 1).into(), bump), 0, state)
    }

    #[test]
    fn a_goodbye_outlives_focas_verdict_and_ends_with_the_grace_or_the_return() {
        let node = NodeId::from_u128(1);
        let mut table = Table::default();
        let (up, _) = table.observe(&member(1, 1, foca::State::Alive), Mono(1));
        assert_eq!(up, Some(Change { node, from: None, to: Liveness::Alive }));
        let until = Mono(1) + Duration::from_secs(30);
        assert!(table.set_away(node, until, Mono(2)).is_some());
        assert_eq!(table.observe(&member(1, 1, foca::State::Down), Mono(3)), (None, false));
        assert_eq!((table.liveness(node), table.live()), (Some(Liveness::Away), 0));
        assert_eq!((table.next_grace_end(), table.overdue(Mono(3))), (Some(until), None));

        let (back, _) = table.observe(&member(1, 2, foca::State::Alive), Mono(4));
        assert_eq!(back, Some(Change { node, from: Some(Liveness::Away), to: Liveness::Alive }));
        assert_eq!((table.next_grace_end(), table.live()), (None, 1));

        table.set_away(node, until, Mono(5));
        assert_eq!(table.overdue(until), Some(node));
        let down = table.set_down(node, until);
        assert_eq!(down, Some(Change { node, from: Some(Liveness::Away), to: Liveness::Down }));
        assert_eq!(table.overdue(until), None);
    }

    /// A caller that tracks only additions needs the removal count to detect when to reload all
    /// members.
    #[test]
    fn newcomers_are_named_once_and_who_is_taken_out_is_counted() {
        let mut table = Table::default();
        table.candidate(member(1, 1, foca::State::Alive).id(), true, Mono(1));
        table.observe(&member(2, 1, foca::State::Alive), Mono(1));
        assert_eq!(table.take_added(), BTreeSet::from([1, 2].map(NodeId::from_u128)));
        table.observe(&member(2, 1, foca::State::Suspect), Mono(2));
        assert_eq!((table.take_added().len(), table.taken_out()), (0, 0));
        table.observe(&member(3, 1, foca::State::Alive), Mono(3));
        table.remove(NodeId::from_u128(3));
        assert_eq!((table.take_added().len(), table.taken_out()), (0, 1));
    }

    #[test]
    fn is_bounded_and_knows_who_has_to_make_room() {
        let mut table = Table::default();
        for n in 0..MAX_MEMBERS as u128 {
            assert!(table.candidate(member(n, 1, foca::State::Alive).id(), true, Mono(100 + n as u64)));
        }
        assert!(!table.candidate(member(u128::MAX, 1, foca::State::Alive).id(), true, Mono(0)));
        assert_eq!(table.observe(&member(u128::MAX, 1, foca::State::Alive), Mono(0)), (None, false));
        assert_eq!(table.longest_down(), Some(NodeId::from_u128(0)));
        table.remove(NodeId::from_u128(0));
        assert!(table.observe(&member(u128::MAX, 1, foca::State::Alive), Mono(0)).0.is_some());
    }
}
