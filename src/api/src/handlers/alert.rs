//! Handlers for `/peer/alerts` and `/peer/receivers`. No response contains a URL or a secret.

use crate::request::{self, ParsedRequest};
use crate::response::{self, ApiError, ApiResult};
use crate::{Api, SnapshotScope, wall_time};
use axum::http::StatusCode;
use peer_alerts::WebhookUrl;
use peer_api_types::{
    AlertMessage, AlertState, AlertStatus, EmptyResponse, ReceiverSpec, ReceiverStatus,
    ReceiverType, Subject,
};
use peer_core::io::{RequestError, ResourceKind};
use peer_model::alert::{Alert, AlertRequest, ReceiverSettings, Webhook};
use peer_model::limits::MAX_WEBHOOK_TEXT_BYTES;
use peer_model::tls::SecretText;
use std::time::Duration;

const DEFAULT_DELAY: Duration = Duration::from_secs(60);
const MIN_HEARTBEAT: Duration = Duration::from_secs(1);

/// Handles `GET /peer/alerts`.
pub async fn active(api: &Api) -> ApiResult {
    let snapshot = api.backend.snapshot(SnapshotScope::STATUS).await?;
    let receivers = api.backend.receivers().await?;

    let mut alerts = Vec::new();
    for Alert { key, message } in Alert::among(&snapshot.conditions) {
        let incident = receivers
            .values()
            .flat_map(|receiver| &receiver.incidents)
            .find(|incident| !incident.is_resolved && incident.alert.key == key);

        let status = match incident {
            Some(incident) => peer_alerts::status_of(incident, AlertState::Firing),
            None => AlertStatus {
                name: key.name,
                subject: key.subject.to_string(),
                state: AlertState::Active,
                ..AlertStatus::default()
            },
        };
        alerts.push(AlertStatus { message, ..status });
    }

    let cluster = snapshot.cluster.id.to_string();
    response::ok(&AlertMessage { cluster, alerts })
}

/// Handles `GET /peer/receivers`.
pub async fn list(api: &Api) -> ApiResult {
    let conditions = api
        .backend
        .snapshot(SnapshotScope::NODE_CONDITIONS)
        .await?
        .conditions;
    let nanos = |duration: Duration| duration.as_nanos() as u64;

    let mut statuses = Vec::new();
    for (name, receiver) in api.backend.receivers().await? {
        let failure = conditions
            .iter()
            .find(|condition| condition.subject == Subject::receiver(&name));
        statuses.push(ReceiverStatus {
            name,
            format: receiver.settings.format,
            delay: nanos(receiver.settings.delay),
            heartbeat: receiver.settings.heartbeat.map(nanos),
            error: failure
                .map(|failure| failure.cause.clone())
                .unwrap_or_default(),
        });
    }
    response::ok(&statuses)
}

/// Handles `PUT /peer/receivers/NAME`.
pub async fn add(api: &Api, name: &str, call: &ParsedRequest) -> ApiResult {
    let spec: ReceiverSpec = request::json(&call.json_object()?)?;
    let url: WebhookUrl = spec
        .url
        .parse()
        .map_err(|error| ApiError::invalid_field("URL", error))?;

    let settings = ReceiverSettings {
        name: name.to_owned(),
        format: spec.format.unwrap_or_else(|| url.default_format()),
        delay: spec.delay.map_or(DEFAULT_DELAY, Duration::from_nanos),
        heartbeat: spec.heartbeat.map(Duration::from_nanos),
    };

    if !ReceiverType::ALL.contains(&settings.format) {
        return Err(ApiError::invalid_field(
            "Type",
            "expected json, slack, discord or ntfy",
        ));
    }

    if let Some(interval) = settings.heartbeat
        && interval < MIN_HEARTBEAT
    {
        return Err(ApiError::invalid_field("Heartbeat", "expected at least 1s"));
    }

    if let Some(secret) = &spec.secret
        && !(1..=MAX_WEBHOOK_TEXT_BYTES).contains(&secret.len())
    {
        let reason = format!("expected 1 to {MAX_WEBHOOK_TEXT_BYTES} bytes");
        return Err(ApiError::invalid_field("Secret", reason));
    }

    let webhook = Webhook {
        url: SecretText(spec.url),
        secret: spec.secret.map(SecretText),
    };
    let request = AlertRequest::Add { settings, webhook };
    response::updated(api.backend.request(request.into()).await?)
}

/// Handles `DELETE /peer/receivers/NAME`.
pub async fn remove(api: &Api, name: &str) -> ApiResult {
    let request = AlertRequest::Remove(name.to_owned());
    response::updated(api.backend.request(request.into()).await?)
}

/// Handles `POST /peer/receivers/NAME/test`. It sends one message from this node.
pub async fn test(api: &Api, name: &str) -> ApiResult {
    let snapshot = api.backend.snapshot(SnapshotScope::CLUSTER).await?;
    let receiver = api.backend.receivers().await?.remove(name);
    let receiver = receiver.ok_or_else(|| RequestError::not_found(ResourceKind::Receiver, name))?;

    let now = wall_time();
    let alert = AlertStatus {
        id: format!("test-{}", now.0),
        name: "PeerTest".to_owned(),
        subject: Subject::receiver(name).to_string(),
        state: AlertState::Firing,
        since: now.rfc3339_seconds(),
        message: "this is a message from `peer alert test`, and needs no action".to_owned(),
    };
    let message = AlertMessage {
        cluster: snapshot.cluster.id.to_string(),
        alerts: vec![alert],
    };

    match peer_alerts::send(&receiver.webhook, &receiver.settings.format, &message).await {
        Ok(()) => response::ok(&EmptyResponse {}),
        Err(error) => {
            let message = format!("receiver {name} did not accept the message: {error}");
            Err(ApiError::new(StatusCode::CONFLICT, message))
        }
    }
}
