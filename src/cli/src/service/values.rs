//! Parsers for simple service flag values. Each returns the form that Docker's JSON uses, or a
//! message for clap to print.

pub use peer_compose::syntax::{parse_capability, parse_ulimit};
use serde_json::{Value, json};
use std::collections::BTreeMap;
use std::net::IpAddr;
use std::path::Path;

/// Parses `KEY=VALUE`, or `KEY` with an empty value. Used for labels and options.
pub fn parse_pair(text: &str) -> Result<(String, String), String> {
    let (key, value) = text.split_once('=').unwrap_or((text, ""));
    if key.trim().is_empty() {
        return Err("expected KEY=VALUE".to_owned());
    }
    Ok((key.to_owned(), value.to_owned()))
}

/// Parses a non-negative integer.
pub fn parse_count<N: std::str::FromStr>(text: &str) -> Result<N, String> {
    text.parse().map_err(|_| "expected a whole number, 0 or more".to_owned())
}

/// Parses a revision number. Also accepts the id of the change that created the revision, because
/// two revisions can have the same number.
pub fn parse_revision(text: &str) -> Result<String, String> {
    if text.contains('-') { Ok(text.to_owned()) } else { parse_count::<u16>(text).map(|number| number.to_string()) }
}

/// Validates `--gpus`, and returns "" for `none`. Surrounding double quotes are removed, because
/// Docker requires them around a device list.
pub fn parse_gpus(text: &str) -> Result<String, String> {
    let text = text.trim_matches('"');
    if ["", "none"].contains(&text) {
        return Ok(String::new());
    }
    text.parse::<peer_model::spec::devices::Gpus>().map(|_| text.to_owned())
}

/// Validates `--stop-after-disconnect`, and returns "" for `none`.
pub fn parse_stop_after_disconnect(text: &str) -> Result<String, String> {
    if ["", "none"].contains(&text) {
        return Ok(String::new());
    }
    peer_model::spec::parse_stop_after_disconnect(text).map(|_| text.to_owned())
}

/// Parses a generic resource: `KIND=NUMBER`, for example `gpu=2`.
pub fn parse_generic_resource(text: &str) -> Result<(String, u64), String> {
    let mut parsed = peer_model::generic_resources::parse(text)?.into_iter();
    match (parsed.next(), parsed.next()) {
        (Some(resource), None) => Ok(resource),
        _ => Err("expected KIND=NUMBER, for example gpu=2".to_owned()),
    }
}

/// Converts a generic resource to Docker's JSON.
pub fn generic_resource_json((kind, value): &(String, u64)) -> Value {
    json!({ "DiscreteResourceSpec": { "Kind": kind, "Value": value } })
}

/// Like [`parse_pair`], but the `=` is required.
pub fn parse_pair_with_value(text: &str) -> Result<(String, String), String> {
    parse_pair(text).and_then(|pair| if text.contains('=') { Ok(pair) } else { Err("expected KEY=VALUE".to_owned()) })
}

/// Parses `KEY=VALUE`. A `KEY` alone takes its value from the CLI's environment, if it is set
/// there.
pub fn parse_env(text: &str) -> Result<String, String> {
    match text.split_once('=') {
        Some(("", _)) => Err("expected KEY=VALUE or KEY".to_owned()),
        Some(_) => Ok(text.to_owned()),
        None if text.is_empty() => Err("expected KEY=VALUE or KEY".to_owned()),
        None => Ok(std::env::var(text).map_or_else(|_| text.to_owned(), |value| format!("{text}={value}"))),
    }
}

/// Reads a file of `KEY=VALUE` lines. Lines that start with `#` are comments. A `KEY` alone takes
/// its value from the CLI's environment.
pub fn read_env_file(path: &Path) -> Result<Vec<String>, String> {
    let file = path.display();
    let text = std::fs::read_to_string(path).map_err(|error| format!("--env-file {file}: {error}"))?;
    let text = text.strip_prefix('\u{feff}').unwrap_or(&text);
    let mut variables = Vec::new();
    for (number, line) in text.lines().enumerate() {
        let line = line.trim_start();
        if line.is_empty() || line.starts_with('#') {
            continue;
        }
        let invalid = |reason: &str| format!("--env-file {file}: line {}: {reason}", number + 1);
        let name = line.split_once('=').map_or(line, |(name, _)| name);
        if name.trim_end().is_empty() {
            return Err(invalid("the variable name is empty"));
        }
        if name.contains(char::is_whitespace) {
            return Err(invalid("the variable name contains whitespace"));
        }
        match line.contains('=') {
            true => variables.push(line.to_owned()),
            // Skip a variable that is not set in the CLI's environment.
            false => variables.extend(std::env::var(line).ok().map(|value| format!("{line}={value}"))),
        }
    }
    Ok(variables)
}

/// Keeps only the last assignment of each variable, at its original position.
pub fn dedup_env(variables: Vec<String>) -> Vec<String> {
    let name = |env: &str| env.split_once('=').map_or(env, |(name, _)| name).to_owned();
    let last: BTreeMap<String, usize> = variables.iter().enumerate().map(|(n, env)| (name(env), n)).collect();
    variables.into_iter().enumerate().filter(|(n, env)| last.get(&name(env)) == Some(n)).map(|(_, env)| env).collect()
}

/// Converts the flag syntax `host:ip` to Swarm's `IP host`.
pub fn parse_host(text: &str) -> Result<String, String> {
    let (name, ip) = text.split_once([':', '=']).ok_or("expected HOST:IP")?;
    let address = ip.trim_start_matches('[').trim_end_matches(']');
    if name.is_empty() || name.contains(char::is_whitespace) || address.parse::<IpAddr>().is_err() {
        return Err("expected HOST:IP, for example db:10.0.0.9".to_owned());
    }
    Ok(format!("{address} {name}"))
}

/// Parses an IP address and returns its canonical form.
pub fn parse_ip(text: &str) -> Result<String, String> {
    text.trim().parse::<IpAddr>().map(|ip| ip.to_string()).map_err(|_| "expected an IP address".to_owned())
}

/// Checks the syntax of a constraint such as `node.labels.zone==east`, so that a typo is a usage
/// error. The agent does the full validation.
pub fn parse_constraint(text: &str) -> Result<String, String> {
    let parts = text.split_once("==").or_else(|| text.split_once("!="));
    match parts {
        Some((key, value)) if !key.trim().is_empty() && !value.trim().is_empty() => Ok(text.to_owned()),
        _ => Err("expected ATTRIBUTE==VALUE or ATTRIBUTE!=VALUE, for example node.labels.zone==east".to_owned()),
    }
}

/// Parses a placement preference such as `spread=node.labels.zone`, and returns the attribute.
pub fn parse_spread(text: &str) -> Result<String, String> {
    match text.split_once('=') {
        Some(("spread", attribute)) if !attribute.is_empty() => Ok(attribute.to_owned()),
        Some((strategy, _)) if strategy != "spread" => {
            Err(format!("unknown strategy {strategy:?}: only spread is supported"))
        }
        _ => Err("expected spread=ATTRIBUTE, for example spread=node.labels.zone".to_owned()),
    }
}

/// Returns Docker's JSON for a preference that spreads tasks over `attribute`.
pub fn spread_json(attribute: &str) -> Value {
    json!({ "Spread": { "SpreadDescriptor": attribute } })
}

/// Parses a failure ratio from 0 to 1.
pub fn parse_ratio(text: &str) -> Result<f64, String> {
    let invalid = || "expected a ratio from 0 to 1, for example 0.2".to_owned();
    let ratio: f64 = text.parse().map_err(|_| invalid())?;
    if (0.0..=1.0).contains(&ratio) { Ok(ratio) } else { Err(invalid()) }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pairs_and_env_variables_are_parsed() {
        assert_eq!(parse_pair("tier=front=1").unwrap(), ("tier".to_owned(), "front=1".to_owned()));
        assert_eq!(parse_pair("ssd").unwrap(), ("ssd".to_owned(), String::new()));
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
        std::fs::write(&file, "\u{feff}# comment\n\nA=1\n  B=two words \nPEER_TEST_NOT_SET\n").unwrap();
        assert_eq!(read_env_file(&file).unwrap(), ["A=1", "B=two words "]);
        std::fs::write(&file, "A=1\nB C=2\n").unwrap();
        assert!(read_env_file(&file).unwrap_err().ends_with("line 2: the variable name contains whitespace"));
        assert!(read_env_file(&dir.path().join("none")).unwrap_err().contains("--env-file"));
    }

    #[test]
    fn hosts_are_parsed() {
        assert_eq!(parse_host("db:10.0.0.9").unwrap(), "10.0.0.9 db");
        assert_eq!(parse_host("db:[fd00::1]").unwrap(), "fd00::1 db");
        assert!(parse_host("db").is_err() && parse_host("db:name").is_err() && parse_host(":1.2.3.4").is_err());
    }

    #[test]
    fn placement_rules_and_ratios_are_validated() {
        assert!(parse_constraint("node.role==worker").is_ok() && parse_constraint("node.labels.x != y").is_ok());
        assert!(parse_constraint("node.role=worker").is_err() && parse_constraint("==x").is_err());
        assert_eq!(parse_spread("spread=node.labels.zone").unwrap(), "node.labels.zone");
        assert!(parse_spread("binpack=x").unwrap_err().contains("only spread"));
        assert!(parse_ratio("0.25").is_ok() && parse_ratio("1.5").is_err() && parse_ratio("NaN").is_err());
    }
}
