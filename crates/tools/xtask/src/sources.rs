//! Checks conventions for source files and manifests.

use std::fs;

use super::repository::{report, root, sources, text_files, walk};

#[test]
fn every_module_has_a_header() {
    let findings: Vec<String> = sources()
        .into_iter()
        // Test modules are described by their file names.
        .filter(|file| !file.path.ends_with("/tests.rs") && !file.path.contains("/tests/"))
        .filter(|file| !file.text.starts_with("//!"))
        .map(|file| file.path)
        .collect();
    report("modules without a header (//!)", &findings);
}

#[test]
fn no_mod_rs_files() {
    let findings: Vec<String> = sources()
        .into_iter()
        .map(|file| file.path)
        .filter(|path| path.ends_with("/mod.rs"))
        .collect();
    report("use foo.rs instead of foo/mod.rs", &findings);
}

#[test]
fn no_unfinished_work_markers() {
    // The hyphens keep this file from matching. An ignored test must state a reason.
    let markers = ["TO-DO", "FIX-ME", "XX-X", "to-do!(", "unimplemen-ted!(", "#[igno-re]"];
    let markers: Vec<String> = markers.iter().map(|marker| marker.replace('-', "")).collect();
    let mut findings = Vec::new();
    for file in sources() {
        for (index, line) in file.text.lines().enumerate() {
            if markers.iter().any(|marker| line.contains(marker)) {
                findings.push(format!("{}:{}: {}", file.path, index + 1, line.trim()));
            }
        }
    }
    report("markers of unfinished work; open an issue instead", &findings);
}

#[test]
fn no_machine_specific_paths() {
    let directories = ["work", "root", "home", "Users"];
    let mut findings = Vec::new();
    for file in text_files() {
        for (index, line) in file.text.lines().enumerate() {
            if directories.iter().any(|directory| mentions_directory(line, directory)) {
                findings.push(format!("{}:{}: {}", file.path, index + 1, line.trim()));
            }
        }
    }
    report("machine-specific paths", &findings);
}

/// Whether `line` contains an absolute path under the top-level `directory`.
fn mentions_directory(line: &str, directory: &str) -> bool {
    let path = format!("/{directory}/");
    line.match_indices(&path).any(|(offset, _)| {
        let before = line.get(..offset).and_then(|start| start.chars().next_back());
        !before.is_some_and(|letter| letter.is_alphanumeric() || ".-_)}*~>".contains(letter))
    })
}

#[test]
fn every_test_file_is_used() {
    let mut files = Vec::new();
    walk(&root(), &mut files);
    let sources = sources();
    let mut findings = Vec::new();
    for file in files {
        let path = file.strip_prefix(root()).expect("path is under the root").to_string_lossy();
        let Some((owner, relative)) = path.split_once("testdata/") else { continue };
        // A test must mention the file or one of its parent directories.
        let used = sources
            .iter()
            .filter(|source| source.path.starts_with(owner))
            .any(|source| relative.split('/').any(|part| source.text.contains(part)));
        if !used {
            findings.push(path.into_owned());
        }
    }
    report("unused files in testdata/", &findings);
}

#[test]
fn crates_inherit_workspace_lints() {
    let mut findings = Vec::new();
    let mut files = Vec::new();
    walk(&root().join("crates"), &mut files);
    for manifest in files.iter().filter(|path| path.ends_with("Cargo.toml")) {
        let text = fs::read_to_string(manifest).expect("failed to read manifest");
        if !text.contains("[lints]\nworkspace = true") {
            findings.push(manifest.display().to_string());
        }
    }
    report("manifests that do not inherit the workspace lints", &findings);
}
