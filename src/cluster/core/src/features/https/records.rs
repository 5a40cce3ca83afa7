//! The meaning of the TLS records for one host.
//!
//! The leader's planner, the table of the data plane and the queries all use these rules, so that
//! operators see what the cluster does. This module selects the certificate of a host. [`attempts`]
//! and [`limits`] determine when the next one may be ordered.
//!
//! The time [`AT_ONCE`] means that there is no wait.

mod attempts;
mod limits;

use super::schedule;
use super::schedule::AT_ONCE;
use peer_model::https::host::HostName;
use peer_model::https::{
    AcmeRegistration, AcmeSettings, Attempts, Certificate, CertificateId, KeyGenerations,
};
use peer_model::spec::TlsMode;
use peer_model::time::WallTime;
use peer_store::Store;
use std::collections::{BTreeMap, BTreeSet};

/// Where a host gets its certificate from, or why it gets none.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Provider {
    /// The host has only plain HTTP.
    Off,
    /// The host's routes have `tls=custom`.
    Custom,
    /// An added certificate makes an order unnecessary.
    Added {
        /// When it no longer does.
        until: WallTime,
    },
    /// The host needs an order, but no email address is set.
    NeedsEmail,
    /// The host is a wildcard that needs an order, but no DNS hook is set.
    NeedsHook,
    /// The leader orders the certificate.
    Acme,
}

impl Provider {
    /// Returns why the leader orders no certificate and what to do, or `None` if it orders one.
    pub fn obstacle(self) -> Option<&'static str> {
        let text = match self {
            Self::Off => "it has no route with TLS: see `peer route ls`",
            Self::Custom => "its routes have tls=custom: add a certificate with `peer tls add`",
            Self::Added { .. } => "an added certificate covers it: replace it with `peer tls add`",
            Self::NeedsEmail => {
                "no email address is set: run `peer tls settings --acme-email ADDRESS`"
            }
            Self::NeedsHook => {
                "a wildcard needs a DNS hook: run `peer tls settings --acme-dns-hook PATH`"
            }
            Self::Acme => return None,
        };
        Some(text)
    }
}

/// The TLS records at one instant.
pub struct TlsRecords<'a> {
    /// The records.
    pub store: &'a Store,
    /// The instant.
    pub now: WallTime,
    /// The settings, if they have an email address.
    pub acme: Option<&'a AcmeSettings>,
    /// The account at the CA of `acme`.
    pub account: Option<&'a AcmeRegistration>,
    /// The current key generations.
    pub generations: KeyGenerations,
    /// The added certificates, by each of their hosts.
    added: BTreeMap<&'a HostName, Vec<&'a Certificate>>,
    /// The attempts that have reached a limit for which other hosts are waiting too.
    shared_limits: Vec<&'a Attempts>,
}

impl<'a> TlsRecords<'a> {
    /// Reads the settings, and indexes the added certificates.
    pub fn new(store: &'a Store, now: WallTime) -> Self {
        let acme = store
            .acme_settings()
            .filter(|settings| settings.email.is_some());

        let mut added: BTreeMap<&HostName, Vec<&Certificate>> = BTreeMap::new();
        for certificate in store.certificates() {
            // Only a certificate that the CA has issued has an `issuance`.
            if certificate.issuance.is_some() {
                continue;
            }
            for host in &certificate.chain.hosts {
                added.entry(host).or_default().push(certificate);
            }
        }

        let mut records = Self {
            store,
            now,
            acme,
            account: acme.and_then(|settings| store.acme_registration(&settings.directory)),
            generations: store.key_generations(),
            added,
            shared_limits: Vec::new(),
        };
        records.shared_limits = records.find_shared_limits();
        records
    }

    /// Returns every host that an added certificate names.
    fn added_hosts(&self) -> impl Iterator<Item = &'a HostName> {
        self.added.keys().copied()
    }

    /// Returns the added certificates that cover a host, valid or not.
    fn added_for(&self, host: &HostName) -> Vec<&'a Certificate> {
        let exact = self.added.get(host);
        let by_wildcard = host.wildcard().and_then(|name| self.added.get(&name));
        let lists = exact.into_iter().chain(by_wildcard);
        lists.flatten().copied().collect()
    }

    /// Returns the hosts for which the leader may order with HTTP-01.
    ///
    /// The result does not depend on the time, so that nodes with different clocks agree.
    pub fn challenge_hosts(&self, modes: &BTreeMap<HostName, TlsMode>) -> BTreeSet<HostName> {
        let mut hosts = BTreeSet::new();
        if self.acme.is_none() {
            return hosts;
        }

        for (host, mode) in modes {
            if *mode != TlsMode::Auto || host.is_wildcard() {
                continue;
            }

            let has_order = self.store.certificate_order(host).is_some();
            if has_order || self.added_for(host).is_empty() {
                hosts.insert(host.clone());
            }
        }
        hosts
    }

    /// Returns true if an operator has added a certificate for a host. For a wildcard host, one for
    /// any name below it counts too.
    pub fn has_added(&self, host: &HostName) -> bool {
        if !self.added_for(host).is_empty() {
            return true;
        }

        host.is_wildcard() && self.added_hosts().any(|name| host.covers(name))
    }

    /// Returns the certificate of every name that the `routes` serve with TLS, if it has one.
    pub fn all_served(
        &self,
        routes: &BTreeMap<HostName, TlsMode>,
    ) -> Vec<(HostName, &'a Certificate)> {
        let has_tls = |host: &HostName| routes.get(host).is_some_and(|mode| *mode != TlsMode::Off);
        let mut hosts: Vec<&HostName> = routes.keys().filter(|host| has_tls(host)).collect();

        // A wildcard's route may serve names that each have their own certificate.
        for host in self.added_hosts() {
            if !routes.contains_key(host) && host.wildcard().is_some_and(|name| has_tls(&name)) {
                hosts.push(host);
            }
        }

        hosts
            .into_iter()
            .filter_map(|host| Some((host.clone(), self.served(host)?)))
            .collect()
    }

    /// Returns the certificate that was issued for exactly this host.
    pub fn issued(&self, host: &HostName) -> Option<&'a Certificate> {
        self.store.certificate(&CertificateId::Issued(host.clone()))
    }

    /// Returns the certificate that nodes serve for a host.
    ///
    /// A valid one comes first, then an added one, then one that names the host itself, and then
    /// the one that expires last.
    pub fn served(&self, host: &HostName) -> Option<&'a Certificate> {
        let mut candidates = self.added_for(host);
        candidates.extend(self.issued(host));
        candidates.extend(host.wildcard().and_then(|name| self.issued(&name)));

        candidates.into_iter().max_by_key(|certificate| {
            (
                certificate.is_valid(self.now),
                certificate.issuance.is_none(),
                certificate.chain.hosts.contains(host),
                certificate.chain.not_after,
            )
        })
    }

    /// Returns where a host gets its certificate from.
    ///
    /// An issued wildcard prevents no order. A failing DNS hook would otherwise affect every host
    /// below it.
    pub fn provider(&self, host: &HostName, mode: TlsMode) -> Provider {
        match mode {
            TlsMode::Off => return Provider::Off,
            TlsMode::Custom => return Provider::Custom,
            TlsMode::Auto => {}
        }

        let covered_until = self
            .added_for(host)
            .into_iter()
            .filter(|certificate| certificate.is_valid(self.now))
            // This is when the leader starts to order a successor of the added certificate.
            .map(|certificate| schedule::handover_time(&certificate.chain))
            .max();
        if let Some(until) = covered_until
            && self.now < until
        {
            return Provider::Added { until };
        }

        match self.acme {
            None => Provider::NeedsEmail,
            Some(settings) if host.is_wildcard() && settings.dns_hook.is_none() => {
                Provider::NeedsHook
            }
            Some(_) => Provider::Acme,
        }
    }

    /// Returns true if `directory` is the CA at which the cluster orders.
    fn is_current_ca(&self, directory: &str) -> bool {
        self.acme
            .is_some_and(|settings| settings.directory == directory)
    }

    /// Returns true if the CA at which the cluster orders has issued the certificate.
    pub fn is_from_current_ca(&self, certificate: &Certificate) -> bool {
        let issuance = certificate.issuance.as_ref();
        issuance.is_some_and(|issuance| self.is_current_ca(&issuance.directory))
    }

    /// Returns true if a node that is no longer trusted may have the certificate's key.
    pub fn is_exposed(&self, certificate: &Certificate) -> bool {
        certificate.key_generation < self.generations.site
    }

    /// Like [`Self::is_exposed`], for an account.
    pub fn is_account_exposed(&self, account: &AcmeRegistration) -> bool {
        account.key_generation < self.generations.account
    }

    /// Returns when a host with [`Provider::Acme`] needs a new certificate.
    pub fn due_at(&self, host: &HostName) -> WallTime {
        let order = self.store.certificate_order(host);
        // An operator has requested a renewal.
        if order.is_some_and(|order| order.is_requested) {
            return AT_ONCE;
        }

        match self.issued(host) {
            Some(certificate) if self.is_from_current_ca(certificate) => {
                schedule::renewal_time(certificate, self.is_exposed(certificate))
            }
            _ => AT_ONCE,
        }
    }

    /// Returns the account with which orders can start.
    pub fn usable_account(&self) -> Option<&'a AcmeRegistration> {
        self.account.filter(|account| !account.is_rejected)
    }

    /// Returns true if the account must be created or updated. `has_acme_hosts` is true if any host
    /// has [`Provider::Acme`].
    pub fn needs_account_job(&self, has_acme_hosts: bool) -> bool {
        let Some(settings) = self.acme else {
            return false;
        };
        let Some(account) = self.usable_account() else {
            return has_acme_hosts;
        };

        self.is_account_exposed(account) || settings.email.as_ref() != Some(&account.email)
    }
}
