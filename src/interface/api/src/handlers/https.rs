//! Handlers for `/peer/routes` and `/peer/tls`: routes, their certificates and their settings.

use crate::request::{self, ParsedRequest};
use crate::response::{self, ApiError, ApiResult};
use crate::{Api, render};
use base64::Engine;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use peer_api_types::MaintenanceRequest;
use peer_api_types::{
    TlsCertificateAdd, TlsSettingsUpdate, TlsWriteResponse, Warning, WarningCode,
};
use peer_core::io::Request;
use peer_identity::site_certs;
use peer_model::https::edge::{EdgeSettingsChange, IpNet, parse_client_network};
use peer_model::https::host::HostName;
use peer_model::https::{AcmeSettingsChange, SecretText, UnsealedExternalAccount};
use peer_operations::SnapshotScope;
use peer_operations::doctor::hosts::{check_dns, node_addresses};
use std::net::IpAddr;

/// Handles `GET /peer/routes`.
pub async fn routes(api: &Api, call: &ParsedRequest) -> ApiResult {
    let https = api.agent.https_snapshot().await?;
    let mut routes = render::https::routes(&https.routes, &https.host_certificates);

    let snapshot = api.agent.snapshot(SnapshotScope::NODE_CONDITIONS).await?;
    render::https::add_redirect_loops(&mut routes, &https.routes, &snapshot.conditions);

    if let Some(service) = &api.deps.refusals {
        render::https::add_refusals(&mut routes, &service.collect(&https.routes).await);
    }

    if call.query.flag("check") {
        let hosts = https
            .routes
            .into_iter()
            .map(|view| view.route.host)
            .collect();
        let findings = check_dns(hosts, node_addresses(&snapshot.nodes)).await;

        for route in &mut routes {
            let finding = findings.get(route.host.as_str());
            route.dns = finding.cloned().unwrap_or_default();
        }
    }

    response::ok(&routes)
}

/// Handles `PUT /peer/maintenance/{host}`.
pub async fn begin_maintenance(api: &Api, host: &str, call: &ParsedRequest) -> ApiResult {
    let body: MaintenanceRequest = request::json(&call.json_object()?)?;

    let mut allow = Vec::new();
    for text in &body.allow {
        let invalid = |reason| ApiError::invalid_field("Allow", format!("{text:.60?}: {reason}"));
        allow.push(parse_client_network(text).map_err(invalid)?);
    }

    let request = Request::BeginMaintenance {
        host: parse_host(host)?,
        message: body.message,
        allow,
    };
    response::updated(api.agent.request(request).await?)
}

/// Handles `DELETE /peer/maintenance/{host}`.
pub async fn end_maintenance(api: &Api, host: &str) -> ApiResult {
    let request = Request::EndMaintenance(parse_host(host)?);
    response::updated(api.agent.request(request).await?)
}

fn parse_host(text: &str) -> Result<HostName, ApiError> {
    HostName::parse(text).map_err(|error| ApiError::invalid_field("Host", error))
}

/// Handles `GET /peer/tls/certificates`.
pub async fn certificates(api: &Api) -> ApiResult {
    let https = api.agent.https_snapshot().await?;
    response::ok(&render::https::certificates(&https.certificates))
}

/// Handles `PUT /peer/tls/certificates/{name}`.
pub async fn add(api: &Api, name: &str, call: &ParsedRequest) -> ApiResult {
    let body: TlsCertificateAdd = request::json(&call.json_object()?)?;
    let certificate = site_certs::read(&body.chain, &body.key).map_err(|error| {
        let field = if error.is_about_key() { "Key" } else { "Chain" };
        ApiError::invalid_field(field, error)
    })?;

    let mut warnings = Vec::new();
    if site_certs::lacks_intermediates(&certificate.chain) {
        let reason = "the chain has no intermediates, so clients refuse it unless they trust its \
                      issuer directly: pass the full chain, such as fullchain.pem";
        warnings.push(Warning::for_field(WarningCode::General, "Chain", reason));
    }

    let request = Request::AddCertificate {
        name: name.to_owned(),
        certificate: Box::new(certificate),
    };
    write(api, request, warnings).await
}

/// Handles `DELETE /peer/tls/certificates/{name}`.
pub async fn remove(api: &Api, name: &str) -> ApiResult {
    write(api, Request::RemoveCertificate(name.to_owned()), Vec::new()).await
}

/// Handles `POST /peer/tls/renew`. It returns once the cluster has stored the request for an order.
pub async fn renew(api: &Api, call: &ParsedRequest) -> ApiResult {
    let text = call.query.text("host").unwrap_or_default();
    let host = HostName::parse(text)
        .map_err(|error| ApiError::invalid(format!("invalid host {text:?}: {error}")))?;

    write(api, Request::RenewCertificate(host), Vec::new()).await
}

/// Handles `GET /peer/tls/settings`.
pub async fn settings(api: &Api) -> ApiResult {
    let https = api.agent.https_snapshot().await?;
    response::ok(&render::https::settings(https.acme, &https.edge))
}

/// Handles `POST /peer/tls/settings`. All settings change in one command, or none does.
pub async fn update_settings(api: &Api, call: &ParsedRequest) -> ApiResult {
    let body: TlsSettingsUpdate = request::json(&call.json_object()?)?;
    let edge = edge_change(&body)?;
    let acme = acme_change(body)?;
    check_trusted_proxies(&edge)?;

    let mut parts = Vec::new();
    if edge != EdgeSettingsChange::default() {
        parts.push(Request::UpdateEdgeSettings(edge));
    }
    if acme != AcmeSettingsChange::default() {
        parts.push(Request::UpdateAcmeSettings(acme));
    }

    // Unknown keys are ignored, so a misspelled one would otherwise look like a success.
    if parts.is_empty() {
        return Err(ApiError::invalid(
            "the request changes no setting: expected a field such as AcmeEmail or HttpsPort",
        ));
    }
    write(api, Request::batch(parts), Vec::new()).await
}

/// Submits a request, and responds with the handler's `warnings` and those of the core.
async fn write(api: &Api, request: Request, mut warnings: Vec<Warning>) -> ApiResult {
    let receipt = api.agent.request(request).await?;
    warnings.extend(receipt.warnings);
    response::ok(&TlsWriteResponse { warnings })
}

fn edge_change(body: &TlsSettingsUpdate) -> Result<EdgeSettingsChange, ApiError> {
    let trusted_proxies = body.trusted_proxies.as_deref().map(parse_proxies);

    Ok(EdgeSettingsChange {
        http_port: body.http_port,
        https_port: body.https_port,
        trusted_proxies: trusted_proxies.transpose()?,
        accept_proxy_protocol: body.accept_proxy_protocol,
        access_log: body.access_log,
    })
}

fn parse_proxies(texts: &[String]) -> Result<Vec<IpNet>, ApiError> {
    texts.iter().map(|text| parse_proxy(text)).collect()
}

/// Parses a subnet or a single address.
fn parse_proxy(text: &str) -> Result<IpNet, ApiError> {
    const FIELD: &str = "TrustedProxies";

    if let Ok(address) = text.parse::<IpAddr>() {
        return Ok(IpNet::from(address.to_canonical()));
    }
    let Ok(subnet) = text.parse::<IpNet>() else {
        let reason = format!("{text:?} is not an address or a subnet, such as 10.0.0.0/8");
        return Err(ApiError::invalid_field(FIELD, reason));
    };

    // Senders are compared in their IPv4 form, so this subnet would never match.
    if subnet.addr().to_canonical() != subnet.addr() {
        let reason = format!("{text} matches no proxy: write the IPv4 subnet without ::ffff:");
        return Err(ApiError::invalid_field(FIELD, reason));
    }

    // The operator may have meant one machine, and would trust all of its neighbours.
    if subnet != subnet.trunc() {
        let reason = format!(
            "{text} is ambiguous: use {} for one proxy, or {} for the whole subnet",
            subnet.addr(),
            subnet.trunc()
        );
        return Err(ApiError::invalid_field(FIELD, reason));
    }
    Ok(subnet)
}

/// Refuses to trust all addresses.
fn check_trusted_proxies(change: &EdgeSettingsChange) -> Result<(), ApiError> {
    let mut proxies = change.trusted_proxies.iter().flatten();
    let Some(everyone) = proxies.find(|subnet| subnet.prefix_len() == 0) else {
        return Ok(());
    };

    let reason = format!(
        "{everyone} would let every client that reaches a node forge its address: list only the \
         subnets of your proxies"
    );
    Err(ApiError::invalid_field("TrustedProxies", reason))
}

/// Parses what the core cannot check: X.509, and the encoding of the key.
fn acme_change(body: TlsSettingsUpdate) -> Result<AcmeSettingsChange, ApiError> {
    if let Some(pem) = &body.acme_ca
        && !pem.is_empty()
    {
        site_certs::read_certificates(pem)
            .map_err(|error| ApiError::invalid_field("AcmeCa", error))?;
    }

    // `None` keeps the external account binding (EAB), and `Some(None)` removes it.
    let eab = match (body.acme_eab_key_id, body.acme_eab_hmac_key) {
        (None, None) => None,
        (key_id, key) => Some(parse_eab(
            key_id.unwrap_or_default(),
            &key.unwrap_or_default(),
        )?),
    };

    Ok(AcmeSettingsChange {
        email: body.acme_email,
        directory: body.acme_directory,
        ca_pem: body.acme_ca.as_deref().map(site_certs::without_bom),
        eab,
        dns_hook: body.acme_dns_hook,
    })
}

/// Parses an external account binding. Returns `None` if both parts are empty, which requests its
/// removal.
fn parse_eab(key_id: String, key: &str) -> Result<Option<UnsealedExternalAccount>, ApiError> {
    if key_id.is_empty() && key.is_empty() {
        return Ok(None);
    }
    if key_id.is_empty() {
        let reason = "an external account binding needs the key's ID too";
        return Err(ApiError::invalid_field("AcmeEabKeyId", reason));
    }

    // Some CAs provide the key with padding. The error must not quote the key.
    let key = key.trim_end_matches('=');
    if key.is_empty() || URL_SAFE_NO_PAD.decode(key).is_err() {
        let reason = "expected the HMAC key in base64url, as the CA provides it";
        return Err(ApiError::invalid_field("AcmeEabHmacKey", reason));
    }

    Ok(Some(UnsealedExternalAccount {
        key_id,
        key: SecretText(key.to_owned()),
    }))
}
