//! Chooses how to log in a client whose protocol has no SASL mechanisms.

use client_api::request::SaslCredentials;

/// The identity of a client that sends no credentials.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum ImplicitLogin {
    /// It is refused. The default.
    #[default]
    Disabled,
    /// `auth.anonymous_user`.
    Anonymous,
    /// The user named by its verified certificate.
    Certificate,
}

impl ImplicitLogin {
    /// The credentials for the fields of a connect frame. A token needs no user name.
    ///
    /// # Errors
    /// Returns the reason for the log if the client is refused.
    pub fn credentials(
        self,
        user: Option<&str>,
        password: Option<&[u8]>,
    ) -> Result<SaslCredentials, &'static str> {
        let (user, password) = (user.unwrap_or_default(), password.unwrap_or_default());
        if !user.is_empty() || !password.is_empty() {
            let (user, password) = (user.to_owned(), password.to_vec());
            return Ok(SaslCredentials::Password { name: "PLAIN", user, password });
        }
        match self {
            Self::Anonymous => Ok(SaslCredentials::Anonymous),
            Self::Certificate => Ok(SaslCredentials::External),
            Self::Disabled => Err("login refused: the client sent no credentials; see \
                                   auth.anonymous_user, mqtt.allow_anonymous and allow_origins"),
        }
    }
}
