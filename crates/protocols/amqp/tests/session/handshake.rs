//! Tests of the protocol header, authentication and negotiation.

use amq_protocol::protocol::{AMQPClass, connection};
use amq_protocol::types::{AMQPValue, FieldTable, ShortString};
use amqp::config::SessionConfig;
use client_api::request::{Error, Reply, Request, SaslCredentials};
use client_api::status::SaslMechanism;
use connection_driver::protocol::{Limits, Protocol as _};
use connection_driver::session::Session as _;

use crate::harness::{Harness, ReceivedFrame, capabilities, open, start_ok, tune_ok};

const HEADER: &[u8] = b"AMQP\x00\x00\x09\x01";

fn awaiting_start_ok() -> Harness {
    let mut harness = Harness::new(SessionConfig::default());
    harness.feed(HEADER);
    harness.take_frames();
    harness
}

fn awaiting_tune_ok() -> Harness {
    let mut harness = awaiting_start_ok();
    harness.send_method(0, start_ok(&capabilities()));
    harness.take_frames();
    harness
}

#[test]
fn unsupported_header_receives_amqp_header() {
    for (header, reason) in [
        (&b"AMQP\x00\x01\x00\x00"[..], "protocol version 0.1.0.0 is not supported"),
        (b"AMQP\x03\x01\x00\x00", "protocol version 3.1.0.0 is not supported"),
        (
            b"GET / HTTP/1.1\r\n\r\n",
            "looks like an HTTP request: the HTTP API listens on another port",
        ),
        (
            &[0x16, 3, 1, 2, 0, 1, 0, 1, 252, 3, 3],
            "looks like a TLS client hello: TLS connections go to another port",
        ),
        (b"\0\0\0\0\0\0\0\0\0", r"bad protocol header '\x00\x00\x00\x00\x00\x00\x00\x00'"),
    ] {
        let mut harness = Harness::new(SessionConfig::default());
        harness.feed(header);
        assert_eq!(harness.take_bytes(), HEADER);
        assert!(harness.session.wants_close());
        assert_eq!(harness.session.close_reason(), Some(reason));
    }
}

#[test]
fn nothing_is_sent_before_header_is_complete() {
    let mut harness = Harness::new(SessionConfig::default());
    harness.feed(&HEADER[..7]);
    assert!(harness.take_bytes().is_empty());
    harness.feed(&HEADER[7..]);
    assert_eq!(harness.take_frames().len(), 1);
}

#[test]
fn amqp_0_9_header_is_accepted() {
    let mut harness = Harness::new(SessionConfig::default());
    harness.feed(b"AMQP\x01\x01\x00\x09");
    assert!(matches!(
        harness.take_method(0),
        AMQPClass::Connection(connection::AMQPMethod::Start(_))
    ));
}

#[test]
fn all_capabilities_are_advertised() {
    let mut harness = Harness::new(SessionConfig::default());
    harness.feed(HEADER);
    let AMQPClass::Connection(connection::AMQPMethod::Start(start)) = harness.take_method(0) else {
        panic!("expected connection.start");
    };
    let Some(AMQPValue::FieldTable(capabilities)) =
        start.server_properties.inner().get("capabilities")
    else {
        panic!("no capabilities");
    };
    let names: Vec<_> = capabilities.inner().keys().map(ShortString::as_str).collect();
    assert_eq!(
        names,
        [
            "authentication_failure_close",
            "basic.nack",
            "connection.blocked",
            "consumer_cancel_notify",
            "consumer_priorities",
            "direct_reply_to",
            "exchange_exchange_bindings",
            "job_commands",
            "message_groups",
            "per_consumer_qos",
            "publisher_confirms"
        ]
    );
    assert_eq!(start.locales.as_bytes(), b"en_US");
    assert_eq!(
        start.server_properties.inner().get("product"),
        Some(&AMQPValue::LongString("RabbitMQ".into()))
    );
}

fn login(mechanism: &str, response: &[u8], mechanisms: Vec<SaslMechanism>) -> Harness {
    let config = SessionConfig { mechanisms, ..SessionConfig::default() };
    let mut harness = Harness::new(config);
    harness.feed(HEADER);
    harness.take_frames();
    harness.send_method(
        0,
        AMQPClass::Connection(connection::AMQPMethod::StartOk(connection::StartOk {
            client_properties: capabilities(),
            mechanism: mechanism.into(),
            response: response.to_vec().into(),
            locale: "en_US".into(),
        })),
    );
    harness
}

#[test]
fn all_sasl_mechanisms_are_parsed() {
    let all = || {
        vec![
            SaslMechanism::Plain,
            SaslMechanism::Amqplain,
            SaslMechanism::External,
            SaslMechanism::Anonymous,
        ]
    };
    let password = |name| SaslCredentials::Password {
        name,
        user: "joe".to_owned(),
        password: b"se\0cret".to_vec(),
    };
    for (mechanism, response, expected) in [
        ("PLAIN", &b"\0joe\0se\0cret"[..], password("PLAIN")),
        ("PLAIN", b"other\0joe\0se\0cret", password("PLAIN")),
        (
            "AMQPLAIN",
            b"\x05LOGINS\0\0\0\x03joe\x08PASSWORDS\0\0\0\x07se\0cret",
            password("AMQPLAIN"),
        ),
        ("EXTERNAL", b"", SaslCredentials::External),
        ("ANONYMOUS", b"anything", SaslCredentials::Anonymous),
    ] {
        let mut harness = login(mechanism, response, all());
        match harness.requests.remove(0) {
            Request::Authenticate { mechanism, .. } => assert_eq!(mechanism, expected),
            other => panic!("{other:?}"),
        }
        assert!(matches!(
            harness.take_method(0),
            AMQPClass::Connection(connection::AMQPMethod::Tune(_))
        ));
    }
}

#[test]
fn unknown_mechanisms_are_refused() {
    let mut harness = login("EXTERNAL", b"", vec![SaslMechanism::Plain]);
    harness.expect_close(503, "COMMAND_INVALID - unknown authentication mechanism 'EXTERNAL'");
    assert!(harness.requests.is_empty());
}

#[test]
fn malformed_responses_are_refused_logins() {
    for (mechanism, response) in
        [("PLAIN", &b"joe"[..]), ("PLAIN", b""), ("AMQPLAIN", b"\x05LOGIN"), ("AMQPLAIN", b"")]
    {
        let mut harness =
            login(mechanism, response, vec![SaslMechanism::Plain, SaslMechanism::Amqplain]);
        let text = format!(
            "ACCESS_REFUSED - Login was refused using authentication mechanism {mechanism}. The response is malformed."
        );
        harness.expect_close(403, &text);
        assert!(harness.requests.is_empty());
    }
}

#[test]
fn refused_login_sends_close_to_capable_client() {
    let mut harness = awaiting_start_ok();
    harness.replies.push(Reply::Refused(Error::new(403, "user 'guest' - invalid credentials")));
    harness.send_method(0, start_ok(&capabilities()));
    harness.expect_close(403, "ACCESS_REFUSED - user 'guest' - invalid credentials");
    assert!(!harness.session.wants_close());
    harness.send_method(
        0,
        AMQPClass::Connection(connection::AMQPMethod::CloseOk(connection::CloseOk {})),
    );
    assert!(harness.session.wants_close());
    assert_eq!(
        harness.session.close_reason(),
        Some("login refused: user 'guest' - invalid credentials")
    );
}

#[test]
fn refused_login_without_capability_closes_after_delay() {
    let mut harness = awaiting_start_ok();
    harness.replies.push(Reply::Refused(Error::new(403, "no")));
    harness.send_method(0, start_ok(&FieldTable::default()));
    assert_eq!(harness.take_frames(), []);
    harness.tick(2_999);
    assert!(!harness.session.wants_close());
    harness.feed(b"more");
    harness.tick(3_000);
    assert!(harness.session.wants_close());
    assert_eq!(harness.take_frames(), []);
}

/// Clients report any failure between `connection.start` and `connection.tune` as a wrong password.
#[test]
fn temporary_refusal_precedes_start_or_follows_tune() {
    let error = Error::unavailable("try again");
    let mut harness = Harness::new(SessionConfig::default());
    harness.session.on_unavailable(&error);
    harness.feed(HEADER);
    harness.expect_close(320, "CONNECTION_FORCED - try again");
    assert!(harness.session.wants_close());

    let mut harness = awaiting_start_ok();
    harness.replies.push(Reply::Refused(error));
    harness.send_method(0, start_ok(&capabilities()));
    assert!(matches!(
        harness.take_method(0),
        AMQPClass::Connection(connection::AMQPMethod::Tune(_))
    ));
    harness.send_method(0, tune_ok(1, 4096, 0));
    harness.send_method(0, open("/"));
    harness.expect_close(320, "CONNECTION_FORCED - try again");
    assert!(matches!(harness.requests[..], [Request::Authenticate { .. }]));
}

#[test]
fn limits_may_be_lowered_and_not_raised() {
    let assert_refused = |channel_max, frame_max, text: &str| {
        let mut harness = awaiting_tune_ok();
        harness.send_method(0, tune_ok(channel_max, frame_max, 0));
        harness.expect_close(530, &format!("NOT_ALLOWED - {text}"));
    };
    assert_refused(
        2047,
        131_073,
        "negotiated frame_max = 131073 is higher than the maximum allowed value (131072)",
    );
    assert_refused(
        2047,
        0,
        "negotiated frame_max = 0 is higher than the maximum allowed value (131072)",
    );
    assert_refused(
        2047,
        4095,
        "negotiated frame_max = 4095 is lower than the minimum allowed value (4096)",
    );
    assert_refused(
        2048,
        131_072,
        "negotiated channel_max = 2048 is higher than the maximum allowed value (2047)",
    );
    assert_refused(
        0,
        131_072,
        "negotiated channel_max = 0 (no limit) is higher than the maximum allowed value (2047)",
    );
    let mut harness = awaiting_tune_ok();
    harness.send_method(0, tune_ok(1, 4096, 5));
    harness.send_method(0, open("v"));
    assert!(matches!(
        harness.take_method(0),
        AMQPClass::Connection(connection::AMQPMethod::OpenOk(_))
    ));
    let status = harness.session.status();
    assert_eq!((status.channel_max, status.frame_max, status.heartbeat), (1, 4096, 5));
    assert_eq!((status.user.as_str(), status.vhost.as_str()), ("guest", "v"));
}

#[test]
fn refused_vhost_closes_connection() {
    let mut harness = awaiting_tune_ok();
    harness.send_method(0, tune_ok(1, 4096, 5));
    harness.replies.push(Reply::Refused(Error::not_allowed("vhost v not found")));
    harness.send_method(0, open("v"));
    harness.expect_close(530, "NOT_ALLOWED - vhost v not found");
}

#[test]
fn methods_in_the_wrong_state_are_channel_errors() {
    let mut harness = awaiting_start_ok();
    harness.send_method(0, open("/"));
    harness.expect_close(504, "CHANNEL_ERROR - unexpected method in connection state starting");
    let mut harness = awaiting_tune_ok();
    harness.send_method(0, open("/"));
    harness.expect_close(504, "CHANNEL_ERROR - unexpected method in connection state tuning");
    let mut harness = Harness::open();
    harness.send_method(0, open("/"));
    harness.expect_close(504, "CHANNEL_ERROR - unexpected method in connection state running");
}

#[test]
fn channels_must_wait_for_the_handshake() {
    let mut harness = awaiting_tune_ok();
    harness.feed(&[1, 0, 1, 0, 0, 0, 5, 0, 20, 0, 10, 0, 0xce]);
    harness.expect_close(505, "UNEXPECTED_FRAME - type 1, all octets = <<0,20,0,10,0>>");
}

#[test]
fn start_ok_above_initial_frame_max_is_refused() {
    let mut harness = awaiting_start_ok();
    let mut properties = capabilities();
    properties.insert("noise".into(), AMQPValue::LongString(vec![7; 9000].into()));
    harness.send_method(0, start_ok(&properties));
    let frames = harness.take_frames();
    let Some(ReceivedFrame::Method(0, AMQPClass::Connection(connection::AMQPMethod::Close(close)))) =
        frames.last()
    else {
        panic!("expected connection.close, got {frames:?}");
    };
    assert_eq!(close.reply_code, 501);
    assert!(close.reply_text.as_str().contains("{frame_too_large,"), "{}", close.reply_text);
}

#[test]
fn incomplete_handshake_times_out() {
    let mut harness = awaiting_tune_ok();
    harness.tick(9_999);
    assert!(!harness.session.wants_close());
    harness.tick(10_000);
    assert!(harness.session.wants_close());
    assert_eq!(harness.session.close_reason(), Some("handshake timeout"));
    let mut harness = Harness::open_with(
        SessionConfig {
            limits: Limits { handshake_timeout_ms: 10, ..Limits::default() },
            ..SessionConfig::default()
        },
        &capabilities(),
    );
    harness.tick(11);
    assert!(!harness.session.wants_close());
}

#[test]
fn update_secret_is_forwarded_to_broker() {
    let update = || {
        AMQPClass::Connection(connection::AMQPMethod::UpdateSecret(connection::UpdateSecret {
            new_secret: "s".into(),
            reason: "r".into(),
        }))
    };
    let mut harness = Harness::open();
    harness.send_method(0, update());
    assert!(matches!(
        harness.take_method(0),
        AMQPClass::Connection(connection::AMQPMethod::UpdateSecretOk(_))
    ));
    harness.replies.push(Reply::Refused(Error::not_allowed("no")));
    harness.send_method(0, update());
    harness.expect_close(530, "NOT_ALLOWED - no");
}
