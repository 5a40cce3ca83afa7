//! The mapping from Swarm's nodes to the peer nodes on the same machines.
//!
//! A [revert](crate::migrate) briefly pauses nodes in Swarm, in order to steer each replica to its
//! data.

use peer_api_types::{Availability, Node, NodeRole, NodeState};

/// The node label that holds a machine's role in Swarm, if the two clusters have different roles.
pub const ROLE_LABEL: &str = "swarm-role";
/// The label with which an operator confirms a worker's machine. It holds the Swarm node's id.
pub const SWARM_NODE_LABEL: &str = "swarm-node";
/// Label of a Swarm node that a revert has paused.
pub const PAUSED_LABEL: &str = "com.peer.migration.paused";

/// A machine that is a node of both clusters.
pub struct Machine {
    pub swarm: Node,
    pub peer: Node,
}

impl Machine {
    /// Returns true if both nodes are ready, and the operator lets Swarm's node accept new tasks.
    pub fn is_available(&self) -> bool {
        self.obstacle().is_none()
    }

    /// Returns why the machine is not available, with the next command.
    pub fn obstacle(&self) -> Option<String> {
        let host = self.swarm.hostname();
        if !is_ready(&self.swarm) {
            return Some(format!("{host} is not ready in Swarm: see docker node ls"));
        }

        // A node that a revert has paused was active before.
        let spec = &self.swarm.spec;
        if spec.availability != Availability::Active && !spec.labels.contains_key(PAUSED_LABEL) {
            return Some(format!(
                "{host} is not active in Swarm: run docker node update --availability active {host}"
            ));
        }

        agent_obstacle(&self.peer)
    }
}

/// Returns why one of peer's nodes is not ready, with the next command.
pub fn agent_obstacle(node: &Node) -> Option<String> {
    let host = node.hostname();
    match node.status.state {
        NodeState::Ready => None,
        NodeState::Unknown => Some(format!(
            "peer's agent on {host} cannot reach its Docker Engine: run peer doctor there"
        )),
        _ => Some(format!(
            "peer's agent on {host} is stopped or unreachable: run systemctl start peer there, or \
             peer doctor if it is running"
        )),
    }
}

/// The machines of both clusters.
pub struct NodeMap {
    pub machines: Vec<Machine>,
    /// Swarm's nodes that have no agent.
    pub swarm_only: Vec<Node>,
    /// peer's nodes that are not in the Swarm.
    pub peer_only: Vec<Node>,
}

/// Returns true if the node's cluster can reach it.
pub fn is_ready(node: &Node) -> bool {
    node.status.state == NodeState::Ready
}

/// Returns true if the hostname and the address of `peer` may pair it with `swarm`.
///
/// A worker is not trusted, and it reports its own hostname and address. It could thus claim
/// another machine's labels and tasks. It must therefore have joined from the Swarm node's address,
/// or be confirmed by an operator.
fn may_pair(swarm: &Node, peer: &Node) -> bool {
    if peer.spec.role != NodeRole::Worker {
        return true;
    }
    if let Some(confirmed) = peer.spec.labels.get(SWARM_NODE_LABEL) {
        return *confirmed == swarm.id;
    }

    peer.peer_status
        .as_ref()
        .and_then(|status| status.admission.as_ref())
        .is_some_and(|admission| admission.source == swarm.status.addr)
}

impl NodeMap {
    /// Pairs the nodes by hostname and address, then by hostname, and then by address. A pair must
    /// be the only match for both of its nodes.
    pub fn new(swarm: &[Node], peer: &[Node]) -> Self {
        let mut map = Self {
            machines: Vec::new(),
            swarm_only: swarm.to_vec(),
            peer_only: peer.to_vec(),
        };

        // A machine that has joined a cluster twice also has a node that is down, so the ready
        // nodes are paired first.
        map.pair_eligible(is_ready);
        map.pair_eligible(|_| true);

        map.machines
            .sort_by(|a, b| a.swarm.hostname().cmp(b.swarm.hostname()));
        map
    }

    /// Pairs the unpaired nodes that are eligible, starting with the strongest match.
    fn pair_eligible(&mut self, is_eligible: fn(&Node) -> bool) {
        let are_eligible = |a: &Node, b: &Node| is_eligible(a) && is_eligible(b);
        let same_name = |a: &Node, b: &Node| a.hostname() == b.hostname();
        let same_address = |a: &Node, b: &Node| a.status.addr == b.status.addr;

        self.pair(|a, b| are_eligible(a, b) && same_name(a, b) && same_address(a, b));
        self.pair(|a, b| are_eligible(a, b) && same_name(a, b));
        self.pair(|a, b| are_eligible(a, b) && same_address(a, b));
    }

    /// Pairs the unpaired nodes that match each other and no other unpaired node.
    fn pair(&mut self, matches: impl Fn(&Node, &Node) -> bool) {
        for swarm in self.swarm_only.clone() {
            let candidates: Vec<&Node> = self
                .peer_only
                .iter()
                .filter(|peer| may_pair(&swarm, peer) && matches(&swarm, peer))
                .collect();
            let [peer] = candidates[..] else {
                continue;
            };

            // The match must also be unique in the other direction.
            let swarm_matches = self.swarm_only.iter().filter(|other| matches(other, peer));
            if swarm_matches.count() != 1 {
                continue;
            }

            let peer = peer.clone();
            self.swarm_only.retain(|node| node.id != swarm.id);
            self.peer_only.retain(|node| node.id != peer.id);
            self.machines.push(Machine { swarm, peer });
        }
    }

    /// Returns the machine of a Swarm node.
    pub fn by_swarm_id(&self, id: &str) -> Option<&Machine> {
        self.machines.iter().find(|machine| machine.swarm.id == id)
    }

    /// Returns the machine of a peer node.
    pub fn by_peer_id(&self, id: &str) -> Option<&Machine> {
        self.machines.iter().find(|machine| machine.peer.id == id)
    }

    /// Returns all of Swarm's nodes.
    pub fn swarm_nodes(&self) -> impl Iterator<Item = &Node> {
        self.machines
            .iter()
            .map(|machine| &machine.swarm)
            .chain(&self.swarm_only)
    }

    /// Returns the hostname of a Swarm node, or its id if it was removed.
    pub fn hostname<'a>(&'a self, swarm_id: &'a str) -> &'a str {
        self.swarm_nodes()
            .find(|node| node.id == swarm_id)
            .map_or(swarm_id, Node::hostname)
    }

    /// Returns true if any machine has another role on peer than in Swarm, so that a `node.role`
    /// constraint would select other machines. peer's API reports a full node as a manager.
    pub fn roles_differ(&self) -> bool {
        self.machines
            .iter()
            .any(|machine| machine.swarm.spec.role != machine.peer.spec.role)
    }

    /// Returns a constraint that selects the same machines on peer, or `None` if this one does.
    pub fn rewrite_constraint(&self, constraint: &str) -> Option<String> {
        let operator = if constraint.contains("==") {
            "=="
        } else {
            "!="
        };
        let (key, value) = constraint.split_once(operator)?;
        let key = key.trim();
        let value = value.trim();

        let new_value = match key.to_ascii_lowercase().as_str() {
            "node.id" => self.changed_on_peer(|node| &node.id, value)?,
            "node.hostname" => self.changed_on_peer(Node::hostname, value)?,
            "node.ip" => self.changed_on_peer(|node| &node.status.addr, value)?,
            "node.role" if self.roles_differ() => {
                return Some(format!("node.labels.{ROLE_LABEL}{operator}{value}"));
            }
            _ => return None,
        };
        Some(format!("{key}{operator}{new_value}"))
    }

    /// Finds the machine whose Swarm node has `value` in `field`, and returns that field of its
    /// peer node. Returns `None` if there is no such machine, or if the two values are the same.
    fn changed_on_peer(&self, field: fn(&Node) -> &str, value: &str) -> Option<&str> {
        let machine = self
            .machines
            .iter()
            .find(|machine| field(&machine.swarm).eq_ignore_ascii_case(value))?;

        let new_value = field(&machine.peer);
        if new_value.eq_ignore_ascii_case(value) {
            return None;
        }

        Some(new_value)
    }
}
