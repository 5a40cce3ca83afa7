//! The settings of this node's Docker Engine that its API does not show.
//!
//! They are read from the engine's command line and from its configuration file. The engine is the
//! process `dockerd` of root in the caller's network namespace. If no such process is visible, only
//! the default configuration file is read.

use parking_lot::Mutex;
use serde::Deserialize;
use std::collections::BTreeMap;
use std::fs;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

const DEFAULT_CONFIG_FILE: &str = "/etc/docker/daemon.json";
/// The delay before all processes are searched again, after the engine was not among them.
const SEARCH_INTERVAL: Duration = Duration::from_secs(5);

/// The engine's defaults for the DNS settings of containers. An empty list is not set.
#[derive(Debug, Clone, Default, PartialEq, Eq, Deserialize)]
#[serde(default)]
pub struct EngineDns {
    /// The addresses of the DNS servers.
    #[serde(rename = "dns")]
    pub servers: Vec<String>,
    /// The search domains.
    #[serde(rename = "dns-search")]
    pub search: Vec<String>,
    /// The options of the resolver.
    #[serde(rename = "dns-opts")]
    pub options: Vec<String>,
}

impl EngineDns {
    /// Reads the current settings. Those that cannot be read count as not set.
    pub fn read() -> Self {
        read_settings(Self::parse)
    }

    /// Combines the flags and the file. The engine refuses to start if both have one setting.
    fn parse(arguments: &[&str], file: &[u8]) -> Self {
        let mut dns: Self = serde_json::from_slice(file).unwrap_or_default();
        dns.servers.extend(flag_values(arguments, "--dns"));
        dns.search.extend(flag_values(arguments, "--dns-search"));
        dns.options.extend(flag_values(arguments, "--dns-opt"));
        dns
    }
}

/// The iptables rules that the engine is configured to install.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Deserialize)]
#[serde(default)]
pub struct EngineFirewall {
    /// False if the engine installs no rules.
    pub iptables: bool,
    /// False if it installs no `MASQUERADE` rule for its default bridge.
    #[serde(rename = "ip-masq")]
    pub ip_masq: bool,
}

impl Default for EngineFirewall {
    fn default() -> Self {
        Self {
            iptables: true,
            ip_masq: true,
        }
    }
}

impl EngineFirewall {
    /// Reads the current settings. Those that cannot be read have the engine's defaults.
    pub fn read() -> Self {
        read_settings(Self::parse)
    }

    fn parse(arguments: &[&str], file: &[u8]) -> Self {
        let from_file: Self = serde_json::from_slice(file).unwrap_or_default();
        Self {
            iptables: from_file.iptables && !is_flag_false(arguments, "--iptables"),
            ip_masq: from_file.ip_masq && !is_flag_false(arguments, "--ip-masq"),
        }
    }
}

/// The engine's defaults for the logs of containers.
#[derive(Debug, Clone, PartialEq, Eq, Deserialize)]
#[serde(default)]
pub struct EngineLogs {
    /// The driver of a container that names none.
    #[serde(rename = "log-driver")]
    pub driver: String,
    /// The default options of that driver.
    #[serde(rename = "log-opts")]
    pub options: BTreeMap<String, String>,
}

impl Default for EngineLogs {
    fn default() -> Self {
        Self {
            driver: "json-file".to_owned(),
            options: BTreeMap::new(),
        }
    }
}

impl EngineLogs {
    /// Reads the current settings. Those that cannot be read have the engine's defaults.
    pub fn read() -> Self {
        read_settings(Self::parse)
    }

    fn parse(arguments: &[&str], file: &[u8]) -> Self {
        let mut logs: Self = serde_json::from_slice(file).unwrap_or_default();
        if let Some(driver) = flag_values(arguments, "--log-driver").pop() {
            logs.driver = driver;
        }

        for option in flag_values(arguments, "--log-opt") {
            if let Some((key, value)) = option.split_once('=') {
                logs.options.insert(key.to_owned(), value.to_owned());
            }
        }
        logs
    }
}

/// Calls `parse` with the engine's arguments and the content of its configuration file.
fn read_settings<T>(parse: fn(&[&str], &[u8]) -> T) -> T {
    let command_line = engine_process()
        .and_then(|process| fs::read_to_string(process.join("cmdline")).ok())
        .unwrap_or_default();
    let arguments: Vec<&str> = command_line.split('\0').collect();

    let file = flag_values(&arguments, "--config-file").pop();
    let file = engine_path(file.as_deref().unwrap_or(DEFAULT_CONFIG_FILE));
    parse(&arguments, &fs::read(file).unwrap_or_default())
}

/// Returns a text that changes when the engine or the machine restarts, or `None` if the engine's
/// process is not visible.
pub fn engine_instance() -> Option<String> {
    let boot = fs::read_to_string("/proc/sys/kernel/random/boot_id").ok()?;
    Some(format!("{} {}", boot.trim(), engine_process()?.display()))
}

/// Returns true if the last value of a boolean flag is one that Go parses as false.
fn is_flag_false(arguments: &[&str], flag: &str) -> bool {
    let value = flag_values(arguments, flag).pop().unwrap_or_default();
    matches!(value.to_lowercase().as_str(), "false" | "f" | "0")
}

/// Returns the path under which the caller finds the engine's file `path`. The engine may have a
/// mount namespace of its own.
pub fn engine_path(path: &str) -> PathBuf {
    match engine_process() {
        Some(process) => process.join("root").join(path.trim_start_matches('/')),
        None => path.into(),
    }
}

/// Returns the values of a flag that is written as `FLAG VALUE` or `FLAG=VALUE`.
fn flag_values(arguments: &[&str], flag: &str) -> Vec<String> {
    let mut values = Vec::new();
    for (index, argument) in arguments.iter().enumerate() {
        let value = match argument.strip_prefix(flag) {
            Some("") => arguments.get(index + 1).copied(),
            Some(rest) => rest.strip_prefix('='),
            None => None,
        };
        values.extend(value.map(str::to_owned));
    }
    values
}

/// The result of the last search for the engine's process.
struct Search {
    process: Option<PathBuf>,
    at: Instant,
}

/// Returns the engine's directory in `/proc`.
fn engine_process() -> Option<PathBuf> {
    static LAST_SEARCH: Mutex<Option<Search>> = Mutex::new(None);
    let mut last = LAST_SEARCH.lock();

    if let Some(search) = &*last {
        match &search.process {
            Some(process) if is_engine(process) => return Some(process.clone()),
            None if search.at.elapsed() < SEARCH_INTERVAL => return None,
            _ => {}
        }
    }

    let process = fs::read_dir("/proc")
        .ok()?
        .filter_map(|entry| Some(entry.ok()?.path()))
        .find(|path| is_engine(path));
    *last = Some(Search {
        process: process.clone(),
        at: Instant::now(),
    });
    process
}

fn is_engine(process: &Path) -> bool {
    let name = fs::read_to_string(process.join("comm")).unwrap_or_default();
    if name.trim() != "dockerd" {
        return false;
    }

    // Any user can give a process that name.
    if !fs::metadata(process).is_ok_and(|metadata| metadata.uid() == 0) {
        return false;
    }

    let own_namespace = fs::read_link("/proc/thread-self/ns/net").ok();
    own_namespace.is_some() && fs::read_link(process.join("ns/net")).ok() == own_namespace
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn firewall_settings_come_from_flags_and_file() {
        let settings = |iptables, ip_masq| EngineFirewall { iptables, ip_masq };
        let parse = EngineFirewall::parse;

        assert_eq!(
            parse(&["--iptables", "--ip-masq=true"], b""),
            settings(true, true)
        );
        assert_eq!(parse(&["--iptables=false"], b"{}"), settings(false, true));
        assert_eq!(parse(&[], br#"{"ip-masq": false}"#), settings(true, false));
    }

    #[test]
    fn log_settings_come_from_flags_and_file() {
        let expected = EngineLogs {
            driver: "local".to_owned(),
            options: [("max-size".to_owned(), "1g".to_owned())].into(),
        };

        let flags = ["--log-driver", "local", "--log-opt=max-size=1g"];
        assert_eq!(EngineLogs::parse(&flags, b""), expected);
        let file = br#"{"log-driver": "local", "log-opts": {"max-size": "1g"}}"#;
        assert_eq!(EngineLogs::parse(&[], file), expected);
        assert_eq!(EngineLogs::parse(&[], b"{}").driver, "json-file");
    }

    #[test]
    fn dns_settings_come_from_flags_and_file() {
        let arguments = [
            "dockerd",
            "--dns",
            "10.0.0.1",
            "--dns-search=lan",
            "--dns=::1",
        ];
        let file = br#"{"debug": true, "dns-opts": ["ndots:2"]}"#;

        let dns = EngineDns::parse(&arguments, file);
        assert_eq!(dns.servers, ["10.0.0.1", "::1"]);
        assert_eq!(dns.search, ["lan"]);
        assert_eq!(dns.options, ["ndots:2"]);

        let from_file = EngineDns::parse(&[], br#"{"dns": ["10.0.0.2"]}"#);
        assert_eq!(from_file.servers, ["10.0.0.2"]);
        assert_eq!(EngineDns::parse(&["--dns"], b"{"), EngineDns::default());
    }
}
