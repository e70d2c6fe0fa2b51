//! The kinds of connection that a handshake can run on, and how its proofs are bound to them.
//!
//! A node that supports encryption ends its handshake nonce with [`NONCE_MARKER`], like the
//! downgrade protection of TLS 1.3. Version 0.2.0 treats the marker as random bytes. The proofs
//! cover both nonces, so an attacker cannot remove it.

use crate::options::Encryption;
use crate::refusal::{Reason, Refusal};

pub(crate) const NONCE_MARKER: &[u8; 8] = b"ENCRYPTS";

/// The `tls-exporter` channel binding of RFC 9266, which is unique to a TLS session.
pub(crate) type ChannelBinding = [u8; 32];

/// The protection of a connection.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Transport {
    /// No TLS. The local setting decides whether the handshake may proceed.
    Plaintext(Encryption),
    /// TLS with an unverified key. Only the channel binding excludes a man in the middle.
    AnonymousTls(ChannelBinding),
    /// TLS with certificates, which version 0.2.0 supports without channel binding.
    VerifiedTls(ChannelBinding),
}

impl Transport {
    pub(crate) fn is_encrypted(self) -> bool {
        !matches!(self, Self::Plaintext(_))
    }

    /// Returns the value that the proofs must cover, given the nonces of both sides.
    ///
    /// # Errors
    /// Returns a refusal if the nodes must not use this connection.
    pub(crate) fn binding(self, nonces: [&[u8]; 2]) -> Result<Option<ChannelBinding>, Refusal> {
        let both_support_encryption = nonces.iter().all(|nonce| nonce.ends_with(NONCE_MARKER));
        let refuse = |detail: &str| Err(Refusal::new(Reason::WrongVersion, detail));
        match self {
            Self::AnonymousTls(binding) => Ok(Some(binding)),
            Self::VerifiedTls(binding) => Ok(both_support_encryption.then_some(binding)),
            Self::Plaintext(_) if both_support_encryption => refuse(
                "both nodes support encryption, but the connection is not encrypted; check \
                 whether something between them blocks TLS",
            ),
            Self::Plaintext(Encryption::Required) => refuse(
                "version 0.2.0 does not encrypt links; set cluster.encryption = \"transition\" on \
                 the upgraded nodes until all nodes are upgraded",
            ),
            Self::Plaintext(Encryption::Transition) => Ok(None),
        }
    }
}
