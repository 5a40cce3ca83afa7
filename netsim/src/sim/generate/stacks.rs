//! Adds a stack to a plan: its releases, the commands that interfere with them, and faults that hit
//! them. Uses its own random stream, so the rest of the plan does not change.

use super::jobs::{random_hook, random_job, random_scheduled_job};
use super::operations::{random_retry_ms, remove, update};
use super::{Profile, allows_more_faults, choose, stream};
use crate::rng::Rng;
use crate::sim::plan::{
    Change, Fault, JobParams, Op, Plan, PlannedFault, PlannedOp, ServiceParams, StackCommand,
    StackFiles, StackService, StackServiceSpec,
};
use crate::sim::stacks::manifest::scoped_name;
use peer_api_types::DependencyCondition::{Completed, Healthy, Started};

const STACK: &str = "shop";
/// The port that the stack publishes.
const PORT: u16 = 8_700;
/// The keys of the services that every release has.
const SERVERS: [&str; 3] = ["db", "api", "web"];

/// Adds a stack to three of ten plans.
pub fn add_stack(plan: &mut Plan, profile: Profile) {
    // The seed decides, so that the lowest seeds, which detect the injected bugs, are not affected.
    if plan.seed % 20 < 14 {
        return;
    }

    let mut rng = stream(plan, "stack");
    let mut generator = Generator {
        adds_faults: allows_more_faults(plan, profile),
        has_volume: rng.permille(250),
        files: StackFiles::default(),
        releases: 0,
        at_ms: 7_500,
        plan,
        rng,
    };

    generator.write_first_files();
    generator.deploy();
    while generator.advance_time() {
        generator.add_command();
    }
}

struct Generator<'a> {
    plan: &'a mut Plan,
    rng: Rng,
    adds_faults: bool,
    /// Whether the database has a volume. The stack's data is then never removed.
    has_volume: bool,
    /// The latest files without a defect.
    files: StackFiles,
    /// The number of deploys so far, which is also that of the latest images.
    releases: u64,
    /// The time of the next command.
    at_ms: u64,
}

impl Generator<'_> {
    /// Every service but the database waits for the migration, which is a hook or a job.
    fn write_first_files(&mut self) {
        let db = ServiceParams {
            volume: self.has_volume.then(|| scoped_name(STACK, "data")),
            start_first: false,
            replicas: Some(1),
            ..self.random_server(0)
        };
        let mut services = vec![StackService::new("db", db)];

        let mut api = self.random_server(0);
        if self.rng.permille(750) {
            api.labels = random_hook(&mut self.rng);
        }
        let condition = choose(&mut self.rng, &[Started, Healthy]);
        let mut api = StackService::new("api", api).after("db", condition);

        if self.rng.permille(400) {
            let job = StackService::new("migrate", random_job(&mut self.rng));
            services.push(job.after("db", Healthy).with_passwords());
            api = api.after("migrate", Completed);
        }
        services.push(api.with_passwords());

        let mut web = StackService::new("web", self.random_server(PORT));
        if self.rng.permille(500) {
            web = web.after("api", Started).with_passwords();
        }
        services.push(web);

        self.files.services = services;
        self.files.has_network = self.rng.permille(400);
    }

    fn random_server(&mut self, port: u16) -> ServiceParams {
        let rng = &mut self.rng;
        ServiceParams {
            health_check: rng.permille(400),
            start_first: rng.permille(400),
            on_failure: choose(rng, &["pause", "pause", "rollback", "continue"]).to_owned(),
            monitor_ms: choose(rng, &[500, 3_000]),
            ..ServiceParams::plain(rng.between(1, 3), port)
        }
    }

    /// Moves to the time of the next command, which often meets a running release. Returns false
    /// after the fault phase.
    fn advance_time(&mut self) -> bool {
        self.at_ms += match self.rng.below(10) {
            0 => self.rng.below(50),
            1..=4 => self.rng.between(50, 6_000),
            _ => self.rng.between(10_000, 45_000),
        };
        self.at_ms + 2_000 < self.plan.secs * 1_000
    }

    fn add_command(&mut self) {
        let service = scoped_name(STACK, choose(&mut self.rng, &SERVERS[1..]));
        let version = self.at_ms;

        match self.rng.below(100) {
            0..=47 => {
                self.edit_files();
                self.deploy();
            }
            48..=57 => self.add_release(StackCommand::SetVariable(version.to_string())),
            58..=64 => self.add_release(StackCommand::Undo),
            65..=71 => {
                let number = self.rng.between(1, self.releases);
                self.add_release(StackCommand::RollBackTo(number));
            }
            72..=79 => self.add_release(StackCommand::Cancel),
            80..=86 => {
                let replicas = self.rng.between(0, 4);
                self.add(update(&service, Change::Replicas(replicas)));
            }
            87..=92 => self.add(update(&service, Change::Image(format!("fix:{version}")))),
            93 => self.add(update(&service, Change::Force)),
            94 => self.add(Op::Rollback { service }),
            95 => self.add(remove(&service)),
            96 | 97 if !self.has_volume => self.add(stack_op(StackCommand::RemoveWithData)),
            _ => self.add(stack_op(StackCommand::Remove)),
        }
    }

    /// Changes some images, commands and hooks, the secret, and the set of services.
    fn edit_files(&mut self) {
        let rng = &mut self.rng;
        let version = self.releases + 1;

        for service in &mut self.files.services {
            let is_changed = rng.permille(if service.key == "db" { 150 } else { 600 });
            match &mut service.spec {
                StackServiceSpec::Service(params) if is_changed => {
                    params.image = format!("{}:{version}", service.key);
                    if !params.labels.is_empty() {
                        params.labels = random_hook(rng);
                    }
                }
                StackServiceSpec::Job(params) if is_changed && params.labels.is_empty() => {
                    *params = JobParams {
                        replicas: params.replicas,
                        ..random_job(rng)
                    };
                }
                _ => {}
            }
        }

        if rng.permille(250) {
            self.files.secret += 1;
        }
        if rng.permille(150) {
            self.toggle_service("worker", |generator| generator.random_server(0).into());
        }
        if self.rng.permille(80) {
            self.toggle_service("cron", |it| random_scheduled_job(&mut it.rng).into());
        }
    }

    /// Removes the service `key` from the files, or adds it if they lack it.
    fn toggle_service(&mut self, key: &str, spec: impl FnOnce(&mut Self) -> StackServiceSpec) {
        let mut services = self.files.services.iter();
        if let Some(position) = services.position(|service| service.key == key) {
            self.files.services.remove(position);
            return;
        }

        let service = StackService::new(key, spec(self));
        self.files.services.push(service.with_passwords());
    }

    /// Deploys the files with random options, and sometimes with a defect.
    fn deploy(&mut self) {
        let rng = &mut self.rng;
        self.releases += 1;

        // Without a timeout, a release rightly waits for as long as all nodes are drained.
        let mut files = StackFiles {
            prunes: rng.permille(600),
            is_detached: rng.permille(80),
            keeps_failure: rng.permille(120),
            timeout_s: Some(rng.between(15, 40)),
            ..self.files.clone()
        };
        if !self.has_volume && rng.permille(60) {
            files.ttl_s = Some(rng.between(5, 60));
        }

        let key = choose(rng, &SERVERS[1..]);
        let service = files.services.iter_mut().find(|service| service.key == key);
        if let Some(StackServiceSpec::Service(params)) = service.map(|it| &mut it.spec) {
            match rng.below(20) {
                0..=3 => params.image += choose(rng, &["-bad", "-bad", "-missing", "-sick"]),
                4 => params.image += "-slow",
                // Another service has this port, so the leader must refuse the whole release.
                5 => params.port = if key == "web" { 8_000 } else { PORT },
                _ => {}
            }
        }

        self.add_release(StackCommand::Deploy(files));
    }

    /// Adds a command that starts or stops a release. Sometimes the leader fails soon afterwards.
    fn add_release(&mut self, command: StackCommand) {
        self.add(stack_op(command));
        if !self.rng.permille(150) || !self.adds_faults {
            return;
        }

        let rng = &mut self.rng;
        let latest_ms = choose(rng, &[30, 1_000, 8_000]);
        let at_ms = self.at_ms + rng.below(latest_ms);
        let duration_ms = rng.between(1_000, 10_000);

        let fault = if rng.permille(700) {
            Fault::CrashLeader {
                down_ms: duration_ms,
            }
        } else {
            Fault::IsolateLeader {
                duration_ms,
                bidirectional: true,
            }
        };
        self.plan.faults.push(PlannedFault { at_ms, fault });
    }

    fn add(&mut self, op: Op) {
        self.plan.ops.push(PlannedOp {
            at_ms: self.at_ms,
            node: self.rng.index(self.plan.nodes),
            retry_after_ms: random_retry_ms(&mut self.rng),
            op,
        });
    }
}

fn stack_op(command: StackCommand) -> Op {
    Op::Stack {
        stack: STACK.to_owned(),
        command,
    }
}
