//! Gives HTTP routes to the services of a plan, and certificates to the routes.

use super::{Profile, choose, random_time_ms, stream};
use crate::sim::plan::{CaParams, Op, Plan};

/// In a fifth of the plans, gives a route to each service that publishes a port. Most of them lose
/// the port, so that only the route leads to their tasks.
pub fn add_routes(plan: &mut Plan) {
    // The seed decides, so that the lowest seeds, which detect the injected bugs, are not affected.
    if !matches!(plan.seed % 10, 0 | 9) {
        return;
    }

    let mut rng = stream(plan, "routes");
    for planned in &mut plan.ops {
        let Op::Create { spec, .. } = &mut planned.op else {
            continue;
        };
        if spec.port == 0 {
            continue;
        }

        spec.has_route = true;
        if rng.permille(700) {
            spec.port = 0;
            spec.http = false;
        }
    }
}

/// Enables ACME in a plan that has routes, and lets some of its workers hold the keys.
pub fn add_certificates(plan: &mut Plan, profile: Profile) {
    let has_routes = plan
        .ops
        .iter()
        .any(|planned| matches!(&planned.op, Op::Create { spec, .. } if spec.has_route));
    if !has_routes {
        return;
    }

    // The lifetime grows with the run, so that a long run stays below the limit on orders.
    let mut rng = stream(plan, "certificates");
    let ca = CaParams {
        lifetime_s: (plan.secs * rng.between(20, 60) / 100).max(30),
        latency_ms: choose(&mut rng, &[50, 500, 3_000]),
        failure_permille: if profile == Profile::Calm {
            0
        } else {
            choose(&mut rng, &[0, 50, 200])
        },
    };
    plan.add_op(8_000, rng.index(plan.nodes), Op::EnableAcme { ca });

    for target in plan.conditions.workers.clone() {
        // The worker never gets the label, gets it, or gets it and loses it again.
        let mut times = Vec::new();
        for _ in 0..rng.below(3) {
            times.push(random_time_ms(plan, &mut rng));
        }
        times.sort_unstable();

        for (at_ms, is_set) in times.into_iter().zip([true, false]) {
            let op = Op::TlsLabel { target, is_set };
            plan.add_op(at_ms, rng.index(plan.nodes), op);
        }
    }
}
