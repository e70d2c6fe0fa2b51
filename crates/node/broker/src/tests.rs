//! In-process tests of a whole node without sockets, covering the interaction of gateways, shards
//! and the metadata store.

mod capacities;
mod fixture;
mod hanging_disk;
mod in_process;
mod replicated_metadata;
mod retained;
mod revocation;
mod scheduling;
mod shortage;
mod shovels;
mod statistics;
mod storage_limit;
mod wills;

use std::sync::Arc;
use std::time::Duration;

use amq_protocol_types::AMQPValue;
use client_api::request::{Event, Outcome, Publish, QueueDeclare, Reply, Request};
use client_api::session::ClientSession as _;
use cluster::METADATA_GROUP;
use fixture::{Fixture, queue, until, with_argument};
use gateway::deletion::delete_command;
use model::id::ConnectionId;
use queue_core::command::Detach;
use queue_shard::command::{Batch, Command, DeleteConditions, DeleteResult, IfEmpty};
use queue_shard::rpc::command::QueueCommand;
use queue_shard::rpc::reply_to::ReplyTo;
use queue_shard::rpc::response::Reply as QueueReply;

#[tokio::test]
async fn connection_panic_releases_messages_and_queues() {
    let fixture = Fixture::start().await;
    let mut other = fixture.client().await;
    let mut crashing = fixture.client().await;
    crashing.declare(queue("q")).await;
    crashing.declare(QueueDeclare { exclusive: true, ..queue("own") }).await;
    crashing.declare(QueueDeclare { auto_delete: true, ..queue("left") }).await;
    for body in [b"1", b"2", b"3", b"4"] {
        other.publish("q", true, body);
    }
    // Hold three messages: through a cancelled consumer, an active consumer and a get.
    let cancelled = crashing.consume("q", false, 1).await;
    let queue_id = fixture.queue_id("q").expect("the queue exists");
    crashing.call(Request::Cancel { channel: 1, consumer: cancelled, queue: queue_id }).await;
    crashing.consume("q", false, 1).await;
    assert!(crashing.get("q").await.is_some());
    crashing.consume("left", false, 1).await;
    let view = fixture.view("q").await;
    assert_eq!((view.ready, view.unsettled, view.consumers.len()), (1, 3, 1));
    let kept = other.get("q").await.expect("the fourth message");

    crashing.panic().await;

    let view = fixture.view("q").await;
    assert_eq!((view.ready, view.unsettled, view.consumers.len()), (3, 1, 0));
    // The commands of a node are applied in order.
    other.declare(queue("later")).await;
    assert_eq!(fixture.queue_id("own"), None);
    // The reaper deletes the auto-delete queue asynchronously, so it is not checked here.
    other.settle(&kept, Outcome::Accept);
    for body in [b"1", b"2", b"3"] {
        let delivery = other.get("q").await.expect("the message was requeued");
        assert_eq!((delivery.message.body(), delivery.redelivered), (&body[..], true));
    }
    assert_eq!(fixture.running.node.gateway.connections.count(), 1);
}

#[tokio::test]
async fn aborted_connection_writes_nothing_to_queues_that_it_did_not_use() {
    let fixture = Fixture::start().await;
    let (mut owner, mut declare) = (fixture.client().await, queue("q"));
    let kind = AMQPValue::LongString("quorum".into());
    declare.arguments.insert("x-queue-type".into(), kind);
    owner.declare(declare).await;
    let group = fixture.queue_id("q").unwrap().into();
    let last_index = || fixture.running.node.cluster.host.status(group).unwrap().last.unwrap();
    // On a busy machine, the queue sometimes appends an unrelated entry.
    let mut fewest_entries = u64::MAX;
    for _ in 0..5 {
        let before = last_index();
        fixture.client().await.panic().await;
        fixture.view("q").await;
        assert!(owner.get("q").await.is_none());
        fewest_entries = fewest_entries.min(last_index() - before);
    }
    assert_eq!(fewest_entries, 0, "the get waits for earlier commands, and is not logged");
}

#[tokio::test]
async fn quorum_consumer_without_prefetch_count_gets_a_limit() {
    let fixture = Fixture::start().await;
    let mut client = fixture.client().await;
    for (kind, expected) in [("quorum", [2000, 3000, 0]), ("classic", [0, 3000, 0])] {
        let mut declare = queue(kind);
        declare.arguments.insert("x-queue-type".into(), AMQPValue::LongString(kind.into()));
        client.declare(declare).await;
        for (no_ack, prefetch) in [(false, 0), (false, 3000), (true, 0)] {
            client.consume(kind, no_ack, prefetch).await;
        }
        let consumers = fixture.view(kind).await.consumers;
        assert_eq!(consumers.iter().map(|it| it.prefetch).collect::<Vec<_>>(), expected, "{kind}");
    }
}

#[tokio::test]
async fn cancelled_get_requeues_message() {
    let fixture = Fixture::start().await;
    let mut client = fixture.client().await;
    client.declare(queue("q")).await;
    client.publish("q", true, b"x");
    let cx = Arc::clone(&fixture.running.node.gateway);
    let guest = auth::Principal::internal(cx.router.state().user("guest").expect("guest exists"));
    let mut gateway = gateway::Gateway::for_admin(cx, &guest, "/").await.expect("guest has access");
    {
        let get =
            Request::Get { channel: 1, queue: "q".into(), no_ack: false, max_bytes: u64::MAX };
        let mut call = std::pin::pin!(client_api::session::ClientSession::call(&mut gateway, get));
        let is_pending = std::future::poll_fn(|context| {
            std::task::Poll::Ready(call.as_mut().poll(context).is_pending())
        });
        assert!(is_pending.await);
        // The shard replies to the get before it serves this statistics request.
        assert_eq!(fixture.view("q").await.unsettled, 1);
    }
    drop(gateway);
    let view = fixture.view("q").await;
    assert_eq!((view.ready, view.unsettled), (1, 0));
}

#[tokio::test]
async fn stopped_queue_removes_itself_from_the_metadata() {
    let fixture = Fixture::start().await;
    fixture.client().await.declare(queue("q")).await;
    let id = fixture.queue_id("q").expect("the queue exists");
    let delete = QueueCommand::Delete(DeleteConditions::default());
    fixture.running.node.shards.request(id, delete).await.expect("the shard is running");
    assert!(until(async || fixture.queue_id("q").is_none()).await);
}

#[tokio::test]
async fn declare_during_delete_creates_new_queue() {
    let fixture = Fixture::start().await;
    let mut client = fixture.client().await;
    client.declare(queue("q")).await;
    let state = fixture.running.node.router.state();
    let old = state.queue("/", "q").expect("the queue exists");
    // First step of a concurrent deletion: the shard drops the queue.
    let delete = QueueCommand::Delete(DeleteConditions {
        unused: true,
        empty: IfEmpty::Yes,
        expired: false,
    });
    let deleted = fixture.running.node.shards.request(old.id, delete);
    assert!(matches!(deleted.await, Ok(QueueReply::Deleted(DeleteResult::Deleted(0)))));

    client.declare(queue("q")).await;
    client.publish("q", true, b"x");
    // Second step: the metadata command, which must not affect the new queue.
    let late = fixture.running.node.metadata_store.submit(delete_command(old, None)).await;
    assert!(!late.expect("the command is accepted").deleted);
    assert_ne!(fixture.queue_id("q"), Some(old.id));
    assert_eq!(client.get("q").await.expect("the message is kept").message.body(), b"x");
}

#[tokio::test]
async fn publish_is_confirmed_if_its_queue_is_deleted_after_the_checks() {
    let fixture = Fixture::start().await;
    let mut client = fixture.client().await;
    client.declare(queue("q")).await;
    let message = model::message::Message::from_parts("", "q", &[0, 0], b"x");
    let publish =
        Publish { channel: 1, confirm: Some(1), mandatory: false, message, options: None };
    assert!(client.gateway.can_publish_at_once(&publish));
    let node = &fixture.running.node;
    let delete = delete_command(node.router.state().queue("/", "q").unwrap(), None);
    assert!(node.metadata_store.submit(delete).await.unwrap().deleted);

    client.gateway.publish(publish).unwrap();
    client.gateway.end_of_batch();
    let events = client.mailbox().recv().await;
    assert!(matches!(events.iter().find_map(Event::confirm), Some((1, None))), "{events:?}");
}

#[tokio::test]
async fn queue_being_deleted_is_not_found() {
    let fixture = Fixture::start().await;
    let mut client = fixture.client().await;
    client.declare(queue("q")).await;
    let id = fixture.queue_id("q").expect("the queue exists");
    let delete = QueueCommand::Delete(DeleteConditions {
        unused: false,
        empty: IfEmpty::No,
        expired: false,
    });
    let deleted = fixture.running.node.shards.request(id, delete);
    deleted.await.expect("the shard replies");
    for request in [
        Request::QueueDeclare(QueueDeclare { passive: true, ..queue("q") }),
        Request::QueuePurge { channel: 1, queue: "q".into() },
        Request::Get { channel: 1, queue: "q".into(), no_ack: true, max_bytes: u64::MAX },
    ] {
        match client.gateway.call(request).await {
            Reply::Refused(error) => {
                assert_eq!((error.code, error.text.as_str()), (404, "no queue 'q' in vhost '/'"));
            }
            other => panic!("{other:?}"),
        }
    }
}

#[tokio::test]
async fn requeued_spilled_transient_message_is_dropped_on_restart() {
    let fixture = Fixture::start_without_memory().await;
    let mut client = fixture.client().await;
    client.declare(with_argument(queue("q"), "x-delivery-limit", 9)).await;
    client.publish("q", true, b"persistent");
    for _ in 0..3 {
        client.publish("q", false, b"transient");
    }
    let mut deliveries = Vec::new();
    while let Some(delivery) = client.get("q").await {
        deliveries.push(delivery);
    }
    assert_eq!(deliveries.len(), 4);
    assert_eq!(fixture.view("q").await.counters.disk_writes, 4, "three were spilled");
    for delivery in &deliveries {
        client.settle(delivery, Outcome::Retry);
    }
    assert_eq!(fixture.view("q").await.ready, 4);
    client_api::session::ClientSession::on_disconnected(&mut client.gateway).await;
    drop(client);
    let fixture = fixture.restart().await;
    assert_eq!(fixture.view("q").await.ready, 1);
    let delivery = fixture.client().await.get("q").await.expect("the persistent message");
    assert_eq!(delivery.message.body(), b"persistent");
}

#[tokio::test]
async fn unsettled_bodies_read_from_disk_respect_cache_limit() {
    const CACHE_BYTES: u64 = 64 * 1024;
    let fixture = Fixture::start_with(|config| config.memory.message_cache = CACHE_BYTES).await;
    let mut client = fixture.client().await;
    client.declare(queue("q")).await;
    let body = [0; 1024];
    for _ in 0..1000 {
        client.publish("q", true, &body);
    }
    assert_eq!(fixture.view("q").await.ready, 1000);
    drop(client);
    let fixture = fixture.restart().await;
    let mut client = fixture.client().await;
    // Nothing is published or settled from here on, so the durable watermark does not advance.
    for _ in 0..1000 {
        assert!(client.get("q").await.is_some());
    }
    let view = fixture.view("q").await;
    assert_eq!(view.unsettled, 1000);
    assert!(view.in_memory_bytes <= CACHE_BYTES, "{} bytes", view.in_memory_bytes);
}

#[tokio::test]
async fn shutdown_during_deletions_is_clean() {
    let fixture = Fixture::start().await;
    let mut client = fixture.client().await;
    for index in 0..50 {
        let name = format!("q{index}");
        client.declare(QueueDeclare { auto_delete: true, ..queue(&name) }).await;
        client.consume(&name, false, 1).await;
    }
    let journal = Arc::downgrade(&fixture.running.node.journal);
    // Cancels all consumers, so the reaper has 50 queues to delete while the shard stops.
    drop(client);
    let fixture = fixture.restart().await;
    assert!(journal.upgrade().is_none(), "the journal was not closed");
    drop(fixture);
}

#[tokio::test]
async fn cancelled_no_ack_consumer_receives_assigned_messages() {
    let fixture = Fixture::start().await;
    let mut client = fixture.client().await;
    client.declare(QueueDeclare { auto_delete: true, ..queue("q") }).await;
    for _ in 0..100 {
        client.publish("q", true, b"x");
    }
    assert_eq!(fixture.view("q").await.ready, 100);
    drop(client);
    // After the restart the bodies are only on disk, and cannot be read back within one batch.
    let fixture = fixture.restart().await;
    let mut client = fixture.client().await;
    // Unlike a subscription, this waits until the head of the queue is paged in. It reads no body.
    let get = Request::Get { channel: 1, queue: "q".into(), no_ack: false, max_bytes: 0 };
    assert!(matches!(client.call(get).await, Reply::TooLarge(_)));
    let queue = fixture.queue_id("q").expect("the queue is durable");
    let (first, consume_first, _consuming) = client.consume_command(queue, true);
    let (second, consume_second, _consuming) = client.consume_command(queue, false);
    let (third, consume_third, _consuming) = client.consume_command(queue, true);
    let cancel = |consumer| {
        let (reply_to, reply_rx) = ReplyTo::channel();
        (Command::request(queue, QueueCommand::Cancel { consumer }, reply_to), reply_rx)
    };
    let (cancel_first, first_ended) = cancel(first);
    let (cancel_second, second_ended) = cancel(second);
    let (reply_to, deleted) = ReplyTo::channel();
    let commands = vec![
        consume_first,
        consume_second,
        cancel_first,
        cancel_second,
        Command::request(
            queue,
            QueueCommand::Delete(DeleteConditions {
                unused: true,
                empty: IfEmpty::Yes,
                expired: false,
            }),
            reply_to,
        ),
        consume_third,
        Command::cast(
            queue,
            QueueCommand::Detach {
                connection: ConnectionId(0),
                detach: Box::new(Detach { consumers: [third].into(), ..Detach::default() }),
            },
        ),
    ];
    fixture.running.node.shards.post(queue, Batch { connection: None, bytes: 0, commands });
    assert!(
        matches!(deleted.await, Ok(QueueReply::Deleted(DeleteResult::NotEmpty))),
        "pending deliveries count as messages"
    );
    assert!(
        matches!(second_ended.await, Ok(QueueReply::Cancelled(false))),
        "the first consumer is still attached"
    );
    assert!(
        matches!(first_ended.await, Ok(QueueReply::Cancelled(true))),
        "the last consumer triggers auto-delete"
    );
    let view = fixture.view("q").await;
    assert_eq!((view.ready, view.unsettled, view.consumers.len()), (0, 0, 0));
    assert_eq!(view.counters.delivered_no_ack, 100);
    drop(client);
    assert_eq!(fixture.restart().await.view("q").await.ready, 0, "the records were released");
}

#[tokio::test]
async fn dead_letters_survive_source_queue_deletion() {
    // More than are dead-lettered in one batch.
    const COUNT: u64 = 1500;
    let fixture = Fixture::start().await;
    let mut client = fixture.client().await;
    client.declare(queue("dead")).await;
    let mut source = with_argument(queue("q"), "x-message-ttl", 0);
    for (argument, value) in [("x-dead-letter-exchange", ""), ("x-dead-letter-routing-key", "dead")]
    {
        let value = AMQPValue::LongString(value.as_bytes().to_vec().into());
        source.arguments.insert(argument.into(), value);
    }
    client.declare(source).await;
    let queue = fixture.queue_id("q").expect("the queue exists");
    for _ in 0..COUNT {
        client.publish("q", true, b"x");
    }
    let delete = QueueCommand::Delete(DeleteConditions::default());
    let deleted = fixture.running.node.shards.request(queue, delete);
    assert!(matches!(deleted.await, Ok(QueueReply::Deleted(DeleteResult::Deleted(0)))));
    // Each call to `view` makes the shard process a batch.
    let all = async { while fixture.view("dead").await.ready < COUNT {} };
    tokio::time::timeout(Duration::from_mins(1), all).await.expect("all dead letters arrive");
}

#[tokio::test]
async fn only_durable_declarations_wait_for_the_sync() {
    let fixture = Fixture::start().await;
    let (node, mut client) = (&fixture.running.node, fixture.client().await);
    for index in 0..20 {
        let before = node.journal.submit(Vec::new());
        client.declare(queue(&format!("q{index}"))).await;
        assert!(node.journal.reserved_durable() > before);
        let transient =
            metadata::command::Command::DeleteExclusiveQueues { owner: ConnectionId(0) };
        assert_eq!(
            node.metadata_store
                .submit_unsynced(transient, None, std::future::pending())
                .await
                .expect("accepted")
                .1,
            None
        );
    }
}

#[tokio::test]
async fn entries_committed_without_openraft_survive_snapshots_and_restarts() {
    let mut fixture = Fixture::start().await;
    let mut client = fixture.client().await;
    let host = fixture.running.node.cluster.host.clone();
    for name in ["before", "between", "after"] {
        host.take_snapshot(METADATA_GROUP).await.expect("the group wakes");
        while !host.status(METADATA_GROUP).expect("started").is_hibernating {
            host.hibernate_sole_member(METADATA_GROUP).await;
            tokio::task::yield_now().await;
        }
        client.declare(queue(name)).await;
        assert!(host.status(METADATA_GROUP).expect("started").is_hibernating);
    }
    drop((client, host));
    for loses_store in [false, true] {
        if loses_store {
            std::fs::remove_dir_all(fixture.dir.path().join("data/metadata")).expect("remove");
        }
        fixture = fixture.restart().await;
        assert_eq!(fixture.running.node.router.state().all_queues().count(), 3);
    }
}
