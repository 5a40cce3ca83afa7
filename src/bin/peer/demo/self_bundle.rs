//! A self-contained copy of the running binary. A dynamically linked binary is bundled with its
//! loader and shared libraries.

use super::archive::{append_dir, append_file};
use anyhow::{Context, bail, ensure};
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

const SELF_EXE: &str = "/proc/self/exe";
const LIB_DIR: &str = "lib";

/// The running binary and the files that it needs to run in an empty container.
pub struct SelfBundle {
    binary: Vec<u8>,
    /// File name and contents of each library, the loader first. Empty for a static binary.
    libraries: Vec<(String, Vec<u8>)>,
}

impl SelfBundle {
    /// Reads this process's binary and libraries.
    pub fn from_current_process() -> anyhow::Result<Self> {
        let binary = std::fs::read(SELF_EXE).with_context(|| SELF_EXE)?;
        let paths = if is_static()? {
            Vec::new()
        } else {
            libraries()?
        };

        let mut libraries = Vec::with_capacity(paths.len());
        for (name, path) in paths {
            let content = std::fs::read(&path).with_context(|| path.display().to_string())?;
            libraries.push((name, content));
        }

        Ok(Self { binary, libraries })
    }

    /// Returns the command that starts the binary from the layer. It invokes the loader explicitly,
    /// so the loader path built into the binary does not matter.
    pub fn command(&self) -> Vec<String> {
        let binary = "/peer".to_owned();
        let Some((loader, _)) = self.libraries.first() else {
            return vec![binary];
        };

        vec![
            format!("/{LIB_DIR}/{loader}"),
            "--library-path".to_owned(),
            format!("/{LIB_DIR}"),
            binary,
        ]
    }

    /// Returns an image layer that contains only the bundle.
    pub fn layer(&self) -> anyhow::Result<Vec<u8>> {
        let mut tar = tar::Builder::new(Vec::new());
        append_file(&mut tar, "peer", &self.binary)?;

        append_dir(&mut tar, LIB_DIR)?;
        for (name, content) in &self.libraries {
            append_file(&mut tar, &format!("{LIB_DIR}/{name}"), content)?;
        }

        Ok(tar.into_inner()?)
    }

    /// Returns a bundle with placeholder contents.
    #[cfg(test)]
    pub fn for_test() -> Self {
        Self {
            binary: b"binary".to_vec(),
            libraries: vec![("ld.so".to_owned(), b"loader".to_vec())],
        }
    }
}

/// Returns whether the binary is the only file mapped as executable.
fn is_static() -> anyhow::Result<bool> {
    let exe = std::fs::read_link(SELF_EXE).with_context(|| SELF_EXE)?;
    let maps = std::fs::read_to_string("/proc/self/maps").context("/proc/self/maps")?;

    Ok(maps
        .lines()
        .filter_map(executable_file)
        .all(|file| file == exe))
}

/// Returns the file in a line of `/proc/self/maps`, if the line maps a file as executable.
fn executable_file(line: &str) -> Option<&Path> {
    let permissions = line.split_whitespace().nth(1)?;
    if !permissions.contains('x') {
        return None;
    }

    let path_start = line.find('/')?;
    Some(Path::new(&line[path_start..]))
}

/// Lists the shared libraries like `ldd`: the loader prints them without running the program.
fn libraries() -> anyhow::Result<Vec<(String, PathBuf)>> {
    let output = Command::new(SELF_EXE)
        .arg("--version")
        .env("LD_TRACE_LOADED_OBJECTS", "1")
        .stdin(Stdio::null())
        .output()
        .context("cannot list this binary's shared libraries")?;

    parse(&String::from_utf8_lossy(&output.stdout))
}

/// Returns the name and the path of the loader, and then of each library. The loader's output has
/// three kinds of lines:
///
/// - `libc.so.6 => /lib/x86_64-linux-gnu/libc.so.6 (0x…)`: a library.
/// - `/lib64/ld-linux-x86-64.so.2 (0x…)`: the loader.
/// - `linux-vdso.so.1 (0x…)`: provided by the kernel, not a file.
fn parse(output: &str) -> anyhow::Result<Vec<(String, PathBuf)>> {
    let mut loader = None;
    let mut others = Vec::new();

    for line in output.lines() {
        let fields: Vec<&str> = line.split_whitespace().collect();
        match fields.as_slice() {
            [name, "=>", path, ..] => {
                ensure!(
                    path.starts_with('/'),
                    "cannot find the shared library {name}"
                );
                others.push(((*name).to_owned(), PathBuf::from(path)));
            }
            [path, ..] if path.starts_with('/') => {
                let name = Path::new(path)
                    .file_name()
                    .context("the loader's path has no file name")?;
                loader = Some((name.to_string_lossy().into_owned(), PathBuf::from(path)));
            }
            _ => {}
        }
    }

    let Some(loader) = loader else {
        bail!("cannot determine this binary's shared libraries")
    };
    Ok(std::iter::once(loader).chain(others).collect())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn loader_output_is_parsed() {
        let output = "\tlinux-vdso.so.1 (0x0000)\n\tlibc.so.6 => /lib/x/libc.so.6 (0x1)\n\t/lib64/ld-linux.so.2 (0x2)\n";
        let libraries = parse(output).unwrap();
        assert_eq!(
            libraries[0],
            (
                "ld-linux.so.2".to_owned(),
                PathBuf::from("/lib64/ld-linux.so.2")
            )
        );
        assert_eq!(
            libraries[1],
            ("libc.so.6".to_owned(), PathBuf::from("/lib/x/libc.so.6"))
        );
        assert!(parse("peer 0.1.0\n").is_err());
        assert!(
            parse("\tlibx.so.1 => not found\n")
                .unwrap_err()
                .to_string()
                .contains("libx.so.1")
        );
    }

    #[test]
    fn command_uses_loader_only_for_dynamic_binary() {
        let mut bundle = SelfBundle::for_test();
        assert_eq!(
            bundle.command(),
            ["/lib/ld.so", "--library-path", "/lib", "/peer"]
        );
        bundle.libraries.clear();
        assert_eq!(bundle.command(), ["/peer"]);
    }
}
