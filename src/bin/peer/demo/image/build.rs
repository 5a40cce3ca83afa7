//! The archive with the greeter's images, in the format of `docker load`.
//!
//! One layer holds the binary and its libraries. The image configurations share it, one per
//! variant.

use super::{LABEL, LABEL_VALUE, architecture, image_name};
use crate::demo::archive::append_file;
use crate::demo::greeter::{Greeter, PORT};
use crate::demo::self_bundle::SelfBundle;
use serde_json::{Value, json};

/// An unprivileged user and group. The greeter needs no privileges.
const USER: &str = "65534:65534";

/// An archive in the format of `docker load`.
pub(super) struct Archive {
    pub(super) bytes: Vec<u8>,
    /// The name and id of each image.
    pub(super) images: Vec<(String, String)>,
}

/// Builds the archive with the images of all variants.
pub(super) fn build_archive(bundle: &SelfBundle) -> anyhow::Result<Archive> {
    let layer = bundle.layer()?;
    let digest = sha256(&layer);

    let mut tar = tar::Builder::new(Vec::new());
    append_file(&mut tar, "layer.tar", &layer)?;
    drop(layer);

    let mut manifest = Vec::new();
    let mut images = Vec::new();
    for greeter in Greeter::ALL {
        let config = image_config(bundle, greeter, &digest).to_string();
        let id = sha256(config.as_bytes());
        let config_file = format!("{id}.json");
        append_file(&mut tar, &config_file, config.as_bytes())?;

        let name = image_name(greeter);
        manifest.push(json!({"Config": config_file, "RepoTags": [name], "Layers": ["layer.tar"]}));
        images.push((name, format!("sha256:{id}")));
    }

    let manifest = Value::from(manifest).to_string();
    append_file(&mut tar, "manifest.json", manifest.as_bytes())?;

    Ok(Archive {
        bytes: tar.into_inner()?,
        images,
    })
}

/// Returns the image configuration of one variant. `layer` is the digest of the shared layer.
pub(super) fn image_config(bundle: &SelfBundle, greeter: Greeter, layer: &str) -> Value {
    const EPOCH: &str = "1970-01-01T00:00:00Z";

    let mut entrypoint = bundle.command();
    entrypoint.extend(["greeter".to_owned(), greeter.tag()]);

    let mut container_config = json!({
        "Entrypoint": entrypoint,
        "User": USER,
        "ExposedPorts": {format!("{PORT}/tcp"): {}},
        "Labels": {LABEL: LABEL_VALUE},
    });

    if greeter == Greeter::Sick {
        let mut test = vec!["CMD".to_owned()];
        test.extend(entrypoint);
        test.push("--check".to_owned());
        container_config["Healthcheck"] =
            json!({"Test": test, "Interval": 1_000_000_000, "Retries": 3});
    }

    json!({
        "architecture": architecture(),
        "os": "linux",
        "created": EPOCH,
        "config": container_config,
        "rootfs": {"type": "layers", "diff_ids": [format!("sha256:{layer}")]},
        "history": [{"created": EPOCH, "created_by": "peer demo"}],
    })
}

fn sha256(bytes: &[u8]) -> String {
    hex::encode(ring::digest::digest(&ring::digest::SHA256, bytes))
}
