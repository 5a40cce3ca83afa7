//! Test helpers for the dashboard: a minimal HTTP client and a reader of the update stream.
#![allow(dead_code)]

use peer_core::io::Request;
use peer_demo::DemoCluster;
use serde_json::{Value, json};
use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::time::Duration;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::time::timeout;

pub const WAIT_TIMEOUT: Duration = Duration::from_secs(60);

/// Returns the address and token of a node's dashboard.
pub fn dashboard_link(demo: &DemoCluster, node: usize) -> (SocketAddr, String) {
    let link = demo.agent(node).unwrap().dashboard_url.clone().expect("the demo should serve a dashboard");
    let (addr, token) = link.strip_prefix("http://").unwrap().split_once("/#token=").unwrap();
    (addr.parse().unwrap(), token.to_owned())
}

/// Creates the `greeters` service through the first node and returns its id.
pub async fn deploy(demo: &DemoCluster, replicas: u32) -> String {
    let spec = json!({
        "Name": "greeters",
        "TaskTemplate": {"ContainerSpec": {"Image": "demo/greeter:1", "Env": ["PASSWORD=SECRET"]}},
        "Mode": {"Replicated": {"Replicas": replicas}},
        "UpdateConfig": {"Parallelism": 2, "Order": "start-first", "Monitor": 100_000_000u64},
    });
    let create = Request::CreateService { spec_json: spec.to_string(), auth: None };
    demo.agent(0).unwrap().handle.request(create).await.unwrap().id
}

fn format_request(method: &str, addr: SocketAddr, path: &str, token: Option<&str>, body: &str) -> String {
    let token = token.map(|token| format!("Authorization: Bearer {token}\r\n")).unwrap_or_default();
    format!(
        "{method} {path} HTTP/1.1\r\nHost: {addr}\r\nConnection: close\r\n{token}Content-Type: application/json\r\nContent-Length: {}\r\n\r\n{body}",
        body.len()
    )
}

fn is_complete_response(response: &[u8]) -> bool {
    let text = String::from_utf8_lossy(response);
    let Some((head, body)) = text.split_once("\r\n\r\n") else { return false };
    let length = head.lines().find_map(|line| {
        let (name, value) = line.split_once(':')?;
        name.eq_ignore_ascii_case("content-length").then(|| value.trim().parse::<usize>().unwrap())
    });
    length.is_some_and(|length| body.len() >= length)
}

/// Sends one HTTP request and returns the response's status and body.
pub async fn http(
    addr: SocketAddr,
    method: &str,
    path: &str,
    token: Option<&str>,
    body: Option<Value>,
) -> (u16, String) {
    let body = body.map(|body| body.to_string()).unwrap_or_default();
    let call = async {
        let mut stream = TcpStream::connect(addr).await.unwrap();
        stream.write_all(format_request(method, addr, path, token, &body).as_bytes()).await.unwrap();
        // Do not rely on EOF: some servers ignore `Connection: close`.
        let mut response = Vec::new();
        while !is_complete_response(&response) && stream.read_buf(&mut response).await.unwrap() > 0 {}
        String::from_utf8(response).unwrap()
    };
    let response = timeout(WAIT_TIMEOUT, call).await.expect("timed out waiting for a response");
    let (head, body) = response.split_once("\r\n\r\n").unwrap();
    (head.split(' ').nth(1).unwrap().parse().unwrap(), body.to_owned())
}

/// Client of the `GET /live` stream, with the state accumulated from it.
pub struct DashboardStream {
    socket: TcpStream,
    /// The raw text received so far.
    pub text: String,
    read_offset: usize,
    /// The current state by key: the snapshot with all later changes applied.
    pub state: BTreeMap<String, Value>,
    /// The cluster events received so far, in order.
    pub events: Vec<Value>,
}

impl DashboardStream {
    /// Connects and reads the initial snapshot.
    pub async fn open(addr: SocketAddr, token: Option<&str>) -> Self {
        let mut socket = TcpStream::connect(addr).await.unwrap();
        socket.write_all(format_request("GET", addr, "/stream", token, "").as_bytes()).await.unwrap();
        let mut stream =
            Self { socket, text: String::new(), read_offset: 0, state: BTreeMap::new(), events: Vec::new() };
        assert!(stream.next().await);
        stream
    }

    /// Returns the entries whose key starts with `prefix`.
    pub fn entries_with_prefix(&self, prefix: &str) -> impl Iterator<Item = &Value> {
        self.state.iter().filter(move |(key, _)| key.starts_with(prefix)).map(|(_, value)| value)
    }

    /// Reads and applies one server-sent event. Returns `false` at the end of the stream.
    pub async fn next(&mut self) -> bool {
        let mut buffer = [0u8; 16 * 1024];
        loop {
            // An event's data is one line. HTTP chunk sizes are on separate lines and are ignored.
            if let Some(end) = self.text[self.read_offset..].find("\n\n") {
                let event = self.text[self.read_offset..self.read_offset + end].to_owned();
                self.read_offset += end + 2;
                let Some(data) = event.lines().find_map(|line| line.strip_prefix("data: ")) else { continue };
                if event.contains("event: events") {
                    self.events.extend(serde_json::from_str::<Vec<Value>>(data).unwrap());
                } else {
                    self.apply(event.contains("event: snapshot"), data);
                }
                return true;
            }
            match timeout(WAIT_TIMEOUT, self.socket.read(&mut buffer)).await.expect("timed out waiting for stream data")
            {
                Ok(0) | Err(_) => return false,
                Ok(count) => self.text.push_str(std::str::from_utf8(&buffer[..count]).unwrap()),
            }
        }
    }

    fn apply(&mut self, is_snapshot: bool, data: &str) {
        if is_snapshot {
            self.state.clear();
        }
        let entries: BTreeMap<String, Value> = serde_json::from_str(data).unwrap_or_else(|e| panic!("{e}: {data}"));
        for (key, value) in entries {
            match value {
                Value::Null => drop(self.state.remove(&key)),
                value => drop(self.state.insert(key, value)),
            }
        }
    }
}
