//! The engine's routes that work across nodes. Both ends of a stream check requests against this
//! list.

use crate::OperationError;
use crate::engine_proxy::{ApiVersion, Request, path};
use hyper::http::{HeaderMap, HeaderValue, header};

/// What a request does with a container or with an exec instance.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Operation {
    /// Describes the container.
    Inspect,
    /// Lists its processes.
    Top,
    /// Reads its resource usage.
    Stats,
    /// Reads its logs.
    Logs,
    /// Describes one of its files.
    StatPath,
    /// Reads files from it.
    CopyOut,
    /// Writes files to it.
    CopyIn,
    /// Connects to the streams of its main process.
    Attach,
    /// Resizes its terminal.
    Resize,
    /// Creates an exec instance in it.
    CreateExec,
    /// Starts the exec instance.
    StartExec,
    /// Resizes the terminal of the exec instance.
    ResizeExec,
    /// Describes the exec instance.
    InspectExec,
}

impl Operation {
    /// Returns whether the request may upgrade its connection to the streams of a process.
    pub fn may_upgrade(self) -> bool {
        matches!(self, Self::Attach | Self::StartExec)
    }
}

/// The method and the path of a request, parsed.
#[derive(Debug, Clone, Copy)]
pub struct Route<'a> {
    /// What the request does.
    pub operation: Operation,
    /// The first path segment: `containers` or `exec`.
    pub kind: &'a str,
    /// The name or id of the container or the exec instance.
    pub reference: &'a str,
    /// The last path segment.
    pub action: &'a str,
}

impl<'a> Route<'a> {
    /// Parses decoded path segments. Returns `None` for any route that is not listed.
    pub fn parse(method: &str, segments: &[&'a str]) -> Option<Self> {
        let [kind, reference, action] = *segments else {
            return None;
        };

        let operation = match (method, kind, action) {
            ("GET", "containers", "json") => Operation::Inspect,
            ("GET", "containers", "top") => Operation::Top,
            ("GET", "containers", "stats") => Operation::Stats,
            ("GET", "containers", "logs") => Operation::Logs,
            ("HEAD", "containers", "archive") => Operation::StatPath,
            ("GET", "containers", "archive") => Operation::CopyOut,
            ("PUT", "containers", "archive") => Operation::CopyIn,
            ("POST", "containers", "attach") => Operation::Attach,
            ("POST", "containers", "resize") => Operation::Resize,
            ("POST", "containers", "exec") => Operation::CreateExec,
            ("POST", "exec", "start") => Operation::StartExec,
            ("POST", "exec", "resize") => Operation::ResizeExec,
            ("GET", "exec", "json") => Operation::InspectExec,
            _ => return None,
        };

        if !path::is_plain(reference) {
            return None;
        }
        Some(Self {
            operation,
            kind,
            reference,
            action,
        })
    }

    /// Returns whether the reference means an exec instance and not a container.
    pub fn is_exec_instance(self) -> bool {
        self.kind == "exec"
    }

    /// Returns the engine's error for an unknown reference.
    pub fn not_found(self) -> OperationError {
        let noun = if self.is_exec_instance() {
            "exec instance"
        } else {
            "container"
        };
        OperationError::NotFound(format!("No such {noun}: {}", self.reference))
    }

    /// Gives a request the path of this route. Keeps its query, and only the headers that describe
    /// its body. An upgrade stays only if [`Operation::may_upgrade`].
    pub fn rewrite(
        self,
        version: Option<ApiVersion>,
        request: &mut Request,
    ) -> Result<(), OperationError> {
        let Self {
            operation,
            kind,
            reference,
            action,
        } = self;

        if !is_hex(reference) {
            return Err(self.not_found());
        }

        let version = version
            .map(|version| format!("/v{version}"))
            .unwrap_or_default();
        let query = request
            .uri()
            .query()
            .map(|query| format!("?{query}"))
            .unwrap_or_default();
        let uri = format!("{version}/{kind}/{reference}/{action}{query}").parse();
        *request.uri_mut() =
            uri.map_err(|error| OperationError::Invalid(format!("invalid request path: {error}")))?;

        let mut headers = HeaderMap::new();
        headers.insert(header::HOST, HeaderValue::from_static("docker"));
        for name in [header::CONTENT_TYPE, header::CONTENT_LENGTH] {
            if let Some(value) = request.headers().get(&name) {
                headers.insert(name, value.clone());
            }
        }

        if operation.may_upgrade() && request.headers().contains_key(header::UPGRADE) {
            headers.insert(header::CONNECTION, HeaderValue::from_static("Upgrade"));
            headers.insert(header::UPGRADE, HeaderValue::from_static("tcp"));
        }

        *request.headers_mut() = headers;
        Ok(())
    }
}

/// Returns whether `text` has the form of an id of the engine, or of a prefix of one.
pub fn is_hex(text: &str) -> bool {
    (1..=64).contains(&text.len())
        && text
            .bytes()
            .all(|byte| matches!(byte, b'0'..=b'9' | b'a'..=b'f'))
}
