//! The certificate of this node's dashboard. It has three sources, in this order of precedence:
//!
//! 1. The operator's files, from `--dashboard-cert` and `--dashboard-key`.
//! 2. The cluster's CA. A full node issues the certificate itself, and a worker requests it from a
//!    full node.
//! 3. A self-signed certificate, until the CA is available.

use super::{DASHBOARD_NAME, ServerNames, server_config};
use crate::wall_time;
use anyhow::Context;
use peer_identity::certs::{self, CertifiedKey};
use peer_model::problem::{ConditionKind, NodeProblem};
use peer_operations::agent_handle::AgentHandle;
use peer_operations::relay::Relay;
use rustls::ServerConfig;
use rustls::server::NoClientAuth;
use serde::{Deserialize, Serialize};
use std::io::Read;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::Mutex;
use tokio::time::Instant;

/// Age at which a dashboard's certificate is renewed. This is well before it expires.
const RENEWAL_AGE: Duration = Duration::from_secs(180 * 24 * 60 * 60);
/// The delay before a dashboard tries again to get a certificate from the CA.
const RETRY_DELAY: Duration = Duration::from_secs(10);
/// How often an operator's certificate is read again.
const RELOAD_INTERVAL: Duration = Duration::from_secs(5);
/// The maximum size of an operator's certificate chain or key.
const MAX_PEM_BYTES: u64 = 256 * 1024;

/// The certificate of this node's dashboard. It is kept between connections, because a browser
/// remembers an exception for one certificate.
pub struct DashboardTls {
    agent: AgentHandle,
    relay: Relay,
    names: ServerNames,
    current: Mutex<Option<IssuedCertificate>>,
    /// The operator's certificate, as it was last valid.
    operator_config: parking_lot::Mutex<Option<Arc<ServerConfig>>>,
    files: Option<CertificateFiles>,
}

/// The certificate that the dashboard uses unless the operator has given one.
struct IssuedCertificate {
    config: Arc<ServerConfig>,
    /// The cluster's CA when a certificate was last requested.
    trust_root: String,
    /// The names at that time.
    names: Vec<String>,
    renew_at: Instant,
}

impl DashboardTls {
    /// Creates the source for a dashboard that clients reach under `names`. The certificate in
    /// `files` takes precedence over one from the cluster's CA.
    pub fn new(
        agent: AgentHandle,
        relay: Relay,
        mut names: Vec<String>,
        files: Option<CertificateFiles>,
    ) -> Self {
        names.push(DASHBOARD_NAME.to_owned());
        Self {
            names: ServerNames {
                initial: names,
                agent: agent.clone(),
            },
            agent,
            relay,
            current: Mutex::default(),
            operator_config: parking_lot::Mutex::default(),
            files,
        }
    }

    /// Returns true if the operator has given a certificate.
    pub fn has_own_certificate(&self) -> bool {
        self.files.is_some()
    }

    /// Reloads the operator's certificate until the future is dropped, or returns at once if there
    /// is none. Invalid files, as in the middle of a renewal, do not replace the last valid ones.
    pub async fn follow_files(self: Arc<Self>) {
        while self.has_own_certificate() {
            tokio::time::sleep(RELOAD_INTERVAL).await;
            self.load_files().await;
        }
    }

    /// Reads the operator's certificate, if there is one. If it is invalid, the node reports that
    /// as a problem until a later read succeeds.
    pub async fn load_files(&self) {
        let Some(files) = self.files.clone() else {
            return;
        };
        let Ok(loaded) = tokio::task::spawn_blocking(move || files.load()).await else {
            return;
        };

        let mut problem = None;
        match loaded {
            Ok(config) => *self.operator_config.lock() = Some(config),
            Err(error) => {
                problem = Some(NodeProblem::warning(
                    ConditionKind::CertificateInvalid,
                    format!("the dashboard cannot use its certificate files: {error:#}"),
                    "repair the files, or restart the agent with `--dashboard-cert none`",
                ));
            }
        }

        let problems = self.agent.condition().problems();
        problems.set(ConditionKind::CertificateInvalid, problem);
    }

    /// Returns the configuration for a new connection. The certificate is self-signed until one
    /// from the CA is available.
    pub async fn config(&self) -> anyhow::Result<Arc<ServerConfig>> {
        let operator_config = self.operator_config.lock().clone();
        if let Some(config) = operator_config {
            return Ok(config);
        }

        let trust_root = self
            .agent
            .query(|core| core.query().cluster().trust_root)
            .await?;

        let names = self.names.current();

        // The lock is held while a certificate is issued, so that concurrent connections share it.
        let mut current = self.current.lock().await;
        if let Some(current) = current.as_ref()
            && current.trust_root == trust_root
            && current.names == names
            && Instant::now() < current.renew_at
        {
            return Ok(current.config.clone());
        }

        // If no certificate can be issued now, keep the previous one and try again soon.
        let issued = self.issue().await.and_then(dashboard_config);
        let (config, valid_for) = match (issued, current.take()) {
            (Ok(config), _) => (config, RENEWAL_AGE),
            (Err(_), Some(previous)) => (previous.config, RETRY_DELAY),
            (Err(error), None) => {
                tracing::warn!("the dashboard uses a self-signed certificate for now: {error:#}");
                let self_signed = certs::issue_server(None, names.clone(), wall_time())?;
                (dashboard_config(self_signed)?, RETRY_DELAY)
            }
        };

        *current = Some(IssuedCertificate {
            config: config.clone(),
            trust_root,
            names,
            renew_at: Instant::now() + valid_for,
        });
        Ok(config)
    }

    /// Issues a certificate with this node's copy of the CA, or else requests one from a full node.
    async fn issue(&self) -> anyhow::Result<CertifiedKey> {
        let ca = self.agent.query(|core| core.query().api_ca()).await?;
        if let Some(ca) = ca
            && !self.agent.is_worker()
        {
            return Ok(certs::issue_server(
                Some(&ca),
                self.names.current(),
                wall_time(),
            )?);
        }

        Ok(self.relay.dashboard_certificate().await?)
    }
}

/// An operator's certificate for the dashboard (`--dashboard-cert` and `--dashboard-key`).
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct CertificateFiles {
    /// The PEM file with the certificate and then its intermediate certificates.
    pub cert: PathBuf,
    /// The PEM file with the private key.
    pub key: PathBuf,
}

impl CertificateFiles {
    /// Reads the files, and builds a configuration from them.
    ///
    /// # Errors
    /// Fails if a file is unreadable or invalid, or if the key does not belong to the certificate.
    pub fn load(&self) -> anyhow::Result<Arc<ServerConfig>> {
        let certified = CertifiedKey {
            chain_pem: read_pem("--dashboard-cert", &self.cert)?,
            key_pem: read_pem("--dashboard-key", &self.key)?,
        };

        dashboard_config(certified).with_context(|| {
            format!(
                "--dashboard-cert {} and --dashboard-key {}: expected a certificate and its \
                 unencrypted key, both as PEM",
                self.cert.display(),
                self.key.display()
            )
        })
    }
}

fn read_pem(flag: &str, path: &Path) -> anyhow::Result<String> {
    let mut text = String::new();
    std::fs::File::open(path)
        .and_then(|file| file.take(MAX_PEM_BYTES).read_to_string(&mut text))
        .with_context(|| format!("{flag} {}", path.display()))?;
    Ok(text)
}

/// Builds the dashboard's configuration, which requires no client certificate.
fn dashboard_config(certified: CertifiedKey) -> anyhow::Result<Arc<ServerConfig>> {
    server_config(&certified, Arc::new(NoClientAuth))
}
