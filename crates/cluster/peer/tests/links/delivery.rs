//! Delivery, ordering and backpressure.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use bytes::{Buf, BufMut, Bytes, BytesMut};
use model::id::NodeId;
use peer::frame::{MAX_PAYLOAD_BYTES, PRIORITY};
use peer::links::RequestError;
use peer::outbox::SendError;

use crate::node::{PeerEvent, TEST_TIMEOUT, connected_nodes};

const A: NodeId = NodeId(1);
const B: NodeId = NodeId(2);

fn numbered_payload(number: u64, bytes: usize) -> Bytes {
    let mut payload = BytesMut::new();
    payload.put_u64(number);
    payload.resize(bytes.max(8), 7);
    payload.freeze()
}

#[tokio::test]
async fn a_hundred_thousand_messages_arrive_in_order() {
    let (a, b) = connected_nodes(|options| options).await;
    // Cover payloads that are copied into the write buffer, payloads that are written without
    // copying, and payloads larger than the read buffer.
    let bytes = |number: u64| match number % 1000 {
        0 => 300_000,
        n if n % 100 == 1 => 5000,
        n => usize::try_from(n).unwrap() / 4,
    };
    let sender = tokio::spawn({
        let links = Arc::clone(&a.links);
        async move {
            for number in 0..100_000 {
                let channel = u8::try_from(number % 3).unwrap();
                while let Err(error) =
                    links.send(B, channel, numbered_payload(number, bytes(number)))
                {
                    assert_eq!(error, SendError::Full);
                    links.wait_for_capacity(B, 1).await;
                }
            }
        }
    });
    let mut next = [0, 1, 2];
    let mut received = 0;
    while received < 100_000 {
        let PeerEvent::Messages(from, channel, messages) = b.handler.next().await else {
            panic!("expected messages")
        };
        assert_eq!(from, A);
        for mut message in messages {
            let length = message.len();
            let number = message.get_u64();
            assert_eq!(number, next[usize::from(channel)]);
            assert_eq!(length, bytes(number).max(8));
            assert!(message.iter().all(|byte| *byte == 7));
            next[usize::from(channel)] += 3;
            received += 1;
        }
    }
    sender.await.unwrap();
}

#[tokio::test]
async fn bytes_are_counted_in_each_direction() {
    let (a, b) = connected_nodes(|options| options).await;
    a.links.send(B, 0, numbered_payload(0, 300_000)).unwrap();
    assert!(matches!(b.handler.next().await, PeerEvent::Messages(..)));
    let rounded = [a, b].map(|node| {
        let traffic = node.links.peers().remove(0).traffic;
        [&traffic.sent, &traffic.received].map(|bytes| bytes.load(Ordering::Relaxed) / 100_000)
    });
    assert_eq!(rounded, [[3, 0], [0, 3]]);
}

#[tokio::test]
async fn requests_are_ordered_with_channel_messages() {
    let (a, b) = connected_nodes(|options| options).await;
    a.send(B, 1, numbered_payload(0, 8)).unwrap();
    let first = a.send_request(B, 1, numbered_payload(1, 8)).unwrap();
    a.send(B, 1, numbered_payload(2, 8)).unwrap();
    let second = a.send_request(B, 1, numbered_payload(3, 8)).unwrap();
    let third = a.send_request(B, 1, numbered_payload(4, 8)).unwrap();
    let mut order = Vec::new();
    while order.len() < 5 {
        match b.handler.next().await {
            PeerEvent::Messages(_, 1, messages) => order.extend(messages),
            PeerEvent::Request(_, 1, payload) => order.push(payload),
            other => panic!("{other:?}"),
        }
    }
    assert_eq!(order, (0..5).map(|number| numbered_payload(number, 8)).collect::<Vec<_>>());
    // Respond out of order and drop one request.
    let mut responders = std::mem::take(&mut *b.handler.responders.lock().unwrap());
    responders.pop_back().unwrap().send(Bytes::from_static(b"third"));
    assert_eq!(third.await, Ok(Bytes::from_static(b"third")));
    drop(responders.pop_back());
    assert_eq!(second.await, Err(RequestError::Dropped));
    responders.pop_back().unwrap().send(Bytes::from_static(b"first"));
    assert_eq!(first.await, Ok(Bytes::from_static(b"first")));

    let late = a.request(B, 1, Bytes::new(), Duration::from_millis(10)).await;
    assert_eq!(late, Err(RequestError::TimedOut));
    let (_, responder) = b.handler.expect_request().await;
    responder.send(Bytes::new());
    // The late response is ignored.
    let requester = tokio::spawn({
        let links = Arc::clone(&a.links);
        async move { links.request(B, 1, Bytes::new(), TEST_TIMEOUT).await }
    });
    b.handler.expect_request().await.1.send(Bytes::from_static(b"yes"));
    assert_eq!(requester.await.unwrap(), Ok(Bytes::from_static(b"yes")));
}

#[tokio::test]
async fn requests_flow_in_both_directions_concurrently() {
    let (a, b) = connected_nodes(|options| options).await;
    let send_requests = async |links: &peer::links::Links, to: NodeId| {
        for number in 0..2000 {
            links.request(to, 1, numbered_payload(number, 1000), TEST_TIMEOUT).await.unwrap();
        }
    };
    let echo = async |handler: &crate::node::RecordingHandler| {
        for _ in 0..2000 {
            let (payload, responder) = handler.expect_request().await;
            responder.send(payload);
        }
    };
    tokio::join!(send_requests(&a, B), send_requests(&b, A), echo(&a.handler), echo(&b.handler));
}

#[tokio::test]
async fn send_queue_is_bounded() {
    let max = 1_000_000;
    let (a, b) = connected_nodes(|mut options| {
        options.max_queue_bytes = max;
        options
    })
    .await;
    // The runtime is single-threaded, so nothing is written during this loop.
    let payload = numbered_payload(0, 1000);
    let mut sent = 0;
    while a.send(B, 1, payload.clone()).is_ok() {
        sent += 1;
    }
    assert!((max / 1100..=max / 1000).contains(&sent), "{sent}");
    assert_eq!(a.send(B, 1, payload.clone()), Err(SendError::Full));
    assert_eq!(a.send_request(B, 1, payload.clone()).unwrap_err(), SendError::Full);
    // `request` waits for capacity.
    let requester = tokio::spawn({
        let links = Arc::clone(&a.links);
        async move { links.request(B, 1, Bytes::new(), TEST_TIMEOUT).await }
    });
    a.wait_for_capacity(B, 1).await;
    let mut received = 0;
    loop {
        match b.handler.next().await {
            PeerEvent::Messages(_, _, messages) => received += messages.len(),
            PeerEvent::Request(..) => break,
            other => panic!("{other:?}"),
        }
    }
    assert_eq!(received, sent);
    b.handler.responders.lock().unwrap().pop_front().unwrap().send(Bytes::new());
    assert_eq!(requester.await.unwrap(), Ok(Bytes::new()));
}

#[tokio::test]
async fn requests_complete_under_response_backpressure() {
    let (a, b) = connected_nodes(|mut options| {
        options.max_queue_bytes = 100_000;
        options
    })
    .await;
    // Many requests arrive in one read, and a single response fills the outbox.
    let requests: Vec<_> =
        (0..300).map(|n| a.send_request(B, 1, numbered_payload(n, 8)).unwrap()).collect();
    let server = tokio::spawn(async move {
        for _ in 0..300 {
            let (payload, responder) = b.handler.expect_request().await;
            responder.send(numbered_payload(payload.as_ref().get_u64(), 100_000));
        }
        b
    });
    for (number, request) in requests.into_iter().enumerate() {
        assert_eq!(request.await.unwrap(), numbered_payload(number as u64, 100_000));
    }
    server.await.unwrap();
}

#[tokio::test]
async fn large_payloads_keep_order_and_oversized_are_rejected() {
    let (a, b) = connected_nodes(|options| options).await;
    // Large enough to be fragmented.
    let large: Vec<u8> = (0..20_000_000_u32).map(|n| (n ^ (n >> 8)).to_le_bytes()[0]).collect();
    let large = Bytes::from(large);
    a.send(B, 1, Bytes::from_static(b"before")).unwrap();
    a.send(B, 1, large.clone()).unwrap();
    a.wait_for_capacity(B, 1).await;
    a.send(B, 1, Bytes::from_static(b"after")).unwrap();
    let mut messages = Vec::new();
    while messages.len() < 3 {
        let PeerEvent::Messages(_, _, batch) = b.handler.next().await else { panic!("no message") };
        messages.extend(batch);
    }
    assert_eq!(
        messages,
        [Bytes::from_static(b"before"), large.clone(), Bytes::from_static(b"after")]
    );
    let request = a.send_request(B, 1, large.clone()).unwrap();
    let (payload, responder) = b.handler.expect_request().await;
    assert!(payload == large);
    responder.send(payload);
    assert!(request.await.unwrap() == large);
    let payload = Bytes::from(vec![0; MAX_PAYLOAD_BYTES + 1]);
    assert_eq!(a.send(B, 1, payload), Err(SendError::TooLarge(MAX_PAYLOAD_BYTES + 1)));
}

#[tokio::test]
async fn fragmented_priority_request_interleaves_with_large_message() {
    let (a, b) = connected_nodes(|options| options).await;
    let (large, urgent) = (numbered_payload(1, 100 << 20), numbered_payload(2, 300_000));
    a.send(B, 1, Bytes::new()).unwrap();
    a.send(B, 1, large.clone()).unwrap();
    // The first fragment was written together with this message.
    b.handler.next().await;
    let request = a.send_request(B, PRIORITY, urgent.clone()).unwrap();
    let (payload, responder) = b.handler.expect_request().await;
    responder.send(payload);
    assert_eq!(request.await, Ok(urgent));
    assert_eq!(b.handler.next().await, PeerEvent::Messages(A, 1, vec![large]));
}
