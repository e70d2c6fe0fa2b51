//! Checks that only the files listed in `crates/xtask/io.txt` perform I/O.

use super::repository::{compare_with_list, production_code, sources};

/// Substrings that indicate I/O.
const IO_MARKERS: &[&str] = &[
    "std::fs",
    "tokio::fs",
    "rustix::",
    "libc::",
    "rocksdb::",
    "TcpListener",
    "TcpStream",
    "UnixStream",
    "UnixListener",
    "UdpSocket",
    "Command::new",
    "std::env::",
    "env::var",
    "signal::unix",
];

const HEADER: &str = "# Source files that access files, sockets, processes, the environment or signals.\n\
                    # Regenerate with UPDATE=1; avoid additions.\n";

#[test]
fn only_listed_files_do_io() {
    let found: Vec<String> = sources()
        .into_iter()
        .filter(|file| file.path.starts_with("crates/") && file.path.contains("/src/"))
        .filter(|file| !is_test(&file.path))
        .filter(|file| {
            let code = production_code(&file.text);
            IO_MARKERS.iter().any(|marker| code.contains(marker))
        })
        .map(|file| file.path)
        .collect();
    eprintln!("{} files do I/O:\n  {}", found.len(), found.join("\n  "));
    compare_with_list("io.txt", HEADER, &found);
}

fn is_test(path: &str) -> bool {
    path.starts_with("crates/xtask/") || path.ends_with("/tests.rs") || path.contains("/tests/")
}
