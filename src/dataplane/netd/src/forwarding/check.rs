//! The checks that a node forwards its containers' packets, and the problem that is reported if one
//! of them fails.

use super::egress;
use ipnet::Ipv4Net;
use peer_model::problem::{ConditionKind, NodeProblem};
use std::collections::BTreeSet;
use std::net::Ipv4Addr;

/// One check. If several fail, the first in this order is reported.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Check {
    /// The engine's iptables rules have not been removed.
    EngineRules,
    /// The bridge `docker0` still has its route.
    DefaultBridge,
    /// Forwarding is enabled on this interface, which has the default route.
    Uplink(String),
    /// The node routes the address of this container to its bridge.
    Route(Ipv4Addr),
    /// A connection to the node's published ports is forwarded. The probe loops back to its sender.
    Loop,
    /// A connection to this container is forwarded.
    Container(Ipv4Addr),
    /// The node forwards DNS queries on the bridge of this container.
    Dns(Ipv4Addr),
    /// A rule masquerades each bridge's subnet. It is last, because it is only a warning.
    Egress,
}

impl Check {
    /// Describes the failure. `untranslated` has the subnets that no rule masquerades.
    pub(super) fn problem(&self, untranslated: &BTreeSet<Ipv4Net>) -> NodeProblem {
        let restart = "restart Docker on the node: `systemctl restart docker`".to_owned();
        let find_rule = "on the node, look for a rule that drops forwarded packets with \
                         `iptables-save` and `nft list ruleset`; a list of allowed ports must have \
                         those on which the containers listen"
            .to_owned();

        let (cause, fix) = match self {
            Self::EngineRules => (
                "another program removed Docker's iptables rules, which forward the packets of \
                 containers",
                restart,
            ),
            Self::DefaultBridge => ("the bridge docker0 is down or has no route", restart),
            Self::Uplink(interface) => (
                "the node does not forward packets from the interface of its default route",
                format!("on the node, run `sysctl -w net/ipv4/conf/{interface}/forwarding=1`"),
            ),
            Self::Route(address) => (
                "a route of the node, as of a VPN, hides the addresses of containers",
                format!(
                    "on the node, find it with `ip route get {address}` and `ip rule`, and remove \
                     it or exclude that subnet from it"
                ),
            ),
            Self::Loop => (
                "the node does not forward connections to published ports",
                find_rule,
            ),
            Self::Container(_) => (
                "the node does not forward packets to its containers",
                find_rule,
            ),
            Self::Dns(_) => (
                "the node does not forward the DNS queries of its containers",
                "on the node, allow UDP port 53 within peer's bridges, for example with `iptables \
                 -I DOCKER-USER -i pb-+ -o pb-+ -j RETURN`"
                    .to_owned(),
            ),
            Self::Egress => return egress::problem(untranslated),
        };

        let cause = format!("{cause}, so other nodes avoid its replicas");
        NodeProblem::error(ConditionKind::ForwardingFailed, cause, fix)
    }
}
