//! Test helper that compares encoded values with the golden files in `tests/golden`.
//!
//! Each line of a golden file has a name, a space and the expected text, which is usually bytes in
//! hexadecimal. Other releases of peer read and write these bytes, so a line must not change.
//!
//! With `GOLDEN_ADD=1` in the environment, a test appends the lines that are missing. No switch
//! changes or removes a line. That is why these files are not insta snapshots.
//!
//! [`check_page`] keeps the generated pages of the documentation current.

#![allow(clippy::disallowed_methods, reason = "this crate performs I/O")]

mod page;

pub use page::check_page;

use peer_model::wire::codec::{self, CodecError};
use serde::Serialize;
use serde::de::DeserializeOwned;
use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Debug;
use std::fs;
use std::io::ErrorKind;
use std::path::{Path, PathBuf};

const ADD_VARIABLE: &str = "GOLDEN_ADD";
const ADVICE: &str = "Other releases of peer depend on this format. Extend it as \
    docs/internals/formats.md describes. If the change is intended, edit the line by hand: \
    GOLDEN_ADD=1 only adds lines.";

/// Returns the path of a file in `tests/golden`.
pub fn path(file_name: &str) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR"))
        .join("../golden")
        .join(file_name)
}

/// Runs `compare` against a golden file. Each file belongs to one test.
///
/// # Panics
///
/// Panics if a line differs, if a line has no sample, or if a sample has no line and `GOLDEN_ADD`
/// is not set.
pub fn check(file_name: &str, compare: impl FnOnce(&mut GoldenFile)) {
    let content = match fs::read_to_string(path(file_name)) {
        Err(error) if error.kind() == ErrorKind::NotFound => String::new(),
        result => result.expect("cannot read the golden file"),
    };

    let mut file = GoldenFile::parse(file_name, &content);
    compare(&mut file);

    let unchecked: Vec<_> = file.unchecked.into_keys().collect();
    assert!(
        unchecked.is_empty(),
        "tests/golden/{file_name} has lines without a sample: {unchecked:?}\n{ADVICE}"
    );

    if !file.missing.is_empty() {
        append_missing(file_name, &content, &file.missing);
    }
}

/// Writes the golden file with the `missing` lines after its `content`. Panics unless `GOLDEN_ADD`
/// is set.
fn append_missing(file_name: &str, content: &str, missing: &str) {
    assert!(
        std::env::var(ADD_VARIABLE).is_ok_and(|value| value == "1"),
        "tests/golden/{file_name} lacks these lines; run the test with {ADD_VARIABLE}=1 to add \
         them:\n{missing}"
    );

    let existing: String = content.lines().flat_map(|line| [line, "\n"]).collect();
    fs::write(path(file_name), existing + missing).expect("cannot write the golden file");
}

/// A golden file that a test is comparing with its samples. A method panics if its line differs.
pub struct GoldenFile {
    file_name: String,
    /// The lines that no sample has matched yet, by name.
    unchecked: BTreeMap<String, String>,
    checked: BTreeSet<String>,
    /// The lines of the samples that are not in the file.
    missing: String,
}

impl GoldenFile {
    fn parse(file_name: &str, content: &str) -> Self {
        let mut unchecked = BTreeMap::new();
        for line in content.lines() {
            let (name, text) = line.split_once(' ').unwrap_or((line, ""));
            let previous = unchecked.insert(name.to_owned(), text.to_owned());
            assert!(previous.is_none(), "{file_name} has {name} twice");
        }

        Self {
            file_name: file_name.to_owned(),
            unchecked,
            checked: BTreeSet::new(),
            missing: String::new(),
        }
    }

    /// Compares `text` with the line `name`. A name must be unique and contain no space.
    pub fn text(&mut self, name: &str, text: &str) {
        let is_new = self.checked.insert(name.to_owned());
        assert!(is_new, "two samples have the name {name}");

        match self.unchecked.remove(name) {
            Some(expected) => assert!(
                text == expected,
                "{name} differs from tests/golden/{}\n  golden: {expected}\n  \
                 actual: {text}\n{ADVICE}",
                self.file_name
            ),
            None => self.missing.extend([name, " ", text, "\n"]),
        }
    }

    /// Compares `bytes` with the line `name`.
    pub fn bytes(&mut self, name: &str, bytes: &[u8]) {
        self.text(name, &hex::encode(bytes));
    }

    /// Checks that `sample` encodes to the line `name`, and that the line decodes to `sample`.
    pub fn value<T: Serialize + DeserializeOwned + PartialEq + Debug>(
        &mut self,
        name: &str,
        sample: &T,
    ) {
        assert_eq!(
            &self.round_trip(name, sample),
            sample,
            "{name} decodes to a different value"
        );
    }

    /// Like [`Self::value`], but compares the encodings, for types without `PartialEq` or `Debug`.
    /// Returns the decoded value.
    pub fn round_trip<T: Serialize + DeserializeOwned>(&mut self, name: &str, sample: &T) -> T {
        let bytes = codec::encode(sample);
        self.bytes(name, &bytes);

        let decoded =
            codec::decode(&bytes, bytes.len()).unwrap_or_else(|error| panic!("{name}: {error}"));
        assert_eq!(
            codec::encode(&decoded),
            bytes,
            "{name} decodes to a different value"
        );
        decoded
    }

    /// Calls [`Self::round_trip`] for the named samples of an enum, and checks that every variant
    /// has a sample.
    pub fn variants<T: Serialize + DeserializeOwned>(
        &mut self,
        enum_name: &str,
        samples: &[(&str, T)],
    ) {
        assert_all_variants(enum_name, samples.iter().map(|(_, sample)| sample));
        for (name, sample) in samples {
            self.round_trip(&format!("{enum_name}::{name}"), sample);
        }
    }
}

/// Checks that `samples` contains every variant of the enum `T`, which has at most 250 variants.
///
/// # Panics
///
/// Panics if the decoder accepts a tag that no sample has.
pub fn assert_all_variants<'a, T: Serialize + DeserializeOwned + 'a>(
    enum_name: &str,
    samples: impl IntoIterator<Item = &'a T>,
) {
    let tags: BTreeSet<u8> = samples
        .into_iter()
        .map(|sample| codec::encode_nested(sample)[0])
        .collect();

    // Tags are consecutive. If the decoder rejects the first tag without a sample, no variant is
    // left out.
    let tag = (0..=u8::MAX)
        .find(|tag| !tags.contains(tag))
        .expect("the enum has too many variants");
    let decoded = codec::decode_nested::<T>(&[tag]);
    let is_unknown =
        matches!(decoded, Err(CodecError::Malformed(reason)) if reason.contains("variant index"));
    assert!(
        is_unknown,
        "the variant of {enum_name} with the tag {tag} has no sample: add one to this test"
    );
}

#[cfg(test)]
mod tests {
    use super::*;
    use peer_model::nodes::EngineState;

    #[test]
    #[should_panic(expected = "edit the line by hand")]
    fn changed_line_fails() {
        GoldenFile::parse("example.txt", "answer 2a\n").bytes("answer", &[43]);
    }

    #[test]
    #[should_panic(expected = "with the tag 2 has no sample")]
    fn variant_without_sample_fails() {
        assert_all_variants("EngineState", &[EngineState::Unknown, EngineState::Ready]);
    }
}
