//! `peer service logs`: prints the logs of a service or task from all nodes, in the docker CLI's
//! format.

use super::values::{ValueError, parse_count};
use crate::client::{Client, service_path, with_query};
use crate::console::Console;
use crate::error::CliError;
use crate::list::short_id;
use crate::units::{Since, parse_since};
use clap::Args;
use peer_api_types::{Node, Service, Task, percent_encode};
use std::collections::BTreeMap;

const EXAMPLES: &str = "\
Examples:
  peer service logs web
  peer service logs -f --tail 20 web
  peer service logs --since 10m --timestamps web";

/// Fetch the logs of a service or task
#[derive(Debug, Args)]
#[command(after_help = EXAMPLES)]
pub struct Logs {
    /// Name or ID of a service or task
    #[arg(value_name = "SERVICE|TASK")]
    service: String,
    /// Follow log output
    #[arg(short, long)]
    follow: bool,
    /// Number of lines to show from the end of each task's logs
    #[arg(short = 'n', long, value_name = "N|all", value_parser = parse_tail, default_value = "all")]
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

/// Runs `peer service logs`.
pub async fn logs(args: &Logs, client: &Client, console: &mut Console) -> Result<(), CliError> {
    let resource_path = resolve_resource_path(&args.service, client).await?;
    let mut formatter = LineFormatter {
        nodes: BTreeMap::new(),
        tasks: BTreeMap::new(),
    };
    if !args.no_resolve {
        let nodes: Vec<Node> = client.get("/nodes").await?;
        formatter.nodes = nodes
            .into_iter()
            .map(|node| (node.id, node.description.hostname))
            .collect();
    }
    let since = args
        .since
        .map(|since| since.to_unix_seconds(console.now()))
        .unwrap_or_default();
    let flag = |set: bool| if set { "1" } else { "0" };
    let mut parameters = vec![
        ("stdout", "1"),
        ("stderr", "1"),
        ("follow", flag(args.follow)),
        ("tail", &args.tail),
        ("timestamps", flag(args.timestamps)),
        ("details", flag(!args.raw || args.details)),
    ];
    if !since.is_empty() {
        parameters.push(("since", &since));
    }
    let mut stream = client
        .stream(&with_query(&format!("{resource_path}/logs"), &parameters))
        .await?;
    let mut frames = FrameDecoder::default();
    while let Some(bytes) = stream.next().await? {
        if !stream.is_multiplexed() {
            // The output of a container with a TTY is not framed, so the lines cannot be prefixed.
            console.print(&String::from_utf8_lossy(&bytes))?;
            continue;
        }
        frames.push(&bytes);
        while let Some((stderr, line)) = frames.next_frame() {
            let line = String::from_utf8_lossy(&line).into_owned();
            let line = if args.raw {
                line
            } else {
                formatter.format(&line, args, client).await
            };
            if stderr {
                console.print_to_err(&line)
            } else {
                console.print(&line)?
            }
        }
    }
    Ok(())
}

/// Returns the API path of the service called `name`, or else of the task with that name or id.
async fn resolve_resource_path(name: &str, client: &Client) -> Result<String, CliError> {
    match client.get::<Service>(&service_path(name)).await {
        Ok(service) => Ok(service_path(&service.id)),
        Err(error) if error.is_not_found() => {
            match client
                .get::<Task>(&format!("/tasks/{}", percent_encode(name)))
                .await
            {
                Ok(task) => Ok(format!("/tasks/{}", percent_encode(&task.id))),
                Err(error) if error.is_not_found() => {
                    Err(CliError::new(format!("no such task or service: {name}"))
                        .hint("list services with: peer service ls"))
                }
                Err(error) => Err(error.into()),
            }
        }
        Err(error) => Err(error.into()),
    }
}

/// Decoder for Docker's multiplexed stream. A frame consists of the stream number, three zero
/// bytes, a 32-bit big-endian length and the payload.
#[derive(Default)]
pub struct FrameDecoder(Vec<u8>);

impl FrameDecoder {
    /// Appends a part of the stream.
    pub fn push(&mut self, bytes: &[u8]) {
        self.0.extend_from_slice(bytes);
    }

    /// Removes the next complete frame and returns (is stderr, payload).
    pub fn next_frame(&mut self) -> Option<(bool, Vec<u8>)> {
        let header: [u8; 8] = self.0.get(..8)?.try_into().ok()?;
        let [stream, _, _, _, a, b, c, d] = header;
        let end = usize::try_from(u32::from_be_bytes([a, b, c, d]))
            .ok()?
            .checked_add(8)?;
        let text = self.0.get(8..end)?.to_vec();
        self.0.drain(..end);
        Some((stream == 2, text))
    }
}

struct LineFormatter {
    nodes: BTreeMap<String, String>,
    /// Cached line prefixes by task id.
    tasks: BTreeMap<String, String>,
}

impl LineFormatter {
    /// Formats a line as `[time ]web.1.5x2yxqyuz0ip@node1    | [details ]message`.
    async fn format(&mut self, line: &str, args: &Logs, client: &Client) -> String {
        let (time, line) = match line.split_once(' ') {
            Some((time, line)) if args.timestamps => (format!("{time} "), line),
            _ => (String::new(), line),
        };
        let (details, message) = line.split_once(' ').unwrap_or(("", line));
        let pairs = details.split(',').filter_map(|pair| pair.split_once('='));
        let (swarm_details, other_details): (Vec<_>, Vec<_>) =
            pairs.partition(|(key, _)| key.starts_with("com.docker.swarm."));
        let swarm_detail = |suffix: &str| {
            swarm_details
                .iter()
                .find(|(key, _)| key.ends_with(suffix))
                .map_or("", |(_, value)| *value)
        };
        let (task, node) = (swarm_detail("task.id"), swarm_detail("node.id"));
        if !self.tasks.contains_key(task) {
            let name = self.task_prefix(task, node, args, client).await;
            self.tasks.insert(task.to_owned(), name);
        }
        let name = self.tasks.get(task).map_or(task, String::as_str);
        let other_details: Vec<String> = other_details
            .iter()
            .map(|(key, value)| format!("{key}={value}"))
            .collect();
        let details = if args.details && !other_details.is_empty() {
            format!("{} ", other_details.join(","))
        } else {
            String::new()
        };
        format!("{time}{name}    | {details}{message}")
    }

    async fn task_prefix(&self, id: &str, node: &str, args: &Logs, client: &Client) -> String {
        // The task may have been deleted after it logged the line. The prefix then uses only its
        // id.
        let task = client
            .get::<Task>(&format!("/tasks/{}", percent_encode(id)))
            .await
            .unwrap_or_default();
        let service = &task.service_id;
        let service = match client.get::<Service>(&service_path(service)).await {
            Ok(object) if !args.no_resolve && !service.is_empty() => object.name().to_owned(),
            _ => service.to_owned(),
        };
        let slot = match task.slot.unwrap_or_default() {
            0 => node.to_owned(),
            slot => slot.to_string(),
        };
        let mut name = if service.is_empty() {
            String::new()
        } else {
            format!("{service}.{slot}")
        };
        if !args.no_task_ids || name.is_empty() {
            let dot = if name.is_empty() { "" } else { "." };
            name = format!("{name}{dot}{}", short_id(id, args.no_trunc));
        }
        format!(
            "{name}@{}",
            self.nodes
                .get(node)
                .filter(|name| !name.is_empty())
                .map_or(node, String::as_str)
        )
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn frames_are_decoded_from_partial_reads() {
        let mut frames = FrameDecoder::default();
        let bytes = b"\x01\0\0\0\0\0\0\x03hi\n\x02\0\0\0\0\0\0\x04no!\n";
        let mut decoded = Vec::new();
        for byte in bytes {
            frames.push(&[*byte]);
            decoded.extend(frames.next_frame());
        }
        assert_eq!(
            decoded,
            [(false, b"hi\n".to_vec()), (true, b"no!\n".to_vec())]
        );
    }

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
