//! Removal of secrets from the output of other programs.
//!
//! An error that quotes such output is replicated to all nodes. It reaches read-only clients, the
//! receivers of alerts and the logs of pipelines. Mask a text before shortening it, because a part
//! of a secret is not recognized.

use std::cmp::Reverse;
use std::collections::BTreeSet;

const MASK: &str = "***";
/// Shorter values, such as port numbers, would mask parts of ordinary words and numbers.
const MIN_VALUE_BYTES: usize = 6;
/// The same for a value that is known to be a credential.
const MIN_CREDENTIAL_BYTES: usize = 4;
/// A variable is a credential if its name contains one of these.
const CREDENTIAL_WORDS: [&str; 9] = [
    "CONNECTION_STRING",
    "CREDENTIAL",
    "KEY",
    "PASS",
    "PROXY",
    "SAS",
    "SECRET",
    "TOKEN",
    "_PWD",
];

/// The values that a text must not contain. It has no `Debug`, because it holds secrets.
#[derive(Clone, Default)]
pub struct Masker {
    values: Vec<String>,
    /// Each run of [`MIN_VALUE_BYTES`] bytes in the texts of which any part may be secret.
    fragments: BTreeSet<Vec<u8>>,
}

impl Masker {
    /// Returns the masker for the output of a process with these `NAME=VALUE` entries.
    pub fn of_environment(entries: impl IntoIterator<Item = impl AsRef<str>>) -> Self {
        let mut masker = Self::default();
        for entry in entries {
            if let Some((name, value)) = entry.as_ref().split_once('=') {
                masker.add(value, MIN_VALUE_BYTES);
                masker.add_credentials_of_variable(name, value);
            }
        }
        masker
    }

    /// Adds the value of a variable if its name shows a credential, and the password of its URL.
    pub fn add_credentials_of_variable(&mut self, name: &str, value: &str) {
        let name = name.to_ascii_uppercase();
        if CREDENTIAL_WORDS.iter().any(|word| name.contains(word)) {
            self.add_credential(value);
        }

        if let Some((user_info, _)) = value.rsplit_once('@')
            && let Some((_, password)) = user_info.rsplit_once(':')
        {
            self.add_credential(password);
        }
    }

    /// Adds a password, a key or a token.
    pub fn add_credential(&mut self, credential: &str) {
        self.add(credential, MIN_CREDENTIAL_BYTES);
    }

    /// Adds the content of a secret file. A line may be a setting, as in `my.cnf` or `.pgpass`.
    pub fn add_file(&mut self, content: &str) {
        for line in content.lines().map(str::trim) {
            self.add_credential(line);

            let value = line.rsplit(['=', ':']).next().unwrap_or_default();
            self.add(value.trim_matches([' ', '"', '\'', ',']), MIN_VALUE_BYTES);
        }
    }

    /// Adds a text with a secret at an unknown place, such as a command line. A program may quote
    /// any part of it.
    pub fn add_sealed_text(&mut self, text: &str) {
        self.add_credential(text);

        let fragments = text.as_bytes().windows(MIN_VALUE_BYTES);
        self.fragments.extend(fragments.map(<[u8]>::to_vec));
    }

    /// Replaces each run of characters that consists of fragments.
    fn mask_fragments(&self, text: &str) -> String {
        let mut is_secret = vec![false; text.len()];
        for (start, window) in text.as_bytes().windows(MIN_VALUE_BYTES).enumerate() {
            if self.fragments.contains(window) {
                is_secret[start..start + MIN_VALUE_BYTES].fill(true);
            }
        }

        let mut masked = String::new();
        for (offset, c) in text.char_indices() {
            if !is_secret[offset] {
                masked.push(c);
            } else if !masked.ends_with(MASK) {
                masked.push_str(MASK);
            }
        }
        masked
    }

    fn add(&mut self, value: &str, min_bytes: usize) {
        if value.len() >= min_bytes {
            self.values.push(value.to_owned());
        }
    }

    /// Replaces the values, and the password of every URL.
    pub fn mask(&self, text: &str) -> String {
        // One value may contain another.
        let mut values = Vec::from_iter(&self.values);
        values.sort_by_key(|value| Reverse(value.len()));

        let mut masked = text.to_owned();
        for value in values {
            masked = masked.replace(value, MASK);
        }

        let masked = self.mask_fragments(&masked);
        let words = masked.split_inclusive(char::is_whitespace);
        words.map(mask_url_password).collect()
    }

    /// Masks `output`, and returns at most its last `max_chars` characters.
    pub fn quote_end(&self, output: &[u8], max_chars: usize) -> String {
        let masked = self.mask(&String::from_utf8_lossy(output));
        let masked = masked.trim();

        let excess = masked.chars().count().saturating_sub(max_chars);
        masked.chars().skip(excess).collect()
    }
}

/// Returns the password in `SCHEME://USER:PASSWORD@HOST`, even if it lacks its percent-encoding.
pub fn url_password(url: &str) -> Option<&str> {
    let (_, rest) = url.split_once("://")?;
    let (user_info, _) = rest.rsplit_once('@')?;
    let (_, password) = user_info.split_once(':')?;
    Some(password)
}

/// Returns `url` with `***` in place of a password.
pub fn mask_url_password(url: &str) -> String {
    match url_password(url) {
        Some(password) => url.replacen(&format!(":{password}@"), &format!(":{MASK}@"), 1),
        None => url.to_owned(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn short_password_secret_file_and_unknown_url_are_masked() {
        let mut masker = Masker::of_environment(["PORT=5432", "DB_PASS=tiny"]);
        masker.add_file("[client]\npassword = \"swordfish\"\n");

        let masked = masker.mask("5432 tiny swordfish\npg://app:a%2Fb@db/app failed");

        assert_eq!(masked, "5432 *** ***\npg://app:***@db/app failed");
    }

    #[test]
    fn any_part_of_sealed_text_is_masked() {
        let mut masker = Masker::default();
        masker.add_sealed_text("mysql -pswordfish");

        assert_eq!(masker.mask("é: bad 'swordfish'"), "é: bad '***'");
    }

    #[test]
    fn secret_at_start_of_quote_leaves_no_part() {
        let masker = Masker::of_environment(["TOKEN=0123456789"]);

        assert_eq!(masker.quote_end(b"bad 0123456789 end\n", 7), "*** end");
    }
}
