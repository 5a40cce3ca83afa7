//! JSON for HTTP routes, their certificates, and the settings of HTTPS.
//!
//! A route's JSON lists all of its problems, and has the state of the first one that makes requests
//! fail.

use peer_api_types::{Condition, ConditionKind, Subject};
use peer_api_types::{HttpRoute, RouteState, TlsCertificate, TlsSettings};
use peer_core::list_names;
use peer_core::view::{
    AcmeView, BlockedNode, CertificateState, CertificateStatus, CertificateView,
    HostCertificateView, RouteConflict, RouteView,
};
use peer_model::https::CertificateId;
use peer_model::https::edge::EdgeSettings;
use peer_model::https::host::HostName;
use peer_model::spec::PlainHttp;
use peer_model::spec::{RouteAction, TlsMode};
use peer_model::time::WallTime;
use peer_operations::refusals::Refusals;
use std::collections::{BTreeMap, BTreeSet};

/// One thing that is wrong with a route.
struct Problem {
    /// The route's resulting state. It is [`RouteState::Ready`] if the route still works.
    state: RouteState,
    /// The cause and the next step.
    text: String,
}

/// Renders the results of [`peer_core::Query::routes`] and
/// [`peer_core::Query::host_certificates`]. The `dns` fields stay empty.
pub fn routes(
    views: &[RouteView],
    certificates: &BTreeMap<HostName, HostCertificateView>,
) -> Vec<HttpRoute> {
    views.iter().map(|view| route(view, certificates)).collect()
}

/// Adds what the rules have refused.
pub fn add_refusals(routes: &mut [HttpRoute], refusals: &Refusals) {
    for route in routes {
        let key = (
            route.service.clone(),
            format!("{}{}", route.host, route.path),
        );
        route.refused = refusals.get(&key).cloned().unwrap_or_default();
    }
}

/// Marks the routes that redirect to HTTPS, if their service has a redirect loop. `routes` are the
/// rendered `views`.
pub fn add_redirect_loops(routes: &mut [HttpRoute], views: &[RouteView], conditions: &[Condition]) {
    for (route, view) in routes.iter_mut().zip(views) {
        if view.route.http != PlainHttp::Redirect || view.conflict.is_some() {
            continue;
        }

        let subject = Subject::service(&view.service_name);
        let found = conditions.iter().find(|condition| {
            condition.kind == ConditionKind::RedirectLoop && condition.subject == subject
        });
        let Some(Condition { cause, fix, .. }) = found else {
            continue;
        };

        // The loop comes from a proxy that ends TLS in front of the cluster. Its requests need no
        // certificate here, so the loop replaces the other problems.
        route.state = RouteState::RedirectLoop;
        route.error = format!("{cause}: {fix}");
    }
}

fn route(view: &RouteView, certificates: &BTreeMap<HostName, HostCertificateView>) -> HttpRoute {
    let route = &view.route;

    // Another route of the host may have a certificate, which a plain route does not use.
    let status = certificates
        .get(&route.host)
        .filter(|_| route.tls != TlsMode::Off)
        .map(|certificate| &certificate.status);
    let problems = problems(view, status);

    let mut states = problems.iter().map(|problem| problem.state.clone());
    let failure = states.find(|state| *state != RouteState::Ready);
    let texts: Vec<&str> = problems.iter().map(|each| each.text.as_str()).collect();

    HttpRoute {
        host: route.host.to_string(),
        path: route.path.clone(),
        service: view.service_name.clone(),
        name: route.name.clone(),
        options: route.to_string(),
        rules: route
            .rules
            .options()
            .iter()
            .map(|(key, value)| format!("{key}={value}"))
            .collect(),
        refused: BTreeMap::new(),
        target: route.proxy().map_or(0, |proxy| proxy.target),
        redirect: match &route.action {
            RouteAction::Redirect(to) => to.to_string(),
            RouteAction::Proxy(_) => String::new(),
        },
        tls: route.tls.as_str().to_owned(),
        replicas: view.ready_backends as u64,
        state: failure.unwrap_or(RouteState::Ready),
        not_after: time(status.and_then(|status| status.not_after)),
        next_attempt: time(status.and_then(|status| status.next_attempt)),
        error: texts.join("; "),
        dns: String::new(),
    }
}

/// Returns the problems of a route in the order in which a request meets them.
fn problems(view: &RouteView, status: Option<&CertificateStatus>) -> Vec<Problem> {
    // A route with a conflict receives no requests, so nothing else matters.
    if let Some(conflict) = &view.conflict {
        return vec![conflict_problem(view, conflict)];
    }

    let mut problems = Vec::new();
    problems.extend(port_problem(&view.blocked_nodes));
    if view.route.tls != TlsMode::Off {
        problems.extend(certificate_problem(status));
    }
    problems.extend(view.maintenance.iter().map(|it| Problem {
        state: RouteState::Maintenance,
        text: format!(
            "{}: end that with `peer route maintenance off '{}'`",
            it.describe(),
            it.host
        ),
    }));
    problems.extend(view.rule_fault.iter().map(|it| Problem {
        state: RouteState::AuthUnavailable,
        text: format!("{}: {}", it.cause, it.fix),
    }));
    problems.extend(replica_problem(view));
    problems
}

fn conflict_problem(view: &RouteView, conflict: &RouteConflict) -> Problem {
    let fix = match conflict {
        RouteConflict::Address { .. } => format!(
            "remove one of the two with `peer service update --route-rm {} SERVICE`",
            view.route.address()
        ),
        RouteConflict::Port { service, .. } => {
            format!("remove that port with `peer service update {service}`")
        }
    };

    Problem {
        state: RouteState::Conflict,
        text: format!("{conflict}: {fix}"),
    }
}

fn port_problem(blocked: &[BlockedNode]) -> Option<Problem> {
    let BlockedNode { hostname, cause } = blocked.first()?;

    // A node has an entry for each port, and the nodes may have different causes.
    let hostnames: BTreeSet<String> = blocked.iter().map(|node| node.hostname.clone()).collect();
    let mut summary = format!("on {hostname}, {cause}");
    if hostnames.len() > 1 {
        summary = format!("blocked on {} ({summary})", list_names(hostnames));
    }

    Some(Problem {
        state: RouteState::PortBlocked,
        text: format!("{summary}: see `peer status`"),
    })
}

fn certificate_problem(status: Option<&CertificateStatus>) -> Option<Problem> {
    let error = status.and_then(|status| status.error.as_deref());
    let certificate_state = status.map_or(CertificateState::Missing, |status| status.state);

    let (state, summary) = match certificate_state {
        CertificateState::Valid | CertificateState::Renewing if error.is_none() => return None,
        CertificateState::Valid | CertificateState::Renewing | CertificateState::RenewalFailed => {
            (RouteState::Ready, "the certificate is not renewed yet")
        }
        CertificateState::Expired => (
            RouteState::CertificateExpired,
            "the certificate has expired",
        ),
        CertificateState::NotYetValid => (
            RouteState::NoCertificate,
            "the certificate is not valid yet",
        ),
        CertificateState::Waiting | CertificateState::Ordering => (
            RouteState::NoCertificate,
            "the certificate is not issued yet",
        ),
        CertificateState::Failed => (
            RouteState::NoCertificate,
            "the order of the certificate failed",
        ),
        CertificateState::Missing => (RouteState::NoCertificate, "the host has no certificate"),
    };

    let text = format!("{summary}: {}", error.unwrap_or("see `peer tls ls`"));
    Some(Problem { state, text })
}

fn replica_problem(view: &RouteView) -> Option<Problem> {
    // A route that only redirects needs no replica.
    let target = view.route.proxy()?.target;
    let service = &view.service_name;

    if let Some(previous) = view.previous_target {
        let text = format!(
            "no task accepts connections on port {target}, so the requests still go to port \
             {previous}: see `peer service ps {service}`"
        );
        return Some(Problem {
            state: RouteState::Ready,
            text,
        });
    }
    if view.ready_backends > 0 {
        return None;
    }

    let text = if view.closed_tasks > 0 {
        format!(
            "no task accepts connections on port {target}: check `peer service logs {service}`, \
             or change the route's target"
        )
    } else {
        format!("no task is ready: see `peer service ps {service}`")
    };

    Some(Problem {
        state: RouteState::NoReplicas,
        text,
    })
}

/// Renders the result of [`peer_core::Query::certificates`].
pub fn certificates(views: &[CertificateView]) -> Vec<TlsCertificate> {
    views.iter().map(certificate).collect()
}

fn certificate(view: &CertificateView) -> TlsCertificate {
    let status = &view.status;
    let source = match view.id {
        CertificateId::Added(_) => "added",
        CertificateId::Issued(_) => "acme",
    };

    TlsCertificate {
        name: view.id.name().to_owned(),
        hosts: view.hosts.iter().map(HostName::to_string).collect(),
        source: source.to_owned(),
        state: status.state.as_str().to_owned(),
        serial: status.serial.clone().unwrap_or_default(),
        not_after: time(status.not_after),
        next_attempt: time(status.next_attempt),
        error: status.error.clone().unwrap_or_default(),
    }
}

pub(crate) fn settings(acme: AcmeView, edge: &EdgeSettings) -> TlsSettings {
    let trusted_proxies = edge.trusted_proxies.iter().map(ToString::to_string);

    TlsSettings {
        acme_email: acme.email.unwrap_or_default(),
        acme_directory: acme.directory,
        acme_account: acme.account_url.unwrap_or_default(),
        has_acme_ca: acme.ca_pem.is_some(),
        acme_eab_key_id: acme.eab_key_id.unwrap_or_default(),
        acme_dns_hook: acme.dns_hook.unwrap_or_default(),
        http_port: edge.http_port,
        https_port: edge.https_port,
        trusted_proxies: trusted_proxies.collect(),
        accept_proxy_protocol: edge.accept_proxy_protocol,
        access_log: edge.access_log,
    }
}

fn time(time: Option<WallTime>) -> Option<String> {
    time.map(WallTime::rfc3339)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::tests::views;
    use peer_model::spec::Route;

    /// Returns a route of app.example.com with one ready task.
    fn view(options: &str) -> RouteView {
        RouteView {
            service_id: views::service("web", 1).service.public_id(),
            service_name: "web".to_owned(),
            route: Route::parse(&format!("host=app.example.com,{options}")).unwrap(),
            ready_backends: 1,
            closed_tasks: 0,
            previous_target: None,
            conflict: None,
            blocked_nodes: Vec::new().into(),
            rule_fault: None,
            maintenance: None,
        }
    }

    fn render(view: &RouteView, state: CertificateState, error: Option<&str>) -> HttpRoute {
        let certificate = HostCertificateView {
            mode: TlsMode::Auto,
            certificate: None,
            status: CertificateStatus {
                state,
                serial: None,
                not_after: Some(views::NOW),
                next_attempt: None,
                error: error.map(str::to_owned),
            },
        };
        route(view, &[(view.route.host.clone(), certificate)].into())
    }

    #[test]
    fn route_with_tls_is_ready_only_with_valid_certificate() {
        use CertificateState::*;
        let view = view("target=80");

        for (state, expected) in [
            (Valid, "ready"),
            (Renewing, "ready"),
            (RenewalFailed, "ready"),
            (Expired, "certificate-expired"),
            (NotYetValid, "no-certificate"),
            (Waiting, "no-certificate"),
            (Ordering, "no-certificate"),
            (Failed, "no-certificate"),
            (Missing, "no-certificate"),
        ] {
            let route = render(&view, state, Some("the CA refused"));
            assert_eq!(route.state.as_str(), expected, "{state:?}");
            assert!(route.error.ends_with("the CA refused"), "{state:?}");
        }

        assert_eq!(render(&view, Valid, None).error, "");
        let unknown = route(&view, &BTreeMap::new());
        assert_eq!(unknown.state, RouteState::NoCertificate);
    }

    #[test]
    fn plain_redirect_needs_no_certificate_and_no_replica() {
        let mut view = view("redirect=example.com,tls=off");
        view.ready_backends = 0;

        let route = render(&view, CertificateState::Expired, None);

        assert_eq!(route.state, RouteState::Ready);
        assert_eq!(route.redirect, "example.com");
        assert_eq!(route.not_after, None);
    }

    #[test]
    fn route_with_several_problems_has_state_of_most_basic_one() {
        let mut view = view("target=80");
        view.ready_backends = 0;
        view.closed_tasks = 1;

        let route = render(&view, CertificateState::RenewalFailed, Some("timeout"));
        assert_eq!(route.state, RouteState::NoReplicas);
        assert!(route.error.contains("timeout"));
        assert!(route.error.contains("accepts connections on port 80"));

        let blocked = BlockedNode {
            hostname: "node2".to_owned(),
            cause: "port 80 is in use".to_owned(),
        };
        view.blocked_nodes = vec![blocked].into();
        let route = render(&view, CertificateState::Missing, None);
        assert_eq!(route.state, RouteState::PortBlocked);
        assert!(route.error.starts_with("on node2, port 80 is in use"));

        view.conflict = Some(RouteConflict::Address {
            service: "old".to_owned(),
        });
        let route = render(&view, CertificateState::Missing, None);
        assert_eq!(route.state, RouteState::Conflict);
    }

    #[test]
    fn route_on_its_previous_target_is_ready_and_names_both_ports() {
        let mut view = view("target=81,tls=off");
        view.closed_tasks = 1;
        view.previous_target = Some(80);

        let route = render(&view, CertificateState::Missing, None);

        assert_eq!(route.state, RouteState::Ready);
        assert!(route.error.contains("port 81"), "{}", route.error);
        assert!(route.error.contains("go to port 80"), "{}", route.error);
    }

    #[test]
    fn blocked_port_names_each_node_once() {
        let blocked = ["node3", "node3", "node2"].map(|hostname| BlockedNode {
            hostname: hostname.to_owned(),
            cause: "port 80 is in use".to_owned(),
        });

        assert_eq!(
            port_problem(&blocked).unwrap().text,
            "blocked on node2, node3 (on node3, port 80 is in use): see `peer status`"
        );
    }
}
