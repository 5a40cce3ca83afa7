//! Parsers for the values of `--secret`, `--config` and `--network`.

use peer_api_types::StringMap;
use peer_compose::syntax::{UnclosedQuote, split_fields};
use std::str::FromStr;

/// An invalid `--secret`, `--config` or `--network` value.
#[derive(Debug, thiserror::Error)]
pub enum ReferenceFlagError {
    #[error(transparent)]
    Quoting(#[from] UnclosedQuote),
    #[error("{0}: expected {0}=VALUE")]
    MissingValue(String),
    #[error("unknown field {0:?}: expected source, target, uid, gid or mode")]
    UnknownFileField(String),
    #[error("source is missing: expected the name of a secret or config")]
    MissingSource,
    #[error("invalid mode {0:?}: expected a file mode, for example 0440")]
    InvalidMode(String),
    #[error("unknown field {0:?}: expected name, alias or driver-opt")]
    UnknownNetworkField(String),
    #[error("name is missing: expected the name of a network")]
    MissingNetworkName,
    #[error("expected file://NAME, registry://NAME or config://NAME")]
    CredentialSpec,
}

/// The value of `--secret` or `--config`: `NAME`, or `source=NAME,target=…,uid=…,gid=…,mode=…`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct FileReferenceFlag {
    pub(super) source: String,
    pub(super) target: String,
    pub(super) uid: String,
    pub(super) gid: String,
    pub(super) mode: u32,
}

impl FromStr for FileReferenceFlag {
    type Err = ReferenceFlagError;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let mut file = Self {
            source: String::new(),
            target: String::new(),
            uid: "0".to_owned(),
            gid: "0".to_owned(),
            mode: 0o444,
        };

        if !text.contains(['=', ',']) {
            text.clone_into(&mut file.source);
        } else {
            for field in split_fields(text)? {
                let (key, value) = field
                    .split_once('=')
                    .ok_or_else(|| ReferenceFlagError::MissingValue(field.clone()))?;
                match key.trim().to_ascii_lowercase().as_str() {
                    "source" | "src" => value.clone_into(&mut file.source),
                    "target" => value.clone_into(&mut file.target),
                    "uid" => value.clone_into(&mut file.uid),
                    "gid" => value.clone_into(&mut file.gid),
                    "mode" => file.mode = parse_mode(value)?,
                    _ => return Err(ReferenceFlagError::UnknownFileField(key.to_owned())),
                }
            }
        }

        if file.source.is_empty() {
            return Err(ReferenceFlagError::MissingSource);
        }
        if file.target.is_empty() {
            file.target.clone_from(&file.source);
        }
        Ok(file)
    }
}

/// Parses a file mode like Go parses an integer: a leading 0 means octal.
fn parse_mode(text: &str) -> Result<u32, ReferenceFlagError> {
    let parsed = match text.strip_prefix("0o").or_else(|| text.strip_prefix('0')) {
        Some("") => Ok(0),
        Some(octal) => u32::from_str_radix(octal, 8),
        None => text.parse(),
    };
    parsed.map_err(|_| ReferenceFlagError::InvalidMode(text.to_owned()))
}

/// The value of `--network`: `NAME`, or `name=NAME,alias=…,driver-opt=KEY=VALUE`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct NetworkFlag {
    pub(super) name: String,
    pub(super) aliases: Vec<String>,
    pub(super) driver_options: StringMap,
}

impl FromStr for NetworkFlag {
    type Err = ReferenceFlagError;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let mut network = Self {
            name: String::new(),
            aliases: Vec::new(),
            driver_options: StringMap::new(),
        };

        if !text.contains(['=', ',']) {
            text.clone_into(&mut network.name);
        } else {
            for field in split_fields(text)? {
                let (key, value) = field
                    .split_once('=')
                    .ok_or_else(|| ReferenceFlagError::MissingValue(field.clone()))?;
                match key.trim().to_ascii_lowercase().as_str() {
                    "name" => value.clone_into(&mut network.name),
                    "alias" => network.aliases.push(value.to_owned()),
                    "driver-opt" => {
                        let missing = || ReferenceFlagError::MissingValue(field.clone());
                        let (option, value) = value.split_once('=').ok_or_else(missing)?;
                        network
                            .driver_options
                            .insert(option.trim().to_owned(), value.trim().to_owned());
                    }
                    _ => return Err(ReferenceFlagError::UnknownNetworkField(key.to_owned())),
                }
            }
        }

        if network.name.is_empty() {
            return Err(ReferenceFlagError::MissingNetworkName);
        }
        Ok(network)
    }
}
