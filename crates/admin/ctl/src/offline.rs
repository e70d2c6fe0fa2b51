//! Read-only offline commands: `journal inspect` and `journal verify`.

use std::io::Write;
use std::path::{Path, PathBuf};

use journal::disk::real::RealDisk;
use journal::error::OpenError;
use journal::inspect::{Inspection, Verification, inspect, verify};
use serde_json::Value;

use crate::cli::Formatter;
use crate::copy_state;
use crate::exit::{CommandError, Exit, Result};
use crate::run::CommandContext;

pub(crate) fn inspect_journal(
    cx: &mut CommandContext<'_>,
    directory: &Path,
    even_if_in_use: bool,
) -> Result<()> {
    let (formatter, out) = (cx.arguments.formatter, &mut *cx.out);
    let result = inspect(&RealDisk, &resolve_journal_dir(directory), even_if_in_use)
        .map_err(|error| open_error(&error))?;
    let copy_state = copy_state::named_journal_dir(directory)
        .map(|dir| copy_state::inspect(&dir))
        .transpose()?;
    if formatter == Formatter::Json {
        let value = serde_json::to_value(&result).map(|mut value| {
            if let Some(copy_state) = copy_state {
                value["activation"] = copy_state;
            }
            value
        });
        print_json(value, out)?;
    } else {
        if let Some(copy_state) = copy_state {
            copy_state::print(&copy_state, out)?;
        }
        print_inspection(&result, out)?;
    }
    Ok(())
}

/// Fails if the directory is not a journal, or is unreadable, in use or corrupt.
pub(crate) fn verify_journal(
    cx: &mut CommandContext<'_>,
    directory: &Path,
    even_if_in_use: bool,
) -> Result<()> {
    let (formatter, out) = (cx.arguments.formatter, &mut *cx.out);
    let result = verify(&RealDisk, &resolve_journal_dir(directory), even_if_in_use)
        .map_err(|error| open_error(&error))?;
    if formatter == Formatter::Json {
        print_json(serde_json::to_value(&result), out)?;
    } else {
        print_verification(&result, out)?;
    }
    if !result.is_intact() {
        return Err(CommandError::data("the journal is damaged"));
    }
    Ok(())
}

/// Resolves a data directory or a named journal directory to the journal inside it.
fn resolve_journal_dir(directory: &Path) -> PathBuf {
    if let Some(dir) = copy_state::named_journal_dir(directory) {
        return dir.join("data");
    }
    let nested = directory.join("journal");
    if nested.is_dir() { nested } else { directory.to_owned() }
}

fn open_error(error: &OpenError) -> CommandError {
    let exit = match error {
        OpenError::Locked { .. } => Exit::Unavailable,
        _ => Exit::Data,
    };
    CommandError::new(exit, error.to_string())
}

fn print_json(value: serde_json::Result<Value>, out: &mut dyn Write) -> Result<()> {
    let value = value.map_err(|error| CommandError::new(Exit::Software, error.to_string()))?;
    writeln!(out, "{value:#}")?;
    Ok(())
}

fn print_inspection(result: &Inspection, out: &mut dyn Write) -> Result<()> {
    let report = &result.report;
    writeln!(out, "format version\t{}", result.version)?;
    writeln!(out, "journal\t{}", result.uid)?;
    if let Some(pid) = result.holder {
        writeln!(out, "in use by process\t{pid}")?;
    }
    writeln!(out, "closed properly\t{}", if report.clean { "yes" } else { "no" })?;
    if let Some(torn) = &report.torn {
        writeln!(out, "torn tail\t{} at byte {}", torn.file, torn.offset)?;
    }
    writeln!(out, "records\t{}", report.records)?;
    writeln!(out, "bytes on disk\t{}", result.disk_bytes)?;
    writeln!(out, "live bytes\t{}", result.live_bytes)?;
    for loss in &result.losses {
        writeln!(out, "loss\t{loss}")?;
    }
    for damage in &report.quarantined {
        writeln!(out, "damage\t{} at byte {}, {} bytes", damage.file, damage.offset, damage.bytes)?;
    }
    writeln!(
        out,
        "\nsegment\tstate\tgeneration\tbytes\tlive_records\tlive_bytes\tsummarized\twaits_for"
    )?;
    for segment in &result.segments {
        writeln!(
            out,
            "{}\t{}\t{}\t{}\t{}\t{}\t{}\t{}",
            segment.file,
            segment.state,
            segment.generation,
            segment.bytes,
            segment.live_records,
            segment.live_bytes,
            segment.summarized,
            segment.waits_for.join(" ")
        )?;
    }
    writeln!(out, "\nkeyspace\trecords\thighest")?;
    for keyspace in &result.keyspaces {
        writeln!(out, "{}\t{}\t{}", keyspace.keyspace, keyspace.records, keyspace.highest)?;
    }
    Ok(())
}

fn print_verification(result: &Verification, out: &mut dyn Write) -> Result<()> {
    writeln!(out, "intact records\t{}", result.intact)?;
    writeln!(out, "live records\t{}", result.live)?;
    writeln!(out, "live records damaged\t{}", result.live_damaged)?;
    for loss in &result.losses {
        writeln!(out, "loss\t{loss}")?;
    }
    for damage in &result.damage {
        let keyspace =
            damage.keyspace.map_or(String::new(), |keyspace| format!(", keyspace {keyspace}"));
        let (file, offset, bytes) = (&damage.file, damage.offset, damage.bytes);
        writeln!(out, "damage\t{file} at byte {offset}, {bytes} bytes{keyspace}")?;
    }
    for file in &result.summaries_damaged {
        writeln!(out, "index damaged\t{file}")?;
    }
    Ok(())
}
