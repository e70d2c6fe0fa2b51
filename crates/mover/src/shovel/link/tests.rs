//! Tests of the shovel state machine. The routing key of a message is its delivery tag, and its
//! stream offset is ten times that.

use amqp_codec::properties::Properties;

use super::*;

struct Body(Message);

impl AsRef<Message> for Body {
    fn as_ref(&self) -> &Message {
        &self.0
    }
}

struct Fixture {
    link: Link<Body>,
    now: Duration,
}

impl Fixture {
    /// A subscribed shovel whose source has three ready messages.
    fn new(delete_after: DeleteAfter) -> Self {
        Self::with_cursor(delete_after, None)
    }

    fn with_cursor(delete_after: DeleteAfter, cursor: Option<StreamCursor>) -> Self {
        let link = Link::new(Some(Duration::from_secs(5)), delete_after, cursor);
        let mut fixture = Self { link, now: Duration::ZERO };
        assert_eq!(fixture.poll(), "OpenSource OpenDestination");
        fixture.source(SourceEvent::Opened { ready: 3 });
        assert_eq!(fixture.poll(), "", "nothing is consumed without a destination");
        fixture.destination(DestinationEvent::Opened);
        assert_eq!(fixture.poll(), "Subscribe");
        fixture
    }

    /// Describes the actions; a publish as `number:tag`.
    fn poll(&mut self) -> String {
        let describe = |action| match action {
            Action::Publish { number, message } => format!("{number}:{}", message.routing_key()),
            Action::Source(SourceCommand::Subscribe(Position::Initial)) => "Subscribe".to_owned(),
            Action::Source(command) => format!("{command:?}"),
            action => format!("{action:?}"),
        };
        self.link.poll(self.now).into_iter().map(describe).collect::<Vec<_>>().join(" ")
    }

    fn poll_at_deadline(&mut self) -> String {
        self.now = self.link.deadline().expect("a deadline");
        self.poll()
    }

    fn source(&mut self, event: SourceEvent<Body>) {
        self.link.on_source_event(self.now, event);
    }

    fn destination(&mut self, event: DestinationEvent) {
        self.link.on_destination_event(self.now, event);
    }

    fn deliver(&mut self, tags: impl IntoIterator<Item = u64>) {
        for tag in tags {
            let headers = [b"\x0fx-stream-offsetl".as_slice(), &(10 * tag).to_be_bytes()].concat();
            let properties =
                Properties { headers: Some(&headers), ..Properties::default() }.encode();
            let message = Body(Message::from_parts("", &tag.to_string(), &properties, b""));
            self.source(SourceEvent::Delivery { tag, message });
        }
    }

    fn confirm(&mut self, number: u64) {
        self.destination(DestinationEvent::Confirmed { number });
    }

    fn refuse(&mut self, number: u64) {
        self.destination(DestinationEvent::Refused { number, refusal: PublishRefusal::Unroutable });
    }
}

#[test]
fn refused_messages_are_not_acknowledged_and_are_retried_in_order() {
    let mut fixture = Fixture::new(DeleteAfter::Never);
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
fn stalled_shovel_backs_off_and_returns_all_but_one_message() {
    let mut fixture = Fixture::new(DeleteAfter::Never);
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
    let mut fixture = Fixture::new(DeleteAfter::Never);
    fixture.deliver(1..=2);
    fixture.poll();
    fixture.link.on_destination_failed(fixture.now, "connection refused");
    assert_eq!(fixture.poll_at_deadline(), "OpenDestination");
    assert_eq!(fixture.link.progress().state, ShovelState::Terminated);
    fixture.destination(DestinationEvent::Opened);
    assert_eq!(fixture.poll(), "3:1");
}

#[test]
fn tags_of_a_failed_source_are_never_acknowledged() {
    let mut fixture = Fixture::new(DeleteAfter::Never);
    fixture.deliver([1]);
    fixture.poll();
    fixture.link.on_source_failed(fixture.now, "connection reset");
    fixture.confirm(1);
    assert_eq!(fixture.poll(), "CloseDestination");
    assert_eq!(fixture.poll_at_deadline(), "OpenSource OpenDestination");
}

#[test]
fn queue_length_is_the_length_at_the_start() {
    let mut fixture = Fixture::new(DeleteAfter::QueueLength);
    fixture.deliver(1..=5);
    assert_eq!(fixture.poll(), "1:1 2:2 3:3");
    (1..=3).for_each(|number| fixture.confirm(number));
    assert!(fixture.link.is_finished());
    assert_eq!(fixture.poll(), "Ack(1) Ack(2) Ack(3)");
}

fn stream_fixture(delete_after: DeleteAfter) -> Fixture {
    Fixture::with_cursor(delete_after, Some(StreamCursor::new(Position::Initial, 77)))
}

/// Fails the source, reconnects both ends and returns the subscription.
fn reconnect(fixture: &mut Fixture) -> String {
    fixture.link.on_source_failed(fixture.now, "connection reset");
    fixture.poll_at_deadline();
    fixture.source(SourceEvent::Opened { ready: 0 });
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
    assert_eq!(fixture.link.progress().source_offset, Some(20));
    assert_eq!(reconnect(&mut fixture), "Subscribe(Offset(20))");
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
    assert_eq!(fixture.poll(), "Ack(1) Subscribe(Offset(40)) 7:2");
    assert_eq!(fixture.link.resume_position(), Position::Offset(20));
}

#[test]
fn messages_beyond_the_limit_do_not_advance_a_stream() {
    let mut fixture = stream_fixture(DeleteAfter::Count(1));
    fixture.deliver(1..=3);
    assert_eq!(fixture.poll(), "1:1");
    fixture.confirm(1);
    assert!(fixture.link.is_finished());
    assert_eq!(fixture.link.resume_position(), Position::Offset(11));
}
