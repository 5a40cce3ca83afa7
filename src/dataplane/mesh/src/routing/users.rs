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
use ring::digest::{Digest, SHA1_FOR_LEGACY_USE_ONLY, SHA256, digest};
use std::collections::BTreeMap;
use std::hash::{BuildHasher, RandomState};
use std::net::IpAddr;
use std::time::Duration;
use tokio::sync::{Mutex, Semaphore};
use tokio::time::timeout;

static HASHING: Semaphore = Semaphore::const_new(1);

/// The longest value of `Authorization`. The time of some hashes grows with the password.
const MAX_HEADER_BYTES: usize = 1_024;
/// The clients of a secret are spread over this many queues.
const CLIENT_QUEUES: usize = 64;
/// The most requests in one of those queues. Each holds memory that other routes need.
const MAX_QUEUED: usize = 128;
/// How long a request waits for the checks of other passwords.
const MAX_WAIT: Duration = Duration::from_secs(10);

/// The result of a check.
pub enum Verdict {
    /// The password is that of the user with this name.
    Accepted(HeaderValue),
    /// The user or the password is wrong.
    Refused,
    /// Too many other passwords are waiting.
    Busy,
}

struct ClientQueue {
    places: Semaphore,
    turn: Mutex<()>,
}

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

    fn digest(&self) -> Digest {
        digest(&SHA256, self.password.as_bytes())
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
    client_queues: [ClientQueue; CLIENT_QUEUES],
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
            client_queues: std::array::from_fn(|_| ClientQueue {
                places: Semaphore::new(MAX_QUEUED),
                turn: Mutex::new(()),
            }),
            queue_hasher: RandomState::new(),
            queue: Mutex::new(()),
        }
    }

    /// Checks the password that `client` has sent.
    pub async fn check(&self, login: Login, client: IpAddr) -> Verdict {
        if let Some(name) = self.recognize(&login) {
            return Verdict::Accepted(name);
        }

        let index = self.queue_hasher.hash_one(source_of(client)) as usize % CLIENT_QUEUES;
        let queue = &self.client_queues[index];
        let Ok(_place) = queue.places.try_acquire() else {
            return Verdict::Busy;
        };

        match timeout(MAX_WAIT, Box::pin(self.check_hash(login, queue))).await {
            Ok(Some(name)) => Verdict::Accepted(name),
            Ok(None) => Verdict::Refused,
            Err(_) => Verdict::Busy,
        }
    }

    /// Returns the user's name if this is the password that was accepted last.
    fn recognize(&self, login: &Login) -> Option<HeaderValue> {
        let sent = login.digest();
        let user = self.users.get(&login.user)?;
        (*user.accepted.lock() == sent.as_ref()).then(|| user.name.clone())
    }

    /// Returns the user's name if the password matches its hash.
    async fn check_hash(&self, login: Login, queue: &ClientQueue) -> Option<HeaderValue> {
        // A browser sends several requests at once, of which only the first needs the hash.
        let _client_turn = queue.turn.lock().await;
        if let Some(name) = self.recognize(&login) {
            return Some(name);
        }
        let _turn = self.queue.lock().await;

        // An unknown user takes as long, so that the time reveals no name.
        let user = self.users.get(&login.user);
        let hash = user.or_else(|| self.users.values().next())?.hash.clone();
        let sent = login.digest();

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
