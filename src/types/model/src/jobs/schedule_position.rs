//! The position of a job in its schedule: which instants can still run.
//!
//! A leader whose clock is a year ahead records a year of instants as missed. It cannot distinguish
//! that from an outage, so it keeps the period as a *gap*. If the clock returns into a gap, the
//! schedule continues there.
//!
//! # Invariants
//!
//! - An instant that has had a run is neither in a gap nor later than `scheduled_until`.

use super::JobRuns;
use crate::limits::{MAX_SCHEDULE_GAPS, SCHEDULE_CLOCK_TOLERANCE};
use crate::spec::Schedule;
use crate::time::WallTime;
use serde::{Deserialize, Serialize};

/// A period in which no instant of a schedule has had a run. It excludes both of its ends.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct ScheduleGap {
    /// The start of the period.
    pub after: WallTime,
    /// The end of the period.
    pub before: WallTime,
}

impl ScheduleGap {
    fn contains(&self, time: WallTime) -> bool {
        self.after < time && time < self.before
    }
}

impl JobRuns {
    /// Returns the time after which instants are due, for a clock that shows `now`.
    pub fn due_after(&self, now: WallTime) -> WallTime {
        let gap = self.gaps.iter().find(|gap| gap.contains(now));
        gap.map_or(self.scheduled_until, |gap| gap.after)
    }

    /// Returns the first instant after `now` that can run. A suspended schedule has none.
    pub fn next_instant(&self, schedule: &Schedule, now: WallTime) -> Option<WallTime> {
        if schedule.is_suspended {
            return None;
        }

        let in_gaps = self.gaps.iter().filter_map(|gap| {
            let next = schedule.next_after(gap.after.max(now))?;
            gap.contains(next).then_some(next)
        });

        in_gaps
            .min()
            .or_else(|| schedule.next_after(self.scheduled_until.max(now)))
    }

    /// Marks the instants from [`Self::due_after`] up to and including `time` as recorded.
    pub fn advance_to(&mut self, time: WallTime) {
        self.scheduled_until = self.scheduled_until.max(time);

        // The gap that is in use moves to the end, so that it is dropped last.
        if let Some(index) = self.gaps.iter().position(|gap| gap.contains(time)) {
            let gap = self.gaps.remove(index);
            self.gaps.push(ScheduleGap { after: time, ..gap });
        }
    }

    /// Like [`Self::advance_to`], but keeps the instants before `time` as a gap. None of them may
    /// have had a run.
    pub fn skip_to(&mut self, schedule: &Schedule, time: WallTime) {
        // The next leader's clock may be slightly behind, and must not be in the gap then.
        let gap = ScheduleGap {
            after: self.due_after(time),
            before: time - SCHEDULE_CLOCK_TOLERANCE,
        };
        self.advance_to(time);

        let first = schedule.next_after(gap.after);
        if first.is_some_and(|first| gap.contains(first)) {
            self.gaps.push(gap);
        }
        if self.gaps.len() > MAX_SCHEDULE_GAPS {
            self.gaps.remove(0);
        }
    }
}
