//! Rewrites derived schemas into the subset of `OpenAPI` that common client generators support.
//! `tests/generated_clients/` checks the result.
//!
//! utoipa describes optional values, tagged enums and flattened structs with `oneOf` and `allOf`. Generators turn those
//! into awkward or broken types, so `simplify` replaces them with plain objects as the document is built.

use heck::ToShoutySnakeCase as _;
use serde_json::{Map, Value, json};

const SCHEMAS: &str = "#/components/schemas/";

pub fn simplify(document: &mut Value) {
    simplify_unions(document);
    let schemas = &mut document["components"]["schemas"];
    let derived = schemas.clone();
    for (name, schema) in schemas.as_object_mut().expect("the document has schemas") {
        *schema = flatten(schema, &derived);
        name_enum_values(name, schema);
        // Refer to the item schema by name. utoipa inlines the `T` of `Page<T>`, so client generators would create a
        // duplicate type for the items.
        if let Some(item) = name.strip_prefix("Page_") {
            schema["properties"]["items"]["items"] = json!({"$ref": format!("{SCHEMAS}{item}")});
        }
    }
    // `ActionKindView` is unused now that its fields have been flattened into `ActionView`.
    remove(schemas, "ActionKindView");
    let mapping = json!({"full": format!("{SCHEMAS}TopologyBody"), "delta": format!("{SCHEMAS}TopologyDelta")});
    schemas["TopologyResponse"]["discriminator"] = json!({"propertyName": "kind", "mapping": mapping});
}

/// Names each value of an enum after the enum and the value, such as `DRIVER_REDIS`. A Go client declares the values of
/// all named enums in one package, so it would not compile if two enums shared a value name.
fn name_enum_values(name: &str, schema: &mut Value) {
    let Some(values) = schema["enum"].as_array() else { return };
    let names = values.iter().filter_map(Value::as_str).map(|value| format!("{name} {value}").to_shouty_snake_case());
    schema["x-enum-varnames"] = names.collect();
}

/// Simplifies every `oneOf` and every nullable parameter in `value`, recursively.
fn simplify_unions(value: &mut Value) {
    match value {
        Value::Array(items) => items.iter_mut().for_each(simplify_unions),
        Value::Object(object) => {
            // An optional parameter or body can be omitted, but it cannot be null.
            if let Some(schema) = object.get_mut("schema") {
                // utoipa writes a nullable value as `type: [T, "null"]`, or as a `oneOf` with `null` second.
                if schema["type"][1] == "null" {
                    schema["type"] = schema["type"][0].take();
                } else if schema["oneOf"][1]["type"] == "null" {
                    *schema = schema["oneOf"][0].take();
                }
            }
            // Move descriptions out of `oneOf` variants. Client generators create a new type for a variant that has
            // both `$ref` and `description`.
            let variants = object.get_mut("oneOf").and_then(Value::as_array_mut).into_iter().flatten();
            let references = variants.filter(|variant| variant["$ref"].is_string());
            let descriptions: Vec<_> = references.filter_map(|variant| remove(variant, "description")).collect();
            if let [description] = &descriptions[..] {
                object.entry("description").or_insert_with(|| description.clone());
            }
            object.values_mut().for_each(simplify_unions);
        }
        _ => {}
    }
}

/// Converts an `allOf`, or a union that is tagged with `kind`, to one object. Returns other schemas unchanged.
fn flatten(schema: &Value, schemas: &Value) -> Value {
    let mut properties = Map::new();
    let mut required = Vec::new();
    if schema["oneOf"][0]["properties"]["kind"].is_object() {
        properties = merge_variants(&schema["oneOf"]);
        required.push(json!("kind"));
    } else if let Some(parts) = schema["allOf"].as_array() {
        for part in parts {
            let name = part["$ref"].as_str().and_then(|reference| reference.strip_prefix(SCHEMAS));
            let part = flatten(name.map_or(part, |name| &schemas[name]), schemas);
            properties.extend(part["properties"].as_object().cloned().unwrap_or_default());
            required.extend(part["required"].as_array().cloned().unwrap_or_default());
        }
    } else {
        return schema.clone();
    }
    json!({"type": "object", "description": schema["description"], "required": required, "properties": properties})
}

/// Merges the properties of all variants of a union that is tagged with `kind`. The description of each merged property
/// lists the `kind` values whose variants have that property.
fn merge_variants(variants: &Value) -> Map<String, Value> {
    let mut properties = Map::new();
    let mut kinds = Vec::new();
    for variant in variants.as_array().into_iter().flatten() {
        let kind = variant["properties"]["kind"]["enum"][0].as_str().unwrap_or_default();
        kinds.push(kind);
        for (name, property) in variant["properties"].as_object().into_iter().flatten() {
            // The tag has no description of its own, so it gets that of the variant.
            let described = if name == "kind" { variant } else { property };
            let text = described["description"].as_str().unwrap_or_default();
            let earlier = properties.get(name).and_then(|merged: &Value| merged["description"].as_str());
            let description = format!("{}- `{kind}`: {text}\n", earlier.unwrap_or_default());
            let merged = properties.entry(name).or_insert_with(|| property.clone());
            merged["description"] = description.into();
            // The merged property is nullable if it is so in any variant.
            if property["type"][1] == "null" {
                merged["type"] = property["type"].clone();
            }
        }
    }
    properties["kind"]["enum"] = kinds.into();
    properties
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
