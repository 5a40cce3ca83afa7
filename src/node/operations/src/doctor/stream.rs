//! The stream through which a full node runs the checks of another node.
//!
//! The client sends an empty request. The server responds at once with its wall clock. It then runs
//! its checks, and sends the findings in a second response.
//!
//! The server may be a worker, so the client limits and cleans everything that it receives.

mod local;

use super::node_report::{NodeReport, clean_text};
use super::{Machine, hosts, systems};
use crate::agent_handle::AgentHandle;
use futures_util::future::BoxFuture;
use peer_api_types::{Check, ConditionKind, Finding, Severity};
use peer_io_util::clock::wall;
use peer_mesh::DataPlane;
use peer_model::ids::NodeId;
use peer_transport::stream::{Client, FrameLimits, Protocol, Server, StreamKind};
use peer_transport::{Net, RecvStream, SendStream};
use serde::{Deserialize, Serialize};
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::Semaphore;
use tokio::time::timeout;

const MAX_FINDINGS: usize = 32;
/// Maximum number of checks that run on this node at the same time. Further requests wait.
const MAX_CONCURRENT_CHECKS: usize = 2;
/// Timeout for connecting to a node and receiving its clock.
const CLOCK_TIMEOUT: Duration = Duration::from_secs(8);
/// Timeout for a node's checks. It exceeds the timeouts of the engine and of `nft`.
const CHECK_TIMEOUT: Duration = Duration::from_secs(25);

/// The protocol of a doctor stream.
struct DoctorProtocol;

impl Protocol for DoctorProtocol {
    const KIND: StreamKind = StreamKind::Doctor;
    const REQUEST_LIMITS: FrameLimits = FrameLimits {
        max_bytes: 16,
        timeout: CLOCK_TIMEOUT,
    };
    /// The size is enough for [`MAX_FINDINGS`] with the longest texts.
    const RESPONSE_LIMITS: FrameLimits = FrameLimits {
        max_bytes: 256 * 1024,
        timeout: CHECK_TIMEOUT,
    };

    type Request = ();
    type Response = DoctorResponse;
}

#[derive(Serialize, Deserialize)]
enum DoctorResponse {
    /// The server's wall clock, in milliseconds since the Unix epoch.
    Clock(u64),
    /// The findings as a JSON array. JSON lets a later release add checks and fields.
    Findings(String),
}

/// Access to the checks of all nodes. It is a trait so that tests can use fake nodes.
pub trait NodeChecks: Send + Sync + 'static {
    /// Makes `node` check itself. Returns `None` if it sends no valid response in time.
    fn check(&self, node: NodeId, addr: SocketAddr) -> BoxFuture<'_, Option<NodeReport>>;

    /// Checks from this node that the hosts of the routes lead to the cluster.
    fn check_hosts(&self) -> BoxFuture<'_, Vec<Finding>>;
}

/// Runs the checks on any node and serves other nodes' requests. Cheap to clone.
#[derive(Clone)]
pub struct DoctorService {
    node: NodeId,
    agent: AgentHandle,
    net: Net,
    machine: Arc<Machine>,
    mesh: Arc<dyn DataPlane>,
    publish_on: IpAddr,
    running: Arc<Semaphore>,
}

impl DoctorService {
    /// Creates the service for the local node `node`, which runs on `machine`. Its data plane
    /// `mesh` publishes ports on the address `publish_on`.
    pub fn new(
        node: NodeId,
        agent: AgentHandle,
        net: Net,
        machine: Machine,
        mesh: Arc<dyn DataPlane>,
        publish_on: IpAddr,
    ) -> Self {
        Self {
            node,
            agent,
            net,
            machine: Arc::new(machine),
            mesh,
            publish_on,
            running: Arc::new(Semaphore::new(MAX_CONCURRENT_CHECKS)),
        }
    }

    /// Serves a doctor stream of a full node.
    pub async fn serve(&self, send: SendStream, recv: RecvStream) {
        let mut server = Server::<DoctorProtocol>::new(send, recv);
        let serving = async {
            server.receive().await.ok()?;
            let clock = DoctorResponse::Clock(wall().0);
            server.respond(&clock).await.ok()?;

            let findings = self.check_locally().await?;
            let json = serde_json::to_string(&findings).ok()?;
            server.respond(&DoctorResponse::Findings(json)).await.ok()
        };

        // The client detects a failure, because it receives no valid response.
        let _ = timeout(CHECK_TIMEOUT, Box::pin(serving)).await;
    }

    /// Makes another node check itself.
    async fn request(&self, node: NodeId, addr: SocketAddr) -> Option<NodeReport> {
        let reading_clock = async {
            let mut client = Client::<DoctorProtocol>::open(&self.net, node, addr)
                .await
                .ok()?;

            let sent = wall().0;
            let DoctorResponse::Clock(remote) = client.request(&()).await.ok()? else {
                return None;
            };
            Some((client, clock_offset_ms(sent, remote, wall().0)))
        };
        let (mut client, clock_offset_ms) = timeout(CLOCK_TIMEOUT, reading_clock).await.ok()??;

        let DoctorResponse::Findings(json) = client.receive().await.ok()? else {
            return None;
        };
        Some(NodeReport {
            clock_offset_ms,
            findings: clean(serde_json::from_str(&json).ok()?),
        })
    }
}

impl NodeChecks for DoctorService {
    fn check(&self, node: NodeId, addr: SocketAddr) -> BoxFuture<'_, Option<NodeReport>> {
        Box::pin(async move {
            if node != self.node {
                return self.request(node, addr).await;
            }

            let findings = timeout(CHECK_TIMEOUT, self.check_locally()).await.ok()??;
            Some(NodeReport {
                clock_offset_ms: 0,
                findings,
            })
        })
    }

    fn check_hosts(&self) -> BoxFuture<'_, Vec<Finding>> {
        Box::pin(async move {
            let reading = self.agent.query(|core| hosts::Edge::capture(core.query()));
            // If the agent has stopped, the checks of this node report that.
            let Ok(edge) = reading.await else {
                return Vec::new();
            };
            hosts::check(edge).await
        })
    }
}

/// Returns the smallest offset that explains a clock reading of `remote` between the local times
/// `sent` and `received`. A slow response therefore never looks like a wrong clock.
fn clock_offset_ms(sent: u64, remote: u64, received: u64) -> i64 {
    let ahead = i64::try_from(remote.saturating_sub(received)).unwrap_or(i64::MAX);
    let behind = i64::try_from(sent.saturating_sub(remote)).unwrap_or(i64::MAX);
    ahead - behind
}

/// Limits the number and the length of findings, and removes node names and control characters.
fn clean(findings: Vec<Finding>) -> Vec<Finding> {
    findings
        .into_iter()
        .take(MAX_FINDINGS)
        .map(clean_finding)
        .collect()
}

/// Cleans the texts of a finding, and replaces a severity or a check that this release lacks.
fn clean_finding(finding: Finding) -> Finding {
    let is_note = systems::is_note(&finding);
    let severity = if is_note || finding.severity == Severity::Error {
        finding.severity
    } else {
        Severity::Warning
    };
    let kind = ConditionKind::from(finding.check.as_str());
    let is_known = Check::ALL.contains(&finding.check) || ConditionKind::ALL.contains(&kind);
    let check = if is_note || is_known {
        finding.check
    } else {
        Check::Agent
    };

    Finding {
        severity,
        check,
        problem: clean_text(&finding.problem),
        fix: clean_text(&finding.fix),
        nodes: Vec::new(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::doctor::node_report::MAX_TEXT_CHARS;

    #[test]
    fn clock_offset_excludes_round_trip() {
        let offsets =
            [400, 1_000, 5_000, 9_000, 9_700].map(|remote| clock_offset_ms(1_000, remote, 9_000));
        assert_eq!(offsets, [-600, 0, 0, 0, 700]);
        assert_eq!(clock_offset_ms(1, u64::MAX, 2), i64::MAX);
    }

    #[test]
    fn received_findings_are_bounded_and_name_no_other_node() {
        let hostile =
            Finding::error("\x1b[2J".into(), "\x1b[2J\nx", "y".repeat(10_000)).on("node1");
        let cleaned = clean(vec![hostile; 1_000]);
        assert_eq!(cleaned.len(), MAX_FINDINGS);
        assert_eq!(
            cleaned[0],
            Finding::error(Check::Agent, "[2Jx", "y".repeat(MAX_TEXT_CHARS))
        );
    }

    #[test]
    fn received_note_does_not_become_warning() {
        let note = Finding {
            severity: Severity::from("info"),
            ..Finding::warning(Check::from("system"), "a", "b")
        };
        assert_eq!(clean_finding(note.clone()), note);
    }

    #[test]
    fn doctor_messages_match_golden_bytes() {
        let responses = [
            ("Clock", DoctorResponse::Clock(1_001)),
            ("Findings", DoctorResponse::Findings("[]".into())),
        ];
        peer_golden::check("doctor-stream.txt", |golden| {
            golden.variants("DoctorResponse", &responses);
            golden.bytes(
                "Findings",
                &serde_json::to_vec(&[Finding::error(Check::Engine, "a", "b")]).unwrap(),
            );
        });
    }
}
