//! Tests of grants and rotations among three cores, whose messages arrive at once.

use super::*;
use crate::cluster::ClusterKeys;
use peer_crypto::{NodeSecrets, SealError, encryption_public_key};
use peer_model::sealed::Sealed;
use peer_model::trust::{Admission, NodeKeys, PublicKey, Role};

struct Cluster {
    cores: BTreeMap<NodeId, Core>,
    /// The nodes that neither send nor receive.
    isolated: BTreeSet<NodeId>,
    mono: MonoTime,
}

fn id(number: u8) -> NodeId {
    NodeId::from_u128(number.into())
}

fn secrets(node: NodeId) -> NodeSecrets {
    let number = node.as_u128() as u8;
    NodeSecrets {
        encryption_key: [number; 32],
        entropy: [number + 100; 32],
    }
}

fn admission(node: NodeId, role: Role) -> (Key, Value) {
    let keys = NodeKeys {
        signing: PublicKey([0; 32]),
        encryption: encryption_public_key(&secrets(node).encryption_key),
    };
    let hostname = node.to_string();
    let admitted = WallTime(0);
    let admission = Admission {
        node,
        role,
        keys,
        hostname,
        admitted_by: ME,
        token: None,
        source: None,
        admitted,
    };
    (Key::Admission(node), Value::Admission(admission))
}

impl Cluster {
    /// Forms a cluster of three voters, led by node 1.
    fn new() -> Self {
        let mut cluster = Self {
            cores: BTreeMap::new(),
            isolated: BTreeSet::new(),
            mono: MonoTime(1_000_000),
        };
        for number in 1..=3 {
            let node = id(number);
            let addr = format!("10.0.0.{number}:7373").parse().unwrap();
            let mut boot = Boot {
                node,
                addr,
                boot_id: number.into(),
                secrets: secrets(node),
                ..SingleNode::boot_config()
            };
            let first_boot = boot.first_boot.as_mut().unwrap();
            match cluster.cores.get(&ME) {
                Some(founder) => first_boot.members = Some(founder.query().member_table()),
                None => {
                    first_boot.initial_values = [2, 3]
                        .map(|number| admission(id(number), Role::Full))
                        .into()
                }
            }
            cluster
                .cores
                .insert(node, Core::boot(boot, cluster.now()).unwrap());
        }
        cluster.run_until(|cluster| {
            cluster.agrees(1) && cluster.all(|core| core.query().cluster().voters.len() == 3)
        });
        cluster
    }

    fn now(&self) -> Now {
        Now {
            mono: self.mono,
            wall: WallTime(self.mono.0 / 1_000),
        }
    }

    fn core(&mut self, number: u8) -> &mut Core {
        self.cores.get_mut(&id(number)).unwrap()
    }

    /// Returns true if every node that is not isolated satisfies `condition`.
    fn all(&self, condition: impl Fn(&Core) -> bool) -> bool {
        self.cores
            .iter()
            .all(|(node, core)| self.isolated.contains(node) || condition(core))
    }

    /// Returns true if the connected nodes can seal, with one key of at least this generation.
    fn agrees(&self, generation: u64) -> bool {
        let connected = self
            .cores
            .iter()
            .filter(|(node, _)| !self.isolated.contains(node));
        let secrets: BTreeSet<_> = connected
            .map(|(_, core)| core.query().keyring().derive(b"").ok())
            .collect();
        secrets.len() == 1
            && self.all(|core| {
                core.cluster.check_can_seal().is_ok() && core.query().key_generation() >= generation
            })
    }

    fn request(&mut self, number: u8, request: Request) {
        let now = self.now();
        self.core(number).handle(
            Event::Request {
                id: RequestId(now.mono.0),
                actor: None,
                request,
            },
            now,
        );
    }

    fn step(&mut self) {
        self.mono = self.mono + Duration::from_millis(50);
        let now = self.now();
        let mut events: std::collections::VecDeque<_> =
            self.cores.keys().map(|node| (*node, Event::Wake)).collect();
        while let Some((from, event)) = events.pop_front() {
            let core = self.cores.get_mut(&from).unwrap();
            core.handle(event, now);
            while let Some(effect) = core.poll_effect() {
                match effect {
                    Effect::Persist { id, .. } => events.push_back((from, Event::Persisted(id))),
                    Effect::Send { to, bytes, .. }
                        if !self.isolated.contains(&from) && !self.isolated.contains(&to) =>
                    {
                        events.push_back((to, Event::Message { from, bytes }));
                    }
                    _ => {}
                }
            }
        }
    }

    #[track_caller]
    fn run_until(&mut self, condition: impl Fn(&Self) -> bool) {
        for _ in 0..2_400 {
            if condition(self) {
                return;
            }
            self.step();
        }
        let state = |core: &Core| {
            (
                core.query().keyring(),
                core.query().key_generation(),
                core.query().cluster().leader,
            )
        };
        panic!(
            "timed out: {:?}",
            self.cores.values().map(state).collect::<Vec<_>>()
        );
    }

    fn seal(&mut self, number: u8) -> Sealed {
        self.core(number).cluster.seal(b"test", b"value").unwrap()
    }

    /// Removes a node's grant and its keys, as if it had joined while no node could grant them.
    fn forget_keys(&mut self, number: u8) {
        let now = self.now();
        let cluster = &mut self.core(number).cluster;
        let grants = cluster
            .store
            .key_grants()
            .filter(|(_, node)| *node == id(number));
        let deletions: Vec<_> = grants
            .map(|(key, node)| (Key::KeyGrant(key, node), None))
            .collect();
        assert_eq!(deletions.len(), 1);
        cluster.store.write(deletions, Term::ZERO, now);
        cluster.keys = ClusterKeys::new(id(number), &secrets(id(number)));
    }
}

fn opens(core: &Core, sealed: &Sealed) -> bool {
    core.query().keyring().open(b"test", sealed).is_ok()
}

#[test]
fn removal_blocks_sealing_until_a_key_is_current_that_the_removed_node_lacks() {
    let mut cluster = Cluster::new();
    let old = cluster.seal(3);
    cluster.isolated.insert(id(3));
    cluster.request(
        2,
        Request::RemoveNode {
            id: id(3),
            force: true,
        },
    );
    assert_eq!(
        cluster.core(2).cluster.seal(b"test", b""),
        Err(RequestError::KeyRotationDue)
    );
    cluster.run_until(|cluster| cluster.agrees(2));
    let new = cluster.seal(2);
    assert!(cluster.all(|core| opens(core, &old) && opens(core, &new)));
    let store = &cluster.cores[&ME].cluster.store;
    assert_eq!(
        (store.cluster_keys().count(), store.key_grants().count()),
        (1, 0)
    );
    let mut keys = ClusterKeys::new(id(3), &secrets(id(3)));
    keys.refresh(store, Role::Full);
    assert_eq!(keys.keyring().open(b"test", &new), Err(SealError::NoKey));
}

#[test]
fn demoted_node_drops_its_keys_and_gets_all_keys_when_promoted() {
    let mut cluster = Cluster::new();
    let old = cluster.seal(3);
    let set_role = |cluster: &mut Cluster, role| {
        let (key, value) = admission(id(3), role);
        let now = cluster.now();
        cluster
            .core(1)
            .cluster
            .store
            .propose(vec![(key, Some(value))], now);
    };
    set_role(&mut cluster, Role::Worker);
    cluster.run_until(|cluster| cluster.all(|core| core.query().key_generation() == 2));
    assert_eq!(cluster.core(3).query().keyring().ids(), BTreeSet::new());
    set_role(&mut cluster, Role::Full);
    cluster.run_until(|cluster| cluster.agrees(2));
    assert!(opens(cluster.core(3), &old));
}

#[test]
fn new_key_is_not_current_without_a_majority_and_survives_its_leader() {
    let mut cluster = Cluster::new();
    let old = cluster.seal(1);
    cluster.isolated.insert(ME);
    cluster.request(1, Request::RotateClusterKey);
    cluster.run_until(|cluster| cluster.cores[&ME].cluster.store.cluster_keys().count() == 2);
    cluster.request(2, Request::RotateClusterKey);
    cluster.run_until(|cluster| cluster.agrees(2));
    assert_eq!(cluster.core(1).query().key_generation(), 1);
    let new = cluster.seal(2);
    cluster.isolated.clear();
    cluster.run_until(|cluster| {
        cluster.agrees(3) && cluster.all(|core| core.cluster.store.cluster_keys().count() == 1)
    });
    assert!(cluster.all(|core| opens(core, &old) && opens(core, &new)));
}

#[test]
fn leader_without_key_obtains_it_from_another_node() {
    let mut cluster = Cluster::new();
    cluster.isolated.insert(ME);
    cluster.run_until(|cluster| !cluster.all(|core| !core.leader.is_ready()));
    let leader = if cluster.core(2).leader.is_ready() {
        2
    } else {
        3
    };
    cluster.forget_keys(leader);
    cluster.run_until(|cluster| cluster.agrees(1));
    assert_eq!(cluster.core(leader).query().key_generation(), 1);
}

#[test]
fn recovered_node_without_key_creates_a_new_one_and_keeps_the_old_record() {
    let mut cluster = Cluster::new();
    let old = cluster.seal(1);
    cluster.isolated.extend([id(1), id(2)]);
    cluster.forget_keys(3);
    cluster.run_until(|cluster| cluster.all(|core| !core.query().cluster().has_quorum));
    cluster.request(3, Request::Recover);
    cluster.run_until(|cluster| cluster.all(|core| core.leader.is_ready()));
    cluster.request(
        3,
        Request::RemoveNode {
            id: ME,
            force: true,
        },
    );
    cluster.run_until(|cluster| cluster.agrees(2));
    let new = cluster.seal(3);
    assert!(!opens(cluster.core(3), &old));
    cluster.isolated.remove(&id(2));
    cluster.run_until(|cluster| cluster.all(|core| opens(core, &old) && opens(core, &new)));
}
