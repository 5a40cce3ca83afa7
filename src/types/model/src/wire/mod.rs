//! Messages between nodes, and the codec for the network and the disk.
//!
//! Agents of different releases form one cluster, so existing encodings never change.
//! `docs/internals/formats.md` describes how to extend them.

pub mod codec;
pub mod envelope;
pub mod message;
pub mod old_texts;
pub mod version;
