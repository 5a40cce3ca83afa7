//! Parser for `--mount type=bind|volume|tmpfs,source=,target=,readonly,...`.

use peer_api_types::{Mount, MountType, omit_empty};
use peer_compose::syntax::{UnclosedQuote, split_fields};
use peer_model::units::{Bytes, UnitError, parse_bool};

/// An invalid `--mount` value.
#[derive(Debug, thiserror::Error)]
pub enum MountError {
    #[error(transparent)]
    Quoting(#[from] UnclosedQuote),
    #[error("{0}: expected {0}=VALUE")]
    MissingValue(String),
    #[error("{field}: {reason}")]
    InvalidBool { field: String, reason: UnitError },
    #[error(transparent)]
    InvalidSize(UnitError),
    #[error("tmpfs-mode: expected an octal mode, for example 1777")]
    InvalidMode,
    #[error(
        "unknown field {0:?}: expected type, source, target, readonly or another Docker mount \
         field, for example type=bind,source=/srv,target=/data"
    )]
    UnknownField(String),
    #[error("invalid type {0:?}: expected bind, volume or tmpfs")]
    UnknownType(String),
    #[error("{options_of}-* fields cannot be used with type={kind}")]
    OptionsOfOtherType {
        options_of: MountType,
        kind: MountType,
    },
    #[error("target is missing: expected the path inside the container")]
    MissingTarget,
    #[error("target {0:?} must be an absolute path")]
    RelativeTarget(String),
    #[error("type=bind needs a source: the path on the node")]
    MissingBindSource,
    #[error("source {0:?} of a bind mount must be an absolute path")]
    RelativeBindSource(String),
    #[error("type=tmpfs takes no source")]
    TmpfsWithSource,
}

/// Parses the value of `--mount` or `--mount-add`. The default type is `volume`.
pub fn parse(text: &str) -> Result<Mount, MountError> {
    let mut mount = Mount {
        kind: Some(MountType::Volume),
        ..Default::default()
    };
    for field in split_fields(text)? {
        let (key, value) = match field.split_once('=') {
            Some((key, value)) => (key, Some(value)),
            None => (field.as_str(), None),
        };
        let key = key.trim().to_ascii_lowercase();
        apply_field(&mut mount, &Field { key: &key, value })?;
    }

    validate(&mount)?;
    Ok(mount)
}

/// Returns the mount's path on the node or its volume name, or "".
pub fn source(mount: &Mount) -> &str {
    mount.source.as_deref().unwrap_or_default()
}

/// Returns the mount's path inside the container, or "".
pub fn target(mount: &Mount) -> &str {
    mount.target.as_deref().unwrap_or_default()
}

/// One `KEY[=VALUE]` of a mount. Its methods parse the value.
struct Field<'a> {
    key: &'a str,
    value: Option<&'a str>,
}

impl Field<'_> {
    fn text(&self) -> Result<String, MountError> {
        self.value
            .map(str::to_owned)
            .ok_or_else(|| MountError::MissingValue(self.key.to_owned()))
    }

    fn lowercase(&self) -> Result<String, MountError> {
        Ok(self.text()?.to_ascii_lowercase())
    }

    /// Parses `NAME=VALUE`, or `NAME` with an empty value.
    fn pair(&self) -> Result<(String, String), MountError> {
        let text = self.text()?;
        let (name, value) = text.split_once('=').unwrap_or((&text, ""));
        Ok((name.to_owned(), value.to_owned()))
    }

    /// Parses a boolean. A field without a value means true. False is `None`, because the spec
    /// omits it.
    fn boolean(&self) -> Result<Option<bool>, MountError> {
        let parsed = self.value.map_or(Ok(true), parse_bool);
        parsed
            .map(omit_empty)
            .map_err(|reason| MountError::InvalidBool {
                field: self.key.to_owned(),
                reason,
            })
    }
}

fn apply_field(mount: &mut Mount, field: &Field) -> Result<(), MountError> {
    let Mount {
        bind_options: bind,
        volume_options: volume,
        tmpfs_options: tmpfs,
        ..
    } = mount;

    match field.key {
        "type" => mount.kind = Some(field.lowercase()?.as_str().into()),
        "source" | "src" => mount.source = omit_empty(field.text()?),
        "target" | "dst" | "destination" => mount.target = Some(field.text()?),
        "readonly" | "ro" => mount.read_only = field.boolean()?,
        "consistency" => mount.consistency = omit_empty(field.lowercase()?),

        "bind-propagation" => bind.get_or_insert_default().propagation = Some(field.lowercase()?),
        "bind-nonrecursive" => bind.get_or_insert_default().non_recursive = field.boolean()?,
        "bind-create-src" => bind.get_or_insert_default().create_mountpoint = field.boolean()?,

        "volume-nocopy" => volume.get_or_insert_default().no_copy = field.boolean()?,
        "volume-subpath" => volume.get_or_insert_default().subpath = Some(field.text()?),
        "volume-label" => {
            let (name, value) = field.pair()?;
            let options = volume.get_or_insert_default();
            options.labels.get_or_insert_default().insert(name, value);
        }
        "volume-driver" => {
            let options = volume.get_or_insert_default();
            options.driver_config.get_or_insert_default().name = Some(field.text()?);
        }
        "volume-opt" => {
            let (name, value) = field.pair()?;
            let options = volume.get_or_insert_default();
            let driver = options.driver_config.get_or_insert_default();
            driver.options.get_or_insert_default().insert(name, value);
        }

        "tmpfs-size" => {
            let Bytes(size) = field.text()?.parse().map_err(MountError::InvalidSize)?;
            tmpfs.get_or_insert_default().size_bytes = Some(size);
        }
        "tmpfs-mode" => {
            let mode =
                u32::from_str_radix(&field.text()?, 8).map_err(|_| MountError::InvalidMode)?;
            tmpfs.get_or_insert_default().mode = Some(mode);
        }

        key => return Err(MountError::UnknownField(key.to_owned())),
    }

    Ok(())
}

fn validate(mount: &Mount) -> Result<(), MountError> {
    let kind = mount.kind.clone().unwrap_or_default();
    if let MountType::Other(name) = kind {
        return Err(MountError::UnknownType(name));
    }

    for (options_of, is_set) in [
        (MountType::Bind, mount.bind_options.is_some()),
        (MountType::Volume, mount.volume_options.is_some()),
        (MountType::Tmpfs, mount.tmpfs_options.is_some()),
    ] {
        if is_set && options_of != kind {
            return Err(MountError::OptionsOfOtherType { options_of, kind });
        }
    }

    let target = target(mount);
    if target.is_empty() {
        return Err(MountError::MissingTarget);
    }
    if is_relative(target) {
        return Err(MountError::RelativeTarget(target.to_owned()));
    }

    let source = source(mount);
    match kind {
        MountType::Bind if source.is_empty() => Err(MountError::MissingBindSource),
        MountType::Bind if is_relative(source) => {
            Err(MountError::RelativeBindSource(source.to_owned()))
        }
        MountType::Tmpfs if !source.is_empty() => Err(MountError::TmpfsWithSource),
        _ => Ok(()),
    }
}

/// Returns true for a relative path. A path that contains a template passes, because the node
/// validates it after expansion.
fn is_relative(path: &str) -> bool {
    !path.starts_with('/') && !path.contains("{{")
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::{Value, json};

    fn mount(text: &str) -> Result<Value, String> {
        parse(text)
            .map(|mount| json!(mount))
            .map_err(|error| error.to_string())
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
            (
                "target=/x,colour=red",
                "unknown field \"colour\": expected type, source, target",
            ),
            ("garbage", "for example type=bind,source=/srv,target=/data"),
            ("target=/x,readonly=perhaps", "readonly"),
            ("target", "expected target=VALUE"),
        ] {
            assert!(
                mount(input).unwrap_err().contains(reason),
                "{input}: {:?}",
                mount(input)
            );
        }
    }
}
