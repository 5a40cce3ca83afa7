//! Handlers for `/peer/certs` and `/peer/rotate-keys`: the TCP API's clients and its CA.
//!
//! The *cluster key* encrypts (*seals*) the confidential values in the replicated records, such as
//! the CA's private key. A *quorum* is a majority of the voters, which elect the leader. Without a
//! quorum a write stays pending, and a concurrent write on another node may later win over it.

use crate::backend::SnapshotScope;
use crate::request::{self, ParsedRequest};
use crate::response::{self, ApiError, ApiResult};
use crate::{Api, wall_time};
use axum::http::StatusCode;
use peer_api_types::{
    ClientCert, IssueCertRequest, IssueCertResponse, UpdateResponse, Warning, Warnings,
};
use peer_core::io::{Request as CoreRequest, RequestError, WriteReceipt};
use peer_identity::certs::{self, CertError, ClientIdentity};
use peer_model::access::{
    ApiClient, ClientCertificate, ClientRole, UnsealedApiCa, is_valid_client_name,
};
use peer_model::time::WallTime;
use std::collections::BTreeSet;

/// Attempts per write. A write fails if another node changes the same client concurrently.
const ATTEMPTS: usize = 4;

impl From<CertError> for ApiError {
    fn from(error: CertError) -> Self {
        Self::unavailable(error.to_string())
    }
}

/// Lists the known clients. The backend returns them sorted by name.
pub async fn list(api: &Api) -> ApiResult {
    let now = wall_time();
    let clients = api.backend.api_clients(None).await?;

    let rendered: Vec<_> = clients
        .into_iter()
        .map(|client| render(client, now))
        .collect();
    response::ok(&rendered)
}

/// Renders a client, with the roles of the certificates that are valid at `now`. A client without
/// certificates was revoked.
fn render(client: ApiClient, now: WallTime) -> ClientCert {
    let certificates = &client.certificates;
    let roles: BTreeSet<_> = certificates
        .iter()
        .filter(|certificate| certificate.expires > now)
        .map(|certificate| certificate.role.as_str().to_owned())
        .collect();
    let expires = certificates
        .iter()
        .map(|certificate| certificate.expires)
        .max();

    ClientCert {
        name: client.name,
        revoked: expires.is_none(),
        roles: roles.into_iter().collect(),
        expires_at: expires.map(|expires| expires.rfc3339()).unwrap_or_default(),
        created_at: client.created.rfc3339(),
        updated_at: client.updated.rfc3339(),
    }
}

/// Issues a certificate and adds its key to the client's list.
pub async fn issue(api: &Api, call: &ParsedRequest) -> ApiResult {
    let IssueCertRequest { name, role } = request::json(&call.body)?;
    validate_name(&name)?;
    let role = match role {
        None => ClientRole::Admin,
        Some(role) => ClientRole::parse(&role).ok_or_else(|| {
            ApiError::invalid_field("Role", format!("{role:?} is not a role: use read or admin"))
        })?,
    };

    let ca = current_ca(api).await?;
    let issued = certs::issue_client(&ca, &name, wall_time())?;

    let certificate = ClientCertificate {
        fingerprint: issued.fingerprint,
        role,
        expires: issued.expires,
    };
    let request = CoreRequest::AddClientCertificate {
        name: name.clone(),
        certificate,
    };
    let receipt = write_client(api, request).await?;
    tracing::info!(
        client = name,
        role = role.as_str(),
        "issued an API client certificate"
    );

    response::ok(&IssueCertResponse {
        ca: ca.cert_pem,
        cert: issued.certified.chain_pem,
        key: issued.certified.key_pem,
        name,
        warnings: Warnings::never_null(receipt.warnings),
    })
}

/// Revokes all existing certificates of a client. Certificates issued later are valid.
pub async fn revoke(api: &Api, name: &str) -> ApiResult {
    validate_name(name)?;

    let request = CoreRequest::RevokeClient {
        name: name.to_owned(),
    };
    let receipt = write_client(api, request).await?;
    tracing::info!(client = name, "revoked the certificates of an API client");

    response::ok(&UpdateResponse {
        warnings: Warnings::never_null(receipt.warnings),
    })
}

/// Submits a change of a client, and repeats it if it loses to a concurrent one.
async fn write_client(api: &Api, request: CoreRequest) -> Result<WriteReceipt, RequestError> {
    for _ in 1..ATTEMPTS {
        match api.backend.request(request.clone()).await {
            Err(RequestError::OutOfSequence) => {}
            result => return result,
        }
    }

    api.backend.request(request).await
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
    api.backend.api_ca().await?.ok_or_else(|| {
        ApiError::unavailable(
            "this node has not received the API's CA: try again in a moment, or create one with \
             `peer cluster rotate-keys`",
        )
    })
}

/// Returns the role of a client. Returns 403 unless its key is listed and has not expired.
pub async fn role_of(api: &Api, client: &ClientIdentity) -> Result<ClientRole, ApiError> {
    let listed = api.backend.api_clients(Some(client.name.clone())).await?;
    let mut certificates = listed.iter().flat_map(|listed| &listed.certificates);
    let found = certificates.find(|certificate| certificate.fingerprint == client.fingerprint);

    let problem = match found {
        Some(certificate) if certificate.expires > wall_time() => return Ok(certificate.role),
        Some(_) => "has expired",
        None => "was revoked, or was not issued by this cluster",
    };

    let reason = format!(
        "the certificate of client {0} {problem}; issue a new one with `peer cert issue --client \
         {0} --role read|admin`",
        client.name
    );
    Err(ApiError::new(StatusCode::FORBIDDEN, reason))
}

/// Handles `POST /peer/rotate-keys`.
pub async fn rotate(api: &Api) -> ApiResult {
    check_rotation_possible(api).await?;
    let warnings = rotate_keys(api).await?;
    response::ok(&UpdateResponse {
        warnings: Warnings::never_null(warnings),
    })
}

/// Requires a quorum. Without one, the new CA could lose to another after clients have received it.
pub async fn check_rotation_possible(api: &Api) -> Result<(), ApiError> {
    let snapshot = api.backend.snapshot(SnapshotScope::CLUSTER).await?;
    if snapshot.cluster.has_quorum {
        return Ok(());
    }

    Err(ApiError::unavailable(
        "keys cannot be rotated without a quorum, and nothing was changed: see `peer status`",
    ))
}

/// Replaces the cluster key, the API's CA and the keys of all nodes. Returns the writes' warnings.
///
/// These are three separate writes. If one fails, the earlier ones are not undone.
pub async fn rotate_keys(api: &Api) -> Result<Vec<Warning>, ApiError> {
    // The cluster key comes first, so that it seals the new CA's key.
    let receipt = api.backend.request(CoreRequest::RotateClusterKey).await?;
    let mut warnings = receipt.warnings;

    // The previous CA cross-signs the new one, so clients that trust it accept the new CA too.
    let previous = api.backend.api_ca().await?;
    let ca = certs::new_ca(previous.as_ref(), wall_time())?;
    let replaces = previous.map(|previous| previous.cert_pem);
    let receipt = api
        .backend
        .request(CoreRequest::SetApiCa { replaces, ca })
        .await?;
    warnings.extend(receipt.warnings);

    let receipt = api.backend.request(CoreRequest::RotateNodeKeys).await?;
    warnings.extend(receipt.warnings);

    warnings.dedup();
    tracing::info!("rotated the cluster key and the API's CA, and requested new node keys");
    Ok(warnings)
}
