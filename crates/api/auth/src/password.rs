//! Password hashing and verification for internal users.
//!
//! An Argon2id hash is a PHC string (`$argon2id$v=19$m=…`) in [`User::password_hash`].

use std::collections::BTreeSet;
use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use argon2::{Argon2, PasswordHash, PasswordHasher as _, PasswordVerifier as _};
use metadata::access::{LoginRefusal, password};
use metadata::objects::user::{HashingAlgorithm, User};
use metadata::refusal::Refusal;
use metadata::state::State;
use parking_lot::Mutex;
use ring::hmac;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

use crate::config::PasswordHashing;

/// The limits of [`is_valid_argon2`], for error messages.
pub const ARGON2_LIMITS: &str = "m=65536, t=10 and p=16";

/// Each computation occupies a core and 19 MiB, or up to 64 MiB for an imported hash.
const MAX_CONCURRENT_HASHES: usize = 2;
const QUEUE_TIMEOUT: Duration = Duration::from_secs(10);
const MAX_VERIFIED: usize = 10_000;

/// Whether `hash` is a well-formed Argon2id hash whose cost is within [`ARGON2_LIMITS`].
pub fn is_valid_argon2(hash: &str) -> bool {
    let Ok(parsed) = PasswordHash::new(hash) else { return false };
    // A parameter can be repeated, so every occurrence is checked.
    let is_bounded = parsed.params.iter().all(|(name, value)| {
        let max = match name.as_str() {
            "m" => 65_536,
            "t" => 10,
            "p" => 16,
            _ => 0,
        };
        value.decimal().is_ok_and(|value| (1..=max).contains(&value))
    });
    password::is_argon2(hash) && parsed.hash.is_some() && is_bounded
}

/// Hashes a password with a random salt. Argon2 blocks the thread for tens of milliseconds.
pub fn hash_blocking(hashing: PasswordHashing, password: &[u8]) -> (HashingAlgorithm, String) {
    let algorithm = match hashing {
        PasswordHashing::Sha256 => HashingAlgorithm::Sha256,
        PasswordHashing::Sha512 => HashingAlgorithm::Sha512,
        PasswordHashing::Argon2 => {
            let salt = rand::random::<[u8; 16]>();
            let hash = Argon2::default().hash_password_with_salt(password, &salt);
            let hash = hash.expect("a password is shorter than 4 GiB");
            return (HashingAlgorithm::Argon2id, hash.to_string());
        }
    };
    (algorithm, password::hash(algorithm, rand::random(), password))
}

/// Hashes and verifies passwords without blocking the runtime.
pub struct Passwords {
    hashing: PasswordHashing,
    permits: Arc<Semaphore>,
    /// Fingerprints of the pairs of Argon2 hash and password that matched. HTTP clients present
    /// their password with every request.
    verified: Arc<Mutex<BTreeSet<Vec<u8>>>>,
    fingerprint_key: hmac::Key,
}

impl fmt::Debug for Passwords {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Passwords").field("hashing", &self.hashing).finish_non_exhaustive()
    }
}

impl Passwords {
    pub(crate) fn new(hashing: PasswordHashing) -> Self {
        Self {
            hashing,
            permits: Arc::new(Semaphore::new(MAX_CONCURRENT_HASHES)),
            verified: Arc::default(),
            fingerprint_key: hmac::Key::new(hmac::HMAC_SHA256, &rand::random::<[u8; 32]>()),
        }
    }

    /// Hashes a new password with the configured function.
    ///
    /// # Errors
    /// Fails as unavailable if too many Argon2 computations are waiting.
    pub async fn hash(&self, password: &[u8]) -> Result<(HashingAlgorithm, String), Refusal> {
        if self.hashing != PasswordHashing::Argon2 {
            return Ok(hash_blocking(self.hashing, password));
        }
        let busy = || Refusal::unavailable("too many passwords are being hashed; try again");
        let permit = self.permit().await.ok_or_else(busy)?;
        let password = password.to_vec();
        let work = move || {
            let _permit = permit;
            hash_blocking(PasswordHashing::Argon2, &password)
        };
        runtime::task::spawn_blocking(work).await.map_err(|_| busy())
    }

    /// Verifies the password of an internal user.
    pub(crate) async fn verify(
        &self,
        state: &State,
        name: &str,
        password: &[u8],
    ) -> Result<Arc<User>, LoginRefusal> {
        if password.is_empty() {
            return Err(LoginRefusal::WrongPassword);
        }
        let user = state.user(name);
        match user {
            Some(user) if password::verify(user, password) => return Ok(Arc::clone(user)),
            Some(_) => {}
            None => password::dummy_verify(password),
        }
        if let Some(user) = user
            && is_valid_argon2(&user.password_hash)
            && self.verify_argon2(&user.password_hash, password).await?
        {
            return Ok(Arc::clone(user));
        }
        Err(if user.is_some() { LoginRefusal::WrongPassword } else { LoginRefusal::UnknownUser })
    }

    /// Computes a dummy Argon2 hash after a refused login, if any user has such a hash and
    /// [`Self::verify`] computed none. Timing then does not reveal which users exist, and neither
    /// does an overload, which is returned.
    pub(crate) async fn equalize_failure_time(
        &self,
        state: &State,
        name: &str,
        password: &[u8],
    ) -> Option<LoginRefusal> {
        let was_hashed = state.user(name).is_some_and(|user| is_valid_argon2(&user.password_hash));
        let uses_argon2 =
            || state.users().any(|it| it.hashing_algorithm == HashingAlgorithm::Argon2id);
        if name.is_empty() || password.is_empty() || was_hashed || !uses_argon2() {
            return None;
        }
        self.verify_argon2("", password).await.err()
    }

    /// An empty `hash` never matches, but takes as long as one with the default cost.
    async fn verify_argon2(&self, hash: &str, password: &[u8]) -> Result<bool, LoginRefusal> {
        let pair = [hash.as_bytes(), b"\0".as_slice(), password].concat();
        let fingerprint = hmac::sign(&self.fingerprint_key, &pair).as_ref().to_vec();
        if self.verified.lock().contains(&fingerprint) {
            return Ok(true);
        }
        let permit = self.permit().await.ok_or(LoginRefusal::Unavailable)?;
        let (hash, password) = (hash.to_owned(), password.to_vec());
        let verified = Arc::clone(&self.verified);
        let work = move || {
            let _permit = permit;
            // Clients that connect at the same time often share their credentials.
            if verified.lock().contains(&fingerprint) {
                return true;
            }
            let Ok(parsed) = PasswordHash::new(&hash) else {
                std::hint::black_box(hash_blocking(PasswordHashing::Argon2, &password));
                return false;
            };
            let is_match = Argon2::default().verify_password(&password, &parsed).is_ok();
            if is_match {
                let mut verified = verified.lock();
                if verified.len() >= MAX_VERIFIED {
                    verified.pop_first();
                }
                verified.insert(fingerprint);
            }
            is_match
        };
        runtime::task::spawn_blocking(work).await.map_err(|_| LoginRefusal::Unavailable)
    }

    pub(crate) async fn permit(&self) -> Option<OwnedSemaphorePermit> {
        let permit = Arc::clone(&self.permits).acquire_owned();
        tokio::time::timeout(QUEUE_TIMEOUT, permit).await.ok()?.ok()
    }
}
