//! Conditions of nodes, including the problems that they report about themselves.

use crate::query::Query;
use peer_api_types::Condition;
use peer_model::node::Liveness;
use peer_model::problem::MAX_PROBLEMS;

/// Adds the conditions of all nodes.
pub fn collect(query: &Query<'_>, conditions: &mut Vec<Condition>) {
    for node in query.nodes() {
        let Some(description) = &node.description else {
            continue;
        };

        // The reports of a node that is down are outdated.
        if node.liveness == Liveness::Down {
            continue;
        }

        for problem in description.problems.iter().take(MAX_PROBLEMS) {
            conditions.push(problem.to_condition(&description.hostname));
        }
    }
}
