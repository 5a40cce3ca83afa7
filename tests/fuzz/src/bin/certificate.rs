//! Fuzz target for PEM files with certificates and a key. The key must stay out of the public part,
//! and what the cluster stores must read as the same certificate.
#![no_main]

use libfuzzer_sys::fuzz_target;
use peer_identity::site_certs;

fuzz_target!(|data: &[u8]| {
    let Ok(text) = std::str::from_utf8(data) else {
        return;
    };
    let Ok(certificate) = site_certs::read(text, text) else {
        return;
    };

    assert!(!certificate.chain.pem.contains("PRIVATE KEY"));
    assert!(!certificate.chain.hosts.is_empty());

    let stored = site_certs::read(&certificate.chain.pem, &certificate.key.0);
    assert_eq!(stored, Ok(certificate));
});
