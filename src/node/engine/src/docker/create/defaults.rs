//! The settings of a container for which peer has safer defaults than Docker.
//!
//! They are not part of the spec, so a running task keeps those that it was created with.

use peer_io_util::engine_config::EngineLogs;
use peer_model::spec::{ContainerSpec, LogDriver};

/// The only log driver whose files grow without a limit by default.
const JSON_FILE: &str = "json-file";
/// The limits of its files. They are those of Docker's driver `local`.
const MAX_LOG_SIZE: &str = "20m";
const MAX_LOG_FILES: &str = "5";

/// Returns the log driver to request, or `None` for the engine's default. `json-file` rotates its
/// files, unless the spec or the engine sets `max-size`.
pub fn log_driver(of_spec: Option<&LogDriver>, engine: &EngineLogs) -> Option<LogDriver> {
    let mut log = of_spec.cloned().unwrap_or_else(|| LogDriver {
        name: String::new(),
        options: Default::default(),
    });

    // The engine adds its own options only to its own driver.
    let uses_engine_driver = log.name.is_empty() || log.name == engine.driver;
    let name = if uses_engine_driver {
        &engine.driver
    } else {
        &log.name
    };
    let is_set = |key: &str| {
        log.options.contains_key(key) || (uses_engine_driver && engine.options.contains_key(key))
    };
    if name != JSON_FILE || is_set("max-size") {
        return of_spec.cloned();
    }

    if !is_set("max-file") {
        log.options
            .insert("max-file".to_owned(), MAX_LOG_FILES.to_owned());
    }
    log.options
        .insert("max-size".to_owned(), MAX_LOG_SIZE.to_owned());
    log.name = JSON_FILE.to_owned();
    Some(log)
}

/// Returns the capabilities to drop. They include `NET_RAW`, with which a container could forge
/// packets, unless the spec adds it.
///
/// `ping` can use an ICMP socket instead, which the engine permits with `ping_group_range`.
pub fn dropped_capabilities(spec: &ContainerSpec) -> Vec<String> {
    let mut dropped = spec.cap_drop.clone();

    let mut listed = spec.cap_add.iter().chain(&spec.cap_drop);
    if !spec.hardware.privileged && !listed.any(|name| includes_net_raw(name)) {
        dropped.push("CAP_NET_RAW".to_owned());
    }
    dropped
}

fn includes_net_raw(capability: &str) -> bool {
    let name = capability.to_ascii_uppercase();
    matches!(name.trim_start_matches("CAP_"), "NET_RAW" | "ALL")
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Parses `NAME KEY=VALUE...`.
    fn driver(text: &str) -> LogDriver {
        let mut words = text.split(' ');
        LogDriver {
            name: words.next().unwrap().to_owned(),
            options: words
                .map(|word| word.split_once('=').unwrap())
                .map(|(key, value)| (key.to_owned(), value.to_owned()))
                .collect(),
        }
    }

    #[test]
    fn json_file_rotates_unless_spec_or_engine_limits_it() {
        let rotated = Some("json-file max-size=20m max-file=5");
        for (of_spec, of_engine, expected) in [
            (None, "json-file", rotated),
            (None, "json-file max-size=1g", None),
            (None, "json-file max-file=2", Some("json-file max-size=20m")),
            (None, "journald", None),
            (Some("json-file"), "local max-size=1g", rotated),
            (
                Some("json-file"),
                "json-file max-size=1g",
                Some("json-file"),
            ),
            (
                Some("json-file max-size=1g"),
                "json-file",
                Some("json-file max-size=1g"),
            ),
            (
                Some(" tag=a"),
                "json-file",
                Some("json-file tag=a max-size=20m max-file=5"),
            ),
            (Some("syslog"), "json-file", Some("syslog")),
        ] {
            let LogDriver { name, options } = driver(of_engine);
            let engine = EngineLogs {
                driver: name,
                options,
            };

            let requested = log_driver(of_spec.map(driver).as_ref(), &engine);
            assert_eq!(
                requested,
                expected.map(driver),
                "{of_spec:?} on {of_engine}"
            );
        }
    }

    #[test]
    fn net_raw_is_dropped_unless_it_is_added() {
        for (added, is_dropped) in [
            ("NET_ADMIN", true),
            ("NET_RAW", false),
            ("cap_net_raw", false),
            ("ALL", false),
        ] {
            let spec = ContainerSpec {
                cap_add: vec![added.to_owned()],
                ..ContainerSpec::default()
            };
            let dropped = dropped_capabilities(&spec);
            assert_eq!(dropped == ["CAP_NET_RAW"], is_dropped, "{added}");
        }
    }
}
