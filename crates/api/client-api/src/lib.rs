//! The interface between protocol front ends and the node.
//!
//! A front end turns its protocol into [`request::Request`]s and passes them to a
//! [`session::ClientSession`]. Deliveries, confirms and other events come back through a
//! [`mailbox::Mailbox`].

pub mod mailbox;
pub mod mqtt;
pub mod request;
pub mod session;
pub mod status;
