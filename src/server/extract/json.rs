//! JSON body parsing. Syntax errors return 400; invalid values return 422 with the field path.
//!
//! The extractor for write requests calls `read`. Most of this file rewords serde's errors for API users, who need the
//! path of the field at fault, and do not know Rust's type names.

use serde::de::DeserializeOwned;

use crate::server::error::ApiError;
use crate::server::extract::body::{decode, too_large};

/// Maximum nesting depth.
const DEPTH_MAX: usize = 64;
/// Maximum entries of one array or object. No list is longer than one with an entry for each slot.
const ENTRIES_MAX: usize = 16_384;
/// Maximum entries of all arrays and objects. A topology in which each slot moves alone has about 330,000.
const TOTAL_ENTRIES_MAX: usize = 500_000;

/// Parses a JSON object.
pub fn read<T: DeserializeOwned>(bytes: &[u8]) -> Result<T, ApiError> {
    let text = &decode(bytes)?;
    check_size(text.as_bytes())?;
    // Check the syntax first, so that an invalid field does not mask a later syntax error.
    if let Err(error) = serde_json::from_str::<serde::de::IgnoredAny>(text) {
        return Err(ApiError::malformed(format!("the body is not JSON: {error}")));
    }
    // Require an object explicitly, because serde would also deserialize a struct from a JSON array.
    if !text.trim_start().starts_with('{') {
        return Err(ApiError::invalid("body", "must be a JSON object"));
    }
    let mut deserializer = serde_json::Deserializer::from_str(text);
    serde_path_to_error::deserialize(&mut deserializer).map_err(describe_invalid_field)
}

/// Rewords serde's error for a body whose syntax is valid, so that the fault is in a field's name or value.
fn describe_invalid_field(error: serde_path_to_error::Error<serde_json::Error>) -> ApiError {
    let path = error.path().to_string();
    let message = error.into_inner().to_string();
    let reason = match without_position(&message) {
        // serde reports this for an array that is longer than the tuple which it fills.
        "trailing characters" | "trailing comma" => "has too many elements",
        reason => reason,
    };
    // If the message already starts with the field name, strip it so that the name does not appear twice.
    let prefix = format!("{}: ", path.rsplit('.').next().unwrap_or_default());
    let reason = reason.strip_prefix(&prefix).unwrap_or(reason);
    ApiError::invalid(find_field_path(&path, &message), &describe_integer_type(reason))
}

/// Returns the path of the invalid field. For a missing, unknown or duplicate field, serde's `path` may end at the
/// parent object, so the field's name is taken from the error `message`.
fn find_field_path(path: &str, message: &str) -> String {
    let named = ["unknown field `", "missing field `", "duplicate field `"]
        .iter()
        .find_map(|start| message.strip_prefix(start))
        .and_then(|rest| rest.split('`').next());
    match (path, named) {
        ("." | "", Some(name)) => name.to_owned(),
        (".", None) => "body".to_owned(),
        (path, Some(name)) if path == name || path.ends_with(&format!(".{name}")) => path.to_owned(),
        (path, Some(name)) => format!("{path}.{name}"),
        (path, None) => path.to_owned(),
    }
}

/// Replaces a Rust integer type such as `u16` at the end of a serde message with a description for API users.
fn describe_integer_type(message: &str) -> String {
    match message.rsplit_once(", expected ") {
        Some((start, "a nonzero u16")) => format!("{start}, expected an integer from 1 to 65535"),
        Some((start, "u8" | "u16" | "u32" | "u64")) => {
            format!("{start}, expected a non-negative integer within the field's range")
        }
        _ => message.to_owned(),
    }
}

fn without_position(message: &str) -> &str {
    message.rsplit_once(" at line ").map_or(message, |(message, _)| message)
}

/// Fails if arrays and objects nest too deeply or have too many entries. This precedes the parser, because an entry of
/// three bytes, `{},`, can become a value of hundreds. Brackets and commas inside strings do not count.
pub fn check_size(json: &[u8]) -> Result<(), ApiError> {
    // The entries so far of each array and object that is open.
    let mut open: Vec<usize> = Vec::new();
    let mut total = 0;
    let mut in_string = false;
    let mut escaped = false;
    for byte in json {
        match byte {
            _ if escaped => escaped = false,
            b'\\' if in_string => escaped = true,
            b'"' => in_string = !in_string,
            _ if in_string => {}
            b'[' | b'{' => {
                open.push(1);
                total += 1;
                if open.len() > DEPTH_MAX {
                    return Err(ApiError::malformed(format!("the body nests deeper than {DEPTH_MAX} levels")));
                }
            }
            b',' => {
                let Some(entries) = open.last_mut() else { continue };
                *entries += 1;
                total += 1;
                if *entries > ENTRIES_MAX {
                    return Err(too_large(&format!("{ENTRIES_MAX} entries in an array or object")));
                }
                if total > TOTAL_ENTRIES_MAX {
                    return Err(too_large(&format!("{TOTAL_ENTRIES_MAX} entries in all arrays and objects")));
                }
            }
            b']' | b'}' => {
                open.pop();
            }
            _ => {}
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use slotkeeper_core::wire::{BoundsPatch, ClusterCreate, NodeAdd, NodeSpec, PlanRequest};

    use super::*;

    fn parse_error<T: DeserializeOwned + std::fmt::Debug>(body: &[u8]) -> (u16, Option<String>) {
        let error = read::<T>(body).expect_err("the body should be rejected");
        (error.status().as_u16(), error.problem().field.clone())
    }

    #[test]
    fn malformed_json_returns_400() {
        let nested = |open: &str, n: usize| format!(r#"{{"host":"h","port":1,"zone":{}"#, open.repeat(n));
        for body in [
            &b""[..],
            b"{",
            br#"{"host":"h""#,
            br#"{"host":"h","port":NaN}"#,
            br#"{"host":"h","port":1} x"#,
            br#"{"host":"h","port":1}{"#,
            b"{\"host\":\"\xff\",\"port\":1}",
            "[".repeat(100_000).as_bytes(),
            nested("[", 100_000).as_bytes(),
            nested("{\"a\":", 100_000).as_bytes(),
            br#"{"zone":5,"host":"#,
        ] {
            assert_eq!(
                (400, None),
                parse_error::<NodeAdd>(body),
                "{}",
                String::from_utf8_lossy(&body[..body.len().min(60)])
            );
        }
    }

    #[test]
    fn saved_file_is_a_valid_body() {
        let text = "\u{feff}{\r\n\"drain\": [\"a\"]}\r\n";
        let utf16: Vec<u8> = text.encode_utf16().flat_map(u16::to_le_bytes).collect();
        for body in [text.as_bytes(), &utf16] {
            assert_eq!(read::<PlanRequest>(body).unwrap(), read(br#"{"drain":["a"]}"#).unwrap());
        }
    }

    #[test]
    fn too_many_entries_return_413() {
        let list = |entry: &str, count: usize| format!("[{}]", vec![entry; count].join(","));
        let add = |count| format!(r#"{{"add":{}}}"#, list("{}", count));
        assert_eq!(read::<PlanRequest>(add(16_384).as_bytes()).unwrap().add.len(), 16_384);
        let shard = format!(r#"{{"nodes":{}}}"#, list("\"a:1\"", 1000));
        for body in [add(16_385), format!(r#"{{"desired":{{"shards":{}}}}}"#, list(&shard, 501))] {
            assert_eq!(parse_error::<PlanRequest>(body.as_bytes()), (413, None));
        }
        assert!(check_size(format!(r#"["\"{}"]"#, ",[".repeat(20_000)).as_bytes()).is_ok());
    }

    #[test]
    fn invalid_value_returns_422_with_the_field_path() {
        let node = |body: &str| parse_error::<NodeAdd>(body.as_bytes());
        let named = |field: &str| (422, Some(field.to_owned()));
        assert_eq!(named("hots"), node(r#"{"hots":"h","port":1}"#));
        assert_eq!("port", NodeSpec::from(read::<NodeAdd>(br#"{"host":"h"}"#).unwrap()).address("").unwrap_err().field);
        assert_eq!(named("address"), node(r#"{"address":"h:0"}"#));
        assert_eq!(named("host"), node(r#"{"host":"h","host":"h","port":1}"#));
        assert_eq!(named("port"), node(r#"{"host":"h","port":0}"#));
        assert_eq!(named("port"), node(r#"{"host":"h","port":1.0}"#));
        assert_eq!(named("port"), node(r#"{"host":"h","port":"1"}"#));
        assert_eq!(named("port"), node(r#"{"host":"h","port":65536}"#));
        assert_eq!(named("name"), node("{\"name\":\"a\u{202e}b\",\"host\":\"h\",\"port\":1}"));
        assert_eq!(named("name"), node(r#"{"name":"a\u0007","host":"h","port":1}"#));
        assert_eq!(named("weight"), node(r#"{"host":"h","port":1,"weight":-1}"#));
        assert_eq!(named("body"), node("[1]"));
        assert_eq!(named("body"), node("null"));
        let plan = |body: &str| parse_error::<PlanRequest>(body.as_bytes());
        assert_eq!(named("add[1].port"), plan(r#"{"add":[{"host":"a","port":1},{"host":"b","port":-1}]}"#));
        assert_eq!(named("add[0].hots"), plan(r#"{"add":[{"hots":"a","port":1}]}"#));
        assert_eq!(named("rebalance.max_moves"), plan(r#"{"rebalance":{"max_moves":-1}}"#));
        let shard = |body: &str| parse_error::<BoundsPatch>(body.as_bytes());
        for bad in [
            "[[1,2,3]]",
            "[[1,2,[]]]",
            "[[1,2,{}]]",
            "[[0,16384]]",
            "[[-1,3]]",
            "[[1.0,3]]",
            r#"[["5",7]]"#,
            "[[7,5]]",
            "[[1]]",
        ] {
            let (status, field) = shard(&format!(r#"{{"pinned":{bad}}}"#));
            assert!(status == 422 && field.as_deref().is_some_and(|f| f.starts_with("pinned[0]")), "{bad}: {field:?}");
        }
        let cluster = |body: &str| parse_error::<ClusterCreate>(body.as_bytes());
        let limits = r#"{"name":"c","driver":"cache","policy":{"limits":{"slots":1}}}"#;
        assert_eq!(named("policy.limits.slots"), cluster(limits));
        assert_eq!(named("driver"), cluster(r#"{"name":"c","driver":"teleport"}"#));
    }
}
