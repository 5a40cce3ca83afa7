//! Sends each request to a real Swarm and to peer, and records how the responses differ.
//!
//! A path or a body can refer to a value that differs between the two clusters. `${PATH#POINTER}`
//! stands for the value at a JSON pointer in the response to `GET PATH`, for example
//! `${/secrets/a#/Version/Index}`. In a body, a string that is only a placeholder becomes that value.

use super::compare::{Comparer, Difference};
use crate::support::{LabSlot, TIMEOUT};
use netsim_lab::{Lab, LabConfig, address, http, wait_until};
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
        let path = self.expand(path);
        let path = match path.split_once("filters=") {
            Some((start, filters)) => format!(
                "{start}filters={}",
                utf8_percent_encode(filters, NON_ALPHANUMERIC)
            ),
            None => path,
        };
        let prefix = if path.starts_with("/v1.") {
            ""
        } else {
            API_PREFIX
        };
        let response = http::send(
            TIMEOUT,
            &self.socket,
            method,
            &format!("{prefix}{path}"),
            &self.expand(body),
        );
        let response = response.unwrap();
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
        let value = self
            .read(&format!("/{path}"))
            .pointer(pointer)
            .cloned()
            .unwrap_or_default();
        match (before.strip_suffix('"'), after.strip_prefix('"'), &value) {
            (Some(before), Some(after), _) => format!("{before}{value}{}", self.expand(after)),
            (_, _, Value::String(text)) => format!("{before}{text}{}", self.expand(after)),
            _ => format!("{before}{value}{}", self.expand(after)),
        }
    }
}

/// The compared parts of a response.
#[derive(Debug)]
pub struct Reply {
    pub status: u16,
    pub api_version: Option<String>,
    pub body: Value,
}

/// A Swarm on node 1 and peer on node 2. Both start outside a cluster.
pub struct Pair {
    pub swarm: Server,
    pub peer: Server,
    pub lab: Lab,
    slot: LabSlot,
    comparer: Comparer,
    /// The settings for the next request.
    next: Expectations,
    /// The number of differences so far. Each is printed at once, in case the test panics later.
    problems: usize,
}

#[derive(Default)]
struct Expectations {
    /// Pairs of an id in the list of differences and a place in the response.
    tolerances: Vec<(String, String)>,
    message: Option<String>,
    only: Option<String>,
}

impl Pair {
    /// Starts the lab.
    pub fn up() -> Self {
        let (slot, peer) = LabSlot::acquire_with_peer();
        let lab = Lab::up_without_agents(LabConfig {
            nodes: 2,
            dir: slot.dir.clone(),
            peer: Some(peer),
        })
        .unwrap();
        lab.start_agent_on_standby(2).unwrap();
        let swarm = Server {
            node: 1,
            socket: lab.engine_socket(1),
        };
        let peer = Server {
            node: 2,
            socket: lab.socket(2),
        };
        let comparer = Comparer::new(("node1", "node2"));
        Self {
            swarm,
            peer,
            lab,
            slot,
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
        self.next.tolerances.push((id.to_owned(), place.to_owned()));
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

    pub fn post(&mut self, path: &str, body: Value) -> [Reply; 2] {
        self.send("POST", path, &body.to_string())
    }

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
        let (mut swarm, peer) = (
            self.swarm.send(method, path, body),
            self.peer.send(method, path, body),
        );
        // Swarm's own components also write to an object, which can outdate the version just read.
        let is_outdated = |reply: &Reply| {
            reply.body["message"]
                .as_str()
                .is_some_and(|m| m.ends_with("out of sequence"))
        };
        for _ in 0..MAX_RETRIES {
            if path.contains("/Version/Index}") && is_outdated(&swarm) {
                swarm = self.swarm.send(method, path, body);
            }
        }
        self.compare(&format!("{method} {path} {body:.600}"), &swarm, &peer);
        [swarm, peer]
    }

    /// Waits until the response to `GET path` satisfies `condition` in both clusters.
    pub fn wait_for(&mut self, path: &str, condition: impl Fn(&Value) -> bool) {
        for (name, server) in [("Swarm", &self.swarm), ("peer", &self.peer)] {
            if let Err(error) = wait_until(&format!("{path} is ready"), TIMEOUT, || {
                condition(&server.read(path))
            }) {
                eprintln!("{name}: {error}: {}", server.read(path));
                self.problems += 1;
            }
        }
    }

    /// Records the differences between two replies. `request` names them in the report.
    pub fn compare(&mut self, request: &str, swarm: &Reply, peer: &Reply) {
        let Expectations {
            tolerances,
            message,
            only,
        } = std::mem::take(&mut self.next);
        let mut found = if swarm.status != peer.status {
            let describe = |reply: &Reply| format!("{} {}", reply.status, reply.body);
            vec![Difference {
                place: "status".to_owned(),
                swarm: describe(swarm),
                peer: describe(peer),
            }]
        } else if swarm.status >= 400 {
            self.comparer
                .messages(&swarm.body, &peer.body, message.as_deref())
                .into_iter()
                .collect()
        } else {
            let pointer = only.unwrap_or_default();
            let part = swarm
                .body
                .pointer(&pointer)
                .unwrap_or_else(|| panic!("{request}: no {pointer} in {swarm:?}"));
            self.comparer.bodies(
                &pointer,
                part,
                peer.body.pointer(&pointer).unwrap_or(&Value::Null),
            )
        };
        if swarm.api_version.is_some() && swarm.api_version != peer.api_version {
            let [swarm, peer] = [swarm, peer].map(|reply| format!("{:?}", reply.api_version));
            found.push(Difference {
                place: "Api-Version".to_owned(),
                swarm,
                peer,
            });
        }
        let mut lines = Vec::new();
        for (id, place) in tolerances {
            if found
                .extract_if(.., |difference| difference.is_within(&place))
                .count()
                == 0
            {
                lines.push(format!(
                    "  {place}: no longer differs; remove the tolerance {id}"
                ));
            }
        }
        lines.extend(found.iter().map(|d| {
            format!(
                "  {}\n    Swarm: {:.400}\n    peer:  {:.400}",
                d.place, d.swarm, d.peer
            )
        }));
        if !lines.is_empty() {
            eprintln!("{request}\n{}", lines.join("\n"));
            self.problems += 1;
        }
    }

    /// Tears down the lab. Fails if there was a difference that was not tolerated.
    pub fn finish(mut self) {
        self.lab.down().unwrap();
        assert!(
            self.problems == 0,
            "{} responses differ; see the output above",
            self.problems
        );
        self.slot.assert_nothing_left();
    }
}
