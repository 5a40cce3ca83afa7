//! The ports that a service publishes.
//!
//! [`Service::ports`] belongs to the current revision. An automatic rollback does not rewrite that
//! record, so every node derives the ports of the restored revision in the same way.

use super::{SpecCache, StoreExt};
use peer_model::record::RevisionId;
use peer_model::service::Service;
use peer_model::spec::{PublishMode, PublishedPort};
use peer_store::Store;
use std::borrow::Cow;
use std::collections::BTreeSet;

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
    /// A dynamic port takes one of the service's numbers. If none is left, the port is omitted,
    /// because only a request can assign a free number.
    pub fn ports_of<'a>(
        &self,
        service: &'a Service,
        revision: RevisionId,
    ) -> Cow<'a, [PublishedPort]> {
        let current = self.get(service.current).map(|spec| &spec.ports);
        let restored = self
            .get(revision)
            .filter(|spec| revision != service.current && Some(&spec.ports) != current);
        let Some(mut ports) = restored.map(|spec| spec.ports.clone()) else {
            return Cow::Borrowed(&service.ports);
        };
        let number = |port: &PublishedPort| (port.protocol, port.published);
        let lacks_number =
            |port: &PublishedPort| port.mode == PublishMode::Ingress && port.published == 0;
        let fixed: BTreeSet<_> = current.into_iter().flatten().map(number).collect();
        let mut used: BTreeSet<_> = ports.iter().map(number).collect();
        // The update has kept the port, given it a fixed number, or changed its target.
        for (has_same_target, is_fixed) in [(true, false), (true, true), (false, false)] {
            for port in ports.iter_mut().filter(|port| lacks_number(port)) {
                let fits = |old: &&PublishedPort| {
                    (old.mode, old.protocol) == (port.mode, port.protocol)
                        && (old.target == port.target) == has_same_target
                        && fixed.contains(&number(old)) == is_fixed
                        && !used.contains(&number(old))
                };
                port.published = service
                    .ports
                    .iter()
                    .find(fits)
                    .map_or(0, |old| old.published);
                used.insert(number(port));
            }
        }
        ports.retain(|port| !lacks_number(port));
        Cow::Owned(ports)
    }
}
