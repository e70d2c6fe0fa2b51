//! Checks that dependencies are justified, used, acceptably licensed and from a registry.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::process::Command;

use serde_json::Value;

use super::repository::{compare_with_list, manifests, report, root, sources};

/// Licences that may be linked into the binaries.
const ALLOWED_LICENCES: &[&str] = &[
    "0BSD",
    "Apache-2.0",
    "Apache-2.0 WITH LLVM-exception",
    "BSD-2-Clause",
    "BSD-3-Clause",
    "BSL-1.0",
    "CDLA-Permissive-2.0",
    "ISC",
    "MIT",
    "MIT-0",
    "MPL-2.0",
    "MPL-2.0+",
    "Unicode-3.0",
    "Unlicense",
    "Zlib",
];

#[test]
fn workspace_dependencies_are_commented_and_used() {
    let text = fs::read_to_string(root().join("Cargo.toml")).expect("failed to read Cargo.toml");
    let manifests = manifests();
    let mut findings = Vec::new();
    let table = text.lines().skip_while(|line| *line != "[workspace.dependencies]").skip(1);
    for line in table.take_while(|line| !line.starts_with('[')) {
        let Some((name, rest)) = line.split_once('=') else { continue };
        let name = name.trim();
        if !rest.contains("path =") && !rest.contains("# ") {
            findings.push(format!("{name} needs a comment that states its purpose"));
        }
        let dotted = format!("{name}.workspace = true");
        let inline = format!("{name} = {{ workspace = true");
        let uses = |manifest: &str| {
            manifest.lines().any(|line| line.starts_with(&dotted) || line.starts_with(&inline))
        };
        if !manifests.iter().any(|(_, file)| uses(&file.text)) {
            findings.push(format!("{name} is not used by any crate"));
        }
    }
    report("workspace dependencies", &findings);
}

#[test]
fn crate_dependencies_are_used() {
    let sources = sources();
    let mut findings = Vec::new();
    for (prefix, file) in manifests() {
        let manifest: toml::Table = file.text.parse().expect("invalid manifest");
        for section in ["dependencies", "dev-dependencies"] {
            let Some(table) = manifest.get(section).and_then(toml::Value::as_table) else {
                continue;
            };
            for name in table.keys() {
                let identifier = name.replace('-', "_");
                let identifier = if identifier == "md_5" { "md5".to_owned() } else { identifier };
                let is_used = sources.iter().any(|source| {
                    source.path.starts_with(&format!("{prefix}/"))
                        && source.text.contains(&identifier)
                });
                if !is_used {
                    findings.push(format!("{prefix}: {name}"));
                }
            }
        }
    }
    report("unused dependencies", &findings);
}

/// Otherwise, testing one crate compiles its dependencies again.
#[test]
fn features_crate_enables_the_features_of_the_workspace() {
    let packages = |selection: &str| -> BTreeSet<String> {
        let options = ["--prefix=none", "--format={p} with [{f}]"];
        let tree = cargo(&[&["tree", selection], &options[..]].concat());
        tree.lines().map(|line| line.trim_end_matches(" (*)").to_owned()).collect()
    };
    let findings = Vec::from_iter(&packages("--package=features") - &packages("--workspace"));
    report("packages that have more features in the workspace than in tests/features", &findings);
}

fn cargo(arguments: &[&str]) -> String {
    let cargo = std::env::var_os("CARGO").unwrap_or_else(|| "cargo".into());
    let output = Command::new(cargo)
        .args(arguments)
        .arg("--locked")
        .current_dir(root())
        .output()
        .expect("failed to run Cargo");
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    String::from_utf8(output.stdout).expect("the output of Cargo is not UTF-8")
}

/// The output of `cargo metadata` for x86-64 Linux.
fn metadata() -> Value {
    let platform = "--filter-platform=x86_64-unknown-linux-gnu";
    serde_json::from_str(&cargo(&["metadata", "--format-version=1", platform]))
        .expect("invalid cargo metadata")
}

fn string_field<'a>(package: &'a Value, field: &str) -> &'a str {
    package[field].as_str().unwrap_or_default()
}

#[test]
fn licences_and_sources_are_allowed() {
    let metadata = metadata();
    let mut findings = Vec::new();
    for package in metadata["packages"].as_array().expect("missing package list") {
        let name = string_field(package, "name");
        let source = string_field(package, "source");
        if !source.is_empty() && !source.starts_with("registry+") {
            findings.push(format!("{name} comes from {source}"));
        }
        // At least one alternative of the SPDX expression must be allowed. "A/B" means "A OR B".
        let licence = string_field(package, "license").replace(['(', ')'], "").replace('/', " OR ");
        let any_allowed = licence.split(" OR ").any(|alternative| {
            alternative.split(" AND ").all(|part| ALLOWED_LICENCES.contains(&part.trim()))
        });
        // The split above ignores parentheses, so also accept if every licence is allowed.
        let all_allowed = licence
            .split(" OR ")
            .flat_map(|part| part.split(" AND "))
            .all(|part| ALLOWED_LICENCES.contains(&part.trim()));
        if !any_allowed && !all_allowed {
            findings.push(format!("{name} has licence {licence:?}"));
        }
    }
    report("disallowed licences or sources", &findings);
}

#[test]
fn duplicate_versions_are_known() {
    let metadata = metadata();
    let mut versions: BTreeMap<&str, Vec<&str>> = BTreeMap::new();
    let resolved = metadata["resolve"]["nodes"].as_array().expect("missing dependency graph");
    let packages = metadata["packages"].as_array().expect("missing package list");
    for package in packages {
        if resolved.iter().any(|node| node["id"] == package["id"]) {
            versions
                .entry(string_field(package, "name"))
                .or_default()
                .push(string_field(package, "version"));
        }
    }
    let found: Vec<String> = versions
        .into_iter()
        .filter(|(_, versions)| versions.len() > 1)
        .map(|(name, mut versions)| {
            versions.sort_unstable();
            format!("{name} {}", versions.join(" "))
        })
        .collect();
    let header =
        "# Crates built in more than one version. Regenerate with UPDATE=1; avoid additions.\n";
    compare_with_list("duplicates.txt", header, &found);
}
