//! The commands that inject known bugs, to check that the simulator detects them.

use anyhow::{Context, Result, bail};
use netsim::model_check::injected_bugs::needs_model_checker;
use netsim::sim::detection::{Detection, DetectionRates};
use netsim::sim::plan::Plan;
use peer_model::injected_bugs::Bug;
use std::collections::BTreeMap;
use std::path::Path;
use std::sync::atomic::{AtomicUsize, Ordering};

/// Enables the bug with this name in the whole process.
pub fn inject_bug(name: &str) -> Result<()> {
    check_build_has_bugs()?;

    let Some(bug) = Bug::ALL.iter().find(|bug| bug.name() == name) else {
        let names: Vec<&str> = Bug::ALL.iter().map(|bug| bug.name()).collect();
        bail!(
            "unknown bug name {name:?}; valid names: {}",
            names.join(", ")
        );
    };

    peer_model::injected_bugs::inject(Some(*bug));
    Ok(())
}

fn check_build_has_bugs() -> Result<()> {
    if !peer_model::injected_bugs::ENABLED {
        bail!("this build contains no injected bugs; rebuild netsim with `--profile sim`");
    }
    Ok(())
}

/// Prints how many seeds detect `bug`, or each detectable bug if none is given.
pub fn print_detection_rates(bug: Option<&str>, seeds: u64, jobs: usize) -> Result<()> {
    let Some(bug) = bug else {
        run_for_each_bug(&["injected", "--seeds", &seeds.to_string()], jobs)?;
        return Ok(());
    };

    inject_bug(bug)?;
    println!("{bug}: {}", DetectionRates::measure(seeds));
    Ok(())
}

/// Returns the injected bugs that the simulator is expected to detect.
///
/// The model checker (`netsim model`) covers some lease bugs, and the lease's unit tests cover
/// `NoPromiseRecovery`. The core's unit tests cover `DeletedStatusNotRewritten`, because no known
/// seed triggers it.
fn detectable_bugs() -> impl Iterator<Item = Bug> {
    Bug::ALL
        .iter()
        .copied()
        .filter(|bug| !needs_model_checker(*bug))
        .filter(|bug| !matches!(bug, Bug::NoPromiseRecovery | Bug::DeletedStatusNotRewritten))
}

/// Runs this program with `args` and `--bug NAME` for each detectable bug, in up to `jobs`
/// processes at a time. Each bug needs its own process, because an injected bug is process-wide.
///
/// Prints the output of the processes, and also returns it. Fails if any process fails.
fn run_for_each_bug(args: &[&str], jobs: usize) -> Result<String> {
    check_build_has_bugs()?;

    let bugs: Vec<&str> = detectable_bugs().map(|bug| bug.name()).collect();
    let next_index = AtomicUsize::new(0);
    let (sender, receiver) = std::sync::mpsc::channel();

    std::thread::scope(|scope| {
        for _ in 0..jobs.max(1) {
            scope.spawn(|| {
                while let Some(bug) = bugs.get(next_index.fetch_add(1, Ordering::Relaxed)) {
                    let result = run_for_bug(args, bug);
                    sender
                        .send((*bug, result))
                        .expect("the receiver outlives the threads");
                }
            });
        }
    });

    let results: BTreeMap<&str, Result<String>> = receiver.try_iter().collect();
    let mut output = String::new();
    let mut errors = Vec::new();
    for (bug, result) in results {
        match result {
            Ok(text) => output.push_str(&text),
            Err(error) => errors.push(format!("{bug}: {error:#}")),
        }
    }

    if !errors.is_empty() {
        bail!(
            "{} of {} bugs failed:\n{}",
            errors.len(),
            bugs.len(),
            errors.join("\n")
        );
    }
    Ok(output)
}

/// Runs this program with `args` and `--bug`. Prints its output, and also returns it.
fn run_for_bug(args: &[&str], bug: &str) -> Result<String> {
    let output = std::process::Command::new(std::env::current_exe()?)
        .args(args)
        .args(["--bug", bug])
        .output()?;

    // An injected bug can make a core panic, so stderr matters only if the process has failed.
    if !output.status.success() {
        let stderr = String::from_utf8_lossy(&output.stderr);
        let reason = stderr.lines().find_map(|line| line.strip_prefix("Error: "));
        bail!("{}", reason.unwrap_or(&stderr));
    }

    let text = String::from_utf8(output.stdout)?;
    print!("{text}");
    Ok(text)
}

/// Prints a run that detects `bug`, as a line of the file of stored seeds.
pub fn detect_bug(bug: &str, file: &Path) -> Result<()> {
    inject_bug(bug)?;

    let plan_file = file.with_file_name(format!("{bug}.toml"));
    if plan_file.exists() {
        let plan = Plan::parse(&read_file(&plan_file)?)?;
        let Some(detection) = Detection::by_plan(&plan) else {
            bail!("{} no longer detects the bug", plan_file.display());
        };
        println!("{bug} = {detection}");
        return Ok(());
    }

    let text = read_file(file)?;
    let stored: BTreeMap<String, Detection> =
        toml::from_str(&text).with_context(|| file.display().to_string())?;
    if let Some(detection) = stored.get(bug)
        && detection.is_reproducible()
    {
        println!("{bug} = {detection}");
        return Ok(());
    }

    let Some(detection) = Detection::search() else {
        bail!("no seed up to {} detects the bug", Detection::MAX_SEED);
    };
    println!("{bug} = {detection}");
    Ok(())
}

fn read_file(path: &Path) -> Result<String> {
    let name = || path.display().to_string();
    let file = std::fs::File::open(path).with_context(name)?;
    std::io::read_to_string(file).with_context(name)
}

/// Checks that some seed detects each bug. With `save`, stores these seeds in `file`.
pub fn detect_all_bugs(file: &Path, save: bool, jobs: usize) -> Result<()> {
    const HEADER: &str =
        "# A run that detects each injected bug. Update this file with `netsim detect --save`.\n\n";

    let path = file.to_str().context("--file must be valid UTF-8")?;
    let lines = run_for_each_bug(&["detect", "--file", path], jobs)?;

    if save {
        let mut output = std::fs::File::create(file).with_context(|| path.to_owned())?;
        std::io::Write::write_all(&mut output, format!("{HEADER}{lines}").as_bytes())?;
    }
    Ok(())
}
