//! The URL and the credentials of a restic repository, which stores backups.

use crate::limits::MAX_REPOSITORY_ACCESS_BYTES;
use crate::masking::{Masker, mask_url_password, url_password};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::fmt;
use std::net::IpAddr;

/// The variables that would override the URL or the password start with these.
const RESERVED_PREFIXES: [&str; 2] = ["RESTIC_REPOSITORY", "RESTIC_PASSWORD"];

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
        if self.local_path().is_some() {
            return Ok(());
        }

        if url_password(&self.url).is_some_and(|password| password.contains(['/', '?', '#', ' '])) {
            return Err(AccessError::UnencodedPassword);
        }

        match self.url.split_once(':') {
            // An absolute path has returned above, so `local:` has a relative one here. An HTTP URL
            // lacks its backend, such as `rest:`.
            None | Some(("local" | "http" | "https", _)) => Err(AccessError::InvalidUrl),
            Some(("rclone", remote)) if remote.contains('=') => Err(AccessError::RcloneParameters),
            Some(_) => Ok(()),
        }
    }

    /// Returns the path if the repository is a directory of the machine that runs restic.
    pub fn local_path(&self) -> Option<&str> {
        ["", "local:", "rclone:", "rclone::local:"]
            .into_iter()
            .filter_map(|backend| self.url.strip_prefix(backend))
            .find(|path| path.starts_with('/'))
    }

    /// Returns true if the URL can mean another place on each machine: a path, or a server on the
    /// loopback address.
    pub fn depends_on_machine(&self) -> bool {
        let is_loopback = |host: &str| {
            host.eq_ignore_ascii_case("localhost")
                || host.parse().is_ok_and(|ip: IpAddr| ip.is_loopback())
        };
        self.local_path().is_some() || self.server_host().is_some_and(is_loopback)
    }

    /// Returns the host of the backends whose URL has one.
    fn server_host(&self) -> Option<&str> {
        let ("rest" | "s3" | "sftp", address) = self.url.split_once(':')? else {
            return None;
        };

        let address = address.split_once("//").map_or(address, |(_, rest)| rest);
        let authority = address.split('/').next()?;
        let host_and_port = authority.rsplit('@').next()?;
        match host_and_port.strip_prefix('[') {
            Some(ipv6) => ipv6.split(']').next(),
            None => host_and_port.split(':').next(),
        }
    }

    /// Returns the URL with `***` in place of a password.
    pub fn location(&self) -> String {
        Self::location_of(&self.url)
    }

    /// Like [`Self::location`], for any `url`.
    pub fn location_of(url: &str) -> String {
        mask_url_password(url)
    }

    /// Replaces every credential in a message of restic with `***`.
    pub fn mask(&self, message: &str) -> String {
        let mut masker = Masker::default();
        masker.add_credential(&self.password);
        masker.add_credential(url_password(&self.url).unwrap_or_default());
        for (name, value) in &self.env {
            masker.add_credentials_of_variable(name, value);
        }

        masker.mask(message)
    }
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

    #[test]
    fn password_in_url_of_variable_or_proxy_is_masked() {
        let mut access = access("rclone:dav:peer");
        let url = "https://ann:swordfish@dav.test/".to_owned();
        access.env.insert("RCLONE_CONFIG_DAV_URL".to_owned(), url);

        let masked = access.mask("swordfish refused by http://bob:opensesame@proxy:3128");

        assert_eq!(masked, "*** refused by http://bob:***@proxy:3128");
    }

    #[test]
    fn path_and_loopback_server_depend_on_machine() {
        for (url, expected) in [
            ("/backups", true),
            ("local:/backups", true),
            ("rclone:/backups", true),
            ("sftp:root@localhost:/backups", true),
            ("sftp://root@[::1]:22//backups", true),
            ("rest:http://ann:pw@127.0.0.1:8000/", true),
            ("s3:localhost:9000/peer", true),
            ("s3:https://s3.example.com/localhost", false),
            ("sftp:localhost@nas:/peer", false),
            ("rclone:drive:peer", false),
        ] {
            assert_eq!(access(url).depends_on_machine(), expected, "{url}");
        }
    }
}
