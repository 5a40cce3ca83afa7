//! The refusal of a path whose [`Kind`](crate::stack::folder::classify::Kind) the files do not
//! declare, with the lines of the Compose file that settle it.

use super::{PathMount, Replacer, escape};
use crate::error::{CliError, combine_errors};
use crate::stack::folder::classify::Doubt;
use crate::stack::folder::project::stable_name;
use std::collections::BTreeSet;
use std::path::{Path, PathBuf};

/// Fails with all `errors` at once. Unlike [`combine_errors`], it keeps each distinct hint.
pub fn refuse_all(errors: Vec<CliError>) -> Result<(), CliError> {
    let mut hints = Vec::new();
    for hint in errors.iter().filter_map(CliError::hint_text) {
        if !hints.iter().any(|earlier| earlier == hint) {
            hints.push(hint.to_owned());
        }
    }

    combine_errors(errors).map_err(|error| match hints.is_empty() {
        true => error,
        false => error.hint(hints.join("\n")),
    })
}

/// A path in doubt.
pub(super) struct Undecided<'a> {
    pub(super) doubt: Doubt,
    /// The path as a Compose file could give it.
    pub(super) relative: &'a str,
    /// The absolute path, without symbolic links.
    pub(super) real: &'a Path,
    pub(super) uses: &'a [PathMount],
    /// The paths in a tracked folder that Git ignores.
    pub(super) ignored: &'a [PathBuf],
}

impl Replacer<'_> {
    /// Returns the error for a path in doubt.
    pub(super) fn doubt_error(&self, path: &Undecided<'_>) -> CliError {
        let relative = escape(path.relative);
        let undeclared = "the mount does not say whether to send its files or to keep data there";

        let reason = match path.doubt {
            Doubt::Special => "a socket, a pipe or a device cannot be sent".to_owned(),
            Doubt::NoFiles => {
                "it is missing or empty, so the service would start without its files".to_owned()
            }
            Doubt::Ignored => format!("Git ignores it, and {undeclared}"),
            Doubt::Mixed => format!("Git ignores a part of it, and {undeclared}"),
            Doubt::Unknown => format!("Git does not track it, and {undeclared}"),
            Doubt::HidesData => {
                "it was deployed as data, which its local files would hide".to_owned()
            }
        };

        let hint = match path.doubt {
            Doubt::Special => format!("mount {relative} by its absolute path on the nodes"),
            Doubt::NoFiles => format!("create or build {relative}, or change the mount"),
            Doubt::HidesData => self.lines_for_deployed_data(path),
            Doubt::Ignored | Doubt::Mixed | Doubt::Unknown => self.lines_for_new_path(path),
        };
        CliError::new(format!("{relative}: {reason}")).hint(hint)
    }

    fn lines_for_new_path(&self, path: &Undecided<'_>) -> String {
        let relative = escape(path.relative);
        let volume = stable_name(path.relative);

        let mut lines = Vec::new();
        for mount in path.uses {
            let target = escape(&mount.target);
            lines.push(self.heading(path, mount));
            lines.push(format!(
                "    - {relative}:{target}:ro  # sends all of its files"
            ));
            lines.push(volume_line(&volume, mount));

            // A volume for each ignored folder leaves only tracked files to send.
            if path.ignored.is_empty() || !path.ignored.iter().all(|inner| inner.is_dir()) {
                continue;
            }
            lines.push("or keep it, and add volumes for the ignored folders:".to_owned());
            for inner in path.ignored {
                let name = stable_name(&self.project.relative(inner));
                let rest = inner.strip_prefix(path.real).unwrap_or(inner);
                let place = Path::new(&mount.target).join(rest);
                lines.push(format!("    - {name}:{}", escape(&place.to_string_lossy())));
            }
        }

        lines.push(format!(
            "a new volume starts empty; to fill it first: tar -C {relative} -c . | peer volume \
             import {} -",
            self.volume_name(path.relative)
        ));
        lines.join("\n")
    }

    fn lines_for_deployed_data(&self, path: &Undecided<'_>) -> String {
        let volume = stable_name(path.relative);

        let mut lines = Vec::new();
        let mut services = BTreeSet::new();
        for mount in path.uses {
            lines.push(self.heading(path, mount));
            lines.push(volume_line(&volume, mount));
            services.insert(self.stack.services[mount.service].name.as_str());
        }

        lines.push(format!(
            "to send the files instead, mount them with :ro, and first run: peer service rm {}",
            Vec::from_iter(services).join(" ")
        ));
        lines.join("\n")
    }

    fn heading(&self, path: &Undecided<'_>, mount: &PathMount) -> String {
        format!(
            "in services.{}.volumes, replace {}:{} with one line:",
            self.stack.services[mount.service].short_name,
            escape(path.relative),
            escape(&mount.target)
        )
    }
}

/// Returns the line that mounts the named `volume` in place of `mount`.
fn volume_line(volume: &str, mount: &PathMount) -> String {
    let target = escape(&mount.target);
    let option = if mount.is_writable { "" } else { ":ro" };

    format!("    - {volume}:{target}{option}  # keeps data; add {volume}: to the top-level volumes")
}
