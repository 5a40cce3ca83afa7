//! The parameters of an `/events` request, and the filters that they apply to cluster events. The
//! engine filters its own events.
//!
//! Every method of `Filters` returns true for a key that the client has not set. For example,
//! `equals("scope", "swarm")` means that the filters do not exclude that scope.

use crate::events::RecordedEvent;
use crate::filters::Filters;
use crate::handlers::logs::parse_timestamp;
use crate::request::Query;
use crate::response::ApiError;
use peer_core::cluster_events::{ClusterEvent, ClusterEventKind};
use peer_model::trust::grant::Grant;
use peer_operations::agent_handle::current_grant;

/// Filter keys that only engine events can match.
const ENGINE_ONLY_FILTERS: &[&str] = &["container", "daemon", "image", "plugin", "volume"];
/// Event types that only the cluster produces.
const CLUSTER_ONLY_KINDS: &[ClusterEventKind] = &[
    ClusterEventKind::Node,
    ClusterEventKind::Service,
    ClusterEventKind::Task,
    ClusterEventKind::Rollout,
    ClusterEventKind::Run,
    ClusterEventKind::Lease,
    ClusterEventKind::Secret,
    ClusterEventKind::Config,
    ClusterEventKind::Client,
];
/// Event types whose name is also a filter key. As in Docker, such a filter matches the id or the
/// name of an object of any type.
const ACTOR_FILTER_KINDS: &[ClusterEventKind] = &[
    ClusterEventKind::Secret,
    ClusterEventKind::Config,
    ClusterEventKind::Network,
    ClusterEventKind::Client,
];

/// The parameters of an `/events` request.
pub(super) struct EventParams {
    pub(super) filters: Filters,
    /// The client's `filters` parameter, which is passed on to the engine.
    pub(super) filters_text: String,
    /// Nanoseconds since the Unix epoch. Without `since` and `until`, the stream starts now.
    pub(super) since: Option<u64>,
    pub(super) until: Option<u64>,
    /// The client's rights, unless it has all.
    grant: Option<Grant>,
}

impl EventParams {
    pub(super) fn parse(query: &Query) -> Result<Self, ApiError> {
        let since = parse_timestamp(query, "since")?;
        // An absent timestamp is parsed as 0.
        let until = parse_timestamp(query, "until")?;

        if until > 0 && since > until {
            return Err(ApiError::invalid(format!(
                "`since` time ({}) cannot be after `until` time ({})",
                since / 1_000_000_000,
                until / 1_000_000_000
            )));
        }

        let filters = Filters::with_any_keys(query)?;
        let filters_text = query.text("filters").unwrap_or_default().to_owned();
        // An explicit `since=0` requests all retained events, so it must differ from an absent one.
        let since = query.text("since").map(|_| since);
        Ok(Self {
            filters,
            filters_text,
            since,
            until: Some(until).filter(|until| *until > 0),
            grant: current_grant(),
        })
    }

    /// Returns whether a cluster event can pass the filters.
    pub(super) fn includes_cluster(&self) -> bool {
        let has_values = |key: &&str| self.filters.values(key).is_some();
        if ENGINE_ONLY_FILTERS.iter().any(has_values) {
            return false;
        }

        // Both the cluster and the engine have events about networks.
        let is_cluster_kind =
            |kind: &str| kind == ClusterEventKind::Network.as_str() || is_cluster_only(kind);
        self.filters.equals("scope", "swarm") && self.filters.any("type", is_cluster_kind)
    }

    /// Returns whether an event about a network can pass the filters.
    pub(super) fn includes_networks(&self) -> bool {
        let has_values = |key: &&str| self.filters.values(key).is_some();
        self.filters.equals("type", "network") && !ENGINE_ONLY_FILTERS.iter().any(has_values)
    }

    /// Returns whether an engine event can pass the filters.
    pub(super) fn includes_engine(&self) -> bool {
        self.filters.equals("scope", "local")
            && self.filters.any("type", |kind| !is_cluster_only(kind))
    }

    /// Returns whether a cluster event passes `until` and the filters.
    pub(super) fn matches(&self, event: &RecordedEvent) -> bool {
        if self.until.is_some_and(|until| event.time_nano > until) {
            return false;
        }

        let event = &event.cluster_event;
        if self
            .grant
            .as_ref()
            .is_some_and(|grant| !event.is_visible_to(grant))
        {
            return false;
        }

        let labels = event
            .attributes
            .iter()
            .map(|(name, value)| ((*name).to_owned(), value.clone()))
            .collect();

        self.filters.equals("scope", "swarm")
            && self.filters.equals("type", event.kind.as_str())
            && self.filters.equals("event", event.action)
            && self.matches_objects(event)
            && self.filters.matches_labels("label", &labels)
    }

    /// Applies the filters that select an object by a prefix of its id or its name.
    fn matches_objects(&self, event: &ClusterEvent) -> bool {
        let attribute = |name: &str| event.attributes.get(name).map_or("", String::as_str);

        // The id and the name of each object that the event concerns.
        let actor = [event.id.as_str(), attribute("name")];
        let service = match event.kind {
            ClusterEventKind::Service | ClusterEventKind::Rollout | ClusterEventKind::Run => actor,
            _ => [
                attribute("com.docker.swarm.service.id"),
                attribute("com.docker.swarm.service.name"),
            ],
        };
        let node = match event.kind {
            ClusterEventKind::Node | ClusterEventKind::Lease => actor,
            _ => [
                attribute("com.docker.swarm.node.id"),
                attribute("node.name"),
            ],
        };

        let selects = |key: &str, [id, name]: [&str; 2]| {
            self.filters.has_prefix(key, id) || self.filters.has_prefix(key, name)
        };
        selects("service", service)
            && selects("node", node)
            && ACTOR_FILTER_KINDS
                .iter()
                .all(|kind| selects(kind.as_str(), actor))
    }
}

/// Returns whether only the cluster produces events of this type.
fn is_cluster_only(kind: &str) -> bool {
    CLUSTER_ONLY_KINDS
        .iter()
        .any(|cluster_kind| cluster_kind.as_str() == kind)
}

#[cfg(test)]
mod tests {
    use super::*;
    use peer_api_types::percent_encode;
    use peer_model::time::WallTime;

    fn params_with(filters: &str) -> EventParams {
        let uri = format!("/events?filters={}", percent_encode(filters));
        EventParams::parse(&Query::from_uri(&uri.parse().unwrap()).unwrap()).unwrap()
    }

    fn task() -> RecordedEvent {
        let attributes = [
            ("name", "web.1"),
            ("com.docker.swarm.service.id", "s1"),
            ("com.docker.swarm.service.name", "web"),
            ("com.docker.swarm.node.id", "n1"),
            ("node.name", "node1"),
        ];
        let attributes = attributes
            .map(|(name, value)| (name, value.to_owned()))
            .into();
        let cluster_event = ClusterEvent {
            at: WallTime(1),
            kind: ClusterEventKind::Task,
            action: "update",
            id: "t1".to_owned(),
            attributes,
            stack: None,
        };
        RecordedEvent {
            time_nano: 1_000_000,
            cluster_event,
        }
    }

    #[test]
    fn task_event_matches_service_and_node_filters() {
        for filters in [
            "{}",
            r#"{"service":["web"]}"#,
            r#"{"service":["s1"],"type":["task"]}"#,
            r#"{"node":["node1"]}"#,
            r#"{"event":["update"],"scope":["swarm"]}"#,
            r#"{"label":["name=web.1"]}"#,
        ] {
            assert!(params_with(filters).matches(&task()), "{filters}");
        }
        for filters in [
            r#"{"service":["db"]}"#,
            r#"{"type":["service"]}"#,
            r#"{"node":["node2"]}"#,
            r#"{"event":["create"]}"#,
            r#"{"secret":["s"]}"#,
            r#"{"label":["name=db.1"]}"#,
        ] {
            assert!(!params_with(filters).matches(&task()), "{filters}");
        }
    }

    #[test]
    fn filters_select_cluster_or_engine_source() {
        let sources = |filters: &str| {
            (
                params_with(filters).includes_cluster(),
                params_with(filters).includes_engine(),
            )
        };
        assert_eq!(sources("{}"), (true, true));
        assert_eq!(sources(r#"{"type":["container"]}"#), (false, true));
        assert_eq!(sources(r#"{"container":["x"]}"#), (false, true));
        assert_eq!(sources(r#"{"type":["task","service"]}"#), (true, false));
        assert_eq!(sources(r#"{"type":["network"]}"#), (true, true));
        assert_eq!(sources(r#"{"scope":["swarm"]}"#), (true, false));
        assert_eq!(sources(r#"{"scope":["local"]}"#), (false, true));
    }

    #[test]
    fn invalid_time_range_and_filter_are_rejected() {
        let parse = |text: &str| {
            EventParams::parse(&Query::from_uri(&text.parse().unwrap()).unwrap()).map(|_| ())
        };
        let failure = parse("/events?since=5&until=4").unwrap_err();
        assert_eq!(
            failure.body.message,
            "`since` time (5) cannot be after `until` time (4)"
        );
        assert!(parse("/events?filters=%7B").is_err());
    }
}
