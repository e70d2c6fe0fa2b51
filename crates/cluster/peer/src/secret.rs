//! The shared cluster secret.

use std::fmt;
use std::sync::Arc;

use ring::hmac;

pub(crate) const PROOF_LEN: usize = 32;

/// The HMAC-SHA256 key that authenticates handshakes. It is never sent over the network.
#[derive(Clone)]
pub struct Secret(Arc<hmac::Key>);

impl Secret {
    /// Creates a secret. Use at least 16 random bytes or a strong passphrase, because a party
    /// that answers at a peer's address can test guesses offline.
    pub fn new(bytes: &[u8]) -> Self {
        Self(Arc::new(hmac::Key::new(hmac::HMAC_SHA256, bytes)))
    }

    /// Computes the HMAC of `transcript` for `role`.
    pub(crate) fn prove(&self, role: Role, transcript: &[u8]) -> [u8; PROOF_LEN] {
        let tag = hmac::sign(&self.0, &mac_input(role, transcript));
        tag.as_ref().try_into().expect("an HMAC-SHA256 tag has 32 bytes")
    }

    /// Verifies the result of [`prove`](Self::prove) in constant time.
    pub(crate) fn verify(&self, role: Role, transcript: &[u8], proof: &[u8]) -> bool {
        hmac::verify(&self.0, &mac_input(role, transcript), proof).is_ok()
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
