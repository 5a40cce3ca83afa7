//! A cluster of several cores, whose network and disks have no delays.

use super::work::WorkChecker;
use super::*;
use crate::state::io::Candidate;
use peer_model::https::{AcmeJob, CertificateTable};
use peer_model::record::{Hlc, Record, Stamp};
use peer_model::trust::{NodeKeys, PublicKey, Role};
use peer_model::wire::message::MemberEntry;
use std::collections::VecDeque;
use std::net::SocketAddr;

pub const SEC: Duration = Duration::from_secs(1);

/// The interval at which the cores' deadlines are checked.
const TICK: Duration = Duration::from_millis(20);
/// How long [`Cluster::run_until`] waits.
const TIMEOUT: Duration = Duration::from_secs(60);

/// Returns true for a message from the first node to the second one that the network loses.
pub type Loss = fn(usize, usize, &Message) -> bool;

/// Returns the id of the node with this index.
pub fn id(index: usize) -> NodeId {
    NodeId::from_u128(index as u128 + 1)
}

fn index(node: NodeId) -> usize {
    node.as_u128() as usize - 1
}

fn addr(index: usize) -> SocketAddr {
    ([10, 0, 0, index as u8 + 1], 7373).into()
}

/// Returns the secrets of the node with this index.
pub fn secrets(index: usize) -> peer_crypto::NodeSecrets {
    peer_crypto::NodeSecrets {
        encryption_key: [index as u8 + 1; 32],
        earlier_keys: Vec::new(),
        entropy: [index as u8 + 101; 32],
    }
}

/// The cores and their drivers. Nodes are named by their index.
pub struct Cluster {
    pub cores: Vec<Core>,
    machines: Vec<Machine>,
    pub mono: MonoTime,
    /// The nodes that are not running.
    pub stopped: BTreeSet<usize>,
    /// Pairs of sender and recipient whose messages are lost.
    pub cut: Vec<(usize, usize)>,
    /// Selects further messages that are lost.
    pub loss: Option<Loss>,
    /// The nodes whose disk writes fail.
    pub full_disks: BTreeSet<usize>,
    request_count: u64,
    replies: BTreeMap<RequestId, Reply>,
    pub warnings: Vec<String>,
    /// The operations that the nodes have requested from their engines.
    pub engine_ops: Vec<(usize, OpId, EngineOp)>,
    /// The latest certificate table of each node.
    pub certificates: BTreeMap<usize, Arc<CertificateTable>>,
    /// The jobs that each node's issuer should run.
    pub acme_jobs: BTreeMap<usize, Vec<AcmeJob>>,
    work: WorkChecker,
}

/// The state of a node outside its core.
struct Machine {
    role: Role,
    disk: BTreeMap<Vec<u8>, Vec<u8>>,
    /// How often the machine has booted again.
    reboots: u32,
    /// How far the node's clocks are behind.
    clock_lag: Duration,
    /// The nodes that the transport refuses, each with its removal record.
    bans: BTreeMap<NodeId, Vec<u8>>,
}

impl Cluster {
    /// Forms a cluster. The first node founds it, admits all others, and is the leader.
    pub fn new(roles: &[Role]) -> Self {
        Self::founded_with(roles, Vec::new(), MonoTime(1_000_000))
    }

    /// Like [`Cluster::new`], at the time `mono`, and with the plaintext records of a backup.
    pub fn founded_with(roles: &[Role], values: Vec<(Key, Value)>, mono: MonoTime) -> Self {
        let mut cluster = Self {
            cores: Vec::new(),
            machines: Vec::new(),
            mono,
            stopped: BTreeSet::new(),
            cut: Vec::new(),
            loss: None,
            full_disks: BTreeSet::new(),
            request_count: 0,
            replies: BTreeMap::new(),
            warnings: Vec::new(),
            engine_ops: Vec::new(),
            certificates: BTreeMap::new(),
            acme_jobs: BTreeMap::new(),
            work: WorkChecker::default(),
        };

        cluster.add_machine(Role::Full, None, values);
        for role in &roles[1..] {
            cluster.join(*role);
        }

        cluster.run(15 * SEC);
        assert_eq!(cluster.leader(), Some(0));
        assert!(cluster.has_converged());
        cluster
    }

    /// Admits a new node through the first one, and starts it.
    pub fn join(&mut self, role: Role) {
        let new = self.cores.len();
        let token = peer_crypto::TokenSecret([new as u8; 16]);
        let issue = Request::CreateToken {
            secret: token,
            role,
            lifetime: 60 * SEC,
            max_uses: None,
        };
        self.request(0, issue).unwrap();

        let candidate = Candidate {
            node: id(new),
            keys: NodeKeys {
                signing: PublicKey([1; 32]),
                encryption: peer_crypto::encryption_public_key(&secrets(new).encryption_key),
            },
            token: token.public_key(self.cores[0].cluster.id),
            hostname: format!("node{new}"),
            source: addr(new).ip(),
            protocol: VersionRange::CURRENT,
            availability: Availability::Active,
            labels: BTreeMap::new(),
        };
        self.request(0, Request::Admit(Box::new(candidate)))
            .unwrap();

        let members = self.cores[0].query().member_table();
        self.add_machine(role, Some(members), Vec::new());
    }

    /// Starts a node for the first time. Without `members`, it founds the cluster.
    fn add_machine(
        &mut self,
        role: Role,
        members: Option<Vec<MemberEntry>>,
        initial_values: Vec<(Key, Value)>,
    ) {
        let new = self.cores.len();
        self.machines.push(Machine {
            role,
            disk: BTreeMap::new(),
            reboots: 0,
            clock_lag: Duration::ZERO,
            bans: BTreeMap::new(),
        });

        let first_boot = FirstBoot {
            members,
            initial_values,
            ..SingleNode::boot_config().first_boot.unwrap()
        };
        let boot = Boot {
            first_boot: Some(first_boot),
            ..self.boot_config(new)
        };
        self.cores.push(Core::boot(boot, self.now()).unwrap());
        self.connect_engine(new);
    }

    /// Starts a node's agent again, from its disk.
    pub fn restart(&mut self, i: usize) {
        self.cores[i] = Core::boot(self.boot_config(i), self.now_on(i)).unwrap();
        self.stopped.remove(&i);
        self.acme_jobs.remove(&i);
        for kind in WorkKind::ALL {
            self.work.allow_change(i, kind);
        }
        self.connect_engine(i);
    }

    /// Like [`Cluster::restart`], in a new boot of the node's machine.
    pub fn reboot(&mut self, i: usize) {
        self.machines[i].reboots += 1;
        self.restart(i);
    }

    fn connect_engine(&mut self, i: usize) {
        let event = EngineEvent::Reachable(EngineInfo::default());
        self.handle(i, Event::Engine(event));
    }

    /// Returns the configuration with which a node would restart.
    pub fn boot_config(&self, i: usize) -> Boot {
        let boot_id = self.mono.0 * 1_000 + 8 * i as u64;
        let network = NodeNetwork {
            public_key: [i as u8; 32],
            accepts_ingress: true,
            routes: Vec::new(),
        };

        // Every generation needs its own randomness, or it would repeat the ids of its commands.
        let mut secrets = secrets(i);
        secrets.entropy[..8].copy_from_slice(&boot_id.to_le_bytes());

        Boot {
            node: id(i),
            role: self.machines[i].role,
            secrets,
            boot_id,
            machine_boot: Some(self.machines[i].reboots.to_string()),
            hostname: format!("node{i}"),
            addr: addr(i),
            network: NetworkSupport::Available(network),
            durable: self.machines[i].disk.clone(),
            first_boot: None,
            ..SingleNode::boot_config()
        }
    }

    /// Returns the time on the nodes that were never paused.
    pub fn now(&self) -> Now {
        time_at(self.mono)
    }

    fn now_on(&self, i: usize) -> Now {
        let lag = self.machines[i].clock_lag.as_micros() as u64;
        time_at(MonoTime(self.mono.0 - lag))
    }

    /// Resumes a node that was stopped at `since`, with clocks that have not advanced.
    pub fn resume_with_stopped_clocks(&mut self, i: usize, since: MonoTime) {
        self.machines[i].clock_lag += self.mono.since(since);
        self.stopped.remove(&i);
    }

    /// Returns true if any value on the disk of node `i` contains `text`.
    pub fn disk_contains(&self, i: usize, text: &str) -> bool {
        let mut values = self.machines[i].disk.values();
        values.any(|bytes| {
            bytes
                .windows(text.len())
                .any(|window| window == text.as_bytes())
        })
    }

    /// Cuts all links between `group` and the other nodes.
    pub fn isolate(&mut self, group: &[usize]) {
        for inside in group {
            for outside in (0..self.cores.len()).filter(|i| !group.contains(i)) {
                self.cut.extend([(*inside, outside), (outside, *inside)]);
            }
        }
    }

    /// Handles an event and all events that follow from it.
    pub fn handle(&mut self, i: usize, event: Event) {
        self.handle_all(VecDeque::from([(i, event)]));
    }

    fn handle_all(&mut self, mut queue: VecDeque<(usize, Event)>) {
        for _ in 0..1_000_000 {
            let Some((i, event)) = queue.pop_front() else {
                return;
            };

            let now = self.now_on(i);
            self.cores[i].handle(event, now);
            while let Some(effect) = self.cores[i].poll_effect() {
                queue.extend(self.carry_out(i, effect));
            }
        }
        panic!("the nodes exchange messages without end");
    }

    /// Carries out an effect of node `i`. Returns the event that it causes, and that event's node.
    fn carry_out(&mut self, i: usize, effect: Effect) -> Option<(usize, Event)> {
        match effect {
            Effect::Persist { id, .. } if self.full_disks.contains(&i) => {
                let reason = "no space left".to_owned();
                return Some((i, Event::PersistFailed { id, reason }));
            }
            Effect::Persist { id, writes, .. } => {
                write_to_disk(&mut self.machines[i].disk, writes);
                return Some((i, Event::Persisted(id)));
            }
            Effect::Send { to, bytes, .. } => return self.transmit(i, index(to), bytes),
            Effect::Ban(bans) => self.machines[i].bans.extend(bans),
            Effect::Engine { op, operation } => self.engine_ops.push((i, op, operation)),
            Effect::UpdateCertificates(table) => {
                self.certificates.insert(i, table);
            }
            Effect::WorkChanged(kind) => {
                self.work.allow_change(i, kind);
                if kind == WorkKind::Certificates {
                    self.acme_jobs.insert(i, self.cores[i].query().acme_jobs());
                }
            }
            Effect::Reply { id, reply } => {
                let earlier = self.replies.insert(id, reply);
                assert_eq!(earlier, None, "a request got two replies");
            }
            Effect::Notice(Notice::Warning(text)) => self.warnings.push(text),
            Effect::Stopped => {
                self.stopped.insert(i);
            }
            _ => {}
        }
        None
    }

    /// Returns the event that a message causes, and that event's node.
    fn transmit(&self, from: usize, to: usize, bytes: Vec<u8>) -> Option<(usize, Event)> {
        let machine = self.machines.get(to)?;
        if self.stopped.contains(&to) || self.cut.contains(&(from, to)) {
            return None;
        }

        assert!(bytes.len() <= limits::MAX_MESSAGE_BYTES);
        if let Some(is_lost) = self.loss
            && is_lost(from, to, &codec::decode(&bytes, bytes.len()).unwrap())
        {
            return None;
        }

        if let Some(record) = machine.bans.get(&id(from)) {
            let refusal = Event::RemovalRecord {
                from: id(to),
                bytes: record.clone(),
            };
            return Some((from, refusal));
        }

        let from = id(from);
        Some((to, Event::Message { from, bytes }))
    }

    /// Delivers a message that the core of `from` did not send.
    pub fn send(&mut self, from: usize, to: usize, message: &Message) {
        let from = id(from);
        let bytes = codec::encode(message);
        self.handle(to, Event::Message { from, bytes });
    }

    pub fn running(&self) -> Vec<usize> {
        (0..self.cores.len())
            .filter(|i| !self.stopped.contains(i))
            .collect()
    }

    pub fn run(&mut self, duration: Duration) {
        let end = self.mono + duration;
        while self.mono < end {
            self.tick();
        }
    }

    #[track_caller]
    pub fn run_until(&mut self, condition: impl Fn(&Self) -> bool) {
        let end = self.mono + TIMEOUT;
        while !condition(self) {
            assert!(self.mono < end, "timed out:\n{}", self.describe());
            self.tick();
        }
    }

    fn tick(&mut self) {
        self.mono = self.mono + TICK;
        for i in self.running() {
            let now = self.now_on(i).mono;
            if self.cores[i].deadline().is_some_and(|at| at <= now) {
                self.handle(i, Event::Wake);
                self.work.check(i, &self.cores[i]);
            }
        }
        self.check_lease_holders();
    }

    /// Checks that at most one node of each epoch holds the lease by a correct clock, and that it
    /// is a full node.
    fn check_lease_holders(&self) {
        let mut epochs = BTreeSet::new();
        for i in self.running() {
            let cluster = &self.cores[i].cluster;
            if cluster.lease.held_term(self.mono).is_some() {
                let is_only_holder = epochs.insert(cluster.lease.voter_set().id.epoch);
                assert!(is_only_holder && !cluster.is_worker(id(i)), "node {i}");
            }
        }
    }

    /// Returns each running node's view of the election and of the log.
    fn describe(&self) -> String {
        let mut text = String::new();
        for i in self.running() {
            let cluster = &self.cores[i].cluster;
            let leader = cluster.leader(self.now_on(i).mono);
            text += &format!(
                "node {i}: leader {:?}, voters {:?}, applied {}, last {}\n",
                leader.map(|(node, term)| (index(node), term.round)),
                self.voters_on(i),
                cluster.log.applied().index,
                cluster.log.last().index,
            );
        }
        text
    }

    /// Passes a request to node `i`, and waits for the reply.
    #[track_caller]
    pub fn request(&mut self, i: usize, request: Request) -> Reply {
        self.request_with(i, request, RequestOptions::default())
    }

    #[track_caller]
    pub fn request_with(&mut self, i: usize, request: Request, options: RequestOptions) -> Reply {
        let id = self.start(i, request, options);
        self.await_reply(id)
    }

    /// Passes a request to node `i`, without waiting for the reply.
    pub fn start(&mut self, i: usize, request: Request, options: RequestOptions) -> RequestId {
        let id = self.next_request_id();
        let event = Event::Request {
            id,
            request,
            options,
        };
        self.handle(i, event);
        id
    }

    /// Passes requests to their nodes before any message is delivered, and waits for the replies.
    #[track_caller]
    pub fn race<const N: usize>(&mut self, requests: [(usize, Request); N]) -> [Reply; N] {
        let mut queue = VecDeque::new();
        let mut ids = Vec::new();
        for (i, request) in requests {
            let id = self.next_request_id();
            queue.push_back((i, request_event(id.0, request)));
            ids.push(id);
        }

        self.handle_all(queue);
        std::array::from_fn(|n| self.await_reply(ids[n]))
    }

    fn next_request_id(&mut self) -> RequestId {
        self.request_count += 1;
        RequestId(self.request_count)
    }

    pub fn has_reply(&self, id: RequestId) -> bool {
        self.replies.contains_key(&id)
    }

    #[track_caller]
    pub fn await_reply(&mut self, id: RequestId) -> Reply {
        self.run_until(|cluster| cluster.has_reply(id));
        self.replies[&id].clone()
    }

    #[track_caller]
    pub fn set_role(&mut self, through: usize, node: usize, role: Role) -> Reply {
        let request = Request::UpdateNode {
            id: id(node),
            version: None,
            availability: None,
            labels: None,
            name: None,
            role: Some(role),
        };
        self.request(through, request)
    }

    pub fn store(&self, i: usize) -> &peer_store::Store {
        &self.cores[i].cluster.store
    }

    /// Returns the names of the services that node `i` has, sorted.
    pub fn service_names(&self, i: usize) -> Vec<&str> {
        let services = self.store(i).services();
        let mut names: Vec<&str> = services.map(|service| service.name.as_str()).collect();
        names.sort_unstable();
        names
    }

    pub fn leader(&self) -> Option<usize> {
        self.running()
            .into_iter()
            .find(|i| self.cores[*i].inspect().is_active_leader(self.mono))
    }

    /// Returns the leader's voter set.
    #[track_caller]
    pub fn voters(&self) -> Vec<usize> {
        let Some(leader) = self.leader() else {
            panic!("no leader:\n{}", self.describe());
        };
        self.voters_on(leader)
    }

    pub fn voters_on(&self, i: usize) -> Vec<usize> {
        let voters = &self.cores[i].cluster.lease.voter_set().voters;
        voters.iter().copied().map(index).collect()
    }

    /// Returns true if all running members have the same records.
    pub fn has_converged(&self) -> bool {
        let mut members = self.running();
        members.retain(|i| !self.cores[*i].query().is_removed(id(*i)));

        members.windows(2).all(|pair| {
            let a = self.store(pair[0]);
            let b = self.store(pair[1]);
            a.records().eq(b.records()) && a.version_vector() == b.version_vector()
        })
    }

    /// Returns the first record of another log of `author`, with a timestamp that wins.
    pub fn forge(&self, author: usize, generation: u32, key: Key, value: Option<Value>) -> Record {
        let author = id(author);
        let stamp = Stamp {
            term: Term::ZERO,
            hlc: Hlc::new(WallTime(self.now().wall.0 + 500), 0),
            author,
        };
        Record {
            key,
            value,
            extension: None,
            stamp,
            seq: LogId { author, generation }.seq(1),
        }
    }
}
