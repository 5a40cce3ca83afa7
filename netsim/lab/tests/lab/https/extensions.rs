//! The optional parts of ACME that some CAs use.

use super::pebble::{DOWNLOAD_DELAY, EAB_KEY, EAB_KEY_ID, Extension};
use super::site::{HOST, Setup, Site, with_site};
use peer_model::time::WallTime;
use serde_json::json;
use std::fs;
use std::time::{Duration, SystemTime};

/// Runs a test at a CA with an extension, from the moment at which the host gets its route.
fn with_route(extension: Extension, test: impl FnOnce(&Site)) {
    let setup = Setup {
        extension: Some(extension),
        ..Setup::default()
    };

    with_site(setup, |site| {
        let _dns = site.route_to_greeters();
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

#[test]
fn renewal_follows_window_and_names_old_certificate() {
    with_route(Extension::RenewalInfo, |site| {
        // The leader obeys `Retry-After`, so the window is set before it has the certificate.
        // Without the window, the renewal would be due in 60 days.
        site.cluster
            .wait_until(1, "the CA has issued", || !site.pebble.serials().is_empty());
        let first = site.pebble.serials()[0];
        let start = now() + DOWNLOAD_DELAY + Duration::from_secs(15);
        let end = start + Duration::from_secs(5);
        site.pebble.set_window(site.lab, first, start, end);

        // A slow machine can only delay the order.
        site.cluster.wait_until(1, "the CA has a second order", || {
            site.pebble.order_count() > 1
        });
        assert!(now() >= start, "renewed before the window");

        site.wait_served(HOST);
        site.cluster
            .wait_until(1, "the renewal is served", || site.serial(1, HOST) != first);
        assert_eq!(site.pebble.serials(), [first, site.serial(1, HOST)]);

        // Pebble cannot find the order of one serial number in 256, which needs a leading zero byte
        // in DER. The leader then orders without `replaces`.
        let is_unknown_to_pebble = first.leading_zeros().is_multiple_of(8);
        let log = site.pebble.process.log();
        assert!(log.contains("is a replacement of") || is_unknown_to_pebble);
    });
}

fn now() -> WallTime {
    let elapsed = SystemTime::UNIX_EPOCH.elapsed().unwrap();
    WallTime(0) + elapsed
}
