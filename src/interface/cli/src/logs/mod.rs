//! Prints the logs of a stack, a service or a task from all nodes, in the docker CLI's format.

mod frames;
mod lines;
mod source;

pub use frames::FrameDecoder;
pub use source::LogSource;

use crate::client::{ApiError, Client, with_optional_query};
use crate::console::Console;
use crate::error::CliError;
use crate::flag_values::{ValueError, parse_count};
use crate::units::{Since, parse_since};
use clap::Args;
use lines::LinePrinter;
use peer_api_types::{ErrorCode, RunStatus, percent_encode};
use std::collections::BTreeSet;

/// The flags that select and format the lines.
#[derive(Debug, Default, Args)]
pub struct LogOptions {
    /// Follow log output
    #[arg(short, long)]
    pub follow: bool,
    /// Number of lines to show from the end of each task's logs, after the other filters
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
    /// Show logs before a timestamp or relative time
    #[arg(long, value_name = "TIME", value_parser = parse_since, conflicts_with = "follow")]
    until: Option<Since>,
    /// Show only the lines that match a regular expression; start it with (?i) to ignore case
    #[arg(long, value_name = "PATTERN", allow_hyphen_values = true)]
    grep: Option<String>,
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
        // Missing lines are reported, but do not change the result of the run.
        print_lines(&LogSource::Task(task.clone()), &args, client, console).await?;
    }
    Ok(())
}

/// Prints the logs of a stack, a service or a task. Fails if lines are missing.
pub async fn print_logs(
    source: &LogSource,
    args: &LogOptions,
    client: &Client,
    console: &mut Console,
) -> Result<(), CliError> {
    let missing = print_lines(source, args, client, console).await?;

    // An agent that stops ends the stream, and may first lose its connections to healthy nodes.
    if args.follow {
        client.get_text("/nodes").await?;
    }
    if missing.is_empty() {
        return Ok(());
    }

    let nodes = Vec::from_iter(missing).join(", ");
    Err(CliError::new(format!("the logs lack lines from {nodes}"))
        .hint("check the nodes with: peer status"))
}

/// Prints the lines, and returns the nodes whose logs are incomplete.
async fn print_lines(
    source: &LogSource,
    args: &LogOptions,
    client: &Client,
    console: &mut Console,
) -> Result<BTreeSet<String>, CliError> {
    let path = logs_path(&source.path(), args, console.now())?;
    let (stream, printer) =
        tokio::join!(client.stream(&path), LinePrinter::new(source, args, client));
    let mut stream = stream.map_err(stream_error)?;
    let mut printer = printer?;

    let mut frames = FrameDecoder::default();
    while let Some(bytes) = stream.next().await? {
        if !stream.is_multiplexed() {
            // The output of a container with a TTY is not framed, so the lines cannot be prefixed.
            console.print_log(&String::from_utf8_lossy(&bytes))?;
            continue;
        }

        frames.push(&bytes);
        printer.print(&mut frames, console).await?;
    }

    Ok(printer.incomplete_nodes)
}

/// Only the agent checks the pattern of `--grep`, but a wrong one is a fault of the command line.
fn stream_error(error: ApiError) -> CliError {
    if error.is(ErrorCode::InvalidArgument) {
        return CliError::usage(CliError::from(error).message());
    }
    error.into()
}

/// Returns the path of the log stream of the object at `resource_path`.
fn logs_path(
    resource_path: &str,
    args: &LogOptions,
    now: jiff::Timestamp,
) -> Result<String, CliError> {
    if let (Some(since), Some(until)) = (args.since, args.until)
        && since.to_unix_nanos(now) >= until.to_unix_nanos(now)
    {
        return Err(CliError::usage("--since must be earlier than --until")
            .hint("a relative time counts back from now, as in: --since 2h --until 1h"));
    }

    let flag = |is_set: bool| Some(if is_set { "1" } else { "0" });
    let since = args.since.map(|since| since.to_unix_seconds(now));
    // To the API, the time 0 means no limit.
    let until = args.until.map(|until| match until.to_unix_nanos(now) {
        0 => "1".to_owned(),
        _ => until.to_unix_seconds(now),
    });

    let parameters = [
        ("stdout", flag(true)),
        ("stderr", flag(true)),
        ("follow", flag(args.follow)),
        ("tail", Some(args.tail.as_str())),
        ("timestamps", flag(args.timestamps)),
        // They name the task and the node of a line.
        ("details", flag(true)),
        ("since", since.as_deref()),
        ("until", until.as_deref()),
        ("grep", args.grep.as_deref()),
    ];

    // An agent that cannot search would ignore the pattern on Docker's route.
    let needs_prefix = args.grep.is_some() && !resource_path.starts_with("/peer/");
    let prefix = if needs_prefix { "/peer" } else { "" };
    Ok(with_optional_query(
        &format!("{prefix}{resource_path}/logs"),
        &parameters,
    ))
}

/// Returns the API path of a task.
pub fn task_path(task: &str) -> String {
    format!("/tasks/{}", percent_encode(task))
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
