//! Enforces the import and purity rules in ARCHITECTURE.md.

use std::fs;
use std::path::{Path, PathBuf};

/// Each top-level module and the modules it may import.
const MAY_IMPORT: &[(&str, &[&str])] = &[
    ("domain", &[]),
    ("cluster_nodes", &["domain"]),
    ("plan", &["domain"]),
    ("hashing", &["domain", "plan"]),
    ("state", &["domain"]),
    ("wire", &["domain"]),
    ("html", &["domain", "wire", "render"]),
    ("render", &["domain", "plan", "wire"]),
    ("publish", &["domain", "wire"]),
    ("driver", &["domain", "cluster_nodes"]),
    ("tls", &[]),
    ("raft", &["domain", "state", "tls"]),
    ("controller", &["domain", "plan", "state", "raft", "publish", "cluster_nodes", "driver"]),
    ("executor", &["domain", "driver", "controller"]),
    ("monitor", &["domain", "wire", "controller", "executor"]),
    ("server", &["domain", "wire", "controller", "publish", "hashing", "render", "html", "tls"]),
    ("client", &["domain", "wire"]),
    ("cli", &["domain", "cluster_nodes", "plan", "hashing", "wire", "render", "html", "client"]),
    (
        "app",
        &[
            "domain",
            "raft",
            "controller",
            "executor",
            "monitor",
            "driver",
            "server",
            "publish",
            "client",
            "html",
            "tls",
        ],
    ),
];

/// Forbidden in pure modules: I/O, clocks and other sources of nondeterminism.
const IMPURE: &[&str] = &[
    "SystemTime",
    "time::Instant",
    "std::fs",
    "std::net::Tcp",
    "std::thread",
    "tokio",
    "reqwest",
    "rand::",
    "f32",
    "f64",
    "HashMap",
    "HashSet",
    "async fn",
];
const PURE_MODULES: &[&str] = &["domain", "cluster_nodes", "plan", "hashing", "state"];

/// Pure files that may use `f64` because their algorithms are defined in floating point.
const FLOATS: &[&str] = &["hashing/families/rendezvous.rs", "hashing/families/jump.rs"];

/// Floating-point functions whose results vary by platform.
const INEXACT: &[&str] = &[".ln()", ".log(", ".log2()", ".log10()", ".exp()", ".powf(", ".sin()", ".cos()", ".tan()"];

fn sources() -> Vec<(String, PathBuf, String)> {
    let src = Path::new(env!("CARGO_MANIFEST_DIR")).join("src");
    let mut found = Vec::new();
    let mut dirs = vec![src.clone()];
    while let Some(dir) = dirs.pop() {
        for entry in fs::read_dir(dir).unwrap() {
            let path = entry.unwrap().path();
            if path.is_dir() {
                dirs.push(path);
            } else if path.extension().is_some_and(|extension| extension == "rs") {
                let inner = path.strip_prefix(&src).unwrap();
                let module = inner.components().next().unwrap().as_os_str().to_string_lossy().into_owned();
                let text = fs::read_to_string(&path).unwrap();
                found.push((module, inner.to_owned(), text));
            }
        }
    }
    assert!(found.len() > 30, "too few source files found");
    found
}

/// Returns numbered source lines, without comments and `#[cfg(test)]` items.
fn code(text: &str) -> Vec<(usize, &str)> {
    let mut kept = Vec::new();
    let mut lines = (1..).zip(text.lines());
    while let Some((number, line)) = lines.next() {
        if line.trim() == "#[cfg(test)]" {
            // Skip to the item's semicolon or closing brace at the same indentation.
            let depth = line.len() - line.trim_start().len();
            for (_, line) in lines.by_ref() {
                let closes = line.len() - line.trim_start().len() == depth && line.trim_start().starts_with('}');
                if closes || line.ends_with(';') && line.len() - line.trim_start().len() == depth {
                    break;
                }
            }
        } else if !line.trim_start().starts_with("//") {
            kept.push((number, line));
        }
    }
    kept
}

fn is_test(path: &Path) -> bool {
    path.components().any(|part| part.as_os_str().to_string_lossy().starts_with("tests"))
}

#[test]
fn modules_follow_the_import_rules() {
    let mut violations = Vec::new();
    for (module, path, text) in sources() {
        let Some((_, allowed)) = MAY_IMPORT.iter().find(|(name, _)| *name == module) else {
            assert!(["main.rs", "lib.rs"].contains(&module.as_str()), "add module {module} to MAY_IMPORT");
            continue;
        };
        if is_test(&path) {
            continue;
        }
        for (number, line) in code(&text) {
            for (_, rest) in line.match_indices("crate::").map(|(at, part)| (at, &line[at + part.len()..])) {
                let imported: String = rest.chars().take_while(|c| c.is_ascii_alphanumeric() || *c == '_').collect();
                if imported != module
                    && MAY_IMPORT.iter().any(|(name, _)| *name == imported)
                    && !allowed.contains(&&*imported)
                {
                    violations.push(format!("{}:{number}: {module} must not import {imported}", path.display()));
                }
            }
            if line.contains("use crate::{") {
                violations.push(format!("{}:{number}: write one `use crate::...` per module", path.display()));
            }
        }
    }
    assert!(violations.is_empty(), "{}", violations.join("\n"));
}

#[test]
fn openraft_and_status_codes_stay_in_their_modules() {
    let mut violations = Vec::new();
    for (module, path, text) in sources() {
        for (number, line) in code(&text) {
            if line.contains("openraft::") && module != "raft" {
                violations.push(format!("{}:{number}: openraft outside raft", path.display()));
            }
            if line.contains("StatusCode") && !["server", "client", "raft"].contains(&module.as_str()) {
                violations.push(format!("{}:{number}: status codes outside server and client", path.display()));
            }
        }
    }
    assert!(violations.is_empty(), "{}", violations.join("\n"));
}

#[test]
fn pure_modules_use_no_io_clock_randomness_or_floats() {
    let mut violations = Vec::new();
    for (_, path, text) in
        sources().into_iter().filter(|(module, path, _)| PURE_MODULES.contains(&&**module) && !is_test(path))
    {
        let may_float = FLOATS.iter().any(|file| path == Path::new(file));
        for (number, line) in code(&text) {
            violations.extend(
                IMPURE
                    .iter()
                    .filter(|word| !(may_float && word.starts_with('f') && word.ends_with("64")))
                    .chain(INEXACT)
                    .filter(|word| line.contains(**word))
                    .map(|word| format!("{}:{number}: {word}", path.display())),
            );
        }
    }
    assert!(violations.is_empty(), "{}", violations.join("\n"));
}

#[test]
fn every_file_has_a_module_comment() {
    let mut violations = Vec::new();
    for (_, path, text) in sources() {
        if !text.starts_with("//!") {
            violations.push(format!("{} does not open with //!", path.display()));
        }
    }
    assert!(violations.is_empty(), "{}", violations.join("\n"));
}
