//! The routes of the API. `table` lists them, and this module defines the table's columns.
//!
//! A worker relays the connections of its TCP API to a full node.
//!
//! # Invariants
//!
//! - Every request has exactly one `Route`. It determines both the checks and the handler, so the
//!   two cannot interpret a path differently.
//! - A request that the table does not list is for administrators. It
//!   fails under a path of the agent, such as `/services`, and otherwise goes to the local engine.

mod replies;
mod table;
#[cfg(test)]
mod tests;

use crate::Api;
use crate::consistency::Consistency;
use crate::handlers::engine;
use crate::request::ParsedRequest;
use crate::response::ApiResult;
use axum::extract::Request;
use futures_util::future::BoxFuture;
use peer_model::trust::access::ClientRole;
use std::sync::Arc;
use table::ROWS;

/// First path segments that belong to the agent and concern the cluster.
const CLUSTER_PATHS: &[&str] = &[
    "configs", "nodes", "peer", "secrets", "services", "swarm", "tasks",
];
/// First path segments that belong to the agent and describe the server.
const SERVER_PATHS: &[&str] = &["_ping", "info", "version"];

/// How a node treats a request.
#[derive(Clone, Copy)]
pub(crate) struct Route {
    pub permission: Permission,
    pub consistency: Consistency,
    pub scope: Scope,
    pub standby: Standby,
    pub handler: Handler,
}

/// The clients that may use a route. Each role may also use the routes of the lesser ones.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Permission {
    /// All clients. The response is one JSON value, which loses its sensitive fields unless the
    /// client may change them.
    Read(Reach),
    /// All clients. The response may be a stream, and must contain nothing sensitive.
    Watch(Reach),
    /// Clients with the role `debug`.
    Debug(Reach),
    /// Clients with the role `deploy`.
    Deploy(Reach),
    /// Administrators.
    Admin,
    /// Administrators on the agent's socket.
    AdminOnSocket,
}

/// How a route keeps a client within its stacks. The leader checks each command again.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Reach {
    /// The route concerns no stack.
    Public,
    /// The handler finds only the objects of the client's stacks.
    Filtered,
    /// Like [`Self::Filtered`], for the container of a task.
    Task,
    /// Like [`Self::Filtered`], for a path with an image's name or a wildcard host, which the
    /// handler validates.
    Pattern,
    /// The third segment of the path is a stack, which must be one of the client's.
    Stack,
    /// The third segment is a volume, whose data the client must be allowed to change.
    Volume,
    /// The route is closed to a client that is limited to stacks.
    Unlimited,
}

impl Permission {
    /// Returns the least role that may use the route.
    pub fn role(self) -> ClientRole {
        match self {
            Self::Read(_) | Self::Watch(_) => ClientRole::Read,
            Self::Debug(_) => ClientRole::Debug,
            Self::Deploy(_) => ClientRole::Deploy,
            Self::Admin | Self::AdminOnSocket => ClientRole::Admin,
        }
    }

    /// Returns the route's reach, or `None` if it is for administrators.
    pub fn reach(self) -> Option<Reach> {
        match self {
            Self::Read(reach) | Self::Watch(reach) | Self::Debug(reach) | Self::Deploy(reach) => {
                Some(reach)
            }
            Self::Admin | Self::AdminOnSocket => None,
        }
    }
}

/// What a route concerns. This determines how a worker treats it:
///
/// | Scope              | On the worker's socket | On the worker's TCP API |
/// |--------------------|------------------------|-------------------------|
/// | `Cluster`          | Refused                | Relayed to a full node  |
/// | `ClusterAndEngine` | Passed to the engine   | Relayed to a full node  |
/// | `AnyNode`          | Handled                | Relayed to a full node  |
/// | `Registry`         | Handled                | Relayed to a full node  |
/// | `ThisNode`         | Handled                | Refused                 |
/// | `ThisFullNode`     | Refused                | Refused                 |
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Scope {
    /// The state of the cluster.
    Cluster,
    /// Objects that both the cluster and the local engine have.
    ClusterAndEngine,
    /// A subject for which a worker has its own response, and a full node can respond in its place.
    AnyNode,
    /// An image registry. This is the only use of the engine that is the same on every machine.
    Registry,
    /// The agent or the engine that the client has connected to.
    ThisNode,
    /// Like [`Self::ThisNode`], but the response reveals the state of the cluster.
    ThisFullNode,
}

impl Scope {
    /// Returns whether a worker accepts the route on its socket.
    pub fn is_open_on_worker(self) -> bool {
        match self {
            Self::ClusterAndEngine | Self::AnyNode | Self::Registry | Self::ThisNode => true,
            Self::Cluster | Self::ThisFullNode => false,
        }
    }

    /// Returns whether the route has the same meaning on a full node as on the worker that relays
    /// it.
    pub fn is_relayable(self) -> bool {
        match self {
            Self::Cluster | Self::ClusterAndEngine | Self::AnyNode | Self::Registry => true,
            Self::ThisNode | Self::ThisFullNode => false,
        }
    }
}

/// What a node does with a route while it is on standby (in no cluster) or locked (waiting for the
/// unlock key).
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Standby {
    /// Responds that the node is in no cluster, or that it is locked.
    Refuse,
    /// Passes the request to the engine unchanged.
    Forward,
    /// Like [`Self::Forward`], but a locked node refuses, because it cannot read which of the
    /// engine's data belongs to its cluster.
    ForwardUnlessLocked,
    /// Responds to the ping with the node's state.
    Ping,
    /// Reports the versions.
    Version,
    /// Describes the node.
    Info,
    /// Creates a cluster, unless the node is locked.
    Init,
    /// Joins a cluster, unless the node is locked.
    Join,
    /// Explains why the node cannot leave.
    Leave,
    /// Unlocks a locked node.
    Unlock,
    /// Stops the agent.
    Stop,
}

/// The function that responds to a route on a member of a cluster. Its second argument is the
/// path's segments.
#[derive(Clone, Copy)]
pub(crate) enum Handler {
    /// Receives a request whose body was read, and whose API version is supported.
    Parsed(for<'a> fn(&'a Arc<Api>, &'a [&'a str], &'a ParsedRequest) -> BoxFuture<'a, ApiResult>),
    /// Receives the unread request, to stream its body, upgrade its connection or forward it.
    Raw(RawHandler),
    /// Like [`Self::Raw`], but the response is the engine's, and does not get the agent's headers.
    Engine(RawHandler),
    /// There is no such route under this path of the agent.
    NotFound,
}

type RawHandler = for<'a> fn(&'a Arc<Api>, &'a [&'a str], Request) -> BoxFuture<'a, ApiResult>;

/// One row of the table.
struct Row {
    has_method: fn(&str) -> bool,
    has_path: fn(&[&str]) -> bool,
    /// The source code of the path's pattern, such as `["nodes", node]`.
    pattern: &'static str,
    route: Route,
}

/// The route of every request that is neither listed nor under a path of the agent.
const ENGINE_ROUTE: Route = Route {
    permission: Permission::Admin,
    consistency: Consistency::Local,
    scope: Scope::ThisNode,
    standby: Standby::Forward,
    handler: Handler::Engine(|api, segments, request| {
        Box::pin(engine::forward(api, segments, request))
    }),
};

/// Returns the route of a request. `segments` are decoded, and have no version prefix.
pub(crate) fn find(method: &str, segments: &[&str]) -> Route {
    let is_match = |row: &&Row| (row.has_method)(method) && (row.has_path)(segments);
    if let Some(row) = ROWS.iter().find(is_match) {
        return row.route;
    }

    let first = segments.first().copied().unwrap_or_default();
    if CLUSTER_PATHS.contains(&first) {
        // Without a quorum, an unlisted request fails like a listed one with the same method.
        let consistency = match method {
            "GET" => Consistency::Read,
            "POST" | "PUT" | "DELETE" => Consistency::Command(replies::updated),
            _ => Consistency::Local,
        };
        unknown_route(segments, consistency)
    } else if SERVER_PATHS.contains(&first) {
        unknown_route(segments, Consistency::Local)
    } else {
        ENGINE_ROUTE
    }
}

/// Returns the route of an unlisted request under a path of the agent.
fn unknown_route(segments: &[&str], consistency: Consistency) -> Route {
    let mut route = Route {
        permission: Permission::Admin,
        consistency,
        scope: Scope::Cluster,
        standby: Standby::Refuse,
        handler: Handler::NotFound,
    };

    // A path that is closed to remote clients is closed with every method.
    for row in ROWS.iter().filter(|row| (row.has_path)(segments)) {
        if row.route.permission == Permission::AdminOnSocket {
            route.permission = Permission::AdminOnSocket;
        }
        if !row.route.scope.is_relayable() {
            route.scope = Scope::ThisFullNode;
        }
    }
    route
}

/// One method of one row of the table.
pub struct Example {
    /// The HTTP method.
    pub method: &'static str,
    /// A path of the row, with `x` for each parameter.
    pub path: String,
    /// The row's permission.
    pub permission: Permission,
}

/// Returns an example for each row of the table and each of its methods. Tests send them to check
/// the permissions of all routes.
pub fn examples() -> Vec<Example> {
    let mut examples = Vec::new();

    for row in ROWS {
        for method in ["GET", "HEAD", "POST", "PUT", "DELETE"] {
            let path = row.example_path();
            let segments = Vec::from_iter(path.split('/').skip(1));

            if (row.has_method)(method) {
                examples.push(Example {
                    method,
                    // An earlier row may take precedence.
                    permission: find(method, &segments).permission,
                    path,
                });
            }
        }
    }
    examples
}

impl Row {
    fn example_path(&self) -> String {
        let list = self.pattern.split(['[', ']']).nth(1).unwrap_or_default();

        let mut path = String::new();
        for element in list.split(',') {
            let literal = element.split('"').nth(1);
            path.push('/');
            path.push_str(literal.unwrap_or("x"));
        }
        path
    }
}
