//! Comparisons of the routes of two services, from which a deploy derives its order.

use crate::https::routes::routes_of;
use peer_api_types::ServiceSpec;
use peer_model::https::url_path::strip_path_prefix;
use peer_model::spec::{Route, RouteAction};

/// Returns true if both specs have a route for the same host and path.
pub fn share_route(giver: &ServiceSpec, taker: &ServiceSpec) -> bool {
    !taken_routes(giver, taker).is_empty()
}

/// Returns true if `taker` runs tasks, and forwards one of the routes of `giver` to them.
pub fn needs_task_for_route(giver: &ServiceSpec, taker: &ServiceSpec) -> bool {
    if taker.replicas() == Some(0) {
        return false;
    }

    taken_routes(giver, taker)
        .iter()
        .any(|route| route.proxy().is_some())
}

/// Returns the routes of `taker` whose host and path `giver` has too.
fn taken_routes(giver: &ServiceSpec, taker: &ServiceSpec) -> Vec<Route> {
    let given = routes_of(giver);
    routes_of(taker)
        .into_iter()
        .filter(|route| given.iter().any(|old| has_same_address(old, route)))
        .collect()
}

/// Returns true if `other` has the opposite of a redirect that a service drops when it changes from
/// `old` to `new`. `None` stands for the removal of that service.
pub fn reverses_redirect(
    old: &ServiceSpec,
    new: Option<&ServiceSpec>,
    other: &ServiceSpec,
) -> bool {
    let kept = new.map(routes_of).unwrap_or_default();
    let others = routes_of(other);

    for route in routes_of(old) {
        let is_kept = kept
            .iter()
            .any(|same| has_same_address(same, &route) && same.action == route.action);
        if !is_kept && others.iter().any(|back| form_loop(&route, back)) {
            return true;
        }
    }

    false
}

fn has_same_address(a: &Route, b: &Route) -> bool {
    a.host == b.host && a.path == b.path
}

/// Returns true if the two routes redirect some path to each other.
fn form_loop(a: &Route, b: &Route) -> bool {
    if !redirects_to(a, b) || !redirects_to(b, a) {
        return false;
    }

    strip_path_prefix(&a.path, &b.path).is_some() || strip_path_prefix(&b.path, &a.path).is_some()
}

fn redirects_to(from: &Route, to: &Route) -> bool {
    matches!(&from.action, RouteAction::Redirect(host) if *host == to.host)
}

#[cfg(test)]
mod tests {
    use crate::testing::{CommandOutput, FakeAgent, run_command};
    use serde_json::{Value, json};

    const X: &str = "host=x.test,target=80";
    const Y: &str = "host=y.test,target=80";
    const X_TO_Y: &str = "host=x.test,redirect=y.test";
    const Y_TO_X: &str = "host=y.test,redirect=x.test";

    /// Returns a deployed service of the stack `st`.
    fn deployed(name: &str, route: &str) -> Value {
        let spec = json!({ "Name": format!("st_{name}"), "Labels": { "peer.route.r": route } });
        json!({ "ID": name, "Spec": spec })
    }

    /// Returns a service of a Compose file.
    fn declared(route: &str) -> Value {
        let deploy = json!({ "labels": { "peer.route.r": route } });
        json!({ "image": "x", "networks": ["host"], "deploy": deploy })
    }

    struct Deploy {
        output: CommandOutput,
        /// The method and the path of each write, without the query.
        writes: Vec<String>,
    }

    /// Deploys `services` over the services `old`, in a cluster where every rollout fails.
    async fn deploy(old: Value, services: Value, flags: &str) -> Deploy {
        let dir = tempfile::tempdir().unwrap();
        let file = dir.path().join("c.yml");
        let networks = json!({ "host": { "external": true } });
        let text = json!({ "services": services, "networks": networks }).to_string();
        std::fs::write(&file, text).unwrap();

        let agent = FakeAgent::start(move |request| {
            let body = if request.method != "GET" {
                json!({ "ID": "1" })
            } else if request.path.starts_with("/services?") {
                old.clone()
            } else if request.path.starts_with("/services/") {
                json!({ "PeerProgress": { "Rollout": { "State": "failed" } } })
            } else {
                json!([])
            };
            (200, body)
        });

        let file = file.display();
        let line = format!("stack deploy --resolve-image never {flags} -c {file} st");
        let output = run_command(&line, &agent).await;

        let writes = agent
            .requests()
            .iter()
            .filter(|line| !line.starts_with("GET"))
            .map(|line| line.split('?').next().unwrap().to_owned())
            .collect();
        Deploy { output, writes }
    }

    #[tokio::test]
    async fn old_service_keeps_route_if_new_service_fails() {
        let old = json!([deployed("a", X)]);
        let services = json!({ "a": declared(Y), "b": declared(X) });

        let attached = deploy(old.clone(), services.clone(), "").await;
        let error = attached.output.result.unwrap_err();
        assert!(error.message().contains("st_b did not become healthy"));
        assert_eq!(attached.writes, ["POST /services/create"]);

        let detached = deploy(old, services, "--detach").await;
        assert_eq!(
            detached.writes,
            ["POST /services/create", "POST /services/a/update"]
        );
    }

    #[tokio::test]
    async fn service_that_hands_over_route_is_pruned_last() {
        let old = json!([deployed("a", X)]);

        let run = deploy(old, json!({ "b": declared(X) }), "--detach --prune").await;

        assert_eq!(run.writes, ["POST /services/create", "DELETE /services/a"]);
    }

    #[tokio::test]
    async fn services_that_swap_routes_do_not_wait_for_each_other() {
        let old = json!([deployed("a", X), deployed("b", Y)]);
        let services = json!({ "a": declared(Y), "b": declared(X) });

        let run = deploy(old, services, "").await;

        assert_eq!(
            run.writes,
            ["POST /services/a/update", "POST /services/b/update"]
        );
    }

    #[tokio::test]
    async fn reversed_redirect_is_dropped_first_or_refused() {
        let old = json!([deployed("a", Y), deployed("b", X_TO_Y)]);
        let mut services = json!({ "a": declared(Y_TO_X), "b": declared(X) });

        let reversed = deploy(old.clone(), services.clone(), "--detach").await;
        assert_eq!(
            reversed.writes,
            ["POST /services/b/update", "POST /services/a/update"]
        );

        services["b"]["depends_on"] = json!(["a"]);
        let refused = deploy(old, services, "--detach").await;
        let error = refused.output.result.unwrap_err();
        assert!(error.message().contains("a reverses a redirect of b"));
        assert!(refused.writes.is_empty());
    }
}
