//! The ports that a service publishes.
//!
//! [`Service::ports`] belongs to the current revision. The *restored* revision is an earlier one to
//! which a rollback returns.
//!
//! A *dynamic* port has no published number in its spec, and gets a free one when the service is
//! written. A revision does not store that number. If an update removes or changes such a port, the
//! record keeps it in [`Service::retired_ports`].

use crate::state::cluster::SpecCache;
use peer_model::record::RevisionId;
use peer_model::services::Service;
use peer_model::spec::{Protocol, PublishMode, PublishedPort};
use peer_store::Store;
use std::borrow::Cow;
use std::collections::BTreeSet;

/// A protocol and a published port number.
type PortNumber = (Protocol, u16);

impl SpecCache {
    /// Returns the ports that the service publishes if it returns to `revision`. The result is
    /// borrowed if they are those of the record.
    ///
    /// A dynamic port has no number in its spec, and takes the one that it had. If the record has
    /// none, the port is omitted, because only a write of the service can assign a free number.
    pub fn ports_of<'a>(
        &self,
        service: &'a Service,
        revision: RevisionId,
    ) -> Cow<'a, [PublishedPort]> {
        if revision == service.current {
            return Cow::Borrowed(&service.ports);
        }
        // Without the revision's spec on this node, only the record's ports are known.
        let Some(restored) = self.get(revision) else {
            return Cow::Borrowed(&service.ports);
        };
        let current_ports = self.get(service.current).map(|spec| &spec.ports);
        if current_ports == Some(&restored.ports) {
            return Cow::Borrowed(&service.ports);
        }

        let mut ports = restored.ports.clone();
        reuse_numbers(
            &mut ports,
            service,
            current_ports.map_or(&[][..], Vec::as_slice),
        );

        ports.retain(|port| !lacks_number(port));
        Cow::Owned(ports)
    }
}

/// Iterates over the services that publish this TCP port, in any mode.
pub fn tcp_publishers(port: u16, store: &Store) -> impl Iterator<Item = &Service> {
    store
        .services()
        .filter(move |service| publishes_tcp(&service.ports, port))
}

/// Gives each dynamic port in `ports` the number that the service has, or had, for its target.
/// `requested` are the ports in the current spec.
fn reuse_numbers(ports: &mut [PublishedPort], service: &Service, requested: &[PublishedPort]) {
    let mut candidates = service.retired_ports.clone();
    candidates.extend(dynamic_ports(requested, &service.ports));

    let mut used: BTreeSet<PortNumber> = ports.iter().map(number).collect();
    for port in ports.iter_mut().filter(|port| lacks_number(port)) {
        let earlier = candidates
            .iter()
            .filter(|candidate| !used.contains(&number(candidate)))
            .find(|candidate| {
                (candidate.protocol, candidate.target) == (port.protocol, port.target)
            });

        port.published = earlier.map_or(0, |earlier| earlier.published);
        used.insert(number(port));
    }
}

/// Returns those of the `published` ports whose number was assigned automatically. `requested` are
/// the ports in their spec.
pub fn dynamic_ports(
    requested: &[PublishedPort],
    published: &[PublishedPort],
) -> Vec<PublishedPort> {
    let fixed: BTreeSet<PortNumber> = requested.iter().map(number).collect();
    published
        .iter()
        .filter(|port| port.mode == PublishMode::Ingress && !fixed.contains(&number(port)))
        .cloned()
        .collect()
}

/// Returns the retired ports that are still reserved for the service, because its current revision
/// has not converged yet.
pub fn reserved_ports<'a>(service: &'a Service, store: &Store) -> &'a [PublishedPort] {
    if service.retired_ports.is_empty() {
        return &[];
    }

    let progress = store.progress(service.id);
    if progress.is_some_and(|progress| progress.has_converged(service)) {
        return &[];
    }
    &service.retired_ports
}

/// Returns true if one of `ports` is the TCP port `published`, in any mode.
pub fn publishes_tcp(ports: &[PublishedPort], published: u16) -> bool {
    ports
        .iter()
        .map(number)
        .any(|port| port == (Protocol::Tcp, published))
}

fn number(port: &PublishedPort) -> PortNumber {
    (port.protocol, port.published)
}

/// Returns true for a dynamic ingress port that has no number yet.
fn lacks_number(port: &PublishedPort) -> bool {
    port.mode == PublishMode::Ingress && port.published == 0
}
