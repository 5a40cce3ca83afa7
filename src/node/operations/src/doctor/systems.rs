//! Check that a machine consists of systems on which peer is tested.
//!
//! The engine describes the machine, because an agent in a container has another distribution.

use super::engine::get;
use crate::engine_proxy::EngineProxy;
use peer_api_types::{Check, Finding, Severity};
use serde::Deserialize;
use std::path::Path;
use tokio_util::sync::CancellationToken;

/// The systems on which the tests run. `docs/reference/systems.md` is generated from this list.
const TESTED: &[&str] = &[
    // Distribution: `vm`, with systemd 257 and systemd-resolved.
    "Debian 13",
    // Distribution: `lab`, with systemd 252, but not with Debian's kernel.
    "Debian 12",
    // Architecture: `vm` and `lab`.
    "amd64",
    // Kernel: `vm`, with cgroup v2, and with both the kernel's and the userspace WireGuard.
    "Linux 6.12",
    // Engine: `vm`, and the core tests of `lab`.
    "Docker 28.5",
    // Engine: `lab`.
    "Docker 20.10",
    // Image store: `vm` and `lab`.
    "classic",
    // Image store: `vm`, and the core tests of `lab`, with Docker 28.5.
    "containerd",
    // Firewall: `vm` and `lab`.
    "Docker's iptables backend",
    // Firewall: `vm`.
    "ufw",
    // Security module: `vm`.
    "AppArmor",
];

/// The severity of a note, which is a finding that is not a problem.
pub const NOTE_SEVERITY: &str = "info";
/// The check of a note.
const NOTE_CHECK: &str = "system";
/// A file that exists only while SELinux is enabled.
const SELINUX_ENFORCE_FILE: &str = "/sys/fs/selinux/enforce";

/// The fields of the engine's `/version` that the check uses.
#[derive(Default, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
struct EngineVersion {
    version: String,
    arch: String,
    kernel_version: String,
    components: Option<Vec<Component>>,
}

#[derive(Default, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
struct Component {
    name: String,
}

/// The fields of the engine's `/info` that the check uses.
#[derive(Default, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
struct EngineInfo {
    operating_system: String,
    security_options: Option<Vec<String>>,
    /// Older engines omit it. They have only the iptables backend.
    firewall_backend: Option<FirewallBackend>,
}

#[derive(Default, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
struct FirewallBackend {
    /// `iptables` or `nftables`, possibly followed by `+firewalld`.
    driver: String,
}

/// What is known about a machine.
#[derive(Default)]
struct Description {
    version: EngineVersion,
    info: EngineInfo,
    has_firewalld: bool,
    has_selinux: bool,
}

/// Returns a note if the machine of the engine at `socket` has an untested part.
pub async fn check(socket: &Path) -> Option<Finding> {
    let engine = EngineProxy::new(socket.to_owned(), CancellationToken::new());
    let (version, info, has_firewalld) = tokio::join!(
        get::<EngineVersion>(&engine, "/version"),
        get::<EngineInfo>(&engine, "/info"),
        has_firewalld()
    );

    // Another check reports an engine that does not respond.
    let description = Description {
        version: version.ok()?,
        info: info.ok()?,
        has_firewalld,
        has_selinux: Path::new(SELINUX_ENFORCE_FILE).exists(),
    };
    description.note()
}

/// Returns true if `finding` is a note, and therefore not a problem.
pub fn is_note(finding: &Finding) -> bool {
    finding.severity.as_str() == NOTE_SEVERITY
}

#[cfg(target_os = "linux")]
async fn has_firewalld() -> bool {
    let arguments = ["list", "table", "inet", "firewalld"];
    peer_linux::tool::run("nft", &arguments, "").await.is_ok()
}

#[cfg(not(target_os = "linux"))]
async fn has_firewalld() -> bool {
    false
}

impl Description {
    /// Returns a note that names the untested parts, if there are any.
    fn note(&self) -> Option<Finding> {
        let mut untested = self.parts();
        untested.retain(|part| !TESTED.contains(&part.as_str()));
        if untested.is_empty() {
            return None;
        }

        Some(Finding {
            severity: Severity::from(NOTE_SEVERITY),
            check: Check::from(NOTE_CHECK),
            problem: format!("peer is not tested with {}", untested.join(", ")),
            fix: "none is needed; see \"Tested systems\" in the documentation".to_owned(),
            nodes: Vec::new(),
        })
    }

    /// Returns the parts that may be untested, spelled as in [`TESTED`]. Unknown ones are omitted.
    fn parts(&self) -> Vec<String> {
        let mut parts = vec![
            distribution(&self.info.operating_system),
            self.version.arch.clone(),
        ];
        parts.retain(|part| !part.is_empty());

        if let Some(series) = release_series(&self.version.kernel_version) {
            parts.push(format!("Linux {series}"));
        }

        if self.is_podman() {
            parts.push("Podman".to_owned());
        } else if let Some(series) = release_series(&self.version.version) {
            parts.push(format!("Docker {series}"));
        }
        if self.has_security_option("name=rootless") {
            parts.push("a rootless engine".to_owned());
        }

        let backend = self.info.firewall_backend.as_ref();
        let driver = backend.map_or("", |backend| backend.driver.as_str());
        if driver.starts_with("nftables") {
            parts.push("Docker's nftables backend".to_owned());
        }
        if self.has_firewalld || driver.ends_with("+firewalld") {
            parts.push("firewalld".to_owned());
        }

        if self.has_selinux || self.has_security_option("name=selinux") {
            parts.push("SELinux".to_owned());
        }

        parts
    }

    fn is_podman(&self) -> bool {
        let mut components = self.version.components.iter().flatten();
        components.any(|component| component.name.starts_with("Podman"))
    }

    fn has_security_option(&self, prefix: &str) -> bool {
        let mut options = self.info.security_options.iter().flatten();
        options.any(|option| option.starts_with(prefix))
    }
}

/// Shortens a name such as `Debian GNU/Linux 13 (trixie)` to `Debian 13`.
fn distribution(operating_system: &str) -> String {
    let name = operating_system.split(" (").next().unwrap_or_default();
    name.replace(" GNU/Linux", "")
}

/// Returns the first two numbers of a version, such as `6.12` for `6.12.43+deb13-amd64`.
fn release_series(version: &str) -> Option<String> {
    let (major, rest) = version.split_once('.')?;
    let minor = rest.split(|c: char| !c.is_ascii_digit()).next()?;
    Some(format!("{major}.{minor}"))
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::{Value, json};

    fn describe(version: Value, info: Value) -> Description {
        Description {
            version: serde_json::from_value(version).unwrap(),
            info: serde_json::from_value(info).unwrap(),
            ..Description::default()
        }
    }

    #[test]
    fn tested_machine_gets_no_note() {
        let version = json!({
            "Version": "28.5.2",
            "Arch": "amd64",
            "KernelVersion": "6.12.43+deb13-amd64",
            "Components": [{ "Name": "Engine" }],
        });
        let info = json!({
            "OperatingSystem": "Debian GNU/Linux 13 (trixie)",
            "SecurityOptions": ["name=apparmor", "name=seccomp,profile=builtin"],
            "FirewallBackend": { "Driver": "iptables" },
        });

        assert_eq!(describe(version, info).note(), None);
    }

    #[test]
    fn note_names_each_untested_part() {
        let version = json!({ "Version": "29.1.0", "Arch": "arm64", "KernelVersion": "6.1-rc1" });
        let info = json!({
            "OperatingSystem": "Fedora Linux 43 (Server Edition)",
            "SecurityOptions": ["name=selinux", "name=rootless"],
            "FirewallBackend": { "Driver": "nftables+firewalld" },
        });

        let note = describe(version, info).note().unwrap();
        assert!(is_note(&note));
        assert_eq!(
            note.problem,
            "peer is not tested with Fedora Linux 43, arm64, Linux 6.1, Docker 29.1, a rootless \
             engine, Docker's nftables backend, firewalld, SELinux"
        );
    }

    #[test]
    fn podman_is_named_and_unknown_parts_are_omitted() {
        let version = json!({ "Version": "5.4.2", "Components": [{ "Name": "Podman Engine" }] });
        let info = json!({ "SecurityOptions": null });

        assert_eq!(describe(version, info).parts(), ["Podman"]);
    }
}
