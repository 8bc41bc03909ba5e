//! Checks that `docs/commands.md` says what `--help` says. If `MANDOLINE_BLESS` is set, the test
//! writes the page first.

use std::fmt::Write as _;

use mandoline_tests::command::{assert_success, mandoline, text};

#[test]
fn the_page_of_commands_says_what_the_help_says() {
    let path = concat!(env!("CARGO_MANIFEST_DIR"), "/../docs/commands.md");
    let page = page();
    if std::env::var_os("MANDOLINE_BLESS").is_some() {
        std::fs::write(path, &page).unwrap();
    }
    assert!(
        std::fs::read_to_string(path).unwrap() == page,
        "docs/commands.md is stale: run `MANDOLINE_BLESS=1 cargo test --test cli command_reference`"
    );
}

fn page() -> String {
    let top = Help::of("");
    let shared = SHARED.map(SharedOptions::read);
    let mut page = format!("{HEAD}{}", text_block(&top.introduction));

    page += "\n## Index\n";
    let mut chapters = String::new();
    for group in top.sections.iter().filter(|section| section.lists_commands()) {
        let commands: Vec<Help> = group.names().map(Help::of).collect();
        write!(page, "\n**{}**\n\n{}", group.heading, table(&commands)).unwrap();
        writeln!(chapters, "\n## {}", group.heading).unwrap();
        for command in &commands {
            write_command(&mut chapters, command, &shared);
        }
    }

    page += "\n## Shared options\n\nMany commands have these options, and link here for them.\n";
    for options in &shared {
        write!(page, "\n### {}\n\n{}", options.title, text_block(&options.entries.join("\n")))
            .unwrap();
    }
    page + &chapters
}

/// Writes the section of a command, and then those of its subcommands.
fn write_command(page: &mut String, help: &Help, shared: &[SharedOptions]) {
    let (command_lists, option_lists): (Vec<_>, Vec<_>) =
        help.sections.iter().partition(|section| section.lists_commands());
    let shared_here: Vec<_> = shared.iter().filter(|options| options.are_all_in(help)).collect();
    let is_shared = |entry: &str| {
        shared_here.iter().flat_map(|options| &options.entries).any(|shared| shared == entry)
    };

    let mut block = help.introduction.clone();
    for Section { heading, entries } in option_lists {
        let own: Vec<_> = entries.iter().map(String::as_str).filter(|it| !is_shared(it)).collect();
        if !own.is_empty() {
            write!(block, "\n\n{heading}:\n{}", own.join("\n")).unwrap();
        }
    }
    let level = if help.name.contains(' ') { "####" } else { "###" };
    write!(page, "\n{level} mandoline {}\n\n{}", help.name, text_block(&block)).unwrap();

    let links: Vec<_> = shared_here.iter().map(|options| link(options.title)).collect();
    writeln!(page, "\nShared: {}.", links.join(", ")).unwrap();

    let names = command_lists.into_iter().flat_map(Section::names).filter(|name| *name != "help");
    let subcommands: Vec<_> =
        names.map(|name| Help::of(&format!("{} {name}", help.name))).collect();
    if !subcommands.is_empty() {
        write!(page, "\n{}", table(&subcommands)).unwrap();
    }
    for subcommand in &subcommands {
        write_command(page, subcommand, shared);
    }
}

/// The output of `--help` for one command.
struct Help {
    /// The words after `mandoline`, such as `job apply`.
    name: String,
    /// The description and the usage.
    introduction: String,
    sections: Vec<Section>,
}

impl Help {
    fn of(name: &str) -> Self {
        let args: Vec<&str> = name.split_whitespace().chain(["--help"]).collect();
        // The help shows the values of variables, and other variables set its colours. Its width
        // comes from COLUMNS, because no stream of the process is a terminal.
        let output = mandoline(&args).env_clear().env("COLUMNS", "100").output().unwrap();
        assert_success(&output);
        let help = text(&output.stdout);

        let usage_start = help.find("\nUsage: ").unwrap();
        let usage_end = usage_start + help[usage_start..].find("\n\n").unwrap();
        let (introduction, lists) = help.split_at(usage_end);
        Self {
            name: name.to_owned(),
            introduction: introduction.to_owned(),
            sections: Section::parse_all(lists),
        }
    }

    /// Returns the first paragraph, on one line.
    fn summary(&self) -> String {
        self.introduction.split("\n\n").next().unwrap().replace('\n', " ")
    }

    fn entries(&self) -> impl Iterator<Item = &String> {
        self.sections.iter().flat_map(|section| &section.entries)
    }
}

/// A heading of the help, with the commands, arguments or options below it.
struct Section {
    heading: String,
    /// The lines of each command, argument or option.
    entries: Vec<String>,
}

impl Section {
    fn parse_all(lists: &str) -> Vec<Self> {
        let mut sections: Vec<Self> = Vec::new();
        let mut follows_blank_line = false;
        for line in lists.lines() {
            let content = line.trim();
            if content.is_empty() {
                follows_blank_line = true;
                continue;
            }

            // clap indents a name by two columns, or by six for an option without a short form.
            // It indents descriptions further.
            let indent = line.len() - line.trim_start().len();
            if indent == 0 {
                let heading = content.trim_end_matches(':').to_owned();
                sections.push(Self { heading, entries: Vec::new() });
            } else if indent <= 6 {
                sections.last_mut().unwrap().entries.push(line.to_owned());
            } else {
                // Paragraphs stay apart, but notes such as `[default: 1s]` need no line above them.
                let entry = sections.last_mut().unwrap().entries.last_mut().unwrap();
                let starts_paragraph = follows_blank_line && !content.starts_with('[');
                *entry += if starts_paragraph { "\n\n" } else { "\n" };
                *entry += line;
            }
            follows_blank_line = false;
        }
        sections
    }

    /// Returns the first word of each entry.
    fn names(&self) -> impl Iterator<Item = &str> {
        self.entries.iter().filter_map(|entry| entry.split_whitespace().next())
    }

    /// The name of an option or an argument begins with `-`, `<` or `[` instead of a letter.
    fn lists_commands(&self) -> bool {
        self.names().all(|name| name.starts_with(char::is_alphabetic))
    }
}

/// Options that many commands have with the same description, so the page shows them once.
struct SharedOptions {
    title: &'static str,
    entries: Vec<String>,
}

impl SharedOptions {
    fn read((title, command, flags): (&'static str, &str, &str)) -> Self {
        let help = Help::of(command);
        let mut entries = Vec::new();
        for flag in flags.split(' ') {
            let declares_flag = |entry: &&String| {
                entry.lines().next().unwrap().split([' ', '[']).any(|word| word == flag)
            };
            let entry = help.entries().find(declares_flag);
            entries.push(entry.unwrap_or_else(|| panic!("`{command}` has no {flag}")).clone());
        }
        Self { title, entries }
    }

    fn are_all_in(&self, help: &Help) -> bool {
        self.entries.iter().all(|shared| help.entries().any(|entry| entry == shared))
    }
}

fn table(commands: &[Help]) -> String {
    let mut table = "| command | what it does |\n|---|---|\n".to_owned();
    for command in commands {
        let target = anchor(&format!("mandoline {}", command.name));
        writeln!(table, "| [`{}`]({target}) | {} |", command.name, command.summary()).unwrap();
    }
    table
}

fn text_block(content: &str) -> String {
    let lines: Vec<&str> = content.lines().map(str::trim_end).collect();
    format!("```text\n{}\n```\n", lines.join("\n"))
}

fn link(heading: &str) -> String {
    format!("[{heading}]({})", anchor(heading))
}

fn anchor(heading: &str) -> String {
    format!("#{}", heading.to_lowercase().replace(' ', "-"))
}

/// The title of each set of shared options, a command that has them, and their flags.
const SHARED: [(&str, &str, &str); 4] = [
    ("General options", "status", "--log-format --help --version"),
    ("JSON output", "status", "--json"),
    ("Connection options", "status", "--assigners --timeout"),
    (
        "Access options",
        "status",
        "--tls-cert --tls-key --tls-ca --token-file --access-file --tls-crl --insecure --known-host",
    ),
];

const HEAD: &str = "# Commands

<!-- Generated from --help: see cli/tests/cli/command_reference.rs. -->

This page lists every command of the `mandoline` binary with its options, as `mandoline COMMAND
--help` prints them. [Concepts](concepts.md) explains the terms. If an option shows `[env: NAME=]`,
you can also set it by that environment variable, and the flag overrides the variable.

";
