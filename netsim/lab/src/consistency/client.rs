//! A client of the Docker API that records each of its operations in the history.

use super::Round;
use super::history::{Action, Key, Kind, Operation, OperationId};
use super::history::{Outcome, References, Refusal, Version};
use crate::http::{self, FailureKind, RequestError, Response};
use anyhow::{Context, Result, ensure};
use netsim::rng::Rng;
use peer_model::ids::TaskId;
use serde_json::{Value, json};
use std::sync::atomic::Ordering;
use std::time::Duration;

/// The response header that marks a read as possibly outdated.
pub const STALE_HEADER: &str = "Peer-Stale";
const REQUEST_ID_HEADER: &str = "Peer-Request-Id";
/// Longer than a pause, and than an agent takes to report that it has no quorum.
pub const WRITE_TIMEOUT: Duration = Duration::from_secs(20);
const READ_TIMEOUT: Duration = Duration::from_millis(1_500);
/// The chance that a client retries a write whose outcome is unknown, in 1000.
const RETRY_PERMILLE: u32 = 750;
/// The content of every secret and config, in base64.
const DATA: &str = "eA==";

/// An object as the API returned it.
#[derive(Debug, Clone)]
pub struct Object {
    pub key: Key,
    pub version: Version,
    json: Value,
}

impl Object {
    /// Parses an object that a client has written.
    pub fn parse(key: Key, json: Value) -> Option<Self> {
        let label = |name: &str| json["Spec"]["Labels"][name].as_str()?.parse().ok();
        let version = Version {
            created_by: label("created-by")?,
            written_by: label("written-by")?,
        };
        Some(Self { key, version, json })
    }

    fn path(&self) -> String {
        let id = self.json["ID"].as_str().unwrap_or_default();
        format!("{}/{id}", self.key.kind.path())
    }
}

/// A write that is ready to be sent.
pub struct Write {
    id: OperationId,
    key: Key,
    action: Action,
    method: &'static str,
    path: String,
    body: String,
}

impl Write {
    /// Builds the creation of an object. A service gets the secret and the config in `uses`.
    pub fn create(id: OperationId, key: Key, uses: &[&Object]) -> Self {
        let mut spec = json!({"Name": key.name(), "Labels": labels(id, id)});
        let mut container = json!({"Image": "demo/greeter:1"});
        let mut references = References::default();

        for object in uses {
            let id = &object.json["ID"];
            let name = object.key.name();
            let file = json!({"Name": name, "UID": "0", "GID": "0", "Mode": 0o444});

            if object.key.kind == Kind::Secret {
                container["Secrets"] = json!([{"SecretID": id, "SecretName": name, "File": file}]);
                references.secret = Some(object.version.created_by);
            } else {
                container["Configs"] = json!([{"ConfigID": id, "ConfigName": name, "File": file}]);
                references.config = Some(object.version.created_by);
            }
        }

        if key.kind == Kind::Service {
            spec["TaskTemplate"] = json!({"ContainerSpec": container});
            spec["Mode"] = json!({"Replicated": {"Replicas": 0}});
        } else {
            spec["Data"] = json!(DATA);
        }

        Self {
            id,
            key,
            action: Action::Create(references),
            method: "POST",
            path: format!("{}/create", key.kind.path()),
            body: spec.to_string(),
        }
    }

    /// Builds an update of the labels of exactly this version.
    pub fn update(id: OperationId, object: &Object) -> Self {
        let mut spec = object.json["Spec"].clone();
        spec["Labels"] = labels(object.version.created_by, id);

        let index = &object.json["Version"]["Index"];
        Self {
            id,
            key: object.key,
            action: Action::Update(object.version),
            method: "POST",
            path: format!("{}/update?version={index}", object.path()),
            body: spec.to_string(),
        }
    }

    /// Builds the removal of an object.
    pub fn remove(id: OperationId, object: &Object) -> Self {
        Self {
            id,
            key: object.key,
            action: Action::Remove {
                created_by: object.version.created_by,
            },
            method: "DELETE",
            path: object.path(),
            body: String::new(),
        }
    }
}

fn labels(created_by: OperationId, written_by: OperationId) -> Value {
    json!({"created-by": created_by.to_string(), "written-by": written_by.to_string()})
}

/// Sends one request at a time.
pub struct Client<'r> {
    pub round: &'r Round,
    pub rng: Rng,
}

impl<'r> Client<'r> {
    /// Creates a client. Its `name` selects its random numbers, and must be unique in the round.
    pub fn new(round: &'r Round, name: &str) -> Self {
        Self {
            round,
            rng: Rng::for_purpose(round.seed, name),
        }
    }

    /// Returns the number of a random node.
    pub fn any_node(&mut self) -> usize {
        self.rng.index(self.round.cluster.nodes().len())
    }

    /// Reads an object by name. Returns `None` if it does not exist or the read fails.
    pub fn read(&self, node: usize, key: Key) -> Option<Object> {
        let history = &self.round.history;
        let socket = self.round.cluster.socket(node);

        let called = history.now();
        let result =
            http::send_with_headers(READ_TIMEOUT, &socket, "GET", &key.to_string(), "", "");
        let returned = history.now();

        let mut object = None;
        let outcome = match &result {
            Ok(response) if matches!(response.status, 200 | 404) => {
                object = Object::parse(key, json_body(response));
                let version = object.as_ref().map(|object| object.version);
                match response.header(STALE_HEADER) {
                    Some(_) => Outcome::Stale(version),
                    None => Outcome::Current(version),
                }
            }
            _ => Outcome::Failed,
        };

        history.record(Operation {
            id: history.next_id(),
            key,
            action: Action::Read,
            outcome,
            called,
            returned,
            attempts: vec![describe(node, &result)],
        });
        object
    }

    /// Creates an object that uses no other, and reads it back.
    pub fn create_and_read(&mut self, node: usize, key: Key) -> Option<Object> {
        self.write(node, &Write::create(self.round.history.next_id(), key, &[]));
        self.read(node, key)
    }

    /// Sends a write. While its outcome is unknown, the client may retry it through any node.
    pub fn write(&mut self, mut node: usize, write: &Write) -> Outcome {
        let history = &self.round.history;
        let may_retry = self.round.has_safe_retries.load(Ordering::Relaxed);
        let request_id = self.new_request_id();

        let called = history.now();
        let result = self.send(node, write, &request_id);
        let mut attempts = vec![describe(node, &result)];
        let mut outcome = classify(write, &result);
        let mut retry_id = retry_id_in(&result).unwrap_or(format!("{request_id}-0"));

        while outcome == Outcome::Unknown && may_retry && self.rng.permille(RETRY_PERMILLE) {
            node = self.any_node();
            let result = self.send(node, write, &retry_id);
            attempts.push(describe(node, &result));
            retry_id = retry_id_in(&result).unwrap_or(retry_id);

            // A retry that reached no full node shows nothing about the earlier attempts. But the
            // code `no_quorum` promises that the request never takes effect.
            outcome = match classify(write, &result) {
                Outcome::Failed if !has_code(&result, "no_quorum") => Outcome::Unknown,
                outcome => outcome,
            };
        }

        history.record(Operation {
            id: write.id,
            key: write.key,
            action: write.action,
            outcome,
            called,
            returned: history.now(),
            attempts,
        });
        outcome
    }

    /// Checks that a retry through another node returns the reply to the first attempt. The history
    /// does not include this write.
    pub fn check_retry(&mut self) -> Result<()> {
        let mut write = Write::create(0, self.round.new_key(Kind::Config), &[]);
        write.body = json!({"Name": "retried", "Data": DATA}).to_string();
        let request_id = self.new_request_id();

        let first = self.send(0, &write, &request_id)?;
        let retry = self.send(1, &write, &format!("{request_id}-0"))?;

        let id = json_body(&first)["ID"].take();
        id.as_str().context(first.into_error())?;
        ensure!(
            json_body(&retry)["ID"] == id,
            "a retried creation did not return the first reply: {}",
            retry.into_error()
        );
        Ok(())
    }

    /// A request id has the format of a task id.
    fn new_request_id(&mut self) -> String {
        TaskId::from_u128(self.rng.next_u128()).to_string()
    }

    fn send(&self, node: usize, write: &Write, request_id: &str) -> Attempt {
        http::send_with_headers(
            WRITE_TIMEOUT,
            &self.round.cluster.socket(node),
            write.method,
            &write.path,
            &format!("{REQUEST_ID_HEADER}: {request_id}\r\n"),
            &write.body,
        )
    }
}

/// The result of one HTTP request.
pub type Attempt = Result<Response, RequestError>;

/// Returns true if a write may take effect although the attempt did not succeed.
pub fn is_unknown(attempt: &Attempt) -> bool {
    match attempt {
        Ok(_) => has_code(attempt, "outcome_unknown"),
        Err(error) => error.kind != FailureKind::Connect,
    }
}

/// Returns what the reply to a write claims.
fn classify(write: &Write, attempt: &Attempt) -> Outcome {
    if is_unknown(attempt) {
        return Outcome::Unknown;
    }
    let Ok(response) = attempt else {
        return Outcome::Failed;
    };
    if (200..300).contains(&response.status) {
        return Outcome::Applied;
    }

    let is_removal = matches!(write.action, Action::Remove { .. });
    match json_body(response)["PeerCode"].as_str() {
        Some("already_exists") => Outcome::Refused(Refusal::AlreadyExists),
        Some("not_found" | "reference_not_found") => Outcome::Refused(Refusal::NotFound),
        Some("out_of_sequence") => Outcome::Refused(Refusal::OutOfSequence),
        Some("invalid_argument") if is_removal => Outcome::Refused(Refusal::InUse),
        _ => Outcome::Failed,
    }
}

fn has_code(attempt: &Attempt, code: &str) -> bool {
    attempt
        .as_ref()
        .is_ok_and(|response| json_body(response)["PeerCode"] == code)
}

/// Returns the request id that an error prescribes for a retry.
fn retry_id_in(attempt: &Attempt) -> Option<String> {
    let body = json_body(attempt.as_ref().ok()?);
    body["RequestId"].as_str().map(str::to_owned)
}

/// Returns the body, or `Null` if it is not JSON.
pub fn json_body(response: &Response) -> Value {
    serde_json::from_str(&response.body).unwrap_or_default()
}

/// Describes an attempt for the history.
pub fn describe(node: usize, attempt: &Attempt) -> String {
    let response = match attempt {
        Ok(response) => response,
        Err(error) => return format!("n{node}: {error}"),
    };

    let body = json_body(response);
    let text = body["message"].as_str().or(body["Warnings"][0].as_str());
    let line = text.and_then(|text| text.lines().next());
    let description = format!("n{node}: {} {}", response.status, line.unwrap_or_default());
    description.trim_end().to_owned()
}
