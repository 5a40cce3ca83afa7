//! Parser for security options in the syntax of `docker run --security-opt`.

use crate::error::ReadError;
use crate::files::Files;
use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use peer_api_types::{AppArmorOptions, Privileges, SeccompOptions, omit_empty};
use peer_model::units::parse_bool;
use std::path::{Path, PathBuf};

/// The reason why a security option cannot be applied.
#[derive(Debug, thiserror::Error)]
pub enum SecurityOptionError {
    /// This text is not a known option.
    #[error(
        "{0:?} is not a supported security option: expected no-new-privileges[=BOOL], \
         seccomp=FILE|unconfined|default, apparmor=unconfined|default or \
         label=user:USER|role:ROLE|type:TYPE|level:LEVEL|disable|default"
    )]
    Unknown(String),
    /// The option names this AppArmor profile. A service spec has no field for the name.
    #[error(
        "cannot select the AppArmor profile {0:?}: a service supports only apparmor=default and \
         apparmor=unconfined"
    )]
    NamedAppArmorProfile(String),
    /// The file with the seccomp profile is unreadable.
    #[error("cannot read the seccomp profile {0}")]
    Read(#[from] ReadError),
    /// The seccomp profile in this file is not JSON.
    #[error("the seccomp profile {} is not valid JSON: {}", .0.display(), .1)]
    InvalidProfile(PathBuf, serde_json::Error),
}

/// Applies one option, such as `no-new-privileges` or `seccomp=profile.json`, to `privileges`.
///
/// The value `default` removes a setting. `resolve` converts the name of a seccomp profile to the
/// path from which the profile is read.
pub fn apply_security_option(
    privileges: &mut Privileges,
    text: &str,
    resolve: impl FnOnce(&str) -> PathBuf,
) -> Result<(), SecurityOptionError> {
    apply_security_option_from(privileges, text, resolve, &Files::on_disk())
}

/// Like [`apply_security_option`], but reads the profile from `files`.
pub(crate) fn apply_security_option_from(
    privileges: &mut Privileges,
    text: &str,
    resolve: impl FnOnce(&str) -> PathBuf,
    files: &Files,
) -> Result<(), SecurityOptionError> {
    let unknown = || SecurityOptionError::Unknown(text.to_owned());

    // Compose files often use the older separator, a colon.
    let (key, value) = match text.split_once(['=', ':']) {
        Some((key, value)) => (key, Some(value)),
        None => (text, None),
    };

    match (key, value) {
        ("no-new-privileges", None) => privileges.no_new_privileges = Some(true),
        ("no-new-privileges", Some(value)) => {
            let is_enabled = parse_bool(value).map_err(|_| unknown())?;
            privileges.no_new_privileges = omit_empty(is_enabled);
        }
        (_, None | Some("")) => return Err(unknown()),
        ("seccomp", Some("default")) => privileges.seccomp = None,
        ("seccomp", Some("unconfined")) => privileges.seccomp = Some(seccomp("unconfined", None)),
        ("seccomp", Some(file)) => {
            let profile = read_profile(&resolve(file), files)?;
            privileges.seccomp = Some(seccomp("custom", Some(profile)));
        }
        ("apparmor", Some("default" | "docker-default")) => privileges.app_armor = None,
        ("apparmor", Some("unconfined")) => {
            privileges.app_armor = Some(AppArmorOptions {
                mode: Some("disabled".to_owned()),
                ..Default::default()
            });
        }
        ("apparmor", Some(name)) => {
            return Err(SecurityOptionError::NamedAppArmorProfile(name.to_owned()));
        }
        ("label", Some("default")) => privileges.selinux_context = None,
        ("label", Some("disable")) => {
            privileges.selinux_context.get_or_insert_default().disable = Some(true)
        }
        ("label", Some(label)) => {
            let (part, value) = label.split_once(':').ok_or_else(unknown)?;
            let context = privileges.selinux_context.get_or_insert_default();
            let field = match part {
                "user" => &mut context.user,
                "role" => &mut context.role,
                "type" => &mut context.kind,
                "level" => &mut context.level,
                _ => return Err(unknown()),
            };
            *field = omit_empty(value.to_owned());

            // The engine ignores the label while labelling is off.
            context.disable = None;
        }
        _ => return Err(unknown()),
    }

    Ok(())
}

fn seccomp(mode: &str, profile: Option<String>) -> SeccompOptions {
    SeccompOptions {
        mode: Some(mode.to_owned()),
        profile,
        ..Default::default()
    }
}

/// Returns the profile in `file` as compact JSON in base64.
fn read_profile(file: &Path, files: &Files) -> Result<String, SecurityOptionError> {
    let profile: serde_json::Value = serde_json::from_str(&files.text(file)?)
        .map_err(|error| SecurityOptionError::InvalidProfile(file.to_owned(), error))?;
    Ok(STANDARD.encode(profile.to_string()))
}
