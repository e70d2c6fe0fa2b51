use bytes::Bytes;
use model::id::NodeId;
use proptest::prelude::*;

use super::*;
use crate::golden;
use crate::identity::{Identity, MAX_ADDRESS_BYTES, MAX_HANDSHAKE_INFO_BYTES};

const BINDING: ChannelBinding = [9; 32];

fn credentials(name: &str, secret: &str) -> Credentials {
    let number = u64::from(name.as_bytes()[0]);
    let identity = Identity {
        name: name.into(),
        id: NodeId(number),
        boot: 1,
        address: format!("{name}:1"),
        handshake_info: Bytes::from_static(b"facts"),
    };
    let local = Arc::new(ProcessIdentity { identity, instance: number + 1000 });
    Credentials { secret: Secret::new(secret.as_bytes()), cluster: "test".into(), local }
}

type Outcome = Result<Option<RemotePeer>, HandshakeError>;

const DIALER_SESSION: u64 = 11;
const ACCEPTOR_SESSION: u64 = 22;

fn remote_peer(credentials: &Credentials, session: u64) -> RemotePeer {
    RemotePeer { process: (*credentials.local).clone(), session }
}

/// Both sides of a handshake and the bytes in flight between them.
struct Fixture {
    dialer: Dialer,
    acceptor: Option<Acceptor>,
    to_acceptor: BytesMut,
    to_dialer: BytesMut,
}

impl Fixture {
    fn new(dialer: Credentials, to: &str, acceptor: Credentials) -> Self {
        let mut to_acceptor = BytesMut::new();
        let dialer = Dialer::new(
            dialer,
            BINDING,
            Some(to.into()),
            DIALER_SESSION,
            [1; 32],
            &mut to_acceptor,
        );
        let acceptor = Some(Acceptor::new(acceptor, BINDING, [2; 32]));
        Self { dialer, acceptor, to_acceptor, to_dialer: BytesMut::new() }
    }

    /// Feeds the pending bytes to the acceptor in chunks.
    fn accept(&mut self, chunk_size: usize) -> Outcome {
        let mut acceptor = self.acceptor.take().expect("handshake is still in progress");
        let sent = self.to_acceptor.split();
        let mut input = BytesMut::new();
        for bytes in sent.chunks(chunk_size) {
            input.extend_from_slice(bytes);
            if let Some(remote_peer) = acceptor.read(&mut input, &mut self.to_dialer)? {
                acceptor.welcome(ACCEPTOR_SESSION, &mut self.to_dialer);
                return Ok(Some(remote_peer));
            }
        }
        self.acceptor = Some(acceptor);
        Ok(None)
    }

    fn dial(&mut self, chunk_size: usize) -> Outcome {
        let sent = self.to_dialer.split();
        let mut input = BytesMut::new();
        for bytes in sent.chunks(chunk_size) {
            input.extend_from_slice(bytes);
            if let Some(remote_peer) = self.dialer.read(&mut input, &mut self.to_acceptor)? {
                return Ok(Some(remote_peer));
            }
        }
        Ok(None)
    }

    /// Runs the handshake and returns the acceptor's and the dialer's outcome.
    fn run(mut self, chunk_size: usize) -> (Outcome, Outcome) {
        let mut accepted = self.accept(chunk_size);
        if let Ok(None) = accepted {
            match self.dial(chunk_size) {
                Ok(None) => {}
                other => return (accepted, other),
            }
            accepted = self.accept(chunk_size);
        }
        let dialed = self.dial(chunk_size);
        (accepted, dialed)
    }
}

fn assert_refused(dialer: Credentials, to: &str, acceptor: Credentials, reason: Reason) {
    let (accepted, dialed) = Fixture::new(dialer, to, acceptor).run(7);
    let Err(HandshakeError::RefusedLocally(refusal)) = accepted else { panic!("{accepted:?}") };
    assert_eq!(refusal.reason, reason);
    let expected = match reason {
        Reason::OtherCluster | Reason::WrongSecret => HandshakeError::UnauthenticatedRefusal,
        _ => HandshakeError::RefusedByPeer,
    };
    assert_eq!(dialed, Err(expected(refusal)));
}

/// Returns `Refused` without a proof.
fn unsigned_refusal(refusal: Refusal) -> BytesMut {
    let mut out = BytesMut::new();
    Acceptor::new(credentials("two", "s"), BINDING, [2; 32]).refuse(&mut out, refusal);
    out
}

/// Returns a handshake in which the acceptor has authenticated the dialer and not yet responded.
fn awaiting_welcome(dialer_nonce: Nonce) -> (Fixture, Acceptor) {
    let one = credentials("one", "s");
    let mut fixture = Fixture::new(one.clone(), "two", credentials("two", "s"));
    fixture.to_acceptor.clear();
    fixture.dialer =
        Dialer::new(one, BINDING, None, DIALER_SESSION, dialer_nonce, &mut fixture.to_acceptor);
    assert_eq!(fixture.accept(1000), Ok(None));
    assert_eq!(fixture.dial(1000), Ok(None));
    let mut acceptor = fixture.acceptor.take().unwrap();
    assert!(acceptor.read(&mut fixture.to_acceptor, &mut fixture.to_dialer).unwrap().is_some());
    (fixture, acceptor)
}

proptest! {
    #[test]
    fn both_sides_learn_remote_identity(chunk_size in 1..200usize, name in "[a-z]{1,255}", info in prop::collection::vec(any::<u8>(), 0..2000)) {
        let (mut one, two) = (credentials(&name, "s"), credentials("Two", "s"));
        let process = Arc::make_mut(&mut one.local);
        process.identity.handshake_info = info.into();
        let (accepted, dialed) = Fixture::new(one.clone(), "Two", two.clone()).run(chunk_size);
        prop_assert_eq!(accepted, Ok(Some(remote_peer(&one, DIALER_SESSION))));
        prop_assert_eq!(dialed, Ok(Some(remote_peer(&two, ACCEPTOR_SESSION))));
    }

    #[test]
    fn arbitrary_input_never_authenticates(bytes in prop::collection::vec(any::<u8>(), 0..400), keep in 0..120usize) {
        // Send garbage after a valid prefix, which may be empty.
        let mut fixture = Fixture::new(credentials("one", "s"), "two", credentials("two", "s"));
        prop_assert_ne!(fixture.accept(1000), Err(HandshakeError::BadMagic));
        let challenge = fixture.to_dialer.split();
        let challenge = &challenge[..keep.min(challenge.len())];
        fixture.to_dialer.extend_from_slice(&[challenge, &bytes].concat());
        prop_assert!(!matches!(fixture.dial(13), Ok(Some(_))));

        let fixture = Fixture::new(credentials("one", "s"), "two", credentials("two", "s"));
        let hello = &fixture.to_acceptor[..keep.min(fixture.to_acceptor.len())];
        let mut input = BytesMut::from(&[hello, &bytes].concat()[..]);
        let mut acceptor = Acceptor::new(credentials("two", "s"), BINDING, [2; 32]);
        prop_assert!(!matches!(acceptor.read(&mut input, &mut BytesMut::new()), Ok(Some(_))));
    }

    #[test]
    fn flipped_bit_fails_handshake(at in any::<prop::sample::Index>(), bit in 0..8u8, message in 0..4) {
        let mut fixture = Fixture::new(credentials("one", "s"), "two", credentials("two", "s"));
        let flip = |bytes: &mut BytesMut| {
            let at = at.index(bytes.len());
            bytes[at] ^= 1 << bit;
        };
        if message == 0 { flip(&mut fixture.to_acceptor) }
        let accepted = fixture.accept(1000);
        if message == 1 { flip(&mut fixture.to_dialer) }
        let dialed = accepted.and_then(|_| fixture.dial(1000));
        if message == 2 && dialed.is_ok() { flip(&mut fixture.to_acceptor) }
        let accepted = dialed.and_then(|_| fixture.accept(1000));
        if message == 3 && accepted.is_ok() { flip(&mut fixture.to_dialer) }
        let dialed = accepted.and_then(|_| fixture.dial(1000));
        prop_assert!(!matches!(dialed, Ok(Some(_))));
    }
}

#[test]
fn truncated_hello_needs_more_input() {
    let fixture = Fixture::new(credentials("one", "s"), "two", credentials("two", "s"));
    let mut acceptor = fixture.acceptor.unwrap();
    let hello = fixture.to_acceptor;
    let mut input = BytesMut::new();
    let mut out = BytesMut::new();
    for byte in &hello[..hello.len() - 1] {
        input.put_u8(*byte);
        assert_eq!(acceptor.read(&mut input, &mut out), Ok(None));
    }
    assert!(out.is_empty(), "no output before a complete hello");
}

#[test]
fn bad_magic_and_length_are_rejected_early() {
    let acceptor = || Acceptor::new(credentials("two", "s"), BINDING, [2; 32]);
    let read = |bytes: &[u8]| acceptor().read(&mut BytesMut::from(bytes), &mut BytesMut::new());
    assert_eq!(read(b"G"), Err(HandshakeError::BadMagic));
    assert_eq!(read(b"AMQP\0\0\x09\x01"), Err(HandshakeError::BadMagic));
    // An oversized hello is rejected from its length prefix alone.
    let read_with_length = |bytes: u32| {
        let mut sent = BytesMut::from(&MAGIC[..]);
        sent.put_u16(VERSION);
        sent.put_u32(bytes);
        read(&sent)
    };
    assert_eq!(read_with_length(u32::MAX), Err(HandshakeError::Malformed("length")));
    assert_eq!(read_with_length(1025), Err(HandshakeError::Malformed("length")));
    assert_eq!(read_with_length(0), Err(HandshakeError::Malformed("length")));
    assert_eq!(read_with_length(1024), Ok(None));
}

#[test]
fn wrong_secret_is_refused() {
    assert_refused(
        credentials("one", "s"),
        "two",
        credentials("two", "other"),
        Reason::WrongSecret,
    );
}

fn rotating(name: &str, (secret, accepted): (&str, &str)) -> Credentials {
    let own = credentials(name, secret);
    Credentials { secret: own.secret.with_accepted(accepted.as_bytes()), ..own }
}

#[test]
fn link_forms_exactly_if_the_secret_of_one_node_is_known_to_the_other() {
    let all = [("old", ""), ("old", "new"), ("new", "old"), ("new", ""), ("typo", "old"), ("", "")];
    let knows = |node: (&str, &str), it: &str| node.0 == it || (!it.is_empty() && node.1 == it);
    for (dialer, acceptor) in all.into_iter().flat_map(|one| all.map(|two| (one, two))) {
        let (one, two) = (rotating("one", dialer), rotating("two", acceptor));
        if knows(dialer, acceptor.0) || knows(acceptor, dialer.0) {
            let (accepted, dialed) = Fixture::new(one.clone(), "two", two.clone()).run(7);
            assert_eq!(accepted, Ok(Some(remote_peer(&one, DIALER_SESSION))));
            assert_eq!(dialed, Ok(Some(remote_peer(&two, ACCEPTOR_SESSION))));
            // Refusals stay authenticated.
            assert_refused(one, "three", two, Reason::WrongName);
        } else {
            assert_refused(one, "two", two, Reason::WrongSecret);
        }
    }
}

#[test]
fn proof_of_the_accepted_secret_is_bound_to_the_tls_session() {
    let two = credentials("two", "old");
    let mut fixture = Fixture::new(rotating("one", ("new", "old")), "two", two.clone());
    fixture.acceptor = Some(Acceptor::new(two, [8; 32], [2; 32]));
    let refusal = Refusal::new(Reason::WrongSecret, "");
    assert_eq!(fixture.run(1000).0, Err(HandshakeError::RefusedLocally(refusal)));
}

#[test]
fn dialer_rejects_acceptor_without_secret() {
    // The impostor skips verification and signs its welcome with the wrong secret.
    let mut fixture = Fixture::new(credentials("one", "s"), "two", credentials("two", "s"));
    assert_eq!(fixture.accept(1000), Ok(None));
    assert_eq!(fixture.dial(1000), Ok(None));
    let mut impostor = fixture.acceptor.take().unwrap();
    impostor.codec.credentials.secret = Secret::new(b"guess");
    impostor.state = AcceptorState::Authenticated;
    impostor.welcome(1, &mut fixture.to_dialer);
    let Err(HandshakeError::RefusedLocally(refusal)) = fixture.dial(1000) else {
        panic!("the impostor was accepted")
    };
    assert_eq!(refusal.reason, Reason::WrongSecret);
}

#[test]
fn replayed_proof_is_rejected() {
    let mut fixture = Fixture::new(credentials("one", "s"), "two", credentials("two", "s"));
    let mut hello = fixture.to_acceptor.clone();
    assert_eq!(fixture.accept(1000), Ok(None));
    assert_eq!(fixture.dial(1000), Ok(None));
    let mut proof = fixture.to_acceptor;
    // Replay the recorded messages to an acceptor with a different nonce.
    let mut acceptor = Acceptor::new(credentials("two", "s"), BINDING, [3; 32]);
    let mut out = BytesMut::new();
    assert_eq!(acceptor.read(&mut hello.clone(), &mut out), Ok(None));
    let Err(HandshakeError::RefusedLocally(refusal)) = acceptor.read(&mut proof.clone(), &mut out)
    else {
        panic!("a replayed proof was accepted")
    };
    assert_eq!(refusal.reason, Reason::WrongSecret);
    // With the same nonce the replay succeeds, so the nonce is what prevents it.
    let mut acceptor = Acceptor::new(credentials("two", "s"), BINDING, [2; 32]);
    assert_eq!(acceptor.read(&mut hello, &mut out), Ok(None));
    assert!(matches!(acceptor.read(&mut proof, &mut out), Ok(Some(_))));
}

#[test]
fn forged_refusal_is_unauthenticated() {
    // Long enough to be mistaken for a message with a proof.
    let refusal = Refusal::new(Reason::StaleBoot, "x".repeat(PROOF_LEN));
    let expected = Err(HandshakeError::UnauthenticatedRefusal(refusal.clone()));

    let mut fixture = Fixture::new(credentials("one", "s"), "two", credentials("two", "s"));
    assert_eq!(fixture.accept(1000), Ok(None));
    fixture.to_dialer.truncate(PREAMBLE_LEN);
    fixture.to_dialer.extend_from_slice(&unsigned_refusal(refusal.clone()));
    assert_eq!(fixture.dial(1000), expected, "in place of the challenge");

    let (mut fixture, _) = awaiting_welcome([1; 32]);
    fixture.to_dialer = unsigned_refusal(refusal.clone());
    assert_eq!(fixture.dial(1000), expected, "in place of the welcome");

    let (mut fixture, mut impostor) = awaiting_welcome([1; 32]);
    impostor.codec.credentials.secret = Secret::new(b"guess");
    impostor.refuse(&mut fixture.to_dialer, refusal);
    assert_eq!(fixture.dial(1000), expected, "signed with another secret");
}

#[test]
fn replayed_refusal_is_unauthenticated() {
    let refusal = Refusal::new(Reason::Removed, "");
    let (mut original, mut acceptor) = awaiting_welcome([1; 32]);
    acceptor.refuse(&mut original.to_dialer, refusal.clone());
    let (mut later, _) = awaiting_welcome([3; 32]);
    later.to_dialer = original.to_dialer.clone();
    assert_eq!(original.dial(1000), Err(HandshakeError::RefusedByPeer(refusal.clone())));
    assert_eq!(later.dial(1000), Err(HandshakeError::UnauthenticatedRefusal(refusal)));
}

#[test]
fn reflected_proof_is_rejected() {
    let mut fixture = Fixture::new(credentials("one", "s"), "two", credentials("two", "s"));
    assert_eq!(fixture.accept(1000), Ok(None));
    assert_eq!(fixture.dial(1000), Ok(None));
    // Reflect the dialer's own proof as a welcome.
    let mut echo = fixture.to_acceptor.split();
    echo[4] = WELCOME;
    fixture.to_dialer = echo;
    let outcome = fixture.dial(1000);
    let Err(HandshakeError::RefusedLocally(refusal)) = outcome else { panic!("{outcome:?}") };
    assert_eq!(refusal.reason, Reason::WrongSecret);
}

#[test]
fn identity_conflicts_report_their_reason() {
    let two = || credentials("two", "s");
    let mut other = credentials("one", "s");
    other.cluster = "elsewhere".into();
    assert_refused(other, "two", two(), Reason::OtherCluster);
    assert_refused(credentials("one", "s"), "three", two(), Reason::WrongName);
    assert_refused(two(), "two", two(), Reason::SelfConnection);
    let mut copy = two();
    Arc::make_mut(&mut copy.local).instance += 1;
    assert_refused(copy.clone(), "two", two(), Reason::DuplicateIdentity);
    Arc::make_mut(&mut copy.local).identity.id = NodeId(7);
    assert_refused(copy, "two", two(), Reason::NameTaken);
}

#[test]
fn the_cluster_name_is_not_revealed_before_authentication() {
    let unknown = Credentials { cluster: "guess".into(), ..credentials("one", "wrong") };
    let node = Credentials { cluster: "production".into(), ..credentials("two", "s") };
    let (mut hello, mut response) = (BytesMut::new(), BytesMut::new());
    Dialer::new(unknown, BINDING, None, 1, [1; NONCE_LEN], &mut hello);
    Acceptor::new(node, BINDING, [2; NONCE_LEN]).read(&mut hello, &mut response).unwrap_err();
    let response = String::from_utf8_lossy(&response);
    assert!(response.contains("guess") && !response.contains("production"), "{response}");
}

#[test]
fn version_mismatch_reports_both_versions() {
    let mut fixture = Fixture::new(credentials("one", "s"), "two", credentials("two", "s"));
    fixture.to_acceptor[9] = 2;
    let accepted = fixture.accept(1000);
    let Err(HandshakeError::RefusedLocally(refusal)) = accepted else { panic!("{accepted:?}") };
    let versions = format!("protocol version 2, and the newer node requires {VERSION}");
    assert!(refusal.detail.contains(&versions), "{refusal}");
    assert_eq!(fixture.dial(1000), Err(HandshakeError::UnauthenticatedRefusal(refusal)));
}

#[test]
fn the_largest_identity_and_the_longest_refusal_fit() {
    let mut one = credentials("one", "s");
    let process = Arc::make_mut(&mut one.local);
    process.identity.name = "n".repeat(MAX_NAME_BYTES).into();
    process.identity.address = "a".repeat(MAX_ADDRESS_BYTES);
    process.identity.handshake_info = vec![1; MAX_HANDSHAKE_INFO_BYTES].into();
    let (accepted, dialed) = Fixture::new(one.clone(), "two", credentials("two", "s")).run(50_000);
    assert!(matches!((accepted, dialed), (Ok(Some(_)), Ok(Some(_)))));

    let message = RawMessage(unsigned_refusal(Refusal::new(Reason::NotAdmitted, "ä".repeat(500))));
    assert_eq!(message.refusal(), Ok(Some(Refusal::new(Reason::NotAdmitted, "ä".repeat(256)))));
}

#[test]
fn newer_peer_is_accepted_in_both_roles() {
    let newer = (VERSION + 1).to_be_bytes();
    let version = MAGIC.len()..PREAMBLE_LEN;
    let mut fixture = Fixture::new(credentials("one", "s"), "two", credentials("two", "s"));
    let hello_len = fixture.to_acceptor.len();
    fixture.to_acceptor[version.clone()].copy_from_slice(&newer);
    let start = size_of::<ChannelBinding>();
    fixture.dialer.codec.transcript[start..][version.clone()].copy_from_slice(&newer);
    assert_eq!(fixture.accept(1000), Ok(None));
    fixture.to_dialer[version.clone()].copy_from_slice(&newer);
    let transcript = &mut fixture.acceptor.as_mut().unwrap().codec.transcript;
    transcript[start + hello_len..][version].copy_from_slice(&newer);
    assert_eq!(fixture.dial(1000), Ok(None));
    assert!(matches!(fixture.accept(1000), Ok(Some(_))));
    assert!(matches!(fixture.dial(1000), Ok(Some(_))));
}

#[test]
fn proofs_are_bound_to_the_tls_session() {
    let (one, two) = (credentials("one", "s"), credentials("two", "s"));
    let mut fixture = Fixture::new(one, "two", two.clone());
    fixture.acceptor = Some(Acceptor::new(two, [8; 32], [2; 32]));
    let refusal = Refusal::new(Reason::WrongSecret, "");
    assert_eq!(fixture.run(1000).0, Err(HandshakeError::RefusedLocally(refusal)));
}

#[test]
fn handshake_matches_golden() {
    let (one, two) = (credentials("one", "s"), credentials("two", "s"));
    let mut fixture = Fixture::new(one.clone(), "two", two.clone());
    let mut lines = vec![("Hello", Bytes::copy_from_slice(&fixture.to_acceptor))];
    assert_eq!(fixture.accept(1000), Ok(None));
    lines.push(("Challenge", Bytes::copy_from_slice(&fixture.to_dialer)));
    assert_eq!(fixture.dial(1000), Ok(None));
    lines.push(("Proof", Bytes::copy_from_slice(&fixture.to_acceptor)));
    assert_eq!(fixture.accept(1000), Ok(Some(remote_peer(&one, DIALER_SESSION))));
    lines.push(("Welcome", Bytes::copy_from_slice(&fixture.to_dialer)));
    assert_eq!(fixture.dial(1000), Ok(Some(remote_peer(&two, ACCEPTOR_SESSION))));
    let (mut fixture, mut acceptor) = awaiting_welcome([1; 32]);
    acceptor.refuse(&mut fixture.to_dialer, Refusal::new(Reason::Removed, "detail"));
    lines.push(("Refused", fixture.to_dialer.freeze()));
    golden::assert_bytes("handshake", &lines);
}

#[test]
fn refusals_match_golden() {
    let reasons: Vec<Reason> =
        (0..=u8::MAX).map(Reason::from_wire).filter(|reason| *reason != Reason::Unknown).collect();
    golden::assert_values(
        "handshake-refusals",
        &reasons,
        |reason| unsigned_refusal(Refusal::new(*reason, "detail")).freeze(),
        |bytes| RawMessage(bytes.into()).refusal().unwrap().unwrap().reason,
    );
}
