//! The cryptography of every TLS and QUIC connection.

use rustls::crypto::CryptoProvider;
use std::sync::Arc;

/// Returns the algorithms of `ring`.
///
/// rustls prefers AWS-LC, which adds post-quantum key exchange. The tunnel and the node keys need
/// `ring` in any case, and AWS-LC would be a second, much larger C library in every build.
#[expect(deprecated, reason = "see above")]
pub fn crypto_provider() -> Arc<CryptoProvider> {
    Arc::new(rustls::crypto::ring::default_provider())
}
