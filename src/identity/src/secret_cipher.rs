//! Encryption of secrets with AES-256-GCM.
//!
//! The key is derived from the cluster's CA key, which only members have. The secret's id is
//! authenticated as associated data. A secret is thus encrypted in every record, on disk and on the
//! wire. It is decrypted only in the memory of a node that is about to create a container with it.
//!
//! A sealed secret consists of a version byte, the nonce, the ciphertext and the tag.

use crate::random::RandomError;
use peer_model::engine::{ContainerPlan, EngineOp};
use peer_model::ids::ObjectId;
use peer_model::object::{FileContent, ObjectKind};
use peer_model::spec::{target_path, template};
use ring::aead::{AES_256_GCM, Aad, LessSafeKey, NONCE_LEN, Nonce, UnboundKey};
use ring::hkdf::{HKDF_SHA256, Salt};
use ring::rand::{SecureRandom, SystemRandom};
use std::cmp::Ordering;

const VERSION: u8 = 1;
const SALT: &[u8] = b"peer";
const PURPOSE: &[u8] = b"secrets at rest, version 1";

/// An error from encrypting or decrypting a secret.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum CipherError {
    /// The ciphertext is damaged, or belongs to another key or secret id.
    #[error("encrypted with another cluster's key, or damaged")]
    InvalidCiphertext,
    /// The ciphertext has this format version, which is newer than this build.
    #[error("encrypted with format version {0}, which this build does not support: upgrade peer on this node")]
    NewerVersion(u8),
    /// The ciphertext has this format version, which is older than this build reads.
    #[error("encrypted with format version {0}, which this build no longer supports: create the secret again")]
    OlderVersion(u8),
    /// The plaintext exceeds the AES-GCM limit.
    #[error("the secret is too long to encrypt")]
    TooLong,
    /// No nonce could be generated.
    #[error(transparent)]
    Random(#[from] RandomError),
}

/// Encrypts and decrypts the secrets of one cluster.
pub struct SecretCipher {
    key: LessSafeKey,
}

impl SecretCipher {
    /// Derives the encryption key from the cluster's CA key, given as PEM.
    pub fn new(cluster_key_pem: &str) -> Self {
        // Ignore whitespace, because the PEM text may have been rewrapped in transit.
        let key: String = cluster_key_pem.split_whitespace().collect();
        let derived = Salt::new(HKDF_SHA256, SALT).extract(key.as_bytes());
        let derived = derived.expand(&[PURPOSE], &AES_256_GCM).map(UnboundKey::from);
        // HKDF fails only for outputs longer than 255 hashes. This key is one hash long.
        Self { key: LessSafeKey::new(derived.expect("a key of 32 bytes from HKDF-SHA256")) }
    }

    /// Encrypts the secret `id` with a new random nonce.
    pub fn seal(&self, id: ObjectId, plaintext: &[u8]) -> Result<Vec<u8>, CipherError> {
        let mut nonce = [0; NONCE_LEN];
        SystemRandom::new().fill(&mut nonce).map_err(|_| RandomError)?;
        let mut body = plaintext.to_vec();
        self.key
            .seal_in_place_append_tag(Nonce::assume_unique_for_key(nonce), aad(id), &mut body)
            .map_err(|_| CipherError::TooLong)?;
        Ok([&[VERSION], nonce.as_slice(), &body].concat())
    }

    /// Decrypts and authenticates the secret `id`.
    pub fn open(&self, id: ObjectId, sealed: &[u8]) -> Result<Vec<u8>, CipherError> {
        let (version, rest) = sealed.split_first().ok_or(CipherError::InvalidCiphertext)?;
        match version.cmp(&VERSION) {
            Ordering::Less => return Err(CipherError::OlderVersion(*version)),
            Ordering::Greater => return Err(CipherError::NewerVersion(*version)),
            Ordering::Equal => {}
        }
        let (nonce, body) = rest.split_at_checked(NONCE_LEN).ok_or(CipherError::InvalidCiphertext)?;
        let nonce = Nonce::try_assume_unique_for_key(nonce).map_err(|_| CipherError::InvalidCiphertext)?;
        let mut body = body.to_vec();
        let plaintext_len =
            self.key.open_in_place(nonce, aad(id), &mut body).map_err(|_| CipherError::InvalidCiphertext)?.len();
        body.truncate(plaintext_len);
        Ok(body)
    }

    /// Decrypts the secrets and expands the file templates of a `Create` operation. A secret that
    /// fails to decrypt stays sealed, and the engine driver rejects it.
    pub fn prepare_files(&self, op: &mut EngineOp) {
        let EngineOp::Create(plan) = op else { return };
        for resolved in &mut plan.files {
            let FileContent::Encrypted(sealed) = &resolved.content else { continue };
            match self.open(resolved.file.id.object(), sealed) {
                Ok(plaintext) => resolved.content = FileContent::Plain(plaintext),
                Err(error) => tracing::error!(secret = resolved.file.name, %error, "cannot decrypt a secret"),
            }
        }
        expand_templates(plan);
    }
}

/// Expands the plan's file templates in the task's context. A template may include the task's other
/// files, in their unexpanded form.
fn expand_templates(plan: &mut ContainerPlan) {
    if !plan.files.iter().any(|resolved| resolved.is_template) {
        return;
    }
    let raw = plan.files.clone();
    let file = |kind: ObjectKind, name: &str| {
        let target = target_path(kind, name);
        let found = raw.iter().find(|resolved| resolved.file.kind == kind && resolved.file.target == target);
        match found.map(|resolved| &resolved.content) {
            Some(FileContent::Plain(bytes)) => as_utf8(bytes).map(str::to_owned),
            Some(_) => Err(format!("{} {name} is not available", kind.as_str()).into()),
            None => Err(format!("the service has no {} with the target {name}", kind.as_str()).into()),
        }
    };
    let variable = |name: &str| {
        let mut pairs = plan.env.iter().filter_map(|env| env.split_once('='));
        pairs.find(|(key, _)| *key == name).map(|(_, value)| value.to_owned()).unwrap_or_default()
    };
    let lookup = |kind: &str, name: &str| match kind {
        "secret" => file(ObjectKind::Secret, name),
        "config" => file(ObjectKind::Config, name),
        _ => Ok(variable(name)),
    };
    for resolved in plan.files.iter_mut().filter(|resolved| resolved.is_template) {
        let FileContent::Plain(bytes) = &resolved.content else { continue };
        let expanded = as_utf8(bytes).and_then(|text| Ok(template::expand_content(text, &plan.context, &lookup)?));
        resolved.content = match expanded {
            Ok(text) => FileContent::Plain(text.into_bytes()),
            Err(reason) => FileContent::TemplateError(reason.to_string()),
        };
        resolved.is_template = false;
    }
}

fn as_utf8(bytes: &[u8]) -> Result<&str, template::CustomError> {
    std::str::from_utf8(bytes).map_err(|_| "the content is not valid UTF-8".into())
}

fn aad(id: ObjectId) -> Aad<[u8; 16]> {
    Aad::from(id.as_u128().to_be_bytes())
}

#[cfg(test)]
mod tests {
    use super::*;
    use peer_model::ids::{NodeId, PublicId, ServiceId, TaskId};
    use peer_model::object::{FileRef, ResolvedFile};
    use peer_model::spec::parse;
    use peer_model::spec::template::TemplateContext;
    use peer_model::task::Slot;
    use std::sync::Arc;

    const ID: ObjectId = ObjectId::from_u128(7);

    #[test]
    fn sealed_secret_opens_only_with_same_key_and_id() {
        let cipher = SecretCipher::new("KEY");
        let sealed = cipher.seal(ID, b"hunter2").unwrap();
        assert!(!sealed.windows(7).any(|w| w == b"hunter2"));
        assert_eq!(cipher.open(ID, &sealed).unwrap(), b"hunter2");
        assert_eq!(
            SecretCipher::new(" KE\nY\n").open(ID, &sealed).unwrap(),
            b"hunter2",
            "whitespace must not change the key"
        );
        assert_eq!(SecretCipher::new("OTHER").open(ID, &sealed), Err(CipherError::InvalidCiphertext));
        assert_eq!(cipher.open(ObjectId::from_u128(8), &sealed), Err(CipherError::InvalidCiphertext));
        assert_ne!(cipher.seal(ID, b"hunter2").unwrap(), sealed, "each encryption must use a new nonce");
    }

    fn plan(files: Vec<ResolvedFile>) -> ContainerPlan {
        let (service, task) = (ServiceId::from_u128(1), TaskId::from_u128(2));
        let spec = r#"{"Name":"web","TaskTemplate":{"ContainerSpec":{"Image":"a"}}}"#;
        ContainerPlan {
            name: "web.3.x".to_owned(),
            service,
            task,
            attempt: 0,
            labels: Default::default(),
            spec: Arc::new(parse(spec).unwrap().task),
            hostname: None,
            env: vec!["LEVEL=debug".to_owned()],
            host_ports: Vec::new(),
            files,
            networks: Vec::new(),
            context: TemplateContext {
                service_id: PublicId::from_u128(1),
                service_name: "web".to_owned(),
                service_labels: Default::default(),
                node_id: NodeId::from_u128(9),
                node_hostname: "n1".to_owned(),
                node_os: "linux".to_owned(),
                node_arch: "x86_64".to_owned(),
                task_id: task,
                task_name: "web.3.x".to_owned(),
                slot: Slot::Replica(3),
            },
        }
    }

    fn file(kind: ObjectKind, id: u128, target: &str, content: FileContent, is_template: bool) -> ResolvedFile {
        let (id, target) = (PublicId::from_u128(id), target.to_owned());
        let file = FileRef { kind, id, name: "x".to_owned(), target, uid: 0, gid: 0, mode: 0o444 };
        ResolvedFile { file, content, is_template }
    }

    #[test]
    fn templates_expand_after_decryption_and_can_include_other_files() {
        let cipher = SecretCipher::new("KEY");
        let sealed = |id: u128, text: &str| {
            FileContent::Encrypted(cipher.seal(ObjectId::from_u128(id), text.as_bytes()).unwrap())
        };
        let plain = |text: &str| FileContent::Plain(text.as_bytes().to_vec());
        let config = r#"{{.Service.Name}}.{{.Task.Slot}}@{{.Node.Hostname}} {{env "LEVEL"}} {{secret "token"}} {{config "/etc/raw"}}"#;
        let mut op = EngineOp::Create(Box::new(plan(vec![
            file(ObjectKind::Secret, 1, "/run/secrets/token", sealed(1, "hush"), false),
            file(ObjectKind::Secret, 2, "/run/secrets/url", sealed(2, r#"pg://{{secret "token"}}@db"#), true),
            file(ObjectKind::Config, 3, "/etc/app", plain(config), true),
            file(ObjectKind::Config, 4, "/etc/raw", plain("{{.Not.Touched}}"), false),
            file(ObjectKind::Config, 5, "/etc/bad", plain(r#"{{secret "other"}}"#), true),
        ])));
        cipher.prepare_files(&mut op);
        let EngineOp::Create(plan) = op else { unreachable!() };
        let contents: Vec<FileContent> = plan.files.into_iter().map(|file| file.content).collect();
        assert_eq!(
            contents,
            [
                plain("hush"),
                plain("pg://hush@db"),
                plain("web.3@n1 debug hush {{.Not.Touched}}"),
                plain("{{.Not.Touched}}"),
                FileContent::TemplateError("secret: the service has no secret with the target other".to_owned()),
            ]
        );
    }

    #[test]
    fn damage_and_unsupported_version_return_different_errors() {
        let cipher = SecretCipher::new("KEY");
        let sealed = cipher.seal(ID, b"").unwrap();
        assert_eq!(cipher.open(ID, &sealed).unwrap(), b"");
        for cut in 0..sealed.len() {
            assert_eq!(cipher.open(ID, &sealed[..cut]), Err(CipherError::InvalidCiphertext), "cut to {cut}");
        }
        let newer = [&[2], &sealed[1..]].concat();
        assert_eq!(cipher.open(ID, &newer), Err(CipherError::NewerVersion(2)));
        let older = [&[0], &sealed[1..]].concat();
        assert_eq!(cipher.open(ID, &older), Err(CipherError::OlderVersion(0)));
    }
}
