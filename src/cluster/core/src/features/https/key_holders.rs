//! The nodes that may hold the keys of certificates and of ACME accounts.
//!
//! Full nodes hold all of them. A worker holds the keys of certificates if an operator has given it
//! the label [`peer_model::https::TLS_LABEL`].
//!
//! Every private key has the *key generation* in which it was created. A key of an earlier
//! generation is *exposed*, and should be replaced. Certificates (`site`) and accounts count their
//! generations separately.
//!
//! Invariant: the entry that ends a node's right to hold keys also starts a new key generation.

use super::{Provider, TlsRecords};
use crate::state::cluster::{Changes, ClusterState};
use crate::state::io::{Warning, WarningCode};
use peer_model::https::{CertificateId, KeyGenerations, has_tls_label};
use peer_model::ids::NodeId;
use peer_model::injected_bugs::{Bug, is_injected};
use peer_model::limits::MAX_REQUESTED_CERTIFICATES;
use peer_model::record::{Key, Value};
use peer_model::time::WallTime;
use peer_model::trust::Role;
use peer_model::trust::sealed::DataKey;
use peer_store::Store;
use std::collections::BTreeMap;

/// The keys that a node may hold. Each variant includes the earlier ones.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum KeyAccess {
    /// No key.
    None,
    /// The keys of certificates.
    Site,
    /// Every key.
    All,
}

impl KeyAccess {
    /// Returns the access of a member with this role and these labels.
    pub fn new(role: Role, labels: &BTreeMap<String, String>) -> Self {
        match role {
            Role::Full => Self::All,
            Role::Worker if has_tls_label(labels) => Self::Site,
            Role::Worker => Self::None,
        }
    }

    /// Returns the access that a node has now.
    pub fn of(node: NodeId, cluster: &ClusterState) -> Self {
        if cluster.members.is_removed(node) {
            return Self::None;
        }

        Self::new(cluster.role(node), &cluster.store.node_spec(node).labels)
    }
}

/// Returns the changes that must accompany a change of a node's access to `new`.
pub fn access_changes(node: NodeId, new: KeyAccess, cluster: &ClusterState) -> Changes {
    let old = KeyAccess::of(node, cluster);
    if new >= old || !has_keys(&cluster.store) {
        return Changes::new();
    }

    let loses_site_keys = new == KeyAccess::None;
    let loses_account_keys = old == KeyAccess::All;

    let KeyGenerations { site, account } = cluster.store.key_generations();
    let generations = KeyGenerations {
        site: site.saturating_add(u64::from(loses_site_keys)),
        account: account.saturating_add(u64::from(loses_account_keys)),
    };
    let value = Value::KeyGenerations(generations);
    vec![(Key::KeyGenerations, Some(value))]
}

/// Returns what the operator must know about the certificates if a node's access changes to `new`.
pub fn access_warnings(
    node: NodeId,
    new: KeyAccess,
    cluster: &ClusterState,
    now: WallTime,
) -> Vec<Warning> {
    if new != KeyAccess::None || KeyAccess::of(node, cluster) == KeyAccess::None {
        return Vec::new();
    }

    let records = TlsRecords::new(&cluster.store, now);
    let hostname = cluster.store.hostname(node);
    let mut warnings = Vec::new();

    let orders_again = cluster.route_hosts().iter().any(|(host, mode)| {
        records.issued(host).is_some() && records.provider(host, *mode) == Provider::Acme
    });
    if orders_again {
        let text = format!(
            "{hostname} had the keys of the ACME certificates, so the cluster orders new ones and \
             serves the old ones meanwhile: check the orders with `peer tls ls`"
        );
        warnings.push(Warning::new(WarningCode::General, text));
    }

    let has_added = cluster.store.certificates().any(|certificate| {
        matches!(certificate.id, CertificateId::Added(_)) && !certificate.chain.is_expired(now)
    });
    if has_added {
        let text = format!(
            "{hostname} had the keys of the added certificates: replace them with `peer tls add`; \
             `peer status` lists them"
        );
        warnings.push(Warning::new(WarningCode::General, text));
    }

    warnings
}

/// Returns true if the cluster has any key that could be exposed. Every order has an account.
fn has_keys(store: &Store) -> bool {
    store.certificates().next().is_some() || store.acme_accounts().next().is_some()
}

/// Returns the *data keys* of `certificates`, if `node` may hold them. Each decrypts one
/// certificate's private key. Only this node's own records decide about the access.
pub fn data_keys_for(
    node: NodeId,
    certificates: &[CertificateId],
    cluster: &ClusterState,
) -> Vec<DataKey> {
    // Without its admission record, a node's role is unknown, and would default to a full node.
    let is_admitted = cluster.store.admission(node).is_some();
    let has_access =
        KeyAccess::of(node, cluster) != KeyAccess::None || is_injected(Bug::SendsAnyCertificateKey);
    if !is_admitted || !has_access {
        return Vec::new();
    }

    let keyring = cluster.keys.keyring();
    let mut keys = Vec::new();
    for id in certificates.iter().take(MAX_REQUESTED_CERTIFICATES) {
        if let Some(certificate) = cluster.store.certificate(id)
            && let Ok(key) = keyring.data_key(&id.seal_context(), &certificate.key.0)
        {
            keys.push(key);
        }
    }
    keys
}
