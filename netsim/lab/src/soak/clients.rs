//! Clients that store consecutive numbers, and record which of them were acknowledged.
//!
//! They run on the host and use the nodes in turn. Only the client of etcd repeats a request,
//! because etcd expects its clients to try another member.

use super::site::{HOST, NODES, Site};
use crate::{address, http};
use anyhow::{Context, Result, ensure};
use base64::prelude::{BASE64_STANDARD, Engine};
use serde::Deserialize;
use std::collections::BTreeSet;
use std::io::{Read, Write};
use std::process::Command;
use std::time::Duration;

const REQUEST_TIMEOUT: Duration = Duration::from_secs(10);
const REDIS_PORT: u16 = 6_379;
const ETCD_PORTS: [u16; 3] = [23_791, 23_792, 23_793];

/// What a client sends its requests to.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Target {
    /// A page of the application that needs no database. It stores nothing.
    Web,
    /// The page of the application that inserts a row.
    Postgres,
    Redis,
    Etcd,
}

impl Target {
    pub const ALL: [Self; 4] = [Self::Web, Self::Postgres, Self::Redis, Self::Etcd];
}

/// A client and its history.
pub struct Client {
    pub target: Target,
    /// The number of requests that it has sent.
    pub sent: usize,
    /// The numbers of the requests that have succeeded.
    pub acknowledged: BTreeSet<usize>,
}

impl Client {
    pub fn new(target: Target) -> Self {
        Self {
            target,
            sent: 0,
            acknowledged: BTreeSet::new(),
        }
    }

    /// Sends the next request.
    pub fn send(&mut self, site: &Site<'_>) -> Result<()> {
        self.sent += 1;
        let number = self.sent;
        let node = NODES[number % NODES.len()];

        let result = match self.target {
            Target::Web => get_page(site, node, "/none", number, "<h1>Not Found</h1>"),
            Target::Postgres => get_page(site, node, "/", number, "Hello, visitor"),
            Target::Redis => call_redis(node, &format!("SADD numbers {number}")).map(drop),
            Target::Etcd => call_etcd(node, "put", &number.to_string(), "").map(drop),
        };
        result.with_context(|| format!("{:?} through node{node}", self.target))?;

        self.acknowledged.insert(number);
        Ok(())
    }

    /// Fails if the store lacks an acknowledged number.
    pub fn check_nothing_lost(&self, site: &Site<'_>) -> Result<()> {
        let lines = match self.target {
            Target::Web => return Ok(()),
            Target::Postgres => site.run(
                1,
                "peer service exec visits_db psql -U postgres -Atc \
                 'SELECT user_agent FROM visits_visit'",
            )?,
            Target::Redis => call_redis(1, "SMEMBERS numbers")?,
            Target::Etcd => read_etcd_keys()?,
        };

        let stored = lines.lines().filter_map(|line| line.parse().ok()).collect();
        let lost = Vec::from_iter(self.acknowledged.difference(&stored));
        ensure!(
            lost.is_empty(),
            "{:?} has lost the writes {lost:?}",
            self.target
        );
        Ok(())
    }
}

fn curl(arguments: &[&str]) -> Result<String> {
    let output = Command::new("curl")
        .args(["--silent", "--show-error", "--noproxy", "*", "--max-time"])
        .arg(REQUEST_TIMEOUT.as_secs().to_string())
        .args(arguments)
        .output()?;

    let error = String::from_utf8_lossy(&output.stderr);
    ensure!(output.status.success(), "{}", error.trim());
    Ok(String::from_utf8(output.stdout)?)
}

/// Requests a page over HTTPS. The application stores the user agent, which is `number`.
fn get_page(site: &Site<'_>, node: usize, path: &str, number: usize, expected: &str) -> Result<()> {
    let body = curl(&[
        "--cacert",
        &site.identity.certificate.to_string_lossy(),
        "--resolve",
        &format!("{HOST}:443:{}", address(node)),
        "--user-agent",
        &number.to_string(),
        &format!("https://{HOST}{path}"),
    ])?;

    ensure!(body.contains(expected), "unexpected response {body:?}");
    Ok(())
}

/// Sends an inline command, and returns the whole reply, which must not be an error.
fn call_redis(node: usize, command: &str) -> Result<String> {
    let server = format!("{}:{REDIS_PORT}", address(node)).parse()?;
    let mut stream = http::connect(server, REQUEST_TIMEOUT)?;
    stream.set_read_timeout(Some(REQUEST_TIMEOUT))?;
    stream.write_all(format!("{command}\r\nQUIT\r\n").as_bytes())?;

    let mut reply = String::new();
    stream.read_to_string(&mut reply)?;
    ensure!(
        !reply.starts_with('-') && reply.ends_with("+OK\r\n"),
        "unexpected reply {reply:?}"
    );
    Ok(reply)
}

/// Calls a method of etcd's key-value API on one member after the other, until one succeeds.
fn call_etcd(node: usize, method: &str, key: &str, range_end: &str) -> Result<String> {
    let body = serde_json::json!({
        "key": BASE64_STANDARD.encode(key),
        "range_end": BASE64_STANDARD.encode(range_end),
    });

    let mut errors = Vec::new();
    for port in ETCD_PORTS {
        let url = format!("http://{}:{port}/v3/kv/{method}", address(node));
        match curl(&["--fail", "--data", &body.to_string(), &url]) {
            Ok(response) => return Ok(response),
            Err(error) => errors.push(error.to_string()),
        }
    }

    anyhow::bail!("{}", errors.join("; "))
}

/// Returns the keys that start with a digit, one on each line.
fn read_etcd_keys() -> Result<String> {
    #[derive(Deserialize)]
    struct Range {
        #[serde(default)]
        kvs: Vec<Entry>,
    }

    #[derive(Deserialize)]
    struct Entry {
        key: String,
    }

    let range: Range = serde_json::from_str(&call_etcd(1, "range", "0", ":")?)?;

    let mut keys = Vec::new();
    for entry in range.kvs {
        keys.push(String::from_utf8(BASE64_STANDARD.decode(entry.key)?)?);
    }
    Ok(keys.join("\n"))
}
