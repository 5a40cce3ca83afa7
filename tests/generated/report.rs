//! The record of each sequence, and the verdict on a run.

use super::oracles::Violation;
use super::steps::Step;
use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};

/// A run is judged as a whole once it has this many sequences.
const MIN_SEQUENCES: usize = 10;
/// A kind of step is judged once a run has taken this many.
const MIN_STEPS: usize = 12;
/// At least one of this many steps of each kind must have its usual outcome.
const USUAL_OUTCOME_PERIOD: usize = 4;

/// The start of a step in a transcript.
const HEADING: &str = "\n=== ";

#[derive(Debug, Clone, Copy, PartialEq)]
pub enum Outcome {
    Accepted,
    Refused,
    Failed,
}

/// What has happened in one sequence.
pub struct Record {
    seed: u64,
    pub outcomes: Vec<(Step, Outcome)>,
    pub found_markers: u64,
    /// The files, the commands with their output, and the violations.
    transcript: String,
    current_step: String,
    /// The first violation with each summary.
    findings: BTreeMap<String, Finding>,
}

struct Finding {
    step: String,
    detail: String,
    /// The length of the transcript after the violation.
    transcript_bytes: usize,
}

impl Record {
    pub fn new(seed: u64) -> Self {
        Self {
            seed,
            outcomes: Vec::new(),
            found_markers: 0,
            transcript: String::new(),
            current_step: String::new(),
            findings: BTreeMap::new(),
        }
    }

    pub fn log(&mut self, text: &str) {
        self.transcript += text.trim_end();
        self.transcript.push('\n');
    }

    pub fn begin_step(&mut self, name: &str) {
        self.current_step = name.to_owned();
        self.log(&format!("{HEADING}{name}"));
    }

    /// Removes the heading of a step that has done nothing.
    pub fn omit_step(&mut self) {
        let heading = self.transcript.rfind(HEADING).unwrap_or_default();
        self.transcript.truncate(heading);
    }

    pub fn add_violation(&mut self, Violation { summary, detail }: Violation) {
        let line = format!("VIOLATION: {summary}: {detail}\n");
        if !self.transcript.contains(&line) {
            self.log(&line);
        }

        self.findings.entry(summary).or_insert(Finding {
            step: self.current_step.clone(),
            detail,
            transcript_bytes: self.transcript.len(),
        });
    }
}

impl Drop for Record {
    fn drop(&mut self) {
        if std::thread::panicking() {
            println!(
                "Seed {} has panicked after:\n{}",
                self.seed, self.transcript
            );
        }
    }
}

/// The sequences with the same violation in the same kind of step.
#[derive(Default)]
struct Group {
    seeds: BTreeSet<u64>,
    /// The shortest transcript that leads to the violation.
    example: Option<Example>,
}

struct Example {
    seed: u64,
    detail: String,
    transcript: String,
}

/// The results of all sequences of a run.
pub struct Report {
    /// The directory that gets the transcript of each sequence.
    dir: PathBuf,
    sequences: usize,
    outcomes: BTreeMap<Step, Vec<Outcome>>,
    found_markers: u64,
    groups: BTreeMap<String, Group>,
}

impl Report {
    pub fn new(has_real_engines: bool) -> Self {
        let tier = if has_real_engines { "lab" } else { "quick" };
        let dir = Path::new(env!("CARGO_TARGET_TMPDIR")).join(format!("promises-{tier}"));
        std::fs::create_dir_all(&dir).unwrap();

        Self {
            dir,
            sequences: 0,
            outcomes: BTreeMap::new(),
            found_markers: 0,
            groups: BTreeMap::new(),
        }
    }

    pub fn add(&mut self, record: Record) {
        let seed = record.seed;
        std::fs::write(self.dir.join(format!("{seed}.txt")), &record.transcript).unwrap();

        self.sequences += 1;
        self.found_markers += record.found_markers;
        for (step, outcome) in &record.outcomes {
            self.outcomes.entry(*step).or_default().push(*outcome);
        }

        for (summary, finding) in &record.findings {
            let name = format!("{summary}, in {}", finding.step);
            println!("Seed {seed}: {name}");
            let group = self.groups.entry(name).or_default();
            group.seeds.insert(seed);

            let shortest = group.example.as_ref();
            if shortest.is_none_or(|it| finding.transcript_bytes < it.transcript.len()) {
                group.example = Some(Example {
                    seed,
                    detail: finding.detail.clone(),
                    transcript: record.transcript[..finding.transcript_bytes].to_owned(),
                });
            }
        }
    }

    /// Prints the results. Panics after a violation, or if the run has tested too little.
    pub fn conclude(self) {
        let examples = self.groups.values().flat_map(|group| &group.example);
        if let Some(example) = examples.min_by_key(|example| example.transcript.len()) {
            println!("\nSeed {}:\n{}", example.seed, example.transcript);
        }

        self.print_outcomes();
        for (name, Group { seeds, example }) in &self.groups {
            let Example { seed, detail, .. } = example.as_ref().unwrap();
            println!("{} times: {name}\n    seed {seed}: {detail}", seeds.len());
        }

        assert!(
            self.groups.is_empty(),
            "a promise is broken; PEER_SEEDS=SEED repeats a sequence, and {} has all transcripts",
            self.dir.display()
        );
        self.check_coverage();
    }

    fn print_outcomes(&self) {
        println!(
            "{} sequences, {} markers found again",
            self.sequences, self.found_markers
        );
        println!("{:<20} accepted  refused   failed", "step");

        for (step, outcomes) in &self.outcomes {
            let [accepted, refused, failed] =
                [Outcome::Accepted, Outcome::Refused, Outcome::Failed]
                    .map(|outcome| count(outcomes, outcome));
            let name = format!("{step:?}");
            println!("{name:<20} {accepted:>8} {refused:>8} {failed:>8}");
        }
    }

    /// Checks that the run has not passed because peer refused nearly everything.
    fn check_coverage(&self) {
        for (step, outcomes) in &self.outcomes {
            let usual = step.usual_outcome();
            let is_enough = count(outcomes, usual) * USUAL_OUTCOME_PERIOD >= outcomes.len();
            assert!(
                is_enough || outcomes.len() < MIN_STEPS,
                "too few steps {step:?} have the outcome {usual:?}"
            );
        }

        assert!(self.sequences > 0, "the range of seeds is empty");
        if self.sequences < MIN_SEQUENCES {
            return;
        }

        let all = Vec::from_iter(self.outcomes.values().flatten().copied());
        let accepted = count(&all, Outcome::Accepted);
        assert!(accepted * 2 >= all.len(), "most steps were not accepted");
        assert!(self.found_markers > 0, "no task has kept a marker");
    }
}

fn count(outcomes: &[Outcome], outcome: Outcome) -> usize {
    outcomes.iter().filter(|other| **other == outcome).count()
}
