//! Minimal ustar writer for container images.
//!
//! It supports files and directories, all with mode 0755. The output is reproducible.

const BLOCK: usize = 512;
/// Size of the header's name field, in bytes.
const MAX_NAME: usize = 100;

/// A tar archive under construction.
#[derive(Default)]
pub struct Tar(Vec<u8>);

impl Tar {
    /// Appends a directory. Fails if the name is too long.
    pub fn dir(&mut self, name: &str) -> anyhow::Result<()> {
        self.header(&format!("{name}/"), 0, b'5')
    }

    /// Appends a file. Fails if the name is too long.
    pub fn file(&mut self, name: &str, content: &[u8]) -> anyhow::Result<()> {
        self.header(name, content.len(), b'0')?;
        self.0.extend_from_slice(content);
        self.0.resize(self.0.len().next_multiple_of(BLOCK), 0);
        Ok(())
    }

    /// Appends the end marker and returns the archive.
    pub fn finish(mut self) -> Vec<u8> {
        self.0.resize(self.0.len() + 2 * BLOCK, 0);
        self.0
    }

    fn header(&mut self, name: &str, size: usize, kind: u8) -> anyhow::Result<()> {
        anyhow::ensure!(name.len() < MAX_NAME, "{name}: the name is too long for a tar archive");
        let mut block = [0; BLOCK];
        let mut put = |offset: usize, bytes: &[u8]| block[offset..offset + bytes.len()].copy_from_slice(bytes);
        put(0, name.as_bytes());
        put(100, b"0000755\0");
        put(108, b"0000000\0");
        put(116, b"0000000\0");
        put(124, format!("{size:011o}\0").as_bytes());
        put(136, b"00000000000\0");
        // The checksum is computed with its own field filled with spaces.
        put(148, b"        ");
        put(156, &[kind]);
        put(257, b"ustar\x0000");
        let sum: u32 = block.iter().map(|byte| u32::from(*byte)).sum();
        block[148..156].copy_from_slice(format!("{sum:06o}\0 ").as_bytes());
        self.0.extend_from_slice(&block);
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::io::Write;
    use std::process::{Command, Stdio};

    #[test]
    fn archive_is_readable_by_system_tar() {
        let mut tar = Tar::default();
        tar.dir("lib").unwrap();
        tar.file("lib/a", b"hello").unwrap();
        tar.file("b", &[7; 1024]).unwrap();
        let bytes = tar.finish();
        assert_eq!(bytes.len(), 512 * (1 + 2 + 3 + 2));
        let Ok(mut reader) =
            Command::new("tar").args(["-xOf", "-", "lib/a"]).stdin(Stdio::piped()).stdout(Stdio::piped()).spawn()
        else {
            assert!(std::env::var_os("CI").is_none(), "CI must have tar");
            eprintln!("SKIPPED: tar is not installed");
            return;
        };
        reader.stdin.take().unwrap().write_all(&bytes).unwrap();
        let output = reader.wait_with_output().unwrap();
        assert!(output.status.success());
        assert_eq!(output.stdout, b"hello");
        assert!(Tar::default().file(&"x".repeat(100), b"").is_err());
    }
}
