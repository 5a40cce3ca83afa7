//! Checks that an instance has the loaded data at the paths that the labels name.

use super::LoadError;
use crate::backups::container::{Inspected, TaskContainer};
use crate::engine_proxy::body;
use peer_model::spec::DumpedVolume;
use std::path::Path;

/// The size of a tar archive that has only its top directory.
const EMPTY_ARCHIVE_BYTES: usize = 3 * 512;

/// Returns the engine's name of the instance's volume at `path`.
pub(super) fn volume_at(path: &str, inspected: &Inspected) -> Result<String, LoadError> {
    let mut points = inspected.mounts.iter();
    let point = points.find(|point| Path::new(&point.destination) == Path::new(path));

    let name = point.and_then(|point| point.name.clone());
    name.ok_or_else(|| LoadError::NoVolume(path.to_owned()))
}

/// Fails unless one of the `volumes` has a file.
pub(super) async fn check_not_empty(
    container: &TaskContainer,
    volumes: &[DumpedVolume],
) -> Result<(), LoadError> {
    for volume in volumes {
        let archive = container.archive(&volume.path).await?;

        // The read fails if the archive is longer than an empty one. A broken archive also passes
        // this check, but fails again when it is copied.
        let has_files = body::read(archive, EMPTY_ARCHIVE_BYTES).await.is_err();
        if has_files {
            return Ok(());
        }
    }

    let paths = Vec::from_iter(volumes.iter().map(|volume| volume.path.as_str()));
    Err(LoadError::Empty(paths.join(" and ")))
}
