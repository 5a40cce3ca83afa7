//! The join token: `PEERTKN-1-<CA digest>-<secret>`.
//!
//! The joining node authenticates the cluster by the digest. The cluster authenticates the joining
//! node by the secret. Errors and `Debug` output never contain the secret.

use super::random::{self, RandomError};
use peer_model::ids::{ID_TEXT_LEN, TaskId};
use std::fmt;
use std::str::FromStr;

const PREFIX: &str = "PEERTKN";
const VERSION: u32 = 1;
const DIGEST_TEXT_LEN: usize = 2 * ID_TEXT_LEN;

/// SHA-256 of the CA certificate's DER bytes.
pub type CaDigest = [u8; 32];

/// A well-formed join token.
#[derive(Clone, PartialEq, Eq)]
pub struct Token {
    ca: CaDigest,
    secret: String,
}

/// An error from parsing a join token.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum TokenError {
    /// The text is empty.
    #[error("the token is empty")]
    Empty,
    /// The text is a Docker Swarm token.
    #[error("this is a Docker Swarm token, not a peer token (expected {PREFIX}-{VERSION}-…)")]
    Swarm,
    /// The prefix or the version is missing.
    #[error("not a join token (expected {PREFIX}-{VERSION}-…)")]
    Prefix,
    /// The token has this version, which is newer than this build or not a number.
    #[error("the token has version {0:?}, but this build reads only version {VERSION}: upgrade peer on this node")]
    Version(String),
    /// The token has this version, which is older than this build reads.
    #[error(
        "the token has version {0}, which is older than this build reads ({VERSION}): upgrade peer on the node that printed it"
    )]
    OlderVersion(u32),
    /// The digest or the secret is too short.
    #[error("the token is truncated: its {part} has {actual} of {expected} characters")]
    Truncated {
        /// The name of the short part.
        part: &'static str,
        /// The part's actual length.
        actual: usize,
        /// The part's required length.
        expected: usize,
    },
    /// The named part is too long or has invalid characters.
    #[error("the token's {0} is malformed")]
    Malformed(&'static str),
}

/// Generates a new join secret.
pub fn generate_secret() -> Result<String, RandomError> {
    random::secret()
}

/// Compares two secrets in constant time.
pub fn same_secret(a: &str, b: &str) -> bool {
    subtle::ConstantTimeEq::ct_eq(a.as_bytes(), b.as_bytes()).into()
}

impl Token {
    /// Builds a token. Fails if `secret` is not in the format of [`generate_secret`].
    pub fn new(ca: CaDigest, secret: &str) -> Result<Self, TokenError> {
        let secret = check_secret(secret)?;
        Ok(Self { ca, secret })
    }

    /// Parses a token, ignoring surrounding whitespace.
    pub fn parse(text: &str) -> Result<Self, TokenError> {
        let text = text.trim();
        if text.is_empty() {
            return Err(TokenError::Empty);
        }
        let mut parts = text.split('-');
        match parts.next() {
            Some(PREFIX) => {}
            Some("SWMTKN") => return Err(TokenError::Swarm),
            _ => return Err(TokenError::Prefix),
        }
        match parts.next() {
            Some(version) if version == VERSION.to_string() => {}
            Some("") | None => return Err(TokenError::Prefix),
            Some(other) => {
                return Err(match other.parse() {
                    Ok(older @ ..VERSION) => TokenError::OlderVersion(older),
                    _ => TokenError::Version(other.chars().take(8).collect()),
                });
            }
        }
        let digest = parts.next().unwrap_or_default();
        let secret = parts.next().unwrap_or_default();
        let ca = parse_digest(digest)?;
        let token = Self::new(ca, secret)?;
        match parts.next() {
            None => Ok(token),
            Some(_) => Err(TokenError::Malformed("end")),
        }
    }

    /// Returns the digest of the cluster's CA certificate.
    pub fn ca(&self) -> &CaDigest {
        &self.ca
    }

    /// Returns the join secret.
    pub fn secret(&self) -> &str {
        &self.secret
    }
}

fn parse_digest(text: &str) -> Result<CaDigest, TokenError> {
    const PART: &str = "CA digest";
    check_len(PART, text, DIGEST_TEXT_LEN)?;
    let (Some(high), Some(low)) = (text.get(..ID_TEXT_LEN), text.get(ID_TEXT_LEN..)) else {
        return Err(TokenError::Malformed(PART));
    };
    let mut digest = [0; 32];
    for (half, out) in [high, low].into_iter().zip(digest.chunks_exact_mut(16)) {
        let value: TaskId = half.parse().map_err(|_| TokenError::Malformed(PART))?;
        out.copy_from_slice(&value.as_u128().to_be_bytes());
    }
    Ok(digest)
}

fn check_secret(text: &str) -> Result<String, TokenError> {
    const PART: &str = "secret";
    check_len(PART, text, ID_TEXT_LEN)?;
    text.parse::<TaskId>().map_err(|_| TokenError::Malformed(PART))?;
    Ok(text.to_owned())
}

fn check_len(part: &'static str, text: &str, expected: usize) -> Result<(), TokenError> {
    match text.len() {
        actual if actual < expected => Err(TokenError::Truncated { part, actual, expected }),
        actual if actual > expected => Err(TokenError::Malformed(part)),
        _ => Ok(()),
    }
}

impl fmt::Display for Token {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{PREFIX}-{VERSION}-")?;
        for half in self.ca.chunks_exact(16) {
            let value = half.iter().fold(0u128, |v, b| (v << 8) | u128::from(*b));
            write!(f, "{}", TaskId::from_u128(value))?;
        }
        write!(f, "-{}", self.secret)
    }
}

impl fmt::Debug for Token {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Token(…)")
    }
}

impl FromStr for Token {
    type Err = TokenError;
    fn from_str(text: &str) -> Result<Self, TokenError> {
        Self::parse(text)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn token() -> Token {
        let mut ca = [7; 32];
        ca[0] = 0xff;
        ca[31] = 1;
        Token::new(ca, &generate_secret().unwrap()).unwrap()
    }

    #[test]
    fn token_round_trips_and_ignores_surrounding_whitespace() {
        let token = token();
        assert_eq!(Token::parse(&token.to_string()), Ok(token.clone()));
        assert_eq!(Token::parse(&format!("  {token}\n")), Ok(token.clone()));
        assert_eq!(format!("{token:?}"), "Token(…)");
    }

    #[test]
    fn truncated_token_is_rejected_at_every_length() {
        let text = token().to_string();
        for len in 0..text.len() {
            match Token::parse(&text[..len]) {
                Err(TokenError::Truncated { .. }) => assert!(len >= "PEERTKN-1".len()),
                Err(TokenError::Empty | TokenError::Prefix) => assert!(len <= "PEERTKN-1".len()),
                other => panic!("cut to {len}: {other:?}"),
            }
        }
    }

    #[test]
    fn parse_error_identifies_the_problem() {
        let text = token().to_string();
        assert_eq!(Token::parse("SWMTKN-1-abc-def"), Err(TokenError::Swarm));
        assert_eq!(Token::parse("hello"), Err(TokenError::Prefix));
        assert_eq!(Token::parse(&text.replacen("-1-", "-2-", 1)), Err(TokenError::Version("2".to_owned())));
        assert_eq!(Token::parse(&text.replacen("-1-", "-0-", 1)), Err(TokenError::OlderVersion(0)));
        assert_eq!(Token::parse(&format!("{text}x")), Err(TokenError::Malformed("secret")));
        assert_eq!(Token::parse(&format!("{text}-x")), Err(TokenError::Malformed("end")));
        assert_eq!(Token::parse(&text.to_uppercase()), Err(TokenError::Malformed("CA digest")));
        let non_ascii = format!("PEERTKN-1-{}é-{}", "0".repeat(48), "0".repeat(25));
        assert_eq!(Token::parse(&non_ascii), Err(TokenError::Malformed("CA digest")));
    }

    proptest::proptest! {
        #[test]
        fn parsing_arbitrary_text_never_panics(text in ".*", tail in "[-0-9a-zé]{0,90}") {
            let _ = Token::parse(&text);
            let _ = Token::parse(&format!("PEERTKN-1-{tail}"));
        }
    }

    #[test]
    fn same_secret_matches_only_equal_secrets() {
        let (a, b) = (generate_secret().unwrap(), generate_secret().unwrap());
        assert!(same_secret(&a, &a.clone()));
        assert!(!same_secret(&a, &b));
        assert!(!same_secret(&a, &a[1..]));
    }
}
