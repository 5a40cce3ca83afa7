//! The page of tested systems, from the list with which `peer doctor` compares a machine.

use super::page::Page;
use super::source;

const SOURCE: &str = "src/node/operations/src/doctor/systems.rs";

#[test]
fn page_is_current() {
    let mut page = Page::default();
    for item in source::block(SOURCE, "const TESTED") {
        let system = item.literal().unwrap();
        let Some((part, tiers)) = item.comment.split_once(": ") else {
            panic!("{system} needs a comment with its part and its tiers");
        };
        page.push_row("tested", &[part, system, tiers]);
    }

    page.check("docs/reference/systems.md", SOURCE);
}
