//! Samples of the records of certificates and their orders.

use super::{TERM, wall};
use peer_model::https::host::HostName;
use peer_model::https::{
    AcmeAccount, AcmeRegistration, AcmeSettings, AcmeState, Attempts, Certificate,
    CertificateChain, CertificateId, CertificateOrder, ExternalAccount, Issuance, JobTicket,
    KeyGenerations, LimitScope, NextAccountKey, PendingOrder, RenewalWindow,
};
use peer_model::record::{Key, Value};
use peer_model::trust::sealed::Sealed;

const DIRECTORY: &str = "https://ca.example/directory";

fn host() -> HostName {
    HostName::parse("*.example.com").unwrap()
}

fn attempts() -> Attempts {
    Attempts {
        ticket: JobTicket {
            term: TERM,
            index: 4_001,
            directory: DIRECTORY.into(),
            settings_version: 4_002,
            key_generation: 4_003,
        },
        started: wall(101),
        is_open: true,
        count: 4_004,
        backoff_until: wall(102),
        retry_after: wall(103),
        scope: LimitScope::Domain(HostName::parse("example.com").unwrap()),
        error: Some("refused".into()),
    }
}

fn certificate() -> Certificate {
    Certificate {
        id: CertificateId::Issued(host()),
        chain: CertificateChain {
            pem: "chain".into(),
            hosts: [host()].into(),
            serial: "0a".into(),
            not_before: wall(104),
            not_after: wall(105),
        },
        key: Sealed(b"site key".to_vec()),
        key_generation: 4_005,
        stored: wall(106),
        issuance: Some(Issuance {
            directory: DIRECTORY.into(),
            window: Some(RenewalWindow {
                start: wall(107),
                end: wall(109),
            }),
            renew_at: Some(wall(108)),
            next_poll: wall(110),
            early_renewals: 4_006,
        }),
    }
}

/// Returns one sample of each kind.
pub fn samples() -> Vec<(Key, Value)> {
    let settings = AcmeSettings {
        email: Some("ops@example.com".into()),
        directory: DIRECTORY.into(),
        ca_pem: Some("root".into()),
        eab: Some(ExternalAccount {
            key_id: "kid".into(),
            key: Sealed(b"hmac".to_vec()),
        }),
        dns_hook: Some("/bin/hook".into()),
        version: 4_007,
    };
    let state = AcmeState {
        account_attempts: Some(attempts()),
        recent_orders: vec![wall(111), wall(112)],
    };
    let generations = KeyGenerations {
        site: 4_008,
        account: 4_009,
    };

    let registration = AcmeRegistration {
        url: "https://ca.example/account".into(),
        email: "old@example.com".into(),
        thumbprint: "thumbprint".into(),
        key: Sealed(b"account key".to_vec()),
        key_generation: 4_010,
        is_rejected: true,
    };
    let account = AcmeAccount {
        directory: DIRECTORY.into(),
        registration: Some(registration.clone()),
        next_key: Some(NextAccountKey {
            key: Sealed(b"next account key".to_vec()),
            key_generation: 4_013,
        }),
    };
    let order = CertificateOrder {
        host: host(),
        attempts: Some(attempts()),
        pending: Some(PendingOrder {
            url: "https://ca.example/order".into(),
            account_url: registration.url,
            key: Sealed(b"pending key".to_vec()),
            key_generation: 4_011,
            resumptions: 4_012,
            created: wall(113),
        }),
        is_requested: false,
    };

    vec![
        (Key::AcmeSettings, Value::AcmeSettings(Box::new(settings))),
        (Key::AcmeState, Value::AcmeState(Box::new(state))),
        (Key::KeyGenerations, Value::KeyGenerations(generations)),
        (
            Key::AcmeAccount(DIRECTORY.into()),
            Value::AcmeAccount(Box::new(account)),
        ),
        (
            Key::Certificate(certificate().id),
            Value::Certificate(Box::new(certificate())),
        ),
        (
            Key::CertificateOrder(host()),
            Value::CertificateOrder(Box::new(order)),
        ),
    ]
}

pub fn maintenance_sample() -> (Key, Value) {
    let maintenance = peer_model::https::maintenance::Maintenance {
        host: HostName::parse("shop.example.com").unwrap(),
        message: "back soon".into(),
        allow: vec!["192.0.2.0/24".parse().unwrap()],
        since: wall(7_001),
    };
    let key = Key::Maintenance(maintenance.host.clone());
    (key, Value::Maintenance(Box::new(maintenance)))
}
