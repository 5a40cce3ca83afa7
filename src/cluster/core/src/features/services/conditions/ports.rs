//! The conditions of a service whose ports are closed, or conflict with those of another service.

use super::ServiceSurvey;
use crate::features::https::conditions::routes::unreachable_route;
use crate::machinery::query::describe::list;
use peer_api_types::{Condition, ConditionKind};

impl ServiceSurvey<'_> {
    pub(super) fn closed_ports(&self) -> Option<Condition> {
        if self.closed_ports.is_empty() {
            return None;
        }

        // A failing route is the more serious effect of the same cause.
        let route = unreachable_route(&self.query, self.service, self.spec, &self.closed_ports);
        if route.is_some() {
            return route;
        }

        let ports = list(self.closed_ports.iter().map(u16::to_string));
        Some(Condition::warning(
            ConditionKind::PortClosed,
            self.subject(),
            format!("running tasks accept no connections on the target port {ports}"),
            format!(
                "check with `peer service logs {}` that they listen on that port, and on all \
                 addresses",
                self.service.name
            ),
        ))
    }

    pub(super) fn port_conflict(&self) -> Option<Condition> {
        let store = &self.query.cluster.store;
        let conflicts = self.query.routes.port_conflicts_of(self.service.id, store);
        let message = conflicts.values().next()?;
        let cause = message.split("; ").next()?;

        Some(Condition::error(
            ConditionKind::PortConflict,
            self.subject(),
            cause,
            "give one of the services another port with `peer service update`",
        ))
    }
}
