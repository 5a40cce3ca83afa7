//! Fake Docker Engine on virtual time, with configurable delays, errors and lost responses.

use super::*;
use peer_model::nodes::generic_resources::RESOURCE_NAMES_LABEL;
use std::net::IpAddr;

#[derive(Debug, Clone)]
pub(super) struct Behaviour {
    pub pull: Result<Duration, OpError>,
    pub create: Result<(), OpError>,
    pub start: Result<(), OpError>,
    /// How long a start operation takes to have its effect.
    pub start_time: Duration,
    pub stop: Result<(), OpError>,
    pub remove: Result<(), OpError>,
    /// The health that a container reports right after it starts.
    pub health: Health,
    /// The container ports that accept no connections.
    pub closed_ports: BTreeSet<u16>,
    /// If set, containers exit with this code immediately after they start.
    pub exit_code: Option<i64>,
    /// If set, operations take effect but their responses are lost.
    pub drop_responses: bool,
}

impl Default for Behaviour {
    fn default() -> Self {
        Self {
            pull: Ok(Duration::from_millis(20)),
            create: Ok(()),
            start: Ok(()),
            start_time: OP_TIME,
            stop: Ok(()),
            remove: Ok(()),
            health: Health::None,
            closed_ports: BTreeSet::new(),
            exit_code: None,
            drop_responses: false,
        }
    }
}

struct PendingOperation {
    op: OpId,
    operation: EngineOp,
    finishes_at: MonoTime,
    probe_deadline: MonoTime,
    /// Whether the agent that sent the operation is still running to receive the response.
    agent_alive: bool,
}

#[derive(Default)]
pub(super) struct FakeEngine {
    pub up: bool,
    pub behaviour: Behaviour,
    pub containers: BTreeMap<String, ObservedContainer>,
    pending: Vec<PendingOperation>,
    events: VecDeque<(MonoTime, EngineEvent)>,
    /// The age of a container listing when it is delivered.
    pub observation_delay: Duration,
    /// If set, operations do not trigger a listing. The executor must request one.
    pub suppress_listings: bool,
    /// Whether creating a container fails until the next pull.
    pub image_removed: bool,
    created_count: u64,
}

const OP_TIME: Duration = Duration::from_millis(10);

impl FakeEngine {
    pub fn connect(&mut self, now: MonoTime) {
        self.up = true;
        let info = EngineInfo {
            version: "28.2".into(),
            os: "linux".into(),
            arch: "x86_64".into(),
            labels: BTreeMap::from([(
                RESOURCE_NAMES_LABEL.to_owned(),
                "tpu=UUID1,tpu=UUID2,tpu=UUID3".to_owned(),
            )]),
            ..EngineInfo::default()
        };
        self.enqueue(now, EngineEvent::Reachable(info));
        let listing = self.snapshot();
        self.enqueue(now, listing);
    }

    /// Disconnects the engine. Pending operations take effect if `apply_effects` is set, and return
    /// an error if `send_errors` is set.
    pub fn disconnect(&mut self, now: MonoTime, apply_effects: bool, send_errors: bool) {
        self.up = false;
        let pending = std::mem::take(&mut self.pending);
        for p in pending {
            if apply_effects {
                let _ = self.execute(&p.operation, now);
            }
            if send_errors && p.agent_alive {
                let lost = Err(OpError::Unreachable("broken pipe".into()));
                self.enqueue(
                    now,
                    EngineEvent::Done {
                        op: p.op,
                        result: lost,
                    },
                );
            }
        }
        self.enqueue(now, EngineEvent::Unreachable("connection refused".into()));
    }

    pub fn agent_died(&mut self) {
        self.events.clear();
        self.pending.iter_mut().for_each(|p| p.agent_alive = false);
    }

    pub fn submit(&mut self, op: OpId, operation: EngineOp, now: MonoTime) {
        if !self.up {
            assert!(
                self.events
                    .iter()
                    .any(|(_, e)| matches!(e, EngineEvent::Unreachable(_))),
                "operation sent while the engine is unreachable: {operation:?}"
            );
            return;
        }
        if let Some(task) = task_of(&operation) {
            let harmless = |operation: &EngineOp| {
                matches!(operation, EngineOp::Probe { .. } | EngineOp::Pull { .. })
            };
            let busy = self.pending.iter().find(|p| {
                p.agent_alive && task_of(&p.operation) == Some(task) && !harmless(&p.operation)
            });
            assert!(
                busy.is_none() || self.behaviour.drop_responses,
                "{operation:?} while {:?} is in flight",
                busy.map(|p| &p.operation)
            );
        }
        let (duration, probe_timeout) = match &operation {
            EngineOp::Pull { .. } => (
                *self.behaviour.pull.as_ref().unwrap_or(&OP_TIME),
                Duration::ZERO,
            ),
            EngineOp::Probe { timeout, .. } => (OP_TIME, *timeout),
            EngineOp::Start { .. } => (self.behaviour.start_time, Duration::ZERO),
            EngineOp::List => (Duration::from_millis(1), Duration::ZERO),
            _ => (OP_TIME, Duration::ZERO),
        };
        self.pending.push(PendingOperation {
            op,
            operation,
            finishes_at: now + duration,
            probe_deadline: now + probe_timeout,
            agent_alive: true,
        });
    }

    /// Returns the time of the next operation result or event.
    pub fn next_event_time(&self) -> Option<MonoTime> {
        self.pending
            .iter()
            .map(|p| p.finishes_at)
            .chain(self.events.front().map(|(at, _)| *at))
            .min()
    }

    pub fn poll_event(&mut self, now: MonoTime) -> Option<EngineEvent> {
        self.complete_due_operations(now);
        let due = self.events.front().is_some_and(|(at, _)| *at <= now);
        if due {
            self.events.pop_front().map(|(_, event)| event)
        } else {
            None
        }
    }

    fn complete_due_operations(&mut self, now: MonoTime) {
        let (due, rest): (Vec<_>, Vec<_>) = std::mem::take(&mut self.pending)
            .into_iter()
            .partition(|p| p.finishes_at <= now);
        self.pending = rest;
        for mut p in due {
            if let EngineOp::Probe { name, ports, .. } = &p.operation {
                let running = self.is_running(name);
                if running
                    && ports.is_subset(&self.behaviour.closed_ports)
                    && now < p.probe_deadline
                {
                    p.finishes_at = (now + Duration::from_millis(500)).min(p.probe_deadline);
                    self.pending.push(p);
                    continue;
                }
            }
            let result = self.execute(&p.operation, now);
            if p.agent_alive && !self.behaviour.drop_responses {
                self.enqueue(now, EngineEvent::Done { op: p.op, result });
            }
        }
    }

    fn execute(&mut self, operation: &EngineOp, now: MonoTime) -> Result<(), OpError> {
        let behaviour = self.behaviour.clone();
        match operation {
            EngineOp::Pull { .. } => return behaviour.pull.map(|_| self.image_removed = false),
            EngineOp::Create(_) if self.image_removed => {
                return Err(OpError::Refused("No such image".into()));
            }
            EngineOp::Create(plan) => {
                behaviour.create?;
                self.create(plan);
            }
            EngineOp::Start { name } => {
                behaviour.start?;
                self.start(name, now)?;
            }
            EngineOp::Stop { name, .. } => {
                behaviour.stop?;
                let container = self
                    .containers
                    .get_mut(name)
                    .ok_or_else(|| no_such_container(name))?;
                if matches!(container.state, ContainerState::Running { .. }) {
                    container.state = ContainerState::Exited {
                        code: 143,
                        error: String::new(),
                        at: WallTime(0),
                        was_signalled: false,
                        is_out_of_memory: false,
                    };
                }
            }
            EngineOp::Remove { name } => {
                behaviour.remove?;
                self.containers.remove(name);
            }
            EngineOp::Probe { name, .. } if !self.is_running(name) => {
                return Err(OpError::Refused("container is not running".into()));
            }
            EngineOp::Probe { ports, .. } => {
                let closed = ports & &behaviour.closed_ports;
                return if closed.is_empty() {
                    Ok(())
                } else {
                    Err(OpError::PortsClosed(closed))
                };
            }
            EngineOp::List => {}
        }
        if !self.suppress_listings || *operation == EngineOp::List {
            self.send_listing(now);
        }
        Ok(())
    }

    fn create(&mut self, plan: &ContainerPlan) {
        if self.containers.contains_key(&plan.name) {
            return;
        }
        self.created_count += 1;
        let container = ObservedContainer {
            name: plan.name.clone(),
            id: format!("c{}", self.created_count),
            task: plan.task,
            attempt: plan.attempt,
            state: ContainerState::Created,
            pid: None,
            address: None,
            named_resources: plan
                .labels
                .get(RESOURCE_NAMES_LABEL)
                .cloned()
                .unwrap_or_default(),
            bound_ports: Vec::new(),
            written_volumes: plan.written_volumes(),
            anonymous_volumes: plan.anonymous_volumes(),
            failed_check: String::new(),
        };
        self.containers.insert(plan.name.clone(), container);
    }

    fn start(&mut self, name: &str, _: MonoTime) -> Result<(), OpError> {
        let health = self.behaviour.health;
        let exit_code = self.behaviour.exit_code;
        let container = self
            .containers
            .get_mut(name)
            .ok_or_else(|| no_such_container(name))?;
        assert!(
            !matches!(container.state, ContainerState::Exited { .. }),
            "starts {name} a second time"
        );
        container.pid = Some(4_711);
        container.address = Some(IpAddr::from([172, 17, 0, 9]));
        container.state = match exit_code {
            Some(code) => ContainerState::Exited {
                code,
                error: String::new(),
                at: WallTime(0),
                was_signalled: false,
                is_out_of_memory: false,
            },
            None => ContainerState::Running { health },
        };
        Ok(())
    }

    // ---- Container changes that the executor did not request

    pub fn exit(&mut self, name: &str, code: i64, now: MonoTime) {
        if let Some(container) = self.containers.get_mut(name) {
            container.state = ContainerState::Exited {
                code,
                error: String::new(),
                at: WallTime(0),
                was_signalled: false,
                is_out_of_memory: false,
            };
        }
        self.send_listing(now);
    }

    /// Acts like `docker stop` on a program that exits with 0 on SIGTERM.
    pub fn stop_from_outside(&mut self, name: &str, now: MonoTime) {
        self.containers.get_mut(name).unwrap().state = ContainerState::Exited {
            code: 0,
            error: String::new(),
            at: WallTime(0),
            was_signalled: true,
            is_out_of_memory: false,
        };
        self.send_listing(now);
    }

    pub fn set_health(&mut self, name: &str, health: Health, now: MonoTime) {
        if let Some(container) = self.containers.get_mut(name) {
            container.state = ContainerState::Running { health };
        }
        self.send_listing(now);
    }

    pub fn remove_externally(&mut self, name: &str, now: MonoTime) {
        self.containers.remove(name);
        self.send_listing(now);
    }

    pub fn is_running(&self, name: &str) -> bool {
        self.containers
            .get(name)
            .is_some_and(|c| matches!(c.state, ContainerState::Running { .. }))
    }

    pub fn send_listing(&mut self, now: MonoTime) {
        if self.up {
            let listing = self.snapshot();
            self.enqueue(now + self.observation_delay, listing);
        }
    }

    fn enqueue(&mut self, at: MonoTime, event: EngineEvent) {
        let index = self.events.partition_point(|(other, _)| *other <= at);
        self.events.insert(index, (at, event));
    }

    fn snapshot(&self) -> EngineEvent {
        EngineEvent::Observed(self.containers.values().cloned().collect())
    }
}

fn no_such_container(name: &str) -> OpError {
    OpError::Refused(format!("no such container: {name}"))
}

/// Returns the task of an operation. Container names contain the task id, and so do image tags in
/// the chaos test.
pub(super) fn task_of(operation: &EngineOp) -> Option<TaskId> {
    let text = match operation {
        EngineOp::Create(plan) => return Some(plan.task),
        EngineOp::Pull { image, .. } => image.split(':').nth(1)?,
        EngineOp::Start { name } | EngineOp::Stop { name, .. } | EngineOp::Remove { name } => {
            name.split('.').nth(2)?
        }
        EngineOp::Probe { name, .. } => name.split('.').nth(2)?,
        EngineOp::List => return None,
    };
    text.parse().ok()
}
