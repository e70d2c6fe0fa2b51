//! Verifies a backup file and restores it.

use std::cell::Cell;
use std::collections::{BTreeMap, BTreeSet};
use std::fs::File;
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant};

use admin_api::browse::{Page, RESTORE_PARAMETER};
use metadata::command::Command;
use metadata::objects::parameter::GlobalParameter;
use metadata::objects::queue::Queue;
use metadata::state::State;
use metadata::store::dump;
use model::settings::Overflow;
use serde_json::Value;
use ureq::http::Method;

use super::dead_letter::find_targets;
use super::file::{Kind, Position, Reader};
use super::plan::{self, Plan};
use super::{Progress, Totals, decode_page, describe, fetch_definitions, offsets, request};
use crate::client::{Response, elements, encode_segment, error_for_status};
use crate::exit::{CommandError, Result};
use crate::output::to_text;
use crate::run::CommandContext;

/// Each command takes a disk sync, and a request must finish within `--timeout`.
const COMMANDS_PER_REQUEST: usize = 64;

/// A verified backup file.
struct Backup {
    reader: Reader<File>,
    definitions: State,
    /// The queues and the positions of their first pages, in file order.
    queues: Vec<(Arc<Queue>, Position)>,
    /// The IDs of the queues that have messages or may receive pending dead letters.
    non_empty: BTreeSet<u64>,
    /// The request bodies that restore the tracked offsets of each stream, by queue ID.
    offsets: BTreeMap<u64, Vec<String>>,
    /// The number of queues that may drop messages when they are restored.
    lossy_queues: usize,
    checksum: u32,
}

pub(super) fn run(
    cx: &mut CommandContext<'_>,
    path: &Path,
    verify_only: bool,
    restart: bool,
    accept_message_loss: bool,
) -> Result<()> {
    let (mut backup, verified) = verify(cx, path)
        .map_err(|error| CommandError::data(format!("{}: {}", path.display(), error.reason)))?;
    if verify_only {
        return verified.print_summary(cx, backup.checksum);
    }
    let (_, target) = fetch_definitions(cx)?;
    let run_id = check_target(cx, &target, backup.checksum, restart)?;
    if backup.lossy_queues > 0 && !accept_message_loss {
        return Err(CommandError::data(
            "a restore would drop messages from the queues named above; nothing was \
             changed. Use --accept-message-loss, or fix their settings and take a new backup",
        ));
    }
    let plan = Plan::new(&backup.definitions, &target, cx.client.user()?)?;
    for warning in &plan.warnings {
        eprintln!("Warning: {warning}");
    }
    let expiring = backup.queues.iter().filter_map(|(queue, _)| {
        let expires = backup.definitions.effective_queue(queue).expires?;
        let interval = Duration::from_millis(expires.0 / 4);
        Some(ExpiringQueue {
            queue: Arc::clone(queue),
            interval,
            touched_at: Cell::new(Instant::now()),
        })
    });
    let mut restore = Restore { run_id, expiring: expiring.collect(), accept_message_loss };
    let restored = restore.execute(cx, &mut backup, &plan).map_err(|error| {
        let advice = "The restore is unfinished. Fix the cause, then repeat it with --restart";
        CommandError::new(error.exit, format!("{}. {advice}", error.reason))
    })?;
    restored.print_summary(cx, backup.checksum)
}

/// Reads and decodes the whole file.
fn verify(cx: &mut CommandContext<'_>, path: &Path) -> Result<(Backup, Progress)> {
    let mut reader = Reader::new(File::open(path)?)?;
    let (Kind::Definitions, snapshot) = reader.read()? else {
        return Err(reader.damage_error().into());
    };
    let definitions = dump::read(&snapshot).map_err(|error| CommandError::data(error.reason))?;
    let durable = definitions.all_queues().filter(|queue| queue.durable);
    let mut unseen: BTreeMap<Vec<u8>, Arc<Queue>> =
        durable.map(|queue| (queue.id.0.to_le_bytes().to_vec(), Arc::clone(queue))).collect();
    let (mut queues, mut progress) = (Vec::new(), Progress::new("Verifying", unseen.len()));
    let mut incoming: BTreeMap<u64, Totals> = BTreeMap::new();
    let mut non_empty = BTreeSet::new();
    let mut offsets = BTreeMap::new();
    let mut lossy_queues = 0;
    let (mut kind, mut payload) = reader.read()?;
    while kind == Kind::Queue
        && let Some(queue) = unseen.remove(&payload)
    {
        progress.begin_queue();
        let (position, mut dead) = (reader.position, Totals::default());
        let mut next_offset = 0;
        let ready = incoming.entry(queue.id.0).or_default();
        (kind, payload) = reader.read()?;
        while kind == Kind::Page {
            let page = decode_page(payload)?;
            ready.add(page.messages.iter().filter(|entry| !entry.state.is_dead_letter()));
            dead.add(page.messages.iter().filter(|entry| entry.state.is_dead_letter()));
            non_empty.insert(queue.id.0);
            if let Some(last) = page.messages.last() {
                next_offset = last.seq.0.saturating_add(1);
            }
            progress.add(cx, &queue, &page)?;
            (kind, payload) = reader.read()?;
        }
        if kind == Kind::Offsets {
            offsets.insert(queue.id.0, offsets::to_requests(&payload, next_offset)?);
            (kind, payload) = reader.read()?;
        }
        if dead.messages > 0 {
            if definitions.effective_queue(&queue).dead_letter_exchange.is_none() {
                eprintln!("Warning: {} has no exchange for its dead letters", describe(&queue));
                lossy_queues += 1;
            }
            for target in find_targets(&definitions, &queue) {
                let totals = incoming.entry(target.id.0).or_default();
                totals.messages += dead.messages;
                totals.bytes += dead.bytes;
                non_empty.insert(target.id.0);
            }
        }
        queues.push((queue, position));
    }
    if kind != Kind::End || !unseen.is_empty() {
        return Err(reader.damage_error().into());
    }
    for (queue, _) in &queues {
        lossy_queues += usize::from(warn_if_over_limit(&definitions, queue, incoming[&queue.id.0]));
    }
    let checksum = reader.position.checksum;
    Ok((
        Backup { reader, definitions, queues, non_empty, offsets, lossy_queues, checksum },
        progress,
    ))
}

/// Returns `true` if the queue would drop some of `ready`.
fn warn_if_over_limit(definitions: &State, queue: &Queue, ready: Totals) -> bool {
    // A stream may exceed its limit by a segment, and applies the same retention as in the source.
    if !queue.kind.capabilities().destructive_reads {
        return false;
    }
    let settings = definitions.effective_queue(queue);
    let drops_head = match settings.overflow {
        Overflow::DropHead => true,
        Overflow::RejectPublish => false,
        Overflow::RejectPublishDlx => queue.kind.capabilities().raft_group,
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

/// The number of messages sent to each queue, without dead letters, by virtual host and name.
type SentCounts = BTreeMap<(String, String), u64>;

/// Returns a warning unless a row of the queue listing shows at least the messages sent.
fn check_count(row: &Value, sent: &SentCounts) -> Option<String> {
    let (vhost, name) = (row["vhost"].as_str()?, row["name"].as_str()?);
    let sent = *sent.get(&(vhost.to_owned(), name.to_owned()))?;
    match row["messages"].as_u64() {
        Some(count) if count >= sent => None,
        Some(count) => Some(format!(
            "queue '{name}' in vhost '{vhost}' has {count} of its {sent} messages; the others were \
             removed by a length limit, a TTL or a consumer"
        )),
        None => Some(format!("failed to count the messages of queue '{name}' in vhost '{vhost}'")),
    }
}

/// Checks that the restore may begin. Returns the ID of the run to replace, or an empty string.
fn check_target(
    cx: &CommandContext<'_>,
    target: &State,
    checksum: u32,
    restart: bool,
) -> Result<String> {
    let nodes = cx.client.get("nodes")?;
    if let Some(node) = elements(&nodes).iter().find(|node| node["running"] == false) {
        let name = to_text(&node["name"]);
        return Err(CommandError::unavailable(format!("node {name} is down; start it first")));
    }
    let run_id = target.global_parameter(RESTORE_PARAMETER).map(|marker| to_text(&marker.value));
    match (run_id, plan::find_existing_object(target)) {
        (None, None) => Ok(String::new()),
        (None, Some(object)) => Err(CommandError::data(format!(
            "the target is not empty: it has {object}. Restore into a new node or cluster"
        ))),
        (Some(run_id), _) if !run_id.starts_with(&format!("{checksum:08x}-")) => {
            Err(CommandError::data(
                "the target has an unfinished restore of another backup. Restore into a new node \
                 or cluster",
            ))
        }
        (Some(run_id), _) if restart => Ok(run_id),
        (Some(_), _) => Err(CommandError::data(
            "a restore of this backup is running or was interrupted. Use --restart to delete its \
             queues, with any messages published to them since, and start again",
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
struct Restore {
    /// The value of [`RESTORE_PARAMETER`], which the node compares for every request.
    run_id: String,
    expiring: Vec<ExpiringQueue>,
    accept_message_loss: bool,
}

impl Restore {
    fn execute(
        &mut self,
        cx: &mut CommandContext<'_>,
        backup: &mut Backup,
        plan: &Plan,
    ) -> Result<Progress> {
        cx.print_info("Restoring definitions ...")?;
        let run_id = format!("{:08x}-{:016x}", backup.checksum, rand::random::<u64>());
        let marker =
            GlobalParameter { name: RESTORE_PARAMETER.into(), value: run_id.clone().into() };
        self.send_commands(cx, &[Command::PutGlobalParameter(marker)])?;
        self.run_id = run_id;
        self.apply(cx, &plan.objects)?;

        let mut progress = Progress::new("Restoring", backup.queues.len());
        let mut sent = SentCounts::new();
        // Dead-letter targets are last in the file. Their backlog must precede new dead letters.
        for (queue, position) in backup.queues.iter().rev() {
            progress.begin_queue();
            backup.reader.position = *position;
            while let (Kind::Page, payload) = backup.reader.read()? {
                self.touch_expiring(cx)?;
                if !self.send_to_queue(cx, queue, "", &payload, &|| self.touch_expiring(cx))? {
                    break;
                }
                let page = decode_page(payload)?;
                // Messages leave a delay queue as they become due, so its count proves nothing.
                if queue.delayed_exchange.is_none() {
                    let ready = page.messages.iter().filter(|entry| !entry.state.is_dead_letter());
                    *sent.entry((queue.vhost.to_string(), queue.name.to_string())).or_default() +=
                        ready.count() as u64;
                }
                progress.add(cx, queue, &page)?;
            }
            for body in backup.offsets.get(&queue.id.0).into_iter().flatten() {
                self.touch_expiring(cx)?;
                self.send_to_queue(cx, queue, "/offsets", body.as_bytes(), &|| {
                    self.touch_expiring(cx)
                })?;
            }
        }
        self.check_queues(cx, backup)?;
        // Expiry and consumers also remove messages, so a shortfall is not an error.
        match cx.client.get("queues?columns=vhost,name,messages") {
            Ok(queues) => {
                for warning in elements(&queues).iter().filter_map(|row| check_count(row, &sent)) {
                    eprintln!("Warning: {warning}");
                }
            }
            Err(error) => eprintln!("Warning: failed to count the messages: {}", error.reason),
        }
        cx.print_info("Restoring users and permissions ...")?;
        self.apply(cx, &plan.access)?;
        // A queue can also expire while the users are restored.
        for queue in self.check_queues(cx, backup)? {
            eprintln!("Warning: {queue} has expired, along with any messages");
        }
        self.send_commands(cx, &plan.finish)?;
        Ok(progress)
    }

    /// Fails if a queue is missing, except for the tolerated expired queues, which are returned.
    fn check_queues(&self, cx: &CommandContext<'_>, backup: &Backup) -> Result<Vec<String>> {
        let mut expired = Vec::new();
        let (_, target) = fetch_definitions(cx)?;
        for (queue, _) in &backup.queues {
            if target.queue(&queue.vhost, &queue.name).is_some() {
                continue;
            }
            if backup.definitions.effective_queue(queue).expires.is_none() {
                return Err(CommandError::data(format!("{} was deleted", describe(queue))));
            }
            if backup.non_empty.contains(&queue.id.0) && !self.accept_message_loss {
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
        before_retry: &dyn Fn() -> Result<()>,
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
                self.send_to_queue(cx, &entry.queue, "", &Page::default().encode(), &|| Ok(()))?;
                entry.touched_at.set(now);
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn missing_messages_are_reported() {
        let sent = SentCounts::from([(("/".to_owned(), "q".to_owned()), 5)]);
        let check = |count: Option<u64>| {
            check_count(&json!({"vhost": "/", "name": "q", "messages": count}), &sent)
        };
        assert_eq!((check(Some(5)), check(Some(6))), (None, None));
        assert!(check(Some(3)).is_some_and(|text| text.contains("has 3 of its 5 messages")));
        assert!(check(None).is_some());
    }
}
