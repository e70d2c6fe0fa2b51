//! Tests of the state machine of a link. The routing key of a message is its delivery tag, and in a
//! stream also its offset.

use admin_api::links::LinkState;
use message::properties::Properties;
use serde_json::{Value, json};

use super::consumer::{TRANSFER_TIMEOUT, UNFORWARDABLE_RETRY_INTERVAL};
use super::status::STARVATION_TIMEOUT;
use super::*;
use crate::stream::Position;

struct Fixture {
    link: Link,
    now: Duration,
    is_contended: bool,
    has_offsets: bool,
    is_redelivering: bool,
    stream_id: Option<u64>,
}

impl Fixture {
    /// A subscribed shovel whose remote source has three ready messages.
    fn new() -> Self {
        Self::with_keys(json!({"dest-queue": "b"}))
    }

    fn with_keys(mut keys: Value) -> Self {
        for (key, value) in [("src-uri", "amqp://far"), ("src-queue", "a"), ("dest-uri", "amqp://")]
        {
            keys.as_object_mut().unwrap().entry(key).or_insert_with(|| json!(value));
        }
        let spec = LinkSpec::of_shovel("s", &keys).unwrap();
        let mut fixture = Self {
            link: Link::new(&spec, StreamCursor::new(&spec.source, StreamPosition::default(), 77)),
            now: Duration::ZERO,
            is_contended: false,
            is_redelivering: false,
            has_offsets: spec.source.is_stream(),
            stream_id: (!spec.source.is_remote()).then_some(1),
        };
        assert_eq!(fixture.poll(), "OpenSource OpenDestination");
        fixture.open_source(3);
        assert_eq!(fixture.poll(), "", "nothing is consumed without a destination");
        fixture.destination(DestinationEvent::Opened);
        assert!(fixture.poll().starts_with("Subscribe"));
        fixture
    }

    /// Describes the actions; a publish as `number:tag`.
    fn poll(&mut self) -> String {
        let describe = |action: Action| match action {
            Action::Publish(Publish { number, held }) => {
                format!("{number}:{}", held.message.routing_key())
            }
            Action::Warn(_) => "Warn".to_owned(),
            Action::Source(SourceCommand::Subscribe(Position::Initial, 1000)) => {
                "Subscribe".to_owned()
            }
            Action::Source(SourceCommand::Subscribe(start, 1000)) => {
                format!("Subscribe({start:?})")
            }
            Action::Source(command) => format!("{command:?}"),
            action => format!("{action:?}"),
        };
        self.link
            .poll(self.now, self.is_contended)
            .into_iter()
            .map(describe)
            .collect::<Vec<_>>()
            .join(" ")
    }

    fn poll_at_deadline(&mut self) -> String {
        self.now = self.link.deadline().expect("a deadline");
        self.poll()
    }

    fn source(&mut self, event: SourceEvent) {
        self.link.on_source_event(self.now, event);
    }

    fn open_source(&mut self, ready: u64) {
        self.source(SourceEvent::Opened { ready, stream_id: self.stream_id });
    }

    fn destination(&mut self, event: DestinationEvent) {
        self.link.on_destination_event(self.now, event);
    }

    fn deliver(&mut self, tags: impl IntoIterator<Item = u64>) {
        for tag in tags {
            let headers = [b"\x0fx-stream-offsetl".as_slice(), &tag.to_be_bytes()].concat();
            let headers = self.has_offsets.then_some(headers.as_slice());
            let properties = Properties { headers, ..Properties::default() }.encode();
            let message = Message::from_parts("", &tag.to_string(), &properties, b"");
            let is_redelivered = self.is_redelivering;
            let held = HeldMessage { tag, message, is_redelivered, charge: Vec::new().into() };
            self.source(SourceEvent::Delivery { held, body_len: 0, refusal: None });
        }
    }

    fn confirm(&mut self, number: u64) {
        self.destination(DestinationEvent::Settled(number, Ok(())));
    }

    fn reject(&mut self, number: u64) {
        let refusal = PublishRefusal::Invalid("too odd".to_owned());
        self.destination(DestinationEvent::Settled(number, Err(refusal)));
    }

    fn refuse(&mut self, number: u64) {
        self.destination(DestinationEvent::Settled(number, Err(PublishRefusal::Unroutable)));
    }
}

#[test]
fn refused_messages_are_not_acknowledged_and_are_retried_in_order() {
    let mut fixture = Fixture::new();
    fixture.deliver(1..=3);
    assert_eq!(fixture.poll(), "1:1 2:2 3:3");
    fixture.confirm(1);
    fixture.refuse(3);
    fixture.refuse(2);
    assert_eq!(fixture.poll(), "Ack(1)");
    assert!(fixture.link.progress().reason.is_some_and(|reason| reason.contains("unroutable")));
    assert_eq!(fixture.poll_at_deadline(), "4:2");
    fixture.confirm(4);
    assert_eq!((fixture.poll().as_str(), fixture.link.progress().reason), ("Ack(2) 5:3", None));
}

#[test]
fn kept_messages_are_not_acknowledged() {
    let mut fixture = Fixture::with_keys(json!({"dest-queue": "b", "src-keep-messages": true}));
    fixture.deliver([1]);
    assert_eq!(fixture.poll(), "1:1");
    fixture.confirm(1);
    assert_eq!((fixture.poll().as_str(), fixture.link.progress().forwarded), ("", 1));
}

#[test]
fn stalled_shovel_backs_off_and_returns_all_but_one_message() {
    let mut fixture = Fixture::new();
    fixture.deliver([1]);
    let (mut actions, mut attempts) = (fixture.poll(), 0);
    while !actions.contains("Pause") {
        attempts += 1;
        fixture.refuse(attempts);
        fixture.deliver([attempts + 1]);
        actions = fixture.poll_at_deadline();
    }
    assert_eq!((actions.as_str(), fixture.now), ("Pause { keep: [1] }", STALL_TIMEOUT));
    assert!(attempts < 20, "{attempts} attempts");
    fixture.deliver([99]);
    fixture.source(SourceEvent::Paused);
    assert_eq!(fixture.poll_at_deadline(), format!("{}:1", attempts + 1));
    fixture.confirm(attempts + 1);
    assert_eq!(fixture.poll(), "Ack(1) Subscribe");
    fixture.deliver([100]);
    assert_eq!(fixture.link.deadline(), Some(fixture.now + 2 * STALL_TIMEOUT));
}

#[test]
fn failed_destination_is_reconnected_without_the_source() {
    let mut fixture = Fixture::new();
    fixture.deliver(1..=2);
    fixture.poll();
    fixture.link.on_destination_failed(fixture.now, "connection refused");
    assert_eq!(fixture.poll_at_deadline(), "OpenDestination");
    assert_eq!(fixture.link.progress().state, LinkState::Terminated);
    fixture.destination(DestinationEvent::Opened);
    assert_eq!(fixture.poll(), "3:1");
}

#[test]
fn tags_of_a_failed_source_are_never_acknowledged() {
    let mut fixture = Fixture::new();
    fixture.deliver([1]);
    fixture.poll();
    fixture.link.on_source_failed(fixture.now, "connection reset");
    fixture.confirm(1);
    assert_eq!(fixture.poll(), "CloseDestination");
    assert_eq!(fixture.poll_at_deadline(), "OpenSource OpenDestination");
}

#[test]
fn queue_length_is_the_length_at_the_start() {
    let mut fixture = Fixture::with_keys(json!({"src-delete-after": "queue-length"}));
    fixture.deliver(1..=5);
    assert_eq!(fixture.poll(), "1:1 2:2 3:3");
    (1..=3).for_each(|number| fixture.confirm(number));
    assert!(fixture.link.is_finished());
    assert_eq!(fixture.poll(), "Ack(1) Ack(2) Ack(3)");
}

fn stream_fixture(delete_after: DeleteAfter) -> Fixture {
    let mut fixture = Fixture::with_keys(json!({
        "src-uri": "amqp://", "src-consumer-args": {"x-stream-offset": "next"}, "dest-queue": "b",
    }));
    fixture.link.rules.delete_after = delete_after;
    fixture
}

/// Fails the source, reconnects both ends and returns the subscription.
fn reconnect(fixture: &mut Fixture) -> String {
    fixture.link.on_source_failed(fixture.now, "connection reset");
    fixture.poll_at_deadline();
    fixture.open_source(0);
    fixture.destination(DestinationEvent::Opened);
    fixture.poll()
}

#[test]
fn stream_resumes_at_the_first_unconfirmed_message() {
    let mut fixture = stream_fixture(DeleteAfter::Never);
    assert_eq!(reconnect(&mut fixture), "Subscribe(Time(77))");
    fixture.deliver(1..=3);
    fixture.poll();
    fixture.confirm(1);
    fixture.confirm(3);
    assert_eq!(fixture.link.progress().source_offset, Some(2));
    assert_eq!(reconnect(&mut fixture), "Subscribe(Offset(2))");
}

#[test]
fn paused_stream_neither_skips_nor_repeats_messages() {
    let mut fixture = stream_fixture(DeleteAfter::Never);
    fixture.deliver(1..=5);
    fixture.poll();
    fixture.confirm(3);
    for number in [1, 2, 4, 5] {
        fixture.refuse(number);
    }
    fixture.now = STALL_TIMEOUT;
    assert_eq!(fixture.poll(), "Ack(3) Pause { keep: [1, 2] } 6:1");
    fixture.deliver([6]);
    fixture.source(SourceEvent::Paused);
    fixture.confirm(6);
    assert_eq!(fixture.poll(), "Ack(1) Subscribe(Offset(4)) 7:2");
    assert_eq!(fixture.link.resume_position().start, Position::Offset(2));
}

#[test]
fn messages_beyond_the_limit_do_not_advance_a_stream() {
    let mut fixture = stream_fixture(DeleteAfter::Count(1));
    fixture.deliver(1..=3);
    assert_eq!(fixture.poll(), "1:1");
    fixture.confirm(1);
    assert!(fixture.link.is_finished());
    assert_eq!(fixture.link.resume_position().start, Position::Offset(2));
}

#[test]
fn gap_in_a_remote_stream_is_checked_without_repeating_a_message() {
    let mut fixture =
        Fixture::with_keys(json!({"src-consumer-args": {"x-stream-offset": "first"}}));
    fixture.deliver([1, 3, 4]);
    assert_eq!(fixture.poll(), "Pause { keep: [1] } 1:1");
    fixture.source(SourceEvent::Paused);
    assert_eq!(fixture.poll(), "Subscribe(Offset(1))");
    assert_eq!(fixture.poll_at_deadline(), "");
    assert!(fixture.link.progress().reason.is_some_and(|reason| reason.contains("saved offset")));
    fixture.deliver([1, 3, 4]);
    assert_eq!(fixture.poll(), "Ack(1) 2:3 3:4");
    assert_eq!((fixture.link.progress().reason, fixture.link.progress().skipped), (None, 0));
}

#[test]
fn invalid_message_is_singled_out_and_stays_in_the_source() {
    let mut fixture = Fixture::with_keys(json!({"dest-queue": "b", "src-prefetch-count": 3}));
    let reconnect_destination = |fixture: &mut Fixture| {
        fixture.link.on_destination_failed(fixture.now, "406");
        assert!(fixture.poll_at_deadline().ends_with("OpenDestination"));
        fixture.destination(DestinationEvent::Opened);
        fixture.poll()
    };
    fixture.deliver(1..=3);
    fixture.poll();
    for number in 1..=3 {
        fixture.destination(DestinationEvent::Settled(number, Err(PublishRefusal::Suspected)));
    }
    assert_eq!(reconnect_destination(&mut fixture), "4:1");
    fixture.confirm(4);
    assert_eq!(fixture.poll(), "Ack(1) 5:2");
    fixture.reject(5);
    assert_eq!(reconnect_destination(&mut fixture), "6:3");
    assert!(fixture.now < Duration::from_secs(1));
    fixture.confirm(6);
    let reason = fixture.link.progress().reason.unwrap();
    assert!(reason.contains("routing key '2'") && reason.ends_with("too odd"), "{reason}");

    // Once such messages take all its prefetch, a new consumer replaces the old one.
    fixture.deliver(4..=5);
    assert_eq!(fixture.poll(), "Ack(3) 7:4 8:5");
    (7..=8).for_each(|number| fixture.reject(number));
    assert_eq!(fixture.poll(), "Pause { keep: [2, 4, 5] }");
    fixture.source(SourceEvent::Paused);
    assert_eq!(fixture.poll(), "Subscribe(Initial, 6)");
    assert_eq!(fixture.poll_at_deadline(), "Pause { keep: [] }");
    assert!(fixture.now > UNFORWARDABLE_RETRY_INTERVAL);
}

#[test]
fn stream_passes_an_invalid_message_until_the_shovel_restarts() {
    let mut undefined = Fixture::new();
    undefined.has_offsets = true;
    for (mut fixture, start) in [(stream_fixture(DeleteAfter::Never), 3), (undefined, 2)] {
        fixture.deliver(1..=2);
        fixture.poll();
        fixture.reject(1);
        fixture.confirm(2);
        assert_eq!(fixture.poll(), "Ack(2)");
        assert_eq!(fixture.poll_at_deadline(), "Pause { keep: [] }");
        assert_eq!(reconnect(&mut fixture), format!("Subscribe(Offset({start}), 1001)"));
        assert_eq!(fixture.link.progress().unforwardable_count, 1);
        assert_eq!(fixture.link.resume_position().start, Position::Offset(1));
    }
}

#[test]
fn invalid_message_is_replaced_by_one_beyond_the_limit() {
    let queue = Fixture::with_keys(json!({"src-delete-after": 1}));
    for mut fixture in [queue, stream_fixture(DeleteAfter::Count(1))] {
        fixture.deliver(1..=3);
        assert_eq!(fixture.poll(), "1:1");
        fixture.reject(1);
        assert_eq!(fixture.poll(), "2:2");
    }
}

#[test]
fn stream_without_a_defined_offset_is_not_reordered() {
    let mut fixture = Fixture::with_keys(json!({"dest-exchange": "e"}));
    fixture.has_offsets = true;
    fixture.deliver(1..=3);
    fixture.poll();
    (1..=3).for_each(|number| fixture.refuse(number));
    (fixture.now, fixture.is_contended) = (STALL_TIMEOUT, true);
    fixture.poll();
    assert_eq!(fixture.link.cursor.subscribe(fixture.now), Some(Position::Offset(1)));
}

#[test]
fn stream_gives_up_overtaken_messages_once_for_one_that_waits_for_memory() {
    let mut fixture = stream_fixture(DeleteAfter::Never);
    fixture.deliver(1..=2);
    fixture.poll();
    fixture.confirm(2);
    fixture.refuse(1);
    (fixture.now, fixture.is_contended) = (STALL_TIMEOUT, true);
    assert_eq!(
        fixture.poll(),
        "Ack(2) Pause { keep: [1] } CloseDestination",
        "one pause at a time"
    );
    fixture.source(SourceEvent::Paused);
    assert_eq!(fixture.poll(), "Pause { keep: [] } OpenDestination");
    fixture.destination(DestinationEvent::Opened);
    fixture.source(SourceEvent::Paused);
    assert_eq!((fixture.poll().as_str(), fixture.link.progress().possible_duplicates), ("", 1));
    fixture.is_contended = false;
    fixture.poll_at_deadline();
    fixture.source(SourceEvent::Paused);
    assert_eq!(fixture.poll(), "Subscribe(Offset(1))");
}

#[test]
fn unroutable_message_does_not_hold_up_other_routes() {
    let mut fixture = Fixture::with_keys(json!({"dest-exchange": "e"}));
    fixture.deliver([1]);
    let mut number = 0;
    let mut actions = fixture.poll();
    while fixture.now < 3 * STALL_TIMEOUT {
        assert!(!actions.contains("Pause"));
        number += u64::from(!actions.is_empty());
        fixture.refuse(number);
        actions = fixture.poll_at_deadline();
    }
    number += u64::from(!actions.is_empty());
    fixture.refuse(number);
    fixture.deliver([2]);
    assert_eq!(fixture.poll_at_deadline(), format!("{}:2", number + 1));
}

#[test]
fn stalled_shovel_leaves_its_memory_to_one_that_waits() {
    let mut fixture = Fixture::new();
    fixture.deliver([1]);
    fixture.poll();
    fixture.destination(DestinationEvent::Blocked(Some("low on memory".to_owned())));
    assert_eq!(fixture.poll_at_deadline(), "Pause { keep: [1] }");
    fixture.source(SourceEvent::Paused);
    assert_eq!(fixture.poll(), "");
    fixture.is_contended = true;
    assert_eq!(fixture.poll(), "CloseDestination Pause { keep: [] }");
    fixture.source(SourceEvent::Paused);
    assert_eq!(fixture.poll_at_deadline(), "OpenDestination");
    fixture.destination(DestinationEvent::Opened);
    fixture.is_contended = false;
    assert_eq!(fixture.poll_at_deadline(), "Pause { keep: [] }");
    fixture.source(SourceEvent::Paused);
    assert_eq!(fixture.poll(), "Subscribe");

    // The source announces a message and never finishes it.
    fixture.is_contended = true;
    assert_eq!(fixture.poll(), "");
    fixture.now += STARVATION_TIMEOUT;
    assert_eq!(fixture.poll(), "");
    assert!(fixture.link.progress().reason.is_some_and(|reason| reason.contains("memory")));
    fixture.now += TRANSFER_TIMEOUT;
    assert_eq!(fixture.poll(), "CloseDestination Pause { keep: [] }");
    assert_eq!(fixture.poll(), "OpenDestination");
}

#[test]
fn confirms_of_other_messages_do_not_extend_the_transfer_timeout() {
    let mut fixture = Fixture::new();
    fixture.is_contended = true;
    fixture.deliver(1..=100);
    for number in 1..=60 {
        assert!(!fixture.poll().contains("Pause"));
        fixture.now += TRANSFER_TIMEOUT / 60;
        fixture.confirm(number);
    }
    assert_eq!(fixture.poll(), "Ack(60) CloseDestination Pause { keep: [] }");
}

#[test]
fn message_near_its_delivery_limit_is_not_requeued_and_cannot_keep_its_memory() {
    let mut fixture = Fixture::new();
    fixture.source(SourceEvent::Redelivery { tag: 2, count: 15 });
    fixture.deliver(1..=2);
    fixture.poll();
    assert_eq!(fixture.poll_at_deadline(), "");
    assert!(
        fixture.link.progress().reason.is_some() && fixture.link.deadline() > Some(fixture.now)
    );
    fixture.is_contended = true;
    fixture.poll();
    fixture.now += TRANSFER_TIMEOUT;
    assert_eq!(fixture.poll(), "CloseDestination CloseSource");
    assert!(fixture.link.progress().is_halted);
}

#[test]
fn only_messages_whose_acknowledgement_was_lost_count_as_forwarded_again() {
    let mut fixture = Fixture::new();
    fixture.deliver(1..=4);
    fixture.poll();
    (1..=3).for_each(|number| fixture.confirm(number));
    reconnect(&mut fixture);
    reconnect(&mut fixture);
    fixture.is_redelivering = true;
    fixture.deliver(3..=6);
    let progress = fixture.link.progress();
    assert_eq!((progress.forwarded_again, progress.possible_duplicates), (1, 2));
}

#[test]
fn known_message_is_not_acknowledged_if_it_was_unforwardable() {
    let mut fixture = Fixture::new();
    fixture.has_offsets = true;
    fixture.deliver([1]);
    fixture.poll();
    fixture.reject(1);
    assert_eq!(reconnect(&mut fixture), "Subscribe(Offset(1), 1001)");
    fixture.deliver([1]);
    assert_eq!(fixture.poll(), "");
}

#[test]
fn silent_source_with_messages_is_taken_for_a_stream() {
    let mut fixture = Fixture::new();
    fixture.link.on_source_failed(fixture.now, "connection reset");
    fixture.poll_at_deadline();
    fixture.open_source(3);
    assert_eq!(fixture.poll(), "Subscribe");
    fixture.now += STALL_TIMEOUT;
    assert_eq!(fixture.poll(), "Pause { keep: [] }");
    fixture.now += STALL_TIMEOUT;
    fixture.poll();
    assert!(fixture.link.progress().reason.is_some_and(|reason| reason.contains("not respond")));
    fixture.source(SourceEvent::Paused);
    assert_eq!(fixture.poll(), "Subscribe(Time(77))");
}

/// Runs a shovel from a quorum queue of 3,000 messages, over connections that each carry
/// `per_connection` messages. Returns the highest delivery count and the messages that are left.
fn drain_over_failing_link(per_connection: usize, is_first_invalid: bool) -> (u64, usize) {
    let mut fixture = Fixture::new();
    let (mut queue, mut highest, mut number) = (vec![0_u64; 3000], 0, 0);
    while queue.len() > usize::from(is_first_invalid) && !fixture.link.progress().is_halted {
        let (mut index, prefetch) = (0, usize::from(fixture.link.consumer.prefetch));
        for tag in (1..).take(per_connection.min(queue.len())) {
            fixture.source(SourceEvent::Redelivery { tag, count: queue[index] });
            fixture.deliver([tag]);
            fixture.poll();
            number += 1;
            if is_first_invalid && tag == 1 {
                fixture.reject(number);
                index = 1;
            } else {
                fixture.confirm(number);
                queue.remove(index);
            }
        }
        queue.iter_mut().take(prefetch).for_each(|count| *count += 1);
        highest = queue.iter().copied().fold(highest, u64::max);
        fixture.link.on_source_failed(fixture.now, "connection reset");
        if !fixture.link.progress().is_halted {
            fixture.poll_at_deadline();
            fixture.open_source(queue.len() as u64);
            fixture.poll();
        }
        // The numbers start again with the connection.
        number = 0;
    }
    (highest, queue.len())
}

#[test]
fn lost_connections_never_use_up_the_delivery_limit() {
    for per_connection in [1, 7, 60, 900] {
        let (highest, left) = drain_over_failing_link(per_connection, false);
        assert!(highest < 10 && left == 0, "{per_connection}: count {highest}, {left} left");
    }
    assert_eq!(drain_over_failing_link(0, false), (15, 3000));
    assert_eq!(drain_over_failing_link(20, true).0, 15);
}

#[test]
fn acks_wait_while_demand_fades_and_follow_the_cancellation() {
    let mut fixture = Fixture::new();
    fixture.deliver(1..=2);
    assert_eq!(fixture.poll(), "1:1 2:2");
    fixture.link.on_demand(fixture.now, false);
    fixture.confirm(1);
    assert_eq!(fixture.poll(), "");
    fixture.link.on_demand(fixture.now, true);
    assert_eq!(fixture.poll(), "Ack(1)");

    fixture.link.on_demand(fixture.now, false);
    fixture.confirm(2);
    assert_eq!(fixture.poll_at_deadline(), "Cancel Ack(2)");
    fixture.deliver([3]);
    fixture.source(SourceEvent::Paused);
    assert_eq!(fixture.poll(), "3:3", "a message in transit is forwarded");
    fixture.confirm(3);
    fixture.now += 2 * STALL_TIMEOUT;
    assert_eq!((&*fixture.poll(), fixture.link.progress().reason), ("Ack(3)", None));
    fixture.link.on_demand(fixture.now, true);
    assert_eq!(fixture.poll(), "Subscribe");
}

#[test]
fn withheld_acks_are_sent_before_a_stop_and_never_to_another_connection() {
    for is_lost in [false, true] {
        let mut fixture = Fixture::new();
        fixture.deliver([1]);
        fixture.poll();
        fixture.link.on_demand(fixture.now, false);
        fixture.confirm(1);
        if is_lost {
            fixture.link.on_source_failed(fixture.now, "lost");
        }
        fixture.link.stop();
        assert_eq!(fixture.poll(), if is_lost { "" } else { "Ack(1)" });
    }
}

#[test]
fn refused_messages_return_to_the_source_after_demand_has_ended() {
    let mut fixture = Fixture::new();
    fixture.link.on_demand(fixture.now, false);
    fixture.deliver(1..=2);
    assert_eq!(fixture.poll_at_deadline(), "Cancel 1:1 2:2");
    fixture.source(SourceEvent::Paused);
    fixture.refuse(1);
    fixture.refuse(2);
    fixture.now += STALL_TIMEOUT;
    assert_eq!(fixture.poll(), "Pause { keep: [1] } 3:1");
}

#[test]
fn queue_without_a_delivery_limit_never_halts_its_link() {
    let mut fixture = Fixture::new();
    fixture.source(SourceEvent::Upstream(crate::endpoint::Upstream {
        is_unlimited: true,
        ..<_>::default()
    }));
    fixture.source(SourceEvent::Redelivery { tag: 1, count: 100 });
    fixture.link.on_source_failed(fixture.now, "lost");
    assert!(!fixture.link.progress().is_halted);
}

#[test]
fn exchange_link_drops_a_looping_message_and_reports_a_lasting_rival() {
    let mut fixture = Fixture::new();
    let arguments = admin_api::from_json::table(json!({"x-max-hops": 1}).as_object().unwrap());
    fixture.link.rules.hop_filter = Some(HopFilter::new(&arguments.unwrap()));
    let headers = Some(b"\x0fx-received-fromA\0\0\0\x05F\0\0\0\0".as_slice());
    let message =
        Message::from_parts("", "", &Properties { headers, ..<_>::default() }.encode(), b"");
    let held = HeldMessage { tag: 1, message, is_redelivered: false, charge: Vec::new().into() };
    fixture.source(SourceEvent::Delivery { held, body_len: 0, refusal: None });
    assert_eq!(fixture.poll(), "Ack(1)");
    for is_reported in [false, true] {
        fixture.source(SourceEvent::Counted { ready: 7, consumers: 2 });
        fixture.poll();
        let progress = fixture.link.progress();
        assert_eq!((progress.backlog, progress.reason.is_some()), (Some(7), is_reported));
        fixture.now += Duration::from_mins(2);
    }
}
