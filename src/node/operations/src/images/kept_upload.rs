//! A small upload that stays in memory until its push ends.
//!
//! The other nodes usually lack the same layers as this one. Passing the upload on spares an export
//! of the whole image, which takes about a second for each 100 MiB. Each receiver verifies it again.

use bytes::Bytes;
use futures_util::{StreamExt, stream};
use peer_engine::images::ImageArchive;

/// The size of the largest upload that is kept.
const MAX_KEPT_BYTES: usize = 16 * 1024 * 1024;
/// The size of the parts in which an upload is passed on.
const PART_BYTES: usize = 64 * 1024;

/// The bytes of an upload, as the client has sent them.
#[derive(Default)]
pub(super) struct KeptUpload {
    omitted_layers: usize,
    /// `None` if the upload is not kept.
    content: Option<Vec<u8>>,
}

impl KeptUpload {
    /// Starts to keep an upload that omits this number of layers at the start of its image.
    pub fn new(omitted_layers: usize) -> Self {
        Self {
            omitted_layers,
            content: Some(Vec::new()),
        }
    }

    /// Appends a part. Discards the whole upload if it becomes too large.
    pub fn append(&mut self, part: &[u8]) {
        match &mut self.content {
            Some(content) if content.len() + part.len() <= MAX_KEPT_BYTES => {
                content.extend_from_slice(part);
            }
            _ => self.content = None,
        }
    }

    /// Returns the upload, if it has exactly the layers that a node with `known_layers` lacks.
    pub fn archive_for(&self, known_layers: usize) -> Option<ImageArchive<'_>> {
        if known_layers != self.omitted_layers {
            return None;
        }

        let parts = self.content.as_ref()?.chunks(PART_BYTES);
        Some(stream::iter(parts.map(Bytes::copy_from_slice).map(Ok)).boxed())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn upload_is_passed_on_only_whole_and_for_same_layers() {
        let mut upload = KeptUpload::new(2);
        upload.append(b"layer");
        assert!(upload.archive_for(2).is_some());
        assert!(upload.archive_for(1).is_none());

        upload.append(&vec![0; MAX_KEPT_BYTES]);
        upload.append(b"manifest");
        assert!(upload.archive_for(2).is_none());
    }
}
