//! Command dispatch.

use std::io::Write;

use serde_json::{Value, json};
use tabwriter::TabWriter;

use crate::cli::{Arguments, Formatter};
use crate::client::Client;
use crate::exit::{CommandError, Exit, Result};
use crate::output::{Table, to_json_text};
use crate::{
    activation_offline, activation_online, backup, browse, config, delayed, diagnostics, journals,
    lifecycle, list, man, manage, members, migrate, moves, nodes, offline, offsets, parameters,
    password, reconcile, shovels, status,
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
        let result = run_command(arguments, &mut aligned);
        // A failed command may have printed a table too.
        let flushed = aligned.flush().map_err(CommandError::from);
        result.and(flushed)
    } else {
        run_command(arguments, out)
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

fn run_command(arguments: &Arguments, out: &mut dyn Write) -> Result<()> {
    let mut options = arguments.connection.clone();
    if options.password_stdin {
        options.password = Some(password::read("Login password: ")?);
    }
    let client = Client::new(options, arguments.request_timeout());
    CommandContext { client, arguments, out }.execute()
}

impl CommandContext<'_> {
    fn execute(&mut self) -> Result<()> {
        let is_handled = offline::execute(self)?
            || activation_offline::execute(self)?
            || manage::execute(self)?
            || backup::execute(self)?
            || browse::execute(self)?
            || delayed::execute(self)?
            || diagnostics::execute(self)?
            || status::execute(self)?
            || config::execute(self)?
            || lifecycle::execute(self)?
            || man::execute(self)?
            || members::execute(self)?
            || migrate::execute(self)?
            || moves::execute(self)?
            || nodes::execute(self)?
            || offsets::execute(self)?
            || parameters::execute(self)?
            || shovels::execute(self)?
            || reconcile::execute(self)?
            || journals::execute(self)?
            || activation_online::execute(self)?;
        if is_handled { Ok(()) } else { list::execute(self) }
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
    pub(crate) fn print_columns(&mut self, items: &[Value], columns: &[&str]) -> Result<()> {
        let columns = columns.iter().map(ToString::to_string).collect();
        self.print(&list::select_columns(items, columns, &[]))
    }

    /// The name of the node that answers, such as `leveret@a`.
    pub(crate) fn node_name(&self) -> Result<String> {
        crate::client::node_name(&self.client.get("overview")?)
    }

    pub(crate) fn print_json(&mut self, value: &Value) -> Result<()> {
        Ok(writeln!(self.out, "{}", to_json_text(value))?)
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
