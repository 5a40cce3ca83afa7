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
    let (mut blocks, mut machines) = (Vec::new(), Vec::new());
    let mut lines = (1..).zip(page.lines());
    while let Some((line, text)) = lines.next() {
        if let Some(names) = text
            .trim()
            .strip_prefix("<!-- run:")
            .and_then(|rest| rest.strip_suffix("-->"))
        {
            let number = |name: &str| name.strip_prefix("node")?.parse().ok();
            let numbers: Option<Vec<usize>> = names.split_whitespace().map(number).collect();
            machines = numbers
                .unwrap_or_else(|| panic!("line {line}: expected machine names such as node1"));
            continue;
        }
        if let Some((indent, language)) = text
            .split_once("```")
            .filter(|(indent, _)| indent.trim().is_empty())
        {
            let body = lines
                .by_ref()
                .map(|(_, text)| text.strip_prefix(indent).unwrap_or(text));
            let body: Vec<&str> = body.take_while(|text| *text != "```").collect();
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

fn strip_prompt(line: &str) -> Option<&str> {
    let rest = line.trim_start_matches(|c: char| c.is_ascii_alphanumeric());
    rest.strip_prefix("$ ").or_else(|| rest.strip_prefix("# "))
}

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
        let delimiter = command
            .split_once("<<")
            .and_then(|(_, rest)| rest.split_whitespace().next());
        if let Some(delimiter) = delimiter.filter(|word| !word.starts_with('<')) {
            let delimiter = delimiter.trim_matches(['\'', '"']).to_owned();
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
