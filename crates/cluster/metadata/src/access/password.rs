//! Password hashes in RabbitMQ's format: base64 of `salt (4 bytes) ‖ hash(salt ‖ password)`.

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use md5::Md5;
use sha2::{Digest, Sha256, Sha512};

use crate::objects::user::{HashingAlgorithm, User};

/// The length of a salt in bytes.
pub const SALT_LEN: usize = 4;

/// Whether `hash` is an Argon2id hash in the PHC string format, which names its own algorithm.
pub fn is_argon2(hash: &str) -> bool {
    hash.starts_with("$argon2id$")
}

/// Hashes a password. The caller supplies a random salt.
///
/// # Panics
/// Panics for Argon2id, which has another format.
pub fn hash(algorithm: HashingAlgorithm, salt: [u8; SALT_LEN], password: &[u8]) -> String {
    let mut salted = salt.to_vec();
    salted.extend(digest(algorithm, &salt, password).expect("a salted digest algorithm"));
    STANDARD.encode(salted)
}

/// Returns whether `password` matches the user's hash. An empty password or hash never matches.
pub fn verify(user: &User, password: &[u8]) -> bool {
    if password.is_empty() {
        return false;
    }
    let Ok(stored) = STANDARD.decode(user.password_hash.trim()) else { return false };
    let Some((salt, stored)) = stored.split_at_checked(SALT_LEN) else { return false };
    let Some(computed) = digest(user.hashing_algorithm, salt, password) else { return false };
    // Compare in constant time.
    stored.len() == computed.len()
        && stored.iter().zip(&computed).fold(0, |diff, (left, right)| diff | (left ^ right)) == 0
}

/// Hashes the password and discards the result, to take as long as [`verify`].
pub fn dummy_verify(password: &[u8]) {
    std::hint::black_box(digest(HashingAlgorithm::Sha256, &[0; SALT_LEN], password));
}

fn digest(algorithm: HashingAlgorithm, salt: &[u8], password: &[u8]) -> Option<Vec<u8>> {
    fn digest_with<D: Digest>(salt: &[u8], password: &[u8]) -> Vec<u8> {
        D::new().chain_update(salt).chain_update(password).finalize().to_vec()
    }
    match algorithm {
        HashingAlgorithm::Sha256 => Some(digest_with::<Sha256>(salt, password)),
        HashingAlgorithm::Sha512 => Some(digest_with::<Sha512>(salt, password)),
        HashingAlgorithm::Md5 => Some(digest_with::<Md5>(salt, password)),
        HashingAlgorithm::Argon2id => None,
    }
}
