//! Inputs and outputs of the core. The agent and the simulator (the *drivers*) use the same
//! interface.
//!
//! The module holds only plain types. It re-exports the request errors and the ticket. Its only
//! other import from this crate is the kind of work.
//!
//! # Terms
//!
//! - A *generation* is one run of the agent.
//! - A node's *role* is *full* or *worker*. Every full node accepts commands and may become the
//!   leader. A worker only runs tasks. To *demote* a node is to make it a worker. Its *admission*
//!   is the record that makes it a member, and holds its role.
//! - The *cluster key* encrypts (*seals*) the secrets and private keys in records. Only full nodes
//!   have it.
//! - An operator *issues* a join token with a lifetime. A *standing* token is the one that Docker's
//!   API shows, which does not expire.
//! - A volume's *binding* is the record that names the node with its data. A *hold* on the binding
//!   keeps the volume's tasks stopped while the data is copied.
//! - The *data plane* of the published ports is the routing mesh, which applies the *route table*.
//!   The *router* connects the cluster networks, and applies the *network table*.
//! - To *deregister* a task is to remove it from those tables on every node. It then *drains*: it
//!   finishes its open connections before it is stopped.
//! - A *command* is a request that changes the cluster. The leader decides it, and it takes effect
//!   once it is *committed*: a majority of the voters has it in the command log. A *barrier* waits
//!   until this node has applied everything that was committed before.
//! - `Version.Index` is Docker's version of an object. Here it is the hybrid time of its last
//!   write.
//!
//! The [crate's documentation](crate#terms) defines the other terms.

mod batch;
mod boot;
mod effect;
mod event;
mod request;

pub use crate::state::request_error::{
    AdmissionError, CanaryError, DeletionError, EdgeError, QueueError, RepositoryError,
    RequestError, RunError, StackError, StandbyError,
};
pub use crate::state::ticket::{Fingerprint, InvalidTicket, Ticket};

pub use boot::{Boot, FirstBoot, Timing};
pub use effect::{DiscardReason, Effect, Notice};
pub use event::{Event, RequestId, RequestOptions};
pub use request::{
    BarrierKind, Candidate, ContainerAccess, Reply, Request, RunSignal, VolumeChange, WriteReceipt,
};

pub use batch::Batch;
pub use peer_api_types::{ErrorCode, ResourceKind, Warning, WarningCode};
pub use peer_model::ids::PersistId;
pub use peer_network::NetworkEvent;
pub use peer_routing::MeshEvent;
pub use peer_store::RecordAllocator;
