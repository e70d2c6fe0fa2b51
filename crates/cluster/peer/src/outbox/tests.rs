use std::time::Duration;

use super::*;
use crate::frame::HEADER_LEN;

fn outbox(max_bytes: usize) -> Outbox {
    Outbox::new(Arc::default(), max_bytes)
}

#[tokio::test]
async fn full_outbox_rejects_until_frames_are_written() {
    let outbox = Arc::new(outbox(200));
    let payload = Bytes::from(vec![0; 100 - HEADER_LEN]);
    assert_eq!(outbox.push_message(1, payload.clone()), Ok(()));
    outbox.wait_for_capacity(1).await;
    assert_eq!(outbox.push_message(1, payload.clone()), Ok(()));
    assert_eq!(outbox.push_message(1, payload.clone()), Err(SendError::Full));
    assert_eq!(outbox.push_request(1, payload.clone()).unwrap_err(), SendError::Full);
    // Responses and messages in flows ignore the limit.
    outbox.push_response(1, 7, Some(payload.clone()));
    assert_eq!(outbox.push_in_flow(1, 0, payload.clone()), Ok(()));
    let waiter = tokio::spawn({
        let outbox = Arc::clone(&outbox);
        async move { outbox.wait_for_capacity(1).await }
    });
    let mut drained = [VecDeque::new(), VecDeque::new()];
    outbox.drain_into(&mut drained);
    assert_eq!(drained[1].iter().map(|frame| frame.kind as u8).collect::<Vec<_>>(), [1, 1, 3, 1]);
    // Drained frames count until they are written.
    assert_eq!(outbox.push_message(1, payload.clone()), Err(SendError::Full));
    outbox.on_written([0, 201]);
    waiter.await.unwrap();
    assert_eq!(outbox.push_message(1, payload), Ok(()));
}

#[tokio::test(start_paused = true)]
async fn large_response_waits_until_the_queue_is_less_than_a_quarter_full() {
    let outbox = outbox(400);
    let pace = |bytes| tokio::time::timeout(Duration::from_secs(1), outbox.pace(1, bytes));
    outbox.push_response(1, 1, Some(vec![0; 100 - HEADER_LEN].into()));
    assert!(pace(MIN_PACED_BYTES - 1).await.is_ok());
    assert!(pace(MIN_PACED_BYTES).await.is_err());
    let started_at = tokio::time::Instant::now();
    let (turn, ()) =
        tokio::join!(biased; pace(MIN_PACED_BYTES), async { outbox.on_written([0, 1]) });
    assert!(turn.is_ok() && started_at.elapsed().is_zero());
    assert!(pace(MIN_PACED_BYTES).await.is_err(), "the first response has not been queued yet");
}

#[tokio::test]
async fn pending_requests_resolve_on_response_or_close() {
    let outbox = Arc::new(outbox(10));
    let send_request = || outbox.push_request(1, Bytes::new());
    let (first, response) = send_request().unwrap();
    outbox.on_written([0, HEADER_LEN]);
    outbox.complete_request(first, Ok(Bytes::from_static(b"yes")));
    assert_eq!(response.await, Ok(Ok(Bytes::from_static(b"yes"))));

    let (second, response) = send_request().unwrap();
    outbox.on_written([0, HEADER_LEN]);
    outbox.complete_request(second, Err(RequestError::Dropped));
    assert_eq!(response.await, Ok(Err(RequestError::Dropped)));

    let (third, response) = send_request().unwrap();
    let waiter = tokio::spawn({
        let outbox = Arc::clone(&outbox);
        async move { outbox.wait_for_capacity(1).await }
    });
    tokio::task::yield_now().await;
    outbox.close();
    assert!(response.await.is_err());
    waiter.await.unwrap();
    outbox.complete_request(third, Ok(Bytes::new()));
    assert_eq!(send_request().unwrap_err(), SendError::NotConnected);
    assert_eq!(outbox.push_in_flow(1, 0, Bytes::new()), Err(SendError::NotConnected));
    outbox.push_response(1, 1, None);
    let mut drained = [VecDeque::new(), VecDeque::new()];
    outbox.drain_into(&mut drained);
    assert!(drained[1].is_empty());
}

#[test]
fn congested_link_serves_requests_and_small_flows_before_large_flows() {
    let outbox = outbox(4 * LANE_BYTES);
    for key in 0..8 {
        outbox.push_in_flow(1, key, vec![0; LANE_BYTES].into()).unwrap();
    }
    outbox.push_in_flow(2, 1, Bytes::new()).unwrap();
    outbox.push_request(3, Bytes::new()).unwrap();
    let overloaded =
        [(1, 0), (1, 1), (2, 1)].map(|(channel, key)| outbox.is_overloaded(channel, key));
    assert_eq!(overloaded, [false, true, false]);
    let mut channels = Vec::new();
    while outbox.unwritten_bytes() > 0 {
        let mut lanes = [VecDeque::new(), VecDeque::new()];
        outbox.drain_into(&mut lanes);
        outbox.on_written([0, lanes[1].iter().map(Frame::len).sum()]);
        let complete = lanes[1].iter().filter(|frame| frame.kind != FrameKind::Fragment);
        channels.extend(complete.map(|frame| frame.channel));
    }
    assert_eq!(channels, [1, 2, 3, 1, 1, 1, 1, 1, 1, 1]);
}

#[test]
fn oversized_payload_is_rejected() {
    let outbox = outbox(1000);
    let payload = Bytes::from(vec![0; MAX_PAYLOAD_BYTES + 1]);
    assert_eq!(
        outbox.push_message(1, payload.clone()),
        Err(SendError::TooLarge(MAX_PAYLOAD_BYTES + 1))
    );
    outbox.push_response(1, 1, Some(payload));
    let mut drained = [VecDeque::new(), VecDeque::new()];
    outbox.drain_into(&mut drained);
    assert_eq!(drained[1].iter().map(|frame| frame.kind).collect::<Vec<_>>(), [FrameKind::Dropped]);
}
