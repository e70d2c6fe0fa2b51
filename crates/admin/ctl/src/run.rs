//! Command dispatch.

use std::io::Write;

use serde::Serialize;
use serde::de::DeserializeOwned;
use serde_json::{Value, json};
use tabwriter::TabWriter;

use crate::cli::{Arguments, Command, Formatter};
use crate::client::{Client, decode};
use crate::exit::{CommandError, Exit, Result};
use crate::output::{Table, to_json_text};
use crate::{
    activation_offline, backup, config, connections, diagnostics, journals, list, man, members,
    nodes, password, policies, queues, reconcile, status, users, vhosts,
};

/// The client, arguments and output stream of one invocation.
pub(crate) struct CommandContext<'a> {
    pub(crate) client: Client,
    pub(crate) arguments: &'a Arguments,
    pub(crate) out: &'a mut dyn Write,
}

/// Runs a command, writing results to `out` and errors to `err`.
pub fn run(arguments: &Arguments, out: &mut dyn Write, err: &mut dyn Write) -> Exit {
    let result = if arguments.formatter == Formatter::PrettyTable {
        let mut aligned = TabWriter::new(out);
        let result = run_command(arguments, &mut aligned, err);
        // A failed command may have printed a table too.
        let flushed = aligned.flush().map_err(CommandError::from);
        result.and(flushed)
    } else {
        run_command(arguments, out, err)
    };
    match result {
        Ok(()) => Exit::Success,
        Err(error) => {
            // A failure to print cannot be reported anywhere.
            let _ignored = writeln!(err, "Error:\n{}", error.reason);
            error.exit
        }
    }
}

fn run_command(arguments: &Arguments, out: &mut dyn Write, err: &mut dyn Write) -> Result<()> {
    let mut options = arguments.connection.clone();
    if options.password_stdin {
        options.password = Some(password::read("Login password: ")?);
    }
    let client = Client::new(options, arguments.request_timeout());
    let mut cx = CommandContext { client, arguments, out };
    cx.execute()?;
    if let Some(warning) = cx.client.warning.get() {
        writeln!(err, "Warning: {warning}")?;
    }
    if let Some(nodes) = cx.client.nodes_behind.get() {
        writeln!(
            err,
            "Warning: the change has not been applied on {nodes}. A node that is cut off keeps the \
             earlier settings until it reaches a majority."
        )?;
    }
    cx.client.nodes_missing.get().map_or(Ok(()), |nodes| {
        Err(CommandError::incomplete(format!("left out the clients of {nodes}: no response")))
    })
}

impl CommandContext<'_> {
    fn execute(&mut self) -> Result<()> {
        match &self.arguments.command {
            Command::Status(command) => status::execute(self, command),
            Command::Check(command) => diagnostics::execute(self, command),
            Command::Node(command) => nodes::execute(self, command),
            Command::Config(command) => config::execute(self, command),
            Command::User(command) => users::execute(self, command),
            Command::Vhost(command) => vhosts::execute(self, command),
            Command::Policy(command) => policies::execute(self, command),
            Command::Queue(command) => queues::execute(self, command),
            Command::Connection(command) => connections::execute(self, command),
            Command::Quorum(command) => members::execute(self, command),
            Command::Reconcile(command) => reconcile::execute(self, command),
            Command::Journal(command) => journals::execute(self, command),
            Command::Activation(command) => activation_offline::execute(self, command),
            Command::Backup(command) => backup::execute(self, command),
            Command::Completions { shell } => man::print_completions(self, *shell),
            Command::Man { directory } => {
                man::write_page(directory).map_err(|error| CommandError::io(directory, &error))
            }
        }
    }

    pub(crate) fn prints_info(&self) -> bool {
        !self.arguments.quiet && !self.arguments.silent && self.arguments.formatter.is_table()
    }

    /// Prints an informational line unless the output is quiet or machine-readable.
    pub(crate) fn print_info(&mut self, line: &str) -> Result<()> {
        if self.arguments.quiet { Ok(()) } else { self.print_result(line) }
    }

    /// Prints the result of a check. As in RabbitMQ, `--quiet` does not suppress it.
    pub(crate) fn print_result(&mut self, line: &str) -> Result<()> {
        if !self.arguments.silent && self.arguments.formatter.is_table() {
            writeln!(self.out, "{line}")?;
        }
        Ok(())
    }

    /// Prints a table in the selected format.
    pub(crate) fn print(&mut self, table: &Table) -> Result<()> {
        let headers = !self.arguments.no_table_headers && !self.arguments.silent;
        Ok(table.print(self.arguments.formatter, headers, self.out)?)
    }

    /// Prints the given fields of JSON objects as a table.
    pub(crate) fn print_columns(
        &mut self,
        items: &[impl Serialize],
        columns: &[&str],
    ) -> Result<()> {
        let columns = columns.iter().map(ToString::to_string).collect();
        let items: Vec<Value> = items.iter().map(|item| json!(item)).collect();
        self.print(&list::select_columns(&items, columns, &[]))
    }

    /// The name of the node that answers, such as `leveret@a`.
    pub(crate) fn node_name(&self) -> Result<String> {
        crate::client::node_name(&self.client.get("overview")?)
    }

    pub(crate) fn print_json(&mut self, value: &Value) -> Result<()> {
        Ok(writeln!(self.out, "{}", to_json_text(value))?)
    }

    /// Prints `body` if the format is JSON, and otherwise decodes it and passes it to `print`.
    pub(crate) fn print_body<T: DeserializeOwned>(
        &mut self,
        body: &Value,
        print: impl FnOnce(&mut Self, T) -> Result<()>,
    ) -> Result<()> {
        if self.arguments.formatter == Formatter::Json {
            return self.print_json(body);
        }
        print(self, decode(body)?)
    }

    /// Prints one name-value pair per line, or a single JSON object.
    pub(crate) fn print_pairs(&mut self, pairs: &[(&str, Value)]) -> Result<()> {
        if self.arguments.formatter == Formatter::Json {
            return self.print_json(&pairs.iter().cloned().collect());
        }
        let rows = pairs.iter().map(|(name, value)| vec![json!(name), value.clone()]).collect();
        Ok(Table::new(&["name", "value"], rows).print(self.arguments.formatter, false, self.out)?)
    }
}
