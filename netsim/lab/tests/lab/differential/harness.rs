//! Sends each request to a real Swarm and to peer, and records how the responses differ.
//!
//! A path or a body can refer to a value that differs between the two clusters. `${PATH#POINTER}`
//! stands for the value at a JSON pointer in the response to `GET PATH`, for example
//! `${/secrets/a#/Version/Index}`. In a body, a string that is only a placeholder becomes that
//! value.

use super::compare::{Comparer, Difference};
use crate::support::{TIMEOUT, assert_nothing_left, lab_config};
use netsim_lab::{Lab, address, http, wait_until};
use percent_encoding::{NON_ALPHANUMERIC, utf8_percent_encode};
use serde_json::{Value, json};
use std::path::PathBuf;

const DIFFERENCES: &str = include_str!("../../../../../tests/differences.toml");
/// The version of Docker 20.10, which is the oldest engine that the lab supports.
const API_PREFIX: &str = "/v1.41";
const MAX_RETRIES: usize = 5;

/// The API of one of the two clusters.
pub struct Server {
    /// The number of the cluster's only node.
    pub node: usize,
    socket: PathBuf,
}

impl Server {
    /// Returns the body of the response to `GET path`.
    pub fn read(&self, path: &str) -> Value {
        self.send("GET", path, "").body
    }

    /// Sends a request. A stream of JSON values becomes a list, and other text becomes a string.
    pub fn send(&self, method: &str, path: &str, body: &str) -> Reply {
        let path = encode_filters(self.expand(path));
        let prefix = if path.starts_with("/v1.") {
            ""
        } else {
            API_PREFIX
        };
        let target = format!("{prefix}{path}");
        let response =
            http::send(TIMEOUT, &self.socket, method, &target, &self.expand(body)).unwrap();

        let values: Result<Vec<Value>, _> = serde_json::Deserializer::from_str(&response.body)
            .into_iter()
            .collect();
        let body = match values {
            Ok(values) if path.starts_with("/events") && response.status == 200 => values.into(),
            // peer adds a body with warnings where Swarm sends none.
            Ok(mut values) => values.pop().unwrap_or(json!({})),
            Err(_) => response.body.as_str().into(),
        };

        Reply {
            status: response.status,
            api_version: response.header("api-version").map(str::to_owned),
            body,
        }
    }

    /// Replaces the placeholders in `text`.
    fn expand(&self, text: &str) -> String {
        let Some((before, rest)) = text.split_once("${/") else {
            return text.to_owned();
        };

        let (placeholder, after) = rest.split_once('}').unwrap();
        let (path, pointer) = placeholder.split_once('#').unwrap();
        let response = self.read(&format!("/{path}"));
        let value = response.pointer(pointer).cloned().unwrap_or_default();

        // A placeholder that fills a whole JSON string replaces the quotes too.
        if let Some(before) = before.strip_suffix('"')
            && let Some(after) = after.strip_prefix('"')
        {
            return format!("{before}{value}{}", self.expand(after));
        }

        match &value {
            Value::String(text) => format!("{before}{text}{}", self.expand(after)),
            _ => format!("{before}{value}{}", self.expand(after)),
        }
    }
}

/// Percent-encodes the value of the `filters` parameter, which must come last in `path`.
fn encode_filters(path: String) -> String {
    let Some((start, filters)) = path.split_once("filters=") else {
        return path;
    };

    let filters = utf8_percent_encode(filters, NON_ALPHANUMERIC);
    format!("{start}filters={filters}")
}

/// The compared parts of a response.
#[derive(Debug)]
pub struct Reply {
    pub status: u16,
    pub api_version: Option<String>,
    pub body: Value,
}

impl Reply {
    /// Returns whether an update was refused because the object has a newer version.
    fn is_out_of_sequence(&self) -> bool {
        let message = self.body["message"].as_str();
        message.is_some_and(|message| message.ends_with("out of sequence"))
    }
}

/// A Swarm on node 1 and peer on node 2. Both start outside a cluster.
pub struct Pair {
    pub swarm: Server,
    pub peer: Server,
    pub lab: Lab,
    comparer: Comparer,
    /// The settings for the next request.
    next: Expectations,
    /// The number of differences so far. Each is printed at once, in case the test panics later.
    problems: usize,
}

/// How to compare the responses to one request.
#[derive(Default)]
struct Expectations {
    tolerances: Vec<Tolerance>,
    /// See [`Pair::message`].
    message: Option<String>,
    /// See [`Pair::only`].
    only: Option<String>,
}

/// A known difference that a response must have. See [`Pair::tolerate`].
struct Tolerance {
    id: String,
    place: String,
}

impl Pair {
    /// Starts the lab.
    pub fn up() -> Self {
        let lab = Lab::up_without_agents(lab_config(2)).unwrap();
        lab.start_agent_on_standby(2).unwrap();

        let swarm = Server {
            node: 1,
            socket: lab.engine_socket(1),
        };
        let peer = Server {
            node: 2,
            socket: lab.socket(2),
        };
        let comparer = Comparer::new("node1", "node2");
        Self {
            swarm,
            peer,
            lab,
            comparer,
            next: Expectations::default(),
            problems: 0,
        }
    }

    /// Creates both clusters with the request `body`, and waits until they are ready.
    pub fn init(&mut self, body: Value) {
        let [swarm, peer] = [&self.swarm, &self.peer].map(|server| {
            let mut request =
                json!({ "ListenAddr": "0.0.0.0:2377", "AdvertiseAddr": address(server.node) });
            request
                .as_object_mut()
                .unwrap()
                .extend(body.as_object().unwrap().clone());
            server.send("POST", "/swarm/init", &request.to_string())
        });

        assert_eq!(
            (swarm.status, peer.status),
            (200, 200),
            "{swarm:?} {peer:?}"
        );
        self.compare("POST /swarm/init", &swarm, &peer);

        self.wait_for("/nodes", |nodes| nodes[0]["Status"]["State"] == "ready");
        self.wait_for("/networks/ingress", |network| {
            network["IPAM"]["Config"][0].is_object()
        });
    }

    /// Requires a difference at `place` in the next request, as the entry `id` of
    /// `tests/differences.toml` describes.
    ///
    /// `place` is `status`, or a JSON pointer in which `*` matches any segment. It includes
    /// everything below it.
    pub fn tolerate(&mut self, id: &str, place: &str) -> &mut Self {
        let list: toml::Table = DIFFERENCES.parse().unwrap();
        let is_listed = list["difference"]
            .as_array()
            .unwrap()
            .iter()
            .any(|entry| entry["id"].as_str() == Some(id));
        assert!(is_listed, "tests/differences.toml has no entry {id}");

        self.next.tolerances.push(Tolerance {
            id: id.to_owned(),
            place: place.to_owned(),
        });
        self
    }

    /// Requires only that both error messages of the next request contain `text`. By default,
    /// peer's message must contain all of Swarm's.
    pub fn message(&mut self, text: &str) -> &mut Self {
        self.next.message = Some(text.to_owned());
        self
    }

    /// Compares only the part of the next response at this JSON pointer.
    pub fn only(&mut self, pointer: &str) -> &mut Self {
        self.next.only = Some(pointer.to_owned());
        self
    }

    /// Compares a `GET`. A `filters` parameter must come last, and is percent-encoded here.
    pub fn get(&mut self, path: &str) -> [Reply; 2] {
        self.send("GET", path, "")
    }

    /// Compares a `POST`.
    pub fn post(&mut self, path: &str, body: Value) -> [Reply; 2] {
        self.send("POST", path, &body.to_string())
    }

    /// Compares a `DELETE`.
    pub fn delete(&mut self, path: &str) -> [Reply; 2] {
        self.send("DELETE", path, "")
    }

    /// Compares an update of the current version of the object at `path`.
    pub fn update(&mut self, path: &str, body: Value) -> [Reply; 2] {
        self.post(
            &format!("{path}/update?version=${{{path}#/Version/Index}}"),
            body,
        )
    }

    /// Sends a request to both clusters and compares the responses. Returns Swarm's, then peer's.
    pub fn send(&mut self, method: &str, path: &str, body: &str) -> [Reply; 2] {
        self.comparer.note_request(body);
        let mut swarm = self.swarm.send(method, path, body);
        let peer = self.peer.send(method, path, body);

        // Swarm's own components also write to an object, which can outdate the version just read.
        let uses_current_version = path.contains("/Version/Index}");
        for _ in 0..MAX_RETRIES {
            if uses_current_version && swarm.is_out_of_sequence() {
                swarm = self.swarm.send(method, path, body);
            }
        }

        self.compare(&format!("{method} {path} {body:.600}"), &swarm, &peer);
        [swarm, peer]
    }

    /// Waits until the response to `GET path` satisfies `condition` in both clusters.
    pub fn wait_for(&mut self, path: &str, condition: impl Fn(&Value) -> bool) {
        let description = format!("{path} is ready");
        for (name, server) in [("Swarm", &self.swarm), ("peer", &self.peer)] {
            let result = wait_until(&description, TIMEOUT, || condition(&server.read(path)));
            if let Err(error) = result {
                eprintln!("{name}: {error}: {}", server.read(path));
                self.problems += 1;
            }
        }
    }

    /// Records the differences between two replies. `request` names them in the report.
    pub fn compare(&mut self, request: &str, swarm: &Reply, peer: &Reply) {
        let expected = std::mem::take(&mut self.next);
        let mut found = self.compare_content(request, swarm, peer, &expected);
        if swarm.api_version.is_some() && swarm.api_version != peer.api_version {
            found.push(Difference {
                place: "Api-Version".to_owned(),
                swarm: format!("{:?}", swarm.api_version),
                peer: format!("{:?}", peer.api_version),
            });
        }

        let lines = report_lines(found, &expected.tolerances);
        if !lines.is_empty() {
            eprintln!("{request}\n{}", lines.join("\n"));
            self.problems += 1;
        }
    }

    /// Compares the statuses. If they are equal, compares the error messages or the bodies.
    fn compare_content(
        &mut self,
        request: &str,
        swarm: &Reply,
        peer: &Reply,
        expected: &Expectations,
    ) -> Vec<Difference> {
        if swarm.status != peer.status {
            return vec![Difference {
                place: "status".to_owned(),
                swarm: format!("{} {}", swarm.status, swarm.body),
                peer: format!("{} {}", peer.status, peer.body),
            }];
        }

        if swarm.status >= 400 {
            let text = expected.message.as_deref();
            let difference = self.comparer.messages(&swarm.body, &peer.body, text);
            return difference.into_iter().collect();
        }

        let pointer = expected.only.as_deref().unwrap_or_default();
        let Some(swarm_part) = swarm.body.pointer(pointer) else {
            panic!("{request}: no {pointer} in {swarm:?}");
        };
        let peer_part = peer.body.pointer(pointer).unwrap_or(&Value::Null);
        self.comparer.bodies(pointer, swarm_part, peer_part)
    }

    /// Tears down the lab. Fails if there was a difference that was not tolerated.
    pub fn finish(mut self) {
        self.lab.down().unwrap();

        assert!(
            self.problems == 0,
            "{} responses differ; see the output above",
            self.problems
        );
        assert_nothing_left(&self.lab.config.dir);
    }
}

/// Describes the tolerances that match no difference, and the differences that no tolerance covers.
fn report_lines(mut found: Vec<Difference>, tolerances: &[Tolerance]) -> Vec<String> {
    let mut lines = Vec::new();
    for Tolerance { id, place } in tolerances {
        if !found.iter().any(|difference| difference.is_within(place)) {
            lines.push(format!(
                "  {place}: no longer differs; remove the tolerance {id}"
            ));
        }
        found.retain(|difference| !difference.is_within(place));
    }

    for Difference { place, swarm, peer } in found {
        lines.push(format!(
            "  {place}\n    Swarm: {swarm:.400}\n    peer:  {peer:.400}"
        ));
    }
    lines
}
