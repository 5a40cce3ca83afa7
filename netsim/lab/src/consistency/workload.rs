//! The requests of a round: random operations on few objects, and deliberate races.

use super::Round;
use super::client::{Client, Object, Write};
use super::history::{Key, Kind};
use crate::chaos::locked;
use std::collections::BTreeMap;
use std::sync::Mutex;
use std::thread;
use std::time::Duration;

/// The number of steps after which the clients move to a new group. It bounds the checker's search.
const STEPS_PER_GROUP: u64 = 40;
/// The longest pause between two steps of a client.
const MAX_THINK_TIME_MS: u64 = 150;
const RACE_INTERVAL: Duration = Duration::from_millis(500);

/// The group on which all random clients currently work.
#[derive(Default)]
pub struct SharedGroup {
    group: u64,
    remaining_steps: u64,
}

impl SharedGroup {
    fn take_step(&mut self, round: &Round) -> u64 {
        if self.remaining_steps == 0 {
            self.group = round.new_group();
            self.remaining_steps = STEPS_PER_GROUP;
        }

        self.remaining_steps -= 1;
        self.group
    }
}

/// Sends random operations until the round stops. Every write goes to `node` first, so that a fault
/// of one node does not block all clients.
pub fn run_random_client(mut client: Client<'_>, node: usize, shared: &Mutex<SharedGroup>) {
    let round = client.round;
    let mut known: BTreeMap<Key, Object> = BTreeMap::new();

    while !round.is_stopping() {
        let key = Key {
            group: locked(shared).take_step(round),
            kind: Kind::ALL[client.rng.index(Kind::ALL.len())],
        };

        // Most writes follow a read. The others act on a version that is probably outdated.
        if client.rng.permille(800) {
            refresh(&client, node, key, &mut known);
        }
        let write = random_write(&mut client, key, &known);
        client.write(node, &write);

        // The write must now be visible on every node.
        if client.rng.permille(400) {
            let other = client.any_node();
            refresh(&client, other, key, &mut known);
        }

        let think_time = client.rng.between(0, MAX_THINK_TIME_MS);
        thread::sleep(Duration::from_millis(think_time));
    }
}

fn refresh(client: &Client<'_>, node: usize, key: Key, known: &mut BTreeMap<Key, Object>) {
    match client.read(node, key) {
        Some(object) => known.insert(key, object),
        None => known.remove(&key),
    };
}

/// Chooses a write that would succeed if the client's knowledge were current.
fn random_write(client: &mut Client<'_>, key: Key, known: &BTreeMap<Key, Object>) -> Write {
    let id = client.round.history.next_id();
    match known.get(&key) {
        Some(object) if client.rng.permille(650) => Write::update(id, object),
        Some(object) => Write::remove(id, object),
        None if key.kind == Kind::Service => {
            let uses = [Kind::Secret, Kind::Config].map(|kind| known.get(&Key { kind, ..key }));
            let uses: Vec<&Object> = uses.into_iter().flatten().collect();
            Write::create(id, key, &uses)
        }
        None => Write::create(id, key, &[]),
    }
}

/// Until the round stops, removes a new secret or config through one node while another node
/// creates a service that uses it.
pub fn run_races(mut client: Client<'_>) {
    let round = client.round;

    while !round.is_stopping() {
        thread::sleep(RACE_INTERVAL);

        let kind = [Kind::Secret, Kind::Config][client.rng.index(2)];
        let creating_node = client.any_node();
        let removing_node = client.any_node();
        let Some(object) = client.create_and_read(creating_node, round.new_key(kind)) else {
            continue;
        };

        let service = Key {
            kind: Kind::Service,
            ..object.key
        };
        let creation = Write::create(round.history.next_id(), service, &[&object]);
        let removal = Write::remove(round.history.next_id(), &object);
        let mut rival = Client::new(round, &format!("rival in group {}", service.group));

        thread::scope(|scope| {
            scope.spawn(|| rival.write(removing_node, &removal));
            client.write(creating_node, &creation);
        });
    }
}
