//! The networks of a generated plan, and the operations that use them.
//!
//! A few networks exist during the whole run. Two others are created, used and removed repeatedly.

use super::operations::update;
use super::{choose, shuffled, stream};
use crate::rng::Rng;
use crate::sim::plan::{Change, NetworkAttachment, NetworkParams, Op, Plan};

/// The attachable network that exists during the whole run.
const SHARED: &str = "shared";
const PERMANENT: [&str; 4] = ["front", "back", "small", SHARED];
const TEMPORARY: [&str; 2] = ["temp", "twin"];

/// Adds networks to a plan and attaches its services to them. Uses its own random stream, so the
/// rest of the plan does not change.
pub fn add_networks(plan: &mut Plan) {
    let rng = stream(plan, "networks");
    let mut generator = Generator {
        plan,
        rng,
        services: Vec::new(),
    };

    generator.choose_routers();
    generator.attach_services();
    generator.create_permanent_networks();
    generator.add_changes();
}

struct Generator<'a> {
    plan: &'a mut Plan,
    rng: Rng,
    services: Vec<String>,
}

impl Generator<'_> {
    fn choose_routers(&mut self) {
        let conditions = &mut self.plan.conditions;
        conditions.router_stall_permille = choose(&mut self.rng, &[0, 5, 30]);
        if self.rng.permille(200) {
            conditions
                .nodes_without_router
                .push(self.rng.index(self.plan.nodes));
        }
    }

    fn attach_services(&mut self) {
        let mut ops = std::mem::take(&mut self.plan.ops);
        for op in &mut ops {
            let Op::Create { service, spec } = &mut op.op else {
                continue;
            };

            spec.networks = self.random_attachments(service);
            // DNS round robin excludes ports on the routing mesh.
            if spec.port == 0 {
                spec.dns_round_robin = self.rng.permille(600);
            }

            if !self.services.contains(service) {
                self.services.push(service.clone());
            }
        }

        self.plan.ops = ops;
    }

    /// Returns some of the permanent networks in a random order. The result is sometimes empty.
    fn random_attachments(&mut self, service: &str) -> Vec<NetworkAttachment> {
        let count = choose(&mut self.rng, &[0, 1, 1, 1, 1, 2, 2, 3]);
        let order = shuffled(PERMANENT.len(), &mut self.rng);

        let mut attachments = Vec::new();
        for index in &order[..count] {
            attachments.push(self.attachment(service, PERMANENT[*index]));
        }

        attachments
    }

    fn attachment(&mut self, service: &str, network: &str) -> NetworkAttachment {
        let aliases = match self.rng.below(4) {
            0 => vec![format!("{service}-on-{network}")],
            // Several services share this alias, on the same network or on different ones.
            1 => vec!["App".to_owned()],
            _ => Vec::new(),
        };

        NetworkAttachment {
            network: network.to_owned(),
            aliases,
        }
    }

    fn create_permanent_networks(&mut self) {
        let small = choose(
            &mut self.rng,
            &["10.9.0.0/29", "10.9.0.0/28", "10.9.0.0/28", "10.9.0.0/27"],
        );
        let shared = self.rng.permille(500).then(|| "10.9.1.0/26".to_owned());

        // These are in the order of `PERMANENT`.
        let specs = [
            NetworkParams::default(),
            NetworkParams {
                internal: true,
                ..NetworkParams::default()
            },
            NetworkParams {
                subnet: Some(small.to_owned()),
                ..NetworkParams::default()
            },
            NetworkParams {
                subnet: shared,
                attachable: true,
                internal: self.rng.permille(200),
            },
        ];

        for (network, spec) in PERMANENT.into_iter().zip(specs) {
            let op = Op::CreateNetwork {
                network: network.to_owned(),
                spec,
            };
            self.plan.add_op(2_000, 0, op);
        }
    }

    fn add_changes(&mut self) {
        let interval_ms = self.rng.between(15_000, 60_000);
        let mut at_ms = self.rng.between(8_000, 20_000);
        while at_ms < self.plan.secs * 1_000 {
            let service = self.rng.pick(&self.services).cloned().unwrap_or_default();
            match self.rng.below(10) {
                0..=2 => self.add_standalone_container(at_ms, SHARED),
                3..=4 => {
                    let change = Change::Networks(self.random_attachments(&service));
                    self.add(at_ms, Op::Update { service, change });
                }
                5 => {
                    let pools = ["10.192.0.0/10", "10.0.0.0/14", "172.24.0.0/20"];
                    let op = Op::NetworkSettings {
                        pool: choose(&mut self.rng, &pools).to_owned(),
                        subnet_prefix_len: 24,
                        encrypted: self.rng.permille(500),
                    };
                    self.add(at_ms, op);
                }
                _ => at_ms = self.use_temporary_network(at_ms, &service),
            }
            at_ms += self.rng.between(interval_ms / 5, interval_ms);
        }
    }

    fn add_standalone_container(&mut self, at_ms: u64, network: &str) {
        let container = format!("c{at_ms}");
        self.add(
            at_ms,
            Op::RunContainer {
                container: container.clone(),
                network: network.to_owned(),
            },
        );

        if self.rng.permille(600) {
            let at_ms = at_ms + self.rng.between(500, 60_000);
            self.add(at_ms, Op::RemoveContainer { container });
        }
    }

    /// Creates a network, attaches a service to it, detaches the service and removes the network.
    /// Returns the time of the removal, which fails if the service's tasks still use the network.
    fn use_temporary_network(&mut self, mut at_ms: u64, service: &str) -> u64 {
        let network = self.create_temporary_network(at_ms);
        // A second operator concurrently creates the same network, or one whose subnet may overlap.
        if self.rng.permille(500) {
            self.create_temporary_network(at_ms);
        }

        at_ms += self.rng.between(5, 3_000);
        if self.rng.permille(300) {
            self.add_standalone_container(at_ms, network);
        }

        let mut networks = self.random_attachments(service);
        networks.push(self.attachment(service, network));
        self.add(at_ms, update(service, Change::Networks(networks.clone())));

        // Another operator removes the network at the same time, or replaces it.
        if self.rng.permille(150) {
            self.remove_network(at_ms, network);
            let at_ms = at_ms + self.rng.between(1, 5_000);
            self.create_temporary_network(at_ms);
        }

        at_ms += self.rng.between(5_000, 30_000);
        networks.pop();
        self.add(at_ms, update(service, Change::Networks(networks)));

        at_ms += self.rng.between(1_000, 25_000);
        for network in TEMPORARY {
            self.remove_network(at_ms, network);
        }

        at_ms
    }

    fn remove_network(&mut self, at_ms: u64, network: &str) {
        let network = network.to_owned();
        self.add(at_ms, Op::RemoveNetwork { network });
    }

    /// Creates one of the temporary networks, and returns its name.
    fn create_temporary_network(&mut self, at_ms: u64) -> &'static str {
        let network = choose(&mut self.rng, &TEMPORARY);
        let subnet = choose(
            &mut self.rng,
            &[None, Some("10.9.2.0/28"), Some("10.9.2.0/27")],
        );
        let spec = NetworkParams {
            subnet: subnet.map(str::to_owned),
            internal: self.rng.permille(300),
            attachable: self.rng.permille(300),
        };

        self.add(
            at_ms,
            Op::CreateNetwork {
                network: network.to_owned(),
                spec,
            },
        );
        network
    }

    /// Adds an operation on a random node, unless it would come after the fault phase.
    fn add(&mut self, at_ms: u64, op: Op) {
        let node = self.rng.index(self.plan.nodes);
        if at_ms + 2_000 < self.plan.secs * 1_000 {
            self.plan.add_op(at_ms, node, op);
        }
    }
}
