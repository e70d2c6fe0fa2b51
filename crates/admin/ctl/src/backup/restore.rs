//! Verifies a backup and restores it.
//!
//! A file is verified before anything changes. A pipe can be read only once, so each frame is sent
//! as soon as it is verified. The restore is then unfinished until the last check has passed.

use std::cell::Cell;
use std::collections::{BTreeMap, BTreeSet};
use std::fs::File;
use std::sync::Arc;
use std::thread;
use std::time::{Duration, Instant};

use admin_api::body::cluster::Node;
use admin_api::browse::{Page, RESTORE_PARAMETER};
use admin_api::restore::find_existing_object;
use metadata::command::Command;
use metadata::objects::parameter::GlobalParameter;
use metadata::objects::queue::{Queue, QueueKind};
use metadata::state::State;
use metadata::store::dump;
use model::settings::Overflow;
use model::time::Millis;
use runtime::clock::system_time_ms;
use serde_json::Value;
use stream_core::log::restored_len;
use ureq::http::Method;

use super::file::{Kind, Position, Reader};
use super::offsets::StreamEnd;
use super::plan::{Plan, add_new_queue, recreate_queue};
use super::routes::find_targets;
use super::{
    Progress, Totals, decode_page, describe, fetch_definitions, is_saved, offsets, open_stdio,
    request,
};
use crate::cli::RestoreOptions;
use crate::client::{Response, elements, encode_segment, error_for_status};
use crate::definitions::STDIO;
use crate::exit::{CommandError, Exit, Result};
use crate::output::to_text;
use crate::run::CommandContext;

/// Some commands take a disk sync each, and a request must finish within `--timeout`.
const COMMANDS_PER_REQUEST: usize = 64;
/// How long the final count waits for a queue that is failing over.
const COUNT_TIMEOUT: Duration = Duration::from_secs(5);
/// How far the clock of a backup may be ahead of that of its restore.
const MAX_CLOCK_SKEW_MS: u64 = 10_000;

/// An open backup. Its queues are known after [`Backup::verify`].
pub(super) struct Backup {
    reader: Reader<File>,
    is_pipe: bool,
    /// The checksum of the definitions, which identifies the backup before its end is read.
    id: u32,
    /// The definitions in the file.
    pub(super) source: State,
    /// The definitions that a restore creates, which lack the skipped objects.
    pub(super) definitions: State,
    /// The queues of `definitions`, in file order.
    pub(super) queues: Vec<SavedQueue>,
    /// The messages that each queue gets, including pending dead letters that may reach it, by ID.
    incoming: BTreeMap<u64, Totals>,
    /// The checksum of the frames that have been verified.
    checksum: u32,
}

/// What a backup contains for one queue.
pub(super) struct SavedQueue {
    queue: Arc<Queue>,
    /// The first frame of each part of its content.
    positions: Vec<Position>,
    ready: Totals,
    dead: Totals,
    /// The request bodies that restore the tracked offsets of a stream.
    offsets: Vec<String>,
    end: StreamEnd,
    /// The size of `ready` as the limit of a stream measures it.
    stream_bytes: u64,
}

pub(super) fn run(cx: &mut CommandContext<'_>, options: &RestoreOptions) -> Result<()> {
    let &RestoreOptions { ref path, ref skip, restart, accept_message_loss, .. } = options;
    let name_file =
        |error: CommandError| CommandError::data(format!("{}: {}", path.display(), error.reason));
    let file = if path.as_os_str() != STDIO {
        File::open(path).map_err(|error| CommandError::io(path, &error))?
    } else if cx.arguments.connection.password_stdin {
        return Err(CommandError::new(Exit::Usage, "--password-stdin cannot be used with `-`"));
    } else {
        open_stdio(&std::io::stdin())?
    };
    let mut backup = Backup::open(file, skip).map_err(name_file)?;
    let verified = if backup.is_pipe && !options.verify_only {
        check_single_pass(&backup.definitions, accept_message_loss)?;
        None
    } else {
        Some(backup.verify(cx, accept_message_loss, None).map_err(name_file)?)
    };
    if let Some(verified) = verified.as_ref().filter(|_| options.verify_only) {
        cx.print_info(
            "Not checked: that the target is empty, is running and has enough memory and disk \
             space, and that no queue expires during the restore",
        )?;
        return verified.print_summary(cx, backup.checksum);
    }
    let (_, target) = fetch_definitions(cx)?;
    let run_id = check_target(cx, &target, &backup, restart)?;
    let plan = Plan::new(&backup.source, &target, cx.client.user()?, skip)?;
    for warning in &plan.warnings {
        eprintln!("Warning: {warning}");
    }
    let expiring = backup.definitions.all_queues().filter_map(|queue| {
        let expires = backup.definitions.effective_queue(queue).expires?;
        let interval = Duration::from_millis(expires.0 / 4);
        Some(ExpiringQueue {
            queue: Arc::clone(queue),
            interval,
            touched_at: Cell::new(Instant::now()),
        })
    });
    let (expiring, sent) = (expiring.collect(), ByQueue::new());
    let mut restore = Restore { run_id, expiring, sent, accept_message_loss };
    let result = restore.execute(cx, &mut backup, &plan, verified);
    let (progress, is_complete) = result.map_err(|error| {
        let advice = if restore.run_id.is_empty() {
            "Fix the cause, then repeat the restore"
        } else if backup.is_pipe {
            "The restore is unfinished, and the target has a part of the backup. Fix the cause, \
             then repeat it with --restart; another backup needs a new node or cluster"
        } else {
            "The restore is unfinished. Fix the cause, then repeat it with --restart"
        };
        CommandError::new(error.exit, format!("{}. {advice}", error.reason))
    })?;
    progress.print_summary(cx, backup.checksum)?;
    if is_complete || accept_message_loss {
        return Ok(());
    }
    let reason = "the restore has finished, but queues may lack messages that have not expired; \
        read the warnings above, and keep the backup";
    Err(CommandError::incomplete(reason))
}

/// Returns the next frame of the current queue, or `None` at its end.
fn read_content(reader: &mut Reader<File>) -> Result<Option<(Kind, Vec<u8>)>> {
    let frame = reader.read().map_err(invalid)?;
    if matches!(frame.0, Kind::Definitions | Kind::NewQueue | Kind::Queue | Kind::End) {
        reader.unread = Some(frame);
        return Ok(None);
    }
    Ok(Some(frame))
}

fn invalid(error: impl std::fmt::Display) -> CommandError {
    CommandError::data(error.to_string())
}

fn queue_ttl(definitions: &State, queue: &Queue) -> Option<Millis> {
    let settings = definitions.effective_queue(queue);
    settings.max_age.or(settings.ttl)
}

fn parse_number(payload: &[u8]) -> Result<u64> {
    serde_json::from_slice(payload).map_err(invalid)
}

/// Adds one part of a queue's content to `saved`.
fn verify_queue(
    cx: &mut CommandContext<'_>,
    reader: &mut Reader<File>,
    saved: &mut SavedQueue,
    progress: &mut Progress,
    mut send: impl FnMut(&CommandContext<'_>, &Page) -> Result<bool>,
) -> Result<()> {
    let SavedQueue { queue, positions, ready, dead, offsets, end, stream_bytes } = saved;
    positions.push(reader.position);
    let mut tracked = b"{}".to_vec();
    let is_stream = !queue.kind.capabilities().destructive_reads;
    while let Some((kind, payload)) = read_content(reader)? {
        match kind {
            Kind::Page => {
                let mut page = Page::decode_checked(payload.into()).map_err(CommandError::data)?;
                ready.add(page.messages.iter().filter(|entry| !entry.state.is_dead_letter()));
                dead.add(page.messages.iter().filter(|entry| entry.state.is_dead_letter()));
                for entry in page.messages.iter().filter(|_| is_stream) {
                    end.next_offset = end.next_offset.max(entry.seq.0.saturating_add(1));
                    *stream_bytes += restored_len(&entry.message) as u64;
                }
                keep_due_times(queue, &mut page, end.read_at_ms);
                send(cx, &page)?;
                progress.add(cx, queue, &page)?;
            }
            Kind::Offsets => tracked = payload,
            Kind::Time => end.read_at_ms = Some(parse_number(&payload)?),
            Kind::NextOffset => end.next_offset = parse_number(&payload)?,
            Kind::Skipped => progress.skip(queue, &String::from_utf8_lossy(&payload)),
            Kind::Definitions | Kind::NewQueue | Kind::Queue | Kind::End => {}
        }
    }
    *offsets = offsets::to_requests(&tracked, end.next_offset)?;
    Ok(())
}

/// Warns about the queues that would drop messages. Returns [`Backup::incoming`], and whether
/// there are such queues.
fn predict_losses(
    definitions: &State,
    queues: &[SavedQueue],
    sets_aside: bool,
) -> (BTreeMap<u64, Totals>, bool) {
    let mut incoming: BTreeMap<u64, Totals> =
        queues.iter().map(|saved| (saved.queue.id.0, saved.ready)).collect();
    let mut is_lossy = false;
    for SavedQueue { queue, dead, .. } in queues.iter().filter(|saved| saved.dead.messages > 0) {
        if !sets_aside && definitions.effective_queue(queue).dead_letter_exchange.is_none() {
            eprintln!("Warning: {} has no exchange for its dead letters", describe(queue));
            is_lossy = true;
        }
        for target in find_targets(definitions, queue) {
            let totals = incoming.entry(target.id.0).or_default();
            totals.messages += dead.messages;
            totals.bytes += dead.bytes;
        }
    }
    for saved @ SavedQueue { queue, .. } in queues {
        is_lossy |= if queue.kind.capabilities().destructive_reads {
            warn_if_over_limit(definitions, queue, incoming[&queue.id.0])
        } else {
            warn_if_stream_loses(definitions, saved)
        };
    }
    (incoming, is_lossy)
}

impl Backup {
    /// Reads and checks the definitions.
    pub(super) fn open(file: File, skip: &[String]) -> Result<Self> {
        let is_pipe = !file.metadata()?.is_file();
        let mut reader = Reader::new(file)?;
        let (Kind::Definitions, snapshot) = reader.read()? else {
            return Err(reader.damage_error().into());
        };
        let source = dump::read(&snapshot).map_err(|error| CommandError::data(error.reason))?;
        let definitions = Plan::without_target(&source, skip)?.result;
        for name in skip {
            eprintln!("Warning: {name} is not restored, and neither is what depends on it");
        }
        let (id, queues, incoming) = (reader.position.checksum, Vec::new(), BTreeMap::new());
        Ok(Self { reader, is_pipe, id, source, definitions, queues, incoming, checksum: id })
    }

    /// Reads the queues, and runs the remaining checks that do not depend on the target. With
    /// `restore`, also sends their content.
    pub(super) fn verify(
        &mut self,
        cx: &mut CommandContext<'_>,
        accept_message_loss: bool,
        mut restore: Option<&mut Restore>,
    ) -> Result<Progress> {
        let Self { reader, source, definitions, queues, .. } = self;
        let key = |queue: &Queue| queue.id.0.to_le_bytes().to_vec();
        let durable = source.all_queues().filter(|queue| is_saved(source, queue));
        let mut known: BTreeMap<_, _> = durable.map(|it| (key(it), Arc::clone(it))).collect();
        let mut unseen: BTreeSet<Vec<u8>> = known.keys().cloned().collect();
        let mut indexes = BTreeMap::new();
        let action = if restore.is_some() { "Restoring" } else { "Verifying" };
        let mut progress = Progress::new(action, definitions.all_queues().count());
        let mut frame = reader.read().map_err(invalid)?;
        loop {
            if frame.0 == Kind::NewQueue {
                let queue: Queue = serde_json::from_slice(&frame.1).map_err(invalid)?;
                let is_new = source.queue(&queue.vhost, &queue.name).is_none();
                if is_new && definitions.vhost(&queue.vhost).is_some() {
                    add_new_queue(source, &queue).and(add_new_queue(definitions, &queue))?;
                    restore.iter().try_for_each(|it| it.apply(cx, &recreate_queue(&queue)))?;
                    progress.queue_count += 1;
                }
                known.insert(key(&queue), Arc::new(queue));
                frame = reader.read().map_err(invalid)?;
            }
            let Some(queue) = known.get(&frame.1).filter(|_| frame.0 == Kind::Queue) else { break };
            unseen.remove(&frame.1);
            let name_queue = |error: CommandError| {
                CommandError::new(error.exit, format!("{}: {}", describe(queue), error.reason))
            };
            if let Some(restored) = definitions.queue(&queue.vhost, &queue.name) {
                let index = *indexes.entry(restored.id).or_insert_with(|| {
                    progress.begin_queue();
                    let (positions, ready, dead, offsets, end, stream_bytes) = Default::default();
                    let queue = Arc::clone(restored);
                    queues.push(SavedQueue {
                        queue,
                        positions,
                        ready,
                        dead,
                        offsets,
                        end,
                        stream_bytes,
                    });
                    queues.len() - 1
                });
                let ttl = queue_ttl(definitions, restored);
                let send = |cx: &CommandContext<'_>, page: &Page| match &mut restore {
                    Some(restore) => restore.send_page(cx, restored, ttl, page),
                    None => Ok(true),
                };
                let saved = &mut queues[index];
                verify_queue(cx, reader, saved, &mut progress, send).map_err(name_queue)?;
                if let Some(restore) = &restore {
                    restore.send_offsets(cx, saved)?;
                }
            } else {
                while read_content(reader).map_err(name_queue)?.is_some() {}
            }
            frame = reader.read().map_err(invalid)?;
        }
        if frame.0 != Kind::End || !unseen.is_empty() {
            return Err(invalid(reader.damage_error()));
        }
        progress.report_missed(&String::from_utf8_lossy(&frame.1));
        let (incoming, is_lossy) = predict_losses(definitions, queues, source.has_safeguards());
        if is_lossy && !accept_message_loss {
            let outcome = if restore.is_some() { "" } else { "; nothing was changed" };
            return Err(CommandError::data(format!(
                "a restore would lose messages of the queues named above{outcome}. Use \
                 --accept-message-loss, or fix the cause. New settings need a new backup"
            )));
        }
        (self.incoming, self.checksum) = (incoming, reader.position.checksum);
        Ok(progress)
    }

    /// Passes the pages of `self.queues[index]` to `send`, until it returns `false`.
    pub(super) fn read_pages(
        &mut self,
        index: usize,
        mut send: impl FnMut(&Page) -> Result<bool>,
    ) -> Result<()> {
        let mut read_at_ms = None;
        for position in &self.queues[index].positions {
            self.reader.seek(*position)?;
            while let Some((kind, payload)) = read_content(&mut self.reader)? {
                if kind == Kind::Time {
                    read_at_ms = Some(parse_number(&payload)?);
                } else if kind == Kind::Page {
                    let mut page = decode_page(payload)?;
                    keep_due_times(&self.queues[index].queue, &mut page, read_at_ms);
                    if !send(&page)? {
                        return Ok(());
                    }
                }
            }
        }
        Ok(())
    }
}

/// Shortens the delays and lifetimes in an internal queue by the time since they were read.
fn keep_due_times(queue: &Queue, page: &mut Page, read_at_ms: Option<u64>) {
    let Some(read_at_ms) = read_at_ms.filter(|_| queue.is_internal()) else { return };
    let age_ms = system_time_ms().saturating_sub(read_at_ms);
    for entry in &mut page.messages {
        entry.ttl = entry.ttl.map(|ttl| Millis(ttl.0.saturating_sub(age_ms)));
    }
}

/// Refuses a stream that may get dead letters. A pipe delivers their source first, so they could
/// take the offsets of the stream's own messages.
fn check_single_pass(definitions: &State, accept_message_loss: bool) -> Result<()> {
    let mut targets = definitions.all_queues().flat_map(|queue| find_targets(definitions, queue));
    match targets.find(|target| !target.kind.capabilities().destructive_reads) {
        Some(stream) if !accept_message_loss => Err(CommandError::data(format!(
            "{} is a stream that may get dead letters or delayed messages, so a restore from a pipe \
             could change its offsets; nothing was changed. Use a file, or --accept-message-loss",
            describe(stream)
        ))),
        _ => Ok(()),
    }
}

/// Returns `true` if the queue would drop some of `ready`.
fn warn_if_over_limit(definitions: &State, queue: &Queue, ready: Totals) -> bool {
    let settings = definitions.effective_queue(queue);
    let drops_head = match settings.overflow {
        Overflow::DropHead => true,
        Overflow::RejectPublish => false,
        Overflow::RejectPublishDlx => queue.kind != QueueKind::Classic,
    };
    let is_over_limit = settings.max_length.is_some_and(|max| ready.messages > max)
        || settings.max_bytes.is_some_and(|max| ready.bytes > max);
    if drops_head && is_over_limit {
        eprintln!(
            "Warning: {} exceeds its length limit with unacknowledged messages and dead letters; \
             a restore drops or dead-letters the oldest of its {} messages",
            describe(queue),
            ready.messages
        );
    }
    drops_head && is_over_limit
}

/// Returns `true` if a stream would drop messages, or if its consumers could miss new ones.
fn warn_if_stream_loses(definitions: &State, saved: &SavedQueue) -> bool {
    let (stream, messages) = (describe(&saved.queue), saved.ready.messages);
    // The source keeps its newest segment even if that exceeds a limit that was lowered later.
    let max_bytes = definitions.effective_queue(&saved.queue).max_bytes;
    let is_over_limit = messages > 1 && max_bytes.is_some_and(|max| saved.stream_bytes > max);
    if is_over_limit {
        eprintln!(
            "Warning: {stream} exceeds its size limit; a restore drops the oldest of its \
             {messages} messages"
        );
    }
    let is_from_future = saved.end.read_at_ms > Some(system_time_ms() + MAX_CLOCK_SKEW_MS);
    if is_from_future {
        eprintln!(
            "Warning: this machine's clock is earlier than the backup of {stream}, so consumers \
             could miss new messages with reused offsets; correct the clock"
        );
    }
    is_over_limit || is_from_future
}

/// The number of messages sent to a queue, without dead letters, by their TTL in whole seconds.
type SentCount = BTreeMap<u64, u64>;

/// By virtual host and queue name.
type ByQueue<T> = BTreeMap<(String, String), T>;

/// Warns about each queue that has fewer messages than were sent. Returns whether all missing
/// messages can have expired within `elapsed`.
fn check_counts(counts: &ByQueue<u64>, sent: &ByQueue<SentCount>, elapsed: Duration) -> bool {
    let mut is_complete = true;
    for (key @ (vhost, name), by_ttl) in sent {
        let total: u64 = by_ttl.values().sum();
        let expired: u64 = by_ttl.range(..=elapsed.as_secs()).map(|(_, count)| count).sum();
        let queue = format!("queue '{name}' in vhost '{vhost}'");
        let count = counts.get(key).copied();
        match count {
            Some(count) if count >= total => {}
            Some(count) => eprintln!(
                "Warning: {queue} has {count} of its {total} messages; the others were removed by \
                 a length limit, a TTL or a consumer"
            ),
            None => eprintln!("Warning: failed to count the messages of {queue}"),
        }
        is_complete &= count.unwrap_or(0) >= total - expired;
    }
    is_complete
}

/// Checks that the restore may begin. Returns the ID of the run to replace, or an empty string.
fn check_target(
    cx: &CommandContext<'_>,
    target: &State,
    backup: &Backup,
    restart: bool,
) -> Result<String> {
    let nodes: Vec<Node> = cx.client.get("nodes")?;
    if let Some(Node { name, .. }) = nodes.iter().find(|node| !node.running) {
        return Err(CommandError::unavailable(format!("node {name} is down; start it first")));
    }
    let run_id = target.global_parameter(RESTORE_PARAMETER).map(|marker| to_text(&marker.value));
    let prefix = format!("{:08x}-", backup.id);
    match (run_id, find_existing_object(target)) {
        (None, None) => Ok(String::new()),
        (None, Some(object)) => Err(CommandError::data(format!(
            "the target is not empty: it has {object}. Restore into a new node or cluster"
        ))),
        (Some(run_id), _) if !run_id.starts_with(&prefix) => Err(CommandError::data(
            "the target has an unfinished restore of another backup. Restore into a new node \
                 or cluster",
        )),
        (Some(run_id), _) if restart => Ok(run_id),
        (Some(_), _) => Err(CommandError::data(
            "a restore of this backup is running or was interrupted. Use --restart to delete its \
             queues, with any other messages in them, and start again",
        )),
    }
}

/// A queue with `x-expires`, which must be used regularly to outlive the restore.
struct ExpiringQueue {
    queue: Arc<Queue>,
    interval: Duration,
    touched_at: Cell<Instant>,
}

/// One run of a restore.
pub(super) struct Restore {
    /// The value of [`RESTORE_PARAMETER`], which the node compares for every request.
    run_id: String,
    expiring: Vec<ExpiringQueue>,
    sent: ByQueue<SentCount>,
    accept_message_loss: bool,
}

impl Restore {
    /// Returns what was sent, and the result of [`check_counts`]. `verified` is `None` for a pipe.
    fn execute(
        &mut self,
        cx: &mut CommandContext<'_>,
        backup: &mut Backup,
        plan: &Plan,
        verified: Option<Progress>,
    ) -> Result<(Progress, bool)> {
        cx.print_info("Restoring definitions ...")?;
        let run_id = format!("{:08x}-{:016x}", backup.id, rand::random::<u64>());
        let marker =
            GlobalParameter { name: RESTORE_PARAMETER.into(), value: run_id.clone().into() };
        self.send_commands(cx, &[Command::PutGlobalParameter(marker)])?;
        self.run_id = run_id;
        self.apply(cx, &plan.objects)?;
        let (_, created) = fetch_definitions(cx)?;

        let started = Instant::now();
        let progress = match verified {
            Some(verified) => Progress { totals: self.send_queues(cx, backup)?, ..verified },
            None => backup.verify(cx, self.accept_message_loss, Some(&mut *self))?,
        };
        if backup.queues.iter().any(|saved| !saved.queue.kind.capabilities().destructive_reads) {
            // Another restore in the same second would choose the same offsets.
            thread::sleep(Duration::from_millis(1000 - system_time_ms() % 1000));
        }
        self.check_queues(cx, backup, &created)?;
        // A shortfall does not stop the restore, because a repetition could have the same result.
        let is_complete = check_counts(&self.count_messages(cx)?, &self.sent, started.elapsed());
        cx.print_info("Restoring users and permissions ...")?;
        self.apply(cx, &plan.access)?;
        // A queue can also expire while the users are restored.
        for queue in self.check_queues(cx, backup, &created)? {
            eprintln!("Warning: {queue} has expired, along with any messages");
        }
        self.send_commands(cx, &plan.finish)?;
        Ok((progress, is_complete))
    }

    /// Sends the content of a verified file.
    fn send_queues(&mut self, cx: &mut CommandContext<'_>, backup: &mut Backup) -> Result<Totals> {
        let mut progress = Progress::new("Restoring", backup.queues.len());
        // Dead-letter targets are last in the file. Their backlog must precede new dead letters.
        let mut order: Vec<usize> = (0..backup.queues.len()).rev().collect();
        // That order is not always known, and an early message would take a stream's offset.
        order
            .sort_by_key(|index| backup.queues[*index].queue.kind.capabilities().destructive_reads);
        for index in order {
            progress.begin_queue();
            let queue = Arc::clone(&backup.queues[index].queue);
            let ttl = queue_ttl(&backup.definitions, &queue);
            backup.read_pages(index, |page| {
                if !self.send_page(cx, &queue, ttl, page)? {
                    return Ok(false);
                }
                progress.add(cx, &queue, page).map(|()| true)
            })?;
            self.send_offsets(cx, &backup.queues[index])?;
        }
        Ok(progress.totals)
    }

    /// Sends and counts a page. Returns `false` if the queue does not exist.
    fn send_page(
        &mut self,
        cx: &CommandContext<'_>,
        queue: &Queue,
        queue_ttl: Option<Millis>,
        page: &Page,
    ) -> Result<bool> {
        let exists = self.send(cx, queue, "", &page.encode())?;
        // Messages of internal queues become due or replace each other, so a count proves nothing.
        if exists && !queue.is_internal() {
            let key = (queue.vhost.to_string(), queue.name.to_string());
            let count = self.sent.entry(key).or_default();
            for entry in page.messages.iter().filter(|entry| !entry.state.is_dead_letter()) {
                let ttl = entry.ttl.into_iter().chain(queue_ttl).min();
                *count.entry(ttl.map_or(u64::MAX, |ttl| ttl.0 / 1000)).or_default() += 1;
            }
        }
        Ok(exists)
    }

    fn send_offsets(&self, cx: &CommandContext<'_>, saved: &SavedQueue) -> Result<()> {
        if !saved.queue.kind.capabilities().destructive_reads {
            let offset = saved.end.unused_offset(system_time_ms());
            self.send(cx, &saved.queue, "/next-offset", offset.to_string().as_bytes())?;
        }
        for body in &saved.offsets {
            self.send(cx, &saved.queue, "/offsets", body.as_bytes())?;
        }
        Ok(())
    }

    /// Like [`Self::send_to_queue`], and keeps the expiring queues alive.
    fn send(&self, cx: &CommandContext<'_>, to: &Queue, suffix: &str, body: &[u8]) -> Result<bool> {
        self.touch_expiring(cx)?;
        self.send_to_queue(cx, to, suffix, body, &|| self.touch_expiring(cx).map(|()| true))
    }

    /// Returns the lengths of the queues, after waiting briefly for those in `sent`. A queue that is
    /// still unavailable is left out.
    fn count_messages(&self, cx: &CommandContext<'_>) -> Result<ByQueue<u64>> {
        let (mut counts, deadline) = (ByQueue::new(), Instant::now() + COUNT_TIMEOUT);
        loop {
            let rows: Value =
                cx.client.get("queues?columns=vhost,name,messages").unwrap_or_default();
            counts.extend(elements(&rows).iter().filter_map(|row| {
                Some(((to_text(&row["vhost"]), to_text(&row["name"])), row["messages"].as_u64()?))
            }));
            if self.sent.keys().all(|key| counts.contains_key(key)) || Instant::now() >= deadline {
                return Ok(counts);
            }
            self.touch_expiring(cx)?;
            thread::sleep(Duration::from_millis(100));
        }
    }

    /// Fails if a queue is no longer the one in `created`, except for the tolerated expired queues,
    /// which are returned.
    fn check_queues(
        &self,
        cx: &CommandContext<'_>,
        backup: &Backup,
        created: &State,
    ) -> Result<Vec<String>> {
        let mut expired = Vec::new();
        let (_, target) = fetch_definitions(cx)?;
        for SavedQueue { queue, dead, .. } in &backup.queues {
            // A pipe can declare a queue later.
            let created =
                [created, &target].into_iter().find_map(|it| it.queue(&queue.vhost, &queue.name));
            if created.is_some_and(|queue| target.queue_by_id(queue.id).is_some()) {
                continue;
            }
            if backup.definitions.effective_queue(queue).expires.is_none() {
                return Err(CommandError::data(format!("{} was deleted", describe(queue))));
            }
            let messages = backup.incoming[&queue.id.0].messages + dead.messages;
            if messages > 0 && !self.accept_message_loss {
                return Err(CommandError::data(format!(
                    "{} has expired, along with its messages (--accept-message-loss allows this)",
                    describe(queue)
                )));
            }
            expired.push(describe(queue));
        }
        Ok(expired)
    }

    fn apply(&self, cx: &CommandContext<'_>, commands: &[Command]) -> Result<()> {
        for chunk in commands.chunks(COMMANDS_PER_REQUEST) {
            self.send_commands(cx, chunk)?;
            self.touch_expiring(cx)?;
        }
        Ok(())
    }

    /// Does not retry, because a failed request may have applied some of the commands.
    fn send_commands(&self, cx: &CommandContext<'_>, commands: &[Command]) -> Result<()> {
        let lines: Vec<Vec<u8>> = commands.iter().map(|command| command.encode().into()).collect();
        let path = format!("restore/definitions?run={}", self.run_id);
        let (status, body) = cx.client.send_bytes(Method::POST, &path, &lines.join(&b'\n'), &[])?;
        error_for_status(Response::parse(status, &body)).map(drop)
    }

    /// Posts a page, or offsets with the path `suffix`, and waits until they are stored. Returns
    /// `false` if the queue does not exist.
    fn send_to_queue(
        &self,
        cx: &CommandContext<'_>,
        queue: &Queue,
        suffix: &str,
        body: &[u8],
        before_retry: &dyn Fn() -> Result<bool>,
    ) -> Result<bool> {
        let (vhost, name) = (encode_segment(&queue.vhost), encode_segment(&queue.name));
        let path = format!("restore/queues/{vhost}/{name}{suffix}?run={}", self.run_id);
        let response = request(cx, &Method::POST, &path, body, before_retry).map_err(|error| {
            let reason = format!("failed to restore {}: {}", describe(queue), error.reason);
            CommandError::new(error.exit, reason)
        })?;
        Ok(response.is_some())
    }

    fn touch_expiring(&self, cx: &CommandContext<'_>) -> Result<()> {
        let now = Instant::now();
        for entry in &self.expiring {
            if now - entry.touched_at.get() >= entry.interval {
                self.send_to_queue(cx, &entry.queue, "", &Page::default().encode(), &|| Ok(true))?;
                entry.touched_at.set(now);
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_expired_messages_may_be_missing() {
        let count = SentCount::from([(0, 1), (2, 1), (3, 1), (u64::MAX, 2)]);
        let sent = ByQueue::from([(("/".to_owned(), "q".to_owned()), count)]);
        for (count, expected) in [(Some(6), true), (Some(3), true), (Some(2), false), (None, false)]
        {
            let counts = sent.keys().cloned().zip(count).collect();
            assert_eq!(check_counts(&counts, &sent, Duration::from_secs(2)), expected, "{count:?}");
        }
    }
}
