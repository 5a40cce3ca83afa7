//! The wording of the hosts' problems as findings.

use super::probe::Fault;
use super::{Problem, Problems};
use crate::doctor::cluster::join;
use peer_api_types::{Check, Finding};
use peer_model::https::host::HostName;
use std::collections::BTreeSet;
use std::net::IpAddr;

/// Maximum number of different problems that are listed.
pub(super) const MAX_FINDINGS: usize = 16;

impl Problem {
    /// Describes the problem as a clause whose subject is the host.
    pub(super) fn describe(&self) -> String {
        match self {
            Self::RedirectLoop(ip) => {
                format!("is in a redirect loop behind {ip}, which ends TLS and forwards plain HTTP")
            }
            Self::Unresolved => "does not resolve".to_owned(),
            Self::Elsewhere(ip) => format!("points to {ip}, which is no node's address"),
            Self::Http(endpoint, fault) => {
                let ip = endpoint.ip();
                let port = endpoint.port();
                format!("points to {ip}, whose port {port} {fault}")
            }
            Self::Unchecked => "was not checked within the time limit".to_owned(),
        }
    }

    pub(super) fn fix(&self) -> String {
        let fix = match self {
            Self::RedirectLoop(_) => {
                "name the load balancer's addresses with `peer tls settings --trusted-proxies`, \
                 and make it send X-Forwarded-Proto; if it cannot, give the route tls=off"
            }
            Self::Unresolved => "add A or AAAA records with the public addresses of your nodes",
            Self::Elsewhere(_) => {
                "correct the DNS record, unless NAT, a load balancer or a CDN forwards that \
                 address to the nodes"
            }
            Self::Http(_, Fault::Unreachable(_)) => {
                "correct the DNS record, or open the port in every firewall: the redirect to HTTPS \
                 needs it, and so does the CA unless a DNS hook covers the host; if a node is only \
                 unable to reach its own public address, test with `curl` from outside"
            }
            Self::Http(_, Fault::NoResponse | Fault::OtherServer { .. }) => {
                "correct the DNS record, stop the other server, or make it forward \
                 /.well-known/acme-challenge/ to the nodes"
            }
            Self::Unchecked => "check this node's DNS resolver, and run `peer doctor` again",
        };

        if self.address().is_some_and(|ip| ip.is_ipv6()) {
            return format!(
                "{fix}; remove a stray AAAA record, because clients and CAs prefer IPv6"
            );
        }
        fix.to_owned()
    }

    fn address(&self) -> Option<IpAddr> {
        match self {
            Self::Elsewhere(ip) => Some(*ip),
            Self::Http(endpoint, _) => Some(endpoint.ip()),
            Self::RedirectLoop(_) | Self::Unresolved | Self::Unchecked => None,
        }
    }
}

/// Returns a finding for each of the first problems, and one for the hosts of all others.
pub(super) fn findings(problems: Problems) -> Vec<Finding> {
    let mut problems = problems.into_iter();

    let mut findings = Vec::new();
    for (problem, hosts) in problems.by_ref().take(MAX_FINDINGS) {
        let text = format!("{} {}", subject(&hosts), problem.describe());
        findings.push(Finding::warning(Check::Routes, text, problem.fix()));
    }

    let omitted: BTreeSet<HostName> = problems.flat_map(|(_, hosts)| hosts).collect();
    if !omitted.is_empty() {
        findings.push(Finding::warning(
            Check::Routes,
            format!("{} has problems that are not listed", subject(&omitted)),
            "fix the listed problems, and run `peer doctor` again",
        ));
    }

    findings
}

/// Names the hosts as the subject of a verb in the singular.
fn subject(hosts: &BTreeSet<HostName>) -> String {
    let names: Vec<String> = hosts.iter().map(HostName::to_string).collect();
    match names.as_slice() {
        [name] => name.clone(),
        _ => format!("each of {}", join(&names)),
    }
}
