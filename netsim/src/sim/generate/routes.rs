//! Gives HTTP routes to the services of a plan.

use super::stream;
use crate::sim::plan::{Op, Plan};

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
