//! Adds canary releases to a plan. Uses its own random stream, so the rest of the plan does not
//! change.

use super::operations::{create, random_retry_ms, random_service_params, set_availability, update};
use super::{Profile, allows_more_faults, choose, stream};
use crate::rng::Rng;
use crate::sim::plan::{
    Change, Fault, NetworkAttachment, Op, Plan, PlannedFault, PlannedOp, ServiceParams,
};

const SERVICE: &str = "shop";
const PORT: u16 = 8_400;
/// Timed, manual and blue-green policies, and mixtures of them.
const POLICIES: [&str; 8] = [
    "10:8s,50:8s",
    "25:25s",
    "5:1s,30:2s,100:6s",
    "50:manual",
    "20:manual,60:5s",
    "0:manual",
    "0:4s,40:20s",
    "30:3s,100:manual",
];
/// The behaviours of the released images. A repeated entry is more likely.
const IMAGE_SUFFIXES: [&str; 12] = [
    "",
    "",
    "",
    "",
    "-flaky",
    "-flaky",
    "-sluggish",
    "-sluggish",
    "-slow",
    "-stubborn",
    "-bad",
    "-missing",
];

/// Adds a service with canary releases to a fifth of the plans. In half of those, the first service
/// gets a policy too, so that releases also meet all other operations.
pub fn add_canary_releases(plan: &mut Plan, profile: Profile) {
    let mut rng = stream(plan, "canary releases");
    if !rng.permille(200) {
        return;
    }

    let has_faults = allows_more_faults(plan, profile);
    let mut generator = Generator {
        plan,
        rng,
        has_faults,
        version: 1,
    };
    if generator.rng.permille(500) {
        generator.add_policy_to_first_service();
    }
    generator.create_service();
    generator.add_releases();
}

struct Generator<'a> {
    plan: &'a mut Plan,
    rng: Rng,
    /// Whether to aim faults at the releases.
    has_faults: bool,
    /// The number in the name of the latest image.
    version: u32,
}

impl Generator<'_> {
    fn random_policy(&mut self) -> String {
        choose(&mut self.rng, &POLICIES).to_owned()
    }

    fn add_policy_to_first_service(&mut self) {
        let policy = self.random_policy();
        for planned in &mut self.plan.ops {
            if let Op::Create { service, spec } = &mut planned.op
                && service == "s0"
                && supports_canary(spec)
            {
                spec.canary = Some(policy.clone());
            }
        }
    }

    fn create_service(&mut self) {
        let rng = &mut self.rng;
        let network = choose(rng, &[None, Some("front"), Some("front"), Some("small")]);
        let attachment = |network: &str| NetworkAttachment {
            network: network.to_owned(),
            aliases: Vec::new(),
        };
        let spec = ServiceParams {
            replicas: Some(rng.between(1, 4)),
            host_port: 0,
            http: rng.permille(800),
            preview_port: if rng.permille(400) { PORT + 1 } else { 0 },
            min_requests: if rng.permille(200) { 100 } else { 0 },
            networks: network.map(attachment).into_iter().collect(),
            ..random_service_params(rng, PORT)
        };

        self.add(7_200, create(SERVICE, spec));
    }

    /// Starts one release after another, and acts up to three times during each.
    fn add_releases(&mut self) {
        let mut at_ms = self.rng.between(12_000, 25_000);
        while at_ms + 2_000 < self.plan.secs * 1_000 {
            let release = self.random_release();
            self.add(at_ms, release);

            for _ in 0..self.rng.below(4) {
                at_ms += self.random_delay_ms();
                self.add_action(at_ms);

                // A second operator acts at almost the same time.
                if self.rng.permille(200) {
                    let at_ms = at_ms + self.rng.below(10);
                    self.add_action(at_ms);
                }
            }

            at_ms += self.rng.between(10_000, 50_000);
        }
    }

    fn random_delay_ms(&mut self) -> u64 {
        if self.rng.permille(200) {
            self.rng.below(1_000)
        } else {
            self.rng.between(1_000, 12_000)
        }
    }

    fn random_release(&mut self) -> Op {
        self.version += 1;
        let suffix = choose(&mut self.rng, &IMAGE_SUFFIXES);
        let image = format!("shop:{}{suffix}", self.version);
        let steps = if self.rng.permille(100) {
            "off".to_owned()
        } else {
            self.random_policy()
        };

        update(SERVICE, Change::Release { image, steps })
    }

    /// Adds a random operation that can affect the current release.
    fn add_action(&mut self, at_ms: u64) {
        let service = SERVICE.to_owned();
        let target = self.rng.index(self.plan.nodes);

        let op = match self.rng.below(16) {
            0..=4 => Op::PromoteCanary {
                service,
                full: self.rng.permille(250),
            },
            5..=7 => Op::AbortCanary { service },
            8..=10 => update(SERVICE, Change::Replicas(self.rng.between(0, 6))),
            11 => Op::Rollback { service },
            12 | 13 => self.random_release(),
            _ => {
                let end_ms = at_ms + self.rng.between(2_000, 15_000);
                self.add(end_ms, set_availability(target, "active"));
                set_availability(target, "drain")
            }
        };
        self.add(at_ms, op);
    }

    /// Adds an operation on a random node, and sometimes a fault at that time or soon afterwards.
    fn add(&mut self, at_ms: u64, op: Op) {
        let node = self.rng.index(self.plan.nodes);
        let retry_after_ms = random_retry_ms(&mut self.rng);
        self.plan.ops.push(PlannedOp {
            at_ms,
            node,
            retry_after_ms,
            op,
        });

        if !self.has_faults || at_ms < 15_000 {
            return;
        }
        if self.rng.permille(120) {
            self.add_fault(at_ms);
        }
    }

    /// Adds the loss of the leader or of a machine, from just before `at_ms` to seconds after it.
    fn add_fault(&mut self, at_ms: u64) {
        let duration_ms = self.rng.between(2_000, 15_000);
        let fault = match self.rng.below(3) {
            0 => Fault::IsolateLeader {
                duration_ms,
                bidirectional: true,
            },
            1 => Fault::CrashLeader {
                down_ms: duration_ms,
            },
            _ => Fault::Crash {
                node: self.rng.index(self.plan.nodes),
                down_ms: duration_ms,
                power_loss: true,
            },
        };

        let delay_ms = if self.rng.permille(500) {
            self.rng.below(20)
        } else {
            self.random_delay_ms()
        };
        self.plan.faults.push(PlannedFault {
            at_ms: at_ms + delay_ms - 2,
            fault,
        });
    }
}

/// Returns whether a service with these settings can have a canary policy.
fn supports_canary(spec: &ServiceParams) -> bool {
    spec.replicas.is_some() && spec.host_port == 0 && !spec.dns_round_robin
}
