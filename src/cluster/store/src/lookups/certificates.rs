//! Lookups of the certificates for routes, and of the ACME accounts and orders that obtain them.

use crate::Store;
use crate::records::KeyKind;
use peer_model::https::host::HostName;
use peer_model::https::maintenance::Maintenance;
use peer_model::https::{
    AcmeAccount, AcmeRegistration, AcmeSettings, AcmeState, Certificate, CertificateId,
    CertificateOrder, KeyGenerations,
};
use peer_model::record::{Key, Value};

impl Store {
    /// Returns the ACME settings, if an operator has changed them.
    pub fn acme_settings(&self) -> Option<&AcmeSettings> {
        match self.get(&Key::AcmeSettings)? {
            Value::AcmeSettings(value) => Some(value.as_ref()),
            _ => None,
        }
    }

    /// Returns the leader's ACME state, once it has started an attempt.
    pub fn acme_state(&self) -> Option<&AcmeState> {
        match self.get(&Key::AcmeState)? {
            Value::AcmeState(value) => Some(value.as_ref()),
            _ => None,
        }
    }

    /// Returns the current generations (version numbers) of the private keys: one for those of
    /// certificates, and one for those of ACME accounts.
    pub fn key_generations(&self) -> KeyGenerations {
        match self.get(&Key::KeyGenerations) {
            Some(Value::KeyGenerations(generations)) => *generations,
            _ => KeyGenerations::default(),
        }
    }

    /// Returns the account at the CA with this directory URL.
    pub fn acme_account(&self, directory: &str) -> Option<&AcmeAccount> {
        match self.get(&Key::AcmeAccount(directory.to_owned()))? {
            Value::AcmeAccount(value) => Some(value.as_ref()),
            _ => None,
        }
    }

    /// Returns the account that the CA with this directory URL has accepted.
    pub fn acme_registration(&self, directory: &str) -> Option<&AcmeRegistration> {
        self.acme_account(directory)?.registration.as_ref()
    }

    /// Iterates over the accounts at all CAs.
    pub fn acme_accounts(&self) -> impl Iterator<Item = &AcmeAccount> {
        let values = self.records.values(KeyKind::Acme);
        values.filter_map(|value| match value {
            Value::AcmeAccount(value) => Some(value.as_ref()),
            _ => None,
        })
    }

    /// Returns a certificate for routes.
    pub fn certificate(&self, id: &CertificateId) -> Option<&Certificate> {
        match self.get(&Key::Certificate(id.clone()))? {
            Value::Certificate(value) => Some(value.as_ref()),
            _ => None,
        }
    }

    /// Iterates over the certificates for routes, sorted by id.
    pub fn certificates(&self) -> impl Iterator<Item = &Certificate> {
        let values = self.records.values(KeyKind::Certificate);
        values.filter_map(|value| match value {
            Value::Certificate(value) => Some(value.as_ref()),
            _ => None,
        })
    }

    /// Returns the state of a host's order.
    pub fn certificate_order(&self, host: &HostName) -> Option<&CertificateOrder> {
        match self.get(&Key::CertificateOrder(host.clone()))? {
            Value::CertificateOrder(value) => Some(value.as_ref()),
            _ => None,
        }
    }

    /// Iterates over the states of all orders, sorted by host.
    pub fn certificate_orders(&self) -> impl Iterator<Item = &CertificateOrder> {
        let values = self.records.values(KeyKind::CertificateOrder);
        values.filter_map(|value| match value {
            Value::CertificateOrder(value) => Some(value.as_ref()),
            _ => None,
        })
    }
}

impl Store {
    /// Iterates over the hosts that are in maintenance.
    pub fn maintenances(&self) -> impl Iterator<Item = &Maintenance> {
        let values = self.records.values(KeyKind::Maintenance);
        values.filter_map(|value| match value {
            Value::Maintenance(maintenance) => Some(&**maintenance),
            _ => None,
        })
    }
}
