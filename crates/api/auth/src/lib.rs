//! Authentication and authorization backends (`docs/design/access.md`).
//!
//! ```text
//!  Login ─► Authenticator ─► Principal ─► Access ─► the checks of the `metadata` crate
//!           internal, http,    access()    authorize()
//!           ldap, oauth2
//! ```
//!
//! A [`Principal`] records which backend authorises a user. Permissions are always looked up
//! through it and never by name, because backends can have different users of the same name.

mod chain;
pub mod client;
pub mod config;
mod http;
pub mod ldap;
mod oauth2;
pub mod password;
mod principal;
mod remote;
#[cfg(test)]
mod tests;

pub use chain::{Authenticator, Login, Secret};
pub use principal::Principal;
