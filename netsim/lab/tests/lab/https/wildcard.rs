//! Certificates through a DNS hook, and a worker without their keys.

use super::pebble::DNS_PORT;
use super::programs::{Background, try_run};
use super::site::{HOST, NODES, Setup, Site, WORKER, with_site};
use netsim_lab::{Lab, address, host_address};
use std::fs::{self, Permissions};
use std::os::unix::fs::PermissionsExt;
use std::path::PathBuf;

/// A host in the hook's zone. It has no address, so the CA cannot reach its port 80.
const INTERNAL_HOST: &str = "wiki.internal.example.com";
/// A host that points to node 2, in a zone that the hook cannot change.
const CUSTOMER_HOST: &str = "shop.customer.test";

#[test]
fn wildcard_is_issued_through_hook_and_worker_gets_no_key() {
    with_site(Setup::default(), |site| {
        let _knot = start_knot(site.lab);
        let hook = write_hook(site.lab);
        site.peer(&format!("tls settings --acme-dns-hook {}", hook.display()));
        site.create_greeters();
        let own_keys = count_private_keys(site.lab, WORKER);

        site.peer("service update -q --route-add host=*.example.com,target=5000,http=allow web");
        for host in [HOST, "shop.example.com"] {
            site.wait_served(host);
            for node in NODES {
                assert_eq!(site.pebble.serials(), [site.serial(node, host)]);
            }
        }
        assert_eq!(site.pebble.order_count(), 1);

        // Only one kind of challenge can succeed for each host, and neither needs a second order.
        for host in [INTERNAL_HOST, CUSTOMER_HOST] {
            site.add_route(host);
            site.wait_served(host);
        }
        assert_eq!(site.pebble.order_count(), 3);
        assert_eq!(site.peer("tls ls --format {{.Error}}").trim(), "");

        for name in ["example.com", INTERNAL_HOST] {
            let query = format!("TXT _acme-challenge.{name}");
            site.cluster.wait_until(1, "the hook has cleaned up", || {
                lookup(site.lab, &query).is_some_and(|txt| txt.is_empty())
            });
        }

        assert_worker_needs_full_node_for_tls(site);
        assert_eq!(count_private_keys(site.lab, WORKER), own_keys);
    });
}

/// Shows that the worker has no key in memory either: alone, it serves only plain HTTP.
fn assert_worker_needs_full_node_for_tls(site: &Site) {
    site.lab.power_off(1).unwrap();
    site.lab.power_off(2).unwrap();

    let plain = format!("--fail http://{HOST}/");
    site.cluster
        .wait_until(WORKER, "the worker serves HTTP", || {
            site.curl(WORKER, HOST, &plain).status.success()
        });

    // Without `--fail`, any response counts, so only the handshake can fail.
    let output = site.curl(WORKER, HOST, &format!("https://{HOST}/"));
    assert!(!output.status.success(), "{output:?}");
}

/// Counts the private keys in a node's data directory and log. The agent handles them as PEM.
fn count_private_keys(lab: &Lab, node: usize) -> usize {
    let line = format!(
        "grep -rao 'BEGIN [A-Z ]*PRIVATE KEY' {} {}",
        lab.agent_data_dir(node).display(),
        lab.log_file(node).display()
    );
    let output = try_run(lab, &line);

    // Status 1 means that there is no match.
    assert!(matches!(output.status.code(), Some(0 | 1)), "{output:?}");
    String::from_utf8_lossy(&output.stdout).lines().count()
}

/// Starts Knot DNS with the zone `example.com`, which the lab's machines may update, and with the
/// zone of [`CUSTOMER_HOST`].
fn start_knot(lab: &Lab) -> Background {
    let host = host_address();
    let dir = lab.config.dir.join("knot");
    fs::create_dir(&dir).unwrap();

    let zone = format!("@ 1 SOA ns admin 1 60 60 60 1\n@ 1 NS ns\nns 1 A {host}\n");
    let customer_zone = format!("{zone}shop 1 A {}\n", address(2));
    fs::write(dir.join("zone"), zone).unwrap();
    fs::write(dir.join("customer-zone"), customer_zone).unwrap();

    let config_file = dir.join("knot.conf");
    let dir = dir.display();
    let config = format!(
        "server:\n  listen: {host}@{DNS_PORT}\n  rundir: {dir}\n\
         log:\n  - target: stderr\n    any: info\n\
         database:\n  storage: {dir}\n\
         acl:\n  - id: lab\n    address: {host}/24\n    action: update\n\
         zone:\n  - domain: example.com\n    file: {dir}/zone\n    acl: lab\n  \
         - domain: customer.test\n    file: {dir}/customer-zone\n"
    );
    fs::write(&config_file, config).unwrap();

    // `scripts/test` unpacks the program, because its installation would start a daemon.
    let knotd = std::env::var("PEER_TEST_KNOTD").unwrap_or_else(|_| "knotd".to_owned());
    let line = format!("'{knotd}' -c {}", config_file.display());
    let knot = Background::start(lab, "knot", &line);

    knot.wait_until("Knot serves the zones", || {
        ["SOA example.com", "SOA customer.test"]
            .into_iter()
            .all(|query| lookup(lab, query).is_some_and(|records| !records.is_empty()))
    });
    knot
}

/// Returns the records for a type and a name, or `None` if Knot does not respond.
fn lookup(lab: &Lab, query: &str) -> Option<String> {
    let line = format!("kdig @{} -p {DNS_PORT} +short {query}", host_address());
    let output = try_run(lab, &line);
    if !output.status.success() {
        return None;
    }

    Some(String::from_utf8_lossy(&output.stdout).trim().to_owned())
}

/// Writes the DNS hook and returns its path. All agents share the host's file system.
fn write_hook(lab: &Lab) -> PathBuf {
    let host = host_address();
    let script = format!(
        r#"#!/bin/sh
case $2 in
    *.example.com.) ;;
    *) exit 1 ;;
esac
case $1 in
    present) update="add ${{2%.}}. 1 TXT" ;;
    cleanup) update="del ${{2%.}}. TXT" ;;
    *) exit 2 ;;
esac
exec knsupdate <<END
server {host} {DNS_PORT}
zone example.com.
$update "$3"
send
END
"#
    );

    let path = lab.config.dir.join("dns-hook");
    fs::write(&path, script).unwrap();
    fs::set_permissions(&path, Permissions::from_mode(0o755)).unwrap();
    path
}
