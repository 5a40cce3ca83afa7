//! Parser for the files of `htpasswd`: one `USER:HASH` on each line.
//!
//! Invariant: an error never quotes the file, which is a secret.

use std::collections::BTreeMap;

/// The highest cost of a bcrypt hash. One check then takes about a second.
const MAX_BCRYPT_COST: u32 = 14;
/// The highest number of rounds of a SHA-2 hash, which takes about as long.
const MAX_SHA_ROUNDS: u32 = 1_000_000;

/// The reason why a file is refused.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum HtpasswdError {
    /// The file has another encoding.
    #[error("it is not UTF-8 text: save it in that encoding")]
    Encoding,
    /// The file has only comments and empty lines.
    #[error("it has no user: add one with `htpasswd -B FILE USER`")]
    NoUser,
    /// The line with this number has the user of an earlier one.
    #[error("its line {0} repeats a user: remove one of the two")]
    Duplicate(usize),
    /// The line with this number has this fault.
    #[error("its line {0} {1}: write it with `htpasswd -B FILE USER`")]
    Line(usize, &'static str),
}

/// Returns the hash of each user.
pub fn parse(content: &[u8]) -> Result<BTreeMap<&str, &str>, HtpasswdError> {
    let text = str::from_utf8(content).map_err(|_| HtpasswdError::Encoding)?;
    if text.contains('\0') {
        return Err(HtpasswdError::Encoding);
    }

    let mut users = BTreeMap::new();
    for (number, line) in (1..).zip(text.trim_start_matches('\u{feff}').lines()) {
        let line = line.trim();
        if line.is_empty() || line.starts_with('#') {
            continue;
        }

        let (user, hash) = parse_line(line).map_err(|fault| HtpasswdError::Line(number, fault))?;
        if users.insert(user, hash).is_some() {
            return Err(HtpasswdError::Duplicate(number));
        }
    }

    if users.is_empty() {
        return Err(HtpasswdError::NoUser);
    }
    Ok(users)
}

fn parse_line(line: &str) -> Result<(&str, &str), &'static str> {
    // A third field is a comment.
    let mut fields = line.split(':').map(str::trim);
    let (Some(user), Some(hash)) = (fields.next(), fields.next()) else {
        return Err("is not USER:HASH");
    };
    if user.is_empty() || user.contains(char::is_control) {
        return Err("has no valid user");
    }

    check_hash(hash)?;
    Ok((user, hash))
}

fn check_hash(hash: &str) -> Result<(), &'static str> {
    if hash.starts_with("$$") {
        return Err("has $$ in place of $, which only a Compose file needs");
    }
    if hash.strip_prefix("{SHA}").is_some_and(|it| it.len() == 28) {
        return Ok(());
    }

    let is_at_most = |text: &str, limit| text.parse().is_ok_and(|it: u32| it <= limit);
    let (digest_len, expected_len, is_fast_enough) = match Vec::from_iter(hash.split('$'))[..] {
        ["", "2a" | "2b" | "2y", cost, rest] => (rest.len(), 53, is_at_most(cost, MAX_BCRYPT_COST)),
        ["", "apr1", _, digest] => (digest.len(), 22, true),
        ["", kind @ ("5" | "6"), ref settings @ .., digest] => {
            let rounds = settings.first().and_then(|it| it.strip_prefix("rounds="));
            let is_fast_enough = rounds.is_none_or(|it| is_at_most(it, MAX_SHA_ROUNDS));
            (
                digest.len(),
                if kind == "5" { 43 } else { 86 },
                is_fast_enough,
            )
        }
        _ => return Err("has no bcrypt, MD5 or SHA hash"),
    };

    if digest_len != expected_len || !hash.is_ascii() {
        return Err("has a hash that is incomplete or damaged");
    }
    if !is_fast_enough {
        return Err("has a hash that takes too long to check, such as bcrypt above cost 14");
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    const HASH: &str = "$apr1$salt$0123456789012345678901";

    #[test]
    fn file_as_editors_save_it_has_the_same_users() {
        let saved = format!("\u{feff}# staff\r\n\r\n ann:{HASH} \r\nbob:{HASH}:Bob");
        let expected = BTreeMap::from([("ann", HASH), ("bob", HASH)]);
        assert_eq!(parse(saved.as_bytes()), Ok(expected));
    }

    #[test]
    fn unusable_file_names_its_fault_and_not_its_content() {
        let slow = format!("ann:$2y$15${}", "a".repeat(53));
        for (content, expected) in [
            ("# none", "no user"),
            ("a\0n\0n\0", "UTF-8"),
            ("hunter2", "line 1 is not USER:HASH"),
            ("\nann:hunter2", "line 2 has no bcrypt"),
            (
                &format!("ann:{}", HASH.replace('$', "$$")),
                "$$ in place of $",
            ),
            (&format!("ann:{}", &HASH[..20]), "incomplete"),
            (&format!("ann:{HASH}\nann:{HASH}"), "line 2 repeats"),
            (&slow, "too long"),
        ] {
            let error = parse(content.as_bytes()).unwrap_err().to_string();
            assert!(
                error.contains(expected) && !error.contains("hunter2"),
                "{error}"
            );
        }
    }
}
