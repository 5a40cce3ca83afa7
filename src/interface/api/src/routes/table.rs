//! The table of routes. A row has this form:
//!
//! ```text
//! (METHOD, PATH): PERMISSION, CONSISTENCY, SCOPE [, standby STANDBY]
//!     => HANDLER(|api, request| FUTURE);
//! ```
//!
//! The method and the path are Rust patterns, and the handler can use the names that the path
//! binds. The first row that matches applies. The other columns are variants of [`Permission`],
//! [`Consistency`], [`Scope`], [`Standby`] and [`Handler`]. Without the column `standby`, a node on
//! standby refuses the route. The argument of a permission is a [`Reach`], and that of a command is
//! a function of [`replies`].

use super::{Handler, Permission, Reach, Route, Row, Scope, Standby, replies};
use crate::consistency::Consistency;
use crate::containers::forward;
use crate::handlers::networks::{cluster_network, standalone};
use crate::handlers::services::{history, rebalance};
use crate::handlers::trust::{autolock, clients, identity, tokens};
use crate::handlers::{
    alerts, audit, backups, canary, cleanup, cluster, cluster_backup, crashes, dashboard, doctor,
    engine, events, https, images, jobs, logs, networks, nodes, ports, queue, secrets, services,
    settings, stacks, swarm, system, tasks, volumes,
};
use peer_model::networks::INGRESS_NETWORK;
use peer_model::secrets::ObjectKind;
use std::future::ready;

/// Defines [`ROWS`].
macro_rules! routes {
    (@standby) => { Standby::Refuse };
    (@standby $standby:ident) => { Standby::$standby };

    ($(
        ($method:pat, $path:pat):
        $permission:ident $(($reach:ident))?, $consistency:ident $(($reply:ident))?, $scope:ident
        $(, standby $standby:ident)?
        => $handler:ident(|$api:pat_param, $request:pat_param| $future:expr);
    )*) => {
        #[allow(unused_variables, reason = "only the handler uses the names that a path binds")]
        pub(super) static ROWS: &[Row] = &[$(
            Row {
                has_method: |method| matches!(method, $method),
                has_path: |segments| matches!(segments, $path),
                pattern: stringify!($path),
                route: Route {
                    permission: Permission::$permission $((Reach::$reach))?,
                    consistency: Consistency::$consistency $((replies::$reply))?,
                    scope: Scope::$scope,
                    standby: routes!(@standby $($standby)?),
                    handler: Handler::$handler(|$api, segments, $request| {
                        let $path = segments else {
                            unreachable!("the route was selected by this pattern");
                        };
                        Box::pin(async move { $future.await })
                    }),
                },
            },
        )*];
    };
}

routes! {
    // The server
    ("GET" | "HEAD", ["_ping"]): Watch(Public), Local, AnyNode, standby Ping
        => Parsed(|api, _| system::ping_member(api));
    ("GET", ["version"]): Read(Public), Local, AnyNode, standby Version
        => Parsed(|api, _| system::member_version(api));
    ("GET", ["info"]): Read(Public), Local, AnyNode, standby Info
        => Parsed(|api, _| system::info(api));

    // Nodes
    ("GET", ["nodes"]): Read(Public), Read, Cluster
        => Parsed(|api, call| nodes::list(api, call));
    ("GET", ["nodes", node]): Read(Public), Read, Cluster
        => Parsed(|api, _| nodes::inspect(api, node));
    ("POST", ["nodes", node, "update"]): Admin, Command(updated), Cluster
        => Parsed(|api, call| nodes::update(api, node, call));
    ("GET", ["peer", "nodes", node, "drain-plan"]): Admin, Read, Cluster
        => Parsed(|api, _| nodes::plan_drain(api, node));
    ("DELETE", ["nodes", node]): Admin, Command(updated), Cluster
        => Parsed(|api, call| nodes::remove(api, node, call));

    // The cluster
    ("GET", ["swarm"]): Read(Public), Read, Cluster
        => Parsed(|api, _| swarm::inspect(api));
    ("POST", ["swarm", "update"]): Admin, Command(updated), Cluster
        => Parsed(|api, call| swarm::update(api, call));
    ("POST", ["swarm", "init"]): Admin, Local, AnyNode, standby Init
        => Parsed(|api, call| swarm::reject_already_member(api, call));
    ("POST", ["swarm", "join"]): Admin, Local, AnyNode, standby Join
        => Parsed(|api, call| swarm::reject_already_member(api, call));
    ("POST", ["swarm", "leave"]): Admin, Local, ThisNode, standby Leave
        => Parsed(|api, call| swarm::leave(api, call));
    ("GET", ["swarm", "unlockkey"]): Admin, Read, Cluster
        => Parsed(|api, _| autolock::unlock_key(api));
    ("POST", ["swarm", "unlock"]): Admin, Local, ThisNode, standby Unlock
        => Parsed(|_, _| ready(autolock::unlock()));
    ("GET", ["peer", "status"]): Read(Filtered), Local, AnyNode
        => Parsed(|api, _| cluster::status(api));
    ("GET", ["peer", "dashboard"]): Admin, Local, ThisNode
        => Parsed(|api, _| ready(dashboard::link(api)));
    ("GET", ["peer", "whoami"]): Read(Public), Local, AnyNode
        => Raw(|api, request| clients::who_am_i(api, request));
    ("GET", ["peer", "doctor"]): Admin, Local, AnyNode
        => Parsed(|api, _| doctor::diagnose(api));
    ("GET", ["peer", "audit"]): Read(Filtered), Read, Cluster
        => Parsed(|api, call| audit::list(api, call));
    ("GET", ["peer", "queue"]): Admin, Local, Cluster
        => Parsed(|api, _| queue::list(api));
    ("DELETE", ["peer", "queue", id]): Admin, Local, Cluster
        => Parsed(|api, _| queue::remove(api, id));
    ("POST", ["peer", "recover"]): Admin, Local, Cluster
        => Parsed(|api, _| cluster::recover(api));
    ("POST", ["peer", "stop"]): Admin, Local, ThisNode, standby Stop
        => Parsed(|api, _| cluster::stop(api));
    ("GET", ["peer", "settings"]): Read(Public), Read, Cluster
        => Parsed(|api, _| settings::settings(api));
    ("POST", ["peer", "settings"]): Admin, Command(updated), Cluster
        => Parsed(|api, call| settings::update_settings(api, call));

    // The dashboard and the metrics, as far as the client may see them
    ("GET", ["peer", path @ "metrics"]): Watch(Filtered), Local, Cluster
        => Raw(|api, request| dashboard::serve(api, &[path], request));
    ("POST", ["peer", "ui", path @ "actions"]): Deploy(Filtered), Local, Cluster
        => Raw(|api, request| dashboard::serve(api, &[path], request));
    ("GET", ["peer", "ui", "logs", "stacks", stack]): Debug(Stack), Local, Cluster
        => Raw(|api, request| dashboard::serve(api, &["logs", "stacks", stack], request));
    ("GET", ["peer", "ui", "logs", kind @ ("services" | "tasks"), id]):
        Debug(Filtered), Local, Cluster
        => Raw(|api, request| dashboard::serve(api, &["logs", kind, id], request));
    ("GET", ["peer", "ui", "crashes", id]): Debug(Filtered), Local, Cluster
        => Raw(|api, request| dashboard::serve_service(api, id, &["crashes", id], request));
    ("GET", ["peer", "ui", "drain-plan", id]): Admin, Local, Cluster
        => Raw(|api, request| dashboard::serve(api, &["drain-plan", id], request));
    ("GET", ["peer", "ui", "usage", "stacks", stack]): Watch(Stack), Local, Cluster
        => Raw(|api, request| dashboard::serve(api, &["usage", "stacks", stack], request));
    ("GET", ["peer", "ui", page @ ("history" | "canary"), id]): Read(Filtered), Local, Cluster
        => Raw(|api, request| dashboard::serve_service(api, id, &[page, id], request));
    ("GET", ["peer", "ui", "usage", "services", id]): Watch(Filtered), Local, Cluster
        => Raw(|api, request| dashboard::serve_service(api, id, &["usage", "services", id], request));
    ("GET", ["peer", "ui", "usage", "nodes", id]): Watch(Public), Local, Cluster
        => Raw(|api, request| dashboard::serve(api, &["usage", "nodes", id], request));
    ("GET", ["peer", "ui", "network", id]): Watch(Public), Local, Cluster
        => Raw(|api, request| dashboard::serve(api, &["network", id], request));
    ("GET", ["peer", "ui", "stacks", stack]): Watch(Filtered), Local, Cluster
        => Raw(|api, request| dashboard::serve(api, &["stacks", stack], request));
    ("GET", ["peer", "ui", "routes", "dns"]): Watch(Filtered), Local, Cluster
        => Raw(|api, request| dashboard::serve(api, &["routes", "dns"], request));
    ("GET", ["peer", "ui", page @ ("stream" | "routes" | "stacks")]):
        Watch(Filtered), Local, Cluster
        => Raw(|api, request| dashboard::serve(api, &[page], request));
    ("GET", ["peer", "ui"]): Watch(Public), Local, Cluster
        => Raw(|api, request| dashboard::serve(api, &[], request));
    ("GET", ["peer", "ui", file @ ("logo.svg" | "viewer")]): Watch(Public), Local, Cluster
        => Raw(|api, request| dashboard::serve(api, &[file], request));
    ("GET", ["peer", "ui", folder @ ("css" | "js" | "vendor"), file @ ..]):
        Watch(Public), Local, Cluster
        => Raw(|api, request| dashboard::serve(api, &[&[*folder], file].concat(), request));

    // Services and tasks
    ("GET", ["services"]): Read(Filtered), Read, Cluster
        => Parsed(|api, call| services::list(api, call));
    ("POST", ["services", "create"]): Deploy(Filtered), Command(created), Cluster
        => Parsed(|api, call| services::create(api, call));
    ("GET", ["services", service]): Read(Filtered), Read, Cluster
        => Parsed(|api, call| services::inspect(api, service, call));
    ("POST", ["services", service, "update"]): Deploy(Filtered), Command(updated), Cluster
        => Parsed(|api, call| services::update(api, service, call));
    ("DELETE", ["services", service]): Deploy(Filtered), Command(updated), Cluster
        => Parsed(|api, _| services::remove(api, service));
    ("GET", ["services", service, "logs"]): Debug(Filtered), Local, Cluster
        => Parsed(|api, call| logs::service_logs(api, service, call));
    ("GET", ["tasks", task, "logs"]): Debug(Filtered), Local, Cluster
        => Parsed(|api, call| logs::task_logs(api, task, call));
    // An agent that cannot search would ignore `grep`, but lacks these two routes.
    ("GET", ["peer", "services", service, "logs"]): Debug(Filtered), Local, Cluster
        => Parsed(|api, call| logs::service_logs(api, service, call));
    ("GET", ["peer", "tasks", task, "logs"]): Debug(Filtered), Local, Cluster
        => Parsed(|api, call| logs::task_logs(api, task, call));
    ("GET", ["peer", "services", service, "crashes"]): Debug(Filtered), Local, Cluster
        => Parsed(|api, _| crashes::list(api, service));
    ("GET", ["tasks"]): Read(Filtered), Read, Cluster
        => Parsed(|api, call| tasks::list(api, call));
    ("GET", ["tasks", task]): Read(Filtered), Read, Cluster
        => Parsed(|api, _| tasks::inspect(api, task));
    ("GET", ["peer", "services", service, "history"]): Read(Filtered), Read, Cluster
        => Parsed(|api, _| history::history(api, service));
    ("POST", ["peer", "services", service, "rollback"]): Deploy(Filtered), Command(updated), Cluster
        => Parsed(|api, call| history::rollback(api, service, call));
    ("POST", ["peer", "rebalance"]): Admin, Command(updated), Cluster
        => Parsed(|api, call| rebalance::rebalance(api, call));
    ("GET", ["peer", "forward", target]): Debug(Filtered), Read, Cluster
        => Parsed(|api, _| forward::check(api, target));
    ("POST", ["peer", "forward", target]): Debug(Filtered), Local, Cluster
        => Raw(|api, request| forward::connect(api, target, request));

    // Stacks
    ("GET", ["peer", "stacks"]): Read(Filtered), Read, Cluster
        => Parsed(|api, _| stacks::list(api));
    ("GET", ["peer", "stacks", stack]): Read(Stack), Read, Cluster
        => Parsed(|api, _| stacks::inspect(api, stack));
    ("DELETE", ["peer", "stacks", stack]): Deploy(Stack), Command(updated), Cluster
        => Parsed(|api, call| stacks::remove(api, stack, call));
    ("POST", ["peer", "stacks", stack, "plan"]): Deploy(Stack), Read, Cluster
        => Raw(|api, request| stacks::plan(api, stack, request));
    ("POST", ["peer", "stacks", stack, "releases"]):
        Deploy(Stack), Command(release_created), Cluster
        => Raw(|api, request| stacks::submit(api, stack, request));
    ("POST", ["peer", "stacks", stack, "undo"]): Deploy(Stack), Command(release_created), Cluster
        => Parsed(|api, call| stacks::undo(api, stack, call));
    ("POST", ["peer", "stacks", stack, "cancel"]): Deploy(Stack), Command(no_content), Cluster
        => Parsed(|api, call| stacks::cancel(api, stack, call));
    ("GET", ["peer", "stacks", stack, "logs"]): Debug(Stack), Local, Cluster
        => Parsed(|api, call| logs::stack_logs(api, stack, call));
    ("GET", ["peer", "stacks", stack, "stats"]): Watch(Stack), Local, Cluster
        => Parsed(|api, _| stacks::stats(api, stack));
    ("GET", ["peer", "stacks", stack, "releases"]): Read(Stack), Read, Cluster
        => Parsed(|api, _| stacks::history(api, stack));
    ("GET", ["peer", "stacks", stack, "releases", number]): Read(Stack), Read, Cluster
        => Parsed(|api, _| stacks::release(api, stack, number));
    ("GET", ["peer", "stacks", stack, "releases", number, "manifest"]): Deploy(Stack), Read, Cluster
        => Parsed(|api, _| stacks::manifest(api, stack, number));
    ("GET", ["peer", "stacks", stack, "variables"]): Deploy(Stack), Read, Cluster
        => Parsed(|api, _| stacks::variables(api, stack));
    ("POST", ["peer", "stacks", stack, "variables"]): Deploy(Stack), Command(no_content), Cluster
        => Parsed(|api, call| stacks::set_variables(api, stack, call));

    // Canary releases
    ("GET", ["peer", "services", service, "canary"]): Read(Filtered), Read, Cluster
        => Parsed(|api, _| canary::inspect(api, service));
    ("POST", ["peer", "services", service, "promote"]): Deploy(Filtered), Command(updated), Cluster
        => Parsed(|api, call| canary::promote(api, service, call));
    ("POST", ["peer", "services", service, "abort"]): Deploy(Filtered), Command(updated), Cluster
        => Parsed(|api, call| canary::abort(api, service, call));

    // Jobs
    ("GET", ["peer", "services", service, "runs"]): Read(Filtered), Read, Cluster
        => Parsed(|api, _| jobs::list(api, service));
    ("POST", ["peer", "services", service, "trigger"]):
        Deploy(Filtered), Command(triggered), Cluster
        => Parsed(|api, _| jobs::trigger(api, service));
    ("POST", ["peer", "services", service, "run"]): Debug(Filtered), Command(run_created), Cluster
        => Parsed(|api, call| jobs::run_command(api, service, call));
    ("POST", ["peer", "services", job, "signal"]): Debug(Filtered), Command(no_content), Cluster
        => Parsed(|api, call| jobs::signal(api, job, call));
    ("POST", ["peer", "services", job, "runs", number, "cancel"]):
        Debug(Filtered), Command(no_content), Cluster
        => Parsed(|api, _| jobs::cancel(api, job, number));

    // Secrets and configs
    ("GET", ["secrets"]): Read(Filtered), Read, Cluster
        => Parsed(|api, call| secrets::list(api, ObjectKind::Secret, call));
    ("POST", ["secrets", "create"]): Deploy(Filtered), Command(created), Cluster
        => Parsed(|api, call| secrets::create(api, ObjectKind::Secret, call));
    ("GET", ["secrets", reference]): Read(Filtered), Read, Cluster
        => Parsed(|api, _| secrets::inspect(api, ObjectKind::Secret, reference));
    ("POST", ["secrets", reference, "update"]): Deploy(Filtered), Command(updated), Cluster
        => Parsed(|api, call| secrets::update(api, ObjectKind::Secret, reference, call));
    ("DELETE", ["secrets", reference]): Deploy(Filtered), Command(no_content), Cluster
        => Parsed(|api, _| secrets::remove(api, ObjectKind::Secret, reference));
    ("POST", ["peer", "secrets", reference, "renew"]): Deploy(Filtered), Command(updated), Cluster
        => Parsed(|api, call| secrets::renew(api, ObjectKind::Secret, reference, call));
    ("POST", ["peer", "secrets", reference, "compare"]): Deploy(Filtered), Read, Cluster
        => Parsed(|api, call| secrets::compare(api, ObjectKind::Secret, reference, call));
    ("GET", ["configs"]): Read(Filtered), Read, Cluster
        => Parsed(|api, call| secrets::list(api, ObjectKind::Config, call));
    ("POST", ["configs", "create"]): Deploy(Filtered), Command(created), Cluster
        => Parsed(|api, call| secrets::create(api, ObjectKind::Config, call));
    ("GET", ["configs", reference]): Read(Filtered), Read, Cluster
        => Parsed(|api, _| secrets::inspect(api, ObjectKind::Config, reference));
    ("POST", ["configs", reference, "update"]): Deploy(Filtered), Command(updated), Cluster
        => Parsed(|api, call| secrets::update(api, ObjectKind::Config, reference, call));
    ("DELETE", ["configs", reference]): Deploy(Filtered), Command(no_content), Cluster
        => Parsed(|api, _| secrets::remove(api, ObjectKind::Config, reference));
    ("POST", ["peer", "configs", reference, "renew"]): Deploy(Filtered), Command(updated), Cluster
        => Parsed(|api, call| secrets::renew(api, ObjectKind::Config, reference, call));

    // Trust. A proof of identity is only for the socket, because a client on another machine could
    // present it as its own.
    ("POST", ["peer", "identity", "proof"]): AdminOnSocket, Command(updated), AnyNode
        => Parsed(|api, call| ready(identity::prove(api, call)));
    ("GET", ["peer", "tokens"]): Admin, Read, Cluster
        => Parsed(|api, _| tokens::list(api));
    ("POST", ["peer", "tokens"]): Admin, Command(updated), Cluster
        => Parsed(|api, call| tokens::issue(api, call));
    ("POST", ["peer", "tokens", "rotate"]): Admin, Command(updated), Cluster
        => Parsed(|api, call| tokens::rotate(api, call));
    ("POST", ["peer", "tokens", id, "revoke"]): Admin, Command(updated), Cluster
        => Parsed(|api, _| tokens::revoke(api, id));
    ("GET", ["peer", "certs"]): Admin, Read, Cluster
        => Parsed(|api, _| clients::list(api));
    ("POST", ["peer", "certs"]): Admin, Command(updated), Cluster
        => Parsed(|api, call| clients::issue(api, call));
    ("POST", ["peer", "certs", name, "revoke"]): Admin, Command(updated), Cluster
        => Parsed(|api, _| clients::revoke(api, name));
    ("POST", ["peer", "rotate-keys"]): Admin, Command(updated), Cluster
        => Parsed(|api, _| clients::rotate(api));
    ("POST", ["peer", "unlock-key", "rotate"]): Admin, Command(updated), Cluster
        => Parsed(|api, _| autolock::rotate(api));
    ("GET", ["peer", "metrics", "token"]): Admin, Read, Cluster
        => Parsed(|api, _| dashboard::metrics_token(api));
    ("POST", ["peer", "metrics", "token", "rotate"]): Admin, Command(updated), Cluster
        => Parsed(|api, _| dashboard::rotate_metrics_token(api));

    // HTTPS
    ("GET", ["peer", "routes"]): Read(Filtered), Read, Cluster
        => Parsed(|api, call| https::routes(api, call));
    ("PUT", ["peer", "maintenance", host]): Deploy(Pattern), Command(updated), Cluster
        => Parsed(|api, call| https::begin_maintenance(api, host, call));
    ("DELETE", ["peer", "maintenance", host]): Deploy(Pattern), Command(updated), Cluster
        => Parsed(|api, _| https::end_maintenance(api, host));
    ("GET", ["peer", "tls", "certificates"]): Read(Filtered), Read, Cluster
        => Parsed(|api, _| https::certificates(api));
    ("PUT", ["peer", "tls", "certificates", name]): Admin, Command(updated), Cluster
        => Parsed(|api, call| https::add(api, name, call));
    ("DELETE", ["peer", "tls", "certificates", name]): Admin, Command(updated), Cluster
        => Parsed(|api, _| https::remove(api, name));
    ("POST", ["peer", "tls", "renew"]): Admin, Command(updated), Cluster
        => Parsed(|api, call| https::renew(api, call));
    ("GET", ["peer", "tls", "settings"]): Read(Public), Read, Cluster
        => Parsed(|api, _| https::settings(api));
    ("POST", ["peer", "tls", "settings"]): Admin, Command(updated), Cluster
        => Parsed(|api, call| https::update_settings(api, call));

    // Volumes
    ("GET", ["peer", "volumes"]): Read(Filtered), Read, Cluster
        => Parsed(|api, call| volumes::list(api, call));
    ("GET", ["peer", "volumes", name]): Read(Filtered), Read, Cluster
        => Parsed(|api, _| volumes::inspect(api, name));
    ("DELETE", ["peer", "volumes", name]): Deploy(Volume), Command(updated), Cluster
        => Parsed(|api, _| volumes::delete(api, name));
    ("GET", ["peer", "deletion-plan"]): Deploy(Filtered), Read, Cluster
        => Parsed(|api, call| volumes::plan_deletion(api, call));
    ("GET", ["peer", "deletions"]): Read(Filtered), Read, Cluster
        => Parsed(|api, _| volumes::list_deletions(api));
    ("POST", ["peer", "volumes", name, "release"]): Deploy(Volume), Command(updated), Cluster
        => Parsed(|api, call| volumes::unbind(api, name, call));
    ("POST", ["peer", "volumes", name, "move"]): Deploy(Volume), Steps, Cluster
        => Parsed(|api, call| volumes::move_to_node(api, name, call));
    ("POST", ["peer", "volumes", name, "failover"]): Deploy(Volume), Steps, Cluster
        => Parsed(|api, call| volumes::fail_over(api, name, call));
    ("POST", ["peer", "volumes", name, "export"]): Deploy(Volume), ReadOrSteps, Cluster
        => Parsed(|api, call| volumes::export(api, name, call));
    ("POST", ["peer", "volumes", name, "import"]): Deploy(Volume), Steps, Cluster
        => Raw(|api, request| volumes::import(api, name, request));
    ("GET", ["peer", "nodes", id, "volume-moves"]): Admin, Read, Cluster
        => Parsed(|api, _| volumes::plan_drain(api, id));
    ("GET", ["peer", "nodes", id, "anonymous-volumes"]): Admin, Local, Cluster
        => Parsed(|api, _| volumes::anonymous::list(api, id));
    ("POST", ["peer", "nodes", id, "anonymous-volumes", name]): Admin, Local, Cluster
        => Parsed(|api, call| volumes::anonymous::adopt(api, id, name, call));

    // Backups
    ("POST", ["peer", "backup"]): Admin, Local, Cluster
        => Parsed(|api, call| cluster_backup::create(api, call));
    ("GET", ["peer", "repos"]): Admin, Read, Cluster
        => Parsed(|api, _| backups::list(api));
    ("PUT", ["peer", "repos", name]): Admin, Command(updated), Cluster
        => Parsed(|api, call| backups::add(api, name, call));
    ("DELETE", ["peer", "repos", name]): Admin, Command(updated), Cluster
        => Parsed(|api, _| backups::remove(api, name));
    ("POST", ["peer", "repos", name, "check"]): Admin, Command(created), Cluster
        => Parsed(|api, call| backups::check(api, name, call));
    ("POST", ["peer", "repos", name, "backup"]): Admin, Command(created), Cluster
        => Parsed(|api, _| backups::back_up_cluster(api, name));
    ("POST", ["peer", "repos", name, "cluster-policy"]): Admin, Command(updated), Cluster
        => Parsed(|api, call| backups::schedule_cluster(api, name, call));
    ("GET", ["peer", "repo-operations", id]): Deploy(Filtered), Read, Cluster
        => Parsed(|api, _| backups::operation(api, id));
    ("POST", ["peer", "repo-operations", id, "cancel"]): Deploy(Filtered), Command(updated), Cluster
        => Parsed(|api, _| backups::cancel(api, id));
    ("POST", ["peer", "volumes", name, "backup"]): Deploy(Volume), Command(created), Cluster
        => Parsed(|api, call| backups::back_up_volume(api, name, call));
    ("GET", ["peer", "snapshots"]): Deploy(Filtered), Read, Cluster
        => Parsed(|api, call| backups::snapshots(api, call));
    ("POST", ["peer", "snapshots", id, "export"]): Deploy(Filtered), Read, Cluster
        => Parsed(|api, call| backups::export(api, id, call));
    ("GET", ["peer", "restore-plan"]): Deploy(Filtered), Read, Cluster
        => Parsed(|api, call| backups::plan_restore(api, call));
    ("POST", ["peer", "restore"]): Deploy(Filtered), Steps, Cluster
        => Parsed(|api, call| backups::restore(api, call));

    // Images
    ("GET", ["peer", "images"]): Read(Filtered), Read, Cluster
        => Parsed(|api, _| images::list(api));
    ("POST", ["peer", "images", "push"]): Deploy(Filtered), Steps, Cluster
        => Parsed(|api, call| images::push(api, call));
    ("POST", ["peer", "images", "layers"]): Deploy(Filtered), Read, Cluster
        => Parsed(|api, call| images::known_layers(api, call));
    ("DELETE", ["peer", "images", name @ ..]): Deploy(Pattern), Command(updated), Cluster
        => Parsed(|api, _| images::remove(api, &name.join("/")));
    ("POST", ["peer", "images", "upload"]): Deploy(Filtered), Steps, Cluster
        => Raw(|api, request| images::upload(api, request));

    // Alerts
    ("GET", ["peer", "alerts"]): Read(Unlimited), Read, Cluster
        => Parsed(|api, _| alerts::active(api));
    ("GET", ["peer", "receivers"]): Admin, Read, Cluster
        => Parsed(|api, _| alerts::list(api));
    ("PUT", ["peer", "receivers", name]): Admin, Command(updated), Cluster
        => Parsed(|api, call| alerts::add(api, name, call));
    ("DELETE", ["peer", "receivers", name]): Admin, Command(updated), Cluster
        => Parsed(|api, _| alerts::remove(api, name));
    ("POST", ["peer", "receivers", name, "test"]): Admin, Read, Cluster
        => Parsed(|api, _| alerts::test(api, name));

    // The cluster network and the routing mesh
    ("GET", ["peer", "network", "check"]): Admin, Local, Cluster
        => Parsed(|api, _| cluster_network::check(api));
    ("GET", ["peer", "network", "settings"]): Read(Public), Read, Cluster
        => Parsed(|api, _| cluster_network::settings(api));
    ("POST", ["peer", "network", "settings"]): Admin, Command(updated), Cluster
        => Parsed(|api, call| cluster_network::update_settings(api, call));
    ("GET", ["peer", "mesh"]): Read(Unlimited), Local, ThisFullNode
        => Parsed(|api, _| ports::mesh(api));

    // Networks. Each belongs either to the cluster or to the engine, so the handler decides.
    ("GET", ["networks"]): Read(Filtered), Read, ClusterAndEngine, standby Forward
        => Raw(|api, request| networks::list(api, request));
    ("GET", path @ ["networks", network]): Read(Filtered), Read, ClusterAndEngine, standby Forward
        => Raw(|api, request| networks::inspect(api, path, network, request));
    ("POST", path @ ["networks", "create"]):
        Deploy(Filtered), CommandOrLocal(network_created), ClusterAndEngine, standby Forward
        => Raw(|api, request| networks::create(api, path, request));
    ("POST", ["networks", "prune"]): Admin, ReadOrSteps, ClusterAndEngine, standby Forward
        => Raw(|api, request| networks::prune(api, request));
    ("DELETE", path @ ["networks", network]):
        Deploy(Filtered), CommandOrLocal(no_content), ClusterAndEngine, standby Forward
        => Raw(|api, request| networks::delete(api, path, network, request));
    ("POST", ["networks", INGRESS_NETWORK, "connect" | "disconnect"]):
        Admin, Local, AnyNode, standby Forward
        => Raw(|_, request| networks::refuse_ingress(request));
    ("POST", path @ ["networks", network, "connect"]): Admin, Local, AnyNode, standby Forward
        => Raw(|api, request| standalone::connect(api, path, network, request));
    ("POST", path @ ["networks", network, "disconnect"]): Admin, Local, AnyNode, standby Forward
        => Raw(|api, request| standalone::disconnect(api, path, network, request));
    ("GET", path @ ["networks", ..]): Admin, Read, ClusterAndEngine, standby Forward
        => Raw(|api, request| networks::forward(api, path, request));
    (_, path @ ["networks", ..]): Admin, Local, ClusterAndEngine, standby Forward
        => Raw(|api, request| networks::forward(api, path, request));

    // Events
    ("GET", ["events"]): Watch(Filtered), Local, ClusterAndEngine, standby Forward
        => Raw(|api, request| events::stream(api, request));
    (_, path @ ["events", ..]): Admin, Local, ClusterAndEngine, standby Forward
        => Engine(|api, request| engine::forward(api, path, request));

    // The engine. The router first sends a request for a task of another node to that node.
    ("GET", path @ ["containers", "json"]): Read(Unlimited), Local, ThisNode, standby Forward
        => Engine(|api, request| engine::query_containers(api, path, request));
    ("GET", path @ ["containers", _, "json"]): Read(Task), Local, ThisNode, standby Forward
        => Engine(|api, request| engine::query_containers(api, path, request));
    ("GET", path @ ["containers", _, "stats"]): Watch(Task), Local, ThisNode, standby Forward
        => Engine(|api, request| engine::forward(api, path, request));
    ("GET", path @ ["containers", _, "top" | "logs"]): Debug(Task), Local, ThisNode, standby Forward
        => Engine(|api, request| engine::forward(api, path, request));
    ("GET" | "HEAD" | "PUT", path @ ["containers", _, "archive"]):
        Debug(Task), Local, ThisNode, standby Forward
        => Engine(|api, request| engine::forward(api, path, request));
    ("POST", path @ ["containers", _, "exec" | "attach" | "resize"]):
        Debug(Task), Local, ThisNode, standby Forward
        => Engine(|api, request| engine::forward(api, path, request));
    ("POST", path @ ["exec", _, "start" | "resize"]): Debug(Task), Local, ThisNode, standby Forward
        => Engine(|api, request| engine::forward(api, path, request));
    ("GET", path @ ["exec", _, "json"]): Debug(Task), Local, ThisNode, standby Forward
        => Engine(|api, request| engine::forward(api, path, request));
    ("POST", path @ ["containers", "create"]): Admin, Local, ThisNode, standby Forward
        => Engine(|api, request| engine::create_container(api, path, request));
    ("POST", path @ ["containers", container, "start" | "restart"]):
        Admin, Local, ThisNode, standby Forward
        => Engine(|api, request| engine::start_container(api, path, container, request));
    ("GET", path @ ["images", "json"]): Read(Unlimited), Local, ThisNode, standby Forward
        => Engine(|api, request| engine::forward(api, path, request));
    ("POST", path @ ["volumes", "prune"]): Admin, Local, ThisNode, standby ForwardUnlessLocked
        => Engine(|api, request| cleanup::volumes::prune(api, path, request));
    ("DELETE", path @ ["volumes", name]): Admin, Local, ThisNode, standby ForwardUnlessLocked
        => Engine(|api, request| cleanup::volumes::remove(api, path, name, request));
    ("DELETE", path @ ["containers", id]): Admin, Local, ThisNode, standby ForwardUnlessLocked
        => Engine(|api, request| cleanup::volumes::remove_container(api, path, id, request));
    ("POST", path @ ["images", "prune"]): Admin, Local, ThisNode, standby ForwardUnlessLocked
        => Engine(|api, request| cleanup::images::prune(api, path, request));
    ("DELETE", path @ ["images", _, ..]): Admin, Local, ThisNode, standby ForwardUnlessLocked
        => Engine(|api, request| cleanup::images::remove(api, path, request));
    ("GET", path @ ["distribution", _, .., "json"]): Deploy(Pattern), Read, Registry, standby Forward
        => Engine(|api, request| engine::look_up_image(api, path, request));
    ("GET", path @ ["distribution", ..]): Admin, Read, Registry, standby Forward
        => Engine(|api, request| engine::forward(api, path, request));
    (_, path @ ["distribution", ..]): Admin, Local, Registry, standby Forward
        => Engine(|api, request| engine::forward(api, path, request));
}
