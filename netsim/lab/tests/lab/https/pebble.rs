//! Pebble, the test CA of Let's Encrypt, and a DNS server for it. Both run on the host.
//!
//! Pebble validates every challenge. It also rejects some valid nonces, as it does by default.

use super::programs::{Background, run, try_run};
use netsim_lab::self_signed::SelfSigned;
use netsim_lab::{Lab, address, host_address};
use peer_model::time::WallTime;
use serde_json::{Value, json};
use std::fs;
use std::path::PathBuf;
use std::time::Duration;

/// The port of the host on which Pebble expects a DNS server.
pub const DNS_PORT: u16 = 8_053;
const DNS_MANAGEMENT_PORT: u16 = 8_055;
const ACME_PORT: u16 = 14_000;
const MANAGEMENT_PORT: u16 = 15_000;

/// The id of the only external account binding (EAB) that the CA accepts.
pub const EAB_KEY_ID: &str = "lab";
/// Its key in base64url.
pub const EAB_KEY: &str = "AAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAA";

/// The `Retry-After` with which a CA with ARI responds to a finalization.
pub const DOWNLOAD_DELAY: Duration = Duration::from_secs(20);

/// The optional part of ACME that a CA uses.
#[derive(Clone, Copy)]
pub enum Extension {
    /// A new account needs an external account binding.
    Binding,
    /// The CA suggests renewal windows (ARI). This needs a newer Pebble than that of Debian 12.
    RenewalInfo,
}

/// A running CA.
pub struct Pebble {
    pub process: Background,
    /// The URL of the ACME directory.
    pub directory: String,
    /// The certificate of the ACME server itself.
    pub server_certificate: PathBuf,
    /// The root of the certificates that it issues.
    pub root: PathBuf,
}

impl Pebble {
    /// Starts a CA whose certificates have this lifetime, and waits until it responds.
    pub fn start(lab: &Lab, lifetime: Duration, extension: Option<Extension>) -> Self {
        let host = host_address();
        let dir = lab.config.dir.join("pebble");
        fs::create_dir(&dir).unwrap();
        let identity = SelfSigned::create(&dir, &format!("IP:{host}")).unwrap();

        let mut settings = json!({
            "listenAddress": format!("{host}:{ACME_PORT}"),
            "managementListenAddress": format!("{host}:{MANAGEMENT_PORT}"),
            "certificate": identity.certificate,
            "privateKey": identity.key,
            "httpPort": 80,
            "tlsPort": 443,
            "certificateValidityPeriod": lifetime.as_secs(),
            // Nothing listens there, but testssl reports a certificate without such a URL.
            "ocspResponderURL": format!("http://{host}:1"),
        });

        let mut program = "pebble".to_owned();
        match extension {
            None => {}
            Some(Extension::Binding) => {
                settings["externalAccountBindingRequired"] = json!(true);
                settings["externalAccountMACKeys"][EAB_KEY_ID] = json!(EAB_KEY);
            }
            Some(Extension::RenewalInfo) => {
                program = std::env::var("PEER_TEST_NEWER_PEBBLE")
                    .expect("run this test with scripts/test, which downloads a newer Pebble");
                settings["profiles"] = json!({"default": {"validityPeriod": lifetime.as_secs()}});
                settings["retryAfter"] = json!({"order": DOWNLOAD_DELAY.as_secs()});
            }
        }

        let config = json!({"pebble": settings});
        let config_file = dir.join("config.json");
        fs::write(&config_file, config.to_string()).unwrap();

        // Without the reuse of authorizations, every order has to pass a challenge.
        let line = format!(
            "env PEBBLE_VA_NOSLEEP=1 PEBBLE_VA_ALWAYS_VALID=0 PEBBLE_AUTHZREUSE=0 \
             '{program}' -config {} -dnsserver {host}:{DNS_PORT}",
            config_file.display()
        );
        let process = Background::start(lab, "pebble", &line);

        let root = dir.join("root.pem");
        let directory = format!("https://{host}:{ACME_PORT}/dir");
        let download = format!(
            "curl -sf --fail-early -m 5 --cacert {} {directory} -o /dev/null \
             https://{host}:{MANAGEMENT_PORT}/roots/0 -o {}",
            identity.certificate.display(),
            root.display()
        );
        process.wait_until("Pebble responds", || {
            try_run(lab, &download).status.success()
        });

        Self {
            process,
            directory,
            server_certificate: identity.certificate,
            root,
        }
    }

    /// Sets the renewal window of a certificate. It needs [`Extension::RenewalInfo`].
    pub fn set_window(&self, lab: &Lab, serial: u128, start: WallTime, end: WallTime) {
        let curl = format!(
            "curl -sSf -m 5 --cacert {}",
            self.server_certificate.display()
        );
        let url = format!("https://{}:{MANAGEMENT_PORT}", host_address());

        let status = run(
            lab,
            &format!("{curl} {url}/cert-status-by-serial/{serial:x}"),
        );
        let status: Value = serde_json::from_str(&status).unwrap();

        let window = json!({"start": start.rfc3339(), "end": end.rfc3339()});
        let body = json!({
            "Certificate": status["Certificate"],
            "ARIResponse": json!({"suggestedWindow": window}).to_string(),
        });
        run(lab, &format!("{curl} -d '{body}' {url}/set-renewal-info/"));
    }

    /// Returns the number of orders that the CA has received.
    pub fn order_count(&self) -> usize {
        self.process.log().matches("Added order ").count()
    }

    /// Returns the serial numbers of the issued certificates, oldest first.
    pub fn serials(&self) -> Vec<u128> {
        self.process
            .log()
            .split("Issued certificate serial ")
            .skip(1)
            .map(|rest| parse_serial(rest.split(' ').next().unwrap()))
            .collect()
    }
}

/// Parses a serial number in hexadecimal. Programs differ in case and in leading zeros.
pub fn parse_serial(text: &str) -> u128 {
    u128::from_str_radix(text.trim(), 16).unwrap()
}

/// A DNS server that resolves all names to one address. At first, it resolves none.
pub struct MockDns<'a> {
    lab: &'a Lab,
    _process: Background,
}

impl<'a> MockDns<'a> {
    /// Starts the server and waits until it responds.
    pub fn start(lab: &'a Lab) -> Self {
        let host = host_address();
        let management = format!("{host}:{DNS_MANAGEMENT_PORT}");

        // The empty addresses turn off the program's own responses to challenges.
        let line = format!(
            "pebble-challtestsrv -dns01 {host}:{DNS_PORT} -management {management} \
             -http01 '' -https01 '' -tlsalpn01 '' -defaultIPv4 '' -defaultIPv6 ''"
        );
        let process = Background::start(lab, "dns", &line);

        let ping = format!("curl -s -m 5 http://{management}/");
        process.wait_until("the DNS server responds", || {
            try_run(lab, &ping).status.success()
        });
        Self {
            lab,
            _process: process,
        }
    }

    /// Makes all names resolve to a node.
    pub fn point_at(&self, node: usize) {
        let body = json!({"ip": address(node)});
        let url = format!("http://{}:{DNS_MANAGEMENT_PORT}", host_address());
        run(
            self.lab,
            &format!("curl -sSf -m 5 -d '{body}' {url}/set-default-ipv4"),
        );
    }
}
