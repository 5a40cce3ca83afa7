//! Pure functions that convert the core's views to the types of `peer-api-types`.
//!
//! Field names and order match responses recorded from a real swarm. Extension fields start with
//! `Peer`.

pub(crate) mod audit;
pub(crate) mod cluster;
pub mod https;
pub(crate) mod networks;
pub(crate) mod nodes;
pub(crate) mod ports;
pub(crate) mod raw_object;
pub(crate) mod secrets;
pub(crate) mod services;
pub(crate) mod spec;
pub(crate) mod tasks;

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use peer_api_types::{PortConfig, TlsInfo, Version};
use peer_model::record::{Hlc, RevisionId};
use peer_model::spec::PublishedPort;

fn version(index: Hlc) -> Version {
    Version { index: index.0 }
}

/// Returns Docker's `JobIteration`, by which clients find the tasks of one run. It is the timestamp
/// of the revision plus the number of the recorded run. Neither decreases, so each run has its own.
fn job_iteration(revision: RevisionId, run: Option<u64>) -> Version {
    Version {
        index: revision.hlc.0.saturating_add(run.unwrap_or(0)),
    }
}

fn port_config(port: &PublishedPort) -> PortConfig {
    PortConfig {
        name: Some(port.name.clone()).filter(|name| !name.is_empty()),
        protocol: Some(port.protocol.to_api().clone()),
        target_port: Some(port.target),
        published_port: Some(port.published).filter(|number| *number != 0),
        publish_mode: Some(port.mode.to_api().clone()),
        ..PortConfig::default()
    }
}

/// Renders the CA certificate. The docker CLI compares each node's `TLSInfo` with the cluster's.
fn tls_info(trust_root: &str) -> TlsInfo {
    let (subject, public_key) =
        peer_identity::certs::subject_and_public_key(trust_root).unwrap_or_default();
    TlsInfo {
        trust_root: trust_root.to_owned(),
        cert_issuer_subject: STANDARD.encode(subject),
        cert_issuer_public_key: STANDARD.encode(public_key),
        ..TlsInfo::default()
    }
}
