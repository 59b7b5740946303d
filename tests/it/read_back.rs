//! Each stored type reads back equal, whatever its fields hold.
//!
//! The values are drawn from the declarations of the stored types, so a new field or variant is covered without a
//! change here. Only a type that is stored as checked text needs a generator of its own, in `draw_checked`.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Debug;

use heck::{ToKebabCase as _, ToSnakeCase as _};
use rand::rngs::StdRng;
use rand::seq::IndexedRandom as _;
use rand::{RngExt as _, SeedableRng as _};
use serde::Serialize;
use serde::de::DeserializeOwned;
use serde_json::{Map, Value, json};
use slotkeeper::state::{AuditRecord, Command, State};
use slotkeeper_core::domain::{Address, Host, NodeRef, ShardRef};

use crate::stored_format::list_declarations;

const ROOTS: [&str; 3] = ["AuditRecord", "Command", "State"];
/// Below this depth, collections are empty, so that a type which contains itself ends.
const DEPTH_MAX: usize = 24;
const HOST_PARTS: &[&str] =
    &["former", "former-ipv6", "invalid", "10.0.0.1", "10.0.0.256", "x", "xx1", "0x0xx1", "abc", "A_b", "1"];
const TEXTS: &[&str] = &["", "a", "null", "0", " (replaced)", "\"\\\n\0", "\u{1b}[2J", "é\u{202e}🙂", "\u{feff}"];

/// A field of a struct or a variant of an enum, with its serde attributes.
struct Member {
    attributes: String,
    text: String,
}

struct Declaration {
    attributes: String,
    /// The text from the name to the end, on one line.
    text: String,
    is_enum: bool,
}

/// Splits at the commas that are outside any brackets.
fn split_list(text: &str) -> Vec<&str> {
    let mut items = Vec::new();
    let mut depth = 0;
    let mut start = 0;
    for (index, letter) in text.char_indices() {
        match letter {
            '<' | '(' | '[' | '{' => depth += 1,
            '>' | ')' | ']' | '}' => depth -= 1,
            ',' if depth == 0 => {
                items.push(text[start..index].trim());
                start = index + 1;
            }
            _ => {}
        }
    }
    items.push(text[start..].trim());
    items.retain(|item| !item.is_empty());
    items
}

/// Returns the text between the first `open` and the last `close`.
fn find_inside(text: &str, open: char, close: char) -> Option<&str> {
    Some(&text[text.find(open)? + 1..text.rfind(close)?])
}

fn take_name(text: &str) -> &str {
    text.split(|letter: char| !letter.is_alphanumeric() && letter != '_').next().unwrap()
}

fn read_member(text: &str) -> Member {
    let end = text.strip_prefix("#[").map_or(0, |_| text.find(")]").unwrap() + 2);
    Member { attributes: text[..end].to_owned(), text: text[end..].trim().to_owned() }
}

/// Returns the value of an attribute such as `tag = "op"`.
fn find_attribute<'a>(attributes: &'a str, name: &str) -> Option<&'a str> {
    let mut rests = ['(', ' '].into_iter().filter_map(|before| attributes.split_once(&format!("{before}{name} = \"")));
    rests.next()?.1.split('"').next()
}

fn read_declarations() -> BTreeMap<String, Declaration> {
    let mut declarations = BTreeMap::new();
    for source in list_declarations(&ROOTS) {
        let (attributes, lines): (Vec<_>, Vec<_>) = source.lines().partition(|line| line.starts_with("#["));
        let line = lines.iter().map(|line| line.trim()).collect::<Vec<_>>().join(" ");
        let (keyword, text) = line.split_once(' ').unwrap();
        let name = take_name(text);
        let text = text.replace("<Self>", &format!("<{name}>"));
        declarations
            .insert(name.to_owned(), Declaration { attributes: attributes.concat(), text, is_enum: keyword == "enum" });
    }
    declarations
}

struct Generator<'a> {
    declarations: &'a BTreeMap<String, Declaration>,
    random: StdRng,
    depth: usize,
    /// The names of the types that were drawn, and their variants as `Type::Variant`.
    drawn: BTreeSet<String>,
}

impl Generator<'_> {
    fn pick<T: Clone>(&mut self, items: &[T]) -> T {
        items.choose(&mut self.random).unwrap().clone()
    }

    fn draw_count(&mut self) -> usize {
        if self.depth > DEPTH_MAX { 0 } else { self.random.random_range(0..=2) }
    }

    fn draw_host(&mut self) -> Host {
        loop {
            let (prefix, suffix) =
                self.pick(&[("", ""), ("", "."), ("former.", ".invalid"), ("former-ipv6.", ".invalid")]);
            let parts: Vec<_> = (0..=self.random.random_range(0..2)).map(|_| self.pick(HOST_PARTS)).collect();
            let name = format!("{prefix}{}{suffix}", parts.join("."));
            if let Ok(host) = Host::new(self.pick(&[&name, &name, &name, "::1", "::ffff:10.0.0.1"])) {
                return host;
            }
        }
    }

    /// The program builds addresses from hosts, so these need not be values that a text is read as.
    fn draw_address(&mut self) -> Address {
        Address { host: self.draw_host(), port: self.pick(&[1, 6379, u16::MAX]) }
    }

    /// Returns ranges that neither overlap nor are out of order.
    fn draw_ranges(&mut self) -> Vec<[u16; 2]> {
        let mut ranges = vec![[0, 0], [1, 63], [64, 64], [100, 8191], [16383, 16383]];
        ranges.retain(|_| self.random.random());
        ranges
    }

    /// Draws a value of a type that does not accept every value of its fields.
    fn draw_checked(&mut self, name: &str) -> Option<Value> {
        Some(match name {
            "ClusterId" | "ClusterName" | "NodeId" | "PlanId" | "PrincipalName" | "ShardId" | "TokenId" | "Zone" => {
                json!(self.pick(&["a", "0", "null", "A._-", "a.invalid", &"f".repeat(40)]))
            }
            "CauseCode" | "FindingCode" => json!(self.pick(&["data-loss", "memory", "of-a-newer-release"])),
            "Ack" => {
                json!(self.pick(&["memory", "newer", "keys-lost-0", "hidden-keys", "lost-node:a", "discard-values:0"]))
            }
            "Host" => json!(self.draw_host()),
            "Address" => json!(self.draw_address()),
            "ShardRef" if self.random.random() => json!(ShardRef::Address(self.draw_address())),
            "ShardRef" => self.draw("ShardId"),
            "IpAddr" => json!(self.pick(&["10.0.0.1", "::1", "::ffff:10.0.0.1"])),
            "Digest" | "Fingerprint" => json!(format!("sha256:{}", self.pick(&["00", "a1", "ff"]).repeat(32))),
            "Slot" => json!(self.pick(&[0, 64, 16383])),
            "SlotRange" => json!(self.pick(&[[0, 0], [63, 64], [0, 16383]])),
            "SlotSet" => json!(self.draw_ranges()),
            "SlotNumbers" => self.draw_ranges().into_iter().map(|range| json!([range, self.draw("u64")])).collect(),
            "SlotTable" => {
                self.drawn.insert("Encoded".to_owned());
                let runs: Vec<_> = self.draw_ranges().iter().map(|[first, last]| [*first, *last, first % 2]).collect();
                json!({"shards": ["a", "b", "c"], "runs": runs})
            }
            // It is omitted while it has given out no number, and then has nothing else either.
            "Ownership" => {
                let mut ownership = self.draw_declared(name);
                ownership["latest"] = json!(self.pick(&[1, u64::MAX]));
                ownership
            }
            // It is omitted without a report, and only a report can be acknowledged.
            "DataLoss" => {
                let mut loss = self.draw_declared(name);
                loss["reports"] = json!([self.draw("DataLossReport")]);
                loss
            }
            "Weight" => json!(self.pick(&[0, 1, 1000])),
            "Window" => json!(self.pick(&["mon-fri 22:00-06:00", "sun 00:00-24:00", "sat-mon 23:59-00:00"])),
            _ => return None,
        })
    }

    fn draw(&mut self, type_name: &str) -> Value {
        self.depth += 1;
        let value = self.draw_unlimited(type_name);
        self.depth -= 1;
        value
    }

    fn draw_unlimited(&mut self, type_name: &str) -> Value {
        let name = take_name(type_name);
        self.drawn.insert(name.to_owned());
        if let Some(value) = self.draw_checked(name) {
            return value;
        }
        let arguments = split_list(find_inside(type_name, '<', '>').unwrap_or_default());
        match name {
            "" if type_name == "()" => Value::Null,
            "" if type_name.starts_with('[') => {
                self.draw(&format!("Vec<{}>", find_inside(type_name, '[', ']').unwrap()))
            }
            "" => {
                split_list(find_inside(type_name, '(', ')').unwrap()).into_iter().map(|item| self.draw(item)).collect()
            }
            "bool" => json!(self.random.random::<bool>()),
            "u8" => json!(self.pick(&[0, 1, u8::MAX])),
            "u16" => json!(self.pick(&[0, 1, u16::MAX])),
            "u32" => json!(self.pick(&[0, 1, u32::MAX])),
            "u64" | "usize" => json!(self.pick(&[0, 1, (1 << 53) + 1, u64::MAX])),
            "i64" => json!(self.pick(&[i64::MIN, 0, i64::MAX])),
            "String" => json!(self.pick(TEXTS)),
            "Value" => self.pick(&[Value::Null, json!(u64::MAX), json!({"b": [], "a": "text"})]),
            "Option" if self.draw_count() == 0 => Value::Null,
            "Arc" | "Box" | "Option" => self.draw(arguments[0]),
            "Vec" | "BTreeSet" => (0..self.draw_count()).map(|_| self.draw(arguments[0])).collect(),
            "BTreeMap" | "SharedMap" => {
                let mut map = Map::new();
                for _ in 0..self.draw_count() {
                    let key = self.draw(arguments[0]);
                    map.insert(key.as_str().map_or_else(|| key.to_string(), str::to_owned), self.draw(arguments[1]));
                }
                Value::Object(map)
            }
            // These are the type parameters. Every stored request has the default ones.
            "N" => self.draw("NodeId"),
            "S" => self.draw("ShardId"),
            "Versioned" => {
                let fields = find_inside(&self.declarations[name].text, '{', '}').unwrap();
                self.draw_fields(&fields.replace(": T", &format!(": {}", arguments[0])))
            }
            _ => self.draw_declared(name),
        }
    }

    fn draw_declared(&mut self, name: &str) -> Value {
        let Declaration { attributes, text, is_enum } =
            self.declarations.get(name).unwrap_or_else(|| panic!("{name} needs a generator in `draw_unlimited`"));
        assert!(find_attribute(attributes, "try_from").is_none(), "{name} needs a generator in `draw_checked`");
        if let Some(stored) = find_attribute(attributes, "from") {
            return self.draw(stored);
        }
        let Some(body) = find_inside(text, '{', '}') else {
            let aliased = text.split_once(" = ").map(|(_, aliased)| aliased.trim_end_matches(';'));
            return self.draw(aliased.or_else(|| find_inside(text, '(', ')')).unwrap());
        };
        if *is_enum {
            return self.draw_variant(name, attributes, body);
        }
        let fields = self.draw_fields(body);
        if attributes.contains("transparent") {
            fields.as_object().unwrap().values().next().unwrap().clone()
        } else {
            fields
        }
    }

    fn draw_fields(&mut self, body: &str) -> Value {
        let mut fields = Map::new();
        for Member { attributes, text } in split_list(body).into_iter().map(read_member) {
            let (name, type_name) = text.split_once(": ").unwrap();
            match self.draw(type_name) {
                Value::Object(inner) if attributes.contains("flatten") => fields.extend(inner),
                _ if attributes.contains("default") && self.random.random_ratio(1, 4) => {}
                value => _ = fields.insert(name.to_owned(), value),
            }
        }
        Value::Object(fields)
    }

    fn draw_variant(&mut self, name: &str, attributes: &str, body: &str) -> Value {
        let variants = split_list(body);
        // Chance alone would miss some variants of a deeply nested type.
        let is_new = |text: &&&str| !self.drawn.contains(&format!("{name}::{}", take_name(&read_member(text).text)));
        let new = variants.iter().find(is_new).copied();
        let variant = read_member(new.unwrap_or_else(|| self.pick(&variants)));
        let own_name = take_name(&variant.text);
        self.drawn.insert(format!("{name}::{own_name}"));
        let stored_name =
            match (find_attribute(&variant.attributes, "rename"), find_attribute(attributes, "rename_all")) {
                (Some(renamed), _) => renamed.to_owned(),
                (None, Some("snake_case")) => own_name.to_snake_case(),
                (None, Some("kebab-case")) => own_name.to_kebab_case(),
                (None, other) => other.map_or_else(|| own_name.to_owned(), |case| panic!("unknown case {case}")),
            };
        let rest = variant.text[own_name.len()..].trim();
        let content = match rest.chars().next() {
            None => None,
            Some('{') => Some(self.draw_fields(find_inside(rest, '{', '}').unwrap())),
            Some(_) => match split_list(find_inside(rest, '(', ')').unwrap())[..] {
                [only] => Some(self.draw(only)),
                _ => Some(self.draw(rest)),
            },
        };
        match (find_attribute(attributes, "tag"), content) {
            (Some(tag), content) => {
                let mut content = content.unwrap_or_else(|| json!({}));
                content[tag] = json!(stored_name);
                content
            }
            (None, Some(content)) => json!({stored_name: content}),
            (None, None) => json!(stored_name),
        }
    }

    fn check<T: Serialize + DeserializeOwned + PartialEq + Debug>(&mut self, name: &str, seed: u64) {
        let text = self.draw(name).to_string();
        let reader = &mut serde_json::Deserializer::from_str(&text);
        let value: T = serde_path_to_error::deserialize(reader).unwrap_or_else(|error| {
            let text: String = text.chars().take(2000).collect();
            panic!("seed {seed}: cannot read a {name}: {error}\n{text}")
        });
        assert_reads_back(&value, seed);
    }
}

fn assert_reads_back<T: Serialize + DeserializeOwned + PartialEq + Debug>(value: &T, seed: u64) {
    let text = serde_json::to_string(value).unwrap();
    let read: T = serde_json::from_str(&text).unwrap_or_else(|error| panic!("seed {seed}: {error} in {text}"));
    assert_eq!(read, *value, "seed {seed}");
    // Members compare the hashes of these bytes.
    assert_eq!(serde_json::to_string(&read).unwrap(), text, "seed {seed}");
}

#[test]
fn each_stored_type_reads_back_equal() {
    let declarations = read_declarations();
    let mut drawn = BTreeSet::new();
    for seed in 0..1500 {
        let random = StdRng::seed_from_u64(seed);
        let mut generator = Generator { declarations: &declarations, random, depth: 0, drawn };
        generator.check::<Command>("Command", seed);
        generator.check::<AuditRecord>("AuditRecord", seed);
        if seed % 5 == 0 {
            generator.check::<State>("State", seed);
        }
        let address = generator.draw_address();
        assert_reads_back(&(NodeRef::Address(address.clone()), ShardRef::Address(address.clone()), address), seed);
        drawn = generator.drawn;
    }

    let mut missing = Vec::new();
    for (name, Declaration { attributes, text, is_enum }) in &declarations {
        let mut expected = vec![name.clone()];
        if *is_enum && !attributes.contains("try_from") {
            let variants = split_list(find_inside(text, '{', '}').unwrap()).into_iter().map(read_member);
            expected.extend(variants.map(|variant| format!("{name}::{}", take_name(&variant.text))));
        }
        missing.extend(expected.into_iter().filter(|name| !drawn.contains(name)));
    }
    assert!(missing.is_empty(), "no seed has drawn {missing:?}");
}
