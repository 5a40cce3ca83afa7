//! The security options of a container: `TaskTemplate.ContainerSpec.Privileges`.

use super::SpecError;
use super::json_cursor::JsonCursor;
use base64::Engine;
use base64::engine::general_purpose::STANDARD;

/// The security options of a container. The default value leaves everything to the engine.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct SecurityOptions {
    /// True to prevent processes from gaining privileges, for example through setuid programs.
    pub no_new_privileges: bool,
    /// The filter for system calls.
    pub seccomp: Seccomp,
    /// True to run without an AppArmor profile.
    pub apparmor_disabled: bool,
    /// The SELinux label.
    pub selinux: SelinuxLabel,
}

/// The seccomp profile of a container.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub enum Seccomp {
    /// The engine's default profile.
    #[default]
    Default,
    /// No filter.
    Unconfined,
    /// This profile, which is a JSON object. The engine validates its contents.
    Custom(String),
}

/// The SELinux label of a container. The engine chooses the parts that are `None`.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct SelinuxLabel {
    /// True to turn labelling off.
    pub disabled: bool,
    /// The label's user.
    pub user: Option<String>,
    /// The label's role.
    pub role: Option<String>,
    /// The label's type.
    pub kind: Option<String>,
    /// The label's level.
    pub level: Option<String>,
}

/// Parses Docker's `Privileges`.
pub(super) fn parse_privileges(field: &JsonCursor<'_>) -> Result<SecurityOptions, SpecError> {
    field.field("CredentialSpec")?.reject_if_set("credential specs are")?;
    let selinux = field.field("SELinuxContext")?;
    Ok(SecurityOptions {
        no_new_privileges: field.field("NoNewPrivileges")?.flag()?,
        seccomp: seccomp(&field.field("Seccomp")?)?,
        apparmor_disabled: field
            .field("AppArmor")?
            .field("Mode")?
            .keyword(&[("default", false), ("disabled", true)])?,
        selinux: SelinuxLabel {
            disabled: selinux.field("Disable")?.flag()?,
            user: selinux.field("User")?.optional_text()?,
            role: selinux.field("Role")?.optional_text()?,
            kind: selinux.field("Type")?.optional_text()?,
            level: selinux.field("Level")?.optional_text()?,
        },
    })
}

fn seccomp(field: &JsonCursor<'_>) -> Result<Seccomp, SpecError> {
    let modes = [("default", Some(&Seccomp::Default)), ("unconfined", Some(&Seccomp::Unconfined)), ("custom", None)];
    let profile = field.field("Profile")?;
    match field.field("Mode")?.keyword(&modes)? {
        // Ignoring the profile would run the container with fewer restrictions than requested.
        Some(_) if profile.is_set() => Err(profile.error("a profile requires the mode \"custom\"")),
        Some(mode) => Ok(mode.clone()),
        None => custom_profile(&profile).map(Seccomp::Custom),
    }
}

fn custom_profile(field: &JsonCursor<'_>) -> Result<String, SpecError> {
    let bytes = STANDARD.decode(field.text()?).map_err(|error| field.error(format!("not base64: {error}")))?;
    let profile: serde_json::Map<String, serde_json::Value> = serde_json::from_slice(&bytes)
        .map_err(|error| field.error(format!("expected a seccomp profile, which is a JSON object: {error}")))?;
    Ok(serde_json::Value::Object(profile).to_string())
}
