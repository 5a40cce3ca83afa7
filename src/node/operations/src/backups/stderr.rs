//! The standard error of a command, for the message of its failure.

use peer_model::masking::Masker;

/// How much of the end is kept. It is far more than is quoted, so that no secret is cut in two.
const KEPT_BYTES: usize = 64 * 1024;
const QUOTED_CHARS: usize = 250;

/// Collects the standard error of one command.
#[derive(Default)]
pub struct ErrorOutput {
    end: Vec<u8>,
    /// The received part of the current line.
    line: Vec<u8>,
    first_failed_statement: Option<String>,
}

impl ErrorOutput {
    pub fn push(&mut self, data: &[u8]) {
        self.end.extend_from_slice(data);
        self.end.drain(..self.end.len().saturating_sub(KEPT_BYTES));

        for part in data.split_inclusive(|byte| *byte == b'\n') {
            if self.line.len() < KEPT_BYTES {
                self.line.extend_from_slice(part);
            }
            if part.ends_with(b"\n") {
                self.end_line();
            }
        }
    }

    fn end_line(&mut self) {
        let line = std::mem::take(&mut self.line);
        let line = String::from_utf8_lossy(&line);

        if self.first_failed_statement.is_none() && is_failed_statement(&line) {
            self.first_failed_statement = Some(line.into_owned());
        }
    }

    /// Returns the end of the output, without secrets.
    pub fn quote(&self, masker: &Masker) -> String {
        masker.quote_end(&self.end, QUOTED_CHARS)
    }

    /// Returns the first line in which an SQL client reports a failed statement, without secrets.
    pub fn failed_statement(&self, masker: &Masker) -> Option<String> {
        let line = masker.mask(self.first_failed_statement.as_ref()?.trim());
        Some(format!("{line:.QUOTED_CHARS$}"))
    }
}

/// Returns true for an error after which `psql` or `mysql --force` continues, and exits with 0.
///
/// The output of `pg_dumpall` always causes errors about the role and the database that the image
/// has created. They lose no data.
fn is_failed_statement(line: &str) -> bool {
    if line.starts_with("ERROR ") {
        return true;
    }
    let Some((_, message)) = line.split_once("ERROR:") else {
        return false;
    };

    let message = message.trim();
    let is_created_by_image = ["role \"", "database \""]
        .iter()
        .any(|start| message.starts_with(start) && message.ends_with("\" already exists"));
    !is_created_by_image && message != "current user cannot be dropped"
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_statement_that_loses_data_counts_as_failed() {
        let masker = Masker::of_environment(["PASSWORD=swordfish"]);
        let mut errors = ErrorOutput::default();

        errors.push(b"NOTICE:  skipping\nERROR:  role \"postgres\" already exists\n");
        assert_eq!(errors.failed_statement(&masker), None);

        errors.push(b"psql:<stdin>:9: ERR");
        errors.push(b"OR:  relation \"swordfish\" already exists\n");
        errors.push(&[b'\n'; 2 * KEPT_BYTES]);
        assert_eq!(
            errors.failed_statement(&masker).unwrap(),
            "psql:<stdin>:9: ERROR:  relation \"***\" already exists"
        );
    }
}
