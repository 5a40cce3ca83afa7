//! Validation of the requests that change the API's clients, its certificate authority and the
//! [unlock key](crate::features::trust::autolock).
//!
//! A client is accepted if one of its certificates is listed in its record. The private key of the
//! certificate authority (CA) is sealed.

use crate::features::trust::autolock;
use crate::machinery::command::definition::Definition;
use crate::machinery::write::ValidatedWrite;
use crate::state::cluster::ClusterState;
use crate::state::io::{RequestError, ResourceKind};
use crate::state::io::{Warning, WarningCode};
use peer_crypto::UnlockKey;
use peer_model::record::{Key, Value};
use peer_model::spec::Protocol;
use peer_model::time::Now;
use peer_model::trust::access::{
    ApiCa, ApiClient, Credential, MAX_CLIENT_CERTIFICATES, UnsealedApiCa,
};
use peer_store::Store;

/// Defines the addition of a client's certificate.
pub fn define_add_credential(name: &str, credential: Credential) -> Definition<'_> {
    Definition::new("cert.issue", move |context| {
        let store = &context.cluster.store;
        add_credential(name.to_owned(), credential, store, context.now)
    })
}

/// Adds a certificate to a client's record, and drops the expired ones.
fn add_credential(
    name: String,
    credential: Credential,
    store: &Store,
    now: Now,
) -> Result<ValidatedWrite, RequestError> {
    let old = store.api_client(&name);
    let listed = old.into_iter().flat_map(ApiClient::credentials);
    let valid = Vec::from_iter(listed.filter(|listed| listed.expires > now.wall));
    if valid.len() >= MAX_CLIENT_CERTIFICATES {
        return Err(RequestError::TooManyCertificates { client: name });
    }

    let mut warnings = Vec::new();
    if valid.iter().any(|other| other.grant != credential.grant) {
        let message = format!(
            "the earlier certificates of {name} keep their other rights: to end them, run `peer cert \
             revoke {name}` and issue this one again"
        );
        warnings.push(Warning::new(WarningCode::General, message));
    }

    let mut client = ApiClient {
        name,
        certificates: Vec::new(),
        restricted: Vec::new(),
        created: old.map_or(now.wall, |client| client.created),
        updated: now.wall,
    };
    for credential in valid.into_iter().chain([credential]) {
        match credential.to_unlimited() {
            Some(certificate) => client.certificates.push(certificate),
            None => client.restricted.push(credential),
        }
    }
    Ok(write(client).warn(warnings))
}

/// Defines a change of the port on which every node serves the TCP API.
pub fn define_set_api_port(port: Option<u16>) -> Definition<'static> {
    Definition::new("cluster.update", move |context| {
        let cluster = &*context.cluster;
        let Some(port) = port else {
            return Ok(ValidatedWrite::delete(cluster.id, Key::ApiPort));
        };

        check_unpublished(port, &cluster.store)?;
        Ok(ValidatedWrite::put(
            cluster.id,
            Key::ApiPort,
            Value::ApiPort(port),
        ))
    })
    .batchable()
}

/// Fails if a service publishes a TCP port, whose connections would never reach the API.
fn check_unpublished(number: u16, store: &Store) -> Result<(), RequestError> {
    for service in store.services() {
        let mut ports = service
            .ports
            .iter()
            .filter(|it| it.protocol == Protocol::Tcp);
        if ports.any(|port| port.published == number) {
            let reason = format!(
                "service {} publishes port {number}: choose another",
                service.name
            );
            return Err(RequestError::invalid_field("ApiPort", reason));
        }
    }
    Ok(())
}

/// Defines the revocation of a client.
pub fn define_revoke(name: &str) -> Definition<'_> {
    Definition::new("cert.revoke", move |context| {
        revoke(name, &context.cluster.store, context.now)
    })
}

/// Empties a client's list of certificates.
fn revoke(name: &str, store: &Store, now: Now) -> Result<ValidatedWrite, RequestError> {
    let old = store
        .api_client(name)
        .ok_or_else(|| RequestError::not_found(ResourceKind::Client, name))?;
    Ok(write(ApiClient {
        certificates: Vec::new(),
        restricted: Vec::new(),
        updated: now.wall,
        ..old.clone()
    }))
}

fn write(client: ApiClient) -> ValidatedWrite {
    let key = Key::ApiClient(client.name.clone());
    ValidatedWrite::put(client.name.clone(), key, Value::ApiClient(client))
}

/// Defines the creation or the replacement of the CA.
pub fn define_set_ca<'a>(replaces: Option<&'a str>, ca: &'a UnsealedApiCa) -> Definition<'a> {
    Definition::new("cluster.set-ca", move |context| {
        set_ca(replaces, ca.clone(), context.cluster)
    })
    .batchable()
}

/// Seals and stores a CA, if the certificate of the current one is `replaces`.
fn set_ca(
    replaces: Option<&str>,
    ca: UnsealedApiCa,
    cluster: &mut ClusterState,
) -> Result<ValidatedWrite, RequestError> {
    let current = cluster
        .store
        .api_ca()
        .map(|current| current.cert_pem.as_str());
    if replaces != current {
        return Err(RequestError::OutOfSequence);
    }

    let key = cluster
        .keys
        .seal(ApiCa::SEAL_CONTEXT, ca.key_pem.as_bytes())?;
    let ca = ApiCa {
        cert_pem: ca.cert_pem,
        cross_signed_pem: ca.cross_signed_pem,
        key,
    };
    Ok(ValidatedWrite::put(
        cluster.id,
        Key::ApiCa,
        Value::ApiCa(ca),
    ))
}

/// Defines a change of the unlock key. `None` turns autolock off.
pub fn define_set_unlock_key(key: Option<&UnlockKey>) -> Definition<'_> {
    let action = match key {
        Some(_) => "cluster.set-unlock-key",
        None => "cluster.disable-autolock",
    };
    Definition::new(action, move |context| {
        let value = autolock::value(key, context.cluster)?;
        Ok(ValidatedWrite::put(
            context.cluster.id,
            Key::UnlockKey,
            value,
        ))
    })
    .batchable()
}
