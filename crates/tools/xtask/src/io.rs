//! Checks that only the files listed in `crates/tools/xtask/io.txt` perform I/O.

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

/// `tokio::spawn` uses the runtime of its caller, which for a management request is that of the HTTP
/// thread. Tasks that belong to such a runtime are exempt.
#[test]
fn node_tasks_are_spawned_through_the_runtime_crate() {
    let exempt = ["base/runtime/", "admin/management/", "admin/ctl/", "tools/perf/"];
    for file in sources().iter().filter(|file| file.path.contains("/src/") && !is_test(&file.path))
    {
        let Some(path) = file.path.strip_prefix("crates/") else { continue };
        let code = production_code(&file.text);
        assert!(
            exempt.iter().any(|prefix| path.starts_with(prefix))
                || !(code.contains("tokio::spawn") || code.contains("tokio::task::spawn")),
            "{path} must use runtime::task to spawn tasks"
        );
    }
}

fn is_test(path: &str) -> bool {
    path.starts_with("crates/tools/xtask/")
        || path.ends_with("/tests.rs")
        || path.contains("/tests/")
}
