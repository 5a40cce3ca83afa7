//! The check of the installed version.

use crate::Error;
use std::io::ErrorKind;
use std::time::Duration;
use tokio::process::Command;
use tokio::time::timeout;

/// 0.17.0 adds `--stdin-from-command`, and 0.17.1 the exit status for a wrong password.
const MIN_VERSION: [u32; 3] = [0, 17, 1];
const TIMEOUT: Duration = Duration::from_secs(20);

/// Checks that `PATH` has a restic that is new enough. Every error is [`Error::Unusable`].
pub async fn check_version() -> Result<(), Error> {
    let running = Command::new("restic")
        .arg("version")
        .kill_on_drop(true)
        .output();

    let problem = match timeout(TIMEOUT, running).await {
        Ok(Ok(output)) => match parse(&String::from_utf8_lossy(&output.stdout)) {
            Some(version) if version >= MIN_VERSION => return Ok(()),
            Some([major, minor, patch]) => format!("restic {major}.{minor}.{patch} is too old"),
            None => "`restic version` prints no version".to_owned(),
        },
        Ok(Err(error)) if error.kind() == ErrorKind::NotFound => {
            "restic is not installed".to_owned()
        }
        Ok(Err(error)) => format!("restic cannot be started: {error}"),
        Err(_) => "`restic version` does not end".to_owned(),
    };
    Err(Error::Unusable(problem))
}

/// Parses a line such as `restic 0.18.1-dev compiled with go1.25.1 on linux/amd64`.
fn parse(output: &str) -> Option<[u32; 3]> {
    let rest = output.strip_prefix("restic ")?;
    let mut numbers = rest
        .split(|c: char| !c.is_ascii_digit())
        .map(|part| part.parse().ok());
    Some([numbers.next()??, numbers.next()??, numbers.next()??])
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn versions_are_compared_as_numbers() {
        assert!(parse("restic 0.9.6 compiled with go1.12").unwrap() < MIN_VERSION);
        assert!(parse("restic 0.18.1-dev (compiled manually)").unwrap() > MIN_VERSION);
        assert_eq!(parse("rustic 0.19.0"), None);
    }
}
