use super::*;
use crate::certs::{self, issue_client, issue_server, new_ca};

const NOW: WallTime = WallTime(1_800_000_000_000);

fn self_signed(names: &[&str]) -> certs::CertifiedKey {
    let names = names.iter().map(|name| (*name).to_owned()).collect();
    issue_server(None, names, NOW).unwrap()
}

#[test]
fn read_returns_hosts_and_validity_of_first_certificate() {
    let ca = new_ca(None, NOW).unwrap();
    let names = ["App.example.com", "*.example.org", "10.0.0.1"].map(str::to_owned);
    let site = issue_server(Some(&ca), names.to_vec(), NOW).unwrap();
    let chain_pem = format!("{}{}", site.chain_pem, ca.cert_pem);

    let certificate = read(&chain_pem, &site.key_pem).unwrap();

    let chain = &certificate.chain;
    let hosts: Vec<&str> = chain.hosts.iter().map(HostName::as_str).collect();
    assert_eq!(hosts, ["*.example.org", "app.example.com"]);
    assert_eq!(chain.not_before, WallTime(NOW.0 - 2 * 86_400_000));
    assert_eq!(chain.not_after, WallTime(NOW.0 + 365 * 86_400_000));
    assert_eq!(chain.pem, chain_pem);
    assert_eq!(certificate.key.0, site.key_pem);
}

#[test]
fn read_accepts_each_key_format_in_a_combined_file() {
    for file in [
        include_str!("testdata/rsa-pkcs1.txt"),
        include_str!("testdata/rsa-pkcs8.txt"),
        include_str!("testdata/p256-sec1.txt"),
        include_str!("testdata/ed25519.txt"),
    ] {
        let certificate = read(file, file).unwrap();

        assert_eq!(certificate.chain.serial, "0A1B");
        assert!(!certificate.chain.pem.contains("KEY-----"));
        assert_eq!(certificate.validate(), Ok(()));

        let again = read(&certificate.chain.pem, &certificate.key.0);
        assert_eq!(again, Ok(certificate));
    }
}

#[test]
fn read_names_the_problem_of_a_chain() {
    let site = self_signed(&["app.example.com"]);
    let other = self_signed(&["other.example.com"]);
    let error = |chain: &str| read(chain, &site.key_pem).unwrap_err();

    assert_eq!(error(""), SiteCertError::NoCertificate);
    assert_eq!(error(&site.key_pem), SiteCertError::KeyAsCertificate);
    assert_eq!(error(&other.chain_pem), SiteCertError::KeyMismatch);

    let truncated = &site.chain_pem[..200];
    assert_eq!(error(truncated), SiteCertError::MalformedCertificate(1));

    let with_garbage = format!("{}{}", site.chain_pem, encode("CERTIFICATE", b"garbage"));
    assert_eq!(error(&with_garbage), SiteCertError::MalformedCertificate(2));

    let reversed = format!("{}{}", other.chain_pem, site.chain_pem);
    assert_eq!(error(&reversed), SiteCertError::WrongOrder(2));

    let bundle = site.chain_pem.repeat(100);
    assert_eq!(error(&bundle), SiteCertError::ChainTooLarge);
}

#[test]
fn read_names_the_problem_of_a_key() {
    let site = self_signed(&["app.example.com"]);
    let error = |key: &str| read(&site.chain_pem, key).unwrap_err();

    assert_eq!(error(&site.chain_pem), SiteCertError::NoKey);
    assert_eq!(error(&site.key_pem[..100]), SiteCertError::MalformedKey);

    let p521 = include_str!("testdata/p521.txt");
    assert_eq!(error(p521), SiteCertError::UnsupportedKey);

    let large = encode("PRIVATE KEY", &vec![0; MAX_PRIVATE_KEY_BYTES]);
    assert_eq!(error(&large), SiteCertError::KeyTooLarge);

    let pkcs8 = encode("ENCRYPTED PRIVATE KEY", b"secret");
    assert_eq!(error(&pkcs8), SiteCertError::EncryptedKey);

    let traditional = "-----BEGIN RSA PRIVATE KEY-----\nProc-Type: 4,ENCRYPTED\n\
                       DEK-Info: AES-128-CBC,00\n\nAAAA\n-----END RSA PRIVATE KEY-----\n";
    assert_eq!(error(traditional), SiteCertError::EncryptedKey);
}

#[test]
fn read_names_the_conversion_for_a_key_without_its_public_part() {
    let chain = include_str!("testdata/p256-sec1.txt");
    let key = include_str!("testdata/p256-no-public.txt");

    let error = read(chain, key).unwrap_err().to_string();
    assert!(error.contains("`openssl ec -in KEY"), "{error}");
}

#[test]
fn read_requires_a_bounded_number_of_dns_names() {
    let site = self_signed(&["10.0.0.1"]);
    let result = read(&site.chain_pem, &site.key_pem);
    assert_eq!(result, Err(SiteCertError::NoHosts));

    let count = MAX_CERTIFICATE_HOSTS + 1;
    let names = (0..count).map(|n| format!("h{n}.example.com")).collect();
    let site = issue_server(None, names, NOW).unwrap();
    let result = read(&site.chain_pem, &site.key_pem);
    assert_eq!(result, Err(SiteCertError::TooManyHosts(count)));
}

#[test]
fn read_keeps_a_name_with_an_underscore() {
    let site = self_signed(&["my_app.example.com"]);

    let certificate = read(&site.chain_pem, &site.key_pem).unwrap();
    assert!(certificate.chain.hosts.contains("my_app.example.com"));
}

#[test]
fn read_ignores_byte_order_marks() {
    let site = self_signed(&["app.example.com"]);
    let joined = format!("\u{feff}{}\u{feff}{}", site.chain_pem, site.key_pem);

    let certificate = read(&joined, &joined).unwrap();

    assert_eq!(certificate.chain.pem, site.chain_pem);
    assert_eq!(certificate.key.0, site.key_pem);
}

#[test]
fn read_refuses_a_client_certificate() {
    let ca = new_ca(None, NOW).unwrap();
    let client = issue_client(&ca, "alice", crate::certs::LEAF_LIFETIME, NOW)
        .unwrap()
        .certified;

    let result = read(&client.chain_pem, &client.key_pem);
    assert_eq!(result, Err(SiteCertError::NotForServers));
}

#[test]
fn only_lone_certificate_from_a_ca_lacks_intermediates() {
    let lacks = |chain: &str, key: &str| lacks_intermediates(&read(chain, key).unwrap().chain);

    let ca = new_ca(None, NOW).unwrap();
    let site = issue_server(Some(&ca), vec!["app.example.com".to_owned()], NOW).unwrap();
    assert!(lacks(&site.chain_pem, &site.key_pem));

    let complete = format!("{}{}", site.chain_pem, ca.cert_pem);
    assert!(!lacks(&complete, &site.key_pem));

    let joined = format!("{}{}", site.chain_pem.trim_end(), ca.cert_pem);
    assert!(!lacks(&joined, &site.key_pem));

    let own = self_signed(&["app.example.com"]);
    assert!(!lacks(&own.chain_pem, &own.key_pem));
}

proptest::proptest! {
    #[test]
    fn read_never_panics_on_a_damaged_certificate(index: usize, byte: u8) {
        let file = include_str!("testdata/ed25519.txt");
        let mut der = read_certificates(file).unwrap()[0].to_vec();
        let position = index % der.len();
        der[position] = byte;

        let _ = read(&encode("CERTIFICATE", &der), file);
    }
}
