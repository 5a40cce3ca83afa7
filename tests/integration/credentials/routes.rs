//! Each role against each route, inside and outside its stacks.

use super::Company;
use crate::support::http::{self, Response};
use crate::support::tls::Credentials;
use crate::support::wait_until;
use peer_model::trust::access::ClientRole;
use serde_json::json;
use std::collections::BTreeMap;

/// The least role of each route. A word in braces stands for an object of a stack, and `x` for
/// another parameter.
const RULES: [(ClientRole, &str); 4] = [
    (
        ClientRole::Read,
        "GET /_ping, HEAD /_ping, GET /version, GET /info, GET /nodes, GET /nodes/x, GET /swarm,
         GET /peer/status, GET /peer/whoami, GET /peer/audit, GET /peer/settings, GET /peer/metrics,
         GET /peer/ui/history/{service}, GET /peer/ui/usage/services/{service},
         GET /peer/ui/usage/nodes/x, GET /peer/ui/network/x, GET /peer/ui/stacks/{stack},
         GET /peer/ui/routes/dns, GET /peer/ui/stream, GET /peer/ui, GET /peer/ui/logo.svg,
         GET /peer/ui/css/x, GET /services, GET /services/{service}, GET /tasks, GET /tasks/{task},
         GET /peer/services/{service}/history, GET /peer/stacks, GET /peer/stacks/{stack},
         GET /peer/stacks/{stack}/releases, GET /peer/stacks/{stack}/releases/{1},
         GET /peer/services/{service}/canary, GET /peer/services/{service}/runs, GET /secrets,
         GET /secrets/{secret}, GET /configs, GET /configs/{config}, GET /peer/routes,
         GET /peer/tls/certificates, GET /peer/tls/settings, GET /peer/volumes,
         GET /peer/volumes/{volume}, GET /peer/deletions, GET /peer/images, GET /peer/alerts,
         GET /peer/network/settings, GET /peer/mesh, GET /networks, GET /networks/{network},
         GET /events, GET /containers/json, GET /containers/{task}/json,
         GET /containers/{task}/stats, GET /images/json, GET /peer/stacks/{stack}/stats,
        GET /peer/ui/usage/stacks/{stack}",
    ),
    (
        ClientRole::Debug,
        "GET /peer/ui/logs/stacks/{stack}, GET /peer/ui/logs/services/{service},
        GET /peer/ui/crashes/{service}, GET /peer/services/{service}/crashes,
        GET /peer/stacks/{stack}/logs, GET /peer/services/{service}/logs,
        GET /peer/tasks/{task}/logs, GET /services/{service}/logs, GET /tasks/{task}/logs,
         GET /peer/forward/{service}, POST /peer/forward/{service}, POST /peer/services/{service}/run,
         POST /peer/services/{service}/signal, POST /peer/services/{service}/runs/{1}/cancel,
         GET /containers/{task}/top, GET /containers/{task}/archive, HEAD /containers/{task}/archive,
         PUT /containers/{task}/archive, POST /containers/{task}/exec, POST /exec/x/start,
         GET /exec/x/json",
    ),
    (
        ClientRole::Deploy,
        "POST /peer/ui/actions, POST /services/create, POST /services/{service}/update,
         DELETE /services/{service}, POST /peer/services/{service}/rollback,
         DELETE /peer/stacks/{stack}, POST /peer/stacks/{stack}/plan,
         POST /peer/stacks/{stack}/releases, POST /peer/stacks/{stack}/undo,
         POST /peer/stacks/{stack}/cancel, GET /peer/stacks/{stack}/releases/{1}/manifest,
         GET /peer/stacks/{stack}/variables, POST /peer/stacks/{stack}/variables,
         POST /peer/services/{service}/promote, POST /peer/services/{service}/abort,
         POST /peer/services/{service}/trigger, POST /secrets/create, POST /secrets/{secret}/update,
         DELETE /secrets/{secret}, POST /peer/secrets/{secret}/renew,
         POST /peer/secrets/{secret}/compare, POST /configs/create, POST /configs/{config}/update,
         DELETE /configs/{config}, POST /peer/configs/{config}/renew, DELETE /peer/volumes/{volume},
         GET /peer/deletion-plan, POST /peer/volumes/{volume}/release,
         POST /peer/volumes/{volume}/move, POST /peer/volumes/{volume}/failover,
         POST /peer/volumes/{volume}/export, POST /peer/volumes/{volume}/import,
         GET /peer/repo-operations/x, POST /peer/repo-operations/x/cancel,
         POST /peer/volumes/{volume}/backup, GET /peer/snapshots, POST /peer/snapshots/x/export,
         GET /peer/restore-plan, POST /peer/restore, POST /peer/images/push,
         POST /peer/images/layers, DELETE /peer/images/{image}, POST /peer/images/upload,
         PUT /peer/maintenance/{host}, DELETE /peer/maintenance/{host},
         POST /networks/create, DELETE /networks/{network}, GET /distribution/x/x/json",
    ),
    (
        ClientRole::Admin,
        "GET /peer/nodes/x/drain-plan, GET /peer/ui/drain-plan/x,
        POST /nodes/x/update, DELETE /nodes/x, POST /swarm/update, POST /swarm/init,
         POST /swarm/join, POST /swarm/leave, GET /swarm/unlockkey, POST /swarm/unlock,
         GET /peer/dashboard, GET /peer/doctor, GET /peer/queue, DELETE /peer/queue/x,
         POST /peer/recover, POST /peer/stop, POST /peer/settings, POST /peer/rebalance,
         POST /peer/identity/proof, GET /peer/tokens, POST /peer/tokens, POST /peer/tokens/rotate,
         POST /peer/tokens/x/revoke, GET /peer/certs, POST /peer/certs, POST /peer/certs/x/revoke,
         POST /peer/rotate-keys, POST /peer/unlock-key/rotate, GET /peer/metrics/token,
         POST /peer/metrics/token/rotate, PUT /peer/tls/certificates/x,
         DELETE /peer/tls/certificates/x, POST /peer/tls/renew, POST /peer/tls/settings,
         GET /peer/nodes/x/volume-moves, POST /peer/backup, GET /peer/repos, PUT /peer/repos/x,
         DELETE /peer/repos/x, POST /peer/repos/x/check, POST /peer/repos/x/backup,
         POST /peer/repos/x/cluster-policy, GET /peer/receivers, PUT /peer/receivers/x,
         DELETE /peer/receivers/x, POST /peer/receivers/x/test, GET /peer/network/check,
         POST /peer/network/settings, POST /networks/prune, POST /networks/x/connect,
         POST /networks/x/disconnect, HEAD /networks/x, POST /networks/x, PUT /networks/x,
         GET /events/x, HEAD /events/x, POST /events/x, PUT /events/x, DELETE /events/x,
         POST /containers/create, POST /containers/x/start, DELETE /volumes/x, GET /distribution/x,
         POST /volumes/prune, DELETE /containers/x, POST /images/prune, DELETE /images/x/x,
         GET /peer/nodes/x/anonymous-volumes, POST /peer/nodes/x/anonymous-volumes/x,
         HEAD /distribution/x, POST /distribution/x, PUT /distribution/x, DELETE /distribution/x",
    ),
];

/// These routes show all stacks, so a limited client may not use them.
const UNLIMITED: [&str; 4] = [
    "/peer/alerts",
    "/peer/mesh",
    "/containers/json",
    "/images/json",
];
/// The responses of these routes do not end.
const STREAMS: [&str; 3] = ["/events", "/stream", "/logs/stacks/{stack}"];

struct Route {
    role: ClientRole,
    method: &'static str,
    template: &'static str,
}

/// The names of the objects of one stack.
struct Names {
    stack: &'static str,
    task: String,
}

/// Returns the listed routes, those that remove something last.
fn routes() -> Vec<Route> {
    let mut routes = Vec::new();
    for (role, list) in RULES {
        for line in list.split(',') {
            let (method, template) = line.trim().split_once(' ').unwrap();
            routes.push(Route {
                role,
                method,
                template,
            });
        }
    }

    routes.sort_by_key(|route| route.method == "DELETE");
    routes
}

impl Route {
    /// Returns the path with `name` of each word in braces.
    fn path(&self, name: impl Fn(&str) -> String) -> String {
        let segments = self
            .template
            .split('/')
            .map(|segment| match segment.strip_prefix('{') {
                Some(word) => name(word.trim_end_matches('}')),
                None => segment.to_owned(),
            });
        Vec::from_iter(segments).join("/")
    }

    async fn send(&self, client: &Credentials, company: &Company, names: &Names) -> Response {
        let path = format!(
            "{}?since=0&stdout=1&version=1",
            self.path(|word| names.of(word))
        );
        let body = json!({});
        let request = http::request(self.method, &path, (self.method == "POST").then_some(&body));
        let mut stream = client
            .open(company.api)
            .await
            .unwrap()
            .stream(request)
            .await;

        let is_endless = STREAMS.iter().any(|end| self.template.ends_with(end));
        let mut body = Vec::new();
        while let Some(chunk) = stream.next_chunk().await {
            body.extend_from_slice(&chunk);
            if is_endless {
                break;
            }
        }

        Response {
            status: stream.status,
            body: String::from_utf8_lossy(&body).into_owned(),
        }
    }
}

impl Names {
    async fn find(stack: &'static str, company: &Company) -> Self {
        let list = format!("service ps -q --no-trunc {stack}_web");
        let task = wait_until("the service has a task", async || {
            let tasks = company.admin(&list).await;
            tasks.lines().next().map(str::to_owned).ok_or("no task")
        })
        .await;
        Self { stack, task }
    }

    fn of(&self, word: &str) -> String {
        let suffix = match word {
            "1" => return word.to_owned(),
            "task" => return self.task.clone(),
            "stack" => "",
            "service" | "image" => "_web",
            "host" => ".example.com",
            "secret" => "_key",
            "config" => "_settings",
            "volume" => "_data",
            "network" => "_default",
            _ => panic!("unknown kind of object {word}"),
        };
        format!("{}{suffix}", self.stack)
    }

    /// Removes the names from a response.
    fn mask(&self, response: &Response) -> (u16, String) {
        let body = response.body.replace(self.stack, "STACK");
        (response.status, body.replace(&self.task, "TASK"))
    }
}

#[test]
fn every_route_has_its_listed_role() {
    let mut listed = BTreeMap::new();
    for route in routes() {
        let path = route.path(|_| "x".to_owned());
        listed.insert(format!("{} {path}", route.method), route.role);
    }

    let mut actual = BTreeMap::new();
    for example in peer_api::routes::examples() {
        let route = format!("{} {}", example.method, example.path);
        let role = example.permission.role();

        assert_eq!(
            listed.get(&route),
            Some(&role),
            "decide who may use {route}"
        );
        actual.insert(route, role);
    }
    assert_eq!(listed, actual);
}

/// Sends each route for an own stack, for a foreign one, and for one that does not exist.
async fn check_limited(role: ClientRole) {
    let company = Company::start().await;
    let production_before = company.production().await;
    let own = Names::find("staging", &company).await;
    let foreign = Names::find("production", &company).await;
    let absent = Names {
        stack: "imaginary",
        task: "0".repeat(foreign.task.len()),
    };

    let request = json!({ "Name": "ci", "Role": role.as_str(), "Stacks": ["staging"] });
    let client = Credentials::issue_with(&company.cli.demo.socket(0), &request).await;

    let mut faults = Vec::new();
    for route in routes() {
        let name = format!("{} {}", route.method, route.template);

        if route.template.contains('{') {
            let outside = route.send(&client, &company, &foreign).await;
            let nowhere = route.send(&client, &company, &absent).await;
            if foreign.mask(&outside) != absent.mask(&nowhere) {
                faults.push(format!(
                    "{name} reveals a stack: {outside:?} against {nowhere:?}"
                ));
            }
        }

        let inside = route.send(&client, &company, &own).await;
        let is_permitted = role.includes(route.role) && !UNLIMITED.contains(&route.template);
        let is_refused = inside.status == 403
            && (inside.body.is_empty() || inside.body.contains("is not permitted"));
        if is_permitted == is_refused || inside.body.contains("production") {
            faults.push(format!("{name} for the own stack: {inside:?}"));
        }
    }

    assert!(faults.is_empty(), "{}", faults.join("\n"));
    assert_eq!(company.production().await, production_before);
    company.cli.demo.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn limited_read_client_has_only_its_routes_and_stacks() {
    check_limited(ClientRole::Read).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn limited_debug_client_has_only_its_routes_and_stacks() {
    check_limited(ClientRole::Debug).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn limited_deploy_client_has_only_its_routes_and_stacks() {
    check_limited(ClientRole::Deploy).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn unlimited_client_has_the_routes_of_its_role_for_every_stack() {
    let company = Company::start().await;
    let names = Names::find("production", &company).await;

    for role in ClientRole::ALL {
        let socket = company.cli.demo.socket(0);
        let client = Credentials::issue(&socket, role.as_str(), role.as_str()).await;

        for route in routes() {
            // These would stop the node, or replace the keys that the test uses.
            if role == ClientRole::Admin && route.role == role && route.method == "POST" {
                continue;
            }

            let response = route.send(&client, &company, &names).await;
            let is_refused = response.status == 403
                && (response.body.is_empty() || response.body.contains("is not permitted"));
            let name = format!("{role:?}: {} {}", route.method, route.template);
            assert_eq!(
                is_refused,
                !role.includes(route.role),
                "{name}: {response:?}"
            );
        }
    }
    company.cli.demo.shutdown().await;
}
