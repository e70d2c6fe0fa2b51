//! Tests of the deliveries that a node holds beyond a consumer's prefetch.

use super::*;

impl Fixture {
    /// A consumer with a prefetch of 1 that runs ahead. It has message 17, and the node holds 18 to 20.
    async fn running_ahead() -> Self {
        let mut fixture = Self::with_consumer(AckMode::Client);
        fixture.client.consumers.get_mut(&CONSUMER).unwrap().spec.flow = Flow::Prefetch(1);
        for seq in 1..=16 {
            fixture.receive(response(0, vec![deliver(seq, false)]));
            fixture.acknowledge(NOW, seq);
        }
        assert!(fixture.last_command().1.starts_with("RunAhead"));
        fixture.receive(response(0, (17..=20).map(|seq| deliver(seq, false)).collect()));
        assert_eq!(fixture.delivered().await, (1..=17).collect::<Vec<_>>());
        fixture
    }

    fn acknowledge(&mut self, now: Timestamp, seq: u64) {
        self.settle(seq..=seq);
        self.client.continue_ahead(now, &mut self.outboxes);
    }

    fn has_given_back(&self, seen: &str) -> bool {
        let expected = format!("TakeBack {{ consumer: {CONSUMER:?}, seen: [{seen}] }}");
        self.client.resend_buffer.pending().any(|it| format!("{:?}", it.command) == expected)
    }
}

fn only(seq: u64) -> String {
    format!("{:?}", (Seq(seq), Seq(seq)))
}

#[tokio::test]
async fn each_acknowledgement_releases_one_message_without_the_queue() {
    let mut fixture = Fixture::running_ahead().await;
    for seq in 17..20 {
        fixture.acknowledge(NOW, seq);
        assert_eq!(fixture.delivered().await, [seq + 1]);
    }
}

#[test]
fn slow_consumer_does_not_run_ahead() {
    let mut fixture = Fixture::with_consumer(AckMode::Client);
    fixture.client.consumers.get_mut(&CONSUMER).unwrap().spec.flow = Flow::Prefetch(1);
    for seq in 1..100 {
        fixture.receive(response(0, vec![deliver(seq, false)]));
        fixture.acknowledge(NOW + Millis(11), seq);
        assert!(fixture.last_command().1.starts_with("Settle"));
    }
}

#[tokio::test]
async fn messages_go_back_when_the_consumer_slows_down() {
    let mut fixture = Fixture::running_ahead().await;
    let deadline = fixture.client.ahead.deadline().unwrap();
    assert!(fixture.client.deadline() <= Some(deadline));
    fixture.client.tick(deadline);
    assert!(fixture.has_given_back(&only(17)));
    fixture.acknowledge(deadline, 17);
    assert_eq!(fixture.delivered().await, [0; 0]);
}

#[tokio::test]
async fn deliveries_that_cross_a_recall_are_dropped() {
    let mut fixture = Fixture::running_ahead().await;
    fixture.receive(response(0, vec![QueueEvent::Recall { consumer: CONSUMER }]));
    assert!(fixture.has_given_back(&only(17)));
    fixture.acknowledge(NOW, 17);
    let taken_back = QueueEvent::TakenBack { consumer: CONSUMER };
    fixture.receive(response(0, vec![deliver(21, false), taken_back, deliver(18, false)]));
    assert_eq!(fixture.delivered().await, [18]);
}

#[tokio::test]
async fn messages_go_back_before_a_command_that_could_miss_them() {
    for command in [QueueCommand::Purge, QueueCommand::Cancel { consumer: CONSUMER }, get()] {
        let mut fixture = Fixture::running_ahead().await;
        let name = format!("{command:?}");
        let _reply = fixture.request(command);
        assert!(fixture.has_given_back(&only(17)), "{name}");
        assert_eq!(fixture.last_command().1, name);
    }
}

#[test]
fn a_request_is_repeated_while_another_node_holds_messages() {
    let mut fixture = Fixture::new();
    let mut reply_rx = fixture.request(QueueCommand::Purge);
    for reply in [Reply::Recalling, Reply::Purged(5)] {
        let (number, command) = fixture.last_command();
        assert!(command == "Purge" && reply_rx.try_recv().is_err());
        fixture.receive(response(number, vec![QueueEvent::Reply { number, reply }]));
    }
    assert!(matches!(reply_rx.try_recv(), Ok(Reply::Purged(5))));
}

#[tokio::test]
async fn attach_ends_the_wait_for_a_leader_that_has_failed() {
    let mut fixture = Fixture::running_ahead().await;
    fixture.receive(response(0, vec![QueueEvent::Recall { consumer: CONSUMER }]));
    fixture.acknowledge(NOW, 17);
    fixture.set_leader(NOW, Some(NEXT_LEADER));
    let number = fixture.last_command().0;
    let events =
        vec![QueueEvent::Attaching { number }, deliver(18, true), QueueEvent::Attached { number }];
    fixture.receive(next_leader_response(0, events));
    assert_eq!(fixture.delivered().await, [18]);
}
