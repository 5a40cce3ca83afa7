//! The steps that move or copy data, and change no stack.

use super::timeout_flag;
use crate::generated::Backend;
use crate::generated::oracles::Task;
use crate::generated::report::Outcome;
use crate::generated::sequence::Sequence;

fn choose_task(sequence: &mut Sequence<impl Backend>) -> Option<Task> {
    sequence.generator.rng.pick(&sequence.tasks).cloned()
}

/// Drains the node of a task, and makes it active again.
pub fn drain<B: Backend>(sequence: &mut Sequence<B>) -> Option<Outcome> {
    let node = format!("node{}", choose_task(sequence)?.container.node);
    let timeout = timeout_flag::<B>();

    let mut arguments = vec!["node", "update", &node, "--availability=drain"];
    arguments.extend(["--wait", &timeout]);
    if sequence.generator.rng.permille(800) {
        arguments.push("--move-volumes");
    }

    let outcome = if sequence.peer(&arguments).is_success {
        // The services must run without the node.
        sequence.examine_tasks(Outcome::Accepted);
        Outcome::Accepted
    } else if sequence.api.is_drained(&node) {
        Outcome::Failed
    } else {
        Outcome::Refused
    };

    let activation = sequence.peer(&["node", "update", &node, "--availability=active"]);
    assert!(activation.is_success, "{}", activation.text);
    Some(outcome)
}

/// Moves a volume of a task to the next node.
pub fn move_volume<B: Backend>(sequence: &mut Sequence<B>) -> Option<Outcome> {
    let task = choose_task(sequence)?;
    let volumes = sequence.api.bound_volumes(&task.service);
    let volume = sequence.generator.rng.pick(&volumes)?;

    let node = format!("node{}", task.container.node % B::NODES + 1);
    if sequence.peer(&["volume", "move", volume, &node]).is_success {
        Some(Outcome::Accepted)
    } else {
        Some(Outcome::Refused)
    }
}

/// Saves the data of a task, deletes its markers, and restores the data. The markers must return.
///
/// The built-in engine has no repository, so its volumes are exported and imported.
pub fn restore<B: Backend>(sequence: &mut Sequence<B>) -> Option<Outcome> {
    let task = choose_task(sequence)?;
    let volumes = sequence.api.bound_volumes(&task.service);
    let chosen = sequence.generator.rng.pick(&volumes)?;

    // A volume that the task only reads belongs to another service's backup.
    if task.is_stateless() || task.data_paths().iter().any(|data| data.is_read_only) {
        return None;
    }

    let mut saves = Vec::new();
    let mut restores = Vec::new();
    if B::HAS_REAL_ENGINES {
        saves.push(format!("volume backup {chosen}"));
        restores.push(format!("volume restore --replace {}", volumes.join(" ")));
    } else {
        for volume in &volumes {
            let archive = format!("../{volume}.tar");
            saves.push(format!("volume export -o {archive} {volume}"));
            restores.push(format!("volume import --replace {volume} {archive}"));
        }
    }

    if !run_all(sequence, &saves) {
        return Some(Outcome::Refused);
    }

    // The backup has replaced the task.
    sequence.examine_tasks(Outcome::Accepted);
    let mut tasks = sequence.tasks.iter();
    if let Some(task) = tasks.find(|other| other.service == task.service) {
        let markers = Vec::from_iter(task.contents.markers.iter().cloned());
        sequence.backend.delete_files(&task.container, &markers);
    }

    if run_all(sequence, &restores) {
        Some(Outcome::Accepted)
    } else {
        Some(Outcome::Failed)
    }
}

/// Runs commands until one fails. Returns true if none has.
fn run_all(sequence: &mut Sequence<impl Backend>, commands: &[String]) -> bool {
    for command in commands {
        if !sequence
            .peer(&Vec::from_iter(command.split(' ')))
            .is_success
        {
            return false;
        }
    }
    true
}
