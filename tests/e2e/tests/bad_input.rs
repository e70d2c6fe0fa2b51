//! Invalid frames, credentials, settings and data directories, and the errors they cause.

use std::fs::{self, File};
use std::io::{Seek, SeekFrom, Write};
use std::time::{Duration, Instant};

use e2e::broker::Broker;
use e2e::client::connect::{ConnectOptions, PROTOCOL_HEADER};
use e2e::client::topology::DURABLE;
use e2e::client::{BODY, Client, ClientError, HEADER, METHOD, assert_connection_error};
use e2e::codec::{Writer, frame};
use e2e::content::Properties;
use e2e::node::{NodeBuilder, free_port};
use e2e::table;
use memchr::memmem;

/// Asserts a connection error with one of `codes`. RabbitMQ 4.3 may close the socket without
/// sending an error instead.
fn assert_malformed_input_error(broker: &Broker, failure: &ClientError, codes: &[u16]) {
    if !broker.is_leveret() && !matches!(failure, ClientError::Channel { .. }) {
        return;
    }
    let (code, text) = connection_error(failure);
    assert!(codes.contains(&code), "{code} {text}");
}

fn connection_error(failure: &ClientError) -> (u16, &str) {
    match failure {
        ClientError::Connection { code, text, .. } => (*code, text),
        other => panic!("expected a connection error, got {other:?}"),
    }
}

#[test]
fn unsupported_protocol_header_gets_supported_header() {
    let broker = Broker::start();
    for (header, expected) in [
        (b"AMQP\x00\x01\x00\x00", b"AMQP\x03\x01\x00\x00"),
        (b"AMQP\x00\x00\x08\x00", PROTOCOL_HEADER),
        (b"GET / HT", PROTOCOL_HEADER),
        (b"rubbish!", PROTOCOL_HEADER),
    ] {
        let mut client = Client::connect_raw(broker.amqp).unwrap();
        client.write(header).unwrap();
        let response = client.read_bytes(8).unwrap();
        // RabbitMQ 4.3 prefers the header of AMQP 1.0.
        let is_other_version = !broker.is_leveret() && response.starts_with(b"AMQP");
        assert!(response == expected || is_other_version, "{header:?}: {response:?}");
        if is_other_version {
            continue;
        }
        assert_eq!(client.read_bytes(1), Err(ClientError::Disconnected));
    }
}

#[test]
fn amqp_0_9_header_is_accepted() {
    let broker = Broker::start();
    let mut client = Client::connect_raw(broker.amqp).unwrap();
    client.write(b"AMQP\x01\x01\x00\x09").unwrap();
    client.await_event(0, |event| event.id == (10, 10)).unwrap();
}

#[test]
fn oversized_frame_is_501() {
    let broker = Broker::start();
    let mut options = broker.options();
    options.frame_max = Some(8192);
    let mut client = options.connect().unwrap();
    client.open_channel(1).unwrap();
    client.send(1, &Writer::method(60, 40).u16(0).short_str("").short_str("q").u8(0)).unwrap();
    client.write(&Writer::default().u16(60).u16(0).u64(9000).u16(0).frame(HEADER, 1)).unwrap();
    client.write(&frame(BODY, 1, &[0; 9000])).unwrap();
    let failure = client.await_failure(0);
    let (code, text) = connection_error(&failure);
    assert_eq!(code, 501);
    assert!(text.starts_with("FRAME_ERROR - "), "{text}");
}

#[test]
fn oversized_frame_before_login_closes() {
    let broker = Broker::start();
    let mut options = broker.options();
    options.properties.insert("big", "x".repeat(100_000));
    let failure = options.connect().unwrap_err();
    if let Some((code, _)) = failure.reply() {
        assert_eq!(code, 501);
    } else {
        assert_eq!(failure, ClientError::Disconnected);
    }
}

#[test]
fn wrong_frame_end_is_501() {
    let broker = Broker::start();
    let mut client = broker.channel();
    let mut bytes = Writer::method(60, 10).u32(0).u16(0).u8(0).frame(METHOD, 1);
    *bytes.last_mut().unwrap() = 0xCD;
    client.write(&bytes).unwrap();
    let failure = client.await_failure(0);
    let (code, text) = connection_error(&failure);
    assert_eq!(code, 501);
    assert!(text.starts_with("FRAME_ERROR - "), "{text}");
}

#[test]
fn unknown_frame_type_is_501() {
    let broker = Broker::start();
    let mut client = broker.channel();
    client.write(&frame(7, 1, &[0; 4])).unwrap();
    let failure = client.await_failure(0);
    assert_eq!(connection_error(&failure).0, 501);
}

#[test]
fn method_on_a_channel_that_is_not_open_is_504() {
    let broker = Broker::start();
    let mut client = broker.connect();
    assert_connection_error(client.round_trip(7), 504, "CHANNEL_ERROR - expected 'channel.open'");
}

#[test]
fn second_channel_open_is_504() {
    let broker = Broker::start();
    let mut client = broker.channel();
    assert_connection_error(
        client.open_channel(1),
        504,
        "CHANNEL_ERROR - second 'channel.open' seen",
    );
}

#[test]
fn channel_above_the_maximum_is_530() {
    let broker = Broker::start();
    let mut options = broker.options();
    options.channel_max = Some(5);
    let mut client = options.connect().unwrap();
    for channel in 1..=5 {
        client.open_channel(channel).unwrap();
    }
    assert_connection_error(
        client.open_channel(6),
        530,
        "NOT_ALLOWED - number of channels opened (5) has reached the negotiated channel_max (5)",
    );
}

#[test]
fn content_out_of_order_is_505() {
    let broker = Broker::start();
    let publish = Writer::method(60, 40).u16(0).short_str("").short_str("q").u8(0);
    let invalid_sequences: Vec<Vec<u8>> = vec![
        // A body without its method.
        frame(BODY, 1, b"x"),
        // A method where the header should be.
        [publish.frame(METHOD, 1), publish.frame(METHOD, 1)].concat(),
        // A header of another class.
        [publish.frame(METHOD, 1), Writer::default().u16(50).u16(0).u64(1).u16(0).frame(HEADER, 1)]
            .concat(),
    ];
    for bytes in invalid_sequences {
        let mut client = broker.channel();
        client.write(&bytes).unwrap();
        let failure = client.await_failure(0);
        let (code, text) = connection_error(&failure);
        assert_eq!(code, 505, "{text}");
        assert!(text.starts_with("UNEXPECTED_FRAME - expected "), "{text}");
    }
}

#[test]
fn body_longer_than_announced_is_refused() {
    let broker = Broker::start();
    let mut client = broker.channel();
    let publish = Writer::method(60, 40).u16(0).short_str("").short_str("q").u8(0);
    client.write(&publish.frame(METHOD, 1)).unwrap();
    client.write(&Writer::default().u16(60).u16(0).u64(3).u16(0).frame(HEADER, 1)).unwrap();
    client.write(&frame(BODY, 1, b"12345")).unwrap();
    client.write(&Writer::method(60, 10).u32(0).u16(0).u8(0).frame(METHOD, 1)).unwrap();
    let failure = client.await_failure(0);
    let (code, text) = connection_error(&failure);
    assert!([501, 505].contains(&code), "{text}");
}

#[test]
fn unknown_method_is_540() {
    let broker = Broker::start();
    for (class, method) in [(50, 99), (77, 10)] {
        let mut client = broker.channel();
        client.send(1, &Writer::method(class, method)).unwrap();
        let failure = client.await_failure(0);
        assert_malformed_input_error(&broker, &failure, &[503, 540]);
    }
}

#[test]
fn bad_properties_are_502_also_for_a_queue_that_does_not_exist() {
    let broker = Broker::start();
    let mut client = broker.channel();
    client.confirm_select(1).unwrap();
    client.send(1, &Writer::method(60, 40).u16(0).short_str("").short_str("absent").u8(0)).unwrap();
    // The flags announce a content type, which is missing.
    client.write(&Writer::default().u16(60).u16(0).u64(0).u16(0x8000).frame(HEADER, 1)).unwrap();
    assert_malformed_input_error(&broker, &client.await_failure(0), &[501, 502]);
    broker.channel().round_trip(1).unwrap();
}

#[test]
fn bad_table_is_502() {
    let broker = Broker::start();
    let tables: [&[u8]; 4] = [
        // An unknown value type.
        b"\x01kZ",
        // A name that is longer than the table.
        b"\xFFk",
        // A string that is longer than the table.
        b"\x01kS\x00\x00\xFF\xFFx",
        // A truncated value.
        b"\x01kI\x00",
    ];
    for table in tables {
        let mut client = broker.channel();
        client
            .send(1, &Writer::method(50, 10).u16(0).short_str("q").u8(DURABLE).long_str(table))
            .unwrap();
        let failure = client.await_failure(0);
        assert_malformed_input_error(&broker, &failure, &[501, 502]);
    }
    broker.channel().round_trip(1).unwrap();
}

#[test]
fn wrong_credentials_are_403() {
    let broker = Broker::start();
    let text = |mechanism: &str| {
        format!(
            "ACCESS_REFUSED - Login was refused using authentication mechanism {mechanism}. For \
             details see the broker logfile."
        )
    };
    for (user, password) in [("guest", "wrong"), ("nobody", "guest"), ("guest", "")] {
        for mechanism in ["PLAIN", "AMQPLAIN"] {
            let mut options = broker.options().login(user, password);
            options.mechanism = mechanism.into();
            assert_connection_error(options.connect(), 403, &text(mechanism));
        }
    }
    // Without the `authentication_failure_close` capability, the socket is just closed.
    let failure =
        broker.options().login("guest", "wrong").without_capabilities().connect().unwrap_err();
    assert_eq!(failure, ClientError::Disconnected);
    // Valid credentials are accepted.
    let mut options = broker.options();
    options.mechanism = "AMQPLAIN".into();
    options.connect().unwrap();
}

#[test]
fn unknown_mechanism_is_refused() {
    let broker = Broker::start();
    let mut options = broker.options();
    options.mechanism = "CRAM-MD5".into();
    let failure = options.connect().unwrap_err();
    assert_malformed_input_error(&broker, &failure, &[503]);
}

#[test]
fn malformed_sasl_responses_are_refused() {
    let broker = Broker::start();
    for response in [&b""[..], b"guest", b"\0", b"\0guest", b"\0\0\0\0", b"\xFF\xFE\0\xFF"] {
        let mut options = broker.options();
        options.response = Some(response.to_vec());
        let failure = options.connect().unwrap_err();
        assert!(
            matches!(failure, ClientError::Disconnected)
                || [403, 501, 502, 503].contains(&connection_error(&failure).0),
            "{response:?}: {failure:?}"
        );
    }
}

#[test]
fn unknown_vhost_is_530() {
    let broker = Broker::start();
    assert_connection_error(
        broker.options().vhost("unheard-of").connect(),
        530,
        "NOT_ALLOWED - vhost unheard-of not found",
    );
}

#[test]
fn tune_values_out_of_range_are_530() {
    let broker = Broker::start();
    let (_, (channel_max, frame_max, _)) = Client::connect_until_tune(&broker.options()).unwrap();
    let assert_refused = |options: &ConnectOptions, text: &str| match options.connect() {
        // RabbitMQ 4.3 closes the socket without sending an error.
        Err(ClientError::Disconnected) if !broker.is_leveret() => {}
        outcome => assert_connection_error(outcome, 530, text),
    };
    let mut higher = broker.options();
    higher.frame_max = Some(frame_max + 1);
    assert_refused(
        &higher,
        &format!(
            "NOT_ALLOWED - negotiated frame_max = {} is higher than the maximum allowed value \
             ({frame_max})",
            frame_max + 1
        ),
    );
    let mut unlimited = broker.options();
    unlimited.frame_max = Some(0);
    assert_refused(
        &unlimited,
        &format!(
            "NOT_ALLOWED - negotiated frame_max = 0 is higher than the maximum allowed value \
             ({frame_max})"
        ),
    );
    let mut channels = broker.options();
    channels.channel_max = Some(channel_max + 1);
    assert_refused(
        &channels,
        &format!(
            "NOT_ALLOWED - negotiated channel_max = {} is higher than the maximum allowed value \
             ({channel_max})",
            channel_max + 1
        ),
    );
    // The minimum `frame_max` is 4096 in Leveret and 8192 in RabbitMQ 4.3.
    let min_frame_max = if broker.is_leveret() { 4096 } else { 8192 };
    let mut lower = broker.options();
    lower.frame_max = Some(min_frame_max - 1);
    assert_refused(
        &lower,
        &format!(
            "NOT_ALLOWED - negotiated frame_max = {} is lower than the minimum allowed value \
             ({min_frame_max})",
            min_frame_max - 1
        ),
    );
    let mut at_minimum = broker.options();
    at_minimum.frame_max = Some(min_frame_max);
    let mut client = at_minimum.connect().unwrap();
    client.open_channel(1).unwrap();
    client.declare_queue(1, "q", DURABLE, &table! {}).unwrap();
    let body = vec![b'x'; 50_000];
    client.publish_to_queue(1, "q", &body).unwrap();
    assert_eq!(client.await_get(1, "q").body, body);
    assert!(client.largest_frame <= min_frame_max as usize);
}

#[test]
fn stalled_handshake_times_out() {
    let Some(broker) = Broker::start_local(NodeBuilder::new().set("handshake_timeout", "1s"))
    else {
        return;
    };
    let mut silent = Client::connect_raw(broker.amqp).unwrap();
    let started_at = Instant::now();
    assert_eq!(silent.read_bytes(1), Err(ClientError::Disconnected));
    assert!(started_at.elapsed() >= Duration::from_millis(900), "{:?}", started_at.elapsed());
    // The timeout also applies to a client that stalls after authenticating.
    let (mut idle, _) = Client::connect_until_tune(&broker.options()).unwrap();
    assert_eq!(idle.read_bytes(1), Err(ClientError::Disconnected));
    // It no longer applies once the handshake is complete.
    let mut client = broker.channel();
    let mut probe = Client::connect_raw(broker.amqp).unwrap();
    assert_eq!(probe.read_bytes(1), Err(ClientError::Disconnected));
    client.round_trip(1).unwrap();
}

#[test]
fn missed_heartbeats_close_connection() {
    let broker = Broker::start();
    let mut options = broker.options();
    options.heartbeat = 1;
    let mut client = options.connect().unwrap();
    client.timeout = Duration::from_secs(20);
    // The client receives heartbeats but sends none.
    assert_eq!(client.await_failure(0), ClientError::Disconnected);
    assert!(client.heartbeats >= 1, "{}", client.heartbeats);
}

#[test]
fn invalid_setting_error_names_the_key() {
    if std::env::var_os("E2E_BROKER_URI").is_some() {
        return;
    }
    for (key, value, expected) in [
        ("listeners.amqpp", "127.0.0.1:1", "listeners.amqp"),
        ("listeners.amqp", "nowhere", "listeners.amqp"),
        ("memory.limit", "plenty", "memory"),
    ] {
        let mut node = NodeBuilder::new().set(key, value).spawn();
        node.quiet = true;
        let status = node.await_exit();
        assert!(!status.success());
        let log = node.log();
        assert!(log.contains(key) && log.contains(expected), "{key}={value}: {log}");
    }
}

#[test]
fn all_config_file_errors_are_reported() {
    if std::env::var_os("E2E_BROKER_URI").is_some() {
        return;
    }
    let scratch = tempfile::tempdir().unwrap();
    let file = scratch.path().join("leveret.toml");
    fs::write(
        &file,
        "node.name = \"x\"\n\nlisteners.ampq = \"127.0.0.1:1\"\nheartbeat = \"fast\"\n",
    )
    .unwrap();
    let path = file.display();
    let expected_errors = format!(
        "leveret: {path}:3: unknown key listeners.ampq; did you mean listeners.amqp?\n\
         leveret: {path}:4: heartbeat: \"fast\" is not a duration from 1s to 65535s (default unit: \
         seconds), or \"none\"\n"
    );
    for arguments in [&["config", "check"][..], &[]] {
        let output = std::process::Command::new(e2e::node::binary())
            .args(arguments)
            .arg("--config")
            .arg(&file)
            .output()
            .unwrap();
        assert_eq!(output.status.code(), Some(78), "{arguments:?}");
        assert_eq!(String::from_utf8_lossy(&output.stderr), expected_errors, "{arguments:?}");
    }
}

#[test]
fn startup_fails_if_port_is_in_use() {
    if std::env::var_os("E2E_BROKER_URI").is_some() {
        return;
    }
    let port = free_port();
    let holder = std::net::TcpListener::bind(("127.0.0.1", port)).unwrap();
    for listener in ["amqp", "http", "metrics"] {
        let key = format!("listeners.{listener}");
        let mut node = NodeBuilder::new().set(&key, format!("127.0.0.1:{port}")).spawn();
        node.quiet = true;
        let status = node.await_exit();
        assert!(!status.success());
        let log = node.log();
        assert!(log.contains(&port.to_string()), "{listener}: {log}");
        assert!(log.to_lowercase().contains("address already in use"), "{listener}: {log}");
    }
    drop(holder);
}

#[test]
fn startup_fails_if_data_directory_is_in_use() {
    let Some(mut broker) = Broker::start_local(NodeBuilder::new()) else { return };
    let directory = broker.node().directory.clone();
    let mut second = NodeBuilder::new().directory(&directory).spawn();
    second.quiet = true;
    let status = second.await_exit();
    assert!(!status.success());
    let log = second.log();
    assert!(log.contains(&directory.display().to_string()), "{log}");
    assert!(log.contains("in use") || log.contains("lock"), "{log}");
    // The first node is unaffected, and releases the directory when it stops.
    broker.channel().round_trip(1).unwrap();
    broker.node().restart();
}

#[test]
fn startup_fails_if_data_directory_is_read_only() {
    if std::env::var_os("E2E_BROKER_URI").is_some() {
        return;
    }
    let scratch = tempfile::tempdir().unwrap();
    // A regular file in place of the directory fails even when the test runs as root.
    let file = scratch.path().join("file");
    File::create(&file).unwrap();
    let mut node = NodeBuilder::new().directory(&file).spawn();
    node.quiet = true;
    assert!(!node.await_exit().success());
    assert!(node.log().contains(&file.display().to_string()), "{}", node.log());
    // Not even root can create files here.
    let directory = std::path::PathBuf::from("/proc/sys");
    let mut node = NodeBuilder::new().directory(&directory).spawn();
    node.quiet = true;
    assert!(!node.await_exit().success());
    assert!(node.log().contains(&directory.display().to_string()), "{}", node.log());
}

/// Returns the paths of the journal's segment files, sorted by name.
fn segment_files(directory: &std::path::Path) -> Vec<std::path::PathBuf> {
    let mut found = Vec::new();
    let mut pending_dirs = vec![directory.to_owned()];
    while let Some(dir) = pending_dirs.pop() {
        for entry in fs::read_dir(&dir).into_iter().flatten().flatten() {
            let path = entry.path();
            if path.is_dir() {
                pending_dirs.push(path);
            } else if path.to_string_lossy().contains("segment")
                || path.extension().is_some_and(|extension| extension == "seg")
            {
                found.push(path);
            }
        }
    }
    found.sort();
    found
}

#[test]
fn corrupt_record_loses_at_most_its_batch() {
    let Some(mut broker) = Broker::start_local(NodeBuilder::new()) else { return };
    let total = 200;
    let mut client = broker.channel();
    client.declare_queue(1, "q", DURABLE, &table! {}).unwrap();
    client.confirm_select(1).unwrap();
    let mut confirms = e2e::client::confirms::Confirms::default();
    for n in 0..total {
        let body = format!("message-{n:05}-{}", "x".repeat(1000));
        client.publish(1, "", "q", &Properties::persistent(), body).unwrap();
        if n % 10 == 9 {
            // Force separate group commits: a later commit proves to recovery that this one
            // completed.
            client.await_confirms(1, &mut confirms, n + 1).unwrap();
        }
    }
    broker.node().kill();
    // Flip one bit in the middle of one message.
    let needle = b"message-00100-";
    let mut flipped = 0;
    for path in segment_files(&broker.node().directory) {
        let bytes = fs::read(&path).unwrap();
        if let Some(offset) = memmem::find(&bytes, needle) {
            let mut file = File::options().write(true).open(&path).unwrap();
            let offset = offset + needle.len() + 10;
            file.seek(SeekFrom::Start(offset as u64)).unwrap();
            file.write_all(&[bytes[offset] ^ 1]).unwrap();
            flipped += 1;
        }
    }
    assert_eq!(flipped, 1, "the message is in one segment");
    broker.node().start();
    let mut client = broker.channel();
    let rest = client.drain_queue(1, "q").unwrap();
    let numbers: Vec<usize> =
        rest.iter().map(|message| message.text()[8..13].parse().unwrap()).collect();
    let mut sorted = numbers.clone();
    sorted.sort_unstable();
    sorted.dedup();
    assert_eq!(numbers, sorted, "messages must be in order and unique");
    assert!(!numbers.contains(&100), "the corrupt message must not be delivered");
    assert!(numbers.len() >= total - 10, "only its batch may be lost: {} left", numbers.len());
    broker.node().await_log("quarantined a corrupt part");
}

#[test]
fn node_serves_and_stops_while_nobody_reads_its_log() {
    let (_reader, writer) = std::io::pipe().unwrap();
    let mut node = NodeBuilder::new().prepare();
    node.spawn_with_stderr(writer.into());
    node.await_ready();
    // Each error logs the name, and a pipe holds 64 KiB.
    let name = "q".repeat(250);
    let mut client = ConnectOptions::new(node.amqp).connect().unwrap();
    for channel in 1..=500 {
        client.open_channel(channel).unwrap();
        assert!(client.inspect_queue(channel, &name).is_err());
    }
    assert!(node.is_ready());
    assert!(node.stop().success());
}

#[test]
fn shutdown_closes_connections_with_320() {
    let Some(mut broker) = Broker::start_local(NodeBuilder::new()) else { return };
    let mut client = broker.channel();
    broker.node().signal_stop();
    match client.await_close() {
        ClientError::Connection { code: 320, text, .. } => assert_eq!(
            text,
            "CONNECTION_FORCED - broker forced connection closure with reason 'shutdown'"
        ),
        other => panic!("{other:?}"),
    }
    assert!(broker.node().await_exit().success());
}

#[test]
#[ignore = "needs a network interface other than loopback: make test-full SUITE=e2e"]
fn guest_is_restricted_to_loopback() {
    let address = local_address().expect("this machine has a non-loopback address");
    let port = free_port();
    let Some(mut broker) =
        Broker::start_local(NodeBuilder::new().set("listeners.amqp", format!("0.0.0.0:{port}")))
    else {
        return;
    };
    let remote_options = ConnectOptions::new(std::net::SocketAddr::new(address, port));
    assert_connection_error(
        remote_options.connect(),
        403,
        "ACCESS_REFUSED - Login was refused using authentication mechanism PLAIN. For details \
         see the broker logfile.",
    );
    broker.node().await_log("can only connect via localhost");
}

#[test]
fn importing_the_default_password_does_not_choose_it() {
    let (other, node) =
        (NodeBuilder::new().start(), NodeBuilder::new().set("loopback_users", "[]").start());
    let api = e2e::http::Api::new(node.http);
    let export = e2e::http::Api::new(other.http).get_json("definitions");
    assert_eq!(api.post("definitions", &export).status, 204);
    // A public host name marks the client as remote.
    let remote = || {
        use std::io::{Read as _, Write as _};
        let (mut stream, mut response) =
            (std::net::TcpStream::connect(node.http).unwrap(), Vec::new());
        let headers = "host: broker.example.com\r\nauthorization: Basic Z3Vlc3Q6Z3Vlc3Q=";
        write!(stream, "GET /api/whoami HTTP/1.1\r\n{headers}\r\nconnection: close\r\n\r\n")
            .unwrap();
        stream.read_to_end(&mut response).unwrap();
        e2e::http::parse_response(&response).unwrap()
    };
    assert!(remote().reason().contains("default password"));
    let chosen = serde_json::json!({"password": "guest", "tags": "administrator"});
    assert_eq!(api.put("users/guest", &chosen).status, 204);
    assert_eq!(remote().status, 200);

    let changed = serde_json::json!({"password": "other", "tags": "administrator"});
    assert_eq!(api.put("users/guest", &changed).status, 204);
    assert_eq!(api.login("guest", "other").post("definitions", &export).status, 204);
    assert!(remote().reason().contains("default password"));
}

/// Returns a non-loopback address of this machine, without sending a packet.
fn local_address() -> Option<std::net::IpAddr> {
    let socket = std::net::UdpSocket::bind("0.0.0.0:0").ok()?;
    socket.connect("192.0.2.1:9").ok()?;
    let address = socket.local_addr().ok()?.ip();
    (!address.is_loopback() && !address.is_unspecified()).then_some(address)
}
