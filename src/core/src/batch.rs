//! The parts of a [`Request::Batch`].

use crate::io::Request;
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

/// The bytes may contain keys, which the parts themselves do not print.
impl fmt::Debug for Batch {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_list().entries(self.parts()).finish()
    }
}
