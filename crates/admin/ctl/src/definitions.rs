//! Export and import of definitions.

use std::path::Path;
use std::{fs, io};

use admin_api::body::definitions::{ImportDryRun, ImportResult, SkippedDefinition};
use serde_json::{Map, Value};

use crate::client::decode;
use crate::exit::{CommandError, Result};
use crate::output::{escape_controls, parse_json};
use crate::run::CommandContext;

/// The file name that stands for standard input or output.
const STDIO: &str = "-";

pub(crate) fn export(cx: &mut CommandContext<'_>, file: &Path) -> Result<()> {
    let text = format!("{:#}\n", cx.client.get::<Value>("definitions")?);
    Ok(if file == STDIO { cx.out.write_all(text.as_bytes()) } else { fs::write(file, text) }?)
}

pub(crate) fn import(
    cx: &mut CommandContext<'_>,
    file: &Path,
    dry_run: bool,
    skip_invalid: bool,
) -> Result<()> {
    let text =
        if file == STDIO { io::read_to_string(io::stdin()) } else { fs::read_to_string(file) }?;
    let body: Map<String, Value> = parse_json(&text)?;
    let path = if skip_invalid { "definitions?skip_invalid=true" } else { "definitions" };
    if dry_run {
        let report: ImportDryRun = decode(&cx.client.post(&format!("dry-run/{path}"), &body)?)?;
        let columns = ["result", "vhost", "object", "changed_fields", "reason"];
        cx.print_columns(&report.objects, &columns)?;
        if !report.would_succeed {
            return Err(CommandError::data("the import would stop at the first refused object"));
        }
        return Ok(());
    }
    let result: Option<ImportResult> = decode(&cx.client.post(path, &body)?)?;
    for SkippedDefinition { object, vhost, reason } in result.into_iter().flat_map(|it| it.skipped)
    {
        let place = if vhost.is_empty() { vhost } else { format!(" in vhost '{vhost}'") };
        writeln!(cx.out, "{}", escape_controls(&format!("skipped {object}{place}: {reason}")))?;
    }
    Ok(())
}
