//! Random directory trees with all that a copy of a volume must keep, and their description.
//!
//! A copy is right if its description equals that of its source.

use rustix::fs::{CWD, FileType, Mode, SeekFrom, XattrFlags};
use std::ffi::OsString;
use std::fs::{self, File, Permissions};
use std::hash::{DefaultHasher, Hash, Hasher};
use std::os::unix::ffi::OsStringExt;
use std::os::unix::fs::{FileExt, MetadataExt, PermissionsExt, lchown, symlink};
use std::path::{Path, PathBuf};

const PAGE_BYTES: u64 = 4096;
/// `cap_net_raw+ep`, in version 2 of the kernel's format.
const CAPABILITY: [u32; 5] = [0x0200_0001, 1 << 13, 0, 0, 0];

/// Fills the directory `root` with this number of `entries`. Only root gets all kinds of them.
pub fn generate(root: &Path, seed: u64, entries: usize) {
    let mut generator = Generator {
        seed,
        draws: 0,
        is_root: rustix::process::geteuid().is_root(),
    };
    let mut directories = vec![root.to_owned()];
    let mut files: Vec<PathBuf> = Vec::new();

    // A directory can get its default ACL before or after its content.
    for index in 0..entries {
        let parent = generator.pick(&directories).clone();
        let path = parent.join(generator.name(index));

        match generator.below(10) {
            0 | 1 if parent.as_os_str().len() < 1000 => {
                fs::create_dir(&path).unwrap();
                directories.push(path);
            }
            2 => generator.set_attributes(&parent),
            3 if !files.is_empty() => fs::hard_link(generator.pick(&files), &path).unwrap(),
            4 => symlink(generator.name(index), &path).unwrap(),
            5 => rustix::fs::mknodat(CWD, &path, FileType::Fifo, Mode::RUSR, 0).unwrap(),
            _ => {
                generator.write_file(&path);
                generator.set_attributes(&path);
                files.push(path);
            }
        }
    }
}

struct Generator {
    seed: u64,
    draws: u64,
    is_root: bool,
}

impl Generator {
    fn below(&mut self, limit: u64) -> u64 {
        self.draws += 1;
        hash((self.seed, self.draws)) % limit
    }

    fn one_in(&mut self, count: u64) -> bool {
        self.below(count) == 0
    }

    fn pick<'a, T>(&mut self, items: &'a [T]) -> &'a T {
        &items[self.below(items.len() as u64) as usize]
    }

    fn bytes(&mut self, length: u64) -> Vec<u8> {
        let pattern = self.below(u64::MAX).to_le_bytes();
        pattern.into_iter().cycle().take(length as usize).collect()
    }

    fn name(&mut self, index: usize) -> OsString {
        let starts: [&[u8]; 7] = [
            b"a",
            b".",
            b"-a b",
            b"a=\nb",
            b"\xff\xfe",
            b"\xc3\xa9",
            &[b'x'; 200],
        ];
        OsString::from_vec([*self.pick(&starts), index.to_string().as_bytes()].concat())
    }

    /// Writes a dense file, or one with holes at its start, in its middle or at its end.
    fn write_file(&mut self, path: &Path) {
        let file = File::create(path).unwrap();
        if self.one_in(2) {
            let length = *self.pick(&[0, 1, 511, 512, 20_000, 300_000]);
            return file.write_all_at(&self.bytes(length), 0).unwrap();
        }

        file.set_len(self.below(4 << 20)).unwrap();
        for _ in 0..*self.pick(&[0, 1, 3, 80]) {
            let length = 1 + self.below(3 * PAGE_BYTES);
            let offset = self.below(1000) * PAGE_BYTES;
            file.write_all_at(&self.bytes(length), offset).unwrap();
        }
    }

    fn set_attributes(&mut self, path: &Path) {
        let set = |name: &str, value: &[u8]| {
            rustix::fs::setxattr(path, name, value, XattrFlags::empty()).unwrap();
        };

        // A change of the owner removes the setuid bit and the capabilities, so it comes first.
        if self.is_root {
            lchown(path, Some(*self.pick(&[0, 70, 3_000_000])), Some(71)).unwrap();
        }
        let mode = 0o700 | self.below(0o10000) as u32;
        fs::set_permissions(path, Permissions::from_mode(mode)).unwrap();

        if self.one_in(2) {
            set("system.posix_acl_access", &self.acl());
        }
        if path.is_dir() && self.one_in(2) {
            set("system.posix_acl_default", &self.acl());
        }
        for name in ["user.type", "user.a b\n\u{e9}", "trusted.note"] {
            if self.one_in(3) && (self.is_root || name.starts_with("user.")) {
                let length = *self.pick(&[1, 20, 300]);
                set(name, &[b"\0\n=".to_vec(), self.bytes(length)].concat());
            }
        }
        if self.one_in(5) {
            set("user.empty", b"");
        }
        if self.is_root && path.is_file() && self.one_in(3) {
            set(
                "security.capability",
                CAPABILITY.map(u32::to_le_bytes).as_flattened(),
            );
        }
    }

    /// Returns an ACL in the kernel's format, whose mask gives more than the file's group has.
    fn acl(&mut self) -> Vec<u8> {
        let named_user = 1000 + self.below(5) as u32;
        let mut bytes = 2_u32.to_le_bytes().to_vec();

        // The entries are for the owner, a named user, the group, the mask and all others.
        for (tag, permissions) in [(1_u16, 7_u16), (2, 6), (4, 0), (16, 6), (32, 0)] {
            let id = if tag == 2 { named_user } else { u32::MAX };
            bytes.extend(tag.to_le_bytes());
            bytes.extend(permissions.to_le_bytes());
            bytes.extend(id.to_le_bytes());
        }
        bytes
    }
}

/// Returns one line for each file at or below `root`, in the order of their paths.
pub fn describe(root: &Path) -> Vec<String> {
    let mut lines = Vec::new();
    let mut remaining = vec![root.to_owned()];

    while let Some(path) = remaining.pop() {
        let metadata = path.symlink_metadata().unwrap();
        let content = if metadata.is_dir() {
            remaining.extend(fs::read_dir(&path).unwrap().map(|it| it.unwrap().path()));
            String::new()
        } else if metadata.is_file() {
            format!(
                "links {} size {} {}",
                metadata.nlink(),
                metadata.len(),
                regions(&path)
            )
        } else {
            format!("{:?}", fs::read_link(&path).ok())
        };

        lines.push(format!(
            "{:?} mode {:o} owner {}:{} time {} {:?} {content}",
            path.strip_prefix(root).unwrap(),
            metadata.mode(),
            metadata.uid(),
            metadata.gid(),
            metadata.mtime(),
            attributes(&path),
        ));
    }

    lines.sort();
    lines
}

/// Fails at the first difference between the description of `copy` and the `expected` one.
#[track_caller]
pub fn assert_same(copy: &Path, expected: &[String], context: &str) {
    let actual = describe(copy);
    for (actual, expected) in actual.iter().zip(expected) {
        assert_eq!(actual, expected, "{context}");
    }
    assert_eq!(actual.len(), expected.len(), "{context}");
}

/// Describes the position and the content of each part of a file that is no hole.
fn regions(path: &Path) -> String {
    let file = File::open(path).unwrap();
    let mut text = String::new();

    let mut end = 0;
    while let Ok(start) = rustix::fs::seek(&file, SeekFrom::Data(end)) {
        end = rustix::fs::seek(&file, SeekFrom::Hole(start)).unwrap();

        let mut data = vec![0; (end - start) as usize];
        file.read_exact_at(&mut data, start).unwrap();
        text.push_str(&format!(" {start}..{end}={:x}", hash(data)));
    }
    text
}

fn attributes(path: &Path) -> Vec<String> {
    let mut names = [0_u8; 4096];
    let length = rustix::fs::llistxattr(path, &mut names[..]).unwrap();

    let mut attributes = Vec::new();
    for name in names[..length].split(|byte| *byte == 0) {
        if name.is_empty() || name == b"security.selinux" {
            continue;
        }

        let mut value = [0_u8; 4096];
        let length = rustix::fs::lgetxattr(path, name, &mut value[..]).unwrap();
        attributes.push(format!(
            "{}={:x}",
            name.escape_ascii(),
            hash(&value[..length])
        ));
    }

    attributes.sort();
    attributes
}

fn hash(value: impl Hash) -> u64 {
    let mut hasher = DefaultHasher::new();
    value.hash(&mut hasher);
    hasher.finish()
}
