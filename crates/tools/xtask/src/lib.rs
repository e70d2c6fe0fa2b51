//! Repository consistency checks, run as tests.
//!
//! Allowlists are committed, and a check fails on both missing and stale entries. `UPDATE=1`
//! regenerates the lists; review the diff before committing.

#[cfg(test)]
mod dependencies;
#[cfg(test)]
mod documents;
#[cfg(test)]
mod io;
#[cfg(test)]
mod layers;
#[cfg(test)]
mod repository;
#[cfg(test)]
mod sources;
