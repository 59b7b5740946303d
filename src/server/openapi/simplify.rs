//! Rewrites derived schemas into the subset of `OpenAPI` that common client generators support.
//! `tests/generated_clients/` checks the result.
//!
//! utoipa describes optional values, tagged enums and flattened structs with `oneOf` and `allOf`. Generators turn those
//! into awkward or broken types, so `simplify` replaces them with plain objects as the document is built.

use heck::ToShoutySnakeCase as _;
use serde_json::{Map, Value, json};

const SCHEMAS: &str = "#/components/schemas/";
/// The property that names the variant of a tagged union.
const TAG: &str = "kind";

pub fn simplify(document: &mut Value) {
    simplify_unions(document);
    let schemas = &mut document["components"]["schemas"];
    let derived = schemas.clone();
    for (name, schema) in schemas.as_object_mut().expect("the document has schemas") {
        *schema = flatten(schema, &derived);
        name_enum_values(name, schema);
        refer_to_page_items(name, schema);
    }
    // These are unused now that their fields have been flattened into other schemas.
    for name in ["ActionKindView", "MoverState", "StateView"] {
        remove(schemas, name);
    }
    let mapping = json!({"full": format!("{SCHEMAS}TopologyBody"), "delta": format!("{SCHEMAS}TopologyDelta")});
    schemas["TopologyResponse"]["discriminator"] = json!({"propertyName": TAG, "mapping": mapping});
}

/// Simplifies every `oneOf` and every nullable parameter in `value`, recursively.
fn simplify_unions(value: &mut Value) {
    match value {
        Value::Array(items) => items.iter_mut().for_each(simplify_unions),
        Value::Object(object) => {
            // An optional parameter or body can be omitted, but it cannot be null.
            if let Some(schema) = object.get_mut("schema") {
                forbid_null(schema);
            }
            lift_variant_description(object);
            object.values_mut().for_each(simplify_unions);
        }
        _ => {}
    }
}

/// Turns `type: [T, "null"]` into `type: T`, and `oneOf: [T, {type: "null"}]` into `T`.
fn forbid_null(schema: &mut Value) {
    if has_nullable_type(schema) {
        schema["type"] = schema["type"][0].take();
    } else if schema["oneOf"][1]["type"] == "null" {
        *schema = schema["oneOf"][0].take();
    }
}

fn has_nullable_type(schema: &Value) -> bool {
    schema["type"][1] == "null"
}

/// Turns `oneOf: [{$ref, description}, …]` into `oneOf: [{$ref}, …], description`. Client generators create a new type
/// for a variant that has both. If several variants have a description, all of those are dropped.
fn lift_variant_description(schema: &mut Map<String, Value>) {
    let variants = schema.get_mut("oneOf").and_then(Value::as_array_mut).into_iter().flatten();
    let references = variants.filter(|variant| variant["$ref"].is_string());
    let descriptions: Vec<_> = references.filter_map(|variant| remove(variant, "description")).collect();
    if let [description] = &descriptions[..] {
        schema.entry("description").or_insert_with(|| description.clone());
    }
}

/// Converts a tagged union or an `allOf` to one object. Returns other schemas unchanged.
fn flatten(schema: &Value, schemas: &Value) -> Value {
    let is_tagged_union = schema["oneOf"][0]["properties"][TAG].is_object();
    if is_tagged_union {
        return build_object(schema, &[json!(TAG)], &merge_variants(&schema["oneOf"]));
    }
    let Some(parts) = schema["allOf"].as_array() else { return schema.clone() };
    let mut properties = Map::new();
    let mut required = Vec::new();
    for part in parts {
        let part = flatten(resolve_reference(part, schemas), schemas);
        properties.extend(part["properties"].as_object().cloned().unwrap_or_default());
        required.extend(part["required"].as_array().cloned().unwrap_or_default());
    }
    build_object(schema, &required, &properties)
}

fn build_object(original: &Value, required: &[Value], properties: &Map<String, Value>) -> Value {
    json!({"type": "object", "description": original["description"], "required": required, "properties": properties})
}

/// Returns the schema that `schema` refers to, or `schema` itself if it is not a `$ref`.
fn resolve_reference<'a>(schema: &'a Value, schemas: &'a Value) -> &'a Value {
    let name = schema["$ref"].as_str().and_then(|reference| reference.strip_prefix(SCHEMAS));
    name.map_or(schema, |name| &schemas[name])
}

/// Merges the properties of all variants of a tagged union.
///
/// For example, `{kind: "a", x}` and `{kind: "b", x, y}` become `{kind: "a" | "b", x, y}`. The description of `x` is
/// then a list with one line for `a` and one for `b`.
fn merge_variants(variants: &Value) -> Map<String, Value> {
    let mut properties = Map::new();
    let mut kinds = Vec::new();
    for variant in variants.as_array().into_iter().flatten() {
        let kind = variant["properties"][TAG]["enum"][0].as_str().unwrap_or_default();
        kinds.push(kind);
        for (name, property) in variant["properties"].as_object().into_iter().flatten() {
            // The tag has no description of its own, so it gets that of the variant.
            let described = if name == TAG { variant } else { property };
            let text = described["description"].as_str().unwrap_or_default();
            let earlier_lines = properties.get(name).and_then(|merged: &Value| merged["description"].as_str());
            let description = format!("{}- `{kind}`: {text}\n", earlier_lines.unwrap_or_default());
            let merged = properties.entry(name).or_insert_with(|| property.clone());
            merged["description"] = description.into();
            // The merged property is nullable if it is so in any variant.
            if has_nullable_type(property) {
                merged["type"] = property["type"].clone();
            }
        }
    }
    properties[TAG]["enum"] = kinds.into();
    properties
}

/// Names each value of an enum after the enum and the value, such as `DRIVER_REDIS`. A Go client declares the values of
/// all named enums in one package, so it would not compile if two enums shared a value name.
fn name_enum_values(name: &str, schema: &mut Value) {
    let Some(values) = schema["enum"].as_array() else { return };
    let names = values.iter().filter_map(Value::as_str).map(|value| format!("{name} {value}").to_shouty_snake_case());
    schema["x-enum-varnames"] = names.collect();
}

/// Makes the items of `Page_T` a reference to `T`. utoipa inlines them, so client generators would duplicate the type.
fn refer_to_page_items(name: &str, schema: &mut Value) {
    if let Some(item) = name.strip_prefix("Page_") {
        schema["properties"]["items"]["items"] = json!({"$ref": format!("{SCHEMAS}{item}")});
    }
}

fn remove(object: &mut Value, key: &str) -> Option<Value> {
    object.as_object_mut()?.remove(key)
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    #[test]
    fn enum_value_names_are_unique_in_the_document() {
        let document = crate::server::openapi();
        let schemas = document["components"]["schemas"].as_object().unwrap();
        let mut declared: BTreeSet<&str> = schemas.keys().map(String::as_str).collect();
        for (name, schema) in schemas {
            let Some(values) = schema["enum"].as_array() else { continue };
            let names = schema["x-enum-varnames"].as_array().unwrap();
            assert_eq!(names.len(), values.len(), "{name}");
            for constant in names {
                assert!(declared.insert(constant.as_str().unwrap()), "{constant} is declared twice");
            }
        }
        assert_eq!(schemas["Driver"]["x-enum-varnames"][0], "DRIVER_CACHE");
    }
}
