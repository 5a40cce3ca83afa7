//! Handlers for `/peer/alerts` and `/peer/receivers`. No response contains a URL or a secret.

use crate::request::{self, ParsedRequest};
use crate::response::{self, ApiError, ApiResult};
use crate::{Api, wall_time};
use axum::http::StatusCode;
use peer_alerts::{Destination, WebhookUrl};
use peer_api_types::{
    AlertMessage, AlertState, AlertStatus, EmptyResponse, ReceiverSpec, ReceiverStatus,
    ReceiverType, Subject,
};
use peer_core::io::{RequestError, ResourceKind};
use peer_core::view::ReceiverView;
use peer_model::alerts::{Alert, AlertRequest, ReceiverSettings, Webhook};
use peer_model::https::SecretText;
use peer_model::limits::MAX_WEBHOOK_TEXT_BYTES;
use peer_operations::SnapshotScope;
use std::time::Duration;

const DEFAULT_DELAY: Duration = Duration::from_secs(60);
const MIN_HEARTBEAT: Duration = Duration::from_secs(1);

/// Handles `GET /peer/alerts`.
pub async fn active(api: &Api) -> ApiResult {
    let snapshot = api.agent.snapshot(SnapshotScope::STATUS).await?;
    let receivers = api.agent.query(|core| core.query().receivers()).await?;

    let mut alerts = Vec::new();
    for Alert { key, message } in Alert::among(&snapshot.conditions) {
        // An *incident* is a receiver's record of an alert. With an unresolved one, the alert is
        // firing. Without one, it is only active.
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
        .agent
        .snapshot(SnapshotScope::NODE_CONDITIONS)
        .await?
        .conditions;
    let nanos = |duration: Duration| duration.as_nanos() as u64;

    let receivers = api.agent.query(|core| core.query().receivers()).await?;
    let mut statuses = Vec::new();
    for (name, receiver) in &receivers {
        let all = receivers.values().map(destination);
        let failure = conditions
            .iter()
            .find(|condition| condition.subject == Subject::receiver(name));
        statuses.push(ReceiverStatus {
            name: name.clone(),
            format: receiver.settings.format.clone(),
            delay: nanos(receiver.settings.delay),
            heartbeat: destination(receiver).heartbeat_interval(all).map(nanos),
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
    check_quota(api, &settings, &webhook).await?;

    let request = AlertRequest::Add { settings, webhook };
    response::updated(api.agent.request(request.into()).await?)
}

/// Fails if the heartbeats of a new receiver would use up the quota that alerts need.
async fn check_quota(
    api: &Api,
    settings: &ReceiverSettings,
    webhook: &Webhook,
) -> Result<(), ApiError> {
    // A repeated request finds its own receiver.
    let mut others = api.agent.query(|core| core.query().receivers()).await?;
    others.remove(&settings.name);

    let new = Destination::new(settings, webhook);
    // The result is the interval that the quota allows. It differs from the requested one only if
    // that is too short.
    let interval = new.heartbeat_interval(others.values().map(destination).chain([new]));
    if interval == settings.heartbeat {
        return Ok(());
    }

    let minutes = interval.unwrap_or_default().as_secs() / 60;
    let reason = format!(
        "ntfy.sh accepts 250 messages a day, and these heartbeats would leave too few for alerts: \
         use --heartbeat {minutes}m or more"
    );
    Err(ApiError::invalid_field("Heartbeat", reason))
}

fn destination(receiver: &ReceiverView) -> Destination<'_> {
    Destination::new(&receiver.settings, &receiver.webhook)
}

/// Handles `DELETE /peer/receivers/NAME`.
pub async fn remove(api: &Api, name: &str) -> ApiResult {
    let request = AlertRequest::Remove(name.to_owned());
    response::updated(api.agent.request(request.into()).await?)
}

/// Handles `POST /peer/receivers/NAME/test`. It sends one message from this node.
pub async fn test(api: &Api, name: &str) -> ApiResult {
    let snapshot = api.agent.snapshot(SnapshotScope::CLUSTER).await?;
    let receiver = api
        .agent
        .query(|core| core.query().receivers())
        .await?
        .remove(name);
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

    // A monitor that can get no alert is tested with a heartbeat.
    let destination = destination(&receiver);
    let alerts = destination.select_alerts(&[alert], Vec::new(), true);
    let message = AlertMessage {
        cluster: snapshot.cluster.id.to_string(),
        alerts: alerts.unwrap_or_default(),
    };

    match peer_alerts::send(destination, &message).await {
        Ok(()) => response::ok(&EmptyResponse {}),
        Err(error) => {
            let message = format!("receiver {name} did not accept the message: {error}");
            Err(ApiError::new(StatusCode::CONFLICT, message))
        }
    }
}
