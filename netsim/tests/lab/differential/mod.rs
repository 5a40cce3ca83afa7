//! Differential test of the API: a real Swarm and peer must give the same responses.
//!
//! `harness` sends the requests and `compare` compares the responses. Each other module has the
//! requests for one group of endpoints, and removes the objects that it creates.

mod compare;
mod harness;

use harness::Pair;
use serde_json::json;

#[test]
fn api_responses_match_swarm() {
    let Some(mut pair) = Pair::up() else { return };
    pair.get("/_ping");
    pair.get("/swarm");
    pair.init(json!({}));
    pair.get("/_ping");
    pair.post("/secrets/create", json!({ "Name": "a", "Data": "YQ==" }));
    pair.update("/secrets/a", json!({ "Name": "a", "Labels": { "b": "c" } }));
    pair.get("/secrets");
    pair.delete("/secrets/a");
    pair.message("not found").get("/secrets/a");
    pair.finish();
}
