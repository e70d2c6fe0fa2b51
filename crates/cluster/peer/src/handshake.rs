//! Sans-I/O state machines for the mutual authentication that precedes the first frame.
//!
//! ```text
//!   dialer                                                acceptor
//!     ── magic, version │ Hello { nonce, cluster } ──────────▶
//!     ◀─ magic, version │ Challenge { nonce } ────────────────
//!     ── Proof { identity, session, expected name, proof } ──▶   dialer authenticated
//!     ◀─ Welcome { identity, session, proof } ────────────────
//!   acceptor authenticated
//! ```
//!
//! Each proof is an HMAC over the transcript so far, including both nonces and the sender's
//! identity, so it cannot be replayed. The dialer authenticates first, so a client without the
//! secret obtains nothing to use in an offline guessing attack. A dialer with two secrets sends a
//! proof for each, and the acceptor answers with the secret that matched.
//!
//! The acceptor may send `Refused { reason, detail }` in place of either of its messages, and
//! appends a proof if it has authenticated the dialer. Anyone can send a refusal without a valid
//! proof, so the dialer only logs it.
//!
//! TLS protects the later frames. The transcript starts with the channel binding of the TLS
//! session, so the proofs are invalid in any other session, such as that of a relay.
//!
//! Message sizes are limited to bound the memory that an unauthenticated client can use.

use std::sync::Arc;

use bytes::{BufMut, BytesMut};

use crate::codec::{Reader, put_bytes, put_str};
use crate::identity::{
    MAX_ADDRESS_BYTES, MAX_HANDSHAKE_INFO_BYTES, MAX_NAME_BYTES, ProcessIdentity,
};
use crate::refusal::{Reason, Refusal};
use crate::secret::{PROOF_LEN, Role, Secret};

#[cfg(test)]
mod tests;

const MAGIC: [u8; 8] = *b"LEVRPEER";
/// The version of the peer protocol. It must not change, because releases from 0.4.0 on run side by
/// side during an upgrade. The [cluster version](model::version) says what may be sent.
///
/// A newer peer is accepted, and refuses the connection itself. `Hello` is sent before the peer's
/// version is known, so its layout must never change.
pub(crate) const VERSION: u16 = 35;
const PREAMBLE_LEN: usize = MAGIC.len() + 2;
const NONCE_LEN: usize = 32;

const HELLO: u8 = 1;
const CHALLENGE: u8 = 2;
const DIALER_PROOF: u8 = 3;
const WELCOME: u8 = 4;
const REFUSED: u8 = 5;
/// Like [`DIALER_PROOF`], with a second proof for the accepted secret.
const DIALER_PROOFS: u8 = 6;

/// Size limit of `Hello`, `Challenge` and `Refused`.
const MAX_SMALL_MESSAGE_BYTES: usize = 1024;
/// Size limit of `Proof` and `Welcome`, which contain an identity.
const MAX_LARGE_MESSAGE_BYTES: usize = 72 * 1024;
/// Longer refusal details are truncated.
const MAX_DETAIL_BYTES: usize = 512;

const _: () = {
    assert!(MAX_SMALL_MESSAGE_BYTES > NONCE_LEN + MAX_NAME_BYTES + 16);
    assert!(MAX_SMALL_MESSAGE_BYTES > MAX_DETAIL_BYTES + PROOF_LEN + 16);
    let identity = MAX_HANDSHAKE_INFO_BYTES + MAX_ADDRESS_BYTES + MAX_NAME_BYTES + 32;
    assert!(MAX_LARGE_MESSAGE_BYTES > identity + MAX_NAME_BYTES + 2 * PROOF_LEN + 64);
};

/// A random value that makes each transcript unique.
pub(crate) type Nonce = [u8; NONCE_LEN];

/// The `tls-exporter` channel binding of RFC 9266, which is unique to a TLS session.
pub(crate) type ChannelBinding = [u8; 32];

/// A handshake failure.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub(crate) enum HandshakeError {
    #[error("remote end does not use the peer protocol; check the address and TLS settings")]
    BadMagic,
    #[error("malformed handshake {0}")]
    Malformed(&'static str),
    #[error("refused: {0}")]
    RefusedByPeer(Refusal),
    /// A refusal without a valid proof, which must have no effect on the node.
    #[error("refused by an unauthenticated peer: {0}")]
    UnauthenticatedRefusal(Refusal),
    /// This node refused the peer. The acceptor has written the refusal to its output buffer.
    #[error("{0}")]
    RefusedLocally(Refusal),
}

/// The authenticated remote end of a connection.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct RemotePeer {
    pub(crate) process: ProcessIdentity,
    /// The peer's session number; see [`link`](crate::link).
    pub(crate) session: u64,
}

impl RemotePeer {
    fn decode(input: &mut Reader<'_>) -> Option<Self> {
        Some(Self { process: ProcessIdentity::decode(input)?, session: input.u64()? })
    }
}

/// The local node's inputs to a handshake.
#[derive(Debug, Clone)]
pub(crate) struct Credentials {
    pub(crate) secret: Secret,
    pub(crate) cluster: Arc<str>,
    pub(crate) local: Arc<ProcessIdentity>,
}

/// Message encoding and the transcript, shared by both roles.
#[derive(Debug)]
struct HandshakeCodec {
    credentials: Credentials,
    nonce: Nonce,
    transcript: Vec<u8>,
    preamble_received: bool,
}

impl HandshakeCodec {
    fn new(credentials: Credentials, binding: ChannelBinding, nonce: Nonce) -> Self {
        Self { credentials, nonce, transcript: binding.to_vec(), preamble_received: false }
    }

    /// Writes a message, followed by a proof if `role` is given.
    fn write_message(&mut self, out: &mut BytesMut, code: u8, body: &[u8], role: Option<Role>) {
        let proof_len = if role.is_some() { self.credentials.secret.proof_len() } else { 0 };
        let length =
            u32::try_from(1 + body.len() + proof_len).expect("handshake messages are bounded");
        let start = out.len();
        out.put_u32(length);
        out.put_u8(code);
        out.put_slice(body);
        self.transcript.extend_from_slice(&out[start..]);
        if let Some(role) = role {
            let proof = self.credentials.secret.prove(role, &self.transcript);
            self.transcript.extend_from_slice(&proof);
            out.put_slice(&proof);
        }
    }

    fn write_refusal(&mut self, out: &mut BytesMut, refusal: &Refusal, role: Option<Role>) {
        let detail = &refusal.detail;
        let detail = detail.get(..detail.floor_char_boundary(MAX_DETAIL_BYTES));
        let mut body = BytesMut::new();
        body.put_u8(refusal.reason as u8);
        put_str(&mut body, detail.unwrap_or_default());
        self.write_message(out, REFUSED, &body, role);
    }

    fn write_preamble(&mut self, out: &mut BytesMut) {
        out.put_slice(&MAGIC);
        out.put_u16(VERSION);
        self.transcript.extend_from_slice(&MAGIC);
        self.transcript.extend_from_slice(&VERSION.to_be_bytes());
    }

    /// Consumes the peer's magic and returns its version, or `None` if more input is needed.
    fn read_preamble(&mut self, input: &mut BytesMut) -> Result<Option<u16>, HandshakeError> {
        let prefix_len = input.len().min(MAGIC.len());
        if input[..prefix_len] != MAGIC[..prefix_len] {
            return Err(HandshakeError::BadMagic);
        }
        if input.len() < PREAMBLE_LEN {
            return Ok(None);
        }
        let preamble = input.split_to(PREAMBLE_LEN);
        self.transcript.extend_from_slice(&preamble);
        self.preamble_received = true;
        Ok(Some(u16::from_be_bytes([preamble[8], preamble[9]])))
    }

    /// Appends `message` to the transcript and verifies its trailing proof. Later proofs use only
    /// the secret that matched.
    fn verify_proof(&mut self, message: &RawMessage, role: Role) -> Result<bool, HandshakeError> {
        let signed_len =
            message.0.len().checked_sub(message.proof_len()).filter(|signed_len| *signed_len >= 5);
        let (signed, proof) =
            message.0.split_at(signed_len.ok_or(HandshakeError::Malformed("proof"))?);
        self.transcript.extend_from_slice(signed);
        let shared = self.credentials.secret.verify(role, &self.transcript, proof);
        self.transcript.extend_from_slice(proof);
        let Some(shared) = shared else { return Ok(false) };
        self.credentials.secret = shared;
        Ok(true)
    }

    fn append_to_transcript(&mut self, message: &RawMessage) {
        self.transcript.extend_from_slice(&message.0);
    }
}

/// A received message, including its length prefix and type code.
#[derive(Debug)]
struct RawMessage(BytesMut);

impl RawMessage {
    /// Consumes a message of at most `max` bytes. Returns `None` if more input is needed.
    fn read(
        input: &mut BytesMut,
        expected: &[u8],
        max: usize,
    ) -> Result<Option<Self>, HandshakeError> {
        let Some(length) = input.first_chunk() else { return Ok(None) };
        let length = u32::from_be_bytes(*length) as usize;
        if length == 0 || length > max {
            return Err(HandshakeError::Malformed("length"));
        }
        let Some(&code) = input.get(4) else { return Ok(None) };
        if !expected.contains(&code) {
            return Err(HandshakeError::Malformed("message type"));
        }
        if input.len() < 4 + length {
            return Ok(None);
        }
        Ok(Some(Self(input.split_to(4 + length))))
    }

    /// Decodes the message if it is `Refused`, without verifying its proof.
    fn refusal(&self) -> Result<Option<Refusal>, HandshakeError> {
        if self.0[4] != REFUSED {
            return Ok(None);
        }
        let mut body = Reader(self.body());
        let (Some(code), Some(detail)) = (body.u8(), body.text(MAX_DETAIL_BYTES)) else {
            return Err(HandshakeError::Malformed("refusal"));
        };
        Ok(Some(Refusal::new(Reason::from_wire(code), detail)))
    }

    fn body(&self) -> &[u8] {
        &self.0[5..]
    }

    fn body_before_proof(&self) -> &[u8] {
        &self.0[5..self.0.len() - self.proof_len()]
    }

    fn proof_len(&self) -> usize {
        if self.0[4] == DIALER_PROOFS { 2 * PROOF_LEN } else { PROOF_LEN }
    }
}

/// The client side of the handshake.
#[derive(Debug)]
pub(crate) struct Dialer {
    codec: HandshakeCodec,
    expected_name: Option<Arc<str>>,
    session: u64,
    state: DialerState,
}

#[derive(Debug)]
enum DialerState {
    AwaitingChallenge,
    AwaitingWelcome,
}

impl Dialer {
    /// Writes `Hello` to `out`. `session` is the local session number to send to the peer.
    pub(crate) fn new(
        credentials: Credentials,
        binding: ChannelBinding,
        expected_name: Option<Arc<str>>,
        session: u64,
        nonce: Nonce,
        out: &mut BytesMut,
    ) -> Self {
        let cluster = Arc::clone(&credentials.cluster);
        let mut codec = HandshakeCodec::new(credentials, binding, nonce);
        codec.write_preamble(out);
        let mut body = BytesMut::new();
        body.put_slice(&nonce);
        put_str(&mut body, &cluster);
        codec.write_message(out, HELLO, &body, None);
        Self { codec, expected_name, session, state: DialerState::AwaitingChallenge }
    }

    /// Consumes `input` and returns the acceptor's identity once it is authenticated. Any remaining
    /// input belongs to frames. Must not be called after completion or an error.
    pub(crate) fn read(
        &mut self,
        input: &mut BytesMut,
        out: &mut BytesMut,
    ) -> Result<Option<RemotePeer>, HandshakeError> {
        if !self.codec.preamble_received {
            let Some(version) = self.codec.read_preamble(input)? else { return Ok(None) };
            if version < VERSION {
                return Err(HandshakeError::RefusedLocally(wrong_version(version)));
            }
        }
        if let DialerState::AwaitingChallenge = self.state {
            let message = RawMessage::read(input, &[CHALLENGE, REFUSED], MAX_SMALL_MESSAGE_BYTES)?;
            let Some(message) = message else { return Ok(None) };
            if let Some(refusal) = message.refusal()? {
                return Err(HandshakeError::UnauthenticatedRefusal(refusal));
            }
            if message.body().len() != NONCE_LEN {
                return Err(HandshakeError::Malformed("challenge"));
            }
            self.codec.append_to_transcript(&message);
            let mut body = BytesMut::new();
            self.codec.credentials.local.encode(&mut body);
            body.put_u64(self.session);
            put_bytes(&mut body, self.expected_name.as_deref().unwrap_or_default().as_bytes());
            let has_two = self.codec.credentials.secret.proof_len() > PROOF_LEN;
            let code = if has_two { DIALER_PROOFS } else { DIALER_PROOF };
            self.codec.write_message(out, code, &body, Some(Role::Dialer));
            self.state = DialerState::AwaitingWelcome;
        }
        let message = RawMessage::read(input, &[WELCOME, REFUSED], MAX_LARGE_MESSAGE_BYTES)?;
        let Some(message) = message else { return Ok(None) };
        if let Some(refusal) = message.refusal()? {
            return Err(match self.codec.verify_proof(&message, Role::Acceptor) {
                Ok(true) => HandshakeError::RefusedByPeer(refusal),
                _ => HandshakeError::UnauthenticatedRefusal(refusal),
            });
        }
        if !self.codec.verify_proof(&message, Role::Acceptor)? {
            let detail = "invalid proof from the acceptor; compare cluster.secret on both nodes";
            return Err(HandshakeError::RefusedLocally(Refusal::new(Reason::WrongSecret, detail)));
        }
        let mut body = Reader(message.body_before_proof());
        let remote = RemotePeer::decode(&mut body).filter(|_| body.is_empty());
        let remote = remote.ok_or(HandshakeError::Malformed("welcome"))?;
        let name = &remote.process.identity.name;
        match &self.expected_name {
            Some(expected_name) if expected_name != name => {
                Err(HandshakeError::RefusedLocally(wrong_name(expected_name, name)))
            }
            _ => Ok(Some(remote)),
        }
    }
}

/// The server side of the handshake.
#[derive(Debug)]
pub(crate) struct Acceptor {
    codec: HandshakeCodec,
    state: AcceptorState,
}

#[derive(Debug)]
enum AcceptorState {
    AwaitingHello,
    AwaitingProof,
    Authenticated,
}

impl Acceptor {
    pub(crate) fn new(credentials: Credentials, binding: ChannelBinding, nonce: Nonce) -> Self {
        let codec = HandshakeCodec::new(credentials, binding, nonce);
        Self { codec, state: AcceptorState::AwaitingHello }
    }

    /// Consumes `input` and returns the dialer's identity once it is authenticated. The caller must
    /// then call [`welcome`](Self::welcome) or [`refuse`](Self::refuse).
    pub(crate) fn read(
        &mut self,
        input: &mut BytesMut,
        out: &mut BytesMut,
    ) -> Result<Option<RemotePeer>, HandshakeError> {
        if !self.codec.preamble_received {
            let Some(version) = self.codec.read_preamble(input)? else { return Ok(None) };
            if version < VERSION {
                self.codec.write_preamble(out);
                return Err(self.refuse(out, wrong_version(version)));
            }
        }
        if let AcceptorState::AwaitingHello = self.state {
            let Some(message) = RawMessage::read(input, &[HELLO], MAX_SMALL_MESSAGE_BYTES)? else {
                return Ok(None);
            };
            let mut body = Reader(message.body());
            let hello = body.array::<NONCE_LEN>().and_then(|_| body.text(MAX_NAME_BYTES));
            let cluster =
                hello.filter(|_| body.is_empty()).ok_or(HandshakeError::Malformed("hello"))?;
            let local_cluster = &self.codec.credentials.cluster;
            if cluster != &**local_cluster {
                // The dialer is not authenticated yet, so do not reveal the cluster name.
                let detail = format!("dialed as {cluster:?}; compare cluster.name on both nodes");
                self.codec.write_preamble(out);
                return Err(self.refuse(out, Refusal::new(Reason::OtherCluster, detail)));
            }
            self.codec.append_to_transcript(&message);
            self.codec.write_preamble(out);
            let nonce = self.codec.nonce;
            self.codec.write_message(out, CHALLENGE, &nonce, None);
            self.state = AcceptorState::AwaitingProof;
        }
        let Some(message) =
            RawMessage::read(input, &[DIALER_PROOF, DIALER_PROOFS], MAX_LARGE_MESSAGE_BYTES)?
        else {
            return Ok(None);
        };
        if !self.codec.verify_proof(&message, Role::Dialer)? {
            return Err(self.refuse(out, Refusal::new(Reason::WrongSecret, "")));
        }
        self.state = AcceptorState::Authenticated;
        let mut body = Reader(message.body_before_proof());
        let remote = RemotePeer::decode(&mut body);
        let expected_name = body.text(MAX_NAME_BYTES).filter(|_| body.is_empty());
        let (Some(remote), Some(expected_name)) = (remote, expected_name) else {
            return Err(HandshakeError::Malformed("proof"));
        };
        let process = &remote.process;
        let local = &self.codec.credentials.local;
        let (id, name) = (local.identity.id, &local.identity.name);
        let refusal = if process.instance == local.instance {
            Refusal::new(Reason::SelfConnection, "")
        } else if process.identity.id == id {
            let detail = format!("node ID {id} is already used by {name:?}");
            Refusal::new(Reason::DuplicateIdentity, detail)
        } else if process.identity.name == *name {
            let detail = format!("{name:?} belongs to node {id}");
            Refusal::new(Reason::NameTaken, detail)
        } else if !expected_name.is_empty() && expected_name != &**name {
            wrong_name(expected_name, name)
        } else {
            return Ok(Some(remote));
        };
        Err(self.refuse(out, refusal))
    }

    /// Writes `Welcome`, completing the handshake.
    ///
    /// # Panics
    /// Panics unless [`read`](Self::read) has authenticated the dialer.
    pub(crate) fn welcome(mut self, session: u64, out: &mut BytesMut) {
        assert!(matches!(self.state, AcceptorState::Authenticated), "dialer is not authenticated");
        let mut body = BytesMut::new();
        self.codec.credentials.local.encode(&mut body);
        body.put_u64(session);
        self.codec.write_message(out, WELCOME, &body, Some(Role::Acceptor));
    }

    /// Writes `Refused`, ending the handshake. Only an authenticated dialer receives a proof.
    pub(crate) fn refuse(&mut self, out: &mut BytesMut, refusal: Refusal) -> HandshakeError {
        let role = matches!(self.state, AcceptorState::Authenticated).then_some(Role::Acceptor);
        self.codec.write_refusal(out, &refusal, role);
        HandshakeError::RefusedLocally(refusal)
    }
}

fn wrong_version(remote_version: u16) -> Refusal {
    let detail = format!(
        "the older node uses protocol version {remote_version}, and the newer node requires \
         {VERSION}; they cannot be in one cluster. Stop all nodes, and start them with the same \
         version; see 'Upgrade' in the manual"
    );
    Refusal::new(Reason::WrongVersion, detail)
}

fn wrong_name(expected: &str, name: &str) -> Refusal {
    Refusal::new(Reason::WrongName, format!("expected node {expected:?}, reached {name:?}"))
}
