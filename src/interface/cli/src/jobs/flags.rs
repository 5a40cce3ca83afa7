//! The flags for a service's pre-start hook and for a job's schedule.
//!
//! Each flag sets one label. The agent validates the values, and its errors name the flag.

use crate::flag_values::set_label;
use clap::Args;
use peer_api_types::ServiceSpec;
use peer_model::spec::{
    PRE_START_LABEL, PRE_START_TIMEOUT_LABEL, SCHEDULE_DEADLINE_LABEL, SCHEDULE_LABEL,
    SCHEDULE_OVERLAP_LABEL, SCHEDULE_SUSPEND_LABEL, SCHEDULE_TIMEOUT_LABEL,
    SCHEDULE_TIMEZONE_LABEL,
};
use peer_model::units::parse_bool;

const HEADING: &str = "Hooks and schedules";

/// The flags for hooks and schedules.
#[derive(Debug, Default, Args)]
pub struct RunFlags {
    /// Run a command once with the new image before the first new task, such as a migration. A JSON
    /// list sets several steps (none to remove)
    #[arg(long, value_name = "COMMAND", help_heading = HEADING)]
    pre_start: Option<String>,
    /// Time after which a step of the hook fails (default 10m; default to reset)
    #[arg(long, value_name = "DURATION", help_heading = HEADING)]
    pre_start_timeout: Option<String>,
    /// Run the job at these times: five cron fields, six with leading seconds, or a name such as
    /// @daily
    #[arg(long, value_name = "CRON", help_heading = HEADING)]
    schedule: Option<String>,
    /// Time zone of the schedule, such as Europe/Berlin (default UTC; default to reset)
    #[arg(long, value_name = "ZONE", help_heading = HEADING)]
    schedule_timezone: Option<String>,
    /// Action if a run is due before the previous one has finished (default skip; default to reset)
    #[arg(long, value_name = "skip|replace", help_heading = HEADING)]
    schedule_overlap: Option<String>,
    /// How late a missed run may start (default 1h; default to reset)
    #[arg(long, value_name = "DURATION", help_heading = HEADING)]
    schedule_deadline: Option<String>,
    /// Time after which a run is stopped and fails (default 24h; default to reset)
    #[arg(long, value_name = "DURATION", help_heading = HEADING)]
    schedule_timeout: Option<String>,
    /// Start no scheduled runs (=false to resume)
    #[arg(
        long,
        num_args = 0..=1,
        require_equals = true,
        default_missing_value = "true",
        value_parser = parse_bool,
        value_name = "BOOL",
        help_heading = HEADING
    )]
    schedule_suspend: Option<bool>,
}

impl RunFlags {
    /// Returns true if the flags set a schedule.
    pub fn sets_schedule(&self) -> bool {
        let schedule = self.schedule.as_deref();
        schedule.is_some_and(|value| value != NONE)
    }

    /// Applies the flags to the labels of `spec`.
    pub fn apply(&self, spec: &mut ServiceSpec) {
        set_or_remove_family(spec, PRE_START_LABEL, self.pre_start.as_deref());
        set_or_remove_family(spec, SCHEDULE_LABEL, self.schedule.as_deref());

        for (key, value) in [
            (PRE_START_TIMEOUT_LABEL, &self.pre_start_timeout),
            (SCHEDULE_TIMEZONE_LABEL, &self.schedule_timezone),
            (SCHEDULE_OVERLAP_LABEL, &self.schedule_overlap),
            (SCHEDULE_DEADLINE_LABEL, &self.schedule_deadline),
            (SCHEDULE_TIMEOUT_LABEL, &self.schedule_timeout),
        ] {
            match value.as_deref() {
                None => {}
                Some("default") => set_label(spec, key, ""),
                Some(value) => set_label(spec, key, value),
            }
        }

        if let Some(is_suspended) = self.schedule_suspend {
            let value = if is_suspended { "true" } else { "" };
            set_label(spec, SCHEDULE_SUSPEND_LABEL, value);
        }
    }
}

/// The value that removes a hook or a schedule.
const NONE: &str = "none";

/// Sets the label `key`. [`NONE`] removes it together with its options, which are invalid alone.
///
/// An empty value is stored, so that the agent refuses it. It may come from an unset shell
/// variable, which must neither skip a migration nor run a job at once.
fn set_or_remove_family(spec: &mut ServiceSpec, key: &str, value: Option<&str>) {
    let Some(value) = value else { return };
    let labels = spec.labels_mut();

    if value == NONE {
        let prefix = format!("{key}.");
        labels.retain(|other, _| other != key && !other.starts_with(&prefix));
    } else {
        labels.insert(key.to_owned(), value.to_owned());
    }
}
