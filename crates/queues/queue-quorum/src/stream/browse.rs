//! Serves browse requests from chunks. The ID of a browsed message is its offset.

use model::cursor::Cursor;
use model::id::Seq;
use model::message::Message;
use model::time::Timestamp;
use queue_core::meta::{MessageMeta, SizeClass};
use queue_core::queue::browse::Stage;
use queue_shard::browse::{BrowseBatch, BrowseEntry, BrowseRequest};
use stream_core::log::StreamLog;

use crate::stream::chunks::Chunks;

/// Replies to `request`, or returns it with the offset of the chunk that it needs. `log` is `None`
/// for a stream that is still unused.
pub(crate) fn serve(
    now: Timestamp,
    mut request: BrowseRequest,
    log: Option<&StreamLog>,
    chunks: &Chunks,
) -> Option<(u64, BrowseRequest)> {
    let (first_offset, end) = log.map_or((0, 0), |log| (log.first_offset(), log.next_offset()));
    let (mut offset, last) = match request.cursor {
        Cursor::Range(range) => (range.first.max(first_offset), range.last),
        Cursor::Position(position) => (first_offset.saturating_add(position), u64::MAX),
        Cursor::Since(time) => {
            let time = Timestamp(runtime::clock::from_wall_time(time));
            (log.map_or(end, |log| log.first_since(time)), u64::MAX)
        }
        Cursor::Due(_) => (end, end),
    };
    let mut entries = Vec::new();
    while entries.is_empty() && offset < end && offset <= last && !request.reply_tx.is_closed() {
        let Some(chunk) = chunks.find(offset) else {
            // The chunks that have been skipped are not kept.
            request.cursor = Cursor::Range(model::cursor::SeqRange { first: offset, last });
            return Some((offset, request));
        };
        let messages = chunk.select_from(offset, |_| true).take(request.max_messages.max(1));
        entries.extend(messages.take_while(|(offset, _)| *offset <= last).map(to_entry));
        offset = chunk.next;
    }
    for entry in &mut entries {
        entry.arrived_at = log.and_then(|log| log.arrived_at(entry.seq.0));
    }
    request.reply(BrowseBatch { entries, last_seq: Seq(end.saturating_sub(1)), now }, []);
    None
}

fn to_entry((offset, message): (u64, &Message)) -> BrowseEntry {
    let meta = MessageMeta {
        bytes: u32::try_from(message.body().len()).unwrap_or(u32::MAX),
        properties: SizeClass::default(),
        priority: 0,
        expires_at: None,
        delivery_count: 0,
        delivered: false,
        dead_letter_reason: None,
    };
    BrowseEntry {
        error: None,
        seq: Seq(offset),
        meta,
        stage: Stage::Ready,
        is_durable: true,
        arrived_at: None,
        message: Some(message.clone()),
    }
}
