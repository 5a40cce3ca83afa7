//! Random walks through state spaces that are too large to search: long traces, more voters and
//! wider bounds.
//!
//! stateright has its own random walks, but in version 0.31 they panic when an action has no next
//! state.

use super::transitions::{Action, story};
use super::{Scenario, World, liveness};
use crate::sim::rng::Rng;
use stateright::{Expectation, Model};
use std::fmt;
use std::ops::Range;
use std::time::{Duration, Instant};

/// The maximum number of transitions in a walk. A walk also ends when no action is possible.
const LENGTH: usize = 200;
/// How many random actions are tried in order to find one that changes the state.
const PATIENCE: usize = 60;

/// The result of a series of random walks.
#[derive(Debug, Clone)]
pub struct Walked {
    /// The name of the scenario.
    pub scenario: &'static str,
    /// The number of walks started.
    pub walks: u64,
    /// The total number of transitions.
    pub steps: u64,
    /// The total number of terms with a leader. It shows whether the walks exercised the protocol.
    pub reigns: u64,
    /// The real time that the walks took.
    pub took: Duration,
    /// The seed, the violated invariant and the trace.
    pub violation: Option<(u64, &'static str, Vec<String>)>,
}

impl fmt::Display for Walked {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { scenario, walks, steps, reigns, took, violation } = self;
        let secs = took.as_secs_f64();
        write!(f, "{scenario}: {walks} random walks, {steps} steps, {reigns} terms, {secs:.1} s")?;
        if let Some((seed, law, story)) = violation {
            write!(f, "\n  VIOLATION of {law:?}, walk {seed}, {} steps:", story.len())?;
            for line in story {
                write!(f, "\n    {line}")?;
            }
        }
        Ok(())
    }
}

/// Runs one walk per seed, until a walk violates an invariant or the time limit is reached.
pub fn walk(scenario: Scenario, seeds: Range<u64>, time: Option<Duration>) -> Walked {
    let name = scenario.name;
    let world = World::new(scenario, None);
    let began = Instant::now();
    let mut walked = Walked { scenario: name, walks: 0, steps: 0, reigns: 0, took: Duration::ZERO, violation: None };
    for seed in seeds {
        if time.is_some_and(|time| began.elapsed() >= time) {
            break;
        }
        walked.walks += 1;
        let broken = one(&world, seed, &mut walked);
        walked.violation = broken.map(|(law, story)| (seed, law, story));
        if walked.violation.is_some() {
            break;
        }
    }
    walked.took = began.elapsed();
    walked
}

fn one(world: &World, seed: u64, walked: &mut Walked) -> Option<(&'static str, Vec<String>)> {
    let mut rng = Rng::of(seed, "walk");
    let laws = world.properties();
    let mut state = world.init_states().pop()?;
    let mut path = Vec::new();
    for _ in 0..LENGTH {
        let mut actions = Vec::new();
        world.actions(&state, &mut actions);
        let Some((action, next)) = (0..PATIENCE).find_map(|_| {
            let action = pick(&actions, &mut rng)?;
            Some((action, world.next_state(&state, action)?))
        }) else {
            break;
        };
        walked.steps += 1;
        walked.reigns += u64::from(next.holders != state.holders);
        path.push((std::mem::replace(&mut state, next), Some(action)));
        let broken = laws.iter().find(|law| law.expectation == Expectation::Always && !(law.condition)(world, &state));
        if let Some(law) = broken {
            path.push((state, None));
            return Some((law.name, story(path)));
        }
    }
    if liveness::finds_a_holder(world, &state) {
        return None;
    }
    path.push((state, None));
    Some((super::properties::CALM, story(path)))
}

/// Picks the kind of action first and then an action of that kind. Otherwise deliveries, which are
/// by far the most numerous, would dominate.
fn pick(actions: &[Action], rng: &mut Rng) -> Option<Action> {
    let kind: fn(&Action) -> bool = match rng.below(40) {
        0..3 => |action| matches!(action, Action::Tick { .. }),
        3..6 => |action| matches!(action, Action::Wake { dies: None, .. }),
        6 => |action| matches!(action, Action::Restart { .. } | Action::Wake { dies: Some(_), .. }),
        7 => |action| matches!(action, Action::Arrive { dies: Some(_), .. }),
        _ => |action| matches!(action, Action::Arrive { dies: None, .. }),
    };
    let of_kind: Vec<Action> = actions.iter().copied().filter(kind).collect();
    rng.pick(&of_kind).copied()
}
