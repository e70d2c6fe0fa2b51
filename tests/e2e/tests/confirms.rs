//! Publisher confirms and transactions.

use e2e::broker::Broker;
use e2e::client::confirms::Confirms;
use e2e::client::topology::{AUTO_DELETE, DURABLE};
use e2e::client::{assert_channel_error, assert_connection_error};
use e2e::content::Properties;
use e2e::table;
use e2e::wait::{scaled_count, until_equal};

#[test]
fn multiple_ack_never_covers_a_nack() {
    let broker = Broker::start();
    let pairs = scaled_count(500, 5000);
    let mut client = broker.channel();
    let arguments = table! { "x-max-length" => 1, "x-overflow" => "reject-publish" };
    client.declare_queue(1, "a", DURABLE, &arguments).unwrap();
    client.declare_queue(1, "b", DURABLE, &table! {}).unwrap();
    client.confirm_select(1).unwrap();
    for _ in 0..pairs {
        client.publish_to_queue(1, "a", "m").unwrap();
        client.publish_to_queue(1, "b", "m").unwrap();
    }
    let confirms = client.collect_confirms(1, pairs * 2).unwrap();
    client.round_trip(1).unwrap();
    assert_eq!(client.pending_methods(1), [], "no publish may be confirmed twice");
    assert_eq!(confirms.duplicates, [] as [u64; 0]);
    if broker.is_leveret() {
        assert_eq!(
            confirms.acked_after_nack,
            [] as [u64; 0],
            "a multiple ack covered a nacked publish"
        );
    }
    // Every publish to `b` is acked. A publish to `a` is acked only if the queue accepted it.
    let nacked = confirms.nacked();
    assert!(nacked.iter().all(|number| number % 2 == 1), "only publishes to queue a may be nacked");
    let kept = client.inspect_queue(1, "a").unwrap().messages as usize;
    if broker.is_leveret() {
        assert_eq!(kept, 1);
    }
    assert_eq!(nacked.len(), pairs - kept);
    assert_eq!(client.inspect_queue(1, "b").unwrap().messages as usize, pairs);
}

#[test]
fn publishes_are_confirmed_during_purge() {
    let broker = Broker::start();
    let total = scaled_count(1000, 10_000);
    let mut client = broker.channel();
    let mut other = broker.channel();
    client.declare_queue(1, "q", DURABLE, &table! {}).unwrap();
    client.confirm_select(1).unwrap();
    for n in 0..total {
        client.publish_to_queue(1, "q", "m").unwrap();
        if n % 100 == 99 {
            client.flush().unwrap();
            other.purge(1, "q").unwrap();
        }
    }
    assert_eq!(client.collect_confirms(1, total).unwrap().acked().len(), total);
}

#[test]
fn publishes_are_confirmed_during_queue_deletion() {
    let broker = Broker::start();
    let total = scaled_count(1000, 10_000);
    let mut client = broker.channel();
    let mut other = broker.channel();
    client.confirm_select(1).unwrap();
    let mut confirms = Confirms::default();
    for n in 0..total {
        if n % 100 == 0 {
            other.declare_queue(1, "q", DURABLE, &table! {}).unwrap();
        }
        client.publish_to_queue(1, "q", "m").unwrap();
        if n % 100 == 50 {
            client.flush().unwrap();
            other.delete_queue(1, "q").unwrap();
        }
    }
    client.await_confirms(1, &mut confirms, total).unwrap();
    client.round_trip(1).unwrap();
    client.take_confirms(1, &mut confirms);
    assert_eq!(confirms.duplicates, [] as [u64; 0]);
    assert_eq!(confirms.results.len(), total);
    assert_eq!(confirms.nacked(), [] as [u64; 0], "queue deletion must not cause nacks");
}

#[test]
fn reject_publish_nacks_and_does_not_count_as_confirm() {
    let broker = Broker::start();
    let mut client = broker.channel();
    let arguments = table! { "x-max-length" => 2, "x-overflow" => "reject-publish" };
    client.declare_queue(1, "full", DURABLE, &arguments).unwrap();
    client.declare_queue(1, "free", DURABLE, &table! {}).unwrap();
    client.declare_exchange(1, "x", "fanout", DURABLE, &table! {}).unwrap();
    client.bind(1, "full", "x", "", &table! {}).unwrap();
    client.bind(1, "free", "x", "", &table! {}).unwrap();
    client.confirm_select(1).unwrap();
    let mut confirms = Confirms::default();
    for n in 1..=5 {
        client.publish(1, "x", "", &Properties::persistent(), "m").unwrap();
        client.await_confirms(1, &mut confirms, n).unwrap();
    }
    let nacked = confirms.nacked();
    let kept = client.inspect_queue(1, "full").unwrap().messages;
    assert_eq!(nacked.len(), 5 - kept as usize);
    if broker.is_leveret() {
        assert_eq!(nacked, [3, 4, 5]);
    }
    assert_eq!(client.inspect_queue(1, "free").unwrap().messages, 5, "the other queue keeps them");
    if broker.is_leveret() {
        let confirmed = || broker.api.get_json("overview")["message_stats"]["confirm"].as_u64();
        until_equal("only acks count as confirms", &Some(2), confirmed);
    }
    // Without confirms, the message is dropped silently.
    client.open_channel(2).unwrap();
    client.publish_to_queue(2, "full", "m").unwrap();
    client.round_trip(2).unwrap();
    assert_eq!(client.inspect_queue(1, "full").unwrap().messages, kept);
}

#[test]
fn publishes_are_confirmed_during_auto_delete() {
    let broker = Broker::start();
    let rounds = scaled_count(50, 1000);
    let mut client = broker.channel();
    let mut consumer = broker.channel();
    client.confirm_select(1).unwrap();
    let mut confirms = Confirms::default();
    for round in 0..rounds {
        consumer.declare_queue(1, "q", DURABLE | AUTO_DELETE, &table! {}).unwrap();
        consumer.consume(1, "q", "c").unwrap();
        for _ in 0..10 {
            client.publish_to_queue(1, "q", "m").unwrap();
        }
        client.flush().unwrap();
        consumer.cancel(1, "c").unwrap();
        client.await_confirms(1, &mut confirms, (round + 1) * 10).unwrap();
    }
    assert_eq!(confirms.nacked(), [] as [u64; 0]);
}

#[test]
fn confirm_and_tx_modes_are_mutually_exclusive() {
    let broker = Broker::start();
    let mut client = broker.channel();
    client.confirm_select(1).unwrap();
    client.confirm_select(1).unwrap();
    assert_channel_error(
        client.tx_select(1),
        406,
        "PRECONDITION_FAILED - cannot switch from confirm to tx mode",
    );
    client.open_channel(1).unwrap();
    client.tx_select(1).unwrap();
    client.tx_select(1).unwrap();
    assert_channel_error(
        client.confirm_select(1),
        406,
        "PRECONDITION_FAILED - cannot switch from tx to confirm mode",
    );
    client.open_channel(1).unwrap();
    assert_channel_error(
        client.tx_commit(1),
        406,
        "PRECONDITION_FAILED - channel is not transactional",
    );
    client.open_channel(1).unwrap();
    assert_channel_error(
        client.tx_rollback(1),
        406,
        "PRECONDITION_FAILED - channel is not transactional",
    );
}

#[test]
fn transactions_defer_publishes_and_acks_until_commit() {
    let broker = Broker::start();
    let mut client = broker.channel();
    client.declare_queue(1, "q", DURABLE, &table! {}).unwrap();
    client.open_channel(2).unwrap();
    client.tx_select(2).unwrap();
    client.publish_to_queue(2, "q", "1").unwrap();
    client.publish_to_queue(2, "q", "2").unwrap();
    client.round_trip(2).unwrap();
    assert_eq!(client.inspect_queue(1, "q").unwrap().messages, 0);
    client.tx_commit(2).unwrap();
    assert_eq!(client.inspect_queue(1, "q").unwrap().messages, 2);
    client.publish_to_queue(2, "q", "3").unwrap();
    client.tx_rollback(2).unwrap();
    client.tx_commit(2).unwrap();
    assert_eq!(client.inspect_queue(1, "q").unwrap().messages, 2);
    let message = client.get(2, "q", false).unwrap().unwrap();
    client.ack(2, message.tag, false).unwrap();
    client.tx_rollback(2).unwrap();
    // Still unacknowledged, not requeued.
    assert_eq!(client.inspect_queue(1, "q").unwrap().messages, 1);
    client.ack(2, message.tag, false).unwrap();
    client.tx_commit(2).unwrap();
    client.close_channel(2).unwrap();
    assert_eq!(client.drain_queue(1, "q").unwrap().len(), 1);
}

#[test]
fn a_transaction_beyond_the_publish_window_is_validated_before_any_part_is_enqueued() {
    let broker = Broker::start();
    let (mut client, body) = (broker.channel(), "x".repeat(1 << 20));
    client.declare_queue(1, "q", DURABLE, &table! {}).unwrap();
    for is_valid in [false, true] {
        client.open_channel(2).unwrap();
        client.tx_select(2).unwrap();
        (0..10).for_each(|_| client.publish_to_queue(2, "q", &body).unwrap());
        let exchange = if is_valid { "amq.direct" } else { "missing" };
        client.publish(2, exchange, "k", &Properties::default(), "x").unwrap();
        assert_eq!(client.tx_commit(2).is_ok(), is_valid);
        assert_eq!(client.inspect_queue(1, "q").unwrap().messages, 10 * u32::from(is_valid));
    }
}

#[test]
fn a_failed_commit_does_not_acknowledge() {
    let Some(broker) = Broker::start_local(e2e::node::NodeBuilder::new()) else { return };
    let mut client = broker.channel();
    let full = table! { "x-max-length" => 0, "x-overflow" => "reject-publish" };
    client.declare_queue(1, "results", DURABLE, &full).unwrap();
    client.declare_queue(1, "jobs", DURABLE, &table! {}).unwrap();
    client.publish_to_queue(1, "jobs", "job").unwrap();
    let job = client.await_get_unacked(1, "jobs");
    client.tx_select(1).unwrap();
    client.publish_to_queue(1, "results", "result").unwrap();
    client.ack(1, job.tag, false).unwrap();

    let cause = "a queue is full (queue 'results')";
    let text = format!("PRECONDITION_FAILED - partial tx completion: {cause}");
    assert_channel_error(client.tx_commit(1), 406, &text);
    until_equal("the connection shows the cause", &Some(cause.to_owned()), || {
        broker.api.get_json("connections")[0]["last_nack_cause"].as_str().map(str::to_owned)
    });

    assert_eq!(broker.channel().drain_queue(1, "jobs").unwrap().len(), 1);
}

#[test]
fn immediate_flag_is_540() {
    let broker = Broker::start();
    let mut client = broker.channel();
    client
        .publish_with(1, "", "q", e2e::client::basic::IMMEDIATE, &Properties::default(), b"m")
        .unwrap();
    assert_connection_error(client.round_trip(1), 540, "NOT_IMPLEMENTED - immediate=true");
}
