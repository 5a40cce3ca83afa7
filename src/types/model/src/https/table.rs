//! The certificates that one node's data plane serves.

use super::UnsealedCertificate;
use crate::https::host::HostName;
use crate::ids::NodeId;
use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::sync::Arc;

/// Everything that a node needs to accept TLS connections and to answer ACME challenges.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct CertificateTable {
    /// The certificate of each host, which may be a wildcard. A certificate has the same `Arc` for
    /// all its hosts and in successive tables, so its address identifies a parsed copy.
    pub certificates: BTreeMap<HostName, Arc<UnsealedCertificate>>,
    /// The thumbprint of the ACME account's key, if there is an account.
    pub thumbprint: Option<String>,
    /// The hosts whose HTTP-01 challenges the node answers. It forwards those of other hosts.
    pub challenge_hosts: BTreeSet<HostName>,
    /// On a worker that lacks keys, the reachable full nodes with their addresses, or else those
    /// that are away. The worker relays a TLS stream to one of them if it has no certificate for
    /// the stream's host.
    pub relays: BTreeMap<NodeId, SocketAddr>,
}

impl CertificateTable {
    /// Returns the certificate for a server name in lowercase: its own, or else its wildcard's.
    pub fn certificate(&self, server_name: &str) -> Option<&Arc<UnsealedCertificate>> {
        if let Some(certificate) = self.certificates.get(server_name) {
            return Some(certificate);
        }

        let (_, parent) = server_name.split_once('.')?;
        self.certificates.get(format!("*.{parent}").as_str())
    }

    /// Returns the thumbprint for the HTTP-01 challenges of a host in lowercase, if this node
    /// answers them.
    pub fn challenge_thumbprint(&self, host: &str) -> Option<&str> {
        if !self.challenge_hosts.contains(host) {
            return None;
        }

        self.thumbprint.as_deref()
    }
}
