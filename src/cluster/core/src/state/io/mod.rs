//! Inputs and outputs of the core. The agent and the simulator use the same interface.
//!
//! The module holds only plain types. It re-exports the request errors and the ticket. Its only
//! other import from this crate is the kind of work.
//!
//! `Version.Index` is Docker's version of an object. Here it is the hybrid time of its last write.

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
