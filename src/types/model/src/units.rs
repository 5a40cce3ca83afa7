//! Parsing and formatting of durations, sizes, CPU counts and booleans, in the Go syntax that
//! Docker uses.

use std::str::FromStr;

/// An invalid duration, size, CPU count or boolean. The strings are the rejected input.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum UnitError {
    /// The duration is malformed.
    #[error(
        "{0:?} is not a duration: expected a number and a unit (ns, us, ms, s, m, h), \
         for example 500ms or 1m30s"
    )]
    InvalidDuration(String),
    /// The duration starts with a minus sign.
    #[error("a duration cannot be negative")]
    NegativeDuration,
    /// The duration exceeds `i64::MAX` nanoseconds.
    #[error("duration {0:?} is too long")]
    DurationTooLong(String),
    /// The size is malformed.
    #[error(
        "{0:?} is not a size: expected a number with an optional suffix b, k, m, g or t, \
         for example 64m"
    )]
    InvalidSize(String),
    /// The size exceeds `i64::MAX` bytes.
    #[error("size {0:?} is too large")]
    SizeTooLarge(String),
    /// The CPU count is malformed or too large.
    #[error("{0:?} is not a number of CPUs: expected a decimal number, for example 2 or 0.5")]
    InvalidCpus(String),
    /// The CPU count is not a whole number of billionths.
    #[error("{0:?} is too precise: use at most nine decimal places")]
    CpusTooPrecise(String),
    /// The boolean is not one of Go's spellings.
    #[error("expected true or false")]
    InvalidBool,
}

/// A duration in nanoseconds, the unit of Docker's API. At most `i64::MAX`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct Nanos(pub u64);

impl FromStr for Nanos {
    type Err = UnitError;

    /// Parses Go's duration syntax, for example "1m30s", "500ms", "1.5h" or "0".
    fn from_str(text: &str) -> Result<Self, UnitError> {
        let invalid = || UnitError::InvalidDuration(text.to_owned());
        if text.starts_with('-') {
            return Err(UnitError::NegativeDuration);
        }

        let mut rest = text.strip_prefix('+').unwrap_or(text);
        if rest == "0" {
            return Ok(Self(0));
        }
        if rest.is_empty() {
            return Err(invalid());
        }

        let mut total: u128 = 0;
        while !rest.is_empty() {
            let (number, tail) = split_number(rest);
            let unit_end = tail.find(is_number_char).unwrap_or(tail.len());
            let (unit, tail) = tail.split_at(unit_end);

            let scale = unit_nanos(unit).ok_or_else(invalid)?;
            let nanos = parse_scaled(number, scale).ok_or_else(invalid)?;
            total = total.saturating_add(nanos);
            rest = tail;
        }

        // Docker stores durations as signed 64-bit integers.
        i64::try_from(total)
            .map(|nanos| Self(nanos.unsigned_abs()))
            .map_err(|_| UnitError::DurationTooLong(text.to_owned()))
    }
}

fn is_number_char(c: char) -> bool {
    c.is_ascii_digit() || c == '.'
}

/// Splits `text` after its leading digits and dots.
fn split_number(text: &str) -> (&str, &str) {
    let end = text.find(|c| !is_number_char(c)).unwrap_or(text.len());
    text.split_at(end)
}

fn unit_nanos(unit: &str) -> Option<u64> {
    Some(match unit {
        "ns" => 1,
        "us" | "µs" | "μs" => 1_000,
        "ms" => 1_000_000,
        "s" => 1_000_000_000,
        "m" => 60_000_000_000,
        "h" => 3_600_000_000_000,
        _ => return None,
    })
}

/// Parses a decimal number and multiplies it by `scale` in integer arithmetic, rounding down.
/// Returns `None` if the number is malformed or too long.
fn parse_scaled(number: &str, scale: u64) -> Option<u128> {
    // With this many digits, the products below fit in 128 bits.
    const MAX_DIGITS: usize = 18;

    let (whole, fraction) = number.split_once('.').unwrap_or((number, ""));
    if whole.is_empty() && fraction.is_empty() {
        return None;
    }
    if fraction.contains('.') || whole.len() > MAX_DIGITS {
        return None;
    }

    let fraction = fraction.get(..fraction.len().min(MAX_DIGITS))?;
    let denominator = 10u128.pow(u32::try_from(fraction.len()).ok()?);
    let scale = u128::from(scale);

    Some(parse_digits(whole)? * scale + parse_digits(fraction)? * scale / denominator)
}

/// Parses one side of a decimal point. An empty side, as in `.5` or `5.`, is zero.
fn parse_digits(text: &str) -> Option<u128> {
    if text.is_empty() {
        return Some(0);
    }
    text.parse().ok()
}

/// A size in bytes. Suffixes are powers of 1024: "64m", "1.5g", "512KiB", "1024".
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Bytes(pub u64);

impl FromStr for Bytes {
    type Err = UnitError;

    fn from_str(text: &str) -> Result<Self, UnitError> {
        let invalid = || UnitError::InvalidSize(text.to_owned());

        let (number, unit) = split_number(text);
        let power = match unit.trim_start().to_ascii_lowercase().as_str() {
            "" | "b" => 0,
            "k" | "kb" | "ki" | "kib" => 1,
            "m" | "mb" | "mi" | "mib" => 2,
            "g" | "gb" | "gi" | "gib" => 3,
            "t" | "tb" | "ti" | "tib" => 4,
            "p" | "pb" | "pi" | "pib" => 5,
            _ => return Err(invalid()),
        };

        let bytes = parse_scaled(number, 1 << (10 * power)).ok_or_else(invalid)?;
        i64::try_from(bytes)
            .map(|bytes| Self(bytes.unsigned_abs()))
            .map_err(|_| UnitError::SizeTooLarge(text.to_owned()))
    }
}

/// A CPU count such as "0.5" or "2", in billionths of a CPU.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct NanoCpus(pub u64);

impl FromStr for NanoCpus {
    type Err = UnitError;

    fn from_str(text: &str) -> Result<Self, UnitError> {
        let invalid = || UnitError::InvalidCpus(text.to_owned());

        if let Some((_, fraction)) = text.split_once('.')
            && fraction.trim_end_matches('0').len() > 9
        {
            return Err(UnitError::CpusTooPrecise(text.to_owned()));
        }

        let cpus = parse_scaled(text, 1_000_000_000).ok_or_else(invalid)?;
        i64::try_from(cpus)
            .map(|cpus| Self(cpus.unsigned_abs()))
            .map_err(|_| invalid())
    }
}

/// Parses a boolean like Go's `strconv.ParseBool`, for flags such as `--detach=false`.
pub fn parse_bool(text: &str) -> Result<bool, UnitError> {
    match text {
        "1" | "t" | "T" | "true" | "TRUE" | "True" => Ok(true),
        "0" | "f" | "F" | "false" | "FALSE" | "False" => Ok(false),
        _ => Err(UnitError::InvalidBool),
    }
}

/// Formats a duration like Go: "1m30s", "500ms", "0s".
pub fn format_duration(nanos: u64) -> String {
    const SECOND: u64 = 1_000_000_000;
    const MINUTE: u64 = 60 * SECOND;

    match nanos {
        0 => "0s".to_owned(),
        1..1_000 => format!("{nanos}ns"),
        1_000..1_000_000 => format!("{}µs", format_decimal(nanos, 1_000)),
        1_000_000..SECOND => format!("{}ms", format_decimal(nanos, 1_000_000)),
        _ => {
            let minutes = nanos / MINUTE;
            let seconds = format!("{}s", format_decimal(nanos % MINUTE, SECOND));
            match (minutes / 60, minutes % 60) {
                (0, 0) => seconds,
                (0, minutes) => format!("{minutes}m{seconds}"),
                (hours, minutes) => format!("{hours}h{minutes}m{seconds}"),
            }
        }
    }
}

/// Formats `value / unit` without trailing zeros. `unit` must be a power of ten.
fn format_decimal(value: u64, unit: u64) -> String {
    let width = unit.ilog10() as usize;
    let text = format!("{}.{:0width$}", value / unit, value % unit);
    text.trim_end_matches('0').trim_end_matches('.').to_owned()
}

/// Formats a size with four significant digits and a binary unit: "23.54GiB".
pub fn format_size(bytes: u64) -> String {
    const UNITS: [&str; 7] = ["B", "KiB", "MiB", "GiB", "TiB", "PiB", "EiB"];

    #[allow(clippy::cast_precision_loss)]
    let mut value = bytes as f64;

    let mut unit = 0;
    while value >= 1024.0 && unit + 1 < UNITS.len() {
        value /= 1024.0;
        unit += 1;
    }

    let decimals = match value {
        1000.0.. => 0,
        100.0.. => 1,
        10.0.. => 2,
        _ => 3,
    };

    let text = format!("{value:.decimals$}");
    let text = if text.contains('.') {
        text.trim_end_matches('0').trim_end_matches('.')
    } else {
        &text
    };

    format!("{text}{}", UNITS.get(unit).unwrap_or(&"B"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn duration_parsing_matches_go() {
        let nanos = |text: &str| text.parse::<Nanos>().map(|n| n.0);
        assert_eq!(nanos("1m30s"), Ok(90_000_000_000));
        assert_eq!(nanos("500ms"), Ok(500_000_000));
        assert_eq!(nanos("1.5h"), Ok(5_400_000_000_000));
        assert_eq!(nanos(".5s"), Ok(500_000_000));
        assert_eq!(nanos("0"), Ok(0));
        assert_eq!(nanos("1us2ns"), Ok(1_002));
        for invalid in [
            "",
            "5",
            "s",
            "1x",
            "-1s",
            "1.2.3s",
            ".s",
            "1 s",
            "99999999999999999999h",
            "300000000h",
        ] {
            assert!(nanos(invalid).is_err(), "{invalid}");
        }
    }

    #[test]
    fn duration_formatting_matches_go() {
        for text in [
            "0s", "5s", "1m30s", "500ms", "1.5s", "1h0m0s", "2h3m4.5s", "12µs", "7ns",
        ] {
            assert_eq!(format_duration(text.parse::<Nanos>().unwrap().0), text);
        }
    }

    #[test]
    fn sizes_and_cpus_use_docker_units() {
        let bytes = |text: &str| text.parse::<Bytes>().map(|b| b.0).ok();
        assert_eq!(bytes("64m"), Some(67_108_864));
        assert_eq!(bytes("64M"), bytes("64MiB"));
        assert_eq!(bytes("1.5g"), Some(1_610_612_736));
        assert_eq!(bytes("1024"), Some(1024));
        assert_eq!(
            (bytes("64x"), bytes(""), bytes("-1m"), bytes("m")),
            (None, None, None, None)
        );
        let cpus = |text: &str| text.parse::<NanoCpus>().map(|c| c.0).ok();
        assert_eq!(
            (cpus("0.5"), cpus("2"), cpus(".000000001")),
            (Some(500_000_000), Some(2_000_000_000), Some(1))
        );
        assert_eq!(
            (cpus("0.0000000001"), cpus("two"), cpus("-1")),
            (None, None, None)
        );
        assert_eq!(format_size(25_276_510_208), "23.54GiB");
        assert_eq!(format_size(67_108_864), "64MiB");
        assert_eq!(format_size(1_000), "1000B");
    }
}
