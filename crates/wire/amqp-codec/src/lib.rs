//! The frames and methods of AMQP 0.9.1, for servers and clients.
//!
//! General methods use the `amq-protocol` crate. Per-message operations
//! (publish, deliver, acknowledge) have hand-written fast paths that avoid allocation and share
//! large bodies. Property tests compare each fast path with `amq-protocol`.
//!
//! This crate performs no I/O. No input causes a panic or an allocation of more than a small
//! multiple of the input size.

pub mod ack;
pub mod content;
pub mod deliver;
pub mod frame;
pub mod method;
pub mod output;
pub mod publish;
#[cfg(test)]
mod testing;
