//! ACME renewal information (ARI, RFC 9773).

use crate::account;
use crate::client::CaClient;
use crate::error::Error;
use instant_acme::CertificateIdentifier;
use peer_model::https::{RenewalInfoJob, RenewalWindow};
use peer_model::time::WallTime;
use rustls_pki_types::CertificateDer;
use rustls_pki_types::pem::PemObject;
use std::time::Duration;

/// The time until the next request after a failure, unless the CA has named one.
const POLL_AFTER_FAILURE: Duration = Duration::from_secs(3600);
/// The time until the next request to a CA without ARI, which may add it.
const POLL_WITHOUT_ARI: Duration = Duration::from_secs(24 * 3600);

/// The result of a request for a renewal window.
pub struct RenewalInfo {
    /// `None` after a failure, and for a CA without ARI.
    pub window: Option<RenewalWindow>,
    /// The time until the next request.
    pub poll_after: Duration,
}

impl RenewalInfo {
    /// Returns the result of a failed request.
    pub fn after_failure(error: &Error) -> Self {
        Self {
            window: None,
            poll_after: error.retry_after().unwrap_or(POLL_AFTER_FAILURE),
        }
    }
}

/// Requests the renewal window of the job's certificate.
pub async fn run(client: &CaClient, job: &RenewalInfoJob) -> Result<RenewalInfo, Error> {
    let unsupported = RenewalInfo {
        window: None,
        poll_after: POLL_WITHOUT_ARI,
    };
    let Some(id) = certificate_id(&job.chain_pem) else {
        return Ok(unsupported);
    };

    let account = account::open(client, &job.account).await?;
    let (info, poll_after) = match account.renewal_info(&id).await {
        Ok(response) => response,
        Err(instant_acme::Error::Unsupported(_)) => return Ok(unsupported),
        Err(error) => return Err(error.into()),
    };

    let window = RenewalWindow {
        start: wall_time(info.suggested_window.start.unix_timestamp_nanos()),
        end: wall_time(info.suggested_window.end.unix_timestamp_nanos()),
    };
    Ok(RenewalInfo {
        window: Some(window),
        poll_after,
    })
}

/// Returns the id of a chain's leaf. A leaf without an authority key identifier has none.
pub fn certificate_id(chain_pem: &str) -> Option<CertificateIdentifier<'static>> {
    let leaf = CertificateDer::from_pem_slice(chain_pem.as_bytes()).ok()?;
    let id = CertificateIdentifier::try_from(&leaf).ok()?;
    Some(id.into_owned())
}

/// Converts nanoseconds since the Unix epoch. An earlier time becomes the epoch.
fn wall_time(unix_nanos: i128) -> WallTime {
    let millis = unix_nanos / 1_000_000;
    WallTime(u64::try_from(millis).unwrap_or(0))
}
