//! Requests for `/secrets`, `/configs` and `/events`.

use super::harness::Pair;
use crate::support::TIMEOUT;
use netsim_lab::{image, wait_until};
use serde_json::json;
use std::time::{SystemTime, UNIX_EPOCH};

pub fn secrets_and_configs(pair: &mut Pair) {
    for (path, kind) in [("/secrets", "Secret"), ("/configs", "Config")] {
        let create = format!("{path}/create");
        let a = format!("{path}/alpha");

        pair.get(path);
        pair.post(
            &create,
            json!({ "Name": "alpha", "Data": "YQ==", "Labels": { "Tier": "1", "empty": "" } }),
        );
        pair.post(
            &create,
            json!({ "name": "Beta", "DATA": "Yg==", "labels": null, "Unknown": 1, "driver": null }),
        );
        pair.post(
            &create,
            json!({ "Name": "gamma", "Data": "Yw==", "templating": { "name": "golang", "x": 1 } }),
        );
        pair.post(
            &create,
            json!({ "Name": "delta", "Data": "ZA==\n", "Templating": {} }),
        );
        pair.post(
            &create,
            json!({
                "Name": "epsilon",
                "Data": "e3suTm9wZQ==",
                "Templating": { "Name": "golang" },
            }),
        );
        pair.post(
            &create,
            json!({ "Name": "zeta", "Data": "YQ==", "Templating": { "Name": "jinja" } }),
        );

        pair.get(path);
        pair.get(&a);
        pair.get(&format!("{path}/${{{a}#/ID}}"));
        pair.get(&format!("{path}/missing"));

        for filters in [
            r#"{"name":["al","Be"]}"#,
            r#"{"name":["lpha"]}"#,
            r#"{"name":["AL"]}"#,
            r#"{"label":["Tier=1","empty"]}"#,
            r#"{"label":["Tier="]}"#,
            r#"{"label":["Tier=2"]}"#,
            &format!(r#"{{"id":["${{{a}#/ID}}"]}}"#),
            &format!(r#"{{"id":["${{{a}#/ID}}"],"name":["gamma"]}}"#),
        ] {
            pair.get(&format!("{path}?filters={filters}"));
        }
        pair.message("nvalid filter 'colour'")
            .get(&format!(r#"{path}?filters={{"colour":["red"]}}"#));

        pair.post(&create, json!({ "Name": "alpha", "Data": "YQ==" }));
        for body in [
            json!({ "Data": "YQ==" }),
            json!({ "Name": "a b", "Data": "YQ==" }),
            json!({ "Name": "n".repeat(65), "Data": "YQ==" }),
            json!({ "Name": "empty" }),
            json!({ "Name": "bad", "Data": "?" }),
            json!({ "Name": "bad", "Data": "YQ==", "Labels": [] }),
        ] {
            pair.message("").post(&create, body);
        }

        pair.update(&a, json!({ "name": "alpha", "labels": { "new": "1" } }));
        pair.update(&a, json!(format!("${{{a}#/Spec}}")));
        pair.update(&a, json!({ "Name": "alpha", "Data": "Yg==" }));
        pair.update(&a, json!({ "Name": "other" }));
        pair.update(
            &format!("{path}/gamma"),
            json!({ "Name": "gamma", "Labels": { "a": "b" } }),
        );
        pair.post(&format!("{a}/update?version=1"), json!({ "Name": "alpha" }));
        pair.message("")
            .post(&format!("{a}/update"), json!({ "Name": "alpha" }));
        pair.post(
            &format!("{path}/missing/update?version=1"),
            json!({ "Name": "missing" }),
        );
        pair.get(path);

        let file = json!({ "Name": "a", "UID": "0", "GID": "0", "Mode": 256 });
        let reference = json!({
            format!("{kind}ID"): format!("${{{a}#/ID}}"),
            format!("{kind}Name"): "alpha",
            "File": file,
        });
        let task =
            json!({ "ContainerSpec": { "Image": image("1"), format!("{kind}s"): [reference] } });
        let mode = json!({ "Replicated": { "Replicas": 0 } });
        pair.post(
            "/services/create",
            json!({ "Name": "user", "TaskTemplate": task, "Mode": mode }),
        );

        pair.delete(&a);
        pair.delete("/services/user");
        pair.delete(&a);
        pair.post(&create, json!({ "Name": "alpha", "Data": "Yg==" }));
        for name in [
            "alpha", "Beta", "gamma", "delta", "epsilon", "zeta", "missing",
        ] {
            pair.delete(&format!("{path}/{name}"));
        }
    }
}

pub fn events(pair: &mut Pair) {
    let now = || {
        let time = SystemTime::now().duration_since(UNIX_EPOCH).unwrap();
        format!("{}.{:09}", time.as_secs(), time.subsec_nanos())
    };
    // Both clusters report a change after they have responded, so each step waits for its event.
    let since = now();
    let events = |filters: &str| format!("/events?since={since}&until={}&filters={filters}", now());
    let wait = |pair: &Pair, kind: &str, count: usize| {
        let filters = format!(r#"{{"type":["{kind}"],"{kind}":["watched"]}}"#);
        let has_events = || {
            [&pair.swarm, &pair.peer]
                .iter()
                .all(|server| !server.read(&events(&filters))[count - 1].is_null())
        };
        wait_until(&format!("{kind} has {count} events"), TIMEOUT, has_events).unwrap();
    };

    for kind in ["secret", "config"] {
        let path = format!("/{kind}s/watched");
        pair.post(
            &format!("/{kind}s/create"),
            json!({ "Name": "watched", "Data": "YQ==" }),
        );
        wait(pair, kind, 1);
        pair.update(&path, json!({ "Name": "watched", "Labels": { "a": "b" } }));
        wait(pair, kind, 2);
        pair.delete(&path);
        wait(pair, kind, 3);
    }

    for filters in [
        r#"{"secret":["watched"]}"#,
        r#"{"type":["config"],"event":["update"],"config":["watch"]}"#,
        r#"{"scope":["swarm"],"label":["name=watched"]}"#,
        r#"{"scope":["local"],"type":["secret"]}"#,
        r#"{"colour":["red"],"secret":["watched"]}"#,
    ] {
        pair.get(&events(filters));
    }

    pair.get("/events?since=2&until=1");
    pair.tolerate("invalid-input", "status")
        .get("/events?since=yesterday");
}
