//! The scheduler's view of a node: readiness, constraint matching and platform matching.

use peer_model::ids::NodeId;
use peer_model::images::normalize_arch;
use peer_model::networks::NetworkSupport;
use peer_model::nodes::{Availability, EngineState, Liveness, NodeDescription, NodeSpec};
use peer_model::problem::ConditionKind;
use peer_model::spec::{Constraint, NodeAttribute, ServiceSpec, is_in_network};
use peer_model::trust::Role;
use std::borrow::Cow;
use std::collections::BTreeMap;

/// The information about a node that scheduling depends on.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct NodeInfo {
    /// The node's id.
    pub id: NodeId,
    /// Resources, platform and engine state, as reported by the node.
    pub description: NodeDescription,
    /// Availability and labels, as set by operators.
    pub spec: NodeSpec,
    /// The node's state according to the failure detector.
    pub liveness: Liveness,
    /// The node's role, or `None` if the cluster has no workers.
    pub role: Option<Role>,
    /// Whether the node's engine or its agent is short of disk space, or the agent cannot write to
    /// its disk. The node is still ready, but new tasks do not fit on it.
    pub has_disk_pressure: bool,
}

/// Returns whether the constraints of two services are different, and no node satisfies both.
pub fn are_kept_apart(
    first: &ServiceSpec,
    second: &ServiceSpec,
    nodes: &BTreeMap<NodeId, NodeInfo>,
) -> bool {
    // Equal constraints that no node satisfies yet will select the same node.
    if first.task.placement.constraints == second.task.placement.constraints {
        return false;
    }

    !nodes
        .values()
        .any(|node| node.satisfies_all(first) && node.satisfies_all(second))
}

/// The reason why a node accepts no new tasks.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum NotReadyReason {
    /// An operator removed the node from the cluster.
    Removed,
    /// The failure detector marked the node as down.
    Down,
    /// The node is away: its agent is expected to restart and has not returned yet.
    Away,
    /// The failure detector suspects that the node is down.
    Suspect,
    /// The node's availability is `drain`.
    Draining,
    /// The node's availability is `pause`.
    Paused,
    /// The machine is shutting down or rebooting.
    ShuttingDown,
    /// The agent cannot reach its Docker Engine.
    EngineUnreachable,
    /// The agent has started but has not reached its engine yet.
    EngineUnknown,
}

impl NodeInfo {
    /// Returns whether the node accepts new tasks: the node is alive and active, and its engine is
    /// reachable.
    ///
    /// The rules for tasks that already run are less strict. See
    /// [`crate::Scheduler::check_running_task`] and [`crate::Scheduler::eligible_nodes`].
    pub fn is_ready(&self) -> bool {
        self.not_ready_reason().is_none()
    }

    /// Returns whether the node satisfies the constraints and the platforms of `spec`.
    pub fn meets_placement(&self, spec: &ServiceSpec) -> bool {
        crate::filter::check_placement(self, spec).is_none()
    }

    /// Returns why the node cannot have the copy of a standby volume, if it cannot.
    pub fn standby_obstacle(&self) -> Option<&str> {
        // A worker may not change a binding, and other nodes must not trust its snapshots.
        if self.role == Some(Role::Worker) {
            return Some("it is a worker: run `peer node promote` for it");
        }
        self.description.standby_support.obstacle()
    }

    /// Like [`Self::is_ready`], but ignores a suspicion, which is usually brief.
    pub fn is_available(&self) -> bool {
        matches!(
            self.not_ready_reason(),
            None | Some(NotReadyReason::Suspect)
        )
    }

    /// Returns whether the node has a problem of this kind.
    pub fn has_problem(&self, kind: &ConditionKind) -> bool {
        let problems = &self.description.problems;
        problems.iter().any(|problem| problem.kind == *kind)
    }

    /// Returns whether the node reports a problem that may keep any of its tasks from working.
    pub fn is_impaired(&self) -> bool {
        self.description.traffic_problem().is_some()
            || self.has_problem(&ConditionKind::NetworkFailed)
            || self.has_problem(&ConditionKind::OpenFilesExhausted)
    }

    /// Returns whether a task of `spec` may not work on the node. Such a node is the last choice.
    /// It is not excluded, because all nodes may have the same problem.
    pub fn is_impaired_for(&self, spec: &ServiceSpec) -> bool {
        let lacks_network = matches!(self.description.network, NetworkSupport::Unavailable(_));
        if lacks_network && !spec.task.container.networks.is_empty() {
            return true;
        }

        // Such a task must stop when its node loses contact with the leader. The node's watchdog
        // enforces that.
        let is_at_most_once = spec.task.container.stop_after_disconnect.is_some();
        if is_at_most_once && self.has_problem(&ConditionKind::WatchdogFailed) {
            return true;
        }

        self.is_impaired()
    }

    /// Returns the reason why the node accepts no new tasks, or `None` if it is ready.
    pub fn not_ready_reason(&self) -> Option<NotReadyReason> {
        if self.spec.removed {
            return Some(NotReadyReason::Removed);
        }

        match self.liveness {
            Liveness::Down => return Some(NotReadyReason::Down),
            Liveness::Away => return Some(NotReadyReason::Away),
            Liveness::Suspect | Liveness::Alive => {}
        }

        match self.spec.availability {
            Availability::Drain => return Some(NotReadyReason::Draining),
            Availability::Pause => return Some(NotReadyReason::Paused),
            Availability::Active => {}
        }

        if self.description.is_shutting_down {
            return Some(NotReadyReason::ShuttingDown);
        }

        match self.description.engine {
            EngineState::Ready => {}
            EngineState::Unreachable(_) => return Some(NotReadyReason::EngineUnreachable),
            EngineState::Unknown => return Some(NotReadyReason::EngineUnknown),
        }

        // Checked last because suspicion is brief. Otherwise the reason shown for a pending task
        // would keep changing.
        (self.liveness == Liveness::Suspect).then_some(NotReadyReason::Suspect)
    }

    /// Returns the attribute's value, or an empty string if it is not set. Spread preferences group
    /// nodes by this value.
    pub fn attribute<'n>(&'n self, attribute: &NodeAttribute) -> Cow<'n, str> {
        let text = |value: Option<&'n String>| Cow::Borrowed(value.map_or("", String::as_str));
        match attribute {
            NodeAttribute::Id => Cow::Owned(self.id.to_string()),
            NodeAttribute::Hostname => Cow::Borrowed(&self.description.hostname),
            NodeAttribute::Ip => Cow::Owned(self.description.addr.ip().to_canonical().to_string()),
            NodeAttribute::Role => Cow::Borrowed(if self.role == Some(Role::Worker) {
                "worker"
            } else {
                "manager"
            }),
            NodeAttribute::Os => Cow::Borrowed(&self.description.os),
            NodeAttribute::Arch => Cow::Borrowed(normalize_arch(&self.description.arch)),
            NodeAttribute::Label(key) => text(self.spec.labels.get(key)),
            NodeAttribute::EngineLabel(key) => text(self.description.engine_labels.get(key)),
            NodeAttribute::Unknown(_) => text(None),
        }
    }

    /// Returns whether the node satisfies `constraint`. As in Swarm, values are compared
    /// case-insensitively.
    ///
    /// - `node.role` constraints always pass in a cluster without workers.
    /// - `node.ip` accepts an address or a CIDR network.
    /// - `node.platform.arch` accepts aliases, such as `amd64` and `x86_64`.
    /// - Constraints on attributes reported by the engine pass while the engine is not ready.
    ///   Missing information must not evict tasks, and such a node receives no new tasks anyway.
    pub fn satisfies(&self, constraint: &Constraint) -> bool {
        let expected = constraint.value.as_str();
        let is_equal = match &constraint.attribute {
            NodeAttribute::Role if self.role.is_none() => return true,
            NodeAttribute::Role => self
                .attribute(&NodeAttribute::Role)
                .eq_ignore_ascii_case(expected),
            NodeAttribute::Unknown(_) => return false,
            NodeAttribute::Os | NodeAttribute::Arch | NodeAttribute::EngineLabel(_)
                if self.description.engine != EngineState::Ready =>
            {
                return true;
            }
            NodeAttribute::Id => id_equals(self.id, expected),
            NodeAttribute::Hostname => self.description.hostname.eq_ignore_ascii_case(expected),
            NodeAttribute::Ip => is_in_network(self.description.addr.ip(), expected),
            NodeAttribute::Os => self.description.os.eq_ignore_ascii_case(expected),
            NodeAttribute::Arch => same_arch(&self.description.arch, expected),
            NodeAttribute::Label(key) => label_equals(self.spec.labels.get(key), expected),
            NodeAttribute::EngineLabel(key) => {
                label_equals(self.description.engine_labels.get(key), expected)
            }
        };

        // `constraint.equal` is true for `==`, and false for `!=`.
        is_equal == constraint.equal
    }

    /// Returns whether the node is a member that satisfies all constraints of `spec`.
    pub fn satisfies_all(&self, spec: &ServiceSpec) -> bool {
        let mut constraints = spec.task.placement.constraints.iter();
        !self.spec.removed && constraints.all(|constraint| self.satisfies(constraint))
    }

    /// Returns whether the node matches one of the (OS, architecture) pairs.
    ///
    /// An empty list matches every node. An empty OS or architecture, on either side, matches any
    /// value.
    pub fn supports_platform(&self, platforms: &[(String, String)]) -> bool {
        platforms.is_empty()
            || platforms
                .iter()
                .any(|(os, arch)| self.has_platform(os, arch))
    }

    fn has_platform(&self, os: &str, arch: &str) -> bool {
        let own_os = &self.description.os;
        let own_arch = &self.description.arch;

        let os_matches = own_os.is_empty() || os.is_empty() || own_os.eq_ignore_ascii_case(os);
        let arch_matches = own_arch.is_empty() || arch.is_empty() || same_arch(own_arch, arch);
        os_matches && arch_matches
    }
}

fn label_equals(actual: Option<&String>, expected: &str) -> bool {
    actual.is_some_and(|actual| actual.eq_ignore_ascii_case(expected))
}

fn id_equals(id: NodeId, expected: &str) -> bool {
    // Most ids are already in lower case, and need no copy.
    let parsed: Result<NodeId, _> = if expected.bytes().any(|byte| byte.is_ascii_uppercase()) {
        expected.to_ascii_lowercase().parse()
    } else {
        expected.parse()
    };
    parsed == Ok(id)
}

fn same_arch(a: &str, b: &str) -> bool {
    normalize_arch(a).eq_ignore_ascii_case(normalize_arch(b))
}

#[cfg(test)]
mod tests {
    use crate::NotReadyReason;
    use crate::testing::node;
    use peer_model::nodes::{Availability, EngineState, Liveness};
    use peer_model::spec::Constraint;

    #[test]
    fn role_constraints_apply_once_cluster_has_workers() {
        use peer_model::trust::Role;
        for (text, role) in [
            ("node.role==manager", Role::Full),
            ("node.role!=worker", Role::Full),
            ("node.role==Worker", Role::Worker),
            ("node.role!=manager", Role::Worker),
        ] {
            let constraint: Constraint = text.parse().unwrap();
            for actual in [Role::Full, Role::Worker] {
                let node = super::NodeInfo {
                    role: Some(actual),
                    ..node(1)
                };
                assert_eq!(
                    node.satisfies(&constraint),
                    actual == role,
                    "{text} on {actual:?}"
                );
            }
        }
    }

    #[test]
    fn constraints_match_swarm_semantics() {
        let mut n = node(1);
        n.description.hostname = "Alpha".into();
        n.description.addr = "10.1.2.3:7000".parse().unwrap();
        n.spec.labels.insert("zone".into(), "East".into());
        n.description
            .engine_labels
            .insert("ssd".into(), "yes".into());
        let id = n.id.to_string();
        for (text, expected) in [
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
            assert_eq!(
                n.satisfies(&text.parse::<Constraint>().unwrap()),
                expected,
                "{text}"
            );
        }
    }

    #[test]
    fn engine_constraints_pass_when_engine_state_is_unknown() {
        let mut n = node(1);
        n.description.engine = EngineState::Unknown;
        n.description.os = String::new();
        for text in ["node.platform.os==linux", "engine.labels.ssd==yes"] {
            assert!(n.satisfies(&text.parse().unwrap()), "{text}");
        }
        assert!(!n.satisfies(&"node.labels.zone==east".parse().unwrap()));
        assert!(n.supports_platform(&[("linux".into(), "amd64".into())]));
    }

    #[test]
    fn platform_matches_architecture_aliases() {
        let mut n = node(1);
        let pair = |os: &str, arch: &str| (os.to_owned(), arch.to_owned());
        assert!(n.supports_platform(&[]));
        assert!(n.supports_platform(&[pair("linux", "amd64")]));
        assert!(n.supports_platform(&[pair("linux", "")]));
        assert!(n.supports_platform(&[pair("", "x86_64")]));
        assert!(n.supports_platform(&[pair("linux", "arm64"), pair("Linux", "AMD64")]));
        assert!(!n.supports_platform(&[pair("linux", "arm64")]));
        assert!(!n.supports_platform(&[pair("windows", "amd64")]));
        n.description.arch = "aarch64".into();
        assert!(n.supports_platform(&[pair("linux", "arm64")]));
    }

    #[test]
    fn node_is_ready_only_when_alive_active_and_engine_reachable() {
        assert!(node(1).is_ready());
        for (liveness, reason) in [
            (Liveness::Down, NotReadyReason::Down),
            (Liveness::Away, NotReadyReason::Away),
            (Liveness::Suspect, NotReadyReason::Suspect),
        ] {
            let mut n = node(1);
            n.liveness = liveness;
            assert_eq!(n.not_ready_reason(), Some(reason));
        }
        let mut n = node(1);
        n.description.engine = EngineState::Unreachable("no socket".into());
        assert_eq!(
            n.not_ready_reason(),
            Some(NotReadyReason::EngineUnreachable)
        );
        n.spec.availability = Availability::Pause;
        assert_eq!(n.not_ready_reason(), Some(NotReadyReason::Paused));
        n.spec.availability = Availability::Drain;
        assert_eq!(n.not_ready_reason(), Some(NotReadyReason::Draining));
        n.spec.removed = true;
        assert_eq!(n.not_ready_reason(), Some(NotReadyReason::Removed));
    }
}
