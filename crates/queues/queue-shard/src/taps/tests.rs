use message::filter::MessageFilter;
use message::table::Value;
use model::refusal::RefusalKind;

use super::*;

fn spec(id: usize, user: &str) -> TapSpec {
    TapSpec {
        id: id.to_string(),
        user: (user.to_owned(), None),
        is_administrator: user == "admin",
        vhost: "/".to_owned(),
        source: TapSource::Exchange("x".to_owned()),
        filter: MessageFilter::default(),
    }
}

fn message(key: &str, headers: &[(&str, &str)], body: &[u8]) -> Message {
    let mut encoded = Vec::new();
    for (name, value) in headers {
        table::append(&mut encoded, name, Value::string(value.as_bytes()));
    }
    let properties = Properties { headers: Some(&encoded[..]), ..Properties::default() };
    Message::from_parts("first", key, &properties.encode(), body)
}

/// Routes a message through the exchanges `first` and `x` to the queues 1 and 2.
fn route(taps: &Taps, vhost: &str, message: &Message) {
    let exchanges = [Name::from("first"), Name::from("x")];
    taps.observe(vhost, &exchanges, &[QueueId(1), QueueId(2)], message, || None);
}

#[tokio::test]
async fn a_tap_sees_only_its_source_in_its_virtual_host() {
    let taps = Arc::new(Taps::default());
    let sources = [
        (TapSource::Exchange("x".to_owned()), vec![QueueId(1), QueueId(2)]),
        (TapSource::Exchange("y".to_owned()), vec![]),
        (TapSource::Queue(QueueId(2)), vec![QueueId(2)]),
        (TapSource::Queue(QueueId(3)), vec![]),
    ];
    for (source, expected) in sources {
        let spec = TapSpec { source, ..spec(0, "app") };
        assert!(taps.poll(&spec).unwrap().is_new);
        route(&taps, "/", &message("key", &[], b""));
        route(&taps, "other", &message("key", &[], b""));
        let messages = taps.poll(&spec).unwrap().messages;
        let queues: Vec<_> = messages.into_iter().flat_map(|copy| copy.queues).collect();
        assert_eq!(queues, expected);
    }
    assert!(taps.is_watched("/") && !taps.is_watched("other"));
}

#[tokio::test]
async fn another_user_cannot_poll_a_tap_by_its_id() {
    let taps = Arc::new(Taps::default());
    taps.poll(&spec(0, "app")).unwrap();
    route(&taps, "/", &message("key", &[], b""));
    let namesake = TapSpec { user: ("app".into(), Some("http".into())), ..spec(0, "app") };
    for other in [spec(0, "other"), namesake] {
        assert!(taps.poll(&other).unwrap().messages.is_empty());
    }
    assert_eq!(taps.poll(&spec(0, "app")).unwrap().messages.len(), 1);
}

#[tokio::test]
async fn a_full_buffer_counts_what_it_skips() {
    let (taps, spec) = (Arc::new(Taps::default()), spec(0, "app"));
    taps.poll(&spec).unwrap();
    let large = message("key", &[("BCC", "hidden")], &vec![0; 2 * MAX_COPIED_BYTES]);
    for _ in 0..1000 {
        route(&taps, "/", &large);
    }
    let batch = taps.poll(&spec).unwrap();
    assert_eq!(batch.messages.len() as u64 + batch.skipped, 1000);
    assert!((batch.messages.len() * MAX_COPIED_BYTES) as u64 <= BUFFER_BYTES);
    let copy = &batch.messages[0];
    assert_eq!((copy.body.len(), copy.body_bytes), (MAX_COPIED_BYTES, 2 * MAX_COPIED_BYTES));
    assert_eq!(Properties::parse(&copy.properties).unwrap().header("BCC"), None);

    route(&taps, "/", &message("key", &[("large", "x".repeat(MAX_COPIED_BYTES).as_str())], b""));
    let batch = taps.poll(&spec).unwrap();
    assert_eq!((batch.skipped, batch.messages[0].headers_omitted), (0, true));
}

#[tokio::test(start_paused = true)]
async fn a_tap_expires_unless_it_is_polled() {
    let (taps, spec) = (Arc::new(Taps::default()), spec(0, "app"));
    for poll in 0..5 {
        assert_eq!(taps.poll(&spec).unwrap().is_new, poll == 0);
        tokio::time::sleep(LIFETIME / 2).await;
    }
    tokio::time::sleep(LIFETIME).await;
    assert!(!taps.is_active.load(Relaxed) && taps.all.load().is_empty());
    assert!(taps.poll(&spec).unwrap().is_new);
}

#[tokio::test]
async fn other_users_cannot_use_up_the_taps_of_administrators() {
    let taps = Arc::new(Taps::default());
    let create = |user: &str| (0..100).filter(|id| taps.poll(&spec(*id, user)).is_ok()).count();
    for user in 0..MAX_TAPS / MAX_TAPS_PER_USER {
        assert_eq!(create(&user.to_string()), MAX_TAPS_PER_USER);
    }
    assert_eq!(taps.poll(&spec(0, "late")).unwrap_err().kind, RefusalKind::LimitReached);
    assert_eq!(create("admin"), MAX_TAPS);
}
