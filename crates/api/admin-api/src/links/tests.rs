use serde_json::json;

use super::*;
use crate::from_json;

/// Parses a minimal definition with `changes` applied.
fn parse(changes: &Value) -> Result<LinkSpec, String> {
    let mut definition =
        json!({"src-uri": "amqp://", "src-queue": "a", "dest-uri": "amqp://", "dest-queue": "b"});
    for (key, value) in changes.as_object().unwrap() {
        definition[key] = value.clone();
    }
    LinkSpec::of_shovel("n", &definition)
}

fn uri(text: &str) -> EndpointUri {
    text.parse().unwrap()
}

fn table(entries: &Value) -> FieldTable {
    from_json::table(entries.as_object().unwrap()).unwrap()
}

fn queue(name: &str) -> QueueTarget {
    QueueTarget { name: name.to_owned(), arguments: Some(FieldTable::default()) }
}

fn defaults() -> LinkSpec {
    let local = EndpointUri { vhost: "/".to_owned(), credentials: None, remote: None };
    LinkSpec {
        source: SourceSpec {
            uris: vec![local.clone()],
            origin: Origin::Queue(queue("a")),
            prefetch: 1000,
            delivery_limit: Some(20),
            may_be_auto_delete: true,
            keeps_messages: false,
            consumer_tag: String::from("shovel"),
            consumer_arguments: FieldTable::default(),
            delete_after: DeleteAfter::Never,
            delete_after_duration: None,
            may_be_stream: true,
            reports_backlog: false,
        },
        destination: DestinationSpec {
            uris: vec![local],
            target: Target::Queue { queue: queue("b"), keeps_route: false },
            add_forward_headers: false,
            add_timestamp_header: false,
            publish_properties: Map::new(),
            is_mandatory: true,
            trusts_user_id: true,
        },
        reconnect_delay: Some(Duration::from_secs(5)),
        hop_filter: None,
        is_on_demand: false,
    }
}

#[test]
fn keys_and_aliases_change_the_defaults() {
    type Change = fn(&mut LinkSpec);
    let cases: &[(Value, Change)] = &[
        (json!({}), |_| {}),
        (json!({"src-exchange": null, "dest-address": null, "reconnect-delay": null}), |_| {}),
        (json!({"src-protocol": "local", "dest-protocol": "amqp091"}), |_| {}),
        (json!({"ack-mode": "no-ack", "internal": false, "dest-queue-args": []}), |_| {}),
        (json!({"src-consumer-args": {"x-stream-offset": null}}), |_| {}),
        (json!({"src-consumer-args": {"x-stream-offset": ""}}), |_| {}),
        (json!({"src-uri": ["amqp:///%2F"]}), |_| {}),
        (json!({"prefetch-count": 5}), |spec| spec.source.prefetch = 5),
        (json!({"prefetch-count": 5, "src-prefetch-count": 6}), |spec| spec.source.prefetch = 6),
        (json!({"src-prefetch-count": 0}), |spec| spec.source.prefetch = 8192),
        (json!({"src-prefetch-count": 70_000}), |spec| spec.source.prefetch = 8192),
        (json!({"delete-after": 0}), |spec| spec.source.delete_after = DeleteAfter::Count(0)),
        (json!({"delete-after": "7"}), |spec| spec.source.delete_after = DeleteAfter::Count(7)),
        (json!({"src-delete-after": "queue-length"}), |spec| {
            spec.source.delete_after = DeleteAfter::QueueLength;
        }),
        (json!({"src-delete-after-duration": 90}), |spec| {
            spec.source.delete_after_duration = Some(Duration::from_secs(90));
        }),
        (json!({"reconnect-delay": 0}), |spec| spec.reconnect_delay = None),
        (json!({"reconnect-delay": 0.001}), |spec| {
            spec.reconnect_delay = Some(Duration::from_millis(100));
        }),
        (json!({"src-consumer-name": "t", "src-consumer-args": {"x-priority": 1}}), |spec| {
            spec.source.consumer_tag = String::from("t");
            spec.source.consumer_arguments = table(&json!({"x-priority": 1}));
        }),
        (json!({"src-auto-delete": false}), |spec| spec.source.may_be_auto_delete = false),
        (json!({"src-keep-messages": true}), |spec| spec.source.keeps_messages = true),
        (json!({"src-predeclared": true}), |spec| {
            spec.source.origin = Origin::Queue(QueueTarget { arguments: None, ..queue("a") });
        }),
        (json!({"src-queue": null, "src-exchange": "x", "src-exchange-key": "#"}), |spec| {
            let arguments = table(&json!({"x-queue-type": "quorum", "x-delivery-limit": i32::MAX}));
            let (name, binding_key) = ("x".into(), "#".into());
            spec.source.origin = Origin::Exchange { name, binding_key, arguments };
            spec.source.delivery_limit = Some(i32::MAX as u64);
        }),
        (
            json!({"src-queue": null, "src-exchange": "x", "src-queue-args": {"x-queue-type": "classic"}}),
            |spec| {
                let arguments = table(&json!({"x-queue-type": "classic"}));
                let (name, binding_key) = ("x".into(), String::new());
                spec.source.origin = Origin::Exchange { name, binding_key, arguments };
            },
        ),
        (json!({"dest-queue-args": {"x-queue-type": "quorum"}, "dest-keep-route": true}), |spec| {
            let arguments = Some(table(&json!({"x-queue-type": "quorum"})));
            let queue = QueueTarget { arguments, ..queue("b") };
            spec.destination.target = Target::Queue { queue, keeps_route: true };
        }),
        (json!({"dest-queue": null, "dest-exchange-key": "k"}), |spec| {
            spec.destination.target =
                Target::Exchange { name: None, routing_key: Some("k".into()) };
        }),
        (json!({"dest-queue": "a", "dest-uri": ["amqp:///v", "amqp://h"]}), |spec| {
            spec.destination.uris = vec![uri("amqp:///v"), uri("amqp://h")];
            spec.destination.target = Target::Queue { queue: queue("a"), keeps_route: false };
        }),
        (json!({"add-forward-headers": true, "dest-add-timestamp-header": true}), |spec| {
            spec.destination.add_forward_headers = true;
            spec.destination.add_timestamp_header = true;
        }),
        (json!({"publish-properties": {"priority": 2, "type": null}}), |spec| {
            spec.destination.publish_properties.insert("priority".to_owned(), json!(2));
        }),
    ];
    for (changes, change) in cases {
        let mut expected = defaults();
        change(&mut expected);
        assert_eq!(parse(changes), Ok(expected), "{changes}");
    }
}

#[test]
fn invalid_definitions_are_refused_without_quoting_credentials() {
    let cases = [
        (json!({"src-queue": null}), "Must specify 'src-exchange' or 'src-queue'"),
        (json!({"src-exchange": "x"}), "Cannot specify 'src-exchange' and 'src-queue'"),
        (json!({"dest-exchange": "x"}), "Cannot specify 'dest-exchange' and 'dest-queue'"),
        (json!({"src-uri": null}), r#"Key "src-uri" not found in n"#),
        (json!({"bogus": 1}), r#"Unrecognised terms [{<<"bogus">>,1}] in n"#),
        (json!({"src-url": "amqp://u:secret@h"}), r#"[{<<"src-url">>,...}]"#),
        (json!({"amqp://u:secret@h": 1}), "Unrecognised terms"),
        (json!({"ack-mode": "no-ack", "delete-after": 1}), "'no-ack' and numerical"),
        (json!({"ack-mode": "amqp://u:secret@h"}), "ack-mode should be one of"),
        (json!({"src-protocol": "amqp10", "src-queue": null}), "AMQP 1.0 is not supported"),
        (json!({"src-consumer-args": {"x-stream-offset": "7"}}), "x-stream-offset should be"),
        (
            json!({"src-consumer-args": {"x-stream-offset": 7}, "delete-after": "queue-length"}),
            "cannot be used with a stream",
        ),
        (
            json!({"src-consumer-args": {"x-stream-offset": "1h"}, "src-queue": null, "src-exchange": "x"}),
            "needs a stream",
        ),
        (
            json!({"src-consumer-args": {"x-stream-offset": "next", "x-stream-automatic-offset-tracking": true}}),
            "saves its own offset",
        ),
        (json!({"src-delete-after": -1}), "src-delete-after should be a number"),
        (json!({"delete-after-duration": 0}), "should be greater than 0"),
        (json!({"reconnect-delay": -1}), "reconnect-delay should be a number"),
        (json!({"dest-predeclared": 1}), "dest-predeclared should be boolean"),
        (json!({"src-queue": ""}), "src-queue should not be empty"),
        (json!({"dest-queue": "q".repeat(256)}), "dest-queue is longer than 255 bytes"),
        (json!({"dest-exchange-key": "k".repeat(256)}), "longer than 255 bytes"),
        (json!({"dest-queue": "a"}), "the same queue"),
        (json!({"dest-queue": null, "dest-exchange": "", "dest-exchange-key": "a"}), "same queue"),
        (json!({"dest-keep-route": true, "dest-queue": null}), "'dest-keep-route' needs"),
        (json!({"dest-keep-route": true, "dest-uri": "amqp://h"}), "'dest-keep-route' needs"),
        (json!({"publish-properties": {"headers": {}}}), "] in publish-properties"),
        (json!({"publish-properties": {"priority": 256}}), "priority must be 0 to 255"),
        (json!({"publish-properties": {"expiration": "soon"}}), "expiration should be"),
        (json!({"src-uri": []}), "a list of URIs"),
        (json!({"src-uri": "http://u:secret@h"}), "must start with amqp://"),
        (json!({"src-uri": "amqp://u:secret"}), "invalid port"),
        (json!({"src-uri": "amqp://u:secret@h:0"}), "invalid port"),
        (json!({"src-uri": "amqp://u:1/secret@h"}), "percent-encoded"),
        (json!({"src-uri": "amqp://u:1#secret@h"}), "percent-encoded"),
        (json!({"src-uri": "amqp://secret@/v"}), "needs a password"),
        (json!({"src-uri": "amqp://h/a/b"}), "%2F"),
        (json!({"src-uri": format!("amqp:///{}", "v".repeat(256))}), "longer than 255 bytes"),
        (json!({"src-uri": "amqp://h?heartbeat=secret"}), "heartbeat is not an integer"),
        (json!({"src-uri": "amqps://"}), "needs a host"),
        (json!({"src-uri": "amqps://h?password=secret"}), "encrypted private keys"),
        (json!({"src-uri": "amqps://h?keyfile=k"}), "keyfile needs certfile"),
        (json!({"src-uri": "amqps://h?verify=no"}), "verify must be"),
    ];
    for (changes, expected) in cases {
        let error = parse(&changes).unwrap_err();
        assert!(error.contains(expected) && !error.contains("secret"), "{changes}: {error}");
    }
    assert!(LinkSpec::of_shovel(&"n".repeat(256), &json!({})).unwrap_err().contains("255 bytes"));
}

#[test]
fn uris_are_decoded_and_displayed_without_credentials() {
    let cases = [
        ("amqp://", "amqp://", "/", None),
        ("amqp:///%2f", "amqp://", "/", None),
        ("amqp:///..", "amqp:///..", "..", None),
        ("amqp://u:p@", "amqp://", "/", Some(("u", "p"))),
        ("amqp://u:p%40%2F@/a%2Fb", "amqp:///a%2Fb", "a/b", Some(("u", "p@/"))),
        ("amqp://h/", "amqp://h:5672", "/", None),
        ("amqp://u@h", "amqp://h:5672", "/", Some(("u", "guest"))),
        ("amqp://u:@h", "amqp://h:5672", "/", Some(("u", ""))),
        ("amqp://:token@10.0.0.1:1/v?frame_max=1", "amqp://10.0.0.1:1/v", "v", Some(("", "token"))),
        ("AMQPS://u:p@[::1]/v", "amqps://[::1]:5671/v", "v", Some(("u", "p"))),
    ];
    for (text, displayed, vhost, credentials) in cases {
        let parsed = uri(text);
        let found =
            parsed.credentials.as_ref().map(|login| (login.user.as_str(), login.password.as_str()));
        assert_eq!(parsed.to_string(), displayed, "{text}");
        assert_eq!((parsed.vhost.as_str(), found), (vhost, credentials), "{text}");
    }
}

#[test]
fn query_parameters_set_connection_options() {
    let text = "amqps://h?cacertfile=/a+b&certfile=%2Fc&keyfile=/k&verify=verify_none\
                &server_name_indication=s&heartbeat=5&connection_timeout=9&auth_mechanism=external";
    let expected = RemoteUri {
        host: "h".into(),
        port: 5671,
        tls: Some(TlsOptions {
            ca: Some("/a+b".into()),
            identity: Some(("/c".into(), "/k".into())),
            server_name: Some("s".into()),
            verifies_peer: false,
        }),
        heartbeat: Some(5),
        connection_timeout_ms: Some(9),
        is_external_auth: true,
    };
    assert_eq!(uri(text).remote, Some(expected));
    assert!(uri("amqps://h").remote.unwrap().tls.unwrap().verifies_peer);
}

#[test]
fn timeouts_are_clamped() {
    for heartbeat in [0, 61, 100_000] {
        let text = format!("amqp://h?heartbeat={heartbeat}&connection_timeout=86400000");
        let remote = uri(&text).remote.unwrap();
        assert_eq!((remote.heartbeat, remote.connection_timeout_ms), (Some(60), Some(60_000)));
    }
}

#[test]
fn stored_shovel_round_trips_and_is_redacted() {
    let definition = json!({"src-uri": "amqp://u:p@h/v", "dest-uri": ["amqp://u:p@", "u:p@h"], "src-queue": "a"});
    let stored = StoredShovel::new(definition, Some(Owner::Named("o".into())), None, 7);
    assert_eq!(
        redacted_definition(&stored.clone().into_parameter("/", "n")),
        json!({"src-uri": "amqp://h:5672/v", "dest-uri": ["amqp://", "(invalid)"], "src-queue": "a"})
    );
    let mut parameter = stored.clone().into_parameter("/", "n");
    assert!(StoredShovel::from_parameter(&parameter).is_some_and(|read| read == stored));
    parameter.component = "federation".into();
    assert!(StoredShovel::from_parameter(&parameter).is_none());
}

#[test]
fn position_survives_only_changes_that_keep_the_source() {
    let original = json!({
        "src-uri": "amqp://u:p@h/v", "src-queue": "a", "src-consumer-args": {"x-stream-offset": 0},
        "dest-uri": "amqp://", "dest-queue": "b",
    });
    let mut first = StoredShovel::new(original.clone(), None, None, 10);
    first.restored_position = Some(StreamPosition::first(None));
    let cases = [
        ("src-uri", json!("amqp://other:password@h:5672/v?heartbeat=5"), true),
        ("src-uri", json!(["amqp://h2/v", "amqp://h/v"]), true),
        ("src-prefetch-count", json!(5), true),
        ("src-queue-args", json!({"x-queue-type": "stream"}), true),
        ("dest-queue", json!("c"), true),
        ("src-uri", json!("amqp://u:p@h2/v"), false),
        ("src-uri", json!("amqp://u:p@h:5673/v"), false),
        ("src-uri", json!("amqp://u:p@h/w"), false),
        ("src-uri", json!("amqp:///v"), false),
        ("src-queue", json!("c"), false),
        ("src-consumer-args", json!({"x-stream-offset": 1}), false),
    ];
    for (key, value, is_kept) in cases {
        let mut definition = original.clone();
        definition[key] = value;
        let new = StoredShovel::new(definition, None, Some(&first), 10);
        let kept = (new.revision == first.revision, new.restored_position.is_some());
        assert_eq!(kept, (is_kept, is_kept), "{}", new.definition);
    }
    assert_ne!(StoredShovel::new(original, None, None, 20).revision, first.revision);
}

#[test]
fn only_a_relative_start_is_replaced_by_a_time() {
    let text = |text: &str| Some(AMQPValue::LongString(text.into()));
    let offset = |offset: i64| Some(AMQPValue::LongLongInt(offset));
    let cases = [
        (Position::Initial, None, None),
        (Position::Initial, text("next"), text("next")),
        (Position::Time(100), None, Some(AMQPValue::Timestamp(100))),
        (Position::Time(100), text("next"), Some(AMQPValue::Timestamp(100))),
        (Position::Time(100), text("1m"), Some(AMQPValue::Timestamp(40))),
        (Position::Time(100), text("first"), text("first")),
        (Position::Time(100), offset(3), offset(3)),
        (Position::Offset(7), text("first"), offset(7)),
    ];
    for (position, start, expected) in cases {
        let mut defined = FieldTable::default();
        if let Some(start) = start {
            defined.insert(STREAM_OFFSET.into(), start);
        }
        let arguments = position.consumer_arguments(&defined);
        assert_eq!(arguments.inner().get(STREAM_OFFSET), expected.as_ref());
    }
}
