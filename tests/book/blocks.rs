//! Parser for the shell commands in a Markdown page. The syntax test and the lab both use it.
//!
//! In a `console` block, a command follows a prompt such as `$ ` or `node1# `, and other lines are
//! output. In an `sh` block, every line is a command. A command continues after a backslash or a
//! pipe at the end of a line, and includes its here-document. A line such as
//! `<!-- run: node1 node2 -->` before a block names the machines on which the lab runs it.

/// A fenced block of shell commands.
#[derive(Debug, PartialEq, Eq)]
pub struct Block {
    /// Line number of the opening fence.
    pub line: usize,
    /// Numbers of the machines that run the block. Empty if the block has no marker.
    pub machines: Vec<usize>,
    pub commands: Vec<String>,
}

/// Returns the shell blocks of a page. Panics if a marker is invalid or precedes no commands.
pub fn parse(page: &str) -> Vec<Block> {
    let mut blocks = Vec::new();
    // The machines of a marker whose block has not been reached yet.
    let mut machines = Vec::new();

    let mut lines = (1..).zip(page.lines());
    while let Some((line, text)) = lines.next() {
        if let Some(names) = marker_names(text) {
            machines = machine_numbers(names)
                .unwrap_or_else(|| panic!("line {line}: expected machine names such as node1"));
            continue;
        }

        if let Some((indent, language)) = text.split_once("```")
            && indent.trim().is_empty()
        {
            let body: Vec<&str> = lines
                .by_ref()
                .map(|(_, text)| text.strip_prefix(indent).unwrap_or(text))
                .take_while(|text| *text != "```")
                .collect();
            let commands = match language {
                "console" => commands(&body, strip_prompt),
                "sh" | "bash" => commands(&body, Some),
                _ => Vec::new(),
            };
            if !commands.is_empty() {
                blocks.push(Block {
                    line,
                    machines: std::mem::take(&mut machines),
                    commands,
                });
            }
        }

        assert!(
            machines.is_empty() || text.is_empty(),
            "line {line}: expected commands after the marker"
        );
    }

    blocks
}

/// Returns the list of names if the line is a marker such as `<!-- run: node1 node2 -->`.
fn marker_names(line: &str) -> Option<&str> {
    line.trim().strip_prefix("<!-- run:")?.strip_suffix("-->")
}

/// Parses names such as `node1 node2`.
fn machine_numbers(names: &str) -> Option<Vec<usize>> {
    names
        .split_whitespace()
        .map(|name| name.strip_prefix("node")?.parse().ok())
        .collect()
}

/// Returns the command after a prompt, or `None` for a line of output.
fn strip_prompt(line: &str) -> Option<&str> {
    let rest = line.trim_start_matches(|c: char| c.is_ascii_alphanumeric());
    rest.strip_prefix("$ ").or_else(|| rest.strip_prefix("# "))
}

/// Splits a block into commands. `first_line` returns the start of a command if a line has one.
fn commands<'a>(body: &[&'a str], first_line: impl Fn(&'a str) -> Option<&'a str>) -> Vec<String> {
    let mut commands = Vec::new();
    let mut lines = body.iter().copied();
    while let Some(line) = lines.next() {
        let Some(mut command) = first_line(line).map(str::to_owned) else {
            continue;
        };

        while command.ends_with(['\\', '|'])
            && let Some(next) = lines.next()
        {
            command = format!("{command}\n{next}");
        }

        if let Some(delimiter) = here_document_delimiter(&command) {
            let document: Vec<&str> = lines
                .by_ref()
                .take_while(|line| *line != delimiter)
                .collect();
            command = format!("{command}\n{}\n{delimiter}", document.join("\n"));
        }

        commands.push(command);
    }
    commands
}

/// Returns the word that ends the command's here-document, if it has one.
fn here_document_delimiter(command: &str) -> Option<String> {
    let (_, rest) = command.split_once("<<")?;
    let word = rest.split_whitespace().next()?;

    // `<<<` starts a here-string, which has no further lines.
    if word.starts_with('<') {
        return None;
    }

    Some(word.trim_matches(['\'', '"']).to_owned())
}
