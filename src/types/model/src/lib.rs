//! Data types shared by all other crates: services, tasks, nodes, rollouts, engine operations, and
//! the keys and values of the replicated records.
//!
//! This crate contains only data and its validation. It has no scheduling or replication logic.
//!
//! - What an operator declares for a service: [`spec`].
//! - The records of each feature: [`services`], [`tasks`], [`jobs`], [`canary`], [`nodes`],
//!   [`networks`], [`https`], [`volumes`], [`backups`], [`cluster_backup`], [`images`],
//!   [`secrets`], [`alerts`] and [`trust`].
//! - Records that all features share: [`audit`], [`problem`] and [`voter_set`].
//! - How they are stored and sent: [`record`], [`command_log`] and [`wire`].
//! - The interface to the container engine: [`engine`].
//! - Basic types: [`ids`], [`ticket`], [`time`], [`backoff`], [`units`], [`words`] and [`limits`].
//! - The removal of secrets from quoted output: [`masking`].
//! - Support for the simulator: [`invariants`], [`injected_bugs`] and [`probes`].
//!
//! # Terms
//!
//! - A **record** is one replicated key and value. A **tombstone** marks its key as deleted.
//!   [`record`] describes how versions are ordered, and defines **ordered key** and **log**.
//! - The **agent** is the process on each node. Its **executor** runs the node's tasks on the
//!   **engine**, which is Docker. A **generation** is one run of an agent, unless a key or a token
//!   is named.
//! - An **operator** is any client of the API. The **founder** is the node that created the
//!   cluster.
//! - A **full node** has all rights. A **worker** may only run tasks. A node's **admission** is the
//!   record that makes it a member.
//! - The **leader** is the full node that holds the **lease**, which a majority of the **voters**
//!   grants. It assigns tasks and decides the requests of operators. Its **term** is the ballot that
//!   elected it. A decision is **committed** once a majority of the voters has it in the **command
//!   log**.
//! - A **revision** is one immutable version of a service's spec. A **rollout** replaces the tasks
//!   with those of another revision.
//! - A **canary release** is the first part of a rollout, in which the new revision runs in
//!   additional slots and receives a share of the traffic. The **stable** revision is the one that
//!   it would replace.
//! - A **slot** is one replica's position in a service. A **task** fills one slot on one node. Each
//!   restart on that node is a new **attempt** of the same task.
//! - A **provisional task** is one that a node started for itself while there was no leader.
//! - An **at-most-once** task runs only while it has a time-limited **run permit** from the leader.
//! - A volume's **binding** is the record that names the node with its data. A **hold** on it keeps
//!   the volume's tasks stopped while the data is copied.
//! - A **sealed** value is encrypted with its own **data key**, which is derived from the **cluster
//!   key**. Only full nodes have the cluster key.
//! - The **routing mesh** makes a published port reachable on every node. To **deregister** a task
//!   is to remove it from the routes of every node. It then **drains**: it finishes its open
//!   connections.
//! - A **route** sends the HTTP requests for a host and a path to a service. The **edge** serves
//!   the routes: it consists of every node's listeners on the HTTP port and the HTTPS port.
//! - A **cluster network** spans all nodes. A node's **router** is the network namespace that
//!   connects its bridges to other nodes. The **ingress network** is the built-in one that carries
//!   published ports.

pub mod alerts;
pub mod audit;
pub mod backoff;
pub mod backups;
pub mod canary;
pub mod cluster_backup;
pub mod command_log;
pub mod deletion;
pub mod engine;
pub mod https;
pub mod ids;
pub mod images;
pub mod injected_bugs;
pub mod invariants;
pub mod jobs;
pub mod limits;
pub mod masking;
pub mod networks;
pub mod nodes;
pub mod probes;
pub mod problem;
pub mod record;
pub mod secrets;
pub mod services;
pub mod spec;
pub mod stacks;
pub mod tasks;
pub mod ticket;
pub mod time;
pub mod trust;
pub mod units;
pub mod volumes;
pub mod voter_set;
pub mod wire;
pub mod words;
