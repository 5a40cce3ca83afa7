//! The paths of an instance's volumes, and the checks that the loaded data is at those paths.

use super::LoadError;
use crate::backups::command::TaskCommand;
use crate::backups::command_error::CommandError;
use crate::backups::container::{Inspected, TaskContainer};
use crate::engine_proxy::body;
use peer_core::view::TaskView;
use peer_model::spec::DumpedVolume;
use std::collections::BTreeMap;
use std::path::Path;

/// The size of a tar archive that has only its top directory.
const EMPTY_ARCHIVE_BYTES: usize = 3 * 512;

/// Returns the paths of the container's volumes that only the image declares.
pub(super) fn image_volumes<'a>(inspected: &'a Inspected, task: &TaskView) -> Vec<&'a str> {
    let mut paths = Vec::new();
    for point in &inspected.mounts {
        let mut declared = task
            .spec
            .iter()
            .flat_map(|spec| &spec.task.container.mounts);
        let is_declared =
            declared.any(|mount| Path::new(&mount.target) == Path::new(&point.destination));

        if point.kind == "volume" && !is_declared {
            paths.push(point.destination.as_str());
        }
    }
    paths
}

/// Returns the path of `volume` in the instance. If it has no path, it is the only one of the
/// volumes `of_image`, which the image declares.
pub(super) fn volume_path(
    volume: &DumpedVolume,
    inspected: &Inspected,
    of_image: &[&str],
) -> Result<String, LoadError> {
    let mut points = inspected.mounts.iter();
    match (&volume.path, of_image) {
        (None, [only]) => Ok((*only).to_owned()),
        (None, _) => Err(LoadError::NoVolume("a single path of its image".to_owned())),
        (Some(path), _) if points.any(|point| Path::new(&point.destination) == Path::new(path)) => {
            Ok(path.clone())
        }
        (Some(path), _) => Err(LoadError::NoVolume(path.clone())),
    }
}

/// Detects a volume at the wrong path, beside which the image's own volume has the data.
pub(super) async fn check_has_most_data(
    container: &TaskContainer,
    path: &str,
    of_image: &[&str],
) -> Result<(), LoadError> {
    for other in of_image.iter().filter(|other| **other != path) {
        if kibibytes(container, other).await? > kibibytes(container, path).await? {
            return Err(LoadError::DataElsewhere {
                expected: path.to_owned(),
                found: (*other).to_owned(),
            });
        }
    }
    Ok(())
}

/// Returns the size of a directory without the volumes below it, or 0 if the image cannot measure.
async fn kibibytes(container: &TaskContainer, path: &str) -> Result<u64, CommandError> {
    // `du -x` would count them too, because all volumes are on one file system.
    let inspected = container.inspect().await?;
    let mut size = du(container, path).await?;

    for point in &inspected.mounts {
        let below = Path::new(&point.destination);
        if below.starts_with(path) && below != Path::new(path) {
            size = size.saturating_sub(du(container, &point.destination).await?);
        }
    }
    Ok(size)
}

async fn du(container: &TaskContainer, path: &str) -> Result<u64, CommandError> {
    let quoted = path.replace('\'', r"'\''");
    let script = format!("du -sk '{quoted}' 2>/dev/null || true");

    let output = TaskCommand::output(container, &script).await?;
    let number = output.split_whitespace().next().unwrap_or_default();
    Ok(number.parse().unwrap_or(0))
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
