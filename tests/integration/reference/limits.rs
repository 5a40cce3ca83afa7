//! The page of limits. Its template cites those that are private to one crate.

use super::constants;
use super::page::Page;
use super::source::first_sentence;

const SOURCE: &str = "src/types/model/src/limits.rs";
const OMITTED_SECTION: &str = "Internal";

#[test]
fn page_is_current() {
    let mut page = Page::default();
    for constant in constants::in_file(SOURCE) {
        let item = &constant.item;
        if item.section != OMITTED_SECTION {
            page.push_row(
                &item.section,
                &[first_sentence(&item.comment), &constant.value()],
            );
        }
    }

    page.check("docs/reference/limits.md", SOURCE);
}
