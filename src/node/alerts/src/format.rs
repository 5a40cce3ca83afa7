//! The request for a message, for each type of receiver and each service.
//!
//! A receiver's *type* selects the format of the body. Its *service* is the program behind its URL:
//! a monitor such as Healthchecks takes the state from the URL instead.

use crate::destination::{Destination, Service, has_firing};
use crate::webhook::WebhookUrl;
use hyper::Method;
use peer_api_types::{AlertMessage, AlertState, AlertStatus, ReceiverType};
use percent_encoding::{NON_ALPHANUMERIC, utf8_percent_encode};
use serde_json::{Value, json};

/// The maximum size of the alerts in a text. Discord refuses more than 2,000 characters.
const MAX_TEXT_BYTES: usize = 1_800;
/// The maximum length of the text in the query for Uptime Kuma.
const MAX_QUERY_CHARS: usize = 250;

/// The parts of a request that depend on the receiver.
pub struct Payload {
    pub method: Method,
    /// The path and the query.
    pub target: String,
    pub headers: Vec<(&'static str, String)>,
    pub body: String,
}

impl Payload {
    /// Renders `message`. A task's error can be a part of it, so it must mention no user of a chat.
    pub fn new(destination: Destination<'_>, url: &WebhookUrl, message: &AlertMessage) -> Self {
        let is_failure = has_firing(&message.alerts);
        let mut payload = Self::in_format(&destination.settings.format, url, message);

        match destination.service() {
            Service::Healthchecks if is_failure => payload.target = url.target_below("fail"),
            // Before version 2, Kuma accepts no other method.
            Service::UptimeKuma => {
                let text = format!("{:.MAX_QUERY_CHARS$}", text(&message.alerts));
                let text = utf8_percent_encode(&text, NON_ALPHANUMERIC).to_string();
                let status = if is_failure { "down" } else { "up" };

                payload = Self {
                    method: Method::GET,
                    target: url.target_with(&[("status", status), ("msg", &text)]),
                    headers: Vec::new(),
                    body: String::new(),
                };
            }
            Service::Healthchecks | Service::OtherMonitor | Service::Reader => {}
        }
        payload
    }

    fn in_format(format: &ReceiverType, url: &WebhookUrl, message: &AlertMessage) -> Self {
        let title = format!("peer cluster {:.12}", message.cluster);
        let text = text(&message.alerts);
        let target = url.target_with(&[]);

        match format {
            ReceiverType::Ntfy => Self {
                method: Method::POST,
                target,
                headers: vec![
                    ("content-type", "text/plain; charset=utf-8".to_owned()),
                    ("title", title),
                    ("priority", ntfy_priority(&message.alerts).to_owned()),
                ],
                body: text,
            },
            ReceiverType::Slack => {
                Self::json(target, &json!({"text": chat_text(url, &title, &text)}))
            }
            // Without `wait`, Discord also reports a success if it has not stored the message.
            ReceiverType::Discord => Self::json(
                url.target_with(&[("wait", "true")]),
                &json!({
                    "content": format!("**{title}**\n{}", code_block(&text)),
                    "allowed_mentions": {"parse": []},
                }),
            ),
            ReceiverType::Json | ReceiverType::Other(_) => Self::json(target, &json!(message)),
        }
    }

    fn json(target: String, body: &Value) -> Self {
        Self {
            method: Method::POST,
            target,
            headers: vec![("content-type", "application/json".to_owned())],
            body: body.to_string(),
        }
    }
}

/// Returns the field `text` for one of the chats that accept Slack's body. Their markup differs.
fn chat_text(url: &WebhookUrl, title: &str, text: &str) -> String {
    let telegram_mode = url.parameter("parse_mode").unwrap_or_default();
    if telegram_mode.eq_ignore_ascii_case("html") {
        return format!("<b>{title}</b>\n<pre>{}</pre>", escape_html(text));
    }

    let text = match url.host().as_str() {
        "hooks.slack.com" => escape_html(text),
        // Mattermost and Google Chat show entities as they are written. A space of zero width
        // disables `<!channel>` and `<users/all>` instead.
        // A `<` before a space starts no mention, so the second `replace` restores it.
        _ => text.replace('<', "<\u{200b}").replace("\u{200b} ", " "),
    };
    format!("*{title}*\n{}", code_block(&text))
}

fn escape_html(text: &str) -> String {
    text.replace('&', "&amp;")
        .replace('<', "&lt;")
        .replace('>', "&gt;")
}

/// Returns a block in which neither Markdown nor `@name` has an effect.
fn code_block(text: &str) -> String {
    format!("```\n{}\n```", text.replace("```", "'''"))
}

fn ntfy_priority(alerts: &[AlertStatus]) -> &'static str {
    if alerts.is_empty() {
        "min"
    } else if has_firing(alerts) {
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
    use crate::destination::tests::{Stored, UUID, alert};

    const DISCORD: &str = "https://discord.com/api/webhooks/1/t?thread_id=2";

    fn payload(receiver: &Stored, alerts: Vec<AlertStatus>) -> Payload {
        let message = AlertMessage {
            cluster: "c".repeat(25),
            alerts,
        };
        let url = receiver.webhook.url.0.parse().unwrap();
        Payload::new(receiver.destination(), &url, &message)
    }

    fn body(payload: &Payload) -> Value {
        serde_json::from_str(&payload.body).unwrap()
    }

    #[test]
    fn discord_gets_one_message_without_mentions_and_confirms_it() {
        let alerts = vec![alert("1", AlertState::Firing); 128];

        let payload = payload(&Stored::new(DISCORD), alerts);

        let body = body(&payload);
        let content = body["content"].as_str().unwrap();
        assert!(
            content.len() <= 2_000 && content.contains(" more\n"),
            "{content}"
        );
        assert_eq!(body["allowed_mentions"]["parse"], json!([]));
        assert_eq!(payload.target, "/api/webhooks/1/t?thread_id=2&wait=true");
    }

    #[test]
    fn error_of_task_stays_text_in_each_chat() {
        let alert = AlertStatus {
            message: "a && b < c ```` <!here> @all".to_owned(),
            ..alert("1", AlertState::Firing)
        };
        let in_markdown = "a && b < c '''` <\u{200b}!here> @all\n```";

        for (url, end) in [
            ("mattermost.test/hooks/t", in_markdown),
            ("chat.googleapis.com/v1/spaces/s/messages", in_markdown),
            (
                "hooks.slack.com/services/t",
                "a &amp;&amp; b &lt; c '''` &lt;!here&gt; @all\n```",
            ),
            (
                "api.telegram.org/bot1:a/sendMessage?chat_id=2&parse_mode=HTML",
                "a &amp;&amp; b &lt; c ```` &lt;!here&gt; @all</pre>",
            ),
        ] {
            let mut receiver = Stored::new(&format!("https://{url}"));
            receiver.settings.format = ReceiverType::Slack;

            let body = body(&payload(&receiver, vec![alert.clone()]));

            let text = body["text"].as_str().unwrap();
            assert!(text.ends_with(end), "{url}: {text}");
        }
    }

    #[test]
    fn healthchecks_gets_a_failure_only_for_a_firing_alert() {
        let receiver = Stored::new(&format!("https://a.test/ping/{UUID}/?rid=1"));
        let target = |state| payload(&receiver, vec![alert("1", state)]).target;

        assert_eq!(
            target(AlertState::Firing),
            format!("/ping/{UUID}/fail?rid=1")
        );
        assert_eq!(target(AlertState::Resolved), format!("/ping/{UUID}/?rid=1"));
    }

    #[test]
    fn uptime_kuma_gets_the_status_in_the_query() {
        let receiver = Stored::new("https://a.test/api/push/t?status=up&msg=OK&ping=");

        let firing = payload(&receiver, vec![alert("1", AlertState::Firing)]);
        let heartbeat = payload(&receiver, Vec::new());

        assert_eq!(firing.method, Method::GET);
        assert_eq!(
            firing.target,
            "/api/push/t?ping=&status=down&msg=%5BFIRING%5D%20PeerNodeDown%3A%20a%20%26%20b"
        );
        assert!(heartbeat.target.contains("&status=up&"));
    }
}
