//! Help, completions and the man page.

use crate::{binary, run_process};

#[test]
fn help_has_topics_examples_and_columns() {
    let (code, out, _) = run_process(binary().arg("--help"), "");
    assert_eq!(code, 0);
    for text in ["Manages Leveret", "\nHealth checks:\n  ping ", "--ca-cert", "Examples:\n"] {
        assert!(out.contains(text), "{text} is missing in {out}");
    }
    let (_, out, _) = run_process(binary().args(["help", "list_queues"]), "");
    assert!(out.contains("messages_ready"), "{out}");
}

#[test]
fn completions_and_man_page_are_generated() {
    let (code, out, _) = run_process(binary().args(["completions", "bash"]), "");
    assert!(code == 0 && out.contains("set_log_level"));
    let directory = tempfile::tempdir().unwrap();
    assert_eq!(run_process(binary().arg("man").arg(directory.path()), "").0, 0);
    let page = std::fs::read_to_string(directory.path().join("leveretctl.1")).unwrap();
    assert!(page.contains("\nleveretctl \\- Manages"), "{page}");
    assert!(page.contains(".SS \"journal create\""), "{page}");
}
