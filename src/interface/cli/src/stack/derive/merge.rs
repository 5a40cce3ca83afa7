//! The three-way merge of one service's spec.
//!
//! A deploy loads a spec from the Compose files and then edits it: it *pins* the image to a digest,
//! and replaces the mounts of local paths. When the stack's variables change, this merge keeps
//! those edits, because they cannot be repeated without the project's folder.

use crate::stack::folder::mounts_of;
use peer_api_types::{Mount, MountType, ServiceSpec};
use peer_model::spec::PRE_START_LABEL;
use serde_json::{Map, Value, json};
use std::collections::BTreeSet;

/// A change that only a deploy from the project's folder can make.
#[derive(Debug, Clone, Copy, thiserror::Error)]
pub enum Conflict {
    #[error("an image that is built")]
    BuiltImage,
    #[error("a mounted path")]
    Path,
    #[error("a secret or config that comes from a file")]
    File,
    #[error("a value that the deploy has replaced")]
    ReplacedValue,
}

/// The three specs of a service. `base` and `stored` are empty if the service is new.
pub struct SpecVersions<'a> {
    /// The spec from the files, with the variables of the stored release.
    pub base: &'a ServiceSpec,
    /// The spec from the same files, with the changed variables.
    pub new: &'a ServiceSpec,
    /// The spec that the last deploy has stored: `base` with that deploy's edits.
    pub stored: &'a ServiceSpec,
    /// True if the files build the image of `new`.
    pub is_built: bool,
    /// True if a bind mount may stand for a path of the project.
    pub has_local_paths: bool,
}

impl SpecVersions<'_> {
    pub fn changes_image(&self) -> bool {
        self.base.image() != self.new.image()
    }

    pub fn changes_mounts(&self) -> bool {
        mounts_of(self.base) != mounts_of(self.new)
    }

    /// Returns `stored` with the changes from `base` to `new`. A changed image is not pinned.
    pub fn merge(&self) -> Result<ServiceSpec, Conflict> {
        if self.base == self.new {
            return Ok(self.stored.clone());
        }

        let mut base = self.base.clone();
        let mut stored = self.stored.clone();
        if self.changes_image() {
            if self.is_built {
                return Err(Conflict::BuiltImage);
            }
            remove_pin(&mut stored, self.base);
        }

        // Mounts must be matched by target, because the deploy has replaced or removed some. Put
        // the result of `merge_mounts` into `stored`, and copy the mounts of `new` into `base`. The
        // JSON merge below then finds no change in the mounts, and keeps those of `stored`.
        if self.changes_mounts() {
            base.container_mut().mounts = self.new.container().and_then(|it| it.mounts.clone());
            stored.container_mut().mounts = Some(self.merge_mounts()?);
        }

        let merged = merge(&json!(base), &json!(self.new), &json!(stored))?;
        serde_json::from_value(merged).map_err(|_| Conflict::ReplacedValue)
    }

    fn merge_mounts(&self) -> Result<Vec<Mount>, Conflict> {
        let mut merged = Vec::new();

        for mount in mounts_of(self.new) {
            let has_same_target = |other: &&Mount| other.target == mount.target;
            let base = mounts_of(self.base).iter().find(has_same_target);
            let stored = mounts_of(self.stored).iter().find(has_same_target);

            if base == Some(mount) {
                // The mount is unchanged. `stored` is `None` if the deploy has removed it.
                merged.extend(stored.cloned());
                continue;
            }

            let is_bind = mount.kind.clone().unwrap_or_default() == MountType::Bind;
            if is_bind && self.has_local_paths {
                return Err(Conflict::Path);
            }
            // The deploy has replaced or removed this mount, which cannot be repeated here.
            if base != stored {
                return Err(Conflict::Path);
            }
            merged.push(mount.clone());
        }
        Ok(merged)
    }
}

/// Gives `stored` the image of `base`, without a digest and without the platforms of that digest.
fn remove_pin(stored: &mut ServiceSpec, base: &ServiceSpec) {
    if let Some(container) = base.container() {
        stored.container_mut().image.clone_from(&container.image);
    }
    if let Some(placement) = &mut stored.task_mut().placement {
        placement.platforms = None;
    }
}

/// Applies the change from `base` to `new` to the value `stored`. If the variables and the deploy
/// have both changed it, the merge continues item by item or field by field. Fails if both have
/// changed the same value differently. Null stands for an absent field.
fn merge(base: &Value, new: &Value, stored: &Value) -> Result<Value, Conflict> {
    if base == new || new == stored {
        return Ok(stored.clone());
    }
    if base == stored {
        return Ok(new.clone());
    }

    if let (Value::Array(base), Value::Array(new), Value::Array(stored)) = (base, new, stored)
        && base.len() == new.len()
        && base.len() == stored.len()
    {
        let items = base.iter().zip(new).zip(stored);
        let merged = items.map(|((base, new), stored)| merge(base, new, stored));
        return merged.collect();
    }

    let all = [base, new, stored];
    if !all.iter().all(|value| value.is_object() || value.is_null()) {
        return Err(Conflict::ReplacedValue);
    }

    let objects = all.into_iter().filter_map(Value::as_object);
    let mut merged = Map::new();
    for key in BTreeSet::from_iter(objects.flat_map(Map::keys)) {
        let merge_field = if key == PRE_START_LABEL {
            merge_steps
        } else {
            merge
        };

        let value = merge_field(&base[key], &new[key], &stored[key])?;
        if !value.is_null() {
            merged.insert(key.clone(), value);
        }
    }
    Ok(Value::Object(merged))
}

/// Merges the label with the pre-start steps. It has JSON, in which a deploy pins built images.
fn merge_steps(base: &Value, new: &Value, stored: &Value) -> Result<Value, Conflict> {
    if let Ok(merged) = merge(base, new, stored) {
        return Ok(merged);
    }

    let parse = |label: &Value| {
        let text = label.as_str().unwrap_or_default();
        serde_json::from_str::<Value>(text).map_err(|_| Conflict::ReplacedValue)
    };
    let merged = merge(&parse(base)?, &parse(new)?, &parse(stored)?)?;
    Ok(Value::String(merged.to_string()))
}
