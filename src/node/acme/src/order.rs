//! The order of one certificate from the CA. See RFC 8555, section 7.4.
//!
//! Each step depends only on the order's status at the CA, so a job can continue from wherever an
//! earlier leader has stopped. That leader's last request may still arrive during the job.
//! The status goes from `pending` (the host is not validated yet) through `ready` and `processing`
//! to `valid`, or it becomes `invalid`.
//!
//! The CA validates the host by a TXT record (DNS-01) or by an HTTP request (HTTP-01). The *DNS
//! hook*, an operator's program that publishes that record, may control only some zones. If it
//! fails, the order continues with HTTP-01. The CA has validated nothing by then, so an attempt
//! fails at most one validation.

mod explain;

use crate::client::CaClient;
use crate::error::{Error, problem_kind};
use crate::hook::DnsRecord;
use crate::report::{Cluster, deliver};
use crate::{account, renewal};
use explain::{explain_challenge, explain_invalid};
use instant_acme::{
    Account, AuthorizationStatus, ChallengeStatus, ChallengeType, Identifier, NewOrder, Order,
    OrderStatus,
};
use peer_identity::site_certs;
use peer_model::backoff::Backoff;
use peer_model::https::{
    AcmeReport, CHALLENGE_DELAY, Challenge, OrderJob, SecretText, UnsealedCertificate,
    UnsealedOrder,
};
use rcgen::{CertificateParams, DistinguishedName, KeyPair};
use std::time::Duration;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

/// How long the CA may take to validate the host, and then to issue the certificate.
pub const STEP_TIMEOUT: Duration = Duration::from_secs(2 * 60);
/// The pauses between two requests for the order's status, unless the CA requests longer ones.
const POLL_BACKOFF: Backoff = Backoff {
    first: Duration::from_millis(250),
    max: Duration::from_secs(5),
};
/// The pauses before the repetitions of a request that has had a transient failure.
const RETRY_PAUSES: [Duration; 3] = [
    Duration::from_millis(250),
    Duration::from_secs(1),
    Duration::from_secs(4),
];

/// One run of an [`OrderJob`].
pub struct Attempt<'a> {
    pub job: &'a OrderJob,
    pub client: &'a CaClient,
    pub cluster: &'a dyn Cluster,
    pub cancel: &'a CancellationToken,
    pub started: Instant,
    /// See [`STEP_TIMEOUT`].
    pub step_timeout: Duration,
}

impl Attempt<'_> {
    /// Gets the certificate. It is *unsealed*: the cluster has not encrypted its key yet.
    pub async fn run(&self) -> Result<UnsealedCertificate, Error> {
        let account = account::open(self.client, &self.job.account).await?;
        let (mut order, key) = self.open_order(&account).await?;

        // A CA that has validated the host recently skips this status.
        if order.state().status == OrderStatus::Pending {
            self.authorize(&mut order).await?;
        }
        if order.state().status == OrderStatus::Ready {
            self.finalize(&mut order, &key).await?;
        }

        let step = "issued the certificate";
        self.wait_while(&mut order, OrderStatus::Processing, step)
            .await?;
        if order.state().status == OrderStatus::Invalid {
            return Err(explain_invalid(&mut order).await);
        }

        let chain = self.download(&mut order).await?;
        Ok(site_certs::read(&chain, &key.0)?)
    }

    /// Returns the pending order or a new one, and its key.
    async fn open_order(&self, account: &Account) -> Result<(Order, SecretText), Error> {
        let mut retries = 0;
        loop {
            let opened = match self.resume(account).await {
                Ok(Some(resumed)) => return Ok(resumed),
                Ok(None) => self.start_order(account).await,
                Err(error) => Err(error),
            };

            // Only a rejected signature is retried. After any other error, the CA may have created
            // an order, which counts against a rate limit.
            match opened {
                Err(error) if error.is_wrong_signature() => {
                    self.pause_or_fail(error, &mut retries).await?;
                }
                result => return result,
            }
        }
    }

    /// Returns the chain of a valid order as PEM.
    async fn download(&self, order: &mut Order) -> Result<String, Error> {
        let mut retries = 0;
        loop {
            match order.certificate().await {
                Ok(chain) => return Ok(chain.unwrap_or_default()),
                Err(error) => self.pause_or_fail(error.into(), &mut retries).await?,
            }
        }
    }

    /// Returns the pending order and its key, if that order can still succeed.
    async fn resume(&self, account: &Account) -> Result<Option<(Order, SecretText)>, Error> {
        let Some(pending) = &self.job.pending else {
            return Ok(None);
        };

        let fetched = account.order(pending.url.clone()).await;
        let mut order = match fetched.map_err(Error::from) {
            Ok(order) => order,
            // A CA deletes the orders that have expired.
            Err(error) if error.is_permanent() && !error.is_wrong_signature() => return Ok(None),
            Err(error) => return Err(error),
        };
        if order.state().status == OrderStatus::Invalid {
            return Ok(None);
        }

        tracing::info!(host = %self.job.host, order = order.url(), "resuming a certificate order");
        Ok(Some((order, pending.key.clone())))
    }

    /// Creates an order and its key, and waits until the cluster has stored both.
    async fn start_order(&self, account: &Account) -> Result<(Order, SecretText), Error> {
        let key = KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256)
            .map_err(|error| Error::unusable("new key", error))?;
        let key = SecretText(key.serialize_pem());
        let order = self.request_new_order(account).await?;
        tracing::info!(host = %self.job.host, order = order.url(), "ordering a certificate");

        let report = AcmeReport::OrderStarted {
            ticket: self.job.ticket.clone(),
            host: self.job.host.clone(),
            order: UnsealedOrder {
                url: order.url().to_owned(),
                key: key.clone(),
            },
        };
        deliver(self.cluster, report, self.cancel).await?;
        Ok((order, key))
    }

    /// Sends the request that creates the order. A renewal names the certificate that it replaces.
    async fn request_new_order(&self, account: &Account) -> Result<Order, Error> {
        let names = [Identifier::Dns(self.job.host.to_string())];
        let replaced = self.job.replaces_pem.as_deref();

        // `replaces` exempts a renewal from rate limits, but the renewal must not depend on it.
        if let Some(id) = replaced.and_then(renewal::certificate_id) {
            let request = NewOrder::new(&names).replaces(id);
            match account.new_order(&request).await.map_err(Error::from) {
                Ok(order) => return Ok(order),
                Err(error) if may_be_caused_by_replaces(&error) => {
                    tracing::debug!(host = %self.job.host, %error, "ordering without `replaces`");
                }
                Err(error) => return Err(error),
            }
        }

        let request = NewOrder::new(&names);
        Ok(account.new_order(&request).await?)
    }

    /// Proves control of the host, and waits until the order is no longer pending.
    async fn authorize(&self, order: &mut Order) -> Result<(), Error> {
        let Challenge::Dns { hook } = &self.job.challenge else {
            return self.authorize_by_http(order).await;
        };
        let Err(dns_error) = self.authorize_by_dns(order, hook).await else {
            return Ok(());
        };

        // These two errors occur before the CA validates anything. A failed validation ends the
        // order, and a wildcard has no other challenge.
        let is_unstarted = matches!(dns_error, Error::Hook(_) | Error::NoChallenge(_));
        if !is_unstarted || self.job.host.is_wildcard() {
            return Err(dns_error);
        }

        tracing::info!(host = %self.job.host, reason = %dns_error, "falling back to HTTP-01");
        match self.authorize_by_http(order).await {
            Err(error) if error.is_failed_challenge() => Err(Error::BothChallenges {
                dns: Box::new(dns_error),
                http: Box::new(error),
            }),
            result => result,
        }
    }

    /// Validates the host with HTTP-01, after the delay in which all nodes prepare to respond.
    async fn authorize_by_http(&self, order: &mut Order) -> Result<(), Error> {
        self.sleep_until(self.started + CHALLENGE_DELAY).await?;
        self.validate(order, ChallengeType::Http01).await
    }

    /// Validates the host with DNS-01. `hook` publishes the TXT record, and removes it afterwards.
    async fn authorize_by_dns(&self, order: &mut Order, hook: &str) -> Result<(), Error> {
        let mut retries = 0;
        let value = loop {
            match self.dns_value(order).await {
                Ok(Some(value)) => break value,
                Ok(None) => return self.validate(order, ChallengeType::Dns01).await,
                Err(error) => self.pause_or_fail(error, &mut retries).await?,
            }
        };

        let record = DnsRecord::new(hook, &self.job.host, value);
        let result = match record.present(self.cancel).await {
            Ok(()) => self.validate(order, ChallengeType::Dns01).await,
            Err(error) => Err(error),
        };
        record.clean_up().await;
        result
    }

    /// Returns the value of the TXT record, or `None` if the CA needs none.
    async fn dns_value(&self, order: &mut Order) -> Result<Option<String>, Error> {
        // The order has one name, and therefore one authorization.
        let mut authorizations = order.authorizations();
        let Some(mut authorization) = authorizations.next().await.transpose()? else {
            return Ok(None);
        };
        if authorization.status != AuthorizationStatus::Pending {
            return Ok(None);
        }

        let Some(challenge) = authorization.challenge(ChallengeType::Dns01) else {
            return Err(Error::NoChallenge("DNS-01"));
        };
        Ok(Some(challenge.key_authorization().dns_value()))
    }

    /// Starts a challenge, and waits until the CA has validated the host.
    async fn validate(&self, order: &mut Order, kind: ChallengeType) -> Result<(), Error> {
        let mut retries = 0;
        while let Err(error) = self.start_challenge(order, &kind).await {
            // The CA refuses to start a challenge that has just ended.
            let status = status_after_failure(order, &error).await;
            if status.is_some_and(|status| status != OrderStatus::Pending) {
                break;
            }

            self.pause_or_fail(error, &mut retries).await?;
        }

        self.wait_while(order, OrderStatus::Pending, "validated the host")
            .await?;
        if order.state().status == OrderStatus::Invalid {
            return Err(explain_invalid(order).await);
        }
        Ok(())
    }

    /// Starts the challenge, unless an earlier attempt has done so.
    async fn start_challenge(&self, order: &mut Order, kind: &ChallengeType) -> Result<(), Error> {
        let mut authorizations = order.authorizations();
        let Some(mut authorization) = authorizations.next().await.transpose()? else {
            return Ok(());
        };
        if authorization.status != AuthorizationStatus::Pending {
            return Ok(());
        }

        let name = match kind {
            ChallengeType::Dns01 => "DNS-01",
            _ => "HTTP-01",
        };
        let Some(mut challenge) = authorization.challenge(kind.clone()) else {
            return Err(Error::NoChallenge(name));
        };
        if challenge.status != ChallengeStatus::Pending {
            return Ok(());
        }

        match challenge.set_ready().await {
            Ok(()) => Ok(()),
            // Our client reports all other refusals itself, so this is the challenge's own error.
            // The CA may still try again (RFC 8555, section 8.2), and the order's status decides.
            Err(instant_acme::Error::Api(problem)) if problem_kind(&problem) != "badNonce" => {
                Ok(())
            }
            Err(error) => Err(error.into()),
        }
    }

    /// Sends the signing request for `key`, after which the CA issues the certificate.
    async fn finalize(&self, order: &mut Order, key: &SecretText) -> Result<(), Error> {
        let request = signing_request(self.job.host.as_str(), key)
            .map_err(|error| Error::unusable("key of the order", error))?;

        let mut retries = 0;
        while let Err(error) = order.finalize_csr(&request).await.map_err(Error::from) {
            // The response may have been lost, or an earlier leader has finalized with this key.
            let status = status_after_failure(order, &error).await;
            match status {
                Some(OrderStatus::Processing | OrderStatus::Valid) => break,
                Some(OrderStatus::Invalid) => return Err(error),
                _ => self.pause_or_fail(error, &mut retries).await?,
            }
        }
        Ok(())
    }

    /// Polls the order until it has another status. `step` completes "the CA has not ..." in the
    /// error for a timeout.
    async fn wait_while(
        &self,
        order: &mut Order,
        status: OrderStatus,
        step: &'static str,
    ) -> Result<(), Error> {
        let deadline = Instant::now() + self.step_timeout;
        let mut intervals = POLL_BACKOFF.delays();

        while order.state().status == status {
            // Some CAs request a pause of a day, so the last poll is at the deadline in any case.
            let pause = intervals.next_delay().max(self.client.requested_pause());
            self.sleep_until(deadline.min(Instant::now() + pause))
                .await?;

            let mut retries = 0;
            while let Some(error) = order.refresh().await.err() {
                self.pause_or_fail(error.into(), &mut retries).await?;
            }

            if order.state().status == status && Instant::now() >= deadline {
                return Err(self.explain_stall(order, step).await);
            }
        }
        Ok(())
    }

    /// Waits until a failed request may be repeated, and counts that in `retries`. Returns `error`
    /// if the request must not be repeated.
    ///
    /// Repeating one request is safer than failing the whole attempt. That would remove a TXT
    /// record that the CA is still checking, and may discard the key of an issued certificate.
    async fn pause_or_fail(&self, error: Error, retries: &mut usize) -> Result<(), Error> {
        if !error.is_transient() {
            return Err(error);
        }
        let Some(&pause) = RETRY_PAUSES.get(*retries) else {
            return Err(error);
        };

        *retries += 1;
        tracing::debug!(host = %self.job.host, %error, "repeating a request to the CA");
        self.sleep_until(Instant::now() + pause.max(error.min_pause()))
            .await
    }

    async fn sleep_until(&self, deadline: Instant) -> Result<(), Error> {
        let sleep = tokio::time::sleep_until(deadline);
        let result = self.cancel.run_until_cancelled(sleep).await;
        result.ok_or(Error::Cancelled)
    }

    /// Returns the error for a step that has timed out. A CA that repeats a failed validation keeps
    /// the order pending, and only the challenge has the reason (RFC 8555, section 8.2).
    async fn explain_stall(&self, order: &mut Order, step: &'static str) -> Error {
        let reason = match order.state().status {
            OrderStatus::Pending => explain_challenge(order).await,
            _ => None,
        };

        Error::Stalled {
            step,
            waited: self.step_timeout,
            reason,
        }
    }
}

/// Returns true if an order without `replaces` may succeed. CAs differ in how they refuse it.
fn may_be_caused_by_replaces(error: &Error) -> bool {
    match error {
        Error::Refused(refusal) => !refusal.is_rate_limit() && !error.is_wrong_signature(),
        // The CA lacks renewal information (RFC 9773), or has ignored the field.
        Error::Protocol(_) => true,
        _ => false,
    }
}

/// Returns the order's status after a request has failed with `error`. Returns `None` if the CA
/// has requested a pause, or does not provide the status.
async fn status_after_failure(order: &mut Order, error: &Error) -> Option<OrderStatus> {
    if error.retry_after().is_some() {
        return None;
    }

    let state = order.refresh().await.ok()?;
    Some(state.status)
}

/// Returns the certificate signing request as DER.
fn signing_request(host: &str, key: &SecretText) -> Result<Vec<u8>, rcgen::Error> {
    let mut params = CertificateParams::new(vec![host.to_owned()])?;
    // The CA would take rcgen's default common name for a further host.
    params.distinguished_name = DistinguishedName::new();

    let request = params.serialize_request(&KeyPair::from_pem(&key.0)?)?;
    Ok(request.der().to_vec())
}
