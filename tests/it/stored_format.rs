//! Fails if a stored format changes while its version does not. See `docs/decisions/0004-versions.md`.
//!
//! `tests/fixtures/format/declarations.txt` has the database schema and the declaration of every stored type. It shows
//! a new or renamed field even if no test sets that field. Its first line is its version, and `make bless` rewrites the
//! file only if that version has been raised. The recorded logs beside it show a change to a hand-written encoding, or
//! to the rules that apply a command.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::{Path, PathBuf};

use slotkeeper::state::COMMAND_VERSION;

use crate::recorded_log::check_logs;
use crate::state::scripts::list_script_logs;

/// The directories whose types can be stored.
const SOURCE_DIRS: &[&str] = &["src/state", "src/raft", "crates/core/src/domain"];

/// The types that the store writes itself. The test follows their fields to find all other stored types.
const ROOT_TYPES: &[&str] =
    &["AuditRecord", "BootHistory", "Command", "Envelope", "Header", "Marker", "PeerRecord", "State", "StoreIdentity"];

/// Types that may gain a variant without a new version, because older members keep an unknown one as a `NewerName`.
const OPEN_TYPES: &[&str] = &["CauseCode", "FindingCode"];

/// Types that are stored as one string, which `name_type!` generates.
const NAME_TYPES: &[&str] =
    &["ClusterId", "ClusterName", "NodeId", "PlanId", "PrincipalName", "ShardId", "TokenId", "Zone"];

/// Types and traits of the standard library and of other crates.
const FOREIGN_TYPES: &[&str] =
    &["Arc", "BTreeMap", "BTreeSet", "Box", "IpAddr", "Not", "OnceLock", "Option", "Self", "String", "Value", "Vec"];

/// Types whose fields do not decide the encoding. `SharedMap` is stored as a map, and the owners of the others are
/// converted to another type before they are stored.
const UNSTORED_TYPES: &[&str] = &["ByShard", "SharedMap", "Standing"];

fn resolve(path: &str) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join(path)
}

/// Returns whether `make bless` is running and may replace `recorded`, which needs a first line other than `heading`.
fn may_replace(recorded: &str, heading: &str) -> bool {
    std::env::var_os("SLOTKEEPER_BLESS").is_some() && recorded.lines().next() != Some(heading)
}

/// Lists the files below `dir` in a fixed order.
fn list_files(dir: &Path) -> Vec<PathBuf> {
    let mut files = Vec::new();
    for entry in fs::read_dir(dir).unwrap() {
        let path = entry.unwrap().path();
        if path.is_dir() {
            files.extend(list_files(&path));
        } else {
            files.push(path);
        }
    }
    files.sort();
    files
}

fn split_words(text: &str) -> impl Iterator<Item = &str> {
    text.split(|letter: char| !letter.is_alphanumeric() && letter != '_').filter(|word| !word.is_empty())
}

/// Removes the comments, the visibility and the attributes of other crates from a declaration.
fn strip_declaration(item: &str) -> String {
    let mut stripped = String::new();
    let mut is_in_other_attribute = false;
    for line in item.lines() {
        let code = line.trim_start();
        if is_in_other_attribute || (code.starts_with("#[") && !code.starts_with("#[serde")) {
            is_in_other_attribute = !code.ends_with(']');
        } else if !code.is_empty() && !code.starts_with("//") {
            stripped += &line.replace("pub(crate) ", "").replace("pub(super) ", "").replace("pub ", "");
            stripped.push('\n');
        }
    }
    stripped
}

/// Returns whether `item` derives `Serialize` or `Deserialize`. The list of traits can span several lines.
fn derives_serde(item: &str) -> bool {
    for attribute in item.split("\n#[derive(").skip(1) {
        let (traits, _) = attribute.split_once(")]").unwrap();
        if split_words(traits).any(|name| matches!(name, "Serialize" | "Deserialize")) {
            return true;
        }
    }
    false
}

/// Returns the name and the declaration of each type alias in `source`, and of each type that derives a serde trait.
/// This relies on rustfmt, which starts the first and the last line of an item in the first column.
fn find_declarations(source: &str) -> Vec<(String, String)> {
    let mut declarations = Vec::new();
    let mut item = String::new();
    for line in source.lines() {
        item.push('\n');
        item += line;
        let ends_item = !line.starts_with([' ', '/']) && line.ends_with(['}', ';']);
        if !ends_item {
            continue;
        }
        let declaration = strip_declaration(&item);
        // An alias of an openraft type can share its name with the type that is stored in its place.
        let is_own_alias = declaration.starts_with("type ") && !declaration.contains("openraft::");
        if is_own_alias || derives_serde(&item) {
            let name = split_words(&declaration).skip_while(|word| !matches!(*word, "struct" | "enum" | "type")).nth(1);
            declarations.push((name.unwrap().to_owned(), declaration.clone()));
        }
        item.clear();
    }
    declarations
}

/// Returns whether `word` has the form of a type's name, and not that of a constant or a type parameter.
fn is_type_name(word: &str) -> bool {
    word.starts_with(char::is_uppercase) && word.contains(char::is_lowercase)
}

/// Returns the declarations of `roots` and of all types that they contain, in alphabetical order.
pub fn list_declarations(roots: &[&str]) -> Vec<String> {
    let mut declarations: BTreeMap<String, Vec<String>> = BTreeMap::new();
    for dir in SOURCE_DIRS {
        for path in list_files(&resolve(dir)) {
            for (name, declaration) in find_declarations(&fs::read_to_string(path).unwrap()) {
                declarations.entry(name).or_default().push(declaration);
            }
        }
    }

    let exempt_types = [OPEN_TYPES, NAME_TYPES, FOREIGN_TYPES, UNSTORED_TYPES].concat();
    let mut stored = BTreeSet::new();
    let mut pending = roots.to_vec();
    while let Some(name) = pending.pop() {
        if exempt_types.contains(&name) || !stored.insert(name) {
            continue;
        }
        // Skipping a type here would let its encoding change unnoticed.
        let Some(found) = declarations.get(name) else {
            panic!("the stored type {name} has no declaration in {SOURCE_DIRS:?} that derives a serde trait");
        };
        for line in found.iter().flat_map(|declaration| declaration.lines()) {
            // The first word names a field or a variant, and a variant can have the name of an unrelated type.
            let words = split_words(line).skip(1);
            pending.extend(words.filter(|word| is_type_name(word)));
        }
    }
    stored.into_iter().map(|name| declarations[name].join("\n")).collect()
}

/// Returns the database schema, followed by the stored types.
fn describe_format() -> String {
    let mut text = String::new();
    for path in list_files(&resolve("migrations")) {
        for line in fs::read_to_string(path).unwrap().lines() {
            let statement = line.split("--").next().unwrap().trim_end();
            if !statement.is_empty() {
                text += statement;
                text.push('\n');
            }
        }
    }
    for declaration in list_declarations(ROOT_TYPES) {
        text.push('\n');
        text += &declaration;
    }
    text
}

/// JSON writes the keys of a map as strings, and serde cannot read them back as numbers inside a tagged enum such as
/// `Op`. The followers would reject the entry, and the group could commit nothing more.
#[test]
fn commands_have_no_map_with_numbers_as_keys() {
    const TEXT_KEYS: [&str; 5] = ["Address", "NodeId", "PlanId", "ShardId", "String"];
    for declaration in list_declarations(&["Command"]) {
        for map in declaration.split("Map<").skip(1) {
            assert!(TEXT_KEYS.contains(&split_words(map).next().unwrap()), "{declaration}");
        }
    }
}

#[test]
fn stored_types_change_only_with_the_command_version() {
    let path = resolve("tests/fixtures/format/declarations.txt");
    let heading = format!("COMMAND_VERSION {COMMAND_VERSION}");
    let present = format!("{heading}\n\n{}", describe_format());
    if may_replace(&fs::read_to_string(&path).unwrap_or_default(), &heading) {
        fs::write(&path, &present).unwrap();
    }

    let recorded = fs::read_to_string(&path).unwrap();
    for (index, (present_line, recorded_line)) in present.lines().zip(recorded.lines()).enumerate() {
        assert_eq!(
            present_line,
            recorded_line,
            "the stored types differ from line {} of {}. Raise the version and run `make bless`. If only the name of \
             a Rust type has changed, delete the file instead of raising the version.",
            index + 1,
            path.display()
        );
    }
    assert_eq!(present.lines().count(), recorded.lines().count());
}

#[test]
fn declaration_keeps_only_what_decides_the_encoding() {
    let source = "use a::B;\n\n/// Ends with a brace: {}\n#[derive(Clone, Serialize)]\n#[cfg_attr(\n    x,\n)]\n\
                  #[serde(tag = \"kind\")]\npub struct Kept {\n    /// A comment.\n    #[serde(default)]\n    \
                  pub(crate) count: u8,\n}\n\n#[derive(Clone)]\nstruct Ignored;\n";
    let expected = "#[serde(tag = \"kind\")]\nstruct Kept {\n    #[serde(default)]\n    count: u8,\n}\n";
    assert_eq!(find_declarations(source), [("Kept".to_owned(), expected.to_owned())]);
}

#[test]
fn wrapped_derives_and_aliases_are_declarations() {
    let source = "#[derive(\n    Clone, Serialize,\n)]\npub enum Wrapped {\n    One,\n}\n\n\
                  /// A comment.\npub type Alias = Vec<Wrapped>;\n";
    let wrapped = ("Wrapped".to_owned(), "enum Wrapped {\n    One,\n}\n".to_owned());
    let alias = ("Alias".to_owned(), "type Alias = Vec<Wrapped>;\n".to_owned());
    assert_eq!(find_declarations(source), [wrapped, alias]);
}

#[test]
fn recorded_scripts_give_the_same_states() {
    check_logs("scripts", 1, list_script_logs);
}
