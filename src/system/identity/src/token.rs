//! The text form of a join token: `PEERTKN-2-<cluster id>-<server digest>-<secret>`.
//!
//! The digest authenticates the cluster, and the secret authenticates the joining node: see
//! [`peer_crypto::TokenSecret`]. Errors and `Debug` output never contain the secret.

use super::random::{self, RandomError};
use peer_crypto::{ClientKey, ServerDigest, TokenSecret};
use peer_model::ids::{ClusterId, ID_TEXT_LEN, TokenId};
use std::fmt;
use std::str::FromStr;

const PREFIX: &str = "PEERTKN";
const VERSION: u32 = 2;

/// A well-formed join token.
#[derive(Clone, PartialEq, Eq)]
pub struct Token {
    cluster: ClusterId,
    server: ServerDigest,
    key: ClientKey,
}

/// An error from parsing a join token.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum TokenError {
    /// The text is empty.
    #[error("the token is empty")]
    Empty,
    /// The text is [`Token::PLACEHOLDER`].
    #[error("this cluster has no token that never expires: run `peer token` on a full node")]
    Placeholder,
    /// The text is a Docker Swarm token.
    #[error("this is a Docker Swarm token, not a peer token (expected {PREFIX}-{VERSION}-…)")]
    Swarm,
    /// The prefix or the version is missing.
    #[error("not a join token (expected {PREFIX}-{VERSION}-…)")]
    Prefix,
    /// The token has this version, which is newer than this build or not a number.
    #[error(
        "the token has version {0:?}, but this build reads only version {VERSION}: \
         upgrade peer on this node"
    )]
    Version(String),
    /// The token has this version, which is older than this build reads.
    #[error(
        "the token has version {0}, which is older than this build reads ({VERSION}): \
         upgrade peer on the node that printed it"
    )]
    OlderVersion(u32),
    /// A part of the token is too short.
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

/// Compares two secrets in constant time.
pub fn same_secret(a: &str, b: &str) -> bool {
    subtle::ConstantTimeEq::ct_eq(a.as_bytes(), b.as_bytes()).into()
}

impl Token {
    /// The text that Docker's API shows for a role without a standing token.
    pub const PLACEHOLDER: &str = "RUN-peer-token-TO-GET-ONE";

    /// Derives the token of `cluster` from the issuer's secret.
    pub fn new(cluster: ClusterId, secret: TokenSecret) -> Self {
        Self {
            cluster,
            server: secret.server_key(cluster).digest(),
            key: secret.client_key(cluster),
        }
    }

    /// Generates a token. It is not valid until the cluster has received the returned secret.
    pub fn generate(cluster: ClusterId) -> Result<(Self, TokenSecret), RandomError> {
        let secret = TokenSecret(random::bytes()?);
        Ok((Self::new(cluster, secret), secret))
    }

    /// Parses a token, ignoring surrounding whitespace.
    pub fn parse(text: &str) -> Result<Self, TokenError> {
        let text = text.trim();
        if text.is_empty() {
            return Err(TokenError::Empty);
        }

        if text == Self::PLACEHOLDER {
            return Err(TokenError::Placeholder);
        }

        let mut parts = text.split('-');
        match parts.next() {
            Some(PREFIX) => {}
            Some("SWMTKN") => return Err(TokenError::Swarm),
            _ => return Err(TokenError::Prefix),
        }
        check_version(parts.next().unwrap_or_default())?;

        let cluster = parse_part("cluster id", parts.next().unwrap_or_default())?;
        let digest = parse_part("digest", parts.next().unwrap_or_default())?;
        let secret = parse_part("secret", parts.next().unwrap_or_default())?;
        if parts.next().is_some() {
            return Err(TokenError::Malformed("end"));
        }

        Ok(Self {
            cluster: ClusterId::from_u128(cluster),
            server: ServerDigest(digest.to_be_bytes()),
            key: ClientKey(secret.to_be_bytes()),
        })
    }

    /// Returns the cluster that the token belongs to.
    pub fn cluster(&self) -> ClusterId {
        self.cluster
    }

    /// Returns the digest of the key that authenticates the cluster.
    pub fn server_digest(&self) -> ServerDigest {
        self.server
    }

    /// Returns the key that authenticates the joining node.
    pub fn client_key(&self) -> ClientKey {
        self.key
    }

    /// Returns the id under which the cluster lists the token.
    pub fn id(&self) -> TokenId {
        TokenId::from_key(&self.key.public_key())
    }
}

fn check_version(text: &str) -> Result<(), TokenError> {
    if text == VERSION.to_string() {
        return Ok(());
    }
    if text.is_empty() {
        return Err(TokenError::Prefix);
    }

    match text.parse() {
        Ok(older @ ..VERSION) => Err(TokenError::OlderVersion(older)),
        _ => Err(TokenError::Version(text.chars().take(8).collect())),
    }
}

/// Parses 128 bits in the text format of ids.
fn parse_part(part: &'static str, text: &str) -> Result<u128, TokenError> {
    if text.len() < ID_TEXT_LEN {
        return Err(TokenError::Truncated {
            part,
            actual: text.len(),
            expected: ID_TEXT_LEN,
        });
    }

    text.parse()
        .map(TokenId::as_u128)
        .map_err(|_| TokenError::Malformed(part))
}

impl fmt::Display for Token {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        // These are not ids, but they use the same text format.
        let server = TokenId::from_u128(u128::from_be_bytes(self.server.0));
        let key = TokenId::from_u128(u128::from_be_bytes(self.key.0));

        write!(f, "{PREFIX}-{VERSION}-{}-{server}-{key}", self.cluster)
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
        Token::generate(ClusterId::from_u128(u128::MAX - 7))
            .unwrap()
            .0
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
                Err(TokenError::Truncated { .. }) => assert!(len >= "PEERTKN-2".len()),
                Err(TokenError::Empty | TokenError::Prefix) => assert!(len <= "PEERTKN-2".len()),
                other => panic!("cut to {len}: {other:?}"),
            }
        }
    }

    #[test]
    fn parse_error_identifies_the_problem() {
        let text = token().to_string();
        assert_eq!(Token::parse("SWMTKN-1-abc-def"), Err(TokenError::Swarm));
        assert_eq!(Token::parse("hello"), Err(TokenError::Prefix));
        assert_eq!(
            Token::parse(&text.replacen("-2-", "-3-", 1)),
            Err(TokenError::Version("3".to_owned()))
        );
        assert_eq!(
            Token::parse(&text.replacen("-2-", "-1-", 1)),
            Err(TokenError::OlderVersion(1))
        );
        assert_eq!(
            Token::parse(&format!("{text}x")),
            Err(TokenError::Malformed("secret"))
        );
        assert_eq!(
            Token::parse(&format!("{text}-x")),
            Err(TokenError::Malformed("end"))
        );
        assert_eq!(
            Token::parse(&text.to_uppercase()),
            Err(TokenError::Malformed("cluster id"))
        );
        let non_ascii = format!("PEERTKN-2-{}é-{}", "0".repeat(23), "0".repeat(25));
        assert_eq!(
            Token::parse(&non_ascii),
            Err(TokenError::Malformed("cluster id"))
        );
    }

    proptest::proptest! {
        #[test]
        fn parsing_arbitrary_text_never_panics(text in ".*", tail in "[-0-9a-zé]{0,90}") {
            let _ = Token::parse(&text);
            let _ = Token::parse(&format!("PEERTKN-2-{tail}"));
        }
    }

    #[test]
    fn same_secret_matches_only_equal_secrets() {
        let a = random::secret().unwrap();
        let b = random::secret().unwrap();
        assert!(same_secret(&a, &a.clone()));
        assert!(!same_secret(&a, &b));
        assert!(!same_secret(&a, &a[1..]));
    }
}
