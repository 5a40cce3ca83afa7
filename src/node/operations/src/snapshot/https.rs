//! A copy of the routes and their certificates.

use crate::agent_handle::{AgentHandle, current_grant};
use peer_core::Core;
use peer_core::io::RequestError;
use peer_core::permissions::Territory;
use peer_core::view::{AcmeView, CertificateView, HostCertificateView, RouteConflict, RouteView};
use peer_model::https::edge::EdgeSettings;
use peer_model::https::host::HostName;
use peer_model::trust::grant::Grant;
use std::collections::BTreeMap;

/// The routes, their certificates and their settings at one instant. It contains no key.
pub struct HttpsSnapshot {
    /// The routes, ordered by host and path.
    pub routes: Vec<RouteView>,
    /// The certificate of each host that has a route with TLS.
    pub host_certificates: BTreeMap<HostName, HostCertificateView>,
    /// The stored certificates, and those that hosts wait for.
    pub certificates: Vec<CertificateView>,
    /// The settings with which the cluster orders certificates.
    pub acme: AcmeView,
    /// The settings of the listeners that serve the routes.
    pub edge: EdgeSettings,
}

impl HttpsSnapshot {
    fn capture(core: &Core) -> Self {
        let query = core.query();
        Self {
            routes: query.routes(),
            host_certificates: query.host_certificates(),
            certificates: query.certificates(),
            acme: query.acme(),
            edge: query.edge_settings(),
        }
    }

    /// Removes the routes and the hosts of other stacks than those of `territory`.
    fn restrict(&mut self, territory: &Territory) {
        self.routes
            .retain(|view| territory.sees_service(&view.service_name));
        for conflict in self.routes.iter_mut().flat_map(|view| &mut view.conflict) {
            let (RouteConflict::Address { service } | RouteConflict::Port { service, .. }) =
                conflict;
            *service = territory.conceal_name(service);
        }

        let is_seen = |host: &HostName| territory.sees_host(host.as_str());
        self.host_certificates.retain(|host, _| is_seen(host));
        self.certificates
            .retain(|view| !view.hosts.is_empty() && view.hosts.iter().all(is_seen));
    }
}

impl AgentHandle {
    /// Returns the routes and the certificates that the current client may see.
    pub async fn https_snapshot(&self) -> Result<HttpsSnapshot, RequestError> {
        let limited = current_grant().filter(Grant::is_limited);

        self.query(move |core| {
            let mut snapshot = HttpsSnapshot::capture(core);
            if let Some(grant) = limited {
                snapshot.restrict(&core.query().territory(grant));
            }
            snapshot
        })
        .await
    }
}
