//! Links over TLS with certificates.

use std::path::Path;

use bytes::Bytes;
use model::id::NodeId;
use peer::options::Options;
use peer::tls::TlsFiles;

use crate::node::{
    OptionsExt, PeerEvent, ReservedPort, TEST_TIMEOUT, connected_nodes, options,
    wait_for_dial_error,
};

fn with_tls(mut options: Options, name: &str, authorities: &str, mutual: bool) -> Options {
    let testdata = Path::new(env!("CARGO_MANIFEST_DIR")).join("testdata");
    options.tls = Some(TlsFiles {
        certificate: testdata.join(format!("{name}.pem")),
        key: testdata.join(format!("{name}.key")),
        authorities: testdata.join(authorities),
        mutual,
    });
    options
}

#[tokio::test]
async fn messages_and_requests_work_over_tls() {
    for mutual in [true, false] {
        let (a, b) = connected_nodes(|options| with_tls(options, "node", "ca.pem", mutual)).await;
        // Larger than the TLS and socket buffers.
        let payload: Bytes = (0..20_000_000u32).map(|n| n.to_be_bytes()[3]).collect();
        a.send(NodeId(2), 1, payload.clone()).unwrap();
        let PeerEvent::Messages(_, _, messages) = b.handler.next().await else {
            panic!("no message")
        };
        assert_eq!(messages, std::slice::from_ref(&payload));
        let (response, ()) = tokio::join!(a.request(NodeId(2), 1, payload, TEST_TIMEOUT), async {
            let (payload, responder) = b.handler.expect_request().await;
            responder.send(payload);
        });
        assert_eq!(response.unwrap().len(), 20_000_000);
    }
}

#[tokio::test]
async fn peers_without_a_trusted_certificate_are_rejected() {
    let port = ReservedPort::new();
    let a = with_tls(options("a", 1, 1, &port), "node", "ca.pem", true).start().await;
    let dial = |options: Options| options.with_peer("a", port.1);
    let port = ReservedPort::new();
    let node = || options("b", 2, 1, &port);

    // The dialer does not trust the acceptor's CA.
    let b = dial(with_tls(node(), "node", "other-ca.pem", true)).start().await;
    wait_for_dial_error(&b, "a", "TLS: invalid peer certificate: UnknownIssuer").await;
    b.stop().await;
    // The dialer's certificate is from another CA.
    let b = dial(with_tls(node(), "untrusted", "ca.pem", true)).start().await;
    wait_for_dial_error(&b, "a", "UnknownCA").await;
    b.stop().await;
    // The dialer has no certificates configured.
    let b = dial(node()).start().await;
    wait_for_dial_error(&b, "a", "cluster.tls.*").await;
    b.stop().await;
    assert!(a.handler.is_empty());
    // A valid peer connects.
    let b = dial(with_tls(node(), "node", "ca.pem", true)).start().await;
    a.handler.expect_up().await;
    b.handler.expect_up().await;
}

#[tokio::test]
async fn certificate_must_match_dialed_address() {
    let port = ReservedPort::new();
    let mut a = with_tls(options("a", 1, 1, &port), "node", "ca.pem", true);
    // The certificate covers only 127.0.0.1 and localhost.
    a.listen = ([127, 0, 0, 2], 0).into();
    let a = a.start().await;
    let port = ReservedPort::new();
    let b =
        with_tls(options("b", 2, 1, &port), "node", "ca.pem", true).with_peer("a", a.local_addr());
    let b = b.start().await;
    wait_for_dial_error(&b, "a", "not valid for name").await;
    assert!(a.handler.is_empty() && b.handler.is_empty());
}
