//! Handlers for `/peer/certs`: client certificates for the TCP API.
//!
//! A certificate contains the client's name and a generation number. For each name, the cluster
//! replicates the minimum valid generation and the last issued generation. A revocation raises the
//! minimum.

use crate::Api;
use crate::request::{self, Call};
use crate::response::{self, Answer, Failure};
use axum::http::StatusCode;
use peer_core::io::{Accepted, Refused, Request as CoreRequest};
use peer_core::view::ObjectView;
use peer_identity::ClientName;
use peer_model::object::ObjectKind;
use serde::Deserialize;
use serde_json::json;
use std::collections::BTreeMap;

const GENERATION: &str = "generation";
const ISSUED: &str = "issued";
/// Attempts per write. A write fails if another node changes the same client concurrently.
const ATTEMPTS: usize = 4;

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct Wanted {
    name: String,
}

/// Lists the known clients, sorted by name.
pub async fn list(api: &Api) -> Answer {
    let mut all = api.backend.objects(ObjectKind::Client).await?;
    all.sort_by(|a, b| a.object.name.cmp(&b.object.name));
    let shown = |view: &ObjectView| {
        json!({
            "Name": view.object.name,
            "Revoked": issued(view).is_none_or(|issued| issued < generation(view)),
            "CreatedAt": view.object.created.rfc3339(),
            "UpdatedAt": view.object.updated.rfc3339(),
        })
    };
    response::ok(&all.iter().map(shown).collect::<Vec<_>>())
}

/// Issues a certificate. The name is recorded so that a later revocation can detect a misspelt
/// name.
pub async fn issue(api: &Api, call: &Call) -> Answer {
    let name = fit(&request::json::<Wanted>(&call.body)?.name)?;
    let (generation, warnings) = change(api, &name, |found| {
        let generation = found.map_or(0, generation);
        let known = found.is_some_and(|view| issued(view) == Some(generation));
        Ok(Change { generation, issued: Some(generation), write: !known })
    })
    .await?;
    let (cert, key) = (api.extra.client_cert)(&name, generation).map_err(Failure::unavailable)?;
    tracing::info!(client = name, "issued an API client certificate");
    response::ok(&json!({ "Name": name, "CA": &*api.extra.ca, "Cert": cert, "Key": key, "Warnings": warnings }))
}

/// Revokes all existing certificates of a client. Certificates issued later are valid. With
/// `force`, also accepts a name that was never recorded, because older agents did not record names.
pub async fn revoke(api: &Api, name: &str, call: &Call) -> Answer {
    let (name, force) = (fit(name)?, call.query.flag("force"));
    let (_, warnings) = change(api, &name, |found| match found {
        None if !force => Err(Failure::not_found(format!("client {name} not found: no certificate was issued to it"))),
        _ => {
            let generation = found.map_or(0, generation) + 1;
            Ok(Change { generation, issued: found.and_then(issued), write: true })
        }
    })
    .await?;
    tracing::info!(client = name, "revoked the certificates of an API client");
    response::ok(&json!({ "Warnings": warnings }))
}

struct Change {
    generation: u64,
    issued: Option<u64>,
    /// False if the stored record already has these values.
    write: bool,
}

/// Applies `compute` to a client's record and retries on conflicts. Returns the minimum valid
/// generation and the write's warnings.
async fn change(
    api: &Api,
    name: &str,
    wanted: impl Fn(Option<&ObjectView>) -> Result<Change, Failure>,
) -> Result<(u64, Vec<String>), Failure> {
    for attempt in 1.. {
        let found = find(api, name).await?;
        let change = wanted(found.as_ref())?;
        if !change.write {
            return Ok((change.generation, Vec::new()));
        }
        match put(api, name, found, &change).await {
            Err(Refused::OutOfSequence | Refused::Conflict(_)) if attempt < ATTEMPTS => {}
            result => return Ok((change.generation, result?.warnings)),
        }
    }
    Err(Failure::unavailable("too many concurrent changes to this client: try again"))
}

async fn put(api: &Api, name: &str, found: Option<ObjectView>, change: &Change) -> Result<Accepted, Refused> {
    let kind = ObjectKind::Client;
    let mut labels = BTreeMap::from([(GENERATION, change.generation.to_string())]);
    labels.extend(change.issued.map(|issued| (ISSUED, issued.to_string())));
    let spec_json = json!({ "Name": name, "Labels": labels }).to_string();
    api.backend
        .request(match found {
            None => CoreRequest::CreateObject { kind, spec_json, data: Vec::new() },
            Some(view) => CoreRequest::UpdateObject { kind, id: view.object.id, version: Some(view.index), spec_json },
        })
        .await
}

fn fit(name: &str) -> Result<String, Failure> {
    if ClientName::is_fit(name) {
        return Ok(name.to_owned());
    }
    Err(Failure::invalid(format!(
        "Name: {name:?} is not a valid client name: use at most 40 lowercase letters, digits and hyphens"
    )))
}

async fn find(api: &Api, name: &str) -> Result<Option<ObjectView>, Failure> {
    let all = api.backend.objects(ObjectKind::Client).await?;
    Ok(all.into_iter().find(|view| view.object.name == name))
}

/// Returns the minimum valid generation. An unreadable value revokes all certificates permanently.
fn generation(view: &ObjectView) -> u64 {
    view.object.labels.get(GENERATION).and_then(|text| text.parse().ok()).unwrap_or(u64::MAX - 1)
}

/// Returns the last issued generation, or `None` if only a revocation is recorded.
fn issued(view: &ObjectView) -> Option<u64> {
    view.object.labels.get(ISSUED)?.parse().ok()
}

/// Checks that the certificate of an authenticated client has not been revoked. Returns 403 if it
/// has.
pub async fn check(api: &Api, client: &ClientName) -> Result<(), Failure> {
    let wanted = find(api, &client.name).await?.map_or(0, |view| generation(&view));
    if client.generation >= wanted {
        return Ok(());
    }
    Err(Failure::new(
        StatusCode::FORBIDDEN,
        format!(
            "the certificate of client {} was revoked; issue a new one with `peer cert issue --client {0}`",
            client.name
        ),
    ))
}
