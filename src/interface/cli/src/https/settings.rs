//! `peer tls settings`.

use super::{SETTINGS_PATH, error_with_flag, print_warnings, read_file};
use crate::client::{Client, parse_response};
use crate::console::Console;
use crate::error::CliError;
use crate::networks::Switch;
use crate::template;
use clap::Args;
use peer_api_types::{TlsSettings, TlsSettingsUpdate, TlsWriteResponse};
use peer_model::https::AcmeSettingsChange;
use peer_model::limits::{MAX_ACME_CA_BYTES, MAX_ACME_TEXT_BYTES};
use serde::Deserialize;

/// The fields that the agent's errors and warnings can name, and their flags.
const FLAGS: [(&str, &str); 4] = [
    ("AcmeCa", "--acme-ca-file"),
    ("AcmeEabHmacKey", "--acme-eab-file"),
    ("AcmeEabKeyId", "--acme-eab-file"),
    ("TrustedProxies", "--trusted-proxies"),
];

/// Fits both values of an [`EabFile`], and other fields that a CA may add.
const MAX_EAB_FILE_BYTES: usize = 8 * MAX_ACME_TEXT_BYTES;

const EXAMPLES: &str = "\
Examples:
  peer tls settings                               show the settings
  peer tls settings --acme-email ops@example.com  get certificates from Let's Encrypt
  peer tls settings --acme-directory https://ca.example.com/directory --acme-ca-file root.pem
  peer tls settings --acme-dns-hook /usr/local/bin/dns-hook
  peer tls settings --trusted-proxies 10.0.0.0/24 --accept-proxy-protocol on
  peer tls settings --trusted-proxies ''          trust no proxy";

/// Show or change the settings of ACME and of the HTTP and HTTPS ports
///
/// The settings apply to every node. An empty value restores the default of an --acme flag and of
/// --trusted-proxies.
#[derive(Debug, Args)]
#[command(after_help = EXAMPLES)]
pub struct SettingsArgs {
    /// Contact address for the CA. Setting it accepts the CA's terms of service, and lets the
    /// cluster order certificates
    #[arg(long, value_name = "EMAIL")]
    acme_email: Option<String>,
    /// ACME directory of the CA (a new cluster has Let's Encrypt)
    #[arg(long, value_name = "URL")]
    acme_directory: Option<String>,
    /// PEM file with further root certificates for the connection to the CA
    #[arg(long, value_name = "FILE")]
    acme_ca_file: Option<String>,
    /// JSON file with the CA's external account binding: {"KeyID": "...", "HMACKey": "..."}
    #[arg(long, value_name = "FILE")]
    acme_eab_file: Option<String>,
    /// Program on every full node that publishes the DNS records of the ACME challenges. It is
    /// run as: PATH present|cleanup FQDN VALUE
    #[arg(long, value_name = "PATH")]
    acme_dns_hook: Option<String>,
    /// Port on which the nodes serve routes over HTTP (a new cluster has 80)
    #[arg(long, value_name = "PORT")]
    http_port: Option<u16>,
    /// Port on which the nodes serve routes over HTTPS (a new cluster has 443)
    #[arg(long, value_name = "PORT")]
    https_port: Option<u16>,
    /// Proxies whose forwarding headers are kept, separated by commas. Replaces the whole list
    #[arg(long, value_name = "CIDR", value_delimiter = ',')]
    trusted_proxies: Option<Vec<String>>,
    /// Require the PROXY protocol from the trusted proxies
    #[arg(long, value_name = "on|off", hide_possible_values = true)]
    accept_proxy_protocol: Option<Switch>,
    /// Log every request of a route on the node that receives it
    #[arg(long, value_name = "on|off", hide_possible_values = true)]
    access_log: Option<Switch>,
    /// Format the output: json, or a Go template such as '{{.AcmeAccount}}'
    #[arg(long, value_name = "FORMAT")]
    format: Option<String>,
}

/// The content of `--acme-eab-file`. The default removes the binding.
#[derive(Default, Deserialize)]
struct EabFile {
    #[serde(rename = "KeyID")]
    key_id: String,
    #[serde(rename = "HMACKey")]
    hmac_key: String,
}

impl EabFile {
    fn read(path: &str) -> Result<Self, CliError> {
        if path.is_empty() {
            return Ok(Self::default());
        }

        // The parser's error is dropped, because it can quote the key.
        let text = read_file("--acme-eab-file", path, MAX_EAB_FILE_BYTES)?;
        match serde_json::from_str::<Self>(&text) {
            Ok(file) if !file.key_id.is_empty() && !file.hmac_key.is_empty() => Ok(file),
            _ => Err(CliError::new(format!(
                r#"--acme-eab-file {path}: expected JSON: {{"KeyID": "...", "HMACKey": "..."}}"#
            ))),
        }
    }
}

impl SettingsArgs {
    /// Reads the files, and returns the change that the flags describe.
    fn to_request(&self) -> Result<TlsSettingsUpdate, CliError> {
        // Without the flag, the setting stays. An empty value removes it.
        let acme_ca = match self.acme_ca_file.as_deref() {
            None => None,
            Some("") => Some(String::new()),
            Some(path) => Some(read_ca_file(path)?),
        };
        let eab = self
            .acme_eab_file
            .as_deref()
            .map(EabFile::read)
            .transpose()?;

        let mut trusted_proxies = self.trusted_proxies.clone();
        if let Some(proxies) = &mut trusted_proxies {
            proxies.retain(|proxy| !proxy.is_empty());
        }

        Ok(TlsSettingsUpdate {
            acme_email: self.acme_email.clone(),
            acme_directory: self.acme_directory.clone(),
            acme_ca,
            acme_eab_key_id: eab.as_ref().map(|eab| eab.key_id.clone()),
            acme_eab_hmac_key: eab.map(|eab| eab.hmac_key),
            acme_dns_hook: self.acme_dns_hook.clone(),
            http_port: self.http_port,
            https_port: self.https_port,
            trusted_proxies,
            accept_proxy_protocol: self
                .accept_proxy_protocol
                .map(|switch| switch == Switch::On),
            access_log: self.access_log.map(|switch| switch == Switch::On),
        })
    }
}

/// Reads `--acme-ca-file`. The agent checks its content too, but cannot name the file.
fn read_ca_file(path: &str) -> Result<String, CliError> {
    let pem = read_file("--acme-ca-file", path, MAX_ACME_CA_BYTES)?;

    let change = AcmeSettingsChange {
        ca_pem: Some(pem.clone()),
        ..Default::default()
    };
    // Applying the change validates it. The resulting settings are not needed.
    match change.apply_to(Default::default()) {
        Ok(_) => Ok(pem),
        Err(error) => Err(CliError::new(format!("--acme-ca-file {path}: {error}"))),
    }
}

/// Runs `peer tls settings`: applies the flags, if there are any, and prints the settings.
pub async fn settings(
    args: &SettingsArgs,
    client: &Client,
    console: &mut Console,
) -> Result<(), CliError> {
    let change = args.to_request()?;
    if change != TlsSettingsUpdate::default() {
        let response: TlsWriteResponse = client
            .post(SETTINGS_PATH, &change)
            .await
            .map_err(|error| error_with_flag(error, &FLAGS))?;
        print_warnings(&response, &FLAGS, console);
    }

    let text = client.get_text(SETTINGS_PATH).await?;
    let settings: TlsSettings = parse_response(&text)?;

    let changes_account = args.acme_email.is_some() || args.acme_directory.is_some();
    if changes_account && !settings.acme_email.is_empty() {
        console.note(&format!(
            "By setting an email address, you accept the terms of service of the CA at {}",
            settings.acme_directory
        ));
    }

    match args.format.as_deref() {
        None | Some("") => console.print(&format_settings(&settings)),
        Some("json") => console.line(text.trim()),
        Some(format) => console.line(&template::render(format, &serde_json::json!(settings))?),
    }
}

fn format_settings(settings: &TlsSettings) -> String {
    let email = match settings.acme_email.as_str() {
        "" => "none (no certificates are ordered; set it with --acme-email)",
        email => email,
    };
    let ca_file = if settings.has_acme_ca { "set" } else { "" };

    let lines = [
        ("ACME email:", email.to_owned()),
        ("ACME directory:", settings.acme_directory.clone()),
        ("ACME account:", settings.acme_account.clone()),
        ("ACME CA file:", ca_file.to_owned()),
        ("ACME EAB key id:", settings.acme_eab_key_id.clone()),
        ("ACME DNS hook:", settings.acme_dns_hook.clone()),
        ("HTTP port:", settings.http_port.to_string()),
        ("HTTPS port:", settings.https_port.to_string()),
        ("Trusted proxies:", settings.trusted_proxies.join(", ")),
        ("PROXY protocol:", on_or_off(settings.accept_proxy_protocol)),
        ("Access log:", on_or_off(settings.access_log)),
    ];

    let mut text = String::new();
    for (label, value) in &lines {
        let value = if value.is_empty() {
            "none"
        } else {
            value.as_str()
        };
        text.push_str(&format!("{label:<18}{value}\n"));
    }
    text
}

fn on_or_off(is_on: bool) -> String {
    let word = if is_on { "on" } else { "off" };
    word.to_owned()
}
