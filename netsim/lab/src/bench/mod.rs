//! The stored results of the benchmarks, and their statistics and parsers.
//!
//! The benchmarks themselves are the Cargo bench target in `benches/measure`, which a test build
//! does not compile. `scripts/bench` runs it.

pub mod load_tools;
pub mod results;

use anyhow::{Context, Result};
use std::fs;

/// Returns the user and system CPU seconds of a process, including threads that have exited.
pub fn cpu_s(pid: u32) -> Result<f64> {
    // `utime` and `stime`.
    sum_of_times_s(pid, 14)
}

/// Returns the user and system CPU seconds of the children that a process has waited for.
pub fn children_cpu_s(pid: u32) -> Result<f64> {
    // `cutime` and `cstime`.
    sum_of_times_s(pid, 16)
}

/// Adds two adjacent times of `/proc/PID/stat`. The first has this number in proc(5).
fn sum_of_times_s(pid: u32, field_number: usize) -> Result<f64> {
    let stat = fs::read_to_string(format!("/proc/{pid}/stat"))?;

    // Skip the command name, which may contain any character.
    let fields: Vec<&str> = stat
        .rsplit(") ")
        .next()
        .unwrap_or_default()
        .split_whitespace()
        .collect();

    // `fields` starts with field 3.
    let index = field_number - 3;
    let ticks: u64 = fields
        .get(index..index + 2)
        .context("/proc/PID/stat has too few fields")?
        .iter()
        .filter_map(|field| field.parse::<u64>().ok())
        .sum();

    // USER_HZ is 100 on every Linux platform that Docker supports.
    Ok(ticks as f64 / 100.0)
}

/// Returns a field of `/proc/PID/smaps_rollup`, such as `Rss` or `Pss`.
pub fn memory_kib(pid: u32, key: &str) -> Result<u64> {
    let rollup = fs::read_to_string(format!("/proc/{pid}/smaps_rollup"))?;
    let line = rollup
        .lines()
        .find_map(|line| line.strip_prefix(&format!("{key}:")));
    line.and_then(|rest| rest.split_whitespace().next()?.parse().ok())
        .context("cannot parse /proc/PID/smaps_rollup")
}

/// Returns the median, or NaN if there is no value.
pub fn median(values: impl Iterator<Item = f64>) -> f64 {
    let mut values: Vec<f64> = values.collect();
    values.sort_by(f64::total_cmp);
    match values.len() {
        0 => f64::NAN,
        n if n % 2 == 1 => values[n / 2],
        n => (values[n / 2 - 1] + values[n / 2]) / 2.0,
    }
}

/// Formats the median of `values`, followed by their range, with `decimals` digits after the point.
pub fn median_and_range(values: impl IntoIterator<Item = f64>, decimals: usize) -> String {
    let values = Vec::from_iter(values);
    let min = values.iter().copied().fold(f64::NAN, f64::min);
    let max = values.iter().copied().fold(f64::NAN, f64::max);

    let median = median(values.into_iter());
    format!("{median:.decimals$} ({min:.decimals$} to {max:.decimals$})")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn median_handles_odd_even_and_empty_input() {
        assert_eq!(median([3.0, 1.0, 2.0].into_iter()), 2.0);
        assert_eq!(median([4.0, 1.0, 2.0, 3.0].into_iter()), 2.5);
        assert!(median(std::iter::empty()).is_nan());
    }

    #[test]
    fn memory_and_cpu_of_own_process_are_readable() {
        let pid = std::process::id();
        // RSS and PSS are not compared, because the process may grow between the two readings.
        assert!(memory_kib(pid, "Rss").unwrap() > 0 && memory_kib(pid, "Pss").unwrap() > 0);
        let before = cpu_s(pid).unwrap();
        assert!((0.0..3600.0).contains(&before));
    }
}
