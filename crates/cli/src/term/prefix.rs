//! Lets the user abbreviate the ID of a node or a shard, as Git does with commit hashes.

use crate::error::{CliError, Exit};

/// Returns the name that equals `text`, or the only one that starts with it. Fails with the exit code `missing` if none
/// matches.
pub fn resolve_prefix<'a>(
    kind: &str,
    text: &str,
    names: impl Iterator<Item = &'a str>,
    missing: Exit,
) -> Result<&'a str, CliError> {
    let mut found = Vec::new();
    for name in names {
        if name == text {
            return Ok(name);
        }
        if !text.is_empty() && name.starts_with(text) {
            found.push(name);
        }
    }
    match found.as_slice() {
        [] => Err(CliError::Exit(missing, format!("{kind} {text:?} not found"))),
        [one] => Ok(one),
        [first, second, rest @ ..] => {
            let more = if rest.is_empty() { String::new() } else { format!(" or {} others", rest.len()) };
            Err(CliError::invalid(format!("{kind} {text:?} is ambiguous: could be {first}, {second}{more}")))
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn resolves_exact_name_or_unique_prefix() {
        let resolve = |text| resolve_prefix("node", text, ["ab", "abc", "b1", "b2"].into_iter(), Exit::NotFound);
        assert_eq!(resolve("ab").unwrap(), "ab");
        assert_eq!(resolve("abc").unwrap(), "abc");
        assert!(
            matches!(resolve("b"), Err(CliError::Exit(Exit::Invalid, message)) if message.contains("could be b1, b2"))
        );
        assert!(matches!(resolve("x"), Err(CliError::Exit(Exit::NotFound, _))));
        assert!(matches!(resolve(""), Err(CliError::Exit(Exit::NotFound, _))));
    }
}
