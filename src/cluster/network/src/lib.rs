//! The decisions of the cluster network: addresses, each node's network table, and DNS answers.
//!
//! Every network has one subnet, which is the same on all nodes. On each node, an ordinary Docker
//! bridge represents the network. The node's router, which `peer-netd` manages, is connected to
//! each of these bridges. It forwards packets to other nodes through a tunnel, balances virtual
//! IPs, and serves DNS.
//!
//! - [`allocator`] runs on the leader. It allocates subnets, virtual IPs, blocks and task
//!   addresses.
//! - [`builder`] runs on every node. It derives the node's [`NetworkTable`] from the records.
//! - [`table`] is the interface to the router: the table, its [`Change`]s and the router's events.
//! - [`dns`] answers a container's query from the table.
//!
//! # Invariants
//!
//! - No address belongs to two live tasks once the leader has seen both.
//! - A virtual IP and a service's DNS names never lead to a stopping task.
//! - While a service has a ready task, they lead its clients only to ready tasks, and to the tasks
//!   of its initial start that wait for their ports. The service's own tasks also find its starting
//!   tasks.
//! - A virtual IP leads to a task that waits for its health check only for the services of the same
//!   stack and image.
//! - A canary task whose share is 0 % is not a backend of a virtual IP, and is not listed under its
//!   service's names.
//! - A container resolves only the names of its own networks.
//!
//! # Terms
//!
//! The glossary in `ARCHITECTURE.md` defines the common terms. This crate adds these:
//!
//! - A **virtual IP** is a service's stable address on one network. Its **backends** are the task
//!   addresses over which it is balanced.
//! - A **block** is a small part of a subnet that one node may use without the leader. A
//!   **standalone container** is one that is not a task, and gets its address from a block of an
//!   attachable network.
//! - The **tunnel** is the WireGuard or VXLAN link between routers, and a **peer** is another node
//!   that may use it.
//! - A task is **live** if its desired state is `Ready` or `Running`. It is **finished** once it
//!   has ended and will not run again.
//! - A node's **liveness** is the failure detector's view of it: alive, suspect, away or down, from
//!   best to worst.
//! - During a canary release, the **canary** tasks run a new revision beside the **stable** ones. A
//!   **split** gives them a fixed share of the connections.

pub mod allocator;
pub mod builder;
pub mod dns;
pub mod table;
#[cfg(test)]
mod testing;
#[cfg(test)]
mod tests;

pub use table::{Change, NetworkEvent, NetworkTable};
