//! The body and the headers of a message, for each type of receiver.

use peer_api_types::{AlertMessage, AlertState, AlertStatus, ReceiverType};
use serde_json::json;

/// The maximum size of the alerts in a text. Discord refuses more than 2,000 characters.
const MAX_TEXT_BYTES: usize = 1_800;

/// The parts of a request that depend on the type of the receiver.
pub struct Payload {
    pub headers: Vec<(&'static str, String)>,
    pub body: String,
}

impl Payload {
    /// Renders `message`. A task's error can be a part of it, so it must mention no user of a chat.
    pub fn new(format: &ReceiverType, message: &AlertMessage) -> Self {
        let title = format!("peer cluster {:.12}", message.cluster);
        let text = text(&message.alerts);

        let value = match format {
            ReceiverType::Ntfy => {
                let headers = vec![
                    ("content-type", "text/plain; charset=utf-8".to_owned()),
                    ("title", title),
                    ("priority", ntfy_priority(&message.alerts).to_owned()),
                ];
                return Self {
                    headers,
                    body: text,
                };
            }
            ReceiverType::Slack => {
                let text = text
                    .replace('&', "&amp;")
                    .replace('<', "&lt;")
                    .replace('>', "&gt;");
                json!({"text": format!("*{title}*\n{text}")})
            }
            ReceiverType::Discord => json!({
                "content": format!("**{title}**\n{text}"),
                "allowed_mentions": {"parse": []},
            }),
            ReceiverType::Json | ReceiverType::Other(_) => json!(message),
        };

        Self {
            headers: vec![("content-type", "application/json".to_owned())],
            body: value.to_string(),
        }
    }
}

fn ntfy_priority(alerts: &[AlertStatus]) -> &'static str {
    if alerts.is_empty() {
        "min"
    } else if alerts.iter().any(|alert| alert.state == AlertState::Firing) {
        "high"
    } else {
        "default"
    }
}

/// Returns one line for each alert. If that is too long, it omits the details, and then alerts.
fn text(alerts: &[AlertStatus]) -> String {
    if alerts.is_empty() {
        return "Heartbeat: the cluster has a leader.".to_owned();
    }

    let detailed = Vec::from_iter(alerts.iter().map(detailed_line)).join("\n");
    if detailed.len() <= MAX_TEXT_BYTES {
        return detailed;
    }

    let mut text = String::new();
    for (index, alert) in alerts.iter().enumerate() {
        let line = line(alert, &alert.subject);
        if text.len() + line.len() > MAX_TEXT_BYTES {
            text.push_str(&format!("and {} more\n", alerts.len() - index));
            break;
        }
        text.push_str(&format!("{line}\n"));
    }
    text + "See the details with `peer alert active`."
}

fn detailed_line(alert: &AlertStatus) -> String {
    match alert.state {
        AlertState::Resolved => line(alert, &alert.subject),
        _ => line(alert, &alert.message),
    }
}

fn line(alert: &AlertStatus, detail: &str) -> String {
    let state = alert.state.as_str().to_uppercase();
    format!("[{state}] {}: {detail}", alert.name)
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::Value;

    fn body(format: ReceiverType, count: usize) -> Value {
        let alert = AlertStatus {
            name: "PeerReplicasMissing".to_owned(),
            subject: "service web".to_owned(),
            state: AlertState::Firing,
            message: "<!channel> @everyone".to_owned(),
            ..AlertStatus::default()
        };
        let message = AlertMessage {
            cluster: "c".repeat(25),
            alerts: vec![alert; count],
        };
        serde_json::from_str(&Payload::new(&format, &message).body).unwrap()
    }

    #[test]
    fn many_alerts_fit_into_one_message_of_discord() {
        let body = body(ReceiverType::Discord, 128);

        let content = body["content"].as_str().unwrap();
        assert!(
            content.len() <= 2_000 && content.contains(" more\n"),
            "{content}"
        );
    }

    #[test]
    fn error_of_task_mentions_no_user() {
        assert!(!body(ReceiverType::Slack, 1).to_string().contains('<'));
        assert_eq!(
            body(ReceiverType::Discord, 1)["allowed_mentions"]["parse"],
            json!([])
        );
    }
}
