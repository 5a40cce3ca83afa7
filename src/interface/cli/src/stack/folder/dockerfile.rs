//! The instructions of a Dockerfile that show which images it reads, and which files of its contexts
//! reach the image.
//!
//! Variables are expanded only in `FROM`, and the `WORKDIR` of a base image is unknown. A
//! destination that depends on either stays relative, and stands for every path that ends with it.

mod syntax;

use super::dockerignore::Pattern;
use peer_compose::clean;
use peer_model::images::ImageRef;
use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use syntax::{arguments, flags, instructions};

/// Files that an instruction reads.
struct Source {
    /// The context, stage or image that has them. `None` for the main context.
    from: Option<String>,
    /// `None` for all files, and for a path with a variable.
    pattern: Option<Pattern>,
}

impl Source {
    fn new(from: Option<&str>, path: &str) -> Self {
        Self {
            from: from.map(str::to_owned),
            pattern: source_pattern(path),
        }
    }

    /// Returns the part of `path` below this source, or `None` if the source does not include it.
    /// `path` is in the additional `context`, or else in the main one.
    fn rest_of<'a>(&self, context: Option<&str>, path: &'a Path) -> Option<&'a Path> {
        // A name with a variable could be that of any additional context.
        let is_context = match (self.from.as_deref(), context) {
            (Some(from), Some(name)) => from.contains('$') || is_same_name(from, name),
            (from, name) => from == name,
        };
        if !is_context {
            return None;
        }

        match &self.pattern {
            Some(pattern) => {
                let source = path.ancestors().find(|part| pattern.matches(part))?;
                path.strip_prefix(source).ok()
            }
            None => Some(path),
        }
    }
}

/// One source of a `COPY` or an `ADD`. A `FROM` copies all files of its base.
struct CopiedSource {
    source: Source,
    destination: PathBuf,
}

/// A parsed Dockerfile, with all of its stages.
#[derive(Default)]
pub struct Dockerfile {
    /// The images and additional contexts that it names, without those that need an unknown value.
    pub images: BTreeSet<String>,
    /// The name of each stage, which can be empty.
    stages: Vec<String>,
    copies: Vec<CopiedSource>,
    /// The bind mounts of `RUN`.
    mounts: Vec<Source>,
}

impl Dockerfile {
    /// Parses the `text` for a build with these `args`.
    pub fn parse(text: &str, args: &BTreeMap<String, String>) -> Self {
        let mut dockerfile = Self::default();

        // The variables of the `ARG` instructions before the first stage, which `FROM` can use.
        let mut global_args = BTreeMap::new();
        // The working directory of each stage, by its name.
        let mut workdirs: BTreeMap<String, PathBuf> = BTreeMap::new();

        for line in instructions(text) {
            let Some((keyword, rest)) = line.split_once(char::is_whitespace) else {
                continue;
            };
            let words = arguments(rest);
            let stage = dockerfile.stages.last().cloned().unwrap_or_default();
            let workdir = workdirs.get(&stage).cloned().unwrap_or_default();

            match (keyword.to_ascii_uppercase().as_str(), words.as_slice()) {
                ("ARG", _) if dockerfile.stages.is_empty() => {
                    global_args.extend(words.iter().filter_map(|word| define_variable(word, args)));
                }
                ("FROM", [base, ..]) => {
                    let base = expand(base, &global_args);
                    let inherited = workdirs.get(&base).cloned().unwrap_or_default();
                    // A stage starts with all files of its base, as after `COPY --from=base / /`.
                    dockerfile.add_copy(Some(&base), "/", PathBuf::from("/"));

                    // `FROM base AS base` names an image, although a stage gets that name.
                    if dockerfile.is_image(&base) {
                        dockerfile.images.insert(base);
                    }

                    // The words are `base AS name`.
                    let name = words.get(2).cloned().unwrap_or_default();
                    workdirs.insert(name.clone(), inherited);
                    dockerfile.stages.push(name);
                }
                ("WORKDIR", [path]) => {
                    workdirs.insert(stage, join(&workdir, path));
                }
                ("COPY" | "ADD", [sources @ .., destination]) => {
                    let from = flags(rest, "--from=").next();
                    for source in sources {
                        dockerfile.add_copy(from, source, join(&workdir, destination));
                    }
                }
                ("RUN", _) => {
                    let mounts = flags(rest, "--mount=").filter_map(bind_mount);
                    dockerfile.mounts.extend(mounts);
                }
                _ => {}
            }
        }

        // Other instructions can also name a later stage.
        let names = dockerfile
            .sources()
            .filter_map(|source| source.from.clone());
        let images = Vec::from_iter(names.filter(|name| dockerfile.is_image(name)));
        dockerfile.images.extend(images);
        dockerfile
    }

    fn add_copy(&mut self, from: Option<&str>, path: &str, destination: PathBuf) {
        self.copies.push(CopiedSource {
            source: Source::new(from, path),
            destination,
        });
    }

    fn sources(&self) -> impl Iterator<Item = &Source> {
        let copied = self.copies.iter().map(|copy| &copy.source);
        copied.chain(&self.mounts)
    }

    /// Returns false if `name` is one of the stages so far, or has a variable.
    fn is_image(&self, name: &str) -> bool {
        let has_name = |stage: &String| stage.eq_ignore_ascii_case(name);
        // `--from=0` refers to a stage by its index.
        let is_stage = name.parse::<usize>().is_ok() || self.stages.iter().any(has_name);

        !is_stage && !name.contains('$')
    }

    /// Returns the places to which a stage copies `path`, which is relative to the additional
    /// `context`, or else to the main one.
    pub fn destinations(&self, context: Option<&str>, path: &Path) -> Vec<PathBuf> {
        let mut places = Vec::new();

        for copy in &self.copies {
            if let Some(rest) = copy.source.rest_of(context, path) {
                places.push(copy.destination.join(rest));
            }
        }
        places
    }

    /// Returns true if a source of `COPY` or `ADD` spells out `dir`, which is relative as for
    /// [`Self::destinations`], and copies all of it.
    pub fn copies_by_name(&self, context: Option<&str>, dir: &Path) -> bool {
        let mut sources = self.copies.iter().map(|copy| &copy.source);
        sources.any(|source| {
            let pattern = source.pattern.as_ref();
            source.rest_of(context, dir).is_some() && pattern.is_some_and(|it| it.names(dir))
        })
    }

    /// Returns false if no instruction reads the main context.
    pub fn may_read_context(&self) -> bool {
        self.stages.is_empty() || self.sources().any(|source| source.from.is_none())
    }

    /// Returns true if an instruction copies or mounts `path`, which is relative as for
    /// [`Self::destinations`]. A Dockerfile without a stage is missing or in another language, and
    /// could read anything.
    pub fn may_read(&self, context: Option<&str>, path: &Path) -> bool {
        let mut sources = self.sources();
        self.stages.is_empty() || sources.any(|source| source.rest_of(context, path).is_some())
    }
}

/// Compares the names of contexts, which are spelled like those of images.
fn is_same_name(a: &str, b: &str) -> bool {
    let short = |name| {
        ImageRef::parse(name)
            .with_default_tag()
            .familiar()
            .to_string()
    };
    short(a).eq_ignore_ascii_case(&short(b))
}

/// Returns the name and the value that a word of `ARG` defines in a build with `args`.
fn define_variable(word: &str, args: &BTreeMap<String, String>) -> Option<(String, String)> {
    let (name, default) = match word.split_once('=') {
        Some((name, default)) => (name, Some(default.trim_matches(['"', '\'']))),
        None => (word, None),
    };

    let value = args.get(name).map(String::as_str).or(default)?;
    Some((name.to_owned(), value.to_owned()))
}

/// Expands each `${NAME}`, and a `$NAME` at the end. Other forms keep their `$`.
fn expand(text: &str, args: &BTreeMap<String, String>) -> String {
    let mut text = text.to_owned();

    for (name, value) in args {
        text = text.replace(&format!("${{{name}}}"), value);
        if let Some(start) = text.strip_suffix(&format!("${name}")) {
            text = format!("{start}{value}");
        }
    }
    text
}

/// Parses the value of `--mount`. Returns `None` unless it is a bind mount, which is the default.
fn bind_mount(text: &str) -> Option<Source> {
    let fields = BTreeMap::from_iter(text.split(',').filter_map(|field| field.split_once('=')));
    let field = |name| Some(fields.get(name)?.trim_matches(['"', '\'']));

    if field("type").is_some_and(|kind| kind != "bind") {
        return None;
    }
    let path = field("source").or(field("src")).unwrap_or("/");
    Some(Source::new(field("from"), path))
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
    fn images_are_neither_stages_nor_text_of_a_here_document() {
        let text = "ARG V=1\nARG W\nFROM a:$V AS b\nRUN python <<'END'\nfrom os import x\nEND\n\
                    FROM $W\nFROM B\nFROM d AS d\nCOPY --from=0 x y\nRUN --mount=from=c,target=/c true";
        let args = BTreeMap::from([("V".to_owned(), "2".to_owned())]);

        let images = Dockerfile::parse(text, &args).images;
        assert_eq!(Vec::from_iter(images), ["a:2", "c", "d"]);
    }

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
            let places =
                Dockerfile::parse(text, &BTreeMap::new()).destinations(None, Path::new("src"));
            assert_eq!(
                places,
                Vec::from_iter(expected.map(PathBuf::from)),
                "{text}"
            );
        }
    }
}
