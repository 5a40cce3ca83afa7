//! The oracle for secret values: each is found only in the tasks of its own stack.

use super::{Task, Violation};
use crate::generated::Backend;
use crate::generated::api::StackState;
use crate::generated::project::Project;
use std::collections::BTreeMap;
use std::process::Command;
use std::time::SystemTime;

/// The start of every secret value.
pub const SECRET_PREFIX: &str = "hush";

/// The routes that a client with the role `read` tries, for the cluster and for each object.
const CLUSTER_ROUTES: [&str; 12] = [
    "/services?status=true",
    "/tasks",
    "/secrets",
    "/configs",
    "/networks",
    "/peer/status",
    "/peer/audit",
    "/peer/alerts",
    "/peer/metrics",
    "/peer/routes",
    "/peer/stacks",
    "/peer/volumes",
];
const STACK_ROUTES: [&str; 3] = ["", "/releases", "/variables"];
const RELEASE_ROUTES: [&str; 2] = ["", "/manifest"];
const SERVICE_ROUTES: [&str; 4] = ["/history", "/runs", "/crashes", "/canary"];

struct Secret {
    /// Where the value comes from.
    origin: &'static str,
    /// The stacks whose tasks may have it.
    stacks: Vec<String>,
}

/// The secret values of a sequence.
#[derive(Default)]
pub struct Secrets(BTreeMap<String, Secret>);

impl Secrets {
    /// Records the values in the files of a project.
    pub fn add_project(&mut self, project: &Project) {
        let mut stacks = Vec::new();
        for environment in &project.environments {
            let stack = environment.stack.clone();
            self.add(&environment.password, "an .env file", vec![stack.clone()]);
            stacks.push(stack);
        }

        self.add(&project.key, "a secret's file", stacks.clone());
        self.add(&project.private_note, "an ignored file", stacks);
    }

    /// Records a value of `peer env set`.
    pub fn add_variable(&mut self, value: &str, stack: &str) {
        self.add(value, "a variable", vec![stack.to_owned()]);
    }

    fn add(&mut self, value: &str, origin: &'static str, stacks: Vec<String>) {
        self.0.insert(value.to_owned(), Secret { origin, stacks });
    }

    /// Returns the values in `text`.
    pub fn values_in(&self, text: &str) -> Vec<&str> {
        let values = self.0.keys().map(String::as_str);
        values.filter(|value| text.contains(value)).collect()
    }

    /// Checks that a task has no value of another stack, and that its image has none at all.
    pub fn check_task(&self, task: &Task) -> Vec<Violation> {
        let mut violations = self.search(&task.contents.image_text, "an image", &task.service);

        for value in self.values_in(&task.text()) {
            let secret = &self.0[value];
            if !secret.stacks.contains(&task.stack) {
                violations.push(Violation::new(
                    format!("another stack's task has the value of {}", secret.origin),
                    format!("{} has {value}", task.service),
                ));
            }
        }
        violations
    }

    /// Checks that the role `read` gets no value, and that no data directory has one.
    pub fn check_cluster(
        &self,
        states: &BTreeMap<String, StackState>,
        backend: &impl Backend,
    ) -> Vec<Violation> {
        let mut violations = Vec::new();

        // A client that gets no response would find nothing.
        let listed = backend.get_as_reader("/services");
        let mut services = states.values().flat_map(|state| state.services.keys());
        assert!(services.all(|name| listed.contains(name)), "{listed}");

        for route in reader_routes(states) {
            let body = backend.get_as_reader(&route);
            violations.extend(self.search(&body, "a response to the role read", &route));
        }

        let output = Command::new("grep")
            .args(["-rahoE", &format!("{SECRET_PREFIX}[0-9]+x[0-9]+z")])
            .args(backend.data_dirs())
            .env("LC_ALL", "C")
            .output()
            .unwrap();
        let stored = String::from_utf8_lossy(&output.stdout);
        violations.extend(self.search(&stored, "a data directory", "a file"));
        violations
    }

    /// Reports each value in `text`. `name` identifies the `place` that the text is from.
    fn search(&self, text: &str, place: &str, name: &str) -> Vec<Violation> {
        let violation = |value: &str| {
            Violation::new(
                format!("{place} has the value of {}", self.0[value].origin),
                format!("{name} has {value}"),
            )
        };
        self.values_in(text).into_iter().map(violation).collect()
    }
}

fn reader_routes(states: &BTreeMap<String, StackState>) -> Vec<String> {
    let mut routes = Vec::from(CLUSTER_ROUTES.map(str::to_owned));
    let now = SystemTime::UNIX_EPOCH.elapsed().unwrap().as_secs();
    routes.push(format!("/events?since=1&until={now}"));

    for (stack, state) in states {
        let stack = format!("/peer/stacks/{stack}");
        routes.extend(STACK_ROUTES.map(|route| format!("{stack}{route}")));

        for release in 1..=state.last_release.unwrap_or_default() {
            routes.extend(RELEASE_ROUTES.map(|route| format!("{stack}/releases/{release}{route}")));
        }
        for service in state.services.keys() {
            routes.push(format!("/services/{service}"));
            routes.extend(SERVICE_ROUTES.map(|route| format!("/peer/services/{service}{route}")));
        }
    }
    routes
}
