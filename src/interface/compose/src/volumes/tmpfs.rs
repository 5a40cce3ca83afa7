//! Conversion of a service's key `tmpfs`.

use crate::context::{Context, LoadReport};
use crate::dialect::Rule;
use crate::error::{ComposeError, KeyError};
use crate::field::Field;
use peer_api_types::{Mount, MountType, omit_empty};
use peer_model::units::Bytes;
use serde_json::json;
use std::path::Path;

/// Converts a `tmpfs` entry such as `/run:size=64m,mode=1777` to a mount. `others` are the
/// service's other mounts.
pub(super) fn tmpfs(
    field: &Field<'_>,
    others: &[Mount],
    context: &Context<'_>,
    report: &mut LoadReport,
) -> Result<Mount, ComposeError> {
    let text = field.text()?;
    let (target, options) = text.split_once(':').unwrap_or((&text, ""));
    if !target.starts_with('/') {
        return Err(field.error(KeyError::RelativeMountTarget(target.to_owned())));
    }

    let is_taken = others
        .iter()
        .filter_map(|other| other.target.as_ref())
        .any(|other| Path::new(other) == Path::new(target));
    if is_taken {
        return Err(field.error(KeyError::DuplicateMountTarget(target.to_owned())));
    }

    let mut mount = Mount {
        kind: Some(MountType::Tmpfs),
        target: Some(target.to_owned()),
        ..Mount::default()
    };

    for option in options.split(',').filter(|option| !option.is_empty()) {
        match option.split_once('=').unwrap_or((option, "")) {
            ("size", size) => {
                let Bytes(size) = size
                    .parse::<Bytes>()
                    .map_err(|reason| field.error(reason))?;
                mount.tmpfs_options.get_or_insert_default().size_bytes = Some(size);
            }
            ("mode", mode) => {
                let mode = u32::from_str_radix(mode, 8)
                    .map_err(|_| field.error(KeyError::InvalidTmpfsMode))?;
                mount.tmpfs_options.get_or_insert_default().mode = Some(mode);
            }
            ("ro" | "rw", _) => mount.read_only = omit_empty(option == "ro"),
            // The engine mounts every tmpfs with these.
            ("noexec" | "nosuid" | "nodev", _) => {}
            // A stack does not get this option, so that it keeps its spec.
            ("exec", _) if context.dialect.has(Rule::MountsLikeCompose) => {
                let options = mount.tmpfs_options.get_or_insert_default();
                options
                    .extra
                    .insert("Options".to_owned(), json!([["exec"]]));
            }
            ("uid" | "gid", _) => report.warn(
                &field.path,
                format!("{option} is left out, so the directory belongs to root; use mode=1777"),
            ),
            _ => report.warn(
                &field.path,
                format!("ignoring the unsupported option {option:?}"),
            ),
        }
    }

    Ok(mount)
}
