//! Parsers for the capabilities and resource limits of a container's process.

use peer_api_types::Ulimit;

/// The value of a ulimit that has no limit.
const UNLIMITED: i64 = -1;

/// The name of a capability is empty.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("expected a capability, for example NET_ADMIN")]
pub struct EmptyCapability;

/// Normalizes a capability name: `net_admin` becomes `CAP_NET_ADMIN`.
///
/// Two keywords of the docker CLI get no prefix. `ALL` stands for every capability, and `RESET`
/// clears a service's list of added or dropped capabilities.
pub fn parse_capability(text: &str) -> Result<String, EmptyCapability> {
    let upper = text.trim().to_ascii_uppercase();
    match upper.as_str() {
        "" => Err(EmptyCapability),
        "ALL" | "RESET" => Ok(upper),
        _ if upper.starts_with("CAP_") => Ok(upper),
        _ => Ok(format!("CAP_{upper}")),
    }
}

/// An invalid ulimit.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum UlimitError {
    /// The name is missing, or a limit is not a number.
    #[error("expected NAME=SOFT[:HARD], for example nofile=1024:2048")]
    Malformed,
    /// The soft limit is greater than the hard limit.
    #[error("the soft limit must not exceed the hard limit")]
    SoftExceedsHard,
}

/// Parses a ulimit such as `nofile=1024:2048` or `core=unlimited`. The result always has a name, in
/// lower case, and both limits. Without a hard limit, the soft one applies to both.
pub fn parse_ulimit(text: &str) -> Result<Ulimit, UlimitError> {
    let (name, limits) = text
        .split_once('=')
        .filter(|(name, _)| !name.is_empty())
        .ok_or(UlimitError::Malformed)?;

    let (soft, hard) = limits.split_once(':').unwrap_or((limits, limits));
    let soft = parse_limit(soft)?;
    let hard = parse_limit(hard)?;
    if hard != UNLIMITED && (soft == UNLIMITED || soft > hard) {
        return Err(UlimitError::SoftExceedsHard);
    }

    Ok(Ulimit {
        name: Some(name.to_ascii_lowercase()),
        soft: Some(soft),
        hard: Some(hard),
        // The remaining field holds unknown JSON keys.
        ..Ulimit::default()
    })
}

fn parse_limit(text: &str) -> Result<i64, UlimitError> {
    match text {
        "unlimited" => Ok(UNLIMITED),
        _ => text.parse().map_err(|_| UlimitError::Malformed),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn ulimits_are_parsed() {
        let ulimit = |text: &str| parse_ulimit(text).map(|ulimit| json!(ulimit));
        assert_eq!(
            ulimit("nofile=1024:2048"),
            Ok(json!({ "Name": "nofile", "Hard": 2048, "Soft": 1024 }))
        );
        assert_eq!(
            ulimit("core=unlimited"),
            Ok(json!({ "Name": "core", "Hard": -1, "Soft": -1 }))
        );
        assert_eq!(ulimit("nofile=3:2"), Err(UlimitError::SoftExceedsHard));
        assert_eq!(ulimit("nofile"), Err(UlimitError::Malformed));
    }

    #[test]
    fn capabilities_are_normalized() {
        assert_eq!(parse_capability("net_admin").unwrap(), "CAP_NET_ADMIN");
        assert_eq!(parse_capability("all").unwrap(), "ALL");
    }
}
