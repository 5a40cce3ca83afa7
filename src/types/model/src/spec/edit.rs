//! Edits of a spec's JSON text: setting single fields and replacing references.
//!
//! The result is in canonical form. Text that has no canonical form is returned unchanged, although
//! `parse` never accepts such text.

use super::CanonicalSpec;
use super::canonical::items_mut;
use crate::ids::{ObjectId, PublicId};
use crate::secrets::ObjectKind;
use serde_json::{Value, json};
use std::collections::BTreeSet;

/// Sets the number of replicas. The service must be in replicated mode.
pub fn with_replicas(spec_json: &str, replicas: u64) -> String {
    edit(spec_json, |spec| {
        spec["Mode"]["Replicated"]["Replicas"] = json!(replicas)
    })
}

/// Sets the image.
pub fn with_image(spec_json: &str, image: &str) -> String {
    edit(spec_json, |spec| {
        spec["TaskTemplate"]["ContainerSpec"]["Image"] = json!(image)
    })
}

/// Sets the counter whose change replaces all tasks.
pub fn with_force_update(spec_json: &str, count: u64) -> String {
    edit(spec_json, |spec| {
        spec["TaskTemplate"]["ForceUpdate"] = json!(count)
    })
}

/// Replaces every reference to one of the secrets or configs in `old` with a reference to `new`,
/// given as id and name. The path, owner and permissions of each file do not change.
pub fn with_replaced_file_refs(
    spec_json: &str,
    kind: ObjectKind,
    old: &BTreeSet<ObjectId>,
    new: (PublicId, &str),
) -> String {
    let (list, id_key, name_key) = match kind {
        ObjectKind::Config => (
            "/TaskTemplate/ContainerSpec/Configs",
            "ConfigID",
            "ConfigName",
        ),
        _ => (
            "/TaskTemplate/ContainerSpec/Secrets",
            "SecretID",
            "SecretName",
        ),
    };
    let (new_id, new_name) = new;

    edit(spec_json, |spec| {
        for entry in items_mut(spec, list) {
            let id: Option<ObjectId> = entry[id_key].as_str().and_then(|id| id.parse().ok());
            if id.is_some_and(|id| old.contains(&id)) {
                entry[id_key] = json!(new_id.to_string());
                entry[name_key] = json!(new_name);
            }
        }
    })
}

/// Applies `change` to the canonical form of a spec.
pub(super) fn edit(spec_json: &str, change: impl FnOnce(&mut Value)) -> String {
    let Ok(mut spec) = CanonicalSpec::parse(spec_json) else {
        return spec_json.to_owned();
    };

    change(&mut spec.0);
    spec.to_string()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::spec::{Mode, parse};

    #[test]
    fn edits_ignore_case_and_create_missing_objects() {
        let text = r#"{"name":"a","tasktemplate":{"containerspec":{"image":"x"}}}"#;
        let spec = parse(&with_replicas(&with_image(text, "y"), 3)).unwrap();
        assert_eq!(
            (spec.task.container.image.as_str(), spec.mode),
            ("y", Mode::Replicated(3))
        );
    }

    #[test]
    fn edits_keep_other_fields() {
        let rich = include_str!("testdata/create-rich.json");
        let mut expected = CanonicalSpec::parse(rich).unwrap();
        expected.0["TaskTemplate"]["ContainerSpec"]["Image"] = json!("y");
        assert_eq!(with_image(rich, "y"), expected.to_string());
        assert_eq!(with_image("nonsense", "y"), "nonsense");
    }
}
