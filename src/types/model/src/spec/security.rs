//! The security options of a container: `TaskTemplate.ContainerSpec.Privileges`.

use super::error::Findings;
use super::json_cursor::JsonCursor;
use super::{SpecError, SwarmError};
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

/// Parses the `Privileges` of a `ContainerSpec`.
pub(super) fn parse_privileges(
    container: &JsonCursor<'_>,
    findings: &mut Findings,
) -> Result<SecurityOptions, SpecError> {
    let field = container.field("Privileges");

    let credentials = field.field("CredentialSpec");
    if credentials.is_present() {
        check_credential_spec(&credentials, &container.field("Configs"))?;
        findings.reject_tasks(credentials.error("credential specs are available only on Windows"));
    }

    let selinux = field.field("SELinuxContext");
    Ok(SecurityOptions {
        no_new_privileges: field.field("NoNewPrivileges").flag(),
        seccomp: seccomp(&field.field("Seccomp"), findings)?,
        apparmor_disabled: field.field("AppArmor").field("Mode").text() == "disabled",
        selinux: SelinuxLabel {
            disabled: selinux.field("Disable").flag(),
            user: selinux.field("User").optional_text(),
            role: selinux.field("Role").optional_text(),
            kind: selinux.field("Type").optional_text(),
            level: selinux.field("Level").optional_text(),
        },
    })
}

/// Checks that a credential spec has one source. If that is a config, `configs` must list it.
fn check_credential_spec(
    field: &JsonCursor<'_>,
    configs: &JsonCursor<'_>,
) -> Result<(), SpecError> {
    let sources = ["Config", "File", "Registry"]
        .iter()
        .filter(|key| !field.field(key).text().is_empty());
    if sources.count() != 1 {
        let error = field.error("expected exactly one of Config, File and Registry");
        return Err(error.in_swarm(SwarmError::Conversion, "invalid CredentialSpec"));
    }

    let config = field.field("Config");
    let is_source = |item: &JsonCursor<'_>| {
        item.field("Runtime").is_present() && item.field("ConfigID").text() == config.text()
    };
    if config.text().is_empty() || configs.items().iter().any(is_source) {
        return Ok(());
    }

    let error = config.error("expected the id of an entry of Configs that has Runtime");
    Err(error.invalid_in_swarm(format!(
        "CredentialSpec references config '{:.80}', \
         but that config isn't in config references with RuntimeTarget",
        config.text()
    )))
}

fn seccomp(field: &JsonCursor<'_>, findings: &mut Findings) -> Result<Seccomp, SpecError> {
    let mode = field.field("Mode").text();
    let profile = field.field("Profile");
    let bytes = STANDARD
        .decode(profile.text())
        .map_err(|error| profile.error(format!("not base64: {error}")))?;

    if mode != "custom" {
        if profile.is_present() {
            findings.warn(profile.error("ignored: a profile requires the mode \"custom\""));
        }
        return Ok(if mode == "unconfined" {
            Seccomp::Unconfined
        } else {
            Seccomp::Default
        });
    }

    match serde_json::from_slice(&bytes) {
        Ok(object) => Ok(Seccomp::Custom(
            serde_json::Value::Object(object).to_string(),
        )),
        Err(error) => {
            let reason = format!("expected a seccomp profile, which is a JSON object: {error}");
            findings.reject_tasks(profile.error(reason));
            Ok(Seccomp::Default)
        }
    }
}
