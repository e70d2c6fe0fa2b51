use std::future::poll_fn;

use tokio::io::{AsyncWriteExt, BufWriter, DuplexStream, duplex};
use tokio::sync::Notify;

use super::*;
use crate::frame::{HEADER_LEN, PRIORITY, split_frame};

/// Creates a connection over a pipe of `capacity` bytes and returns it with the remote end.
fn connection(capacity: usize) -> (Connection, DuplexStream) {
    let (local, remote) = duplex(capacity);
    let outbox = Arc::new(Outbox::new(Arc::new(Notify::new()), 1_000_000));
    let (input, output) = (BytesMut::new(), BytesMut::new());
    let no_status = Box::new(|| None);
    (Connection::new(Box::new(local), outbox, input, output, Arc::default(), no_status), remote)
}

/// Drives the connection until `count` frames have been read at the remote end.
async fn read_frames(
    connection: &mut Connection,
    remote: &mut DuplexStream,
    count: usize,
) -> Vec<Frame> {
    let mut frames = Vec::new();
    let mut input = BytesMut::new();
    while frames.len() < count {
        if let FrameStatus::Complete(kind) = peek_frame(&input).unwrap() {
            frames.push(split_frame(&mut input, kind));
            continue;
        }
        tokio::select! {
            progress = poll_fn(|context| connection.poll(context)) => assert!(!progress.unwrap().is_peer_alive),
            read = remote.read_buf(&mut input) => assert!(read.unwrap() > 0),
        }
    }
    frames
}

#[tokio::test]
async fn frames_queued_while_socket_is_full_are_written_in_order() {
    let (mut connection, mut remote) = connection(1000);
    connection.outbox.push_message(1, Bytes::from(vec![1; 5000])).unwrap();
    poll_fn(|context| {
        assert!(connection.poll(context).is_pending());
        Poll::Ready(())
    })
    .await;
    connection.outbox.push_message(1, Bytes::from(vec![2; 5000])).unwrap();
    // Only the socket wakes the task now, as if the outbox notification had already been consumed.
    let frames = read_frames(&mut connection, &mut remote, 2).await;
    assert_eq!(frames.iter().map(|frame| frame.payload[0]).collect::<Vec<_>>(), [1, 2]);
}

#[tokio::test]
async fn frames_are_gathered_only_while_several_share_a_write() {
    let (mut connection, mut remote) = connection(1 << 20);
    for (count, bytes, expected) in [
        (1, 10, false),
        (3, 10, false),
        (2, 10, true),
        (2, MAX_GATHERED_BYTES, false),
        (1, 10, true),
        (1, 10, false),
    ] {
        for _ in 0..count {
            connection.outbox.push_message(1, Bytes::from(vec![1; bytes])).unwrap();
        }
        assert_eq!(connection.should_gather(), expected, "{count} frames of {bytes} bytes");
        read_frames(&mut connection, &mut remote, count).await;
    }
}

#[tokio::test]
async fn the_status_precedes_other_frames_and_is_not_sent_alone() {
    let (mut connection, mut remote) = connection(1000);
    connection.next_status = Box::new(|| Some(Bytes::from_static(b"status")));
    connection.stage();
    assert!(connection.staged.is_empty());
    connection.outbox.push_message(PRIORITY, Bytes::new()).unwrap();
    let frames = read_frames(&mut connection, &mut remote, 2).await;
    assert_eq!((frames[0].kind, &*frames[0].payload), (FrameKind::Status, &b"status"[..]));
}

#[tokio::test]
async fn pings_bypass_queued_frames() {
    let (mut connection, mut remote) = connection(1000);
    for _ in 0..4 {
        connection.outbox.push_message(1, Bytes::from(vec![1; WRITE_BATCH_BYTES / 2])).unwrap();
    }
    poll_fn(|context| {
        assert!(connection.poll(context).is_pending());
        Poll::Ready(())
    })
    .await;
    connection.send_urgent(FrameKind::Ping);
    connection.send_urgent(FrameKind::Ping);
    let frames = read_frames(&mut connection, &mut remote, 5).await;
    let kinds: Vec<_> = frames.iter().map(|frame| frame.kind).collect();
    let message = FrameKind::Message;
    assert_eq!(kinds, [message, message, FrameKind::Ping, message, message]);
}

#[tokio::test]
async fn small_and_large_payloads_arrive_intact() {
    let (mut connection, mut remote) = connection(100_000);
    let payloads: Vec<_> = (0..PRIORITY)
        .map(|n| Bytes::from(vec![n; usize::from(n) * 37 * usize::from(n % 3)]))
        .collect();
    for (channel, payload) in payloads.iter().enumerate() {
        connection.outbox.push_message(u8::try_from(channel).unwrap(), payload.clone()).unwrap();
    }
    let frames = read_frames(&mut connection, &mut remote, payloads.len()).await;
    for (channel, (frame, payload)) in frames.iter().zip(&payloads).enumerate() {
        assert_eq!((usize::from(frame.channel), &frame.payload), (channel, payload));
    }
    assert!(!connection.outbox.is_full(1));
}

#[tokio::test]
async fn paused_connection_does_not_read() {
    let (mut connection, mut remote) = connection(1000);
    remote.write_all(&[0; HEADER_LEN]).await.unwrap();
    connection.read_paused = true;
    poll_fn(|context| {
        assert!(connection.poll(context).is_pending());
        Poll::Ready(())
    })
    .await;
    connection.read_paused = false;
    assert_eq!(
        poll_fn(|context| connection.poll(context)).await.unwrap(),
        PollProgress { is_peer_alive: true }
    );
    assert!(peek_frame(&connection.input).is_err());
    drop(remote);
    assert!(poll_fn(|context| connection.poll(context)).await.is_err());
}

#[test]
fn small_frames_do_not_reuse_the_buffer_of_a_large_frame() {
    let mut input = BytesMut::zeroed(16 << 20);
    drop(input.split_to((16 << 20) - 2));
    reserve_for_read(&mut input, 10);
    assert_eq!(input.len(), 2);
    assert!(input.capacity() < 1 << 20);
}

#[tokio::test]
async fn priority_frame_overtakes_large_payload_in_full_outbox() {
    let (mut connection, mut remote) = connection(1000);
    connection.outbox.push_message(1, Bytes::from(vec![1; 4 << 20])).unwrap();
    connection.stage();
    assert!(connection.outbox.is_full(1));
    connection.outbox.push_message(PRIORITY, Bytes::new()).unwrap();
    let frames = read_frames(&mut connection, &mut remote, 3).await;
    assert_eq!(frames.iter().map(|frame| frame.channel).collect::<Vec<_>>(), [1, PRIORITY, 1]);
}

#[tokio::test]
async fn written_response_is_sign_of_life_while_reads_are_paused() {
    let (mut connection, _remote) = connection(1000);
    connection.read_paused = true;
    connection.send_urgent(FrameKind::Ping);
    assert!(!poll_fn(|context| connection.poll(context)).await.unwrap().is_peer_alive);
    connection.outbox.push_response(1, 1, Some(Bytes::new()));
    assert!(poll_fn(|context| connection.poll(context)).await.unwrap().is_peer_alive);
}

#[tokio::test]
async fn response_is_sign_of_life_once_a_buffering_stream_is_flushed() {
    // Like TLS, the stream accepts a whole batch although the socket is full.
    let (local, mut remote) = duplex(1000);
    let (mut connection, _) = connection(1);
    connection.stream = Box::new(BufWriter::with_capacity(100_000, local));
    connection.read_paused = true;
    connection.outbox.push_response(1, 1, Some(Bytes::from(vec![1; 1500])));
    assert!(poll_fn(|context| Poll::Ready(connection.poll(context).is_pending())).await);
    connection.outbox.push_response(1, 2, Some(Bytes::from(vec![2; 5000])));
    remote.read_exact(&mut [0; 1000]).await.unwrap();
    let progress = poll_fn(|context| Poll::Ready(connection.poll(context))).await;
    assert!(matches!(progress, Poll::Ready(Ok(PollProgress { is_peer_alive: true }))));
}
