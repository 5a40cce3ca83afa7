//! The loads that each proxy gets.

use super::{AUTH_HOST, HOST, Ports, RULES_HOST};
use anyhow::{Context, Result, ensure};
use netsim_lab::bench::load_tools::{number_after, wrk_failures};

/// The login `ann:secret`.
pub const AUTHORIZATION: &str = "Authorization: Basic YW5uOnNlY3JldA==";

/// How the client connects.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Protocol {
    Http,
    Https,
    /// With TLS, and [`STREAMS`] requests on each connection.
    Http2,
}

const STREAMS: u32 = 8;

/// One row of a table.
#[derive(Clone, Copy)]
pub struct Workload {
    pub name: &'static str,
    pub protocol: Protocol,
    pub host: &'static str,
    path: &'static str,
    connections: u32,
}

const fn small(name: &'static str, protocol: Protocol, connections: u32) -> Workload {
    Workload {
        name,
        protocol,
        host: HOST,
        path: "/",
        connections,
    }
}

const fn large(name: &'static str, protocol: Protocol, connections: u32) -> Workload {
    Workload {
        path: "/large",
        ..small(name, protocol, connections)
    }
}

const fn guarded(name: &'static str, protocol: Protocol, host: &'static str) -> Workload {
    Workload {
        host,
        ..small(name, protocol, 30)
    }
}

/// The loads of a route without rules.
pub const PLAIN: [Workload; 8] = [
    small("HTTP, 4 connections", Protocol::Http, 4),
    small("HTTP, 30 connections", Protocol::Http, 30),
    small("HTTP, 200 connections", Protocol::Http, 200),
    small("HTTPS, 30 connections", Protocol::Https, 30),
    small("HTTP/2, 4 × 8 streams", Protocol::Http2, 4),
    large("HTTP, 1 MB", Protocol::Http, 30),
    large("HTTPS, 1 MB", Protocol::Https, 30),
    large("HTTP/2, 1 MB", Protocol::Http2, 4),
];
/// The load while peer has many routes. The other proxies have only their usual ones.
pub const MANY_HOSTS: Workload = small("HTTP, peer with 1,000 hosts", Protocol::Http, 30);
/// The loads of the routes with rules.
pub const GUARDED: [Workload; 3] = [
    guarded("HTTP, five rules", Protocol::Http, RULES_HOST),
    guarded("HTTPS, five rules", Protocol::Https, RULES_HOST),
    guarded("HTTP, `forward-auth`", Protocol::Http, AUTH_HOST),
];

impl Workload {
    pub fn url(&self, ports: Ports) -> String {
        let Self { host, path, .. } = self;

        match self.protocol {
            Protocol::Http => format!("http://{host}:{}{path}", ports.http),
            Protocol::Https | Protocol::Http2 => format!("https://{host}:{}{path}", ports.https),
        }
    }

    /// Returns the command line of the load generator.
    pub fn command(&self, ports: Ports, seconds: u64) -> String {
        let common = format!(
            "-t1 -c{} -H '{AUTHORIZATION}' {}",
            self.connections,
            self.url(ports)
        );

        match self.protocol {
            Protocol::Http2 => format!("h2load -m{STREAMS} -D{seconds} {common}"),
            _ => format!("wrk -d{seconds}s --timeout 10s {common}"),
        }
    }

    /// Returns the requests per second in the output of that command. Fails if a request has.
    pub fn rate(&self, output: &str) -> Result<f64> {
        if self.protocol != Protocol::Http2 {
            ensure!(wrk_failures(output) == 0, "requests failed:\n{output}");
            return number_after(output, "Requests/sec:");
        }

        let expected = [
            "protocol: h2\n",
            " 0 failed, 0 errored",
            " 0 3xx, 0 4xx, 0 5xx",
        ];
        ensure!(
            expected.iter().all(|it| output.contains(it)),
            "requests failed:\n{output}"
        );

        let (before, _) = output
            .split_once(" req/s")
            .context("h2load has printed no rate")?;
        Ok(before.rsplit(' ').next().unwrap_or_default().parse()?)
    }
}
