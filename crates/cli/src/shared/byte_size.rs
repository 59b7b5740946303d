//! Parses sizes and rates such as `50MB`.

/// Parses a number of bytes with an optional unit, in any case: `kB` to `TB` are powers of 1,000, and `KiB` to `TiB`
/// are powers of 1,024. The `B` is optional.
pub fn parse_bytes(text: &str) -> Result<u64, &'static str> {
    count_bytes(&text.to_ascii_lowercase()).ok_or("expected a number of bytes, such as 4096, 50MB or 1.5GiB")
}

/// Like [`parse_bytes`], with an optional `/s`.
pub fn parse_byte_rate(text: &str) -> Result<u64, &'static str> {
    parse_bytes(text.strip_suffix("/s").unwrap_or(text))
}

fn count_bytes(text: &str) -> Option<u64> {
    let (number, unit) = text.split_at(text.find(char::is_alphabetic).unwrap_or(text.len()));
    let unit_bytes: u128 = match unit.strip_suffix('b').unwrap_or(unit) {
        "" => return number.trim_end().parse().ok(),
        "k" => 1_000,
        "m" => 1_000_000,
        "g" => 1_000_000_000,
        "t" => 1_000_000_000_000,
        "ki" => 1 << 10,
        "mi" => 1 << 20,
        "gi" => 1 << 30,
        "ti" => 1 << 40,
        _ => return None,
    };
    let number = number.trim_end();
    // A number such as `1.5` is computed as 15 / 10, because a float would lose digits.
    let (integer, decimals) = number.split_once('.').unwrap_or((number, ""));
    let digits: u128 = format!("{integer}{decimals}").parse().ok()?;
    let divisor = 10_u128.checked_pow(decimals.len().try_into().ok()?)?;
    digits.checked_mul(unit_bytes)?.div_ceil(divisor).try_into().ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn units_are_decimal_or_binary() {
        for (text, bytes) in [
            ("0", 0),
            ("7B", 7),
            ("50MB", 50_000_000),
            ("2 kb/s", 2000),
            ("64Mi", 67_108_864),
            ("1.5GiB", 1_610_612_736),
        ] {
            assert_eq!(parse_byte_rate(text), Ok(bytes), "{text}");
        }
        for text in ["", "MB", "-1MB", "1.5", "1.2.3MB", "5Mbit", "5µB", "20000000TB", "1MB/s"] {
            assert!(parse_bytes(text).is_err(), "{text}");
        }
    }
}
