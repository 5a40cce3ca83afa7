//! The parts of a spec that start jobs: schedules, pre-start hooks and one-off commands.

pub(crate) mod one_off;
pub(crate) mod pre_start;
pub(crate) mod schedule;
