//! The scheduler's view of a node: readiness, constraint matching and platform matching.

use peer_model::ids::NodeId;
use peer_model::node::{Availability, EngineState, Liveness, NodeFact, NodePolicy};
use peer_model::spec::{Constraint, NodeAttribute, is_within};
use std::borrow::Cow;

/// The information about a node that scheduling depends on.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct NodeInfo {
    /// The node's id.
    pub id: NodeId,
    /// Resources, platform and engine state, as reported by the node.
    pub fact: NodeFact,
    /// Availability and labels, as set by operators.
    pub policy: NodePolicy,
    /// The node's state according to the failure detector.
    pub liveness: Liveness,
}

/// The reason why a node accepts no new tasks.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Unready {
    /// An operator removed the node from the cluster.
    Removed,
    /// The failure detector declared the node down.
    Down,
    /// The agent announced a restart and has not returned yet.
    Away,
    /// The failure detector suspects that the node is down.
    Suspect,
    /// The node's availability is `drain`.
    Draining,
    /// The node's availability is `pause`.
    Paused,
    /// The agent cannot reach its Docker Engine.
    EngineUnreachable,
    /// The agent has started but has not reached its engine yet.
    EngineUnknown,
}

impl NodeInfo {
    /// Returns whether the node accepts new tasks: it is alive and active, and its engine is
    /// reachable.
    ///
    /// The rules for tasks that already run are less strict. See `Scheduler::check_running_task`
    /// and `Scheduler::eligible_nodes`.
    pub fn is_ready(&self) -> bool {
        self.unready().is_none()
    }

    /// Returns the reason why the node accepts no new tasks, or `None` if it is ready.
    pub fn unready(&self) -> Option<Unready> {
        if self.policy.removed {
            return Some(Unready::Removed);
        }
        match self.liveness {
            Liveness::Down => return Some(Unready::Down),
            Liveness::Away => return Some(Unready::Away),
            Liveness::Suspect | Liveness::Alive => {}
        }
        match self.policy.availability {
            Availability::Drain => return Some(Unready::Draining),
            Availability::Pause => return Some(Unready::Paused),
            Availability::Active => {}
        }
        match self.fact.engine {
            EngineState::Ready => {}
            EngineState::Unreachable(_) => return Some(Unready::EngineUnreachable),
            EngineState::Unknown => return Some(Unready::EngineUnknown),
        }
        // Checked last because suspicion is brief. Otherwise the reason shown for a pending task
        // would keep changing.
        (self.liveness == Liveness::Suspect).then_some(Unready::Suspect)
    }

    /// Returns the attribute's value, or an empty string if it is not set. Spread preferences group
    /// nodes by this value.
    pub fn attribute<'n>(&'n self, attribute: &NodeAttribute) -> Cow<'n, str> {
        let text = |found: Option<&'n String>| Cow::Borrowed(found.map_or("", String::as_str));
        match attribute {
            NodeAttribute::Id => Cow::Owned(self.id.to_string()),
            NodeAttribute::Hostname => Cow::Borrowed(&self.fact.hostname),
            NodeAttribute::Ip => Cow::Owned(self.fact.addr.ip().to_canonical().to_string()),
            // Every node is both manager and worker. Report the more capable role.
            NodeAttribute::Role => Cow::Borrowed("manager"),
            NodeAttribute::Os => Cow::Borrowed(&self.fact.os),
            NodeAttribute::Arch => Cow::Borrowed(plain_arch(&self.fact.arch)),
            NodeAttribute::Label(key) => text(self.policy.labels.get(key)),
            NodeAttribute::EngineLabel(key) => text(self.fact.engine_labels.get(key)),
        }
    }

    /// Returns whether the node satisfies `constraint`. As in Swarm, values are compared
    /// case-insensitively.
    ///
    /// - `node.role` constraints always pass, because every node is both manager and worker.
    /// - `node.ip` accepts an address or a CIDR network.
    /// - `node.platform.arch` accepts aliases, such as `amd64` and `x86_64`.
    /// - Constraints on attributes reported by the engine pass while the engine is not ready.
    ///   Missing information must not evict tasks, and such a node receives no new tasks anyway.
    pub fn meets(&self, constraint: &Constraint) -> bool {
        let want = constraint.value.as_str();
        let same = match &constraint.attribute {
            NodeAttribute::Role => return true,
            NodeAttribute::Os | NodeAttribute::Arch | NodeAttribute::EngineLabel(_)
                if self.fact.engine != EngineState::Ready =>
            {
                return true;
            }
            NodeAttribute::Id => is_id(self.id, want),
            NodeAttribute::Hostname => self.fact.hostname.eq_ignore_ascii_case(want),
            NodeAttribute::Ip => is_within(self.fact.addr.ip(), want),
            NodeAttribute::Os => self.fact.os.eq_ignore_ascii_case(want),
            NodeAttribute::Arch => same_arch(&self.fact.arch, want),
            NodeAttribute::Label(key) => is_text(self.policy.labels.get(key), want),
            NodeAttribute::EngineLabel(key) => is_text(self.fact.engine_labels.get(key), want),
        };
        same == constraint.equal
    }

    /// Returns whether the node matches one of the (OS, architecture) pairs.
    ///
    /// An empty list matches every node. An empty OS or architecture, on either side, matches any
    /// value.
    pub fn runs_platform(&self, platforms: &[(String, String)]) -> bool {
        let matches = |have: &str, want: &str, same: fn(&str, &str) -> bool| {
            have.is_empty() || want.is_empty() || same(have, want)
        };
        platforms.is_empty()
            || platforms.iter().any(|(os, arch)| {
                matches(&self.fact.os, os, |a, b| a.eq_ignore_ascii_case(b))
                    && matches(&self.fact.arch, arch, same_arch)
            })
    }
}

fn is_text(have: Option<&String>, want: &str) -> bool {
    have.is_some_and(|have| have.eq_ignore_ascii_case(want))
}

fn is_id(id: NodeId, want: &str) -> bool {
    let parsed = match want.bytes().any(|b| b.is_ascii_uppercase()) {
        true => want.to_ascii_lowercase().parse::<NodeId>(),
        false => want.parse(),
    };
    parsed == Ok(id)
}

fn same_arch(a: &str, b: &str) -> bool {
    plain_arch(a).eq_ignore_ascii_case(plain_arch(b))
}

/// Converts a kernel architecture name (`x86_64`), as engines report it, to the Go name (`amd64`)
/// that images use.
fn plain_arch(name: &str) -> &str {
    const ALIASES: [(&str, &str); 8] = [
        ("x86_64", "amd64"),
        ("x86-64", "amd64"),
        ("aarch64", "arm64"),
        ("armv6l", "arm"),
        ("armv7l", "arm"),
        ("armhf", "arm"),
        ("i386", "386"),
        ("i686", "386"),
    ];
    ALIASES.iter().find(|(alias, _)| name.eq_ignore_ascii_case(alias)).map_or(name, |(_, plain)| plain)
}

#[cfg(test)]
mod tests {
    use crate::Unready;
    use crate::testing::node;
    use peer_model::node::{Availability, EngineState, Liveness};
    use peer_model::spec::Constraint;

    #[test]
    fn constraints_as_in_swarm() {
        let mut n = node(1);
        n.fact.hostname = "Alpha".into();
        n.fact.addr = "10.1.2.3:7000".parse().unwrap();
        n.policy.labels.insert("zone".into(), "East".into());
        n.fact.engine_labels.insert("ssd".into(), "yes".into());
        let id = n.id.to_string();
        for (text, holds) in [
            (format!("node.id=={id}"), true),
            (format!("node.id=={}", id.to_uppercase()), true),
            (format!("node.id!={id}"), false),
            ("node.id==other".into(), false),
            ("node.hostname==alpha".into(), true),
            ("node.hostname!=alpha".into(), false),
            ("node.ip==10.1.2.3".into(), true),
            ("node.ip==10.1.0.0/16".into(), true),
            ("node.ip==0.0.0.0/0".into(), true),
            ("node.ip!=10.1.2.0/24".into(), false),
            ("node.ip==10.2.0.0/16".into(), false),
            ("node.ip==fd00::/8".into(), false),
            ("node.role==manager".into(), true),
            ("node.role==worker".into(), true),
            ("node.role!=manager".into(), true),
            ("node.role!=worker".into(), true),
            ("node.platform.os==Linux".into(), true),
            ("node.platform.arch==amd64".into(), true),
            ("node.platform.arch==x86_64".into(), true),
            ("node.platform.arch==arm64".into(), false),
            ("node.labels.zone==east".into(), true),
            ("node.labels.Zone==east".into(), false),
            ("node.labels.zone!=east".into(), false),
            ("node.labels.none!=x".into(), true),
            ("node.labels.none==x".into(), false),
            ("engine.labels.ssd==YES".into(), true),
            ("engine.labels.ssd!=yes".into(), false),
        ] {
            assert_eq!(n.meets(&text.parse::<Constraint>().unwrap()), holds, "{text}");
        }
    }

    #[test]
    fn what_a_silent_engine_would_have_to_tell_counts_as_met() {
        let mut n = node(1);
        n.fact.engine = EngineState::Unknown;
        n.fact.os = String::new();
        for text in ["node.platform.os==linux", "engine.labels.ssd==yes"] {
            assert!(n.meets(&text.parse().unwrap()), "{text}");
        }
        assert!(!n.meets(&"node.labels.zone==east".parse().unwrap()));
        assert!(n.runs_platform(&[("linux".into(), "amd64".into())]));
    }

    #[test]
    fn platforms_go_by_two_names() {
        let mut n = node(1);
        let pair = |os: &str, arch: &str| (os.to_owned(), arch.to_owned());
        assert!(n.runs_platform(&[]));
        assert!(n.runs_platform(&[pair("linux", "amd64")]));
        assert!(n.runs_platform(&[pair("linux", "")]));
        assert!(n.runs_platform(&[pair("", "x86_64")]));
        assert!(n.runs_platform(&[pair("linux", "arm64"), pair("Linux", "AMD64")]));
        assert!(!n.runs_platform(&[pair("linux", "arm64")]));
        assert!(!n.runs_platform(&[pair("windows", "amd64")]));
        n.fact.arch = "aarch64".into();
        assert!(n.runs_platform(&[pair("linux", "arm64")]));
    }

    #[test]
    fn ready_means_alive_active_and_with_an_engine() {
        assert!(node(1).is_ready());
        for (liveness, why) in
            [(Liveness::Down, Unready::Down), (Liveness::Away, Unready::Away), (Liveness::Suspect, Unready::Suspect)]
        {
            let mut n = node(1);
            n.liveness = liveness;
            assert_eq!(n.unready(), Some(why));
        }
        let mut n = node(1);
        n.fact.engine = EngineState::Unreachable("no socket".into());
        assert_eq!(n.unready(), Some(Unready::EngineUnreachable));
        n.policy.availability = Availability::Pause;
        assert_eq!(n.unready(), Some(Unready::Paused));
        n.policy.availability = Availability::Drain;
        assert_eq!(n.unready(), Some(Unready::Draining));
        n.policy.removed = true;
        assert_eq!(n.unready(), Some(Unready::Removed));
    }
}
