//! `backup` and `restore`. The guarantees are listed in `docs/runbooks/backup-and-restore.md`.

mod dead_letter;
mod file;
mod offsets;
mod plan;
mod restore;
mod shovels;
#[cfg(test)]
mod tests;

use std::fs::File;
use std::path::Path;
use std::time::{Duration, Instant};

use admin_api::browse::{BrowsedMessage, Page, RESTORE_PARAMETER, SeqRange};
use metadata::objects::queue::Queue;
use metadata::state::State;
use metadata::store::dump;
use serde_json::json;
use ureq::http::Method;

use self::file::{Kind, Writer};
use crate::cli::{BackupCommand, Command};
use crate::client::{Response, error_for_status};
use crate::exit::{CommandError, Result};
use crate::run::CommandContext;

const RETRY_DELAY: Duration = Duration::from_millis(200);
const PROGRESS_INTERVAL: Duration = Duration::from_secs(2);

/// Runs the command and returns `true` if it belongs to this module.
pub(crate) fn execute(cx: &mut CommandContext<'_>) -> Result<bool> {
    match &cx.arguments.command {
        Command::Backup(BackupCommand::Backup { path }) => back_up(cx, path)?,
        Command::Backup(BackupCommand::Restore {
            path,
            verify_only,
            restart,
            accept_message_loss,
        }) => {
            restore::run(cx, path, *verify_only, *restart, *accept_message_loss)?;
        }
        _ => return Ok(false),
    }
    Ok(true)
}

fn back_up(cx: &mut CommandContext<'_>, path: &Path) -> Result<()> {
    if path.exists() {
        return Err(CommandError::data(format!("{} exists; choose another path", path.display())));
    }
    let (snapshot, state) = fetch_definitions(cx)?;
    if state.global_parameter(RESTORE_PARAMETER).is_some() {
        return Err(CommandError::data(
            "a restore is unfinished; finish it before taking a backup",
        ));
    }
    let io_error = |error| CommandError::io(path, &error);
    let directory = std::path::absolute(path).map_err(io_error)?.with_file_name("");
    // The file has mode 0600 from the start, and is removed if the backup fails.
    let mut builder = tempfile::Builder::new();
    builder.prefix("leveret-backup-").suffix(".partial");
    let partial = builder.tempfile_in(&directory).map_err(io_error)?;
    let mut writer = Writer::new(partial.as_file()).map_err(io_error)?;
    writer.write(Kind::Definitions, &snapshot).map_err(io_error)?;

    // A message that is dead-lettered during the backup is found if its target is read later.
    let queues = dead_letter::sort_queues(&state);
    let mut progress = Progress::new("Backing up", queues.len());
    for queue in queues {
        progress.begin_queue();
        writer.write(Kind::Queue, &queue.id.0.to_le_bytes()).map_err(io_error)?;
        let read_error = |error: CommandError| {
            let (queue, reason) = (describe(queue), error.reason);
            let reason = format!("failed to read {queue}: {reason}. No backup was written");
            CommandError::new(error.exit, reason)
        };
        // Read before the messages, so that no offset is ahead of the last message in the backup.
        let offsets = fetch_offsets(cx, queue).map_err(read_error)?;
        let mut next = Some(SeqRange::ALL);
        while let Some(range) = next {
            let mut page = fetch_page(cx, queue, range).map_err(read_error)?;
            next = page.next.take();
            page.messages.retain(|entry| entry.durable);
            if !page.messages.is_empty() {
                writer.write(Kind::Page, &page.encode()).map_err(io_error)?;
            }
            progress.add(cx, queue, &page)?;
        }
        if let Some(offsets) = offsets {
            writer.write(Kind::Offsets, &offsets).map_err(io_error)?;
        }
    }
    let checksum = writer.finish().map_err(io_error)?;
    partial.as_file().sync_all().map_err(io_error)?;
    partial.persist_noclobber(path).map_err(|error| io_error(error.error))?;
    File::open(directory).and_then(|directory| directory.sync_all()).map_err(io_error)?;
    progress.print_summary(cx, checksum)
}

/// Returns the current metadata, both encoded and decoded.
fn fetch_definitions(cx: &CommandContext<'_>) -> Result<(Vec<u8>, State)> {
    let snapshot =
        request(cx, &Method::GET, "backup/definitions", &[], &|| Ok(()))?.unwrap_or_default();
    let state = dump::read(&snapshot).map_err(|error| CommandError::data(error.reason))?;
    if !state.is_bootstrapped() {
        return Err(CommandError::data("the node returned no definitions"));
    }
    Ok((snapshot, state))
}

fn fetch_page(cx: &CommandContext<'_>, queue: &Queue, range: SeqRange) -> Result<Page> {
    let path = format!("backup/queues/{}?first={}&last={}", queue.id.0, range.first, range.last);
    let Some(bytes) = request(cx, &Method::GET, &path, &[], &|| Ok(()))? else {
        eprintln!("Warning: {} was deleted during the backup", describe(queue));
        return Ok(Page::default());
    };
    decode_page(bytes)
}

/// Returns the encoded offsets, or `None` if the queue is not a stream or was deleted.
fn fetch_offsets(cx: &CommandContext<'_>, queue: &Queue) -> Result<Option<Vec<u8>>> {
    if queue.kind.capabilities().destructive_reads {
        return Ok(None);
    }
    request(cx, &Method::GET, &format!("backup/queues/{}/offsets", queue.id.0), &[], &|| Ok(()))
}

fn decode_page(bytes: Vec<u8>) -> Result<Page> {
    Page::decode(bytes.into()).map_err(|error| CommandError::data(error.to_string()))
}

/// Returns the response body, or `None` if the queue does not exist. For up to `--timeout` seconds,
/// repeats requests that had no effect: failed reads, and those that the node refused with 503.
fn request(
    cx: &CommandContext<'_>,
    method: &Method,
    path: &str,
    body: &[u8],
    before_retry: &dyn Fn() -> Result<()>,
) -> Result<Option<Vec<u8>>> {
    let started_at = Instant::now();
    loop {
        let response = match cx.client.send_bytes(method.clone(), path, body, &[]) {
            Ok((200..=299, bytes)) => return Ok(Some(bytes)),
            result => result.map(|(status, bytes)| Response::parse(status, &bytes)),
        };
        let may_retry = match &response {
            Ok(response) if response.reason() == "queue_not_found" => return Ok(None),
            Ok(response) => response.body["error"] == "service_unavailable",
            Err(_) => method.is_safe(),
        };
        if !may_retry || started_at.elapsed() >= cx.arguments.request_timeout() {
            response.and_then(error_for_status)?;
        }
        std::thread::sleep(RETRY_DELAY);
        before_retry()?;
    }
}

fn describe(queue: &Queue) -> String {
    format!("queue '{}' in vhost '{}'", queue.name, queue.vhost)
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
    report_at: Instant,
}

impl Progress {
    fn new(action: &'static str, queue_count: usize) -> Self {
        let (totals, report_at) = (Totals::default(), Instant::now());
        Self { action, queue_count, current_queue: 0, totals, report_at }
    }

    fn begin_queue(&mut self) {
        self.current_queue += 1;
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

    fn print_summary(&self, cx: &mut CommandContext<'_>, checksum: u32) -> Result<()> {
        cx.print_pairs(&[
            ("queues", json!(self.queue_count)),
            ("messages", json!(self.totals.messages)),
            ("message_bytes", json!(self.totals.bytes)),
            ("checksum", json!(format!("{checksum:08x}"))),
        ])
    }
}
