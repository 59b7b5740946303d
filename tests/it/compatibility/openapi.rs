//! Finds the breaking changes between two `OpenAPI` documents.
//!
//! Every difference is breaking unless this module knows it as an addition, so an unknown keyword cannot hide one.

use std::collections::BTreeSet;

use serde_json::{Map, Value, json};

/// Keywords that do not change what is sent.
const ANNOTATIONS: &[&str] = &["description", "summary", "example", "examples", "deprecated", "x-enum-varnames"];
const UPPER_BOUNDS: &[&str] = &["maximum", "maxLength", "maxItems"];
const LOWER_BOUNDS: &[&str] = &["minimum", "minLength", "minItems"];
/// Response enums that may gain values, by the end of their location. Add one only if a new value cannot reach the
/// clients of the previous release unless an operator uses a new feature.
const OPEN_ENUMS: &[&str] = &[
    "Problem/properties/code",
    "PrincipalBody/properties/role",
    "TokenView/properties/role",
    "WhoAmI/properties/role",
    "PlanView/properties/author_role",
];

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Direction {
    Request,
    Response,
}

struct Comparison<'a> {
    released: &'a Value,
    present: &'a Value,
    /// The JSON pointers of the schemas that have been compared.
    visited: BTreeSet<(String, Direction)>,
    breaks: Vec<String>,
}

/// Describes each change from `released` to `present` that can break a client of `released`.
pub fn find_breaks(released: &Value, present: &Value) -> Vec<String> {
    let mut comparison = Comparison { released, present, visited: BTreeSet::new(), breaks: Vec::new() };
    for section in ["/paths", "/components/securitySchemes"] {
        let [old, new] = [released, present].map(|document| document.pointer(section).unwrap());
        comparison.compare_entries(section, old, new, Direction::Request);
    }
    comparison.compare_shared_schemas();
    comparison.breaks
}

fn list(value: &Value) -> &[Value] {
    value.as_array().map_or(&[], Vec::as_slice)
}

fn is_subset(part: &Value, whole: &Value) -> bool {
    list(part).iter().all(|item| list(whole).contains(item))
}

fn keys(value: &Value) -> impl Iterator<Item = &String> {
    value.as_object().into_iter().flat_map(Map::keys)
}

impl<'a> Comparison<'a> {
    fn require(&mut self, is_compatible: bool, at: &str, change: &str) {
        if !is_compatible {
            self.breaks.push(format!("{at}: {change}"));
        }
    }

    /// Compares two maps from names to objects. The present map may have more entries.
    fn compare_entries(&mut self, at: &str, old: &Value, new: &Value, direction: Direction) {
        for name in keys(old) {
            self.compare(&format!("{at}/{name}"), &old[name], &new[name], direction);
        }
    }

    fn compare(&mut self, at: &str, old: &Value, new: &Value, direction: Direction) {
        if old["$ref"].is_string() || new["$ref"].is_string() {
            return self.compare_references(at, old, new, direction);
        }
        if !old.is_object() || !new.is_object() {
            return self.require(old == new, at, if new.is_null() { "removed" } else { "changed" });
        }
        for keyword in keys(old).chain(keys(new)).collect::<BTreeSet<_>>() {
            self.compare_keyword(at, keyword, &old[keyword], &new[keyword], direction);
        }
    }

    fn compare_references(&mut self, at: &str, old: &Value, new: &Value, direction: Direction) {
        // A named string in a request may become a wider one, because callers pass a plain string for both.
        if let Some(reference) =
            old["$ref"].as_str().filter(|_| direction == Direction::Request && new["type"] == "string")
        {
            let [old, _] = self.find_schemas(&reference[1..]);
            return self.compare(at, old, new, direction);
        }
        // Generated clients take their type names from the references.
        self.require(old["$ref"] == new["$ref"], at, "refers to another schema");
        let Some(pointer) = old["$ref"].as_str().map(|reference| &reference[1..]) else { return };
        if self.visited.insert((pointer.to_owned(), direction)) {
            let [old, new] = self.find_schemas(pointer);
            self.compare(pointer, old, new, direction);
        }
    }

    fn find_schemas(&self, pointer: &str) -> [&'a Value; 2] {
        [self.released, self.present].map(|document| document.pointer(pointer).unwrap_or(&Value::Null))
    }

    /// The type of a request rejects unknown fields, also when the SDK reads it from a response.
    fn compare_shared_schemas(&mut self) {
        for (pointer, direction) in self.visited.clone() {
            if direction == Direction::Response && self.visited.contains(&(pointer.clone(), Direction::Request)) {
                let [old, new] = self.find_schemas(&pointer).map(|schema| keys(&schema["properties"]));
                self.require(old.eq(new), &pointer, "released clients reject other fields");
            }
        }
    }

    fn compare_keyword(&mut self, parent: &str, keyword: &str, old: &Value, new: &Value, direction: Direction) {
        let at = &format!("{parent}/{keyword}");
        // The receiver must accept everything that the sender can send.
        let (sender, receiver) = if direction == Direction::Request { (old, new) } else { (new, old) };
        match keyword {
            _ if ANNOTATIONS.contains(&keyword) => {}
            "get" | "post" | "put" | "patch" | "delete" if old.is_null() => {}
            "responses" => self.compare_entries(at, old, new, Direction::Response),
            "properties" | "content" | "headers" => self.compare_entries(at, old, new, direction),
            "parameters" => self.compare_parameters(at, list(old), list(new)),
            "requestBody" if old.is_null() => self.require(new["required"] != true, at, "now required"),
            "pattern" if receiver.is_null() => {}
            "required" if old.is_array() || new.is_array() => {
                self.require(is_subset(receiver, sender), at, "the required fields changed");
            }
            "required" => self.require(receiver != true || sender == true, at, "changed"),
            "enum" if old.is_array() && new.is_array() => {
                self.require(is_subset(old, new), at, "a value was removed");
                let is_open = direction == Direction::Request || OPEN_ENUMS.iter().any(|end| parent.ends_with(end));
                self.require(is_open || is_subset(new, old), at, "released clients reject the new value");
            }
            "oneOf" if list(old).len() == list(new).len() => {
                for (index, (old, new)) in list(old).iter().zip(list(new)).enumerate() {
                    self.compare(&format!("{at}/{index}"), old, new, direction);
                }
            }
            _ if UPPER_BOUNDS.contains(&keyword) => {
                let bound = |value: &Value| value.as_f64().unwrap_or(f64::INFINITY);
                self.require(bound(sender) <= bound(receiver), at, "changed");
            }
            _ if LOWER_BOUNDS.contains(&keyword) => {
                let bound = |value: &Value| value.as_f64().unwrap_or(f64::NEG_INFINITY);
                self.require(bound(sender) >= bound(receiver), at, "changed");
            }
            _ => self.compare(at, old, new, direction),
        }
    }

    fn compare_parameters(&mut self, at: &str, old: &[Value], new: &[Value]) {
        let by_name = |all: &[Value]| -> Value {
            all.iter().map(|parameter| (parameter["name"].as_str().unwrap(), parameter.clone())).collect()
        };
        let (old, new) = (by_name(old), by_name(new));
        self.compare_entries(at, &old, &new, Direction::Request);
        for name in keys(&new).filter(|name| old.get(name).is_none()) {
            self.require(new[name]["required"] != true, &format!("{at}/{name}"), "now required");
        }
    }
}

/// Returns the breaks of setting the value at `pointer` in the document of 0.1.0. `null` removes the value.
fn find_breaks_of_edit(released: &Value, pointer: &str, value: Value) -> Vec<String> {
    let pointer = pointer.replace("SCHEMAS", "/components/schemas").replace("AUDIT", "/paths/~1v1~1audit");
    let (parent, key) = pointer.rsplit_once('/').unwrap();
    let key = &key.replace("~1", "/");
    let mut present = released.clone();
    match (present.pointer_mut(parent).unwrap_or_else(|| panic!("{parent} does not exist")), value) {
        (Value::Object(fields), Value::Null) => drop(fields.remove(key).unwrap()),
        (Value::Object(fields), value) => drop(fields.insert(key.clone(), value)),
        (Value::Array(items), Value::Null) => drop(items.remove(key.parse().unwrap())),
        (Value::Array(items), value) => items.push(value),
        (other, _) => panic!("{parent} is {other}"),
    }
    find_breaks(released, &present)
}

fn read_first_release() -> Value {
    serde_json::from_str(&super::read(&super::root().join("tests/fixtures/releases/0.1.0/slotkeeper.json"))).unwrap()
}

#[test]
fn breaking_edits_are_found() {
    let released = read_first_release();
    for (pointer, value) in [
        ("/paths/~1v1~1audit", json!(null)),
        ("AUDIT/get", json!(null)),
        ("AUDIT/get/operationId", json!("other")),
        ("AUDIT/get/parameters/0", json!(null)),
        ("AUDIT/get/parameters/0/required", json!(true)),
        ("AUDIT/get/parameters/-", json!({"name": "new", "in": "query", "required": true})),
        ("AUDIT/get/responses/200", json!(null)),
        ("/paths/~1readyz/get/security", json!([{"bearer": []}])),
        ("SCHEMAS/PlanRequest/properties/drain", json!(null)),
        // This field has the name of an annotation.
        ("SCHEMAS/PlanView/properties/summary", json!(null)),
        ("SCHEMAS/PlanRequest/required", json!(["add"])),
        ("SCHEMAS/PlanRequest/properties/add/maxItems", json!(10)),
        ("SCHEMAS/PlanRequest/properties/add/minItems", json!(1)),
        ("SCHEMAS/PlanRequest/properties/lost/type", json!("string")),
        ("SCHEMAS/PlanRequest/properties/objective/enum/0", json!(null)),
        ("SCHEMAS/PlanRequest/properties/goal/oneOf/1", json!(null)),
        ("SCHEMAS/RolloutView/required/0", json!(null)),
        ("SCHEMAS/RolloutView/properties/state/enum/-", json!("new")),
        ("SCHEMAS/RolloutView/properties/plan", json!({"type": "integer"})),
        ("SCHEMAS/GoalView/properties/new", json!({"type": "string"})),
        ("SCHEMAS/PlacementGoalView/properties/new", json!({"type": "string"})),
        ("SCHEMAS/Problem/properties/code/enum/0", json!(null)),
    ] {
        assert!(!find_breaks_of_edit(&released, pointer, value).is_empty(), "{pointer}");
    }
}

#[test]
fn additions_are_accepted() {
    let released = read_first_release();
    for (pointer, value) in [
        ("/paths/~1v1~1new", json!({"get": {}})),
        ("AUDIT/post", json!({"operationId": "new"})),
        ("AUDIT/get/description", json!("Other words.")),
        ("AUDIT/get/parameters/-", json!({"name": "new", "in": "query", "required": false})),
        ("SCHEMAS/PlanRequest/properties/new", json!({"type": "string"})),
        ("SCHEMAS/PlanRequest/properties/add/maxItems", json!(8192)),
        ("SCHEMAS/PlanRequest/properties/objective/enum/-", json!("new")),
        ("SCHEMAS/RolloutView/properties/new", json!({"type": "string"})),
        ("SCHEMAS/RolloutView/required/-", json!("new")),
        ("SCHEMAS/LimitsView/properties/new", json!({"type": "string"})),
        ("SCHEMAS/Problem/properties/code/enum/-", json!("new")),
    ] {
        assert_eq!(find_breaks_of_edit(&released, pointer, value), [""; 0], "{pointer}");
    }
}
