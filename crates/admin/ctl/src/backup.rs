//! `backup` and `restore`. The guarantees are listed in `docs/runbooks/backup-and-restore.md`.

mod file;
mod offsets;
mod plan;
mod restore;
mod routes;
mod schedule;
mod shovels;
#[cfg(test)]
#[path = "../../../../tests/strategies/definitions.rs"]
mod strategies;
#[cfg(test)]
mod tests;

use std::collections::BTreeSet;
use std::fs::File;
use std::io::{self, IsTerminal};
use std::os::fd::AsFd;
use std::time::{Duration, Instant};

use admin_api::browse::{BrowsedMessage, Page, RESTORE_PARAMETER};
use admin_api::moves::MoveStatus;
use admin_api::shared_subscriptions::is_transient_group;
use metadata::object_name::ObjectName;
use metadata::objects::queue::Queue;
use metadata::state::State;
use metadata::store::dump;
use model::cursor::SeqRange;
use runtime::clock::system_time_ms;
use serde_json::{Value, json};
use ureq::http::Method;

use self::file::{Kind, Writer};
use self::routes::Routes;
use self::schedule::{Read, Schedule};
use crate::cli::{BackupCommand, BackupOptions};
use crate::client::{Response, error_for_status};
use crate::definitions::STDIO;
use crate::exit::{CommandError, Exit, Result};
use crate::run::CommandContext;
use crate::{definitions, migrate};

const RETRY_DELAY: Duration = Duration::from_millis(200);
const PROGRESS_INTERVAL: Duration = Duration::from_secs(2);
/// How often a backup reads the retained messages that were published during its previous pass.
const MAX_EXTRA_PASSES: u32 = 10;

pub(crate) fn execute(cx: &mut CommandContext<'_>, command: &BackupCommand) -> Result<()> {
    match command {
        BackupCommand::ExportDefinitions { file } => definitions::export(cx, file),
        BackupCommand::ImportDefinitions { file, loss, skip_invalid } => {
            definitions::import(cx, file, loss, *skip_invalid)
        }
        BackupCommand::Backup(options) => back_up(cx, options),
        BackupCommand::Restore(options) => restore::run(cx, options),
        BackupCommand::Migrate(options) if options.abort => migrate::abort(cx),
        BackupCommand::Migrate(options) => migrate::migrate(cx, options),
    }
}

/// Opens standard input or output without its buffer, and without ignoring a broken pipe.
fn open_stdio(stream: &(impl AsFd + IsTerminal)) -> Result<File> {
    if stream.is_terminal() {
        let reason = "`-` is a terminal, but a backup is binary; use a pipe or a file";
        return Err(CommandError::new(Exit::Usage, reason));
    }
    Ok(stream.as_fd().try_clone_to_owned()?.into())
}

fn back_up(cx: &mut CommandContext<'_>, options: &BackupOptions) -> Result<()> {
    let path = &options.path;
    if path.as_os_str() == STDIO {
        let file = open_stdio(&io::stdout())?;
        let (progress, checksum) = write_backup(cx, options, &file)?;
        return progress.print_summary(cx, checksum);
    }
    if path.exists() {
        return Err(CommandError::data(format!("{} exists; choose another path", path.display())));
    }
    let io_error = |error| CommandError::io(path, &error);
    let directory = std::path::absolute(path).map_err(io_error)?.with_file_name("");
    // The file has mode 0600 from the start, and is removed if the backup fails.
    let mut builder = tempfile::Builder::new();
    builder.prefix("leveret-backup-").suffix(".partial");
    let partial = builder.tempfile_in(&directory).map_err(io_error)?;
    let (progress, checksum) = write_backup(cx, options, partial.as_file())?;
    partial.persist_noclobber(path).map_err(|error| io_error(error.error))?;
    File::open(directory).and_then(|directory| directory.sync_all()).map_err(io_error)?;
    progress.print_summary(cx, checksum)
}

/// Returns the counts and the checksum. The frame that completes the backup is written last, so the
/// output of a failed attempt does not verify.
fn write_backup(
    cx: &mut CommandContext<'_>,
    options: &BackupOptions,
    file: &File,
) -> Result<(Progress, u32)> {
    let (snapshot, state) = fetch_definitions(cx)?;
    if state.global_parameter(RESTORE_PARAMETER).is_some() {
        return Err(CommandError::data(
            "a restore is unfinished; finish it before taking a backup",
        ));
    }
    let io_error = |error| CommandError::io(&options.path, &error);
    let mut writer = Writer::new(file).map_err(io_error)?;
    writer.write(Kind::Definitions, &snapshot).map_err(io_error)?;

    let mut finished_moves = BTreeSet::new();
    let mut moves = fetch_moves(cx, &mut finished_moves)?;
    moves.retain(|status| status.finished_at.is_none());
    let mut schedule = Schedule::new(Routes::new(state.clone(), moves));
    let mut progress = Progress::new("Backing up", schedule.due().count());
    let mut unmatched: BTreeSet<&String> = options.skip.iter().collect();
    let (mut unavailable_placements, mut seen) = (BTreeSet::new(), BTreeSet::new());
    let (mut restorable, mut missed) = (state.clone(), Vec::new());
    let mut is_settled = false;
    loop {
        let mut next = schedule.next(is_settled);
        if next.is_none() && !is_settled {
            let moves = fetch_moves(cx, &mut finished_moves)?;
            schedule.update(Routes::new(fetch_definitions(cx)?.1, moves));
            next = schedule.next(false);
            is_settled = next.is_none();
        }
        let Some((queue, first)) = next.or_else(|| schedule.next(true)) else { break };
        let queue = &*queue;
        if seen.insert(queue.id) {
            if state.queue_by_id(queue.id).is_none() {
                // A delay queue would need its exchange.
                if queue.delayed_exchange.is_some()
                    || plan::add_new_queue(&mut restorable, queue).is_err()
                {
                    missed.push(format!("{}, which was declared meanwhile", describe(queue)));
                    schedule.on_read(Read { next: None, has_gaps: false });
                    continue;
                }
                writer
                    .write(Kind::NewQueue, json!(queue).to_string().as_bytes())
                    .map_err(io_error)?;
                progress.queue_count += 1;
            }
            progress.begin_queue();
        }
        writer.write(Kind::Queue, &queue.id.0.to_le_bytes()).map_err(io_error)?;
        let names = [describe(queue), ObjectName::new("vhost", &queue.vhost, None).to_string()];
        let reason = if names.iter().any(|name| options.skip.contains(name)) {
            unmatched.retain(|name| !names.contains(*name));
            String::new()
        } else {
            // Waiting again for each queue of a node that is down could take hours.
            let home = (!queue.has_raft_group()).then_some(queue.home);
            let nodes: BTreeSet<u64> = queue.nodes().chain(home).map(|node| node.0).collect();
            let placement = (queue.journal.clone(), nodes);
            let may_wait = !unavailable_placements.contains(&placement);
            let mut write = |kind, payload: &[u8]| writer.write(kind, payload).map_err(io_error);
            let read = copy_queue(cx, queue, first, may_wait, &mut progress, &mut write);
            let Err(error) = read.map(|read| schedule.on_read(read)) else { continue };
            let is_unavailable = matches!(error.exit, Exit::Unavailable | Exit::Timeout);
            // If the node that answers has failed, every remaining queue would be skipped.
            if !(options.skip_unavailable
                && is_unavailable
                && cx.client.get::<Value>("whoami").is_ok())
            {
                let (queue, reason) = (&names[0], error.reason);
                let reason = format!(
                    "failed to back up {queue}: {reason}. The backup is abandoned; to leave the \
                     queue out, use --skip or --skip-unavailable"
                );
                return Err(CommandError::new(error.exit, reason));
            }
            unavailable_placements.insert(placement);
            error.reason
        };
        writer.write(Kind::Skipped, reason.as_bytes()).map_err(io_error)?;
        progress.skip(queue, &reason);
        schedule.on_read(Read { next: None, has_gaps: false });
    }
    missed.extend(schedule.due().map(|queue| describe(queue) + " faster than they were read"));
    let missed = missed.join("\n");
    progress.report_missed(&missed);
    for name in unmatched {
        eprintln!("Warning: --skip \"{name}\" matches no durable queue");
    }
    let checksum = writer.finish(&missed).map_err(io_error)?;
    if file.metadata().map_err(io_error)?.is_file() {
        file.sync_all().map_err(io_error)?;
    }
    Ok((progress, checksum))
}

/// Passes the frames with the content of a queue to `write`, from the sequence number `first` on.
fn copy_queue(
    cx: &mut CommandContext<'_>,
    queue: &Queue,
    first: u64,
    may_wait: bool,
    progress: &mut Progress,
    write: &mut dyn FnMut(Kind, &[u8]) -> Result<()>,
) -> Result<Read> {
    let fetch = |cx: &CommandContext<'_>, suffix: &str| {
        let path = format!("backup/queues/{}{suffix}", queue.id.0);
        request(cx, &Method::GET, &path, &[], &|| Ok(may_wait))
    };
    // The last sequence number that the queue has used, or that has been read.
    let (mut end, mut count) = (first.saturating_sub(1), 0);
    let mut is_end_known = true;
    let is_stream = !queue.kind.capabilities().destructive_reads;
    if is_stream {
        // Read before the messages, so that no offset is ahead of the last message in the backup.
        if let Some(offsets) = fetch(cx, "/offsets")? {
            write(Kind::Offsets, &offsets)?;
        }
        if let Some(next_offset) = fetch(cx, "/next-offset")? {
            write(Kind::Time, system_time_ms().to_string().as_bytes())?;
            write(Kind::NextOffset, &next_offset)?;
        }
    } else if let Some(bytes) = fetch(cx, &format!("?first={0}&last={0}", u64::MAX))? {
        let used = decode_page(bytes)?.next;
        // A node of 0.4.0 does not report it. Assuming a gap at every read would never end a loop.
        is_end_known = used.is_some() || first > 0;
        end = end.max(used.map_or(0, |used| used.last));
    }
    let (mut next, mut extra_passes) = (Some(SeqRange { first, ..SeqRange::ALL }), 0);
    while let Some(SeqRange { first, last }) = next {
        let Some(bytes) = fetch(cx, &format!("?first={first}&last={last}"))? else {
            eprintln!("Warning: {} was deleted during the backup", describe(queue));
            return Ok(Read { next: None, has_gaps: !is_stream });
        };
        let mut page = decode_page(bytes)?;
        next = page.next.take();
        // A retained message that is replaced between two pages moves beyond the end of the range.
        if queue.is_retained_store() && next.is_none() && last < u64::MAX {
            if extra_passes < MAX_EXTRA_PASSES {
                extra_passes += 1;
                next = Some(SeqRange { first: last + 1, last: u64::MAX });
            } else {
                eprintln!("Warning: {} changes too fast; topics may be missing", describe(queue));
            }
        }
        end = end.max(page.messages.last().map_or(0, |entry| entry.seq.0));
        count += page.messages.len() as u64;
        page.messages.retain(|entry| entry.durable);
        if !page.messages.is_empty() {
            if queue.is_internal() {
                write(Kind::Time, system_time_ms().to_string().as_bytes())?;
            }
            write(Kind::Page, &page.encode())?;
        }
        progress.add(cx, queue, &page)?;
    }
    let is_final = is_stream || queue.is_retained_store();
    let has_gaps = !is_final && (!is_end_known || first.saturating_sub(1) + count < end);
    Ok(Read { next: (!is_final).then_some(end + 1), has_gaps })
}

/// Returns the moves that are not in `finished`, and adds those that have finished to it.
fn fetch_moves(
    cx: &CommandContext<'_>,
    finished: &mut BTreeSet<String>,
) -> Result<Vec<MoveStatus>> {
    let body = request(cx, &Method::GET, "moves", &[], &|| Ok(true))?.unwrap_or_default();
    let mut moves: Vec<MoveStatus> =
        serde_json::from_slice(&body).map_err(|error| CommandError::data(error.to_string()))?;
    moves.retain(|status| status.finished_at.is_none() || finished.insert(status.id.clone()));
    Ok(moves)
}

/// Whether a backup contains `queue`.
fn is_saved(state: &State, queue: &Queue) -> bool {
    queue.durable && !is_transient_group(state, queue)
}

/// Returns the current metadata, both encoded and decoded.
fn fetch_definitions(cx: &CommandContext<'_>) -> Result<(Vec<u8>, State)> {
    let snapshot =
        request(cx, &Method::GET, "backup/definitions", &[], &|| Ok(true))?.unwrap_or_default();
    let state = dump::read(&snapshot).map_err(|error| CommandError::data(error.reason))?;
    if !state.is_bootstrapped() {
        return Err(CommandError::data("the node returned no definitions"));
    }
    Ok((snapshot, state))
}

fn decode_page(bytes: Vec<u8>) -> Result<Page> {
    Page::decode(bytes.into()).map_err(|error| CommandError::data(error.to_string()))
}

/// Returns the response body, or `None` if the queue does not exist. For up to `--timeout` seconds,
/// repeats requests that had no effect: failed reads, and those that the node refused with 503.
/// `before_retry` returns whether to repeat the request.
fn request(
    cx: &CommandContext<'_>,
    method: &Method,
    path: &str,
    body: &[u8],
    before_retry: &dyn Fn() -> Result<bool>,
) -> Result<Option<Vec<u8>>> {
    let started_at = Instant::now();
    loop {
        let response = match cx.client.send_bytes(method.clone(), path, body, &[]) {
            Ok((200..=299, bytes)) => return Ok(Some(bytes)),
            result => result.map(|(status, bytes)| Response::parse(status, &bytes)),
        };
        let may_retry = match &response {
            Ok(response) if response.is_error("queue_not_found") => return Ok(None),
            Ok(response) => response.is_error("service_unavailable"),
            Err(_) => method.is_safe(),
        };
        if !may_retry || started_at.elapsed() >= cx.arguments.request_timeout() || !before_retry()?
        {
            response.and_then(error_for_status)?;
        }
        std::thread::sleep(RETRY_DELAY);
    }
}

fn describe(queue: &Queue) -> String {
    ObjectName::new("queue", &queue.name, Some(&queue.vhost)).to_string()
}

/// A number of messages and their total body size.
#[derive(Debug, Clone, Copy, Default)]
struct Totals {
    messages: u64,
    bytes: u64,
}

impl Totals {
    fn add<'a>(&mut self, entries: impl IntoIterator<Item = &'a BrowsedMessage>) {
        for entry in entries {
            self.messages += 1;
            self.bytes += u64::from(entry.body_bytes);
        }
    }
}

/// Counts one pass over the queues and reports it periodically.
struct Progress {
    action: &'static str,
    queue_count: usize,
    current_queue: usize,
    totals: Totals,
    /// The queues whose messages the backup has left out.
    skipped: usize,
    /// Whether it may lack messages that the operator has not excluded.
    is_incomplete: bool,
    report_at: Instant,
}

impl Progress {
    fn new(action: &'static str, queue_count: usize) -> Self {
        let (totals, report_at) = (Totals::default(), Instant::now());
        Self {
            action,
            queue_count,
            current_queue: 0,
            totals,
            skipped: 0,
            is_incomplete: false,
            report_at,
        }
    }

    fn begin_queue(&mut self) {
        self.current_queue += 1;
    }

    /// Reports a [`Kind::Skipped`] frame.
    fn skip(&mut self, queue: &Queue, error: &str) {
        self.skipped += 1;
        self.is_incomplete |= !error.is_empty();
        let reason = if error.is_empty() { "it was named in --skip" } else { error };
        eprintln!("Warning: the backup lacks messages of {}: {reason}", describe(queue));
    }

    /// Reports the lines of a [`Kind::End`] frame.
    fn report_missed(&mut self, lines: &str) {
        for line in lines.lines() {
            self.is_incomplete = true;
            eprintln!("Warning: the backup may lack messages that moved to {line}");
        }
    }

    fn add(&mut self, cx: &mut CommandContext<'_>, queue: &Queue, page: &Page) -> Result<()> {
        self.totals.add(&page.messages);
        if Instant::now() < self.report_at {
            return Ok(());
        }
        self.report_at = Instant::now() + PROGRESS_INTERVAL;
        let Self { action, queue_count, current_queue, totals, .. } = *self;
        cx.print_info(&format!(
            "{action} {} ({current_queue} of {queue_count}); {} messages and {} MiB so far ...",
            describe(queue),
            totals.messages,
            totals.bytes >> 20
        ))
    }

    /// Fails with [`Exit::Incomplete`] afterwards if the backup may lack messages.
    fn print_summary(&self, cx: &mut CommandContext<'_>, checksum: u32) -> Result<()> {
        cx.print_pairs(&[
            ("queues", json!(self.queue_count)),
            ("skipped_queues", json!(self.skipped)),
            ("messages", json!(self.totals.messages)),
            ("message_bytes", json!(self.totals.bytes)),
            ("checksum", json!(format!("{checksum:08x}"))),
        ])?;
        if !self.is_incomplete {
            return Ok(());
        }
        let reason = "the command has finished, but the backup is incomplete; read the warnings \
            above, and keep the last complete backup";
        Err(CommandError::incomplete(reason))
    }
}
