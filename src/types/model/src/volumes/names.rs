//! Volume names for data that a spec does not name: host directories and anonymous volumes.
//!
//! Each name is a valid name of a Docker volume, so bindings, transfers and backups treat all kinds
//! of data alike. Only the engine's driver distinguishes them.
//!
//! Bindings and snapshots store these names, so the encodings must never change.

mod paths;

pub use paths::{belongs_to_machine, clean_path, is_socket, is_temporary_path};

use crate::ids::{ClusterId, ObjectId};
use paths::clean_parts;
use std::fmt::Write;
use std::path::Path;

const DIRECTORY_PREFIX: &str = "host-directory";
const ANONYMOUS_INFIX: &str = ".anonymous.";
/// The length of the longest name. It leaves room for the prefix of a temporary copy.
const MAX_NAME_BYTES: usize = 240;
/// The length at which the path in the name of an anonymous volume is cut.
const MAX_PATH_BYTES: usize = 128;

/// Returns the volume name of a host path: `host-directory.srv.pg` for `/srv/pg`. Returns `None` if
/// the path is relative, too long, or [the machine's own](belongs_to_machine).
///
/// A dot stands for a slash. Two dots and two hexadecimal digits stand for any other byte that a
/// name cannot have, and for a dot.
pub fn directory_volume(path: &str) -> Option<String> {
    if !path.starts_with('/') || belongs_to_machine(path) {
        return None;
    }

    let mut name = DIRECTORY_PREFIX.to_owned();
    for byte in clean_path(path).bytes() {
        if byte == b'/' {
            name.push('.');
        } else if byte.is_ascii_alphanumeric() || byte == b'-' || byte == b'_' {
            name.push(char::from(byte));
        } else {
            write!(name, "..{byte:02x}").ok()?;
        }
    }

    (name.len() <= MAX_NAME_BYTES).then_some(name)
}

/// Returns the host path of a volume, if [`directory_volume`] has produced its name.
pub fn directory_of(volume: &str) -> Option<String> {
    let mut rest = volume.strip_prefix(DIRECTORY_PREFIX)?.as_bytes();

    let mut path = Vec::new();
    loop {
        rest = match rest {
            [] => break,
            [b'.', b'.', high, low, rest @ ..] if *high != b'.' => {
                let digits = [*high, *low];
                path.push(u8::from_str_radix(str::from_utf8(&digits).ok()?, 16).ok()?);
                rest
            }
            [b'.', rest @ ..] => {
                path.push(b'/');
                rest
            }
            [byte, rest @ ..] => {
                path.push(*byte);
                rest
            }
        };
    }

    // Each path has one name. This also rejects the names of the machine's own directories.
    let path = String::from_utf8(path).ok()?;
    (directory_volume(&path)? == volume).then_some(path)
}

/// Returns true if both volumes are host directories, and `inner` is below `outer`.
pub fn is_inside(inner: &str, outer: &str) -> bool {
    if inner == outer || !inner.starts_with(outer) {
        return false;
    }

    let paths = directory_of(inner).zip(directory_of(outer));
    paths.is_some_and(|(inner, outer)| Path::new(&inner).starts_with(outer))
}

/// Returns true if one of the volumes [is inside](is_inside) the other.
pub fn are_nested(first: &str, second: &str) -> bool {
    is_inside(first, second) || is_inside(second, first)
}

/// Returns the start of the names of a service's anonymous volumes.
pub fn anonymous_prefix(service: &str) -> String {
    format!("{service}{ANONYMOUS_INFIX}")
}

/// Returns the name of the anonymous volume at `path` in the containers of `service`:
/// `db.anonymous.var-lib-mysql` for `/var/lib/mysql`.
pub fn anonymous_volume(service: &str, path: &str) -> String {
    let is_plain = |c: char| c.is_ascii_alphanumeric() || c == '_';
    let parts = clean_parts(path);

    let mut readable = parts.join("-").replace(|c| !is_plain(c), "-");
    // A hash keeps paths such as `/a/b` and `/a-b` apart. Its cluster id is a constant, so that the
    // name is the same in every cluster.
    let is_ambiguous = !parts.iter().all(|part| part.chars().all(is_plain));
    if is_ambiguous || readable.len() > MAX_PATH_BYTES {
        let hash = ObjectId::from_unique_name(ClusterId::from_u128(0), &clean_path(path));
        readable.truncate(MAX_PATH_BYTES);
        readable = format!("{readable}.{:08x}", hash.as_u128() as u32);
    }

    anonymous_prefix(service) + &readable
}

/// Returns true if [`anonymous_volume`] may have produced this name.
pub fn is_anonymous_volume(volume: &str) -> bool {
    volume.contains(ANONYMOUS_INFIX)
}

/// Returns true if the name is that of a host directory or of an anonymous volume.
pub fn is_derived(volume: &str) -> bool {
    is_anonymous_volume(volume) || directory_of(volume).is_some()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::volumes::is_valid_volume_name;
    use proptest::prelude::*;

    #[test]
    fn names_are_stable() {
        for (path, name) in [
            ("/srv/pg", "host-directory.srv.pg"),
            ("/srv//x/../pg/", "host-directory.srv.pg"),
            ("/home/a/.my app", "host-directory.home.a...2emy..20app"),
        ] {
            assert_eq!(directory_volume(path).unwrap(), name);
        }

        let name = anonymous_volume("db", "/var/lib/mysql/");
        assert_eq!(name, "db.anonymous.var-lib-mysql");
        assert_eq!(anonymous_volume("db", "/a-b"), "db.anonymous.a-b.adad31b2");
    }

    #[test]
    fn only_the_machines_own_paths_have_no_name() {
        for path in [
            "/",
            "/etc/",
            "/etc/localtime",
            "/dev/sda",
            "/var/run/docker.sock",
            "/srv/app/php.sock",
            "/srv/../var/log",
        ] {
            assert_eq!(directory_volume(path), None, "{path}");
        }
        assert_eq!(directory_of("host-directory.etc"), None);
        assert_eq!(directory_of("host-directory.srv...2e..2e.etc"), None);

        for path in [
            "/etc/letsencrypt",
            "/tmp/db",
            "/var/lib/mysql",
            "/var/log/app",
        ] {
            assert!(directory_volume(path).is_some(), "{path}");
        }
    }

    proptest! {
        #[test]
        fn directory_name_leads_back_to_its_path(rest in "[a-f0-9./ é_-]{1,20}") {
            let path = clean_path(&format!("/srv/{rest}"));
            if let Some(name) = directory_volume(&path) {
                prop_assert!(is_valid_volume_name(&name));
                prop_assert_eq!(directory_of(&name), Some(path));
            }
        }

        #[test]
        fn anonymous_volumes_of_different_paths_differ(
            a in "/[a/. é_-]{1,5}",
            b in "/[a/. é_-]{1,5}",
        ) {
            let first = anonymous_volume("db", &a);
            prop_assert!(is_valid_volume_name(&first));
            prop_assert_eq!(first == anonymous_volume("db", &b), clean_path(&a) == clean_path(&b));
        }
    }
}
