//! Reads the activation state and saved copies of a named journal for `journal inspect`.

use std::io::Write;
use std::path::{Path, PathBuf};

use journal::atomic_file;
use journal::disk::if_exists;
use journal::disk::real::RealDisk;
use journal_activation::file::decode_any;
use journal_activation::sequence::ActivationSequence;
use serde_json::{Value, json};

use crate::client::elements;
use crate::exit::{CommandError, Result};
use crate::output::to_text;

/// Returns the `NAME-UID` directory if `path` is that directory or a direct child of it.
pub(crate) fn named_journal_dir(path: &Path) -> Option<PathBuf> {
    let is_journal_dir = |dir: &Path| {
        let name = dir.file_name().and_then(|name| name.to_str()).unwrap_or_default();
        let uid = name.rsplit_once('-').map_or("", |(_, uid)| uid);
        uid.len() == 32 && uid.bytes().all(|byte| byte.is_ascii_hexdigit())
    };
    // The path may be `.` or a symlink.
    let path = path.canonicalize().ok()?;
    [Some(path.as_path()), path.parent()]
        .into_iter()
        .flatten()
        .find(|dir| is_journal_dir(dir) && dir.join("data").is_dir())
        .map(Path::to_path_buf)
}

/// Returns `{sequence, state, incarnation, saved}`, where `saved` lists the saved copies.
///
/// # Errors
/// Returns an error if a file cannot be read. A corrupt state file is reported in `state` instead.
pub(crate) fn inspect(dir: &Path) -> Result<Value> {
    let mut report = read_state(dir)?;
    let saved_dir = dir.join("saved");
    let mut names = list_dir(&saved_dir)?;
    // Sort by numeric suffix, oldest first.
    let number = |name: &String| name.rsplit_once('-').and_then(|(_, number)| number.parse().ok());
    names.sort_by_key(|name| number(name).unwrap_or(u64::MAX));
    let mut saved = Vec::new();
    for name in names {
        let mut copy = read_state(&saved_dir.join(&name))?;
        copy["name"] = json!(name);
        copy["bytes"] = json!(dir_size(&saved_dir.join(&name).join("data"))?);
        saved.push(copy);
    }
    report["saved"] = Value::Array(saved);
    Ok(report)
}

fn read_state(dir: &Path) -> Result<Value> {
    let bytes = atomic_file::peek(&RealDisk, dir, "activation")
        .map_err(|error| CommandError::io(dir, &error))?;
    Ok(match bytes.map(|bytes| decode_any(&bytes)) {
        None => json!({ "sequence": null, "state": "none", "incarnation": null }),
        Some(Ok((_, record))) => json!({
            "sequence": record.state.sequence().map(ActivationSequence::get),
            "state": record.state.to_string(),
            "incarnation": record.incarnation.map(|id| format!("{:016x}", id.0)),
        }),
        Some(Err(error)) => {
            json!({ "sequence": null, "state": format!("unreadable: {error}"), "incarnation": null })
        }
    })
}

fn list_dir(dir: &Path) -> Result<Vec<String>> {
    let entries =
        if_exists(std::fs::read_dir(dir)).map_err(|error| CommandError::io(dir, &error))?;
    let mut names = Vec::new();
    for entry in entries.into_iter().flatten() {
        let name = entry.map_err(|error| CommandError::io(dir, &error))?.file_name();
        names.extend(name.into_string());
    }
    Ok(names)
}

/// The total size in bytes of the files directly in `dir`.
fn dir_size(dir: &Path) -> Result<u64> {
    let mut bytes = 0;
    for name in list_dir(dir)? {
        let path = dir.join(name);
        bytes += std::fs::metadata(&path).map_err(|error| CommandError::io(&path, &error))?.len();
    }
    Ok(bytes)
}

/// Prints the result of [`inspect`].
pub(crate) fn print(report: &Value, out: &mut dyn Write) -> Result<()> {
    writeln!(out, "activation sequence\t{}", to_text(&report["sequence"]))?;
    writeln!(out, "state file\t{}", to_text(&report["state"]))?;
    writeln!(out, "incarnation\t{}", to_text(&report["incarnation"]))?;
    for copy in elements(&report["saved"]) {
        let (name, bytes) = (to_text(&copy["name"]), to_text(&copy["bytes"]));
        let state = to_text(&copy["state"]);
        writeln!(out, "saved copy\t{name}\tsequence {state}\t{bytes} bytes")?;
    }
    Ok(())
}
