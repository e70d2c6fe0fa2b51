//! The help text, which groups the commands by topic.

use clap::Subcommand as _;

use super::{
    BackupCommand, CheckCommand, Command, ConfigCommand, ConnectionCommand, NodeCommand,
    PolicyCommand, QueueCommand, QuorumCommand, StatusCommand, UserCommand, VhostCommand,
};

/// A heading, and whether the command with a given name belongs under it.
type Topic = (&'static str, fn(&str) -> bool);

const TOPICS: &[Topic] = &[
    ("Status and monitoring", StatusCommand::has_subcommand),
    ("Health checks", CheckCommand::has_subcommand),
    ("Nodes and cluster membership", NodeCommand::has_subcommand),
    ("Configuration of a running node", ConfigCommand::has_subcommand),
    ("Users and permissions", UserCommand::has_subcommand),
    ("Virtual hosts", VhostCommand::has_subcommand),
    ("Policies, runtime parameters and shovels", PolicyCommand::has_subcommand),
    ("Queues, exchanges and messages", QueueCommand::has_subcommand),
    ("Client connections", ConnectionCommand::has_subcommand),
    ("Quorum queues and streams", |name| {
        QuorumCommand::has_subcommand(name) || name == "reconcile"
    }),
    ("Named journals", |name| matches!(name, "journal" | "activation")),
    ("Definitions and backups", BackupCommand::has_subcommand),
    ("Shell integration", |name| name == "completions"),
];

pub(super) const EXAMPLES: &[&str] = &[
    "status",
    "list_queues -p shop name messages consumers",
    "change_password admin",
    "--url https://mq:15671 --user admin --password-stdin doctor",
    "help set_policy",
];

const NAME_WIDTH: usize = 28;

/// Formats example command lines, which are given without the program name.
pub(super) fn examples(lines: &[&str]) -> String {
    let lines: Vec<String> = lines.iter().map(|line| format!("  leveretctl {line}")).collect();
    format!("Examples:\n{}", lines.join("\n"))
}

/// The documented commands under their headings.
pub(crate) fn commands_by_topic() -> Vec<(&'static str, Vec<clap::Command>)> {
    let root = Command::augment_subcommands(clap::Command::default());
    let group = |(heading, contains): &Topic| {
        let commands = root.get_subcommands().filter(|command| contains(command.get_name()));
        (*heading, commands.cloned().collect())
    };
    TOPICS.iter().map(group).collect()
}

/// The template of the top-level help. Clap itself cannot group subcommands.
pub(super) fn template() -> String {
    let mut lines = vec!["{about}\n\n{usage-heading} {usage}".to_owned()];
    for (heading, commands) in commands_by_topic() {
        lines.push(format!("\n{heading}:"));
        for command in commands {
            let about = command.get_about().map_or_default(ToString::to_string);
            let summary = about.split(". ").next().unwrap_or_default();
            let mut name = command.get_name();
            if name.len() > NAME_WIDTH {
                lines.push(format!("  {name}"));
                name = "";
            }
            lines.push(format!("  {name:NAME_WIDTH$}  {summary}"));
        }
    }
    lines.push("\nOptions:\n{options}{after-help}".to_owned());
    lines.join("\n")
}

#[cfg(test)]
mod tests {
    use clap::CommandFactory as _;

    use super::*;
    use crate::cli::Arguments;

    #[test]
    fn every_command_is_listed_under_one_topic() {
        let topics = commands_by_topic();
        let listed: Vec<&str> =
            topics.iter().flat_map(|(_, commands)| commands).map(clap::Command::get_name).collect();
        let root = Arguments::command();
        let visible = root.get_subcommands().filter(|command| !command.is_hide_set());
        assert_eq!(listed, visible.map(clap::Command::get_name).collect::<Vec<_>>());
    }
}
