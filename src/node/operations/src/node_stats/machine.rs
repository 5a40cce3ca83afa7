//! CPU and memory usage of this machine, from `/proc/stat` and `/proc/meminfo`.
//!
//! These files describe the whole machine, even inside a container, as do the engine's resource
//! totals. On systems without them, no values are available.

use super::{Usage, Utilization};
use parking_lot::Mutex;
use std::time::{Duration, Instant};

/// Shortest interval over which CPU usage is meaningful. An earlier call returns the previous
/// value.
const MIN_SAMPLE_INTERVAL: Duration = Duration::from_secs(1);
/// Maximum age of the previous sample. If it is older, a call only takes a new sample, and the next
/// call returns a value.
const MAX_SAMPLE_AGE: Duration = Duration::from_secs(30);

#[derive(Default)]
pub(super) struct UsageSampler(Mutex<CpuSampler>);

#[derive(Default)]
struct CpuSampler {
    last_sample: Option<(Instant, CpuTimes)>,
    cpu: Option<Utilization>,
}

/// CPU ticks since boot, summed over all processors.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct CpuTimes {
    processors: u64,
    busy: u64,
    total: u64,
}

impl UsageSampler {
    pub(super) fn usage(&self) -> Usage {
        let read = |path: &str| std::fs::read_to_string(path).ok();
        let cpu = self.0.lock().cpu(|| parse_cpu_times(&read("/proc/stat")?));

        Usage {
            cpu,
            memory: read("/proc/meminfo").and_then(|text| parse_memory(&text)),
        }
    }
}

impl CpuSampler {
    /// Returns the usage since the previous sample. Calls `sample` unless that is too recent.
    fn cpu(&mut self, sample: impl FnOnce() -> Option<CpuTimes>) -> Option<Utilization> {
        let age = self.last_sample.map(|(at, _)| at.elapsed());
        if age.is_some_and(|age| age < MIN_SAMPLE_INTERVAL) {
            return self.cpu;
        }

        let now = sample().map(|times| (Instant::now(), times));
        let is_previous_recent = age.is_some_and(|age| age <= MAX_SAMPLE_AGE);
        self.cpu = match (self.last_sample, now) {
            (Some((_, before)), Some((_, now))) if is_previous_recent => {
                cpu_usage_between(before, now)
            }
            _ => None,
        };

        self.last_sample = now;
        self.cpu
    }
}

fn cpu_usage_between(before: CpuTimes, now: CpuTimes) -> Option<Utilization> {
    let busy = now.busy.checked_sub(before.busy)?;
    let total = now.total.checked_sub(before.total)?;
    if total == 0 {
        return None;
    }

    let millicores = now.processors.saturating_mul(1_000);
    let used = u128::from(millicores) * u128::from(busy) / u128::from(total);
    Some(Utilization {
        used: u64::try_from(used).unwrap_or(millicores).min(millicores),
        total: millicores,
    })
}

/// Parses `/proc/stat`. The columns are user, nice, system, idle, iowait, irq, softirq and steal.
/// The later guest columns are already included in user and nice.
fn parse_cpu_times(text: &str) -> Option<CpuTimes> {
    let mut lines = text.lines().take_while(|line| line.starts_with("cpu"));
    let columns: Vec<u64> = lines
        .next()?
        .split_whitespace()
        .skip(1)
        .take(8)
        .map_while(|field| field.parse().ok())
        .collect();
    let [_, _, _, idle, iowait, ..] = columns[..] else {
        return None;
    };

    // The first line has the totals, and each further line is one processor.
    let processors = lines.count() as u64;
    let sum = columns
        .iter()
        .fold(0u64, |sum, ticks| sum.saturating_add(*ticks));
    let busy = sum.saturating_sub(idle).saturating_sub(iowait);
    (processors > 0).then_some(CpuTimes {
        processors,
        busy,
        total: sum,
    })
}

/// Parses `/proc/meminfo`.
fn parse_memory(text: &str) -> Option<Utilization> {
    let total = meminfo_bytes(text, "MemTotal:")?;
    let available = meminfo_bytes(text, "MemAvailable:")?;
    Some(Utilization {
        used: total.saturating_sub(available),
        total,
    })
}

/// Returns the value of the line that starts with `name`, converted from KiB to bytes.
fn meminfo_bytes(text: &str, name: &str) -> Option<u64> {
    let line = text.lines().find_map(|line| line.strip_prefix(name))?;
    let kib: u64 = line.split_whitespace().next()?.parse().ok()?;
    kib.checked_mul(1024)
}

#[cfg(test)]
mod tests {
    use super::*;

    const STAT: &str = "cpu  100 0 50 800 50 0 0 0 7 0\ncpu0 50 0 25 400 25 0 0 0 0 0\ncpu1 50 0 25 400 25 0 0 0 0 0\nintr 5\n";

    #[test]
    fn busy_time_excludes_idle_and_iowait() {
        let first = parse_cpu_times(STAT).unwrap();
        assert_eq!(
            first,
            CpuTimes {
                processors: 2,
                busy: 150,
                total: 1_000
            }
        );
        // Two processors were 25% busy between the samples.
        let later = CpuTimes {
            busy: 200,
            total: 1_200,
            ..first
        };
        assert_eq!(
            cpu_usage_between(first, later),
            Some(Utilization {
                used: 500,
                total: 2_000
            })
        );
        assert_eq!(
            cpu_usage_between(later, first),
            None,
            "counters that went backwards give no value"
        );
        assert_eq!(cpu_usage_between(first, first), None);
        for text in [
            "",
            "cpu",
            "cpu  1 2 3\ncpu0 1 2 3",
            "cpu  1 2 3 4 5 6 7 8\nintr",
        ] {
            assert_eq!(parse_cpu_times(text), None, "{text:?}");
        }
    }

    #[test]
    fn used_memory_is_total_minus_available() {
        let text = "MemTotal:        1000 kB\nMemFree:          100 kB\nMemAvailable:     600 kB\n";
        assert_eq!(
            parse_memory(text),
            Some(Utilization {
                used: 400 * 1024,
                total: 1_000 * 1024
            })
        );
        assert_eq!(
            parse_memory("MemTotal: 1000 kB\n"),
            None,
            "old kernels have no MemAvailable"
        );
        assert_eq!(parse_memory("MemTotal: many\nMemAvailable: few\n"), None);
    }

    #[test]
    fn cpu_usage_needs_two_suitably_spaced_samples() {
        let mut sampler = CpuSampler::default();
        let before = parse_cpu_times(STAT).unwrap();
        let later = || {
            Some(CpuTimes {
                busy: 350,
                total: 1_400,
                ..before
            })
        };
        assert_eq!(
            sampler.cpu(|| Some(before)),
            None,
            "one sample is not enough"
        );
        assert_eq!(sampler.cpu(|| panic!("too soon to sample again")), None);
        let ago = |seconds| {
            Instant::now()
                .checked_sub(Duration::from_secs(seconds))
                .unwrap()
        };
        sampler.last_sample = Some((ago(5), before));
        assert_eq!(
            sampler.cpu(later),
            Some(Utilization {
                used: 1_000,
                total: 2_000
            })
        );
        assert_eq!(
            sampler.cpu(|| panic!("too soon to sample again")),
            Some(Utilization {
                used: 1_000,
                total: 2_000
            })
        );
        sampler.last_sample = Some((ago(120), before));
        assert_eq!(sampler.cpu(later), None, "a two-minute-old sample is stale");
        sampler.last_sample = Some((ago(5), before));
        assert_eq!(sampler.cpu(|| None), None, "/proc/stat is unavailable");
    }
}
