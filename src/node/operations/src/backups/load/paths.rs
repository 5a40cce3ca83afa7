//! Checks that an instance has the loaded data at the paths that the labels name.

use super::LoadError;
use crate::backups::container::{Inspected, TaskContainer};
use crate::engine_proxy::body;
use std::collections::BTreeMap;
use std::path::Path;

/// The size of a tar archive that has only its top directory.
const EMPTY_ARCHIVE_BYTES: usize = 3 * 512;

/// Fails unless the instance has a mount at `path`.
pub(super) fn check_is_mounted(path: &str, inspected: &Inspected) -> Result<(), LoadError> {
    let mut points = inspected.mounts.iter();
    if !points.any(|point| Path::new(&point.destination) == Path::new(path)) {
        return Err(LoadError::NoVolume(path.to_owned()));
    }
    Ok(())
}

/// Fails unless one of the directories has a file.
pub(super) async fn check_not_empty(
    container: &TaskContainer,
    paths: &BTreeMap<String, String>,
) -> Result<(), LoadError> {
    for path in paths.values() {
        let archive = container.archive(path).await?;

        // The read fails if the archive is longer than an empty one. A broken archive also passes
        // this check, but fails again when it is copied.
        let has_files = body::read(archive, EMPTY_ARCHIVE_BYTES).await.is_err();
        if has_files {
            return Ok(());
        }
    }

    let paths = Vec::from_iter(paths.values().map(String::as_str));
    Err(LoadError::Empty(paths.join(" and ")))
}
