//! The file of a snapshot as a stream, in constant memory.

use crate::process::{Process, SOURCE_SCRIPT};
use crate::snapshot::{HOST, Summary};
use crate::{Error, Restic, Snapshot, SnapshotLabels};
use bytes::{Bytes, BytesMut};
use peer_model::backups::Stored;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::process::ChildStdin;

/// The capacity of a pipe, and therefore the most that one read returns.
const PART_BYTES: usize = 64 * 1024;

/// A snapshot that is being written. Dropping it leaves no snapshot.
pub struct Upload {
    process: Process,
    input: ChildStdin,
    bytes: u64,
}

impl Upload {
    pub(crate) async fn start(restic: &Restic, labels: &SnapshotLabels) -> Result<Self, Error> {
        let arguments = [
            "backup",
            "--json",
            // A stream cannot use a parent snapshot, and the search for one reads all snapshots.
            "--force",
            &format!("--host={HOST}"),
            &format!("--tag={}", labels.tags()),
            &format!("--stdin-filename={}", labels.path()),
            "--stdin-from-command",
            "--",
            "/bin/sh",
            "-c",
            SOURCE_SCRIPT,
        ];
        let mut process = Process::start(restic, &arguments)?;

        // The token is cancelled when restic starts to read its input, which is the success case.
        let started = process.source_started.clone();
        if let Some(error) = started
            .run_until_cancelled(process.failure_or_stall())
            .await
        {
            return Err(error);
        }

        let input = process
            .input
            .take()
            .ok_or_else(|| std::io::Error::other("it has no input"))?;
        Ok(Self {
            process,
            input,
            bytes: 0,
        })
    }

    /// Appends to the file. It waits while restic is busy.
    pub async fn write(&mut self, part: &[u8]) -> Result<(), Error> {
        // If the pipe is broken, restic's own error has the reason.
        tokio::select! {
            biased;
            Ok(()) = self.input.write_all(part) => {}
            error = self.process.failure_or_stall() => return Err(error),
        }

        self.bytes += part.len() as u64;
        Ok(())
    }

    /// Waits until restic has failed. It is safe to cancel.
    pub async fn failure(&mut self) -> Error {
        self.process.failure().await
    }

    /// Confirms that the file is complete, and waits until restic has stored the snapshot.
    pub async fn finish(mut self) -> Result<Stored, Error> {
        drop(self.input);
        if self.process.confirmation.write_all(b"\n").await.is_err() {
            return Err(self.process.failure().await);
        }

        // A small file fits into restic's buffers, so its upload may begin only now.
        let stall = self.process.stall();
        let output = tokio::select! {
            output = self.process.output() => output?,
            error = stall => return Err(error),
        };

        let last_line = output.trim_ascii_end().rsplit(|byte| *byte == b'\n').next();
        let summary: Summary = serde_json::from_slice(last_line.unwrap_or_default())?;
        check_size(self.bytes, summary.total_bytes_processed)?;

        match summary.snapshot_id {
            Some(id) => Ok(Stored {
                id,
                bytes: self.bytes,
            }),
            None => Err(Error::Failed("it stored no snapshot".to_owned())),
        }
    }
}

/// A snapshot that is being read.
pub struct Download {
    process: Process,
    expected_bytes: u64,
    bytes: u64,
}

impl Download {
    pub(crate) fn start(restic: &Restic, snapshot: &Snapshot) -> Result<Self, Error> {
        let arguments = ["dump", "--no-lock", &snapshot.id, &snapshot.labels.path()];

        Ok(Self {
            process: Process::start(restic, &arguments)?,
            expected_bytes: snapshot.bytes,
            bytes: 0,
        })
    }

    /// Returns the next part. Returns `None` only after the whole file.
    pub async fn next(&mut self) -> Result<Option<Bytes>, Error> {
        let mut part = BytesMut::with_capacity(PART_BYTES);
        let stall = self.process.stall();
        let length = tokio::select! {
            length = self.process.output.read_buf(&mut part) => length?,
            error = stall => return Err(error),
        };

        if length > 0 {
            self.bytes += part.len() as u64;
            return Ok(Some(part.freeze()));
        }

        self.process.wait().await?;
        check_size(self.expected_bytes, self.bytes)?;
        Ok(None)
    }
}

fn check_size(expected: u64, actual: u64) -> Result<(), Error> {
    if expected != actual {
        return Err(Error::WrongSize { expected, actual });
    }
    Ok(())
}
