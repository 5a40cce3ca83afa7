//! Conformance suites for the behaviour that the core requires of its drivers.
//!
//! The same suites run against the real drivers (engine, network and storage) and the simulated
//! ones (`netsim/tests/sim/drivers.rs`), so that they cannot diverge.
//!
//! The suites use only the core's types. A driver's `next` method waits for an event and panics if
//! none arrives.
#![allow(dead_code)]

pub mod disk;
pub mod engine;
pub mod net;

/// Generates one `#[test]` per scenario of a suite. Each test runs against every driver in
/// `$drivers`, which is an array.
macro_rules! conformance_tests {
    (engine, $drivers:expr) => {
        crate::conformance::conformance_tests!(
            crate::conformance::engine,
            $drivers,
            container_lifecycle_operations_are_idempotent,
            missing_image_fails_with_engine_message,
            crash_is_reported_with_exit_code,
            sigkill_and_removal_end_a_running_container,
            operations_on_different_containers_run_concurrently,
            probe_of_closed_port_times_out,
            health_checks_are_reported,
            new_attempt_with_same_name_conflicts,
            outage_is_reported_once_and_driver_recovers,
        );
    };
    (net, $drivers:expr) => {
        crate::conformance::conformance_tests!(
            crate::conformance::net,
            $drivers,
            messages_arrive_intact_with_sender,
            burst_arrives_completely_without_duplicates,
            datagrams_arrive_unmodified,
            graceful_close_is_reported_to_peers,
            restarted_node_receives_no_messages_for_old_generation,
            ban_blocks_messages,
        );
    };
    ($suite:path, $drivers:expr, $($scenario:ident),* $(,)?) => {
        $(
            #[test]
            fn $scenario() {
                use $suite as suite;
                for mut driver in $drivers {
                    suite::$scenario(&mut driver);
                }
            }
        )*
    };
}
pub(crate) use conformance_tests;
