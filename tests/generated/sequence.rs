//! One sequence: its project's folder, the loop of steps, and the checks that follow every step.

use super::Backend;
use super::api::{Api, ServiceTasks, StackState};
use super::files::{self, Files};
use super::generator::Generator;
use super::oracles::markers::Markers;
use super::oracles::secrets::Secrets;
use super::oracles::{Task, Violation, specs};
use super::project::{Project, Sharing};
use super::report::{Outcome, Record};
use super::steps::{self, History, Step};
use std::collections::{BTreeMap, BTreeSet};
use std::io::Read;
use std::path::PathBuf;
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

const POLL_INTERVAL: Duration = Duration::from_millis(100);
const EMPTY_ARCHIVE: [u8; 1024] = [0; 1024];

/// The state of a running sequence.
pub struct Sequence<'a, B> {
    pub backend: &'a B,
    pub api: Api,
    pub generator: Generator,
    /// The project that the next edit starts from.
    pub project: Project,
    /// What the steps remember of each stack, by its name.
    pub histories: BTreeMap<String, History>,
    /// The state of each stack when it was last read, by its name.
    pub states: BTreeMap<String, StackState>,
    /// The tasks that ran after the last step.
    pub tasks: Vec<Task>,
    /// The services that must run all their replicas after the current step.
    pub required_services: BTreeSet<String>,
    pub markers: Markers,
    pub secrets: Secrets,
    record: Record,
    files: Files,
    dir: tempfile::TempDir,
}

/// The result of a command.
pub struct Output {
    pub is_success: bool,
    /// The standard output and the standard error, in the order of their writes.
    pub text: String,
}

impl<'a, B: Backend> Sequence<'a, B> {
    pub fn new(seed: u64, backend: &'a B) -> Self {
        let mut generator = Generator::new(seed, B::HAS_REAL_ENGINES);
        Self {
            backend,
            api: Api {
                socket: backend.socket(),
            },
            project: generator.project(),
            generator,
            histories: BTreeMap::new(),
            states: BTreeMap::new(),
            tasks: Vec::new(),
            required_services: BTreeSet::new(),
            markers: Markers::default(),
            secrets: Secrets::default(),
            record: Record::new(seed),
            files: Files::new(),
            dir: tempfile::tempdir().unwrap(),
        }
    }

    /// Runs all steps, also after a violation, and removes the stacks.
    pub fn run(mut self) -> Record {
        self.read_states();

        // A step that has nothing to apply to does not count.
        let steps = 5 + self.generator.rng.index(4);
        while self.record.outcomes.len() < steps {
            let step = Step::choose(&mut self);
            self.take_step(step);
        }

        // The removal of a stack can delete a value that has leaked.
        self.record.begin_step("the search for secrets");
        self.report(self.secrets.check_cluster(&self.states, self.backend));
        self.take_step(Step::Reinstall);

        self.clean_up();
        self.record.found_markers = self.markers.found;
        self.record
    }

    fn clean_up(&mut self) {
        self.record.begin_step("the end");
        for (stack, state) in self.states.clone() {
            if state != StackState::default() {
                self.peer(&["stack", "rm", "--volumes", "--yes", &stack]);
            }
        }

        // The drains of later sequences would move the data that outlives a stack.
        for volume in self.api.all_bound_volumes() {
            self.peer(&["volume", "release", "--force", &volume]);
        }
    }

    fn take_step(&mut self, step: Step) {
        self.record.begin_step(&format!("{step:?}"));
        let before = self.states.clone();
        let Some(effect) = steps::take(step, self) else {
            self.record.omit_step();
            return;
        };
        self.record.outcomes.push((step, effect.outcome));

        self.read_states();
        for (stack, before) in &before {
            let summary = if effect.outcome == Outcome::Refused {
                "a refused command has changed a stack"
            } else if effect.stack.as_ref() != Some(stack) {
                "a command has changed another stack"
            } else {
                continue;
            };
            self.report(specs::check_unchanged(before, &self.states[stack], summary));
        }

        self.examine_tasks(effect.outcome);
        self.check_tasks();
        for task in &self.tasks {
            self.markers.write(task, self.backend);
        }
    }

    fn stacks(&self) -> Vec<String> {
        let environments = self.project.environments.iter();
        environments.map(|it| it.stack.clone()).collect()
    }

    /// Updates [`Self::states`].
    pub fn read_states(&mut self) {
        self.states = self.api.states(&self.stacks());
    }

    /// Waits for the required services, and then updates [`Self::tasks`].
    pub fn examine_tasks(&mut self, outcome: Outcome) {
        let deadline = Instant::now() + B::TIMEOUT;

        loop {
            let services = self.api.tasks(&self.stacks());
            let up = self.examine_services(&services);

            let mut required = self.required_services.iter();
            let down = required.find(|name| services.contains_key(*name) && !up.contains(*name));
            match down {
                Some(_) if Instant::now() < deadline => {
                    std::thread::sleep(POLL_INTERVAL);
                    continue;
                }
                // A command that fails makes no promise about its services.
                Some(service) if outcome != Outcome::Failed => {
                    let violation = Violation::new("a service does not run", service);
                    let service = service.clone();
                    self.peer(&["service", "ps", "--no-trunc", &service]);
                    self.report(vec![violation]);
                }
                _ => {}
            }

            self.required_services = up;
            return;
        }
    }

    /// Updates [`Self::tasks`], and returns the services that run all their replicas.
    fn examine_services(&mut self, services: &BTreeMap<String, ServiceTasks>) -> BTreeSet<String> {
        let mut up = BTreeSet::new();
        self.tasks.clear();

        for (name, service) in services {
            let examine = |container| {
                Some(Task {
                    stack: service.stack.clone(),
                    service: name.clone(),
                    contents: self.backend.examine(&container)?,
                    container,
                })
            };
            let tasks = Vec::from_iter(service.containers.iter().cloned().filter_map(examine));

            if service.is_up && tasks.len() == service.containers.len() {
                up.insert(name.clone());
            }
            self.tasks.extend(tasks);
        }
        up
    }

    fn check_tasks(&mut self) {
        let services = self.states.values().flat_map(|state| state.services.keys());
        self.markers.release_removed_services(&services.collect());

        let environments = self.project.environments.iter();
        let guests: Vec<String> = environments
            .filter(|environment| environment.sharing == Sharing::Declared)
            .map(|environment| environment.stack.clone())
            .collect();

        let mut violations = Vec::new();
        for task in &self.tasks {
            violations.extend(self.markers.check_kept(task));
            violations.extend(self.markers.check_apart(task, &guests));
            violations.extend(self.secrets.check_task(task));
        }
        self.report(violations);
    }

    pub fn report(&mut self, violations: Vec<Violation>) {
        for violation in violations {
            self.record.add_violation(violation);
        }
    }

    fn folder(&self) -> PathBuf {
        self.dir.path().join("project")
    }

    /// Makes the folder contain exactly the files of `project`.
    pub fn write_files(&mut self, project: &Project) {
        self.secrets.add_project(project);
        let files = files::render::<B>(project);
        let folder = self.folder();

        for path in self.files.keys().filter(|path| !files.contains_key(*path)) {
            let path = folder.join(path);
            std::fs::remove_file(&path).unwrap();

            // An empty folder would be a part of a built image.
            let parent = path.parent().unwrap();
            if parent.read_dir().unwrap().next().is_none() {
                std::fs::remove_dir(parent).unwrap();
            }
        }
        for (path, content) in &files {
            if self.files.get(path) == Some(content) {
                continue;
            }

            self.record.log(&format!("--- {path}\n{content}"));
            let path = folder.join(path);
            std::fs::create_dir_all(path.parent().unwrap()).unwrap();
            std::fs::write(path, content).unwrap();
        }
        self.files = files;

        if B::HAS_REAL_ENGINES {
            for arguments in [["init", "-q"], ["add", "-A"]] {
                let mut git = Command::new("git");
                git.args(arguments).current_dir(&folder);
                assert!(git.output().unwrap().status.success(), "{git:?} failed");
            }
        }
    }

    /// Creates an empty volume on any node, unless this sequence has done so before.
    pub fn create_volume(&mut self, name: &str) {
        let archive = self.dir.path().join(format!("empty-{name}.tar"));
        if archive.exists() {
            return;
        }
        std::fs::write(&archive, EMPTY_ARCHIVE).unwrap();

        let node = format!("--node=node{}", 1 + self.generator.rng.index(B::NODES));
        self.peer(&["volume", "import", &node, name, archive.to_str().unwrap()]);
    }

    /// Runs `peer` in the project's folder.
    pub fn peer(&mut self, arguments: &[&str]) -> Output {
        let started = Instant::now();
        let (mut reader, writer) = std::io::pipe().unwrap();

        // The command holds the pipe open until it is dropped, at the end of this statement.
        let mut child = self
            .backend
            .peer()
            .args(arguments)
            .current_dir(self.folder())
            .stdin(Stdio::null())
            .stdout(writer.try_clone().unwrap())
            .stderr(writer)
            .spawn()
            .unwrap();

        let mut text = String::new();
        reader.read_to_string(&mut text).unwrap();
        let status = child.wait().unwrap();

        let line = arguments.join(" ");
        let elapsed = started.elapsed();
        self.record
            .log(&format!("$ peer {line}\n{text}[{status}, {elapsed:.1?}]"));
        Output {
            is_success: status.success(),
            text,
        }
    }
}
