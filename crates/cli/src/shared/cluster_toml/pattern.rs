//! Expands the address patterns of a cluster file, such as `valkey-{0..7}.valkey:6379`, so that the user need not list
//! each server.

use slotkeeper_core::domain::Address;
use slotkeeper_core::wire::DESIRED_NODES_MAX;

/// Returns the addresses that `text` stands for, in order. Expands each `{FIRST..LAST}` as a shell does: both ends are
/// included, and a leading zero sets the width.
pub fn expand(text: &str) -> Result<Vec<Address>, String> {
    // `expanded` has every expansion of the text before `rest`.
    let mut expanded = vec![String::new()];
    let mut rest = text;
    while let Some((before, after)) = rest.split_once('{') {
        let invalid = || "invalid range: expected {FIRST..LAST}, such as {0..7}".to_owned();
        let (range, after) = after.split_once('}').ok_or_else(invalid)?;
        let (first, last, width) = parse_range(range).ok_or_else(invalid)?;
        if expanded.len().saturating_mul(usize::from(last - first) + 1) > DESIRED_NODES_MAX {
            return Err(format!("the pattern stands for more than {DESIRED_NODES_MAX} addresses"));
        }
        let extend = |start: String| (first..=last).map(move |number| format!("{start}{before}{number:0width$}"));
        expanded = expanded.into_iter().flat_map(extend).collect();
        rest = after;
    }
    let addresses = expanded.iter().map(|start| format!("{start}{rest}").parse::<Address>());
    addresses.collect::<Result<_, _>>().map_err(|invalid| invalid.reason)
}

/// Parses `FIRST..LAST` into both numbers and the minimum number of digits.
fn parse_range(text: &str) -> Option<(u16, u16, usize)> {
    let (first, last) = text.split_once("..")?;
    // `parse` alone would also accept a leading `+`.
    if !first.bytes().chain(last.bytes()).all(|byte| byte.is_ascii_digit()) {
        return None;
    }
    let has_leading_zero = first.len() > 1 && first.starts_with('0');
    let width = if has_leading_zero { first.len() } else { 0 };
    let (first, last) = (first.parse().ok()?, last.parse().ok()?);
    (first <= last).then_some((first, last, width))
}

#[cfg(test)]
mod tests {
    fn expand(text: &str) -> Result<String, String> {
        let addresses = super::expand(text)?;
        Ok(addresses.iter().map(ToString::to_string).collect::<Vec<_>>().join(" "))
    }

    /// The expected values come from `echo` in bash.
    #[test]
    fn ranges_expand_as_in_a_shell() {
        assert_eq!(expand("v-{0..2}.v:6379").unwrap(), "v-0.v:6379 v-1.v:6379 v-2.v:6379");
        assert_eq!(expand("h{1..2}:{7000..7001}").unwrap(), "h1:7000 h1:7001 h2:7000 h2:7001");
        assert_eq!(expand("h{09..10}:1").unwrap(), "h09:1 h10:1");
        assert_eq!(expand("[::1]:1").unwrap(), "[::1]:1");
    }

    #[test]
    fn malformed_and_huge_ranges_are_rejected() {
        for bad in ["h{2..1}:1", "h{1..}:1", "h{1,2}:1", "h{1..2:1", "h}:1", "h{+1..2}:1", "h:{0..1}", "h{0..9}"] {
            assert!(expand(bad).is_err(), "{bad}");
        }
        assert!(expand("h{0..65535}-{0..65535}:1").unwrap_err().contains("more than 4096"));
    }
}
