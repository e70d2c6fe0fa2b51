//! Tests of the WebSocket handshake and framing, on a paused clock.

use connection_driver::websocket::WebSocketConfig;
use runtime::memory::MemoryBudget;
use tokio::io::{AsyncReadExt, AsyncWriteExt};

use crate::peer::{BINARY, CLOSE, TEXT, UPGRADE, Variant, variants, websocket_frame};
use crate::protocols::{Protocol, Received};

const STOMP: Variant = Variant { protocol: Protocol::Stomp, is_websocket: true };
const MQTT: Variant = Variant { protocol: Protocol::Mqtt5, is_websocket: true };
const PING: u8 = 0x89;
const PONG: u8 = 0x8a;

/// Returns the response and, if the request is accepted, whether it is cross-site.
async fn handshake(config: &WebSocketConfig, request: &str) -> (String, Option<bool>) {
    let (mut client, mut server) = tokio::io::duplex(1 << 16);
    client.write_all(format!("{request}\r\n").as_bytes()).await.unwrap();
    let accepted = config.accept(&mut server).await;
    drop(server);
    let mut response = String::new();
    client.read_to_string(&mut response).await.unwrap();
    (response, accepted.ok().map(|websocket| websocket.is_cross_site))
}

#[tokio::test(start_paused = true)]
async fn the_handshake_is_checked() {
    let endless = format!("Cookie: {}", "x".repeat(40_000));
    for (variant, from, to, expected) in [
        (MQTT, "", "", "Sec-WebSocket-Accept: s3pPLMBiTxaQ9kYGzzhZRbK+xOo=\r\n"),
        (MQTT, "/ws", "/ws?token=1", "Sec-WebSocket-Protocol: mqtt\r\n"),
        (STOMP, "mqtt", "v10.stomp", "Sec-WebSocket-Protocol: v12.stomp\r\n"),
        (STOMP, "v12.stomp", "other", "xOo=\r\n\r\n"),
        (MQTT, "mqtt", "other", " 400 "),
        (MQTT, "/ws", "/ws/", " 404 "),
        (MQTT, "GET", "POST", " 426 "),
        (MQTT, "HTTP/1.1", "HTTP/1.0", " 426 "),
        (MQTT, ", Upgrade", "", " 426 "),
        (MQTT, "websocket", "h2c", " 426 "),
        (MQTT, "13", "8", " 426 "),
        (MQTT, "-Key", "-Other", " 426 "),
        (MQTT, "GET", "\x10\x0c\0\x04MQTT", " 400 "),
        (MQTT, "Connection: ", &endless, " 400 "),
    ] {
        let request = UPGRADE.replacen(from, to, 1);
        let (response, accepted) = handshake(&variant.websocket().unwrap(), &request).await;
        assert!(response.contains(expected), "{from}: {response}");
        assert_eq!(accepted.is_some(), response.starts_with("HTTP/1.1 101 "), "{from}");
    }
}

#[tokio::test(start_paused = true)]
async fn only_local_and_listed_origins_are_trusted() {
    let listed = &["https://a.example"][..];
    for (allowed, origins, is_cross_site) in [
        (&[][..], &[][..], Some(false)),
        (&[], &["http://localhost:8080"], Some(false)),
        (&[], &["https://127.0.0.1"], Some(false)),
        (&[], &["http://[::1]:80"], Some(false)),
        (&[], &["https://a.example"], Some(true)),
        (&[], &["http://localhost.a.example"], Some(true)),
        (&[], &["http://127.0.0.1.a.example"], Some(true)),
        (&[], &["null"], Some(true)),
        (&[], &["http://localhost", "https://a.example"], Some(true)),
        (listed, &[], Some(false)),
        (listed, listed, Some(false)),
        (listed, &["http://a.example"], None),
        (listed, &["http://localhost"], None),
    ] {
        let allow_origins = allowed.iter().map(ToString::to_string).collect();
        let config = WebSocketConfig { allow_origins, ..STOMP.websocket().unwrap() };
        let headers: Vec<_> = origins.iter().map(|it| format!("Origin: {it}\r\n")).collect();
        let (response, accepted) =
            handshake(&config, &(UPGRADE.to_owned() + &headers.concat())).await;
        assert_eq!(accepted, is_cross_site, "{allowed:?} {origins:?}");
        assert_eq!(accepted.is_none(), response.contains(" 403 "));
    }
}

#[tokio::test(start_paused = true)]
async fn fragments_and_pings_may_be_split_at_any_byte() {
    for variant in variants().filter(|variant| variant.is_websocket) {
        // The capacity of the pipe is the size of the server's reads.
        for capacity in [1, 2, 3, 5, 7, 4096] {
            let (mut peer, _server) = variant.start(capacity, &MemoryBudget::default());
            let protocol = variant.protocol;
            peer.upgrade("").await;
            peer.call(&protocol.login()).await;
            let stream = [protocol.subscribe(), protocol.publish(1, 300)].concat();
            let frames = [
                (0x02, &stream[..3]),
                (0x00, &[]),
                (PING, b"ping!"),
                (PONG, b"ignored"),
                (0x80, &stream[3..201]),
                (BINARY, &stream[201..]),
            ];
            peer.write(&frames.map(|(first, payload)| websocket_frame(first, payload)).concat())
                .await;
            assert_eq!(peer.next_websocket_frame().await, Some((PONG, b"ping!".to_vec())));
            for expected in [Received::Ready, Received::Delivery(300), Received::Ack(1)] {
                assert_eq!(peer.next().await, expected);
            }
        }
    }
}

#[tokio::test(start_paused = true)]
async fn frames_may_arrive_with_the_handshake() {
    let (mut peer, _server) = MQTT.start(4096, &MemoryBudget::default());
    let login = websocket_frame(BINARY, &MQTT.protocol.login());
    peer.write(&[UPGRADE.as_bytes(), b"\r\n", &login].concat()).await;
    peer.read_upgrade_response().await;
    assert_eq!(peer.next().await, Received::Ready);
}

#[tokio::test(start_paused = true)]
async fn a_close_or_an_invalid_frame_ends_the_connection_after_the_earlier_input() {
    let frame = |first| websocket_frame(first, &[]);
    for (frames, code) in [
        (websocket_frame(CLOSE, &1001_u16.to_be_bytes()), 1000_u16),
        (frame(CLOSE), 1000),
        (frame(TEXT), 1003),
        (vec![BINARY, 0], 1002),                       // not masked
        (frame(BINARY | 0x40), 1002),                  // a reserved bit
        (frame(0x83), 1002),                           // a reserved data opcode
        (frame(0x8b), 1002),                           // a reserved control opcode
        (frame(0x80), 1002),                           // a continuation of nothing
        ([frame(0x02), frame(BINARY)].concat(), 1002), // a message within a message
        (frame(0x09), 1002),                           // a fragmented ping
        (websocket_frame(PING, &[0; 126]), 1002),
    ] {
        let (mut peer, server) = MQTT.connect().await;
        let publish = |size| websocket_frame(BINARY, &MQTT.protocol.publish(1, size));
        peer.write(&[publish(1), frames.clone(), publish(2)].concat()).await;
        let close = Some((CLOSE, code.to_be_bytes().to_vec()));
        assert_eq!(peer.next_websocket_frame().await, close, "{frames:x?}");
        assert_eq!(peer.next_websocket_frame().await, None);
        let log = server.shared.log.lock().unwrap();
        assert!(log.iter().filter(|line| line.starts_with("publish")).eq(["publish 1"]));
    }
}

#[tokio::test(start_paused = true)]
async fn stomp_frames_are_text_unless_their_body_is_not_utf8() {
    let (mut peer, _server) = STOMP.subscribe().await;
    for (body, kind) in [("é".as_bytes(), TEXT), (&[0xff], BINARY)] {
        peer.write(&websocket_frame(kind, &[b"SEND\ndestination:q\n\n", body, &[0]].concat()))
            .await;
        let (first, payload) = peer.next_websocket_frame().await.unwrap();
        assert_eq!(first, kind);
        assert!(payload.ends_with(&[body, b"\0\n"].concat()));
    }
    let (mut peer, _server) = MQTT.subscribe().await;
    peer.publish(1, 1).await;
    assert_eq!(peer.next_websocket_frame().await.unwrap().0, BINARY);
}
