//! The settings with which the cluster orders certificates.
//!
//! Only the key of the external account is sealed.

use super::SecretText;
use super::error::{TlsError, check_length, check_pem, check_word};
use crate::limits::{MAX_ACME_CA_BYTES, MAX_ACME_TEXT_BYTES};
use crate::trust::sealed::Sealed;
use serde::{Deserialize, Serialize};

/// The directory of Let's Encrypt's production CA.
pub const DEFAULT_DIRECTORY: &str = "https://acme-v02.api.letsencrypt.org/directory";

/// The settings of ACME. A cluster without this record uses the defaults.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct AcmeSettings {
    /// The account's contact address. Without one, the cluster orders nothing.
    pub email: Option<String>,
    /// The URL of the CA's directory.
    pub directory: String,
    /// Further root certificates for the connection to the CA, as PEM.
    pub ca_pem: Option<String>,
    /// The external account binding (EAB), which some CAs require for a new account.
    pub eab: Option<ExternalAccount>,
    /// The path of the program that publishes the DNS records of challenges.
    pub dns_hook: Option<String>,
    /// Increases with each change. The backoff of attempts under an earlier version does not apply.
    pub version: u64,
}

impl Default for AcmeSettings {
    fn default() -> Self {
        Self {
            email: None,
            directory: DEFAULT_DIRECTORY.to_owned(),
            ca_pem: None,
            eab: None,
            dns_hook: None,
            version: 0,
        }
    }
}

impl AcmeSettings {
    /// Checks all settings except for the sealed one.
    pub fn validate(&self) -> Result<(), TlsError> {
        check_directory(&self.directory)?;

        if let Some(email) = &self.email {
            check_email(email)?;
        }
        if let Some(pem) = &self.ca_pem {
            check_pem("ACME CA file", pem, MAX_ACME_CA_BYTES)?;
        }
        if let Some(path) = &self.dns_hook {
            check_hook(path)?;
        }
        Ok(())
    }
}

/// The credentials of an external account binding (RFC 8555, section 7.3.4).
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ExternalAccount {
    /// The key's id.
    pub key_id: String,
    /// [`UnsealedExternalAccount::key`], sealed with [`Self::SEAL_CONTEXT`].
    pub key: Sealed,
}

impl ExternalAccount {
    /// The context in which the key is sealed.
    pub const SEAL_CONTEXT: &[u8] = b"acme external account";
}

/// An [`ExternalAccount`] with its key in plaintext.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct UnsealedExternalAccount {
    /// The key's id.
    pub key_id: String,
    /// The HMAC key in base64url, as CAs provide it.
    pub key: SecretText,
}

impl UnsealedExternalAccount {
    /// Checks the sizes and the characters of both parts.
    pub fn validate(&self) -> Result<(), TlsError> {
        check_word("EAB key id", &self.key_id, MAX_ACME_TEXT_BYTES)?;
        check_word("EAB key", &self.key.0, MAX_ACME_TEXT_BYTES)
    }
}

/// A change of some [`AcmeSettings`]. `None` keeps a setting, and an empty text restores its
/// default.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct AcmeSettingsChange {
    /// See [`AcmeSettings::email`].
    pub email: Option<String>,
    /// See [`AcmeSettings::directory`].
    pub directory: Option<String>,
    /// See [`AcmeSettings::ca_pem`].
    pub ca_pem: Option<String>,
    /// See [`AcmeSettings::eab`]. `Some(None)` removes the binding.
    pub eab: Option<Option<UnsealedExternalAccount>>,
    /// See [`AcmeSettings::dns_hook`].
    pub dns_hook: Option<String>,
}

impl AcmeSettingsChange {
    /// Returns the changed settings. The caller changes the sealed `eab` and the `version`.
    pub fn apply_to(&self, mut settings: AcmeSettings) -> Result<AcmeSettings, TlsError> {
        if let Some(email) = &self.email {
            settings.email = non_empty(email);
        }
        if let Some(directory) = &self.directory {
            settings.directory =
                non_empty(directory).unwrap_or_else(|| DEFAULT_DIRECTORY.to_owned());
        }
        if let Some(pem) = &self.ca_pem {
            settings.ca_pem = non_empty(pem);
        }
        if let Some(path) = &self.dns_hook {
            settings.dns_hook = non_empty(path);
        }

        settings.validate()?;
        Ok(settings)
    }
}

fn non_empty(text: &str) -> Option<String> {
    (!text.is_empty()).then(|| text.to_owned())
}

pub(super) fn check_email(email: &str) -> Result<(), TlsError> {
    const SUBJECT: &str = "ACME email address";
    check_word(SUBJECT, email, MAX_ACME_TEXT_BYTES)?;

    let (user, domain) = email.split_once('@').unwrap_or_default();
    let has_both_parts = !user.is_empty() && !domain.is_empty() && !domain.contains('@');

    // The address becomes a `mailto:` URL, in which these characters have other meanings.
    if !has_both_parts || email.contains([',', '?', ':', '<', '>']) {
        let reason = "expected one address, such as ops@example.com";
        return Err(TlsError::invalid(SUBJECT, reason));
    }
    Ok(())
}

pub(super) fn check_directory(url: &str) -> Result<(), TlsError> {
    const SUBJECT: &str = "ACME directory";
    check_word(SUBJECT, url, MAX_ACME_TEXT_BYTES)?;

    let rest = url.strip_prefix("https://").unwrap_or_default();
    if rest.is_empty() || rest.starts_with('/') {
        let reason = format!("expected an HTTPS URL, such as {DEFAULT_DIRECTORY}");
        return Err(TlsError::invalid(SUBJECT, reason));
    }
    Ok(())
}

fn check_hook(path: &str) -> Result<(), TlsError> {
    const SUBJECT: &str = "ACME DNS hook";
    check_length(SUBJECT, path, MAX_ACME_TEXT_BYTES)?;

    if !path.starts_with('/') || path.contains(char::is_control) {
        let reason = "expected the absolute path of a program that every full node has";
        return Err(TlsError::invalid(SUBJECT, reason));
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn change_keeps_other_settings_and_empty_text_restores_default() {
        let old = AcmeSettings {
            email: Some("ops@example.com".into()),
            directory: "https://ca.example/dir".into(),
            dns_hook: Some("/usr/bin/hook".into()),
            ..AcmeSettings::default()
        };
        let change = AcmeSettingsChange {
            directory: Some(String::new()),
            dns_hook: Some(String::new()),
            ..AcmeSettingsChange::default()
        };

        let expected = AcmeSettings {
            email: old.email.clone(),
            ..AcmeSettings::default()
        };
        assert_eq!(change.apply_to(old), Ok(expected));
    }

    #[test]
    fn malformed_settings_are_refused() {
        for email in ["ops", "@a", "a@", "a@b@c", "a@b,c", "mailto:a@b", "a b@c"] {
            assert!(check_email(email).is_err(), "{email}");
        }
        for url in ["http://ca.example", "https://", "https:///dir", "ca"] {
            assert!(check_directory(url).is_err(), "{url}");
        }
        for path in ["hook", "/bin/hook\n"] {
            assert!(check_hook(path).is_err(), "{path}");
        }
    }
}
