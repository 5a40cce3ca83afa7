//! Container logs from Docker. The engine's timestamps allow lines from several containers to be
//! merged in order.

use super::{CALL_TIMEOUT, DockerEngine, status, to_op_error};
use crate::logs::{LogItem, LogLine, LogRequest};
use bollard::container::LogOutput;
use bollard::query_parameters::LogsOptionsBuilder;
use futures_util::StreamExt;
use peer_model::engine::{ContainerState, ObservedContainer, OpError};
use peer_model::ids::TaskId;
use tokio::sync::mpsc;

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
        let tail = query
            .tail
            .map_or_else(|| "all".to_owned(), |lines| lines.to_string());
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

        loop {
            let output = tokio::select! {
                () = out.closed() => return Ok(()),
                output = stream.next() => output,
            };

            let (stderr, message) = match output {
                None => return Ok(()),
                // The container was removed in the meantime.
                Some(Err(error)) if status(&error) == Some(404) => return Ok(()),
                Some(Err(error)) => return Err(to_op_error(&error)),
                Some(Ok(LogOutput::StdErr { message })) => (true, message),
                Some(Ok(LogOutput::StdOut { message } | LogOutput::Console { message })) => {
                    (false, message)
                }
                Some(Ok(LogOutput::StdIn { .. })) => continue,
            };

            let line = parse_line(container.task, stderr, &message);
            if !query.in_time_range(&line) || !query.matches(&line.text) {
                continue;
            }
            if out.send(LogItem::Line(line)).await.is_err() {
                return Ok(());
            }
        }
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
