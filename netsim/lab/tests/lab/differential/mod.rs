//! Differential test of the API: a real Swarm and peer must give the same responses.
//!
//! `harness` sends the requests and `compare` compares the responses. Each other module has the
//! requests for one group of endpoints, and removes the objects that it creates.

mod cluster;
mod compare;
mod generated_specs;
mod harness;
mod networks;
mod objects;
mod services;

use harness::Pair;
use serde_json::json;

#[test]
fn api_responses_match_swarm() {
    let mut pair = Pair::up();
    cluster::standby(&mut pair);
    pair.init(json!({}));
    cluster::system(&mut pair);
    cluster::nodes(&mut pair);
    objects::secrets_and_configs(&mut pair);
    objects::events(&mut pair);
    services::lifecycle(&mut pair);
    services::endpoints(&mut pair);
    services::task_states(&mut pair);
    services::additional_specs(&mut pair);
    generated_specs::specs(&mut pair);
    networks::networks(&mut pair);
    networks::node_local(&mut pair);
    networks::ingress(&mut pair);
    cluster::settings(&mut pair);
    cluster::leave_and_init(&mut pair);
    pair.finish();
}
