//! The parts of a [`Request::Batch`].

use crate::state::io::Request;
use peer_model::ids::NodeId;
use peer_model::record::Hlc;
use peer_model::wire::codec;
use serde::{Deserialize, Serialize};
use serde_bytes::ByteBuf;
use std::fmt;

/// Several requests that take effect together.
///
/// The parts stay encoded. A recursive type would let a member overflow the leader's stack with
/// deeply nested batches.
#[derive(Clone, PartialEq, Serialize, Deserialize)]
pub struct Batch(Vec<ByteBuf>);

impl Batch {
    /// Encodes the parts of a batch.
    pub fn new(parts: &[Request]) -> Self {
        Self(parts.iter().map(codec::encode).map(ByteBuf::from).collect())
    }

    /// Decodes the parts, in order. A part that this release cannot read is `None`.
    pub fn parts(&self) -> impl Iterator<Item = Option<Request>> {
        self.0
            .iter()
            .map(|bytes| codec::decode(bytes, bytes.len()).ok())
    }
}

impl Request {
    /// Returns a [`Request::RemoveNode`] that fails unless the node's spec still has this `version`.
    /// An empty update checks the version, because the released encoding of a removal has none.
    pub fn remove_unchanged_node(id: NodeId, version: Hlc, force: bool) -> Self {
        let check = Self::UpdateNode {
            id,
            version: Some(version),
            availability: None,
            labels: None,
            name: None,
            role: None,
        };
        Self::Batch(Batch::new(&[check, Self::RemoveNode { id, force }]))
    }

    /// Returns true if this request, or a part of it, is an operator's removal of `node`.
    pub fn removes_node(&self, node: NodeId) -> bool {
        match self {
            Self::RemoveNode { id, .. } => *id == node,
            Self::Batch(batch) => {
                let mut parts = batch.parts().flatten();
                parts.any(|part| matches!(part, Self::RemoveNode { id, .. } if id == node))
            }
            _ => false,
        }
    }
}

/// The bytes may contain keys, which the parts themselves do not print.
impl fmt::Debug for Batch {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_list().entries(self.parts()).finish()
    }
}
