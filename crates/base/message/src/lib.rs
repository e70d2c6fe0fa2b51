//! Reads and edits the properties and headers of a [`Message`](model::message::Message).
//!
//! Messages are stored in one format, that of AMQP 0.9.1, to which the other protocols convert
//! them. Only this crate and the codecs interpret those bytes. All other code goes through
//! [`MessageExt`](properties::MessageExt).
//!
//! No input causes a panic or an allocation of more than a small multiple of its size.

pub mod amqp10;
pub mod delay;
pub mod filter;
pub mod group;
pub mod mqtt;
pub mod properties;
pub mod reader;
pub mod set_aside;
pub mod table;
pub mod tap;

#[cfg(test)]
#[path = "../../../../tests/strategies/properties.rs"]
mod testing;
