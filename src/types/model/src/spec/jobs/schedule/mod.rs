//! The schedule of a job, from the label `peer.schedule` and the labels below it.
//!
//! The zones come from a database inside the program, so the [instants](crate::jobs) do not depend
//! on the node that computes them.
//!
//! Daylight saving time follows Vixie cron. A fixed time that does not exist is due right after the
//! gap, and one that occurs twice is due once. An expression with a wildcard or a step in its time
//! fields follows the clock.

use super::one_off::timeout_label;
use crate::limits::MAX_SCHEDULED_COMPLETIONS;
use crate::spec::json_cursor::quoted;
use crate::spec::{Mode, ServiceSpec, SpecError};
use crate::time::WallTime;
use croner::Cron;
use croner::parser::{CronParser, FixedTimeRule, Year};
use jiff::Timestamp;
use jiff::tz::{TimeZone, TimeZoneDatabase};
use std::time::Duration;

/// A job's cron expression: five fields, six with leading seconds, or a name such as `@daily`.
pub const SCHEDULE_LABEL: &str = "peer.schedule";
/// The IANA name of the schedule's time zone. Default: `UTC`.
pub const SCHEDULE_TIMEZONE_LABEL: &str = "peer.schedule.timezone";
/// If the previous run has not finished, `skip` skips the new one, and `replace` stops the previous
/// one. Default: `skip`.
pub const SCHEDULE_OVERLAP_LABEL: &str = "peer.schedule.overlap";
/// How late a run may start. Default: `1h`.
pub const SCHEDULE_DEADLINE_LABEL: &str = "peer.schedule.deadline";
/// Stops and fails a run after this time. Default: `24h`.
pub const SCHEDULE_TIMEOUT_LABEL: &str = "peer.schedule.timeout";
/// With `true`, the schedule starts no runs. Default: `false`.
pub const SCHEDULE_SUSPEND_LABEL: &str = "peer.schedule.suspend";

/// The start of the keys of the schedule's options.
pub(crate) const OPTION_PREFIX: &str = "peer.schedule.";

const OPTION_LABELS: [&str; 5] = [
    SCHEDULE_TIMEZONE_LABEL,
    SCHEDULE_OVERLAP_LABEL,
    SCHEDULE_DEADLINE_LABEL,
    SCHEDULE_TIMEOUT_LABEL,
    SCHEDULE_SUSPEND_LABEL,
];

const DEFAULT_DEADLINE: Duration = Duration::from_secs(60 * 60);
const DEFAULT_TIMEOUT: Duration = Duration::from_secs(24 * 60 * 60);

const MAX_EXPRESSION_BYTES: usize = 512;

/// [`Schedule::instants_between`] lists at most this many instants, which bounds its work.
const MAX_LISTED_INSTANTS: usize = 1_000;

/// When a job runs.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Schedule {
    /// The expression as the operator wrote it.
    pub expression: String,
    /// What happens at an instant if the previous run has not finished.
    pub overlap: Overlap,
    /// How long after its instant a run may still start.
    pub deadline: Duration,
    /// How long a run may take before it is stopped.
    pub timeout: Duration,
    /// True if the schedule starts no runs.
    pub is_suspended: bool,
    cron: Cron,
    zone: TimeZone,
}

/// The policy for a run that is due while the previous one has not finished.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Overlap {
    /// The previous run continues, and the new one is recorded as skipped.
    Skip,
    /// The previous run is stopped, and then the new one starts.
    Replace,
}

impl Schedule {
    /// Parses a cron expression in UTC. All options have their defaults. An error is about `label`.
    pub fn in_utc(label: &str, expression: &str) -> Result<Self, SpecError> {
        let schedule = Self {
            expression: expression.to_owned(),
            overlap: Overlap::Skip,
            deadline: DEFAULT_DEADLINE,
            timeout: DEFAULT_TIMEOUT,
            is_suspended: false,
            cron: parse_expression(label, expression)?,
            zone: TimeZone::UTC,
        };

        if schedule.next_after(WallTime(0)).is_none() {
            let reason = format!(
                "{} is never due: check its day and month",
                quoted(expression)
            );
            return Err(SpecError::in_label(label, reason));
        }

        Ok(schedule)
    }

    /// Returns the IANA name of the time zone.
    pub fn timezone(&self) -> &str {
        self.zone.iana_name().unwrap_or("UTC")
    }

    /// Returns true if both schedules are due at the same times.
    pub fn has_same_instants(&self, other: &Self) -> bool {
        self.expression == other.expression
            && self.timezone() == other.timezone()
            && self.is_suspended == other.is_suspended
    }

    /// Returns the first instant that is later than `time`, even if the schedule is suspended.
    pub fn next_after(&self, time: WallTime) -> Option<WallTime> {
        let second = i64::try_from(time.0 / 1_000).ok()?;
        let start = Timestamp::from_second(second).ok()?;
        let start = start.to_zoned_datetime(self.zone.clone());

        // `false` excludes `start` itself.
        let next = self.cron.find_next_occurrence(&start, false).ok()?;
        let next = WallTime(u64::try_from(next.timestamp().as_millisecond()).ok()?);

        // A result that is not later would make a caller repeat an instant forever.
        (next > time).then_some(next)
    }

    /// Returns the instants that are later than `after` and not later than `until`, in order. Of
    /// more than 1,000, it returns the first 999 and the last one.
    pub fn instants_between(&self, after: WallTime, until: WallTime) -> Vec<WallTime> {
        let mut instants = Vec::new();
        let mut previous = after;

        while let Some(next) = self.next_within(previous, until) {
            if instants.len() + 1 == MAX_LISTED_INSTANTS {
                instants.push(self.last_instant(next, until));
                break;
            }

            instants.push(next);
            previous = next;
        }

        instants
    }

    fn next_within(&self, after: WallTime, until: WallTime) -> Option<WallTime> {
        self.next_after(after).filter(|next| *next <= until)
    }

    /// Returns the last instant up to `until`, by bisection. `first` is an instant up to `until`.
    fn last_instant(&self, first: WallTime, until: WallTime) -> WallTime {
        let mut last = first;
        // No instant is later than this and not later than `until`.
        let mut end = until;

        while last < end {
            let middle = WallTime(last.0.midpoint(end.0));
            match self.next_within(middle, until) {
                Some(instant) => last = instant,
                None => end = middle,
            }
        }

        last
    }
}

/// Returns the schedule in the labels of `spec`, if it has one.
pub(crate) fn parse_schedule(spec: &ServiceSpec) -> Result<Option<Schedule>, SpecError> {
    check_option_keys(spec)?;

    let Some(expression) = spec.labels.get(SCHEDULE_LABEL) else {
        return Ok(None);
    };
    check_mode(spec.mode)?;

    let label = |key: &str| spec.labels.get(key).map(String::as_str);
    Ok(Some(Schedule {
        overlap: parse_overlap(label(SCHEDULE_OVERLAP_LABEL))?,
        deadline: timeout_label(spec, SCHEDULE_DEADLINE_LABEL)?.unwrap_or(DEFAULT_DEADLINE),
        timeout: timeout_label(spec, SCHEDULE_TIMEOUT_LABEL)?.unwrap_or(DEFAULT_TIMEOUT),
        is_suspended: parse_suspend(label(SCHEDULE_SUSPEND_LABEL))?,
        zone: parse_zone(label(SCHEDULE_TIMEZONE_LABEL))?,
        ..Schedule::in_utc(SCHEDULE_LABEL, expression)?
    }))
}

/// Refuses an unknown option, and an option without a schedule. The job would otherwise run at once.
fn check_option_keys(spec: &ServiceSpec) -> Result<(), SpecError> {
    for key in spec.labels.keys() {
        if !key.starts_with(OPTION_PREFIX) {
            continue;
        }

        if !OPTION_LABELS.contains(&key.as_str()) {
            let reason = format!(
                "unknown label: expected one of {}",
                OPTION_LABELS.join(", ")
            );
            return Err(SpecError::in_label(key, reason));
        }
        if !spec.labels.contains_key(SCHEDULE_LABEL) {
            let reason = format!("the service has no schedule: set {SCHEDULE_LABEL} too");
            return Err(SpecError::in_label(key, reason));
        }
    }

    Ok(())
}

fn check_mode(mode: Mode) -> Result<(), SpecError> {
    let reason = match mode {
        Mode::GlobalJob => return Ok(()),
        Mode::ReplicatedJob { concurrent, total } => {
            if concurrent > 0 && (1..=MAX_SCHEDULED_COMPLETIONS).contains(&total) {
                return Ok(());
            }

            format!(
                "a scheduled job needs 1 to {MAX_SCHEDULED_COMPLETIONS} replicas: to stop its \
                 runs, set {SCHEDULE_SUSPEND_LABEL}=true"
            )
        }
        Mode::Replicated(_) | Mode::Global => {
            "only a job can have a schedule: use the mode replicated-job or global-job".to_owned()
        }
    };

    Err(SpecError::in_label(SCHEDULE_LABEL, reason))
}

fn parse_expression(label: &str, text: &str) -> Result<Cron, SpecError> {
    let invalid = |cause: &str| {
        let reason = format!(
            "{} is not a schedule ({cause}): expected five fields such as \"0 3 * * *\", six with \
             leading seconds, or a name such as @daily",
            quoted(text)
        );
        SpecError::in_label(label, reason)
    };

    if text.len() > MAX_EXPRESSION_BYTES {
        return Err(invalid("it is too long"));
    }

    // Other schedulers accept `0/5` for `*/5`, and many existing expressions use it.
    let parser = CronParser::builder()
        .year(Year::Disallowed)
        .sloppy_ranges(true)
        .fixed_time_rule(FixedTimeRule::NoWildcard)
        .build();

    parser
        .parse(text)
        .map_err(|error| invalid(error.to_string().trim_end_matches('.')))
}

fn parse_zone(name: Option<&str>) -> Result<TimeZone, SpecError> {
    let Some(name) = name else {
        return Ok(TimeZone::UTC);
    };

    match TimeZoneDatabase::bundled().get(name) {
        Ok(zone) if !zone.is_unknown() => Ok(zone),
        _ => {
            let reason = format!(
                "{} is not a time zone: expected an IANA name such as Europe/Berlin",
                quoted(name)
            );
            Err(SpecError::in_label(SCHEDULE_TIMEZONE_LABEL, reason))
        }
    }
}

fn parse_overlap(text: Option<&str>) -> Result<Overlap, SpecError> {
    match text {
        None | Some("skip") => Ok(Overlap::Skip),
        Some("replace") => Ok(Overlap::Replace),
        Some(other) => {
            let reason = format!("{}: expected skip or replace", quoted(other));
            Err(SpecError::in_label(SCHEDULE_OVERLAP_LABEL, reason))
        }
    }
}

fn parse_suspend(text: Option<&str>) -> Result<bool, SpecError> {
    match text {
        None | Some("false") => Ok(false),
        Some("true") => Ok(true),
        Some(other) => {
            let reason = format!("{}: expected true or false", quoted(other));
            Err(SpecError::in_label(SCHEDULE_SUSPEND_LABEL, reason))
        }
    }
}

#[cfg(test)]
mod tests;
