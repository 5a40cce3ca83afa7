//! The optional parts of ACME that some CAs use.

use super::pebble::{EAB_KEY, EAB_KEY_ID, Extension, MockDns};
use super::site::{HOST, Setup, Site, with_site};
use serde_json::json;
use std::fs;

/// Runs a test at a CA with an extension, from the moment at which the host gets its route.
fn with_route(extension: Extension, test: impl FnOnce(&Site)) {
    let setup = Setup {
        extension: Some(extension),
        ..Setup::default()
    };

    with_site(setup, |site| {
        let dns = MockDns::start(site.lab);
        dns.point_at(2);
        site.create_greeters();
        site.add_route(HOST);
        test(site);
    });
}

#[test]
fn account_needs_correct_external_binding() {
    with_route(Extension::Binding, |site| {
        wait_for_failure(site, "(externalAccountRequired): run `peer tls settings");

        set_binding(site, &EAB_KEY.replace('A', "Q"));
        wait_for_failure(site, "the EAB key may be wrong");
        assert_eq!(site.pebble.order_count(), 0);

        set_binding(site, EAB_KEY);
        site.wait_served(HOST);
        assert_eq!(site.peer("tls ls --format {{.State}}").trim(), "valid");
    });
}

fn set_binding(site: &Site, key: &str) {
    let file = site.lab.config.dir.join("eab.json");
    let binding = json!({"KeyID": EAB_KEY_ID, "HMACKey": key});
    fs::write(&file, binding.to_string()).unwrap();

    site.peer(&format!("tls settings --acme-eab-file {}", file.display()));
}

/// Waits until `peer tls ls` shows a failure whose error contains `text`.
fn wait_for_failure(site: &Site, text: &str) {
    let description = format!("`peer tls ls` shows the error: {text}");
    site.cluster.wait_until(1, &description, || {
        let row = site.peer("tls ls --format {{.State}}:{{.Error}}");
        row.starts_with("failed:") && row.contains(text)
    });
}
