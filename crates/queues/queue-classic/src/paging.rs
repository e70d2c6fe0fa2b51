//! Loads the [pages](queue_core::queue::paging) of a backlog from the journal.
//!
//! A request that needs a page waits for it. At the end of each batch, the queue starts one read for
//! the head of its backlog and for the first waiting request.

use std::collections::BTreeSet;
use std::error::Error;
use std::io;
use std::sync::Arc;

use journal::error::ReadError;
use journal::op::{Listing, RecordMeta};
use model::cursor::Cursor;
use model::id::{ConnectionId, Seq};
use queue_core::command::Command as CoreCommand;
use queue_core::meta::{MessageMeta, SizeClass};
use queue_core::queue::paging::Page;
use queue_shard::browse::BrowseRequest;
use queue_shard::command::{Batch, Command, MoveCommand, MoveStep};
use queue_shard::context::ShardContext;
use queue_shard::memory::PoolKind;
use queue_shard::read_retry::MAX_READ_ATTEMPTS;
use queue_shard::rpc::reply_to::ReplyTo;
use queue_shard::rpc::response::Reply;

use super::ClassicQueue;
use crate::conversion::Stage;
use crate::local_queues::ClassicEvent;
use crate::persistence::StoredMeta;

/// A read for the head takes no further page after this many sequence numbers.
const MAX_READ_SPAN: u64 = 1 << 16;
/// The memory for one listed record.
const LISTED_BYTES: u64 = 48;
/// Limit on the pages that one read loads for scans.
const MAX_SCANNED_PAGES: usize = 256;
/// The sequence numbers loaded for one scan. Each scan of a pair's initial sync waits for the disk,
/// so short ones could fall behind a publisher.
const SCAN_READ_AHEAD: u64 = 1024;
/// While this many dead letters wait to be forwarded, the head is loaded only for a consumer. A slow
/// target would otherwise draw a whole expired backlog into memory.
const MAX_DEAD_LETTERS: u64 = 1 << 16;

/// A request that waits for pages.
#[derive(Debug)]
pub(crate) enum Request {
    Get { connection: ConnectionId, no_ack: bool, max_bytes: u64, reply_to: ReplyTo },
    Browse(BrowseRequest),
    Move(MoveCommand, ReplyTo),
}

impl Request {
    pub(crate) fn is_move_by(&self, connection: ConnectionId) -> bool {
        matches!(self, Self::Move(command, _) if command.connection == connection)
    }

    pub(crate) fn connection(&self) -> Option<ConnectionId> {
        match self {
            Self::Get { connection, .. } => Some(*connection),
            Self::Move(command, _) => Some(command.connection),
            Self::Browse(_) => None,
        }
    }
}

/// The read of pages, and the requests that wait for it.
#[derive(Debug, Default)]
pub(crate) struct Paging {
    /// In order of arrival.
    waiting: Vec<Request>,
    /// A read is in progress or waiting to be retried.
    is_reading: bool,
    /// Consecutive failed reads, and those among them that met unreadable sectors.
    failures: u32,
    media_failures: u32,
    /// A [placeholder](ClassicQueue::placeholder) may stand in for a message of another page.
    has_placeholders: bool,
}

impl Paging {
    /// Repeats a request after the next read.
    pub(crate) fn defer(&mut self, request: Request) {
        self.waiting.push(request);
    }

    pub(crate) fn is_idle(&self) -> bool {
        !self.is_reading && self.waiting.is_empty()
    }

    /// Lets the end of the batch repeat a failed read.
    pub(crate) fn on_retry_due(&mut self) {
        self.is_reading = false;
    }

    /// Answers the selected requests as if the queue were empty.
    pub(crate) fn cancel(&mut self, is_selected: impl Fn(&Request) -> bool) {
        for request in self.waiting.extract_if(.., |request| is_selected(request)) {
            match request {
                Request::Get { reply_to, .. } => reply_to.send(Reply::Empty),
                Request::Move(_, reply_to) => reply_to.send(Reply::Moved(Vec::new())),
                Request::Browse(_) => {}
            }
        }
    }
}

/// Why a page is read. The head sorts first.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Purpose {
    Head,
    Request,
}

/// The result of reading pages.
#[derive(Debug)]
pub struct PagesRead {
    pages: Vec<(Page, Purpose)>,
    /// The records in the ranges of all pages.
    records: io::Result<Listing>,
}

impl ClassicQueue {
    /// The pages without which `cursor` would select no message.
    pub(super) fn pages_for_cursor(&self, cursor: Cursor) -> Vec<Page> {
        let queue = &self.state_machine;
        match cursor {
            Cursor::Position(position) => queue.page_at(position).into_iter().collect(),
            Cursor::Range(range) => {
                let pages = queue.pages_from(Seq(range.first));
                let pages: Vec<Page> = pages.filter(|page| page.first.0 <= range.last).collect();
                let is_needed =
                    !pages.is_empty() && queue.browse(Seq(range.first)).next().is_none();
                if is_needed { pages } else { Vec::new() }
            }
            Cursor::Due(_) | Cursor::Since(_) => Vec::new(),
        }
    }

    /// Whether a step of a move must be deferred.
    pub(super) fn must_defer_move(&self, command: &MoveCommand) -> bool {
        // A removal must not overtake the acquisition before it, which would then never end.
        let is_earlier = |request: &Request| request.is_move_by(command.connection);
        !self.pages_for_move(command).is_empty() || self.paging.waiting.iter().any(is_earlier)
    }

    fn pages_for_move(&self, command: &MoveCommand) -> BTreeSet<Page> {
        let seqs = command.seqs.iter().filter(|_| command.step != MoveStep::Remove);
        seqs.flat_map(|seq| self.pages_around(*seq)).collect()
    }

    fn pages_around(&self, seq: Seq) -> impl Iterator<Item = Page> {
        self.state_machine.pages_in(seq..=seq)
    }

    /// The pages that contain `from`, followed by those to read ahead. Empty if `from` is loaded.
    fn pages_for_scan(&self, from: Seq) -> impl Iterator<Item = Page> {
        let is_waiting = self.pages_around(from).next().is_some();
        let ahead = self.state_machine.pages_in(from..=Seq(from.0 + SCAN_READ_AHEAD));
        self.pages_around(from).chain(ahead.take_while(move |_| is_waiting))
    }

    /// Pages out what is not needed, and starts to load what is. `scans` are the starts of the
    /// scans that run at the end of this batch.
    pub(crate) fn update_pages(&mut self, cx: &mut ShardContext, scans: &[Seq]) {
        // A Raft group keeps the metadata of all messages in memory.
        let is_paged = matches!(self.stage, Stage::Serving);
        let resident = if is_paged { cx.resident_messages } else { usize::MAX };
        self.state_machine.set_resident_messages(resident);
        // A page that was loaded for a scan must stay until the scan has run.
        if is_paged && scans.iter().all(|from| self.pages_around(*from).next().is_some()) {
            self.bodies.on_synced(cx.durable_lsn);
            let is_stored = |seqs| self.bodies.is_journalled(&seqs);
            self.state_machine.page_out(self.bodies.durable_up_to(), is_stored);
        }
        self.load_pages(cx, scans);
    }

    /// Starts to load the pages that are needed, unless a read is in progress or waits for memory.
    pub(crate) fn load_pages(&mut self, cx: &mut ShardContext, scans: &[Seq]) {
        if self.paging.is_reading || cx.memory.is_waiting(PoolKind::Reads, self.spec.id) {
            return;
        }
        let waiting = &mut self.paging.waiting;
        waiting
            .retain(|it| !matches!(it, Request::Browse(request) if request.reply_tx.is_closed()));
        let is_get = |request: &Request| matches!(request, Request::Get { .. });
        let needs_head = self.state_machine.dead_letter_count() < MAX_DEAD_LETTERS
            || !matches!(self.stage, Stage::Serving)
            || self.state_machine.has_available_consumer()
            || waiting.iter().any(is_get);
        let mut span = 0;
        let head = self.state_machine.pages_for_head().take_while(|page| {
            let fits = needs_head && span < MAX_READ_SPAN;
            span += page.last.0 - page.first.0 + 1;
            fits
        });
        let mut pages: Vec<_> = head.map(|page| (page, Purpose::Head)).collect();
        let requested = match self.paging.waiting.iter().find(|request| !is_get(request)) {
            Some(Request::Browse(request)) => self.pages_for_cursor(request.cursor),
            Some(Request::Move(command, _)) => self.pages_for_move(command).into_iter().collect(),
            _ => Vec::new(),
        };
        let scanned =
            scans.iter().flat_map(|from| self.pages_for_scan(*from)).take(MAX_SCANNED_PAGES);
        pages.extend(requested.into_iter().chain(scanned).map(|page| (page, Purpose::Request)));
        if !pages.is_empty() || !self.paging.waiting.is_empty() {
            self.read_pages(cx, pages);
        }
    }

    fn read_pages(&mut self, cx: &mut ShardContext, mut pages: Vec<(Page, Purpose)>) {
        pages.sort_unstable();
        pages.dedup_by_key(|(page, _)| *page);
        // The pages of different priorities overlap.
        let mut ranges: Vec<(Seq, Seq)> = Vec::new();
        for (page, _) in &pages {
            match ranges.last_mut() {
                Some((_, last)) if page.first <= last.next() => *last = page.last.max(*last),
                _ => ranges.push((page.first, page.last)),
            }
        }
        let bytes = ranges.iter().map(|(first, last)| (last.0 - first.0 + 1) * LISTED_BYTES).sum();
        let Some(memory) = cx.reserve(PoolKind::Reads, self.spec.id, bytes) else { return };
        self.paging.is_reading = true;
        let (journal, inbox, queue) =
            (Arc::clone(&cx.journal), Arc::clone(&cx.inbox), self.spec.id);
        drop(runtime::task::spawn_blocking(move || {
            let list = |(first, last)| journal.list(queue.into(), &(first..=last));
            let listings: io::Result<Vec<Listing>> = ranges.into_iter().map(list).collect();
            let read = PagesRead { pages, records: listings.map(|listings| listings.concat()) };
            drop(journal);
            inbox.post(Batch::single(Command::internal(queue, ClassicEvent::PagesRead(read))));
            drop(memory);
        }));
    }

    /// Loads the pages, and continues everything that has waited for them.
    pub(crate) fn on_pages_read(&mut self, cx: &mut ShardContext, read: PagesRead) {
        let records = match read.records {
            Ok(records) => records,
            Err(error) => return self.retry_pages(cx, &error),
        };
        let mut read_error = None;
        for (page, purpose) in read.pages {
            let start = records.partition_point(|(seq, _)| *seq < page.first);
            let records = &records[start..records.partition_point(|(seq, _)| *seq <= page.last)];
            let mut errors = records.iter().filter_map(|(_, meta)| meta.as_ref().err());
            match errors.find(|error| matches!(error, ReadError::Io(_))) {
                Some(error) if self.paging.media_failures < MAX_READ_ATTEMPTS => {
                    read_error = Some(error);
                }
                _ => self.page_in(page, purpose, records),
            }
        }
        if let Some(error) = read_error {
            self.paging.media_failures += 1;
            self.retry_pages(cx, error);
        } else {
            self.paging.is_reading = false;
            (self.paging.failures, self.paging.media_failures) = (0, 0);
        }
        for request in std::mem::take(&mut self.paging.waiting) {
            match request {
                Request::Get { connection, no_ack, max_bytes, reply_to } => {
                    self.get(cx, connection, no_ack, max_bytes, reply_to);
                }
                Request::Browse(request) => self.browse(cx, request),
                Request::Move(command, reply_to) => self.apply_move(cx, command, reply_to),
            }
        }
        self.apply(cx, CoreCommand::Tick);
    }

    fn page_in(
        &mut self,
        page: Page,
        purpose: Purpose,
        records: &[(Seq, Result<RecordMeta, ReadError>)],
    ) {
        let mut messages = Vec::with_capacity(page.len.into());
        for (seq, stored) in records {
            let meta = match stored.as_ref().map(|stored| StoredMeta::decode(stored.as_slice())) {
                Ok(Some(stored)) => {
                    // Recovery knew only the arrival time of the first message.
                    self.state_machine.correct_arrival(*seq, stored.arrived_at);
                    self.member_of(page, *seq, &stored)
                }
                Ok(None) => None,
                Err(_) => self.placeholder(page, *seq),
            };
            messages.extend(meta.map(|meta| (*seq, meta)));
        }
        let is_damaged = records.iter().any(|(_, meta)| meta.is_err());
        self.paging.has_placeholders |= is_damaged;
        self.state_machine.page_in(page, &messages, purpose == Purpose::Head || is_damaged);
    }

    /// The metadata of a record in the range of `page`, if its message belongs to the page.
    fn member_of(&self, page: Page, seq: Seq, stored: &StoredMeta) -> Option<MessageMeta> {
        let meta = self.persistence.current_meta(seq, stored)?;
        let is_member = meta.priority == page.priority && meta.dead_letter_reason.is_none();
        let is_taken =
            self.paging.has_placeholders && self.state_machine.message_meta(seq).is_some();
        (is_member && !is_taken).then_some(meta)
    }

    /// Stands in for metadata that damage has destroyed, unless another page has taken the message.
    /// Its delivery then fetches the message from the other copy of a pair, or reports the loss.
    fn placeholder(&self, page: Page, seq: Seq) -> Option<MessageMeta> {
        self.state_machine.message_meta(seq).is_none().then(|| MessageMeta {
            bytes: u32::try_from(page.bytes / u64::from(page.len)).unwrap_or(u32::MAX),
            properties: SizeClass::default(),
            priority: page.priority,
            expires_at: None,
            delivery_count: 0,
            delivered: true,
            dead_letter_reason: None,
        })
    }

    fn retry_pages(&mut self, cx: &ShardContext, error: &dyn Error) {
        if self.paging.failures % MAX_READ_ATTEMPTS == 1 {
            tracing::error!(queue = %self.spec.name, vhost = %self.spec.vhost, %error,
                "failed to read the backlog, so deliveries wait; check the disk for errors");
        }
        self.paging.failures = self.paging.failures.wrapping_add(1);
        ClassicEvent::RetryPages.post_after_retry_delay(cx, self.spec.id);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::tests::{test_context, test_spec};

    #[tokio::test]
    async fn a_removal_waits_behind_the_acquisition_of_its_move() {
        let (mut cx, _inbox) = test_context();
        let command = |step| MoveCommand { connection: ConnectionId(1), step, seqs: vec![Seq(1)] };
        let mut queue = ClassicQueue::new(test_spec(""), cx.now);
        queue.paging.defer(Request::Move(command(MoveStep::Acquire), ReplyTo::None));
        queue.apply_move(&mut cx, command(MoveStep::Remove), ReplyTo::None);
        assert_eq!(queue.paging.waiting.len(), 2);
    }
}
