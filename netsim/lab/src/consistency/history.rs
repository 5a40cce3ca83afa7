//! The history of a round: every operation, with its outcome and its times.

use crate::chaos::locked;
use std::fmt;
use std::sync::Mutex;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

/// Identifies an operation. A write stores its id in a label, so a read shows which write it saw.
pub type OperationId = u64;

/// The type of an object.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Kind {
    Service,
    Secret,
    Config,
}

impl Kind {
    pub const ALL: [Self; 3] = [Self::Service, Self::Secret, Self::Config];

    /// Returns the API path of the objects of this type.
    pub fn path(self) -> &'static str {
        match self {
            Self::Service => "/services",
            Self::Secret => "/secrets",
            Self::Config => "/configs",
        }
    }
}

/// The name of an object. A group has one name of each kind, and its service may use its secret
/// and its config. Groups are independent of each other.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct Key {
    pub group: u64,
    pub kind: Kind,
}

impl Key {
    /// Returns the object's name in the API.
    pub fn name(self) -> String {
        format!("group-{}", self.group)
    }
}

impl fmt::Display for Key {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}/{}", self.kind.path(), self.name())
    }
}

/// One version of an object.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub struct Version {
    /// Distinguishes the objects that had the same name one after the other.
    pub created_by: OperationId,
    /// The creation or the latest update.
    pub written_by: OperationId,
}

/// The secret and the config that a service uses, each identified by its creation.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Hash)]
pub struct References {
    pub secret: Option<OperationId>,
    pub config: Option<OperationId>,
}

/// A request.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Action {
    Create(References),
    /// Replaces exactly this version.
    Update(Version),
    /// Removes any version of one object.
    Remove {
        created_by: OperationId,
    },
    Read,
    /// A read of the state on which all nodes agree at the end.
    FinalRead,
}

/// What the reply to a request claims.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Outcome {
    /// The write took effect, once.
    Applied,
    /// The write never takes effect, because of the state of the objects.
    Refused(Refusal),
    /// The request has no effect and shows no state, as without a quorum.
    Failed,
    /// The write may take effect at any later time, at most once.
    Unknown,
    /// The read returned the current version, or `None` if no object has the name.
    Current(Option<Version>),
    /// The read returned a version that was current at some earlier time.
    Stale(Option<Version>),
}

/// The state that made a write fail.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Refusal {
    AlreadyExists,
    /// The object is missing. For a creation, one of its references is missing.
    NotFound,
    OutOfSequence,
    InUse,
}

/// A request with all its retries, and its outcome.
#[derive(Debug, Clone)]
pub struct Operation {
    pub id: OperationId,
    pub key: Key,
    pub action: Action,
    pub outcome: Outcome,
    /// A time before the first attempt was sent.
    pub called: Duration,
    /// A time after the last attempt ended.
    pub returned: Duration,
    /// The node and the response of each attempt. The checker does not use them.
    pub attempts: Vec<String>,
}

impl fmt::Display for Operation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            f,
            "#{} {:.4}-{:.4} s {} {:?} -> {:?} [{}]",
            self.id,
            self.called.as_secs_f64(),
            self.returned.as_secs_f64(),
            self.key,
            self.action,
            self.outcome,
            self.attempts.join("; ")
        )
    }
}

/// Collects the operations of all clients, and the faults.
pub struct History {
    started_at: Instant,
    next_id: AtomicU64,
    operations: Mutex<Vec<Operation>>,
    events: Mutex<Vec<String>>,
}

impl History {
    /// Creates an empty history whose times are relative to now.
    pub fn start() -> Self {
        Self {
            started_at: Instant::now(),
            next_id: AtomicU64::new(1),
            operations: Mutex::default(),
            events: Mutex::default(),
        }
    }

    /// Returns the time since the start.
    pub fn now(&self) -> Duration {
        self.started_at.elapsed()
    }

    /// Returns an unused id.
    pub fn next_id(&self) -> OperationId {
        self.next_id.fetch_add(1, Ordering::Relaxed)
    }

    /// Adds an operation that has ended.
    pub fn record(&self, operation: Operation) {
        locked(&self.operations).push(operation);
    }

    /// Prints and records a fault or a change of membership.
    pub fn log(&self, event: &str) {
        let line = format!("{:>7.3} s  {event}", self.now().as_secs_f64());
        println!("{line}");
        locked(&self.events).push(line);
    }

    /// Returns the operations, ordered by group and then by the time of the call.
    pub fn operations(&self) -> Vec<Operation> {
        let mut operations = locked(&self.operations).clone();
        operations.sort_by_key(|operation| (operation.key.group, operation.called));
        operations
    }

    /// Renders the events and the operations, one per line.
    pub fn render(&self) -> String {
        let mut lines = locked(&self.events).clone();
        lines.extend(self.operations().iter().map(Operation::to_string));
        lines.join("\n") + "\n"
    }
}
