//! Fuzz target for routes built from a malicious member's service, task and node records.
//!
//! No route may point to a local destination other than the node's own containers.
//! [`peer_fuzz::check_routes`] checks this for the nodes of all targets.
#![no_main]

use libfuzzer_sys::fuzz_target;
use peer_core::io::{Event, Request};
use peer_fuzz::{Node, frames, id};
use std::time::Duration;

const SPEC: &str = r#"{
    "Name": "web",
    "TaskTemplate": {"ContainerSpec": {"Image": "nginx"}},
    "Mode": {"Global": {}},
    "EndpointSpec": {"Ports": [
        {"Protocol": "tcp", "TargetPort": 80, "PublishedPort": 80, "PublishMode": "ingress"}
    ]}
}"#;
const MAX_EVENTS: usize = 200;

fuzz_target!(|data: &[u8]| {
    let mut node = Node::founder();
    node.wait(Duration::from_secs(5));
    node.request(Request::CreateService {
        spec_json: SPEC.to_owned(),
        auth: None,
        existing_volumes: Vec::new(),
    });

    for (tag, body) in frames(data).take(MAX_EVENTS) {
        // The tag selects the event. For a wait, the length of the body is the duration.
        match tag & 3 {
            1 => node.wait(Duration::from_millis(body.len() as u64)),
            _ => node.feed(Event::Message {
                from: id(2),
                bytes: body.to_vec(),
            }),
        }
    }
});
