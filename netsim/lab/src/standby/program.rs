//! The programs that store numbered rows. Each is used through its own command-line client.

use super::{SERVICE, VOLUME};
use crate::{Lab, busybox_image, example_images};
use anyhow::{Result, ensure};
use std::hash::{BuildHasher, RandomState};

const SCHEMA: &str = "create table if not exists numbers \
    (n integer primary key, token varchar(40) unique, filler text)";
/// Prints 0 if the rows are numbered from 1 without a gap.
const COUNT_GAPS: &str = "select max(n) - count(*) from numbers";

/// Counts its starts. If the file `slow-stop` exists, it writes 64 MiB before it exits.
const FILES_TASK: &str = "hostname >>/data/starts; touch /data/rows
    stop() { [ ! -e /data/slow-stop ] || head -c 64m /dev/urandom >/data/last; exit 0; }
    trap stop TERM; sleep 99999 & wait";
/// A row reaches the second volume only after the first one has it.
const FILES_INSERT: &str = "n=$(($(tail -n 1 /data/rows) + 1)); \
    for file in /data/rows /more/rows; do echo $n >>$file; sync $file; done; echo $n";
/// A number repeats in the second volume if its copy was newer than that of the first.
const FILES_CHECK: &str = "awk '$1 != NR { exit 1 }' /data/rows; sort -c -n -u /more/rows";

/// Does nothing, because SQLite runs in its client.
const SQLITE_TASK: &str = "trap exit TERM; sleep 99999 & wait";

/// The program of the service.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Program {
    /// A shell that appends to the file `rows` in two volumes, `/data` and `/more`.
    Files,
    /// PostgreSQL, with synchronous commits.
    Postgres,
    /// MariaDB with InnoDB.
    MariaDb,
    /// SQLite with a write-ahead log.
    Sqlite,
}

impl Program {
    /// Returns the program's name in `scripts/example-images`, unless busybox is enough.
    pub fn example_image(self) -> Option<&'static str> {
        match self {
            Self::Files => None,
            Self::Postgres => Some("postgres"),
            Self::MariaDb => Some("mariadb"),
            Self::Sqlite => Some("sqlite"),
        }
    }

    /// Gives all nodes the program's image, which must have been built.
    pub fn import_image(self, lab: &Lab) -> Result<()> {
        let Some(name) = self.example_image() else {
            return Ok(());
        };
        example_images::import(lab, &Vec::from_iter(1..=lab.config.nodes), &[name])
    }

    /// Creates the service with these further options of `peer service create`.
    pub fn create_service(self, lab: &Lab, options: &[&str]) -> Result<()> {
        let mount = format!("src={VOLUME},dst={}", self.data_dir());
        let image = self
            .example_image()
            .map_or_else(busybox_image, example_images::name);

        let mut args = vec!["service", "create", "-d", "--name", SERVICE];
        args.extend(["--update-monitor", "500ms", "--restart-delay", "500ms"]);
        args.extend(["--mount", &mount]);
        args.extend(options);

        match self {
            Self::Files => {
                args.extend(["--mount", "src=more,dst=/more"]);
                args.extend([&image, "sh", "-c", FILES_TASK]);
            }
            Self::Postgres => {
                // Local clients need no password, so any file will do.
                args.extend(["--env", "POSTGRES_PASSWORD_FILE=/etc/hostname"]);
                args.extend(["--env", "PGOPTIONS=-c synchronous_commit=on"]);
                args.extend(["--env", "PGUSER=postgres", "--stop-signal", "INT", &image]);
            }
            Self::MariaDb => args.push(&image),
            Self::Sqlite => args.extend([&image, "sh", "-c", SQLITE_TASK]),
        }

        lab.peer_ok(1, &args)?;
        Ok(())
    }

    fn data_dir(self) -> &'static str {
        match self {
            Self::Files | Self::Sqlite => "/data",
            Self::Postgres => "/var/lib/postgresql/data",
            Self::MariaDb => "/var/lib/mysql",
        }
    }

    /// Returns the command that executes its standard input, and exits at the first error.
    pub(super) fn client(self) -> &'static str {
        match self {
            Self::Files => "sh -e",
            Self::Postgres => "psql -qAt -v ON_ERROR_STOP=1",
            Self::MariaDb => "mariadb --unbuffered --skip-column-names --skip-reconnect test",
            Self::Sqlite => "sqlite3 -bail -cmd '.timeout 60000' /data/db",
        }
    }

    /// Returns the client's first input, which prints nothing.
    pub(super) fn prelude(self) -> String {
        match self {
            Self::Files => String::new(),
            Self::Postgres | Self::MariaDb => format!("{SCHEMA};"),
            Self::Sqlite => format!(".once /dev/null\npragma journal_mode = wal;\n{SCHEMA};"),
        }
    }

    /// Returns the client's input that commits the next row, and then prints its number.
    pub(super) fn insert(self) -> String {
        if self == Self::Files {
            return FILES_INSERT.to_owned();
        }

        // A random token changes pages all over its index.
        let token = format!("{:016x}", RandomState::new().hash_one(0));
        let filler = token.repeat(32);
        format!(
            "insert into numbers select coalesce(max(n), 0) + 1, '{token}', '{filler}' \
             from numbers; select max(n) from numbers;"
        )
    }

    /// Runs the program's own integrity check in the task, and checks that the rows have no gap.
    pub fn check_integrity(self, lab: &Lab, node: usize) -> Result<()> {
        let client = self.client();
        let query = |sql: &str, expected: &str| {
            format!("echo '{sql};' | {client} | tee /dev/stderr | grep -x '{expected}'")
        };

        let no_gaps = query(COUNT_GAPS, "0");
        let script = match self {
            Self::Files => FILES_CHECK.to_owned(),
            Self::Postgres => format!("pg_amcheck --install-missing --heapallindexed; {no_gaps}"),
            Self::MariaDb => {
                let check = query("check table numbers extended", ".*status.OK");
                format!("{check}; {no_gaps}")
            }
            Self::Sqlite => format!("{}; {no_gaps}", query("pragma integrity_check", "ok")),
        };

        let output = lab.peer(node, &["service", "exec", SERVICE, "sh", "-ec", &script])?;
        ensure!(output.status.success(), "{script}: {output:?}");
        Ok(())
    }
}
