//! Parsers for the output of the load generators `ab` and `wrk`.

use anyhow::{Context, Result, bail};

/// Returns the number of socket errors and error responses in the output of `wrk`.
pub fn wrk_failures(output: &str) -> u64 {
    // wrk prints each of these lines only if it counted such a failure.
    let mut failures = 0;
    for key in ["Socket errors:", "Non-2xx or 3xx responses:"] {
        let counts = output
            .lines()
            .find_map(|line| line.trim().strip_prefix(key))
            .unwrap_or_default();

        failures += counts
            .split(|c: char| !c.is_ascii_digit())
            .filter_map(|word| word.parse::<u64>().ok())
            .sum::<u64>();
    }

    failures
}

/// Returns the word after `key` on the first line that starts with `key`.
fn word_after<'t>(text: &'t str, key: &str) -> Result<&'t str> {
    let rest = text.lines().find_map(|line| line.trim().strip_prefix(key));
    rest.and_then(|rest| rest.split_whitespace().next())
        .with_context(|| format!("no {key:?} in: {text}"))
}

/// Parses the number after `key`, on the first line that starts with `key`.
pub fn number_after(text: &str, key: &str) -> Result<f64> {
    let word = word_after(text, key)?;
    word.parse().with_context(|| format!("{key} {word}"))
}

/// Parses the duration after `key` in wrk's format (`317.00us`, `12.34ms`, `1.02s`) as
/// milliseconds.
pub fn milliseconds_after(text: &str, key: &str) -> Result<f64> {
    let word = word_after(text, key)?;
    let unit_start = word
        .find(|c: char| c.is_ascii_alphabetic())
        .with_context(|| format!("{key} {word}"))?;
    let (number, unit) = word.split_at(unit_start);
    let number: f64 = number.parse().with_context(|| format!("{key} {word}"))?;

    match unit {
        "us" => Ok(number / 1e3),
        "ms" => Ok(number),
        "s" => Ok(number * 1e3),
        _ => bail!("{key} {word}: an unknown unit"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ab_and_wrk_output_is_parsed() {
        let ab = "Complete requests:      20000\nFailed requests:        0\nRequests per second:    5757.23 [#/sec] (mean)\n\
                  Percentage of the requests served within a certain time (ms)\n  98%      9\n  99%     12\n 100%     30 (longest request)\n";
        assert_eq!(number_after(ab, "Requests per second:").unwrap(), 5757.23);
        assert_eq!(number_after(ab, "99%").unwrap(), 12.0);
        assert!(
            number_after(ab, "Non-2xx responses:")
                .unwrap_err()
                .to_string()
                .contains("no \"Non-2xx responses:\"")
        );
        let wrk = "  Latency Distribution\n     50%  600.00us\n     99%    1.02s\nRequests/sec:  44000.10\n";
        assert_eq!(milliseconds_after(wrk, "99%").unwrap(), 1020.0);
        assert_eq!(milliseconds_after(wrk, "50%").unwrap(), 0.6);
        assert_eq!(number_after(wrk, "Requests/sec:").unwrap(), 44_000.1);
        assert!(milliseconds_after("99% 12xs", "99%").is_err());
    }

    #[test]
    fn wrk_failures_include_error_responses() {
        let output = "  Socket errors: connect 0, read 2, write 0, timeout 1\n  \
                      Non-2xx or 3xx responses: 40\n";
        assert_eq!(wrk_failures(output), 43);
        assert_eq!(wrk_failures("Requests/sec:  44000.10\n"), 0);
    }
}
