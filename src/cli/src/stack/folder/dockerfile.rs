//! The instructions of a Dockerfile that show which files of the context reach the image.
//!
//! Variables are not expanded, and a base image is not read. A destination that depends on them is
//! relative, and stands for every path that ends with it.

use super::dockerignore::Pattern;
use peer_compose::clean;
use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

/// One source of a `COPY` or an `ADD`.
struct Copy {
    /// `None` for the whole context, and for a source with a variable.
    source: Option<Pattern>,
    destination: PathBuf,
}

/// A parsed Dockerfile, with all of its stages.
#[derive(Default)]
pub struct Dockerfile {
    /// The image in each `FROM`.
    pub bases: Vec<String>,
    copies: Vec<Copy>,
}

impl Dockerfile {
    pub fn parse(text: &str) -> Self {
        let mut dockerfile = Self::default();
        let mut stage = String::new();
        let mut workdirs: BTreeMap<String, PathBuf> = BTreeMap::new();

        for line in instructions(text) {
            let Some((keyword, rest)) = line.split_once(char::is_whitespace) else {
                continue;
            };
            let words = arguments(rest);
            let workdir = workdirs.get(&stage).cloned().unwrap_or_default();

            match (keyword.to_ascii_uppercase().as_str(), words.as_slice()) {
                ("FROM", [base, ..]) => {
                    let inherited = workdirs.get(base).cloned().unwrap_or_default();
                    stage = words.get(2).cloned().unwrap_or_default();
                    workdirs.insert(stage.clone(), inherited);
                    dockerfile.bases.push(base.clone());
                }
                ("WORKDIR", [path]) => {
                    workdirs.insert(stage.clone(), join(&workdir, path));
                }
                ("COPY" | "ADD", [sources @ .., destination]) if !rest.contains("--from=") => {
                    for source in sources {
                        dockerfile.copies.push(Copy {
                            source: source_pattern(source),
                            destination: join(&workdir, destination),
                        });
                    }
                }
                _ => {}
            }
        }

        dockerfile
    }

    /// Returns the places to which a stage copies `path`, which is relative to the context.
    pub fn destinations(&self, path: &Path) -> Vec<PathBuf> {
        let mut places = Vec::new();

        for copy in &self.copies {
            let source = match &copy.source {
                Some(pattern) => path.ancestors().find(|part| pattern.matches(part)),
                None => Some(Path::new("")),
            };
            if let Some(rest) = source.and_then(|source| path.strip_prefix(source).ok()) {
                places.push(copy.destination.join(rest));
            }
        }

        places
    }
}

/// Joins the lines of each instruction, and drops the comments.
fn instructions(text: &str) -> Vec<String> {
    let mut instructions = Vec::new();
    let mut current = String::new();

    for line in text.trim_start_matches('\u{feff}').lines().map(str::trim) {
        if line.is_empty() || line.starts_with('#') {
            continue;
        }

        current.push_str(line.trim_end_matches('\\'));
        if line.ends_with('\\') {
            current.push(' ');
        } else {
            instructions.push(std::mem::take(&mut current));
        }
    }

    instructions
}

/// Returns the arguments of an instruction, in either form, without its flags.
fn arguments(text: &str) -> Vec<String> {
    let mut text = text.trim();
    while text.starts_with("--") {
        let (_, rest) = text.split_once(char::is_whitespace).unwrap_or_default();
        text = rest.trim_start();
    }

    serde_json::from_str(text).unwrap_or_else(|_| {
        let words = text.split_whitespace();
        words
            .map(|word| word.trim_matches('"').to_owned())
            .collect()
    })
}

fn source_pattern(source: &str) -> Option<Pattern> {
    let is_whole_context = clean(&Path::new("/").join(source)) == Path::new("/");
    if is_whole_context || source.contains('$') {
        return None;
    }

    Some(Pattern::parse(source))
}

/// Resolves a path in the image. The result is empty if the path has a variable.
fn join(workdir: &Path, path: &str) -> PathBuf {
    if path.contains('$') {
        return PathBuf::new();
    }

    let joined = clean(&workdir.join(path));
    joined.strip_prefix(".").unwrap_or(&joined).to_owned()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn destination_follows_workdir_stages_and_both_forms() {
        for (text, expected) in [
            ("FROM a\nWORKDIR /app\nCOPY . .", Some("/app/src")),
            (
                "FROM a\ncopy --chown=1 x \\\n# note\n ./src/ /www",
                Some("/www"),
            ),
            ("FROM a\nADD [\"s*\", \"/www\"]", Some("/www")),
            (
                "FROM a AS b\nWORKDIR /b\nFROM b\nCOPY . c",
                Some("/b/c/src"),
            ),
            ("FROM a\nWORKDIR /a\nFROM b\nCOPY . .", Some("src")),
            ("FROM a\nWORKDIR $HOME\nCOPY . ./", Some("src")),
            ("FROM a\nCOPY --from=b . /app\nCOPY src/a /app/", None),
        ] {
            let places = Dockerfile::parse(text).destinations(Path::new("src"));
            assert_eq!(
                places,
                Vec::from_iter(expected.map(PathBuf::from)),
                "{text}"
            );
        }
    }
}
