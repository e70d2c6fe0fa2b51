//! Command dispatch.

use std::io::Write;
use std::time::Duration;

use serde_json::{Value, json};

use crate::cli::{Arguments, Command, JournalCommand};
use crate::client::{Client, encode_segment};
use crate::exit::{CommandError, Exit};
use crate::list::{self, ListSpec};
use crate::output::Table;
use crate::{
    activation_offline, activation_online, diagnostics, journals, manage, members, nodes, offline,
    parameters, reconcile,
};

/// The client, arguments and output stream of one invocation.
pub(crate) struct CommandContext<'a> {
    pub(crate) client: Client,
    pub(crate) arguments: &'a Arguments,
    pub(crate) out: &'a mut dyn Write,
}

/// Runs a command, writing results to `out` and errors to `err`.
pub fn run(arguments: &Arguments, out: &mut dyn Write, err: &mut dyn Write) -> Exit {
    let client = Client::new(
        &arguments.url,
        &arguments.user,
        &arguments.password,
        Duration::from_secs(arguments.timeout),
    );
    let mut cx = CommandContext { client, arguments, out };
    match cx.execute() {
        Ok(()) => Exit::Success,
        Err(error) => {
            // A failure to print cannot be reported anywhere.
            let _ignored = writeln!(err, "Error:\n{}", error.reason);
            error.exit
        }
    }
}

impl CommandContext<'_> {
    fn execute(&mut self) -> Result<(), CommandError> {
        if let Command::Journal(
            command @ (JournalCommand::Inspect { .. } | JournalCommand::Verify { .. }),
        ) = &self.arguments.command
        {
            return offline::execute(command, self.arguments.formatter, self.out);
        }
        if let Command::Activation(command) = &self.arguments.command
            && activation_offline::execute(command, self.arguments, self.out)?
        {
            return Ok(());
        }
        if manage::execute(self)?
            || diagnostics::execute(self)?
            || members::execute(self)?
            || nodes::execute(self)?
            || parameters::execute(self)?
            || reconcile::execute(self)?
            || journals::execute(self)?
            || activation_online::execute(self)?
        {
            return Ok(());
        }
        let vhost = encode_segment(&self.arguments.vhost);
        let no_columns: &[String] = &[];
        let (spec, columns) = match &self.arguments.command {
            Command::ListQueues { columns } => (
                ListSpec {
                    label: "queues",
                    path: format!("queues/{vhost}"),
                    default_columns: &["name", "messages"],
                    aliases: list::QUEUE_ALIASES,
                    is_vhost_scoped: true,
                },
                columns.as_slice(),
            ),
            Command::ListExchanges { columns } => (
                ListSpec {
                    label: "exchanges",
                    path: format!("exchanges/{vhost}"),
                    default_columns: &["name", "type"],
                    aliases: list::NO_ALIASES,
                    is_vhost_scoped: true,
                },
                columns.as_slice(),
            ),
            Command::ListBindings { columns } => (
                ListSpec {
                    label: "bindings",
                    path: format!("bindings/{vhost}"),
                    default_columns: &[
                        "source_name",
                        "source_kind",
                        "destination_name",
                        "destination_kind",
                        "routing_key",
                        "arguments",
                    ],
                    aliases: list::BINDING_ALIASES,
                    is_vhost_scoped: true,
                },
                columns.as_slice(),
            ),
            Command::ListConnections { columns } => (
                ListSpec {
                    label: "connections",
                    path: "connections".to_owned(),
                    default_columns: &["user", "peer_host", "peer_port", "state"],
                    aliases: list::CONNECTION_ALIASES,
                    is_vhost_scoped: false,
                },
                columns.as_slice(),
            ),
            Command::ListChannels { columns } => (
                ListSpec {
                    label: "channels",
                    path: "channels".to_owned(),
                    default_columns: &["pid", "user", "consumer_count", "messages_unacknowledged"],
                    aliases: list::CHANNEL_ALIASES,
                    is_vhost_scoped: false,
                },
                columns.as_slice(),
            ),
            Command::ListConsumers { columns } => (
                ListSpec {
                    label: "consumers",
                    path: format!("consumers/{vhost}"),
                    default_columns: &[
                        "queue_name",
                        "channel_pid",
                        "consumer_tag",
                        "ack_required",
                        "prefetch_count",
                        "active",
                        "arguments",
                    ],
                    aliases: list::CONSUMER_ALIASES,
                    is_vhost_scoped: true,
                },
                columns.as_slice(),
            ),
            Command::ListVhosts { columns } => (
                ListSpec {
                    label: "vhosts",
                    path: "vhosts".to_owned(),
                    default_columns: &["name"],
                    aliases: list::NO_ALIASES,
                    is_vhost_scoped: false,
                },
                columns.as_slice(),
            ),
            Command::ListUsers => (
                ListSpec {
                    label: "users",
                    path: "users".to_owned(),
                    default_columns: &["user", "tags"],
                    aliases: list::USER_ALIASES,
                    is_vhost_scoped: false,
                },
                no_columns,
            ),
            Command::ListPermissions => (
                ListSpec {
                    label: "permissions",
                    path: format!("vhosts/{vhost}/permissions"),
                    default_columns: &["user", "configure", "write", "read"],
                    aliases: list::NO_ALIASES,
                    is_vhost_scoped: true,
                },
                no_columns,
            ),
            Command::ListUserPermissions { username } => (
                ListSpec {
                    label: "permissions",
                    path: format!("users/{}/permissions", encode_segment(username)),
                    default_columns: &["vhost", "configure", "write", "read"],
                    aliases: list::NO_ALIASES,
                    is_vhost_scoped: false,
                },
                no_columns,
            ),
            Command::ListPolicies | Command::ListOperatorPolicies => {
                let operator = matches!(self.arguments.command, Command::ListOperatorPolicies);
                let endpoint = if operator { "operator-policies" } else { "policies" };
                (
                    ListSpec {
                        label: "policies",
                        path: format!("{endpoint}/{vhost}"),
                        default_columns: &[
                            "vhost",
                            "name",
                            "pattern",
                            "apply-to",
                            "definition",
                            "priority",
                        ],
                        aliases: list::NO_ALIASES,
                        is_vhost_scoped: true,
                    },
                    no_columns,
                )
            }
            Command::ListFeatureFlags { columns } => (
                ListSpec {
                    label: "feature flags",
                    path: "feature-flags".to_owned(),
                    default_columns: &["name", "state"],
                    aliases: list::NO_ALIASES,
                    is_vhost_scoped: false,
                },
                columns.as_slice(),
            ),
            other => {
                return Err(CommandError::new(
                    Exit::Software,
                    format!("unhandled command: {other:?}"),
                ));
            }
        };
        let scope = if spec.is_vhost_scoped {
            format!(" for vhost {}", self.arguments.vhost)
        } else {
            String::new()
        };
        self.print_info(&format!("Listing {}{scope} ...", spec.label))?;
        let rows = spec.fetch(&self.client, columns)?;
        self.print(&rows)
    }

    /// Prints an informational line unless the output is quiet or machine-readable.
    pub(crate) fn print_info(&mut self, line: &str) -> Result<(), CommandError> {
        let is_quiet = self.arguments.quiet || self.arguments.silent;
        if !is_quiet && self.arguments.formatter == crate::cli::Formatter::Table {
            writeln!(self.out, "{line}")?;
        }
        Ok(())
    }

    /// Prints a table in the selected format.
    pub(crate) fn print(&mut self, rows: &Table) -> Result<(), CommandError> {
        let headers = !self.arguments.no_table_headers && !self.arguments.silent;
        rows.print(self.arguments.formatter, headers, self.out)?;
        Ok(())
    }

    /// Prints one name-value pair per line, or a single JSON object.
    pub(crate) fn print_pairs(&mut self, pairs: &[(&str, Value)]) -> Result<(), CommandError> {
        if self.arguments.formatter == crate::cli::Formatter::Json {
            let object: serde_json::Map<String, Value> =
                pairs.iter().map(|(name, value)| ((*name).to_owned(), value.clone())).collect();
            writeln!(self.out, "{}", json!(object))?;
            return Ok(());
        }
        let rows = Table {
            columns: vec!["name".to_owned(), "value".to_owned()],
            rows: pairs.iter().map(|(name, value)| vec![json!(name), value.clone()]).collect(),
        };
        rows.print(self.arguments.formatter, false, self.out)?;
        Ok(())
    }
}
