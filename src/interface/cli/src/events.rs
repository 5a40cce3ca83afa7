//! `peer events`: streams events from the cluster and the local Docker Engine in Docker's format.

use super::client::{Client, ResponseStream, with_optional_query};
use super::console::Console;
use super::error::CliError;
use super::escape;
use super::list::{encode_filters, parse_filter};
use super::template::FormatTemplate;
use super::units::{Since, parse_since};
use clap::Args;
use peer_api_types::Event;
use serde::Deserialize;
use serde_json::Value;

const EXAMPLES: &str = "\
Examples:
  peer events                                  cluster events and local engine events
  peer events --filter scope=swarm             cluster events only
  peer events --filter type=rollout --filter service=web
  peer events --since 10m --until 0s           stored events of the last ten minutes
  peer events --format '{{.Type}} {{.Action}} {{.Actor.Attributes.name}}'";

/// The filter keys that have an effect. Like Docker's, the API ignores all others.
const FILTERS: &str = "config, container, daemon, event, image, label, network, node, plugin, \
                       scope, secret, service, type, volume";

/// Maximum size of one event. Engine events can be large because they include all labels.
const MAX_LINE_BYTES: usize = 2 * 1024 * 1024;

/// Stream real-time events
///
/// Each node keeps the last 2,048 events since its agent started. Use --since to show them.
#[derive(Debug, Args)]
#[command(after_help = EXAMPLES)]
pub struct EventsArgs {
    /// Filter events: type=node|service|task|rollout|run|lease|..., event=, service=, node=,
    /// scope=swarm|local
    #[arg(short, long, value_name = "KEY=VALUE", value_parser = parse_filter)]
    filter: Vec<(String, String)>,
    /// Show events since a duration ago (10m), a timestamp (2026-11-22T20:26:09Z) or a Unix time
    #[arg(long, value_name = "TIME", value_parser = parse_since)]
    since: Option<Since>,
    /// Stream events until this time
    #[arg(long, value_name = "TIME", value_parser = parse_since)]
    until: Option<Since>,
    /// Format the output: json, or a Go template such as '{{.Type}} {{.Action}}'
    #[arg(long, value_name = "FORMAT")]
    format: Option<String>,
}

/// Runs `peer events`.
pub async fn events(
    args: &EventsArgs,
    client: &Client,
    console: &mut Console,
) -> Result<(), CliError> {
    check_filters(&args.filter)?;

    let path = events_path(args, console.now());
    let mut lines = JsonLines::open(client, &path).await?;
    while let Some(json) = lines.next().await? {
        let event = Event::deserialize(&json).map_err(invalid_event)?;
        if reports_lost_events(&event) {
            console.warn(
                "some events are missing, because the node keeps only its most recent events",
            );
        }

        // JSON and templates also show the fields that `Event` lacks.
        let line = match args.format.as_deref() {
            None | Some("") => escape::one_line(&format_event(&event)),
            Some("json") => json.to_string(),
            Some(format) => FormatTemplate::parse(format)?.render_entry(template_fields(&json))?,
        };
        console.line(&line)?;
    }

    Ok(())
}

/// Fails for a filter that the API would ignore.
fn check_filters(filters: &[(String, String)]) -> Result<(), CliError> {
    for (key, _) in filters {
        if !FILTERS.split(", ").any(|known| known == key) {
            return Err(CliError::usage(format!(
                "--filter: invalid filter '{key}' (supported filters: {FILTERS})"
            )));
        }
    }

    Ok(())
}

/// Returns the path of the event stream, with the filters and the times as query parameters.
fn events_path(args: &EventsArgs, now: jiff::Timestamp) -> String {
    let filters = encode_filters(&args.filter);
    let since = args.since.map(|time| time.to_unix_seconds(now));
    let until = args.until.map(|time| time.to_unix_seconds(now));

    with_optional_query(
        "/events",
        &[
            ("filters", filters.as_deref()),
            ("since", since.as_deref()),
            ("until", until.as_deref()),
        ],
    )
}

/// Returns true for the event that the agent sends in place of those that it no longer has.
fn reports_lost_events(event: &Event) -> bool {
    event.kind.as_str() == "events" && event.action == "lost"
}

/// A stream of newline-delimited JSON values.
struct JsonLines {
    stream: ResponseStream,
    buffer: Vec<u8>,
}

impl JsonLines {
    /// Starts a streaming GET request for `path`.
    async fn open(client: &Client, path: &str) -> Result<Self, CliError> {
        Ok(Self {
            stream: client.stream(path).await?,
            buffer: Vec::new(),
        })
    }

    /// Returns the next value, or `None` at the end of the stream.
    async fn next(&mut self) -> Result<Option<Value>, CliError> {
        loop {
            if let Some(end) = self.buffer.iter().position(|byte| *byte == b'\n') {
                let line: Vec<u8> = self.buffer.drain(..=end).collect();
                return serde_json::from_slice(&line)
                    .map(Some)
                    .map_err(invalid_event);
            }

            if self.buffer.len() > MAX_LINE_BYTES {
                return Err(CliError::new(format!(
                    "an event exceeds the limit of {MAX_LINE_BYTES} bytes"
                )));
            }

            match self.stream.next().await? {
                Some(bytes) => self.buffer.extend_from_slice(&bytes),
                None => return Ok(None),
            }
        }
    }
}

fn invalid_event(error: serde_json::Error) -> CliError {
    CliError::new(format!("invalid event from the agent: {error}"))
}

/// Returns the time at which the event occurred.
fn event_time(event: &Event) -> jiff::Timestamp {
    jiff::Timestamp::from_nanosecond(i128::from(event.time_nano)).unwrap_or_default()
}

/// Formats an event like `docker events`: `2026-11-22T20:37:27.953532810Z service update
/// 5x2yxqyuz0ip (name=web, replicas.new=3)`.
fn format_event(event: &Event) -> String {
    let mut line = format!(
        "{:.9} {} {} {}",
        event_time(event),
        event.kind,
        event.action,
        event.actor.id
    );

    let pairs: Vec<String> = event
        .actor
        .attributes
        .iter()
        .map(|(name, value)| format!("{name}={value}"))
        .collect();
    if !pairs.is_empty() {
        line.push_str(&format!(" ({})", pairs.join(", ")));
    }

    line
}

/// Returns the event with the Go field names that `--format` templates use.
fn template_fields(event: &Value) -> Value {
    const GO_NAMES_AND_KEYS: [(&str, &str); 9] = [
        ("Type", "Type"),
        ("Action", "Action"),
        ("Actor", "Actor"),
        ("Scope", "scope"),
        ("Time", "time"),
        ("TimeNano", "timeNano"),
        ("Status", "status"),
        ("ID", "id"),
        ("From", "from"),
    ];

    GO_NAMES_AND_KEYS
        .into_iter()
        .map(|(name, key)| (name, event.get(key).cloned().unwrap_or_default()))
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::{FakeAgent, console};
    use serde_json::json;

    fn event() -> Value {
        json!({
            "Type": "service", "Action": "update", "scope": "swarm", "time": 1_795_379_847u64,
            "timeNano": 1_795_379_847_953_532_810u64,
            "Actor": { "ID": "5x2y", "Attributes": { "name": "web", "image.new": "web:2" } },
        })
    }

    async fn run_events(args: EventsArgs) -> (Result<(), CliError>, String, Vec<String>) {
        let agent = FakeAgent::start(|_| {
            (
                200,
                crate::testing::json_lines_response(&[event(), event()]),
            )
        });
        let (mut console, out, _) = console(false);
        console.set_now("2026-11-22T20:26:09Z");
        let result = events(&args, &agent.client(), &mut console).await;
        (result, out.text(), agent.requests())
    }

    fn args(format: Option<&str>) -> EventsArgs {
        EventsArgs {
            filter: Vec::new(),
            since: None,
            until: None,
            format: format.map(str::to_owned),
        }
    }

    #[tokio::test]
    async fn events_use_docker_output_format() {
        let line =
            "2026-11-22T20:37:27.953532810Z service update 5x2y (image.new=web:2, name=web)\n";
        let (result, out, requests) = run_events(args(None)).await;
        result.unwrap();
        assert_eq!(
            (out, requests),
            (line.repeat(2), vec!["GET /events".to_owned()])
        );
        let (_, out, _) = run_events(args(Some(
            "{{.Type}}/{{.Scope}} {{.Actor.Attributes.name}}",
        )))
        .await;
        assert_eq!(out, "service/swarm web\n".repeat(2));
        let (_, out, _) = run_events(args(Some("json"))).await;
        assert_eq!(
            serde_json::from_str::<Value>(out.lines().next().unwrap()).unwrap(),
            event()
        );
    }

    #[tokio::test]
    async fn lost_events_cause_warning_in_every_format() {
        let lost = json!({ "Type": "events", "Action": "lost", "scope": "swarm", "time": 1, "timeNano": 1,
            "Actor": { "ID": "", "Attributes": {} } });
        let agent = FakeAgent::start(move |_| {
            (
                200,
                crate::testing::json_lines_response(&[event(), lost.clone()]),
            )
        });
        for format in [None, Some("json"), Some("{{.Actor.ID}}")] {
            let (mut console, _, err) = console(false);
            events(&args(format), &agent.client(), &mut console)
                .await
                .unwrap();
            assert_eq!(
                err.text().matches("some events are missing").count(),
                1,
                "{}",
                err.text()
            );
        }
    }

    #[tokio::test]
    async fn unknown_filter_is_rejected() {
        let filter = vec![("colour".to_owned(), "red".to_owned())];
        let (result, _, requests) = run_events(EventsArgs {
            filter,
            ..args(None)
        })
        .await;
        assert!(
            result
                .unwrap_err()
                .to_string()
                .contains("invalid filter 'colour'")
                && requests.is_empty()
        );
    }

    #[tokio::test]
    async fn filters_and_times_are_sent_as_query_parameters() {
        let filter_args = EventsArgs {
            filter: vec![("type".to_owned(), "task".to_owned())],
            since: Some(parse_since("9s").unwrap()),
            until: Some(parse_since("0s").unwrap()),
            format: None,
        };
        let (_, _, requests) = run_events(filter_args).await;
        let filters = r#"{"type":{"task":true}}"#;
        assert_eq!(
            requests,
            [format!(
                "GET /events?filters={filters}&since=1795379160.000000000&until=1795379169.000000000"
            )]
        );
    }
}
