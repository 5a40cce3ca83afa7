use super::*;

fn route(request_line: &str) -> Route {
    let (method, path) = request_line.split_once(' ').unwrap();
    find(method, &path.split('/').collect::<Vec<_>>())
}

#[test]
fn routes_that_work_without_quorum_have_no_barrier() {
    for line in [
        "GET _ping",
        "GET version",
        "GET info",
        "GET events",
        "GET services/web/logs",
        "GET peer/status",
        "GET peer/doctor",
        "GET containers/json",
        "POST containers/web/exec",
        "POST networks/front/connect",
        "POST peer/backup",
        "POST peer/recover",
        "POST swarm/leave",
        "DELETE containers/web",
        "DELETE peer/queue/abc",
    ] {
        let consistency = route(line).consistency;
        assert!(matches!(consistency, Consistency::Local), "{line}");
    }
}

#[test]
fn row_open_to_all_clients_changes_nothing() {
    for row in ROWS {
        if !matches!(
            row.route.permission,
            Permission::Read(_) | Permission::Watch(_)
        ) {
            continue;
        }

        let is_read = matches!(
            row.route.consistency,
            Consistency::Local | Consistency::Read
        );
        assert!(is_read, "{}", row.pattern);
        for method in ["POST", "PUT", "PATCH", "DELETE"] {
            assert!(!(row.has_method)(method), "{method} {}", row.pattern);
        }
    }
}

#[test]
fn row_is_the_first_match_for_its_example_path() {
    for (index, row) in ROWS.iter().enumerate() {
        // An example has `x` in place of a constant.
        if row.pattern.contains("INGRESS_NETWORK") {
            continue;
        }

        let path = row.example_path();
        let segments: Vec<&str> = path.split('/').skip(1).collect();
        let is_first_match = |method: &str, segments: &[&str]| {
            let is_match = |other: &Row| (other.has_method)(method) && (other.has_path)(segments);
            ROWS.iter().position(is_match) == Some(index)
        };

        // A row for all remaining paths may need a longer one.
        let longer = [&segments[..], &["x"]].concat();
        let is_reachable = ["GET", "POST", "PUT", "DELETE"]
            .iter()
            .any(|method| is_first_match(method, &segments) || is_first_match(method, &longer));
        assert!(is_reachable, "{}", row.pattern);
    }
}

#[test]
fn unlisted_request_under_agent_path_reaches_no_handler() {
    for line in [
        "GET peer/nothing",
        "HEAD services",
        "PATCH nodes/a",
        "POST info",
    ] {
        let route = route(line);

        assert!(matches!(route.handler, Handler::NotFound), "{line}");
        assert_eq!(route.permission, Permission::Admin, "{line}");
        assert_eq!(route.standby, Standby::Refuse, "{line}");
        assert!(!route.scope.is_open_on_worker(), "{line}");
    }
}

#[test]
fn unlisted_request_for_engine_is_closed_to_readers_and_relays() {
    for line in [
        "GET containers/a/export",
        "HEAD containers/json",
        "POST build",
    ] {
        let route = route(line);

        assert!(matches!(route.handler, Handler::Engine(_)), "{line}");
        assert_eq!(route.permission, Permission::Admin, "{line}");
        assert!(!route.scope.is_relayable(), "{line}");
    }
}

#[test]
fn path_closed_to_remote_clients_is_closed_with_every_method() {
    let proof = route("GET peer/identity/proof");
    assert_eq!(proof.permission, Permission::AdminOnSocket);

    assert!(!route("GET peer/stop").scope.is_relayable());
}
