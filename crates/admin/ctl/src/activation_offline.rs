//! `activation list` and `activation set` on a data directory.
//!
//! `list` writes nothing, not even a lock file, so it is safe while the node runs. `set` takes the
//! directory locks and records each change in `activation.audit` next to the state file.

use std::path::{Path, PathBuf};

use admin_api::body::journals::CopyRequest;
use journal::disk::real::RealDisk;
use journal::disk::{Disk as _, LockResult, if_exists};
use journal::{atomic_file, audit, data_dir};
use journal_activation::class::{BlockReason, CopyClass, classify};
use journal_activation::copy_state::{CopyState, LocalState, StateRecord};
use journal_activation::file::{self, JournalUid};
use journal_activation::force::LOCAL_SEQUENCE_RISK;
use journal_activation::register::{Incarnation, Register, RegisterView};
use journal_activation::sequence::ActivationSequence;
use serde_json::{Value, json};

use crate::activation_online;
use crate::cli::ActivationCommand;
use crate::exit::{CommandError, Exit, Result};
use crate::journals::print_outcome;
use crate::output::Table;
use crate::run::CommandContext;

/// Holds one `NAME-UID` directory per journal copy.
const JOURNALS_DIR: &str = "journals";
const STATE_FILE: &str = "activation";
const DATA_DIR: &str = "data";
const AUDIT_FILE: &str = "activation.audit";

/// A copy of a named journal found in the data directory.
struct JournalCopy {
    name: String,
    uid: JournalUid,
    dir: PathBuf,
    /// The decoded state file (`None` if missing), or the decoding error.
    record: Result<Option<StateRecord>, String>,
    /// The process that holds the directory lock.
    lock_pid: Option<u32>,
    is_empty: bool,
}

/// Executes an `activation` command, on a data directory if it names one.
///
/// # Errors
/// The exit status is `Unavailable` if the directory is in use or no majority is reachable, `Busy`
/// if the lock is held, and `Data` if the change is refused or a file cannot be accessed.
pub(crate) fn execute(cx: &mut CommandContext<'_>, command: &ActivationCommand) -> Result<()> {
    match command {
        ActivationCommand::List { directory: None, journal, .. } => {
            activation_online::list(cx, journal.as_deref())?;
        }
        ActivationCommand::Set {
            directory: None,
            journal,
            to,
            local,
            coordinated,
            node,
            force,
            confirm,
            dry_run,
        } => {
            validate_sequence(*to)?;
            let request = CopyRequest {
                to: Some(*to),
                node: node.clone().unwrap_or_default(),
                force: *force,
                confirm: confirm.clone().unwrap_or_default(),
                dry_run: *dry_run,
                ..CopyRequest::default()
            };
            // With neither flag, set both. The local sequence goes first because setting the
            // coordinated sequence looks for a matching copy.
            if *local || !*coordinated {
                activation_online::set_local(cx, journal, &request)?;
            }
            if *coordinated || !*local {
                activation_online::set_coordinated(cx, journal, &request).map_err(
                    |mut error| {
                        if local == coordinated && !dry_run {
                            error.reason.insert_str(
                                0,
                                "the local sequence was set; coordinated sequence: ",
                            );
                        }
                        error
                    },
                )?;
            }
        }
        ActivationCommand::List {
            directory: Some(directory),
            journal,
            coordinated,
            initial_member,
        } => {
            let register = coordinated.map(parse_register).transpose()?;
            let copies = find_copies(directory, journal.as_deref())?;
            let rows =
                copies.iter().map(|copy| copy_row(copy, register, *initial_member)).collect();
            cx.print(&Table::new(&COLUMNS, rows))?;
        }
        ActivationCommand::Set {
            directory: Some(directory),
            journal,
            to,
            force,
            confirm,
            dry_run,
            ..
        } => {
            let to = validate_sequence(*to)?;
            // Check first, because taking a lock writes a lock file.
            check_format_version(directory)?;
            let _node_lock = lock_dir(&directory.join("journal"))?;
            let copy = find_copies(directory, Some(journal))?.remove(0);
            let _journal_lock = lock_dir(&copy.dir)?;
            let is_confirmed = *force && confirm.as_deref() == Some(journal);
            let old = copy.record.clone().ok().flatten().unwrap_or(StateRecord::NONE);
            let new = old.with_sequence(to).map_err(|error| {
                CommandError::data(format!(
                    "cannot set the sequence of journal '{journal}': {error}"
                ))
            })?;
            let change = format!("local sequence from {} to {to}", old.state);
            if !*dry_run {
                if !is_confirmed {
                    return Err(CommandError::data(format!(
                        "nothing was changed: this would set the {change}.\n\
                         - {LOCAL_SEQUENCE_RISK}\n\
                         To accept this risk, repeat with --force --confirm {journal}"
                    )));
                }
                write_state(&copy, &new, &change)
                    .map_err(|error| CommandError::io(&copy.dir, &error))?;
            }
            writeln!(cx.out, "journal '{journal}' {change}")?;
            if *dry_run {
                print_outcome(cx, &[LOCAL_SEQUENCE_RISK.to_owned()], false)?;
            }
        }
    }
    Ok(())
}

/// Refuses a data directory whose format version is unsupported or unreadable. As at broker
/// startup, a directory without an identity file passes this check.
fn check_format_version(directory: &Path) -> Result<()> {
    let name = data_dir::select_identity_file(&RealDisk, directory);
    let path = directory.join(name);
    let bytes = atomic_file::peek(&RealDisk, directory, name)
        .map_err(|error| CommandError::io(&path, &error))?;
    let Some(bytes) = bytes else { return Ok(()) };
    let text = String::from_utf8_lossy(&bytes);
    if data_dir::parse_version(&text).is_none() {
        return Err(CommandError::data(format!(
            "{} is damaged; nothing was changed. Restore it from a backup",
            path.display()
        )));
    }
    data_dir::check_version(directory, &text).map_err(|error| CommandError::data(error.to_string()))
}

/// Converts the `--to` argument to an activation sequence.
///
/// # Errors
/// Returns [`Exit::Usage`] if the number is too large.
pub(crate) fn validate_sequence(number: u64) -> Result<ActivationSequence> {
    ActivationSequence::new_forced(number).ok_or_else(|| {
        let max = ActivationSequence::MAX_FORCED;
        let reason = format!("{number} exceeds the maximum activation sequence {max}");
        CommandError::new(Exit::Usage, reason)
    })
}

const COLUMNS: [&str; 7] =
    ["journal", "uid", "local_sequence", "state", "incarnation", "in_use_by", "class"];

fn copy_row(copy: &JournalCopy, register: Option<Register>, is_initial_member: bool) -> Vec<Value> {
    let record = copy.record.as_ref().map(|record| record.unwrap_or(StateRecord::NONE));
    let (sequence, state, incarnation) = match &record {
        Ok(record) => (
            record.state.last_sequence().map_or(Value::Null, |sequence| json!(sequence.get())),
            state_cell(record.state),
            record.incarnation.map_or(Value::Null, |id| json!(format!("{:016x}", id.0))),
        ),
        Err(reason) => (Value::Null, json!(format!("unreadable: {reason}")), Value::Null),
    };
    let class = match (record, register) {
        (Err(_), _) => json!(CopyClass::Blocked(BlockReason::Unreadable).to_string()),
        (Ok(_), None) => Value::Null,
        (Ok(record), Some(register)) => {
            // Assume that `--coordinated` refers to the register incarnation stored in the copy.
            let incarnation = record.incarnation.unwrap_or(Incarnation(0));
            let local = LocalState { record, is_empty: copy.is_empty, is_initial_member };
            let view =
                RegisterView { register: Some(register), incarnation, adopted: None, holder: None };
            json!(classify(&local, &view).to_string())
        }
    };
    let uid = copy.uid.to_string();
    vec![json!(copy.name), json!(uid), sequence, state, incarnation, json!(copy.lock_pid), class]
}

fn state_cell(state: CopyState) -> Value {
    match state {
        CopyState::Valid(_) => json!("valid"),
        _ => json!(state.to_string()),
    }
}

/// Parses a coordinated sequence. A negative value is a claim.
fn parse_register(number: i64) -> Result<Register> {
    Register::from_signed(number).ok_or_else(|| {
        CommandError::new(Exit::Usage, format!("{number} is not a valid coordinated sequence"))
    })
}

/// Lists the journal copies in a data directory. If `name` is given, exactly one copy must match.
fn find_copies(directory: &Path, name: Option<&str>) -> Result<Vec<JournalCopy>> {
    let journals = directory.join(JOURNALS_DIR);
    let to_error = |error| CommandError::io(&journals, &error);
    let mut dirs = match RealDisk.list(&journals) {
        Ok(dirs) => dirs,
        Err(error) if error.kind() == std::io::ErrorKind::NotFound && name.is_none() => {
            // Having no named journals is valid, provided the data directory exists.
            RealDisk.list(directory).map_err(to_error)?;
            return Ok(Vec::new());
        }
        Err(error) => return Err(to_error(error)),
    };
    dirs.sort_unstable();
    let mut copies = Vec::new();
    for dir in dirs {
        let Some((journal, uid)) = parse_dir_name(&dir) else { continue };
        if name.is_none_or(|name| name == journal) {
            copies.push(load_copy(journal, uid, journals.join(&dir))?);
        }
    }
    if let (Some(name), true) = (name, copies.is_empty()) {
        let reason = format!("there is no copy of journal '{name}' in {}", journals.display());
        return Err(CommandError::data(reason));
    }
    if let (Some(name), [_, _, ..]) = (name, copies.as_slice()) {
        let reason = format!(
            "found {} journal copies named '{name}' in {}; remove the obsolete copies",
            copies.len(),
            journals.display()
        );
        return Err(CommandError::data(reason));
    }
    Ok(copies)
}

/// Splits `NAME-UID`.
fn parse_dir_name(dir: &str) -> Option<(&str, JournalUid)> {
    let (name, uid) = dir.rsplit_once('-')?;
    let is_uid = uid.len() == 32 && uid.bytes().all(|byte| byte.is_ascii_hexdigit());
    let uid = u128::from_str_radix(uid, 16).ok().filter(|_| is_uid)?;
    (!name.is_empty()).then_some((name, JournalUid(uid)))
}

fn load_copy(name: &str, uid: JournalUid, dir: PathBuf) -> Result<JournalCopy> {
    let to_error = |error| CommandError::io(&dir.join(STATE_FILE), &error);
    let record = match atomic_file::peek(&RealDisk, &dir, STATE_FILE).map_err(to_error)? {
        None => Ok(None),
        Some(bytes) => file::decode(uid, &bytes).map(Some).map_err(|error| error.to_string()),
    };
    let lock_pid = RealDisk.lock_holder(&atomic_file::lock_file(&dir)).map_err(to_error)?;
    let is_empty =
        if let Ok(inspection) = journal::inspect::inspect(&RealDisk, &dir.join(DATA_DIR), true) {
            inspection.report.records == 0
        } else {
            // The journal is missing or unreadable.
            let files = if_exists(RealDisk.list(&dir.join(DATA_DIR))).map_err(to_error)?;
            files.is_none_or(|files| files.is_empty())
        };
    Ok(JournalCopy { name: name.to_owned(), uid, dir, record, lock_pid, is_empty })
}

/// Locks a journal directory. Returns `None` if it does not exist.
fn lock_dir(directory: &Path) -> Result<Option<LockResult>> {
    match RealDisk.lock(&atomic_file::lock_file(directory)) {
        Ok(LockResult::Busy(pid)) => {
            let reason = format!("{} is in use by process {pid}", directory.display());
            Err(CommandError::unavailable(reason))
        }
        Ok(lock) => Ok(Some(lock)),
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => Ok(None),
        Err(error) => Err(CommandError::io(directory, &error)),
    }
}

fn write_state(copy: &JournalCopy, record: &StateRecord, change: &str) -> std::io::Result<()> {
    let JournalCopy { name, uid, dir, .. } = copy;
    // Write the audit line first so that no change goes unrecorded.
    audit::append(&RealDisk, dir, AUDIT_FILE, &format!("journal '{name}' {uid} {change}"))?;
    atomic_file::replace(&RealDisk, dir, STATE_FILE, &file::encode(*uid, record))
}
