//! Splits the text of a Dockerfile into instructions, and those into flags and arguments.

/// Joins the lines of each instruction, and drops the comments and the here-documents.
pub(super) fn instructions(text: &str) -> Vec<String> {
    let mut instructions = Vec::new();
    let mut current = String::new();
    let mut lines = text.trim_start_matches('\u{feff}').lines().map(str::trim);

    while let Some(line) = lines.next() {
        if line.is_empty() || line.starts_with('#') {
            continue;
        }

        current.push_str(line.trim_end_matches('\\'));
        if line.ends_with('\\') {
            current.push(' ');
            continue;
        }

        // Skip the body of each here-document `<<NAME`. If no later line is `NAME`, the `<<` is an
        // operator of the shell.
        for word in current.split_whitespace() {
            let name = word.strip_prefix("<<").unwrap_or_default();
            let name = name.trim_matches(['-', '"', '\'']);

            let mut after = lines.clone();
            if !name.is_empty() && after.any(|line| line == name) {
                lines = after;
            }
        }
        instructions.push(std::mem::take(&mut current));
    }

    instructions
}

/// Returns the arguments of an instruction, in either form, without its flags.
pub(super) fn arguments(text: &str) -> Vec<String> {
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

/// Returns the values of the flags with this `prefix`, from the text after a keyword.
pub(super) fn flags<'a>(text: &'a str, prefix: &'a str) -> impl Iterator<Item = &'a str> {
    text.split_whitespace()
        .take_while(|word| word.starts_with("--"))
        .filter_map(move |word| word.strip_prefix(prefix))
        .map(|value| value.trim_matches(['"', '\'']))
}
