//! The member table: the address and liveness of every other node, by stable id.
//!
//! The table combines foca's list with graceful leaves, members restored from disk and removals by
//! an operator. The table has at most `MAX_MEMBERS` entries.

use super::identity::{Identity, Member, to_entry};
use peer_model::ids::NodeId;
use peer_model::limits::MAX_MEMBERS;
use peer_model::nodes::Liveness;
use peer_model::time::MonoTime;
use peer_model::wire::message::{MemberEntry, MemberState};
use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;

/// The local state of one member.
#[derive(Debug, Clone)]
pub(super) struct MemberInfo {
    /// The address of the latest known generation.
    pub addr: SocketAddr,
    /// The latest known generation.
    pub generation: u64,
    /// The member's current state.
    pub liveness: Liveness,
    /// When `liveness` last changed, or when the member was added.
    pub since: MonoTime,
    /// True if the member was probably alive when this node restarted or lost contact, and has not
    /// been seen since. This node tries to contact such members first.
    pub presumed_alive: bool,
    /// When the member last sent a message to this node, on the failure detector's clock.
    pub last_seen: Option<MonoTime>,
    /// True if the member failed a direct check and has sent nothing since.
    pub unresponsive: bool,
    /// What foca has for this generation, if anything.
    foca_state: Option<FocaState>,
    /// When the grace period ends, if the member is away.
    away_until: Option<MonoTime>,
}

/// A copy of the changing parts of foca's entry for a member.
#[derive(Debug, Clone, Copy)]
struct FocaState {
    incarnation: u16,
    state: MemberState,
}

impl MemberInfo {
    /// Returns true if the member is alive or suspect.
    pub fn is_live(&self) -> bool {
        is_live(self.liveness)
    }

    /// Returns the caller's view of the member.
    pub fn as_member(&self, node: NodeId) -> crate::Member {
        crate::Member {
            node,
            addr: self.addr,
            liveness: self.liveness,
            since: self.since,
            is_presumed_alive: self.presumed_alive,
        }
    }

    /// Returns an entry to send to other nodes. Its incarnation is zero, because only foca tracks
    /// incarnations.
    pub fn as_entry(&self, node: NodeId, state: MemberState) -> MemberEntry {
        MemberEntry {
            node,
            addr: self.addr,
            generation: self.generation,
            incarnation: 0,
            state,
        }
    }
}

/// A change of one member's liveness.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct LivenessChange {
    /// The member.
    pub node: NodeId,
    /// The previous state, or `None` for a new member.
    pub from: Option<Liveness>,
    /// The new state.
    pub to: Liveness,
}

/// All other members, with an index of the grace periods of those that are away.
#[derive(Debug, Default)]
pub(super) struct MemberTable {
    members: BTreeMap<NodeId, MemberInfo>,
    /// The members that are away, in the order in which their grace periods end.
    away: BTreeSet<(MonoTime, NodeId)>,
    live_count: usize,
    /// The members added or removed since the last call to `take_added_or_removed`.
    added_or_removed: BTreeSet<NodeId>,
}

fn is_live(liveness: Liveness) -> bool {
    matches!(liveness, Liveness::Alive | Liveness::Suspect)
}

impl MemberTable {
    /// Returns the state of `node`.
    pub fn get(&self, node: NodeId) -> Option<&MemberInfo> {
        self.members.get(&node)
    }

    /// Returns all members in order of id.
    pub fn iter(&self) -> impl Iterator<Item = (NodeId, &MemberInfo)> {
        self.members.iter().map(|(node, info)| (*node, info))
    }

    /// Returns the number of members, including those that are down.
    pub fn len(&self) -> usize {
        self.members.len()
    }

    /// Returns the members added or removed since the last call.
    pub fn take_added_or_removed(&mut self) -> BTreeSet<NodeId> {
        std::mem::take(&mut self.added_or_removed)
    }

    /// Returns the number of members that are alive or suspect.
    pub fn live_count(&self) -> usize {
        self.live_count
    }

    /// Returns the liveness of `node`.
    pub fn liveness(&self, node: NodeId) -> Option<Liveness> {
        self.members.get(&node).map(|info| info.liveness)
    }

    /// Returns the members that have this liveness, in order of id.
    pub fn nodes_with(&self, liveness: Liveness) -> impl Iterator<Item = NodeId> {
        self.iter()
            .filter(move |(_, info)| info.liveness == liveness)
            .map(|(node, _)| node)
    }

    /// Returns true if `node` is alive or suspect.
    pub fn is_live(&self, node: NodeId) -> bool {
        self.get(node).is_some_and(MemberInfo::is_live)
    }

    /// Returns true if `generation` is the latest known generation of `node`, and it is alive.
    pub fn is_alive_in(&self, node: NodeId, generation: u64) -> bool {
        self.get(node)
            .is_some_and(|info| info.liveness == Liveness::Alive && info.generation == generation)
    }

    /// Returns true if a generation of `node` above `generation` is known.
    pub fn has_newer_generation(&self, node: NodeId, generation: u64) -> bool {
        self.get(node)
            .is_some_and(|info| info.generation > generation)
    }

    /// Returns the latest known generation of `node` with its address.
    pub fn identity(&self, node: NodeId) -> Option<Identity> {
        let info = self.get(node)?;
        Some(Identity::new(node, info.addr, info.generation))
    }

    /// Adds a member that this node should try to contact. It counts as down until it responds. If
    /// the member is known but not live, only a newer generation and its address are stored.
    /// Returns false if the table is full.
    pub fn add_candidate(
        &mut self,
        identity: &Identity,
        presumed_alive: bool,
        now: MonoTime,
    ) -> bool {
        if let Some(info) = self.members.get_mut(&identity.node) {
            if identity.generation > info.generation && !info.is_live() {
                info.addr = identity.addr;
                info.generation = identity.generation;
                info.foca_state = None;
            }
            return true;
        }

        if self.members.len() >= MAX_MEMBERS {
            return false;
        }

        let info = MemberInfo {
            addr: identity.addr,
            generation: identity.generation,
            liveness: Liveness::Down,
            since: now,
            presumed_alive,
            last_seen: None,
            unresponsive: false,
            foca_state: None,
            away_until: None,
        };
        self.members.insert(identity.node, info);
        self.added_or_removed.insert(identity.node);
        true
    }

    /// Returns true if foca already has exactly this entry, so that applying it would change
    /// nothing.
    pub fn foca_has_entry(&self, entry: &MemberEntry) -> bool {
        let Some(info) = self.members.get(&entry.node) else {
            return false;
        };
        let Some(known) = info.foca_state else {
            return false;
        };

        let is_same_identity = info.generation == entry.generation && info.addr == entry.addr;
        if !is_same_identity || known.state != entry.state {
            return false;
        }

        // Down is final for a generation, so its incarnation does not matter.
        known.state == MemberState::Down || known.incarnation == entry.incarnation
    }

    /// Clears the cached foca state when a new foca instance starts.
    pub fn clear_foca_state(&mut self) {
        for info in self.members.values_mut() {
            info.foca_state = None;
        }
    }

    /// Records a direct message from `node`. Returns true if `node` was marked unresponsive.
    pub fn record_message(&mut self, node: NodeId, now: MonoTime) -> bool {
        let Some(info) = self.members.get_mut(&node) else {
            return false;
        };

        info.last_seen = Some(now);
        std::mem::take(&mut info.unresponsive)
    }

    /// Marks `node` as unresponsive. Returns true if this is a change.
    pub fn mark_unresponsive(&mut self, node: NodeId) -> bool {
        let Some(info) = self.members.get_mut(&node) else {
            return false;
        };

        let was_responsive = !info.unresponsive;
        info.unresponsive = true;
        was_responsive
    }

    /// Returns the member to evict from a full table: of the members that are down or presumed
    /// alive, the member whose liveness changed the longest ago.
    pub fn longest_down(&self) -> Option<NodeId> {
        self.iter()
            .filter(|(_, info)| info.liveness == Liveness::Down || info.presumed_alive)
            .min_by_key(|(node, info)| (info.since, *node))
            .map(|(node, _)| node)
    }

    /// Updates a member from foca's entry. Returns the liveness change and whether the address
    /// changed.
    pub fn observe(&mut self, member: &Member, now: MonoTime) -> (Option<LivenessChange>, bool) {
        let identity = member.id();
        let before = self.liveness(identity.node);
        if before.is_none() {
            self.add_candidate(identity, false, now);
        }
        let Some(info) = self.members.get_mut(&identity.node) else {
            // The table is full.
            return (None, false);
        };

        let mut addr_changed = false;
        if identity.generation >= info.generation {
            addr_changed = before.is_some() && info.addr != identity.addr;
            info.addr = identity.addr;
            info.generation = identity.generation;

            let MemberEntry {
                incarnation, state, ..
            } = to_entry(member);
            info.foca_state = Some(FocaState { incarnation, state });
        }

        // foca lists a member that left gracefully as down, but its grace period continues. A
        // member that is only presumed alive loses its grace period.
        let left_gracefully = info.away_until.is_some() && !info.presumed_alive;
        let to = match member.state() {
            foca::State::Alive => Liveness::Alive,
            foca::State::Suspect => Liveness::Suspect,
            foca::State::Down if left_gracefully => Liveness::Away,
            foca::State::Down => Liveness::Down,
        };
        if to == Liveness::Down {
            info.presumed_alive = false;
        }

        let change = self.transition(identity.node, before, to, now);
        (change, addr_changed)
    }

    /// Sets the liveness of `node` and returns the change to report. `from` is `None` for a member
    /// that has just been added.
    fn transition(
        &mut self,
        node: NodeId,
        from: Option<Liveness>,
        to: Liveness,
        now: MonoTime,
    ) -> Option<LivenessChange> {
        let info = self.members.get_mut(&node)?;
        let previous = info.liveness;
        // This also covers a new member that is already down, which is not reported.
        if previous == to {
            return None;
        }

        info.liveness = to;
        info.since = now;

        if to != Liveness::Away
            && let Some(until) = info.away_until.take()
        {
            self.away.remove(&(until, node));
        }

        if is_live(previous) {
            self.live_count -= 1;
        }
        if is_live(to) {
            self.live_count += 1;
            info.presumed_alive = false;
        }

        Some(LivenessChange { node, from, to })
    }

    /// Marks a member as away with a grace period that ends at `until`.
    ///
    /// The member either left gracefully or was alive before this node restarted. In the second
    /// case, a down report from any node ends the grace period early.
    pub fn set_away(
        &mut self,
        node: NodeId,
        until: MonoTime,
        now: MonoTime,
    ) -> Option<LivenessChange> {
        let info = self.members.get_mut(&node)?;
        if let Some(old) = info.away_until.replace(until) {
            self.away.remove(&(old, node));
        }
        self.away.insert((until, node));

        let from = Some(info.liveness);
        self.transition(node, from, Liveness::Away, now)
    }

    /// Marks a member as down and ends its grace period.
    pub fn set_down(&mut self, node: NodeId, now: MonoTime) -> Option<LivenessChange> {
        let info = self.members.get_mut(&node)?;
        info.presumed_alive = false;
        if let Some(until) = info.away_until.take() {
            self.away.remove(&(until, node));
        }

        let from = Some(info.liveness);
        self.transition(node, from, Liveness::Down, now)
    }

    /// Returns when the next grace period ends.
    pub fn next_grace_end(&self) -> Option<MonoTime> {
        self.away.first().map(|(until, _)| *until)
    }

    /// Returns a member whose grace period has ended, if any.
    pub fn overdue(&self, now: MonoTime) -> Option<NodeId> {
        self.away
            .first()
            .filter(|(until, _)| *until <= now)
            .map(|(_, node)| *node)
    }

    /// Marks all down members as presumed alive, after this node concludes that it was partitioned.
    pub fn presume_down_members_alive(&mut self) {
        for info in self.members.values_mut() {
            if info.liveness == Liveness::Down {
                info.presumed_alive = true;
            }
        }
    }

    /// Removes a member and returns its state.
    pub fn remove(&mut self, node: NodeId) -> Option<MemberInfo> {
        let info = self.members.remove(&node)?;
        self.added_or_removed.insert(node);

        if let Some(until) = info.away_until {
            self.away.remove(&(until, node));
        }
        if info.is_live() {
            self.live_count -= 1;
        }

        Some(info)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::time::Duration;

    fn member(n: u128, generation: u64, state: foca::State) -> Member {
        Member::new(
            Identity::new(NodeId::from_u128(n), ([10, 0, 0, 1], 1).into(), generation),
            0,
            state,
        )
    }

    #[test]
    fn away_member_stays_away_until_return_or_grace_end() {
        let node = NodeId::from_u128(1);
        let mut table = MemberTable::default();
        let (up, _) = table.observe(&member(1, 1, foca::State::Alive), MonoTime(1));
        assert_eq!(
            up,
            Some(LivenessChange {
                node,
                from: None,
                to: Liveness::Alive
            })
        );
        let until = MonoTime(1) + Duration::from_secs(30);
        assert!(table.set_away(node, until, MonoTime(2)).is_some());
        assert_eq!(
            table.observe(&member(1, 1, foca::State::Down), MonoTime(3)),
            (None, false)
        );
        assert_eq!(
            (table.liveness(node), table.live_count()),
            (Some(Liveness::Away), 0)
        );
        assert_eq!(
            (table.next_grace_end(), table.overdue(MonoTime(3))),
            (Some(until), None)
        );

        let (back, _) = table.observe(&member(1, 2, foca::State::Alive), MonoTime(4));
        assert_eq!(
            back,
            Some(LivenessChange {
                node,
                from: Some(Liveness::Away),
                to: Liveness::Alive
            })
        );
        assert_eq!((table.next_grace_end(), table.live_count()), (None, 1));

        table.set_away(node, until, MonoTime(5));
        assert_eq!(table.overdue(until), Some(node));
        let down = table.set_down(node, until);
        assert_eq!(
            down,
            Some(LivenessChange {
                node,
                from: Some(Liveness::Away),
                to: Liveness::Down
            })
        );
        assert_eq!(table.overdue(until), None);
    }

    #[test]
    fn additions_and_removals_are_reported_once() {
        let mut table = MemberTable::default();
        table.add_candidate(member(1, 1, foca::State::Alive).id(), true, MonoTime(1));
        table.observe(&member(2, 1, foca::State::Alive), MonoTime(1));
        assert_eq!(
            table.take_added_or_removed(),
            BTreeSet::from([1, 2].map(NodeId::from_u128))
        );
        table.observe(&member(2, 1, foca::State::Suspect), MonoTime(2));
        assert_eq!(table.take_added_or_removed(), BTreeSet::new());
        table.observe(&member(3, 1, foca::State::Alive), MonoTime(3));
        table.remove(NodeId::from_u128(2));
        assert_eq!(
            table.take_added_or_removed(),
            BTreeSet::from([2, 3].map(NodeId::from_u128))
        );
    }

    #[test]
    fn full_table_rejects_members_and_selects_longest_down() {
        let mut table = MemberTable::default();
        for n in 0..MAX_MEMBERS as u128 {
            assert!(table.add_candidate(
                member(n, 1, foca::State::Alive).id(),
                true,
                MonoTime(100 + n as u64)
            ));
        }
        assert!(!table.add_candidate(
            member(u128::MAX, 1, foca::State::Alive).id(),
            true,
            MonoTime(0)
        ));
        assert_eq!(
            table.observe(&member(u128::MAX, 1, foca::State::Alive), MonoTime(0)),
            (None, false)
        );
        assert_eq!(table.longest_down(), Some(NodeId::from_u128(0)));
        table.remove(NodeId::from_u128(0));
        assert!(
            table
                .observe(&member(u128::MAX, 1, foca::State::Alive), MonoTime(0))
                .0
                .is_some()
        );
    }
}
