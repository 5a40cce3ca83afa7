//! Parser for `--mount type=bind|volume|tmpfs,source=,target=,readonly,...`.

use crate::json::{Object, child_object, put, put_if_true, put_nonempty};
use crate::units::{Bytes, parse_bool};
use peer_compose::syntax::split_fields;
use serde_json::{Value, json};

/// A mount in the JSON format of Docker's API.
#[derive(Debug, Clone, PartialEq)]
pub struct Mount(pub Value);

impl Mount {
    /// Returns the mount's path inside the container.
    pub fn target(&self) -> &str {
        crate::json::str_at(&self.0, "/Target")
    }
}

impl std::str::FromStr for Mount {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let (mut kind, mut source, mut target) = ("volume".to_owned(), String::new(), String::new());
        let mut mount = Object::new();
        for field in split_fields(text).map_err(|error| error.to_string())? {
            let (key, value) = match field.split_once('=') {
                Some((key, value)) => (key.trim().to_ascii_lowercase(), Some(value)),
                None => (field.trim().to_ascii_lowercase(), None),
            };
            let required_value = || value.ok_or_else(|| format!("{key}: expected {key}=VALUE"));
            match key.as_str() {
                "type" => kind = required_value()?.to_ascii_lowercase(),
                "source" | "src" => required_value()?.clone_into(&mut source),
                "target" | "dst" | "destination" => required_value()?.clone_into(&mut target),
                "readonly" | "ro" => put_if_true(&mut mount, "ReadOnly", parse_bool_field(&key, value)?),
                "consistency" => put_nonempty(&mut mount, "Consistency", &required_value()?.to_ascii_lowercase()),
                _ => apply_type_option(&mut mount, &key, value)?,
            }
        }
        validate(&kind, &source, &target, &mount)?;
        put(&mut mount, "Type", kind);
        put_nonempty(&mut mount, "Source", &source);
        put(&mut mount, "Target", target);
        Ok(Self(Value::Object(mount)))
    }
}

fn parse_bool_field(key: &str, value: Option<&str>) -> Result<bool, String> {
    value.map_or(Ok(true), |value| parse_bool(value).map_err(|reason| format!("{key}: {reason}")))
}

/// Applies a field that is specific to one mount type. Fails if the field is unknown.
fn apply_type_option(mount: &mut Object, key: &str, value: Option<&str>) -> Result<(), String> {
    let required_value = || value.ok_or_else(|| format!("{key}: expected {key}=VALUE"));
    let pair = || {
        let value = required_value()?;
        Ok::<_, String>(value.split_once('=').unwrap_or((value, "")))
    };
    match key {
        "bind-propagation" => {
            put(child_object(mount, "BindOptions"), "Propagation", required_value()?.to_ascii_lowercase())
        }
        "bind-nonrecursive" => {
            put_if_true(child_object(mount, "BindOptions"), "NonRecursive", parse_bool_field(key, value)?)
        }
        "bind-create-src" => {
            put_if_true(child_object(mount, "BindOptions"), "CreateMountpoint", parse_bool_field(key, value)?)
        }
        "volume-nocopy" => put_if_true(child_object(mount, "VolumeOptions"), "NoCopy", parse_bool_field(key, value)?),
        "volume-subpath" => put(child_object(mount, "VolumeOptions"), "Subpath", required_value()?),
        "volume-driver" => {
            put(child_object(child_object(mount, "VolumeOptions"), "DriverConfig"), "Name", required_value()?)
        }
        "volume-label" => {
            let (name, value) = pair()?;
            put(child_object(child_object(mount, "VolumeOptions"), "Labels"), name, value);
        }
        "volume-opt" => {
            let (name, value) = pair()?;
            put(
                child_object(child_object(child_object(mount, "VolumeOptions"), "DriverConfig"), "Options"),
                name,
                value,
            );
        }
        "tmpfs-size" => put(
            child_object(mount, "TmpfsOptions"),
            "SizeBytes",
            required_value()?.parse::<Bytes>().map_err(|error| error.to_string())?.0,
        ),
        "tmpfs-mode" => {
            let mode = u32::from_str_radix(required_value()?, 8)
                .map_err(|_| "tmpfs-mode: expected an octal mode, for example 1777".to_owned())?;
            put(child_object(mount, "TmpfsOptions"), "Mode", mode);
        }
        _ => {
            return Err(format!(
                "unknown field {key:?}: expected type, source, target, readonly or another Docker mount field, for example type=bind,source=/srv,target=/data"
            ));
        }
    }
    Ok(())
}

fn validate(kind: &str, source: &str, target: &str, mount: &Object) -> Result<(), String> {
    let options_key = match kind {
        "bind" => "BindOptions",
        "volume" => "VolumeOptions",
        "tmpfs" => "TmpfsOptions",
        _ => return Err(format!("invalid type {kind:?}: expected bind, volume or tmpfs")),
    };
    if let Some(other) =
        ["BindOptions", "VolumeOptions", "TmpfsOptions"].iter().find(|o| **o != options_key && mount.contains_key(**o))
    {
        let prefix = other.trim_end_matches("Options").to_ascii_lowercase();
        return Err(format!("{prefix}-* fields can't be used with type={kind}"));
    }
    // A path that contains a template is validated on the node, after expansion.
    let is_relative = |path: &str| !path.starts_with('/') && !path.contains("{{");
    match () {
        () if target.is_empty() => Err("target is missing: expected the path inside the container".to_owned()),
        () if is_relative(target) => Err(format!("target {target:?} must be an absolute path")),
        () if kind == "bind" && source.is_empty() => Err("type=bind needs a source: the path on the node".to_owned()),
        () if kind == "bind" && is_relative(source) => {
            Err(format!("source {source:?} of a bind mount must be an absolute path"))
        }
        () if kind == "tmpfs" && !source.is_empty() => Err("type=tmpfs takes no source".to_owned()),
        () => Ok(()),
    }
}

/// Sorts mounts by source and then by target, like Docker's `--mount-add`.
pub fn sort(mounts: &mut [Value]) {
    let text = |mount: &Value, key: &str| mount.get(key).and_then(Value::as_str).unwrap_or_default().to_owned();
    mounts.sort_by_key(|mount| (text(mount, "Source"), text(mount, "Target")));
}

impl From<Mount> for Value {
    fn from(mount: Mount) -> Value {
        json!(mount.0)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn mount(text: &str) -> Result<Value, String> {
        text.parse::<Mount>().map(|mount| mount.0)
    }

    #[test]
    fn all_mount_types_are_parsed() {
        assert_eq!(
            mount("type=volume,source=data,target=/data").unwrap(),
            json!({ "Type": "volume", "Source": "data", "Target": "/data" })
        );
        assert_eq!(
            mount("type=tmpfs,target=/run,tmpfs-size=64m,tmpfs-mode=1770").unwrap(),
            json!({ "Type": "tmpfs", "Target": "/run", "TmpfsOptions": { "SizeBytes": 67_108_864, "Mode": 0o1770 } })
        );
        assert_eq!(
            mount("type=bind,src=/srv,dst=/srv,ro,bind-propagation=rslave").unwrap(),
            json!({ "Type": "bind", "Source": "/srv", "Target": "/srv", "ReadOnly": true, "BindOptions": { "Propagation": "rslave" } })
        );
        assert_eq!(
            mount("target=/x,readonly=false,volume-driver=local,\"volume-opt=o=addr=1.2.3.4,rw\",volume-label=a=b")
                .unwrap(),
            json!({ "Type": "volume", "Target": "/x", "VolumeOptions": { "Labels": { "a": "b" },
                "DriverConfig": { "Name": "local", "Options": { "o": "addr=1.2.3.4,rw" } } } })
        );
    }

    #[test]
    fn invalid_mount_is_rejected_with_reason() {
        for (input, reason) in [
            ("type=bind,target=/x", "needs a source"),
            ("type=bind,source=rel,target=/x", "absolute"),
            ("source=data", "target is missing"),
            ("type=npipe,target=/x", "invalid type"),
            ("type=tmpfs,target=/x,volume-nocopy", "volume-*"),
            ("target=/x,colour=red", "unknown field \"colour\": expected type, source, target"),
            ("garbage", "for example type=bind,source=/srv,target=/data"),
            ("target=/x,readonly=perhaps", "readonly"),
            ("target", "expected target=VALUE"),
        ] {
            assert!(mount(input).unwrap_err().contains(reason), "{input}: {:?}", mount(input));
        }
    }
}
