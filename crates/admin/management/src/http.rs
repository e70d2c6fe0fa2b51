//! HTTP building blocks shared by all endpoints: request parsing, responses, errors and listings.

pub mod body;
pub(crate) mod browser;
pub(crate) mod client;
pub mod columns;
pub mod credentials;
pub mod error;
pub mod list;
pub mod name;
pub mod object;
pub mod properties;
pub mod range;
pub(crate) mod reserved;
pub mod response;
mod sentences;
pub mod streaming;
pub mod table;
pub(crate) mod upload;
pub mod uri;
