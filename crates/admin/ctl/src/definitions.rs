//! Export and import of definitions.

use std::io::Read as _;
use std::path::Path;
use std::{fs, io};

use admin_api::body::definitions::{ImportDryRun, ImportProgress, SkippedDefinition};
use runtime::text;
use serde_json::{Map, Value};
use ureq::http::Method;

use crate::cli::{Formatter, LossOptions};
use crate::client::{Lines, decode};
use crate::exit::{CommandError, Exit, Result};
use crate::output::{escape_controls, parse_json};
use crate::run::CommandContext;

/// The file name that stands for standard input or output.
pub(crate) const STDIO: &str = "-";

pub(crate) fn export(cx: &mut CommandContext<'_>, file: &Path) -> Result<()> {
    let text = format!("{:#}\n", cx.client.get::<Value>("definitions")?);
    Ok(if file == STDIO { cx.out.write_all(text.as_bytes()) } else { fs::write(file, text) }?)
}

/// Reads a file of definitions, or standard input.
pub(crate) fn read(file: &Path) -> Result<String> {
    let mut bytes = Vec::new();
    let text = if file == STDIO {
        io::stdin().read_to_end(&mut bytes).and_then(|_| text::decode(&bytes).map(Into::into))
    } else {
        text::read(file)
    };
    text.map_err(|error| CommandError::io(file, &error))
}

pub(crate) fn import(
    cx: &mut CommandContext<'_>,
    file: &Path,
    loss: &LossOptions,
    skip_invalid: bool,
) -> Result<()> {
    let text = read(file)?;
    let body = Value::Object(parse_json::<Map<String, Value>>(&text)?);
    let path = if skip_invalid { "definitions?skip_invalid=true" } else { "definitions" };
    let request = (Method::POST, path, Some(&body));
    if loss.dry_run {
        let report: ImportDryRun = decode(&cx.client.post(&format!("dry-run/{path}"), &body)?)?;
        let columns = ["result", "vhost", "object", "changed_fields", "reason"];
        cx.print_columns(&report.objects, &columns)?;
        if !report.would_succeed {
            return Err(CommandError::data("the import would stop at the first refused object"));
        }
        // Scripts read the lines of a plain table as objects, and earlier versions have no preview.
        if cx.arguments.formatter == Formatter::PrettyTable {
            let _unsupported = loss.guard(cx, &request);
        }
        return Ok(());
    }
    let Some(path) = loss.guard(cx, &request)? else { return Ok(()) };
    let path = format!("{path}{}progress=true", if path.contains('?') { '&' } else { '?' });
    let skipped = match cx.client.post_for_lines(&path, &text) {
        Ok(Some(lines)) => follow(cx, lines).map_err(incomplete)?,
        // RabbitMQ and version 0.3.0 report no progress.
        Ok(None) => Vec::new(),
        Err(error) if error.exit == Exit::Timeout => return Err(incomplete(error)),
        Err(error) => return Err(error),
    };
    for SkippedDefinition { object, vhost, reason } in &skipped {
        let place = if vhost.is_empty() { String::new() } else { format!(" in vhost '{vhost}'") };
        writeln!(cx.out, "{}", escape_controls(&format!("skipped {object}{place}: {reason}")))?;
    }
    if skipped.is_empty() || skip_invalid {
        return Ok(());
    }
    let reason =
        format!("{} objects were not imported; --skip-invalid accepts that", skipped.len());
    Err(CommandError::incomplete(reason))
}

/// Prints the progress of an import, and returns the objects that it has skipped.
fn follow(cx: &mut CommandContext<'_>, lines: Lines) -> Result<Vec<SkippedDefinition>> {
    for line in lines {
        let ImportProgress { done, total, skipped, error, nodes_behind } = parse_json(&line?)?;
        if !nodes_behind.is_empty() {
            cx.client.nodes_behind.get_or_init(|| nodes_behind.join(", "));
        }
        if let Some(error) = error {
            let is_unavailable = error.error.as_deref() == Some("service_unavailable");
            let exit = if is_unavailable { Exit::Unavailable } else { Exit::Data };
            return Err(CommandError::new(exit, error.reason));
        }
        cx.print_info(&format!("Processed {done} of {total} objects"))?;
        cx.out.flush()?;
        if let Some(skipped) = skipped {
            return Ok(skipped);
        }
    }
    Err(CommandError::unavailable("the node has closed the connection"))
}

fn incomplete(mut error: CommandError) -> CommandError {
    error.reason += "\nThe import is incomplete. Run the command again to continue it";
    error.reason += if error.exit == Exit::Timeout { ", with a larger --timeout." } else { "." };
    error
}
