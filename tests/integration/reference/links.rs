//! Checks that every reference to a document leads somewhere.

use super::source::{files, read, root};
use std::collections::{BTreeMap, BTreeSet};
use std::fs;

const FOLDERS: [&str; 9] = [
    ".ci", ".github", "deploy", "docs", "examples", "netsim", "scripts", "src", "tests",
];
/// The folders of `docs`. Code may name a page in one of them without `docs/`.
const SECTIONS: [&str; 4] = ["guides/", "internals/", "recipes/", "reference/"];
const SUMMARY: &str = "docs/SUMMARY.md";
/// The pages for developers, which are not part of the book.
const INTERNALS: &str = "docs/internals/";

/// Returns the path and the content of every text file.
fn text_files() -> BTreeMap<String, String> {
    let mut paths = Vec::from_iter(FOLDERS.into_iter().flat_map(files));
    for entry in root().read_dir().unwrap() {
        paths.push(entry.unwrap().file_name().into_string().unwrap());
    }

    let mut texts = BTreeMap::new();
    for path in paths {
        // This fails for directories and for binary files.
        if let Ok(text) = fs::read_to_string(root().join(&path)) {
            texts.insert(path, text);
        }
    }
    texts
}

/// Returns the lines of a Markdown text that are outside of fenced blocks.
fn prose(markdown: &str) -> Vec<&str> {
    let mut lines = Vec::new();
    let mut is_fenced = false;
    for line in markdown.lines() {
        if line.trim_start_matches([' ', '>']).starts_with("```") {
            is_fenced = !is_fenced;
        } else if !is_fenced {
            lines.push(line);
        }
    }
    lines
}

/// Returns the targets of the relative links and images in a Markdown text.
fn links(markdown: &str) -> Vec<String> {
    let mut targets = Vec::new();
    for paragraph in prose(markdown).join("\n").split("\n\n") {
        let outside_code = String::from_iter(paragraph.split('`').step_by(2));

        for opening in ["](", "]: ", "src=\"", "href=\""] {
            for rest in outside_code.split(opening).skip(1) {
                let target = rest.split([')', '"', ' ', '\n']).next().unwrap();
                if !target.contains(':') {
                    targets.push(target.to_owned());
                }
            }
        }
    }
    targets
}

/// Returns the anchors that GitHub and mdBook give to the headings of a Markdown text.
fn anchors(markdown: &str) -> BTreeSet<String> {
    let mut anchors = BTreeSet::new();
    for line in prose(markdown) {
        let Some(heading) = line.strip_prefix('#') else {
            continue;
        };

        let title = heading.trim_start_matches('#').trim().to_lowercase();
        let mut slug = title.replace(' ', "-");
        slug.retain(|c| c.is_alphanumeric() || c == '-' || c == '_');

        let mut anchor = slug.clone();
        let mut repeats = 0;
        while anchors.contains(&anchor) {
            repeats += 1;
            anchor = format!("{slug}-{repeats}");
        }
        anchors.insert(anchor);
    }
    anchors
}

/// Returns the documents that a text names outside of a link, as paths from the repository.
fn mentions(text: &str) -> Vec<String> {
    let mut found = Vec::new();
    for line in text.lines().filter(|line| line.contains(".md")) {
        for word in line.split(|c: char| !c.is_ascii_alphanumeric() && !"/.-_#".contains(c)) {
            let word = word.trim_matches(['.', '/']);
            let file = word.split_once('#').map_or(word, |(file, _)| file);
            let Some(stem) = file.strip_suffix(".md") else {
                continue;
            };

            let is_in_root = !stem.is_empty() && stem.chars().all(|c| c.is_ascii_uppercase());
            if word.starts_with("docs/") || (is_in_root && stem != "SUMMARY") {
                found.push(word.to_owned());
            } else if SECTIONS.iter().any(|section| word.starts_with(section)) {
                found.push(format!("docs/{word}"));
            }
        }
    }
    found
}

/// Returns true if `target`, which may have an anchor, exists when it is read in the file `from`.
fn leads_somewhere(from: &str, target: &str) -> bool {
    let (path, anchor) = target.split_once('#').unwrap_or((target, ""));
    let file = match path {
        "" => root().join(from),
        _ => root().join(from).with_file_name(path),
    };

    if anchor.is_empty() {
        return file.exists();
    }
    fs::read_to_string(file).is_ok_and(|text| anchors(&text).contains(anchor))
}

#[test]
fn references_to_documents_lead_somewhere() {
    let mut broken = BTreeSet::new();
    for (path, text) in text_files() {
        // The examples in this file name documents that do not exist.
        if path == file!() {
            continue;
        }

        for target in mentions(&text) {
            if !leads_somewhere("README.md", &target) {
                broken.insert(format!("{path}: {target}"));
            }
        }

        if path.ends_with(".md") {
            for target in links(&text) {
                if !leads_somewhere(&path, &target) {
                    broken.insert(format!("{path}: {target}"));
                }
            }
        }
    }

    assert!(broken.is_empty(), "these lead nowhere: {broken:#?}");
}

#[test]
fn summary_lists_every_page_of_the_book() {
    let targets = links(&read(SUMMARY));
    let listed = Vec::from_iter(targets.iter().map(|page| format!("docs/{page}")));

    let mut missing = files("docs");
    missing.retain(|path| path.ends_with(".md") && path != SUMMARY && !path.starts_with(INTERNALS));
    missing.retain(|path| !listed.contains(path));
    assert!(missing.is_empty(), "{SUMMARY} lacks {missing:#?}");
}

#[test]
fn parsers_find_links_anchors_and_mentions() {
    let page = "# A `b`, c\n\n[x](a.md#b) `[y](no.md)` [z](https://a.test) <img src=\"b.png\">\n\n\
                ```\n# no [y](no.md)\n```\n\n## A b c\n";
    assert_eq!(links(page), ["a.md#b", "b.png"]);
    assert_eq!(Vec::from_iter(anchors(page)), ["a-b-c", "a-b-c-1"]);

    let code = r#"See GONE.md. read("../../docs/a.md#b", "guides/c.md", "data/README.md")"#;
    assert_eq!(
        mentions(code),
        ["GONE.md", "docs/a.md#b", "docs/guides/c.md"]
    );

    assert!(leads_somewhere(
        "docs/reference/labels.md",
        "cli.md#peer-deploy"
    ));
    assert!(!leads_somewhere("docs/reference/labels.md", "cli.md#gone"));
    assert!(!leads_somewhere("docs/reference/labels.md", "gone.md"));
}
