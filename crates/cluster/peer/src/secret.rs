//! The shared cluster secret.

use std::fmt;
use std::sync::Arc;

use ring::hmac;

pub(crate) const PROOF_LEN: usize = 32;

/// The HMAC-SHA256 key that authenticates handshakes, followed by the accepted key during a
/// rotation. Neither is sent over the network.
#[derive(Clone)]
pub struct Secret(Arc<[hmac::Key]>);

impl Secret {
    /// Creates a secret. Use at least 16 random bytes or a strong passphrase, because a party
    /// that answers at a peer's address can test guesses offline.
    pub fn new(bytes: &[u8]) -> Self {
        Self(Arc::new([hmac::Key::new(hmac::HMAC_SHA256, bytes)]))
    }

    /// Also accepts the secret `bytes`, unless it is empty. Two nodes authenticate each other if the
    /// own secret of either is one of the other's two.
    #[must_use]
    pub fn with_accepted(self, bytes: &[u8]) -> Self {
        if bytes.is_empty() {
            return self;
        }
        Self(Arc::new([self.0[0].clone(), hmac::Key::new(hmac::HMAC_SHA256, bytes)]))
    }

    /// The length of the result of [`prove`](Self::prove), in bytes.
    pub(crate) fn proof_len(&self) -> usize {
        self.0.len() * PROOF_LEN
    }

    /// Computes the HMAC of `transcript` for `role` with each key.
    pub(crate) fn prove(&self, role: Role, transcript: &[u8]) -> Vec<u8> {
        let input = mac_input(role, transcript);
        self.0.iter().flat_map(|key| hmac::sign(key, &input).as_ref().to_vec()).collect()
    }

    /// Verifies the result of [`prove`](Self::prove), comparing in constant time. Returns the key
    /// that both sides have.
    pub(crate) fn verify(&self, role: Role, transcript: &[u8], proof: &[u8]) -> Option<Self> {
        let input = mac_input(role, transcript);
        // Two accepted secrets never match: that would hide a mistyped new secret until the old one
        // is dropped.
        [(0, 0), (1, 0), (0, 1)].into_iter().find_map(|(local, remote)| {
            let (key, tag) = (self.0.get(local)?, proof.chunks(PROOF_LEN).nth(remote)?);
            hmac::verify(key, &input, tag).ok()?;
            Some(Self(Arc::new([key.clone()])))
        })
    }
}

impl fmt::Debug for Secret {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Secret(..)")
    }
}

/// The side that produces a proof. It is part of the HMAC input to prevent reflection attacks.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Role {
    Dialer,
    Acceptor,
}

fn mac_input(role: Role, transcript: &[u8]) -> Vec<u8> {
    let label: &[u8] = match role {
        Role::Dialer => b"leveret peer dialler\0",
        Role::Acceptor => b"leveret peer acceptor\0",
    };
    [label, transcript].concat()
}
