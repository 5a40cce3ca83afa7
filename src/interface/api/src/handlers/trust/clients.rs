//! Handlers for `/peer/certs` and `/peer/rotate-keys`: the TCP API's clients and its CA.
//!
//! The cluster key seals the CA's private key.

use super::grants;
use crate::caller::Caller;
use crate::request::{self, ParsedRequest};
use crate::response::{self, ApiError, ApiResult};
use crate::{Api, wall_time};
use axum::extract::{ConnectInfo, Request};
use axum::http::StatusCode;
use peer_api_types::{
    CertScope, ClientCert, IssueCertRequest, IssueCertResponse, UpdateResponse, Warning,
    WarningCode, Warnings, WhoAmI,
};
use peer_core::io::Request as CoreRequest;
use peer_identity::certs::{self, CertError};
use peer_model::time::WallTime;
use peer_model::trust::access::{
    ApiClient, ClientIdentity, Credential, UnsealedApiCa, is_valid_client_name,
};
use peer_model::trust::grant::Grant;
use peer_operations::SnapshotScope;
use peer_operations::containers::client_processes;
use std::collections::BTreeSet;
use std::time::Duration;

impl From<CertError> for ApiError {
    fn from(error: CertError) -> Self {
        Self::unavailable(error.to_string())
    }
}

/// Lists the known clients. The backend returns them sorted by name.
pub async fn list(api: &Api) -> ApiResult {
    let now = wall_time();
    let clients = api.agent.query(|core| core.query().api_clients()).await?;

    let rendered: Vec<_> = clients
        .into_iter()
        .map(|client| render(client, now))
        .collect();
    response::ok(&rendered)
}

/// Renders a client, with the certificates that are valid at `now`. A client without certificates
/// was revoked.
fn render(client: ApiClient, now: WallTime) -> ClientCert {
    let mut credentials = Vec::from_iter(client.credentials());
    credentials.sort_by_key(|credential| credential.expires);
    let expires = credentials.last().map(|credential| credential.expires);

    credentials.retain(|credential| credential.expires > now);
    let certificates = Vec::from_iter(credentials.iter().map(scope_of));
    let roles = BTreeSet::from_iter(certificates.iter().map(|scope| scope.role.clone()));

    ClientCert {
        name: client.name,
        revoked: expires.is_none(),
        roles: roles.into_iter().collect(),
        certificates,
        expires_at: expires.map(|expires| expires.rfc3339()).unwrap_or_default(),
        created_at: client.created.rfc3339(),
        updated_at: client.updated.rfc3339(),
    }
}

fn scope_of(credential: &Credential) -> CertScope {
    CertScope {
        expires_at: credential.expires.rfc3339(),
        ..grants::render(&credential.grant)
    }
}

/// Handles `GET /peer/whoami`.
pub async fn who_am_i(api: &Api, request: Request) -> ApiResult {
    let Some(ConnectInfo(caller)) = request.extensions().get::<ConnectInfo<Caller>>() else {
        return Err(ApiError::new(
            StatusCode::FORBIDDEN,
            "the client is not authenticated",
        ));
    };

    let mut scope = grants::render(&caller.grant);
    if let Some(identity) = caller.certificate.clone() {
        let finding = api.agent.query(move |core| {
            let mut credentials = core.query().api_client(&identity.name)?.credentials();
            credentials.find(|it| it.fingerprint == identity.fingerprint)
        });
        scope = finding.await?.as_ref().map_or(scope, scope_of);
    }

    let name = caller.actor.client.clone();
    response::ok(&WhoAmI { name, scope })
}

/// Issues a certificate and adds its key to the client's list.
pub async fn issue(api: &Api, call: &ParsedRequest) -> ApiResult {
    let body: IssueCertRequest = request::json(&call.body)?;
    let name = body.name;
    validate_name(&name)?;
    let grant = grants::parse(body.role.as_deref(), &body.limits)?;

    let lifetime = body
        .lifetime
        .map_or(certs::LEAF_LIFETIME, Duration::from_nanos);
    if !(Duration::from_secs(1)..=certs::MAX_CLIENT_LIFETIME).contains(&lifetime) {
        return Err(ApiError::invalid_field(
            "Lifetime",
            "expected 1 second to 10 years",
        ));
    }

    let ca = current_ca(api).await?;
    let issued = certs::issue_client(&ca, &name, lifetime, wall_time())?;
    let credential = Credential {
        fingerprint: issued.fingerprint,
        grant,
        expires: issued.expires,
    };
    let scope = scope_of(&credential);

    // A leader of any version accepts the first form.
    let request = match credential.to_unlimited() {
        Some(certificate) => CoreRequest::AddClientCertificate {
            name: name.clone(),
            certificate,
        },
        None => CoreRequest::AddCredential {
            name: name.clone(),
            credential: Box::new(credential),
        },
    };
    let receipt = api.agent.request(request).await?;

    // The receipt of a retry can be that of an earlier attempt, which stored another key.
    let identity = ClientIdentity {
        name: name.clone(),
        fingerprint: issued.fingerprint,
    };
    let is_refused = |error: ApiError| error.status == StatusCode::FORBIDDEN;
    if grant_of(api, &identity).await.is_err_and(is_refused) {
        return Err(ApiError::secret_lost(&format!(
            "a certificate for client {name}, whose key cannot be sent again: issue another one"
        )));
    }

    tracing::info!(
        client = name,
        role = scope.role,
        "issued an API client certificate"
    );

    response::ok(&IssueCertResponse {
        ca: ca.cert_pem,
        cert: issued.certified.chain_pem,
        key: issued.certified.key_pem,
        name,
        scope: Some(scope),
        warnings: Warnings::never_null(receipt.warnings),
    })
}

/// Revokes all existing certificates of a client, and ends the processes that it has started in
/// tasks. Certificates issued later are valid.
pub async fn revoke(api: &Api, name: &str) -> ApiResult {
    validate_name(name)?;

    let request = CoreRequest::RevokeClient {
        name: name.to_owned(),
    };
    let nodes = api.agent.snapshot(SnapshotScope::NODES).await?.nodes;
    let mut receipt = api.agent.request(request).await?;
    tracing::info!(client = name, "revoked the certificates of an API client");

    // The revocation has taken effect, so a node that fails here cannot fail the request.
    for node in client_processes::end_on_nodes(&*api.deps.containers, nodes, name).await {
        let message = format!(
            "processes of {name} may still run on {} ({}): revoke it again once that is fixed",
            node.hostname, node.reason
        );
        receipt
            .warnings
            .push(Warning::new(WarningCode::ProcessesRemain, message));
    }

    response::ok(&UpdateResponse {
        peer_revision: None,
        warnings: Warnings::never_null(receipt.warnings),
    })
}

fn validate_name(name: &str) -> Result<(), ApiError> {
    if is_valid_client_name(name) {
        return Ok(());
    }

    Err(ApiError::invalid_field(
        "Name",
        format!(
            "{name:?} is not a valid client name: use at most 40 lowercase letters, digits and \
             hyphens"
        ),
    ))
}

/// Returns the API's CA with its key.
pub async fn current_ca(api: &Api) -> Result<UnsealedApiCa, ApiError> {
    api.agent.query(|core| core.query().api_ca()).await?.ok_or_else(|| {
        ApiError::unavailable(
            "this node has not received the API's CA: try again in a moment, or create one with \
             `peer cluster rotate-keys`",
        )
    })
}

/// Returns what a client may do. Returns 403 unless its key is listed and has not expired.
pub async fn grant_of(api: &Api, client: &ClientIdentity) -> Result<Grant, ApiError> {
    let client = client.clone();
    let now = wall_time();
    Ok(api
        .agent
        .query(move |core| core.query().grant_of(&client, now))
        .await??)
}

/// Handles `POST /peer/rotate-keys`.
pub async fn rotate(api: &Api) -> ApiResult {
    let request = CoreRequest::batch(key_rotation(api).await?);
    let receipt = api.agent.request(request).await?;
    tracing::info!("rotated the cluster key and the API's CA, and requested new node keys");

    response::ok(&UpdateResponse {
        peer_revision: None,
        warnings: Warnings::never_null(receipt.warnings),
    })
}

/// Returns the parts of a batch that replace the cluster key, the API's CA and the nodes' keys.
pub async fn key_rotation(api: &Api) -> Result<Vec<CoreRequest>, ApiError> {
    // The previous CA cross-signs the new one, so clients that trust it accept the new CA too.
    let previous = api.agent.query(|core| core.query().api_ca()).await?;
    let ca = certs::new_ca(previous.as_ref(), wall_time())?;
    let replaces = previous.map(|previous| previous.cert_pem);

    // The cluster key comes first, so that it seals the new CA's key.
    Ok(vec![
        CoreRequest::RotateClusterKey,
        CoreRequest::SetApiCa { replaces, ca },
        CoreRequest::RotateNodeKeys,
    ])
}
