//! Lists repository files and reports failed checks.

use std::fs;
use std::path::{Path, PathBuf};

/// The repository root.
pub(crate) fn root() -> PathBuf {
    let manifest_dir = Path::new(env!("CARGO_MANIFEST_DIR"));
    manifest_dir.ancestors().nth(3).expect("xtask is in crates/tools/").to_owned()
}

/// A text file of the repository.
#[derive(Debug)]
pub(crate) struct TextFile {
    /// The path relative to the repository root.
    pub path: String,
    /// The file contents.
    pub text: String,
}

impl TextFile {
    /// Whether the file has the given extension, written without the dot.
    pub(crate) fn has_extension(&self, extension: &str) -> bool {
        Path::new(&self.path).extension().is_some_and(|actual| actual == extension)
    }
}

/// All text files, sorted by path. Skips build output, data directories and `.git`.
pub(crate) fn text_files() -> Vec<TextFile> {
    let root = root();
    let mut files = Vec::new();
    walk(&root, &mut files);
    let mut text_files: Vec<TextFile> = files
        .into_iter()
        .filter_map(|file| {
            let path = file.strip_prefix(&root).expect("path is under the root");
            let path = path.to_str().expect("names are UTF-8").to_owned();
            Some(TextFile { path, text: fs::read_to_string(&file).ok()? })
        })
        .collect();
    text_files.sort_by(|left, right| left.path.cmp(&right.path));
    assert!(text_files.len() > 50, "too few files under the repository root");
    text_files
}

/// All Rust sources.
pub(crate) fn sources() -> Vec<TextFile> {
    text_files().into_iter().filter(|file| file.has_extension("rs")).collect()
}

/// The manifests of all packages, with the directory of each, such as `crates/base/model`.
pub(crate) fn manifests() -> Vec<(String, TextFile)> {
    let directory = |file: &TextFile| Some(file.path.strip_suffix("/Cargo.toml")?.to_owned());
    text_files().into_iter().filter_map(|file| Some((directory(&file)?, file))).collect()
}

/// Collects files recursively, ignoring symbolic links.
pub(crate) fn walk(directory: &Path, files: &mut Vec<PathBuf>) {
    for entry in fs::read_dir(directory).expect("failed to list directory") {
        let entry = entry.expect("failed to read directory entry");
        let kind = entry.file_type().expect("failed to read file type");
        let name = entry.file_name();
        if kind.is_dir() {
            let skipped = [
                "target",
                ".git",
                "data",
                "node_modules",
                "dist",
                "__pycache__",
                "corpus",
                "artifacts",
            ];
            if !skipped.iter().any(|skip| name == *skip) {
                walk(&entry.path(), files);
            }
        } else if kind.is_file() && name != ".git" && name != "local.toml" {
            files.push(entry.path());
        }
    }
}

/// Returns the source without comment lines and without the trailing test module.
pub(crate) fn production_code(text: &str) -> String {
    let mut code = String::new();
    let mut lines = text.lines().peekable();
    while let Some(line) = lines.next() {
        let opens_tests = line.trim() == "#[cfg(test)]"
            && lines.peek().is_some_and(|next| {
                next.trim_start().starts_with("mod ") && next.trim_end().ends_with('{')
            });
        if opens_tests {
            break;
        }
        if !line.trim_start().starts_with("//") {
            code.push_str(line);
            code.push('\n');
        }
    }
    code
}

/// Fails with all findings, one per line.
pub(crate) fn report(title: &str, findings: &[String]) {
    assert!(findings.is_empty(), "{title}:\n  {}", findings.join("\n  "));
}

/// Compares `found` with a committed allowlist. Rewrites the list first if `UPDATE` is set.
pub(crate) fn compare_with_list(name: &str, header: &str, found: &[String]) {
    let path = root().join("crates/tools/xtask").join(name);
    let mut text = String::from(header);
    for line in found {
        text.push_str(line);
        text.push('\n');
    }
    if std::env::var_os("UPDATE").is_some() {
        fs::write(&path, &text).expect("failed to write the allowlist");
    }
    let committed = fs::read_to_string(&path).expect("failed to read the allowlist");
    let listed: Vec<&str> =
        committed.lines().filter(|line| !line.is_empty() && !line.starts_with('#')).collect();
    let missing: Vec<&String> =
        found.iter().filter(|line| !listed.contains(&line.as_str())).collect();
    let stale: Vec<&&str> =
        listed.iter().filter(|line| !found.iter().any(|f| f == **line)).collect();
    assert!(
        missing.is_empty() && stale.is_empty(),
        "crates/tools/xtask/{name}: missing entries {missing:#?}, stale entries {stale:#?}"
    );
}
