//! `peer service logs`: prints the logs of a service or task from all nodes, in the docker CLI's
//! format.

use super::values::{ValueError, parse_count};
use crate::client::{Client, service_path, with_optional_query};
use crate::console::Console;
use crate::error::CliError;
use crate::jobs;
use crate::jobs::RunRef;
use crate::list::short_id;
use crate::units::{Since, parse_since};
use clap::Args;
use peer_api_types::{Node, RunStatus, Service, Task, percent_encode};
use std::collections::BTreeMap;

const EXAMPLES: &str = "\
Examples:
  peer service logs web
  peer service logs -f --tail 20 web
  peer service logs --since 10m --timestamps web
  peer service logs --run 12 report       a run from `peer service runs report`";

/// Fetch the logs of a service or task
#[derive(Debug, Default, Args)]
#[command(after_help = EXAMPLES)]
pub struct Logs {
    /// Name or ID of a service or task
    #[arg(value_name = "SERVICE|TASK")]
    service: String,
    /// Show only the tasks of this run of a job (see: peer service runs)
    #[arg(long, value_name = "N", value_parser = parse_count::<u64>)]
    run: Option<u64>,
    /// Follow log output
    #[arg(short, long)]
    follow: bool,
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

/// Runs `peer service logs`.
pub async fn logs(args: &Logs, client: &Client, console: &mut Console) -> Result<(), CliError> {
    let resource_paths = match args.run {
        Some(number) => task_paths_of_run(args, number, client).await?,
        None => vec![resolve_resource_path(&args.service, client).await?],
    };

    for resource_path in &resource_paths {
        print_logs(resource_path, args, client, console).await?;
    }
    Ok(())
}

/// Prints the output of a run that has ended. The lines of a single task have no prefix.
pub async fn print_output(
    run: &RunStatus,
    client: &Client,
    console: &mut Console,
) -> Result<(), CliError> {
    let args = Logs {
        tail: "all".to_owned(),
        raw: run.tasks.len() == 1,
        ..Logs::default()
    };

    for task in &run.tasks {
        print_logs(&task_path(task), &args, client, console).await?;
    }
    Ok(())
}

/// Returns the API paths of the tasks of a run. Fails if there are none.
async fn task_paths_of_run(
    args: &Logs,
    number: u64,
    client: &Client,
) -> Result<Vec<String>, CliError> {
    let job: Service = client.get(&service_path(&args.service)).await?;
    let reference = RunRef {
        job: job.name().to_owned(),
        job_id: job.id,
        number,
    };
    let run = reference.read(client).await?;

    let title = format!("run {number} of {}", run.job);
    if run.tasks.is_empty() && run.started.is_empty() {
        return Err(CliError::new(format!(
            "{title} has not started ({})",
            jobs::describe(&run)
        )));
    }
    if run.tasks.is_empty() {
        let message = format!("{title} has no logs, because its tasks have left the task history");
        return Err(CliError::new(message));
    }
    if args.follow && run.tasks.len() > 1 {
        let hint = format!("follow all tasks with: peer service logs -f {}", run.job);
        return Err(CliError::new(format!("--follow: {title} has several tasks")).hint(hint));
    }

    Ok(run.tasks.iter().map(|task| task_path(task)).collect())
}

/// Prints the logs of the service or task at `resource_path`.
async fn print_logs(
    resource_path: &str,
    args: &Logs,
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
fn logs_path(resource_path: &str, args: &Logs, now: jiff::Timestamp) -> String {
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

/// Returns the API path of the service called `name`, or else of the task with that name or id.
async fn resolve_resource_path(name: &str, client: &Client) -> Result<String, CliError> {
    match client.get::<Service>(&service_path(name)).await {
        Ok(service) => return Ok(service_path(&service.id)),
        Err(error) if error.is_not_found() => {}
        Err(error) => return Err(error.into()),
    }

    match client.get::<Task>(&task_path(name)).await {
        Ok(task) => Ok(task_path(&task.id)),
        Err(error) if error.is_not_found() => {
            Err(CliError::new(format!("no such task or service: {name}"))
                .hint("list services with: peer service ls"))
        }
        Err(error) => Err(error.into()),
    }
}

fn task_path(task: &str) -> String {
    format!("/tasks/{}", percent_encode(task))
}

const FRAME_HEADER_BYTES: usize = 8;
/// The stream number of standard error.
const STDERR_STREAM: u8 = 2;

/// One frame of Docker's multiplexed stream.
pub struct Frame {
    pub is_stderr: bool,
    pub payload: Vec<u8>,
}

/// Decoder for Docker's multiplexed stream. A frame consists of the stream number, three zero
/// bytes, a 32-bit big-endian length and the payload.
#[derive(Default)]
pub struct FrameDecoder {
    buffer: Vec<u8>,
}

impl FrameDecoder {
    /// Appends a part of the stream.
    pub fn push(&mut self, bytes: &[u8]) {
        self.buffer.extend_from_slice(bytes);
    }

    /// Removes and returns the next frame, if it is complete.
    pub fn next_frame(&mut self) -> Option<Frame> {
        let [stream, _, _, _, length @ ..] = *self.buffer.first_chunk::<FRAME_HEADER_BYTES>()?;
        let length = usize::try_from(u32::from_be_bytes(length)).ok()?;
        let end = length.checked_add(FRAME_HEADER_BYTES)?;
        let payload = self.buffer.get(FRAME_HEADER_BYTES..end)?.to_vec();

        self.buffer.drain(..end);
        Some(Frame {
            is_stderr: stream == STDERR_STREAM,
            payload,
        })
    }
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
    async fn format(&mut self, line: &str, args: &Logs, client: &Client) -> String {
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
    async fn task_prefix(&self, id: &str, node: &str, args: &Logs, client: &Client) -> String {
        // The task may have been deleted after it logged the line. The prefix then uses only its
        // id.
        let task: Task = client.get(&task_path(id)).await.unwrap_or_default();
        let service_id = &task.service_id;
        let service = match client.get::<Service>(&service_path(service_id)).await {
            Ok(service) if !args.no_resolve && !service_id.is_empty() => service.name().to_owned(),
            _ => service_id.to_owned(),
        };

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
    fn frames_are_decoded_from_partial_reads() {
        let mut frames = FrameDecoder::default();
        let bytes = b"\x01\0\0\0\0\0\0\x03hi\n\x02\0\0\0\0\0\0\x04no!\n";
        let mut decoded = Vec::new();
        for byte in bytes {
            frames.push(&[*byte]);
            decoded.extend(
                frames
                    .next_frame()
                    .map(|frame| (frame.is_stderr, frame.payload)),
            );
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
