//! The decision whether a [credential](crate::credential) belongs to a member.
//!
//! The list of members is replicated, so a node's copy can be behind. A credential is accepted if
//! its node was not removed and one of these holds:
//!
//! 1. The node is listed with this key.
//! 2. The node is listed with an earlier key, which has endorsed this one.
//! 3. The node is not listed, and a listed full node has endorsed it as a full node. A leader signs
//!    only after the commit, so this proves that the local list is behind. Without this rule, a
//!    node that was down while its peers were replaced could never catch up.
//!
//! An operator can also [vouch](Roster::vouch_for) for a node that a listed worker has endorsed.
//!
//! Invariant: a key that is known to be removed or replaced supports no credential.

use crate::{Credential, Identity};
use peer_model::ids::{ClusterId, NodeId};
use peer_model::trust::{Role, RosterEntry};
use std::collections::BTreeMap;

/// The reason why a credential is not accepted.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum Untrusted {
    /// The credential names another cluster.
    #[error("the node belongs to another cluster")]
    OtherCluster,
    /// The node was removed.
    #[error("the node was removed from the cluster")]
    Removed,
    /// The node is listed with another key, which has not endorsed this one.
    #[error("the node's key has been replaced")]
    ReplacedKey,
    /// The node is not listed, and no listed full node has endorsed it as a full node.
    #[error("the node is not in the list of members")]
    Unlisted,
}

/// The listed nodes whose endorsements of other nodes count.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Endorsers {
    FullNodes,
    AnyMember,
}

/// One node's copy of the list of members.
#[derive(Debug)]
pub struct Roster {
    cluster: ClusterId,
    local_id: NodeId,
    members: BTreeMap<NodeId, RosterEntry>,
    /// The encoded removal record of each removed node.
    removed: BTreeMap<NodeId, Vec<u8>>,
    /// False until a joining node has received records. It does not know the removed nodes before
    /// that, and their endorsements are still valid.
    has_records: bool,
}

impl Roster {
    /// Creates the list with which the node joined.
    pub fn new(identity: &Identity) -> Self {
        let full_nodes = &identity.enrollment.full_nodes;

        let mut members = BTreeMap::new();
        for (&node, &key) in full_nodes {
            members.insert(
                node,
                RosterEntry {
                    key,
                    role: Role::Full,
                },
            );
        }
        members.insert(identity.node(), identity.roster_entry());

        Self {
            cluster: identity.cluster(),
            local_id: identity.node(),
            members,
            removed: BTreeMap::new(),
            // Only the founder has no other full nodes, and it has no records to wait for.
            has_records: full_nodes.is_empty(),
        }
    }

    /// Adds or replaces entries from the replicated records.
    pub fn update(&mut self, entries: BTreeMap<NodeId, RosterEntry>) {
        if entries.contains_key(&self.local_id) {
            self.has_records = true;
        }
        self.members.extend(entries);
    }

    /// Removes nodes permanently. Each comes with its encoded removal record.
    pub fn remove(&mut self, nodes: BTreeMap<NodeId, Vec<u8>>) {
        self.members.retain(|node, _| !nodes.contains_key(node));
        self.removed.extend(nodes);
    }

    /// Returns true if `node` is listed as a full node.
    pub fn is_full(&self, node: NodeId) -> bool {
        self.members
            .get(&node)
            .is_some_and(|entry| entry.role == Role::Full)
    }

    /// Returns the removal record of `node`, or `None` if it was not removed.
    pub fn removal_record(&self, node: NodeId) -> Option<&[u8]> {
        self.removed.get(&node).map(Vec::as_slice)
    }

    /// Checks a credential whose key the connection has authenticated.
    pub fn authorize(&self, credential: &Credential) -> Result<(), Untrusted> {
        self.check(credential, Endorsers::FullNodes)
    }

    /// Lists an unlisted node as a full node, because an operator has named it as one. A listed
    /// member must have endorsed it. That may be a worker, whose promotion this node has missed.
    pub fn vouch_for(&mut self, credential: &Credential) {
        let is_listed = self.members.contains_key(&credential.node());
        if is_listed || self.check(credential, Endorsers::AnyMember).is_err() {
            return;
        }

        let entry = RosterEntry {
            key: credential.key(),
            role: Role::Full,
        };
        self.members.insert(credential.node(), entry);
    }

    fn check(&self, credential: &Credential, endorsers: Endorsers) -> Result<(), Untrusted> {
        let node = credential.node();
        if credential.cluster() != self.cluster {
            return Err(Untrusted::OtherCluster);
        }
        if self.removed.contains_key(&node) {
            return Err(Untrusted::Removed);
        }

        let refusal = if self.members.contains_key(&node) {
            Untrusted::ReplacedKey
        } else {
            Untrusted::Unlisted
        };
        let Some(distance) = self.distance_to_listed_key(credential, endorsers) else {
            return Err(refusal);
        };

        // Each endorsement before the listed key must be signed with the key of the next one.
        let signers = credential.chain().skip(1);
        for (endorsement, signer) in credential.chain().zip(signers).take(distance) {
            if !endorsement.is_signed_by(&signer.key, self.cluster) {
                return Err(refusal);
            }
        }

        Ok(())
    }

    /// Returns how many endorsements precede the first listed key, if they are all permitted. It
    /// does not check their signatures.
    fn distance_to_listed_key(
        &self,
        credential: &Credential,
        endorsers: Endorsers,
    ) -> Option<usize> {
        // The listed node that the chain has reached with a key other than its listed one.
        let mut listed_node = None;
        // True while the chain consists only of keys of the credential's own node.
        let mut is_own_key = true;

        for (index, endorsement) in credential.chain().enumerate() {
            // A key of a removed node supports no credential.
            if self.removed.contains_key(&endorsement.node) {
                return None;
            }

            // Once the chain has reached a listed node, only that node's earlier keys may follow.
            if listed_node.is_some_and(|node| node != endorsement.node) {
                return None;
            }

            if endorsement.node != credential.node() {
                is_own_key = false;
            }

            match self.members.get(&endorsement.node) {
                // Any node may endorse its own next key. Only a full node may endorse other nodes.
                Some(entry) if entry.key == endorsement.key => {
                    let may_endorse =
                        is_own_key || entry.role == Role::Full || endorsers == Endorsers::AnyMember;
                    return may_endorse.then_some(index);
                }
                // The node may have rotated its key. Its listed key must then follow in the chain.
                Some(_) => listed_node = Some(endorsement.node),
                // The local list may lack a new full node. This needs the records, which contain
                // the removed nodes.
                None if self.has_records && endorsement.role == Role::Full => {}
                None => return None,
            }
        }

        None
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{Enrollment, PrivateKeys, node_id_from_key};
    use peer_model::time::WallTime;

    fn founder() -> Identity {
        Identity::new_cluster(ClusterId::from_u128(1), WallTime(0)).unwrap()
    }

    fn admit_as(leader: &Identity, node: Option<NodeId>, role: Role) -> Identity {
        let keys = PrivateKeys::generate().unwrap();
        let key = keys.public().signing;
        let credential = leader.endorse(node.unwrap_or(node_id_from_key(&key)), key, role);
        let full_nodes = BTreeMap::from([(leader.node(), leader.roster_entry().key)]);
        Identity::new(
            keys,
            Enrollment {
                credential,
                full_nodes,
                key_generation: 0,
            },
            WallTime(0),
        )
        .unwrap()
    }

    fn admit(leader: &Identity, role: Role) -> Identity {
        admit_as(leader, None, role)
    }

    fn roster_of(members: &[&Identity]) -> Roster {
        let mut roster = Roster::new(members[0]);
        roster.update(
            members
                .iter()
                .map(|member| (member.node(), member.roster_entry()))
                .collect(),
        );
        roster
    }

    #[test]
    fn outdated_list_accepts_endorsed_full_nodes_but_no_workers() {
        let first = founder();
        let second = admit(&first, Role::Full).rotated(1).unwrap();
        let roster = roster_of(&[&first]);
        assert_eq!(
            roster.authorize(admit(&second, Role::Full).credential()),
            Ok(())
        );
        assert_eq!(
            roster.authorize(admit(&second, Role::Worker).credential()),
            Err(Untrusted::Unlisted)
        );
        assert_eq!(
            roster.authorize(founder().credential()),
            Err(Untrusted::Unlisted)
        );
    }

    #[test]
    fn worker_cannot_endorse_another_node() {
        let first = founder();
        let worker = admit(&first, Role::Worker);
        let promoted_by_itself = admit_as(&worker, Some(worker.node()), Role::Full);
        for roster in [roster_of(&[&first]), roster_of(&[&first, &worker])] {
            for sponsor in [&worker, &promoted_by_itself] {
                assert_eq!(
                    roster.authorize(admit(sponsor, Role::Full).credential()),
                    Err(Untrusted::Unlisted)
                );
            }
        }
        assert_eq!(
            roster_of(&[&first]).authorize(promoted_by_itself.credential()),
            Err(Untrusted::Unlisted)
        );
    }

    #[test]
    fn vouching_lists_only_a_node_that_a_member_has_endorsed() {
        let first = founder();
        let promoted = admit(&first, Role::Worker);
        let successor = admit(&promoted, Role::Full);
        let outsider = founder();
        let mut roster = roster_of(&[&first, &promoted]);
        assert!(roster.authorize(successor.credential()).is_err());

        for node in [&promoted, &successor, &outsider] {
            roster.vouch_for(node.credential());
        }

        assert_eq!(roster.authorize(successor.credential()), Ok(()));
        assert!(roster.authorize(outsider.credential()).is_err());
        assert!(!roster.is_full(promoted.node()));
    }

    #[test]
    fn removed_node_supports_no_credential() {
        let first = founder();
        let removed = admit(&first, Role::Full);
        let listed = admit(&removed, Role::Full);
        let mut roster = roster_of(&[&first, &removed, &listed]);
        roster.remove(BTreeMap::from([(removed.node(), Vec::new())]));
        assert_eq!(
            roster.authorize(removed.credential()),
            Err(Untrusted::Removed)
        );
        assert_eq!(
            roster.authorize(admit(&removed, Role::Full).credential()),
            Err(Untrusted::Unlisted)
        );
        assert_eq!(roster.authorize(listed.credential()), Ok(()));
    }

    #[test]
    fn replaced_key_supports_no_credential() {
        let first = founder();
        let stolen = admit(&first, Role::Full);
        let current = stolen.rotated(1).unwrap();
        assert_eq!(
            roster_of(&[&first, &stolen]).authorize(current.credential()),
            Ok(())
        );
        let roster = roster_of(&[&first, &current]);
        assert_eq!(
            roster.authorize(stolen.credential()),
            Err(Untrusted::ReplacedKey)
        );
        assert_eq!(
            roster.authorize(stolen.rotated(2).unwrap().credential()),
            Err(Untrusted::ReplacedKey)
        );
        assert_eq!(
            roster.authorize(admit(&stolen, Role::Full).credential()),
            Err(Untrusted::Unlisted)
        );
    }

    #[test]
    fn full_node_cannot_endorse_a_key_for_a_listed_node() {
        let first = founder();
        let victim = admit(&first, Role::Full);
        let impostor = admit_as(&first, Some(victim.node()), Role::Full);
        assert_eq!(
            roster_of(&[&first, &victim]).authorize(impostor.credential()),
            Err(Untrusted::ReplacedKey)
        );
    }

    #[test]
    fn endorsement_with_wrong_signature_is_refused() {
        let first = founder();
        let attacker = founder();
        let entry = attacker.roster_entry();
        let forged = first.credential().endorse(
            attacker.signing_key(),
            attacker.node(),
            entry.key,
            Role::Full,
        );
        assert_eq!(
            roster_of(&[&first]).authorize(&forged),
            Err(Untrusted::Unlisted)
        );
    }

    #[test]
    fn joining_node_accepts_no_endorsement_before_it_has_records() {
        let first = founder();
        let joining = admit(&first, Role::Full);
        let maybe_removed = admit(&first, Role::Full);
        assert_eq!(Roster::new(&joining).authorize(first.credential()), Ok(()));
        assert_eq!(
            Roster::new(&joining).authorize(maybe_removed.credential()),
            Err(Untrusted::Unlisted)
        );
        assert_eq!(
            roster_of(&[&joining]).authorize(maybe_removed.credential()),
            Ok(())
        );
    }
}
