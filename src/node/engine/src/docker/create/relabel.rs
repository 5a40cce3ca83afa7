//! Compose's mount options `z` and `Z`, which give a host path an SELinux label for containers.
//!
//! A Swarm spec has no field for them, so they are container labels: `peer.relabel:TARGET=z`. The
//! engine accepts them only in its older syntax for mounts.

use crate::docker::files::is_selinux_enabled;
use bollard::models::{ContainerCreateBody, Mount, MountType};
use peer_model::spec::RELABEL_PREFIX;
use std::collections::HashMap;

/// Makes the engine label the sources of the bind mounts that request it. Call it last, because
/// those mounts leave the list that other code checks and changes.
pub(in crate::docker) fn request_labels(body: &mut ContainerCreateBody) {
    if is_selinux_enabled() {
        move_to_binds(body);
    }
}

fn move_to_binds(body: &mut ContainerCreateBody) {
    let (Some(labels), Some(config)) = (&body.labels, &mut body.host_config) else {
        return;
    };

    for mount in config.mounts.take().unwrap_or_default() {
        match bind(&mount, labels) {
            Some(bind) => config.binds.get_or_insert_default().push(bind),
            None => config.mounts.get_or_insert_default().push(mount),
        }
    }
}

/// Returns `mount` in the older syntax, if it requests a label and that syntax can express it.
fn bind(mount: &Mount, labels: &HashMap<String, String>) -> Option<String> {
    if mount.typ != Some(MountType::BIND) {
        return None;
    }

    let source = mount.source.as_deref()?;
    let target = mount.target.as_deref()?;
    let label = labels.get(&format!("{RELABEL_PREFIX}{target}"))?;
    if !matches!(label.as_str(), "z" | "Z") {
        return None;
    }

    // That syntax has no escapes, reads a relative source as a volume, and is always recursive.
    let options = mount.bind_options.clone().unwrap_or_default();
    if source.contains(':') || target.contains(':') || !source.starts_with('/') {
        return None;
    }
    if options.non_recursive == Some(true) {
        return None;
    }

    let access = match mount.read_only {
        Some(true) => "ro",
        _ => "rw",
    };
    let mut bind = format!("{source}:{target}:{access},{label}");
    let propagation = options.propagation.map(|mode| mode.to_string());
    if let Some(propagation) = propagation.filter(|mode| !mode.is_empty()) {
        bind += &format!(",{propagation}");
    }
    Some(bind)
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn only_bind_mounts_with_a_valid_label_are_relabelled() {
        let kept = json!([
            {"Type": "bind", "Source": "/etc", "Target": "/plain"},
            {"Type": "bind", "Source": "/srv/c", "Target": "/invalid"},
            {"Type": "bind", "Source": "/srv/a:b", "Target": "/colon"},
            {"Type": "volume", "Source": "data", "Target": "/volume"},
        ]);
        let mut mounts = kept.as_array().unwrap().clone();
        mounts.push(json!({"Type": "bind", "Source": "/srv/a", "Target": "/shared"}));
        mounts.push(json!({
            "Type": "bind", "Source": "/srv/b", "Target": "/private", "ReadOnly": true,
            "BindOptions": {"Propagation": "rslave"},
        }));
        let mut body: ContainerCreateBody = serde_json::from_value(json!({
            "Labels": {
                "peer.relabel:/invalid": "z,rshared",
                "peer.relabel:/colon": "z",
                "peer.relabel:/volume": "z",
                "peer.relabel:/shared": "z",
                "peer.relabel:/private": "Z",
            },
            "HostConfig": {"Mounts": mounts},
        }))
        .unwrap();

        move_to_binds(&mut body);

        let binds = ["/srv/a:/shared:rw,z", "/srv/b:/private:ro,Z,rslave"];
        assert_eq!(
            json!(body.host_config),
            json!({"Binds": binds, "Mounts": kept})
        );
    }
}
