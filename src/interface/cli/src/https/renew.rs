//! `peer tls renew`: requests a new certificate for a host, and waits for the result.
//!
//! The cluster orders a certificate from an ACME CA, and repeats a failed *attempt* later. The wait
//! succeeds when the serial number changes, and fails if the next attempt is in the future.

use super::{CERTIFICATES_PATH, is_ordered, print_warnings, whole_seconds};
use crate::client::{ApiResult, Client, with_query};
use crate::client::{POLL_INTERVAL, UNREACHABLE_TIMEOUT};
use crate::console::Console;
use crate::error::CliError;
use crate::progress::{ProgressDisplay, WaitOptions};
use clap::Args;
use peer_api_types::{TlsCertificate, TlsWriteResponse};
use peer_model::https::host::HostName;
use peer_model::units::Nanos;
use std::time::{Duration, Instant};

/// How long the time of the next attempt must stay the same to count as a time in the future.
///
/// While an order is due, the agent reports its current time there, together with the error of the
/// previous attempt. This rule distinguishes that from a new failure without comparing two clocks.
const POSTPONED_AFTER: Duration = Duration::from_secs(3);
const FOLLOW_HINT: &str = "the order continues in the cluster; follow it with: peer tls ls";

const EXAMPLES: &str = "\
Examples:
  peer tls renew app.example.com
  peer tls renew --timeout 5m '*.example.com'";

/// Order a new certificate for a host now, and wait until it is issued
///
/// The cluster renews certificates by itself. Use this command to retry at once after you have
/// fixed the cause of a failure. It exits with 1 if the attempt fails, or if the CA's rate limits
/// postpone it.
#[derive(Debug, Args)]
#[command(after_help = EXAMPLES)]
pub struct RenewArgs {
    /// Host of a route
    #[arg(value_name = "HOST")]
    host: HostName,
    /// Exit immediately instead of waiting for the certificate
    #[arg(short, long)]
    detach: bool,
    /// Suppress progress output
    #[arg(short, long)]
    quiet: bool,
    /// Fail after waiting this long, such as 5m; the order continues in the cluster
    #[arg(long, value_name = "DURATION")]
    timeout: Option<Nanos>,
}

/// Runs `peer tls renew`.
pub async fn renew(
    args: &RenewArgs,
    client: &Client,
    console: &mut Console,
) -> Result<(), CliError> {
    let host = args.host.as_str();
    let options = WaitOptions::new(args.quiet, args.timeout);

    let old = fetch_certificate(host, client).await?;
    let mut renewal = Renewal {
        host,
        old_serial: old.map(|old| old.serial).unwrap_or_default(),
        // `since` is set in a request id that comes from an earlier run of the command.
        is_retry: client
            .unsent_request_id()
            .is_some_and(|id| id.since.is_some()),
        next_attempt: None,
        next_attempt_since: Instant::now(),
    };

    let path = with_query("/peer/tls/renew", &[("host", host)]);
    let response: TlsWriteResponse = client.post_empty(&path).await?;
    print_warnings(&response, &[], console);
    console.line(host)?;

    if args.detach {
        return Ok(());
    }

    tokio::select! {
        result = renewal.wait(options, client, console) => return result,
        _ = tokio::signal::ctrl_c() => {}
    }

    console.note(FOLLOW_HINT);
    Err(CliError::interrupted())
}

/// Returns the certificate that the cluster orders for `host`. It ignores those of other sources.
async fn fetch_certificate(host: &str, client: &Client) -> ApiResult<Option<TlsCertificate>> {
    let certificates: Vec<TlsCertificate> = client.get(CERTIFICATES_PATH).await?;
    Ok(certificates
        .into_iter()
        .find(|certificate| is_ordered(certificate) && certificate.name == host))
}

/// The state of the wait for one host's new certificate.
struct Renewal<'a> {
    host: &'a str,
    /// The serial number before the request. It is empty if the host had no certificate.
    old_serial: String,
    /// True if an earlier run may have sent the request, so that `old_serial` may be its result.
    is_retry: bool,
    /// The time of the next attempt in the latest poll.
    next_attempt: Option<String>,
    /// When a poll first returned that time.
    next_attempt_since: Instant,
}

impl Renewal<'_> {
    /// Polls until the host has a new certificate, or until the wait fails.
    async fn wait(
        &mut self,
        options: WaitOptions,
        client: &Client,
        console: &mut Console,
    ) -> Result<(), CliError> {
        let mut display = ProgressDisplay::new(options.quiet);
        let mut last_response = Instant::now();

        while !options.has_timed_out() {
            match fetch_certificate(self.host, client).await {
                Ok(certificate) => {
                    last_response = Instant::now();
                    let certificate = certificate.ok_or_else(|| self.no_longer_ordered())?;

                    let is_renewed = self.record_poll(&certificate, last_response)?;
                    display.set("certificate", &progress_text(&certificate, is_renewed));
                    display.draw(console)?;
                    if is_renewed {
                        return Ok(());
                    }
                }
                Err(error)
                    if error.may_be_restart() && last_response.elapsed() < UNREACHABLE_TIMEOUT => {}
                Err(error) => return Err(CliError::from(error).hint(FOLLOW_HINT)),
            }

            tokio::time::sleep(POLL_INTERVAL).await;
        }

        let message = format!("timed out waiting for a new certificate for {}", self.host);
        Err(CliError::new(message).hint(FOLLOW_HINT))
    }

    /// Records the result of the poll at `now`. Returns true if it shows a new certificate. Fails
    /// if none will follow soon.
    fn record_poll(
        &mut self,
        certificate: &TlsCertificate,
        now: Instant,
    ) -> Result<bool, CliError> {
        if !certificate.serial.is_empty() && certificate.serial != self.old_serial {
            return Ok(true);
        }

        if certificate.next_attempt != self.next_attempt {
            self.next_attempt.clone_from(&certificate.next_attempt);
            self.next_attempt_since = now;
        }

        // Without a next attempt, either one is running, or the cluster orders nothing.
        if self.next_attempt.is_none() {
            return match certificate.state.as_str() {
                "valid" | "missing" => Err(self.no_longer_ordered()),
                _ => Ok(false),
            };
        }

        if now.duration_since(self.next_attempt_since) < POSTPONED_AFTER {
            return Ok(false);
        }
        Err(self.postponed(&certificate.error))
    }

    fn no_longer_ordered(&self) -> CliError {
        let message = format!(
            "the cluster no longer orders a certificate for {}",
            self.host
        );
        CliError::new(message).hint("check the host's routes with: peer route ls")
    }

    /// Returns the error for an order that waits. `error` is that of its latest attempt, if any.
    fn postponed(&self, error: &str) -> CliError {
        let host = self.host;
        if self.is_retry && error.is_empty() {
            let message = format!("the first request may already have renewed {host}");
            return CliError::outcome_unknown(message).hint("check its expiry with: peer tls ls");
        }

        let reason = match error {
            "" => "the order waits because of the CA's rate limits",
            error => error,
        };
        let time = whole_seconds(self.next_attempt.as_deref());
        CliError::new(format!("no new certificate for {host}: {reason}")).hint(format!(
            "the cluster tries again at {time}; follow it with: peer tls ls"
        ))
    }
}

fn progress_text(certificate: &TlsCertificate, is_renewed: bool) -> String {
    if is_renewed {
        let expiry = whole_seconds(certificate.not_after.as_deref());
        return format!("issued, valid until {expiry}");
    }

    match certificate.next_attempt {
        Some(_) => "waiting for the next attempt".to_owned(),
        None => "ordering".to_owned(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn renewal(start: Instant) -> Renewal<'static> {
        Renewal {
            host: "a.test",
            old_serial: "01".to_owned(),
            is_retry: false,
            next_attempt: None,
            next_attempt_since: start,
        }
    }

    fn failed(next_attempt: &str) -> TlsCertificate {
        TlsCertificate {
            serial: "01".to_owned(),
            state: "renewal-failed".to_owned(),
            next_attempt: Some(next_attempt.to_owned()),
            error: "connection refused".to_owned(),
            ..TlsCertificate::default()
        }
    }

    #[test]
    fn earlier_error_does_not_end_wait_while_order_is_due() {
        let start = Instant::now();
        let mut renewal = renewal(start);

        for second in 0..10 {
            let certificate = failed(&format!("2026-01-01T00:00:0{second}Z"));
            let now = start + Duration::from_secs(second);
            assert_eq!(renewal.record_poll(&certificate, now), Ok(false));
        }
    }

    #[test]
    fn postponed_order_fails_with_reason_and_time() {
        let start = Instant::now();
        let mut renewal = renewal(start);
        let certificate = failed("2026-01-01T00:05:00.25Z");
        assert_eq!(renewal.record_poll(&certificate, start), Ok(false));

        let error = renewal
            .record_poll(&certificate, start + POSTPONED_AFTER)
            .unwrap_err();
        assert_eq!(
            error.message(),
            "no new certificate for a.test: connection refused"
        );
        assert!(error.hint_text().unwrap().contains("2026-01-01T00:05:00Z"));
    }
}
