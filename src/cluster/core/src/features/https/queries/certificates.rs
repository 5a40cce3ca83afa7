//! Queries about the certificates of routes. They decrypt no key, so they also work on a worker.

use crate::features::https::key_holders;
use crate::features::https::key_holders::KeyAccess;
use crate::features::https::views::{
    AcmeView, CertificateState, CertificateStatus, CertificateView, HostCertificateView,
};
use crate::features::https::{Provider, TlsRecords};
use crate::machinery::query::Query;
use crate::state::io::{Warning, WarningCode};
use peer_model::https::host::HostName;
use peer_model::https::{AcmeJob, Certificate, CertificateId};
use peer_model::ids::NodeId;
use peer_model::record::Term;
use peer_model::spec::TlsMode;
use peer_model::time::WallTime;
use std::collections::BTreeMap;

/// The state of the leader's work for one host.
#[derive(Default)]
pub(crate) struct OrderProgress {
    is_running: bool,
    /// When the next attempt may start. `None` while one is running, or if none is planned.
    pub next_attempt: Option<WallTime>,
    /// Why the host's latest attempt failed.
    pub order_error: Option<String>,
    /// Why the cluster has no account with which it could order.
    account_error: Option<String>,
    /// Why the order waits for a limit of the account or of the host's domain.
    limit_error: Option<String>,
    /// Why the cluster does not order although it would have to.
    obstacle: Option<&'static str>,
}

/// Computes the [`OrderProgress`] of hosts.
pub(crate) struct OrderReader<'a> {
    pub records: TlsRecords<'a>,
    /// The leader's term.
    term: Option<Term>,
    /// The time before which no host's attempt starts.
    earliest: WallTime,
}

impl<'a> OrderReader<'a> {
    pub fn new(query: &Query<'a>) -> Self {
        let records = TlsRecords::new(&query.cluster.store, query.now.wall);

        let mut earliest = records.rate_limited_until().max(records.now);
        let term = query.cluster.leader(query.now.mono).map(|(_, term)| term);

        // Without an account, the orders also wait for the next attempt to create one.
        if records.usable_account().is_none()
            && let Some(attempts) = records.account_attempts()
            && !term.is_some_and(|term| TlsRecords::is_running(attempts, term))
        {
            earliest = earliest.max(records.account_allowed_at());
        }

        Self {
            records,
            term,
            earliest,
        }
    }

    pub fn progress(&self, host: &HostName, provider: Provider) -> OrderProgress {
        match provider {
            Provider::Acme => self.acme_progress(host),
            Provider::Off | Provider::Added { .. } => OrderProgress::default(),
            Provider::Custom if self.records.has_added(host) => OrderProgress::default(),
            Provider::Custom | Provider::NeedsEmail | Provider::NeedsHook => OrderProgress {
                obstacle: provider.obstacle(),
                ..OrderProgress::default()
            },
        }
    }

    fn acme_progress(&self, host: &HostName) -> OrderProgress {
        let records = &self.records;
        let attempts = records.order_attempts(host);
        // Whether an attempt is running depends on the leader's term. Without a leader, none is.
        let is_running = attempts
            .zip(self.term)
            .is_some_and(|(attempts, term)| TlsRecords::is_running(attempts, term));

        let due_at = records.due_at(host);
        let allowed_at = records.order_allowed_at(host).max(self.earliest);
        let mut progress = OrderProgress {
            is_running,
            next_attempt: (!is_running).then_some(due_at.max(allowed_at)),
            ..OrderProgress::default()
        };

        // An earlier failure does not matter to a host that needs no certificate now.
        if due_at <= records.now {
            progress.order_error = attempts.and_then(|attempts| attempts.error.clone());
            if !is_running && let Some(limit) = records.shared_limit(host) {
                let error = limit.error.as_deref().unwrap_or_default();
                progress.limit_error = Some(format!("the order waits for a rate limit: {error}"));
            }
            if records.usable_account().is_none() {
                let attempts = records.account_attempts();
                progress.account_error = attempts.and_then(|attempts| attempts.error.clone());
            }
        }
        progress
    }
}

impl Query<'_> {
    /// Returns the jobs that this node's *issuer*, its ACME client, should run. There are none
    /// unless the node is the leader. The issuer responds with
    /// [`Request::ReportAcme`](crate::state::io::Request::ReportAcme).
    pub fn acme_jobs(&self) -> Vec<AcmeJob> {
        self.acme_jobs.to_vec()
    }

    /// Returns the ACME settings.
    pub fn acme(&self) -> AcmeView {
        let store = &self.cluster.store;
        let settings = store.acme_settings().cloned().unwrap_or_default();
        let account = store.acme_registration(&settings.directory);

        AcmeView {
            email: settings.email,
            directory: settings.directory,
            ca_pem: settings.ca_pem,
            eab_key_id: settings.eab.map(|eab| eab.key_id),
            dns_hook: settings.dns_hook,
            account_url: account.map(|account| account.url.clone()),
        }
    }

    /// Returns the stored certificates, and one for each host that waits for its first order. The
    /// added ones come first, and each group is sorted by name.
    pub fn certificates(&self) -> Vec<CertificateView> {
        let reader = OrderReader::new(self);
        let records = &reader.records;

        let mut orders = BTreeMap::new();
        for (host, mode) in self.cluster.route_hosts() {
            let provider = records.provider(&host, mode);
            if let Provider::Acme | Provider::NeedsEmail | Provider::NeedsHook = provider {
                let progress = reader.progress(&host, provider);
                orders.insert(host, progress);
            }
        }

        let mut views = Vec::new();
        for certificate in records.store.certificates() {
            let progress = match &certificate.id {
                CertificateId::Issued(host) => orders.remove(host).unwrap_or_default(),
                CertificateId::Added(_) => OrderProgress::default(),
            };
            views.push(CertificateView {
                id: certificate.id.clone(),
                hosts: certificate.chain.hosts.clone(),
                status: status(Some(certificate), progress, records.now),
            });
        }
        // The loop above has removed the hosts that have an issued certificate.
        for (host, progress) in orders {
            views.push(CertificateView {
                id: CertificateId::Issued(host.clone()),
                hosts: [host].into(),
                status: status(None, progress, records.now),
            });
        }

        views.sort_by(|a, b| a.id.cmp(&b.id));
        views
    }

    /// Returns what the removal of `node` means for the routes and their certificates.
    ///
    /// The leader's reply cannot carry this, because a node that removes itself may not get it.
    pub fn https_removal_warnings(&self, node: NodeId) -> Vec<Warning> {
        // The cluster ends with its last node.
        if self.cluster.members.others().next().is_none() {
            return Vec::new();
        }

        let mut warnings =
            key_holders::access_warnings(node, KeyAccess::None, self.cluster, self.now.wall);
        if !self.cluster.route_hosts().is_empty() {
            let text = format!(
                "{} no longer serves the routes: take its address out of DNS and your load \
                 balancer, or clients and the orders of certificates can fail",
                self.cluster.store.hostname(node)
            );
            warnings.push(Warning::new(WarningCode::General, text));
        }
        warnings
    }

    /// Returns the hosts whose HTTP-01 challenges the nodes answer, each with the thumbprint that
    /// the responses contain.
    pub fn challenge_thumbprints(&self) -> BTreeMap<HostName, String> {
        let records = TlsRecords::new(&self.cluster.store, self.now.wall);
        let Some(account) = records.account else {
            return BTreeMap::new();
        };

        let hosts = records.challenge_hosts(&self.cluster.route_hosts());
        hosts
            .into_iter()
            .map(|host| (host, account.thumbprint.clone()))
            .collect()
    }

    /// Returns the certificate of each host that has a route with TLS.
    pub fn host_certificates(&self) -> BTreeMap<HostName, HostCertificateView> {
        let reader = OrderReader::new(self);
        let records = &reader.records;

        let mut views = BTreeMap::new();
        for (host, mode) in self.cluster.route_hosts() {
            if mode == TlsMode::Off {
                continue;
            }

            let served = records.served(&host);
            let progress = reader.progress(&host, records.provider(&host, mode));
            let mut status = status(served, progress, records.now);

            // Only the names below this wildcard have certificates, and none is being ordered.
            if mode == TlsMode::Custom && served.is_none() && records.has_added(&host) {
                status.state = CertificateState::Valid;
            }

            let view = HostCertificateView {
                mode,
                certificate: served.map(|certificate| certificate.id.clone()),
                status,
            };
            views.insert(host, view);
        }
        views
    }
}

fn status(
    certificate: Option<&Certificate>,
    progress: OrderProgress,
    now: WallTime,
) -> CertificateStatus {
    let failure = progress.account_error.or(progress.order_error);

    let state = match certificate {
        Some(certificate) if certificate.chain.is_expired(now) => CertificateState::Expired,
        Some(certificate) if !certificate.is_valid(now) => CertificateState::NotYetValid,
        Some(_) if progress.is_running => CertificateState::Renewing,
        Some(_) if failure.is_some() => CertificateState::RenewalFailed,
        Some(_) => CertificateState::Valid,
        None if progress.obstacle.is_some() => CertificateState::Missing,
        None if progress.is_running => CertificateState::Ordering,
        None if failure.is_some() => CertificateState::Failed,
        None => CertificateState::Waiting,
    };

    CertificateStatus {
        state,
        serial: certificate.map(|certificate| certificate.chain.serial.clone()),
        not_after: certificate.map(|certificate| certificate.chain.not_after),
        next_attempt: progress.next_attempt,
        error: failure
            .or(progress.limit_error)
            .or(progress.obstacle.map(str::to_owned)),
    }
}
