//! The encrypted file that holds a backup of a cluster.
//!
//! The file is in the [age](https://age-encryption.org/v1) format, so the `age` tool can decrypt
//! it. Its plaintext is one JSON object with the fields `format`, `version` and `backup`. The last
//! one is a [`Backup`].
//!
//! age authenticates the whole file, so a truncated or changed file is never read in part. It does
//! not authenticate the sender: a recipient's public key is enough to make a file for that
//! recipient.

use age::secrecy::SecretString;
use age::{DecryptError, Decryptor, Encryptor, pq, scrypt, x25519};
use peer_model::cluster_backup::Backup;
use peer_model::limits::MAX_BACKUP_BYTES;
use serde::{Deserialize, Serialize};
use std::io::{Read, Write};

/// The value of the field `format`.
const FORMAT: &str = "peer backup";
/// The latest version of the plaintext. It increases when older releases would restore a file
/// incompletely.
const VERSION: u32 = 4;
/// The binary logarithm of scrypt's cost. It is the `age` tool's value, and needs 256 MiB.
const WORK_FACTOR: u8 = 18;
/// The highest cost that is accepted from a file. It needs 1 GiB.
const MAX_WORK_FACTOR: u8 = 20;
/// The maximum number of recipients of one file.
const MAX_RECIPIENTS: usize = 64;

/// The reason why a backup could not be written or read. No message contains a key.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum BackupError {
    /// A recipient is neither an X25519 nor a post-quantum recipient of age.
    #[error("expected a public key that starts with age1, as printed by age-keygen")]
    InvalidRecipient,
    /// There are no recipients, or too many.
    #[error("a backup needs between 1 and {MAX_RECIPIENTS} recipients")]
    RecipientCount,
    /// The recipients have post-quantum keys and other keys, which age does not allow.
    #[error("post-quantum keys (age1pq1...) cannot be combined with other keys")]
    MixedRecipients,
    /// An identity file has no valid key.
    #[error("expected a file with a key that starts with AGE-SECRET-KEY, as written by age-keygen")]
    InvalidIdentity,
    /// The backup exceeds [`MAX_BACKUP_BYTES`].
    #[error("the backup is larger than the limit of {} MiB", MAX_BACKUP_BYTES >> 20)]
    TooLarge,
    /// The file does not start with a complete age header.
    #[error("the file is truncated, or it is not a backup from `peer cluster backup`")]
    NotEncrypted,
    /// The key or the passphrase does not decrypt the file.
    #[error("wrong key or passphrase")]
    WrongKey,
    /// The file is encrypted with a passphrase whose cost is above the limit.
    #[error(
        "the passphrase of this file needs more than 1 GiB of memory: \
         encrypt it again with the age tool"
    )]
    ExcessiveWork,
    /// The file fails authentication.
    #[error("the file is truncated or damaged")]
    Damaged,
    /// The plaintext is not a backup.
    #[error("the file was decrypted, but it is not a valid backup (line {line}, column {column})")]
    Malformed {
        /// The line of the plaintext at which reading failed.
        line: usize,
        /// The column in that line.
        column: usize,
    },
    /// A later release has written the file with this version.
    #[error(
        "the backup has version {0}, but this release reads only up to {VERSION}: upgrade peer"
    )]
    UnsupportedVersion(u32),
    /// The encryption failed.
    #[error("cannot encrypt the backup: {0}")]
    Encryption(String),
}

/// A public key to which a backup is encrypted.
pub struct Recipient {
    text: String,
    key: Box<dyn age::Recipient + Send + Sync>,
}

impl std::str::FromStr for Recipient {
    type Err = BackupError;

    #[expect(
        deprecated,
        reason = "most installed versions of age-keygen generate only X25519 keys"
    )]
    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let key: Box<dyn age::Recipient + Send + Sync> =
            if let Ok(key) = text.parse::<pq::Recipient>() {
                Box::new(key)
            } else if let Ok(key) = text.parse::<x25519::Recipient>() {
                Box::new(key)
            } else {
                return Err(BackupError::InvalidRecipient);
            };

        Ok(Self {
            text: text.to_owned(),
            key,
        })
    }
}

impl std::fmt::Display for Recipient {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(&self.text)
    }
}

/// The private keys or the passphrase that decrypt a backup.
pub struct DecryptionKey(Vec<Box<dyn age::Identity + Send + Sync>>);

impl DecryptionKey {
    /// Generates a key pair.
    pub fn generate() -> (Self, Recipient) {
        let identity = pq::Identity::generate();
        let recipient = Recipient {
            text: identity.to_public().to_string(),
            key: Box::new(identity.to_public()),
        };
        (Self(vec![Box::new(identity)]), recipient)
    }

    /// Parses a file that `age-keygen` has written.
    pub fn from_identity_file(content: &[u8]) -> Result<Self, BackupError> {
        let file =
            age::IdentityFile::from_buffer(content).map_err(|_| BackupError::InvalidIdentity)?;

        match file.into_identities() {
            Ok(identities) if !identities.is_empty() => Ok(Self(identities)),
            _ => Err(BackupError::InvalidIdentity),
        }
    }

    /// Wraps a passphrase.
    pub fn from_passphrase(passphrase: String) -> Self {
        let mut identity = scrypt::Identity::new(SecretString::from(passphrase));
        identity.set_max_work_factor(MAX_WORK_FACTOR);
        Self(vec![Box::new(identity)])
    }
}

/// The plaintext of the file.
#[derive(Serialize, Deserialize)]
struct Payload<B> {
    format: String,
    version: u32,
    backup: B,
}

/// Checks that one file can have these recipients.
pub fn check_recipients(recipients: &[Recipient]) -> Result<(), BackupError> {
    if !(1..=MAX_RECIPIENTS).contains(&recipients.len()) {
        return Err(BackupError::RecipientCount);
    }

    let post_quantum = recipients
        .iter()
        .filter(|recipient| recipient.text.parse::<pq::Recipient>().is_ok())
        .count();
    if post_quantum > 0 && post_quantum < recipients.len() {
        return Err(BackupError::MixedRecipients);
    }

    Ok(())
}

/// Returns the file for `backup`. Each of the `recipients` can decrypt it.
pub fn encrypt(backup: &Backup, recipients: &[Recipient]) -> Result<Vec<u8>, BackupError> {
    check_recipients(recipients)?;

    let keys = recipients
        .iter()
        .map(|recipient| recipient.key.as_ref() as &dyn age::Recipient);
    encrypt_bytes(&encode(backup)?, keys)
}

/// Decrypts `file` with `key`, and encrypts it again with `passphrase`. This takes about a second.
///
/// A client uses it with a temporary key, so that the passphrase never reaches an agent.
pub fn protect_with_passphrase(
    file: &[u8],
    key: &DecryptionKey,
    passphrase: String,
) -> Result<Vec<u8>, BackupError> {
    let mut recipient = scrypt::Recipient::new(SecretString::from(passphrase));
    recipient.set_work_factor(WORK_FACTOR);

    let plaintext = decrypt_bytes(file, key)?;
    encrypt_bytes(&plaintext, [&recipient as &dyn age::Recipient].into_iter())
}

/// Returns true if `file` is encrypted with a passphrase, and false if it is encrypted to
/// recipients.
pub fn needs_passphrase(file: &[u8]) -> Result<bool, BackupError> {
    Ok(read_header(file)?.is_scrypt())
}

/// Decrypts and decodes a file.
pub fn decrypt(file: &[u8], key: &DecryptionKey) -> Result<Backup, BackupError> {
    decode(&decrypt_bytes(file, key)?)
}

/// Returns the plaintext for `backup`. It holds all secrets, so the caller must encrypt it.
pub fn encode(backup: &Backup) -> Result<Vec<u8>, BackupError> {
    let payload = Payload {
        format: FORMAT.to_owned(),
        version: lowest_version(backup),
        backup,
    };
    serde_json::to_vec(&payload).map_err(encryption_error)
}

/// Returns the first version that has all parts of `backup`, so that older releases can restore it.
fn lowest_version(backup: &Backup) -> u32 {
    let has_settings = backup.api_port.is_some() || !backup.maintenances.is_empty();
    if has_settings || !backup.leftovers.is_empty() || !backup.images.is_empty() {
        return 4;
    }

    let mut releases = backup.stacks.iter().flat_map(|stack| &stack.releases);
    if releases.any(|release| release.grant.is_some()) {
        return 3;
    }

    if backup.stacks.is_empty() { 1 } else { 2 }
}

/// Reverses [`encode`].
pub fn decode(plaintext: &[u8]) -> Result<Backup, BackupError> {
    // The parser's message can quote the plaintext, so only its position is reported.
    let malformed = |error: serde_json::Error| BackupError::Malformed {
        line: error.line(),
        column: error.column(),
    };

    // Check the format and the version first, because another version may have another structure.
    let header: Payload<serde::de::IgnoredAny> =
        serde_json::from_slice(plaintext).map_err(malformed)?;
    if header.format != FORMAT {
        return Err(BackupError::Malformed { line: 1, column: 1 });
    }
    if !(1..=VERSION).contains(&header.version) {
        return Err(BackupError::UnsupportedVersion(header.version));
    }

    let payload: Payload<Backup> = serde_json::from_slice(plaintext).map_err(malformed)?;
    Ok(payload.backup)
}

fn encrypt_bytes<'a>(
    plaintext: &[u8],
    recipients: impl Iterator<Item = &'a dyn age::Recipient>,
) -> Result<Vec<u8>, BackupError> {
    let encryptor = Encryptor::with_recipients(recipients).map_err(encryption_error)?;
    let mut writer = encryptor
        .wrap_output(Vec::new())
        .map_err(encryption_error)?;
    writer.write_all(plaintext).map_err(encryption_error)?;
    let file = writer.finish().map_err(encryption_error)?;

    if file.len() > MAX_BACKUP_BYTES {
        return Err(BackupError::TooLarge);
    }
    Ok(file)
}

fn encryption_error(error: impl ToString) -> BackupError {
    BackupError::Encryption(error.to_string())
}

fn read_header(file: &[u8]) -> Result<Decryptor<&[u8]>, BackupError> {
    if file.len() > MAX_BACKUP_BYTES {
        return Err(BackupError::TooLarge);
    }
    Decryptor::new_buffered(file).map_err(|_| BackupError::NotEncrypted)
}

fn decrypt_bytes(file: &[u8], key: &DecryptionKey) -> Result<Vec<u8>, BackupError> {
    let identities = key
        .0
        .iter()
        .map(|identity| identity.as_ref() as &dyn age::Identity);
    let mut reader = read_header(file)?
        .decrypt(identities)
        .map_err(|error| match error {
            DecryptError::NoMatchingKeys | DecryptError::DecryptionFailed => BackupError::WrongKey,
            DecryptError::ExcessiveWork { .. } => BackupError::ExcessiveWork,
            _ => BackupError::Damaged,
        })?;

    let mut plaintext = Vec::new();
    reader
        .read_to_end(&mut plaintext)
        .map_err(|_| BackupError::Damaged)?;
    Ok(plaintext)
}

#[cfg(test)]
mod tests;
