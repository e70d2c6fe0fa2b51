//! Reading the messages of the fake node.

use admin_api::browse::{BrowseQuery, BrowsedMessage, MessageState, Page, truncated_len};
use model::cursor::{Cursor, SeqRange};
use model::discards::DiscardSeries;
use model::id::Seq;
use model::message::Message;
use model::unacknowledged::{HeldMessage, Holder, UnacknowledgedPage};

use super::FakeNode;

impl FakeNode {
    /// Appends a message to a queue in the virtual host `/`.
    pub(crate) fn enqueue(&self, queue: &str, message: Message) {
        let id = self.queue_id("/", queue).unwrap();
        self.inner.lock().queues.get_mut(&id).unwrap().push_back((message, false));
    }

    pub(crate) fn remember_discards(&self, series: DiscardSeries) {
        self.inner.lock().discards.push(series);
    }

    /// Sequence numbers are positions, starting at 1.
    pub(super) fn read_page(&self, query: BrowseQuery) -> Page {
        let Cursor::Range(range) = query.cursor else { return Page::default() };
        let inner = self.inner.lock();
        let messages = &inner.queues[&query.queue];
        let last = range.last.min(messages.len() as u64);
        let mut page = Page::default();
        for seq in range.first.max(1)..=last {
            let (message, delivered) = &messages[usize::try_from(seq - 1).unwrap()];
            let (body, key) = (message.body(), message.routing_key());
            let kept = &body[..truncated_len(body, query.max_body_bytes.unwrap_or(usize::MAX))];
            page.messages.push(BrowsedMessage {
                seq: Seq(seq),
                state: MessageState::Ready,
                delivered: *delivered,
                durable: true,
                delivery_count: 0,
                ttl: None,
                arrived_at: None,
                body_bytes: u32::try_from(body.len()).unwrap(),
                message: Message::from_parts(
                    message.exchange(),
                    key,
                    message.encoded_properties(),
                    kept,
                ),
            });
            if page.messages.len() == query.max_messages {
                page.next = Some(SeqRange { first: seq + 1, last });
                break;
            }
        }
        page
    }

    /// Each connection holds one message as a consumer and one from `basic.get`.
    pub(super) fn held_messages(&self) -> UnacknowledgedPage {
        let mut page = UnacknowledgedPage { now: 1500, ..UnacknowledgedPage::default() };
        let inner = self.inner.lock();
        for connection in &inner.connections {
            let (id, user) = (connection.id.0, connection.user.clone());
            let consumer =
                Holder::Consumer { connection: id, channel: 1, tag: "ctag".into(), user };
            for holder in [consumer, Holder::Get { connection: Some(id) }] {
                let seq = page.messages.len() as u64 + 1;
                page.messages.push(HeldMessage {
                    seq,
                    body_bytes: 3,
                    redelivered: false,
                    delivery_count: 0,
                    delivered_at: Some(1000),
                    holder,
                });
            }
        }
        page
    }
}
