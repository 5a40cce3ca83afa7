//! Test harness for the orchestrator: one service, one leader and simulated workers.
//!
//! The workers follow their assignments unless a test configures a failure.

use super::*;
use peer_model::limits::START_TIMEOUT;
use peer_model::record::Hlc;
use peer_model::rollout::RolloutState;
use peer_model::spec::parse;
use peer_model::task::{PastAttempt, Standing};
use peer_model::time::Wall;
use peer_scheduler::testing::{cluster, id};
use serde_json::json;

mod properties;
mod failures;
mod jobs;
mod at_most_once;
mod rolling_updates;
mod capacity;

const TICK: Duration = Duration::from_millis(100);
const LOOKED_FOR: Duration = Duration::from_secs(12);
const MONITOR: Duration = Duration::from_secs(2);

/// The simulated behavior of a container.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Fate {
    Serves,
    /// Exits with an error immediately after every start.
    Crashes,
    /// Stays in the `Preparing` phase forever.
    Hangs,
    /// Fails after `PULL_FAILURE_DELAY` because its image does not exist.
    Missing,
    /// Runs briefly and exits successfully.
    Ends,
    /// Runs briefly, exits with an error and has no restarts left.
    Fails,
}

/// One service, with the state of its leader and its workers.
struct Stage {
    service: Service,
    specs: BTreeMap<RevisionId, Arc<ServiceSpec>>,
    rollout: Option<Rollout>,
    tasks: BTreeMap<TaskId, Task>,
    status: BTreeMap<TaskId, TaskStatus>,
    nodes: BTreeMap<NodeId, NodeInfo>,
    memory: Memory,
    mono: Mono,
    /// Milliseconds by which the leader's wall clock has been set back.
    set_back: u64,
    ids: u128,
    planned_of: Option<Known>,
    /// Maps an image tag to the behavior of its containers.
    fate: fn(&str) -> Fate,
    /// Tasks that their engine cannot stop.
    unstoppable: BTreeSet<TaskId>,
    /// Nodes on which every attempt fails.
    sick: BTreeSet<NodeId>,
}

/// The input of the last reconciliation.
#[derive(Debug, Clone, PartialEq)]
struct Known {
    service: Service,
    specs: usize,
    rollout: Option<Rollout>,
    tasks: BTreeMap<TaskId, Task>,
    status: BTreeMap<TaskId, TaskStatus>,
    nodes: BTreeMap<NodeId, NodeInfo>,
}

#[derive(Debug, Clone, Copy)]
struct Deploy {
    tag: &'static str,
    replicas: u32,
    /// The update order. An empty string omits the update and rollback configs.
    order: &'static str,
    parallelism: u32,
    action: &'static str,
    ratio: f64,
}

impl Default for Deploy {
    fn default() -> Self {
        Self { tag: "1", replicas: 4, order: "stop-first", parallelism: 1, action: "pause", ratio: 0.0 }
    }
}

impl Deploy {
    fn spec(&self) -> ServiceSpec {
        let config = |action: &str| {
            json!({"Parallelism": self.parallelism, "Order": self.order, "Monitor": u64::try_from(MONITOR.as_nanos()).unwrap(),
                "FailureAction": action, "MaxFailureRatio": self.ratio})
        };
        let mut text = json!({
            "Name": "web",
            "TaskTemplate": {"ContainerSpec": {"Image": format!("web:{}", self.tag)}},
            "Mode": {"Replicated": {"Replicas": self.replicas}},
        });
        if !self.order.is_empty() {
            text["UpdateConfig"] = config(self.action);
            text["RollbackConfig"] = config("pause");
        }
        parse(&text.to_string()).unwrap()
    }
}

/// Records a failed attempt in the status and starts the next one.
fn begins_again(status: &mut TaskStatus) {
    let (attempt, since, error) = (status.attempt, status.since, status.error.clone());
    let phase = TaskPhase::Failed;
    status.past.push(PastAttempt { attempt, phase, since, error, exit_code: Some(1), container_id: None });
    status.attempt += 1;
}

impl Stage {
    /// Creates a cluster of `nodes` nodes and runs it until all replicas are serving.
    fn set(nodes: u128, deploy: &Deploy) -> Self {
        let mut stage = Self::bare(nodes, deploy);
        stage.play(20);
        assert_eq!(stage.serving().len(), deploy.replicas as usize);
        assert_eq!(stage.rollout, None, "the initial deployment is not a rollout");
        stage
    }

    fn bare(nodes: u128, deploy: &Deploy) -> Self {
        Self::of(nodes, deploy.spec())
    }

    fn of(nodes: u128, spec: ServiceSpec) -> Self {
        let revision = RevisionId { hlc: Hlc(1), author: id(1) };
        let service = Service {
            id: ServiceId::from_u128(1),
            name: "web".into(),
            created: Wall(0),
            updated: Wall(0),
            current: revision,
            previous: None,
            rolled_back: false,
            ports: Vec::new(),
        };
        Self {
            service,
            specs: BTreeMap::from([(revision, Arc::new(spec))]),
            rollout: None,
            tasks: BTreeMap::new(),
            status: BTreeMap::new(),
            nodes: cluster(nodes, |_, _| {}),
            memory: Memory::default(),
            mono: Mono(1_000_000),
            set_back: 0,
            ids: 0,
            planned_of: None,
            fate: |_| Fate::Serves,
            unstoppable: BTreeSet::new(),
            sick: BTreeSet::new(),
        }
    }

    fn deploy(&mut self, deploy: &Deploy) -> RevisionId {
        self.deploy_spec(deploy.spec())
    }

    fn deploy_spec(&mut self, spec: ServiceSpec) -> RevisionId {
        let revision = RevisionId { hlc: Hlc(self.service.current.hlc.0 + 1), author: id(1) };
        self.specs.insert(revision, Arc::new(spec));
        self.service.previous = Some(self.service.current);
        self.service.current = revision;
        self.service.rolled_back = false;
        revision
    }

    fn now(&self) -> Now {
        Now { mono: self.mono, wall: Wall(self.mono.0 / 1_000 + 10_000_000 - self.set_back) }
    }

    fn plan(&mut self) -> Plan {
        // Like the core, mark the service dirty only if its input has changed.
        let known = Known {
            service: self.service.clone(),
            specs: self.specs.len(),
            rollout: self.rollout.clone(),
            tasks: self.tasks.clone(),
            status: self.status.clone(),
            nodes: self.nodes.clone(),
        };
        if self.planned_of.as_ref() != Some(&known) {
            self.memory.stir_all();
        }
        self.planned_of = Some(known);
        let mut stirred = self.memory.clone();
        stirred.stir_all();
        let rests = self.memory.rests(self.service.id, self.mono).is_some();
        let mut memory = std::mem::take(&mut self.memory);
        let plan = self.plan_with(&mut memory);
        self.memory = memory;
        // Skipping an idle service must give the same result as reconciling it. A plan with changes
        // was not skipped.
        if rests && plan.changes.is_empty() {
            assert_eq!(self.plan_with(&mut stirred), plan, "an idle service was skipped but needed reconciliation");
        }
        plan
    }

    fn plan_with(&mut self, memory: &mut Memory) -> Plan {
        let tasks = self.tasks.values().map(|t| (t, self.status.get(&t.id))).collect();
        let state =
            ServiceState { service: &self.service, specs: self.specs.clone(), rollout: self.rollout.as_ref(), tasks };
        let view = View {
            services: BTreeMap::from([(self.service.id, state)]),
            nodes: &self.nodes,
            orphans: Vec::new(),
            inherited: BTreeSet::new(),
            history: peer_model::limits::TASK_HISTORY,
            is_template: Box::new(|_| false),
        };
        let (now, ids) = (self.now(), &mut self.ids);
        plan(&view, memory, now, &mut || {
            *ids += 1;
            TaskId::from_u128(*ids)
        })
    }

    /// Asserts the invariants that every plan must satisfy.
    fn check(&self, plan: &Plan) {
        let mut after = self.tasks.clone();
        for change in &plan.changes {
            match change {
                Change::PutTask(task) => drop(after.insert(task.id, task.clone())),
                Change::RemoveTask(task) => drop(after.remove(task)),
                Change::PutRollout(_) | Change::RemoveRollout(_) => {}
            }
        }
        for (id, old) in &self.tasks {
            let Some(new) = after.get(id) else {
                let ended = old.node.is_none() || self.status.get(id).is_some_and(TaskStatus::is_over);
                assert!(ended, "a task that may still be running was deleted: {old:?}");
                continue;
            };
            assert!(new.desired >= old.desired, "the desired state moved backward: {old:?} -> {new:?}");
            assert!(old.node.is_none() || new.node == old.node, "a task changed its node: {old:?} -> {new:?}");
            let told_to_stop = old.desired.is_live() && !new.desired.is_live() && self.serves(old);
            let mut others = after.values().filter(|t| t.slot == old.slot && t.desired.is_live()).peekable();
            if told_to_stop && others.peek().is_some() {
                let takes_over = |t: &Task| {
                    let phase = self.status.get(&t.id).map(|s| s.phase);
                    self.serves(t)
                        || (t.desired == Desired::Ready && phase == Some(TaskPhase::Ready))
                        || (t.replaces == Some(*id) && phase == Some(TaskPhase::Ready))
                };
                assert!(
                    others.any(takes_over),
                    "the last serving task of {:?} was stopped without a ready successor: {old:?}",
                    old.slot
                );
            }
        }
    }

    fn serves(&self, task: &Task) -> bool {
        let up = task.node.and_then(|n| self.nodes.get(&n)).is_some_and(|n| n.liveness != Liveness::Down);
        up && self.status.get(&task.id).is_some_and(|s| s.phase == TaskPhase::Running)
    }

    /// Reconciles once, checks and applies the plan, and asserts that a second reconciliation
    /// changes nothing.
    fn settle(&mut self) {
        let plan = self.plan();
        self.check(&plan);
        for change in plan.changes {
            match change {
                Change::PutTask(task) => drop(self.tasks.insert(task.id, task)),
                Change::RemoveTask(task) => {
                    self.tasks.remove(&task);
                    self.status.remove(&task);
                }
                Change::PutRollout(rollout) => self.rollout = Some(rollout),
                Change::RemoveRollout(_) => self.rollout = None,
            }
        }
        assert_eq!(self.plan().changes, [], "reconciliation must be idempotent");
    }

    /// Advances every task on a live node by one phase.
    fn work(&mut self) {
        let now = self.now().wall;
        for task in self.tasks.values() {
            let Some(node) = task.node.filter(|n| self.nodes[n].liveness == Liveness::Alive) else { continue };
            // A task whose spec has been deleted keeps its current status.
            let Some(spec) = self.specs.get(&task.revision) else { continue };
            let image = &spec.task.container.image;
            let fate = match self.sick.contains(&node) {
                true => Fate::Crashes,
                false => (self.fate)(image.rsplit(':').next().unwrap()),
            };
            let status = self.status.entry(task.id).or_insert_with(|| TaskStatus::new(task.id, node, now));
            let next = match (task.desired, status.phase) {
                (Desired::Running, TaskPhase::Failed) if self.sick.contains(&node) => {
                    begins_again(status);
                    TaskPhase::Preparing
                }
                (_, phase) if phase >= TaskPhase::Complete => continue,
                (Desired::Shutdown | Desired::Remove, _) if self.unstoppable.contains(&task.id) => continue,
                (Desired::Shutdown | Desired::Remove, _) => TaskPhase::Shutdown,
                (_, TaskPhase::Preparing) if fate == Fate::Hangs => continue,
                (_, TaskPhase::Preparing) if fate == Fate::Missing && now.since(status.since) < LOOKED_FOR => continue,
                (_, TaskPhase::Preparing) if fate == Fate::Missing => TaskPhase::Failed,
                (_, phase) if phase < TaskPhase::Preparing => TaskPhase::Preparing,
                (_, TaskPhase::Preparing) => TaskPhase::Ready,
                (Desired::Running, TaskPhase::Ready) => TaskPhase::Starting,
                (Desired::Running, TaskPhase::Starting) if fate == Fate::Crashes => TaskPhase::Failed,
                (Desired::Running, TaskPhase::Starting) => TaskPhase::Running,
                (Desired::Running, TaskPhase::Running) if fate == Fate::Ends => TaskPhase::Complete,
                (Desired::Running, TaskPhase::Running) if fate == Fate::Fails => TaskPhase::Failed,
                _ => continue,
            };
            status.phase = next;
            status.since = now;
            if fate != Fate::Crashes && status.is_over() {
                status.standing = Standing::GivenUp;
            }
            if next == TaskPhase::Failed {
                status.error = "task: non-zero exit (1)".into();
            }
        }
    }

    fn play(&mut self, ticks: u32) {
        for _ in 0..ticks {
            self.settle();
            self.work();
            self.mono = self.mono + TICK;
        }
        self.settle();
    }

    fn play_until(&mut self, what: &str, mut is_so: impl FnMut(&Self) -> bool) {
        for _ in 0..2_000 {
            if is_so(self) {
                return;
            }
            self.play(1);
        }
        panic!("timed out waiting for: {what}; {:?}\n{:#?}", self.rollout, self.tasks);
    }

    fn serving(&self) -> Vec<&Task> {
        self.tasks.values().filter(|t| t.desired.is_live() && self.serves(t)).collect()
    }

    fn serving_of(&self, revision: RevisionId) -> usize {
        self.serving().iter().filter(|t| t.revision == revision).count()
    }

    fn state(&self) -> Option<RolloutState> {
        self.rollout.as_ref().map(|r| r.state)
    }

    fn fail(&mut self, task: TaskId) {
        let status = self.status.get_mut(&task).unwrap();
        status.phase = TaskPhase::Failed;
        status.error = "task: non-zero exit (1)".into();
    }

    fn another_holder(&mut self) {
        self.memory = Memory::default();
    }
}

fn crashes_from_2_on(tag: &str) -> Fate {
    if tag == "1" { Fate::Serves } else { Fate::Crashes }
}
