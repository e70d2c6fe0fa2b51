//! User accounts.

use serde::{Deserialize, Serialize};

use crate::objects::Name;

/// A user account with its credentials and tags.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct User {
    pub name: Name,
    /// Base64 of a four-byte salt followed by the hash of salt and password, or an Argon2id hash
    /// in the PHC string format. If empty, password login is disabled.
    pub password_hash: String,
    pub hashing_algorithm: HashingAlgorithm,
    /// Such as `administrator`, `monitoring`, `policymaker`, `management`, `impersonator`.
    pub tags: Vec<String>,
    /// Distinguishes this user from a deleted one of the same name. Assigned by the state machine,
    /// starting at 1; the value in a command is ignored.
    pub incarnation: u64,
    /// How often the password hash has changed. Assigned like `incarnation`.
    #[serde(default)]
    pub password_changes: u64,
}

impl User {
    /// The incarnation of a user whom a backend other than the metadata authorises.
    pub const EXTERNAL_INCARNATION: u64 = 0;

    /// The default password with a salt of zeros, which marks it as imported rather than chosen.
    pub const IMPORTED_DEFAULT_HASH: &str = "AAAAAPEoQ8a3jY6DABRiJzkoKooQbXiBp2iGLke7d+FVKzJx";

    /// Whether the password may be that of a first boot, here or in the source of an import. Only
    /// the default virtual host can have an earlier incarnation than the first user.
    pub fn has_first_password(&self) -> bool {
        (self.incarnation <= 2 && self.password_changes == 0)
            || self.password_hash == Self::IMPORTED_DEFAULT_HASH
    }

    /// Whether the user has exactly this tag. Tags implied by other tags do not count.
    pub fn has_tag(&self, tag: &str) -> bool {
        self.tags.iter().any(|candidate| candidate == tag)
    }

    /// Whether the user has full access to the HTTP API.
    pub fn is_administrator(&self) -> bool {
        self.has_tag("administrator")
    }

    /// Whether the user may read node-wide information through the HTTP API.
    pub fn is_monitor(&self) -> bool {
        self.is_administrator() || self.has_tag("monitoring")
    }

    /// Whether the user may change policies and parameters through the HTTP API.
    pub fn is_policymaker(&self) -> bool {
        self.is_administrator() || self.has_tag("policymaker")
    }

    /// Whether the user may use the HTTP API.
    pub fn is_management(&self) -> bool {
        self.is_monitor() || self.has_tag("policymaker") || self.has_tag("management")
    }
}

/// A password hash function.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
pub enum HashingAlgorithm {
    #[default]
    #[serde(rename = "rabbit_password_hashing_sha256")]
    Sha256,
    #[serde(rename = "rabbit_password_hashing_sha512")]
    Sha512,
    /// For users imported from RabbitMQ versions before 3.6.
    #[serde(rename = "rabbit_password_hashing_md5")]
    Md5,
    /// Unknown to RabbitMQ. The `auth` crate computes and verifies these hashes.
    #[serde(rename = "leveret_password_hashing_argon2id")]
    Argon2id,
}

impl HashingAlgorithm {
    /// Returns the name used in definitions and the HTTP API.
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Sha256 => "rabbit_password_hashing_sha256",
            Self::Sha512 => "rabbit_password_hashing_sha512",
            Self::Md5 => "rabbit_password_hashing_md5",
            Self::Argon2id => "leveret_password_hashing_argon2id",
        }
    }

    pub fn parse(name: &str) -> Option<Self> {
        [Self::Sha256, Self::Sha512, Self::Md5, Self::Argon2id]
            .into_iter()
            .find(|algorithm| algorithm.as_str() == name)
    }
}
