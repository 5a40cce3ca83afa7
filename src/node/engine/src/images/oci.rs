//! The metadata of an archive in the [OCI image layout], for the containerd image store.
//!
//! Docker's older layout names each layer by a file, and that store needs all of those files. This
//! layout names a layer by its digest, so an archive can omit the layers that the store has.
//!
//! [OCI image layout]: https://github.com/opencontainers/image-spec/blob/main/image-layout.md

use super::ImageError;
use super::tar_stream::ArchiveWriter;
use ring::digest::{self, Digest};
use serde_json::{Value, json};

const MANIFEST_TYPE: &str = "application/vnd.docker.distribution.manifest.v2+json";
const CONFIG_TYPE: &str = "application/vnd.docker.container.image.v1+json";
/// containerd detects the compression of a layer with this type.
const LAYER_TYPE: &str = "application/vnd.docker.image.rootfs.diff.tar";

/// A file as the store addresses it. The digest of a compressed layer is not its diff id.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Blob {
    /// The SHA-256 digest, with its prefix `sha256:`.
    pub digest: String,
    /// The size in bytes.
    pub size: u64,
}

impl Blob {
    pub(crate) fn new(sha256: Digest, size: u64) -> Self {
        Self {
            digest: format!("sha256:{}", hex::encode(sha256)),
            size,
        }
    }

    fn descriptor(&self, media_type: &str) -> Value {
        json!({"mediaType": media_type, "digest": self.digest, "size": self.size})
    }
}

/// The blobs of one image.
#[derive(Debug, Clone)]
pub(crate) struct Manifest {
    pub config: Blob,
    /// The layers, lowest first.
    pub layers: Vec<Blob>,
}

impl Manifest {
    /// Returns the manifest's own blob. The engine uses its digest as the id of the image.
    pub fn blob(&self) -> Blob {
        let content = self.encode();
        Blob::new(
            digest::digest(&digest::SHA256, &content),
            content.len() as u64,
        )
    }

    fn encode(&self) -> Vec<u8> {
        let layers: Vec<Value> = self
            .layers
            .iter()
            .map(|layer| layer.descriptor(LAYER_TYPE))
            .collect();
        let manifest = json!({
            "schemaVersion": 2,
            "mediaType": MANIFEST_TYPE,
            "config": self.config.descriptor(CONFIG_TYPE),
            "layers": layers,
        });

        manifest.to_string().into_bytes()
    }

    /// Ends an archive with this image, which gets this one tag. The store finds the other files by
    /// their content, whatever their names are.
    pub(super) async fn finish_archive(
        &self,
        mut writer: ArchiveWriter,
        tag: &str,
    ) -> Result<(), ImageError> {
        let mut image = self.blob().descriptor(MANIFEST_TYPE);
        image["annotations"] = json!({"io.containerd.image.name": tag});
        let index = json!({"schemaVersion": 2, "manifests": [image]});
        let layout = json!({"imageLayoutVersion": "1.0.0"});

        writer.write_file("image.json", self.encode()).await?;
        writer
            .write_file("index.json", index.to_string().into())
            .await?;
        writer
            .write_file("oci-layout", layout.to_string().into())
            .await?;
        writer.write_end().await
    }
}
