//! Handlers for the logs of a stack, a service or a task.
//!
//! Log lines from all nodes are merged into Docker's multiplexed stream. An unreachable node
//! produces one error line and does not affect the other nodes' lines.

use crate::handlers::services::invalid_parameter;
use crate::render::tasks::{TaskRow, rows};
use crate::request::{ParsedRequest, Query};
use crate::response::{ApiError, ApiResult};
use crate::{Api, lookup};
use axum::body::{Body, Bytes};
use axum::http::HeaderValue;
use axum::http::header::CONTENT_TYPE;
use axum::response::Response;
use peer_api_types::INCOMPLETE_LOG_DETAIL;
use peer_core::io::{RequestError, StackError};
use peer_model::problem::printable;
use peer_operations::engine_proxy::ApiVersion;
use peer_operations::logs::{
    LogItem, LogLine, LogOrigin, LogPattern, LogReader, LogRequest, LogTarget, MAX_FILTERED_TAIL,
    now_ns,
};
use peer_operations::{Selection, Snapshot, SnapshotScope};
use tokio::sync::mpsc;

/// The first API version that has a separate content type for multiplexed streams.
const MULTIPLEXED_TYPE_VERSION: ApiVersion = ApiVersion {
    major: 1,
    minor: 42,
};

/// The most lines in one chunk of the response.
const MAX_LINES_PER_CHUNK: usize = 64;

/// Handles `GET /peer/stacks/NAME/logs`. The lines are framed even if their task has a TTY.
pub async fn stack_logs(api: &Api, name: &str, call: &ParsedRequest) -> ApiResult {
    let target = LogTarget::Stack(name.to_owned());
    let snapshot = api
        .agent
        .select(SnapshotScope::ALL, target.selection())
        .await?;
    if !target.exists_in(&snapshot) {
        return Err(RequestError::from(StackError::NoStack(name.to_owned())).into());
    }

    let tty = false;
    stream_logs(api, target, snapshot, tty, call)
}

/// Handles `GET /services/ID/logs`.
pub async fn service_logs(api: &Api, reference: &str, call: &ParsedRequest) -> ApiResult {
    let snapshot = api
        .agent
        .select(SnapshotScope::ALL, Selection::service(reference))
        .await?;
    let service = lookup::service(&snapshot, reference)?;

    let target = LogTarget::Service(service.service.public_id());
    let tty = service.spec.task.container.tty;
    stream_logs(api, target, snapshot, tty, call)
}

/// Handles `GET /tasks/ID/logs`.
pub async fn task_logs(api: &Api, reference: &str, call: &ParsedRequest) -> ApiResult {
    let snapshot = api
        .agent
        .select(SnapshotScope::ALL, Selection::Task(reference.to_owned()))
        .await?;
    let all_rows: Vec<TaskRow<'_>> = snapshot.tasks.iter().flat_map(rows).collect();
    let row = lookup::find(
        &all_rows,
        peer_api_types::ResourceKind::Task,
        reference,
        |row| row.id.to_string(),
        |row| row.name() == reference,
    )?;

    let target = LogTarget::Task(row.view.task.id);
    let spec = row.view.spec.as_ref();
    let tty = spec.is_some_and(|spec| spec.task.container.tty);
    stream_logs(api, target, snapshot, tty, call)
}

/// Starts to read the logs of `target`, and returns the response that streams them.
fn stream_logs(
    api: &Api,
    target: LogTarget,
    snapshot: Snapshot,
    tty: bool,
    call: &ParsedRequest,
) -> ApiResult {
    let params = LogParams::parse(&call.query, tty)?;
    let reader = LogReader::new(
        target,
        params.request.clone(),
        api.agent.clone(),
        api.deps.logs.clone(),
    );
    let receiver = reader.spawn(
        snapshot,
        move |item, origin| params.frame(item, origin),
        api.stop.clone(),
    );

    let body =
        futures_util::stream::unfold(receiver, |mut receiver: mpsc::Receiver<Vec<u8>>| async {
            let mut frames = Vec::new();
            let count = receiver.recv_many(&mut frames, MAX_LINES_PER_CHUNK).await;
            (count > 0).then(|| (Ok::<_, !>(Bytes::from(frames.concat())), receiver))
        });
    let mut response = Response::new(Body::from_stream(body));

    // A request without a version prefix counts as the newest version.
    let has_multiplexed_type = call
        .version
        .is_none_or(|version| version >= MULTIPLEXED_TYPE_VERSION);
    let content_type = if has_multiplexed_type && !tty {
        "application/vnd.docker.multiplexed-stream"
    } else {
        "application/vnd.docker.raw-stream"
    };
    response
        .headers_mut()
        .insert(CONTENT_TYPE, HeaderValue::from_static(content_type));
    Ok(response)
}

/// The parameters of a logs request.
#[derive(Debug, Clone)]
struct LogParams {
    /// Template for the per-node requests. Its task list is empty.
    request: LogRequest,
    timestamps: bool,
    details: bool,
    /// The container has a TTY, so the output is not framed.
    tty: bool,
}

impl LogParams {
    fn parse(query: &Query, tty: bool) -> Result<Self, ApiError> {
        let request = LogRequest {
            tasks: Vec::new(),
            follow: query.flag("follow"),
            stdout: query.flag("stdout"),
            stderr: query.flag("stderr"),
            since_ns: parse_timestamp(query, "since").map_err(|error| {
                invalid_parameter(format!(
                    "could not parse since timestamp: {}",
                    error.body.message
                ))
            })?,
            until_ns: parse_timestamp(query, "until")?,
            tail: parse_tail(query)?,
            pattern: query
                .text("grep")
                .map(LogPattern::new)
                .transpose()
                .map_err(|error| ApiError::invalid(format!("invalid grep: {error}")))?,
        };
        if request.filtered_tail() > Some(MAX_FILTERED_TAIL) {
            return Err(ApiError::invalid(format!(
                "with grep or until, tail can be at most {MAX_FILTERED_TAIL}: omit it for all lines"
            )));
        }

        if !request.stdout && !request.stderr {
            return Err(invalid_parameter(
                "Bad parameters: you must choose at least one stream",
            ));
        }

        Ok(Self {
            request,
            timestamps: query.flag("timestamps"),
            details: query.flag("details"),
            tty,
        })
    }

    /// Encodes an item for the client.
    fn frame(&self, item: LogItem, origin: &LogOrigin) -> Vec<u8> {
        let LogOrigin {
            node,
            hostname,
            service,
        } = origin;
        let is_error = matches!(item, LogItem::Error { .. });
        let LogLine {
            task,
            stderr,
            at_ns,
            text,
        } = match item {
            LogItem::Line(line) => line,
            LogItem::Error { task, reason } => LogLine {
                task,
                stderr: true,
                at_ns: now_ns(),
                text: format!(
                    "peer: logs from node {} are incomplete: {}\n",
                    printable(hostname),
                    printable(&reason)
                )
                .into_bytes(),
            },
        };

        let mut message = Vec::with_capacity(text.len() + 160);
        if self.timestamps {
            message.extend_from_slice(rfc3339_nanos(at_ns).as_bytes());
            message.push(b' ');
        }
        // The client prints TTY output as it is and would not strip the details.
        if self.details && !self.tty {
            if is_error {
                message.extend_from_slice(format!("{INCOMPLETE_LOG_DETAIL}=true,").as_bytes());
            }

            let details = format!(
                "com.docker.swarm.node.id={node},com.docker.swarm.service.id={service},\
                 com.docker.swarm.task.id={task} \
                 "
            );
            message.extend_from_slice(details.as_bytes());
        }

        message.extend_from_slice(&text);
        if self.tty {
            return message;
        }

        with_frame_header(message, stderr)
    }
}

/// Puts Docker's frame header before `message`: the stream's number, three zeros and the length.
fn with_frame_header(mut message: Vec<u8>, is_stderr: bool) -> Vec<u8> {
    let stream = if is_stderr { 2 } else { 1 };
    // A line is far smaller than 4 GiB.
    let length = u32::try_from(message.len()).unwrap_or(u32::MAX);

    let mut frame = vec![stream, 0, 0, 0];
    frame.extend_from_slice(&length.to_be_bytes());
    frame.append(&mut message);
    frame
}

/// Parses the number of past lines. Returns `None` for all lines.
fn parse_tail(query: &Query) -> Result<Option<u64>, ApiError> {
    let text = match query.text("tail") {
        None | Some("all") => return Ok(None),
        Some(text) => text,
    };
    if text.starts_with('-') {
        return Err(invalid_parameter("negative tail values not supported"));
    }

    let lines = text
        .parse()
        .map_err(|_| invalid_parameter("tail value must be a positive integer or \"all\""))?;
    Ok(Some(lines))
}

/// Parses a timestamp parameter such as "1136073600.000000001" into nanoseconds. Returns 0 if it is
/// absent.
pub(super) fn parse_timestamp(query: &Query, key: &str) -> Result<u64, ApiError> {
    let Some(text) = query.text(key) else {
        return Ok(0);
    };

    let (seconds, fraction) = text.split_once('.').unwrap_or((text, ""));
    // Pad or cut the fraction to nine digits.
    let nanos = format!("{fraction:0<9.9}");
    let parsed = seconds.parse::<u64>().ok().zip(nanos.parse::<u64>().ok());
    let total =
        parsed.and_then(|(seconds, nanos)| seconds.checked_mul(1_000_000_000)?.checked_add(nanos));
    total.ok_or_else(|| {
        ApiError::invalid(format!(
            "invalid {key} {text:?}: expected a Unix timestamp such as 1136073600.5"
        ))
    })
}

/// Formats a timestamp with exactly nine fractional digits, as Docker does.
fn rfc3339_nanos(at_ns: u64) -> String {
    let at = jiff::Timestamp::from_nanosecond(i128::from(at_ns)).unwrap_or_default();
    format!("{at:.9}")
}

#[cfg(test)]
mod tests {
    use super::*;

    fn query(text: &str) -> Query {
        Query::from_uri(&format!("/x?{text}").parse().unwrap()).unwrap()
    }

    #[test]
    fn timestamps_parse_and_format_with_nanoseconds() {
        assert_eq!(
            parse_timestamp(&query("since=12.5"), "since").unwrap(),
            12_500_000_000
        );
        assert_eq!(
            parse_timestamp(&query("since=12.000000001"), "since").unwrap(),
            12_000_000_001
        );
        assert_eq!(
            parse_timestamp(&query("since=12"), "since").unwrap(),
            12_000_000_000
        );
        assert_eq!(parse_timestamp(&query(""), "since").unwrap(), 0);
        assert!(
            parse_timestamp(&query("since=yesterday"), "since")
                .unwrap_err()
                .body
                .message
                .contains("invalid since")
        );
        assert_eq!(
            rfc3339_nanos(1_795_379_847_953_532_810),
            "2026-11-22T20:37:27.953532810Z"
        );
        assert_eq!(
            rfc3339_nanos(1_000_000_000),
            "1970-01-01T00:00:01.000000000Z"
        );
    }

    #[test]
    fn log_params_are_parsed_like_docker() {
        let params = LogParams::parse(&query("stdout=1&follow=1&tail=5&details=1"), false).unwrap();
        assert_eq!(
            (
                params.request.follow,
                params.request.stderr,
                params.request.tail
            ),
            (true, false, Some(5))
        );
        assert_eq!(
            LogParams::parse(&query("stdout=1&tail=all"), false)
                .unwrap()
                .request
                .tail,
            None
        );
        assert!(
            LogParams::parse(&query("tail=5"), false)
                .unwrap_err()
                .body
                .message
                .contains("at least one stream")
        );
    }
}
