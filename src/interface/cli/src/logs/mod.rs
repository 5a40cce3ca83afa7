//! Prints the logs of a service or task from all nodes, in the docker CLI's format.

mod frames;

pub use frames::FrameDecoder;

use crate::client::{Client, service_path, with_optional_query};
use crate::console::Console;
use crate::error::CliError;
use crate::flag_values::{ValueError, parse_count};
use crate::list::short_id;
use crate::units::{Since, parse_since};
use clap::Args;
use peer_api_types::{Node, RunStatus, Service, Task, percent_encode};
use std::collections::BTreeMap;

/// The flags that select and format the lines.
#[derive(Debug, Default, Args)]
pub struct LogOptions {
    /// Follow log output
    #[arg(short, long)]
    pub follow: bool,
    /// Number of lines to show from the end of each task's logs
    #[arg(
        short = 'n',
        long,
        value_name = "N|all",
        value_parser = parse_tail,
        default_value = "all"
    )]
    tail: String,
    /// Show logs since a timestamp (e.g. 2026-11-22T20:26:09Z or Unix time) or relative time (e.g.
    /// 10m)
    #[arg(long, value_name = "TIME", value_parser = parse_since)]
    since: Option<Since>,
    /// Show timestamps
    #[arg(short, long)]
    timestamps: bool,
    /// Show extra details provided by the log driver
    #[arg(long)]
    details: bool,
    /// Do not prefix lines with the task and node
    #[arg(long)]
    raw: bool,
    /// Do not truncate IDs
    #[arg(long)]
    no_trunc: bool,
    /// Do not map IDs to names
    #[arg(long)]
    no_resolve: bool,
    /// Do not include task IDs in the output
    #[arg(long)]
    no_task_ids: bool,
}

fn parse_tail(text: &str) -> Result<String, ValueError> {
    match text {
        "all" => Ok(text.to_owned()),
        _ => parse_count::<u64>(text).map(|lines| lines.to_string()),
    }
}

/// Prints the output of a run that has ended. The lines of a single task have no prefix.
pub async fn print_output(
    run: &RunStatus,
    client: &Client,
    console: &mut Console,
) -> Result<(), CliError> {
    let args = LogOptions {
        tail: "all".to_owned(),
        raw: run.tasks.len() == 1,
        ..LogOptions::default()
    };

    for task in &run.tasks {
        print_logs(&task_path(task), &args, client, console).await?;
    }
    Ok(())
}

/// Prints the logs of the service or task at `resource_path`.
pub async fn print_logs(
    resource_path: &str,
    args: &LogOptions,
    client: &Client,
    console: &mut Console,
) -> Result<(), CliError> {
    let mut formatter = LineFormatter::default();
    if !args.no_resolve {
        let nodes: Vec<Node> = client.get("/nodes").await?;
        formatter.hostnames = nodes
            .into_iter()
            .map(|node| (node.id, node.description.hostname))
            .collect();
    }

    let path = logs_path(resource_path, args, console.now());
    let mut stream = client.stream(&path).await?;
    let mut frames = FrameDecoder::default();
    while let Some(bytes) = stream.next().await? {
        if !stream.is_multiplexed() {
            // The output of a container with a TTY is not framed, so the lines cannot be prefixed.
            console.print_raw(&String::from_utf8_lossy(&bytes))?;
            continue;
        }

        frames.push(&bytes);
        while let Some(frame) = frames.next_frame() {
            let mut line = String::from_utf8_lossy(&frame.payload).into_owned();
            if !args.raw {
                line = formatter.format(&line, args, client).await;
            }

            if frame.is_stderr {
                console.print_to_err_raw(&line);
            } else {
                console.print_raw(&line)?;
            }
        }
    }

    Ok(())
}

/// Returns the path of the log stream of the service or task at `resource_path`.
fn logs_path(resource_path: &str, args: &LogOptions, now: jiff::Timestamp) -> String {
    let flag = |is_set: bool| Some(if is_set { "1" } else { "0" });
    let since = args.since.map(|since| since.to_unix_seconds(now));

    // The prefix of a line needs the details, because they name its task and its node.
    let needs_details = !args.raw || args.details;

    let parameters = [
        ("stdout", flag(true)),
        ("stderr", flag(true)),
        ("follow", flag(args.follow)),
        ("tail", Some(args.tail.as_str())),
        ("timestamps", flag(args.timestamps)),
        ("details", flag(needs_details)),
        ("since", since.as_deref()),
    ];
    with_optional_query(&format!("{resource_path}/logs"), &parameters)
}

/// Returns the API path of a task.
pub fn task_path(task: &str) -> String {
    format!("/tasks/{}", percent_encode(task))
}

/// The details that precede the message of a log line, as `KEY=VALUE,KEY=VALUE`.
struct LineDetails<'a> {
    task_id: &'a str,
    node_id: &'a str,
    /// The `KEY=VALUE` pairs that come from the log driver.
    others: Vec<String>,
}

impl<'a> LineDetails<'a> {
    fn parse(text: &'a str) -> Self {
        let pairs = text.split(',').filter_map(|pair| pair.split_once('='));
        let (swarm, others): (Vec<_>, Vec<_>) =
            pairs.partition(|(key, _)| key.starts_with("com.docker.swarm."));
        let swarm_detail = |suffix: &str| {
            swarm
                .iter()
                .find(|(key, _)| key.ends_with(suffix))
                .map_or("", |(_, value)| *value)
        };

        Self {
            task_id: swarm_detail("task.id"),
            node_id: swarm_detail("node.id"),
            others: others
                .iter()
                .map(|(key, value)| format!("{key}={value}"))
                .collect(),
        }
    }
}

/// Prefixes each log line with its task and its node.
#[derive(Default)]
struct LineFormatter {
    /// Hostnames by node id. Empty with `--no-resolve`.
    hostnames: BTreeMap<String, String>,
    /// Cached line prefixes by task id.
    prefixes: BTreeMap<String, String>,
}

impl LineFormatter {
    /// Formats a line as `[time ]web.1.5x2yxqyuz0ip@node1    | [details ]message`.
    async fn format(&mut self, line: &str, args: &LogOptions, client: &Client) -> String {
        let (time, line) = match line.split_once(' ') {
            Some((time, line)) if args.timestamps => (format!("{time} "), line),
            _ => (String::new(), line),
        };
        let (details, message) = line.split_once(' ').unwrap_or(("", line));
        let LineDetails {
            task_id,
            node_id,
            others,
        } = LineDetails::parse(details);

        if !self.prefixes.contains_key(task_id) {
            let prefix = self.task_prefix(task_id, node_id, args, client).await;
            self.prefixes.insert(task_id.to_owned(), prefix);
        }
        let name = self.prefixes.get(task_id).map_or(task_id, String::as_str);

        let details = if args.details && !others.is_empty() {
            format!("{} ", others.join(","))
        } else {
            String::new()
        };
        format!("{time}{name}    | {details}{message}")
    }

    /// Returns `SERVICE.SLOT.TASK_ID@NODE` for the task `id`.
    async fn task_prefix(
        &self,
        id: &str,
        node: &str,
        args: &LogOptions,
        client: &Client,
    ) -> String {
        // The task may have been deleted after it logged the line. The prefix then uses only its
        // id.
        let task: Task = client.get(&task_path(id)).await.unwrap_or_default();
        let service_id = &task.service_id;
        let service = match client.get::<Service>(&service_path(service_id)).await {
            Ok(service) if !args.no_resolve && !service_id.is_empty() => service.name().to_owned(),
            _ => service_id.to_owned(),
        };

        // A task of a global service has no slot, so the id of its node takes that place.
        let slot = match task.slot {
            None | Some(0) => node.to_owned(),
            Some(slot) => slot.to_string(),
        };
        let id = short_id(id, args.no_trunc);
        let name = if service.is_empty() {
            id
        } else if args.no_task_ids {
            format!("{service}.{slot}")
        } else {
            format!("{service}.{slot}.{id}")
        };

        let hostname = self.hostnames.get(node).filter(|name| !name.is_empty());
        format!("{name}@{}", hostname.map_or(node, String::as_str))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn since_and_tail_parsing_matches_docker() {
        let now = "2026-11-22T20:26:09Z".parse().unwrap();
        let seconds = |text: &str| parse_since(text).map(|since| since.to_unix_seconds(now));
        assert_eq!(seconds("9s").unwrap(), "1795379160.000000000");
        assert_eq!(
            seconds("2026-11-22T20:26:00Z").unwrap(),
            "1795379160.000000000"
        );
        assert_eq!(seconds("1795379160.5").unwrap(), "1795379160.500000000");
        assert!(seconds("yesterday").is_err());
        assert!(
            parse_tail("few")
                .unwrap_err()
                .to_string()
                .contains("whole number")
        );
    }
}
