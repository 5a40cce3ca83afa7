//! Images of real programs, such as nginx and PostgreSQL, which `scripts/example-images` builds.
//!
//! They are imported into each engine, because a push and a pull would take much longer.

use super::process::sh;
use super::{Lab, SUBNET};
use anyhow::Result;

const SCRIPT: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../../scripts/example-images");

/// The names point to the lab's registry, so that an attempt to pull fails at once.
fn prefix() -> String {
    format!("{SUBNET}.254:{}", super::images::PORT)
}

/// Returns the full name of the image for `program`.
pub fn name(program: &str) -> String {
    format!("{}/{program}:1", prefix())
}

/// Builds the images that are not cached. This downloads packages.
pub fn build(programs: &[&str]) -> Result<()> {
    sh(&format!("'{SCRIPT}' build {}", programs.join(" ")))
}

/// Imports built images into the engines of `nodes`.
pub fn import(lab: &Lab, nodes: &[usize], programs: &[&str]) -> Result<()> {
    for node in nodes {
        let socket = lab.engine_socket(*node);
        lab.sh(&format!(
            "DOCKER_HOST=unix://{} '{SCRIPT}' import {} {}",
            socket.display(),
            prefix(),
            programs.join(" ")
        ))?;
    }
    Ok(())
}
