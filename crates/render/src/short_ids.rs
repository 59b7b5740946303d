//! Makes the 40-digit IDs of Redis nodes and shards readable in tables and messages.
//!
//! An ID is shown as the server's address if that is known, and otherwise as a prefix. All IDs in one output get the
//! same prefix length, the shortest that keeps them distinct. IDs that a user has chosen, such as `cache-1`, stay as
//! they are.

use std::collections::BTreeSet;
use std::sync::Arc;

use slotkeeper_core::domain::{is_generated_id, is_redis_id};
use slotkeeper_core::wire::plan::{ActionKindView, PlanView};

use crate::addresses::Addresses;
use crate::text::{is_separator, outside_code_spans};

const MIN_PREFIX_LEN: usize = 8;
const DIGEST_PREFIX_LEN: usize = 12;

/// Abbreviates ids for display.
#[derive(Clone, Debug, Default)]
pub struct ShortIds {
    /// Prefix length, or `None` to show full ids.
    prefix_len: Option<usize>,
    addresses: Arc<Addresses>,
}

impl ShortIds {
    /// Returns an instance that abbreviates nothing.
    #[must_use]
    pub fn full() -> Self {
        Self::default()
    }

    /// Names the servers in `addresses` by their address.
    #[must_use]
    pub fn with_addresses(self, addresses: Arc<Addresses>) -> Self {
        Self { addresses, ..self }
    }

    /// Returns an instance whose prefixes are also long enough for the IDs in `texts`. It has the addresses of `self`,
    /// and shows full IDs if `self` does.
    #[must_use]
    pub fn for_texts<'a>(&self, texts: impl IntoIterator<Item = &'a str>) -> Self {
        let prefix_len = match self.prefix_len {
            None => None,
            Some(own) => Self::within(texts).prefix_len.max(Some(own)),
        };
        Self { prefix_len, addresses: Arc::clone(&self.addresses) }
    }

    /// Picks the shortest prefix length that keeps `ids` distinct.
    pub fn of<'a>(ids: impl IntoIterator<Item = &'a str>) -> Self {
        let long: BTreeSet<&str> = ids.into_iter().filter(|id| is_redis_id(id)).collect();
        let mut prefix_len = MIN_PREFIX_LEN;
        // The set is sorted, so the IDs with the longest common prefix are neighbors.
        for (a, b) in long.iter().zip(long.iter().skip(1)) {
            let shared = a.bytes().zip(b.bytes()).take_while(|(x, y)| x == y).count();
            prefix_len = prefix_len.max(shared + 1);
        }
        Self { prefix_len: Some(prefix_len), ..Self::default() }
    }

    /// Like [`Self::of`], for the shard and node ids in a plan, with their addresses.
    #[must_use]
    pub fn of_plan(plan: &PlanView) -> Self {
        let nodes = plan.actions.iter().flat_map(|action| match &action.kind {
            ActionKindView::Promote { from, to, .. } => vec![from.as_str(), to.as_str()],
            ActionKindView::SetReplicaOf { node, .. }
            | ActionKindView::RepairNode { node, .. }
            | ActionKindView::Join { node, .. }
            | ActionKindView::Remove { node } => vec![node.as_str()],
            _ => Vec::new(),
        });
        let ids = plan.shards.iter().map(|shard| shard.id.as_str()).chain(nodes);
        Self::of(ids).with_addresses(Arc::new(Addresses::of_plan(plan)))
    }

    /// Like [`Self::of`], for the ids that occur in `texts`.
    pub fn within<'a>(texts: impl IntoIterator<Item = &'a str>) -> Self {
        Self::of(texts.into_iter().flat_map(|text| text.split(is_separator)))
    }

    /// Applies [`Addresses::replace_ids`], and abbreviates the remaining ids and SHA-256 digests. Commands in backticks
    /// stay as they are.
    #[must_use]
    pub fn shorten(&self, text: &str) -> String {
        let text = self.addresses.replace_ids(text);
        text.split_inclusive('\n').map(|line| outside_code_spans(line, |prose| self.abbreviate(prose))).collect()
    }

    /// Abbreviates each word of `text` that is a Redis ID or a SHA-256 digest, which has 64 hex digits.
    fn abbreviate(&self, text: &str) -> String {
        let parts = text.split_inclusive(is_separator).map(|part| {
            let word = part.trim_end_matches(is_separator);
            let shown = match self.prefix_len {
                Some(_) if is_hex(word, 64) => [&word[..DIGEST_PREFIX_LEN], "…"].concat(),
                _ => self.show(word).to_owned(),
            };
            shown + &part[word.len()..]
        });
        parts.collect()
    }

    /// Returns the node's address, or else what [`Self::show`] returns.
    #[must_use]
    pub fn node<'a>(&'a self, id: &'a str) -> &'a str {
        self.show(self.addresses.name_node(id))
    }

    /// Returns the address of the shard's primary, or else what [`Self::show`] returns.
    #[must_use]
    pub fn shard<'a>(&'a self, id: &'a str) -> &'a str {
        self.show(self.addresses.name_shard(id))
    }

    /// Abbreviates one id.
    #[must_use]
    pub fn show<'a>(&self, id: &'a str) -> &'a str {
        match self.prefix_len {
            Some(prefix_len) if is_redis_id(id) => &id[..prefix_len.min(id.len())],
            _ => id,
        }
    }
}

/// Returns whether a word of `text` is a generated ID.
#[must_use]
pub fn has_generated_id(text: &str) -> bool {
    text.split(is_separator).any(is_generated_id)
}

fn is_hex(word: &str, digits: usize) -> bool {
    word.len() == digits && word.bytes().all(|b| b.is_ascii_hexdigit())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn prefixes_stay_unique() {
        let (a, b, c) = ("0123456789abcdef".repeat(3), "0123456789abcdee".repeat(3), "shard-e".to_owned());
        let (a, b) = (&a[..40], &b[..40]);
        let names = ShortIds::of([a, b, &c]);
        assert_eq!([names.show(a), names.show(b), names.show(&c)], ["0123456789abcdef", "0123456789abcdee", "shard-e"]);
        assert_eq!(ShortIds::of([a]).show(a), "01234567");
        assert_eq!(ShortIds::full().show(a), a);
    }

    #[test]
    fn only_ids_and_digests_are_shortened() {
        let (a, b) = ("0123456789abcdef0123456789abcdef01234567", "0123456789fedcba0123456789abcdef01234567");
        let text = format!("slot 7: {a}, primary {b}@h:1; digest sha256:{}, new-{a} \u{e9}", "ab".repeat(32));
        let names = ShortIds::within([text.as_str()]);
        let expected =
            format!("slot 7: 0123456789a, primary 0123456789f@h:1; digest sha256:abababababab…, new-{a} \u{e9}");
        assert_eq!(names.shorten(&text), expected);
        assert_eq!(ShortIds::full().shorten(&text), text);
        assert_eq!(names.shorten(&format!("{a}: `CLUSTER FORGET {a}`")), format!("0123456789a: `CLUSTER FORGET {a}`"));
    }
}
