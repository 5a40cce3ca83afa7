//! Random walks through state spaces that are too large to search: long traces, more voters and
//! wider bounds.
//!
//! stateright has its own random walks, but in version 0.31 they panic when an action has no next
//! state.

use super::transitions::Action;
use super::{LeaseModel, ProtocolModel, Scenario};
use crate::rng::Rng;
use stateright::Expectation;
use std::fmt;
use std::ops::Range;
use std::time::{Duration, Instant};

/// How many random actions are tried in order to find an action that changes the state.
const MAX_ACTION_ATTEMPTS: usize = 60;

/// The result of a series of random walks.
#[derive(Debug, Clone)]
pub struct WalkReport {
    /// The name of the scenario.
    pub scenario: &'static str,
    /// The number of walks started.
    pub walks: u64,
    /// The total number of transitions.
    pub steps: u64,
    /// The total number of terms with a leader. This number shows whether the walks exercised the
    /// protocol.
    pub terms: u64,
    /// The real time that the walks took.
    pub elapsed: Duration,
    /// The seed, the violated invariant and the trace.
    pub violation: Option<(u64, &'static str, Vec<String>)>,
}

impl fmt::Display for WalkReport {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self {
            scenario,
            walks,
            steps,
            terms,
            elapsed,
            violation,
        } = self;

        let secs = elapsed.as_secs_f64();
        write!(
            f,
            "{scenario}: {walks} random walks, {steps} steps, {terms} terms, {secs:.1} s, \
             not exhaustive"
        )?;

        if let Some((seed, invariant, trace)) = violation {
            write!(
                f,
                "\n  VIOLATION of {invariant:?}, walk {seed}, {} steps:",
                trace.len()
            )?;
            for line in trace {
                write!(f, "\n    {line}")?;
            }
        }

        Ok(())
    }
}

/// Runs one walk per seed, until a walk violates an invariant or the time limit is reached.
pub fn run_walks(
    scenario: Scenario,
    seeds: Range<u64>,
    time_limit: Option<Duration>,
) -> WalkReport {
    walk_model(&LeaseModel::new(scenario, None), seeds, time_limit)
}

pub(super) fn walk_model<M: ProtocolModel>(
    model: &M,
    seeds: Range<u64>,
    time_limit: Option<Duration>,
) -> WalkReport {
    let started_at = Instant::now();
    let mut report = WalkReport {
        scenario: model.name(),
        walks: 0,
        steps: 0,
        terms: 0,
        elapsed: Duration::ZERO,
        violation: None,
    };

    for seed in seeds {
        if time_limit.is_some_and(|time_limit| started_at.elapsed() >= time_limit) {
            break;
        }

        report.walks += 1;
        if let Some((invariant, trace)) = run_walk(model, seed, &mut report) {
            report.violation = Some((seed, invariant, trace));
            break;
        }
    }

    report.elapsed = started_at.elapsed();
    report
}

/// Runs one walk, and adds its steps and terms to `report`. Returns the violated invariant and the
/// trace, if there is a violation.
fn run_walk<M: ProtocolModel>(
    model: &M,
    seed: u64,
    report: &mut WalkReport,
) -> Option<(&'static str, Vec<String>)> {
    let mut rng = Rng::for_purpose(seed, "walk");
    let properties = model.properties();
    let mut state = model.init_states().pop()?;
    let mut path = Vec::new();

    for _ in 0..M::WALK_LENGTH {
        let Some((action, next)) = random_transition(model, &state, &mut rng) else {
            break;
        };

        report.steps += 1;
        if model.has_new_leader(&state, &next) {
            report.terms += 1;
        }
        path.push((state, Some(action)));
        state = next;

        let violated = properties
            .iter()
            .filter(|property| property.expectation == Expectation::Always)
            .find(|invariant| !(invariant.condition)(model, &state));
        if let Some(invariant) = violated {
            path.push((state, None));
            return Some((invariant.name, model.format_trace(path)));
        }
    }

    // The liveness property checks only a sample of the states. Always check the last one.
    if model.is_live(&state) {
        return None;
    }

    path.push((state, None));
    Some((super::properties::LIVENESS, model.format_trace(path)))
}

/// Returns a random action that changes `state`, and the next state.
fn random_transition<M: ProtocolModel>(
    model: &M,
    state: &M::State,
    rng: &mut Rng,
) -> Option<(M::Action, M::State)> {
    let mut actions = Vec::new();
    model.actions(state, &mut actions);

    for _ in 0..MAX_ACTION_ATTEMPTS {
        if let Some(action) = model.pick_action(&actions, rng)
            && let Some(next) = model.next_state(state, action)
        {
            return Some((action, next));
        }
    }
    None
}

/// A group of actions that share one probability.
#[derive(PartialEq, Eq)]
enum ActionKind {
    Tick,
    Wake,
    /// A restart between two events, or a crash while a node handles a deadline.
    Restart,
    CrashDuringDelivery,
    Delivery,
}

impl ActionKind {
    fn of(action: Action) -> Self {
        match action {
            Action::Tick { .. } => Self::Tick,
            Action::Wake { crash_point, .. } if crash_point.is_none() => Self::Wake,
            Action::Wake { .. } | Action::Restart { .. } => Self::Restart,
            Action::Deliver { crash_point, .. } if crash_point.is_none() => Self::Delivery,
            Action::Deliver { .. } => Self::CrashDuringDelivery,
        }
    }
}

/// Picks the kind of action first and then an action of that kind. Otherwise deliveries, which are
/// by far the most numerous, would dominate.
pub(super) fn pick_lease_action(actions: &[Action], rng: &mut Rng) -> Option<Action> {
    let kind = match rng.below(40) {
        0..3 => ActionKind::Tick,
        3..6 => ActionKind::Wake,
        6 => ActionKind::Restart,
        7 => ActionKind::CrashDuringDelivery,
        _ => ActionKind::Delivery,
    };

    let of_kind: Vec<Action> = actions
        .iter()
        .copied()
        .filter(|action| ActionKind::of(*action) == kind)
        .collect();
    rng.pick(&of_kind).copied()
}
