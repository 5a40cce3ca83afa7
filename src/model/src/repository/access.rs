//! The URL and the credentials of a repository.

use crate::limits::MAX_REPOSITORY_ACCESS_BYTES;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::fmt;

/// The variables that would override the URL or the password start with these.
const RESERVED_PREFIXES: [&str; 2] = ["RESTIC_REPOSITORY", "RESTIC_PASSWORD"];
/// A variable is a credential if its name contains one of these.
const CREDENTIAL_WORDS: [&str; 6] = ["KEY", "SECRET", "PASS", "TOKEN", "SAS", "PROXY"];
/// A shorter credential is not masked, because it would match inside of ordinary words.
const MIN_MASKED_BYTES: usize = 4;

/// Everything that restic needs to open a repository. `Debug` prints only the location.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct RepositoryAccess {
    /// The repository in restic's notation, such as `s3:s3.example.com/bucket`.
    pub url: String,
    /// The password that encrypts the repository.
    pub password: String,
    /// Further environment variables of restic, such as the credentials of the storage.
    pub env: BTreeMap<String, String>,
}

/// The reason why a [`RepositoryAccess`] is invalid. No message contains a credential.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum AccessError {
    /// The URL has no backend, and is no absolute path.
    #[error(
        "the URL is invalid: expected restic's notation, such as s3:HOST/BUCKET, \
         sftp:USER@HOST:/PATH, rest:https://HOST/ or an absolute path"
    )]
    InvalidUrl,
    /// restic would split the URL inside of its password, and print the first part.
    #[error("the password in the URL needs percent-encoding, such as %2F for / and %23 for #")]
    UnencodedPassword,
    /// The URL has parameters for rclone.
    #[error(
        "rclone would get the parameters in the URL on its command line: set them as RCLONE_* \
         variables in the file of environment variables"
    )]
    RcloneParameters,
    /// The password is empty or has a NUL byte.
    #[error("the password must be text, and must not be empty")]
    InvalidPassword,
    /// A variable cannot be passed to a program.
    #[error("an environment variable is invalid: expected lines of the form NAME=VALUE")]
    InvalidVariable,
    /// A variable would override the URL or the password.
    #[error("remove the variable {0}: the URL and the password have their own flags")]
    ReservedVariable(String),
    /// The values exceed [`MAX_REPOSITORY_ACCESS_BYTES`].
    #[error("the URL, the password and the variables exceed {MAX_REPOSITORY_ACCESS_BYTES} bytes")]
    TooLarge,
}

impl RepositoryAccess {
    /// Checks that restic can be started with these values.
    pub fn validate(&self) -> Result<(), AccessError> {
        self.validate_url()?;
        if self.password.is_empty() || self.password.contains('\0') {
            return Err(AccessError::InvalidPassword);
        }

        let mut bytes = self.url.len() + self.password.len();
        for (name, value) in &self.env {
            validate_variable(name, value)?;
            bytes += name.len() + value.len();
        }

        if bytes > MAX_REPOSITORY_ACCESS_BYTES {
            return Err(AccessError::TooLarge);
        }
        Ok(())
    }

    fn validate_url(&self) -> Result<(), AccessError> {
        if self.url.contains(char::is_control) {
            return Err(AccessError::InvalidUrl);
        }
        if self.is_local() {
            return Ok(());
        }

        if password_in(&self.url).is_some_and(|password| password.contains(['/', '?', '#', ' '])) {
            return Err(AccessError::UnencodedPassword);
        }

        match self.url.split_once(':') {
            None | Some(("local" | "http" | "https", _)) => Err(AccessError::InvalidUrl),
            Some(("rclone", remote)) if remote.contains('=') => Err(AccessError::RcloneParameters),
            Some(_) => Ok(()),
        }
    }

    /// Returns true if the repository is a directory of the machine that runs restic.
    pub fn is_local(&self) -> bool {
        self.url.starts_with('/') || self.url.starts_with("local:/")
    }

    /// Returns the URL with `***` in place of a password.
    pub fn location(&self) -> String {
        Self::location_of(&self.url)
    }

    /// Like [`Self::location`], for any `url`.
    pub fn location_of(url: &str) -> String {
        match password_in(url) {
            Some(password) => url.replacen(&format!(":{password}@"), ":***@", 1),
            None => url.to_owned(),
        }
    }

    /// Replaces every credential in a message of restic with `***`.
    pub fn mask(&self, message: &str) -> String {
        let mut credentials = vec![self.password.as_str()];
        credentials.extend(password_in(&self.url));
        for (name, value) in &self.env {
            let name = name.to_ascii_uppercase();
            if CREDENTIAL_WORDS.iter().any(|word| name.contains(word)) {
                credentials.push(value);
            }
        }

        // One credential may contain another.
        credentials.sort_by_key(|credential| std::cmp::Reverse(credential.len()));

        let mut masked = message.replace(&self.url, &self.location());
        for credential in credentials {
            if credential.len() >= MIN_MASKED_BYTES {
                masked = masked.replace(credential, "***");
            }
        }
        masked
    }
}

/// Returns the password in `SCHEME://USER:PASSWORD@HOST`, even if it lacks its percent-encoding.
fn password_in(url: &str) -> Option<&str> {
    let (_, rest) = url.split_once("://")?;
    let (user_info, _) = rest.rsplit_once('@')?;
    let (_, password) = user_info.split_once(':')?;
    Some(password)
}

fn validate_variable(name: &str, value: &str) -> Result<(), AccessError> {
    let is_word = name.chars().all(|c| c.is_ascii_alphanumeric() || c == '_');
    if name.is_empty() || !is_word || value.contains('\0') {
        return Err(AccessError::InvalidVariable);
    }

    if RESERVED_PREFIXES
        .iter()
        .any(|start| name.starts_with(start))
    {
        return Err(AccessError::ReservedVariable(name.to_owned()));
    }
    Ok(())
}

impl fmt::Debug for RepositoryAccess {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "RepositoryAccess({})", self.location())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn access(url: &str) -> RepositoryAccess {
        RepositoryAccess {
            url: url.to_owned(),
            password: "hunter2".to_owned(),
            env: [("B2_ACCOUNT_KEY".to_owned(), "hunter2-b2".to_owned())].into(),
        }
    }

    #[test]
    fn message_with_credentials_is_masked() {
        let access = access("rest:https://ann:a/b@c@host/");

        let masked = access.mask("rest:https://ann:a/b@c@host/ hunter2 hunter2-b2 a/b@c");

        assert_eq!(masked, "rest:https://ann:***@host/ *** *** ***");
    }

    #[test]
    fn url_that_depends_on_directory_or_leaks_is_refused() {
        for url in [
            "",
            "dir",
            "local:dir",
            "https://a/",
            "rest:http://u:a/b@host/",
            "rclone::s3,key=x:b",
        ] {
            assert!(access(url).validate().is_err(), "{url}");
        }
        for url in ["/srv/restic", "sftp:ann@host:/srv", "rclone:drive:peer"] {
            assert_eq!(access(url).validate(), Ok(()));
            assert_eq!(access(url).location(), url);
        }
    }
}
