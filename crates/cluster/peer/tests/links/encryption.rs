//! Links that are encrypted with only the shared secret.

use std::sync::{Arc, Mutex};

use bytes::Bytes;
use model::id::NodeId;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};

use crate::node::{Node, OptionsExt, PeerEvent, ReservedPort, options};

const PAYLOAD: [u8; 1000] = [b'x'; 1000];

/// Changes a TLS record.
type Attack = fn(&mut Vec<u8>);

/// The state of a relay that sees the TLS records that node a sends to node b.
#[derive(Default)]
struct Interceptor {
    recorded: Vec<u8>,
    /// Applied once, to the next record that is large enough to hold `PAYLOAD`.
    attack: Option<Attack>,
}

async fn relay(near: TcpStream, far: TcpStream, interceptor: Arc<Mutex<Interceptor>>) {
    let (mut near_read, mut near_write) = near.into_split();
    let (mut far_read, mut far_write) = far.into_split();
    let upstream = async {
        let mut header = [0; 5];
        while near_read.read_exact(&mut header).await.is_ok() {
            let mut record = header.to_vec();
            record.resize(5 + usize::from(u16::from_be_bytes([header[3], header[4]])), 0);
            near_read.read_exact(&mut record[5..]).await?;
            {
                let mut interceptor = interceptor.lock().unwrap();
                interceptor.recorded.extend_from_slice(&record);
                if let Some(attack) = interceptor.attack.take_if(|_| record.len() > PAYLOAD.len()) {
                    attack(&mut record);
                }
            }
            far_write.write_all(&record).await?;
        }
        std::io::Result::Ok(())
    };
    tokio::select! {
        _ = upstream => {}
        _ = tokio::io::copy(&mut far_read, &mut near_write) => {}
    }
}

/// Starts two nodes and waits for their link. Node a reaches node b through a relay.
async fn intercepted_nodes() -> (Node, Node, Arc<Mutex<Interceptor>>) {
    let (port_a, port_b) = (ReservedPort::new(), ReservedPort::new());
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let (address, target) = (listener.local_addr().unwrap(), port_b.1);
    let interceptor = Arc::<Mutex<Interceptor>>::default();
    let shared = Arc::clone(&interceptor);
    tokio::spawn(async move {
        loop {
            let (near, _) = listener.accept().await.unwrap();
            if let Ok(far) = TcpStream::connect(target).await {
                tokio::spawn(relay(near, far, Arc::clone(&shared)));
            }
        }
    });
    let a = options("a", 1, 1, &port_a).with_peer("b", address);
    let mut b = options("b", 2, 1, &port_b);
    b.identity.address = address.to_string();
    let (b, a) = (b.start().await, a.start().await);
    a.handler.expect_up().await;
    b.handler.expect_up().await;
    (a, b, interceptor)
}

fn send_payload(from: &Node) {
    from.send(NodeId(2), 1, Bytes::from_static(&PAYLOAD)).unwrap();
}

fn payload_delivered() -> PeerEvent {
    PeerEvent::Messages(NodeId(1), 1, vec![Bytes::from_static(&PAYLOAD)])
}

#[tokio::test]
async fn links_are_encrypted() {
    let (a, b, interceptor) = intercepted_nodes().await;
    send_payload(&a);
    assert_eq!(b.handler.next().await, payload_delivered());
    let recorded = String::from_utf8_lossy(&interceptor.lock().unwrap().recorded).into_owned();
    assert!(recorded.len() > PAYLOAD.len());
    for plaintext in ["LEVRPEER", "facts of a", "xxxxxxxx"] {
        assert!(!recorded.contains(plaintext), "{plaintext}");
    }
}

#[tokio::test]
async fn flipped_or_injected_byte_ends_the_link_without_a_delivery() {
    let attacks: [Attack; 2] = [|record| record[500] ^= 1, |record| record.insert(500, b'x')];
    for attack in attacks {
        let (a, b, interceptor) = intercepted_nodes().await;
        interceptor.lock().unwrap().attack = Some(attack);
        send_payload(&a);
        b.handler.expect_down().await;
    }
}

#[tokio::test]
async fn replayed_record_ends_the_link_without_a_second_delivery() {
    let (a, b, interceptor) = intercepted_nodes().await;
    let replay: Attack = |record| record.extend_from_within(..);
    interceptor.lock().unwrap().attack = Some(replay);
    send_payload(&a);
    // The original is lost with the connection if it is read together with the copy.
    let mut event = b.handler.next().await;
    if event == payload_delivered() {
        event = b.handler.next().await;
    }
    assert!(matches!(event, PeerEvent::Down(..)), "{event:?}");
}
