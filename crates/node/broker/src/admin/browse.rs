//! Reads pages of messages from the node that serves a queue, and restores them from a backup.

use std::borrow::Cow;
use std::sync::Arc;
use std::time::Duration;

use admin_api::browse::{
    BrowseError, BrowseQuery, BrowsedMessage, MessageState, Page, truncated_len,
};
use admin_api::request::{Browse, Browsed, NodesExt as _, Request};
use admin_api::view::message::PeekedMessage;
use bytes::Bytes;
use metadata::objects::queue::{Location, Queue};
use metadata::refusal::Refusal;
use model::cursor::{Cursor, SeqRange};
use model::id::{NodeId, QueueId};
use model::message::Message;
use model::time::{Millis, Timestamp};
use model::unacknowledged::{UnacknowledgedPage, UnacknowledgedQuery};
use queue_core::command::RestoredState;
use queue_core::effect::DeadLetterReason;
use queue_core::queue::browse::Stage;
use queue_shard::browse::{BrowseBatch, BrowseEntry, BrowseRequest};
use queue_shard::command::{Batch, Command, ConfirmTarget, Content, Enqueue, QueueOp};
use queue_shard::connection_handle::{FanoutConfirm, OnComplete};
use queue_shard::router::Router;
use queue_shard::rpc::command::{Admission, QueueCommand};
use queue_shard::rpc::response::Reply;
use queue_shard::spec::journal_owner;
use queue_shard::unacknowledged::UnacknowledgedRequest;
use queue_shard::{cc_bcc, dead_letter, delivery};
use runtime::memory::Reservation;
use tokio::sync::oneshot;
use tokio::time::timeout;

use crate::node::Node;

/// How long a queue may take to respond to one operation.
pub(super) const QUEUE_TIMEOUT: Duration = Duration::from_secs(10);
/// An estimate of the memory for a page and for the journal records that contain its messages.
const READ_BYTES: u64 = 4 * Page::TARGET_BYTES as u64;
/// Shorter than the timeout of a remote caller, so that abandoned reads do not accumulate.
const MEMORY_TIMEOUT: Duration = Duration::from_secs(15);
/// A read also fails if the message is settled or relocated meanwhile. A message counts as
/// unreadable only if the queue keeps listing it.
pub(super) const MAX_READ_ATTEMPTS: u32 = 3;

/// Reads a page from the node that leads or hosts the queue.
pub(super) async fn browse(node: &Node, query: BrowseQuery) -> Result<Page, BrowseError> {
    let may_wake = !matches!(query.cursor, Cursor::Position(_));
    let server = find_server(node, query.queue, may_wake).await.ok_or(BrowseError::NoLeader)?;
    if server == node.cluster.local.node {
        return browse_local(node, query).await.map(|(page, _)| page);
    }
    let browsed = node.call(server, Browse { query }).await;
    browsed.map_err(|_| BrowseError::Unreachable(node.router.state().node_name(server)))?.0
}

/// Serves [`admin_api::request::Unacknowledged`]. Returns `None` unless this node leads or hosts the queue.
pub(super) async fn unacknowledged_local(
    node: &Node,
    query: UnacknowledgedQuery,
) -> Option<UnacknowledgedPage> {
    let queue = node.router.state().queue_by_id(query.queue).cloned()?;
    let (reply_tx, reply_rx) = oneshot::channel();
    let request = UnacknowledgedRequest { query, reply_tx };
    call_local(node, &queue, QueueOp::Unacknowledged(Box::new(request)), reply_rx).await
}

pub(super) async fn find_server(node: &Node, queue: QueueId, may_wake: bool) -> Option<NodeId> {
    let state = node.router.state();
    let queue = state.queue_by_id(queue)?;
    match queue.location() {
        Location::Node(home) => Some(home),
        Location::Pair(journal) => Some(state.journal(journal)?.home()),
        Location::RaftGroup => {
            let leader = node.members.find_leader(queue.id).await;
            if leader.is_some() || !may_wake {
                return leader;
            }
            // A hibernating group elects a leader only for a pending command.
            probe(node, queue.id).await?;
            node.members.find_leader(queue.id).await
        }
    }
}

/// Sends a queue a command without effect, as a client would. A reply requires the majority of a
/// quorum queue or the lease of a journal pair, so this also serves as a read barrier.
pub(super) async fn probe(node: &Node, queue: QueueId) -> Option<()> {
    matches!(call(node, queue, QueueCommand::Count).await?, Reply::Counted(_)).then_some(())
}

/// Sends a queue a command. Returns `None` if no reply arrives within [`QUEUE_TIMEOUT`].
pub(super) async fn call(node: &Node, queue: QueueId, command: QueueCommand) -> Option<Reply> {
    timeout(QUEUE_TIMEOUT, node.shards.request(queue, command)).await.ok()?.ok()
}

/// Reserves memory for a page of `queue`, and at least `min_bytes`. One virtual host can take only its
/// share of the pool for reads. Returns `None` after [`MEMORY_TIMEOUT`].
pub(super) async fn reserve(node: &Node, queue: &Queue, min_bytes: u64) -> Option<Reservation> {
    let account = node.memory.account(&queue.vhost);
    timeout(MEMORY_TIMEOUT, account.reads.reserve(READ_BYTES.max(min_bytes))).await.ok()
}

/// A page, and the memory that was reserved for it.
pub(super) type LocalPage = Result<(Page, Reservation), BrowseError>;

/// Encodes the response to another node, which holds the page's memory until it has been written.
pub(super) fn reply(request: &impl Request<Response = Browsed>, page: LocalPage) -> Bytes {
    match page {
        Ok((page, mut memory)) => {
            let response = request.reply(Ok(Browsed(Ok(page))));
            memory.resize(response.len() as u64);
            Bytes::from_owner(runtime::memory::attach(response, memory))
        }
        Err(error) => request.reply(Ok(Browsed(Err(error)))),
    }
}

/// Like [`browse`], for a queue that this node leads or hosts.
pub(super) async fn browse_local(node: &Node, mut query: BrowseQuery) -> LocalPage {
    let not_serving = || BrowseError::NotServing(node.config.node.name.clone());
    let queue = node.router.state().queue_by_id(query.queue).cloned().ok_or_else(not_serving)?;
    if !matches!(query.cursor, Cursor::Position(_)) {
        probe(node, queue.id).await.ok_or_else(not_serving)?;
    }
    let memory = reserve(node, &queue, 0).await.ok_or_else(not_serving)?;
    let (mut messages, mut free_bytes) = (Vec::new(), Page::TARGET_BYTES);
    let (mut failed_seq, mut attempts) = (None, 0);
    loop {
        let batch = read_batch(node, &queue, query, free_bytes).await.ok_or_else(not_serving)?;
        if query.max_messages == 0 || batch.entries.is_empty() {
            let used = SeqRange { last: batch.last_seq.0, ..SeqRange::ALL };
            let next = (query.max_messages == 0).then_some(used);
            return Ok((Page { messages, next }, memory));
        }
        for entry in batch.entries {
            let seq = entry.seq.0;
            let Some(message) = to_browsed(entry, batch.now, query.max_body_bytes) else {
                attempts = if failed_seq.replace(seq) == Some(seq) { attempts + 1 } else { 1 };
                if attempts == MAX_READ_ATTEMPTS {
                    return Err(BrowseError::Unreadable {
                        node: node.config.node.name.clone(),
                        seq,
                    });
                }
                break;
            };
            // Truncated bodies are read in full, so they count in full.
            free_bytes = free_bytes.saturating_sub(message.untruncated_len());
            messages.push(message);
            let Cursor::Range(range) = &mut query.cursor else {
                return Ok((Page { messages, next: None }, memory));
            };
            *range = SeqRange { first: seq + 1, last: range.last.min(batch.last_seq.0) };
            query.max_messages = query.max_messages.saturating_sub(1);
            if free_bytes == 0 || query.max_messages == 0 {
                return Ok((Page { messages, next: Some(*range) }, memory));
            }
        }
    }
}

pub(super) async fn read_batch(
    node: &Node,
    queue: &Queue,
    BrowseQuery { cursor, max_messages, .. }: BrowseQuery,
    max_bytes: usize,
) -> Option<BrowseBatch> {
    let (reply_tx, reply_rx) = oneshot::channel();
    let request =
        BrowseRequest { cursor, topics: None, max_messages, max_bytes: max_bytes as u64, reply_tx };
    call_local(node, queue, QueueOp::Browse(Box::new(request)), reply_rx).await
}

/// Sends `op` to the local shard that stores the queue, and waits for the reply.
pub(super) async fn call_local<T>(
    node: &Node,
    queue: &Queue,
    op: QueueOp,
    reply_rx: oneshot::Receiver<T>,
) -> Option<T> {
    post_local(node, queue, Command::Queue(queue.id, op))?;
    timeout(QUEUE_TIMEOUT, reply_rx).await.ok()?.ok()
}

/// Returns `None` if the queue is in a journal pair that another node runs.
pub(super) fn post_local(node: &Node, queue: &Queue, command: Command) -> Option<()> {
    // The published state may be older than the state by which the probe was routed.
    match node.metadata_store.with_locked_state(|state| journal_owner(state, queue)) {
        None => node.shards.post(queue.id, Batch::single(command)),
        Some(owner) if owner.active_node == Some(node.cluster.local) => {
            node.subsystems.pairs.post(owner.journal, || command);
        }
        Some(_) => return None,
    }
    Some(())
}

/// Copies the message, so that the page does not keep whole journal records in memory.
pub(super) fn to_browsed(
    BrowseEntry { seq, meta, stage, is_durable, arrived_at, error, message }: BrowseEntry,
    now: Timestamp,
    max_body_bytes: Option<usize>,
) -> Option<BrowsedMessage> {
    let mut message = delivery::with_error(message?, error.as_deref());
    let mut body_bytes = meta.bytes;
    // Backups and moves read whole bodies, which must stay as they are.
    if max_body_bytes.is_some()
        && let Cow::Owned(plain) = message::amqp10::unwrap_body(&message)
    {
        body_bytes = plain.body().len().try_into().unwrap_or(body_bytes);
        message = plain;
    }
    Some(BrowsedMessage {
        seq,
        state: match (meta.dead_letter_reason, stage) {
            (Some(reason), _) => dead_letter_state(reason),
            (None, Stage::Unsettled) => MessageState::Unacknowledged,
            (None, Stage::Delayed) => MessageState::Delayed,
            (None, _) => MessageState::Ready,
        },
        delivered: meta.delivered,
        durable: is_durable,
        delivery_count: meta.delivery_count,
        ttl: meta.expires_at.map(|expires_at| Millis(expires_at.0.saturating_sub(now.0))),
        // Backups read whole bodies, and have no use for the time.
        arrived_at: max_body_bytes.and(arrived_at).map(|at| runtime::clock::to_wall_time(at.0)),
        body_bytes,
        message: match max_body_bytes {
            None => message.detach(),
            Some(max_bytes) => {
                let body = &message.body()[..truncated_len(message.body(), max_bytes)];
                let (exchange, routing_key) = (message.exchange(), message.routing_key());
                Message::from_parts(exchange, routing_key, message.encoded_properties(), body)
            }
        },
    })
}

fn dead_letter_state(reason: DeadLetterReason) -> MessageState {
    match reason {
        DeadLetterReason::Rejected => MessageState::Rejected,
        DeadLetterReason::Expired => MessageState::Expired,
        DeadLetterReason::MaxLen => MessageState::MaxLen,
        DeadLetterReason::DeliveryLimit => MessageState::DeliveryLimit,
    }
}

/// See [`admin_api::AdminApi::restore_messages`].
pub(super) async fn restore(
    node: &Node,
    queue: QueueId,
    messages: Vec<BrowsedMessage>,
) -> Result<(), Refusal> {
    node.shards.post(queue, Batch::single(Command::cast(queue, QueueCommand::Touch)));
    if messages.is_empty() {
        return Ok(());
    }
    // A backup must restore even if it exceeds the storage limit of its virtual host.
    let state = node.router.state();
    if let Some(cause) = state.queue_by_id(queue).and_then(|it| node.cluster.alarm_hold(&state, it))
    {
        return Err(Refusal::unavailable(format!("a memory or disk alarm is in effect: {cause}")));
    }
    probe(node, queue).await.ok_or_else(|| Refusal::unavailable("the queue is unavailable"))?;
    let count = u32::try_from(messages.len()).map_err(|_| Refusal::invalid("too many messages"))?;
    let (confirm_tx, confirm_rx) = oneshot::channel();
    let confirm = FanoutConfirm::new(count, false, OnComplete::Wake(confirm_tx));
    let to_command = move |entry: BrowsedMessage| {
        let BrowsedMessage { state, delivered, delivery_count, ttl, message, .. } = entry;
        let dead_letter_reason =
            DeadLetterReason::ALL.into_iter().find(|reason| dead_letter_state(*reason) == state);
        Command::Publish(Enqueue {
            queue,
            persistent: true,
            priority: Router::delivery_options(&message).priority,
            ttl,
            restored: Some(RestoredState { delivered, delivery_count, dead_letter_reason }),
            admission: Admission::Normal,
            content: Content::Owned(message.detach()),
            confirm_target: ConfirmTarget::Fanout(Arc::clone(&confirm)),
        })
    };
    let commands = messages.into_iter().map(to_command).collect();
    node.shards.post(queue, Batch { connection: None, bytes: 0, commands });
    match confirm_rx.await {
        Ok(None) => Ok(()),
        _ => Err(Refusal::precondition("the queue did not confirm all messages")),
    }
}

/// See [`admin_api::AdminApi::peek`].
pub(super) async fn peek(
    node: &Node,
    queue: QueueId,
    position: u64,
    max_bytes: usize,
) -> Result<Option<PeekedMessage>, BrowseError> {
    let cursor = Cursor::Position(position);
    let query = BrowseQuery { queue, cursor, max_messages: 1, max_body_bytes: Some(max_bytes) };
    Ok(browse(node, query).await?.messages.pop().map(|entry| {
        // Unlike a delivery, a peek includes `x-delivery-count` even when it is 0.
        let count = entry.delivery_count.into();
        let message = cc_bcc::strip_bcc(entry.message);
        PeekedMessage {
            message: dead_letter::with_header(&message, "x-delivery-count", count),
            payload_bytes: entry.body_bytes.into(),
            redelivered: entry.delivered,
        }
    }))
}
