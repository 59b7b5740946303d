//! Cursor pagination. A cursor encodes the sort key of the previous page's last entry, so it stays valid when entries
//! are added or removed.

use slotkeeper_core::domain::hex;
use slotkeeper_core::wire::Page;

use crate::server::error::ApiError;
use crate::server::extract::query::ListQuery;

const LIMIT_DEFAULT: u16 = 100;
const LIMIT_MAX: u16 = 1000;

/// Returns the validated page size.
pub fn limit(query: &ListQuery) -> Result<usize, ApiError> {
    let limit = query.limit.unwrap_or(LIMIT_DEFAULT);
    if (1..=LIMIT_MAX).contains(&limit) {
        Ok(limit.into())
    } else {
        Err(ApiError::malformed(format!("invalid limit {limit}: must be between 1 and {LIMIT_MAX}")).field("limit"))
    }
}

/// Decodes the request's cursor, if any, into the sort key of the previous page's last entry.
pub fn after(query: &ListQuery) -> Result<Option<String>, ApiError> {
    let Some(cursor) = &query.cursor else { return Ok(None) };
    decode(cursor).map(Some).ok_or_else(invalid_cursor)
}

/// Returns the error for a cursor that the server did not issue.
pub fn invalid_cursor() -> ApiError {
    ApiError::malformed("invalid cursor: use the `next` value of the previous page").field("cursor")
}

/// Encodes a key as a cursor.
pub fn cursor(key: &str) -> String {
    hex(key.as_bytes())
}

/// Returns the page after the cursor. `entries` must be sorted by key.
pub fn page<E, T>(
    query: &ListQuery,
    entries: impl IntoIterator<Item = E>,
    key: impl Fn(&E) -> &str,
    to_view: impl Fn(E) -> T,
) -> Result<Page<T>, ApiError> {
    let limit = limit(query)?;
    let after = after(query)?;
    let mut entries =
        entries.into_iter().skip_while(|entry| after.as_deref().is_some_and(|after| key(entry) <= after)).peekable();
    let mut items = Vec::new();
    let mut next = None;
    while let Some(entry) = entries.next() {
        // This entry fills the page, and more follow. Take its key now, because `to_view` consumes it.
        if items.len() + 1 == limit && entries.peek().is_some() {
            next = Some(cursor(key(&entry)));
        }
        items.push(to_view(entry));
        if items.len() == limit {
            break;
        }
    }
    Ok(Page { items, next })
}

/// Reverses [`cursor`]. Accepts only lowercase hex digits, as that function writes them, and keys of up to 256
/// bytes.
fn decode(cursor: &str) -> Option<String> {
    if cursor.len() > 512 || !cursor.len().is_multiple_of(2) || !cursor.is_ascii() {
        return None;
    }
    let bytes = cursor.as_bytes().chunks(2).map(|pair| {
        let text = std::str::from_utf8(pair)
            .ok()
            .filter(|text| text.bytes().all(|b| matches!(b, b'0'..=b'9' | b'a'..=b'f')))?;
        u8::from_str_radix(text, 16).ok()
    });
    String::from_utf8(bytes.collect::<Option<_>>()?).ok()
}

#[cfg(test)]
mod tests {
    use super::super::query::Consistency;
    use super::*;

    fn query(limit: Option<u16>, cursor: Option<&str>) -> ListQuery {
        ListQuery { limit, cursor: cursor.map(str::to_owned), consistency: Consistency::Local }
    }

    #[test]
    fn pages_have_no_gaps_or_duplicates() {
        let all = ["a", "b", "c", "d", "e"];
        for limit in 1..=6 {
            let (mut items, mut cursor) = (Vec::new(), None);
            for _ in 0..10 {
                let page = page(&query(Some(limit), cursor.as_deref()), all, |e| e, |e| e).unwrap();
                assert!(page.items.len() <= limit.into());
                items.extend(page.items);
                cursor = page.next;
                if cursor.is_none() {
                    break;
                }
            }
            assert_eq!(all.to_vec(), items, "limit {limit}");
        }
    }

    #[test]
    fn bad_limits_and_cursors_are_malformed() {
        let status = |limit, cursor| page(&query(limit, cursor), ["a"], |e| e, |e| e).unwrap_err().status().as_u16();
        for (limit, cursor) in [
            (Some(0), None),
            (Some(1001), None),
            (None, Some("x")),
            (None, Some("zz")),
            (None, Some("+1")),
            (None, Some("6A")),
        ] {
            assert_eq!(400, status(limit, cursor), "{limit:?} {cursor:?}");
        }
    }
}
