//! Checks the structure of the documentation and the commands and paths that it mentions.

use std::path::Path;

use super::repository::{TextFile, production_code, report, root, sources, text_files};

fn documents() -> Vec<TextFile> {
    text_files().into_iter().filter(|file| file.has_extension("md")).collect()
}

/// Returns the inline code spans and the lines of fenced code blocks.
fn code_fragments(text: &str) -> Vec<String> {
    let mut found = Vec::new();
    let mut in_block = false;
    for line in text.lines() {
        if line.trim_start().starts_with("```") {
            in_block = !in_block;
        } else if in_block {
            found.push(line.trim().trim_start_matches("$ ").to_owned());
        } else {
            found.extend(line.split('`').skip(1).step_by(2).map(str::to_owned));
        }
    }
    found
}

#[test]
fn commands_in_documents_exist() {
    let makefile =
        std::fs::read_to_string(root().join("Makefile")).expect("failed to read Makefile");
    let mut findings = Vec::new();
    for document in documents() {
        for code in code_fragments(&document.text) {
            let mut words = code.split_whitespace();
            let target = match (words.next(), words.next()) {
                (Some("make"), Some(target)) if !target.contains('=') => target,
                _ => continue,
            };
            if !makefile.lines().any(|line| line.starts_with(&format!("{target}:"))) {
                findings.push(format!("{}: {code}", document.path));
            }
        }
    }
    report("make targets that do not exist", &findings);
}

#[test]
fn readme_shows_how_to_run_and_test() {
    let readme = std::fs::read_to_string(root().join("README.md")).expect("failed to read README");
    for command in ["make run", "make test"] {
        assert!(readme.lines().any(|line| line.trim() == command), "README.md lacks `{command}`");
    }
}

#[test]
fn paths_and_links_in_documents_exist() {
    let directories =
        ["crates/", ".github/", "config/", "docs/", "tests/", "docker/", ".ci/", ".config/"];
    let mut findings = Vec::new();
    for document in documents() {
        let mut missing = |path: &str| findings.push(format!("{}: {path}", document.path));
        for code in code_fragments(&document.text) {
            let path = code.split([':', ' ']).next().unwrap_or_default();
            let is_path = directories.iter().any(|directory| path.starts_with(directory));
            if is_path && !path.contains(['*', '<', '…', '{']) && !root().join(path).exists() {
                missing(path);
            }
        }
        let document_path = root().join(&document.path);
        let directory = document_path.parent().unwrap_or(Path::new("."));
        for link in document.text.split("](").skip(1).filter_map(|rest| rest.split(')').next()) {
            let path = link.split('#').next().unwrap_or_default();
            let is_external = path.contains("://") || path.starts_with("mailto:");
            if !path.is_empty() && !is_external && !directory.join(path).exists() {
                missing(link);
            }
        }
    }
    report("paths in documents that do not exist", &findings);
}

#[test]
fn every_page_is_in_the_table_of_contents() {
    let summary = std::fs::read_to_string(root().join("docs/SUMMARY.md"))
        .expect("failed to read the table of contents");
    let mut findings = Vec::new();
    for document in documents() {
        let Some(page) = document.path.strip_prefix("docs/") else { continue };
        if page != "SUMMARY.md" && !summary.contains(&format!("]({page})")) {
            findings.push(page.to_owned());
        }
    }
    report("pages that docs/SUMMARY.md does not list", &findings);
}

/// Messages are the code spans in the first column of a table. `…` stands for text that varies.
#[test]
fn troubleshooting_quotes_messages_from_the_source() {
    let mut code = String::new();
    for file in sources() {
        if file.path.starts_with("crates/") && !file.path.contains("/tests") {
            // Joins string literals that continue on the next line.
            code.extend(production_code(&file.text).split("\\\n").map(str::trim_start));
        }
    }
    let code = code.replace("\\\"", "\"");
    let page = std::fs::read_to_string(root().join("docs/troubleshooting.md"))
        .expect("failed to read the troubleshooting page");
    let cells = page.lines().filter_map(|line| line.strip_prefix('|')?.split('|').next());
    let mut messages: Vec<String> = cells.flat_map(code_fragments).collect();
    assert!(!messages.is_empty(), "docs/troubleshooting.md quotes no messages");
    messages.retain(|message| message.split('…').any(|part| !code.contains(part)));
    report("messages in docs/troubleshooting.md that are not in the source", &messages);
}

#[test]
fn design_manual_stays_short() {
    let pages = documents().into_iter().filter(|page| page.path.starts_with("docs/design/"));
    let words: usize = pages.map(|page| page.text.split_whitespace().count()).sum();
    assert!(words <= 24_000, "docs/design has {words} words; the limit is 24,000");
}

#[test]
fn architecture_overview_fits_one_page() {
    let path = root().join("ARCHITECTURE.md");
    let text = std::fs::read_to_string(path).expect("failed to read ARCHITECTURE.md");
    let lines = text.lines().count();
    assert!(lines <= 130, "ARCHITECTURE.md has {lines} lines; the limit is 130");
}

#[test]
fn changelog_has_unreleased_section() {
    let path = root().join("CHANGELOG.md");
    let text = std::fs::read_to_string(path).expect("failed to read CHANGELOG.md");
    assert!(text.contains("\n## Unreleased\n"), "CHANGELOG.md has no section Unreleased");
}
