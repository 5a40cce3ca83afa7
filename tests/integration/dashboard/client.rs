//! Client of the dashboard's HTTP endpoints.

use crate::support::TIMEOUT;
use crate::support::cluster::Cluster;
use crate::support::http::{self, Response, ResponseStream};
use serde_json::Value;
use std::collections::BTreeMap;
use std::net::SocketAddr;
use tokio::time::timeout;

/// Returns the address and token of a node's dashboard.
pub fn dashboard_link(demo: &Cluster, node: usize) -> (SocketAddr, String) {
    let url = demo.agent(node).dashboard_url.as_ref();
    let url = url.expect("the demo should serve a dashboard");
    let link = url.strip_prefix("http://").unwrap();
    let (addr, token) = link.split_once("/#token=").unwrap();
    (addr.parse().unwrap(), token.to_owned())
}

/// Requests an action, such as scaling a service.
pub async fn post_action(addr: SocketAddr, token: &str, action: Value) -> Response {
    http::post("/actions", &action)
        .token(token)
        .send(addr)
        .await
}

/// Client of the `GET /stream` endpoint, with the state accumulated from it.
pub struct DashboardStream {
    response: ResponseStream,
    /// The raw text received so far.
    pub text: String,
    /// The current state by key: the snapshot with all later changes applied.
    pub state: BTreeMap<String, Value>,
    /// The cluster events received so far, in order.
    pub events: Vec<Value>,
}

impl DashboardStream {
    /// Connects and reads the initial snapshot.
    pub async fn open(addr: SocketAddr) -> Self {
        let response = http::get("/stream").stream(addr).await;
        let mut stream = Self {
            response,
            text: String::new(),
            state: BTreeMap::new(),
            events: Vec::new(),
        };
        assert!(stream.next().await);
        stream
    }

    /// Returns the entries whose key starts with `prefix`.
    pub fn entries_with_prefix(&self, prefix: &str) -> impl Iterator<Item = &Value> {
        self.state
            .iter()
            .filter(move |(key, _)| key.starts_with(prefix))
            .map(|(_, value)| value)
    }

    /// Reads and applies one server-sent event. Returns `false` at the end of the stream.
    pub async fn next(&mut self) -> bool {
        let mut name = String::new();
        while let Some(line) = self.response.next_line().await {
            self.text.extend([line.as_str(), "\n"]);
            if let Some(event) = line.strip_prefix("event: ") {
                name = event.to_owned();
            } else if let Some(data) = line.strip_prefix("data: ") {
                self.apply(&name, data);
                return true;
            }
        }
        false
    }

    /// Reads the stream until its state satisfies the predicate.
    pub async fn read_until(&mut self, description: &str, predicate: impl Fn(&Self) -> bool) {
        let read = async {
            while !predicate(self) {
                assert!(self.next().await, "the stream ended before: {description}");
            }
        };

        let result = timeout(TIMEOUT, read).await;
        assert!(
            result.is_ok(),
            "timed out waiting for: {description}\n{:#?}",
            self.state
        );
    }

    /// Applies the data of the server-sent event `name`.
    fn apply(&mut self, name: &str, data: &str) {
        if name == "events" {
            let events: Vec<Value> = serde_json::from_str(data).unwrap();
            self.events.extend(events);
            return;
        }

        if name == "snapshot" {
            self.state.clear();
        }

        let entries: BTreeMap<String, Value> =
            serde_json::from_str(data).unwrap_or_else(|e| panic!("{e}: {data}"));
        for (key, value) in entries {
            if value.is_null() {
                self.state.remove(&key);
            } else {
                self.state.insert(key, value);
            }
        }
    }
}
