//! Handlers for `/peer/certs` and `/peer/rotate-keys`: the TCP API's clients and its CA.
//!
//! The *cluster key* encrypts (*seals*) the confidential values in the replicated records, such as
//! the CA's private key.

use crate::request::{self, ParsedRequest};
use crate::response::{self, ApiError, ApiResult};
use crate::{Api, wall_time};
use axum::http::StatusCode;
use peer_api_types::{ClientCert, IssueCertRequest, IssueCertResponse, UpdateResponse, Warnings};
use peer_core::io::Request as CoreRequest;
use peer_identity::certs::{self, CertError, ClientIdentity};
use peer_model::time::WallTime;
use peer_model::trust::access::{
    ApiClient, ClientCertificate, ClientRole, UnsealedApiCa, is_valid_client_name,
};
use std::collections::BTreeSet;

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
        None => {
            return Err(ApiError::invalid_field(
                "Role",
                "required: use read or admin",
            ));
        }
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
    let receipt = api.agent.request(request).await?;

    // The receipt of a retry can be that of an earlier attempt, which stored another key.
    let identity = ClientIdentity {
        name: name.clone(),
        fingerprint: issued.fingerprint,
    };
    let is_refused = |error: ApiError| error.status == StatusCode::FORBIDDEN;
    if role_of(api, &identity).await.is_err_and(is_refused) {
        return Err(ApiError::secret_lost(&format!(
            "a certificate for client {name}, whose key cannot be sent again: issue another one"
        )));
    }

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
    let receipt = api.agent.request(request).await?;
    tracing::info!(client = name, "revoked the certificates of an API client");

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

/// Returns the role of a client. Returns 403 unless its key is listed and has not expired.
pub async fn role_of(api: &Api, client: &ClientIdentity) -> Result<ClientRole, ApiError> {
    let name = client.name.clone();
    let listed = api
        .agent
        .query(move |core| core.query().api_client(&name).cloned())
        .await?;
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
