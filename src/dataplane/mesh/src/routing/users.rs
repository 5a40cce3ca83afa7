//! The users of a `basic-auth` secret, and the check of their passwords.
//!
//! A hash is slow on purpose, so a password that was accepted once is recognized by a fast digest.
//! Any other waits for its turn three times: among the requests of its client, among the clients of
//! its secret, and among the secrets.
//!
//! # Invariants
//!
//! - At most one thread of the process computes hashes, and it is no thread of the proxy.
//! - A flood of wrong passwords delays another client's first login by one hash for each of the
//!   flood's addresses, and another secret's by one hash.

use super::rates::source_of;
use base64::Engine;
use base64::prelude::BASE64_STANDARD;
use hyper::header::HeaderValue;
use peer_model::https::htpasswd;
use ring::digest::{SHA1_FOR_LEGACY_USE_ONLY, SHA256, digest};
use std::collections::BTreeMap;
use std::hash::{BuildHasher, RandomState};
use std::net::IpAddr;
use tokio::sync::{Mutex, Semaphore};

static HASHING: Semaphore = Semaphore::const_new(1);

/// The longest value of `Authorization`. The time of some hashes grows with the password.
const MAX_HEADER_BYTES: usize = 1_024;
/// The clients of a secret are spread over this many queues.
const CLIENT_QUEUES: usize = 64;

/// A name and a password that a client has sent.
pub struct Login {
    user: String,
    password: String,
}

impl Login {
    /// Parses the value of `Authorization`, if it has the scheme `Basic`.
    pub fn parse(header: &HeaderValue) -> Option<Self> {
        let (scheme, encoded) = header.to_str().ok()?.split_once(' ')?;
        if !scheme.eq_ignore_ascii_case("basic") || header.len() > MAX_HEADER_BYTES {
            return None;
        }

        let text = String::from_utf8(BASE64_STANDARD.decode(encoded.trim()).ok()?).ok()?;
        let (user, password) = text.split_once(':')?;
        Some(Self {
            user: user.to_owned(),
            password: password.to_owned(),
        })
    }
}

struct User {
    name: HeaderValue,
    hash: String,
    /// The digest of the password that was accepted last.
    accepted: parking_lot::Mutex<Vec<u8>>,
}

/// The users of one secret.
pub struct UserList {
    users: BTreeMap<String, User>,
    client_queues: [Mutex<()>; CLIENT_QUEUES],
    queue_hasher: RandomState,
    queue: Mutex<()>,
}

impl UserList {
    /// Reads a file of `htpasswd`. An invalid one has no users.
    pub fn new(content: &[u8]) -> Self {
        let mut users = BTreeMap::new();
        for (name, hash) in htpasswd::parse(content).unwrap_or_default() {
            if let Ok(header) = HeaderValue::from_bytes(name.as_bytes()) {
                let user = User {
                    name: header,
                    hash: hash.to_owned(),
                    accepted: Default::default(),
                };
                users.insert(name.to_owned(), user);
            }
        }

        Self {
            users,
            client_queues: [const { Mutex::const_new(()) }; CLIENT_QUEUES],
            queue_hasher: RandomState::new(),
            queue: Mutex::new(()),
        }
    }

    /// Returns the user's name if the password is right.
    pub async fn check(&self, login: Login, client: IpAddr) -> Option<HeaderValue> {
        let user = self.users.get(&login.user);
        let sent = digest(&SHA256, login.password.as_bytes());
        let recognized = || user.filter(|user| *user.accepted.lock() == sent.as_ref());
        if let Some(user) = recognized() {
            return Some(user.name.clone());
        }

        // A browser sends several requests at once, of which only the first needs the hash.
        let index = self.queue_hasher.hash_one(source_of(client)) as usize % CLIENT_QUEUES;
        let _client_turn = self.client_queues[index].lock().await;
        if let Some(user) = recognized() {
            return Some(user.name.clone());
        }
        let _turn = self.queue.lock().await;

        // An unknown user takes as long, so that the time reveals no name.
        let hash = user.or_else(|| self.users.values().next())?.hash.clone();
        let permit = HASHING.acquire().await.ok()?;
        let hashing = tokio::task::spawn_blocking(move || {
            let _permit = permit;
            verify(&login.password, &hash)
        });

        let is_right = hashing.await.ok()?;
        let user = user.filter(|_| is_right)?;
        *user.accepted.lock() = sent.as_ref().to_vec();
        Some(user.name.clone())
    }
}

fn verify(password: &str, hash: &str) -> bool {
    match hash.strip_prefix("{SHA}") {
        Some(expected) => {
            let sent = digest(&SHA1_FOR_LEGACY_USE_ONLY, password.as_bytes());
            BASE64_STANDARD.encode(sent) == expected
        }
        None => htauth::verify_password(password, hash).unwrap_or(false),
    }
}
