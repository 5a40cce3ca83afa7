//! Generator of projects. The same seed always gives the same project.

use super::folder::Command;
use rand::rngs::StdRng;
use rand::seq::IndexedRandom;
use rand::{RngExt, SeedableRng};
use std::fmt::{self, Write};

/// The values of a service's keys, each after a line `== KEY`. An `@` becomes a generated string,
/// a `%` a generated command, and a `^` a new number. Docker Compose can ignore a value that repeats
/// an overridden one.
const SERVICE_VALUES: &str = include_str!("service_values.txt");

/// The variables of the process. `PROCESS` and `BOTH` are in no file and in each `.env`.
const PROCESS: [(&str, &str); 5] = [
    ("PROCESS", "shell"),
    ("BOTH", "prod"),
    ("EMPTY", ""),
    ("ODD", "a$b #'\"{}"),
    ("TWO", "2"),
];

/// Variables that are always set.
const SET_NAMES: [&str; 6] = ["PROCESS", "BOTH", "EMPTY", "ODD", "DOT", "PWD"];
/// Variables that the environment files may define.
const FILE_NAMES: [&str; 7] = [
    "A",
    "B",
    "C",
    "BOTH",
    "lower_1",
    "EMPTY",
    "COMPOSE_PROJECT_NAME",
];

const PLAIN_TEXTS: [&str; 18] = [
    "x", "a b", "é", "1.10", "$$", "$$A", "$ ", "$1", "#", "a#", "=", ":", "-", "}", "{x}", "/",
    "?", "+",
];
const ESCAPES: [&str; 12] = [
    r"\n", r"\t", r"\\", r"\$A", r#"\""#, r"\'", r"\d", r"\0101", r"\012", r"\c", "\n", " ",
];

const COMMAND_PARTS: [&str; 22] = [
    "a",
    "2",
    " ",
    " ",
    " ",
    "\n",
    "#",
    "''",
    "\"a 'b'\"",
    "'a \"b\" \\n'",
    r"\n",
    r"\ ",
    r#""\"\t\d;""#,
    "$$(a 'b' | c)",
    "`a \"b\"`",
    "\"$$(a)\"",
    "é\u{a0}",
    "=",
    " && ",
    "> ",
    ";",
    "|",
];

/// The top-level objects that services use, in the ways in which a file can define them.
const OBJECTS: [(&str, &[&str]); 4] = [
    (
        "networks",
        &[
            "{front: , back: {internal: true, labels: [a=^]}}",
            "{front: {name: 'net-${BOTH}', ipam: {config: [{subnet: 10.1.0.0/24}]}}, back: {labels: {b: @}}}",
            "{front: {ipam: {config: [{subnet: 10.2.0.0/24}]}}, back: , default: {labels: {a: ^}}}",
        ],
    ),
    (
        "volumes",
        &[
            "{data: , cache: {labels: [a=^]}}",
            "{data: {name: 'data-${COMPOSE_PROJECT_NAME}'}, cache: {labels: {a: ^}}, unused: }",
        ],
    ),
    (
        "secrets",
        &[
            "{key: {file: ./a.env}, token: {environment: BOTH}}",
            "{key: {file: b.env, name: named}, token: {environment: PROCESS}}",
        ],
    ),
    (
        "configs",
        &[
            "{site: {file: a.env}, inline: {content: '$${BOTH} ${BOTH}'}}",
            "{site: {file: ./b.env}, inline: {content: 'x ${DOT}'}}",
        ],
    ),
];

/// The folders that have a Compose file. Each also has the files that a service can name.
const FOLDERS: [&str; 5] = [".", "prod", "lib", "sub", "sub/deep"];

/// A generated project.
pub struct Project {
    /// The paths and the contents of the files.
    pub files: Vec<(String, String)>,
    pub command: Command,
}

impl fmt::Display for Project {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for (path, content) in &self.files {
            writeln!(f, "==> {path}\n{content}")?;
        }
        write!(f, "{:?}", self.command)
    }
}

pub fn project(seed: u64) -> Project {
    let mut generator = Generator {
        random: StdRng::seed_from_u64(seed),
        number: 0,
    };

    let mut files = generator.compose_files();
    for folder in FOLDERS {
        let dot_env = format!("DOT=in {folder}\nBOTH=dev\n{}", generator.env_file());
        files.push((format!("{folder}/.env"), dot_env));
        files.push((format!("{folder}/a.env"), generator.env_file()));
        files.push((format!("{folder}/b.env"), generator.env_file()));
        files.push((
            format!("{folder}/raw.env"),
            format!("A=\"$B\" # {folder}\nPROCESS"),
        ));
        files.push((
            format!("{folder}/labels"),
            format!("a={folder}\nb=\"${{a}}!\""),
        ));
    }

    Project {
        files,
        command: generator.command(),
    }
}

struct Generator {
    random: StdRng,
    /// The latest of the numbers that make values and names unique.
    number: u32,
}

impl Generator {
    fn chance(&mut self, percent: u32) -> bool {
        self.random.random_ratio(percent, 100)
    }

    fn pick<'a>(&mut self, choices: &[&'a str]) -> &'a str {
        choices.choose(&mut self.random).unwrap()
    }

    fn pick_words(&mut self, choices: &[&str]) -> Vec<String> {
        let words = self.pick(choices).split_whitespace();
        words.map(str::to_owned).collect()
    }

    fn command(&mut self) -> Command {
        let mut command = Command {
            files: self.pick_words(&[
                "",
                "compose.yaml",
                "compose.yaml second.yaml",
                "compose.yaml prod/third.yaml",
                "compose.yaml second.yaml prod/third.yaml",
            ]),
            env_files: self.pick_words(&["", "", "", "prod/.env", ".env prod/.env"]),
            profiles: self.pick_words(&["", "", "debug", "debug tools", "*"]),
            name: self.pick(&["", "", "given"]).to_owned(),
            dir: String::new(),
            variables: PROCESS
                .map(|(name, value)| (name.to_owned(), value.to_owned()))
                .into(),
        };

        for (name, value) in [
            ("COMPOSE_PROFILES", "tools, other"),
            ("COMPOSE_PROJECT_NAME", "shell"),
        ] {
            if self.chance(20) {
                command.variables.insert(name.to_owned(), value.to_owned());
            }
        }
        command
    }

    /// Returns text with variables. `depth` limits the nesting of defaults.
    fn template(&mut self, depth: u32) -> String {
        let mut text = String::new();

        for _ in 0..self.random.random_range(0..4) {
            let set = self.pick(&SET_NAMES);
            let any = self.pick(&FILE_NAMES);

            let part = match self.random.random_range(0..8) {
                0 => format!("${{{set}}}"),
                1 => format!("${set}."),
                2 => format!("${{BOTH{}set it}}", self.pick(&["?", ":?"])),
                3 | 4 if depth > 0 => {
                    let operator = self.pick(&["-", ":-", "+", ":+"]);
                    format!("${{{any}{operator}{}}}", self.template(depth - 1))
                }
                _ => self.pick(&PLAIN_TEXTS).to_owned(),
            };
            text.push_str(&part);
        }
        text
    }

    fn env_file(&mut self) -> String {
        let mut text = String::new();

        for _ in 0..self.random.random_range(0..5) {
            let start = self.pick(&["", "", "", "export ", "export\t", "  ", "\n", "# note\n"]);
            let name = self.pick(&FILE_NAMES[..6]);
            let separator = self.pick(&["=", "=", "=", " = ", ": ", "=\t"]);
            let end = self.pick(&["", "", "", " ", " # note", "\t"]);

            let first = self.template(2);
            let escape = self.pick(&ESCAPES);
            let last = self.template(1);
            let statement = match self.random.random_range(0..8) {
                0 => name.to_owned(),
                1 | 2 => format!("{name}{separator}'{first}{escape}{last}'{end}"),
                3 | 4 => format!("{name}{separator}\"{first}{escape}{last}\"{end}"),
                _ => format!("{name}{separator}{first}{last}{end}"),
            };
            writeln!(text, "{start}{statement}").unwrap();
        }
        text
    }

    /// Replaces the placeholders of [`SERVICE_VALUES`].
    fn fill(&mut self, value: &str) -> String {
        if value == "%" {
            let command = String::from_iter((0..8).map(|_| self.pick(&COMMAND_PARTS)));
            return serde_json::json!(command).to_string();
        }

        let mut parts = value.split('@');
        let mut filled = parts.next().unwrap().to_owned();

        for part in parts {
            let text = self.template(2) + "^";
            write!(filled, "{}{part}", serde_json::json!(text)).unwrap();
        }

        self.number += 1;
        filled.replace('^', &self.number.to_string())
    }

    /// Returns some keys of a service, one on each line. With `has_tags`, some discard their base.
    fn keys(&mut self, has_tags: bool) -> String {
        let mut text = String::new();

        for section in SERVICE_VALUES.split("== ").skip(1) {
            let lines = Vec::from_iter(section.lines());
            let (key, values) = lines.split_first().unwrap();
            let is_common = key.starts_with("env");
            if !self.chance(if is_common { 50 } else { 22 }) {
                continue;
            }

            let value = self.pick(values);
            let tag = match self.random.random_range(0..12) {
                _ if value.contains('!') && !has_tags => continue,
                0 if has_tags && !value.contains('!') => "!reset",
                1 if has_tags && !value.contains('!') => "!override",
                _ => "",
            };
            writeln!(text, "    {key}: {tag} {}", self.fill(value)).unwrap();
        }
        text
    }

    /// Returns a service that may use the file's anchors, and extend one of `bases`.
    fn service(&mut self, name: &str, bases: &[&str], has_tags: bool) -> String {
        let mut text = format!(
            "  {name}:\n    image: {name}{}\n",
            self.pick(&["", ":${BOTH}"])
        );

        let merged = if has_tags { "*two" } else { "[*one, *two]" };
        if self.chance(50) {
            writeln!(text, "    <<: {}", self.pick(&["*one", merged])).unwrap();
        }
        if !bases.is_empty() && self.chance(50) {
            writeln!(text, "    extends: {}", self.pick(bases)).unwrap();
        }
        if name != "web" && self.chance(30) {
            let profiles = self.pick(&["[debug]", "[tools, debug]", "[never]", "[]"]);
            writeln!(text, "    profiles: {profiles}").unwrap();
        }
        text + &self.keys(has_tags || !bases.is_empty())
    }

    /// Returns a YAML document with the given services, each with the services that it may extend.
    fn document(&mut self, services: &[(&str, &[&str])], has_tags: bool) -> String {
        // Docker Compose merges extensions too, and fails if their types differ.
        let number = self.fill("^");
        let mut text = String::new();
        for anchor in ["one", "two"] {
            let keys = self.keys(has_tags);
            write!(text, "x-{anchor}{number}: &{anchor}\n    x-note: 1\n{keys}").unwrap();
        }

        for (section, definitions) in OBJECTS {
            if !has_tags || self.chance(30) {
                let definition = self.pick(definitions);
                writeln!(text, "{section}: {}", self.fill(definition)).unwrap();
            }
        }

        text.push_str("services:\n  db: {image: db}\n  queue: {image: queue}\n");
        for (name, bases) in services {
            text.push_str(&self.service(name, bases, has_tags));
        }
        text
    }

    fn compose_files(&mut self) -> Vec<(String, String)> {
        let from_lib = "{file: lib/base.yaml, service: middle}";
        let from_deep = "{file: ../sub/deep/compose.yaml, service: deep}";

        let mut main = self
            .pick(&["", "", "name: Shop\n", "name: shop-${BOTH}\n"])
            .to_owned();
        main.push_str(self.pick(&[
            "",
            "",
            "include: [sub/compose.yaml]\n",
            "include: [{path: [./sub/compose.yaml, sub/second.yaml], env_file: prod/.env}]\n",
            "include: [{path: sub/deep/compose.yaml, project_directory: lib}]\n",
        ]));
        main.push_str(&self.document(
            &[("web", &[from_lib]), ("worker", &["web", from_lib])],
            false,
        ));

        let mut second = self.document(&[("web", &[]), ("inner", &[])], true);
        if self.chance(30) {
            second = format!("{second}---\n{}", self.document(&[("worker", &[])], true));
        }

        let nested = self.pick(&["", "include: [deep/compose.yaml]\n"]);
        [
            ("compose.yaml", main),
            ("second.yaml", second),
            (
                "prod/third.yaml",
                self.document(&[("worker", &[from_lib]), ("deep", &[])], true),
            ),
            (
                "lib/base.yaml",
                self.document(&[("root", &[from_deep]), ("middle", &["root"])], false),
            ),
            (
                "sub/compose.yaml",
                nested.to_owned() + &self.document(&[("inner", &[]), ("web", &[])], false),
            ),
            ("sub/second.yaml", self.document(&[("inner", &[])], true)),
            (
                "sub/deep/compose.yaml",
                self.document(&[("deep", &[])], false),
            ),
        ]
        .map(|(path, text)| (path.to_owned(), text))
        .into()
    }
}
