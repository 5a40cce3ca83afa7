//! Parsers for simple flag values. Each returns the form that the API uses, or an error for clap
//! to print.
//!
//! Some flags are stored as service labels. Their parsers return "" for `none`, because `set_label`
//! removes a label whose value is empty.

use crate::user_file::read_user_file;
use peer_api_types::ServiceSpec;
use std::collections::BTreeMap;
use std::net::IpAddr;
use std::path::Path;

/// An invalid flag value. clap adds the flag and the value to the message.
#[derive(Debug, thiserror::Error)]
pub enum ValueError {
    #[error("expected KEY=VALUE")]
    Pair,
    #[error("expected a whole number, 0 or more")]
    Count,
    #[error("expected KEY=VALUE or KEY")]
    Env,
    #[error("expected KIND=NUMBER, for example gpu=2")]
    NotOneResource,
    #[error(transparent)]
    GenericResource(peer_model::nodes::generic_resources::GenericResourceError),
    #[error("expected HOST:IP")]
    HostWithoutAddress,
    #[error("expected HOST:IP, for example db:10.0.0.9")]
    Host,
    #[error("expected an IP address")]
    Ip,
    #[error("expected ATTRIBUTE==VALUE or ATTRIBUTE!=VALUE, for example node.labels.zone==east")]
    Constraint,
    #[error("unknown strategy {0:?}: only spread is supported")]
    UnknownStrategy(String),
    #[error("expected spread=ATTRIBUTE, for example spread=node.labels.zone")]
    Spread,
    #[error("expected a ratio from 0 to 1, for example 0.2")]
    Ratio,
    #[error("expected SERVICE=N, for example web=5")]
    Scale,
    #[error("{0:?} is not a valid number of tasks: expected SERVICE=N, for example web=5")]
    ScaleCount(String),
}

/// An unreadable or invalid `--env-file`. Line numbers start at 1.
#[derive(Debug, thiserror::Error)]
pub enum EnvFileError {
    #[error(transparent)]
    Read(#[from] std::io::Error),
    #[error("line {0}: the variable name is empty")]
    EmptyName(usize),
    #[error("line {0}: the variable name contains whitespace")]
    WhitespaceInName(usize),
}

/// Parses `KEY=VALUE`, or `KEY` with an empty value. Used for labels and options.
pub fn parse_pair(text: &str) -> Result<(String, String), ValueError> {
    let (key, value) = text.split_once('=').unwrap_or((text, ""));
    if key.trim().is_empty() {
        return Err(ValueError::Pair);
    }

    Ok((key.to_owned(), value.to_owned()))
}

/// Parses a non-negative integer.
pub fn parse_count<N: std::str::FromStr>(text: &str) -> Result<N, ValueError> {
    text.parse().map_err(|_| ValueError::Count)
}

/// Parses a revision number. Also accepts the id of the change that created the revision, because
/// two revisions can have the same number.
pub fn parse_revision(text: &str) -> Result<String, ValueError> {
    if text.contains('-') {
        Ok(text.to_owned())
    } else {
        parse_count::<u16>(text).map(|number| number.to_string())
    }
}

/// Validates `--gpus`, and returns "" for `none`. Surrounding double quotes are removed, because
/// Docker requires them around a device list.
pub fn parse_gpus(text: &str) -> Result<String, peer_model::spec::devices::HardwareError> {
    let text = text.trim_matches('"');
    if ["", "none"].contains(&text) {
        return Ok(String::new());
    }

    text.parse::<peer_model::spec::devices::Gpus>()
        .map(|_| text.to_owned())
}

/// Validates `--stop-after-disconnect`, and returns "" for `none`.
pub fn parse_stop_after_disconnect(
    text: &str,
) -> Result<String, peer_model::spec::StopAfterDisconnectError> {
    if ["", "none"].contains(&text) {
        return Ok(String::new());
    }

    peer_model::spec::parse_stop_after_disconnect(text).map(|_| text.to_owned())
}

/// Parses a generic resource: `KIND=NUMBER`, for example `gpu=2`.
pub fn parse_generic_resource(text: &str) -> Result<(String, u64), ValueError> {
    let mut parsed = peer_model::nodes::generic_resources::parse(text)
        .map_err(ValueError::GenericResource)?
        .into_iter();
    match (parsed.next(), parsed.next()) {
        (Some(resource), None) => Ok(resource),
        _ => Err(ValueError::NotOneResource),
    }
}

/// Like [`parse_pair`], but the `=` is required.
pub fn parse_pair_with_value(text: &str) -> Result<(String, String), ValueError> {
    if !text.contains('=') {
        return Err(ValueError::Pair);
    }

    parse_pair(text)
}

/// Parses `KEY=VALUE`. A `KEY` alone takes its value from the CLI's environment, if it is set
/// there.
pub fn parse_env(text: &str) -> Result<String, ValueError> {
    if env_name(text).is_empty() {
        return Err(ValueError::Env);
    }
    if text.contains('=') {
        return Ok(text.to_owned());
    }

    match std::env::var(text) {
        Ok(value) => Ok(format!("{text}={value}")),
        Err(_) => Ok(text.to_owned()),
    }
}

/// Reads a file of `KEY=VALUE` lines. Lines that start with `#` are comments. A `KEY` alone takes
/// its value from the CLI's environment.
pub fn read_env_file(path: &Path) -> Result<Vec<String>, EnvFileError> {
    let text = read_user_file(path)?;

    let mut variables = Vec::new();
    for (number, line) in (1..).zip(text.lines()) {
        let line = line.trim_start();
        if line.is_empty() || line.starts_with('#') {
            continue;
        }

        let name = env_name(line);
        if name.trim_end().is_empty() {
            return Err(EnvFileError::EmptyName(number));
        }
        if name.contains(char::is_whitespace) {
            return Err(EnvFileError::WhitespaceInName(number));
        }

        // A `KEY` that is not set in the CLI's environment is skipped.
        if line.contains('=') {
            variables.push(line.to_owned());
        } else if let Ok(value) = std::env::var(line) {
            variables.push(format!("{line}={value}"));
        }
    }

    Ok(variables)
}

/// Keeps only the last assignment of each variable, at its original position.
pub fn dedup_env(variables: Vec<String>) -> Vec<String> {
    let last_index: BTreeMap<&str, usize> = variables
        .iter()
        .enumerate()
        .map(|(index, variable)| (env_name(variable), index))
        .collect();

    variables
        .iter()
        .enumerate()
        .filter(|(index, variable)| last_index.get(env_name(variable)) == Some(index))
        .map(|(_, variable)| variable.clone())
        .collect()
}

/// Returns the `KEY` of `KEY=VALUE` or of `KEY` alone.
pub fn env_name(variable: &str) -> &str {
    variable.split_once('=').map_or(variable, |(name, _)| name)
}

/// Converts the flag syntax `host:ip` to Swarm's `IP host`.
pub fn parse_host(text: &str) -> Result<String, ValueError> {
    let (name, ip) = text
        .split_once([':', '='])
        .ok_or(ValueError::HostWithoutAddress)?;
    let address = ip.trim_start_matches('[').trim_end_matches(']');
    if name.is_empty() || name.contains(char::is_whitespace) || address.parse::<IpAddr>().is_err() {
        return Err(ValueError::Host);
    }

    Ok(format!("{address} {name}"))
}

/// Parses an IP address and returns its canonical form.
pub fn parse_ip(text: &str) -> Result<String, ValueError> {
    text.trim()
        .parse::<IpAddr>()
        .map(|ip| ip.to_string())
        .map_err(|_| ValueError::Ip)
}

/// Checks the syntax of a constraint such as `node.labels.zone==east`, so that a typo is a usage
/// error. The agent does the full validation.
pub fn parse_constraint(text: &str) -> Result<String, ValueError> {
    let parts = text.split_once("==").or_else(|| text.split_once("!="));
    match parts {
        Some((key, value)) if !key.trim().is_empty() && !value.trim().is_empty() => {
            Ok(text.to_owned())
        }
        _ => Err(ValueError::Constraint),
    }
}

/// Parses a placement preference such as `spread=node.labels.zone`, and returns the attribute.
pub fn parse_spread(text: &str) -> Result<String, ValueError> {
    match text.split_once('=') {
        Some(("spread", attribute)) if !attribute.is_empty() => Ok(attribute.to_owned()),
        Some((strategy, _)) if strategy != "spread" => {
            Err(ValueError::UnknownStrategy(strategy.to_owned()))
        }
        _ => Err(ValueError::Spread),
    }
}

/// Parses an argument of `service scale`: `SERVICE=N`.
pub fn parse_scale(text: &str) -> Result<(String, u64), ValueError> {
    let (service, count) = text
        .split_once('=')
        .filter(|(service, _)| !service.is_empty())
        .ok_or(ValueError::Scale)?;
    let count = count
        .parse()
        .map_err(|_| ValueError::ScaleCount(count.to_owned()))?;

    Ok((service.to_owned(), count))
}

/// Parses a failure ratio from 0 to 1.
pub fn parse_ratio(text: &str) -> Result<f64, ValueError> {
    text.parse()
        .ok()
        .filter(|ratio| (0.0..=1.0).contains(ratio))
        .ok_or(ValueError::Ratio)
}

/// Sets a service label, or removes it if `value` is empty.
pub fn set_label(spec: &mut ServiceSpec, key: &str, value: &str) {
    if value.is_empty() {
        spec.labels_mut().remove(key);
    } else {
        spec.labels_mut().insert(key.to_owned(), value.to_owned());
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pairs_and_env_variables_are_parsed() {
        assert_eq!(
            parse_pair("tier=front=1").unwrap(),
            ("tier".to_owned(), "front=1".to_owned())
        );
        assert_eq!(
            parse_pair("ssd").unwrap(),
            ("ssd".to_owned(), String::new())
        );
        assert!(parse_pair("=x").is_err() && parse_pair_with_value("ssd").is_err());
        assert_eq!(parse_env("A=b=c").unwrap(), "A=b=c");
        assert_eq!(parse_env("PEER_TEST_NOT_SET").unwrap(), "PEER_TEST_NOT_SET");
        assert!(parse_env("").is_err() && parse_env("=x").is_err());
        let variables = ["A=1", "B=1", "A=2"].map(str::to_owned).to_vec();
        assert_eq!(dedup_env(variables), ["B=1", "A=2"]);
    }

    #[test]
    fn env_file_skips_comments_and_rejects_invalid_names() {
        let dir = tempfile::tempdir().unwrap();
        let file = dir.path().join("env");
        std::fs::write(
            &file,
            "\u{feff}# comment\n\nA=1\n  B=two words \nPEER_TEST_NOT_SET\n",
        )
        .unwrap();
        assert_eq!(read_env_file(&file).unwrap(), ["A=1", "B=two words "]);
        std::fs::write(&file, "A=1\nB C=2\n").unwrap();
        assert!(
            read_env_file(&file)
                .unwrap_err()
                .to_string()
                .ends_with("line 2: the variable name contains whitespace")
        );
        assert!(matches!(
            read_env_file(&dir.path().join("none")),
            Err(EnvFileError::Read(_))
        ));
    }

    #[test]
    fn hosts_are_parsed() {
        assert_eq!(parse_host("db:10.0.0.9").unwrap(), "10.0.0.9 db");
        assert_eq!(parse_host("db:[fd00::1]").unwrap(), "fd00::1 db");
        assert!(
            parse_host("db").is_err()
                && parse_host("db:name").is_err()
                && parse_host(":1.2.3.4").is_err()
        );
    }

    #[test]
    fn placement_rules_and_ratios_are_validated() {
        assert!(
            parse_constraint("node.role==worker").is_ok()
                && parse_constraint("node.labels.x != y").is_ok()
        );
        assert!(parse_constraint("node.role=worker").is_err() && parse_constraint("==x").is_err());
        assert_eq!(
            parse_spread("spread=node.labels.zone").unwrap(),
            "node.labels.zone"
        );
        assert!(
            parse_spread("binpack=x")
                .unwrap_err()
                .to_string()
                .contains("only spread")
        );
        assert!(
            parse_ratio("0.25").is_ok()
                && parse_ratio("1.5").is_err()
                && parse_ratio("NaN").is_err()
        );
    }
}
