//! A simulated ACME certificate authority (CA), and the issuers that run the leaders' jobs at it.
//!
//! An issuer keeps the contract of [`AcmeJob`]. Each run of a job is a chain of events, and ends
//! with its agent's process. The CA has the true time. It issues at most one certificate for an
//! order, and accepts every account and every challenge unless the request fails at random.

use super::check::certificates::{IssuedCertificate, private_key};
use super::clock::{MS, SECOND, true_wall_time};
use super::cluster::Cluster;
use super::context::Context;
use super::event::SimEvent;
use super::node::AgentProcess;
use super::plan::CaParams;
use crate::rng::Rng;
use peer_core::io::{Reply, Request, RequestError, RequestId};
use peer_model::https::{
    AccountCredentials, AccountJob, AcmeJob, AcmeReport, CertificateChain, Failure, FailureKind,
    LimitScope, OrderJob, RenewalInfoJob, RenewalWindow, TlsError, UnsealedCertificate,
    UnsealedOrder,
};
use peer_model::voter_set::Epoch;
use std::collections::BTreeMap;
use std::sync::{Arc, Weak};
use std::time::Duration;

/// The lifetime of a certificate after the faults. It lets the cluster come to rest.
const LONG_LIFETIME: Duration = Duration::from_secs(90 * 24 * 60 * 60);
/// The time between two requests for a certificate's renewal window.
const WINDOW_POLL_INTERVAL: Duration = Duration::from_secs(24 * 60 * 60);
/// After the faults, operators wait this long at most for the next attempt of a host that has no
/// valid certificate.
const OPERATOR_PATIENCE: Duration = Duration::from_secs(30);

/// The CA.
#[derive(Debug)]
pub struct Ca {
    /// The CA's behaviour. The operation that enables ACME sets it.
    pub params: CaParams,
    /// All orders, by their URLs.
    orders: BTreeMap<String, Order>,
    /// Random stream for latencies, failures and the keys of accounts.
    rng: Rng,
}

/// An order at the CA.
#[derive(Debug)]
struct Order {
    /// The certificate that the order leads to.
    certificate: IssuedCertificate,
    status: OrderStatus,
}

#[derive(Debug)]
enum OrderStatus {
    Pending,
    Invalid,
    Valid(CertificateChain),
}

/// One run of a job, and its next step.
#[derive(Debug)]
pub struct JobRun {
    /// The agent whose issuer runs the job.
    pub process: AgentProcess,
    job: AcmeJob,
    /// Has no owner once the run is cancelled. A job that returns to the set gets a new run.
    guard: Weak<()>,
    /// The epoch in which the job started.
    epoch: Epoch,
    step: Step,
}

#[derive(Debug)]
enum Step {
    /// Sends the job's first request to the CA.
    Begin,
    /// Has the host validated and the certificate issued.
    Finalize(UnsealedOrder),
    /// Fetches the certificate.
    Download(UnsealedOrder),
    /// Submits a report to the cluster.
    Report(AcmeReport),
    /// Checks whether the request with a report has its reply.
    AwaitReply(AcmeReport, RequestId),
}

impl Step {
    /// Returns whether the issuer takes the step even if the job has left its set.
    fn outlives_job(&self) -> bool {
        let (Self::Report(report) | Self::AwaitReply(report, _)) = self else {
            return false;
        };

        matches!(
            report,
            AcmeReport::Account { .. } | AcmeReport::Issued { .. }
        )
    }
}

impl Ca {
    /// Creates the CA of a run with this seed.
    pub fn new(seed: u64) -> Self {
        Self {
            params: CaParams::default(),
            orders: BTreeMap::new(),
            rng: Rng::for_purpose(seed, "acme"),
        }
    }

    fn latency_us(&mut self) -> u64 {
        let min_us = self.params.latency_ms * MS;
        self.rng.between(min_us, min_us + min_us / 8)
    }

    /// Decides whether a request fails.
    fn fails(&mut self, ctx: &Context) -> bool {
        !ctx.faults_ended && self.rng.permille(self.params.failure_permille)
    }

    /// Creates or updates the account. Its URL never changes.
    fn update_account(&mut self, job: &AccountJob) -> AcmeReport {
        let account = match &job.account {
            Some(account) if !job.replaces_key => account.clone(),
            _ => {
                let thumbprint = format!("{:x}", self.rng.next_u64());
                AccountCredentials {
                    url: "https://ca.test/account".to_owned(),
                    key: private_key(&thumbprint),
                    thumbprint,
                }
            }
        };

        AcmeReport::Account {
            ticket: job.ticket.clone(),
            previous_thumbprint: job.account.as_ref().map(|old| old.thumbprint.clone()),
            account,
            email: Some(job.email.clone()),
        }
    }

    /// Continues the job's pending order if that can still succeed, or else creates an order.
    fn begin_order(&mut self, ctx: &mut Context, job: &OrderJob, epoch: Epoch) -> Step {
        if self.fails(ctx) {
            return order_failed(job, FailureKind::Temporary);
        }

        if let Some(pending) = &job.pending
            && !matches!(self.orders[&pending.url].status, OrderStatus::Invalid)
        {
            ctx.coverage.hit("a pending order was resumed");
            return Step::Finalize(pending.clone());
        }

        let serial = format!("{:x}", self.orders.len() + 1);
        let started = UnsealedOrder {
            url: format!("https://ca.test/order/{serial}"),
            key: private_key(&serial),
        };
        let order = Order {
            certificate: IssuedCertificate {
                host: job.host.clone(),
                serial,
                epoch,
                ticket: job.ticket.clone(),
            },
            status: OrderStatus::Pending,
        };
        self.orders.insert(started.url.clone(), order);

        Step::Report(AcmeReport::OrderStarted {
            ticket: job.ticket.clone(),
            host: job.host.clone(),
            order: started,
        })
    }

    /// Makes a pending order valid or invalid. Returns its certificate if this call has issued it.
    fn finalize(&mut self, ctx: &Context, url: &str) -> Option<IssuedCertificate> {
        let fails = self.fails(ctx);
        let order = self.orders.get_mut(url)?;
        if !matches!(order.status, OrderStatus::Pending) {
            return None;
        }

        if fails {
            order.status = OrderStatus::Invalid;
            return None;
        }

        let lifetime = if ctx.faults_ended {
            LONG_LIFETIME
        } else {
            Duration::from_secs(self.params.lifetime_s)
        };
        let now = true_wall_time(ctx.now);
        order.status = OrderStatus::Valid(CertificateChain {
            pem: "-----BEGIN CERTIFICATE-----".to_owned(),
            hosts: [order.certificate.host.clone()].into(),
            serial: order.certificate.serial.clone(),
            not_before: now,
            not_after: now + lifetime,
        });
        Some(order.certificate.clone())
    }

    /// Returns the step that reports the result of a finalized order.
    fn download(&mut self, ctx: &Context, job: &OrderJob, order: UnsealedOrder) -> Step {
        if self.fails(ctx) {
            return order_failed(job, FailureKind::Temporary);
        }

        let OrderStatus::Valid(chain) = &self.orders[&order.url].status else {
            return order_failed(job, FailureKind::OrderInvalid);
        };
        Step::Report(AcmeReport::Issued {
            ticket: job.ticket.clone(),
            host: job.host.clone(),
            certificate: UnsealedCertificate {
                chain: chain.clone(),
                key: order.key,
            },
        })
    }

    /// Suggests the third quarter of the lifetime for the renewal of half of the certificates.
    fn renewal_info(&mut self, job: &RenewalInfoJob) -> AcmeReport {
        let chain = self.orders.values().find_map(|order| match &order.status {
            OrderStatus::Valid(chain) if chain.serial == job.serial => Some(chain),
            _ => None,
        });
        let window = chain.map(|chain| RenewalWindow {
            start: chain.not_after - chain.lifetime() / 2,
            end: chain.not_after - chain.lifetime() / 4,
        });

        let has_window = self.rng.permille(500);
        AcmeReport::RenewalInfo {
            host: job.host.clone(),
            serial: job.serial.clone(),
            window: window.filter(|_| has_window),
            poll_after: WINDOW_POLL_INTERVAL,
        }
    }
}

fn order_failed(job: &OrderJob, kind: FailureKind) -> Step {
    Step::Report(AcmeReport::OrderFailed {
        ticket: job.ticket.clone(),
        host: job.host.clone(),
        failure: Failure {
            kind,
            reason: "simulated failure".to_owned(),
            retry_after: None,
            scope: LimitScope::Host,
        },
    })
}

/// Reads the current jobs of node `n`'s issuer from its core, and starts the new ones.
pub fn update_jobs(ctx: &mut Context, cluster: &mut Cluster, n: usize) {
    let node = &mut cluster.nodes[n];
    let Some(core) = &node.core else {
        return;
    };
    let jobs = core.query().acme_jobs();
    let epoch = core.inspect().log().applied().term.epoch;
    let process = node.process();

    let mut previous = std::mem::take(&mut node.acme_jobs);

    for job in jobs {
        let current = &mut cluster.nodes[n].acme_jobs;
        if let Some(guard) = previous.remove(&job.id()) {
            current.insert(job.id(), guard);
            continue;
        }
        let guard = Arc::downgrade(current.entry(job.id()).or_default());

        ctx.log(Some(n), || format!("issuer: starts {:?}", job.id()));
        if let AcmeJob::Order(order) = &job {
            cluster.check.check_order_job(ctx, &cluster.nodes[n], order);
        }

        let run = JobRun {
            process,
            job,
            guard,
            epoch,
            step: Step::Begin,
        };
        schedule(ctx, cluster, run);
    }
}

/// Schedules the next step of a run, unless its job was cancelled. A request that is already on its
/// way to the CA therefore still takes effect.
fn schedule(ctx: &mut Context, cluster: &mut Cluster, run: JobRun) {
    let is_cancelled = run.guard.strong_count() == 0;
    if is_cancelled && !run.step.outlives_job() {
        return;
    }

    let after_us = match run.step {
        Step::Begin | Step::Finalize(_) | Step::Download(_) => cluster.ca.latency_us(),
        Step::Report(_) => 0,
        Step::AwaitReply(..) => SECOND,
    };
    ctx.schedule_in(after_us, SimEvent::Acme(Box::new(run)));
}

/// Takes the step of a run that is due, and schedules the next one.
pub fn advance(ctx: &mut Context, cluster: &mut Cluster, mut run: JobRun) {
    let n = run.process.node;
    if !cluster.nodes[n].is_running(run.process.generation) {
        return;
    }

    run.step = match (run.step, &run.job) {
        (Step::Report(report), _) => {
            ctx.log(Some(n), || format!("issuer: reports {report:?}"));
            let request = Request::ReportAcme(Box::new(report.clone()));
            Step::AwaitReply(report, cluster.request(ctx, n, request))
        }
        (Step::AwaitReply(report, id), _) => match cluster.requests.reply(id) {
            None => Step::AwaitReply(report, id),
            Some(reply) => match step_after_reply(report, reply) {
                Some(step) => step,
                None => return,
            },
        },
        (_, AcmeJob::Account(job)) => Step::Report(cluster.ca.update_account(job)),
        (_, AcmeJob::RenewalInfo(job)) => Step::Report(cluster.ca.renewal_info(job)),
        (Step::Begin, AcmeJob::Order(job)) => cluster.ca.begin_order(ctx, job, run.epoch),
        (Step::Finalize(order), AcmeJob::Order(_)) => {
            if let Some(certificate) = cluster.ca.finalize(ctx, &order.url) {
                ctx.log(None, || format!("CA: issues {}", order.url));
                cluster.check.check_issued(ctx, certificate);
            }
            Step::Download(order)
        }
        (Step::Download(order), AcmeJob::Order(job)) => cluster.ca.download(ctx, job, order),
    };

    schedule(ctx, cluster, run);
}

/// Returns the step that follows the reply to a report, or `None` if the run has ended.
fn step_after_reply(report: AcmeReport, reply: &Reply) -> Option<Step> {
    match reply {
        Ok(_) => match report {
            AcmeReport::OrderStarted { order, .. } => Some(Step::Finalize(order)),
            _ => None,
        },
        Err(
            RequestError::Tls(TlsError::JobOutdated)
            | RequestError::Stopping
            | RequestError::NodeRemoved
            | RequestError::WorkerNode,
        ) => None,
        Err(_) => Some(Step::Report(report)),
    }
}

/// Runs `peer tls renew` for a host that has no valid certificate, and whose next attempt is far
/// away. Backoffs grow to hours, and a leader whose clock is behind prolongs them.
pub fn end_long_backoff(ctx: &mut Context, cluster: &mut Cluster) {
    let Some((leader, core)) = cluster.nodes.leader_core(ctx.now) else {
        return;
    };
    if core.inspect().store().acme_settings().is_none() {
        return;
    }

    let now = cluster.nodes[leader].clock.now(ctx.now).wall;
    let hosts = core.query().host_certificates();
    for (host, view) in hosts {
        let status = view.status;
        let is_valid = status.not_after.is_some_and(|end| now < end);
        let wait = status.next_attempt.unwrap_or(now).since(now);

        if !is_valid && wait > OPERATOR_PATIENCE {
            ctx.log(Some(leader), || format!("operator: renews {host}"));
            cluster.request(ctx, leader, Request::RenewCertificate(host));
            return;
        }
    }
}
