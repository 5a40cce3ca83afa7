//! The extended attributes of a file, as PAX records of its entry in an archive.
//!
//! They include the file's POSIX ACLs and capabilities. The engine's own archives have only the
//! capabilities, but it extracts all attributes, as does `tar --xattrs`.

use super::archive;
use super::tree::Entry;
use rustix::fs::XattrFlags;
use rustix::io::Errno;
use std::collections::BTreeMap;
use std::io;
use std::path::Path;
use tar::EntryType;

/// The PAX records of one entry, by key.
pub(crate) type Records = BTreeMap<String, Vec<u8>>;

/// The start of the key of an attribute's record. The attribute's name follows.
const KEY_PREFIX: &str = "SCHILY.xattr.";
const CAPABILITY: &str = "security.capability";
const ACCESS_ACL: &str = "system.posix_acl_access";
const DEFAULT_ACL: &str = "system.posix_acl_default";
/// The keys with which `tar --acls` stores ACLs as text, each with the attribute of that ACL.
const TEXT_ACLS: [(&str, &str); 2] = [
    ("SCHILY.acl.access", ACCESS_ACL),
    ("SCHILY.acl.default", DEFAULT_ACL),
];
/// An ACL with the kernel's version number and no entries. Setting it removes a file's ACL.
const EMPTY_ACL: [u8; 4] = 2_u32.to_le_bytes();
/// The size that suffices for most values, and for most lists of names.
const USUAL_BYTES: usize = 256;
/// The kernel's limit for both.
const MAX_BYTES: usize = 64 * 1024;

/// The namespaces that programs write to. The others belong to one type of file system.
const NAMESPACES: [&str; 3] = ["user.", "trusted.", "security."];
/// The starts of the names that the kernel manages there: the labels of security modules, which
/// apply to one machine, and XFS's second name for ACLs.
const KERNEL_NAMES: [&str; 5] = [
    "security.selinux",
    "security.SMACK64",
    "security.ima",
    "security.evm",
    "trusted.SGI_ACL_",
];

/// Returns the records for the attributes of the file at `path`.
pub(super) fn read(path: &Path) -> io::Result<Records> {
    let mut records = Records::new();

    for name in list(path)? {
        // A key is text, and ends at the first equals sign.
        let Some(name) = str::from_utf8(&name).ok().filter(|it| !it.contains('=')) else {
            let name = name.escape_ascii();
            let reason = format!("an archive cannot store the name of its attribute \"{name}\"");
            return Err(io::Error::other(reason));
        };

        match read_whole(|buffer| rustix::fs::getxattr(path, name, buffer)) {
            Ok(value) => records.insert(key_of(name), value),
            // A running task has removed the attribute.
            Err(Errno::NODATA) => continue,
            Err(error) => return Err(error.into()),
        };
    }

    Ok(records)
}

/// Returns the extension header with `records`, or nothing if there are none.
pub(crate) fn encode(records: &Records) -> io::Result<Vec<u8>> {
    // A builder ends the archive when it is dropped, so its buffer is taken before that.
    let mut builder = tar::Builder::new(Vec::new());
    let pairs = records.iter();
    builder.append_pax_extensions(pairs.map(|(key, value)| (key.as_str(), value.as_slice())))?;
    Ok(std::mem::take(builder.get_mut()))
}

/// Returns true if the file at `path` has an attribute that the engine's archive would lack.
pub(super) fn exceed_engine_archive(path: &Path) -> bool {
    let names = list(path).unwrap_or_default();
    names.iter().any(|name| name != CAPABILITY.as_bytes())
}

/// Returns the name of an attribute in `records` that the file system of `path` cannot store.
/// Docker 20.10 would drop it without an error.
pub(crate) fn find_unsupported<'a>(records: &'a Records, path: &Path) -> Option<&'a str> {
    let mut names = records.keys().filter_map(|it| it.strip_prefix(KEY_PREFIX));
    names.find(|name| {
        let result = rustix::fs::getxattr(path, *name, &mut [0_u8; 1][..]);
        is_data(name.as_bytes()) && result == Err(Errno::NOTSUP)
    })
}

/// Returns the names of the attributes in `records` that have no value. Docker 20.10 drops them.
pub(crate) fn empty_names(records: &Records) -> impl Iterator<Item = &str> {
    let empty = records.iter().filter(|(_, value)| value.is_empty());
    let names = empty.filter_map(|(key, _)| key.strip_prefix(KEY_PREFIX));
    names.filter(|name| is_data(name.as_bytes()))
}

/// Sets the attribute `name` of the file at `path` in `root` to the empty value.
pub(crate) fn set_empty(root: &Path, path: &Path, name: &str) -> io::Result<()> {
    let file = Entry::below(root, path)?;
    Ok(rustix::fs::setxattr(
        file.pinned_path(),
        name,
        &[],
        XattrFlags::empty(),
    )?)
}

/// Returns true if `records` have an ACL only as text, which the engine ignores.
pub(crate) fn has_text_acl(records: &Records) -> bool {
    TEXT_ACLS.iter().any(|(key, attribute)| {
        let bytes = records.get(*key).map(Vec::as_slice);
        let text = String::from_utf8_lossy(bytes.unwrap_or_default());

        // An access ACL without a mask only repeats the file's mode.
        let matters = text.contains("mask:") || (*attribute == DEFAULT_ACL && !text.is_empty());
        matters && !records.contains_key(&key_of(attribute))
    })
}

/// Keeps extracted files from inheriting the default ACL of their directory.
#[derive(Default)]
pub(crate) struct InheritanceGuard {
    /// True once an entry of the archive has had a default ACL.
    has_default_acl: bool,
}

impl InheritanceGuard {
    /// Adds an empty ACL to the `records` of the next entry for each that it could inherit.
    pub fn complete(&mut self, kind: EntryType, records: &mut Records) {
        // A hard link creates no file, and a symbolic link has no ACL.
        if self.has_default_acl && !kind.is_hard_link() && !kind.is_symlink() {
            records
                .entry(key_of(ACCESS_ACL))
                .or_insert(EMPTY_ACL.into());
            if kind.is_dir() {
                records
                    .entry(key_of(DEFAULT_ACL))
                    .or_insert(EMPTY_ACL.into());
            }
        }

        self.has_default_acl |= records.contains_key(&key_of(DEFAULT_ACL));
    }
}

/// Keeps the capabilities of extracted files with several names. The engine sets the owner of each
/// hard link again, which removes them, and GNU tar stores them only with the first name.
#[derive(Default)]
pub(crate) struct CapabilityGuard {
    by_name: BTreeMap<Vec<u8>, Vec<u8>>,
}

impl CapabilityGuard {
    /// Notes the capabilities of the next entry, or adds those of its target to a hard link.
    pub fn complete(&mut self, entry: &mut archive::Entry) {
        let key = key_of(CAPABILITY);

        if entry.header.entry_type().is_hard_link()
            && let Some(value) = self.by_name.get(&entry.link_target)
        {
            entry.records.insert(key.clone(), value.clone());
        }

        // An entry replaces an earlier one with the same name.
        match entry.records.get(&key) {
            Some(value) => self.by_name.insert(entry.name.clone(), value.clone()),
            None => self.by_name.remove(&entry.name),
        };
    }
}

fn key_of(name: &str) -> String {
    format!("{KEY_PREFIX}{name}")
}

/// Returns the names of the attributes that are part of the file's data.
fn list(path: &Path) -> io::Result<Vec<Vec<u8>>> {
    let names = match read_whole(|buffer| rustix::fs::listxattr(path, buffer)) {
        Err(Errno::NOTSUP) => Vec::new(),
        result => result?,
    };

    let names = names.split(|byte| *byte == 0).filter(|name| is_data(name));
    Ok(names.map(<[u8]>::to_vec).collect())
}

/// Returns true if a copy of a file must have the attribute `name`.
fn is_data(name: &[u8]) -> bool {
    let starts_with = |start: &&str| name.starts_with(start.as_bytes());

    if [ACCESS_ACL, DEFAULT_ACL].iter().any(starts_with) {
        return true;
    }
    NAMESPACES.iter().any(starts_with) && !KERNEL_NAMES.iter().any(starts_with)
}

/// Runs a system call that fills a buffer, with one that is large enough.
fn read_whole(call: impl Fn(&mut [u8]) -> Result<usize, Errno>) -> Result<Vec<u8>, Errno> {
    let mut buffer = vec![0; USUAL_BYTES];

    let length = match call(&mut buffer) {
        Err(Errno::RANGE) => {
            buffer.resize(MAX_BYTES, 0);
            call(&mut buffer)?
        }
        result => result?,
    };

    buffer.truncate(length);
    Ok(buffer)
}
