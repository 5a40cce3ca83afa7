//! Validation of the operators' requests that add or remove a certificate.

mod renewal;
mod settings;

pub use renewal::define_renew;
pub use settings::define_update_settings;

use crate::features::https::TlsRecords;
use crate::features::trust::sealing::open_secret_text;
use crate::machinery::command::definition::Definition;
use crate::machinery::query::list_names;
use crate::machinery::write::ValidatedWrite;
use crate::state::cluster::ClusterState;
use crate::state::io::{RequestError, ResourceKind, Warning, WarningCode};
use peer_model::https::host::HostName;
use peer_model::https::{
    AcmeState, Certificate, CertificateChain, CertificateId, CertificateOrder, TlsError,
    UnsealedCertificate,
};
use peer_model::limits::MAX_ADDED_CERTIFICATES;
use peer_model::record::{Key, Value};
use peer_model::time::WallTime;
use peer_store::Store;
use std::time::Duration;

/// How far the leader's clock may be behind that of a CA that has just issued a certificate.
const CLOCK_TOLERANCE: Duration = Duration::from_secs(5 * 60);

/// Defines the addition of a certificate.
pub fn define_add<'a>(name: &'a str, certificate: &'a UnsealedCertificate) -> Definition<'a> {
    Definition::new("tls.add", move |context| {
        add(
            name.to_owned(),
            certificate.clone(),
            context.cluster,
            context.now.wall,
        )
    })
}

/// Validates a new certificate, or the replacement of the one with this name.
fn add(
    name: String,
    certificate: UnsealedCertificate,
    cluster: &mut ClusterState,
    now: WallTime,
) -> Result<ValidatedWrite, RequestError> {
    let id = CertificateId::Added(name);
    id.validate()?;
    certificate.validate()?;

    let UnsealedCertificate { chain, key } = certificate;
    if chain.is_expired(now) {
        let reason = format!("it expired at {}", chain.not_after.rfc3339_seconds());
        return Err(TlsError::invalid("certificate", reason).into());
    }

    let old = cluster.store.certificate(&id);
    if old.is_none() && added_count(&cluster.store) >= MAX_ADDED_CERTIFICATES {
        return Err(TlsError::TooManyCertificates.into());
    }
    if let Some(old) = old {
        check_replacement_has_started(old, &chain, cluster, now)?;
    }

    // A new certificate for an exposed key is still exposed.
    let context = id.seal_context();
    // `site` is the current key generation of certificates.
    let mut key_generation = cluster.store.key_generations().site;
    if let Some(old) = old
        && open_secret_text(&context, &old.key, cluster.keys.keyring()).as_ref() == Ok(&key)
    {
        key_generation = old.key_generation;
    }

    let mut warnings = Vec::from_iter(in_use_warning(&id, Some(&chain), cluster, now));
    if now < chain.not_before {
        let start = chain.not_before.rfc3339_seconds();
        let text = format!("clients refuse the certificate until its validity starts at {start}");
        warnings.push(Warning::new(WarningCode::General, text));
    }

    let write = put_certificate(Certificate {
        id,
        chain,
        key: cluster.keys.seal(&context, key.0.as_bytes())?,
        key_generation,
        stored: now,
        issuance: None,
    });
    Ok(write.warn(warnings))
}

/// Refuses to replace a valid certificate that is in use with one that is not valid yet.
fn check_replacement_has_started(
    old: &Certificate,
    new: &CertificateChain,
    cluster: &ClusterState,
    now: WallTime,
) -> Result<(), TlsError> {
    if new.not_before <= now + CLOCK_TOLERANCE {
        return Ok(());
    }

    // Clients already refuse the old one, so the replacement breaks nothing.
    if !old.is_valid(now) {
        return Ok(());
    }

    let hosts = hosts_using(&old.id, cluster, now);
    if hosts.is_empty() {
        return Ok(());
    }

    let reason = format!(
        "its validity starts only at {}, and it would replace the one in use for {}: add it under \
         another name, so that the old one is served until then",
        new.not_before.rfc3339_seconds(),
        list_hosts(&hosts)
    );
    Err(TlsError::invalid("certificate", reason))
}

/// Returns the hosts for which the nodes serve the stored certificate `id`.
fn hosts_using(id: &CertificateId, cluster: &ClusterState, now: WallTime) -> Vec<HostName> {
    let records = TlsRecords::new(&cluster.store, now);

    let mut hosts = Vec::new();
    for (host, served) in records.all_served(&cluster.route_hosts()) {
        if served.id == *id {
            hosts.push(host);
        }
    }
    hosts
}

fn list_hosts(hosts: &[HostName]) -> String {
    let names: Vec<String> = hosts.iter().map(HostName::to_string).collect();
    list_names(names)
}

fn added_count(store: &Store) -> usize {
    let certificates = store.certificates();
    certificates
        // Only an issued certificate has an `issuance`.
        .filter(|certificate| certificate.issuance.is_none())
        .count()
}

/// Defines the removal of a certificate.
pub fn define_remove(name: &str) -> Definition<'_> {
    Definition::new("tls.remove", move |context| {
        remove(name, context.cluster, context.now.wall)
    })
}

/// Validates the removal of the added certificate `name`, or else of the issued one for that host.
fn remove(
    name: &str,
    cluster: &ClusterState,
    now: WallTime,
) -> Result<ValidatedWrite, RequestError> {
    let records = TlsRecords::new(&cluster.store, now);
    let added = CertificateId::Added(name.to_owned());
    let certificate = cluster
        .store
        .certificate(&added)
        .or_else(|| records.issued(&HostName::parse(name).ok()?))
        .ok_or_else(|| RequestError::not_found(ResourceKind::Certificate, name))?;

    let warnings = Vec::from_iter(in_use_warning(&certificate.id, None, cluster, now));
    let key = Key::Certificate(certificate.id.clone());
    Ok(ValidatedWrite::delete(certificate.id.name(), key).warn(warnings))
}

/// Returns a warning if hosts use the stored certificate `id`, and its `successor` does not cover
/// them. A removed certificate has no successor.
fn in_use_warning(
    id: &CertificateId,
    successor: Option<&CertificateChain>,
    cluster: &ClusterState,
    now: WallTime,
) -> Option<Warning> {
    let mut hosts = hosts_using(id, cluster, now);
    if let Some(chain) = successor {
        hosts.retain(|host| !chain.covers(host));
    }
    if hosts.is_empty() {
        return None;
    }

    let hosts = list_hosts(&hosts);
    let cause = match successor {
        Some(_) => format!("the old certificate was in use for {hosts}, which the new one lacks"),
        None => format!("the certificate was in use for {hosts}"),
    };
    let text = format!("{cause}: check `peer route ls`");
    Some(Warning::new(WarningCode::General, text))
}

/// Returns the write that stores a certificate.
pub fn put_certificate(certificate: Certificate) -> ValidatedWrite {
    let name = certificate.id.name().to_owned();
    let key = Key::Certificate(certificate.id.clone());
    ValidatedWrite::put(name, key, Value::Certificate(Box::new(certificate)))
}

/// Returns the write that stores the state of a host's order.
pub fn put_order(order: CertificateOrder) -> ValidatedWrite {
    let host = order.host.clone();
    let key = Key::CertificateOrder(host.clone());
    ValidatedWrite::put(host, key, Value::CertificateOrder(Box::new(order)))
}

/// Returns the change that stores the leader's ACME state.
pub fn state_change(state: AcmeState) -> (Key, Option<Value>) {
    (Key::AcmeState, Some(Value::AcmeState(Box::new(state))))
}
