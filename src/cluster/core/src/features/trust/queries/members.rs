//! Queries about the list of members and the join tokens.
//!
//! [`admission`] describes issued and standing tokens.

use crate::features::trust::commands::admission;
use crate::features::trust::commands::admission::ValidToken;
use crate::machinery::query::Query;
use crate::state::io::RequestError;
use peer_crypto::TokenSecret;
use peer_model::ids::NodeId;
use peer_model::trust::{Admission, JoinToken, PublicKey, Role, RosterEntry, TokenState};
use std::collections::BTreeMap;
use std::net::SocketAddr;

impl Query<'_> {
    /// Returns a node's role.
    pub fn role(&self, node: NodeId) -> Role {
        self.cluster.role(node)
    }

    /// Returns the record of a node's admission, if it has arrived.
    pub fn admission(&self, node: NodeId) -> Option<Admission> {
        self.cluster.store.admission(node).cloned()
    }

    /// Returns the current key and role of each member, including this node.
    pub fn roster(&self) -> BTreeMap<NodeId, RosterEntry> {
        let nodes = self
            .cluster
            .store
            .admissions()
            .map(|admission| admission.node);
        let members = nodes.filter(|node| !self.cluster.members.is_removed(*node));
        members
            .filter_map(|node| Some((node, self.cluster.store.roster_entry(node)?)))
            .collect()
    }

    /// Returns true if the cluster's settings have reached this node.
    pub fn has_settings(&self) -> bool {
        self.cluster.store.cluster_settings().is_some()
    }

    /// Returns the issued tokens with their states, oldest first.
    pub fn join_tokens(&self) -> Vec<(JoinToken, TokenState)> {
        let store = &self.cluster.store;
        let generations = store
            .cluster_settings()
            .map(|settings| settings.token_generations)
            .unwrap_or_default();

        let mut tokens: Vec<_> = store
            .join_tokens()
            .map(|token| (token.clone(), token.state(generations, self.now.wall)))
            .collect();
        tokens.sort_by_key(|(token, _)| token.created);
        tokens
    }

    /// Returns the secret of the token that Docker's API shows for a role.
    ///
    /// # Errors
    ///
    /// Fails if the role has none, on a worker, and on a node that has just joined.
    pub fn standing_token(&self, role: Role) -> Result<TokenSecret, RequestError> {
        admission::standing_token(role, self.cluster)
    }

    /// Checks that the token with this public key can admit `node`.
    ///
    /// # Errors
    ///
    /// Fails if the token is unknown or invalid in this node's records. Those may be outdated, so
    /// the caller must first wait until this node has applied all committed entries.
    pub fn check_token(&self, token: &PublicKey, node: NodeId) -> Result<ValidToken, RequestError> {
        admission::check_token(token, node, self.cluster, self.now.wall)
    }

    /// Returns the leader's address, unless this node is the leader or no leader is known.
    pub fn other_leader_address(&self) -> Option<SocketAddr> {
        let (leader, _) = self.cluster.leader(self.now.mono)?;
        if leader == self.cluster.me() {
            return None;
        }

        self.cluster.members.address(leader)
    }

    /// Returns true if this node is a worker, and no full node is alive or suspect.
    pub fn is_worker_without_full_node(&self) -> bool {
        self.cluster.is_worker_without_full_node()
    }

    /// Returns true if another member is neither alive nor suspect.
    pub fn has_unreachable_member(&self) -> bool {
        let members = &self.cluster.members;

        // The member table is saved only periodically, so the records complete it.
        let mut nodes = members.ids().chain(self.cluster.store.nodes());
        nodes.any(|node| !members.is_removed(node) && !members.is_reachable(node))
    }

    /// Returns how often operators have requested new signing keys.
    pub fn node_key_generation(&self) -> u64 {
        self.cluster
            .store
            .cluster_settings()
            .map_or(0, |settings| settings.node_key_generation)
    }
}
