//! Container logs from Docker. The engine's timestamps allow lines from several containers to be
//! merged in order.

use super::{CALL_TIMEOUT, DockerEngine, status, to_op_error};
use crate::logs::{LogItem, LogLine, LogRequest};
use bollard::container::LogOutput;
use bollard::query_parameters::LogsOptionsBuilder;
use futures_util::StreamExt;
use peer_model::engine::{ContainerState, ObservedContainer, OpError};
use peer_model::ids::TaskId;
use std::future::ready;
use tokio::sync::mpsc;

/// The engine splits a longer line into parts of this size.
const PART_BYTES: usize = 16 * 1024;

/// A longer line stays split.
const MAX_JOINED_BYTES: usize = 256 * 1024;

/// A larger `tail` counts each part of a long line, which saves reading all lines twice.
const MAX_EXACT_TAIL: u64 = 1_000;

/// Joins the parts of long lines, so that a pattern sees each line as a whole.
#[derive(Default)]
struct LineJoiner {
    /// The start of an unfinished line, for standard output and standard error.
    unfinished: [Option<LogLine>; 2],
}

impl LineJoiner {
    /// Returns the line that `part` completes.
    fn push(&mut self, part: LogLine) -> Option<LogLine> {
        let is_last = !is_unfinished(&part.text);
        let unfinished = &mut self.unfinished[usize::from(part.stderr)];

        match unfinished {
            Some(line) => line.text.extend(part.text),
            None => *unfinished = Some(part),
        }
        unfinished.take_if(|line| is_last || line.text.len() >= MAX_JOINED_BYTES)
    }
}

impl DockerEngine {
    /// Sends the container's log lines that match `query` to `out`. In follow mode, continues while
    /// the container runs.
    pub async fn container_logs(
        &self,
        container: &ObservedContainer,
        query: &LogRequest,
        out: &mpsc::Sender<LogItem>,
    ) -> Result<(), OpError> {
        let is_running = matches!(container.state, ContainerState::Running { .. });
        let tail = match query.tail {
            Some(lines) => self.count_parts(container, lines).await?.to_string(),
            None => "all".to_owned(),
        };
        let options = LogsOptionsBuilder::default()
            .follow(query.follow && is_running)
            .stdout(query.stdout)
            .stderr(query.stderr)
            .since(i32::try_from(query.since_ns / 1_000_000_000).unwrap_or(i32::MAX))
            .until(i32::try_from(query.until_ns.div_ceil(1_000_000_000)).unwrap_or(0))
            .timestamps(true)
            .tail(&tail)
            .build();

        let client = self.client(CALL_TIMEOUT)?;
        let mut stream = Box::pin(client.logs(&container.id, Some(options)));

        let mut joiner = LineJoiner::default();
        loop {
            let output = tokio::select! {
                biased;
                () = out.closed() => return Ok(()),
                output = stream.next() => output,
            };

            let (stderr, message) = match output {
                None => break,
                // The container was removed in the meantime.
                Some(Err(error)) if status(&error) == Some(404) => break,
                Some(Err(error)) => return Err(to_op_error(&error)),
                Some(Ok(LogOutput::StdErr { message })) => (true, message),
                Some(Ok(LogOutput::StdOut { message } | LogOutput::Console { message })) => {
                    (false, message)
                }
                Some(Ok(LogOutput::StdIn { .. })) => continue,
            };

            if let Some(line) = joiner.push(parse_line(container.task, stderr, &message)) {
                send_if_selected(line, query, out).await;
            }
        }

        for line in joiner.unfinished.into_iter().flatten() {
            send_if_selected(line, query, out).await;
        }
        Ok(())
    }

    /// Returns the number of parts of the last `lines` lines, because the engine's `tail` counts
    /// parts.
    async fn count_parts(&self, container: &ObservedContainer, lines: u64) -> Result<u64, OpError> {
        if lines == 0 || lines > MAX_EXACT_TAIL {
            return Ok(lines);
        }

        let client = self.client(CALL_TIMEOUT)?;
        let mut parts = lines;
        for _ in 0..MAX_JOINED_BYTES / PART_BYTES {
            // One more part shows whether the first of the others continues a line.
            let options = LogsOptionsBuilder::default().stdout(true).stderr(true);
            let options = options.tail(&(parts + 1).to_string()).build();
            let outputs = client.logs(&container.id, Some(options));
            let outputs = outputs.take_while(|output| ready(output.is_ok()));
            let unfinished = outputs
                .filter(|output| ready(output.as_ref().is_ok_and(|it| is_unfinished(it.as_ref()))));

            let needed = lines + unfinished.count().await as u64;
            if needed <= parts {
                break;
            }
            parts = needed;
        }
        Ok(parts)
    }
}

/// Returns true if the next part continues the line of this one.
fn is_unfinished(part: &[u8]) -> bool {
    part.len() == PART_BYTES && !part.ends_with(b"\n")
}

async fn send_if_selected(line: LogLine, query: &LogRequest, out: &mpsc::Sender<LogItem>) {
    if query.in_time_range(&line) && query.matches(&line.text) {
        // The caller notices that the receiver is gone.
        let _ = out.send(LogItem::Line(line)).await;
    }
}

/// Parses "2026-11-22T20:37:27.953532813Z text". A line without a timestamp gets time 0, so it
/// sorts first and is not delayed.
fn parse_line(task: TaskId, stderr: bool, message: &[u8]) -> LogLine {
    let (at_ns, text) = split_timestamp(message).unwrap_or((0, message));
    LogLine {
        task,
        stderr,
        at_ns,
        text: text.to_vec(),
    }
}

/// Returns a line's time in nanoseconds since the Unix epoch, and the text that follows it.
fn split_timestamp(message: &[u8]) -> Option<(u64, &[u8])> {
    let space = message.iter().position(|byte| *byte == b' ')?;
    let stamp: jiff::Timestamp = std::str::from_utf8(&message[..space]).ok()?.parse().ok()?;

    let at_ns = u64::try_from(stamp.as_nanosecond()).ok()?;
    Some((at_ns, &message[space + 1..]))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn timestamp_prefix_is_parsed_and_removed() {
        let task = TaskId::from_u128(1);
        let parsed = parse_line(task, true, b"2026-11-22T20:37:27.953532813Z a b\n");
        assert_eq!(
            (parsed.at_ns, parsed.text.as_slice(), parsed.stderr),
            (1_795_379_847_953_532_813, b"a b\n".as_slice(), true)
        );
        let empty = parse_line(task, false, b"2026-11-22T20:37:27Z \n");
        assert_eq!(empty.text, b"\n");
        assert_eq!(parse_line(task, false, b"no time").text, b"no time");
    }
}
