//! The service behind a receiver, which decides what that receiver can be sent.
//!
//! The service is derived from the URL for each message, and is never stored. A *monitor* is a
//! service that treats each request as a success or a failure, and may expect regular heartbeats.
//!
//! Invariant: while an alert fires, a monitor of heartbeats gets no request that counts as a
//! success.
//!
//! A *heartbeat* is a periodic message without alerts, which shows that the cluster has a leader.

use crate::webhook::WebhookUrl;
use peer_api_types::{AlertState, AlertStatus, ReceiverType};
use peer_model::alerts::{ReceiverSettings, Webhook};
use std::time::Duration;

/// The public server of ntfy. It accepts 250 messages a day from one address.
pub(crate) const NTFY_HOST: &str = "ntfy.sh";
/// The interval that all heartbeats to [`NTFY_HOST`] share. It leaves 106 messages for alerts.
const MIN_NTFY_INTERVAL: Duration = Duration::from_secs(10 * 60);
/// The length of the key in a URL of Healthchecks that names a check by its slug.
const PING_KEY_BYTES: usize = 22;
const UUID_BYTES: usize = 36;

/// How a receiver interprets a request.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Service {
    /// A person or a program reads the body.
    Reader,
    /// A check of Healthchecks. A request is a success unless its path ends with `/fail`.
    Healthchecks,
    /// A push monitor of Uptime Kuma. It reads only the query.
    UptimeKuma,
    /// Any other monitor of heartbeats. Every request may count as a success, so only a missing
    /// heartbeat can report an alert.
    OtherMonitor,
}

/// A receiver with its webhook in plaintext.
#[derive(Clone, Copy)]
pub struct Destination<'a> {
    pub(crate) settings: &'a ReceiverSettings,
    pub(crate) webhook: &'a Webhook,
}

impl<'a> Destination<'a> {
    /// Combines the parts of one receiver.
    pub fn new(settings: &'a ReceiverSettings, webhook: &'a Webhook) -> Self {
        Self { settings, webhook }
    }

    fn url(self) -> Option<WebhookUrl> {
        self.webhook.url.0.parse().ok()
    }

    pub(crate) fn service(self) -> Service {
        let has_heartbeat = self.settings.heartbeat.is_some();

        if let Some(url) = self.url() {
            if is_healthchecks(&url) {
                return Service::Healthchecks;
            }

            // Other servers have such a path too. Kuma shows its URL with a status.
            let is_push_path = matches!(url.segments()[..], [.., "api", "push", _]);
            if is_push_path && (has_heartbeat || url.parameter("status").is_some()) {
                return Service::UptimeKuma;
            }
        }

        // A server that checks the signature was written for these messages.
        let reads_body =
            self.settings.format != ReceiverType::Json || self.webhook.secret.is_some();
        if has_heartbeat && !reads_body {
            Service::OtherMonitor
        } else {
            Service::Reader
        }
    }

    /// Returns the alerts of the next message, or `None` if nothing may be sent.
    ///
    /// `news` is empty for a heartbeat. `firing` has all unresolved incidents, because a monitor
    /// keeps only the result of the latest request.
    pub fn select_alerts(
        self,
        news: &[AlertStatus],
        firing: Vec<AlertStatus>,
        is_leader: bool,
    ) -> Option<Vec<AlertStatus>> {
        let service = self.service();
        if service == Service::Reader {
            return Some(news.to_vec());
        }

        let alerts = with_still_firing(news, firing);
        let is_failure = has_firing(&alerts);

        // A success would also count as a heartbeat, which means that the cluster has a leader.
        if !is_failure && !is_leader && self.settings.heartbeat.is_some() {
            return None;
        }

        match service {
            // It could count any request as a success, so it gets none.
            Service::OtherMonitor if is_failure => None,
            // It gets only heartbeats, which have no alerts.
            Service::OtherMonitor => Some(Vec::new()),
            Service::Healthchecks | Service::UptimeKuma | Service::Reader => Some(alerts),
        }
    }

    /// Returns the interval at which heartbeats are sent. It is longer than that of the settings if
    /// they would use up a quota. `all` are the cluster's receivers, including this one.
    pub fn heartbeat_interval(self, all: impl Iterator<Item = Self>) -> Option<Duration> {
        let interval = self.settings.heartbeat?;
        if !self.has_limited_heartbeats() {
            return Some(interval);
        }

        let sharing = all.filter(|other| other.has_limited_heartbeats()).count();
        Some(interval.max(MIN_NTFY_INTERVAL * sharing as u32))
    }

    fn has_limited_heartbeats(self) -> bool {
        self.settings.heartbeat.is_some() && self.url().is_some_and(|url| url.host() == NTFY_HOST)
    }
}

/// Returns `news`, followed by those of `firing` that it lacks.
fn with_still_firing(news: &[AlertStatus], firing: Vec<AlertStatus>) -> Vec<AlertStatus> {
    let mut alerts = news.to_vec();
    for alert in firing {
        if news.iter().all(|new| new.id != alert.id) {
            alerts.push(alert);
        }
    }
    alerts
}

pub(crate) fn has_firing(alerts: &[AlertStatus]) -> bool {
    alerts.iter().any(|alert| alert.state == AlertState::Firing)
}

/// Returns true for the success URL of a check, on the public server or on one's own.
fn is_healthchecks(url: &WebhookUrl) -> bool {
    let segments = url.segments();
    let check = match segments[..] {
        _ if url.host() == "hc-ping.com" => &segments[..],
        [.., "ping", _, _] => &segments[segments.len() - 2..],
        [.., "ping", _] => &segments[segments.len() - 1..],
        _ => return false,
    };

    match check {
        [uuid] => uuid.len() == UUID_BYTES,
        [key, _slug] => key.len() == PING_KEY_BYTES,
        _ => false,
    }
}

#[cfg(test)]
pub(crate) mod tests {
    use super::*;
    use peer_model::https::SecretText;

    pub const UUID: &str = "0b0e3f4c-71d2-4a55-9c11-5d3f6e8a7b90";

    /// The stored parts of a receiver.
    pub struct Stored {
        pub settings: ReceiverSettings,
        pub webhook: Webhook,
    }

    impl Stored {
        /// Returns a receiver with the URL's default format, and with a heartbeat of five minutes.
        pub fn new(url: &str) -> Self {
            Self {
                settings: ReceiverSettings {
                    name: "ops".to_owned(),
                    format: url.parse::<WebhookUrl>().unwrap().default_format(),
                    delay: Duration::ZERO,
                    heartbeat: Some(Duration::from_secs(300)),
                },
                webhook: Webhook {
                    url: SecretText(url.to_owned()),
                    secret: None,
                },
            }
        }

        pub fn destination(&self) -> Destination<'_> {
            Destination::new(&self.settings, &self.webhook)
        }
    }

    pub fn alert(id: &str, state: AlertState) -> AlertStatus {
        AlertStatus {
            id: id.to_owned(),
            name: "PeerNodeDown".to_owned(),
            state,
            message: "a & b".to_owned(),
            ..AlertStatus::default()
        }
    }

    #[test]
    fn service_follows_from_url_and_heartbeat() {
        use Service::{Healthchecks, OtherMonitor, Reader, UptimeKuma};

        let key = "k".repeat(PING_KEY_BYTES);
        for (url, with_heartbeat, without) in [
            (format!("HC-ping.com/{UUID}"), Healthchecks, Healthchecks),
            (format!("hc-ping.com/{key}/db"), Healthchecks, Healthchecks),
            (
                format!("a.test/hc/ping/{UUID}/"),
                Healthchecks,
                Healthchecks,
            ),
            (format!("a.test/ping/{key}/db"), Healthchecks, Healthchecks),
            (format!("a.test/ping/{UUID}/fail"), OtherMonitor, Reader),
            ("a.test/api/push/t?status=up".into(), UptimeKuma, UptimeKuma),
            ("a.test/api/push/t".into(), UptimeKuma, Reader),
            ("a.test/hook".into(), OtherMonitor, Reader),
            ("ntfy.sh/topic".into(), Reader, Reader),
        ] {
            let mut receiver = Stored::new(&format!("https://{url}"));
            assert_eq!(receiver.destination().service(), with_heartbeat, "{url}");

            receiver.settings.heartbeat = None;
            assert_eq!(receiver.destination().service(), without, "{url}");
        }

        let mut signed = Stored::new("https://a.test/hook");
        signed.webhook.secret = Some(SecretText("key".to_owned()));
        assert_eq!(signed.destination().service(), Reader);
    }

    #[test]
    fn monitor_gets_no_success_while_any_alert_fires() {
        let check = Stored::new(&format!("https://hc-ping.com/{UUID}"));
        let other = Stored::new("https://a.test/hook");
        let firing = alert("1", AlertState::Firing);

        for news in [
            vec![],
            vec![firing.clone()],
            vec![alert("2", AlertState::Resolved)],
        ] {
            let select = |receiver: &Stored| {
                let destination = receiver.destination();
                destination.select_alerts(&news, vec![firing.clone()], true)
            };

            assert!(has_firing(&select(&check).unwrap()), "{news:?}");
            assert_eq!(select(&other), None, "{news:?}");
        }
    }

    #[test]
    fn only_the_leader_reports_a_recovery_to_a_monitor() {
        let monitor = Stored::new("https://a.test/hook");
        let news = [alert("1", AlertState::Resolved)];
        let select = |is_leader| {
            monitor
                .destination()
                .select_alerts(&news, vec![], is_leader)
        };

        assert_eq!(select(true), Some(vec![]));
        assert_eq!(select(false), None);
    }

    #[test]
    fn heartbeats_to_public_ntfy_share_one_interval() {
        let urls = [
            "http://a.test",
            "https://ntfy.sh/a",
            "https://u:p@ntfy.sh/b",
        ];
        let receivers = urls.map(Stored::new);
        let minutes = |index: usize, count: usize| {
            let all = receivers[..count].iter().map(Stored::destination);
            let interval = receivers[index].destination().heartbeat_interval(all);
            interval.unwrap().as_secs() / 60
        };

        assert_eq!([minutes(0, 3), minutes(1, 2), minutes(1, 3)], [5, 10, 20]);
    }
}
