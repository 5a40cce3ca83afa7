//! The ports that a service publishes.
//!
//! [`Service::ports`] belongs to the current revision. An automatic rollback does not rewrite that
//! record, so every node derives the ports of the restored revision in the same way.
//!
//! The *current* revision is the operator's latest choice. The *restored* revision is an earlier
//! one to which the service returns. The *effective* revision is the one that the service should
//! run: the restored one after an automatic rollback, and otherwise the current one.
//!
//! A *dynamic* port has no published number in its spec, and gets a free one when the service is
//! written. A port's *target* is the port in the container.

use super::{SpecCache, StoreExt};
use peer_model::record::RevisionId;
use peer_model::service::Service;
use peer_model::spec::{Protocol, PublishMode, PublishedPort};
use peer_store::Store;
use std::borrow::Cow;
use std::collections::BTreeSet;

/// A protocol and a published port number.
type PortNumber = (Protocol, u16);

/// How a dynamic port may have changed from the restored (older) revision to the current one.
///
/// A revision does not store the numbers of its dynamic ports. To find such a number again, a
/// rollback looks for the port's *successor*: the current port that the update turned it into.
///
/// For example, an update changes the target of a dynamic port from 80 to 8080, and the record
/// has `30000:8080`. That is the successor by `TargetChanged`, so a rollback publishes `30000:80`.
#[derive(Clone, Copy)]
enum PortChange {
    /// The port is still dynamic, and has the same target.
    Kept,
    /// The port has the same target, but the spec now fixes its number.
    NumberFixed,
    /// The port is still dynamic, but has another target.
    TargetChanged,
}

impl SpecCache {
    /// Returns the ports of the service's effective revision. See [`SpecCache::ports_of`].
    pub fn effective_ports<'a>(
        &self,
        service: &'a Service,
        store: &Store,
    ) -> Cow<'a, [PublishedPort]> {
        self.ports_of(service, store.effective_revision(service))
    }

    /// Returns the ports that the service publishes if it returns to `revision`. The result is
    /// borrowed if they are those of the record.
    ///
    /// A dynamic port has no number in its spec, and takes one of the service's numbers. If none is
    /// left, the port is omitted, because only an operator's API request can assign a free number.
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

        let fixed = current_ports.into_iter().flatten().map(number).collect();
        let mut ports = restored.ports.clone();
        reuse_numbers(&mut ports, &service.ports, &fixed);

        ports.retain(|port| !lacks_number(port));
        Cow::Owned(ports)
    }
}

/// Gives each dynamic port the number of its successor, best matches first. See [`PortChange`].
///
/// `ports` belong to the restored revision. `published` are the ports in the service's record,
/// with their assigned numbers. `fixed` are the numbers that the current spec sets.
fn reuse_numbers(
    ports: &mut [PublishedPort],
    published: &[PublishedPort],
    fixed: &BTreeSet<PortNumber>,
) {
    let mut used: BTreeSet<PortNumber> = ports.iter().map(number).collect();

    for change in [
        PortChange::Kept,
        PortChange::NumberFixed,
        PortChange::TargetChanged,
    ] {
        for port in ports.iter_mut().filter(|port| lacks_number(port)) {
            let successor = published
                .iter()
                .filter(|candidate| !used.contains(&number(candidate)))
                .find(|candidate| change.turns_into(port, candidate, fixed));

            port.published = successor.map_or(0, |successor| successor.published);
            used.insert(number(port));
        }
    }
}

impl PortChange {
    /// Returns true if this change would turn the dynamic port `old` into `new`.
    fn turns_into(
        self,
        old: &PublishedPort,
        new: &PublishedPort,
        fixed: &BTreeSet<PortNumber>,
    ) -> bool {
        if new.mode != old.mode || new.protocol != old.protocol {
            return false;
        }

        let has_same_target = new.target == old.target;
        let is_fixed = fixed.contains(&number(new));
        match self {
            Self::Kept => has_same_target && !is_fixed,
            Self::NumberFixed => has_same_target && is_fixed,
            Self::TargetChanged => !has_same_target && !is_fixed,
        }
    }
}

fn number(port: &PublishedPort) -> PortNumber {
    (port.protocol, port.published)
}

/// Returns true for a dynamic ingress port that has no number yet.
fn lacks_number(port: &PublishedPort) -> bool {
    port.mode == PublishMode::Ingress && port.published == 0
}
