//! Test helpers: a fake agent with scripted responses, and a console that captures its output.

use super::client::Client;
use super::console::Console;
use super::error::CliError;
use http_body_util::{BodyExt, Full};
use hyper::body::{Bytes, Incoming};
use hyper::service::service_fn;
use hyper_util::rt::TokioIo;
use parking_lot::Mutex;
use peer_api_types::{
    ErrorBody, ErrorCode, LOG_INDEX_HEADER, QUEUE_HEADER, REQUEST_ID_HEADER, ResourceKind,
    STALE_HEADER,
};
use serde::de::DeserializeOwned;
use serde_json::Value;
use std::io::Write;
use std::path::PathBuf;
use std::sync::Arc;
use tokio::net::UnixListener;

/// An HTTP request that the fake agent received.
pub struct FakeRequest {
    pub method: String,
    /// The percent-decoded path and query.
    pub path: String,
    pub auth: Option<String>,
    pub request_id: Option<String>,
    /// True if the request permits queueing.
    pub is_queueable: bool,
    pub body: Value,
}

/// A status that makes the fake agent close the connection without a response.
pub const HANG_UP: u16 = 0;
/// A field that makes the fake agent mark its response as stale, if the value is `true`.
pub const STALE: &str = "stale response";
/// A field whose number the fake agent reports as its log index.
pub const LOG_INDEX: &str = "log index";
/// The log index in the response to a ping. The fake agent handles pings itself, and logs none.
pub const PING_LOG_INDEX: u64 = 5_000;

/// An HTTP server on a temporary Unix socket that responds using a closure.
pub struct FakeAgent {
    dir: tempfile::TempDir,
    server: tokio::task::JoinHandle<()>,
    pub log: Arc<Mutex<Vec<String>>>,
}

impl FakeAgent {
    /// Starts the server. It runs until the `FakeAgent` is dropped.
    pub fn start(handler: impl FnMut(FakeRequest) -> (u16, Value) + Send + 'static) -> Self {
        let dir = tempfile::tempdir().unwrap();
        let listener = UnixListener::bind(dir.path().join("peer.sock")).unwrap();
        let handler = Arc::new(Mutex::new(handler));
        let log = Arc::new(Mutex::new(Vec::new()));
        let server = tokio::spawn({
            let log = log.clone();
            async move {
                while let Ok((stream, _)) = listener.accept().await {
                    let handler = handler.clone();
                    let log = log.clone();
                    let service =
                        service_fn(move |request| respond(request, handler.clone(), log.clone()));
                    tokio::spawn(
                        hyper::server::conn::http1::Builder::new()
                            .serve_connection(TokioIo::new(stream), service),
                    );
                }
            }
        });
        Self { dir, server, log }
    }

    pub fn socket(&self) -> PathBuf {
        self.dir.path().join("peer.sock")
    }

    pub fn client(&self) -> Client {
        Client::new(self.socket())
    }

    /// Returns the requests received so far, in order, for example "GET /services".
    pub fn requests(&self) -> Vec<String> {
        self.log.lock().clone()
    }
}

impl Drop for FakeAgent {
    fn drop(&mut self) {
        self.server.abort();
    }
}

async fn respond<F: FnMut(FakeRequest) -> (u16, Value)>(
    request: hyper::Request<Incoming>,
    handler: Arc<Mutex<F>>,
    log: Arc<Mutex<Vec<String>>>,
) -> Result<hyper::Response<Full<Bytes>>, Box<dyn std::error::Error + Send + Sync>> {
    if request.uri().path() == "/_ping" {
        let response = hyper::Response::builder().header(LOG_INDEX_HEADER, PING_LOG_INDEX);
        return Ok(response.body(Full::default())?);
    }

    let (head, body) = request.into_parts();
    let bytes = body.collect().await?.to_bytes();
    let received = FakeRequest {
        method: head.method.to_string(),
        path: percent_decode(&head.uri.to_string()),
        auth: head
            .headers
            .get("x-registry-auth")
            .map(|v| v.to_str().unwrap().to_owned()),
        request_id: head
            .headers
            .get(REQUEST_ID_HEADER)
            .map(|id| id.to_str().unwrap().to_owned()),
        is_queueable: head.headers.contains_key(QUEUE_HEADER),
        body: serde_json::from_slice(&bytes).unwrap_or(Value::Null),
    };
    log.lock()
        .push(format!("{} {}", received.method, received.path));
    let (status, value) = (handler.lock())(received);
    if status == HANG_UP {
        return Err("the test closes the connection".into());
    }

    let framed = value.get(FRAMES).and_then(Value::as_array);
    let lines = value.get(LINES).and_then(Value::as_array);
    let (content_type, body) = match (framed, lines) {
        (_, Some(lines)) => (
            "application/json",
            lines
                .iter()
                .flat_map(|line| format!("{line}\n").into_bytes())
                .collect(),
        ),
        (Some(bytes), None) => {
            let bytes = bytes
                .iter()
                .map(|byte| u8::try_from(byte.as_u64().unwrap()).unwrap())
                .collect();
            ("application/vnd.docker.multiplexed-stream", bytes)
        }
        (None, None) => ("application/json", value.to_string().into_bytes()),
    };
    let mut response = hyper::Response::builder()
        .status(status)
        .header("content-type", content_type);
    if value.get(STALE) == Some(&Value::Bool(true)) {
        response = response.header(STALE_HEADER, "true");
    }
    if let Some(index) = value.get(LOG_INDEX).and_then(Value::as_u64) {
        response = response.header(LOG_INDEX_HEADER, index);
    }
    Ok(response.body(Full::new(Bytes::from(body))).unwrap())
}

/// Converts JSON to an API type.
pub fn from_json<T: DeserializeOwned>(json: Value) -> T {
    serde_json::from_value(json).unwrap()
}

/// Returns an error response for the fake agent.
pub fn error_response(status: u16, body: ErrorBody) -> (u16, Value) {
    (status, serde_json::to_value(body).unwrap())
}

/// Returns the agent's response for an object that does not exist.
pub fn not_found(kind: ResourceKind, name: &str) -> (u16, Value) {
    error_response(
        404,
        ErrorBody::new(ErrorCode::NotFound, format!("{kind} {name} not found"))
            .with_resource(kind, name),
    )
}

const FRAMES: &str = "frames of docker's multiplexed stream";

/// Returns a marker value that makes the fake agent respond with `bytes` as a multiplexed stream.
pub fn frames_response(bytes: &[u8]) -> Value {
    serde_json::json!({ FRAMES: bytes })
}

const LINES: &str = "lines of JSON";

/// Returns a marker value that makes the fake agent respond with one JSON value per line.
pub fn json_lines_response(values: &[Value]) -> Value {
    serde_json::json!({ LINES: values })
}

fn percent_decode(text: &str) -> String {
    percent_encoding::percent_decode_str(text)
        .decode_utf8_lossy()
        .into_owned()
}

/// An in-memory writer. All clones share the same bytes.
#[derive(Clone, Default)]
pub struct Buffer(Arc<Mutex<Vec<u8>>>);

impl Write for Buffer {
    fn write(&mut self, bytes: &[u8]) -> std::io::Result<usize> {
        self.0.lock().extend_from_slice(bytes);
        Ok(bytes.len())
    }
    fn flush(&mut self) -> std::io::Result<()> {
        Ok(())
    }
}

impl Buffer {
    pub fn text(&self) -> String {
        String::from_utf8(self.0.lock().clone()).unwrap()
    }
}

/// Returns a console and the buffers that capture its stdout and stderr.
pub fn console(terminal: bool) -> (Console, Buffer, Buffer) {
    let out = Buffer::default();
    let err = Buffer::default();
    (
        Console::with_buffers(out.clone(), err.clone(), terminal),
        out,
        err,
    )
}

/// The result of a command, and what it wrote to stdout and stderr.
pub struct CommandOutput {
    pub result: Result<(), CliError>,
    pub out: String,
    pub err: String,
}

/// Runs a client command against `agent`. `line` has the arguments after `peer`, without quoting.
pub async fn run_command(line: &str, agent: &FakeAgent) -> CommandOutput {
    let words = std::iter::once("peer").chain(line.split_whitespace());
    let parsed = crate::parse::<NoLocalCommands>(words.map(std::ffi::OsString::from)).unwrap();
    let crate::AnyCommand::Client(command) = parsed.cli.command;

    let client = agent.client().with_policy(parsed.policy.unwrap());
    let (mut console, out, err) = console(false);
    let run = crate::run_client_command(*command, &client, &mut console, |_| unreachable!());
    let result = Box::pin(run).await;

    CommandOutput {
        result,
        out: out.text(),
        err: err.text(),
    }
}

/// Stands in for the commands that the `peer` program adds.
#[derive(Debug, clap::Subcommand)]
pub enum NoLocalCommands {}
