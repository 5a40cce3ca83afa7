//! Tests of the labels and the instants of schedules.

use super::*;
use crate::spec::parse;
use serde_json::{Value, json};

fn job(labels: Value) -> Result<ServiceSpec, SpecError> {
    let spec = json!({
        "Name": "report",
        "Labels": labels,
        "TaskTemplate": {"ContainerSpec": {"Image": "report"}},
        "Mode": {"ReplicatedJob": {"MaxConcurrent": 1, "TotalCompletions": 1}},
    });
    parse(&spec.to_string())
}

/// Returns a schedule in a zone whose clocks change at 01:00 UTC on 2026-03-29 and 2026-10-25.
fn in_berlin(expression: &str) -> Schedule {
    let labels = json!({SCHEDULE_LABEL: expression, SCHEDULE_TIMEZONE_LABEL: "Europe/Berlin"});
    job(labels).unwrap().schedule.unwrap()
}

/// Parses a time of 2026 in UTC, such as `03-29T01:00`.
fn utc(text: &str) -> WallTime {
    let time: Timestamp = format!("2026-{text}:00Z").parse().unwrap();
    WallTime(u64::try_from(time.as_millisecond()).unwrap())
}

#[test]
fn schedule_without_options_has_defaults_and_no_restarts() {
    let spec = job(json!({SCHEDULE_LABEL: "@daily"})).unwrap();
    assert!(spec.task.restart.never_restarts());

    let schedule = spec.schedule.unwrap();
    assert_eq!(schedule.timezone(), "UTC");
    assert_eq!(schedule.overlap, Overlap::Skip);
    assert_eq!(schedule.deadline, Duration::from_secs(3_600));
    assert_eq!(schedule.timeout, Duration::from_secs(86_400));
    assert!(!schedule.is_suspended);
}

#[test]
fn invalid_label_is_named_in_error() {
    for (key, value) in [
        (SCHEDULE_LABEL, ""),
        (SCHEDULE_LABEL, "61 * * * *"),
        (SCHEDULE_LABEL, "0 0 30 2 *"),
        (SCHEDULE_LABEL, "0 0 0 1 1 * 2030"),
        (SCHEDULE_TIMEZONE_LABEL, "Europe/Atlantis"),
        (SCHEDULE_OVERLAP_LABEL, "allow"),
        (SCHEDULE_DEADLINE_LABEL, "0s"),
        (SCHEDULE_TIMEOUT_LABEL, "721h"),
        (SCHEDULE_SUSPEND_LABEL, "yes"),
        ("peer.schedule.zone", "UTC"),
    ] {
        let mut labels = json!({SCHEDULE_LABEL: "@daily"});
        labels[key] = json!(value);

        let error = job(labels).unwrap_err();
        assert_eq!(error.field, format!("Labels.{key}"), "{value}");
    }
}

#[test]
fn option_without_schedule_is_refused() {
    let error = job(json!({SCHEDULE_SUSPEND_LABEL: "true"})).unwrap_err();
    assert!(error.reason.contains("has no schedule"), "{error}");
}

#[test]
fn schedule_of_long_running_or_empty_service_is_refused() {
    let empty = Mode::ReplicatedJob {
        concurrent: 1,
        total: 0,
    };

    for mode in [Mode::Replicated(1), Mode::Global, empty] {
        assert!(check_mode(mode).is_err(), "{mode:?}");
    }
}

#[test]
fn instant_is_due_from_its_first_millisecond_and_only_once() {
    let schedule = in_berlin("*/5 * * * * *");
    let instant = utc("06-01T12:00");

    assert_eq!(schedule.next_after(WallTime(instant.0 - 1)), Some(instant));
    assert_eq!(
        schedule.next_after(instant),
        Some(WallTime(instant.0 + 5_000))
    );
    assert!(schedule.instants_between(instant, instant).is_empty());
    assert!(
        schedule
            .instants_between(instant, utc("06-01T11:00"))
            .is_empty()
    );
}

#[test]
fn fixed_time_in_gap_is_due_right_after_gap() {
    let schedule = in_berlin("30 2 * * *");

    assert_eq!(
        schedule.instants_between(utc("03-28T00:00"), utc("03-30T12:00")),
        ["03-28T01:30", "03-29T01:00", "03-30T00:30"].map(utc)
    );
}

#[test]
fn fixed_time_in_repeated_hour_is_due_once() {
    let schedule = in_berlin("30 2 * * *");

    assert_eq!(
        schedule.instants_between(utc("10-24T00:00"), utc("10-26T12:00")),
        ["10-24T00:30", "10-25T00:30", "10-26T01:30"].map(utc)
    );

    // The clocks show 02:10 for the second time.
    assert_eq!(
        schedule.next_after(utc("10-25T01:10")),
        Some(utc("10-26T01:30"))
    );
}

#[test]
fn interval_continues_through_both_clock_changes() {
    let schedule = in_berlin("*/30 * * * *");

    for day in ["03-29", "10-25"] {
        let at = |time: &str| utc(&format!("{day}T{time}"));

        assert_eq!(
            schedule.instants_between(at("00:10"), at("02:00")),
            ["00:30", "01:00", "01:30", "02:00"].map(at)
        );
        assert_eq!(schedule.next_after(at("01:10")), Some(at("01:30")));
    }
}

#[test]
fn instants_of_long_outage_are_bounded_and_end_with_latest() {
    let schedule = in_berlin("0 * * * *");
    let instants = schedule.instants_between(utc("01-01T00:00"), utc("12-01T07:59"));

    assert_eq!(instants.len(), MAX_LISTED_INSTANTS);
    assert_eq!(instants.last(), Some(&utc("12-01T07:00")));
}
