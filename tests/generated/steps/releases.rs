//! The steps that change one stack.

use super::{History, timeout_flag};
use crate::generated::Backend;
use crate::generated::api::{Fields, StackState};
use crate::generated::files::{self, DEFAULT_VALUE, TOKEN};
use crate::generated::oracles::{Violation, specs};
use crate::generated::project::{Environment, EnvironmentKind, Image, Mode, Project};
use crate::generated::report::Outcome;
use crate::generated::sequence::Sequence;
use std::collections::{BTreeMap, BTreeSet};

/// Ends of a variable's value that a parser could change.
const VALUE_ENDS: [&str; 8] = ["", "", "", " two words ", "$HOME", "'\"", " #=\\n", "ä${X}"];

/// A command that submits a release, and its effect on the stack.
struct Release {
    outcome: Outcome,
    output: String,
    before: StackState,
    after: StackState,
}

/// Runs a command that submits a release of `stack`.
fn submit<B: Backend>(sequence: &mut Sequence<B>, stack: &str, arguments: &[&str]) -> Release {
    let before = sequence.states[stack].clone();
    let output = sequence.peer(&[arguments, &[&timeout_flag::<B>()]].concat());
    sequence.read_states();
    let after = sequence.states[stack].clone();

    let outcome = if output.is_success {
        Outcome::Accepted
    } else if before.last_release == after.last_release {
        Outcome::Refused
    } else {
        Outcome::Failed
    };

    let history = history(sequence, stack);
    match outcome {
        Outcome::Accepted => {
            history.undo_target = specs::has_changed(&before, &after).then(|| before.clone());
        }
        Outcome::Failed => {
            history.undo_target = None;
            history.files = None;
        }
        Outcome::Refused => {}
    }

    Release {
        outcome,
        output: output.text,
        before,
        after,
    }
}

fn history<'a>(sequence: &'a mut Sequence<impl Backend>, stack: &str) -> &'a mut History {
    sequence.histories.entry(stack.to_owned()).or_default()
}

/// Deploys `project`. Unless that succeeds, later edits start from the previous files.
pub fn deploy(
    sequence: &mut Sequence<impl Backend>,
    environment: &Environment,
    project: Project,
) -> Outcome {
    let stack = &environment.stack;
    let mut arguments = vec!["deploy"];
    if let Some(name) = environment.kind.name() {
        arguments.extend(["-e", name]);
    }
    if environment.kind == EnvironmentKind::Preview {
        arguments.extend([stack, "--ttl=1h"]);
    } else if sequence.states[stack].services.is_empty() {
        // Beside other environments, production is created only by its name.
        arguments.push(stack);
    }

    sequence.write_files(&project);
    for volume in files::external_volumes(&project, environment) {
        sequence.create_volume(&volume);
    }

    let release = submit(sequence, stack, &arguments);
    if release.outcome != Outcome::Accepted {
        return release.outcome;
    }

    let services = project.services.iter();
    let declared = BTreeSet::from_iter(services.map(|it| format!("{stack}_{}", it.name)));
    let existing = BTreeSet::from_iter(release.after.services.keys().cloned());
    if existing != declared {
        sequence.report(vec![Violation::new(
            "the services are not those of the files",
            format!("{existing:?} and {declared:?}"),
        )]);
    }
    sequence.required_services.extend(declared);
    sequence.project = project.clone();

    let history = history(sequence, stack);
    history.files = Some(project);
    if let Some(number) = release.after.last_release {
        history.releases.insert(number, release.after);
    }
    Outcome::Accepted
}

pub fn deploy_new_project(sequence: &mut Sequence<impl Backend>) -> Outcome {
    let project = sequence.generator.project();
    let production = project.environments[0].clone();

    // A failed release leaves its services, and the next steps need their files.
    sequence.project = project.clone();
    deploy(sequence, &production, project)
}

pub fn deploy_edits(sequence: &mut Sequence<impl Backend>, environment: &Environment) -> Outcome {
    let mut project = sequence.project.clone();
    sequence.generator.edit(&mut project);
    deploy(sequence, environment, project)
}

/// Deploys edits, and an image that crashes. It goes to a running service, whose update fails at
/// once. A new service would be restarted until the timeout.
pub fn deploy_crash(
    sequence: &mut Sequence<impl Backend>,
    environment: &Environment,
) -> Option<Outcome> {
    let stack = &environment.stack;
    let mut project = sequence.project.clone();
    sequence.generator.edit(&mut project);

    let service = project.services.iter_mut().find(|service| {
        let name = format!("{stack}_{}", service.name);
        service.mode != Mode::Job && sequence.required_services.contains(&name)
    })?;
    service.image = Image::Crashing;

    let previous = sequence.project.clone();
    let outcome = deploy(sequence, environment, project);
    sequence.project = previous;
    Some(outcome)
}

pub fn remove(sequence: &mut Sequence<impl Backend>, environment: &Environment) -> Outcome {
    let stack = &environment.stack;
    let output = sequence.peer(&["stack", "rm", "--volumes", "--yes", stack]);
    if !output.is_success {
        return Outcome::Refused;
    }

    sequence.markers.forget_stack(stack);
    sequence.histories.remove(stack);
    Outcome::Accepted
}

pub fn return_to_release(
    sequence: &mut Sequence<impl Backend>,
    environment: &Environment,
) -> Option<Outcome> {
    let releases = &history(sequence, &environment.stack).releases;
    let numbers = Vec::from_iter(releases.keys().copied());
    let number = *sequence.generator.rng.pick(&numbers)?;

    Some(roll_back(sequence, environment, Some(number)))
}

/// Returns to the release `number`, or else undoes the last change.
pub fn roll_back(
    sequence: &mut Sequence<impl Backend>,
    environment: &Environment,
    number: Option<u64>,
) -> Outcome {
    let stack = &environment.stack;
    let flag = number.map(|number| format!("--to={number}"));
    let mut arguments = vec!["stack", "rollback", stack];
    arguments.extend(flag.as_deref());

    let target = match number {
        Some(number) => history(sequence, stack).releases.get(&number).cloned(),
        None => history(sequence, stack).undo_target.clone(),
    };
    let release = submit(sequence, stack, &arguments);
    if release.outcome == Outcome::Refused {
        return Outcome::Refused;
    }

    sequence.report(specs::check_guards(&release.before, &release.after));
    if let Some(target) = target {
        sequence.report(specs::check_rollback(
            &target,
            &release.after,
            &release.output,
        ));
    }

    let history = history(sequence, stack);
    history.files = None;
    history.undo_target = None;
    release.outcome
}

pub fn set_variable(sequence: &mut Sequence<impl Backend>, environment: &Environment) -> Outcome {
    let secret = sequence.generator.secret_value();
    sequence.secrets.add_variable(&secret, &environment.stack);

    let end = VALUE_ENDS[sequence.generator.rng.index(VALUE_ENDS.len())];
    change_variable(sequence, &environment.stack, Some(format!("{secret}{end}")))
}

pub fn unset_variable(
    sequence: &mut Sequence<impl Backend>,
    environment: &Environment,
) -> Option<Outcome> {
    let stack = &environment.stack;
    sequence.states[stack].variables.get(TOKEN)?;
    Some(change_variable(sequence, stack, None))
}

fn change_variable(
    sequence: &mut Sequence<impl Backend>,
    stack: &str,
    value: Option<String>,
) -> Outcome {
    let (verb, argument) = match &value {
        Some(value) => ("set", format!("{TOKEN}={value}")),
        None => ("unset", TOKEN.to_owned()),
    };
    let release = submit(sequence, stack, &["env", verb, "--stack", stack, &argument]);
    if release.outcome != Outcome::Accepted {
        return release.outcome;
    }

    let mut violations = specs::check_variable_change(&release.before, &release.after);
    let stored = release.after.variables.get(TOKEN);
    if stored != value.as_ref() {
        let detail = format!("{stored:?} and {value:?}");
        violations.push(Violation::new("another value is stored", detail));
    }

    sequence.examine_tasks(Outcome::Accepted);
    let expected = value.as_deref().unwrap_or(DEFAULT_VALUE);
    for task in sequence.tasks.iter().filter(|task| task.stack == stack) {
        if let Some(actual) = task.variable(TOKEN)
            && actual != expected
        {
            let detail = format!("{} has {actual:?}, and not {expected:?}", task.service);
            violations.push(Violation::new("a task has another value", detail));
        }
    }

    sequence.report(violations);
    Outcome::Accepted
}

pub fn misspell_variable(
    sequence: &mut Sequence<impl Backend>,
    environment: &Environment,
) -> Outcome {
    let stack = &environment.stack;
    let release = submit(
        sequence,
        stack,
        &["env", "set", "--stack", stack, "TOEKN=new"],
    );

    if release.outcome == Outcome::Accepted && !specs::has_changed(&release.before, &release.after)
    {
        let violation = Violation::new("a command has succeeded without a result", stack);
        sequence.report(vec![violation]);
    }
    release.outcome
}

/// Compares a stack with a fresh deploy of its files. That deploy has the same name, so it also has
/// the same data and variables, and the markers must survive it.
pub fn reinstall(
    sequence: &mut Sequence<impl Backend>,
    environment: &Environment,
) -> Option<Outcome> {
    let stack = &environment.stack;
    let project = history(sequence, stack).files.clone()?;
    let original = describe(sequence, stack);

    let removal = sequence.peer(&["stack", "rm", "--detach=false", stack]);
    sequence.read_states();
    if !removal.is_success || deploy(sequence, environment, project) != Outcome::Accepted {
        return Some(Outcome::Failed);
    }

    sequence.examine_tasks(Outcome::Accepted);
    let fresh = describe(sequence, stack);
    sequence.report(specs::check_like_fresh(&original, &fresh));
    Some(Outcome::Accepted)
}

/// Returns the spec of each service of a stack, with further fields for what the spec has caused.
fn describe(sequence: &Sequence<impl Backend>, stack: &str) -> BTreeMap<String, Fields> {
    let mut services = sequence.states[stack].services.clone();

    for (name, fields) in &mut services {
        let tasks = Vec::from_iter(sequence.tasks.iter().filter(|task| task.service == *name));
        let text = String::from_iter(tasks.iter().map(|task| task.text()));
        let secrets = sequence.secrets.values_in(&text);
        fields.insert("/tasks".to_owned(), tasks.len().to_string());
        fields.insert("/secrets".to_owned(), secrets.join(" "));

        if fields.contains_key("/Labels/peer.pre-start") {
            let has_run = sequence.api.has_run_hook(name);
            fields.insert("/hook".to_owned(), has_run.to_string());
        }
    }
    services
}
