//! Shared harness of the fuzz targets: a core with an in-memory disk, and a framing that splits one
//! input into many events.

extern crate libfuzzer_sys;

use peer_core::Core;
use peer_core::io::{Boot, Effect, Event, FirstBoot, PersistId, Reply, Request, RequestId, Timing};
use peer_crypto::{NodeSecrets, encryption_public_key};
use peer_model::ids::{ClusterId, NodeId};
use peer_model::networks::{NetworkSupport, NodeNetwork};
use peer_model::nodes::Availability;
use peer_model::record::{Key, Value};
use peer_model::time::{MonoTime, Now, WallTime};
use peer_model::trust::{Admission, NodeKeys, PublicKey, Role};
use peer_model::wire::message::{MemberEntry, MemberState};
use peer_model::wire::version::VersionRange;
use peer_routing::{BackendAddress, RouteTable};
use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;
#[cfg(feature = "io")]
use {
    std::sync::LazyLock,
    tokio::runtime::{Builder, Runtime},
};

/// Runs the targets that read from a stream.
#[cfg(feature = "io")]
pub static RUNTIME: LazyLock<Runtime> = LazyLock::new(|| {
    Builder::new_current_thread()
        .enable_all()
        .build()
        .expect("failed to build the runtime")
});

/// An in-memory key-value store that replaces the node's disk.
pub type Disk = BTreeMap<Vec<u8>, Vec<u8>>;

/// A core with an in-memory disk and a simulated clock. It has no container engine.
pub struct Node {
    /// The state machine under test.
    pub core: Core,
    /// Everything that the core has persisted.
    pub disk: Disk,
    /// The simulated monotonic time.
    pub now: MonoTime,
    /// The encoded messages that the core has sent, with their recipients.
    pub sent: Vec<(NodeId, Vec<u8>)>,
    /// The core's replies to API requests.
    pub replies: Vec<Reply>,
}

/// Returns the id of the test node with this number.
pub fn id(number: u64) -> NodeId {
    NodeId::from_u128(u128::from(number))
}

fn addr(number: u64) -> SocketAddr {
    SocketAddr::from(([10, 0, 0, number as u8], 7373))
}

/// Node 3 is a worker. The other test nodes are full nodes.
fn role(number: u64) -> Role {
    if number == 3 {
        Role::Worker
    } else {
        Role::Full
    }
}

/// Returns the record that makes a test node a member.
fn admission(number: u64) -> (Key, Value) {
    let key = [number as u8; 32];
    let admission = Admission {
        node: id(number),
        role: role(number),
        has_changed_role: false,
        keys: NodeKeys {
            signing: PublicKey(key),
            encryption: encryption_public_key(&key),
        },
        hostname: format!("n{number}"),
        admitted_by: id(1),
        token: None,
        source: None,
        admitted: WallTime(0),
    };
    (Key::Admission(id(number)), Value::Admission(admission))
}

/// Returns the boot parameters of a test node. `first` is `None` for a restart.
pub fn boot(number: u64, disk: Disk, first: Option<FirstBoot>) -> Boot {
    Boot {
        cluster: ClusterId::from_u128(7),
        node: id(number),
        role: role(number),
        signing_key: PublicKey([number as u8; 32]),
        secrets: NodeSecrets {
            encryption_key: [number as u8; 32],
            earlier_keys: Vec::new(),
            entropy: [number as u8; 32],
        },
        boot_id: 42 + number,
        machine_boot: None,
        hostname: format!("n{number}"),
        addr: addr(number),
        agent_version: "0".to_owned(),
        protocol: VersionRange::CURRENT,
        timing: Timing::default(),
        network: NetworkSupport::Available(NodeNetwork {
            public_key: [number as u8; 32],
            accepts_ingress: true,
            routes: Vec::new(),
        }),
        durable: disk,
        alloc_record: Arc::new,
        first_boot: first,
    }
}

impl Node {
    /// Starts node 1 as the founder of a new cluster, which has admitted nodes 2 and 3.
    pub fn founder() -> Self {
        Self::first_boot(1, None)
    }

    /// Starts node 2 as a member that has joined through the founder.
    pub fn joined() -> Self {
        let founder = MemberEntry {
            node: id(1),
            addr: addr(1),
            generation: 1,
            incarnation: 0,
            state: MemberState::Alive,
        };
        Self::first_boot(2, Some(vec![founder]))
    }

    /// Starts a node with an empty disk. Without `members`, it founds the cluster.
    fn first_boot(number: u64, members: Option<Vec<MemberEntry>>) -> Self {
        let first = FirstBoot {
            members,
            initial_values: vec![admission(2), admission(3)],
            availability: Availability::Active,
            labels: BTreeMap::new(),
            network_settings: Default::default(),
        };

        // The disk is empty, so it cannot be malformed.
        Self::start(boot(number, Disk::new(), Some(first))).expect("the first boot must succeed")
    }

    /// Boots a node. Returns `None` if the core rejects the disk contents.
    pub fn start(boot: Boot) -> Option<Self> {
        let disk = boot.durable.clone();
        let now = MonoTime(1_000_000);
        let core = Core::boot(boot, clocks_at(now)).ok()?;

        let mut node = Self {
            core,
            disk,
            now,
            sent: Vec::new(),
            replies: Vec::new(),
        };
        node.apply_effects();
        Some(node)
    }

    /// Passes an event to the core and applies the resulting effects.
    pub fn feed(&mut self, event: Event) {
        self.core.handle(event, clocks_at(self.now));
        self.apply_effects();
    }

    /// Submits an API request to the core.
    pub fn request(&mut self, request: Request) {
        self.feed(Event::Request {
            id: RequestId(1),
            options: Default::default(),
            request,
        });
    }

    /// Advances the clock by `time` and wakes the core at each deadline in between.
    pub fn wait(&mut self, time: Duration) {
        let until = self.now + time;

        // Bound the loop so that the run ends even if the deadlines are very close together.
        for _ in 0..1_000 {
            match self.core.deadline() {
                Some(next) if next <= until => self.now = self.now.max(next),
                _ => break,
            }
            self.feed(Event::Wake);
        }

        self.now = until;
        self.feed(Event::Wake);
    }

    /// Applies effects until the core has none left. Every disk write succeeds at once.
    fn apply_effects(&mut self) {
        loop {
            let persisted = self.drain_effects();
            if persisted.is_empty() {
                return;
            }

            // The core holds back further effects until these writes are durable.
            for id in persisted {
                self.core.handle(Event::Persisted(id), clocks_at(self.now));
            }
        }
    }

    /// Applies the effects that are ready, and returns the ids of the disk writes among them.
    fn drain_effects(&mut self) -> Vec<PersistId> {
        let mut persisted = Vec::new();
        while let Some(effect) = self.core.poll_effect() {
            match effect {
                Effect::Persist { id, writes, .. } => {
                    for (key, value) in writes {
                        match value {
                            Some(value) => self.disk.insert(key, value),
                            None => self.disk.remove(&key),
                        };
                    }
                    persisted.push(id);
                }
                Effect::Send { to, bytes, .. } => self.sent.push((to, bytes)),
                Effect::Reply { reply, .. } => self.replies.push(reply),
                Effect::UpdateRoutes { table, .. } => check_routes(&table),
                _ => {}
            }
        }
        persisted
    }
}

/// Panics if `table` has a route that a malicious member could abuse.
///
/// The node has no engine and so no containers. Therefore no route may have a local destination. A
/// remote backend may be reached only through its agent or through the ingress network.
pub fn check_routes(table: &RouteTable) {
    assert!(
        table.local_targets.is_empty() && table.ingress_targets.is_empty(),
        "{table:?}"
    );

    let pools = table.ports.values().chain(table.route_backends.values());
    for backend in pools.flat_map(|backends| backends.iter()) {
        let BackendAddress::Remote { ingress_ip, .. } = backend.address else {
            panic!("unexpected local backend: {backend:?}")
        };

        let is_on_ingress = |ip| {
            table
                .subnets
                .ingress
                .is_some_and(|subnet| subnet.contains(&ip))
        };
        assert!(ingress_ip.is_none_or(is_on_ingress), "{backend:?}");
    }
}

fn clocks_at(mono: MonoTime) -> Now {
    Now {
        mono,
        wall: WallTime(1_700_000_000_000 + mono.0 / 1_000),
    }
}

/// Splits an input into `(tag, body)` frames. Each frame has a tag byte, a little-endian `u16`
/// length and the body. A length beyond the end of the input is truncated.
pub fn frames(mut data: &[u8]) -> impl Iterator<Item = (u8, &[u8])> {
    std::iter::from_fn(move || {
        let [tag, low, high, rest @ ..] = data else {
            return None;
        };

        let length = usize::from(u16::from_le_bytes([*low, *high])).min(rest.len());
        let (body, rest) = rest.split_at(length);
        data = rest;
        Some((*tag, body))
    })
}

/// Appends a frame in the format that [`frames`] reads. Panics if `body` is 64 KiB or longer.
pub fn push_frame(into: &mut Vec<u8>, tag: u8, body: &[u8]) {
    let length = u16::try_from(body.len()).expect("seeds are small");
    into.push(tag);
    into.extend(length.to_le_bytes());
    into.extend(body);
}
