//! *Misplaced* labels: service labels that are set on a container or a volume, without an effect.

use super::resemblance::Resemblance;
use super::{CONTAINER_LABELS, SERVICE_LABELS, VOLUME_LABELS};
use crate::spec::json_cursor::quoted;
use crate::spec::{Mount, ServiceSpec, SpecError, backups};

impl ServiceSpec {
    /// Fails for a misplaced label, unless the `old` spec has it too.
    pub(super) fn check_label_places(&self, old: Option<&Self>) -> Result<(), SpecError> {
        let known = old.map(Self::find_misplaced).unwrap_or_default();
        let mut misplaced = self.find_misplaced().into_iter();
        let Some(new) = misplaced.find(|label| !known.contains(label)) else {
            return Ok(());
        };

        let reason = format!(
            "{} has no effect as a {} label: move it to deploy.labels, or set it with --label",
            quoted(new.key),
            new.place.noun()
        );
        Err(SpecError::new(new.place.field(), reason))
    }

    /// Returns the labels that have an effect only as service labels. A label that the service has
    /// too is not misplaced.
    fn find_misplaced(&self) -> Vec<MisplacedLabel<'_>> {
        let container = &self.task.container;
        let mut labels = Vec::new();

        for key in container.labels.keys() {
            if is_service_label(key, &CONTAINER_LABELS) {
                let place = Place::Container;
                labels.push(MisplacedLabel { key, place });
            }
        }

        for key in container.mounts.iter().flat_map(volume_label_keys) {
            if is_service_label(key, &VOLUME_LABELS) {
                let place = Place::Volume;
                labels.push(MisplacedLabel { key, place });
            }
        }

        labels.retain(|label| !self.labels.contains_key(label.key));
        labels
    }

    /// Returns true if the service has no backup policy, because all of its labels are misplaced.
    pub fn has_misplaced_backup_policy(&self) -> bool {
        let is_of_policy =
            |label: &MisplacedLabel<'_>| label.key.starts_with(backups::LABEL_PREFIX);
        self.backup.is_none() && self.find_misplaced().iter().any(is_of_policy)
    }

    /// Describes the labels that have an effect only as service labels, if there are any.
    pub fn misplaced_labels(&self) -> Option<String> {
        let misplaced = self.find_misplaced();
        let (first, others) = misplaced.split_first()?;

        let key = quoted(first.key);
        Some(match others.len() {
            0 => format!("{key} has no effect as a {} label", first.place.noun()),
            count => format!("{key} and {count} more have an effect only as service labels"),
        })
    }
}

/// A service label in another list of labels.
#[derive(PartialEq, Eq)]
struct MisplacedLabel<'a> {
    key: &'a str,
    place: Place,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Place {
    Container,
    Volume,
}

impl Place {
    fn noun(self) -> &'static str {
        match self {
            Self::Container => "container",
            Self::Volume => "volume",
        }
    }

    fn field(self) -> &'static str {
        match self {
            Self::Container => "TaskTemplate.ContainerSpec.Labels",
            Self::Volume => "TaskTemplate.ContainerSpec.Mounts",
        }
    }
}

fn volume_label_keys(mount: &Mount) -> impl Iterator<Item = &String> {
    let options = mount.options.get("VolumeOptions");
    let labels = options.and_then(|options| options.get("Labels")?.as_object());
    labels.into_iter().flat_map(|labels| labels.keys())
}

/// Returns true if `key` is, or was meant to be, one of a service's labels other than `exceptions`.
fn is_service_label(key: &str, exceptions: &[&str]) -> bool {
    Resemblance::nearest(key, &SERVICE_LABELS)
        .is_some_and(|nearest| nearest.is_close() && !exceptions.contains(&nearest.label))
}
