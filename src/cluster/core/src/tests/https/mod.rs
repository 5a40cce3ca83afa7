//! Tests of certificates. The test takes the place of the issuer and of the CA.

mod keys;
mod orders;
mod rate_limits;
pub(crate) mod routes;
mod selection;

use super::cluster::{SEC, id};
use super::*;
use crate::features::view::{CertificateState, CertificateStatus};
use peer_model::https::host::HostName;
use peer_model::https::{
    AccountCredentials, AccountJob, AcmeJob, AcmeReport, AcmeSettingsChange, CertificateChain,
    Failure, FailureKind, LimitScope, OrderJob, SecretText, UnsealedCertificate, UnsealedOrder,
};
use peer_model::trust::Role::{self, Full, Worker};
use serde_json::json;

const HOST: &str = "app.example.com";
const MINUTE: Duration = Duration::from_secs(60);
const HOUR: Duration = Duration::from_secs(60 * 60);
/// The start of every key in these tests.
const KEY_MARKER: &str = "hunter";

fn host(name: &str) -> HostName {
    HostName::parse(name).unwrap()
}

fn key(name: &str) -> SecretText {
    SecretText(format!("{KEY_MARKER} {name}"))
}

fn email_change(email: &str) -> AcmeSettingsChange {
    AcmeSettingsChange {
        email: Some(email.to_owned()),
        ..AcmeSettingsChange::default()
    }
}

fn failure(kind: FailureKind, retry_after: Option<Duration>) -> Failure {
    Failure {
        kind,
        reason: "connection refused".to_owned(),
        retry_after,
        scope: LimitScope::Host,
    }
}

impl Cluster {
    /// Returns a cluster with an account, whose first order for [`HOST`] is running.
    fn with_order(roles: &[Role]) -> (Self, OrderJob) {
        let mut cluster = Self::new(roles);
        cluster.create_routes(&[HOST]);
        cluster.change_acme(email_change("ops@example.com"));
        cluster.complete_account_job("first");

        let job = cluster.await_order();
        (cluster, job)
    }

    /// Returns a cluster in which [`HOST`] has the issued certificate "01".
    fn with_certificate(roles: &[Role], lifetime: Duration) -> Self {
        let (mut cluster, job) = Self::with_order(roles);
        cluster.issue(&job, "01", lifetime).unwrap();
        cluster
    }

    /// Sends a request to the leader, and lets the other nodes apply it.
    #[track_caller]
    pub(super) fn submit(&mut self, request: Request) -> Reply {
        let leader = self.leader().unwrap();
        let reply = self.request(leader, request);
        self.run(SEC / 5);
        reply
    }

    /// Creates the service "web". Each route is a host, optionally followed by further options.
    /// Returns the texts of the warnings.
    fn create_routes(&mut self, routes: &[&str]) -> Vec<String> {
        let mut labels = BTreeMap::new();
        for (number, route) in routes.iter().enumerate() {
            labels.insert(
                format!("peer.route.r{number}"),
                format!("target=8080,host={route}"),
            );
        }

        let spec = json!({
            "Name": "web",
            "Labels": labels,
            "TaskTemplate": {"ContainerSpec": {"Image": "nginx"}},
        });
        let reply = self.submit(Request::CreateService {
            spec_json: spec.to_string(),
            auth: None,
            existing_volumes: Vec::new(),
        });

        let warnings = reply.unwrap().warnings.into_iter();
        warnings.map(|warning| warning.message).collect()
    }

    #[track_caller]
    fn change_acme(&mut self, change: AcmeSettingsChange) {
        self.submit(Request::UpdateAcmeSettings(change)).unwrap();
    }

    #[track_caller]
    fn report(&mut self, report: AcmeReport) -> Reply {
        self.submit(Request::ReportAcme(Box::new(report)))
    }

    /// Lets time pass at once, as if the machine of a one-node cluster had been suspended.
    pub(super) fn skip(&mut self, duration: Duration) {
        self.mono = self.mono + duration;
        self.run_until(|cluster| cluster.leader().is_some());
        self.run(SEC / 5);
    }

    /// Returns the jobs of the leader's issuer.
    fn jobs(&self) -> &[AcmeJob] {
        let jobs = self.leader().and_then(|leader| self.acme_jobs.get(&leader));
        jobs.map(Vec::as_slice).unwrap_or_default()
    }

    fn order_jobs(&self) -> Vec<OrderJob> {
        let jobs = self.jobs().iter();
        jobs.filter_map(|job| match job {
            AcmeJob::Order(job) => Some(job.as_ref().clone()),
            _ => None,
        })
        .collect()
    }

    #[track_caller]
    fn await_order(&mut self) -> OrderJob {
        self.run_until(|cluster| !cluster.order_jobs().is_empty());
        self.order_jobs().remove(0)
    }

    /// Returns the job of the account, which must be the only job.
    #[track_caller]
    fn account_job(&self) -> AccountJob {
        match self.jobs() {
            [AcmeJob::Account(job)] => job.as_ref().clone(),
            jobs => panic!("{jobs:?}"),
        }
    }

    /// Completes the job of the account with the key `name`, which is also its thumbprint.
    #[track_caller]
    fn complete_account_job(&mut self, name: &str) -> AccountJob {
        let job = self.account_job();
        let previous = job.account.as_ref();
        self.report(AcmeReport::Account {
            ticket: job.ticket.clone(),
            previous_thumbprint: previous.map(|account| account.thumbprint.clone()),
            account: AccountCredentials {
                url: format!("{}/account", job.server.directory),
                thumbprint: name.to_owned(),
                key: key(name),
            },
            email: Some(job.email.clone()),
        })
        .unwrap();
        job
    }

    /// Reports a new order at the CA, and returns it.
    #[track_caller]
    fn start_order(&mut self, job: &OrderJob) -> UnsealedOrder {
        let order = UnsealedOrder {
            url: "https://ca.example/order".to_owned(),
            key: key("pending"),
        };
        self.report(AcmeReport::OrderStarted {
            ticket: job.ticket.clone(),
            host: job.host.clone(),
            order: order.clone(),
        })
        .unwrap();
        order
    }

    /// Returns a certificate whose validity starts now.
    fn new_certificate(&self, name: &str, serial: &str, lifetime: Duration) -> UnsealedCertificate {
        let now = self.now().wall;
        UnsealedCertificate {
            chain: CertificateChain {
                pem: format!("-----BEGIN CERTIFICATE-----\n{serial}"),
                hosts: [host(name)].into(),
                serial: serial.to_owned(),
                not_before: now,
                not_after: now + lifetime,
            },
            key: key(serial),
        }
    }

    #[track_caller]
    fn issue(&mut self, job: &OrderJob, serial: &str, lifetime: Duration) -> Reply {
        self.report(AcmeReport::Issued {
            ticket: job.ticket.clone(),
            host: job.host.clone(),
            certificate: self.new_certificate(job.host.as_str(), serial, lifetime),
        })
    }

    #[track_caller]
    fn fail(&mut self, job: &OrderJob, failure: Failure) -> Reply {
        self.report(AcmeReport::OrderFailed {
            ticket: job.ticket.clone(),
            host: job.host.clone(),
            failure,
        })
    }

    /// Adds a certificate for `name` under the name "own".
    #[track_caller]
    fn add_certificate(&mut self, name: &str, serial: &str, lifetime: Duration) {
        self.submit(Request::AddCertificate {
            name: "own".to_owned(),
            certificate: Box::new(self.new_certificate(name, serial, lifetime)),
        })
        .unwrap();
    }

    /// Returns the serial number of the certificate that node `i` serves for a server name.
    fn served(&self, i: usize, name: &str) -> Option<&str> {
        let certificate = self.certificates[&i].certificate(name)?;
        assert_eq!(certificate.key, key(&certificate.chain.serial));
        Some(&certificate.chain.serial)
    }

    /// Returns the state of [`HOST`] on the leader.
    fn status(&self) -> CertificateStatus {
        let query = self.cores[self.leader().unwrap()].query();
        query.host_certificates().remove(HOST).unwrap().status
    }

    /// Returns the time until the next attempt for [`HOST`].
    fn time_to_next_attempt(&self) -> Duration {
        self.status().next_attempt.unwrap().since(self.now().wall)
    }

    /// Returns the kinds of the leader's conditions that concern certificates.
    fn tls_conditions(&self) -> Vec<ConditionKind> {
        let conditions = self.cores[self.leader().unwrap()].query().conditions();
        let kinds = conditions.into_iter().map(|condition| condition.kind);
        let tls_kinds = ConditionKind::AcmeEmailMissing..=ConditionKind::CertificateKeyExposed;
        kinds.filter(|kind| tls_kinds.contains(kind)).collect()
    }
}
