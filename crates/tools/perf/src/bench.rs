//! The benchmark suite of `make bench`: [`compare`] measures and [`render`] writes the page.

mod chart;
mod page;
mod results;
mod runner;
mod workloads;

pub use page::render;
pub use runner::{CompareOptions, compare};
