//! Lists the commands of `mandoline --help` under headings, which clap cannot do by itself.

use clap::Command;

/// Each heading with its commands, in the order in which a new user needs them.
pub(crate) const GROUPS: [(&str, &[&str]); 7] = [
    ("First steps", &["dev", "setup", "install", "reload"]),
    ("Inspect", &["status", "check", "explain", "top", "hot", "moves", "audit", "debug"]),
    ("Manage jobs", &["job", "task", "assignment", "what-if", "store"]),
    ("Manage proxies", &["config", "pause", "purge", "shield"]),
    ("Manage the cluster", &["cluster", "access", "snapshot"]),
    ("Run one process", &["agent", "proxy", "assigner", "distributor", "picker"]),
    ("Tools", &["sim", "demo", "completions"]),
];

/// Replaces the one list of commands in the help by the groups.
pub(crate) fn with_groups(command: Command) -> Command {
    let style = *command.get_styles().get_header();
    let mut template = "{about-with-newline}\n{usage-heading} {usage}\n\n".to_owned();
    for (heading, names) in GROUPS {
        let entry = |name: &&'static str| {
            let about = command.find_subcommand(name).and_then(Command::get_about);
            Command::new(*name).about(about.cloned().unwrap_or_default())
        };
        let group = Command::new("").subcommands(names.iter().map(entry));
        let list = group.disable_help_subcommand(true).help_template("{subcommands}").render_help();
        template += &format!("{style}{heading}:{style:#}\n{}\n", list.ansi());
    }
    command.help_template(format!("{template}{style}Options:{style:#}\n{{options}}"))
}
