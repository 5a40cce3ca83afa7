//! The oracle for data: markers stay, and reach no other stack.
//!
//! After each step, every task writes a marker into each of its data paths, and into a directory
//! below. A write may fail. A marker that was written must be visible:
//!
//! - at the same path, to each task of that service, as long as the service has the path;
//! - to each task of that stack that mounts the same source, at any later time.

use super::{Task, Violation};
use crate::generated::Backend;
use crate::generated::files::{DataPath, SUBDIRECTORY, local_marker};
use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;

/// The start of every marker's name.
pub const MARKER_PREFIX: &str = "marker-";

struct Marker {
    name: String,
    stack: String,
    /// The data path that it was written below.
    origin: DataPath,
    /// The directory in the container that it was written to.
    directory: String,
    /// The service that has written it, until that service no longer has the directory.
    service: Option<String>,
}

impl Marker {
    /// Returns the path at which `task` must have this marker because of `data`, if any.
    fn expected_path(&self, task: &Task, data: &DataPath) -> Option<String> {
        let is_writer = self.service.as_ref() == Some(&task.service);
        if is_writer && directories(data).contains(&self.directory) {
            return Some(format!("{}/{}", self.directory, self.name));
        }

        // An image can put its own volume at the directory below.
        let is_at_top = self.directory == self.origin.target;
        let is_same_source = self.stack == task.stack && self.origin.source == data.source;
        (is_at_top && is_same_source).then(|| format!("{}/{}", data.target, self.name))
    }
}

/// The markers that the tasks of a sequence have written.
#[derive(Default)]
pub struct Markers {
    markers: Vec<Marker>,
    last_number: u64,
    /// The number of times that a task had a marker that it must have.
    pub found: u64,
}

impl Markers {
    /// Makes a task write new markers.
    pub fn write(&mut self, task: &Task, backend: &impl Backend) {
        if task.is_stateless() {
            return;
        }

        let mut markers = BTreeMap::new();
        for data in task.data_paths() {
            for directory in directories(&data) {
                self.last_number += 1;
                let marker = Marker {
                    name: format!("{MARKER_PREFIX}{}", self.last_number),
                    stack: task.stack.clone(),
                    origin: data.clone(),
                    directory,
                    service: Some(task.service.clone()),
                };
                markers.insert(format!("{}/{}", marker.directory, marker.name), marker);
            }
        }

        let paths = Vec::from_iter(markers.keys().cloned());
        if paths.is_empty() {
            return;
        }
        for path in backend.create_files(&task.container, &paths) {
            self.markers.extend(markers.remove(&path));
        }
    }

    /// Checks that a task has all markers that it must have. A lost marker is reported once.
    pub fn check_kept(&mut self, task: &Task) -> Vec<Violation> {
        if task.is_stateless() {
            return Vec::new();
        }
        self.release_unused_directories(task);

        let mut violations = Vec::new();
        let mut lost = BTreeSet::new();
        for data in task.data_paths() {
            let local = format!("{}/{}", data.target, local_marker());
            if data.has_local_marker && !task.contents.markers.contains(&local) {
                violations.push(Violation::new(
                    format!("a task lacks the project's files: {}", data.kind),
                    format!("{} has no {local}", task.service),
                ));
            }

            for marker in &self.markers {
                let Some(path) = marker.expected_path(task, &data) else {
                    continue;
                };

                if task.contents.markers.contains(&path) {
                    self.found += 1;
                } else {
                    violations.push(loss(marker, task, &data, &path));
                    lost.insert(marker.name.clone());
                }
            }
        }

        self.markers.retain(|marker| !lost.contains(&marker.name));
        violations
    }

    /// Checks that a task cannot change another stack's markers, unless one of the two stacks is
    /// among the `guests`, which have declared that.
    pub fn check_apart(&self, task: &Task, guests: &[String]) -> Vec<Violation> {
        let mut violations = Vec::new();

        for data in task.data_paths().iter().filter(|data| !data.is_read_only) {
            for marker in &self.markers {
                let is_declared = guests.contains(&task.stack) || guests.contains(&marker.stack);
                if marker.stack == task.stack || is_declared {
                    continue;
                }

                let mut paths = task.contents.markers.iter().map(Path::new);
                if paths.any(|path| path.starts_with(&data.target) && path.ends_with(&marker.name))
                {
                    violations.push(Violation::new(
                        format!("a task can write to another stack's data: {}", data.kind),
                        format!("{} has data of {}", task.service, marker.stack),
                    ));
                }
            }
        }
        violations
    }

    /// Stops expecting markers in the directories that the service of `task` no longer has.
    fn release_unused_directories(&mut self, task: &Task) {
        let used = Vec::from_iter(task.data_paths().iter().flat_map(directories));

        for marker in &mut self.markers {
            let is_writer = marker.service.as_ref() == Some(&task.service);
            if is_writer && !used.contains(&marker.directory) {
                marker.service = None;
            }
        }
    }

    /// Stops expecting markers at the paths of the services that are not among `existing`.
    pub fn release_removed_services(&mut self, existing: &BTreeSet<&String>) {
        for marker in &mut self.markers {
            let service = marker.service.as_ref();
            if service.is_some_and(|service| !existing.contains(service)) {
                marker.service = None;
            }
        }
    }

    /// Forgets the markers of a stack whose data was deleted on request.
    pub fn forget_stack(&mut self, stack: &str) {
        self.markers.retain(|marker| marker.stack != stack);
    }
}

/// Returns the directories of a data path in which a task writes.
fn directories(data: &DataPath) -> [String; 2] {
    [
        data.target.clone(),
        format!("{}/{SUBDIRECTORY}", data.target),
    ]
}

fn loss(marker: &Marker, task: &Task, data: &DataPath, path: &str) -> Violation {
    let summary = if marker.origin.source != data.source {
        "other data is at a path".to_owned()
    } else if marker.directory == marker.origin.target {
        format!("data is lost: {}", data.kind)
    } else {
        "data in a subdirectory is lost".to_owned()
    };

    let detail = format!(
        "{} has {} at {}, and lacks what was written to {} in {}",
        task.service,
        data.source,
        data.target,
        marker.origin.source,
        Path::new(path).parent().unwrap().display(),
    );
    Violation::new(summary, detail)
}
