//! Rebuilds the crate when the files that a release build embeds change.

use std::path::Path;

fn main() {
    let watched = if std::env::var("PROFILE").is_ok_and(|profile| profile == "debug") {
        // Debug builds read the files at run time.
        "build.rs"
    } else if Path::new("dist").exists() {
        "dist"
    } else {
        // Cargo considers a missing path changed on every run, so watch its parent instead.
        "."
    };
    println!("cargo::rerun-if-changed={watched}");
}
