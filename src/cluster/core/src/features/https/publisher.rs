//! Builds the table of TLS certificates with which this node serves HTTPS, and sends it to the data
//! plane whenever it changes.
//!
//! The certificates' private keys are sealed. What a node does depends on its [`KeyAccess`]:
//!
//! - `All`: a full node opens them with the cluster key.
//! - `Site`: a worker with the label `peer.tls` requests their data keys from a full node. Each
//!   data key opens one private key.
//! - `None`: any other worker opens nothing. It *relays*: it forwards its TLS streams to the full
//!   nodes, which the table lists. A `Site` worker also relays while it lacks a data key.
//!
//! Invariant: a worker keeps the keys only in memory, and drops them when it loses the label.

use super::WallTimer;
use super::key_holders::KeyAccess;
use super::records::TlsRecords;
use crate::features::trust::key_requests::KeyRequests;
use crate::features::trust::sealing::into_text;
use crate::state::cluster::{ClusterState, Members};
use crate::state::io::Effect;
use crate::state::outbox::Outbox;
use peer_crypto::{Keyring, SealError, data_key_id, open_with};
use peer_model::https::host::HostName;
use peer_model::https::{
    Certificate, CertificateId, CertificateTable, SecretText, UnsealedCertificate,
};
use peer_model::ids::NodeId;
use peer_model::injected_bugs::{Bug, is_injected};
use peer_model::limits::MAX_REQUESTED_CERTIFICATES;
use peer_model::record::{Key, RevisionId};
use peer_model::spec::TlsMode;
use peer_model::time::{MonoTime, Now, WallTime, earlier_deadline};
use peer_model::trust::sealed::{DataKey, DataKeyId};
use peer_model::wire::message::Message;
use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::Arc;

/// Opened certificates by their data key, which differs for each certificate that was ever stored.
type OpenedCertificates = BTreeMap<DataKeyId, Arc<UnsealedCertificate>>;

/// Keeps the data plane's [`CertificateTable`] current.
#[derive(Default)]
pub struct CertificatePublisher {
    hosts: RouteHosts,
    /// The latest table. It is `None` before the first one.
    table: Option<Arc<CertificateTable>>,
    /// True if the table may be outdated.
    is_dirty: bool,
    /// Expires when a certificate becomes valid or invalid.
    timer: WallTimer,
    /// True if this node needs full nodes to handle TLS for it, even if none is up.
    is_relaying: bool,

    /// The certificates in the table.
    opened: OpenedCertificates,
    /// The certificates that the table needs, but that this node cannot open.
    missing: BTreeMap<DataKeyId, CertificateId>,
    /// The data keys for `missing` that have arrived since the last table.
    received: BTreeMap<DataKeyId, DataKey>,
    requests: KeyRequests,
}

/// The hosts of all routes with their TLS modes: a cache of [`ClusterState::route_hosts`]. It is
/// not computed until some service has had a route.
#[derive(Default)]
struct RouteHosts {
    modes: BTreeMap<HostName, TlsMode>,
    /// The revisions that have not been checked for routes.
    new_revisions: Vec<RevisionId>,
    has_seen_routes: bool,
    is_dirty: bool,
}

impl RouteHosts {
    /// Brings the cache up to date. Returns true if it has changed.
    fn refresh(&mut self, cluster: &ClusterState) -> bool {
        for revision in std::mem::take(&mut self.new_revisions) {
            let spec = cluster.specs.get(revision);
            self.has_seen_routes |= spec.is_some_and(|spec| !spec.routes.is_empty());
        }

        let is_dirty = std::mem::take(&mut self.is_dirty);
        if !is_dirty || !self.has_seen_routes {
            return false;
        }

        let old = std::mem::replace(&mut self.modes, cluster.route_hosts());
        old != self.modes
    }

    /// Returns true if any route has TLS.
    fn has_tls(&self) -> bool {
        self.modes.values().any(|mode| *mode != TlsMode::Off)
    }
}

impl CertificatePublisher {
    /// Returns when [`CertificatePublisher::step`] must next run.
    pub fn deadline(&self) -> Option<MonoTime> {
        let request_at = self.awaits_keys().then(|| self.requests.deadline());
        earlier_deadline(self.timer.deadline(), request_at)
    }

    /// Returns true on a worker with the label `peer.tls` that lacks a data key.
    fn awaits_keys(&self) -> bool {
        self.is_relaying && !self.missing.is_empty()
    }

    /// Marks the table as outdated if it depends on this record.
    pub fn record_changed(&mut self, key: &Key, cluster: &ClusterState) {
        match key {
            Key::Revision(_, revision) => {
                self.hosts.new_revisions.push(*revision);
                self.hosts.is_dirty = true;
            }
            Key::Service(_) => self.hosts.is_dirty = true,
            Key::NodeSpec(node) | Key::Admission(node) if *node == cluster.me() => {
                self.is_dirty = true
            }
            Key::NodeSpec(_) | Key::Admission(_) | Key::RemovedNodes(_) => self.members_changed(),
            // A deliberate bug, which only tests of the simulator enable.
            _ if is_injected(Bug::IgnoresNewCertificate) && key.is_tls() => {}
            _ => self.is_dirty |= key.is_tls() || cluster.keys.depends_on(key),
        }
    }

    /// Marks the relays as outdated, because a member's liveness, address or role has changed.
    pub fn members_changed(&mut self) {
        self.is_dirty |= self.is_relaying;
    }

    /// Takes the keys that this node is waiting for from a full node's response.
    pub fn add_data_keys(&mut self, keys: &[DataKey]) {
        for key in keys {
            if self.missing.contains_key(&key.id) {
                self.received.insert(key.id, key.clone());
                self.is_dirty = true;
            }
        }
    }

    /// Publishes the table if it has changed, and requests the missing keys if that is due. Returns
    /// true if the hosts of the routes have changed.
    pub fn step(&mut self, cluster: &ClusterState, outbox: &mut Outbox, now: Now) -> bool {
        let has_new_hosts = self.hosts.refresh(cluster);
        let is_expired = self.timer.take_expired(now);
        let is_dirty = std::mem::take(&mut self.is_dirty);

        if has_new_hosts || is_expired || is_dirty || self.table.is_none() {
            let table = self.build_table(cluster, outbox, now);
            if self.table.as_deref() != Some(&table) {
                let table = Arc::new(table);
                self.table = Some(table.clone());
                outbox.push_now(Effect::UpdateCertificates(table));
            }
        }

        if self.awaits_keys() && self.requests.deadline() <= now.mono {
            self.request_keys(cluster, outbox, now.mono);
        }
        has_new_hosts
    }

    /// Computes the table, and updates the timer and the lists of opened and missing certificates.
    fn build_table(
        &mut self,
        cluster: &ClusterState,
        outbox: &mut Outbox,
        now: Now,
    ) -> CertificateTable {
        let records = TlsRecords::new(&cluster.store, now.wall);
        let access = KeyAccess::of(cluster.me(), cluster);

        let selected = match access {
            KeyAccess::None => Vec::new(),
            KeyAccess::Site | KeyAccess::All => records.all_served(&self.hosts.modes),
        };
        let next_change = if selected.is_empty() {
            None
        } else {
            next_validity_change(&records)
        };
        self.timer = WallTimer::new(next_change, now);
        let certificates = self.open_all(selected, cluster, outbox, now.mono);

        self.is_relaying = match access {
            KeyAccess::All => false,
            KeyAccess::Site => !self.missing.is_empty(),
            KeyAccess::None => self.hosts.has_tls(),
        };
        let relays = if self.is_relaying {
            select_relays(&cluster.members)
        } else {
            BTreeMap::new()
        };

        CertificateTable {
            certificates,
            thumbprint: records.account.map(|account| account.thumbprint.clone()),
            challenge_hosts: records.challenge_hosts(&self.hosts.modes),
            relays,
        }
    }

    /// Opens the selected certificates, and forgets all others. Those that cannot be opened are
    /// listed in `self.missing`. Returns the certificate to serve for each host.
    fn open_all(
        &mut self,
        selected: Vec<(HostName, &Certificate)>,
        cluster: &ClusterState,
        outbox: &mut Outbox,
        now: MonoTime,
    ) -> BTreeMap<HostName, Arc<UnsealedCertificate>> {
        let was_missing = std::mem::take(&mut self.missing);
        let mut opened = OpenedCertificates::new();
        let mut certificates = BTreeMap::new();

        for (host, certificate) in selected {
            let Ok(id) = data_key_id(&certificate.key.0) else {
                continue;
            };

            match self.open(id, certificate, cluster.keys.keyring()) {
                Ok(unsealed) => {
                    opened.insert(id, unsealed.clone());
                    certificates.insert(host, unsealed);
                }
                Err(error) => {
                    // Several hosts can share a certificate, which is reported only once.
                    let is_first_host = self.missing.insert(id, certificate.id.clone()).is_none();
                    if is_first_host && !was_missing.contains_key(&id) {
                        self.requests.restart(now);
                        warn_if_damaged(certificate, error, outbox);
                    }

                    // The previous certificate serves until the key of its successor arrives.
                    let table = self.table.as_ref();
                    if let Some(previous) = table.and_then(|table| table.certificates.get(&host)) {
                        certificates.insert(host, previous.clone());
                    }
                }
            }
        }

        self.opened = opened;
        self.received.clear();
        certificates
    }

    /// Opens the certificate whose data key is `id`, unless it is already open.
    fn open(
        &mut self,
        id: DataKeyId,
        certificate: &Certificate,
        keyring: &Keyring,
    ) -> Result<Arc<UnsealedCertificate>, SealError> {
        if let Some(unsealed) = self.opened.get(&id) {
            return Ok(unsealed.clone());
        }

        let context = certificate.id.seal_context();
        let plaintext = match self.received.get(&id) {
            Some(data_key) => open_with(data_key, &context, &certificate.key.0)?,
            None => keyring.open(&context, &certificate.key)?,
        };
        let unsealed = Arc::new(UnsealedCertificate {
            chain: certificate.chain.clone(),
            key: SecretText(into_text(plaintext)?),
        });

        self.opened.insert(id, unsealed.clone());
        Ok(unsealed)
    }

    fn request_keys(&mut self, cluster: &ClusterState, outbox: &mut Outbox, now: MonoTime) {
        let Some(node) = self.requests.next_recipient(cluster, now) else {
            return;
        };

        let missing: Vec<CertificateId> = self.missing.values().cloned().collect();
        for certificates in missing.chunks(MAX_REQUESTED_CERTIFICATES) {
            let request = Message::CertificateKeyRequest {
                certificates: certificates.to_vec(),
            };
            cluster.members.send(node, &request, outbox);
        }
    }
}

/// Returns the full nodes to which a worker relays TLS streams, with their addresses.
fn select_relays(members: &Members) -> BTreeMap<NodeId, SocketAddr> {
    let mut nodes: Vec<NodeId> = members.reachable_full_nodes().collect();

    // Just after this agent's restart, no member counts as reachable until its first message
    // arrives. Clients may already be waiting, so use all full nodes that are not known to be down.
    if nodes.is_empty() {
        nodes.extend(members.present_full_nodes());
    }

    let with_address = |node| Some((node, members.address(node)?));
    nodes.into_iter().filter_map(with_address).collect()
}

/// Logs why a certificate cannot be opened, unless its key has merely not arrived.
fn warn_if_damaged(certificate: &Certificate, error: SealError, outbox: &mut Outbox) {
    if error != SealError::NoKey {
        let name = certificate.id.name();
        outbox.warn(format!("cannot use the certificate {name}: {error}"));
    }
}

/// Returns the next time at which any certificate becomes valid or expires.
fn next_validity_change(records: &TlsRecords<'_>) -> Option<WallTime> {
    records
        .store
        .certificates()
        .flat_map(|certificate| [certificate.chain.not_before, certificate.chain.not_after])
        .filter(|time| records.now < *time)
        .min()
}
