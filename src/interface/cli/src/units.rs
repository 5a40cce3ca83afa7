//! Parsing and formatting of times and ages, in the style of the docker CLI.
//!
//! Durations, sizes and CPU counts are in [`peer_model::units`].

use jiff::Timestamp;
use peer_model::units::{Nanos, UnitError};
use std::time::Duration;

/// The value of a `--since` or `--until` flag is not a time.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error(
    "expected a duration (10m, 2d), a time with its zone (2026-11-22T20:26:09Z) or a Unix timestamp"
)]
pub struct InvalidTime;

/// The value of a `--since` or `--until` flag: a relative or an absolute time.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Since {
    /// This many nanoseconds before now.
    Ago(u64),
    /// An absolute time.
    At(Timestamp),
}

/// Parses a duration ("10m"), an RFC 3339 time ("2026-11-22T20:26:09Z") or a Unix timestamp.
pub fn parse_since(text: &str) -> Result<Since, InvalidTime> {
    // As in the docker CLI, "0" is the Unix epoch and "0s" is now.
    if let Ok(Nanos(nanos)) = parse_lifetime(text)
        && text != "0"
    {
        return Ok(Since::Ago(nanos));
    }

    // The range excludes NaN and huge values, for which `from_secs_f64` would panic.
    let seconds = text
        .parse::<f64>()
        .ok()
        .filter(|seconds| (0.0..1e10).contains(seconds));
    let timestamp = match seconds {
        Some(seconds) => {
            Timestamp::from_duration(jiff::SignedDuration::from_secs_f64(seconds)).ok()
        }
        None => text.parse().ok(),
    };
    timestamp.map(Since::At).ok_or(InvalidTime)
}

impl Since {
    /// Returns the nanoseconds since the Unix epoch, or 0 for an earlier time.
    pub fn to_unix_nanos(self, now: Timestamp) -> i128 {
        let nanos = match self {
            Since::Ago(nanos) => now.as_nanosecond() - i128::from(nanos),
            Since::At(timestamp) => timestamp.as_nanosecond(),
        };
        nanos.max(0)
    }

    /// Returns the time as Unix seconds with nine decimal places, the format of Docker's query
    /// parameters.
    pub fn to_unix_seconds(self, now: Timestamp) -> String {
        let nanos = self.to_unix_nanos(now);
        format!("{}.{:09}", nanos / 1_000_000_000, nanos % 1_000_000_000)
    }
}

/// Parses a duration in Go's syntax, or a number of days such as `7d`.
pub fn parse_lifetime(text: &str) -> Result<Nanos, UnitError> {
    let days = text
        .strip_suffix('d')
        .and_then(|days| days.parse::<u16>().ok());
    match days {
        Some(days) => format!("{}h", u32::from(days) * 24).parse(),
        None => text.parse(),
    }
}

/// Formats an age with the docker CLI's rounding: "About a minute", "3 weeks".
pub fn format_age(age: Duration) -> String {
    let seconds = age.as_secs();
    let minutes = seconds / 60;
    if minutes < 60 {
        return match seconds {
            0 => "Less than a second".to_owned(),
            1 => "1 second".to_owned(),
            2..60 => format!("{seconds} seconds"),
            60..120 => "About a minute".to_owned(),
            _ => format!("{minutes} minutes"),
        };
    }

    // Hours are rounded to the nearest. All other units are rounded down.
    let hours = (seconds + 1_800) / 3_600;
    let days = hours / 24;
    match days {
        0 if hours == 1 => "About an hour".to_owned(),
        0..2 => format!("{hours} hours"),
        2..14 => format!("{days} days"),
        14..60 => format!("{} weeks", days / 7),
        60..730 => format!("{} months", days / 30),
        _ => format!("{} years", seconds / 3_600 / 24 / 365),
    }
}

/// Returns the time from the RFC 3339 timestamp `text` until `now`. Returns zero for a future
/// timestamp and `None` for an invalid one.
pub fn age(text: &str, now: Timestamp) -> Option<Duration> {
    let timestamp: Timestamp = text.parse().ok()?;
    Some(Duration::try_from(now.duration_since(timestamp)).unwrap_or_default())
}

/// Formats an RFC 3339 timestamp relative to `now`: "5 seconds ago".
pub fn format_ago(text: &str, now: Timestamp) -> String {
    age(text, now).map_or_else(
        || "at an unknown time".to_owned(),
        |age| format!("{} ago", format_age(age)),
    )
}

/// Formats an RFC 3339 timestamp in Go's default layout, in lower case like the docker CLI:
/// "2026-11-22 20:26:09.341145961 +0000 utc". Invalid input is returned unchanged.
pub fn format_timestamp(text: &str) -> String {
    match text.parse::<Timestamp>() {
        Ok(timestamp) => format!("{} +0000 utc", timestamp.strftime("%Y-%m-%d %H:%M:%S%.f")),
        Err(_) => text.to_owned(),
    }
}

/// Returns a phrase such as `1 node` or `3 nodes`.
pub fn with_count(number: usize, noun: &str) -> String {
    format!("{number} {noun}{}", if number == 1 { "" } else { "s" })
}

/// Converts the first letter to upper case and the rest to lower case, as the docker CLI does for
/// states.
pub fn capitalize(text: &str) -> String {
    let mut chars = text.chars();
    let first = chars
        .next()
        .map(|c| c.to_uppercase().collect::<String>())
        .unwrap_or_default();
    first + &chars.as_str().to_lowercase()
}

/// Formats an RFC 3339 time in whole seconds. Other text is returned unchanged.
pub fn format_time(text: &str) -> String {
    match text.parse::<jiff::Timestamp>() {
        Ok(time) => time.strftime("%Y-%m-%dT%H:%M:%SZ").to_string(),
        Err(_) => text.to_owned(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn age_rounding_matches_docker() {
        let formatted = |seconds: u64| format_age(Duration::from_secs(seconds));
        assert_eq!(formatted(0), "Less than a second");
        assert_eq!(formatted(1), "1 second");
        assert_eq!(formatted(59), "59 seconds");
        assert_eq!(formatted(119), "About a minute");
        assert_eq!(formatted(45 * 60), "45 minutes");
        assert_eq!(formatted(89 * 60), "About an hour");
        assert_eq!(formatted(47 * 3_600), "47 hours");
        assert_eq!(formatted(3 * 86_400), "3 days");
        assert_eq!(formatted(20 * 86_400), "2 weeks");
        assert_eq!(formatted(90 * 86_400), "3 months");
        assert_eq!(formatted(3 * 365 * 86_400), "3 years");
    }

    #[test]
    fn timestamp_formatting_matches_docker() {
        assert_eq!(
            format_timestamp("2026-11-22T20:26:09.341145961Z"),
            "2026-11-22 20:26:09.341145961 +0000 utc"
        );
        assert_eq!(
            format_timestamp("2026-11-22T20:26:09Z"),
            "2026-11-22 20:26:09 +0000 utc"
        );
        let now: Timestamp = "2026-11-22T20:26:14.5Z".parse().unwrap();
        assert_eq!(
            format_ago("2026-11-22T20:26:09.341145961Z", now),
            "5 seconds ago"
        );
        assert_eq!(
            format_ago("2027-11-22T20:26:09Z", now),
            "Less than a second ago",
            "a future timestamp is treated as now"
        );
    }
}
